//! One real `swarm` process and its data directory.
//!
//! Invariants:
//! - A node has at most one process at a time, which is killed by pid and reaped on drop at the
//!   latest.
//! - A node keeps the address of its first start.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use swarm_api::view::{JobListEntry, ListResponse, NodeListEntry, NodeStatus};
use swarm_test_support::PortReservation;

use super::client::{CommandOutput, NodeClient};
use super::namespaces::TestNodeNetworkMode;
use super::{DEADLINE, ShowJobTasksOutput, TestClusterError, wait_until};

/// The number of trailing stderr lines that are shown when a node exits unexpectedly.
const STDERR_TAIL_LINES: usize = 20;
/// Draining takes up to a minute when tasks run.
pub(super) const STOP_DEADLINE: Duration = Duration::from_secs(90);
/// The log filter for node processes: warnings and errors only.
const LOG_FILTER: &str = "warn,libp2p_kad=error";
/// The file in a data directory that holds the node's private key.
const IDENTITY_FILE: &str = "identity.key";

/// A node under test. Its data directory persists across restarts of its process.
#[derive(Debug)]
pub struct NodeProcess {
    number: usize,
    program: PathBuf,
    /// The parent of the data directory, which is named after the node's number. The stdout and
    /// stderr files are here, too.
    root: PathBuf,
    slots: usize,
    network: TestNodeNetworkMode,
    /// Whether the node is started with `--open`.
    pub(super) open: bool,
    bootstrap: Vec<String>,
    /// The invitation, as `CODE@ADDRESS`. It is passed on every start, as a service's command line
    /// would.
    invitation: Option<String>,
    environment: BTreeMap<String, String>,
    banner: Option<ParsedStartupBanner>,
    /// Keeps other processes from taking the port while the node is down.
    port_reservation: Option<PortReservation>,
    child: Option<Child>,
    client: NodeClient,
}

impl NodeProcess {
    /// Creates a node without starting it. `root` contains the data directories of all nodes in the
    /// cluster.
    pub(super) fn new(
        number: usize,
        program: &Path,
        root: &Path,
        slots: usize,
        network: TestNodeNetworkMode,
    ) -> Self {
        let client = NodeClient::new(program, &root.join(number.to_string()));
        Self {
            number,
            program: program.into(),
            root: root.into(),
            slots,
            network,
            open: false,
            bootstrap: Vec::new(),
            invitation: None,
            environment: BTreeMap::new(),
            banner: None,
            port_reservation: None,
            child: None,
            client,
        }
    }

    /// Returns the node's zero-based index in the cluster.
    pub const fn number(&self) -> usize {
        self.number
    }

    /// Returns the node's data directory.
    pub fn dir(&self) -> PathBuf {
        self.root.join(self.number.to_string())
    }

    /// Returns whether the data directory contains an identity key.
    pub(crate) fn has_identity(&self) -> bool {
        self.dir().join(IDENTITY_FILE).exists()
    }

    /// Returns the node id, as 64 hex digits.
    ///
    /// # Panics
    /// If the node was never started.
    pub fn id(&self) -> &str {
        &self.banner().id
    }

    /// Returns the node's multiaddr: `/ip4/127.0.0.1/tcp/PORT/p2p/PEERID`.
    ///
    /// # Panics
    /// If the node was never started.
    pub fn address(&self) -> &str {
        &self.banner().address
    }

    /// Returns whether the node was started and has not been stopped or killed since.
    pub const fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Sets the bootstrap addresses for subsequent starts.
    pub fn set_bootstrap(&mut self, addresses: Vec<String>) {
        self.bootstrap = addresses;
    }

    /// Returns what a new node needs to join through this running node: an invitation, or its
    /// address in an open swarm.
    pub fn invite(&self) -> Result<String, TestClusterError> {
        if self.open {
            return Ok(self.address().to_owned());
        }
        // Allow two uses, because a node that crashes during its first start may come back with a
        // different key.
        let stdout = self
            .cli(&["invite", "--uses", "2", "-o", "id"])?
            .ensure_success()?
            .stdout;
        Ok(String::from_utf8_lossy(&stdout).trim().to_owned())
    }

    /// Makes subsequent starts join with the result of [`Self::invite`]. Clears the bootstrap
    /// addresses, because other nodes would reject this one.
    pub fn set_invitation(&mut self, invitation: String) {
        self.invitation = Some(invitation);
        self.bootstrap.clear();
    }

    /// Returns whether this node or any member that it knows can run native commands.
    pub fn offers_commands(&self) -> Result<bool, TestClusterError> {
        let nodes = self.cli(&["nodes", "-o", "json"])?.ensure_success()?.stdout;
        Ok(String::from_utf8_lossy(&nodes).contains("command.any"))
    }

    /// Sets the number of slots for subsequent starts.
    pub const fn set_slots(&mut self, slots: usize) {
        self.slots = slots;
    }

    /// Sets an environment variable for subsequent starts. An empty value unsets it.
    pub fn set_env(&mut self, name: &str, value: impl Into<String>) {
        match value.into() {
            value if value.is_empty() => self.environment.remove(name),
            value => self.environment.insert(name.into(), value),
        };
    }

    /// Starts the node and waits until it is ready.
    pub fn start(&mut self) -> Result<(), TestClusterError> {
        self.launch()?;
        self.wait_ready()
    }

    /// Starts the node without waiting for it to become ready.
    pub fn launch(&mut self) -> Result<(), TestClusterError> {
        self.kill();
        let listen = self
            .banner
            .as_ref()
            .and_then(|banner| banner.address.split("/p2p/").next());
        let listen = listen.map_or_else(|| self.network.listen_address(), str::to_owned);
        let mut command = self.network.command(&self.program);
        command.arg("start").arg("--data").arg(self.dir());
        command.args(["--listen", &listen, "--slots", &self.slots.to_string()]);
        command.args(self.open.then_some("--open"));
        command.args(
            self.invitation
                .iter()
                .chain(&self.bootstrap)
                .flat_map(|peer| ["--bootstrap", peer]),
        );
        command.env("SWARM_LOG", LOG_FILTER);
        command.env("SWARM_ON_BATTERY", "true");
        command.envs(&self.environment);
        command
            .stdin(Stdio::null())
            .stdout(create(&self.file("out"))?)
            .stderr(append(&self.file("err"))?);
        self.child = Some(
            command
                .spawn()
                .map_err(TestClusterError::io("start", &self.program))?,
        );
        Ok(())
    }

    /// Waits until the node has printed its startup banner.
    pub fn wait_ready(&mut self) -> Result<(), TestClusterError> {
        let condition = format!("node {} to start", self.number);
        wait_until(&condition, DEADLINE, || self.poll_ready())
    }

    /// Returns `Some` once the node has printed its startup banner.
    pub(crate) fn poll_ready(&mut self) -> Result<Option<()>, TestClusterError> {
        self.check_alive()?;
        let out = self.file("out");
        let text = fs::read_to_string(&out).map_err(TestClusterError::io("read", &out))?;
        let invalid = |condition| TestClusterError::InvalidBanner {
            node: self.number,
            reason: condition,
            banner: text.clone(),
        };
        let banner =
            ParsedStartupBanner::parse(&text, &self.network.address_prefix()).map_err(invalid)?;
        let ready = banner.is_some().then_some(());
        if let Some(banner) = &banner
            && self.port_reservation.is_none()
            && matches!(self.network, TestNodeNetworkMode::Loopback)
            && cfg!(target_os = "linux")
        {
            let reservation = PortReservation::of_node(&banner.address)
                .map_err(TestClusterError::io("reserve the port of", self.dir()))?;
            self.port_reservation = Some(reservation);
        }
        self.banner = banner.or(self.banner.take());
        Ok(ready)
    }

    /// Kills the node with SIGKILL to simulate a power failure. Does nothing if it is not running.
    pub fn kill(&mut self) {
        let Some(mut child) = self.child.take() else {
            return;
        };
        // Both calls fail only if the process has already exited.
        let _ = child.kill();
        let _ = child.wait();
    }

    /// Suspends the node with SIGSTOP to simulate a stalled machine.
    pub fn pause(&self) -> Result<(), TestClusterError> {
        self.signal(Signal::STOP)
    }

    /// Resumes the node with SIGCONT.
    pub fn resume(&self) -> Result<(), TestClusterError> {
        self.signal(Signal::CONT)
    }

    /// Sends SIGTERM to start a graceful shutdown, without waiting.
    pub(super) fn terminate(&self) -> Result<(), TestClusterError> {
        self.signal(Signal::TERM)
    }

    /// Returns `Some` once the process has exited. A non-zero exit status is an error.
    pub(super) fn poll_exited(&mut self) -> Result<Option<()>, TestClusterError> {
        let Some(status) = self.exit_status()? else {
            return Ok(self.child.is_none().then_some(()));
        };
        self.child = None;
        if status.success() {
            Ok(Some(()))
        } else {
            Err(self.exit_error(status))
        }
    }

    /// Sends SIGTERM and waits until the node has drained and exited. A non-zero exit status is an
    /// error.
    pub fn stop(&mut self) -> Result<(), TestClusterError> {
        self.terminate()?;
        let condition = format!("node {} to exit", self.number);
        wait_until(&condition, STOP_DEADLINE, || self.poll_exited())
    }

    fn signal(&self, signal: Signal) -> Result<(), TestClusterError> {
        let Some(child) = &self.child else {
            return Ok(());
        };
        kill_process(Pid::from_child(child), signal).map_err(|errno| {
            TestClusterError::io("signal the process of", self.dir())(errno.into())
        })
    }

    /// Returns the pids of all descendants of the node's process, in ascending order.
    pub fn descendants(&self) -> Result<Vec<i32>, TestClusterError> {
        let Some(child) = &self.child else {
            return Ok(Vec::new());
        };
        let processes = fs::read_dir("/proc").map_err(TestClusterError::io("read", "/proc"))?;
        let pids = processes
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let parents: BTreeMap<i32, u32> = pids
            .filter_map(|pid| Some((pid, parent_pid(pid)?)))
            .collect();
        let is_descendant = |pid: &i32| {
            let ancestors =
                std::iter::successors(parents.get(pid), |pid| parents.get(&pid.cast_signed()));
            // `/proc` is not read atomically, so a reused pid could form a cycle.
            ancestors
                .take(parents.len())
                .any(|ancestor| *ancestor == child.id())
        };
        Ok(parents.keys().copied().filter(is_descendant).collect())
    }

    /// Kills a child process that runs the node's tasks, as the OOM killer would.
    pub(super) fn kill_worker(&self) -> Result<(), TestClusterError> {
        let Some(child) = &self.child else {
            return Ok(());
        };
        let processes = fs::read_dir("/proc").map_err(TestClusterError::io("read", "/proc"))?;
        let pids = processes
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        // If any child is running tasks, it is the oldest; the youngest is an idle spare.
        if let Some(pid) = pids
            .into_iter()
            .filter(|pid| parent_pid(*pid) == Some(child.id()))
            .min()
        {
            // The child may have exited in the meantime.
            let _already_exited = Pid::from_raw(pid).map(|pid| kill_process(pid, Signal::KILL));
        }
        Ok(())
    }

    /// Kills the node and empties its data directory to simulate a replaced disk. With
    /// `keeps_identity`, it returns as the same node with no data; otherwise as a new node.
    pub(super) fn wipe(&mut self, keeps_identity: bool) -> Result<(), TestClusterError> {
        self.kill();
        let dir = self.dir();
        let identity = self.dir().join(IDENTITY_FILE);
        let key = fs::read(&identity).map_err(TestClusterError::io("read", &identity))?;
        fs::remove_dir_all(&dir).map_err(TestClusterError::io("remove", &dir))?;
        if keeps_identity {
            let mode = fs::Permissions::from_mode(0o600);
            fs::create_dir(&dir).map_err(TestClusterError::io("create", &dir))?;
            fs::write(&identity, key).map_err(TestClusterError::io("write", &identity))?;
            fs::set_permissions(&identity, mode)
                .map_err(TestClusterError::io("protect", &identity))?;
        }
        Ok(())
    }

    /// Returns the node's member list, queried over the API socket.
    pub(super) fn members_via_socket(&self) -> Result<Vec<NodeListEntry>, TestClusterError> {
        Ok(self
            .client
            .request(async |remote| remote.nodes().await)?
            .items)
    }

    /// Returns the number of running tasks, queried over the API socket, or `None` if the node does
    /// not respond.
    pub(super) fn slots_busy(&self) -> Option<u32> {
        Some(
            self.client
                .request(async |remote| remote.status().await)
                .ok()?
                .slots_busy,
        )
    }

    pub(super) fn client(&self) -> &NodeClient {
        &self.client
    }

    /// Stops the node gracefully and starts it again with the same data directory and address.
    pub fn restart(&mut self) -> Result<(), TestClusterError> {
        self.stop()?;
        self.start()
    }

    /// Runs `swarm --node DIR …` and returns its output. The command is killed if it times out.
    pub fn cli<S: AsRef<OsStr>>(&self, args: &[S]) -> Result<CommandOutput, TestClusterError> {
        self.client.run(args, DEADLINE * 2)
    }

    /// Like [`Self::cli`], but runs the command in `dir`, with time to send many input files.
    pub fn cli_in(&self, dir: &Path, args: &[&str]) -> Result<CommandOutput, TestClusterError> {
        self.client.in_directory(dir).run(args, DEADLINE * 5)
    }

    /// Submits a job file and returns the job's id.
    pub fn submit(&self, file: &Path) -> Result<String, TestClusterError> {
        self.client.submit(file, DEADLINE * 2)
    }

    /// Returns this node's view of a job.
    pub fn show(&self, job: &str) -> Result<JobListEntry, TestClusterError> {
        self.cli(&["show", job, "-o", "json"])?.json()
    }

    /// Returns this node's view of a job, including the outcome of each task.
    pub fn show_tasks(&self, job: &str) -> Result<ShowJobTasksOutput, TestClusterError> {
        self.cli(&["show", job, "--tasks", "-o", "json"])?.json()
    }

    /// Returns the stdout of a job's tasks, in task order.
    pub fn logs(&self, job: &str) -> Result<Vec<u8>, TestClusterError> {
        Ok(self.cli(&["logs", job])?.ensure_success()?.stdout)
    }

    /// Returns the node's member list, including itself.
    pub fn members(&self) -> Result<Vec<NodeListEntry>, TestClusterError> {
        Ok(self
            .cli(&["nodes", "-o", "json"])?
            .json::<ListResponse<NodeListEntry>>()?
            .items)
    }

    /// Returns the output of `swarm status`.
    pub fn status(&self) -> Result<NodeStatus, TestClusterError> {
        self.cli(&["status", "-o", "json"])?.json()
    }

    /// Fails if the node should be running but has exited.
    pub fn check_alive(&mut self) -> Result<(), TestClusterError> {
        match self.exit_status()? {
            Some(status) => Err(self.exit_error(status)),
            None => Ok(()),
        }
    }

    /// Returns the node's stderr, which contains its log, across all restarts.
    pub fn stderr(&self) -> String {
        let bytes = fs::read(self.file("err")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Returns the last lines of the node's stderr.
    pub fn stderr_tail(&self) -> String {
        let text = self.stderr();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(STDERR_TAIL_LINES)..].join("\n")
    }

    /// Counts the panics in the node's stderr across all restarts.
    pub fn panics(&self) -> usize {
        self.stderr()
            .lines()
            .filter(|line| line.contains("panicked at"))
            .count()
    }

    fn exit_status(&mut self) -> Result<Option<ExitStatus>, TestClusterError> {
        let Some(child) = &mut self.child else {
            return Ok(None);
        };
        child
            .try_wait()
            .map_err(TestClusterError::io("wait for", &self.program))
    }

    fn exit_error(&self, status: ExitStatus) -> TestClusterError {
        TestClusterError::NodeExited {
            node: self.number,
            status: status.to_string(),
            code: status.code(),
            stderr: self.stderr_tail(),
        }
    }

    fn banner(&self) -> &ParsedStartupBanner {
        self.banner.as_ref().expect("the node was started")
    }

    fn file(&self, kind: &str) -> PathBuf {
        self.root.join(format!("{}.{kind}", self.number))
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        let stderr = (std::thread::panicking() && self.child.is_some()).then(|| self.stderr_tail());
        self.kill();
        if let Some(stderr) = stderr {
            // Ignore write errors: a closed stderr may be the cause of the panic.
            let _ignored = writeln!(
                io::stderr(),
                "last stderr lines of node {}:\n{stderr}",
                self.number
            );
        }
    }
}

/// The node id and address that `swarm start` prints on startup.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ParsedStartupBanner {
    id: String,
    address: String,
}

impl ParsedStartupBanner {
    /// Parses the banner. Returns `None` until the `ready` line has been printed.
    fn parse(text: &str, address_prefix: &str) -> Result<Option<Self>, &'static str> {
        let lines: Vec<_> = text
            .lines()
            .map(|line| line.split_once(' ').unwrap_or((line, "")))
            .collect();
        if !text.ends_with('\n') || !lines.contains(&("ready", "")) {
            return Ok(None);
        }
        let value =
            |key| move |(first, rest): &(&str, &str)| (*first == key).then(|| (*rest).to_owned());
        let id = lines
            .iter()
            .find_map(value("node"))
            .ok_or("missing node id")?;
        let dialable =
            |address: &String| address.starts_with(address_prefix) && address.contains("/p2p/");
        let address = lines
            .iter()
            .filter_map(value("listen"))
            .find(dialable)
            .ok_or("missing listen address on the expected host")?;
        Ok(Some(Self { id, address }))
    }
}

fn create(path: &Path) -> Result<File, TestClusterError> {
    File::create(path).map_err(TestClusterError::io("create", path))
}

fn append(path: &Path) -> Result<File, TestClusterError> {
    File::options()
        .create(true)
        .append(true)
        .open(path)
        .map_err(TestClusterError::io("open", path))
}

/// Returns the parent pid of a process.
fn parent_pid(pid: i32) -> Option<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status
        .lines()
        .find_map(|line| line.strip_prefix("PPid:"))?
        .trim()
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use swarm_api::view::NodeState;

    use super::*;

    #[test]
    fn banner_is_parsed_only_when_complete() {
        let whole = "node ab\nlisten /ip4/10.0.0.1/tcp/1/p2p/12D3\nlisten /ip4/127.0.0.1/tcp/2/p2p/12D3\ndata /tmp/x y\nready\n";
        for cut in 0..whole.len() {
            assert_eq!(
                ParsedStartupBanner::parse(&whole[..cut], LOOPBACK),
                Ok(None),
                "after {cut} bytes"
            );
        }
        let banner = ParsedStartupBanner {
            id: "ab".into(),
            address: "/ip4/127.0.0.1/tcp/2/p2p/12D3".into(),
        };
        assert_eq!(
            ParsedStartupBanner::parse(whole, LOOPBACK),
            Ok(Some(banner.clone()))
        );
        assert_eq!(
            ParsedStartupBanner::parse(&format!("{whole}more\n"), LOOPBACK),
            Ok(Some(banner))
        );
        assert_eq!(
            ParsedStartupBanner::parse("node ab\nready\n", LOOPBACK),
            Err("missing listen address on the expected host")
        );
    }

    #[test]
    fn early_exit_error_includes_stderr() {
        let (_root, mut node) = node(r#"echo "no disk" >&2; exit 3"#);
        let error = node.start().unwrap_err().to_string();
        assert!(
            error.contains("exit status: 3") && error.contains("no disk"),
            "{error}"
        );
    }

    #[test]
    fn kill_ends_process_and_restart_keeps_address() {
        let (root, mut node) = node(&format!("{PRINT_BANNER} exec sleep 1000"));
        node.start().unwrap();
        let pid = Pid::from_child(node.child.as_ref().unwrap());
        assert_eq!(
            (node.id(), node.address()),
            ("ab", "/ip4/127.0.0.1/tcp/7/p2p/12D3")
        );
        kill_process(pid, Signal::CONT).unwrap();
        node.kill();
        assert!(!node.is_running());
        kill_process(pid, Signal::CONT).unwrap_err();

        node.restart().unwrap();
        let args = fs::read_to_string(root.path().join("args")).unwrap();
        assert!(
            args.contains("--listen /ip4/127.0.0.1/tcp/7 --slots 2"),
            "{args}"
        );
        assert!(!args.contains("--open"), "{args}");
    }

    #[test]
    fn stop_requires_exit_code_zero_and_panics_are_counted() {
        let leave = "trap 'kill $!; exit $CODE' TERM; sleep 1000 & wait";
        for (code, succeeds) in [(0, true), (4, false)] {
            let (_root, mut node) = node(&format!(
                "{PRINT_BANNER} CODE={code}; echo \"thread 'x' panicked at y\" >&2; {leave}"
            ));
            node.start().unwrap();
            assert_eq!(node.panics(), 1);
            assert_eq!(node.stop().is_ok(), succeeds);
            assert!(!node.is_running());
        }
    }

    #[test]
    fn drop_kills_the_process() {
        let (_root, mut node) = node(&format!("{PRINT_BANNER} exec sleep 1000"));
        node.start().unwrap();
        let pid = Pid::from_child(node.child.as_ref().unwrap());
        drop(node);
        kill_process(pid, Signal::CONT).unwrap_err();
    }

    #[test]
    fn command_returns_output_and_exit_code() {
        let members = vec![NodeListEntry {
            id: "ab".into(),
            state: NodeState::Alive,
            ..NodeListEntry::default()
        }];
        let json = serde_json::to_string(&ListResponse::new(
            swarm_api::view::NODES_SCHEMA,
            members.clone(),
        ))
        .unwrap();
        let (_root, node) = node(&format!(
            r#"[ "$3" = nodes ] && echo '{json}' && exit 0; echo "why" >&2; exit 5"#
        ));
        assert_eq!(node.members().unwrap(), members);
        let error = node.show("x").unwrap_err();
        assert!(
            matches!(&error, TestClusterError::CommandFailed { code: Some(5), stderr, .. } if stderr == "why"),
            "{error:?}"
        );
    }

    const LOOPBACK: &str = "/ip4/127.0.0.1/tcp/";
    const PRINT_BANNER: &str = r#"echo "$@" > "${3%/*}/args"; printf 'node ab\nlisten /ip4/127.0.0.1/tcp/7/p2p/12D3\ndata x\nready\n';"#;

    /// Creates a node whose `swarm` binary is a shell script.
    fn node(script: &str) -> (tempfile::TempDir, NodeProcess) {
        let root = tempfile::tempdir().unwrap();
        let program = root.path().join("swarm");
        let text = root.path().join("text");
        fs::write(&text, format!("#!/bin/sh\n{script}\n")).unwrap();
        // Create the executable in a child process: if any thread of this process had it open for
        // writing, exec could fail with ETXTBSY.
        let installed = Command::new("install")
            .args(["-m", "755"])
            .args([&text, &program])
            .status()
            .unwrap();
        assert!(installed.success());
        let node = NodeProcess::new(0, &program, root.path(), 2, TestNodeNetworkMode::Loopback);
        (root, node)
    }
}
