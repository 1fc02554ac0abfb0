//! `swarm attach`, `get` and `logs` for each kind of job.

use crate::support::{TestDir, TestNode};

#[test]
fn attach_receives_the_output_and_files_of_a_job_file() {
    let dir = TestDir::new();
    let _node = TestNode::start(&dir);
    let job = "name = 'files'\n[task.make]\nwasm = 'file.wasm'\noutputs = ['made.txt']\n\
               [task.say]\nwasm = 'hello.wasm'\n";
    dir.write("job.toml", job);
    let id = dir.succeed(&["submit", "job.toml"]).stdout;

    assert_eq!(dir.succeed(&["attach", "@last"]).stdout, "hello\n");
    assert_eq!(dir.read(&format!("{}/make/made.txt", id.trim())), "made\n");
    dir.succeed(&["attach", "@last", "--to", "got"]);
    assert_eq!(dir.read("got/make/made.txt"), "made\n");

    dir.write(
        "job.toml",
        "name = 'bad'\n[task.fail]\nwasm = 'seven.wasm'\n",
    );
    dir.succeed(&["submit", "job.toml"]);
    assert_eq!(dir.swarm(&["attach", "@last"]).finish().code, 3);
}

#[test]
fn get_and_logs_receive_the_files_and_output_of_commands() {
    let dir = TestDir::closed();
    let _node = TestNode::start(&dir);
    if !dir.has_command_sandbox() {
        return;
    }
    let line = "mkdir work; cd work; echo start > log; \
                swarm run --detach 'echo {} | tee {}.txt; echo {} >> log' ::: a b && swarm wait @last";
    let ran = dir.shell(line).finish();
    assert_eq!(ran.code, 0, "{ran:?}");

    assert_eq!(dir.succeed(&["logs", "@last"]).stdout, "a\nb\n");
    for _ in 0..2 {
        assert_eq!(dir.succeed(&["get", "@last", "got"]).stdout, "got\n");
        assert_eq!(
            dir.read("got/a.txt") + &dir.read("got/log"),
            "a\nstart\na\nb\n"
        );
    }
    assert_eq!(dir.read("work/log"), "start\n");
    assert_eq!(dir.swarm(&["get", "@last", "-"]).finish().code, 2);
}

#[test]
fn task_has_the_same_name_in_every_command() {
    let dir = TestDir::closed();
    let _node = TestNode::start(&dir);
    if !dir.has_command_sandbox() {
        return;
    }
    let line = "mkdir work; cd work; swarm run 'echo {}; test {} != b' ::: a b c";
    let ran = dir.shell(line).finish();
    assert!(ran.stderr.contains("task 2 (b)"), "{ran:?}");

    let explanation = dir.swarm(&["explain", "@last"]).finish().stdout;
    assert!(explanation.contains("task 2 (b)"), "{explanation}");
    for name in ["@last/2", "@last/task 2"] {
        assert_eq!(dir.swarm(&["logs", name]).finish().stdout, "b\n");
        let shown = dir.succeed(&["show", name]).stdout;
        assert!(
            shown.contains("task 2") && !shown.contains("task 1"),
            "{shown}"
        );
    }
    let missing = dir.swarm(&["logs", "@last/0"]).finish();
    assert!(
        missing.stderr.contains("the first is task 1"),
        "{missing:?}"
    );
}

#[test]
fn follow_prints_all_output_of_the_attempt_that_counts() {
    let dir = TestDir::closed();
    let shared = dir.path("shared");
    std::fs::create_dir(&shared).unwrap();
    let shared = shared.to_str().unwrap();
    let _node = TestNode::start_with(&dir, &["--allow-folder", shared]);
    if !dir.has_command_sandbox() {
        return;
    }
    // The first attempt fails once the follower has printed its line.
    let script = format!(
        "if [ $SWARM_ATTEMPT = 1 ]; then echo busy; \
         until grep -q busy {shared}/followed; do sleep 0.1; done; exit 75; fi; echo 123456789"
    );
    let job = format!(
        "name = 'twice'\n[task.t]\ncommand = ['sh', '-c', '{script}']\nfolders = ['{shared}']\n\
         retry = {{ max = 1, on = ['exit:75'], backoff = '100ms' }}\n"
    );
    dir.write("job.toml", &job);
    dir.succeed(&["submit", "job.toml"]);

    let followed = dir
        .shell("swarm logs @last --follow > shared/followed")
        .finish();
    assert_eq!(dir.read("shared/followed"), "busy\n123456789\n");
    assert!(followed.stderr.contains("t was restarted"), "{followed:?}");
}
