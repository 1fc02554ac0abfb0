//! Tests of what a node does for its machine's owner: low priority, pauses, rules and notifications.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::persistent_workers::{as_nobody, dir_for_all_users};
use crate::support::{TestDir, TestNode, eventually, machine_has_sandbox};

const LISTEN: [&str; 2] = ["--listen", "/ip4/127.0.0.1/tcp/0"];
const QUICK_JOB: &str = "name = 'quick'\n[task.t]\ncommand = ['true']";
/// Prints a number that identifies the attempt, and then counts for two seconds of run time.
const COUNTING_JOB: &str = r#"
    name = "count"
    [task.t]
    command = ["sh", "-c", "cat /proc/sys/kernel/random/uuid; for i in $(seq 20); do sleep 0.1; echo $i; done"]
    timeout = "8s"
    retry = { max = 0, lost_max = 0 }
"#;
/// Longer than the timeout of [`COUNTING_JOB`].
const LONG_PAUSE: Duration = Duration::from_secs(9);

#[test]
fn tasks_of_an_unprivileged_node_have_the_lowest_priority() {
    let Some(dir) = dir_for_all_users() else {
        return;
    };
    let mut start = as_nobody(&dir, &["start", LISTEN[0], LISTEN[1]]);
    start.env("SWARM_TASK_PRIORITY", "");
    let node = TestNode::wait_until_ready(dir.run(start), &dir);
    let script = "nice; while grep -qs 'nice 0' /proc/self/autogroup; do sleep 0.1; done";
    dir.write(
        "job.toml",
        &format!("name = 'j'\n[task.t]\ncommand = ['sh', '-c', {script:?}]"),
    );
    let output = dir
        .run(as_nobody(&dir, &["submit", "job.toml", "--follow"]))
        .finish();
    assert!(
        output.code == 0 && output.stdout.ends_with("19\n"),
        "{output:?}"
    );
    let own = fs::read_to_string(format!("/proc/{}/autogroup", node.process.child.id()));
    assert_eq!(own.ok(), fs::read_to_string("/proc/self/autogroup").ok());
}

#[test]
fn priority_is_lowered_on_a_node_whose_session_is_outside_its_pid_namespace() {
    if !machine_has_sandbox() {
        return;
    }
    let dir = TestDir::closed();
    let mut start = Command::new("bwrap");
    start.args("--dev-bind / / --unshare-pid --proc /proc --die-with-parent".split(' '));
    start
        .args([env!("CARGO_BIN_EXE_swarm"), "start"])
        .args(LISTEN);
    start.env("SWARM_TASK_PRIORITY", "low");
    let _node = TestNode::wait_until_ready(dir.run(start), &dir);
    dir.succeed(&["module", "run", "hello.wasm"]);
}

#[test]
fn paused_task_continues_where_it_was_and_frozen_time_is_not_run_time() {
    // Root freezes with a cgroup, and `nobody` with SIGSTOP.
    for is_unprivileged in [false, true] {
        let dir = match is_unprivileged {
            true => dir_for_all_users(),
            false => machine_has_sandbox().then(TestDir::closed),
        };
        let Some(dir) = dir else {
            continue;
        };
        let _node = match is_unprivileged {
            true => TestNode::wait_until_ready(
                dir.run(as_nobody(&dir, &["start", LISTEN[0], LISTEN[1]])),
                &dir,
            ),
            false => TestNode::start(&dir),
        };
        let attempt = start_counting(&dir);
        let paused_at = Instant::now();
        dir.succeed(&["pause"]);
        eventually("the task's time limit has passed", || {
            let explanation = dir.swarm(&["explain", "@last"]).finish().stdout;
            paused_at.elapsed() > LONG_PAUSE && explanation.contains("is paused by a user")
        });
        dir.succeed(&["resume"]);
        dir.succeed(&["wait", "@last"]);
        let logs = dir.succeed(&["logs", "@last"]).stdout;
        assert!(
            logs.starts_with(&attempt) && logs.ends_with("\n20\n"),
            "{logs}"
        );
    }
}

#[test]
fn task_of_a_paused_node_finishes_elsewhere_free_of_charge() {
    let (anna, ben) = (TestDir::closed(), TestDir::closed());
    if !machine_has_sandbox() {
        return;
    }
    let _anna = TestNode::start_with(&anna, &["--name", "anna"]);
    let invitation = anna.succeed(&["invite", "-o", "id"]).stdout;
    let _ben = TestNode::start_with(&ben, &["--name", "ben", "--bootstrap", invitation.trim()]);
    eventually("ben has joined", || {
        anna.swarm(&["pause", "ben"]).finish().code == 0
    });
    assert!(ben.succeed(&["nodes"]).stdout.contains("paused (user)"));

    let attempt = start_counting(&anna);
    ben.succeed(&["pause", "anna"]);
    anna.succeed(&["resume", "ben"]);
    anna.succeed(&["wait", "@last"]);
    let logs = anna.succeed(&["logs", "@last"]).stdout;
    assert!(
        !logs.starts_with(&attempt) && logs.ends_with("\n20\n"),
        "{logs}"
    );

    anna.succeed(&["resume"]);
    eventually("the frozen task is gone", || {
        anna.succeed(&["status", "-o", "json"]).json()["slots_busy"] == 0
    });
}

#[test]
fn pause_survives_a_restart_and_ends_by_itself() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    dir.succeed(&["pause"]);
    node.stop_gracefully();
    let _node = TestNode::start(&dir);
    assert_eq!(pause_reason(&dir), "user");
    assert_eq!(dir.swarm(&["pause", "--for", "1ms"]).finish().code, 2);
    dir.succeed(&["pause", "--for", "3s"]);
    eventually("the pause has ended", || pause_reason(&dir).is_null());
}

#[test]
fn node_works_only_within_its_hours_and_while_its_condition_holds() {
    let dir = TestDir::closed();
    if !machine_has_sandbox() {
        return;
    }
    let start = |hours: &str| {
        let args = [
            "start",
            LISTEN[0],
            LISTEN[1],
            "--hours",
            hours,
            "--only-when",
            "test -e sunny",
        ];
        TestNode::wait_until_ready(dir.swarm_with_env(&args, &[("TZ", "<+05>-5")]), &dir)
    };
    let hour = (jiff::Timestamp::now().as_second() / 3600 + 5) % 24;
    let period = |from: i64, to: i64| format!("{}:00-{}:00", (hour + from) % 24, (hour + to) % 24);

    let node = start(&period(2, 23));
    dir.write("job.toml", QUICK_JOB);
    dir.succeed(&["submit", "job.toml"]);
    assert!(
        dir.succeed(&["resume"])
            .stdout
            .contains("remains paused outside of its --hours")
    );
    node.stop_gracefully();

    let _node = start(&period(23, 2));
    assert_eq!(pause_reason(&dir), "condition");
    assert!(dir.succeed(&["show", "@last"]).stdout.contains("running"));
    dir.write("sunny", "");
    dir.succeed(&["wait", "@last"]);
    fs::remove_file(dir.path("sunny")).unwrap();
    eventually("the node pauses again", || {
        pause_reason(&dir) == "condition"
    });
}

#[test]
fn node_on_battery_runs_only_its_own_jobs() {
    let (laptop, server) = (TestDir::closed(), TestDir::closed());
    if !machine_has_sandbox() {
        return;
    }
    fs::create_dir_all(laptop.path("power/BAT0")).unwrap();
    laptop.write("power/BAT0/type", "Battery\n");
    laptop.write("power/BAT0/status", "Discharging\n");
    let args = ["start", LISTEN[0], LISTEN[1], "--power-supply-dir", "power"];
    let _laptop = TestNode::wait_until_ready(
        laptop.swarm_with_env(&args, &[("SWARM_ON_BATTERY", "")]),
        &laptop,
    );
    let invitation = laptop.succeed(&["invite", "-o", "id"]).stdout;
    let _server =
        TestNode::start_with(&server, &["--slots", "0", "--bootstrap", invitation.trim()]);

    server.write("job.toml", QUICK_JOB);
    eventually("the server has joined", || {
        server.swarm(&["submit", "job.toml"]).finish().code == 0
    });
    laptop.write("job.toml", QUICK_JOB);
    laptop.succeed(&["submit", "job.toml", "--wait"]);
    eventually("the server's job waits for mains power", || {
        server
            .swarm(&["explain", "@last"])
            .finish()
            .stdout
            .contains("paused on battery")
    });
    laptop.write("power/BAT0/status", "Charging\n");
    server.succeed(&["wait", "@last"]);
}

#[test]
#[cfg(target_os = "linux")]
fn idle_sleep_is_inhibited_only_while_tasks_run() {
    let dir = TestDir::closed();
    if !machine_has_sandbox() {
        return;
    }
    dir.write(
        "systemd-inhibit",
        "#!/bin/sh\necho \"$1\" > awake\ncat\nrm awake\n",
    );
    fs::set_permissions(
        dir.path("systemd-inhibit"),
        fs::Permissions::from_mode(0o755),
    )
    .unwrap();
    let path = format!("{}:/usr/bin:/bin", dir.path("").display());
    let args = ["start", LISTEN[0], LISTEN[1], "--power-supply-dir", "none"];
    let _node = TestNode::wait_until_ready(dir.swarm_with_env(&args, &[("PATH", &path)]), &dir);
    dir.write(
        "job.toml",
        "name = 'long'\n[task.t]\ncommand = ['sleep', 'infinity']",
    );
    dir.succeed(&["submit", "job.toml"]);
    eventually("sleep is inhibited", || {
        fs::read_to_string(dir.path("awake")).is_ok_and(|it| it == "--what=idle\n")
    });
    dir.succeed(&["pause"]);
    eventually("the machine may sleep", || !dir.path("awake").exists());
}

#[test]
fn owner_is_notified_once_of_each_job_that_ends() {
    let dir = TestDir::closed();
    if !machine_has_sandbox() {
        return;
    }
    let _node = TestNode::start_with(
        &dir,
        &["--notify", "echo $SWARM_JOB_NAME $SWARM_JOB_STATE >> ended"],
    );
    let mut expected = String::new();
    for (name, state) in [("true", "done"), ("false", "failed")] {
        dir.write(
            "job.toml",
            &format!("name = '{name}'\n[task.t]\ncommand = ['{name}']"),
        );
        dir.succeed(&["submit", "job.toml"]);
        expected += &format!("{name} {state}\n");
        eventually("the command has run", || {
            fs::read_to_string(dir.path("ended")).is_ok_and(|text| text == expected)
        });
    }
    let spawn_once = "[ $SWARM_ITEM = next ] || echo next > tasks.jsonl";
    dir.write("job.toml", &format!("name = 'crawl'\n[task.t]\neach.items = ['first']\ndynamic = true\ncommand = ['sh', '-c', '{spawn_once}']"));
    dir.succeed(&["submit", "job.toml"]);
    expected += "crawl done\n";
    eventually(
        "the last generation is reported under the job's name",
        || fs::read_to_string(dir.path("ended")).is_ok_and(|text| text == expected),
    );
}

#[test]
fn restart_repeats_no_notification_and_loses_none() {
    let dir = TestDir::closed();
    let start = |flags: &[&str]| {
        TestNode::start_with(
            &dir,
            &[&["--notify", "echo $SWARM_JOB_NAME >> ended"], flags].concat(),
        )
    };
    let submit = |name: &str, keys: &str| {
        dir.write(
            "job.toml",
            &format!("name = '{name}'\n[task.t]\nwasm = 'hello.wasm'\n{keys}"),
        );
        dir.succeed(&["submit", "job.toml"]);
    };
    let wait_for = |expected: &str| {
        eventually("the command has run", || {
            fs::read_to_string(dir.path("ended")).is_ok_and(|text| text == expected)
        });
    };
    let node = start(&[]);
    submit("before", "");
    wait_for("before\n");
    submit("across", "where.require = ['label.zone = a']");
    node.stop_gracefully();

    let _node = start(&["--label", "zone=a"]);
    wait_for("before\nacross\n");
    submit("after", "");
    wait_for("before\nacross\nafter\n");
}

#[test]
fn command_knows_its_node_and_slot() {
    let dir = TestDir::closed();
    if !machine_has_sandbox() {
        return;
    }
    let _node = TestNode::start_with(&dir, &["--name", "anna", "--slots", "1"]);
    dir.write(
        "job.toml",
        "name = 'j'\n[task.t]\ncommand = ['sh', '-c', 'echo $SWARM_NODE_NAME $SWARM_SLOT']",
    );
    dir.succeed(&["submit", "job.toml", "--wait"]);
    assert_eq!(dir.succeed(&["logs", "@last"]).stdout, "anna 1\n");
}

#[test]
fn task_can_reserve_all_slots_or_share_a_gpu() {
    let dir = TestDir::closed();
    if !machine_has_sandbox() {
        return;
    }
    fs::create_dir(dir.path("shared")).unwrap();
    let shared = dir.path("shared").display().to_string();
    let _node = TestNode::start_with(
        &dir,
        &[
            "--slots",
            "3",
            "--resource",
            "gpu=1",
            "--allow-folder",
            &format!("{shared}:rw"),
        ],
    );
    // Each task of `share` waits until the other has started too, so `all` must not get its turn
    // between them.
    dir.write("job.toml", &format!(r#"
        name = "resources"
        [task.all]
        command = ["sh", "-c", "test $OMP_NUM_THREADS = 3"]
        resources.slots = "all"
        [task.share]
        command = ["sh", "-c", "cd {shared}; touch $SWARM_INDEX; until test -e 0 -a -e 1; do sleep 0.1; done"]
        array = "0..2"
        needs = ["all"]
        folders = ["{shared}"]
        resources.gpu = 0.5
        "#));
    dir.succeed(&["submit", "job.toml", "--wait"]);
}

/// Submits [`COUNTING_JOB`], and returns the first line of its attempt once it runs.
fn start_counting(dir: &TestDir) -> String {
    dir.write("job.toml", COUNTING_JOB);
    dir.succeed(&["submit", "job.toml"]);
    let mut follow = dir.swarm(&["logs", "@last", "--follow"]);
    let line = follow
        .stdout
        .as_ref()
        .unwrap()
        .recv_timeout(Duration::from_secs(60))
        .unwrap();
    follow.child.kill().unwrap();
    line.trim().to_owned()
}

fn pause_reason(dir: &TestDir) -> Value {
    dir.succeed(&["nodes", "-o", "json"]).json()["items"][0]["pause"]["reason"].clone()
}
