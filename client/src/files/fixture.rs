//! A submitted job with real files, for the tests of delivery and undo.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs;
use std::io::Cursor;
use std::os::unix::ffi::OsStrExt;
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use serde_bytes::ByteBuf;
use swarm_protocol::Hash;
use swarm_protocol::workspace::{
    AccessKinds, AccessLog, DirectoryListing, EntryKind, FileChange, FileChangeKind, FileContent,
    FileTime, WorkspaceEntry, WorkspaceManifest, WorkspacePath, WorkspaceReport, WorkspaceTask,
    WorkspaceUser, is_trash_name,
};
use tempfile::TempDir;

use super::apply::{
    AppliedChanges, ApplyError, ApplyOptions, ChangeApplier, Destination, TaskChanges,
};
use super::trash::{DeliveredJob, RunTrash};
use super::tree::{FileTree, as_std_path};

/// When tasks start, by a node's clock that is decades ahead. They run for ten seconds.
const STARTED: i64 = 4_000_000_000;

thread_local! {
    static POINTS_UNTIL_INTERRUPTION: Cell<Option<usize>> = const { Cell::new(None) };
    static INTERFERENCE: Cell<Option<Box<dyn FnOnce()>>> = const { Cell::new(None) };
}

pub(super) const NO_PROBLEMS: [&str; 0] = [];

/// Runs `work`, and kills it after this many interruption points. Returns whether it finished before.
pub(super) fn run_until_point<T>(points: usize, work: impl FnOnce() -> T) -> bool {
    POINTS_UNTIL_INTERRUPTION.set(Some(points));
    let attempt = panic::catch_unwind(AssertUnwindSafe(work));
    POINTS_UNTIL_INTERRUPTION.set(None);
    match attempt {
        Ok(_) => true,
        Err(cause) if cause.is::<Interruption>() => false,
        Err(cause) => panic::resume_unwind(cause),
    }
}

/// Runs `work`, and `interference` after this many interruption points. Returns whether it got that far.
pub(super) fn interfere_at_point<T>(
    points: usize,
    interference: impl FnOnce() + 'static,
    work: impl FnOnce() -> T,
) -> bool {
    INTERFERENCE.set(Some(Box::new(interference)));
    run_until_point(points, work);
    INTERFERENCE.take().is_none()
}

struct Interruption;

/// Unwinds without any cleanup but closing files, as if the process had been killed.
pub(super) fn interrupt_if_due() {
    match POINTS_UNTIL_INTERRUPTION.get() {
        Some(0) => {
            let Some(interference) = INTERFERENCE.take() else {
                panic::resume_unwind(Box::new(Interruption))
            };
            POINTS_UNTIL_INTERRUPTION.set(None);
            interference();
        }
        remaining => POINTS_UNTIL_INTERRUPTION.set(remaining.map(|count| count - 1)),
    }
}

/// A submitted job, whose working directory is `root/work`.
pub(super) struct TestRun {
    _directory: TempDir,
    pub(super) root: PathBuf,
    pub(super) manifest: WorkspaceManifest,
    pub(super) task: WorkspaceTask,
    pub(super) destination: Destination,
    /// Tells the run's job, journal and trash from those of other runs in the same directory.
    pub(super) number: u8,
    pub(super) keeps_originals: bool,
}

/// A task's result under construction.
pub(super) struct TestResult<'a> {
    pub(super) run: &'a TestRun,
    pub(super) task_index: u32,
    pub(super) entries: Vec<(FileChange, String)>,
    pub(super) keeps_order: bool,
    pub(super) is_success: bool,
    pub(super) subdirectory: Option<String>,
    pub(super) report: std::cell::OnceCell<WorkspaceReport>,
}

/// A file system of one mebibyte.
pub(super) struct SmallFileSystem(PathBuf);

impl TestRun {
    pub(super) fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let work = to_workspace_path(&root.join("work"));
        let user = WorkspaceUser {
            name: "anna".into(),
            uid: 1000,
            group_name: "anna".into(),
            gid: 1000,
        };
        let mut run = Self {
            _directory: directory,
            root,
            manifest: WorkspaceManifest::new(work.clone(), user),
            task: WorkspaceTask::default(),
            destination: Destination::InPlace,
            number: 0,
            keeps_originals: true,
        };
        run.add_directories(&work);
        run
    }

    pub(super) fn sent(self, name: &str, text: &str) -> Self {
        self.file(name, text, FileContent::Sent(Hash::of(text.as_bytes())))
    }

    /// Makes a directory an argument of the command.
    pub(super) fn named(mut self, name: &str) -> Self {
        self.manifest.named_paths.insert(self.path(name));
        self
    }

    pub(super) fn placeholder(self, name: &str, text: &str) -> Self {
        self.file(name, text, FileContent::Placeholder)
    }

    fn file(mut self, name: &str, text: &str, content: FileContent) -> Self {
        let path = self.path(name);
        self.add_directories(&path.parent().unwrap());
        fs::write(as_std_path(&path), text).unwrap();
        let len = text.len() as u64;
        self.add_entry(path, EntryKind::File { len, content });
        self
    }

    pub(super) fn add_directories(&mut self, path: &WorkspacePath) {
        fs::create_dir_all(as_std_path(path)).unwrap();
        for directory in path.ancestors().filter(|it| !it.is_root()) {
            self.add_entry(directory, EntryKind::Directory(DirectoryListing::Complete));
        }
    }

    fn add_entry(&mut self, path: WorkspacePath, kind: EntryKind) {
        let status = FileTree::default().status(&path).unwrap().unwrap();
        let entry = WorkspaceEntry {
            kind,
            mode: status.mode,
            modified: status.modified,
            status: None,
        };
        self.manifest.entries.insert(path, entry);
    }

    pub(super) fn path(&self, name: &str) -> WorkspacePath {
        to_workspace_path(&match name.strip_prefix("../") {
            Some(sibling) => self.root.join(sibling),
            None => self.local(name),
        })
    }

    pub(super) fn local(&self, name: &str) -> PathBuf {
        self.root.join("work").join(name)
    }

    pub(super) fn files(&self) -> Vec<String> {
        let mut files = list_files(&self.local(""));
        files.retain(|file| !is_trash_name(file.split('/').next().unwrap().as_bytes()));
        files
    }

    pub(super) fn options(&self) -> ApplyOptions {
        let full_id = Hash::of(&[self.number]).to_hex();
        ApplyOptions {
            destination: self.destination.clone(),
            journal: self.root.join("state/journals").join(&full_id),
            trash: RunTrash::shared(self.trash(), &full_id, self.keeps_originals),
            job: DeliveredJob {
                id: format!("job{}-{}", self.number, &full_id[..12]),
                full_id,
                first_id: None,
            },
            redo: false,
            submitted_at: None,
        }
    }

    /// The main root of the trash.
    pub(super) fn trash(&self) -> PathBuf {
        self.root.join("state/trash")
    }

    /// The files in all roots of the trash, as `NAME=CONTENT`.
    pub(super) fn trashed_files(&self) -> Vec<String> {
        let entries = walkdir::WalkDir::new(&self.root).into_iter().flatten();
        let kept = entries.filter(|entry| {
            let parent = entry.path().parent().unwrap();
            let sections = ["moving", "sent", "unsent", "undone"];
            entry.file_type().is_file() && sections.iter().any(|it| parent.ends_with(it))
        });
        let describe = |entry: walkdir::DirEntry| {
            let name = entry.path().file_stem().unwrap().display();
            format!("{name}={}", fs::read_to_string(entry.path()).unwrap())
        };
        let mut files: Vec<_> = kept.map(describe).collect();
        files.sort();
        files
    }

    pub(super) fn open(&self) -> ChangeApplier {
        ChangeApplier::open(Arc::new(self.manifest.clone()), self.options()).unwrap()
    }

    /// Applies a batch with a new applier, and returns the problems.
    pub(super) fn apply(&self, results: &[&TestResult<'_>]) -> Vec<String> {
        let batch = results.iter().map(|result| result.changes()).collect();
        problems(self.open().apply(batch))
    }

    pub(super) fn result(&self, task_index: u32) -> TestResult<'_> {
        TestResult {
            run: self,
            task_index,
            entries: Vec::new(),
            keeps_order: false,
            is_success: false,
            subdirectory: None,
            report: std::cell::OnceCell::new(),
        }
    }
}

impl TestResult<'_> {
    pub(super) fn write(self, name: &str, text: &str) -> Self {
        let len = text.len() as u64;
        self.change(
            name,
            FileChangeKind::Write {
                len,
                keeps_inode: false,
                is_sparse: false,
            },
            text,
        )
    }

    pub(super) fn overwrite(self, name: &str, text: &str) -> Self {
        let (len, keeps_inode) = (text.len() as u64, true);
        self.change(
            name,
            FileChangeKind::Write {
                len,
                keeps_inode,
                is_sparse: false,
            },
            text,
        )
    }

    pub(super) fn append(self, name: &str, text: &str) -> Self {
        let len = text.len() as u64;
        self.change(name, FileChangeKind::Append { len }, text)
    }

    pub(super) fn link(self, name: &str, source: &str) -> Self {
        let source = self.run.path(source);
        self.change(name, FileChangeKind::Link { source }, "")
    }

    pub(super) fn symlink(self, name: &str, target: &str) -> Self {
        let target = ByteBuf::from(target);
        self.change(name, FileChangeKind::Symlink { target }, "")
    }

    pub(super) fn directory(self, name: &str) -> Self {
        let result = self.change(name, FileChangeKind::CreateDirectory, "");
        result.with_mode(0o755)
    }

    pub(super) fn remove(self, name: &str) -> Self {
        self.change(name, FileChangeKind::Remove, "")
    }

    pub(super) fn change(mut self, name: &str, kind: FileChangeKind, text: &str) -> Self {
        let change = FileChange {
            path: self.run.path(name),
            kind,
            mode: 0o644,
            modified: at_second(STARTED + 10),
        };
        self.entries.push((change, text.to_owned()));
        self
    }

    /// Sets the mode of the last change.
    pub(super) fn with_mode(mut self, mode: u32) -> Self {
        self.entries.last_mut().unwrap().0.mode = mode;
        self
    }

    /// Logs that the task has read a file. No change can be added afterwards.
    pub(super) fn having_read(self, name: &str) -> Self {
        let accesses = AccessLog {
            paths: [(self.run.path(name), AccessKinds::READ)].into(),
            ..AccessLog::default()
        };
        let report = WorkspaceReport {
            accesses: Some(accesses),
            ..self.report().clone()
        };
        Self {
            report: report.into(),
            ..self
        }
    }

    fn ordered(&self) -> Vec<&(FileChange, String)> {
        let mut entries: Vec<_> = self.entries.iter().collect();
        if !self.keeps_order {
            entries.sort_by_key(|(change, _)| &change.path);
        }
        entries
    }

    pub(super) fn report(&self) -> &WorkspaceReport {
        self.report.get_or_init(|| WorkspaceReport {
            changes: self.ordered().iter().map(|it| it.0.clone()).collect(),
            started: at_second(STARTED),
            finished: at_second(STARTED + 10),
            ..WorkspaceReport::default()
        })
    }

    fn content(&self) -> Vec<u8> {
        self.ordered().iter().flat_map(|it| it.1.bytes()).collect()
    }

    pub(super) fn archive(&self) -> Hash {
        Hash::of(&[self.report().encode_header().unwrap(), self.content()].concat())
    }

    pub(super) fn changes(&self) -> TaskChanges<'_> {
        TaskChanges {
            task_index: self.task_index,
            task: &self.run.task,
            archive: self.archive(),
            report: self.report(),
            content: Box::new(Cursor::new(self.content())),
            is_success: self.is_success,
            is_reused: false,
            subdirectory: self.subdirectory.clone(),
            originals: BTreeMap::new(),
        }
    }
}

impl SmallFileSystem {
    pub(super) fn mount(path: PathBuf) -> Option<Self> {
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=1m", "tmpfs"]);
        let output = mount.arg(&path).output().ok()?;
        output.status.success().then(|| Self(path))
    }
}

impl Drop for SmallFileSystem {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

const fn at_second(seconds: i64) -> FileTime {
    FileTime {
        seconds,
        nanoseconds: 0,
    }
}

fn to_workspace_path(path: &Path) -> WorkspacePath {
    WorkspacePath::new(path.as_os_str().as_bytes()).unwrap()
}

pub(super) fn problems(outcomes: Vec<Result<AppliedChanges, ApplyError>>) -> Vec<String> {
    let problems = outcomes.into_iter().flat_map(|it| it.unwrap().problems);
    problems.map(|problem| problem.to_string()).collect()
}

/// Describes the files below a directory as `PATH=CONTENT` or `PATH->TARGET`.
pub(super) fn list_files(directory: &Path) -> Vec<String> {
    let mut entries: Vec<_> = fs::read_dir(directory).unwrap().flatten().collect();
    entries.sort_by_cached_key(fs::DirEntry::file_name);
    let mut files = Vec::new();
    for entry in entries {
        let (name, path) = (entry.file_name().into_string().unwrap(), entry.path());
        let kind = entry.file_type().unwrap();
        if kind.is_symlink() {
            files.push(format!("{name}->{}", path.read_link().unwrap().display()));
        } else if kind.is_dir() {
            files.extend(list_files(&path).iter().map(|it| format!("{name}/{it}")));
        } else {
            files.push(format!(
                "{name}={}",
                String::from_utf8_lossy(&fs::read(path).unwrap())
            ));
        }
    }
    files
}
