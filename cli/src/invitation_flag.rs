//! Moves an invitation from `--bootstrap` to the environment. Command lines and systemd units are
//! world-readable, and a valid invitation would let any local user join the swarm.
//!
//! The flag stays, because pasting one line is how machines join. The process executes itself
//! again, since overwriting its arguments needs unsafe code for each platform.

use std::env;
use std::ffi::OsStr;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use super::args;

/// The environment variable equivalent to `--bootstrap`.
pub(super) const BOOTSTRAP_VARIABLE: &str = "SWARM_BOOTSTRAP";
const BOOTSTRAP_FLAG: &str = "--bootstrap";

/// The value for [`BOOTSTRAP_VARIABLE`], if the node is started with an invitation.
pub(super) fn bootstrap_with_invitation(start: &args::StartNodeArgs) -> Option<String> {
    let has_invitation = start.bootstrap.iter().any(|peer| peer.code.is_some());
    has_invitation.then(|| {
        start
            .bootstrap
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(",")
    })
}

/// Removes `--bootstrap` and its values from a valid command line.
pub(super) fn without_bootstrap<W: AsRef<OsStr>>(argv: impl IntoIterator<Item = W>) -> Vec<W> {
    let mut argv = argv.into_iter();
    let mut remaining = Vec::new();
    while let Some(argument) = argv.next() {
        match argument
            .as_ref()
            .to_string_lossy()
            .strip_prefix(BOOTSTRAP_FLAG)
        {
            Some("") => drop(argv.next()),
            Some(rest) if rest.starts_with('=') => {}
            _ => remaining.push(argument),
        }
    }
    remaining
}

/// Re-executes this process with the invitation moved from the command line to the environment.
/// Returns if there is no invitation or `exec` fails.
pub(super) fn hide_invitation(start: &args::StartNodeArgs) {
    let Some(bootstrap) = bootstrap_with_invitation(start) else {
        return;
    };
    let argv = without_bootstrap(env::args_os());
    let Some((name, arguments)) = argv
        .split_first()
        .filter(|_| argv.len() < env::args_os().len())
    else {
        return;
    };
    let error = match env::current_exe() {
        Ok(program) => Command::new(program)
            .arg0(name)
            .args(arguments)
            .env(BOOTSTRAP_VARIABLE, bootstrap)
            .exec(),
        Err(error) => error,
    };
    stderr_line!(
        "warning: the invitation remains visible in the process list ({error}); pass it as {BOOTSTRAP_VARIABLE} instead"
    );
}
