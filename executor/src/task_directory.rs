//! Reads and removes directories that tasks have written to, whatever they contain.
//!
//! Always true: no link inside such a directory, or in its place, leads outside.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, fchmod, fstat, openat, renameat, unlinkat};
use rustix::io::Errno;
use rustix::path::Arg;

/// Removes a folder with all its contents, however deep, and even if folders are closed; a link or a file is just removed.
/// `fs::remove_dir_all` needs stack and an open file for each level, so a task could crash its node with it.
pub fn remove_tree(top: &Path) -> io::Result<()> {
    let Some(folder) = remove_or_enter(CWD, top)? else { return Ok(()) };
    while lift(&folder)? {}
    fs::remove_dir(top)
}

/// Removes the files in a folder, and replaces its folders by their contents. Returns whether there were any.
fn lift(top: &File) -> io::Result<bool> {
    let mut any = false;
    for name in names_in(top)? {
        let name = name?;
        let Some(folder) = remove_or_enter(top, &name)? else { continue };
        any = true;
        for inner in names_in(&folder)? {
            let inner = inner?;
            if remove_or_enter(&folder, &inner)?.is_some() {
                renameat(&folder, &inner, top, format!("{:032x}", fastrand::u128(..)))?;
            }
        }
        unlinkat(top, &name, AtFlags::REMOVEDIR)?;
    }
    Ok(any)
}

/// Removes a file, or opens a folder. Resets the folder's mode first, since a command may have closed it.
fn remove_or_enter(parent: impl AsFd, name: impl Arg + Copy) -> io::Result<Option<File>> {
    match unlinkat(&parent, name, AtFlags::empty()) {
        Ok(()) => Ok(None),
        // The error for a folder depends on the system.
        Err(Errno::ISDIR | Errno::PERM) => {
            let folder = open_in(parent, name)?;
            // A worker may not call `fchmod`, and its guests cannot change modes.
            if !Mode::from_raw_mode(fstat(&folder)?.st_mode).contains(Mode::RWXU) {
                fchmod(&folder, Mode::RWXU)?;
            }
            Ok(Some(folder))
        }
        Err(error) => Err(error.into()),
    }
}

/// The names in a folder.
pub fn names_in(folder: &File) -> io::Result<impl Iterator<Item = io::Result<CString>> + use<>> {
    let names = Dir::read_from(folder)?.map(|entry| Ok(entry?.file_name().to_owned()));
    Ok(names.filter(|name| !name.as_ref().is_ok_and(|name| [c".", c".."].contains(&name.as_c_str()))))
}

/// Opens a file or folder that a task has written, even if the task has closed it. Refuses links, so that the opened file is inside the
/// folder, even if another process changes it meanwhile. Does not block on a pipe.
pub fn open_in(folder: impl AsFd, name: impl Arg + Copy) -> io::Result<File> {
    let how = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let open = || openat(&folder, name, how, Mode::empty());
    let opened = match open() {
        Err(Errno::ACCESS) => unlock(&folder, name).and_then(|()| open()),
        opened => opened,
    };
    Ok(opened?.into())
}

/// Makes a file or folder accessible to its owner. `chmod` follows links, so it gets the `/proc` path of the opened file.
#[cfg(target_os = "linux")]
fn unlock(folder: impl AsFd, name: impl Arg) -> rustix::io::Result<()> {
    use std::os::fd::AsRawFd as _;

    let found = openat(folder, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    rustix::fs::chmod(format!("/proc/self/fd/{}", found.as_raw_fd()), Mode::RWXU)
}

#[cfg(not(target_os = "linux"))]
fn unlock(folder: impl AsFd, name: impl Arg) -> rustix::io::Result<()> {
    rustix::fs::chmodat(folder, name, Mode::RWXU, AtFlags::SYMLINK_NOFOLLOW)
}
