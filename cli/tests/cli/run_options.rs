//! Tests what `swarm run` does before it submits commands, and instead of submitting them.

use crate::support::{TestDir, TestNode};

#[test]
fn dry_run_prints_the_commands_and_lists_the_files_without_a_node() {
    let dir = TestDir::new();
    dir.write("a b.txt", "text");
    let ran = dir
        .swarm(&["run", "--dry-run", "gzip", ":::", "a b.txt", "c"])
        .finish();
    assert_eq!(
        (ran.code, ran.stdout.as_str()),
        (0, "gzip 'a b.txt'\ngzip c\n"),
        "{ran:?}"
    );
    assert!(ran.stderr.contains("  a b.txt ("), "{ran:?}");
}

#[test]
fn empty_input_is_an_error_unless_it_is_expected() {
    let dir = TestDir::new();
    let ran = dir.shell(": | swarm run --local echo").finish();
    assert!(ran.code == 2 && ran.stderr.contains("`--once`"), "{ran:?}");
    assert_eq!(dir.shell(": | swarm run --local -r echo").finish().code, 0);
}

#[test]
fn line_that_no_node_can_run_leaves_no_job() {
    let dir = TestDir::closed();
    let _node = TestNode::start(&dir);
    if !dir.has_command_sandbox() {
        return;
    }
    for (option, remedy) in [
        ("--network", "--allow-network"),
        ("--gpus=4096", "gpu"),
        ("--where=label.zone = b", "label.zone"),
    ] {
        let ran = dir.swarm(&["run", "--once", option, "true"]).finish();
        assert!(ran.code == 9 && ran.stderr.contains(remedy), "{ran:?}");
    }
    assert_eq!(dir.swarm(&["ls", "-o", "id"]).finish().stdout, "");
}

#[test]
fn explanation_of_a_failed_line_does_not_ask_for_a_job_file() {
    let dir = TestDir::closed();
    let _node = TestNode::start(&dir);
    if !dir.has_command_sandbox() {
        return;
    }
    assert_eq!(dir.swarm(&["run", "--once", "false"]).finish().code, 3);
    let explained = dir.swarm(&["explain", "@last"]).finish();
    let text = explained.stdout + &explained.stderr;
    assert!(text.contains("run the original command again"), "{text}");
}

#[test]
fn embedded_node_stands_in_only_for_the_default_node() {
    let dir = TestDir::new();
    let ran = dir
        .shell("unset SWARM_NODE; swarm module run hello.wasm")
        .finish();
    assert_eq!((ran.code, ran.stdout.as_str()), (0, "hello\n"), "{ran:?}");
    assert!(ran.stderr.starts_with("no node is running"), "{ran:?}");

    let detached = dir
        .shell("unset SWARM_NODE; swarm run --detach --once true")
        .finish();
    assert!(
        detached.code == 6 && detached.stderr.contains("`--detach`"),
        "{detached:?}"
    );
    assert_eq!(dir.swarm(&["module", "run", "hello.wasm"]).finish().code, 6);
}

#[test]
fn only_machine_must_stay_on_for_a_detached_job() {
    let dir = TestDir::closed();
    let _node = TestNode::start(&dir);
    if !dir.has_command_sandbox() {
        return;
    }
    let ran = dir
        .swarm(&["run", "--detach", "echo", ":::", "later"])
        .finish();
    assert!(
        ran.code == 0 && ran.stderr.contains("keep this machine on"),
        "{ran:?}"
    );
    assert_eq!(
        dir.swarm(&["attach", ran.stdout.trim()]).finish().stdout,
        "later\n"
    );
}
