use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Instant;

use swarm_protocol::workspace::{FileContent, WorkspacePath, WriteScope};

use super::*;
use crate::capture::UNNAMED_BYTES_MAX;

/// A process whose working directory is `work` in its home directory.
struct TestCaller {
    _home: tempfile::TempDir,
    context: CallerContext,
    session: CaptureSession,
}

type CapturedCalls = (Arc<CallWorkspace>, Vec<WorkspaceTask>);

#[test]
fn unchanged_directory_is_not_captured_again_whatever_other_strings_calls_have() {
    let mut caller = TestCaller::with_files(&["a", "sub/b"]);
    let (first, _) = caller.capture_until_trusted();
    let strings = ["text", "https://example.org/a", "new.csv", ""];
    let (second, tasks) = caller.capture(strings.map(argument));
    assert!(Arc::ptr_eq(&first, &second));
    assert_eq!(tasks, [WorkspaceTask::default()]);
}

#[test]
fn every_kind_of_change_is_noticed() {
    let mut caller = TestCaller::with_files(&["a", "gone", "sub/b", "sub/private"]);
    let mut after = |change: &dyn Fn(&Path), name: &str| {
        caller.capture_until_trusted();
        change(&caller.context.working_directory);
        let captured = caller.capture([argument("")]);
        caller.content(&captured, 0, name)
    };
    let write = |name: &'static str, text: &'static str| {
        move |directory: &Path| fs::write(directory.join(name), text).unwrap()
    };
    let sent = |text: &str| Some(FileContent::Sent(Hash::of(text.as_bytes())));
    assert_eq!(after(&write("a", "A"), "a"), sent("A"));
    assert_eq!(after(&write("sub/new", "new"), "sub/new"), sent("new"));
    let remove = |directory: &Path| fs::remove_file(directory.join("gone")).unwrap();
    assert_eq!(after(&remove, "gone"), None);
    let ignore = write("../.swarmignore", "private");
    assert_eq!(
        after(&ignore, "sub/private"),
        Some(FileContent::Placeholder)
    );
}

#[test]
fn file_that_is_rewritten_within_one_clock_tick_is_hashed_again() {
    let mut caller = TestCaller::with_files(&["a"]);
    for text in ["1", "2", "3", "4", "5"] {
        fs::write(caller.local("a"), text).unwrap();
        let captured = caller.capture([argument("")]);
        let expected = FileContent::Sent(Hash::of(text.as_bytes()));
        assert_eq!(caller.content(&captured, 0, "a"), Some(expected));
    }
}

#[test]
fn small_files_share_a_pack_and_changes_add_few_small_ones() {
    let names = Vec::from_iter((0..500).map(|it| format!("old{it}")));
    let mut caller = TestCaller::with_files(&Vec::from_iter(names.iter().map(String::as_str)));
    let (first, _) = caller.capture([argument("")]);
    assert_eq!(first.manifest.packs.len(), 1);
    for number in 0..40 {
        caller.write(&format!("new{number}"));
        let (workspace, _) = caller.capture([argument("")]);
        let packs = &workspace.manifest.packs;
        assert!(packs[0] == first.manifest.packs[0] && packs.len() <= 6);
        let unpacked = workspace.blobs.len() - packs.len();
        assert_eq!(unpacked, first.blobs.len() - 1);
        let entry = &workspace.manifest.entries[&caller.path(&format!("new{number}"))];
        let is_packed = |hash| caller.session.packs.contains(hash);
        assert!(
            matches!(entry.kind, EntryKind::File { content: FileContent::Sent(it), .. } if is_packed(it))
        );
    }
}

#[test]
fn pack_loses_a_file_that_is_no_longer_sent() {
    let mut names = Vec::from_iter((0..50).map(|it| format!("old{it}")));
    names.extend(["excluded", "removed"].map(String::from));
    let mut caller = TestCaller::with_files(&Vec::from_iter(names.iter().map(String::as_str)));
    let [excluded, removed] =
        ["excluded", "removed"].map(|it| Hash::of(&fs::read(caller.local(it)).unwrap()));
    caller.capture([argument("")]);
    assert!(caller.session.packs.contains(excluded));

    fs::write(caller.local(".swarmignore"), "excluded").unwrap();
    caller.capture([argument("")]);
    assert!(!caller.session.packs.contains(excluded));
    assert!(caller.session.packs.contains(removed));

    fs::remove_file(caller.local("removed")).unwrap();
    caller.capture([argument("")]);
    assert!(!caller.session.packs.contains(removed));
}

#[test]
fn arguments_of_successive_calls_stay_out_of_the_large_pack() {
    let names = Vec::from_iter((0..200).map(|it| format!("old{it}")));
    let mut caller = TestCaller::with_files(&Vec::from_iter(names.iter().map(String::as_str)));
    let first_packs = [".a", ".b", ".c", ".d"].map(|name| {
        caller.write(name);
        caller.capture([argument(name)]).0.manifest.packs[0]
    });
    assert_ne!(first_packs[0], first_packs[1]);
    assert_eq!(first_packs[1], first_packs[3]);
}

#[test]
fn only_an_argument_sends_a_whole_directory_and_no_string_sends_a_credential() {
    let mut caller = TestCaller::with_files(&["../.ssh/id_rsa", "data/key.pem"]);
    let huge = fs::File::create(caller.local("data/huge")).unwrap();
    huge.set_len(UNNAMED_BYTES_MAX + 1).unwrap();
    let captured = caller.capture([
        argument("data"),
        PathValue::Mention("./data".into()),
        argument("."),
        argument("/"),
        argument("../.ssh/id_rsa"),
    ]);
    let is_sent =
        |task, name| caller.content(&captured, task, name) != Some(FileContent::Placeholder);
    assert!(is_sent(0, "data/huge") && !is_sent(0, "data/key.pem"));
    assert!((1..5).all(|task| !is_sent(task, "data/huge")));
    assert!(!is_sent(4, "../.ssh/id_rsa"));
}

#[test]
fn string_makes_a_missing_path_outside_the_working_directory_writable() {
    let mut caller = TestCaller::with_files(&["../linked/a"]);
    symlink("../linked", caller.local("link")).unwrap();
    let strings = ["../out/a.csv", "link/new.csv"].map(|it| PathValue::Mention(it.into()));
    let (workspace, tasks) = caller.capture(strings);
    let scope = |task, name| {
        workspace
            .manifest
            .write_scope(&tasks[task], &caller.path(name))
    };
    assert_eq!(scope(0, "../out/a.csv"), WriteScope::Result);
    assert_eq!(scope(1, "../out/a.csv"), WriteScope::Forbidden);
    assert_eq!(scope(1, "../linked/new.csv"), WriteScope::Result);
}

impl TestCaller {
    /// Each file has its name as its content.
    fn with_files(names: &[&str]) -> Self {
        let home = tempfile::tempdir().unwrap();
        let home_path = home.path().canonicalize().unwrap().join("anna");
        let caller = Self {
            context: CallerContext {
                working_directory: home_path.join("work"),
                variables: vec![("HOME".into(), home_path.into())],
                ..CallerContext::default()
            },
            session: CaptureSession::new(std::process::id()),
            _home: home,
        };
        fs::create_dir_all(&caller.context.working_directory).unwrap();
        names.iter().for_each(|name| caller.write(name));
        caller
    }

    fn write(&self, name: &str) {
        let path = self.local(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, name).unwrap();
    }

    fn local(&self, name: &str) -> PathBuf {
        let directory = &self.context.working_directory;
        match name.strip_prefix("../") {
            Some(name) => directory.with_file_name(name),
            None => directory.join(name),
        }
    }

    fn path(&self, name: &str) -> WorkspacePath {
        WorkspacePath::new(self.local(name).as_os_str().as_bytes()).unwrap()
    }

    /// Captures one task for each value, and checks that a node would accept the result.
    fn capture<const N: usize>(&mut self, values: [PathValue; N]) -> CapturedCalls {
        let tasks = values.map(|value| BTreeSet::from([value])).into();
        let captured = self.session.capture(self.context.clone(), tasks, &drop);
        let (workspace, tasks) = captured.unwrap();
        workspace.manifest.check().unwrap();
        for task in &tasks {
            workspace.manifest.check_task(task).unwrap();
        }
        (workspace, tasks)
    }

    /// Captures until the files are old enough for their stamps to be trusted.
    fn capture_until_trusted(&mut self) -> CapturedCalls {
        let started = Instant::now();
        loop {
            let captured = self.capture([argument("")]);
            if self.session.latest.as_ref().unwrap().observed.is_some() {
                return captured;
            }
            assert!(started.elapsed().as_secs() < 60);
        }
    }

    fn content(&self, captured: &CapturedCalls, task: usize, name: &str) -> Option<FileContent> {
        let (workspace, tasks) = captured;
        let task = tasks.get(task).unwrap_or(&tasks[0]);
        match workspace.manifest.entry(task, &self.path(name))?.kind {
            EntryKind::File { content, .. } => Some(content),
            _ => None,
        }
    }
}

fn argument(text: &str) -> PathValue {
    PathValue::Argument(text.into())
}
