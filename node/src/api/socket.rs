//! Creates the API's Unix socket with the right permissions.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use swarm_api::{SOCKET_NAME, SocketDir, TEMP_SOCKET_NAME};

/// File mode of the socket in the data directory: only the owner may connect.
pub(super) const MODE_OWNER: u32 = 0o600;
/// File mode of the socket in a systemd runtime directory: the group may connect too.
pub(super) const MODE_GROUP: u32 = 0o660;

/// Creating the API's Unix socket failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {step} the socket `{path}`")]
pub struct ApiSocketCreationError {
    step: &'static str,
    path: PathBuf,
    source: io::Error,
}

/// Binds the socket in a directory that only this process uses, replacing a stale socket left by a
/// crashed process.
pub(super) fn listen(data: &Path, mode: u32) -> Result<UnixListener, ApiSocketCreationError> {
    let final_path = data.join(SOCKET_NAME);
    let temp_path = data.join(TEMP_SOCKET_NAME);
    let failed = |step| {
        let path = final_path.clone();
        move |source| ApiSocketCreationError { step, path, source }
    };
    match fs::remove_file(&temp_path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(failed("replace")(error));
        }
        _ => {}
    }
    let dir = SocketDir::open(data).map_err(failed("open the directory of"))?;
    let listener = UnixListener::bind(dir.path(TEMP_SOCKET_NAME)).map_err(failed("create"))?;
    listener.set_nonblocking(true).map_err(failed("create"))?;
    // Set the mode before renaming the socket into place, so that no other user can connect in
    // between.
    fs::set_permissions(&temp_path, Permissions::from_mode(mode))
        .map_err(failed("set permissions on"))?;
    fs::rename(&temp_path, &final_path).map_err(failed("rename"))?;
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use swarm_api::connect_socket as connect;

    use super::*;

    #[tokio::test]
    async fn only_the_owner_may_connect() {
        let data = tempfile::tempdir().unwrap();
        let _listener = listen(data.path(), MODE_OWNER).unwrap();
        let mode = fs::metadata(data.path().join(SOCKET_NAME))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, MODE_OWNER);
        connect(data.path()).await.unwrap();
    }

    #[tokio::test]
    async fn stale_socket_is_replaced() {
        let data = tempfile::tempdir().unwrap();
        drop(listen(data.path(), MODE_OWNER).unwrap());
        assert!(connect(data.path()).await.is_err());
        let _listener = listen(data.path(), MODE_OWNER).unwrap();
        connect(data.path()).await.unwrap();
    }

    #[tokio::test]
    async fn socket_path_may_exceed_sun_path_limit() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("d".repeat(120));
        fs::create_dir(&data).unwrap();
        let _listener = listen(&data, MODE_OWNER).unwrap();
        connect(&data).await.unwrap();
    }
}
