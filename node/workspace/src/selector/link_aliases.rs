//! Finds the other paths that a file has through the user's links to directories.
//!
//! Files are judged by their real location, but users write patterns for the paths that they see.
//!
//! Invariant: a link through which a job has excluded a file is recorded, so that its delivery and later jobs agree.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use swarm_protocol::workspace::WorkspacePath;

use super::directory_records::DirectoryRecords;
use super::{links_of_logical_directory, local_path, real_path, to_workspace_path};

/// The subdirectory of the state directory that has the recorded links of each working directory.
pub const LINK_ALIASES_DIRECTORY: &str = "link-aliases";

/// A symbolic link, and the real location of its target.
type Link = (WorkspacePath, WorkspacePath);

pub(super) struct LinkAliases {
    working_directory: WorkspacePath,
    /// The links on the way to the working directory and to the paths that a job has used.
    used: Vec<Link>,
    /// Those in the working directory itself that leave it. Listed when first needed.
    top_level: Option<Vec<Link>>,
    /// Each record has the path of a link and that of its target, each followed by a NUL.
    records: DirectoryRecords,
    /// What those have. Read when first needed.
    recorded: Option<Vec<Link>>,
    /// The links through which a pattern has matched, and those that only the user's shell knows of.
    unrecorded: BTreeSet<Link>,
}

impl LinkAliases {
    pub(super) fn new(working_directory: &WorkspacePath) -> Self {
        let mut entry_links = links_of_logical_directory(working_directory);
        entry_links.retain(|(link, target)| !link.starts_with(target));
        Self {
            working_directory: working_directory.clone(),
            used: entry_links.clone(),
            top_level: None,
            records: DirectoryRecords::new(LINK_ALIASES_DIRECTORY),
            recorded: None,
            unrecorded: BTreeSet::from_iter(entry_links),
        }
    }

    pub(super) fn add(&mut self, link: &Link) {
        if self.is_relevant(link) && !self.used.contains(link) {
            self.used.push(link.clone());
        }
    }

    /// The links to the directories around `path`.
    pub(super) fn links_above(&mut self, path: &WorkspacePath) -> Vec<Link> {
        if self.top_level.is_none() && !path.starts_with(&self.working_directory) {
            self.top_level = Some(self.list_top_level());
        }
        if self.recorded.is_none() {
            self.recorded = Some(self.read_records());
        }
        let others = [&self.top_level, &self.recorded]
            .into_iter()
            .flatten()
            .flatten();
        let links = self.used.iter().chain(others);
        let above = links.filter(|(_, target)| path != target && path.starts_with(target));
        above.cloned().collect()
    }

    /// Notes that a pattern excludes a file through this link.
    pub(super) fn note_match(&mut self, link: Link) {
        self.unrecorded.insert(link);
    }

    /// Records a link that is about to be changed, if patterns apply behind it for the jobs in its `directory`.
    pub(super) fn record_top_level(
        state_directory: &Path,
        directory: &WorkspacePath,
        link: &WorkspacePath,
    ) -> io::Result<()> {
        let mut aliases = Self::new(directory);
        let target = real_path(local_path(link)).filter(|it| !it.starts_with(directory));
        let pair = target.map(|it| (link.clone(), it));
        aliases.unrecorded = BTreeSet::from_iter(pair.filter(|it| aliases.is_relevant(it)));
        aliases.record(state_directory)
    }

    /// Records the links to the working directory, and those that have been [noted](Self::note_match).
    pub(super) fn record(&mut self, state_directory: &Path) -> io::Result<()> {
        for (link, target) in std::mem::take(&mut self.unrecorded) {
            let record = [link.as_bytes(), b"\0", target.as_bytes(), b"\0"].concat();
            self.records
                .add(state_directory, &self.working_directory, &record)?;
        }
        Ok(())
    }

    fn read_records(&mut self) -> Vec<Link> {
        let parse = |record: &Vec<u8>| {
            let mut paths = record.split(|byte| *byte == 0).map(WorkspacePath::new);
            Some((paths.next()?.ok()?, paths.next()?.ok()?))
        };
        self.records
            .versions_in(&self.working_directory)
            .iter()
            .filter_map(parse)
            .collect()
    }

    fn list_top_level(&self) -> Vec<Link> {
        let entries = local_path(&self.working_directory).read_dir();
        let entries = entries.into_iter().flatten().flatten();
        entries
            .filter(|it| it.file_type().is_ok_and(|it| it.is_symlink()))
            .filter_map(|it| to_workspace_path(it.path()).zip(real_path(&it.path())))
            .filter(|it| self.is_relevant(it) && !it.1.starts_with(&self.working_directory))
            .collect()
    }

    /// Through a link such as `up -> ..`, the project's patterns would apply to everything around it.
    fn is_relevant(&self, (link, target): &Link) -> bool {
        !self.working_directory.starts_with(target)
            && !link.starts_with(target)
            && local_path(target).is_dir()
    }
}

/// How `path` is spelled through a link to a directory around it.
pub(super) fn through(path: &WorkspacePath, (link, target): &Link) -> Option<WorkspacePath> {
    let rest = local_path(path).strip_prefix(local_path(target)).ok()?;
    rest.iter()
        .try_fold(link.clone(), |it, name| it.join(name.as_encoded_bytes()))
        .ok()
}
