//! Writes the merged tree of some layers to disk, with hard links to their files.
//!
//! Invariants:
//! - Every system call gets a single name from the tree, relative to a directory that this module
//!   created, and fails if that name exists. No symbolic link is followed.
//! - A file that is shared with a layer is never modified.

use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use rustix::io::Errno;
use swarm_protocol::Hash;
use swarm_protocol::workspace::WorkspacePath;

use crate::cache::UnpackedLayer;
use crate::error::{InvalidLayer, LayerMergeError};
use crate::index::{IndexReader, ModificationTime};
use crate::limits::LAYER_BYTES_MAX;
use crate::quota::{BLOCK_BYTES, DiskReservation};
use crate::tree::{DirectoryId, MergedTree, MountPointKind, TreeNode};

/// The space that a directory needs for an entry besides its name, rounded up.
const DIRECTORY_ENTRY_BYTES: u64 = 32;

struct RootWriter<'a, 'cache> {
    tree: &'a MergedTree,
    layers: &'a [Arc<UnpackedLayer>],
    reservation: &'a mut DiskReservation<'cache>,
    copied_bytes: u64,
}

/// Merges layers into an empty directory. After an error, the caller deletes the directory.
pub(crate) fn merge_into(
    directory: &Path,
    layers: &[Arc<UnpackedLayer>],
    mount_points: &BTreeMap<WorkspacePath, MountPointKind>,
    reservation: &mut DiskReservation<'_>,
    memory_bytes_max: u64,
) -> Result<(), LayerMergeError> {
    let mut tree = MergedTree::new();
    for (position, layer) in layers.iter().enumerate() {
        apply_layer(&mut tree, position, layer, memory_bytes_max)?;
    }
    add_mount_points(&mut tree, mount_points)?;
    let mut writer = RootWriter {
        tree: &tree,
        layers,
        reservation,
        copied_bytes: 0,
    };
    writer.write_directory(DirectoryId::ROOT, &File::open(directory)?)
}

fn apply_layer(
    tree: &mut MergedTree,
    layer_position: usize,
    layer: &UnpackedLayer,
    memory_bytes_max: u64,
) -> Result<(), LayerMergeError> {
    let unreadable = |error| read_error(layer.hash(), error);
    let mut index = IndexReader::open(layer.directory()).map_err(unreadable)?;
    let mut position = 0;
    while let Some(entry) = index.next_entry().map_err(unreadable)? {
        let applied = tree.apply(layer_position, position, &entry);
        applied.map_err(|source| LayerMergeError::Invalid {
            layer: layer.hash(),
            path: entry.0,
            source,
        })?;
        if tree.memory_bytes() > memory_bytes_max {
            return Err(LayerMergeError::Memory { memory_bytes_max });
        }
        position += 1;
    }
    Ok(())
}

fn add_mount_points(
    tree: &mut MergedTree,
    mount_points: &BTreeMap<WorkspacePath, MountPointKind>,
) -> Result<(), LayerMergeError> {
    let is_file = |path| mount_points.get(&path) == Some(&MountPointKind::File);
    for (path, kind) in mount_points {
        let added = if path.ancestors().skip(1).any(is_file) {
            Err(InvalidLayer::ParentNotDirectory)
        } else {
            tree.add_mount_point(path, *kind)
        };
        added.map_err(|source| LayerMergeError::MountPoint {
            path: path.clone(),
            source,
        })?;
    }
    Ok(())
}

impl RootWriter<'_, '_> {
    fn write_directory(&mut self, id: DirectoryId, opened: &File) -> Result<(), LayerMergeError> {
        let directory = self.tree.directory(id);
        let children = directory.children.iter();
        let bytes = children.map(|(name, child)| entry_bytes(name, &child.node));
        self.reserve(BLOCK_BYTES + bytes.sum::<u64>())?;
        for (name, child) in &directory.children {
            match &child.node {
                TreeNode::Directory(id) => {
                    self.write_directory(*id, &create_directory(opened, name)?)?;
                }
                TreeNode::File { layer, entry } => self.link_file(*layer, *entry, opened, name)?,
                TreeNode::Symlink(target, mtime) => create_symlink(opened, name, target, *mtime)?,
                TreeNode::EmptyFile => drop(create_file(opened, name)?),
                TreeNode::Special => {}
            }
        }
        opened.set_permissions(Permissions::from_mode(directory.mode.into()))?;
        // Last, because creating an entry updates the time.
        rustix::fs::futimens(opened, &directory.mtime.timestamps()).map_err(io::Error::from)?;
        Ok(())
    }

    fn link_file(
        &mut self,
        layer: usize,
        entry: usize,
        parent: &File,
        name: &[u8],
    ) -> Result<(), LayerMergeError> {
        let layer = &self.layers[layer];
        let source = layer.directory().join(entry.to_string());
        match rustix::fs::linkat(CWD, &source, parent, name, AtFlags::empty()) {
            Ok(()) => Ok(()),
            // The file has too many links, or the file system supports none.
            Err(Errno::MLINK | Errno::PERM | Errno::OPNOTSUPP) => {
                self.copy_file(&source, parent, name)
            }
            Err(errno) => Err(read_error(layer.hash(), errno.into())),
        }
    }

    fn copy_file(
        &mut self,
        source: &Path,
        parent: &File,
        name: &[u8],
    ) -> Result<(), LayerMergeError> {
        let mut source = File::open(source)?;
        let metadata = source.metadata()?;
        let bytes = metadata.len().max(1).next_multiple_of(BLOCK_BYTES);
        self.copied_bytes += bytes;
        if self.copied_bytes > LAYER_BYTES_MAX {
            return Err(LayerMergeError::Quota(InvalidLayer::TooLarge.into()));
        }
        self.reserve(bytes)?;
        let mut copy = create_file(parent, name)?;
        io::copy(&mut source, &mut copy)?;
        copy.set_permissions(metadata.permissions())?;
        Ok(copy.set_modified(metadata.modified()?)?)
    }

    fn reserve(&mut self, bytes: u64) -> Result<(), LayerMergeError> {
        self.reservation.add(bytes).map_err(LayerMergeError::Quota)
    }
}

/// The space for an entry, without the content of a subdirectory.
fn entry_bytes(name: &[u8], node: &TreeNode) -> u64 {
    let inode_bytes = match node {
        TreeNode::Symlink(..) | TreeNode::EmptyFile => BLOCK_BYTES,
        TreeNode::Directory(_) | TreeNode::File { .. } | TreeNode::Special => 0,
    };
    DIRECTORY_ENTRY_BYTES + name.len() as u64 + inode_bytes
}

fn create_directory(parent: &File, name: &[u8]) -> io::Result<File> {
    rustix::fs::mkdirat(parent, name, Mode::RWXU)?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(parent, name, flags, Mode::empty())?.into())
}

fn create_file(parent: &File, name: &[u8]) -> io::Result<File> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(parent, name, flags, Mode::from_raw_mode(0o644))?.into())
}

fn create_symlink(
    parent: &File,
    name: &[u8],
    target: &[u8],
    mtime: ModificationTime,
) -> io::Result<()> {
    rustix::fs::symlinkat(target, parent, name)?;
    rustix::fs::utimensat(parent, name, &mtime.timestamps(), AtFlags::SYMLINK_NOFOLLOW)?;
    Ok(())
}

/// Distinguishes a layer whose files were deleted or overwritten from a transient failure.
fn read_error(layer: Hash, source: io::Error) -> LayerMergeError {
    match source.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
            LayerMergeError::Damaged { layer, source }
        }
        _ => LayerMergeError::Io(source),
    }
}
