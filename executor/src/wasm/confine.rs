//! Drops the wasm host's privileges before the first guest runs, to limit the damage of a
//! WebAssembly sandbox escape.
//!
//! Invariants: the process cannot undo any of these restrictions. Protections that the kernel does
//! not support are skipped and reported.

use std::fs;
use std::path::Path;

use rustix::process::{self, Resource, Rlimit};

use crate::wasm::message::WasmHostKernelProtections;

/// The wasm host's file descriptor limit, which caps guests that leak descriptors.
const OPEN_FILES_MAX: u64 = 1024;

/// Drops capabilities, sets resource limits and applies Landlock. Call this before spawning
/// threads, so that they inherit the restrictions.
///
/// Returns whether file access is now confined to the working directory, plus read-only access
/// below `read_only_dir`.
pub(crate) fn drop_privileges(read_only_dir: &Path) -> bool {
    drop_capabilities();
    ignore_signals();
    // Have the kernel kill the wasm host when the node exits, and make it the OOM killer's first
    // choice.
    #[cfg(target_os = "linux")]
    let _unsupported = process::set_parent_process_death_signal(Some(process::Signal::KILL));
    let _unsupported = fs::write("/proc/self/oom_score_adj", "1000");
    lower_rlimit(Resource::Nofile, OPEN_FILES_MAX);
    lower_rlimit(Resource::Core, 0);
    filesystem::confine(read_only_dir)
}

/// Drops root's capabilities.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "raw system call")]
fn drop_capabilities() {
    /// The `capset` header: `_LINUX_CAPABILITY_VERSION_3`, and PID 0 for the calling thread.
    const HEADER: [u32; 2] = [0x2008_0522, 0];
    // The effective, permitted and inheritable capability sets, each as two 32-bit words.
    let none = [0u32; 6];
    // SAFETY: the kernel only reads the two arrays, which have the layout of capability version 3.
    let _unsupported = unsafe { libc::syscall(libc::SYS_capset, HEADER.as_ptr(), none.as_ptr()) };
}

#[cfg(not(target_os = "linux"))]
fn drop_capabilities() {}

/// Ignores the signals that a terminal or service manager sends to all of the node's processes, so
/// that the node can still finish its running tasks.
#[expect(unsafe_code, reason = "FFI call to libc")]
fn ignore_signals() {
    for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
        // SAFETY: `SIG_IGN` installs no handler, so no code runs in signal context.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

fn lower_rlimit(resource: Resource, value: u64) {
    let value = process::getrlimit(resource)
        .maximum
        .map_or(value, |maximum| maximum.min(value));
    // Lowering a limit is always allowed.
    let _lowered = process::setrlimit(
        resource,
        Rlimit {
            current: Some(value),
            maximum: Some(value),
        },
    );
}

/// Installs the seccomp filter and returns the active protections. Call this after all threads have
/// been spawned.
pub(crate) fn apply_seccomp(has_landlock: bool) -> WasmHostKernelProtections {
    WasmHostKernelProtections {
        landlock: has_landlock,
        seccomp: syscalls::install_filters(),
    }
}

/// Blocks this thread and its future child processes from connecting to other processes' abstract
/// Unix sockets, such as a desktop session's. Returns whether the kernel supports this (Linux 6.12
/// and later).
pub fn isolate_abstract_sockets() -> bool {
    filesystem::isolate_abstract_sockets()
}

#[cfg(target_os = "linux")]
mod filesystem {
    use std::path::Path;

    use landlock::{
        ABI, Access, AccessFs, AccessNet, Ruleset, RulesetAttr, RulesetCreated, RulesetCreatedAttr,
        RulesetError, RulesetStatus, Scope, path_beneath_rules,
    };

    /// The newest Landlock ABI that we request. Older kernels enforce the subset that they support.
    const LANDLOCK_ABI: ABI = ABI::V6;

    pub(super) fn confine(read_only_dir: &Path) -> bool {
        restrict(read_only_dir).is_ok_and(|status| status != RulesetStatus::NotEnforced)
    }

    pub(super) fn isolate_abstract_sockets() -> bool {
        let scoped = Ruleset::default()
            .scope(Scope::AbstractUnixSocket)
            .and_then(Ruleset::create);
        scoped
            .and_then(RulesetCreated::restrict_self)
            .is_ok_and(|status| status.ruleset != RulesetStatus::NotEnforced)
    }

    fn restrict(read_only_dir: &Path) -> Result<RulesetStatus, RulesetError> {
        let read = AccessFs::ReadFile | AccessFs::ReadDir;
        let read_write = AccessFs::from_all(LANDLOCK_ABI) & !AccessFs::Execute;
        let rules = Ruleset::default()
            .handle_access(AccessFs::from_all(LANDLOCK_ABI))?
            .handle_access(AccessNet::from_all(LANDLOCK_ABI))?
            .scope(Scope::from_all(LANDLOCK_ABI))?
            .create()?
            .add_rules(path_beneath_rules([read_only_dir], read))?
            .add_rules(path_beneath_rules(["."], read_write))?;
        Ok(rules.restrict_self()?.ruleset)
    }
}

#[cfg(target_os = "linux")]
mod syscalls {
    use std::collections::BTreeMap;

    use seccompiler::SeccompCmpArgLen::{Dword, Qword};
    use seccompiler::SeccompCmpOp::{self, Eq, MaskedEq};
    use seccompiler::{
        BackendError, BpfProgram, SeccompAction, SeccompCondition, SeccompFilter, SeccompRule,
        apply_filter_all_threads,
    };

    use crate::wasm::memory::PAGEMAP_SCAN;

    /// The seccomp allowlist: the system calls that the standard library, wasmtime and WASI make
    /// once all threads are running, on glibc or musl. All others are denied, including those added
    /// by future kernels. A call that is missing here shows up in the kernel log (`type=1326 …
    /// syscall=NUMBER`).
    const ALLOWED: [i64; 68] = [
        // Memory management. `membarrier` makes newly loaded code visible to other CPUs.
        libc::SYS_brk,
        libc::SYS_madvise,
        libc::SYS_mmap,
        libc::SYS_mprotect,
        libc::SYS_mremap,
        libc::SYS_munmap,
        libc::SYS_membarrier,
        // Threads, signals and time.
        libc::SYS_clock_getres,
        libc::SYS_clock_gettime,
        libc::SYS_clock_nanosleep,
        libc::SYS_exit,
        libc::SYS_exit_group,
        libc::SYS_futex,
        libc::SYS_getegid,
        libc::SYS_geteuid,
        libc::SYS_getgid,
        libc::SYS_getpid,
        libc::SYS_getppid,
        libc::SYS_getrandom,
        libc::SYS_gettid,
        libc::SYS_gettimeofday,
        libc::SYS_getuid,
        libc::SYS_nanosleep,
        libc::SYS_restart_syscall,
        libc::SYS_rt_sigaction,
        libc::SYS_rt_sigprocmask,
        libc::SYS_rt_sigreturn,
        libc::SYS_sched_getaffinity,
        libc::SYS_sched_yield,
        libc::SYS_sigaltstack,
        // I/O on open file descriptors, including the socket to the node.
        libc::SYS_close,
        libc::SYS_dup,
        libc::SYS_fadvise64,
        libc::SYS_fallocate,
        libc::SYS_fdatasync,
        libc::SYS_fstat,
        libc::SYS_fstatfs,
        libc::SYS_fsync,
        libc::SYS_ftruncate,
        libc::SYS_getdents64,
        libc::SYS_lseek,
        libc::SYS_ppoll,
        libc::SYS_pread64,
        libc::SYS_preadv,
        libc::SYS_preadv2,
        libc::SYS_pwrite64,
        libc::SYS_pwritev,
        libc::SYS_pwritev2,
        libc::SYS_read,
        libc::SYS_readv,
        libc::SYS_recvfrom,
        libc::SYS_sendto,
        libc::SYS_write,
        libc::SYS_writev,
        // Path-based calls, which Landlock restricts further.
        libc::SYS_faccessat,
        libc::SYS_faccessat2,
        libc::SYS_getcwd,
        libc::SYS_linkat,
        libc::SYS_mkdirat,
        libc::SYS_newfstatat,
        libc::SYS_openat2,
        libc::SYS_readlinkat,
        libc::SYS_renameat2,
        libc::SYS_statfs,
        libc::SYS_statx,
        libc::SYS_symlinkat,
        libc::SYS_umask,
        libc::SYS_unlinkat,
    ];
    /// Legacy equivalents of the allowed system calls, which exist on some architectures and which
    /// musl uses.
    #[cfg(target_arch = "x86_64")]
    const ALLOWED_LEGACY: [i64; 13] = [
        libc::SYS_access,
        libc::SYS_link,
        libc::SYS_lstat,
        libc::SYS_mkdir,
        libc::SYS_poll,
        libc::SYS_readlink,
        libc::SYS_rename,
        libc::SYS_renameat,
        libc::SYS_rmdir,
        libc::SYS_stat,
        libc::SYS_symlink,
        libc::SYS_time,
        libc::SYS_unlink,
    ];
    /// The number of `renameat`, for which `libc` has no constant on these architectures.
    #[cfg(not(target_arch = "x86_64"))]
    const ALLOWED_LEGACY: [i64; 1] = [38];

    /// The allowed `fcntl` commands: flags and duplicates, but not `F_SETOWN`, which sends signals
    /// to other processes.
    const ALLOWED_FCNTL_COMMANDS: [i32; 5] = [
        libc::F_DUPFD_CLOEXEC,
        libc::F_GETFD,
        libc::F_SETFD,
        libc::F_GETFL,
        libc::F_SETFL,
    ];

    pub(super) fn install_filters() -> bool {
        let filters = [openat2_filter(), allowlist_filter()];
        let [Ok(hide_openat2), Ok(allowed)] = filters else {
            return false;
        };
        apply_filter_all_threads(&hide_openat2).is_ok() && apply_and_log(&allowed)
    }

    fn allowlist_filter() -> Result<BpfProgram, BackendError> {
        let when = |argument, operator: SeccompCmpOp, value: i32| {
            SeccompRule::new(vec![SeccompCondition::new(
                argument,
                Dword,
                operator,
                u64::from(value.cast_unsigned()),
            )?])
        };
        let own_pid = std::process::id().cast_signed();
        let mut allowed: BTreeMap<_, _> = ALLOWED
            .into_iter()
            .chain(ALLOWED_LEGACY)
            .map(|call| (call, vec![]))
            .collect();
        // The process may signal itself and read its own resource limits.
        allowed.insert(libc::SYS_kill, vec![when(0, Eq, own_pid)?]);
        allowed.insert(libc::SYS_tgkill, vec![when(0, Eq, own_pid)?]);
        let read_own_limits = [
            SeccompCondition::new(0, Dword, Eq, 0)?,
            SeccompCondition::new(2, Qword, Eq, 0)?,
        ];
        allowed.insert(
            libc::SYS_prlimit64,
            vec![SeccompRule::new(read_own_limits.into())?],
        );
        allowed.insert(
            libc::SYS_ioctl,
            vec![when(1, Eq, PAGEMAP_SCAN.cast_signed())?],
        );
        allowed.insert(
            libc::SYS_fcntl,
            ALLOWED_FCNTL_COMMANDS
                .map(|command| when(1, Eq, command))
                .into_iter()
                .collect::<Result<_, _>>()?,
        );
        // Allow `O_TRUNC` only when opening for writing. Before Linux 6.2, Landlock does not
        // prevent truncating a read-only file with `O_RDONLY | O_TRUNC`.
        let open_rules = |flags| {
            let masked_eq = |mask: i32| MaskedEq(u64::from(mask.cast_unsigned()));
            let writes = [libc::O_WRONLY, libc::O_RDWR]
                .map(|mode| when(flags, masked_eq(libc::O_ACCMODE), mode));
            writes
                .into_iter()
                .chain([when(flags, masked_eq(libc::O_TRUNC), 0)])
                .collect::<Result<Vec<_>, _>>()
        };
        allowed.insert(libc::SYS_openat, open_rules(2)?);
        #[cfg(target_arch = "x86_64")]
        allowed.insert(libc::SYS_open, open_rules(1)?);
        compile_filter(
            allowed,
            SeccompAction::Errno(libc::EPERM.cast_unsigned()),
            SeccompAction::Allow,
        )
    }

    /// Makes `openat2` fail with `ENOSYS`, because seccomp cannot inspect its flags. WASI then
    /// falls back to `openat`.
    fn openat2_filter() -> Result<BpfProgram, BackendError> {
        let missing = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
        compile_filter(
            BTreeMap::from([(libc::SYS_openat2, vec![])]),
            SeccompAction::Allow,
            missing,
        )
    }

    fn compile_filter(
        calls: BTreeMap<i64, Vec<SeccompRule>>,
        default_action: SeccompAction,
        match_action: SeccompAction,
    ) -> Result<BpfProgram, BackendError> {
        SeccompFilter::new(
            calls,
            default_action,
            match_action,
            std::env::consts::ARCH.try_into()?,
        )?
        .try_into()
    }

    /// Installs a seccomp filter on all threads, and has the kernel log denied calls.
    #[expect(unsafe_code, reason = "raw system call")]
    fn apply_and_log(filter: &BpfProgram) -> bool {
        let Ok(len) = filter.len().try_into() else {
            return false;
        };
        let program = libc::sock_fprog {
            len,
            filter: filter.as_ptr().cast_mut().cast(),
        };
        let flags = libc::SECCOMP_FILTER_FLAG_TSYNC | libc::SECCOMP_FILTER_FLAG_LOG;
        // SAFETY: the kernel copies the filter, whose instructions have the layout of
        // `sock_filter`.
        unsafe {
            libc::syscall(
                libc::SYS_seccomp,
                libc::SECCOMP_SET_MODE_FILTER,
                flags,
                &raw const program,
            ) == 0
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod filesystem {
    pub(super) fn confine(_: &std::path::Path) -> bool {
        false
    }

    pub(super) fn isolate_abstract_sockets() -> bool {
        false
    }
}

#[cfg(not(target_os = "linux"))]
mod syscalls {
    pub(super) fn install_filters() -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::net::{TcpStream, UdpSocket};
    use std::os::unix::net::UnixStream;
    use std::process::{Command, Stdio};
    use std::{env, io, thread};

    use super::*;

    /// The environment variable that tells a child process which test to run with dropped
    /// privileges.
    const CHILD_TEST_VARIABLE: &str = "SWARM_TEST_INSIDE";

    /// Printed by the child process if Landlock is unavailable, because the child cannot write to
    /// the log of skipped tests itself.
    const NO_LANDLOCK: &str = "the kernel does not support Landlock, so file access is not checked";

    /// Runs one of this module's tests in a child process whose working directory is laid out like
    /// a wasm host's.
    fn run_in_child(test: &str) {
        let node = tempfile::tempdir().unwrap();
        for dir in ["worker", "in", "in/worker", "in/other"] {
            fs::create_dir(node.path().join(dir)).unwrap();
        }
        for file in ["identity.key", "in/worker/input", "in/other/input"] {
            fs::write(node.path().join(file), file).unwrap();
        }
        let mut child = Command::new(env::current_exe().unwrap());
        child
            .args([
                "--exact",
                &format!("wasm::confine::tests::{test}"),
                "--nocapture",
            ])
            .env(CHILD_TEST_VARIABLE, test);
        let output = child
            .current_dir(node.path().join("worker"))
            .stdin(Stdio::null())
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        if String::from_utf8_lossy(&output.stdout).contains(NO_LANDLOCK) {
            swarm_test_support::skip_unsupported(NO_LANDLOCK);
        }
        assert_eq!(
            fs::read(node.path().join("in/worker/input")).unwrap(),
            b"in/worker/input"
        );
    }

    fn is_child_for(test: &str) -> bool {
        env::var_os(CHILD_TEST_VARIABLE).is_some_and(|name| name == test)
    }

    /// Makes a raw system call and returns its `errno` if it fails.
    #[expect(
        unsafe_code,
        reason = "simulates escaped code, which can make any system call"
    )]
    fn syscall_errno(call: i64, arguments: [i64; 4]) -> Option<i32> {
        let [a, b, c, d] = arguments;
        // SAFETY: the call writes to none of its arguments.
        let result = unsafe { libc::syscall(call, a, b, c, d) };
        (result == -1)
            .then(|| io::Error::last_os_error().raw_os_error())
            .flatten()
    }

    #[test]
    fn escaped_guest_cannot_access_files_network_or_processes() {
        run_in_child("child_attempts_escape");
    }

    /// Tries the attacks that are open to code that has taken over the wasm host process.
    #[test]
    fn child_attempts_escape() {
        if !is_child_for("child_attempts_escape") {
            return;
        }
        let protections = apply_seccomp(drop_privileges("../in/worker".as_ref()));
        assert!(File::open("../in/worker/input").is_ok() && fs::write("own", "").is_ok());
        if protections.landlock {
            assert!(File::open("../identity.key").is_err() && fs::read_dir("/").is_err());
            assert!(File::open("../in/other/input").is_err() && fs::read_dir("../in").is_err());
            assert!(
                fs::write("../in/worker/input", "").is_err() && fs::write("../new", "").is_err()
            );
            assert!(
                fs::hard_link("../in/worker/input", "mine").is_err()
                    && fs::rename("own", "../in/own").is_err()
            );
        } else {
            println!("{NO_LANDLOCK}");
        }
        // Some kernels lack Landlock, none lacks seccomp.
        assert!(protections.seccomp);
        assert!(
            UdpSocket::bind("127.0.0.1:0").is_err() && TcpStream::connect("127.0.0.1:1").is_err()
        );
        assert!(UnixStream::pair().is_err());
        assert!(
            Command::new("/bin/true").spawn().is_err()
                && thread::Builder::new().spawn(|| ()).is_err()
        );
        let parent = process::getppid().unwrap();
        assert_eq!(
            process::test_kill_process(parent),
            Err(rustix::io::Errno::PERM)
        );
        let new_limit = Rlimit {
            current: Some(1),
            maximum: Some(1),
        };
        assert_eq!(
            process::setrlimit(Resource::Data, new_limit),
            Err(rustix::io::Errno::PERM)
        );
        let input = i64::from(std::os::fd::AsRawFd::as_raw_fd(
            &File::open("../in/worker/input").unwrap(),
        ));
        for (call, arguments) in [
            (libc::SYS_utimensat, [input, 0, 0, 0]),
            (libc::SYS_fchmod, [input, 0, 0, 0]),
            (libc::SYS_prctl, [1, 0, 0, 0]),
            (libc::SYS_msgget, [0, 0o1000, 0, 0]),
            (libc::SYS_clock_settime, [0, 0, 0, 0]),
            // A system call number that no kernel has assigned yet.
            (1000, [0; 4]),
        ] {
            assert_eq!(syscall_errno(call, arguments), Some(libc::EPERM), "{call}");
        }
    }

    #[test]
    fn wasm_host_drops_all_capabilities() {
        run_in_child("child_checks_capabilities");
    }

    #[test]
    fn child_checks_capabilities() {
        if is_child_for("child_checks_capabilities") {
            // Open the status file before Landlock forbids it. procfs generates the content on
            // read, so it still shows the capabilities after they were dropped.
            let status = File::open("/proc/thread-self/status").unwrap();
            drop_privileges("../in/worker".as_ref());
            let status = io::read_to_string(status).unwrap();
            for set in ["CapInh", "CapPrm", "CapEff", "CapAmb"] {
                assert!(
                    status.contains(&format!("{set}:\t0000000000000000\n")),
                    "{status}"
                );
            }
        }
    }

    /// With `F_SETOWN`, any process can make the kernel send signals to another process, as the
    /// socket's owner.
    #[test]
    fn escaped_guest_cannot_signal_node_via_fcntl() {
        run_in_child("child_sets_socket_owner");
    }

    #[test]
    fn child_sets_socket_owner() {
        if is_child_for("child_sets_socket_owner") {
            let (socket, _other) = UnixStream::pair().unwrap();
            let socket = i64::from(std::os::fd::AsRawFd::as_raw_fd(&socket));
            let node = i64::from(process::getppid().unwrap().as_raw_nonzero().get());
            assert!(syscalls::install_filters());
            for command in [libc::F_SETOWN, 10 /* F_SETSIG */] {
                let refused = syscall_errno(libc::SYS_fcntl, [socket, command.into(), node, 0]);
                assert_eq!(refused, Some(libc::EPERM), "{command}");
            }
        }
    }

    /// Landlock restricts truncation only since Linux 6.2, so seccomp has to block it too.
    #[test]
    fn escaped_guest_cannot_truncate_inputs_without_landlock() {
        run_in_child("child_truncates_input");
    }

    #[test]
    fn child_truncates_input() {
        use std::os::unix::fs::OpenOptionsExt as _;

        if is_child_for("child_truncates_input") {
            assert!(syscalls::install_filters());
            let truncated = File::options()
                .read(true)
                .custom_flags(libc::O_TRUNC)
                .open("../in/worker/input");
            assert_eq!(truncated.unwrap_err().raw_os_error(), Some(libc::EPERM));
            assert_eq!(
                syscall_errno(
                    libc::SYS_truncate,
                    [c"../in/worker/input".as_ptr() as i64, 0, 0, 0]
                ),
                Some(libc::EPERM)
            );
            assert_eq!(syscall_errno(libc::SYS_openat2, [0; 4]), Some(libc::ENOSYS));
        }
    }
}
