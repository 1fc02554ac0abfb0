//! Tests of the sandbox that need no runner. Tests of whole tasks, including most of the sandbox's
//! rules, are in `swarm-daemon`.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use swarm_protocol::{Argument, AttemptStatus};
use swarm_test_support::skip_missing_prerequisite;

use super::attempt::ProcessLimits;
use super::{
    AllowCommandsFlag, AttemptDirs, CAPTURE_FILES, NativeCommandAttempt, OfferedCommands,
    create_capture_files, parse_version, probe_sandbox,
};

#[test]
fn a_path_is_not_looked_up_as_a_program() {
    if !has_sandbox() {
        return;
    }
    let offered = OfferedCommands::discover(AllowCommandsFlag::Any, false);
    assert!(offered.get("sh", false).is_some());
    for path in ["/etc/passwd", "../../etc/passwd"] {
        assert!(offered.get(path, false).is_none(), "{path}");
    }
}

#[test]
fn command_cannot_chmod_device_nodes_or_root_owned_files() {
    if !has_sandbox() {
        return;
    }
    // Each file is set to its current mode, so a test failure does not damage the host.
    let script = r#"for file in /dev/null /dev/full /dev/tty /proc/self/fd/0 /proc/1/exe /proc/cpuinfo /proc/tty "$@"; do
            chmod $(stat -Lc %a $file) $file 2>/dev/null && echo $file
        done
        echo > /dev/null && for device; do true > $device; done"#;
    let shell = OfferedCommands::discover(AllowCommandsFlag::Any, false)
        .get("sh", false)
        .unwrap();
    // Any device that all users may open stands in for a GPU.
    let gpu = ["/dev/net/tun", "/dev/fuse"]
        .into_iter()
        .find(|it| File::open(it).is_ok())
        .unwrap_or("/dev/zero");
    for device in [None, Some(gpu)] {
        let dir = tempfile::tempdir().unwrap();
        let dirs = AttemptDirs::create(dir.path(), None, None).unwrap();
        let capture_files = create_capture_files(dir.path()).unwrap();
        let args: Vec<_> = ["-c", script, "sh"]
            .into_iter()
            .chain(device)
            .map(Argument::from_static)
            .collect();
        let command = shell
            .command(&dirs, &args, &[], device.map(Path::new).as_slice(), 1 << 20)
            .unwrap();
        let limits = ProcessLimits {
            run_max: Duration::from_secs(60),
            ..ProcessLimits::for_probe(&dirs)
        };
        let status = NativeCommandAttempt::default()
            .run(command, None, &capture_files, &limits)
            .unwrap()
            .status;
        let [changed, errors] =
            CAPTURE_FILES.map(|name| std::fs::read_to_string(dir.path().join(name)).unwrap());
        assert_eq!(
            (status, changed.as_str()),
            (AttemptStatus::Exited(0), ""),
            "{device:?}: {errors}"
        );
    }
}

#[test]
fn a_command_is_killed_on_time_while_its_measurement_hangs() {
    if !has_sandbox() {
        return;
    }
    let marker = format!("609.{}", std::process::id());
    let sleep = OfferedCommands::discover(AllowCommandsFlag::Any, false)
        .get("sleep", false)
        .unwrap();
    let dir = tempfile::tempdir().unwrap();
    let dirs = AttemptDirs::create(dir.path(), None, None).unwrap();
    let command = sleep
        .command(&dirs, &[marker.parse().unwrap()], &[], &[], 1 << 20)
        .unwrap();
    let hang_until_killed = || {
        let deadline = std::time::Instant::now() + Duration::from_secs(60);
        while sleepers(&marker) > 0 {
            assert!(
                std::time::Instant::now() < deadline,
                "the command was not killed"
            );
            std::thread::yield_now();
        }
        true
    };
    let limits = ProcessLimits {
        has_disk_space: &hang_until_killed,
        ..ProcessLimits::for_probe(&dirs)
    };
    let finished = NativeCommandAttempt::default()
        .run(
            command,
            None,
            &create_capture_files(dir.path()).unwrap(),
            &limits,
        )
        .unwrap();
    assert_eq!(finished.status, AttemptStatus::TimedOut);
}

#[test]
fn commands_are_enabled_by_default_only_in_a_closed_swarm() {
    if !has_sandbox() {
        return;
    }
    let are_enabled = |value: Option<&str>, closed| {
        let allowed = value.map(|value| value.parse().unwrap());
        OfferedCommands::with_default_policy(allowed, closed, false, &std::env::temp_dir())
            .are_enabled()
    };
    assert!(are_enabled(None, true) && !are_enabled(None, false));
    assert!(are_enabled(Some("any"), false) && !are_enabled(Some("none"), true));
}

#[test]
fn version_is_parsed_from_program_output() {
    for (output, version) in [
        (
            "ffmpeg version 5.1.6-0+deb12u1 Copyright (c) 2000-2024",
            Some("5.1.6"),
        ),
        ("Python 3.11.2\n", Some("3.11.2")),
        ("GNU bash, version 5.2.15(1)-release", Some("5.2.15")),
        ("usage: x [-v]. Version 7.", None),
    ] {
        assert_eq!(parse_version(output), version, "{output}");
    }
}

/// Whether this machine has a sandbox. If not, the test is reported as skipped.
fn has_sandbox() -> bool {
    probe_sandbox()
        .inspect_err(|error| skip_missing_prerequisite(error))
        .is_ok()
}

/// Counts the `sleep` processes on this machine whose argument starts with `time`.
fn sleepers(time: &str) -> usize {
    let lines = std::fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .filter_map(|it| std::fs::read(it.path().join("cmdline")).ok());
    lines
        .filter(|line| line.starts_with(b"sleep\0") && line[6..].starts_with(time.as_bytes()))
        .count()
}
