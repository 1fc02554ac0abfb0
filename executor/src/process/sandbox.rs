//! The sandbox for native commands, built on bubblewrap and Linux namespaces.
//!
//! Invariants:
//! - A command sees `/usr` and allow-listed system configuration, or its job's layers instead, its
//!   own inputs and directories, and what `/sys` says about the CPUs and, if it has one, the GPUs. It
//!   sees no other files or processes, nor the node's variables.
//! - A command has no network unless its task requests it and the node's owner allows it.
//! - Text from a job reaches bubblewrap only as an operand of a known option, or after `--`. The
//!   source of every mount is chosen by the node or its owner.
//!
//! A command with a network shares the host's, including its loopback services. A namespace of its
//! own would need `pasta` or `slirp4netns` on every machine and a process per attempt, and is
//! slower.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::geteuid;
use swarm_protocol::workspace::{WorkspaceHost, WorkspacePath};
use swarm_protocol::{Argument, EnvName, EnvValue};

use super::bubblewrap::Bubblewrap;
use super::drivers::{DRIVER_DIRECTORY, gpu_descriptions, mount_drivers};
use super::environment::EnvironmentMountKind;
#[cfg(target_os = "linux")]
use super::host_files;
use super::processes::SandboxCommand;
use super::seccomp::SetuidPolicy;
use super::{SYSTEM_BIN_DIRS, SandboxHostMount, SandboxedProgram};

/// The bubblewrap options common to all sandboxes.
const BASE_OPTIONS: [&str; 10] = [
    "--unshare-all",
    "--unshare-user",
    "--cap-drop",
    "ALL",
    "--die-with-parent",
    // Run the command in its own session. Otherwise, by signalling its process group, it could
    // reach the bubblewrap process outside the sandbox, whose exit the node waits for.
    "--new-session",
    "--proc",
    "/proc",
    "--dev",
    "/dev",
];
/// Kernel settings that root could otherwise change. `/proc/sys/user` belongs to the sandbox's
/// own user namespace.
const READ_ONLY_PROC_PATHS: [&str; 12] = [
    "/proc/sys/abi",
    "/proc/sys/debug",
    "/proc/sys/dev",
    "/proc/sys/fs",
    "/proc/sys/kernel",
    "/proc/sys/net",
    "/proc/sys/vm",
    "/proc/sysrq-trigger",
    "/proc/irq",
    "/proc/bus",
    "/proc/acpi",
    "/proc/scsi",
];
/// Files through which a command could inject code into the sandbox's init process. See `seccomp`.
const INIT_MEMORY_FILES: [&str; 2] = ["/proc/1/mem", "/proc/1/task/1/mem"];
/// Options that prevent a command from creating user namespaces, in which it would be root and
/// reach more of the kernel. Requires bubblewrap 0.8.
const DISABLE_USERNS: [&str; 2] = ["--unshare-user", "--disable-userns"];
/// Top-level directories that are symlinks into `/usr`, or real directories on older systems.
const SYSTEM_DIRS: [&str; 5] = ["bin", "sbin", "lib", "lib32", "lib64"];
/// Where NixOS and Guix keep what other systems have in `/usr`.
const PACKAGE_STORES: [&str; 2] = ["/nix/store", "/gnu/store"];
/// The CPUs, their caches and their NUMA nodes, which `lscpu` and numerical libraries read.
const CPU_DESCRIPTIONS: [&str; 2] = ["/sys/devices/system/cpu", "/sys/devices/system/node"];

/// The user of a task that has no workspace.
const DEFAULT_USER: SandboxUser<'static> = SandboxUser {
    name: "swarm",
    uid: 1000,
    group_name: "swarm",
    gid: 1000,
    home: "/tmp",
    host: None,
};
/// The host name of a task that does not get the submitter's.
const DEFAULT_HOST_NAME: &str = "swarm";
/// The entries of `/etc/hosts` with which programs can look up their own host name.
const LOCAL_HOSTS: &str = "127.0.0.1 localhost swarm\n::1 localhost swarm\n";
const USER_ENV: [(&str, &str); 4] = [
    ("HOME", "/tmp"),
    ("USER", "swarm"),
    ("LOGNAME", "swarm"),
    ("LANG", "C.UTF-8"),
];

/// Makes Hugging Face libraries look for models only on disk. Otherwise they try to reach
/// huggingface.co for half a minute before reporting what is missing. ONNX Runtime's telemetry would
/// count as an attempt to use the network.
const OFFLINE_OPTIONS: [&str; 6] = [
    "--setenv",
    "HF_HUB_OFFLINE",
    "1",
    "--setenv",
    "ORT_DISABLE_TELEMETRY",
    "1",
];

/// The name servers, for commands with network access.
const RESOLVER_CONFIG_FILE: &str = "/etc/resolv.conf";

/// The directory in the sandbox that holds the per-task inputs of a persistent worker.
pub const TASK_INPUTS_MOUNT: &str = "/tasks";

/// Directories that programs expect to be writable.
pub(super) const TEMPORARY_DIRECTORIES: [&str; 2] = ["/tmp", "/var/tmp"];

/// The bubblewrap executable and the features that it supports.
#[derive(Clone, Debug)]
pub(crate) struct Sandbox {
    pub(super) bwrap: Bubblewrap,
    /// Whether bubblewrap can prevent commands from creating user namespaces.
    pub(super) can_disable_userns: bool,
    /// Whether bubblewrap can mount a directory by descriptor (`--bind-fd`). Requires version 0.10
    /// or a distribution backport.
    pub(super) supports_bind_fd: bool,
    /// Whether bubblewrap can limit the size of a tmpfs (`--size`). Requires version 0.7.
    pub(super) supports_tmpfs_size: bool,
    /// Why commands cannot be traced, if they cannot.
    pub(super) tracing_failure: Option<String>,
}

/// The identity of the processes in a sandbox. On the host, they run as the node's user.
pub(super) struct SandboxUser<'a> {
    pub(super) name: &'a str,
    pub(super) uid: u32,
    pub(super) group_name: &'a str,
    pub(super) gid: u32,
    pub(super) home: &'a str,
    /// The submitter's machine, for a task that has a workspace.
    pub(super) host: Option<&'a WorkspaceHost>,
}

/// The host directories that are mounted into one attempt's sandbox.
pub(crate) struct AttemptDirs {
    /// Mounted at `/in`.
    pub(crate) inputs: Option<PathBuf>,
    /// Mounted at `/out`, the command's working directory.
    pub(crate) outputs: PathBuf,
    /// Mounted at `/tmp`. Holds the workspace instead, if there is one.
    pub(crate) temporary: PathBuf,
    /// Mounted at `/tasks`; holds the per-task inputs of a persistent worker.
    pub(crate) tasks: Option<PathBuf>,
}

impl AttemptDirs {
    /// Creates the temporary directory under `dir`, and the output directory unless one is given.
    pub(crate) fn create(
        dir: &Path,
        inputs: Option<PathBuf>,
        outputs: Option<PathBuf>,
    ) -> io::Result<Self> {
        let temporary = dir.join("tmp");
        fs::create_dir(&temporary)?;
        let outputs = match outputs {
            Some(outputs) => outputs,
            None => {
                fs::create_dir(dir.join("out"))?;
                dir.join("out")
            }
        };
        Ok(Self {
            inputs,
            outputs,
            temporary,
            tasks: None,
        })
    }

    /// Mounts the inputs and outputs below `root`, which has no trailing slash.
    pub(super) fn mount_task_directories(&self, command: &mut Command, root: &str) {
        for (option, from, to) in [
            ("--ro-bind", self.inputs.as_deref(), "/in"),
            ("--ro-bind", self.tasks.as_deref(), TASK_INPUTS_MOUNT),
            ("--bind", Some(self.outputs.as_path()), "/out"),
        ] {
            if let Some(from) = from {
                command.arg(option).arg(from).arg(format!("{root}{to}"));
            }
        }
    }
}

impl Sandbox {
    /// Builds a sandbox command that mounts only `/proc` and `/dev`.
    fn base_command(&self, set_id_bits: SetuidPolicy) -> io::Result<SandboxCommand> {
        let mut sandboxed = SandboxCommand::new(self.bwrap.command(), set_id_bits)?;
        let command = sandboxed.command.args(BASE_OPTIONS);
        for path in READ_ONLY_PROC_PATHS {
            command.args(["--ro-bind-try", path, path]);
        }
        for path in INIT_MEMORY_FILES {
            command.args(["--ro-bind", "/dev/null", path]);
        }
        Ok(sandboxed)
    }

    /// Mounts a host directory, unless its path resolves differently than at node startup.
    fn mount(
        &self,
        sandboxed: &mut SandboxCommand,
        directory: &SandboxHostMount,
    ) -> io::Result<()> {
        let opened = directory.open().map_err(io::Error::other)?;
        let option = bind_option(directory);
        if self.supports_bind_fd {
            sandboxed.pass_descriptor(&format!("{option}-fd"), opened)?;
        } else {
            sandboxed.command.arg(option).arg(&directory.resolved);
        }
        sandboxed.command.arg(&directory.path);
        Ok(())
    }
}

impl SandboxedProgram {
    /// Builds the bubblewrap command that runs the program with access to `devices` and a
    /// `/dev/shm` of `memory_bytes`.
    pub(crate) fn command(
        &self,
        dirs: &AttemptDirs,
        args: &[Argument],
        variables: &[(EnvName, EnvValue)],
        devices: &[&Path],
        memory_bytes: u64,
    ) -> io::Result<SandboxCommand> {
        let mut sandboxed = self.begin_command(dirs, &DEFAULT_USER)?;
        let command = &mut sandboxed.command;
        dirs.mount_task_directories(command, "");
        for directory in TEMPORARY_DIRECTORIES {
            command.arg("--bind").arg(&dirs.temporary).arg(directory);
        }
        let mut all_variables = Vec::from(
            USER_ENV
                .map(|(name, value)| (EnvName::from_static(name), EnvValue::from_static(value))),
        );
        if let Some(environment) = &self.environment {
            for (path, kind) in &environment.mounts {
                dirs.create_temporary_mount_point(path, kind)?;
            }
            environment.mount_paths(command, dirs, false)?;
            all_variables.extend_from_slice(&environment.manifest.variables);
        }
        for path in self.shared_paths() {
            dirs.create_temporary_mount_point(&path, &EnvironmentMountKind::Directory)?;
        }
        self.finish_mounts(&mut sandboxed, devices, memory_bytes)?;
        all_variables.extend_from_slice(variables);
        self.complete_search_paths(&mut all_variables, devices)?;
        sandboxed.set_env(&all_variables)?;
        sandboxed
            .command
            .args(["--chdir", "/out", "--"])
            .arg(&self.path)
            .args(args.iter().map(Argument::as_str));
        Ok(sandboxed)
    }

    /// Starts a command line with the system's files, the network and the user's identity.
    pub(super) fn begin_command(
        &self,
        dirs: &AttemptDirs,
        user: &SandboxUser<'_>,
    ) -> io::Result<SandboxCommand> {
        let writes_shared_dir = self.shared_dirs.iter().any(|dir| dir.is_writable);
        let set_id_bits = if writes_shared_dir {
            SetuidPolicy::Denied
        } else {
            SetuidPolicy::Allowed
        };
        let sandbox = self.required_sandbox()?;
        let mut sandboxed = sandbox.base_command(set_id_bits)?;
        sandboxed.priority = self.priority;
        sandboxed.forbids_network = !(self.network || self.is_offline);
        let command = &mut sandboxed.command;
        match self.shipped_system() {
            Some(environment) => environment.mount_system(command),
            None => mount_node_system(command),
        }
        command.args(["--uid", &user.uid.to_string()]);
        command.args(["--gid", &user.gid.to_string()]);
        if sandbox.can_disable_userns {
            command.args(DISABLE_USERNS);
        }
        let host_name = user.host.and_then(|it| it.name.as_deref());
        command.args(["--hostname", host_name.unwrap_or(DEFAULT_HOST_NAME)]);
        let mut hosts = LOCAL_HOSTS.to_owned();
        if let Some(name) = host_name {
            // As on Debian, so that a reverse lookup returns the name too.
            hosts += &format!("127.0.1.1 {name}\n");
        }
        if self.network {
            command.arg("--share-net");
            mount_config_files(command, &[RESOLVER_CONFIG_FILE]);
            hosts += &fs::read_to_string("/etc/hosts")?;
        } else {
            command.args(OFFLINE_OPTIONS);
        }
        for (name, text) in [
            ("passwd", user.passwd_file()),
            ("group", user.group_file()),
            ("hosts", hosts),
        ] {
            let file = dirs.temporary.with_file_name(name);
            fs::write(&file, text)?;
            command
                .arg("--ro-bind")
                .arg(file)
                .arg(Path::new("/etc").join(name));
        }
        Ok(sandboxed)
    }

    /// Mounts the host's directories and `devices`, and makes everything else read-only.
    pub(super) fn finish_mounts(
        &self,
        sandboxed: &mut SandboxCommand,
        devices: &[&Path],
        memory_bytes: u64,
    ) -> io::Result<()> {
        // Mount host directories last, since they may be located inside one of the other mounts.
        for directory in &self.shared_dirs {
            self.required_sandbox()?.mount(sandboxed, directory)?;
        }
        let command = &mut sandboxed.command;
        for path in self.in_place.iter().flat_map(|it| &it.hidden) {
            command
                .arg("--tmpfs")
                .arg(path)
                .arg("--remount-ro")
                .arg(path);
        }
        for device in devices {
            command.arg("--dev-bind").arg(device).arg(device);
        }
        mount_config_files(command, &CPU_DESCRIPTIONS);
        if !devices.is_empty() {
            mount_config_files(command, &gpu_descriptions(Path::new("/sys")));
        }
        if self.needs_drivers(devices) {
            mount_drivers(command, devices)?;
        }
        #[cfg(target_os = "linux")]
        if geteuid().is_root() {
            host_files::protect_devices_and_executable(command, devices)?;
            if devices.is_empty() {
                host_files::protect_proc(command);
            } else {
                // CUDA sets its thread names in `/proc/PID`.
                host_files::protect_proc_except_processes(command)?;
            }
            host_files::mask_private_proc_files(command);
        }
        // With or without a size, the files count toward the command's memory limit.
        if self.required_sandbox()?.supports_tmpfs_size {
            command.args(["--size", &memory_bytes.max(1).to_string()]);
        }
        command.args(["--tmpfs", "/dev/shm"]);
        command.args(["--remount-ro", "/dev", "--remount-ro", "/"]);
        Ok(())
    }

    /// Adds the directories of the system and the environment to `PATH`, and those of the node's
    /// drivers to `LD_LIBRARY_PATH`. Of variables with the same name, the last one counts.
    pub(super) fn complete_search_paths(
        &self,
        variables: &mut Vec<(EnvName, EnvValue)>,
        devices: &[&Path],
    ) -> io::Result<()> {
        let mut programs = search_path(variables, "PATH");
        for directory in SYSTEM_BIN_DIRS.map(String::from) {
            if !programs.contains(&directory) {
                programs.push(directory);
            }
        }
        if let Some(environment) = &self.environment {
            let text = |path: &WorkspacePath| String::from_utf8_lossy(path.as_bytes()).into_owned();
            programs.splice(0..0, environment.manifest.path_prefix.iter().map(text));
            programs.extend(environment.manifest.path_suffix.iter().map(text));
        }
        set_search_path(variables, "PATH", &programs)?;
        if self.needs_drivers(devices) {
            let mut libraries = search_path(variables, "LD_LIBRARY_PATH");
            libraries.push(DRIVER_DIRECTORY.to_owned());
            set_search_path(variables, "LD_LIBRARY_PATH", &libraries)?;
        }
        Ok(())
    }

    fn required_sandbox(&self) -> io::Result<&Sandbox> {
        let sandbox = self.sandbox.as_deref();
        sandbox.ok_or_else(|| io::Error::other("this node has no sandbox"))
    }

    fn needs_drivers(&self, devices: &[&Path]) -> bool {
        !devices.is_empty() && self.shipped_system().is_some()
    }
}

impl SandboxUser<'_> {
    /// The content of `/etc/passwd`. Lookups return the first match, so the user comes first.
    fn passwd_file(&self) -> String {
        let Self { name, uid, gid, .. } = self;
        let home = self.home.replace(':', "_");
        let own = format!("{name}:x:{uid}:{gid}:{name}:{home}:/bin/sh");
        let defaults = "root:x:0:0:root:/:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false";
        let users = self.host.map(|it| it.users.as_str());
        join_accounts(&own, users.filter(|it| !it.is_empty()).unwrap_or(defaults))
    }

    /// The content of `/etc/group`.
    fn group_file(&self) -> String {
        let Self {
            group_name, gid, ..
        } = self;
        let groups = self.host.map(|it| it.groups.as_str());
        let groups = groups
            .filter(|it| !it.is_empty())
            .unwrap_or("root:x:0:\nnogroup:x:65534:");
        // The submitter's entry has the group's members.
        let own = format!("{group_name}:x:{gid}:");
        let known = groups.lines().find(|it| it.starts_with(&own));
        join_accounts(known.unwrap_or(&own), groups)
    }
}

/// The line `own`, and those of the `others` that have another name.
fn join_accounts(own: &str, others: &str) -> String {
    let own_name = own.split(':').next();
    let others = others.lines().filter(|it| it.split(':').next() != own_name);
    let lines = std::iter::once(own).chain(others);
    lines.flat_map(|line| [line, "\n"]).collect()
}

/// Mounts the node's installed software and its configuration.
fn mount_node_system(command: &mut Command) {
    command.args(["--ro-bind", "/usr", "/usr"]);
    for name in SYSTEM_DIRS {
        let path = Path::new("/").join(name);
        match fs::read_link(&path) {
            Ok(target) => command.arg("--symlink").arg(target).arg(path),
            Err(_) => command.arg("--ro-bind-try").arg(&path).arg(&path),
        };
    }
    // Beside another distribution, a store holds the private software of the machine's users.
    let shell = fs::canonicalize("/bin/sh").unwrap_or_default();
    if let Some(store) = PACKAGE_STORES.iter().find(|it| shell.starts_with(it)) {
        command.args(["--ro-bind", store, store]);
    }
    mount_config_files(command, &swarm_layers::visible_config_paths());
}

/// The value of the last variable with this name.
pub(super) fn variable<'a>(variables: &'a [(EnvName, EnvValue)], name: &str) -> Option<&'a str> {
    let (_, value) = variables
        .iter()
        .rfind(|(known, _)| known.as_str() == name)?;
    Some(value.as_str())
}

fn search_path(variables: &[(EnvName, EnvValue)], name: &str) -> Vec<String> {
    let value = variable(variables, name).into_iter();
    value
        .flat_map(|it| it.split(':'))
        .map(String::from)
        .collect()
}

fn set_search_path(
    variables: &mut Vec<(EnvName, EnvValue)>,
    name: &'static str,
    directories: &[String],
) -> io::Result<()> {
    let value = EnvValue::try_from(directories.join(":")).map_err(io::Error::other)?;
    variables.push((EnvName::from_static(name), value));
    Ok(())
}

const fn bind_option(directory: &SandboxHostMount) -> &'static str {
    if directory.is_writable {
        "--bind"
    } else {
        "--ro-bind"
    }
}

fn mount_config_files(command: &mut Command, paths: &[impl AsRef<Path>]) {
    for path in paths {
        command
            .arg("--ro-bind-try")
            .arg(path.as_ref())
            .arg(path.as_ref());
    }
}
