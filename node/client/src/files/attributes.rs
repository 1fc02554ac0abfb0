//! The metadata that a file has besides its mode and times: its owner, ACL and extended attributes.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::Path;

use rustix::fs::{
    XattrFlags, fgetxattr, flistxattr, fremovexattr, fsetxattr, lgetxattr, llistxattr,
};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// Linux's limit on the value of an attribute, and on the list of a file's names.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;
/// Enough for 500 entries, which is about as many as ext4 stores.
const ACL_BYTES_MAX: usize = 4096;

/// How the attributes start that file servers, sync clients and container runtimes add to every file.
const BOOKKEEPING_PREFIXES: [&[u8]; 5] = [
    b"user.DOSATTRIB",
    b"user.com.dropbox.",
    b"user.containers.",
    b"user.fuseoverlayfs.",
    b"user.overlay.",
];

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
    has_attribute(path, |_| true)
}

/// Whether a file has extended attributes of the user, which unlike an ACL it cannot inherit.
pub(super) fn has_user_attributes(path: &Path) -> bool {
    has_attribute(path, |name| {
        name.starts_with(b"user.") && !BOOKKEEPING_PREFIXES.iter().any(|it| name.starts_with(it))
    })
}

fn has_attribute(path: &Path, is_wanted: impl Fn(&[u8]) -> bool) -> bool {
    let mut names = vec![0_u8; ATTRIBUTE_BYTES_MAX];
    let len = llistxattr(path, &mut names[..]).unwrap_or(0);
    own_names(&names[..len]).any(is_wanted)
}

/// The permission bits that a directory's default ACL allows its new entries, in place of the umask.
///
/// Source: `acl(5)`, and `linux/posix_acl_xattr.h` for the format.
pub(super) fn default_acl_mode(directory: &Path) -> Option<u32> {
    const HEADER_BYTES: usize = 4;
    const ENTRY_BYTES: usize = 8;
    const OWNER_TAG: u8 = 0x01;
    const GROUP_TAG: u8 = 0x04;
    const MASK_TAG: u8 = 0x10;
    const OTHERS_TAG: u8 = 0x20;

    let mut acl = [0_u8; ACL_BYTES_MAX];
    let len = lgetxattr(directory, "system.posix_acl_default", &mut acl[..]).ok()?;
    // An entry starts with its tag and its permissions, which are small little-endian numbers of 16 bits.
    let (entries, _) = acl.get(HEADER_BYTES..len)?.as_chunks::<ENTRY_BYTES>();
    let bits = |tag| {
        entries
            .iter()
            .find(|it| it[0] == tag)
            .map(|it| u32::from(it[2]))
    };
    let group = bits(MASK_TAG).or_else(|| bits(GROUP_TAG))?;
    Some(bits(OWNER_TAG)? << 6 | group << 3 | bits(OTHERS_TAG)?)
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
