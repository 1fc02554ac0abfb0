//! Helpers for the CLI tests: temporary working directories, child processes and nodes.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::termios::Winsize;
use serde_json::Value;

use crate::guests::GUESTS;

/// Timeout for commands and polled conditions, generous enough for slow machines.
pub(crate) const DEADLINE: Duration = Duration::from_secs(120);

/// A temporary working directory with the test modules and a node's data directory.
pub(crate) struct TestDir {
    dir: tempfile::TempDir,
    /// Whether nodes started in this directory form an open swarm, which needs no invitations.
    open: bool,
}

impl TestDir {
    pub(crate) fn new() -> Self {
        Self::create(true)
    }

    /// Creates a directory whose nodes form a closed swarm, which requires invitations.
    pub(crate) fn closed() -> Self {
        Self::create(false)
    }

    fn create(open: bool) -> Self {
        let dir = Self {
            dir: tempfile::tempdir().unwrap(),
            open,
        };
        for (name, wat) in GUESTS {
            fs::write(
                dir.path(&format!("{name}.wasm")),
                wat::parse_str(wat).unwrap(),
            )
            .unwrap();
        }
        dir.write("text.wasm", "This is no module.\n");
        let hello = fs::read(dir.path("hello.wasm")).unwrap();
        fs::write(dir.path("truncated.wasm"), &hello[..hello.len() / 2]).unwrap();
        fs::File::create(dir.path("huge.wasm"))
            .unwrap()
            .set_len(200 << 20)
            .unwrap();
        dir
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.path("data")
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Returns whether the swarm has a sandbox for native commands. If not, reports the test as
    /// skipped.
    pub(crate) fn has_command_sandbox(&self) -> bool {
        let has_sandbox = self
            .swarm(&["nodes", "-o", "json"])
            .finish()
            .stdout
            .contains("command.any");
        if !has_sandbox {
            swarm_test_support::skip_missing_prerequisite(
                "this machine has no sandbox for commands",
            );
        }
        has_sandbox
    }

    pub(crate) fn swarm(&self, args: &[&str]) -> RunningCliProcess {
        let mut command = Command::new(env!("CARGO_BIN_EXE_swarm"));
        command.args(args);
        self.run(command)
    }

    /// Runs `swarm` to completion, and asserts that it succeeds.
    pub(crate) fn succeed(&self, args: &[&str]) -> CommandOutput {
        let output = self.swarm(args).finish();
        assert_eq!(output.code, 0, "{args:?}: {output:?}");
        output
    }

    /// Spawns `swarm` with additional environment variables.
    pub(crate) fn swarm_with_env(
        &self,
        args: &[&str],
        variables: &[(&str, &str)],
    ) -> RunningCliProcess {
        let mut command = Command::new(env!("CARGO_BIN_EXE_swarm"));
        command.args(args).envs(variables.iter().copied());
        self.run(command)
    }

    /// Runs `swarm` on a pseudoterminal of the given width and returns its output.
    pub(crate) fn swarm_on_terminal(&self, args: &[&str], columns: u16) -> String {
        let (mut pty_master, pty_slave) = open_pty(columns);
        let mut command = Command::new(env!("CARGO_BIN_EXE_swarm"));
        command
            .args(args)
            .env("SWARM_NODE", self.data_dir())
            .stdin(Stdio::null())
            .stdout(pty_slave)
            .stderr(Stdio::null());
        let mut child = command.spawn().unwrap();
        // Close this process's copy of the PTY slave, which `command` holds.
        drop(command);
        let mut output = Vec::new();
        // Reading the PTY master fails with an error instead of EOF once the slave is closed.
        let _closed = pty_master.read_to_end(&mut output);
        assert!(wait(&mut child).is_some_and(|status| status.success()));
        String::from_utf8(output).unwrap().replace("\r\n", "\n")
    }

    /// Runs a command line with `sh`, with the `swarm` binary under test on `PATH`.
    pub(crate) fn shell(&self, command_line: &str) -> RunningCliProcess {
        let bin_dir = Path::new(env!("CARGO_BIN_EXE_swarm"))
            .parent()
            .unwrap()
            .to_owned();
        let path = std::env::var_os("PATH").unwrap_or_default();
        let path =
            std::env::join_paths(std::iter::once(bin_dir).chain(std::env::split_paths(&path)))
                .unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", command_line]).env("PATH", path);
        self.run(command)
    }

    /// Spawns `swarm` with standard error on a pseudoterminal, and returns the process and that
    /// terminal's lines.
    pub(crate) fn swarm_with_terminal_stderr(
        &self,
        args: &[&str],
    ) -> (RunningCliProcess, mpsc::Receiver<String>) {
        let (pty_master, pty_slave) = open_pty(200);
        let mut command = Command::new(env!("CARGO_BIN_EXE_swarm"));
        self.prepare(command.args(args));
        (
            RunningCliProcess::new(command.stderr(pty_slave).spawn().unwrap()),
            spawn_line_reader(pty_master),
        )
    }

    pub(crate) fn run(&self, mut command: Command) -> RunningCliProcess {
        self.prepare(&mut command);
        RunningCliProcess::new(command.spawn().unwrap())
    }

    fn prepare(&self, command: &mut Command) {
        command
            .current_dir(self.dir.path())
            .env("SWARM_NODE", self.data_dir());
        command.env("SWARM_OPEN", self.open.to_string());
        // Tasks must not yield to the other tests, nor to the machine's battery.
        for (name, value) in [
            ("SWARM_TASK_PRIORITY", "normal"),
            ("SWARM_ON_BATTERY", "true"),
            ("SWARM_CHECK_FOR", "2s"),
            // Beside other tests, nodes measure unequal speeds, and the slow ones may get no task.
            ("SWARM_SPEED", "1"),
        ] {
            if command.get_envs().all(|(known, _)| known != name) {
                command.env(name, value);
            }
        }
        for other in [
            "SWARM_DATA",
            "SWARM_BOOTSTRAP",
            "SWARM_LISTEN",
            "SWARM_CONFIG",
            "SWARM_LOG",
            "SWARM_LOG_FORMAT",
            "RUST_LOG",
        ] {
            command.env_remove(other);
        }
        // Cargo lists its build directories there. Tasks would look for them at a time that depends on
        // the load, and then run again from the start.
        if !command
            .get_envs()
            .any(|(name, _)| name == "LD_LIBRARY_PATH")
        {
            command.env_remove("LD_LIBRARY_PATH");
        }
        // Keep per-user data inside the test directory.
        if !command.get_envs().any(|(name, _)| name == "XDG_DATA_HOME") {
            command.env("XDG_DATA_HOME", self.path("home"));
        }
        if !command.get_envs().any(|(name, _)| name == "XDG_STATE_HOME") {
            command.env("XDG_STATE_HOME", self.path("home/state"));
        }
        // `swarm ui` binds its login token to `SUDO_UID` if that is set. Remove it, because the
        // tests use the token under their own user ID, even when run with `sudo`.
        if !command.get_envs().any(|(name, _)| name == "SUDO_UID") {
            command.env_remove("SUDO_UID");
        }
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
    }
}

/// A running child process, which is killed on drop. If its test fails, its standard error is printed.
pub(crate) struct RunningCliProcess {
    pub(crate) child: Child,
    pub(crate) stdout: Option<mpsc::Receiver<String>>,
    pub(crate) stderr: Option<mpsc::Receiver<String>>,
    consumed_stderr: String,
}

#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl RunningCliProcess {
    pub(crate) fn new(mut child: Child) -> Self {
        let stdout = spawn_line_reader(child.stdout.take().unwrap());
        let stderr = child.stderr.take().map(spawn_line_reader);
        Self {
            child,
            stdout: Some(stdout),
            stderr,
            consumed_stderr: String::new(),
        }
    }

    pub(crate) fn stdin(mut self, text: &str) -> Self {
        self.child
            .stdin
            .take()
            .unwrap()
            .write_all(text.as_bytes())
            .unwrap();
        self
    }

    pub(crate) fn first_stderr_line(mut self) -> (Self, String) {
        let line = self
            .stderr
            .as_ref()
            .unwrap()
            .recv_timeout(DEADLINE)
            .unwrap();
        self.consumed_stderr.push_str(&line);
        (self, line)
    }

    pub(crate) fn finish(self) -> CommandOutput {
        self.finish_within(DEADLINE)
    }

    pub(crate) fn finish_within(mut self, timeout: Duration) -> CommandOutput {
        drop(self.child.stdin.take());
        let code = wait_within(&mut self.child, timeout)
            .expect("the command timed out")
            .code()
            .unwrap_or(-1);
        let all = |lines: Option<mpsc::Receiver<String>>| {
            lines
                .map(|lines| lines.iter().collect::<String>())
                .unwrap_or_default()
        };
        let stdout = all(self.stdout.take());
        let stderr = all(self.stderr.take());
        CommandOutput {
            code,
            stdout,
            stderr: self.consumed_stderr.clone() + &stderr,
        }
    }
}

impl Drop for RunningCliProcess {
    #[expect(clippy::print_stderr, reason = "the test harness captures it")]
    fn drop(&mut self) {
        // Ignore errors: in a passing test, the process has usually exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();

        if let Some(lines) = self.stderr.as_ref().filter(|_| std::thread::panicking()) {
            let unread: String = lines.try_iter().collect();
            let (pid, consumed) = (self.child.id(), &self.consumed_stderr);
            eprintln!("standard error of process {pid}:\n{consumed}{unread}");
        }
    }
}

impl CommandOutput {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// A running `swarm start` process.
pub(crate) struct TestNode {
    pub(crate) process: RunningCliProcess,
    pub(crate) id: String,
    pub(crate) listen: Vec<String>,
    pub(crate) dashboard: String,
}

impl TestNode {
    pub(crate) fn start(dir: &TestDir) -> Self {
        Self::wait_until_ready(
            dir.swarm(&["start", "--listen", "/ip4/127.0.0.1/tcp/0", "--slots", "2"]),
            dir,
        )
    }

    pub(crate) fn start_with(dir: &TestDir, args: &[&str]) -> Self {
        Self::wait_until_ready(
            dir.swarm(&[&["start", "--listen", "/ip4/127.0.0.1/tcp/0"], args].concat()),
            dir,
        )
    }

    pub(crate) fn stop_gracefully(self) {
        self.signal(rustix::process::Signal::TERM);
        self.assert_clean_exit();
    }

    pub(crate) fn join(dir: &TestDir, bootstrap: &str) -> Self {
        let listen = "/ip4/127.0.0.1/tcp/0";
        Self::wait_until_ready(
            dir.swarm(&[
                "start",
                "--listen",
                listen,
                "--slots",
                "2",
                "--bootstrap",
                bootstrap,
            ]),
            dir,
        )
    }

    pub(crate) fn wait_until_ready(process: RunningCliProcess, dir: &TestDir) -> Self {
        let mut id = String::new();
        let mut listen = Vec::new();
        let mut dashboard = String::new();
        loop {
            let Ok(line) = process.stdout.as_ref().unwrap().recv_timeout(DEADLINE) else {
                let output = process.finish();
                panic!("the node failed to start: {output:?}");
            };
            match line.trim_end().split_once(' ') {
                Some(("node", node)) => id = node.to_owned(),
                Some(("listen", address)) => listen.push(address.to_owned()),
                Some(("dashboard", address)) => dashboard = address.to_owned(),
                Some(("data", data)) => assert_eq!(Path::new(data), dir.data_dir()),
                None if line == "ready\n" => break,
                _ => panic!("unexpected line {line:?}"),
            }
        }
        Self {
            process,
            id,
            listen,
            dashboard,
        }
    }

    pub(crate) fn signal(&self, which: rustix::process::Signal) {
        signal(&self.process.child, which);
    }

    pub(crate) fn assert_clean_exit(self) {
        let output = self.process.finish();
        assert_eq!(output.code, 0, "{output:?}");
        assert!(!output.stderr.contains("bug in swarm"), "{}", output.stderr);
    }
}

/// Opens a pseudoterminal and returns its master and slave. Both are close-on-exec, so commands of
/// concurrent tests do not inherit them.
#[expect(
    unsafe_code,
    reason = "the standard library cannot open pseudoterminals"
)]
fn open_pty(columns: u16) -> (fs::File, OwnedFd) {
    let pty_master = fs::File::options()
        .read(true)
        .write(true)
        .open("/dev/ptmx")
        .unwrap();
    let size = Winsize {
        ws_row: 24,
        ws_col: columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    rustix::termios::tcsetwinsize(&pty_master, size).unwrap();
    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: `unlockpt` and this `ioctl` take only integers, and the `ioctl` returns a new file
    // descriptor that nothing else owns.
    let pty_slave = unsafe {
        assert_eq!(libc::unlockpt(pty_master.as_raw_fd()), 0);
        let pty_slave = libc::ioctl(pty_master.as_raw_fd(), libc::TIOCGPTPEER, flags);
        assert!(pty_slave >= 0);
        OwnedFd::from_raw_fd(pty_slave)
    };
    (pty_master, pty_slave)
}

pub(crate) fn signal(child: &Child, which: rustix::process::Signal) {
    let pid = rustix::process::Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
    rustix::process::kill_process(pid, which).unwrap();
}

pub(crate) fn wait(child: &mut Child) -> Option<std::process::ExitStatus> {
    wait_within(child, DEADLINE)
}

fn wait_within(child: &mut Child, timeout: Duration) -> Option<std::process::ExitStatus> {
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait().unwrap() {
            return Some(status);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    None
}

pub(crate) fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + DEADLINE;
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "timed out waiting until {description}"
        );
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Returns a stream's lines through a channel. A background thread reads them, so that the pipe
/// never fills up.
pub(crate) fn spawn_line_reader(stream: impl Read + Send + 'static) -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut stream = BufReader::new(stream);
        loop {
            let mut line = Vec::new();
            match stream.read_until(b'\n', &mut line) {
                Ok(read) if read > 0 => {
                    drop(sender.send(String::from_utf8_lossy(&line).into_owned()))
                }
                _ => return,
            }
        }
    });
    receiver
}

/// Returns whether this machine can run native commands. If not, reports the test as skipped.
pub(crate) fn machine_has_sandbox() -> bool {
    let probed = swarm_daemon::probe_sandbox();
    if let Err(error) = &probed {
        swarm_test_support::skip_missing_prerequisite(error.to_string());
    }
    probed.is_ok()
}
