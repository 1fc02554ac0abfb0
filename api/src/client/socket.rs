//! Locates and connects to a node's Unix socket.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::process::geteuid;
use tokio::net::UnixStream;

/// Name of the socket in the data directory.
pub const SOCKET_NAME: &str = "api.sock";
/// The socket's temporary name until its permissions have been set.
pub const TEMP_SOCKET_NAME: &str = "api.sock.new";
/// A directory whose socket is a proxy for a node on another machine has this file, with its URL.
pub const REMOTE_NODE_FILE: &str = "remote-node";
/// The socket directory of a node that runs as a system service. Members of the service's group may
/// connect.
const SYSTEM_SOCKET_DIR: &str = "/run/swarm";
/// `sockaddr_un` holds a path of 108 bytes on Linux and 104 elsewhere, including the terminating
/// NUL.
const PATH_BYTES_MAX: usize = 103;

/// Returns the directory of the node to connect to by default: `user_dir`, or the system service's
/// directory if that has an API socket and `user_dir` does not.
pub fn default_node_dir(user_dir: PathBuf) -> PathBuf {
    let has_node = |dir: &Path| dir.join(SOCKET_NAME).exists();
    if !has_node(&user_dir) && has_node(SYSTEM_SOCKET_DIR.as_ref()) {
        SYSTEM_SOCKET_DIR.into()
    } else {
        user_dir
    }
}

/// Returns the URL of the node that this directory is a proxy for, if the node is not on this machine.
pub fn remote_node_of(node_dir: &Path) -> Option<String> {
    std::fs::read_to_string(node_dir.join(REMOTE_NODE_FILE)).ok()
}

/// Connects to the socket of the node with this data directory.
///
/// # Errors
///
/// Fails with `PermissionDenied` if another user has taken a part of the path in a directory such as
/// `/var/tmp`, and could thereby pose as the user's node.
pub async fn connect(data_dir: &Path) -> io::Result<UnixStream> {
    let stream = UnixStream::connect(SocketDir::open(data_dir)?.path(SOCKET_NAME)).await?;
    if !stream
        .peer_cred()
        .is_ok_and(|it| it.uid() == geteuid().as_raw())
    {
        let socket = std::path::absolute(data_dir.join(SOCKET_NAME))?;
        check_owners(&socket)?;
        check_owners(&socket.canonicalize()?)?;
    }
    Ok(stream)
}

/// Applies the rule of Linux's `fs.protected_symlinks` to every component of an absolute path.
fn check_owners(path: &Path) -> io::Result<()> {
    for (entry, directory) in path.ancestors().zip(path.ancestors().skip(1)) {
        let (owner, directory) = (entry.symlink_metadata()?.uid(), directory.metadata()?);
        let is_world_writable = directory.mode() & 0o002 != 0;
        if is_world_writable && ![0, geteuid().as_raw(), directory.uid()].contains(&owner) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
    }
    Ok(())
}

/// A data directory, with socket paths that fit in `sockaddr_un` however long the directory's own
/// path is.
pub struct SocketDir<'a> {
    data_dir: &'a Path,
    /// The open directory, if its path is too long for a socket address. Paths then go through
    /// `/proc/self/fd`.
    handle: Option<File>,
}

impl<'a> SocketDir<'a> {
    /// Opens the directory if its path is too long for a socket address.
    pub fn open(data_dir: &'a Path) -> io::Result<Self> {
        let longest = data_dir.join(TEMP_SOCKET_NAME).as_os_str().len();
        let handle = if longest > PATH_BYTES_MAX {
            Some(File::open(data_dir)?)
        } else {
            None
        };
        Ok(Self { data_dir, handle })
    }

    /// Returns a path to `name` that is short enough for a socket address.
    pub fn path(&self, name: &str) -> PathBuf {
        match &self.handle {
            Some(dir) => PathBuf::from(format!("/proc/self/fd/{}/{name}", dir.as_raw_fd())),
            None => self.data_dir.join(name),
        }
    }
}
