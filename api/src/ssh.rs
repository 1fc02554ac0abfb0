//! Runs `swarm` on another machine through the system's `ssh`.
//!
//! Invariants:
//! - Host keys are checked as the user has configured, and no agent, display or port is forwarded.
//! - A destination is never taken for an option, and never reaches a shell.
//! - What a login shell prints is not taken for data: `swarm` starts its output with [`GREETING`].
//!
//! An ssh library would lack the user's configuration, jump hosts, hardware keys and second
//! factors. Data travels over standard input and output, because servers often forbid forwarding,
//! and other users of a host can reach a forwarded port.

use std::fmt;
use std::io;
use std::process::Stdio;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;

use crate::display::sanitize;

/// Starts a `--node` that is reached through ssh.
pub const URL_SCHEME: &str = "ssh://";
/// Precedes all other output of the commands that run on a host.
pub const GREETING: &str = "\n-- swarm bridge 1 --\n";
/// The exit status with which `ssh` reports its own failures.
pub const SSH_FAILURE_STATUS: i32 = 255;
/// How much a login shell may print before the greeting.
const PREAMBLE_BYTES_MAX: usize = 64 << 10;
/// How many lines of standard error describe a failure.
const ERROR_LINES_MAX: usize = 3;

const OPTIONS: [&str; 5] = [
    "ClearAllForwardings=yes",
    "RemoteCommand=none",
    "ConnectTimeout=20",
    "ServerAliveInterval=5",
    "ServerAliveCountMax=3",
];

/// Runs the installation of `swarm add`, or else any `swarm`, with the script's arguments.
const LAUNCH_SCRIPT: &str = r#"added="$HOME/.local/lib/swarm/hosts/$(uname -n)/swarm"; if [ -x "$added" ]; then exec "$added" "$@"; fi; PATH="$PATH:$HOME/.local/bin:$HOME/.cargo/bin:/usr/local/bin"; command -v swarm >/dev/null || { echo "swarm is not installed" >&2; exit 127; }; exec swarm "$@""#;

/// What `ssh` accepts as a destination: `[USER@]HOST` or `ssh://[USER@]HOST[:PORT]`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
pub struct SshDestination(String);

/// A string that is no [`SshDestination`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected [USER@]HOST or ssh://[USER@]HOST[:PORT]")]
pub struct InvalidSshDestination;

/// Whether `ssh` may ask the user for a password, or whether to trust a new host key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SshPrompts {
    Allowed,
    Forbidden,
}

impl SshDestination {
    /// The host's name or address, without a user or a port.
    pub fn host(&self) -> &str {
        let authority = self.0.strip_prefix(URL_SCHEME);
        let host = authority
            .unwrap_or(&self.0)
            .rsplit('@')
            .next()
            .unwrap_or_default();
        match host.rsplit_once(':') {
            Some((name, _port)) if authority.is_some() && !host.ends_with(']') => name,
            _ => host,
        }
    }

    /// Returns a command that runs `swarm ARGUMENTS` on the host. The arguments are plain words.
    pub fn swarm_command(&self, prompts: SshPrompts, arguments: &str) -> Command {
        self.script_command(prompts, &[], LAUNCH_SCRIPT, arguments)
    }

    /// Returns a command that runs a POSIX shell script on the host, with piped standard input and
    /// output. `options` are further arguments for `ssh`, and `arguments` plain words for the script.
    ///
    /// The login shell may be csh or fish, so the script must be one line without `'`, `!` or `\`.
    pub fn script_command(
        &self,
        prompts: SshPrompts,
        options: &[String],
        script: &str,
        arguments: &str,
    ) -> Command {
        debug_assert!(!script.contains(['\'', '!', '\\', '\n']), "{script}");
        let mut command = Command::new("ssh");
        command.args(["-a", "-x", "-T"]).args(options);
        for option in OPTIONS {
            command.args(["-o", option]);
        }
        if prompts == SshPrompts::Forbidden {
            command.args(["-o", "BatchMode=yes"]);
            command.env("SSH_ASKPASS_REQUIRE", "never");
            leave_terminal(&mut command);
        }
        command.arg("--").arg(&self.0);
        command.arg(format!("exec sh -c '{script}' sh {arguments}"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command.kill_on_drop(true);
        command
    }
}

impl TryFrom<String> for SshDestination {
    type Error = InvalidSshDestination;

    fn try_from(text: String) -> Result<Self, InvalidSshDestination> {
        let authority = text.strip_prefix(URL_SCHEME).unwrap_or(&text);
        // `ProxyCommand` passes the host and the user to a shell.
        let is_plain = |it: char| it.is_alphanumeric() || "-_.@:[]%+".contains(it);
        let is_valid = authority.chars().all(is_plain)
            && authority
                .split('@')
                .all(|part| !part.is_empty() && !part.starts_with('-'));
        is_valid.then_some(Self(text)).ok_or(InvalidSshDestination)
    }
}

impl FromStr for SshDestination {
    type Err = InvalidSshDestination;

    fn from_str(text: &str) -> Result<Self, InvalidSshDestination> {
        text.to_owned().try_into()
    }
}

impl fmt::Display for SshDestination {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&self.0)
    }
}

/// Reads up to the end of [`GREETING`], and no further.
///
/// # Errors
///
/// If the output ends before it, or has more than 64 KiB of other text.
pub async fn skip_to_greeting(output: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
    let mut preamble = Vec::new();
    while !preamble.ends_with(GREETING.as_bytes()) {
        if preamble.len() > PREAMBLE_BYTES_MAX {
            return Err(io::Error::other(
                "the login shell has printed more than 64 KiB",
            ));
        }
        preamble.push(output.read_u8().await?);
    }
    Ok(())
}

/// Condenses the standard error of a failed `ssh` to one line.
pub fn describe_failure(stderr: &[u8]) -> String {
    let text = String::from_utf8_lossy(stderr);
    let is_message = |line: &&str| !line.is_empty() && !line.starts_with("hint: ");
    let lines = text.lines().map(str::trim).filter(is_message);
    let lines =
        Vec::from_iter(lines.map(|line| line.trim_start_matches("error: ").trim_end_matches('.')));
    match &lines[lines.len().saturating_sub(ERROR_LINES_MAX)..] {
        [] => "the connection was closed".to_owned(),
        last => sanitize(&last.join("; ")),
    }
}

/// Starts a command in a session of its own, where it gets no Ctrl-C and has no terminal. `BatchMode`
/// alone does not keep the `ssh` for a jump host from prompting.
#[expect(unsafe_code, reason = "the standard library cannot start a session")]
pub fn leave_terminal(command: &mut Command) {
    // SAFETY: `setsid` is async-signal-safe, and the closure allocates nothing.
    unsafe { command.pre_exec(|| Ok(rustix::process::setsid().map(drop)?)) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destination_cannot_be_an_option_or_shell_code() {
        for text in [
            "",
            "-oProxyCommand=x",
            "anna@-v",
            "ssh://-v",
            "a b",
            "$(id)",
            "a;b",
            "anna@",
            "ssh://pi/data",
        ] {
            assert_eq!(
                text.parse::<SshDestination>(),
                Err(InvalidSshDestination),
                "{text}"
            );
        }
    }

    #[test]
    fn host_has_no_user_or_port() {
        for (text, host) in [
            ("pi", "pi"),
            ("anna@lab@pi", "pi"),
            ("ssh://anna@pi:2222", "pi"),
            ("::1", "::1"),
            ("ssh://[::1]", "[::1]"),
        ] {
            assert_eq!(text.parse::<SshDestination>().unwrap().host(), host);
        }
    }

    #[tokio::test]
    async fn output_of_the_login_shell_is_skipped() {
        let text = format!("Welcome{GREETING}data");
        let mut output = text.as_bytes();
        skip_to_greeting(&mut output).await.unwrap();
        assert_eq!(output, b"data");
        assert!(skip_to_greeting(&mut &b"Welcome\n"[..]).await.is_err());
    }
}
