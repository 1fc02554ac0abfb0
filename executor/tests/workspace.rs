//! Runs command lines in a real workspace sandbox, and checks their change archives. Each test is
//! skipped if the sandbox is unavailable.
#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "test helpers fail by panicking")]

use std::fs;
use std::io::Read;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use swarm_executor::{
    AllowCommandsFlag, Backend as _, BatchProgressListener, CaptureFileRegion, OfferedCommands,
    PersistentWorker, ProcessBackend, ProcessBackendOptions, ProcessReuseMode, SandboxHostMount,
    SandboxedProgram, ScratchDir, TaskBatchExecutionError, TaskInvocation, TaskResult, TaskStdin,
    WorkspaceDefinition, WorkspaceError, WorkspaceProgram, probe_sandbox,
};
use swarm_layers::{DiskQuota, LayerCache, LayerCacheOptions};
use swarm_protocol::workspace::{
    AccessKinds, AccessLog, CommandPart, DirectoryListing, EntryKind, FileChangeKind, FileContent,
    FileTime, HaltCondition, SharedPathCheck, SystemFile, WorkspaceCommand, WorkspaceEntry,
    WorkspaceManifest, WorkspacePath, WorkspaceReport, WorkspaceTask, WorkspaceUser,
    WorkspaceViolation,
};
use swarm_protocol::{
    AttemptLimits, AttemptStatus, BlobRef, EnvironmentManifest, EnvironmentRoot, FreezerState, Hash,
};
use tempfile::TempDir;

const WORK: &str = "/home/anna/work";
/// Longer than the interval at which a supervisor looks at the state.
const PAUSE_INTERVAL: Duration = Duration::from_millis(110);
const PLACEHOLDER_BYTES: u64 = 3 << 30;
const SUBMITTED_AT: FileTime = FileTime {
    seconds: 1_500_000_000,
    nanoseconds: 0,
};

#[test]
fn command_has_the_submitters_directory_identity_and_variables() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    slot.manifest.umask = 0o027;
    slot.set_variable("HOME", "/home/anna");
    slot.set_variable("BASH_FUNC_read%%", "() { echo mine; }");
    let ran = slot.run("pwd; id -un; id -g; umask; echo ~; read; stat -c '%a %s %Y' a.txt big.bin");
    assert_eq!(
        ran.stdout,
        "/home/anna/work\nanna\n50\n0027\n/home/anna\nmine\n\
         640 6 1500000000\n640 3221225472 1500000000\n"
    );
    assert_eq!(ran.status, AttemptStatus::Exited(0));
    assert!(ran.changes.is_empty(), "{:?}", ran.changes);
}

#[test]
fn log_has_each_kind_of_access_under_its_real_path() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    slot.manifest.is_reusable = true;
    let ran = slot.run(
        "ln -s sub link; cd link; cat b.txt; [ -e ../a.txt ]; echo *; [ -r missing/x ]; cd -P ..; \
         echo 1 >> log; flock 3 3>> locked; echo 2 > new; cat new; mv new moved; \
         printf '#!/home/anna/tool -x' > script; chmod +x script; ./script; echo > /home/anna/out/f",
    );
    let log = ran.report.accesses.unwrap();
    let created_by_append = AccessKinds::APPENDED | AccessKinds::CREATED;
    for (name, kinds) in [
        ("sub/b.txt", AccessKinds::READ),
        ("a.txt", AccessKinds::INSPECTED),
        ("sub/missing/x", AccessKinds::LOOKED_UP),
        ("log", created_by_append),
        (
            "locked",
            created_by_append | AccessKinds::LOCKED | AccessKinds::MUTEX,
        ),
        ("new", AccessKinds::WRITTEN),
    ] {
        assert_eq!(log.kinds(&path(name)), kinds, "{name}");
    }
    assert!(log.kinds(&path("sub")).contains(AccessKinds::LISTED));
    let outside = |text| log.kinds(&WorkspacePath::new(text).unwrap());
    assert!(outside("/home/anna/tool").contains(AccessKinds::LOOKED_UP));
    assert_eq!(outside("/home/anna/out"), AccessKinds::LOOKED_UP);
}

#[test]
fn log_has_only_what_the_submitter_checks() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    let ran = slot.run("echo *; cat a.txt missing partial/x; echo > /tmp/own; cat /tmp/own; true");
    let log = ran.report.accesses.unwrap();
    // The C library also looks for the socket of nscd.
    let own_paths = |log: AccessLog| {
        let paths = log.paths.into_keys();
        Vec::from_iter(paths.filter(|it| !it.as_bytes().starts_with(b"/var/run/")))
    };
    assert_eq!(own_paths(log), ["a.txt", "missing", "partial/x"].map(path));
    assert_eq!(own_paths(slot.run("true").report.accesses.unwrap()), []);
}

#[test]
fn storm_of_signals_and_pauses_makes_no_difference_under_the_tracer() {
    const STORM: &str = r#"
        # The traps of bash nest until its stack overflows, with or without a tracer. Each signal
        # stops a traced process for a moment, so an unbroken stream of them would starve it.
        dash -c '
            trap : USR1 ALRM
            (while kill -USR1 $$ && kill -STOP $$ && kill -ALRM $$ && kill -CONT $$ && kill -WINCH $$; do /bin/true; done) 2>/dev/null &
            i=0; while [ $((i += 1)) -le 10000 ]; do [ -e a.txt ] && [ ! -e none ] && true < a.txt || echo wrong; done
            i=0; while [ $((i += 1)) -le 30 ]; do (exit $i); echo -n "$? "; done'
        for signal in TERM KILL SEGV TRAP; do sh -c "kill -$signal \$\$"; echo -n "$? "; done 2>/dev/null"#;
    const STOP_AND_CONTINUE: &str = r#"
        sh -c 'kill -STOP $$; echo resumed' &
        until grep -q '^State:.[tT]' /proc/$!/status && grep -q STOP /proc/$!/cmdline; do :; done
        while kill -CONT $! 2>/dev/null; do /bin/true; done"#;

    let outcomes = [true, false].map(|is_traced| {
        let mut slot = TestSlot::new()?;
        slot.shell = slot.shell.clone().with_tracing(is_traced);
        // Not paused: the end of a pause sends SIGCONT, possibly before the script has seen the stop.
        let stopped = slot.run(STOP_AND_CONTINUE);
        assert_eq!(stopped.status, AttemptStatus::Exited(0));
        assert_eq!(stopped.stdout, "resumed\n");
        slot.is_paused_often = true;
        let storm = slot.run(STORM);
        assert_eq!(storm.report.accesses.is_some(), is_traced);
        slot.run_max = Duration::from_secs(3);
        let timeout = slot.run("trap 'echo saved > f; exit' TERM; while :; do [ -e a.txt ]; done");
        Some((storm.status, storm.stdout, timeout.status, timeout.changes))
    });
    let [Some(traced), Some(untraced)] = outcomes else {
        return;
    };
    assert_eq!(traced, untraced);
    assert!(traced.1.ends_with("30 143 137 139 133 "), "{traced:?}");
    assert!(traced.1.starts_with("1 2 3 "), "{traced:?}");
    assert_eq!(
        (traced.2, traced.3),
        (AttemptStatus::TimedOut, vec!["f: write saved\n".to_owned()])
    );
}

#[test]
fn root_in_a_workspace_has_no_capabilities() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    slot.manifest.user.uid = 0;
    let ran = slot.run("id -u; grep -E 'Cap(Prm|Eff)' /proc/self/status | cut -f2");
    assert_eq!(ran.stdout, "0\n0000000000000000\n0000000000000000\n");
}

#[test]
fn every_kind_of_change_is_reported_and_then_undone() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    let listing = "find . -printf '%p %m %T@ %l\\n' -name partial -prune | sort; cat a.txt sub/*";
    let before = slot.run(listing).stdout;
    let ran = slot.run(
        "echo more >> a.txt; mv big.bin sub/moved; chmod 600 sub/b.txt; mkdir -p new/empty; \
         echo x > new/.f; ln -s a.txt link; chmod 0 new sub; echo y > /tmp/scratch; exit 3",
    );
    assert_eq!(ran.status, AttemptStatus::Exited(3));
    assert_eq!(
        ran.changes,
        [
            "a.txt: append more\n",
            "big.bin: remove",
            "link: symlink a.txt",
            "new: directory 0",
            "new/.f: write x\n",
            "new/empty: directory 755",
            "sub: metadata 0",
            "sub/b.txt: metadata 600",
            "sub/moved: link big.bin",
        ]
    );
    assert_eq!(slot.run(listing).stdout, before);
    assert_eq!(slot.run("ls -A /tmp").stdout, "");
    assert_eq!(slot.sandboxes_started, 1);
}

#[test]
fn task_that_uses_unsent_content_delivers_nothing() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    let read = WorkspaceViolation::ReadPlaceholder {
        path: path("big.bin"),
        len: PLACEHOLDER_BYTES,
    };
    let listed = WorkspaceViolation::ListedPartialDirectory(path("partial"));
    for (line, violation) in [
        ("head -c 1 big.bin", &read),
        ("cp --sparse=always big.bin copy", &read),
        ("echo x >> big.bin", &read),
        ("mkdir d; mv big.bin d/; head -c 1 d/big.bin", &read),
        ("mkdir d; ln big.bin d/l; head -c 1 d/l; rm -r d", &read),
        ("perl -e 'truncate \"big.bin\", 5'", &read),
        ("ls partial", &listed),
        ("mv partial renamed", &listed),
        ("rmdir partial; mkdir partial", &listed),
    ] {
        let ran = slot.run(&format!("echo out; echo f > f; rm a.txt; {line}; true"));
        assert_eq!(
            ran.report.violations,
            std::slice::from_ref(violation),
            "{line}"
        );
        assert!(matches!(ran.status, AttemptStatus::WorkspaceViolation(_)));
        assert_eq!((ran.stdout.as_str(), ran.changes.len()), ("", 0), "{line}");
    }
    let ran = slot.run("ls -l >/dev/null; test -s big.bin && echo x > partial/new");
    assert_eq!(ran.changes, ["partial/new: write x\n"]);
}

#[test]
fn new_file_with_the_inode_of_a_removed_placeholder_is_content() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    let ran = slot.run("rm big.bin; echo x > other");
    assert_eq!(ran.changes, ["big.bin: remove", "other: write x\n"]);
}

#[test]
fn output_placeholder_may_be_overwritten_but_not_read() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    for len in [10, 100_000] {
        let mut run = |line: &str| {
            let mut task = task(&[line]);
            let output = file(len, FileContent::OutputPlaceholder);
            task.entries.insert(path("out"), output);
            slot.try_run(task).unwrap()
        };
        assert_eq!(run("echo x > out; cat out").changes, ["out: overwrite x\n"]);
        for line in ["wc -l out; echo x > out", "echo x >> out"] {
            assert_eq!(run(line).report.violations.len(), 1, "{line}");
        }
    }
}

#[test]
fn entries_of_a_task_are_not_seen_by_the_next() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    let mut first = task(&["cat big.bin extra/c"]);
    first.entries = [
        (path("big.bin"), slot.sent("big\n")),
        (path("extra"), directory(DirectoryListing::Complete)),
        (path("extra/c"), slot.sent("c\n")),
    ]
    .into();
    assert_eq!(slot.try_run(first).unwrap().stdout, "big\nc\n");
    assert_eq!(slot.run("ls").stdout, "a.txt\nbig.bin\npartial\nsub\n");
    assert_eq!(slot.run("head -c 1 big.bin").report.violations.len(), 1);
}

#[test]
fn change_through_a_temporary_hard_link_is_found() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    let ran = slot.run("mkdir d; ln a.txt d/l; echo other > d/l; rm -r d");
    assert_eq!(ran.changes, ["a.txt: overwrite other\n"]);
}

#[test]
fn writing_into_a_file_is_told_from_replacing_it() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    let ran = slot.run("rm a.txt; echo x > a.txt; echo y > sub/b.txt");
    assert_eq!(
        ran.changes,
        ["a.txt: write x\n", "sub/b.txt: overwrite y\n"]
    );
}

#[test]
fn file_that_gets_the_inode_number_of_a_deleted_one_is_new() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    for (rewrite, change) in [
        ("cp /tmp/a a.txt", "a.txt: write"),
        ("cat /tmp/a /tmp/a > a.txt", "a.txt: write"),
        ("cp /tmp/a new", "new: write"),
    ] {
        let ran = slot.run(&format!("cp a.txt /tmp/a; rm a.txt; {rewrite}; rm /tmp/a"));
        assert!(
            ran.changes.last().unwrap().starts_with(change),
            "{:?}",
            ran.changes
        );
    }
}

#[test]
fn later_task_finds_no_placeholder_in_a_cache_and_no_shared_memory() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    slot.run("mkdir ../.kept; touch /dev/shm/left");
    for line in [
        "ln big.bin ../.kept/f",
        "mkdir ../.new; mv big.bin ../.new/f",
    ] {
        assert_eq!(
            slot.run(line).status.is_success(),
            line.starts_with("ln"),
            "{line}"
        );
        let listing = slot.run("ls -A /dev/shm; ls ../.kept/f ../.new/f");
        assert_eq!(listing.stdout, "", "{line}");
    }
}

#[test]
fn exported_shell_options_reach_the_command_but_not_the_launcher() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    slot.set_variable("SHELLOPTS", "errexit:pipefail");
    assert_eq!(slot.run("false | true").status, AttemptStatus::Exited(1));
    assert_eq!(slot.run("true").status, AttemptStatus::Exited(0));
    assert_eq!(slot.sandboxes_started, 1);
}

#[test]
fn more_files_than_inotify_can_queue_are_all_found() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    let ran = slot.run("for i in {1..9000}; do echo $i > f$i; done; echo 0 > sub/b.txt");
    assert_eq!(ran.changes.len(), 9001);
    assert_eq!(slot.run("ls | wc -l; cat sub/b.txt").stdout, "4\nbeta\n");
}

#[test]
fn write_outside_the_named_paths_is_a_violation_except_in_caches() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    let outside = WorkspacePath::new("/home/anna/notes").unwrap();
    assert_eq!(
        slot.run("echo x > ../notes").report.violations,
        [WorkspaceViolation::ForbiddenWrite(outside)]
    );
    let ran = slot
        .run("mkdir -p ../.cache/tool __pycache__; echo x | tee ../.cache/tool/f __pycache__/f");
    assert_eq!(
        (ran.status, ran.changes.len()),
        (AttemptStatus::Exited(0), 0)
    );
    assert_eq!(slot.run("cat ../.cache/tool/f").stdout, "x\n");

    let mut naming_cache = task(&["mkdir -p ../.cache; echo y > ../.cache/out"]);
    let cache = WorkspacePath::new("/home/anna/.cache").unwrap();
    naming_cache.writable.insert(cache);
    assert_eq!(slot.try_run(naming_cache).unwrap().changes.len(), 2);
}

#[test]
fn symlinks_of_a_task_do_not_lead_the_node_to_host_files() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    let host = tempfile::tempdir().unwrap();
    fs::write(host.path().join("b.txt"), "secret").unwrap();
    let host_path = host.path().display();
    let ran = slot.run(&format!(
        "rm -r sub a.txt; ln -s {host_path} sub; ln -s {host_path}/b.txt a.txt"
    ));
    assert!(
        !ran.changes.concat().contains("secret"),
        "{:?}",
        ran.changes
    );
    assert_eq!(slot.run("cat sub/b.txt a.txt").stdout, "beta\nalpha\n");
    assert_eq!(fs::read(host.path().join("b.txt")).unwrap(), b"secret");
}

#[test]
fn processes_of_a_task_are_awaited_and_its_daemons_killed() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    let ran = slot.run("setsid -f sleep 1000; echo x > >(sleep 0.2; cat > late)");
    assert_eq!(ran.changes, ["late: write x\n"]);
    assert_eq!(slot.run("grep -l sleep /proc/*/comm").stdout, "");
    let ran = slot.run("sleep 1000 &");
    assert_eq!(
        ran.report.violations,
        [WorkspaceViolation::BackgroundProcesses]
    );
}

#[test]
fn task_that_kills_the_launcher_keeps_its_files() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    let ran = slot.run("echo x > f; kill -KILL $PPID; sleep 1000");
    assert_eq!(ran.status, AttemptStatus::Exited(137));
    assert_eq!(ran.changes, ["f: write x\n"]);
    assert_eq!(slot.run("kill 0").status, AttemptStatus::Exited(143));
}

#[test]
fn commands_of_one_task_share_files_and_survive_a_timeout() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    slot.run_max = Duration::from_secs(3);
    slot.manifest.halt = Some(HaltCondition::Failed(2));
    let lines = [
        "echo 1 | tee f",
        "sleep 1000",
        "cat f f; false",
        "echo skipped",
    ];
    let ran = slot.try_run(task(&lines)).unwrap();
    let commands = ran.report.commands.iter();
    let summary: Vec<_> = commands
        .map(|it| (it.status.clone(), it.stdout_len))
        .collect();
    let exited = AttemptStatus::Exited;
    assert_eq!(
        summary,
        [(exited(0), 2), (AttemptStatus::TimedOut, 0), (exited(1), 4)]
    );
    assert_eq!(ran.changes, ["f: write 1\n"]);
}

#[test]
fn retry_sees_the_files_of_the_failed_attempt_and_replaces_its_output() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    slot.manifest.attempts_max = 3;
    let ran = slot.run("echo x >> tries; cat tries; test $(wc -l < tries) = 2");
    assert_eq!(
        (ran.status, &*ran.stdout),
        (AttemptStatus::Exited(0), "x\nx\n")
    );
}

#[test]
fn stdin_is_a_pipe_and_system_files_are_replaced() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    let content = slot.put("mine\n");
    let path = WorkspacePath::new("/etc/hostname").unwrap();
    slot.manifest.system_files = vec![SystemFile { path, content }];
    let mut task = task(&["test -p /dev/stdin && cat - /etc/hostname"]);
    task.commands[0].stdin = Some(slot.put("input\n"));
    assert_eq!(slot.try_run(task).unwrap().stdout, "input\nmine\n");
}

#[test]
fn attempt_to_use_the_network_is_a_violation() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    for address in ["192.0.2.1/80", "example.org/80", "localhost/5432"] {
        let ran = slot.run(&format!("cat < /dev/tcp/{address} | wc -c"));
        let expected = [WorkspaceViolation::NetworkAttempt];
        assert_eq!(ran.report.violations, expected, "{address}");
    }
    assert_eq!(slot.run("true").status, AttemptStatus::Exited(0));
}

#[test]
fn shared_directory_is_used_only_if_it_has_the_submitters_files() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    let shared = tempfile::tempdir().unwrap();
    slot.shell.shared_dirs = vec![SandboxHostMount::resolve(shared.path(), true)];
    let film = shared.path().join("film");
    fs::write(&film, "film").unwrap();
    let mut task = task(&[&format!("cp {0} {0}.copy", film.display())]);
    task.shared_checks = vec![SharedPathCheck::File {
        path: WorkspacePath::new(film.to_str().unwrap()).unwrap(),
        len: 4,
        modified: FileTime {
            seconds: film.metadata().unwrap().mtime(),
            nanoseconds: 0,
        },
    }];
    assert!(slot.try_run(task.clone()).unwrap().changes.is_empty());
    assert!(shared.path().join("film.copy").exists());

    fs::remove_file(film).unwrap();
    assert!(matches!(
        slot.try_run(task),
        Err(TaskBatchExecutionError::Workspace(
            WorkspaceError::SharedPathMismatch(_)
        ))
    ));
}

#[test]
fn environment_is_mounted_inside_the_workspace_for_every_task() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    let files = format!(
        "mkdir -p .{WORK}/partial/bin && cd .{WORK} && echo tool > partial/bin/tool &&
        echo library > big.bin && echo ignored > a.txt"
    );
    let manifest = EnvironmentManifest {
        mounts: ["partial", "big.bin", "a.txt"].map(path).into(),
        ..EnvironmentManifest::default()
    };
    slot.use_environment("bash", manifest, &files);

    let mut first = task(&["ls partial; cat partial/bin/tool big.bin a.txt; ! touch partial/x"]);
    first.entries = [(path("big.bin"), slot.sent("library\n"))].into();
    let ran = slot.try_run(first).unwrap();
    assert_eq!(ran.status, AttemptStatus::Exited(0));
    assert_eq!(ran.stdout, "bin\ntool\nlibrary\nalpha\n");
    assert_eq!(ran.changes, [""; 0]);

    assert_eq!(slot.run("cat big.bin").stdout, "library\n");
    assert_eq!(slot.sandboxes_started, 1);
}

#[test]
fn image_without_bash_runs_lines_with_its_own_shell() {
    let Some(mut slot) = TestSlot::new() else {
        return;
    };
    let files = format!(
        "cp --parents /bin/sh $(ldd /bin/sh | grep -o '/[^ ]*') . &&
        mkdir -p home/app .{WORK} && touch home/app/model .{WORK}/of-the-image"
    );
    let manifest = EnvironmentManifest {
        root: EnvironmentRoot::Layers,
        ..EnvironmentManifest::default()
    };
    slot.use_environment("sh", manifest, &files);

    let ran = slot.run("echo /usr/* /home/app/* of-* \"it's\"\necho $PARALLEL_SEQ > new; exit 3");
    assert_eq!(ran.status, AttemptStatus::Exited(3));
    assert_eq!(ran.stdout, "/usr/* /home/app/model of-* it's\n");
    assert_eq!(ran.changes, ["new: write 1\n"]);

    let ran = slot.run("while :; do :; done &");
    assert_eq!(
        ran.report.violations,
        [WorkspaceViolation::BackgroundProcesses]
    );
    assert_eq!(slot.run("echo next").stdout, "next\n");
    assert_eq!(slot.sandboxes_started, 1);
}

/// One slot of a node, which runs the tasks of one job.
struct TestSlot {
    /// Can be changed until the first task runs.
    manifest: WorkspaceManifest,
    shell: SandboxedProgram,
    run_max: Duration,
    definition: Option<Arc<WorkspaceDefinition>>,
    worker: Option<PersistentWorker>,
    sandboxes_started: usize,
    /// Holds the blobs, named by hash, and the sandboxes.
    /// Whether the next tasks are frozen and thawed all the time.
    is_paused_often: bool,
    dir: TempDir,
}

/// The result of a task.
struct FinishedTestTask {
    status: AttemptStatus,
    stdout: String,
    report: WorkspaceReport,
    /// One description for each change, with its content.
    changes: Vec<String>,
}

struct IgnoredProgress;

#[derive(Debug)]
struct UnlimitedQuota;

impl DiskQuota for UnlimitedQuota {
    fn grow_to(&mut self, _: u64) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        Ok(())
    }
}

impl TestSlot {
    /// A slot for a directory with `a.txt`, `sub/b.txt`, the placeholder `big.bin` and the partial
    /// directory `partial`.
    fn new() -> Option<Self> {
        probe_sandbox()
            .inspect_err(|reason| swarm_test_support::skip_missing_prerequisite(reason.to_string()))
            .ok()?;
        let offered = OfferedCommands::discover(AllowCommandsFlag::Any, false);
        let user = WorkspaceUser {
            name: "anna".into(),
            uid: 501,
            group_name: "staff".into(),
            gid: 50,
        };
        let mut slot = Self {
            manifest: WorkspaceManifest::new(WorkspacePath::new(WORK).unwrap(), user),
            shell: offered.get("bash", false).unwrap().with_tracing(true),
            run_max: Duration::from_secs(120),
            definition: None,
            worker: None,
            sandboxes_started: 0,
            is_paused_often: false,
            dir: tempfile::tempdir().unwrap(),
        };
        let absolute = |text: &str| WorkspacePath::new(text).unwrap();
        slot.manifest.home = Some(absolute("/home/anna"));
        slot.manifest.entries = [
            (absolute("/home"), directory(DirectoryListing::Partial)),
            (
                absolute("/home/anna"),
                directory(DirectoryListing::Complete),
            ),
            (absolute(WORK), directory(DirectoryListing::Complete)),
            (path("a.txt"), slot.sent("alpha\n")),
            (
                path("big.bin"),
                file(PLACEHOLDER_BYTES, FileContent::Placeholder),
            ),
            (path("partial"), directory(DirectoryListing::Partial)),
            (path("sub"), directory(DirectoryListing::Complete)),
            (path("sub/b.txt"), slot.sent("beta\n")),
        ]
        .into();
        Some(slot)
    }

    /// Runs `shell` in an environment with one layer, whose files `script` creates.
    fn use_environment(&mut self, shell: &str, manifest: EnvironmentManifest, script: &str) {
        let files = tempfile::tempdir().unwrap();
        let archive = self.dir.path().join("layer.tar");
        let packed = Command::new("sh")
            .args(["-c", &format!("({script}) && tar -cf \"$0\" .")])
            .arg(&archive)
            .current_dir(&files)
            .status();
        assert!(packed.unwrap().success());
        let cache = LayerCache::open(LayerCacheOptions {
            directory: self.dir.path().join("layers"),
            bytes_max: u64::MAX,
            memory_bytes_max: u64::MAX,
            new_quota: Box::new(|| Box::new(UnlimitedQuota)),
        })
        .unwrap();
        let layers = cache.unpack(&[(Hash::of(b"layer"), archive)], &|| false);
        self.shell = OfferedCommands::discover(AllowCommandsFlag::Any, false)
            .get_shipped(&shell.parse().unwrap(), false)
            .unwrap()
            .with_environment(manifest, &layers.unwrap(), &cache, Some(&self.manifest))
            .unwrap()
            .with_tracing(true);
    }

    fn set_variable(&mut self, name: &str, value: &str) {
        let variable = (name.parse().unwrap(), value.parse().unwrap());
        self.manifest.variables.push(variable);
    }

    fn put(&self, content: &str) -> BlobRef {
        let hash = Hash::of(content.as_bytes());
        fs::write(self.dir.path().join(hash.to_hex()), content).unwrap();
        let len = content.len() as u64;
        BlobRef { hash, len }
    }

    fn sent(&self, content: &str) -> WorkspaceEntry {
        let BlobRef { hash, len } = self.put(content);
        file(len, FileContent::Sent(hash))
    }

    fn run(&mut self, line: &str) -> FinishedTestTask {
        self.try_run(task(&[line])).unwrap()
    }

    fn try_run(
        &mut self,
        task: WorkspaceTask,
    ) -> Result<FinishedTestTask, TaskBatchExecutionError> {
        let dir = self.dir.path();
        let definition = self.definition.get_or_insert_with(|| {
            let program = WorkspaceProgram::Shell;
            WorkspaceDefinition::new(self.manifest.clone(), Vec::new(), program, &self.shell)
                .unwrap()
        });
        self.worker.take_if(|worker| !worker.is_running());
        let worker = self.worker.get_or_insert_with(|| {
            self.sandboxes_started += 1;
            let scratch = ScratchDir::new("sandbox-", dir).unwrap();
            PersistentWorker::new(scratch, None, self.shell.clone()).unwrap()
        });
        let options = ProcessBackendOptions {
            program: &self.shell,
            limits: &AttemptLimits {
                memory_bytes_max: 1 << 30,
                fuel_max: None,
                stdout_bytes_max: 1 << 30,
                outputs_bytes_max: 1 << 40,
            },
            run_max: self.run_max,
            reservation: None,
            devices: Vec::new(),
            default_env: Vec::new(),
            secret_env: &[],
            has_disk_space: Box::new(|| true),
        };
        let mode = ProcessReuseMode::Workspace {
            worker,
            definition,
            blobs: Box::new(|hash| Ok(dir.join(hash.to_hex()))),
        };
        let invocation = TaskInvocation {
            args: Vec::new(),
            env: Vec::new(),
            stdin: TaskStdin::Text(String::new()),
            in_dir: None,
            out_dir: None,
            seed: Hash::of(b""),
            clock_start_unix_s: None,
            working_dir: None,
            workspace_task: Some(Arc::new(task)),
            checkpoints: None,
        };
        let mut backend = ProcessBackend::new(options, mode, dir).unwrap();
        let attempt = backend.cancel_handle();
        let (finished, is_finished) = mpsc::channel::<()>();
        let pause_often = move || {
            for state in [
                FreezerState::Frozen,
                FreezerState::Thawed,
                FreezerState::Thawed,
            ]
            .into_iter()
            .cycle()
            {
                attempt.set_freezer_state(state);
                if is_finished.recv_timeout(PAUSE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        };
        let pauses = self
            .is_paused_often
            .then(|| std::thread::spawn(pause_often));
        let result = backend.run(vec![invocation], &mut IgnoredProgress);
        drop(finished);
        pauses.into_iter().for_each(|it| it.join().unwrap());
        let result = result?.remove(0);
        Ok(FinishedTestTask::read(result))
    }
}

impl FinishedTestTask {
    fn read(result: TaskResult) -> Self {
        let [stdout, stderr] = result.output.map(read_text);
        let status = result.finished.status;
        let mut archive = result
            .changes
            .unwrap_or_else(|| panic!("{status}: {stderr}"));
        let report = WorkspaceReport::read_header(&mut archive).unwrap();
        let work = WorkspacePath::new(WORK).unwrap();
        let mut changes = Vec::new();
        for change in &report.changes {
            let content = read_text((&mut archive).take(change.content_len()));
            let description = match &change.kind {
                FileChangeKind::Write { keeps_inode, .. } => match keeps_inode {
                    true => format!("overwrite {content}"),
                    false => format!("write {content}"),
                },
                FileChangeKind::Append { .. } => format!("append {content}"),
                FileChangeKind::MovedCache { source } => {
                    format!("cache {}", source.display_from(&work))
                }
                FileChangeKind::Link { source } => format!("link {}", source.display_from(&work)),
                FileChangeKind::CreateDirectory => format!("directory {:o}", change.mode),
                FileChangeKind::Symlink { target } => format!("symlink {}", target.escape_ascii()),
                FileChangeKind::Metadata => format!("metadata {:o}", change.mode),
                FileChangeKind::Remove => "remove".to_owned(),
            };
            changes.push(format!(
                "{}: {description}",
                change.path.display_from(&work)
            ));
        }
        assert_eq!(read_text(archive), "");
        Self {
            status,
            stdout,
            report,
            changes,
        }
    }
}

impl BatchProgressListener for IgnoredProgress {
    fn on_live_output(&mut self, _output: [CaptureFileRegion; 2]) {}

    fn on_long_task(&mut self, _finished: Vec<TaskResult>) {}
}

fn read_text(mut source: impl Read) -> String {
    let mut text = String::new();
    source.read_to_string(&mut text).unwrap();
    text
}

fn path(relative: &str) -> WorkspacePath {
    WorkspacePath::new(format!("{WORK}/{relative}")).unwrap()
}

fn file(len: u64, content: FileContent) -> WorkspaceEntry {
    WorkspaceEntry {
        kind: EntryKind::File { len, content },
        mode: 0o640,
        modified: SUBMITTED_AT,
        status: None,
    }
}

fn directory(listing: DirectoryListing) -> WorkspaceEntry {
    WorkspaceEntry {
        kind: EntryKind::Directory(listing),
        mode: 0o755,
        modified: SUBMITTED_AT,
        status: None,
    }
}

fn task(lines: &[&str]) -> WorkspaceTask {
    let command = |(sequence, line): (u64, &&str)| WorkspaceCommand {
        sequence,
        line: vec![CommandPart::Text(line.as_bytes().to_vec().into())],
        stdin: None,
    };
    WorkspaceTask {
        commands: (1..).zip(lines).map(command).collect(),
        ..WorkspaceTask::default()
    }
}
