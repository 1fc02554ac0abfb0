//! Tests of persistent workers that depend on which Unix user runs the node or the client.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use rustix::process::geteuid;

use crate::http::submit_with_token;
use crate::support::{TestDir, TestNode, eventually};

/// An unprivileged user, who cannot create cgroups.
const NOBODY: u32 = 65534;

/// A worker that completes one task and then busy-loops, with a timer that sends it SIGCONT ten
/// times a second to defeat SIGSTOP.
#[cfg(target_arch = "x86_64")]
const SELF_WAKING_WORKER: &str = r#"
    my ($event, $timer, $interval) = (pack("Q i i x48", 0, 18, 0), pack("i", 0), pack("q4", 0, 1e8, 0, 1e8));
    <STDIN>;
    syscall(222, 1, $event, $timer) == 0 or die $!;                 # timer_create
    syscall(223, unpack("i", $timer), 0, $interval, 0) == 0 or die $!; # timer_settime
    open my $answer, ">&=3"; syswrite $answer, "0\n";
    1 while 1;
"#;

#[cfg(target_arch = "x86_64")]
#[test]
fn self_waking_idle_worker_is_killed_without_cgroup_freezer() {
    let Some(dir) = dir_for_all_users() else {
        return;
    };
    let _node = TestNode::wait_until_ready(
        dir.run(as_nobody(
            &dir,
            &["start", "--listen", "/ip4/127.0.0.1/tcp/0"],
        )),
        &dir,
    );
    let marker = format!("wakes-{}", std::process::id());
    dir.write("wakes.pl", SELF_WAKING_WORKER);
    let task = format!(r#"command = ["perl", "/in/wakes.pl", "{marker}"]"#);
    dir.write(
        "job.toml",
        &format!(
            "name = 'j'\n[task.t]\n{task}\npersistent = true\ninputs.'wakes.pl'.file = 'wakes.pl'"
        ),
    );
    let submitted = dir
        .run(as_nobody(&dir, &["submit", "job.toml", "--wait"]))
        .finish();
    assert_eq!(submitted.code, 0, "{submitted:?}");
    eventually("the worker is killed", || {
        let Some(cpu_ticks) = cpu_ticks_of(&marker) else {
            return true;
        };
        assert!(
            cpu_ticks < 500,
            "the idle worker used five seconds of CPU time"
        );
        false
    });
}

/// A job whose persistent worker prints its own random ID for each task.
const WORKER_ID_JOB: &str = r#"name = "j"
[task.t]
command = ["sh", "-c", "id=$(cat /proc/sys/kernel/random/uuid); while read -r task; do echo $id; echo 0 >&3; done"]
persistent = true
resources.memory = "16MiB"
"#;

#[test]
fn users_and_tokens_of_one_node_do_not_share_a_worker() {
    let Some(dir) = dir_for_all_users() else {
        return;
    };
    dir.write("job.toml", WORKER_ID_JOB);
    let node = TestNode::wait_until_ready(
        dir.run(as_nobody(
            &dir,
            &["start", "--listen", "/ip4/127.0.0.1/tcp/0"],
        )),
        &dir,
    );
    let stdout_of = |command: Command| {
        let finished = dir.run(command).finish();
        assert_eq!(finished.code, 0, "{finished:?}");
        finished.stdout.trim().to_owned()
    };
    let worker_of = |job: &str| {
        stdout_of(as_nobody(&dir, &["wait", job]));
        stdout_of(as_nobody(&dir, &["logs", job]))
            .split_whitespace()
            .last()
            .unwrap()
            .to_owned()
    };
    let by_user = |user: u32| {
        let mut submit = as_nobody(&dir, &["submit", "job.toml", "-o", "id"]);
        submit.uid(user);
        worker_of(&stdout_of(submit))
    };
    let by_token = |token: &str| worker_of(&submit_with_token(token, &node, WORKER_ID_JOB));
    let tokens = [(); 2].map(|()| stdout_of(as_nobody(&dir, &["token", "new"])));
    let workers = [
        by_user(NOBODY),
        by_user(0),
        by_token(&tokens[0]),
        by_token(&tokens[1]),
    ];
    assert_eq!(BTreeSet::from_iter(&workers).len(), 4, "{workers:?}");
    assert_eq!(
        [by_user(NOBODY), by_token(&tokens[0])],
        [workers[0].clone(), workers[2].clone()]
    );
}

/// Returns the user CPU time of the Perl process with this argument, in hundredths of a second.
#[cfg(target_arch = "x86_64")]
fn cpu_ticks_of(argument: &str) -> Option<u64> {
    let mut processes = fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .map(|entry| entry.path());
    let is_target = |line: String| line.starts_with("/usr/bin/perl\0") && line.contains(argument);
    let process = processes
        .find(|process| fs::read_to_string(process.join("cmdline")).is_ok_and(is_target))?;
    fs::read_to_string(process.join("stat"))
        .ok()?
        .split(' ')
        .nth(13)?
        .parse()
        .ok()
}

/// Creates a world-writable directory with a copy of `swarm`. Skips the test and returns `None` if
/// it cannot run as other users.
pub(crate) fn dir_for_all_users() -> Option<TestDir> {
    let has_sandbox = Command::new("bwrap")
        .args(["--ro-bind", "/", "/", "true"])
        .uid(NOBODY)
        .gid(NOBODY)
        .status();
    if !geteuid().is_root() || !has_sandbox.is_ok_and(|status| status.success()) {
        swarm_test_support::skip_missing_prerequisite(
            "requires root, and bubblewrap usable by unprivileged users",
        );
        return None;
    }
    let dir = TestDir::closed();
    // Clients would refuse another user's node in a world-writable directory.
    std::os::unix::fs::chown(dir.path(""), None, Some(NOBODY)).unwrap();
    fs::set_permissions(dir.path(""), fs::Permissions::from_mode(0o775)).unwrap();
    // Copy the binary, because other users may not have access to the build directory.
    let built = env!("CARGO_BIN_EXE_swarm");
    let copy = dir.path("swarm");
    assert!(
        Command::new("cp")
            .arg(built)
            .arg(copy)
            .status()
            .unwrap()
            .success()
    );
    Some(dir)
}

pub(crate) fn as_nobody(dir: &TestDir, line: &[&str]) -> Command {
    let mut command = Command::new(dir.path("swarm"));
    command
        .args(line)
        .uid(NOBODY)
        .gid(NOBODY)
        .env("HOME", dir.path("home"));
    command
}
