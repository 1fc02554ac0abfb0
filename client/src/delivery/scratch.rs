//! Names the scratch directories in which tasks have left files, whose changes are not delivered.

use std::collections::BTreeSet;

use swarm_api::display::{abbreviate_list, sanitize};
use swarm_protocol::workspace::{WorkspaceManifest, WorkspaceReport};

/// Maximum number of directories that are remembered, since a node may report any number.
const DIRECTORIES_MAX: usize = 100;

/// The scratch directories of the results so far, formatted for the user.
#[derive(Default)]
pub(super) struct ScratchDirectories(BTreeSet<String>);

impl ScratchDirectories {
    pub(super) const fn new() -> Self {
        Self(BTreeSet::new())
    }

    /// Adds those of a result, unless that is invalid anyway. Returns whether any of them is new.
    pub(super) fn add(&mut self, manifest: &WorkspaceManifest, report: &WorkspaceReport) -> bool {
        let count = self.0.len();
        let log = report
            .accesses
            .iter()
            .filter(|_| report.violations.is_empty());
        for directory in log.flat_map(|it| &it.scratch_directories) {
            if self.0.len() < DIRECTORIES_MAX {
                let shown = directory.display_from(&manifest.working_directory);
                self.0.insert(format!("`{}`", sanitize(&shown)));
            }
        }
        self.0.len() > count
    }

    /// A phrase for the summary of a run.
    pub(super) fn describe(&self) -> Option<String> {
        let names = Vec::from_iter(self.0.iter().cloned());
        (!names.is_empty()).then(|| {
            format!(
                "changes in scratch space were discarded: {}",
                abbreviate_list(&names)
            )
        })
    }
}
