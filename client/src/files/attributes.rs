//! The metadata that a file has besides its mode and times: its owner, ACL and extended attributes.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::Path;

use rustix::fs::{XattrFlags, fgetxattr, flistxattr, fremovexattr, fsetxattr, llistxattr};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// Linux's limit on the value of an attribute, and on the list of a file's names.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// The numeric ids of a file's user and group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileOwner {
    pub(super) uid: u32,
    pub(super) gid: u32,
}

/// What a new file or directory needs in order to stand in for another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileAttributes {
    pub(super) owner: FileOwner,
    /// Names and values. The ACLs come last, since they may make the file read-only.
    extended: Vec<(ByteBuf, ByteBuf)>,
}

/// Whether a file has an ACL, or extended attributes of the user.
pub(super) fn has_extended_attributes(path: &Path) -> bool {
    let mut names = vec![0_u8; ATTRIBUTE_BYTES_MAX];
    let len = llistxattr(path, &mut names[..]).unwrap_or(0);
    own_names(&names[..len]).next().is_some()
}

impl FileAttributes {
    pub(super) fn read(file: &File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let mut extended = Vec::new();
        for name in list_names(file) {
            let mut value = vec![0_u8; ATTRIBUTE_BYTES_MAX];
            let len = fgetxattr(file, &name[..], &mut value[..])?;
            extended.push((name, ByteBuf::from(&value[..len])));
        }
        extended.sort_by_key(|(name, _)| name.starts_with(b"system."));
        let owner = FileOwner {
            uid: metadata.uid(),
            gid: metadata.gid(),
        };
        Ok(Self { owner, extended })
    }

    /// Gives them to a new file on the same file system, in place of those that it has inherited. The
    /// owner is set as far as the user may; an undo compares it.
    pub(super) fn apply(&self, file: &File) -> io::Result<()> {
        let _needs_membership = fchown(file, None, Some(self.owner.gid));
        let _needs_root = fchown(file, Some(self.owner.uid), None);
        for inherited in list_names(file)
            .iter()
            .filter(|it| it.starts_with(b"system."))
        {
            fremovexattr(file, &inherited[..])?;
        }
        for (name, value) in &self.extended {
            fsetxattr(file, &name[..], value, XattrFlags::empty())?;
        }
        Ok(())
    }
}

/// Empty if the file system has no extended attributes.
fn list_names(file: &File) -> Vec<ByteBuf> {
    let mut names = vec![0_u8; ATTRIBUTE_BYTES_MAX];
    let len = flistxattr(file, &mut names[..]).unwrap_or(0);
    own_names(&names[..len]).map(ByteBuf::from).collect()
}

fn own_names(list: &[u8]) -> impl Iterator<Item = &[u8]> {
    let names = list.split(|byte| *byte == 0);
    names.filter(|it| it.starts_with(b"user.") || it.starts_with(b"system.posix_acl_"))
}
