//! Keeps a task from changing the software that the user has installed.
//!
//! Later jobs ship an installation without the rules for the user's files, and follow its records to
//! further files. Nobody reviews what is in it, so a task must not choose any of that.

use swarm_protocol::workspace::{FileChangeKind, WorkspacePath};

use super::ResultPolicy;
use crate::files::apply::problem::Refusal;
use crate::files::apply::validate::AcceptedChange;
use crate::files::installations::installation_around;
use crate::files::tree::as_std_path;

impl ResultPolicy<'_> {
    /// Checks that a change puts nothing into an installation, and gives none of its files a second
    /// name, through which a later task could write. Removing it is allowed.
    pub(super) fn check_installed_software(
        &mut self,
        accepted: &AcceptedChange<'_>,
    ) -> Result<(), Refusal> {
        let is_changed = match &accepted.change.kind {
            FileChangeKind::Remove | FileChangeKind::CreateDirectory => return Ok(()),
            FileChangeKind::Metadata if !self.adds_content(accepted) => return Ok(()),
            FileChangeKind::Link { source } if !self.is_redirected && !self.is_removed(source) => {
                self.is_users_software(source)
            }
            _ => false,
        };
        match is_changed || self.is_users_software(&accepted.target) {
            true => Err(Refusal::InstalledSoftware),
            false => Ok(()),
        }
    }

    /// Checks that what the user saves through the link at `path` does not end up in another installation.
    pub(super) fn check_link_into_software(
        &self,
        path: &WorkspacePath,
        destination: &WorkspacePath,
    ) -> Result<(), Refusal> {
        let is_writable_directory = || {
            let access = rustix::fs::Access::WRITE_OK;
            as_std_path(destination).is_dir()
                && rustix::fs::access(as_std_path(destination), access).is_ok()
        };
        let may_receive_files = !as_std_path(destination).exists() || is_writable_directory();
        let enters = installation_around(destination).is_some_and(|root| {
            !path.starts_with(&root) && !self.names_part_of(&root, destination)
        });
        match enters && may_receive_files {
            true => Err(Refusal::InstalledSoftware),
            false => Ok(()),
        }
    }

    /// Whether a local path belongs to an installation that no task has created, and that the command does not name.
    fn is_users_software(&mut self, path: &WorkspacePath) -> bool {
        installation_around(path).is_some_and(|root| {
            !self.names_part_of(&root, path)
                && !self
                    .selector()
                    .is_some_and(|it| it.is_delivered_environment(&root))
        })
    }

    /// Whether the command names `path` or a directory around it up to `root`, or runs in one below that.
    /// At another destination, the job may be someone else's.
    fn names_part_of(&self, root: &WorkspacePath, path: &WorkspacePath) -> bool {
        let working_directory = &self.manifest.working_directory;
        let mut inside = path.ancestors().take_while(|it| it.starts_with(root));
        self.is_in_place
            && inside.any(|it| self.is_named(&it) || (it == *working_directory && it != *root))
    }
}
