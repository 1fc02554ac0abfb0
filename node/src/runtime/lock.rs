//! The lock that keeps a second node out of a data directory, and the record of who holds it.
//!
//! Machines may share a home directory, so the holder need not be on this one.

use std::fs::{self, File, TryLockError};
use std::io::Write as _;
use std::path::Path;

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

pub(super) const LOCK_NAME: &str = "lock";
/// The last line of the record. Other programs have lock files with a process and a host too.
const LOCK_SIGNATURE: &str = "swarm node\n";

/// The process that has last locked a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataDirLockHolder {
    /// The host name of its machine.
    pub host: String,
    pid: Pid,
}

impl DataDirLockHolder {
    /// Returns `None` if no node has recorded itself in this directory. Blocks.
    pub fn of(dir: &Path) -> Option<Self> {
        let record = fs::read_to_string(dir.join(LOCK_NAME)).ok()?;
        let (pid, host) = record.lines().next()?.split_once(' ')?;
        Some(Self {
            host: host.to_owned(),
            pid: Pid::from_raw(pid.parse().ok().filter(|pid| *pid > 0)?)?,
        })
    }

    /// Whether its machine has another host name than this one.
    pub fn is_on_another_host(&self) -> bool {
        self.host != host_name()
    }

    /// Whether it is a process of this machine that still exists.
    pub fn is_running_here(&self) -> bool {
        !self.is_on_another_host() && test_kill_process(self.pid) != Err(Errno::SRCH)
    }
}

/// Whether a node is using a data directory. Blocks.
pub fn is_data_dir_locked(dir: &Path) -> bool {
    File::open(dir.join(LOCK_NAME))
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Whether a node has ever recorded itself in a directory. Blocks.
pub(super) fn has_signed_lock(dir: &Path) -> bool {
    fs::read_to_string(dir.join(LOCK_NAME)).is_ok_and(|it| it.ends_with(LOCK_SIGNATURE))
}

/// Locks a data directory until the returned file is closed.
pub(super) fn lock_data_dir(dir: &Path) -> Result<File, TryLockError> {
    let mut options = File::options();
    let opened = options
        .write(true)
        .create(true)
        .truncate(false)
        .open(dir.join(LOCK_NAME));
    let mut file = opened.map_err(TryLockError::Error)?;
    file.try_lock()?;

    // The record only improves a message, and a node must be able to start on a full disk.
    let record = format!("{} {}\n{LOCK_SIGNATURE}", std::process::id(), host_name());
    let _optional = file
        .set_len(0)
        .and_then(|()| file.write_all(record.as_bytes()));
    Ok(file)
}

fn host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}
