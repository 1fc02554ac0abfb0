//! The user's files as they would be after some operations, so that an undo can be tried before it is made.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};

use rustix::fs::OFlags;
use swarm_protocol::Hash;
use swarm_protocol::workspace::WorkspacePath;

use super::operations::UndoOperation;
use crate::files::apply::is_open_for_writing;
use crate::files::tree::{FileStatus, FileTree, LocalFileKind, contains_at};

/// The disk, with the effects of the simulated operations laid over it.
#[derive(Default)]
pub(super) struct FileView {
    pub tree: FileTree,
    /// `None` for a path that has become vacant.
    simulated: BTreeMap<WorkspacePath, Option<ViewedFile>>,
    /// The changed files that have several hard links, by their inodes.
    linked: BTreeMap<u64, ViewedFile>,
}

#[derive(Clone, Debug)]
pub(super) struct ViewedFile {
    pub status: FileStatus,
    /// Where the disk has its entries, or its content as the first `status.len` bytes. `None` for a new directory.
    source: Option<WorkspacePath>,
}

impl ViewedFile {
    fn shared_inode(&self) -> Option<u64> {
        (self.status.links > 1 && !self.status.is_directory()).then_some(self.status.inode)
    }
}

impl FileView {
    pub(super) fn get(&mut self, path: &WorkspacePath) -> io::Result<Option<ViewedFile>> {
        let file = self.look_up(path)?;
        let inode = file.as_ref().and_then(ViewedFile::shared_inode);
        Ok(inode.and_then(|it| self.linked.get(&it).cloned()).or(file))
    }

    fn look_up(&mut self, path: &WorkspacePath) -> io::Result<Option<ViewedFile>> {
        let mut ancestors = path.ancestors();
        let nearest = ancestors.find_map(|it| self.simulated.get_key_value(&it));
        let source = match nearest {
            None => path.clone(),
            Some((simulated, file)) if simulated == path => return Ok(file.clone()),
            Some((
                directory,
                Some(ViewedFile {
                    source: Some(source),
                    ..
                }),
            )) => rebase(path, directory, source)?,
            Some(_) => return Ok(None),
        };
        let status = self.tree.status(&source)?;
        let source = Some(source);
        Ok(status.map(|status| ViewedFile { status, source }))
    }

    /// The entries of the `directory` that is at `path`.
    pub(super) fn list(
        &mut self,
        path: &WorkspacePath,
        directory: &ViewedFile,
    ) -> io::Result<Vec<(WorkspacePath, FileStatus)>> {
        let names = directory
            .source
            .as_ref()
            .map(|it| self.tree.list(it))
            .transpose()?;
        let on_disk = names.iter().flatten().flat_map(|name| path.join(name));
        let simulated = self.simulated_below(path).into_iter();
        let simulated = simulated.filter(|it| it.parent().as_ref() == Some(path));
        let mut entries = Vec::new();
        for child in BTreeSet::from_iter(on_disk.chain(simulated)) {
            entries.extend(self.get(&child)?.map(|file| (child, file.status)));
        }
        Ok(entries)
    }

    /// Returns `None` unless it is a regular file that may be read.
    pub(super) fn hash(&mut self, file: &ViewedFile) -> Option<Hash> {
        let content = self.open(file)?.take(file.status.len);
        let hash = blake3::Hasher::new()
            .update_reader(content)
            .ok()?
            .finalize();
        Some(Hash::from_bytes(*hash.as_bytes()))
    }

    /// Whether the bytes of `file` after `offset` are the start of the file at `whole`.
    pub(super) fn ends_with_start_of(
        &mut self,
        file: &ViewedFile,
        offset: u64,
        whole: &WorkspacePath,
    ) -> bool {
        let mut compare = || {
            let len = file.status.len.checked_sub(offset)?;
            let whole = self.tree.open(whole, OFlags::RDONLY).ok()?;
            contains_at(&self.open(file)?, offset, &whole, len).ok()
        };
        compare() == Some(true)
    }

    pub(super) fn is_open_for_writing(&mut self, file: &ViewedFile) -> bool {
        let source = file.source.as_ref();
        source.is_some_and(|it| is_open_for_writing(&mut self.tree, it))
    }

    /// Changes the view as the operation would change the disk.
    pub(super) fn simulate(&mut self, operation: &UndoOperation) -> io::Result<()> {
        match operation {
            UndoOperation::Displace { path, .. } | UndoOperation::RemoveDirectory { path } => {
                self.vacate(path);
            }
            UndoOperation::Rename { from, to, .. } => {
                let file = self.get(from)?;
                for (child, file) in self.vacate(from) {
                    self.simulated.insert(rebase(&child, from, to)?, file);
                }
                self.simulated.insert(to.clone(), file);
            }
            UndoOperation::Truncate { path, len, .. } => {
                self.update(path, |file| file.status.len = *len)?;
            }
            UndoOperation::Rewrite { path, copy, .. } => {
                let len = self.get(copy)?.map_or(0, |it| it.status.len);
                self.update(path, |file| {
                    file.status.len = len;
                    file.source = Some(copy.clone());
                })?;
            }
            UndoOperation::CreateDirectory { path, mode, .. } => {
                // Any directory will do as a model.
                let model = self.tree.status(&WorkspacePath::root())?;
                let new = model.map(|status| ViewedFile {
                    status,
                    source: None,
                });
                let directory = self.get(path)?.or(new);
                self.simulated.insert(path.clone(), directory);
                self.update(path, |directory| directory.status.mode = *mode)?;
            }
            UndoOperation::SetMetadata {
                path,
                mode,
                modified,
            } => {
                self.update(path, |ViewedFile { status, .. }| {
                    status.mode = mode.unwrap_or(status.mode);
                    status.modified = modified.unwrap_or(status.modified);
                })?;
            }
        }
        Ok(())
    }

    fn update(
        &mut self,
        path: &WorkspacePath,
        change: impl FnOnce(&mut ViewedFile),
    ) -> io::Result<()> {
        let mut file = self.get(path)?.ok_or(io::ErrorKind::NotFound)?;
        change(&mut file);
        self.linked
            .extend(file.shared_inode().map(|it| (it, file.clone())));
        self.simulated.insert(path.clone(), Some(file));
        Ok(())
    }

    /// Returns what was simulated at or below the path.
    fn vacate(&mut self, path: &WorkspacePath) -> Vec<(WorkspacePath, Option<ViewedFile>)> {
        let paths = self.simulated_below(path);
        let removed = Vec::from_iter(
            paths
                .iter()
                .filter_map(|it| self.simulated.remove_entry(it)),
        );
        self.simulated.insert(path.clone(), None);
        removed
    }

    fn simulated_below(&self, directory: &WorkspacePath) -> Vec<WorkspacePath> {
        let following = self.simulated.range(directory..).map(|(path, _)| path);
        following
            .take_while(|it| it.starts_with(directory))
            .cloned()
            .collect()
    }

    fn open(&mut self, file: &ViewedFile) -> Option<std::fs::File> {
        let source = file
            .source
            .as_ref()
            .filter(|_| file.status.kind == LocalFileKind::Regular)?;
        self.tree.open(source, OFlags::RDONLY).ok()
    }
}

/// What `path`, which is at or below `old`, becomes if that is renamed to `new`.
fn rebase(
    path: &WorkspacePath,
    old: &WorkspacePath,
    new: &WorkspacePath,
) -> io::Result<WorkspacePath> {
    let mut below = path.components().skip(old.components().count());
    below
        .try_fold(new.clone(), |parent, name| parent.join(name))
        .map_err(io::Error::other)
}
