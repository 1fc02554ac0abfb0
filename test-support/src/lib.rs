//! Reports tests that cannot run on this machine, so that none of them passes unnoticed, and provides
//! small disks and reserved ports for those that can.
//!
//! A skipped test appends the line `NAME: REASON` to the file named by `SWARM_SKIPPED_LOG`, or to
//! standard error if that variable is unset. `make test` prints the file when it finishes.
//! `.ci/skip` does the same for scripts.
//!
//! Rust's harness cannot skip a test at run time, so it still counts these as passed. `#[ignore]`
//! would skip them on machines that can run them too.

mod port;
mod tmpfs;

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write as _};
use std::panic::Location;
use std::{env, thread};

pub use port::PortReservation;
pub use tmpfs::TmpfsMount;

const LOG_VARIABLE: &str = "SWARM_SKIPPED_LOG";

/// Reports that the calling test is skipped because a prerequisite that CI provides is missing,
/// such as bubblewrap or root access.
///
/// # Panics
/// With `CI=true`, or if the log cannot be written.
#[track_caller]
pub fn skip_missing_prerequisite(reason: impl Display) {
    let is_ci = env::var_os("CI").is_some_and(|value| value == "true");
    assert!(
        !is_ci,
        "a prerequisite is missing, which is a failure with CI=true: {reason}"
    );
    skip_unsupported(reason);
}

/// Reports that the calling test is skipped because it needs something that CI cannot install, such
/// as a kernel feature.
///
/// # Panics
/// If the log cannot be written.
#[track_caller]
pub fn skip_unsupported(reason: impl Display) {
    let name = match thread::current().name() {
        // With a single test thread, the harness does not name the thread after the test.
        None | Some("main") => Location::caller().to_string(),
        Some(test) => test.to_owned(),
    };
    let reason = reason.to_string();
    // Use a single write, so that lines from parallel tests do not interleave.
    let line = format!("{name}: {}\n", reason.trim().replace('\n', " "));
    let written = match env::var_os(LOG_VARIABLE).filter(|path| !path.is_empty()) {
        Some(path) => File::options()
            .create(true)
            .append(true)
            .open(path)
            .and_then(|mut log| log.write_all(line.as_bytes())),
        // Not `eprintln!`, whose output the harness hides when a test passes.
        None => io::stderr().write_all(format!("skipped {line}").as_bytes()),
    };
    written.expect("the log of skipped tests is writable");
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;

    /// The environment variable that tells a child process which kind of skip to report.
    const CHILD_VARIABLE: &str = "SWARM_TEST_SKIP";
    const TEST: &str = "tests::skips_are_listed_and_a_missing_prerequisite_fails_in_ci";
    const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/skip");

    #[test]
    fn skips_are_listed_and_a_missing_prerequisite_fails_in_ci() {
        match env::var(CHILD_VARIABLE).as_deref() {
            Ok("missing") => return skip_missing_prerequisite("no\ntool"),
            Ok(_) => return skip_unsupported("no\ntool"),
            Err(_) => {}
        }
        let cases = [
            ("missing", "", true),
            ("missing", "true", false),
            ("unsupported", "", true),
            ("unsupported", "true", true),
        ];
        for (kind, ci, passes) in cases {
            let mut test = Command::new(env::current_exe().unwrap());
            test.args(["--exact", TEST, "--test-threads", "2"])
                .env(CHILD_VARIABLE, kind);
            let mut script = Command::new(SCRIPT);
            script.args([kind, TEST, "no\ntool"]);
            for mut command in [test, script] {
                let log = tempfile::NamedTempFile::new().unwrap();
                fs::write(&log, "earlier: line\n").unwrap();
                let output = command
                    .env("CI", ci)
                    .env(LOG_VARIABLE, log.path())
                    .output()
                    .unwrap();
                assert_eq!(output.status.success(), passes, "{command:?}: {output:?}");
                let added = if passes {
                    format!("{TEST}: no tool\n")
                } else {
                    String::new()
                };
                assert_eq!(
                    fs::read_to_string(&log).unwrap(),
                    format!("earlier: line\n{added}"),
                    "{command:?}"
                );
            }
        }
    }
}
