//! Remembers the symbolic links that are withheld by their own names, such as `.env -> prod.conf`.
//!
//! Invariant: the target stays withheld for as long as that name would be, even if the link is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use swarm_protocol::workspace::WorkspacePath;

use super::directory_records::DirectoryRecords;

/// The subdirectory of the state directory that has the links which the jobs of each working directory have found.
pub const PRIVATE_LINKS_DIRECTORY: &str = "private-links";

type LinksByTarget = BTreeMap<WorkspacePath, BTreeSet<WorkspacePath>>;

pub(super) struct PrivateLinks {
    working_directory: WorkspacePath,
    /// Read when first needed.
    by_target: Option<LinksByTarget>,
    /// The next record: the paths of each new link and its target, each followed by a NUL.
    unrecorded: Vec<u8>,
}

impl PrivateLinks {
    pub(super) fn new(working_directory: &WorkspacePath) -> Self {
        Self {
            working_directory: working_directory.clone(),
            by_target: None,
            unrecorded: Vec::new(),
        }
    }

    /// The links that lead, or have led, to the real location `target`.
    pub(super) fn links_to(&mut self, target: &WorkspacePath) -> BTreeSet<WorkspacePath> {
        self.by_target().get(target).cloned().unwrap_or_default()
    }

    /// Returns whether the link is new.
    pub(super) fn add(&mut self, link: &WorkspacePath, target: &WorkspacePath) -> bool {
        let links = self.by_target().entry(target.clone()).or_default();
        let is_new = links.insert(link.clone());
        if is_new {
            let record = [link.as_bytes(), b"\0", target.as_bytes(), b"\0"];
            self.unrecorded.extend(record.concat());
        }
        is_new
    }

    pub(super) fn record(&mut self, state_directory: &Path) -> io::Result<()> {
        let record = std::mem::take(&mut self.unrecorded);
        let records = DirectoryRecords::new(PRIVATE_LINKS_DIRECTORY);
        records.add(state_directory, &self.working_directory, &record)
    }

    fn by_target(&mut self) -> &mut LinksByTarget {
        self.by_target.get_or_insert_with(|| {
            let mut records = DirectoryRecords::new(PRIVATE_LINKS_DIRECTORY);
            let directories = self.working_directory.ancestors();
            let mut by_target = LinksByTarget::new();
            for record in directories.flat_map(|it| records.versions_in(&it)) {
                let mut paths = record.split(|byte| *byte == 0).map(WorkspacePath::new);
                while let (Some(Ok(link)), Some(Ok(target))) = (paths.next(), paths.next()) {
                    by_target.entry(target).or_default().insert(link);
                }
            }
            by_target
        })
    }
}
