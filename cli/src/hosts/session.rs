//! One ssh login to a host, which all steps share, and the shell scripts that run before `swarm` does.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;

use serde::de::DeserializeOwned;
use swarm_api::ssh::{
    GREETING, SSH_FAILURE_STATUS, SshDestination, SshPrompts, describe_failure, skip_to_greeting,
};
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::codec;
use swarm_workspace::state::TEMPORARY_DIRECTORY_PREFIX;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::sync::Mutex;

use super::executables::{HostFiles, INSTALL_64_BIT_SYSTEM};
use super::messages::{HostRequest, SYSTEM_DIRECTORY, version_directory_name};
use crate::exit::make_temporary;

/// How long an unused login stays open, in seconds, if this process dies without closing it.
const IDLE_LOGIN_SECONDS: u32 = 120;

/// Defines `discard`, which removes the upload `$2`, and the directory `$1` unless a host uses it.
const DISCARD_FUNCTION: &str = r#"root="$HOME/.local/lib/swarm"; host=$(uname -n); discard() { rm -f "$root/$1/$2"; grep -qs "$1" "$root/hosts/$host/installation.json" || rmdir "$root/$1/used-by/$host" "$root/$1/used-by"; [ -d "$root/$1/used-by" ] || rm -rf "$root/$1"; rmdir "$root/hosts/$host" "$root/hosts" "$root"; } 2>/dev/null"#;
/// Writes standard input, which has `$3` bytes, to the file `$2` in the directory `$1`.
const UPLOAD_SCRIPT: &str = r#"umask 077; trap "" HUP PIPE; file="$root/$1/$2"; mkdir -p "$root/$1/used-by/$host" && cat >"$file" && [ $(wc -c <"$file") = "$3" ] && chmod 700 "$file" || { discard "$@"; exit 1; }"#;
/// Unless the loader `$1` exists, prints `missing` and either `musl` or the system's word size.
const LOADER_SCRIPT: &str = r#"[ -e "$1" ] || if ls /lib/ld-musl-* >/dev/null 2>&1; then echo missing musl; else echo missing $(getconf LONG_BIT 2>/dev/null); fi"#;

/// Only one host at a time may use the terminal.
static TERMINAL: Mutex<()> = Mutex::const_new(());

/// A login to a host. Call [`Self::close`].
pub(super) struct HostSession<'a> {
    destination: &'a SshDestination,
    /// Has the control socket of ssh's connection sharing.
    directory: TempDir,
    /// What `uname -sm` prints there.
    pub(super) system: String,
}

/// Which `swarm` on the host handles a request.
#[derive(Clone, Copy)]
pub(super) enum HostProgram<'a> {
    /// The file with this name in the directory for these files.
    Copied(&'a HostFiles, &'a str),
    /// The root-owned copy of these files if there is one, and else the user's.
    Verified(&'a HostFiles),
    /// The one that runs the node.
    Installed,
}

/// A step that has failed.
struct ScriptFailure {
    status: Option<i32>,
    message: String,
}

impl<'a> HostSession<'a> {
    /// Logs in. Asks the user only if that fails otherwise, so that most hosts proceed in parallel.
    pub(super) async fn open(destination: &'a SshDestination) -> Result<Self, ApiError> {
        let private = std::fs::Permissions::from_mode(0o700);
        // The path of a socket is limited to about 100 bytes, so $TMPDIR may be too long.
        let directory = make_temporary(|| {
            tempfile::Builder::new()
                .prefix(TEMPORARY_DIRECTORY_PREFIX)
                .permissions(private)
                .tempdir_in("/tmp")
        });
        let directory = directory.map_err(|error| {
            ApiError::with_cause(
                ErrorCode::Failed,
                "cannot create a directory in `/tmp`",
                &error,
            )
        })?;
        let mut session = Self {
            destination,
            directory,
            system: String::new(),
        };
        let mut system = session.log_in(SshPrompts::Forbidden).await;
        if system.as_ref().is_err_and(ScriptFailure::needs_user) && can_prompt() {
            let _terminal = TERMINAL.lock().await;
            system = session.log_in(SshPrompts::Allowed).await;
        }
        let system = system.map_err(|failure| {
            ApiError::new(
                ErrorCode::Unreachable,
                format!("cannot log in: {}", failure.message),
            )
            .hint(format!("check that `ssh {destination}` works"))
        })?;
        let system = String::from_utf8_lossy(&system);
        session.system = system.lines().next().unwrap_or_default().to_owned();
        Ok(session)
    }

    /// Fails if the host cannot start the executable. `uname` describes only the kernel, which may be
    /// a 64-bit one below a 32-bit system.
    pub(super) async fn check_loader(&self, files: &HostFiles) -> Result<(), ApiError> {
        let Some(loader) = &files.loader else {
            return Ok(());
        };
        let script = format!("{}; {LOADER_SCRIPT}", greeting_script());
        let reply = run(self.command(&script, loader), &[])
            .await
            .map_err(|failure| {
                let message = format!("cannot examine its system: {}", failure.message);
                ApiError::new(ErrorCode::Failed, message)
            })?;
        let reply = String::from_utf8_lossy(&reply);
        let other_system = "run the node in a container there, or pass a swarm that was built for it with `--binary FILE`";
        let (cause, hint) = match reply.lines().next().unwrap_or_default() {
            "missing 32" => ("its system is 32-bit, and ", INSTALL_64_BIT_SYSTEM),
            "missing musl" => ("it has musl instead of glibc, and ", other_system),
            line if line.starts_with("missing") => ("it ", other_system),
            _ => return Ok(()),
        };
        let message = format!("{cause}lacks `{loader}`, which swarm needs");
        Err(ApiError::new(ErrorCode::NeverRunnable, message).hint(hint))
    }

    /// Copies the executable, under a temporary name.
    pub(super) async fn upload(&self, files: &HostFiles, name: &str) -> Result<(), ApiError> {
        let script = format!("{}; {DISCARD_FUNCTION}; {UPLOAD_SCRIPT}", greeting_script());
        let arguments = format!(
            "{} {name} {}",
            version_directory_name(files.hash),
            files.len
        );
        let mut command = self.command(&script, &arguments);
        let executable = File::open(&files.executable);
        command.stdin(executable.map_err(|error| {
            ApiError::with_cause(ErrorCode::Failed, "cannot read the executable", &error)
        })?);
        run(command, &[]).await.map(drop).map_err(|failure| {
            ApiError::new(
                ErrorCode::Failed,
                format!(
                    "cannot copy swarm to `~/.local/lib/swarm`: {}",
                    failure.message
                ),
            )
            .hint(format!(
                "it needs {} there",
                swarm_api::display::format_bytes(files.len)
            ))
        })
    }

    /// Removes what was copied, unless a node uses it.
    pub(super) async fn discard(&self, files: &HostFiles, name: &str) {
        let script = format!(r#"{DISCARD_FUNCTION}; discard "$@""#);
        let arguments = format!("{} {name}", version_directory_name(files.hash));
        let _best_effort = run(self.command(&script, &arguments), &[]).await;
    }

    pub(super) async fn request<T: DeserializeOwned>(
        &self,
        program: HostProgram<'_>,
        request: &HostRequest,
    ) -> Result<T, ApiError> {
        let script = match program {
            HostProgram::Copied(files, name) => format!(r#"exec "{}/{name}" host"#, user_directory(files)),
            HostProgram::Verified(files) => format!(
                r#"program={SYSTEM_DIRECTORY}/{}/swarm; [ -x $program ] || program="{}/swarm"; exec "$program" host"#,
                version_directory_name(files.hash),
                user_directory(files)
            ),
            HostProgram::Installed => r#"program="$HOME/.local/lib/swarm/hosts/$(uname -n)/swarm"; [ -x "$program" ] || { echo "swarm add has installed nothing there" >&2; exit 1; }; exec "$program" host"#.to_owned(),
        };
        let reply = run(self.command(&script, ""), &codec::encode(request)).await;
        let reply = reply.map_err(|failure| {
            ApiError::new(
                ErrorCode::Failed,
                format!("cannot run swarm there: {}", failure.message),
            )
        })?;
        // A logout script may print more.
        let line = reply
            .split(|byte| *byte == b'\n')
            .next()
            .unwrap_or_default();
        serde_json::from_slice(line).map_err(|error| {
            ApiError::with_cause(ErrorCode::Failed, "cannot read its reply", &error)
        })?
    }

    /// Runs `swarm host --apparmor` with sudo, which may ask for a password. Prints `notice` first.
    pub(super) async fn install_apparmor_profile(
        &self,
        files: &HostFiles,
        notice: &str,
    ) -> Result<(), ApiError> {
        let _terminal = TERMINAL.lock().await;
        stderr_line!("{notice}");
        let mut options = self.options("no");
        // The last of `-T` and `-t` applies.
        options.extend(["-t", "-o", "LogLevel=ERROR"].map(String::from));
        let script = format!(
            r#"exec sudo "{}/swarm" host --apparmor"#,
            user_directory(files)
        );
        let mut command =
            self.destination
                .script_command(SshPrompts::Allowed, &options, &script, "");
        let status = command
            .stdin(Stdio::inherit())
            .stdout(io::stderr())
            .status()
            .await;
        match status.is_ok_and(|it| it.success()) {
            true => Ok(()),
            false => Err(ApiError::new(
                ErrorCode::NotAllowed,
                "cannot install the AppArmor profile with sudo",
            )
            .hint("ask the host's administrator, or use `--no-sandbox`")),
        }
    }

    pub(super) async fn close(self) {
        let mut options = self.options("no");
        options.extend(["-O", "exit"].map(String::from));
        let mut command = Command::new("ssh");
        command
            .args(options)
            .arg("--")
            .arg(self.destination.to_string());
        let _expires_otherwise = command.stdin(Stdio::null()).output().await;
    }

    async fn log_in(&self, prompts: SshPrompts) -> Result<Vec<u8>, ScriptFailure> {
        let mut options = self.options("auto");
        options.push(format!("-oControlPersist={IDLE_LOGIN_SECONDS}"));
        let script = format!("{}; uname -sm", greeting_script());
        run(
            self.destination
                .script_command(prompts, &options, &script, ""),
            &[],
        )
        .await
    }

    fn command(&self, script: &str, arguments: &str) -> Command {
        self.destination.script_command(
            SshPrompts::Forbidden,
            &self.options("no"),
            script,
            arguments,
        )
    }

    fn options(&self, master: &str) -> Vec<String> {
        let socket = self.directory.path().join("control");
        vec![
            format!("-oControlMaster={master}"),
            format!("-oControlPath={}", socket.display()),
        ]
    }
}

impl ScriptFailure {
    /// Whether a password or a confirmation might help.
    fn needs_user(&self) -> bool {
        let is_refusal = ["Permission denied", "Host key verification failed"]
            .iter()
            .any(|it| self.message.contains(it));
        self.status == Some(SSH_FAILURE_STATUS) && is_refusal
    }
}

impl From<io::Error> for ScriptFailure {
    fn from(error: io::Error) -> Self {
        Self {
            status: None,
            message: format!("cannot run `ssh`: {error}"),
        }
    }
}

/// Runs `ssh`, and returns what it prints after the greeting.
async fn run(mut command: Command, input: &[u8]) -> Result<Vec<u8>, ScriptFailure> {
    // Not a pipe, which a process that stays in the background would keep open.
    let mut stderr = tempfile::tempfile()?;
    let mut ssh = command.stderr(stderr.try_clone()?).spawn()?;
    let stdin = ssh.stdin.take();
    let write = async move {
        if let Some(mut stdin) = stdin {
            let _reported_by_the_status = stdin.write_all(input).await;
        }
    };
    let ((), output) = tokio::join!(write, ssh.wait_with_output());
    let output = output?;
    let mut reply = output.stdout.as_slice();
    if output.status.success() && skip_to_greeting(&mut reply).await.is_ok() {
        return Ok(reply.to_vec());
    }
    let mut text = Vec::new();
    stderr.rewind()?;
    stderr.read_to_end(&mut text)?;
    Err(ScriptFailure {
        status: output.status.code(),
        message: describe_failure(&text),
    })
}

fn greeting_script() -> String {
    format!(r#"echo; echo "{}""#, GREETING.trim())
}

fn user_directory(files: &HostFiles) -> String {
    format!(
        "$HOME/.local/lib/swarm/{}",
        version_directory_name(files.hash)
    )
}

fn can_prompt() -> bool {
    File::open("/dev/tty").is_ok() || std::env::var_os("SSH_ASKPASS").is_some()
}
