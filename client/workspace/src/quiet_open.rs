//! Opens files without changing their access times.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::{fs, io};

use rustix::fs::{Mode, OFlags};

/// Opens one of the user's files for reading. Where the system allows it, the access time stays as it
/// is, so that the tasks of a later run see the user's own. It does not wait for the writer of a FIFO.
///
/// # Errors
///
/// Like [`fs::File::open`].
pub fn open_quietly(path: &Path) -> io::Result<fs::File> {
    Ok(open_without_access_time(path, OFlags::NONBLOCK)?.into())
}

pub(crate) fn open_without_access_time(path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    let flags = flags | OFlags::RDONLY | OFlags::CLOEXEC;
    #[cfg(target_os = "linux")]
    match rustix::fs::open(path, flags | OFlags::NOATIME, Mode::empty()) {
        // Only the owner of a file may use the flag.
        Err(rustix::io::Errno::PERM) => {}
        opened => return opened,
    }
    rustix::fs::open(path, flags, Mode::empty())
}
