//! The files that `swarm add` keeps on a host, whose home directory other hosts may share.
//!
//! ```text
//! ~/.local/lib/swarm/
//!   HASH/swarm, HASH/bubblewrap/    one version
//!   HASH/used-by/HOST/              a reference; the version is deleted with the last one
//!   hosts/HOST/swarm                a script that runs this host's version with its data directory
//!   hosts/HOST/installation.json
//! ```

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::{Deserialize, Serialize};
use swarm_api::{ApiError, ErrorCode, replace_file_durably, sync_directory_of};
use swarm_executor::{BUBBLEWRAP_BUNDLE_DIRECTORY, remove_tree};

use super::storage::NodeStorage;
use crate::hosts::messages::{
    APPARMOR_PROFILE_PATH, SYSTEM_DIRECTORY, VerifyRequest, apparmor_profile,
};

const INSTALLATION_FILE: &str = "installation.json";
const REFERENCES_DIRECTORY: &str = "used-by";
const EXECUTABLE_NAME: &str = "swarm";

/// How the node of a host is run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InstalledNodeSettings {
    pub(super) program: PathBuf,
    /// The name of the version's directory.
    pub(super) version: String,
    pub(super) storage: NodeStorage,
    /// The user's flags for `swarm start`.
    pub(super) flags: Vec<String>,
    pub(super) name: Option<String>,
    pub(super) added_by: String,
    pub(super) invitation: Option<String>,
}

pub(super) struct HostDirectories {
    pub(super) home: PathBuf,
    /// What `uname -n` prints.
    pub(super) host: String,
    root: PathBuf,
}

impl HostDirectories {
    pub(super) fn locate() -> Result<Self, ApiError> {
        let home = std::env::home_dir()
            .ok_or_else(|| ApiError::new(ErrorCode::Failed, "the account has no home directory"))?;
        let host = rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned();
        let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_.".contains(it);
        if !host.starts_with(|it: char| it.is_ascii_alphanumeric()) || !host.chars().all(is_plain) {
            return Err(ApiError::new(
                ErrorCode::Failed,
                format!("its host name `{host}` cannot be part of a file name"),
            ));
        }
        Ok(Self {
            root: home.join(".local/lib/swarm"),
            home,
            host,
        })
    }

    /// The path of a file that belongs to this host.
    pub(super) fn own_file(&self, name: &str) -> PathBuf {
        self.own_directory().join(name)
    }

    /// Verifies this executable, gives it its final name, and puts bubblewrap beside it.
    pub(super) fn complete_copy(&self, request: &VerifyRequest) -> Result<(), ApiError> {
        let (copy, version) = own_location()?;
        let mut hasher = blake3::Hasher::new();
        let hash_and_sync = |file: File| hasher.update_reader(&file).and_then(|_| file.sync_all());
        File::open(&copy)
            .and_then(hash_and_sync)
            .map_err(failed_to("read", &copy))?;
        if hasher.finalize().as_bytes() != request.executable_hash.as_bytes() {
            return Err(ApiError::new(
                ErrorCode::Integrity,
                "the copy of swarm there is damaged",
            ));
        }
        let directory = self.root.join(version);
        let reference = directory.join(REFERENCES_DIRECTORY).join(&self.host);
        fs::create_dir_all(&reference).map_err(failed_to("create", &reference))?;
        for (name, content) in &request.bubblewrap {
            let path = directory.join(BUBBLEWRAP_BUNDLE_DIRECTORY).join(name);
            write_if_different(&path, content, 0o700)?;
        }
        let executable = directory.join(EXECUTABLE_NAME);
        // Replacing an intact file would take it from the hosts that run it over the network.
        let is_intact = |file: File| {
            blake3::Hasher::new()
                .update_reader(file)
                .is_ok_and(|it| it.finalize() == hasher.finalize())
        };
        if copy.file_name() != executable.file_name()
            && !File::open(&executable).is_ok_and(is_intact)
        {
            let renamed =
                fs::rename(&copy, &executable).and_then(|()| sync_directory_of(&executable));
            renamed.map_err(failed_to("write", &executable))?;
        }
        Ok(())
    }

    pub(super) fn load(&self) -> Result<Option<InstalledNodeSettings>, ApiError> {
        let path = self.own_file(INSTALLATION_FILE);
        match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read
                .and_then(|it| Ok(serde_json::from_slice(&it)?))
                .map_err(failed_to("read", &path)),
        }
    }

    pub(super) fn save(&self, installation: &InstalledNodeSettings) -> Result<(), ApiError> {
        let path = self.own_file(INSTALLATION_FILE);
        let record = serde_json::to_vec_pretty(installation)
            .map_err(io::Error::from)
            .map_err(failed_to("write", &path))?;
        write_if_different(&path, &record, 0o600)?;
        let quote = |path: &Path| format!("'{}'", path.to_string_lossy().replace('\'', r"'\''"));
        let (data, program) = (
            quote(&installation.storage.path),
            quote(&installation.program),
        );
        // Once the host has cleaned a directory in `/tmp`, any user can put a socket there.
        let is_own = match installation.storage.is_chosen_by_user {
            true => format!("[ -O {data} ]"),
            false => format!("[ -O {data} ] && [ ! -L {data} ]"),
        };
        let launcher = format!(
            "#!/bin/sh\n\
             if [ \"$1\" = host ] || {{ {is_own}; }}; then SWARM_NODE={data} exec {program} \"$@\"; fi\n\
             echo 'the data directory of its node is gone, or belongs to another user' >&2\n\
             exit 1\n"
        );
        write_if_different(&self.own_file(EXECUTABLE_NAME), launcher.as_bytes(), 0o700)
    }

    /// Removes the files that belong to this host.
    pub(super) fn forget(&self) -> Result<(), ApiError> {
        let directory = self.own_directory();
        if directory.exists() {
            remove_tree(&directory).map_err(failed_to("remove", &directory))?;
        }
        Ok(())
    }

    /// Deletes a version unless another host uses it, and the directories that are then empty.
    pub(super) fn release_version(&self, version: &str) {
        let directory = self.root.join(version);
        let references = directory.join(REFERENCES_DIRECTORY);
        let _already_released = fs::remove_dir(references.join(&self.host));
        if fs::remove_dir(references).is_ok() {
            let _only_wastes_space = remove_tree(&directory);
        }
        let _used_by_others = fs::remove_dir(self.root.join("hosts"));
        let _used_by_others = fs::remove_dir(&self.root);
    }

    fn own_directory(&self) -> PathBuf {
        self.root.join("hosts").join(&self.host)
    }
}

/// Returns the path of this executable, and the name of its version's directory.
pub(super) fn own_location() -> Result<(PathBuf, String), ApiError> {
    let path = std::env::current_exe().map_err(failed_to("locate", Path::new(EXECUTABLE_NAME)))?;
    let version = path.parent().and_then(Path::file_name).unwrap_or_default();
    let version = version.to_string_lossy().into_owned();
    Ok((path, version))
}

/// Copies this version to a directory that only root can change, and lets it create user namespaces.
pub(super) fn install_system_copy() -> Result<(), ApiError> {
    let (executable, version) = own_location()?;
    let directory = Path::new(SYSTEM_DIRECTORY).join(version);
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let profile = Path::new(APPARMOR_PROFILE_PATH);
    let parser = |option: &str| {
        Command::new("apparmor_parser")
            .arg(option)
            .arg(profile)
            .status()
    };
    let has_apparmor = Command::new("apparmor_parser").arg("--version").output();
    has_apparmor.map_err(failed_to("run", Path::new("apparmor_parser")))?;
    write_if_different(profile, apparmor_profile().as_bytes(), 0o644)?;
    if !parser("--replace").is_ok_and(|status| status.success()) {
        let _reported_below = fs::remove_file(profile);
        return Err(ApiError::new(
            ErrorCode::Failed,
            "AppArmor does not accept the profile",
        ));
    }
    let bundle = fs::read_dir(executable.with_file_name(BUBBLEWRAP_BUNDLE_DIRECTORY));
    let bundle = bundle.into_iter().flatten().flatten();
    let bundle = bundle.map(|file| {
        (
            file.path(),
            Path::new(BUBBLEWRAP_BUNDLE_DIRECTORY).join(file.file_name()),
        )
    });
    for (source, name) in bundle.chain([(executable, EXECUTABLE_NAME.into())]) {
        let content = fs::read(&source).map_err(failed_to("read", &source))?;
        write_if_different(&directory.join(name), &content, 0o755)?;
    }
    Ok(())
}

pub(super) fn failed_to(action: &str, path: &Path) -> impl FnOnce(io::Error) -> ApiError + use<> {
    let context = format!("cannot {action} `{}`", path.display());
    move |error| ApiError::with_cause(ErrorCode::Failed, &context, &error)
}

fn write_if_different(path: &Path, content: &[u8], mode: u32) -> Result<(), ApiError> {
    if fs::read(path).is_ok_and(|it| it == content) {
        return Ok(());
    }
    replace_file_durably(path, content, mode).map_err(failed_to("write", path))
}
