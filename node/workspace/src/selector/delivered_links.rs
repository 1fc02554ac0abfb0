//! Remembers the symbolic links that tasks have created, and where they led (decision 0206).
//!
//! A delivery checks where a link leads, but a move, or another link on its way, can later take it
//! out of the project. Links are known by their text, which survives moves and copies.
//!
//! Each project has a file in the state directory, with one hash per line: of a link's text, or of
//! its text and destination. A copy that is named after the project's inode outlasts its renaming.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::WorkspacePath;

use super::{
    can_be_project, is_installed_program, is_public_system_path, links_on_the_way, local_path,
};
use crate::state::{directory_keys, own_state_directories, postpone_expiry, sync_record};

/// The subdirectory of the state directory that has the records.
pub const DELIVERED_LINKS_DIRECTORY: &str = "links";

/// A symbolic link that a delivery has accepted.
pub struct ApprovedLink {
    pub text: Vec<u8>,
    /// Where it was found to lead.
    pub destination: Option<WorkspacePath>,
}

/// The links that the tasks of one project have created.
pub struct DeliveredLinks {
    records: Vec<LinkRecord>,
}

struct LinkRecord {
    path: PathBuf,
    /// Read when first needed.
    hashes: Option<HashSet<blake3::Hash>>,
}

/// Finds delivered links that have come to leave their project. Reads each record once.
pub(super) struct DivertedLinkFinder {
    working_directory: WorkspacePath,
    home: Option<WorkspacePath>,
    records: HashMap<WorkspacePath, Vec<LinkRecord>>,
}

impl DeliveredLinks {
    /// Refers to the record for the canonical directory `project`, which need not exist yet.
    pub fn new(state_directory: &Path, project: &WorkspacePath) -> Self {
        let names = directory_keys(local_path(project)).into_iter();
        let records = names.map(|name| LinkRecord {
            path: state_directory.join(DELIVERED_LINKS_DIRECTORY).join(name),
            hashes: None,
        });
        Self {
            records: records.collect(),
        }
    }

    /// Also records the links for another project, into which the user may move them.
    pub fn with_project(mut self, state_directory: &Path, project: &WorkspacePath) -> Self {
        for record in Self::new(state_directory, project).records {
            if self.records.iter().all(|it| it.path != record.path) {
                self.records.push(record);
            }
        }
        self
    }

    /// Records links. Call it before creating them.
    ///
    /// # Errors
    ///
    /// If the record cannot be read or written.
    pub fn add(&mut self, links: &[ApprovedLink]) -> io::Result<()> {
        if links.is_empty() {
            return Ok(());
        }
        self.records.iter_mut().try_for_each(|it| it.add(links))
    }
}

impl LinkRecord {
    fn add(&mut self, links: &[ApprovedLink]) -> io::Result<()> {
        let known = self.hashes()?;
        let hashes = links
            .iter()
            .flat_map(|link| [None, link.destination.as_ref()].map(|it| hash_link(&link.text, it)));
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
        if !new.is_empty() {
            sync_record(&self.path)?;
        }
        self.hashes()?.extend(new);
        Ok(())
    }

    /// Whether a link with this text was delivered, but never with this destination. An unreadable
    /// record may say so.
    fn is_diverted(&mut self, text: &[u8], destination: &WorkspacePath) -> bool {
        self.hashes().map_or(true, |hashes| {
            hashes.contains(&hash_link(text, None))
                && !hashes.contains(&hash_link(text, Some(destination)))
        })
    }

    fn hashes(&mut self) -> io::Result<&mut HashSet<blake3::Hash>> {
        if self.hashes.is_none() && self.path.try_exists()? {
            let content = fs::read(&self.path)?;
            postpone_expiry(&self.path);
            let lines = content.split(|byte| *byte == b'\n');
            self.hashes = Some(lines.flat_map(blake3::Hash::from_hex).collect());
        }
        Ok(self.hashes.get_or_insert_default())
    }
}

impl DivertedLinkFinder {
    pub(super) fn new(working_directory: &WorkspacePath, home: Option<&WorkspacePath>) -> Self {
        Self {
            working_directory: working_directory.clone(),
            home: home.cloned(),
            records: HashMap::new(),
        }
    }

    /// Returns the first of the `links` on the way to `target` that a task has created, and that a move, another
    /// link or `..` now takes to a new place outside the task's project. Each is paired with its destination.
    pub(super) fn find<'a>(
        &mut self,
        links: &'a [(WorkspacePath, WorkspacePath)],
        target: &WorkspacePath,
    ) -> Option<&'a WorkspacePath> {
        let is_behind_a_link = links.iter().any(|(_, it)| target.starts_with(it));
        if links.is_empty() || is_public_system_path(target) || is_installed_program(target) {
            return None;
        }
        let (link, _) = links.iter().find(|(link, destination)| {
            // A system directory was approved without a look at its entries.
            (is_public_system_path(destination) && self.is_delivered(link))
                || self.is_diverted(link, destination)
                || (!is_behind_a_link && self.is_left_for(link, target))
                || (self.has_exit_behind(destination, links, target) && self.is_delivered(link))
        })?;
        Some(link)
    }

    /// Whether the way to `target` leaves the project by one of the user's `links` in `directory`. That
    /// may have led nowhere, or not existed, when a link to the directory was approved.
    fn has_exit_behind(
        &mut self,
        directory: &WorkspacePath,
        links: &[(WorkspacePath, WorkspacePath)],
        target: &WorkspacePath,
    ) -> bool {
        !target.starts_with(directory)
            && !target.starts_with(&self.working_directory)
            && links
                .iter()
                .any(|(link, _)| link.starts_with(directory) && !self.is_delivered(link))
    }

    /// Whether a task has created a link with the text of this one.
    pub(super) fn is_delivered(&mut self, link: &WorkspacePath) -> bool {
        let Ok(text) = local_path(link).read_link() else {
            return false;
        };
        let hash = hash_link(text.as_os_str().as_bytes(), None);
        self.projects_of(link).into_iter().any(|project| {
            let records = self.records.entry(project).or_insert_with_key(records_of);
            records
                .iter_mut()
                .any(|it| it.hashes().map_or(true, |it| it.contains(&hash)))
        })
    }

    /// The projects whose tasks may have created a link, since they also write to named directories.
    fn projects_of(&self, link: &WorkspacePath) -> Vec<WorkspacePath> {
        link.ancestors()
            .skip(1)
            .chain(self.working_directory.ancestors())
            .collect()
    }

    /// Whether a link, after which `..` leads to `target`, was delivered in a project without that.
    fn is_left_for(&mut self, link: &WorkspacePath, target: &WorkspacePath) -> bool {
        let text = local_path(link).read_link();
        text.is_ok_and(|text| {
            self.is_diverted_in(self.projects_of(link).into_iter(), &text, target)
        })
    }

    fn is_diverted(&mut self, link: &WorkspacePath, destination: &WorkspacePath) -> bool {
        let chain = links_on_the_way(local_path(link));
        let Ok(text) = local_path(link).read_link() else {
            return false;
        };
        let projects =
            HashSet::<_>::from_iter(chain.iter().flat_map(|(it, _)| self.projects_of(it)));
        self.is_diverted_in(projects.into_iter(), &text, destination)
    }

    fn is_diverted_in(
        &mut self,
        projects: impl Iterator<Item = WorkspacePath>,
        text: &Path,
        destination: &WorkspacePath,
    ) -> bool {
        let is_inside = |directory: &WorkspacePath| {
            destination.starts_with(directory) && can_be_project(directory, self.home.as_ref())
        };
        // A run in the home directory could read none of that unasked, but this one can in its own project.
        let is_in_reach = |project: &WorkspacePath| {
            is_inside(project)
                || (destination.starts_with(project) && is_inside(&self.working_directory))
        };
        projects
            .filter(|project| !is_in_reach(project))
            .any(|project| {
                let records = self.records.entry(project).or_insert_with_key(records_of);
                records
                    .iter_mut()
                    .any(|it| it.is_diverted(text.as_os_str().as_bytes(), destination))
            })
    }
}

fn hash_link(text: &[u8], destination: Option<&WorkspacePath>) -> blake3::Hash {
    let destination = destination.map(WorkspacePath::as_bytes).unwrap_or_default();
    blake3::hash(&[text, b"\0", destination].concat())
}

/// The records of a project in each state directory that belongs to the user.
fn records_of(project: &WorkspacePath) -> Vec<LinkRecord> {
    own_state_directories()
        .flat_map(|directory| DeliveredLinks::new(&directory, project).records)
        .collect()
}
