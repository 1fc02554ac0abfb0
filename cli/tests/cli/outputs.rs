//! Many, large and repeated outputs and inputs of job files.

use std::fs::{self, File};
use std::time::Duration;

use crate::admission::invite;
use crate::support::{TestDir, TestNode};

/// A debug build takes minutes to sync 50,000 files on a busy disk.
const MANY_FILES_DEADLINE: Duration = Duration::from_secs(600);

#[test]
fn twelve_hundred_files_reach_the_next_stage_and_the_user() {
    pass_files_between_nodes(1200);
}

#[test]
fn fifty_thousand_files_reach_the_next_stage_and_the_user() {
    pass_files_between_nodes(50_000);
}

#[test]
fn download_replaces_only_unedited_files_of_an_earlier_one_and_can_be_undone() {
    let dir = TestDir::closed();
    let _node = TestNode::start(&dir);
    if !dir.has_command_sandbox() {
        return;
    }
    let submit = |text: &str| {
        let job =
            format!("name = 'say'\n[task.say]\ncommand = ['sh', '-c', 'printf {text} > n']\n");
        dir.write("job.toml", &job);
        dir.swarm(&["submit", "job.toml", "--get", "out"]).finish()
    };
    assert_eq!(submit("1").code, 0);
    for text in ["2", "longer"] {
        let again = submit(text);
        assert!(
            again.code == 0 && again.stderr.contains("replaced 1 file"),
            "{again:?}"
        );
        assert_eq!(dir.read("out/say/n"), text);
    }

    dir.succeed(&["undo"]);
    assert_eq!(dir.read("out/say/n"), "2");
    assert_eq!(submit("3").code, 0);
    assert_eq!(dir.read("out/say/n"), "3");

    dir.write("out/say/n", "x");
    for text in ["4", "longest"] {
        let refused = submit(text);
        assert!(
            refused.code == 2 && refused.stderr.contains("--force"),
            "{refused:?}"
        );
        assert_eq!(dir.read("out/say/n"), "x");
    }
}

#[test]
fn repeated_download_does_not_let_tasks_replace_each_others_files() {
    let dir = TestDir::closed();
    let _node = TestNode::start(&dir);
    if !dir.has_command_sandbox() {
        return;
    }
    let job = "name = 'clash'\n[task.say]\neach = { items = ['a', 'A'] }\n\
               command = ['sh', '-c', 'echo {{ item }} > a']\noutputs = ['[a{{ item }}]']\n";
    dir.write("job.toml", job);
    dir.succeed(&["submit", "job.toml", "--wait"]);
    dir.succeed(&["get", "@last/say[0]", "out"]);
    assert_eq!(dir.swarm(&["get", "@last", "out"]).finish().code, 2);
    assert_eq!(dir.read("out/say/a"), "a\n");
}

#[test]
fn download_names_files_that_commands_left_outside_out() {
    let dir = TestDir::closed();
    let _node = TestNode::start(&dir);
    if !dir.has_command_sandbox() {
        return;
    }
    let job = "name = 'seg'\n[task.seg]\narray = '0..2'\n\
               command = ['sh', '-c', 'echo 1 > log; mkdir ~/results; echo 1 > ~/results/mask']\n";
    dir.write("job.toml", job);
    let received = dir.succeed(&["submit", "job.toml", "--get", "out"]);
    let warnings = received.stderr.matches("wrote `/tmp/results/mask`");
    assert_eq!(warnings.count(), 1, "{received:?}");
}

#[test]
fn oversized_input_is_refused_without_being_read() {
    let dir = TestDir::closed();
    let _node = TestNode::start(&dir);
    fs::create_dir_all(dir.path("work/in")).unwrap();
    // Reading this would exceed the deadline of a command.
    let huge = File::create(dir.path("work/in/huge")).unwrap();
    huge.set_len(4 << 40).unwrap();
    let job = |input| format!("name = 'big'\n[task.x]\nwasm = '../cat.wasm'\ninputs.a = {input}\n");
    dir.write("work/file.toml", &job("{ file = 'in/huge' }"));
    dir.write("work/dir.toml", &job("{ dir = 'in' }"));
    let mut commands = vec!["submit file.toml", "submit dir.toml", "blob put in/huge"];
    commands.extend(dir.has_command_sandbox().then_some("run wc -c ::: in/huge"));
    for command in commands {
        let refused = dir.shell(&format!("cd work; swarm {command}")).finish();
        let names_cause =
            ["in/huge", "exceeds the limit of 16GiB"].map(|it| refused.stderr.contains(it));
        assert!(
            refused.code != 0 && names_cause == [true; 2],
            "{command}: {refused:?}"
        );
    }
}

/// One node writes `count` different files, and another reads and downloads them.
fn pass_files_between_nodes(count: u32) {
    let (writer_dir, dir) = (TestDir::closed(), TestDir::closed());
    let _writer = TestNode::start_with(&writer_dir, &["--label", "role=writer"]);
    let _reader = TestNode::start_with(
        &dir,
        &[
            "--label",
            "role=reader",
            "--bootstrap",
            &invite(&writer_dir, &[]),
        ],
    );
    if !dir.has_command_sandbox() {
        return;
    }
    let job = format!(
        r#"name = "film"
[task.frames]
command = ["bash", "-c", "mkdir f; for i in $(seq {count}); do echo $i > f/$i.ppm; done; chmod +x f/7.ppm"]
outputs = ["f/"]
where = {{ require = ["label.role == writer"] }}
[task.encode]
command = ["sh", "-c", "cd /in/f; seq -f %.0f.ppm {count} | xargs cat > /out/all"]
inputs.f = {{ from = "frames", path = "f/" }}
where = {{ require = ["label.role == reader"] }}
"#
    );
    dir.write("job.toml", &job);
    let succeed = |args: &[&str]| {
        let output = dir.swarm(args).finish_within(MANY_FILES_DEADLINE);
        assert_eq!(output.code, 0, "{output:?}");
    };
    succeed(&["submit", "job.toml", "--wait"]);
    let printed = dir.succeed(&["get", "@last", "-", "--include", "1100.ppm"]);
    assert_eq!(printed.stdout, "1100\n");

    succeed(&["get", "@last", "out"]);
    let expected = Vec::from_iter((1..=count).map(|number| format!("{number}\n")));
    assert!(dir.read("out/encode/all") == expected.concat());
    let downloaded = (1..=count).map(|number| dir.read(&format!("out/frames/f/{number}.ppm")));
    assert!(downloaded.eq(expected));
    let others = dir
        .shell("ls -A out/frames; find out -type f -perm -u+x")
        .finish();
    assert_eq!(others.stdout, "f\nout/frames/f/7.ppm\n");
}
