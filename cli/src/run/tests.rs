//! Command lines and the jobs that they become.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use swarm_api::ErrorCode;

use super::program::{reject_non_commands, with_interpreter};
use super::software::SubmitterShell;
use super::*;
use crate::parser::{Cli, CliSubcommand};

#[test]
fn everything_after_the_first_word_belongs_to_the_command() {
    let run = parse(&[
        "-kj4",
        "--include",
        "lib",
        "grep",
        "-v",
        "--help",
        "--",
        "--local",
    ]);
    assert_eq!(run.words, ["grep", "-v", "--help", "--", "--local"]);
    assert_eq!(run.parallel.concurrency(8), Some(4));
    assert_eq!(parse(&[":::", "ls", "pwd"]).words, [":::", "ls", "pwd"]);
}

#[test]
fn verbose_flag_has_the_meaning_of_gnu_parallel_only_after_run() {
    let Cli { command, global } = try_parse(&["-vv", "run", "-v", "--verbose", "ls"]).unwrap();
    let CliSubcommand::Run(run) = command else {
        panic!("run")
    };
    let output = run.parallel.output();
    assert_eq!(
        (global.verbose, output.verbose, output.trace),
        (2, true, true)
    );
}

#[test]
fn unsupported_option_of_gnu_parallel_is_named_with_a_remedy() {
    for option in ["--sshlogin=host", "-kS"] {
        let error = try_parse(&["run", option, "ls"]).unwrap_err();
        assert!(
            error.code == ErrorCode::Usage && !error.hint.is_empty(),
            "{error:?}"
        );
    }
}

#[test]
fn module_in_place_of_a_command_points_to_module_run() {
    let error = reject_non_commands(&parse(&["dir/a.wasm", "x"])).unwrap_err();
    assert_eq!(error.hint, "run `swarm module run dir/a.wasm` instead");
    assert_eq!(reject_non_commands(&parse(&["cat {} > a.wasm"])), Ok(()));
}

#[test]
fn script_gets_an_interpreter_unless_the_shell_can_start_it() {
    let dir = tempfile::tempdir().unwrap();
    let script = dir.path().join("sum.py");
    let first_word = || {
        let args = parse(&[script.to_str().unwrap()]);
        let shell = SubmitterShell::activate(&args).unwrap();
        with_interpreter(&args, &shell).unwrap().remove(0)
    };
    fs::write(&script, "#!/usr/bin/env python3\n").unwrap();
    assert_eq!(first_word(), "python3");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    assert_eq!(first_word(), script);
}

fn try_parse(line: &[&str]) -> Result<Cli, ApiError> {
    let argv: Vec<OsString> = ["swarm"].iter().chain(line).map(Into::into).collect();
    parse_command_line(&argv)
}

/// Parses the words after `swarm run`.
fn parse(line: &[&str]) -> RunArgs {
    let cli = try_parse(&[&["run"], line].concat()).unwrap();
    let CliSubcommand::Run(run) = cli.command else {
        panic!("run")
    };
    *run
}
