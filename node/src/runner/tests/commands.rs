//! Tests of native commands in the real sandbox. Each test is skipped if the sandbox is
//! unavailable.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::TcpListener;
use std::os::fd::AsRawFd as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, kill_process};
use swarm_executor::{AllowCommandsFlag, OfferedCommands, has_memory_cgroup, probe_sandbox};
use swarm_protocol::{
    AttemptStatus, CapturedOutputContent, Hash, InputSource, InputSpec, InputStagingMode,
    NativeCommandProgram, Outcome, OutputFileSpec, Program, ResourceQuantity, StageSpec,
    StdinSource, TaskArray, TaskResourceRequirements,
};
use swarm_test_support::{skip_missing_prerequisite, skip_unsupported};

use super::{TestNode, failure};
use crate::runner::{GenericResources, share_directories};

/// A node that allows every program under `/usr`, with network access. Skips the test if the
/// sandbox is unavailable.
pub(super) fn node() -> Option<TestNode> {
    has_sandbox()
        .then(|| TestNode::with_commands(OfferedCommands::discover(AllowCommandsFlag::Any, true)))
}

/// A node that runs as root. Skips the test for other users.
fn root_node() -> Option<TestNode> {
    if !rustix::process::geteuid().is_root() {
        skip_missing_prerequisite("the node must run as root");
        return None;
    }
    node()
}

/// Whether this machine has a sandbox. If not, the test is reported as skipped.
fn has_sandbox() -> bool {
    probe_sandbox()
        .inspect_err(|reason| skip_missing_prerequisite(swarm_api::format_error_chain(reason)))
        .is_ok()
}

/// A stage with one task that runs a shell script.
pub(super) fn shell(script: &str) -> StageSpec {
    let bash = NativeCommandProgram::new("bash".parse().unwrap());
    let resources = TaskResourceRequirements::with_memory(256 << 20);
    StageSpec {
        args: vec!["-c".into(), script.into()],
        resources,
        ..StageSpec::minimal("only", bash.into())
    }
}

pub(super) fn process_of(stage: &mut StageSpec) -> &mut NativeCommandProgram {
    let Program::Process(process) = &mut stage.program else {
        panic!("the stage runs no process")
    };
    process
}

pub(super) async fn run(node: &mut TestNode, stage: StageSpec) -> Outcome {
    node.run(stage).await.remove(0).1
}

pub(super) fn text(content: &CapturedOutputContent) -> &str {
    let CapturedOutputContent::Inline(bytes) = content else {
        panic!("expected inline content")
    };
    str::from_utf8(bytes).unwrap()
}

#[tokio::test]
async fn command_gets_args_env_stdin_inputs_and_outputs() {
    let Some(mut node) = node() else { return };
    let hash = node.blobs.put(b"from a blob\n").unwrap();
    let script = r#"cat /in/data.txt - && echo "$LEVEL $1 $SWARM_TASK" >&2 && pwd && cp /in/data.txt copy && exit 3"#;
    let mut stage = shell(script);
    stage.args.extend(["name".into(), "{{ index }}".into()]);
    stage.env = vec![("LEVEL".into(), "warn".into())];
    stage.stdin = StdinSource::Text("from the job\n".into());
    stage.inputs = vec![InputSpec {
        path: "data.txt".into(),
        source: InputSource::File(hash),
        workdir: InputStagingMode::Absent,
    }];
    stage.outputs = vec![OutputFileSpec::required("copy")];
    stage.options.ok_exits = vec![3];
    let outcome = run(&mut node, stage).await;
    assert_eq!(outcome.status, AttemptStatus::Accepted(3), "{outcome:?}");
    assert_eq!(text(&outcome.stdout), "from a blob\nfrom the job\n/out\n");
    assert_eq!(text(&outcome.stderr), "warn 0 only\n");
    assert_eq!(outcome.outputs[0].hash, hash);
}

#[tokio::test]
async fn command_cannot_read_host_files_or_modify_inputs() {
    let Some(mut node) = node() else { return };
    let home = std::env::home_dir().unwrap();
    let secret = node.blobs.put(b"secret").unwrap();
    let blob = node.blobs.path(secret);
    for hidden in [
        home.to_str().unwrap(),
        blob.to_str().unwrap(),
        "/etc/shadow",
        "/var/log",
        "/root",
    ] {
        let outcome = run(&mut node, shell(&format!("ls -d '{hidden}'"))).await;
        assert_ne!(outcome.status, AttemptStatus::Exited(0), "{hidden}");
    }
    let hash = node.blobs.put(b"input").unwrap();
    for location in [
        "/x",
        "/usr/x",
        "/dev/x",
        "/in/x",
        "/in/data.txt",
        "/proc/self/fd/0",
    ] {
        let mut stage = shell(&format!("echo changed > '{location}'"));
        stage.inputs = vec![InputSpec {
            path: "data.txt".into(),
            source: InputSource::File(hash),
            workdir: InputStagingMode::Absent,
        }];
        stage.stdin = StdinSource::File(hash);
        run(&mut node, stage).await;
        assert_eq!(node.blobs.verify(hash).unwrap(), 5, "{location}");
    }
    let outcome = run(
        &mut node,
        shell("for dir in / /usr /dev /in; do touch $dir/x && echo $dir; done; true"),
    )
    .await;
    assert_eq!(text(&outcome.stdout), "");
    assert_eq!(
        run(&mut node, shell("touch /out/x /tmp/x /var/tmp/x x"))
            .await
            .status,
        AttemptStatus::Exited(0)
    );
}

#[tokio::test]
async fn command_cannot_see_config_that_may_hold_credentials() {
    let Some(mut node) = node() else { return };
    // Linux distributions have symlinks under `/usr` to each of these files, which must not make
    // the sensitive ones visible in the sandbox.
    let outcome = run(
        &mut node,
        shell("ls -d /etc/environment /etc/maven/settings.xml /etc/npmrc /etc/passwd"),
    )
    .await;
    assert_eq!(text(&outcome.stdout), "/etc/passwd\n");
}

#[tokio::test]
async fn nul_byte_cannot_inject_bwrap_options() {
    let Some(mut node) = node() else { return };
    let private = node.dir.path().to_str().unwrap().to_owned();
    std::fs::write(node.dir.path().join("key"), "secret").unwrap();
    let injection = ["x", "--ro-bind", &private, "/tmp/seen"].join("\0");
    let reads_key = shell("cat /tmp/seen/key || echo nothing");

    let outcomes = node
        .run(node.for_each(&["plain", &injection], reads_key.clone()))
        .await;
    assert_eq!(text(&outcomes[0].1.stdout), "nothing\n");
    assert_eq!(
        failure(&outcomes[1].1),
        "the variable \"SWARM_ITEM\" is invalid: it contains a NUL byte"
    );

    // The template has only an escape sequence, so the NUL does not exist until it is rendered.
    let template = format!("{{{{ {} }}}}", serde_json::to_string(&injection).unwrap());
    let outcome = run(
        &mut node,
        StageSpec {
            env: vec![("X".into(), template)],
            ..reads_key
        },
    )
    .await;
    assert_eq!(
        failure(&outcome),
        "the variable \"X\" is invalid: it contains a NUL byte"
    );
}

#[tokio::test]
async fn arguments_resembling_bwrap_options_are_passed_verbatim() {
    let Some(mut node) = node() else { return };
    let mut stage = shell(r#"echo "$0 $* $SWARM_ITEM"; printenv -- --bind"#);
    stage
        .args
        .extend(["--ro-bind", "/", "/tmp/seen", "--"].map(String::from));
    stage.env = vec![("--bind".into(), "--share-net".into())];
    let stage = node.for_each(&["--args"], stage);
    let outcome = run(&mut node, stage).await;
    assert_eq!(
        text(&outcome.stdout),
        "--ro-bind / /tmp/seen -- --args\n--share-net\n",
        "{outcome:?}"
    );
}

#[tokio::test]
async fn network_access_requires_both_task_and_node_opt_in() {
    let Some(mut node) = node() else { return };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let mut stage = shell(&format!("exec 3<>/dev/tcp/localhost/{port}"));
    assert_ne!(
        run(&mut node, stage.clone()).await.status,
        AttemptStatus::Exited(0)
    );
    process_of(&mut stage).network = true;
    assert_eq!(
        run(&mut node, stage.clone()).await.status,
        AttemptStatus::Exited(0)
    );
    let mut closed =
        TestNode::with_commands(OfferedCommands::discover(AllowCommandsFlag::Any, false));
    let reason =
        "this node does not allow network access for commands (swarm start --allow-network)";
    assert_eq!(
        run(&mut closed, stage).await.status,
        AttemptStatus::Rejected(reason.into())
    );
}

#[tokio::test]
async fn networked_command_cannot_reach_abstract_unix_sockets() {
    let Some(mut node) = node() else { return };
    // An abstract Unix socket, like the X server's: its name starts with a NUL byte and has no
    // file.
    let name = format!("desktop-{}", std::process::id());
    let _desktop =
        UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    let connect =
        r#"socket(my $s, 1, 1, 0) or die; connect($s, pack("Sxa*", 1, $ARGV[0])) or die $!"#;
    let connect = format!("perl -e '{connect}' {name}");
    assert!(
        Command::new("sh")
            .args(["-c", &connect])
            .status()
            .unwrap()
            .success()
    );
    let mut stage = shell(&connect);
    process_of(&mut stage).network = true;
    let outcome = run(&mut node, stage).await;
    let is_isolation_supported = std::thread::spawn(swarm_executor::isolate_abstract_sockets)
        .join()
        .unwrap();
    assert_eq!(
        outcome.status != AttemptStatus::Exited(0),
        is_isolation_supported,
        "{outcome:?}"
    );
}

#[tokio::test]
async fn command_cannot_see_or_signal_host_processes() {
    let Some(mut node) = node() else { return };
    let me = std::process::id();
    let outcome = run(
        &mut node,
        shell(&format!(
            "ls /proc | grep -c '^[0-9]'; kill -0 {me} || cat /proc/{me}/cmdline"
        )),
    )
    .await;
    assert_ne!(outcome.status, AttemptStatus::Exited(0));
    assert!(
        text(&outcome.stdout).trim().parse::<u32>().unwrap() < 10,
        "{outcome:?}"
    );
}

#[tokio::test]
async fn command_does_not_inherit_the_nodes_descriptors() {
    let Some(mut node) = node() else { return };
    let path = node.dir.path().join("secret");
    std::fs::write(&path, "secret").unwrap();
    let file = File::open(path).unwrap();
    // Clear close-on-exec, as for a descriptor that the node inherited from a shell.
    fcntl_setfd(&file, FdFlags::empty()).unwrap();
    let outcome = run(
        &mut node,
        shell(&format!("cat /proc/self/fd/{}", file.as_raw_fd())),
    )
    .await;
    assert_eq!(text(&outcome.stdout), "");
}

#[tokio::test]
async fn command_cannot_write_sysctls() {
    let Some(mut node) = node() else { return };
    let outcome = run(
        &mut node,
        shell("! find /proc/sys/kernel /proc/sys/vm /proc/sys/fs -type f -writable | grep ."),
    )
    .await;
    assert_eq!(outcome.status, AttemptStatus::Exited(0), "{outcome:?}");
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn command_cannot_access_the_kernel_keyring() {
    let Some(mut node) = node() else { return };
    // Calls `keyctl` for the id of the user keyring, which every process has.
    let outcome = run(
        &mut node,
        shell("perl -e 'exit(syscall(250, 0, -4, 1) < 0 && $! == 1 ? 0 : 1)'"),
    )
    .await;
    assert_eq!(outcome.status, AttemptStatus::Exited(0), "{outcome:?}");
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn command_cannot_take_file_leases() {
    let Some(mut node) = node() else { return };
    // Calls `fcntl(F_SETLEASE)` on a file that the command owns.
    let outcome = run(
        &mut node,
        shell("perl -e 'open(F, \"> x\"); exit(fcntl(F, 1024, 1) || $! != 1)'"),
    )
    .await;
    assert_eq!(outcome.status, AttemptStatus::Exited(0), "{outcome:?}");
}

#[tokio::test]
async fn a_command_does_not_see_the_environment_of_its_node() {
    let Some(mut node) = node() else { return };
    let outcome = run(
        &mut node,
        shell("tr '\\0' '\\n' < /proc/1/environ; env | cut -d= -f1 | sort | tr '\\n' ' '"),
    )
    .await;
    let names = text(&outcome.stdout).to_owned();
    let known = [
        "HF_HUB_OFFLINE",
        "HOME",
        "LANG",
        "LOGNAME",
        "ORT_DISABLE_TELEMETRY",
        "PATH",
        "PWD",
        "PYTHONDONTWRITEBYTECODE",
        "PYTHONUNBUFFERED",
        "SHLVL",
        "USER",
        "_",
    ];
    let is_known = |name: &str| {
        known.contains(&name) || name.starts_with("SWARM_") || name.starts_with("OMP_")
    };
    assert!(names.split_whitespace().all(is_known), "{names}");
}

#[tokio::test]
async fn task_can_override_default_user_variables() {
    let Some(mut node) = node() else { return };
    let mut stage = shell("echo $HOME $USER $LOGNAME");
    assert_eq!(
        text(&run(&mut node, stage.clone()).await.stdout),
        "/tmp swarm swarm\n"
    );
    stage.env = ["USER", "LOGNAME"]
        .map(|name| (name.to_owned(), "anna".to_owned()))
        .into();
    assert_eq!(
        text(&run(&mut node, stage).await.stdout),
        "/tmp anna anna\n"
    );
}

#[tokio::test]
async fn user_and_host_names_resolve_in_the_sandbox() {
    let Some(mut node) = node() else { return };
    let mut stage = shell("id -un; id -gn; getent hosts localhost swarm | wc -l");
    for network in [false, true] {
        process_of(&mut stage).network = network;
        assert_eq!(
            text(&run(&mut node, stage.clone()).await.stdout),
            "swarm\nswarm\n2\n"
        );
    }
}

#[tokio::test]
async fn dev_shm_size_equals_the_memory_limit() {
    let Some(mut node) = node() else { return };
    let mut stage = shell("df --output=size -B 1M /dev/shm | tail -n 1");
    assert_eq!(
        text(&run(&mut node, stage.clone()).await.stdout).trim(),
        "256"
    );
    stage.resources.memory_bytes_max = None;
    assert_eq!(
        text(&run(&mut node, stage).await.stdout).trim(),
        "1024",
        "without a limit, all of the node's memory"
    );
}

#[tokio::test]
async fn timed_out_command_gets_sigterm_and_a_grace_period() {
    let Some(mut node) = node() else { return };
    let saves = StageSpec {
        run_ms_max: 500,
        ..shell("trap 'echo saved; exit' TERM; while :; do sleep 0.05; done")
    };
    let outcome = run(&mut node, saves).await;
    assert_eq!(
        (outcome.status.clone(), text(&outcome.stdout)),
        (AttemptStatus::TimedOut, "saved\n"),
        "{outcome:?}"
    );
}

#[tokio::test]
async fn outputs_may_be_directories_or_glob_patterns() {
    let Some(mut node) = node() else { return };
    let mut stage = shell(
        "mkdir -p pages/more; touch pages/1 pages/more/2 a.png b.txt made/x; ln -s a.png c.png",
    );
    stage.outputs = ["pages", "*.png", "made/x"]
        .map(OutputFileSpec::required)
        .into();
    let outcome = run(&mut node, stage).await;
    let paths: Vec<_> = outcome.outputs.iter().map(|output| &*output.path).collect();
    assert_eq!(
        paths,
        ["pages/1", "pages/more/2", "a.png", "made/x"],
        "{outcome:?}"
    );
    assert_eq!(
        text(&outcome.stderr),
        "swarm: skipped output files: `c.png`\n"
    );
}

#[tokio::test]
async fn an_input_can_be_executed() {
    let Some(mut node) = node() else { return };
    let hash = node.blobs.put(b"#!/bin/sh\necho hello\n").unwrap();
    let mut stage = shell("/in/bin/tool");
    stage.inputs = vec![InputSpec {
        path: "bin/tool".into(),
        source: InputSource::File(hash),
        workdir: InputStagingMode::Absent,
    }];
    assert_eq!(text(&run(&mut node, stage).await.stdout), "hello\n");
}

#[tokio::test]
async fn truncated_stdout_keeps_head_and_tail() {
    let Some(mut node) = node() else { return };
    let mut verbose = shell("seq 100000; echo failed");
    verbose.limits.stdout_bytes_max = 40;
    let outcome = run(&mut node, verbose).await;
    assert_eq!(
        text(&outcome.stdout),
        "1\n2\n3\n4\n5\n6\n7\n8\n9\n10\n[...]\n00000\nfailed\n"
    );
}

#[tokio::test]
async fn omp_num_threads_defaults_to_the_slot_count() {
    let Some(mut node) = node() else { return };
    let mut stage = shell("echo $OMP_NUM_THREADS");
    assert_eq!(text(&run(&mut node, stage.clone()).await.stdout), "1\n");
    stage.resources.slots = 2;
    assert_eq!(text(&run(&mut node, stage.clone()).await.stdout), "2\n");
    stage.env = vec![("OMP_NUM_THREADS".into(), "7".into())];
    assert_eq!(text(&run(&mut node, stage).await.stdout), "7\n");
}

#[tokio::test]
async fn a_fork_bomb_and_a_memory_hog_harm_only_their_own_task() {
    let Some(mut node) = node() else { return };
    let bomb = run(&mut node, shell("bomb() { bomb | bomb & }; bomb; sleep 60")).await;
    assert_eq!(
        bomb.status,
        AttemptStatus::SandboxLimit("exceeded the limit of 512 concurrent processes".into())
    );
    let hog = run(&mut node, shell("head -c 1G /dev/zero | tail")).await;
    assert_eq!(hog.status, AttemptStatus::OutOfMemory);
    assert_eq!(
        run(&mut node, shell("true")).await.status,
        AttemptStatus::Exited(0)
    );
}

#[tokio::test]
async fn dev_shm_files_count_against_the_memory_limit() {
    let Some(mut node) = node() else { return };
    for location in [
        // 200 MiB in a closed file in `/dev/shm`, plus 100 MiB of heap.
        "head -c 200M /dev/zero > /dev/shm/x; exec perl -e 'my $own = chr(1) x (100 << 20); sleep 60'",
        // The same amounts, with the `/dev/shm` file deleted but still open.
        "exec 3> /dev/shm/x; rm /dev/shm/x; head -c 200M /dev/zero >&3; exec perl -e 'my $own = chr(1) x (100 << 20); sleep 60'",
    ] {
        assert_eq!(
            run(&mut node, shell(location)).await.status,
            AttemptStatus::OutOfMemory,
            "{location}"
        );
    }
}

/// A node whose commands get cgroups with memory accounting. Skips the test if those are
/// unavailable.
fn node_with_cgroups() -> Option<TestNode> {
    if !has_memory_cgroup() {
        skip_unsupported("this user cannot create a memory cgroup");
        return None;
    }
    node()
}

/// Perl code that fills the kernel buffers of the pipes or sockets returned by `$open` with 24 MiB
/// per process, then sleeps.
const FILL_BUFFERS_SCRIPT: &str = r#"
    for (1..4) { last unless fork }
    my ($bytes, $chunk, @kept) = (0, "x" x 4096);
    while ($bytes < 24 << 20) {
        my ($writer, $reader) = $open->();
        push @kept, $writer, $reader;
        $writer->blocking(0);
        while (my $written = syswrite $writer, $chunk) { $bytes += $written }
    }
    sleep 600;
"#;

#[tokio::test]
async fn kernel_buffers_count_against_the_memory_limit() {
    let Some(mut node) = node_with_cgroups() else {
        return;
    };
    let mut statuses = Vec::new();
    for open in [
        "IO::Socket->socketpair(AF_UNIX, SOCK_STREAM, 0)",
        r#"my $server = IO::Socket::INET->new(Listen => 1, LocalAddr => "127.0.0.1");
           (IO::Socket::INET->new("127.0.0.1:" . $server->sockport), scalar $server->accept)"#,
        "pipe my $reader, my $writer; ($writer, $reader)",
    ] {
        let mut stage = shell(&format!(
            "perl -MIO::Socket -e 'my $open = sub {{ {open} }}; {FILL_BUFFERS_SCRIPT}'"
        ));
        stage.resources.memory_bytes_max = Some(32 << 20);
        stage.run_ms_max = 15_000;
        statuses.push(run(&mut node, stage).await.status);
    }
    assert_eq!(
        statuses,
        [
            AttemptStatus::OutOfMemory,
            AttemptStatus::OutOfMemory,
            AttemptStatus::OutOfMemory
        ]
    );
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn pages_pinned_by_a_pipe_count_against_the_memory_limit() {
    let Some(mut node) = node_with_cgroups() else {
        return;
    };
    // For each MiB: `F_SETPIPE_SZ`, which fails while other tests use up the user's quota, a
    // populated `mmap`, `vmsplice` and `munmap`.
    let pins = r#"my @kept; for (1..24) {
        pipe my $reader, my $writer; push @kept, $reader, $writer;
        select undef, undef, undef, 0.1 until fcntl $writer, 1031, 1 << 20;
        my $address = syscall(9, 0, 1 << 20, 3, 0x8022, -1, 0); my $range = pack "QQ", $address, 1 << 20;
        syscall(278, fileno $writer, $range, 1, 0) == 1 << 20 or die; syscall(11, $address, 1 << 20);
    } sleep 600"#;
    let mut stage = shell(&format!("exec perl -e '{pins}'"));
    stage.resources.memory_bytes_max = Some(16 << 20);
    stage.run_ms_max = 30_000;
    assert_eq!(
        run(&mut node, stage).await.status,
        AttemptStatus::OutOfMemory
    );
}

#[tokio::test]
async fn kernel_caches_do_not_count_against_the_memory_limit() {
    let Some(mut node) = node_with_cgroups() else {
        return;
    };
    // Each failed lookup leaves a cached directory entry, 80 MB in all. The file is larger than the
    // limit, too.
    let mut stage =
        shell("perl -e 'stat qq(/out/$_) for 1..400000'; head -c 64M /dev/zero > big; cksum big");
    stage.resources.memory_bytes_max = Some(32 << 20);
    stage.limits.outputs_bytes_max = 64 << 20;
    assert_eq!(run(&mut node, stage).await.status, AttemptStatus::Exited(0));
}

#[tokio::test]
async fn deleted_open_file_counts_against_the_disk_limit() {
    let Some(mut node) = node() else { return };
    let mut stage = shell("exec 3> /tmp/x; rm /tmp/x; head -c 50M /dev/zero >&3; sleep 60");
    stage.limits.outputs_bytes_max = 1 << 20;
    let outcome = run(&mut node, stage).await;
    assert!(
        matches!(&outcome.status, AttemptStatus::OutputTooLarge(what) if what.contains("limits.outputs")),
        "{outcome:?}"
    );
}

/// Asserts that a Perl script exceeds its disk limit if it writes 50 MiB to the deleted file
/// `$file`, with other code before and after.
#[cfg(target_arch = "x86_64")]
async fn assert_deleted_file_counts(node: &mut TestNode, before: &str, after: &str) {
    let writes = r#"open my $file, "+>", "/tmp/x" or die; unlink "/tmp/x"; syswrite $file, "x" x (1 << 20) for 1..50"#;
    let mut stage = shell(&format!(
        "exec perl -e '{before}; {writes}; {after}; sleep 600'"
    ));
    (stage.limits.outputs_bytes_max, stage.run_ms_max) = (1 << 20, 20_000);
    let outcome = run(node, stage).await;
    assert!(
        matches!(&outcome.status, AttemptStatus::OutputTooLarge(what) if what.contains("limits.outputs")),
        "{outcome:?}"
    );
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn deleted_file_of_non_dumpable_process_is_counted() {
    let Some(mut node) = node() else { return };
    // Tries to become non-dumpable (`PR_SET_DUMPABLE`) and checks with `PR_GET_DUMPABLE` that this
    // had no effect. The explicit check is needed because a node that runs as root would see the
    // deleted file either way.
    assert_deleted_file_counts(
        &mut node,
        "syscall(157, 4, 0) == 0 && syscall(157, 3) == 1 or die",
        "",
    )
    .await;
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn a_deleted_file_that_is_only_mapped_counts_on_a_root_node() {
    let Some(mut node) = root_node() else { return };
    // mmap(0x100000, 4096, PROT_NONE, MAP_SHARED, file, 0): an address that `maps` pads with zeros.
    let maps = "syscall(9, 1 << 20, 4096, 0, 1, fileno $file, 0) > 0 or die; close $file";
    assert_deleted_file_counts(&mut node, "", maps).await;
}

#[tokio::test]
async fn command_with_too_many_open_files_is_killed() {
    let Some(mut node) = node() else { return };
    let opens = "my @files = map { open my $file, q(<), q(/dev/null) or die; $file } 1..900";
    let stage = shell(&format!(
        "exec perl -e '{opens}; for (1..250) {{ last unless fork }} sleep 600'"
    ));
    let status = run(
        &mut node,
        StageSpec {
            run_ms_max: 60_000,
            ..stage
        },
    )
    .await
    .status;
    assert_eq!(
        status,
        AttemptStatus::SandboxLimit("exceeded the limit of 200000 open files".into())
    );
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn a_command_cannot_make_a_root_node_read_an_endless_list_of_mappings() {
    let Some(mut node) = root_node() else { return };
    // Each newline in a path takes four bytes in `maps`, so each mapping takes 90 kB.
    let maps = r#"for (1..90) { mkdir "\n" x 255; chdir "\n" x 255 or die } open my $file, "+>", "x" or die;
        syscall(9, 0, 4096, 0, 1, fileno $file, 0) for 1..1000; sleep 600"#;
    let stage = StageSpec {
        run_ms_max: 60_000,
        ..shell(&format!("exec perl -e '{maps}'"))
    };
    let status = run(&mut node, stage).await.status;
    assert!(
        matches!(&status, AttemptStatus::SandboxLimit(reason) if reason.contains("memory mappings")),
        "{status:?}"
    );
}

#[tokio::test]
async fn command_cannot_fake_a_sandbox_failure_on_stderr() {
    let Some(mut node) = node() else { return };
    for message in [
        "sh: ./tool: Text file busy",
        "bwrap: No permissions to create new namespace",
    ] {
        let outcome = run(&mut node, shell(&format!("echo '{message}' >&2; exit 126"))).await;
        assert_eq!(
            (outcome.status.clone(), text(&outcome.stderr).trim()),
            (AttemptStatus::Exited(126), message)
        );
    }
}

#[tokio::test]
async fn a_persistent_worker_that_replaces_its_task_directory_fails_that_task() {
    let Some(mut node) = node() else { return };
    for replace in ["ln -s /usr $task", "mkfifo $task", "true"] {
        let mut stage = persistent_stage(
            &format!("while read task; do rm -r $task; {replace}; echo 0 >&3; done"),
            64,
        );
        stage.outputs = vec![OutputFileSpec::required("result")];
        let status = run(&mut node, stage).await.status;
        assert_eq!(
            status,
            AttemptStatus::InvalidOutput("the task's directory was removed or replaced".into()),
            "{replace}"
        );
    }
}

#[tokio::test]
async fn command_cannot_read_root_only_proc_files() {
    let Some(mut node) = node() else { return };
    let reads = "for file in kpageflags vmallocinfo slabinfo cpuinfo; do head -c 8 /proc/$file > /dev/null && echo $file; done";
    assert_eq!(
        text(&run(&mut node, shell(reads)).await.stdout),
        "cpuinfo\n"
    );
}

#[tokio::test]
async fn time_stdout_and_disk_limits_are_enforced() {
    let Some(mut node) = node() else { return };
    let endless = StageSpec {
        run_ms_max: 200,
        ..shell("sleep 600 & sleep 600")
    };
    assert_eq!(
        run(&mut node, endless).await.status,
        AttemptStatus::TimedOut
    );
    let mut verbose = shell("yes | head -c 1M; echo done >&2");
    verbose.limits.stdout_bytes_max = 10;
    let outcome = run(&mut node, verbose).await;
    assert_eq!(
        (text(&outcome.stdout), outcome.truncated),
        ("y\ny\ny\ny\ny\n", [true, false])
    );
    let mut greedy = shell("head -c 50M /dev/zero > big; sleep 600");
    greedy.limits.outputs_bytes_max = 1 << 20;
    let outcome = run(&mut node, greedy).await;
    assert!(
        matches!(&outcome.status, AttemptStatus::OutputTooLarge(what) if what.contains("limits.outputs")),
        "{outcome:?}"
    );
}

/// A script that holds the lock of its non-empty stdout pipe, using `splice` from an idle socket,
/// and then runs the given Perl code. It reopens stdout, so the sandbox's init process needs the
/// lock to close the original descriptor.
#[cfg(target_arch = "x86_64")]
fn locking_stdout(then: &str) -> String {
    // The pipe is enlarged (`F_SETPIPE_SZ`), so that only `splice` sleeps. The alarm cleans up
    // after a test that has missed its deadline.
    let locks = r#"
        socketpair my $silent, my $peer, 1, 1, 0; open my $out, ">", "/proc/self/fd/1" or die; close STDOUT;
        fcntl $out, 1031, 1 << 20; $SIG{TERM} = "IGNORE";
        my $locker = fork // die; alarm 90;
        unless ($locker) { syswrite $out, "x" x 900000; syscall(275, fileno $silent, 0, fileno $out, 0, 1, 0); die "splice: $!" }
        while (1) { open my $stat, "<", "/proc/$locker/stat" or die; last if <$stat> =~ /\) S / }
    "#;
    format!("exec perl -e '{locks}; {then}; sleep 600'")
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn limits_are_enforced_when_command_locks_its_stdout_pipe() {
    let Some(mut node) = node() else { return };
    let endless = StageSpec {
        run_ms_max: 1000,
        ..shell(&locking_stdout(""))
    };
    assert_eq!(
        run(&mut node, endless).await.status,
        AttemptStatus::TimedOut
    );
    for is_persistent in [false, true] {
        let mut hog = persistent_stage(&locking_stdout("vec(my $own, 64 << 20, 8) = 1"), 32);
        process_of(&mut hog).persistent = is_persistent;
        hog.run_ms_max = 600_000;
        assert_eq!(
            run(&mut node, hog).await.status,
            AttemptStatus::OutOfMemory,
            "persistent = {is_persistent}"
        );
    }
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn a_command_that_locks_its_output_pipe_can_be_cancelled() {
    let Some(node) = node() else { return };
    let marker = format!("607.{}", std::process::id());
    let stage = StageSpec {
        run_ms_max: 600_000,
        ..shell(&locking_stdout(&format!("exec qw(sleep {marker})")))
    };
    let batch = node.batch(vec![stage]);
    node.work.run(batch.clone());
    node.wait_until(|_| count_sleep_processes(&marker) == 1)
        .await;
    node.work.stop(
        batch.lease,
        &batch
            .tasks
            .iter()
            .map(|(range, _)| *range)
            .collect::<Vec<_>>(),
    );
    node.wait_until(|work| work.slots_busy() == 0).await;
    assert_eq!(count_sleep_processes(&marker), 0);
}

#[tokio::test]
async fn limits_are_enforced_when_persistent_worker_fills_its_stdin_pipe() {
    let Some(mut node) = node() else { return };
    let fills = r#"exec perl -MFcntl -e 'alarm 90; <STDIN>; sysopen my $in, "/proc/self/fd/0", O_WRONLY | O_NONBLOCK or die;
        1 while syswrite $in, "x" x 4096; open my $answer, ">&=3"; syswrite $answer, "0\n"; sleep 600'"#;
    let stage = StageSpec {
        run_ms_max: 3000,
        ..persistent_stage(fills, 64)
    };
    worker_id(&mut node, stage.clone()).await;
    assert_eq!(run(&mut node, stage).await.status, AttemptStatus::TimedOut);
}

#[tokio::test]
async fn limits_are_enforced_when_command_stops_its_process_group() {
    let Some(mut node) = node() else { return };
    let stopped = StageSpec {
        run_ms_max: 1000,
        ..shell("kill -STOP 0")
    };
    assert_eq!(
        run(&mut node, stopped).await.status,
        AttemptStatus::TimedOut
    );
}

#[tokio::test]
async fn a_cancelled_command_leaves_no_process() {
    let Some(node) = node() else { return };
    // A unique sleep duration, which identifies this test's processes.
    let marker = format!("600.{}", std::process::id());
    let batch = node.batch(vec![shell(&format!(
        "setsid sleep {marker} & sleep {marker}"
    ))]);
    node.work.run(batch.clone());
    node.wait_until(|_| count_sleep_processes(&marker) == 2)
        .await;
    node.work.stop(
        batch.lease,
        &batch
            .tasks
            .iter()
            .map(|(range, _)| *range)
            .collect::<Vec<_>>(),
    );
    node.wait_until(|_| count_sleep_processes(&marker) == 0)
        .await;
    node.wait_until(|work| work.slots_busy() == 0).await;
}

#[tokio::test]
async fn killed_slot_restarts_and_runs_its_command_again() {
    let Some(mut node) = node() else { return };
    for (marker, is_persistent) in [(610, false), (611, true)] {
        let marker = format!("{marker}.{}", std::process::id());
        // The first task runs until the test kills its `sleep`, which has left the task's process
        // group.
        let task = format!("if [ $(cat in/number) = 0 ]; then setsid sleep {marker} & wait; fi");
        let mut stage = match is_persistent {
            true => persistent_stage(
                &format!("while read -r task; do cd $task; {task}; echo 0 >&3; done"),
                64,
            ),
            false => shell(&format!("cd /; {task}")),
        };
        stage.inputs = vec![InputSpec {
            path: "number".into(),
            source: InputSource::Item,
            workdir: InputStagingMode::Absent,
        }];
        let batch = node.batch(vec![StageSpec {
            count: 3,
            elements: TaskArray::Numbers { start: 0 },
            ..stage
        }]);
        node.work.run(batch.clone());
        let mut outcomes = node.outcomes_of(batch.lease, 2).await;
        node.wait_until(|_| count_sleep_processes(&marker) == 1)
            .await;
        let interrupted = sleeper_pids(&marker)[0];

        node.kill_slots_and_await_restart().await;

        node.wait_until(|_| matches!(sleeper_pids(&marker)[..], [pid] if pid != interrupted))
            .await;
        kill_process(sleeper_pids(&marker)[0], Signal::KILL).unwrap();
        outcomes.extend(node.outcomes_of(batch.lease, 1).await);
        assert!(
            outcomes
                .iter()
                .all(|(_, outcome)| outcome.status == AttemptStatus::Exited(0)),
            "{outcomes:?}"
        );
        node.wait_until(|work| work.slots_busy() == 0).await;
        assert_eq!(count_sleep_processes(&marker), 0);
    }
}

#[tokio::test]
async fn idle_persistent_worker_survives_the_restart_of_its_slot() {
    let Some(mut node) = node() else { return };
    let before = worker_id(&mut node, persistent_stage("", 64)).await;
    node.kill_slots_and_await_restart().await;
    assert_eq!(worker_id(&mut node, persistent_stage("", 64)).await, before);
}

#[tokio::test]
async fn cancelling_while_storing_outputs_frees_the_slot() {
    let Some(node) = node() else { return };
    // Outputs are stored in declaration order, and the sparse ones take seconds to read.
    let mut stage =
        shell("echo first > first; truncate -s 4M $(seq -f %g.sparse 900); echo last > last");
    let outputs = ["first", "*.sparse", "last"];
    stage.outputs = outputs.map(OutputFileSpec::required).into();
    stage.limits.outputs_bytes_max = 1 << 40;
    let batch = node.batch(vec![stage]);
    node.work.run(batch.clone());
    node.wait_until(|_| node.blobs.contains(Hash::of(b"first\n")))
        .await;
    node.work.stop(
        batch.lease,
        &batch
            .tasks
            .iter()
            .map(|(range, _)| *range)
            .collect::<Vec<_>>(),
    );
    node.wait_until(|work| work.slots_busy() == 0).await;
    assert!(!node.blobs.has_failed());
    assert!(!node.blobs.contains(Hash::of(b"last\n")));
}

/// Perl code that prints each mechanism through which it can modify the process with the given PID.
#[cfg(target_arch = "x86_64")]
const INJECTION_SCRIPT: &str = r#"
    my $target = $ARGV[0] + 0 || fork || exec qw(sleep 600);
    print "ptrace " if syscall(101, 0x4206, $target, 0, 0) == 0;
    my $byte = "x"; my ($local, $remote) = (pack("pQ", $byte, 1), pack("QQ", 0, 1));
    print "process_vm_writev " if syscall(311, $target, $local, 1, $remote, 1, 0) >= 0 || $!{EFAULT};
    print "mem " if grep { open my $memory, "<", $_ } "/proc/$target/mem", "/proc/$target/task/$target/mem";
"#;

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn command_can_ptrace_its_children_but_not_sandbox_init() {
    let Some(mut node) = node() else { return };
    let own_child = run(&mut node, shell(&format!("perl -e '{INJECTION_SCRIPT}'"))).await;
    assert_eq!(
        text(&own_child.stdout),
        "ptrace process_vm_writev mem ",
        "{own_child:?}"
    );
    // Also try PID 2^32 + 1, which the kernel treats as PID 1 because it ignores the upper 32 bits
    // of the argument.
    let first = run(
        &mut node,
        shell(&format!(
            "for id in 1 4294967297; do perl -e '{INJECTION_SCRIPT}' $id; done"
        )),
    )
    .await;
    assert_eq!(
        (first.status.clone(), text(&first.stdout)),
        (AttemptStatus::Exited(0), ""),
        "{first:?}"
    );
}

#[tokio::test]
async fn background_processes_are_killed_when_the_command_exits() {
    let Some(mut node) = node() else { return };
    let marker = format!("601.{}", std::process::id());
    let script = format!(
        "setsid sleep {marker} >/dev/null 2>&1 & until grep -qs ^sleep /proc/[0-9]*/comm; do :; done"
    );
    let outcome = run(&mut node, shell(&script)).await;
    assert_eq!(
        (outcome.status.clone(), count_sleep_processes(&marker)),
        (AttemptStatus::Exited(0), 0),
        "{outcome:?}"
    );
}

#[tokio::test]
async fn command_cannot_create_user_namespaces() {
    let Some(mut node) = node() else { return };
    let help = Command::new("bwrap").arg("--help").output().unwrap().stdout;
    let can_disable_userns = String::from_utf8_lossy(&help).contains("--disable-userns");
    let outcome = run(&mut node, shell("unshare --user --map-root-user true")).await;
    assert_eq!(
        outcome.status != AttemptStatus::Exited(0),
        can_disable_userns,
        "{outcome:?}"
    );
}

#[tokio::test]
async fn cancelling_during_startup_frees_the_slot() {
    let Some(node) = node() else { return };
    for wait in 0..60 {
        let batch = node.batch(vec![StageSpec {
            count: 4,
            elements: TaskArray::Numbers { start: 0 },
            ..shell("true")
        }]);
        node.work.run(batch.clone());
        tokio::time::sleep(Duration::from_micros(wait * 250)).await;
        node.work.stop(
            batch.lease,
            &batch
                .tasks
                .iter()
                .map(|(range, _)| *range)
                .collect::<Vec<_>>(),
        );
        node.wait_until(|work| work.slots_busy() == 0).await;
    }
}

/// Counts the `sleep` processes with this duration argument.
fn count_sleep_processes(time: &str) -> usize {
    sleeper_pids(time).len()
}

fn sleeper_pids(time: &str) -> Vec<Pid> {
    let expected = format!("sleep\0{time}");
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    processes
        .filter(|it| {
            std::fs::read(it.path().join("cmdline"))
                .is_ok_and(|line| line.starts_with(expected.as_bytes()))
        })
        .filter_map(|it| Pid::from_raw(it.file_name().to_str()?.parse().ok()?))
        .collect()
}

#[tokio::test]
async fn command_scratch_directory_is_removed() {
    let Some(mut node) = node() else { return };
    run(
        &mut node,
        shell("mkdir -p /tmp/a/b a && touch /tmp/a/b/c a/b && chmod 0 /tmp/a/b /tmp/a a"),
    )
    .await;
    node.wait_until(|work| work.slots_busy() == 0).await;
    let left = std::fs::read_dir(node.dir.path().join("scratch"))
        .unwrap()
        .flatten();
    let left: Vec<_> = left
        .filter(|it| it.file_name().to_string_lossy().starts_with("command-"))
        .collect();
    assert!(left.is_empty(), "{left:?}");
}

#[tokio::test]
async fn command_is_rejected_when_commands_are_disabled() {
    let mut node = TestNode::with_commands(OfferedCommands::default());
    let outcome = run(&mut node, shell("true")).await;
    let reason = "native commands are disabled on this node (swarm start --allow-commands)";
    assert_eq!(outcome.status, AttemptStatus::Rejected(reason.into()));
}

/// A stage without a memory limit whose script briefly allocates this many MiB.
fn stage_allocating(mib: u32) -> StageSpec {
    let mut stage = shell(&format!(
        "exec perl -e 'vec(my $own, {mib} << 20, 8) = 1; select(undef, undef, undef, 0.5)'"
    ));
    stage.resources.memory_bytes_max = None;
    stage
}

#[tokio::test]
async fn command_without_memory_limit_can_use_all_node_memory() {
    let Some(mut node) = node() else { return };
    let outcome = run(&mut node, stage_allocating(700)).await;
    let usage = outcome.usage.unwrap();
    assert_eq!(outcome.status, AttemptStatus::Exited(0));
    assert!(
        usage.memory_bytes >= 700 << 20 && usage.run_ms >= 500 && usage.cpu_ms > 0,
        "{usage:?}"
    );
    let status = run(&mut node, stage_allocating(1500)).await.status;
    assert!(
        matches!(&status, AttemptStatus::Rejected(reason) if reason.contains("1.0GiB")),
        "{status:?}"
    );
}

#[tokio::test]
async fn commands_competing_for_memory_are_rerun_sequentially() {
    let Some(mut node) = node() else { return };
    let stage = StageSpec {
        count: 2,
        elements: TaskArray::Numbers { start: 0 },
        ..stage_allocating(700)
    };
    let statuses: Vec<_> = node
        .run(stage)
        .await
        .into_iter()
        .map(|(range, it)| (range.count, it.status))
        .collect();
    assert_eq!(
        statuses,
        [(1, AttemptStatus::Exited(0)), (1, AttemptStatus::Exited(0))]
    );
    assert!(node.raised_reservation >= Some(700 << 20));
}

/// With two slots and one GPU, one slot waits while the other holds the GPU.
#[tokio::test]
async fn two_tasks_never_share_a_gpu() {
    if node().is_none() {
        return;
    }
    let resources = GenericResources::discover(&BTreeMap::from([("gpu".to_owned(), 1)]));
    let offered = OfferedCommands::discover(AllowCommandsFlag::Any, false);
    let mut node = TestNode::with_resources(offered, resources);
    let mut stage = shell("date +%s%N; sleep 0.1; date +%s%N; echo $CUDA_VISIBLE_DEVICES");
    process_of(&mut stage).generic_resources =
        BTreeMap::from([("gpu".to_owned(), ResourceQuantity::units(1))]);
    let outcomes = node
        .run(StageSpec {
            count: 4,
            elements: TaskArray::Numbers { start: 0 },
            ..stage
        })
        .await;
    let times = |outcome: &Outcome| {
        let lines: Vec<u128> = text(&outcome.stdout)
            .lines()
            .map(|line| line.parse().unwrap())
            .collect();
        let [began, ended, gpu] = lines[..] else {
            panic!("{outcome:?}")
        };
        assert_eq!(gpu, 0);
        (began, ended)
    };
    let mut times: Vec<_> = outcomes.iter().map(|(_, outcome)| times(outcome)).collect();
    times.sort_unstable();
    assert_eq!(times.len(), 4);
    assert!(
        times.windows(2).all(|pair| pair[0].1 <= pair[1].0),
        "{times:?}"
    );
}

#[tokio::test]
async fn environment_variables_do_not_appear_in_the_process_list() {
    let Some(mut node) = node() else { return };
    let env = vec![("PASSWORD".to_owned(), "correct horse".to_owned())];
    let stage = StageSpec {
        env,
        ..shell("sleep 1.0625; echo $PASSWORD")
    };
    let process_list = tokio::task::spawn_blocking(|| {
        let commands = || {
            let processes = std::fs::read_dir("/proc").unwrap().flatten();
            processes
                .filter_map(|it| std::fs::read_to_string(it.path().join("cmdline")).ok())
                .collect::<String>()
        };
        std::iter::repeat_with(commands)
            .find(|all| all.contains("sleep\x001.0625"))
            .unwrap()
    });
    let (_, outcome) = node.run(stage).await.remove(0);
    assert_eq!(text(&outcome.stdout), "correct horse\n");
    assert!(!process_list.await.unwrap().contains("correct horse"));
}

/// A persistent worker that, depending on the task number, exits, hangs, reports failure or reports
/// success.
const PERSISTENT_WORKER_SCRIPT: &str = r#"began=$(cat /proc/sys/kernel/random/uuid)
while read -r task; do
  cd "$task" && number=$(cat in/number) && echo "$began" && echo "$number" > number.txt
  case $number in 2) exit 9 ;; 4) sleep 60 ;; 5) echo 7 >&3 ;; *) echo 0 >&3 ;; esac
done"#;

#[tokio::test]
async fn persistent_worker_exit_fails_only_the_current_task() {
    let Some(mut node) = node() else { return };
    let mut stage = StageSpec {
        count: 12,
        elements: TaskArray::Numbers { start: 0 },
        run_ms_max: 2000,
        ..shell(PERSISTENT_WORKER_SCRIPT)
    };
    process_of(&mut stage).persistent = true;
    stage.inputs = vec![InputSpec {
        path: "number".into(),
        source: InputSource::Item,
        workdir: InputStagingMode::Absent,
    }];
    stage.outputs = vec![OutputFileSpec {
        required: false,
        ..OutputFileSpec::required("*")
    }];
    let mut statuses = Vec::new();
    let mut instance_ids = BTreeSet::new();
    for (range, outcome) in node.run(stage).await {
        instance_ids.insert(text(&outcome.stdout).to_owned());
        // Outputs are stored even for a task that the worker reports as failed.
        let left = outcome
            .outputs
            .iter()
            .map(|file| std::fs::read_to_string(node.blobs.path(file.hash)).unwrap());
        let written = if outcome.status == AttemptStatus::TimedOut {
            vec![]
        } else {
            vec![format!("{}\n", range.first)]
        };
        assert_eq!(left.collect::<Vec<_>>(), written);
        if !outcome.status.is_success() {
            statuses.push((range.first, outcome.status));
        }
    }
    statuses.sort_by_key(|(task, _)| *task);
    assert_eq!(
        statuses,
        [
            (2, AttemptStatus::Exited(9)),
            (4, AttemptStatus::TimedOut),
            (5, AttemptStatus::Exited(7))
        ]
    );
    assert!(
        instance_ids.len() <= crate::runner::tests::SLOTS + 2,
        "the worker was started {} times",
        instance_ids.len()
    );
}

#[tokio::test]
async fn persistent_worker_is_reused_by_later_job_with_same_configuration() {
    let Some(mut node) = node() else { return };
    let program = "began=$(cat /proc/sys/kernel/random/uuid); while read -r task; do echo $began; echo 0 >&3; done";
    let mut stage = shell(program);
    process_of(&mut stage).persistent = true;
    stage.outputs = vec![OutputFileSpec {
        required: false,
        ..OutputFileSpec::required("*")
    }];
    let mut instance_ids = Vec::new();
    for env in [vec![], vec![], vec![("MODEL".into(), "large".into())]] {
        let (_, outcome) = node
            .run(StageSpec {
                env,
                ..stage.clone()
            })
            .await
            .remove(0);
        instance_ids.push(text(&outcome.stdout).to_owned());
    }
    assert_eq!(instance_ids[0], instance_ids[1]);
    assert_ne!(instance_ids[0], instance_ids[2]);
}

#[tokio::test]
async fn persistent_worker_cannot_redirect_node_writes_with_symlinks() {
    let Some(mut node) = node() else { return };
    let elsewhere = node.dir.path().join("elsewhere");
    std::fs::create_dir(&elsewhere).unwrap();
    let swap = format!(
        r#"[ -L "$it" ] || {{ mv "$it" "$it.x" && ln -s {} "$it"; }} 2>/dev/null"#,
        elsewhere.display()
    );
    let program = format!(
        r#"(while :; do for it in /out/*; do {swap}; done; done) & while read -r task; do echo 0 >&3; done"#
    );
    let mut stage = StageSpec {
        count: 40,
        elements: TaskArray::Numbers { start: 0 },
        ..shell(&program)
    };
    process_of(&mut stage).persistent = true;
    let dirs = (0..200).map(|number| format!("{number}/x"));
    stage.outputs = dirs
        .map(|path| OutputFileSpec {
            required: false,
            ..OutputFileSpec::required(&path)
        })
        .collect();
    node.run(stage).await;
    assert_eq!(std::fs::read_dir(elsewhere).unwrap().count(), 0);
}

/// A stage with a persistent worker that runs `script` once, and then prints its unique instance id
/// for each task.
fn persistent_stage(script: &str, memory_mib: u64) -> StageSpec {
    let answers =
        "id=$(cat /proc/sys/kernel/random/uuid); while read -r task; do echo $id; echo 0 >&3; done";
    let mut stage = shell(&format!("{script}\n{answers}"));
    process_of(&mut stage).persistent = true;
    stage.outputs = vec![OutputFileSpec {
        required: false,
        ..OutputFileSpec::required("*")
    }];
    stage.resources.memory_bytes_max = Some(memory_mib << 20);
    stage
}

/// A persistent worker stage with a background `sleep` that [`count_sleep_processes`] finds by
/// `marker`.
fn persistent_sleeper(marker: &str, memory_mib: u64) -> StageSpec {
    persistent_stage(
        &format!("sleep {marker} & until grep -qs ^sleep /proc/$!/comm; do :; done"),
        memory_mib,
    )
}

/// Runs a task of a persistent worker, waits until its slot is free, and returns the worker's id.
async fn worker_id(node: &mut TestNode, stage: StageSpec) -> String {
    let outcome = run(node, stage).await;
    assert_eq!(outcome.status, AttemptStatus::Exited(0), "{outcome:?}");
    node.wait_until(|work| work.slots_busy() == 0).await;
    text(&outcome.stdout).to_owned()
}

#[tokio::test]
async fn persistent_worker_is_suspended_between_tasks() {
    let Some(mut node) = node() else { return };
    let has_freezer = node_with_cgroups().is_some() && unified_hierarchy().is_some();
    let marker = format!("602.{}", std::process::id());
    for _ in 0..2 {
        worker_id(&mut node, persistent_sleeper(&marker, 256)).await;
        let read = |file: PathBuf| std::fs::read_to_string(file).unwrap_or_default();
        let mut processes = std::fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .map(|it| it.path());
        let sleeper = processes
            .find(|it| read(it.join("cmdline")) == format!("sleep\0{marker}\0"))
            .unwrap();
        if has_freezer {
            let groups = read(sleeper.join("cgroup"));
            let group = groups
                .lines()
                .find_map(|line| line.strip_prefix("0::/"))
                .unwrap();
            assert!(
                read(
                    unified_hierarchy()
                        .unwrap()
                        .join(group)
                        .join("cgroup.events")
                )
                .contains("frozen 1")
            );
        } else {
            node.wait_until(|_| read(sleeper.join("stat")).contains(") T "))
                .await;
        }
    }
}

#[tokio::test]
async fn persistent_worker_may_exit_after_responding() {
    let Some(mut node) = node() else { return };
    let one_task = persistent_stage("read -r task; echo 0 >&3; sleep 0.05; exit", 64);
    let outcomes = node
        .run(StageSpec {
            count: 6,
            elements: TaskArray::Numbers { start: 0 },
            ..one_task
        })
        .await;
    assert!(
        outcomes
            .iter()
            .all(|(_, outcome)| outcome.status == AttemptStatus::Exited(0)),
        "{outcomes:?}"
    );
}

/// The mount point of the cgroup v2 hierarchy.
fn unified_hierarchy() -> Option<PathBuf> {
    let mounts = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(PathBuf::from);
    mounts
        .into_iter()
        .find(|mount| mount.join("cgroup.controllers").exists())
}

#[tokio::test]
async fn memory_leaked_across_short_tasks_counts_against_the_limit() {
    let Some(mut node) = node() else { return };
    let gathers = r#"exec perl -e 'open my $answer, ">&=3"; my @kept;
        while (<STDIN>) { vec($kept[@kept], 1 << 20, 8) = 1; syswrite $answer, "0\n" }'"#;
    let stage = StageSpec {
        count: 100,
        elements: TaskArray::Numbers { start: 0 },
        ..persistent_stage(gathers, 16)
    };
    let outcomes = node.run(stage).await;
    let out_of_memory = outcomes
        .iter()
        .filter(|(_, outcome)| outcome.status == AttemptStatus::OutOfMemory)
        .count();
    assert!(
        out_of_memory >= 4,
        "100 MiB do not fit into fewer than six workers of 16 MiB: {out_of_memory}"
    );
}

#[tokio::test]
async fn an_idle_worker_is_evicted_only_when_another_task_needs_its_memory() {
    let Some(mut node) = node() else { return };
    let marker = format!("603.{}", std::process::id());
    let with_limit = |mib: u64| StageSpec {
        resources: TaskResourceRequirements::with_memory(mib << 20),
        ..stage_allocating(1)
    };
    // The node has 1 GiB of memory, so the idle 400 MiB worker survives a 600 MiB task but is
    // evicted for a 700 MiB one.
    for (other, survivors) in [
        (with_limit(600), 1),
        (with_limit(700), 0),
        (persistent_stage("", 700), 0),
    ] {
        worker_id(&mut node, persistent_sleeper(&marker, 400)).await;
        assert_eq!(run(&mut node, other).await.status, AttemptStatus::Exited(0));
        assert_eq!(count_sleep_processes(&marker), survivors);
    }
}

#[tokio::test]
async fn growing_reservation_evicts_only_as_many_workers_as_needed() {
    let Some(mut node) = node() else { return };
    let [older, newer] = [605, 606].map(|seconds| format!("{seconds}.{}", std::process::id()));
    worker_id(&mut node, persistent_sleeper(&older, 400)).await;
    worker_id(&mut node, persistent_sleeper(&newer, 32)).await;
    // The task starts with 512 MiB of the node's 1 GiB reserved. A rerun would reserve all of it.
    assert_eq!(
        run(&mut node, stage_allocating(700)).await.status,
        AttemptStatus::Exited(0)
    );
    assert_eq!(
        [count_sleep_processes(&older), count_sleep_processes(&newer)],
        [0, 1]
    );
}

/// A node with one GPU, and a function that makes a stage need it.
fn node_with_gpu() -> Option<(TestNode, impl Fn(StageSpec) -> StageSpec)> {
    node()?;
    let one_gpu = BTreeMap::from([("gpu".to_owned(), 1)]);
    let offered = OfferedCommands::discover(AllowCommandsFlag::Any, false);
    let node = TestNode::with_resources(offered, GenericResources::discover(&one_gpu));
    Some((node, move |mut stage: StageSpec| {
        let resources = &mut process_of(&mut stage).generic_resources;
        resources.insert("gpu".to_owned(), ResourceQuantity::units(1));
        stage
    }))
}

#[tokio::test]
async fn an_idle_worker_keeps_its_gpu_until_another_task_needs_it() {
    let Some((mut node, on_gpu)) = node_with_gpu() else {
        return;
    };
    let marker = format!("604.{}", std::process::id());
    let first = worker_id(&mut node, on_gpu(persistent_sleeper(&marker, 64))).await;
    run(&mut node, shell("true")).await;
    assert_eq!(
        worker_id(&mut node, on_gpu(persistent_sleeper(&marker, 64))).await,
        first
    );
    assert_eq!(
        run(&mut node, on_gpu(shell("true"))).await.status,
        AttemptStatus::Exited(0)
    );
    assert_eq!(count_sleep_processes(&marker), 0);
}

#[tokio::test]
async fn leases_that_wait_for_one_gpu_reuse_or_evict_its_worker() {
    let Some((mut node, on_gpu)) = node_with_gpu() else {
        return;
    };
    let many = |script| StageSpec {
        count: 20,
        elements: TaskArray::Numbers { start: 0 },
        ..on_gpu(persistent_stage(script, 64))
    };
    for (scripts, workers) in [(["", ""], 1), ([": a", ": b"], 2)] {
        let outcomes = node.run_together(scripts.map(many)).await;
        let ids: BTreeSet<_> = outcomes
            .iter()
            .map(|outcome| text(&outcome.stdout))
            .collect();
        assert_eq!(ids.len(), workers, "{ids:?}");
    }
}

#[test]
fn directory_exposing_node_data_is_not_shared() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    std::fs::create_dir_all(data.join("blobs")).unwrap();
    std::fs::create_dir(dir.path().join("films")).unwrap();
    symlink(dir.path(), dir.path().join("films/up")).unwrap();
    let mut offered = OfferedCommands::default();
    let home = std::env::home_dir().unwrap();
    for directory in [
        dir.path().to_owned(),
        data.join("blobs"),
        data.clone(),
        dir.path().join("films/up"),
        home,
    ] {
        share_directories(
            &mut offered,
            &[directory.to_str().unwrap().parse().unwrap()],
            &data,
        );
        assert_eq!(offered.shared_dirs.len(), 0, "{}", directory.display());
    }
    let films = dir.path().join("films");
    std::fs::create_dir(films.join("new")).unwrap();
    symlink(films.join("new"), dir.path().join("link")).unwrap();
    let inner = [
        format!("{}:rw", films.display()),
        format!("{}/new", films.display()),
        format!("{}/link", dir.path().display()),
    ];
    share_directories(
        &mut offered,
        &inner.map(|directory| directory.parse().unwrap()),
        &data,
    );
    assert_eq!(
        offered.shared_dirs.len(),
        1,
        "a command could replace the inner directory with a symlink"
    );
}

#[tokio::test]
async fn symlinks_in_shared_directory_do_not_expose_host_files() {
    if node().is_none() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let [shared, secret] = ["nas", "secret"].map(|name| dir.path().join(name));
    std::fs::create_dir(&shared).unwrap();
    std::fs::write(&secret, "secret").unwrap();
    std::fs::write(shared.join("film"), "film").unwrap();
    symlink(&secret, shared.join("link")).unwrap();
    let path = shared.to_str().unwrap();
    for (allowed, can_write) in [(path.to_owned(), false), (format!("{path}:rw"), true)] {
        let mut offered = OfferedCommands::discover(AllowCommandsFlag::Any, false);
        share_directories(
            &mut offered,
            &[allowed.parse().unwrap()],
            "/nowhere".as_ref(),
        );
        let mut node = TestNode::with_commands(offered);
        let mut stage = shell(&format!(
            "cat {path}/*; touch {path}/new && echo written; ls {path}/..; echo x > {path}/link"
        ));
        process_of(&mut stage).shared_directories = vec![path.to_owned()];
        assert_eq!(
            text(&run(&mut node, stage).await.stdout),
            if can_write {
                "filmwritten\nnas\n"
            } else {
                "filmnas\n"
            }
        );
        assert_eq!(shared.join("new").exists(), can_write);
        assert_eq!(std::fs::read_to_string(&secret).unwrap(), "secret");
        let mut stage = shell("true");
        process_of(&mut stage).shared_directories = vec!["/etc".to_owned()];
        assert!(matches!(
            run(&mut node, stage).await.status,
            AttemptStatus::Rejected(_)
        ));
    }
}

#[tokio::test]
async fn a_shared_directory_that_is_replaced_by_a_link_is_not_mounted() {
    if node().is_none() {
        return;
    }
    for replaced in ["nas/genomes", "nas"] {
        let dir = tempfile::tempdir().unwrap();
        let shared = dir.path().join("nas/genomes");
        let private = dir.path().join("private");
        std::fs::create_dir_all(&shared).unwrap();
        std::fs::create_dir_all(private.join("genomes")).unwrap();
        let path = shared.to_str().unwrap();
        let mut offered = OfferedCommands::discover(AllowCommandsFlag::Any, false);
        share_directories(&mut offered, &[path.parse().unwrap()], &private);
        let mut node = TestNode::with_commands(offered);
        // A leaked descriptor for the directory would allow escaping the sandbox.
        let mut stage = shell("! ls -l /proc/self/fd/ /proc/1/fd/ | grep genomes");
        process_of(&mut stage).shared_directories = vec![path.to_owned()];
        assert_eq!(
            run(&mut node, stage.clone()).await.status,
            AttemptStatus::Exited(0)
        );

        std::fs::rename(dir.path().join(replaced), dir.path().join("old")).unwrap();
        symlink(&private, dir.path().join(replaced)).unwrap();
        let status = run(&mut node, stage).await.status;
        assert!(
            matches!(&status, AttemptStatus::Rejected(reason) if reason.contains("symbolic link")),
            "{replaced}: {status:?}"
        );
    }
}

#[test]
fn a_directory_is_not_shared_through_a_link_that_commands_can_change() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    std::fs::create_dir(path("nas")).unwrap();
    std::fs::create_dir_all(path("disk/large")).unwrap();
    symlink(path("disk"), path("nas/models")).unwrap();
    symlink("nas/models", path("indirect")).unwrap();
    symlink("disk", path("direct")).unwrap();
    for (name, is_shared) in [
        ("nas/models", false),
        ("nas/models/large", false),
        ("indirect", false),
        ("direct", true),
    ] {
        let dirs = [
            format!("{}:rw", path("nas").display()),
            path(name).display().to_string(),
        ];
        let mut offered = OfferedCommands::default();
        share_directories(
            &mut offered,
            &dirs.map(|directory| directory.parse().unwrap()),
            "/nowhere".as_ref(),
        );
        assert_eq!(
            offered.shared_dirs.len(),
            1 + usize::from(is_shared),
            "{name}"
        );
    }
}

/// Perl code that tries every system call that takes a mode, each on a separate file.
#[cfg(target_arch = "x86_64")]
const SET_ID_CALLS: &str = r#"
    my ($cwd, $create, $regular, $mode) = (-100, 0101, 0100000, 06755);
    my @name = map "file$_", 0..9;
    open(my $file, ">", $name[0]); open(my $other, ">", $name[1]); open(my $third, ">", $name[2]);
    syscall(91, fileno $file, $mode);               # fchmod
    syscall(90, $name[1], $mode);                   # chmod
    syscall(452, $cwd, $name[2], $mode, 0);         # fchmodat2
    syscall(2, $name[3], $create, $mode);           # open
    syscall(257, $cwd, $name[4], $create, $mode);   # openat
    syscall(85, $name[5], $mode);                   # creat
    syscall(133, $name[6], $regular | $mode, 0);    # mknod
    syscall(259, $cwd, $name[7], $regular | $mode, 0); # mknodat
    my $how = pack "QQQ", $create, $mode, 0;
    syscall(437, $cwd, $name[8], $how, 24);         # openat2
    my $here = "."; my $unnamed = syscall(257, $cwd, $here, 020200001, $mode); # O_TMPFILE, then linkat
    my $link = "/proc/self/fd/$unnamed"; syscall(265, $cwd, $link, $cwd, $name[9], 0x400);
"#;

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn command_cannot_create_setuid_or_setgid_files_in_shared_directory() {
    if node().is_none() {
        return;
    }
    let shared = tempfile::tempdir().unwrap();
    let path = shared.path().to_str().unwrap();
    let mut offered = OfferedCommands::discover(AllowCommandsFlag::Any, false);
    share_directories(
        &mut offered,
        &[format!("{path}:rw").parse().unwrap()],
        "/nowhere".as_ref(),
    );
    let mut node = TestNode::with_commands(offered);
    let with_tools = "touch user group plain; chmod u+s user; chmod g+s group; install -m 4755 /bin/true /tmp/x; mv /tmp/x .";
    let mut stage = shell(&format!(
        "cd {path}; {with_tools}; perl -e '{SET_ID_CALLS}' && chmod 750 plain"
    ));
    process_of(&mut stage).shared_directories = vec![path.to_owned()];
    let outcome = run(&mut node, stage).await;
    assert_eq!(outcome.status, AttemptStatus::Exited(0), "{outcome:?}");
    let mode = |path: &PathBuf| path.metadata().unwrap().permissions().mode() & 0o7777;
    let files = std::fs::read_dir(path)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let set_id: Vec<_> = files.filter(|file| mode(file) & 0o6000 != 0).collect();
    assert!(set_id.is_empty(), "{set_id:?}");
    assert_eq!(mode(&shared.path().join("plain")), 0o750);
}

#[tokio::test]
async fn read_only_share_does_not_permit_setuid_files_in_a_writable_one() {
    if node().is_none() {
        return;
    }
    let shares = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [read_only, writable] = shares.each_ref().map(|it| it.path().to_str().unwrap());
    let allowed = [read_only.to_owned(), format!("{writable}:rw")].map(|it| it.parse().unwrap());
    let mut offered = OfferedCommands::discover(AllowCommandsFlag::Any, false);
    share_directories(&mut offered, &allowed, "/nowhere".as_ref());
    let mut node = TestNode::with_commands(offered);
    let mut stage = shell(&format!("cd {writable}; touch tool; chmod u+s tool"));
    process_of(&mut stage).shared_directories = vec![read_only.to_owned(), writable.to_owned()];

    run(&mut node, stage).await;
    let metadata = shares[1].path().join("tool").metadata().unwrap();
    assert_eq!(metadata.permissions().mode() & 0o6000, 0);
}

#[tokio::test]
async fn task_that_spawns_too_many_tasks_fails() {
    let Some(mut node) = node() else { return };
    let too_large = |limit: &str| AttemptStatus::OutputTooLarge(limit.to_owned());
    for (lines, status) in [
        ("yes a | head -n 100000", AttemptStatus::Exited(0)),
        (
            "yes a | head -c 3000000",
            too_large("`tasks.jsonl` exceeds the limit of 100000 lines per task"),
        ),
        (
            "yes $(seq -s, 200) | head -c 17M",
            too_large("`tasks.jsonl` exceeds the limit of 16MiB per task"),
        ),
        (
            "echo [$(seq -s, 20000)]",
            too_large("an array or object in `tasks.jsonl` is over 65536 bytes"),
        ),
        ("seq -s, 20000", AttemptStatus::Exited(0)),
    ] {
        let mut stage = shell(&format!("{lines} > tasks.jsonl"));
        stage.options.dynamic = true;
        stage.outputs = vec![OutputFileSpec::required("tasks.jsonl")];
        stage.limits.outputs_bytes_max = 64 << 20;
        assert_eq!(run(&mut node, stage).await.status, status, "{lines}");
    }
}
