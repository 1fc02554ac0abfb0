//! Captures the later parts of a run without what the run itself has changed, so that all of its tasks see
//! the same files.
//!
//! Invariants:
//! - A change is recorded before it is applied, and looked up after the file system was read. So a capture
//!   and a delivery need not wait for each other.
//! - A file that a part names as an item is captured as it is.

use std::collections::{BTreeMap, HashSet};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use swarm_protocol::workspace::{
    DirectoryListing, EntryKind, FileChange, FileContent, WorkspaceEntry, WorkspaceManifest,
    WorkspacePath, WorkspaceTask,
};

use super::file_system::local_path;
use super::stamps::{HashCache, StampPolicy};
use super::{
    CaptureError, CaptureRequest, CapturedBlob, CapturedBlobSource, CapturedWorkspace,
    capture_with_cache,
};
use crate::selector::{is_reserved_name, real_path};

/// What was at the paths that the results of a run have changed.
#[derive(Default)]
pub struct RunChanges(Mutex<ChangedPaths>);

/// Captures the parts of one run, and hashes the files that they share once.
pub struct PartCapture {
    changes: Arc<RunChanges>,
    hashes: HashCache,
}

#[derive(Default)]
struct ChangedPaths {
    created: HashSet<WorkspacePath>,
    /// Only for the paths that all tasks of a part have seen.
    originals: BTreeMap<WorkspacePath, OriginalEntry>,
}

struct OriginalEntry {
    entry: WorkspaceEntry,
    /// Whether all tasks of its part had the content.
    was_sent_to_all: bool,
}

impl RunChanges {
    /// Notes the changes of a task that are about to be applied.
    pub fn record(
        &self,
        manifest: &WorkspaceManifest,
        task: &WorkspaceTask,
        changes: &[FileChange],
    ) {
        let mut changed = self.lock();
        for FileChange { path, .. } in changes {
            match (manifest.entry(task, path), manifest.entries.get(path)) {
                _ if changed.created.contains(path) || changed.originals.contains_key(path) => {}
                (None, _) => drop(changed.created.insert(path.clone())),
                (Some(_), None) => {}
                (Some(entry), Some(common)) => {
                    let original = OriginalEntry {
                        entry: if is_sent(entry) { entry } else { common }.clone(),
                        was_sent_to_all: is_sent(common),
                    };
                    changed.originals.insert(path.clone(), original);
                }
            }
        }
    }

    /// Whether there was nothing at a path before the run.
    pub fn has_created(&self, path: &WorkspacePath) -> bool {
        self.lock().created.contains(path)
    }

    fn lock(&self) -> MutexGuard<'_, ChangedPaths> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PartCapture {
    pub fn new(changes: Arc<RunChanges>) -> Self {
        Self {
            changes,
            hashes: HashCache::default(),
        }
    }

    /// Like [`capture`](super::capture()).
    ///
    /// # Errors
    ///
    /// As for that.
    pub fn capture(
        &mut self,
        request: &CaptureRequest<'_>,
    ) -> Result<CapturedWorkspace, CaptureError> {
        let items = Rc::new(paths_of_items(request));
        let (changes, visible) = (Arc::clone(&self.changes), Rc::clone(&items));
        let is_hidden = move |path: &WorkspacePath| {
            let is_own =
                changes.has_created(path) || path.file_name().is_some_and(is_reserved_name);
            is_own && !visible.contains(path)
        };
        self.hashes.policy = Some(StampPolicy::starting_now(std::process::id()));
        let (mut workspace, _) =
            capture_with_cache(request, &mut self.hashes, Some(Rc::new(is_hidden)))?;
        // The next part has other items, and remembering them would take memory without end.
        self.hashes.retain(|path| {
            WorkspacePath::new(path.as_os_str().as_bytes())
                .is_ok_and(|it| workspace.manifest.entries.get(&it).is_some_and(is_sent))
        });
        self.changes
            .lock()
            .restore_originals(&mut workspace, &items);
        Ok(workspace)
    }
}

impl ChangedPaths {
    fn restore_originals(&self, workspace: &mut CapturedWorkspace, items: &HashSet<WorkspacePath>) {
        let CapturedWorkspace {
            manifest,
            tasks,
            blobs,
            ..
        } = workspace;
        let mut restore = |path: &WorkspacePath, entry: WorkspaceEntry| {
            // The node has the content from an earlier part.
            if let EntryKind::File {
                len,
                content: FileContent::Sent(hash),
            } = entry.kind
            {
                let source = CapturedBlobSource::File(local_path(path).to_owned());
                blobs.push(CapturedBlob { hash, len, source });
            }
            entry
        };
        let complete = EntryKind::Directory(DirectoryListing::Complete);
        for (path, original) in self.originals.iter().filter(|(it, _)| !items.contains(*it)) {
            let parent = path.parent().and_then(|it| manifest.entries.get(&it));
            let current = manifest.entries.get(path);
            if current.is_some() || parent.is_some_and(|it| it.kind == complete) {
                let entry = restore(path, original.in_place_of(current));
                manifest.entries.insert(path.clone(), entry);
            }
        }
        for (path, entry) in tasks.iter_mut().flat_map(|it| &mut it.entries) {
            if let Some(original) = self.originals.get(path).filter(|_| !items.contains(path)) {
                *entry = restore(path, original.in_place_of(Some(entry)));
            }
        }
        let of_tasks = tasks.iter().flat_map(WorkspaceTask::blobs);
        let mut needed = HashSet::<_>::from_iter(manifest.blobs().chain(of_tasks));
        blobs.retain(|blob| needed.remove(&blob.hash));
    }
}

impl OriginalEntry {
    /// The entry for a workspace that has captured `current`.
    fn in_place_of(&self, current: Option<&WorkspaceEntry>) -> WorkspaceEntry {
        let kind = match (&self.entry.kind, current.map(|it| &it.kind)) {
            (EntryKind::Directory(_), Some(directory @ EntryKind::Directory(_))) => {
                directory.clone()
            }
            (&EntryKind::File { len, .. }, Some(&EntryKind::File { content, .. }))
                if !matches!(content, FileContent::Sent(_)) =>
            {
                EntryKind::File { len, content }
            }
            (&EntryKind::File { len, .. }, None) if !self.was_sent_to_all => EntryKind::File {
                len,
                content: FileContent::Placeholder,
            },
            (original, _) => original.clone(),
        };
        WorkspaceEntry { kind, ..self.entry }
    }
}

const fn is_sent(entry: &WorkspaceEntry) -> bool {
    matches!(
        entry.kind,
        EntryKind::File {
            content: FileContent::Sent(_),
            ..
        }
    )
}

/// The paths that the items spell, with their ancestors.
fn paths_of_items(request: &CaptureRequest<'_>) -> HashSet<WorkspacePath> {
    let directory = real_path(request.working_directory).unwrap_or_else(WorkspacePath::root);
    let follow = |path: WorkspacePath, component| match component {
        Component::RootDir => Some(WorkspacePath::root()),
        Component::ParentDir => path.parent(),
        Component::Normal(name) => path.join(name.as_bytes()).ok(),
        Component::CurDir | Component::Prefix(_) => Some(path),
    };
    let mut paths = HashSet::new();
    for item in request.tasks.iter().flatten().flat_map(|it| &it.items) {
        let path = Path::new(item)
            .components()
            .try_fold(directory.clone(), follow);
        for ancestor in path.iter().flat_map(WorkspacePath::ancestors) {
            if !paths.insert(ancestor) {
                break;
            }
        }
    }
    paths
}
