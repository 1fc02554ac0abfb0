//! The metadata that a file has besides its mode and times: its owner, ACL and extended attributes.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::Path;

use rustix::fs::{XattrFlags, fgetxattr, flistxattr, fsetxattr, llistxattr};

/// Linux's limit on the value of an attribute, and on the list of a file's names.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// Whether a file has an ACL, or extended attributes of the user.
pub(super) fn has_extended_attributes(path: &Path) -> bool {
    let mut names = vec![0_u8; ATTRIBUTE_BYTES_MAX];
    let len = llistxattr(path, &mut names[..]).unwrap_or(0);
    own_names(&names[..len]).next().is_some()
}

/// Copies those to a new file on the same file system, and the owner and group as far as the user may.
pub(super) fn copy_attributes(source: &File, copy: &File) -> io::Result<()> {
    let metadata = source.metadata()?;
    let _needs_membership = fchown(copy, None, Some(metadata.gid()));
    let _needs_root = fchown(copy, Some(metadata.uid()), None);
    let mut names = vec![0_u8; ATTRIBUTE_BYTES_MAX];
    let len = flistxattr(source, &mut names[..]).unwrap_or(0);
    let mut names = Vec::from_iter(own_names(&names[..len]));
    // The ACL comes last, since it may make the file read-only.
    names.sort_by_key(|it| it.starts_with(b"system."));
    for name in names {
        let mut value = vec![0_u8; ATTRIBUTE_BYTES_MAX];
        let len = fgetxattr(source, name, &mut value[..])?;
        fsetxattr(copy, name, &value[..len], XattrFlags::empty())?;
    }
    Ok(())
}

fn own_names(list: &[u8]) -> impl Iterator<Item = &[u8]> {
    let names = list.split(|byte| *byte == 0);
    names.filter(|it| it.starts_with(b"user.") || *it == b"system.posix_acl_access")
}
