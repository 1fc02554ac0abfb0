//! File leases, which tell whether another program has a file open. See `fcntl(2)`.
//!
//! Linux grants a write lease only on a file that has no other open descriptor, and a read lease
//! only on one that nobody can write to. It refuses others with [`io::ErrorKind::WouldBlock`].

use std::fs::File;
use std::io;

/// Takes a lease and releases it at once.
pub fn probe_lease(file: &File, lease: impl Into<libc::c_int>) -> io::Result<()> {
    set_lease(file, lease).and_then(|()| set_lease(file, libc::F_UNLCK))
}

/// Takes or releases a lease. Only the file's owner may.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "rustix has no interface to leases")]
pub fn set_lease(file: &File, lease: impl Into<libc::c_int>) -> io::Result<()> {
    use std::os::fd::AsRawFd;

    /// The `libc` crate lacks this command.
    const F_SETSIG: libc::c_int = 10;

    let control = |command: libc::c_int, argument: libc::c_int| {
        // SAFETY: The descriptor is open, and these commands take an integer.
        match unsafe { libc::fcntl(file.as_raw_fd(), command, argument) } {
            -1 => Err(io::Error::last_os_error()),
            _ => Ok(()),
        }
    };
    // Opening a leased file signals the holder. SIGIO would kill it, whereas SIGURG is ignored.
    control(F_SETSIG, libc::SIGURG)?;
    control(libc::F_SETLEASE, lease.into())
}

#[cfg(not(target_os = "linux"))]
pub fn set_lease(_file: &File, _lease: impl Into<libc::c_int>) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
