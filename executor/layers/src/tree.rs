//! The merged file tree, in memory. This module does no I/O.
//!
//! Entries apply in order, with the same result as in `umoci unpack`:
//! - An entry replaces what is at its path, except that two directories are merged.
//! - Symbolic links among its parents are followed as if the tree were `/`. Missing parents are
//!   created.
//! - A whiteout hides only what lower layers provide, wherever it is in its own layer.
//!
//! Invariant: every name is a single path component, and neither `.` nor `..`.

use std::collections::BTreeMap;
use std::mem;
use std::rc::Rc;

use swarm_protocol::workspace::WorkspacePath;

use crate::error::InvalidLayer;
use crate::index::{IndexEntry, IndexEntryKind, ModificationTime};
use crate::limits::{
    DIRECTORIES_MAX, MERGE_STEPS_MAX, NAME_BYTES_MAX, PATH_DEPTH_MAX, SYMLINKS_FOLLOWED_MAX,
};
use crate::unpack::EntryBudget;

/// The mode of a directory that no layer has an entry for.
const IMPLICIT_DIRECTORY_MODE: u16 = 0o755;

/// What a sandbox mounts at a path of a merged root.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MountPointKind {
    Directory,
    File,
}

/// The result of applying layers, from the bottom up.
pub(crate) struct MergedTree {
    /// Indexed by [`DirectoryId`]. Directories that were replaced stay here, unreachable.
    directories: Vec<TreeDirectory>,
    /// The position of the layer that is being applied.
    layer: usize,
    budget: EntryBudget,
    steps: usize,
}

#[derive(Clone, Copy)]
pub(crate) struct DirectoryId(usize);

pub(crate) struct TreeDirectory {
    pub(crate) mode: u16,
    pub(crate) mtime: ModificationTime,
    pub(crate) children: BTreeMap<Box<[u8]>, TreeChild>,
}

pub(crate) struct TreeChild {
    pub(crate) node: TreeNode,
    /// The highest layer with an entry at or below this path.
    layer: usize,
}

#[derive(Clone)]
pub(crate) enum TreeNode {
    Directory(DirectoryId),
    /// The file that a layer stores for the entry at this position of its index.
    File {
        layer: usize,
        entry: usize,
    },
    Symlink(Rc<[u8]>, ModificationTime),
    /// A mount point that no layer provides.
    EmptyFile,
    /// A device or FIFO, which is not written to disk.
    Special,
}

impl DirectoryId {
    pub(crate) const ROOT: Self = Self(0);
}

impl TreeDirectory {
    fn implicit() -> Self {
        Self {
            mode: IMPLICIT_DIRECTORY_MODE,
            mtime: ModificationTime::default(),
            children: BTreeMap::new(),
        }
    }
}

impl MergedTree {
    pub(crate) fn new() -> Self {
        Self {
            directories: vec![TreeDirectory::implicit()],
            layer: 0,
            budget: EntryBudget::default(),
            steps: 0,
        }
    }

    pub(crate) fn directory(&self, id: DirectoryId) -> &TreeDirectory {
        &self.directories[id.0]
    }

    /// An upper bound for the memory that the tree takes, in bytes.
    pub(crate) const fn memory_bytes(&self) -> u64 {
        // Even one child takes a whole B-tree node.
        const DIRECTORY_BYTES: u64 = 850;
        self.budget.memory_bytes() + self.directories.len() as u64 * DIRECTORY_BYTES
    }

    /// Applies the entry at `position` in the index of `layer`.
    pub(crate) fn apply(
        &mut self,
        layer: usize,
        position: usize,
        entry: &IndexEntry,
    ) -> Result<(), InvalidLayer> {
        self.layer = layer;
        self.budget.add(entry.path_bytes())?;
        let IndexEntry(path, kind) = entry;
        let node = match kind {
            IndexEntryKind::Whiteout => return self.apply_whiteout(path),
            IndexEntryKind::Opaque => return self.apply_opaque(path),
            IndexEntryKind::Directory(mode, mtime) => {
                return self.apply_directory(path, *mode, *mtime);
            }
            IndexEntryKind::File => TreeNode::File {
                layer,
                entry: position,
            },
            IndexEntryKind::Symlink(target, mtime) => TreeNode::Symlink(target[..].into(), *mtime),
            IndexEntryKind::HardLink(target) => self.hard_link_target(target)?,
            IndexEntryKind::Special => TreeNode::Special,
        };
        let (parents, name) = self.resolve_parents(path)?;
        let parent = self.create_directories(&parents)?;
        self.insert(parent, name, node);
        Ok(())
    }

    /// Makes `path` a directory or regular file whose parents are directories. Links are replaced
    /// rather than followed, because bubblewrap before 0.12 would follow them on the host.
    pub(crate) fn add_mount_point(
        &mut self,
        path: &WorkspacePath,
        kind: MountPointKind,
    ) -> Result<(), InvalidLayer> {
        let mut names: Vec<_> = path.components().collect();
        if names.len() > PATH_DEPTH_MAX {
            return Err(InvalidLayer::PathTooDeep);
        }
        if names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
            return Err(InvalidLayer::NameTooLong);
        }
        let file_name = match kind {
            MountPointKind::Directory => None,
            MountPointKind::File => Some(names.pop().ok_or(InvalidLayer::RootNotDirectory)?),
        };
        let mut parent = DirectoryId::ROOT;
        for name in names {
            parent = self.ensure_directory(parent, name)?;
        }
        if let Some(name) = file_name
            && !matches!(self.child(parent, name), Some(TreeNode::File { .. }))
        {
            self.insert(parent, name, TreeNode::EmptyFile);
        }
        Ok(())
    }

    fn apply_directory(
        &mut self,
        path: &WorkspacePath,
        mode: u16,
        mtime: ModificationTime,
    ) -> Result<(), InvalidLayer> {
        let mut id = DirectoryId::ROOT;
        if !path.is_root() {
            let (parents, name) = self.resolve_parents(path)?;
            let parent = self.create_directories(&parents)?;
            id = self.ensure_directory(parent, name)?;
        }
        let directory = &mut self.directories[id.0];
        directory.mode = mode;
        directory.mtime = mtime;
        Ok(())
    }

    fn apply_whiteout(&mut self, path: &WorkspacePath) -> Result<(), InvalidLayer> {
        let (parents, name) = self.resolve_parents(path)?;
        let Some(parent) = self.find_directory(&parents) else {
            return Ok(());
        };
        let children = &mut self.directories[parent.0].children;
        match children.get(name) {
            Some(child) if child.layer < self.layer => drop(children.remove(name)),
            Some(&TreeChild {
                node: TreeNode::Directory(id),
                ..
            }) => self.remove_lower_entries(id)?,
            _ => {}
        }
        Ok(())
    }

    fn apply_opaque(&mut self, path: &WorkspacePath) -> Result<(), InvalidLayer> {
        let names = self.resolve(path.components())?;
        match self.find_directory(&names) {
            Some(id) => self.remove_lower_entries(id),
            None => Ok(()),
        }
    }

    /// Removes everything inside a directory that the current layer did not provide.
    fn remove_lower_entries(&mut self, id: DirectoryId) -> Result<(), InvalidLayer> {
        let mut children = mem::take(&mut self.directories[id.0].children);
        self.count_steps(children.len())?;
        children.retain(|_, child| child.layer == self.layer);
        for child in children.values() {
            if let TreeNode::Directory(subdirectory) = child.node {
                self.remove_lower_entries(subdirectory)?;
            }
        }
        self.directories[id.0].children = children;
        Ok(())
    }

    /// The target may belong to a lower layer.
    fn hard_link_target(&mut self, target: &WorkspacePath) -> Result<TreeNode, InvalidLayer> {
        let (parents, name) = self.resolve_parents(target)?;
        let parent = self.find_directory(&parents);
        match parent.and_then(|parent| self.child(parent, name)).cloned() {
            None | Some(TreeNode::Directory(_)) => {
                Err(InvalidLayer::HardLinkTarget(target.clone()))
            }
            // It is written as another symbolic link, with its own copy of the target.
            Some(TreeNode::Symlink(target, mtime)) => {
                self.budget.add_bytes(target.len())?;
                Ok(TreeNode::Symlink(target, mtime))
            }
            Some(node) => Ok(node),
        }
    }

    /// Splits a path into its resolved parents and its last component.
    fn resolve_parents<'a>(
        &mut self,
        path: &'a WorkspacePath,
    ) -> Result<(Vec<Vec<u8>>, &'a [u8]), InvalidLayer> {
        let mut names = path.components();
        let name = names.next_back().ok_or(InvalidLayer::RootNotDirectory)?;
        let parents = self.resolve(names)?;
        if parents.len() >= PATH_DEPTH_MAX {
            return Err(InvalidLayer::PathTooDeep);
        }
        Ok((parents, name))
    }

    /// Returns the equivalent path without symbolic links. It need not exist.
    fn resolve<'a>(
        &mut self,
        names: impl DoubleEndedIterator<Item = &'a [u8]>,
    ) -> Result<Vec<Vec<u8>>, InvalidLayer> {
        let mut pending: Vec<_> = names.rev().map(<[u8]>::to_vec).collect();
        // Each name, with its directory if there is one.
        let mut resolved: Vec<(Vec<u8>, Option<DirectoryId>)> = Vec::new();
        let mut symlinks_followed = 0;
        while let Some(name) = pending.pop() {
            self.count_steps(1)?;
            match &name[..] {
                b"" | b"." => continue,
                b".." => {
                    resolved.pop();
                    continue;
                }
                _ if name.len() > NAME_BYTES_MAX => return Err(InvalidLayer::NameTooLong),
                _ => {}
            }
            let parent = resolved.last().map_or(Some(DirectoryId::ROOT), |it| it.1);
            match parent.and_then(|parent| self.child(parent, &name)) {
                Some(TreeNode::Symlink(target, _)) => {
                    symlinks_followed += 1;
                    if symlinks_followed > SYMLINKS_FOLLOWED_MAX {
                        return Err(InvalidLayer::TooManySymlinks);
                    }
                    if target.starts_with(b"/") {
                        resolved.clear();
                    }
                    pending.extend(target.rsplit(|byte| *byte == b'/').map(<[u8]>::to_vec));
                }
                Some(TreeNode::Directory(id)) => resolved.push((name, Some(*id))),
                _ => resolved.push((name, None)),
            }
        }
        Ok(resolved.into_iter().map(|(name, _)| name).collect())
    }

    fn find_directory(&self, names: &[Vec<u8>]) -> Option<DirectoryId> {
        let descend = |parent, name: &Vec<u8>| match self.child(parent, name)? {
            TreeNode::Directory(id) => Some(*id),
            _ => None,
        };
        names.iter().try_fold(DirectoryId::ROOT, descend)
    }

    /// Like `mkdir -p`, for a resolved path.
    fn create_directories(&mut self, names: &[Vec<u8>]) -> Result<DirectoryId, InvalidLayer> {
        let mut parent = DirectoryId::ROOT;
        for name in names {
            match self.child(parent, name) {
                Some(TreeNode::Directory(_)) => {}
                Some(_) => return Err(InvalidLayer::ParentNotDirectory),
                None => self.budget.add(name.len())?,
            }
            parent = self.ensure_directory(parent, name)?;
        }
        Ok(parent)
    }

    /// Returns the directory of this name, which replaces anything else, and marks it as part of
    /// the current layer.
    fn ensure_directory(
        &mut self,
        parent: DirectoryId,
        name: &[u8],
    ) -> Result<DirectoryId, InvalidLayer> {
        if let Some(child) = self.directories[parent.0].children.get_mut(name)
            && let TreeNode::Directory(id) = child.node
        {
            child.layer = self.layer;
            return Ok(id);
        }
        if self.directories.len() >= DIRECTORIES_MAX {
            return Err(InvalidLayer::TooManyDirectories);
        }
        let id = DirectoryId(self.directories.len());
        self.directories.push(TreeDirectory::implicit());
        self.insert(parent, name, TreeNode::Directory(id));
        Ok(id)
    }

    fn child(&self, parent: DirectoryId, name: &[u8]) -> Option<&TreeNode> {
        let child = self.directory(parent).children.get(name)?;
        Some(&child.node)
    }

    fn insert(&mut self, parent: DirectoryId, name: &[u8], node: TreeNode) {
        let layer = self.layer;
        let children = &mut self.directories[parent.0].children;
        children.insert(name.into(), TreeChild { node, layer });
    }

    fn count_steps(&mut self, steps: usize) -> Result<(), InvalidLayer> {
        self.steps += steps;
        if self.steps > MERGE_STEPS_MAX {
            return Err(InvalidLayer::TooManySteps);
        }
        Ok(())
    }
}
