//! Remembers the symbolic links that tasks have left within a project (decision 0206).
//!
//! A delivery checks where a link leads, but another link that appears on its way can later take it
//! out of the project. Links are known by their text, which survives moves and copies.
//!
//! Each project has one file in the state directory, with the hash of one text per line.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;

use super::{is_installed_program, is_public_system_path, local_path};
use crate::state::{fallback_state_directory, preferred_state_directory};

/// The subdirectory of the state directory that has the records.
pub const DELIVERED_LINKS_DIRECTORY: &str = "links";

/// The links in one project that tasks have created, and that did not leave it at the time.
pub struct DeliveredLinks {
    path: PathBuf,
    /// Read when first needed.
    hashes: Option<HashSet<blake3::Hash>>,
}

/// Finds delivered links that have come to leave their project. Reads each record once.
#[derive(Default)]
pub(super) struct DivertedLinkFinder {
    records: HashMap<WorkspacePath, Vec<DeliveredLinks>>,
}

impl DeliveredLinks {
    /// Refers to the record for the canonical directory `project`, which need not exist yet.
    pub fn new(state_directory: &Path, project: &WorkspacePath) -> Self {
        let name = blake3::hash(project.as_bytes()).to_string();
        Self {
            path: state_directory.join(DELIVERED_LINKS_DIRECTORY).join(name),
            hashes: None,
        }
    }

    /// Records the texts of links. Call it before creating them.
    ///
    /// # Errors
    ///
    /// If the record cannot be read or written.
    pub fn add(&mut self, texts: &[Vec<u8>]) -> io::Result<()> {
        if texts.is_empty() {
            return Ok(());
        }
        let known = self.hashes()?;
        let hashes = texts.iter().map(|text| blake3::hash(text));
        let new: HashSet<_> = hashes.filter(|it| !known.contains(it)).collect();
        // The separator comes first, in case an earlier write was interrupted.
        let lines = Vec::from_iter(new.iter().map(|hash| format!("\n{hash}")));
        if let Some(directory) = self.path.parent() {
            fs::create_dir_all(directory)?;
        }
        let mut file = File::options().create(true).append(true).open(&self.path)?;
        file.write_all(lines.concat().as_bytes())?;
        // Known links also postpone the record's expiry.
        file.set_modified(std::time::SystemTime::now())?;
        self.hashes()?.extend(new);
        Ok(())
    }

    /// An unreadable record may contain any text.
    fn may_contain(&mut self, text: &[u8]) -> bool {
        self.hashes()
            .map_or(true, |hashes| hashes.contains(&blake3::hash(text)))
    }

    fn hashes(&mut self) -> io::Result<&mut HashSet<blake3::Hash>> {
        if self.hashes.is_none() && self.path.try_exists()? {
            let content = fs::read(&self.path)?;
            let lines = content.split(|byte| *byte == b'\n');
            self.hashes = Some(lines.flat_map(blake3::Hash::from_hex).collect());
        }
        Ok(self.hashes.get_or_insert_default())
    }
}

impl DivertedLinkFinder {
    /// Returns the first of the `links` on the way to `target` that a task has delivered to a project
    /// which it now leaves through another of them. Each link is paired with its destination.
    pub(super) fn find<'a>(
        &mut self,
        links: &'a [(WorkspacePath, WorkspacePath)],
        target: &WorkspacePath,
    ) -> Option<&'a WorkspacePath> {
        if links.len() < 2 || is_public_system_path(target) || is_installed_program(target) {
            return None;
        }
        let (link, _) = links.iter().find(|(link, destination)| {
            let is_left_through_another = |project: &WorkspacePath| {
                links.iter().any(|(other, other_destination)| {
                    other != link
                        && other.starts_with(project)
                        && !other_destination.starts_with(project)
                })
            };
            link.ancestors()
                .skip(1)
                .take_while(|project| !destination.starts_with(project))
                .filter(is_left_through_another)
                .any(|project| self.was_delivered(link, project))
        })?;
        Some(link)
    }

    fn was_delivered(&mut self, link: &WorkspacePath, project: WorkspacePath) -> bool {
        let records = self.records.entry(project).or_insert_with_key(records_of);
        local_path(link).read_link().is_ok_and(|text| {
            let text = text.as_os_str().as_bytes();
            records.iter_mut().any(|record| record.may_contain(text))
        })
    }
}

/// The records of a project in each state directory that belongs to the user.
fn records_of(project: &WorkspacePath) -> Vec<DeliveredLinks> {
    let user = rustix::process::geteuid().as_raw();
    preferred_state_directory()
        .into_iter()
        .chain([fallback_state_directory()])
        .filter(|directory| {
            directory
                .symlink_metadata()
                .is_ok_and(|it| it.uid() == user)
        })
        .map(|directory| DeliveredLinks::new(&directory, project))
        .collect()
}
