//! The scripts that run a job's command lines in its sandbox, and the requests that they read.
//!
//! They are scripts because bash is required anyway, whereas a compiled launcher would have to be
//! mounted. The attempts of `--retries`, and all commands of `-j1`, run here as one task, so that
//! each sees the files of the earlier ones, as in a local run.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use swarm_protocol::{EnvName, EnvValue};

use crate::process::SandboxedProgram;

/// The shell that runs the lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LauncherShell {
    Bash,
    /// Any POSIX shell, for images without bash.
    Posix,
}

impl LauncherShell {
    pub(super) fn of(shell: &SandboxedProgram) -> Self {
        if shell.path.ends_with("bash") {
            Self::Bash
        } else {
            Self::Posix
        }
    }

    /// The shell's options, followed by the script.
    pub(super) const fn arguments(self) -> &'static [&'static str] {
        match self {
            Self::Bash => &["-p", "-c", include_str!("launcher.bash")],
            Self::Posix => &["-c", include_str!("launcher.sh")],
        }
    }

    /// Encodes the request to run one line.
    pub(super) fn encode_request(
        self,
        variables: &[(EnvName, EnvValue)],
        stdin: Option<&Path>,
        line: &[u8],
    ) -> Vec<u8> {
        let assignments = variables.iter().map(|(name, value)| {
            quote_on_one_line(format!("{}={}", name.as_str(), value.as_str()).as_bytes())
        });
        let assignments = Vec::from_iter(assignments).join(&b' ');
        let stdin = stdin.map_or(&[][..], |path| path.as_os_str().as_bytes());
        let fields = [assignments.as_slice(), stdin, line];
        let (mut request, terminator) = match self {
            Self::Bash => (fields.join(&0), 0),
            Self::Posix => (fields.map(quote_on_one_line).join(&b' '), b'\n'),
        };
        request.push(terminator);
        request
    }
}

fn quote_on_one_line(field: &[u8]) -> Vec<u8> {
    let mut quoted = vec![b'\''];
    for byte in field {
        match byte {
            b'\'' => quoted.extend(br"'\''"),
            b'\n' => quoted.extend(br#"'"$__swarm_newline"'"#),
            _ => quoted.push(*byte),
        }
    }
    quoted.push(b'\'');
    quoted
}
