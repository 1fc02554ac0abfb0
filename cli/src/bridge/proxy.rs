//! `--node ssh://HOST`: a temporary directory whose API socket leads to the node on that host.
//!
//! A lost session is replaced. Connections that arrive meanwhile wait, and the client resumes those that
//! were cut off as it does after a restart of the node.

use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;
use std::{fs, thread};

use swarm_api::ssh::{SshDestination, SshPrompts, URL_SCHEME, describe_failure, skip_to_greeting};
use swarm_api::{ApiError, ErrorCode, REMOTE_NODE_FILE, SOCKET_NAME, SocketDir};
use swarm_workspace::state::TEMPORARY_DIRECTORY_PREFIX;
use tokio::net::UnixListener;
use tokio::process::{Child, Command};
use tokio::time::sleep;

use super::multiplexer::{StreamMultiplexer, forward};
use crate::exit::make_temporary;

const RECONNECT_DELAY_MIN: Duration = Duration::from_millis(250);
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(8);

static PROXY_DIRECTORY: OnceLock<Result<PathBuf, ApiError>> = OnceLock::new();

/// A running `ssh HOST swarm bridge api`.
struct SshSession {
    multiplexer: StreamMultiplexer,
    _ssh: Child,
}

/// Returns the value of `--node` as text, if it is an ssh URL.
pub(crate) fn as_ssh_url(node: &Path) -> Option<&str> {
    node.to_str().filter(|it| it.starts_with(URL_SCHEME))
}

/// Returns the directory of this process's proxy. The first call logs in, and blocks until then.
pub(crate) fn proxy_directory(url: &str) -> Result<PathBuf, ApiError> {
    PROXY_DIRECTORY.get_or_init(|| start(url)).clone()
}

fn start(url: &str) -> Result<PathBuf, ApiError> {
    let invalid = |_| {
        ApiError::new(ErrorCode::Usage, format!("`{url}` is not a valid node"))
            .hint("use `--node ssh://[USER@]HOST[:PORT]`")
    };
    let destination: SshDestination = url.parse().map_err(invalid)?;
    let failed = |error: io::Error| {
        ApiError::with_cause(
            ErrorCode::Failed,
            "cannot start the proxy for the node",
            &error,
        )
    };
    let private = fs::Permissions::from_mode(0o700);
    let directory = make_temporary(|| {
        tempfile::Builder::new()
            .prefix(TEMPORARY_DIRECTORY_PREFIX)
            .permissions(private)
            .tempdir()
    });
    let directory = directory.map_err(failed)?.keep();
    fs::write(directory.join(REMOTE_NODE_FILE), url).map_err(failed)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(failed)?;
    let listener = {
        let _runtime = runtime.enter();
        SocketDir::open(&directory).and_then(|it| UnixListener::bind(it.path(SOCKET_NAME)))
    };
    let listener = listener.map_err(failed)?;

    let (report, first_login) = mpsc::channel();
    let run = async move {
        match SshSession::open(&destination, SshPrompts::Allowed).await {
            Ok(session) => {
                let _exiting = report.send(Ok(()));
                serve(&listener, &destination, session).await;
            }
            Err(error) => _ = report.send(Err(error)),
        }
    };
    // Commands block their own threads, for example while they write to a slow reader.
    thread::Builder::new()
        .name("ssh-proxy".into())
        .spawn(move || runtime.block_on(run))
        .map_err(failed)?;
    let logged_in = first_login.recv().map_err(io::Error::other).flatten();
    logged_in.map(|()| directory).map_err(|error| {
        ApiError::new(
            ErrorCode::Unreachable,
            format!("cannot connect to a node at {url}: {error}"),
        )
        .hint(format!(
            "check that `ssh {url}` works, and that a node runs there; `swarm add` installs one"
        ))
    })
}

async fn serve(listener: &UnixListener, destination: &SshDestination, mut session: SshSession) {
    loop {
        let error = session.serve(listener).await;
        tracing::debug!("the ssh session has ended: {error}");
        let mut delay = RECONNECT_DELAY_MIN;
        session = loop {
            sleep(delay).await;
            match SshSession::open(destination, SshPrompts::Forbidden).await {
                Ok(session) => break session,
                Err(error) => tracing::debug!("cannot reconnect: {error}"),
            }
            delay = RECONNECT_DELAY_MAX.min(delay * 2);
        };
    }
}

impl SshSession {
    async fn open(destination: &SshDestination, prompts: SshPrompts) -> io::Result<Self> {
        let mut command = destination.swarm_command(prompts, "bridge api");
        let mut stderr = tempfile::tempfile()?;
        tie_to_this_process(command.stderr(stderr.try_clone()?));
        let mut ssh = command
            .spawn()
            .map_err(|error| io::Error::other(format!("cannot run `ssh`: {error}")))?;
        let input = ssh.stdin.take().expect("standard input is piped");
        let mut output = ssh.stdout.take().expect("standard output is piped");
        match skip_to_greeting(&mut output).await {
            Ok(()) => Ok(Self {
                multiplexer: StreamMultiplexer::client(output, input).await?,
                _ssh: ssh,
            }),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                ssh.wait().await?;
                let mut text = Vec::new();
                stderr.rewind()?;
                stderr.read_to_end(&mut text)?;
                Err(io::Error::other(describe_failure(&text)))
            }
            Err(error) => Err(error),
        }
    }

    /// Forwards connections until the session ends, and returns why it did. Closes its streams.
    async fn serve(mut self, listener: &UnixListener) -> io::Error {
        loop {
            let socket = tokio::select! {
                biased;
                ended = self.multiplexer.accept() => return ended.err().unwrap_or_else(|| io::Error::other("the server has opened a stream")),
                accepted = listener.accept() => accepted,
            };
            match (socket, self.multiplexer.open().await) {
                (Ok((socket, _)), Ok(stream)) => drop(tokio::spawn(forward(stream, socket))),
                (Err(error), _) | (_, Err(error)) => return error,
            }
        }
    }
}

/// Lets `ssh` outlive Ctrl-C and a hang-up, after which the client still talks to the node, but not
/// this process.
#[expect(
    unsafe_code,
    reason = "the standard library cannot set a child's signal dispositions"
)]
fn tie_to_this_process(command: &mut Command) {
    // SAFETY: `signal` and `prctl` are async-signal-safe, and the closure allocates nothing.
    unsafe {
        command.pre_exec(|| {
            libc::signal(libc::SIGINT, libc::SIG_IGN);
            libc::signal(libc::SIGHUP, libc::SIG_IGN);
            #[cfg(target_os = "linux")]
            rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))?;
            Ok(())
        });
    }
}
