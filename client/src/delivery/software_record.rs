//! Watches the software that the tasks of a command have used, so that `--reuse` survives changes to other
//! software.
//!
//! Invariant: a version never claims an earlier time than the job whose task first used it, since nobody
//! watched before. Without the record, environments are compared as a whole.
//!
//! The client keeps the record, because its node may run on another machine or as another user.
//! Comparing change times with the earlier submission would miss a directory that was swapped. Of
//! the dynamic linker's cache, which changes with every library, only the entries that a task has
//! loaded count.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use swarm_api::{ApiError, replace_file_durably};
use swarm_environment::{LINKER_CACHE_FILE, installed_libraries};
use swarm_protocol::workspace::{
    SoftwareAccess, SoftwareHistory, SoftwareVersion, WorkspacePath, is_cache_name,
};
use swarm_protocol::{Hash, codec};

use super::state::{remove_expired_records, state_directory, state_error};

/// The subdirectory of the state directory with one file for each command and working directory.
const SOFTWARE_DIRECTORY: &str = "software";
/// Maximum number of watched paths, each of which costs every job a system call. Beyond it the record starts anew.
const WATCHED_PATHS_MAX: usize = 50_000;
/// Where a sandbox has files that no machine has.
const SANDBOX_DIRECTORY: &str = "/run/swarm";

/// The software that the jobs of one command have used in one directory.
pub struct SoftwareRecord {
    path: PathBuf,
    stored: StoredSoftware,
    libraries: HashMap<OsString, Vec<PathBuf>>,
}

#[derive(Default, Serialize, Deserialize)]
struct StoredSoftware {
    /// When the latest job was built.
    built_at_ms: u64,
    /// Each with a hash of what was there.
    watched: BTreeMap<SoftwareAccess, (Hash, SoftwareVersion)>,
}

impl SoftwareRecord {
    /// Reads the record of the commands with this `needs_key`.
    ///
    /// # Errors
    ///
    /// Fails if the user has no private directory for state.
    pub fn open(working_directory: &WorkspacePath, needs_key: &str) -> Result<Self, ApiError> {
        let name = Hash::of(&codec::encode(&(working_directory, needs_key))).to_hex();
        let path = state_directory()?.join(SOFTWARE_DIRECTORY).join(name);
        let bytes = fs::read(&path).unwrap_or_default();
        Ok(Self {
            path,
            stored: codec::decode(&bytes, bytes.len()).unwrap_or_default(),
            libraries: installed_libraries(),
        })
    }

    /// Notes what has changed, for a job whose environment is about to be built with these `options`.
    ///
    /// # Errors
    ///
    /// Fails if the record cannot be written.
    pub fn begin_job(mut self, options: Hash) -> Result<SoftwareHistory, ApiError> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let built_at_ms = (now.as_millis() as u64).max(self.stored.built_at_ms + 1);
        let mut watched = std::mem::take(&mut self.stored.watched);
        if watched.len() > WATCHED_PATHS_MAX {
            watched.clear();
        }
        for (access, (known, version)) in &mut watched {
            let current = self.stamp(access);
            if current != *known {
                *known = current;
                *version = SoftwareVersion {
                    since_ms: built_at_ms,
                    has_changed: true,
                };
            }
        }
        let versions = watched
            .iter()
            .map(|(access, (_, version))| (access.clone(), *version))
            .collect();
        self.stored = StoredSoftware {
            built_at_ms,
            watched,
        };
        self.save()?;
        Ok(SoftwareHistory {
            options,
            built_at_ms,
            versions,
        })
    }

    /// Starts to watch what the tasks of a job have `used`.
    pub(super) fn watch(
        mut self,
        job: &SoftwareHistory,
        used: BTreeSet<SoftwareAccess>,
    ) -> Result<(), ApiError> {
        let known_count = self.stored.watched.len();
        for access in used {
            if self.stored.watched.contains_key(&access) {
                continue;
            }
            // The stamp comes first, so that the time covers any change before it.
            let stamp = self.stamp(&access);
            let changed_at_ms = match is_derived(access.path()) {
                true => 0,
                false => last_change_ms(&access),
            };
            let version = SoftwareVersion {
                since_ms: changed_at_ms.max(job.built_at_ms),
                has_changed: false,
            };
            self.stored.watched.insert(access, (stamp, version));
        }
        match self.stored.watched.len() == known_count {
            true => Ok(()),
            false => self.save(),
        }
    }

    /// A value that changes with whatever a task learns by an access.
    fn stamp(&self, access: &SoftwareAccess) -> Hash {
        let path = local_path(access.path());
        let description = match access {
            _ if is_derived(access.path()) => Vec::new(),
            SoftwareAccess::Listing(_) => {
                let entries = fs::read_dir(path).into_iter().flatten().flatten();
                let names = entries
                    .map(|it| it.file_name())
                    .filter(|it| !is_cache_name(it.as_bytes()));
                codec::encode(&BTreeSet::from_iter(names))
            }
            SoftwareAccess::Entry(_) => {
                let status = fs::symlink_metadata(path).ok().map(|it| {
                    let content = (it.ino(), it.len(), it.ctime(), it.ctime_nsec());
                    // Installations create links anew, and add entries to directories.
                    let target = it.is_symlink().then(|| fs::read_link(path).ok()).flatten();
                    (
                        it.mode(),
                        it.is_file().then_some(content),
                        target.map(PathBuf::into_os_string),
                    )
                });
                // A new library of the same name may take precedence.
                let namesakes = path.file_name().and_then(|name| self.libraries.get(name));
                let namesakes = namesakes.into_iter().flatten().map(|it| it.as_os_str());
                codec::encode(&(status, Vec::from_iter(namesakes)))
            }
        };
        Hash::of(&description)
    }

    fn save(&self) -> Result<(), ApiError> {
        let directory = self.path.parent().unwrap_or(&self.path);
        replace_file_durably(&self.path, &codec::encode(&self.stored), 0o600)
            .map_err(|error| state_error(directory, &error))?;
        remove_expired_records(directory);
        Ok(())
    }
}

/// Whether a file is generated from others, which the task has then used too.
fn is_derived(path: &WorkspacePath) -> bool {
    let local = local_path(path);
    local == Path::new(LINKER_CACHE_FILE)
        || local.starts_with(SANDBOX_DIRECTORY)
        || local.iter().any(|name| is_cache_name(name.as_bytes()))
}

/// A time after which an access has had its present outcome. What is absent may have been removed from
/// the nearest directory that exists.
fn last_change_ms(access: &SoftwareAccess) -> u64 {
    let path = local_path(access.path());
    if matches!(access, SoftwareAccess::Entry(_))
        && fs::symlink_metadata(path).is_ok_and(|it| it.is_dir())
    {
        return 0;
    }
    let nearest = path
        .ancestors()
        .find_map(|it| fs::symlink_metadata(it).ok());
    nearest.map_or(u64::MAX, |it| {
        (it.ctime() * 1000 + it.ctime_nsec() / 1_000_000 + 1).max(0) as u64
    })
}

fn local_path(path: &WorkspacePath) -> &Path {
    Path::new(OsStr::from_bytes(path.as_bytes()))
}
