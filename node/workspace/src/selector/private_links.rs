//! Remembers the symbolic links that are withheld by their own names, such as `.env -> prod.conf`.
//!
//! Invariant: the target stays withheld for as long as that name would be, even if the link is gone,
//! and wherever the job that has found it was started.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use swarm_protocol::workspace::WorkspacePath;

use super::directory_records::DirectoryRecords;
use super::link_aliases::through;

/// The subdirectory of the state directory that has the links which the jobs of each working directory have found.
pub const PRIVATE_LINKS_DIRECTORY: &str = "private-links";

type LinksByTarget = BTreeMap<WorkspacePath, BTreeSet<WorkspacePath>>;

pub(super) struct PrivateLinks {
    working_directory: WorkspacePath,
    /// Read when first needed.
    by_target: Option<LinksByTarget>,
    /// The paths of each new link and its target, each followed by a NUL. A record has the working
    /// directory before them, in the same way.
    unrecorded: Vec<u8>,
    searched_directories: BTreeSet<WorkspacePath>,
}

impl PrivateLinks {
    pub(super) fn new(working_directory: &WorkspacePath) -> Self {
        Self {
            working_directory: working_directory.clone(),
            by_target: None,
            unrecorded: Vec::new(),
            searched_directories: BTreeSet::new(),
        }
    }

    /// Returns whether a directory has yet to be searched for links.
    pub(super) fn begin_search(&mut self, directory: &WorkspacePath) -> bool {
        self.searched_directories.insert(directory.clone())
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
        if self.unrecorded.is_empty() {
            return Ok(());
        }
        let links = std::mem::take(&mut self.unrecorded);
        let record = [self.working_directory.as_bytes(), b"\0", &links].concat();
        let records = DirectoryRecords::new(PRIVATE_LINKS_DIRECTORY);
        records.add(state_directory, &self.working_directory, &record)
    }

    fn by_target(&mut self) -> &mut LinksByTarget {
        self.by_target.get_or_insert_with(|| {
            let mut records = DirectoryRecords::new(PRIVATE_LINKS_DIRECTORY);
            let mut links = Vec::new();
            for directory in self.working_directory.ancestors() {
                for record in records.versions_in(&directory) {
                    links.extend(parse_record(&record, Some(&directory)));
                }
            }
            let all_links = records
                .all_versions()
                .flat_map(|it| parse_record(&it, None));
            links.extend(all_links.filter(|it| is_in_reach(it, &self.working_directory)));

            let mut by_target = LinksByTarget::new();
            for (link, target) in links {
                by_target.entry(target).or_default().insert(link);
            }
            by_target
        })
    }
}

/// The links of a record, each with its target. If its working directory has been renamed to `directory`,
/// they have moved along.
fn parse_record(
    record: &[u8],
    directory: Option<&WorkspacePath>,
) -> Vec<(WorkspacePath, WorkspacePath)> {
    let mut paths = record.split(|byte| *byte == 0).map(WorkspacePath::new);
    let Some(Ok(former)) = paths.next() else {
        return Vec::new();
    };
    let renaming = directory.map(|it| (it.clone(), former));
    let mut next_path = || {
        let path = paths.next()?.ok()?;
        let moved = renaming.as_ref().and_then(|it| through(&path, it));
        Some(moved.unwrap_or(path))
    };
    std::iter::from_fn(|| Some((next_path()?, next_path()?))).collect()
}

/// Whether a job in `working_directory` could come upon a link together with its target: in its project, or
/// in a directory that it names. The link of one project does not withhold the files of its neighbor.
fn is_in_reach(
    (link, target): &(WorkspacePath, WorkspacePath),
    working_directory: &WorkspacePath,
) -> bool {
    let has_both = |directory: &WorkspacePath| target.starts_with(directory);
    let common_directory = link.ancestors().find(has_both);
    link.starts_with(working_directory)
        || common_directory.is_some_and(|it| !working_directory.starts_with(&it))
}
