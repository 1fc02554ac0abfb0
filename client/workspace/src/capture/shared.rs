//! Shared directories, which nodes mount and tasks use in place.
//!
//! Invariant: one is used in place only if every task can verify that its node sees the same
//! directory as the submitter. The evidence is what no other task is expected to change.

use std::collections::{BTreeSet, HashSet};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use swarm_protocol::workspace::{SharedPathCheck, WorkspacePath};

use super::plan::{PathUse, PathUses, WorkspacePlanner, paths_used_as};

/// Maximum number of subdirectories of a shared directory that nodes look for.
const DIRECTORY_CHECKS_MAX: usize = 4;
/// Maximum number of files that nodes compare for one task.
const TASK_CHECKS_MAX: usize = 16;
/// Maximum number of children of a shared directory that are considered as evidence.
const EVIDENCE_CANDIDATES_MAX: usize = 1_000;

/// What nodes verify before they run the job, and before each task.
pub(super) struct SharedChecks {
    pub job: Vec<SharedPathCheck>,
    pub tasks: Vec<Vec<SharedPathCheck>>,
}

/// The `directories` that a workspace can contain.
pub(super) fn usable_shares(directories: &[PathBuf]) -> BTreeSet<WorkspacePath> {
    let normalized = directories
        .iter()
        .map(|it| PathBuf::from_iter(it.components()));
    let paths = normalized.filter_map(|it| WorkspacePath::new(it.as_os_str().as_bytes()).ok());
    paths.filter(|path| path.mount_point().is_some()).collect()
}

impl WorkspacePlanner<'_> {
    /// The outermost shared directory that contains `path`.
    pub(super) fn offered_share_of(&self, path: &WorkspacePath) -> Option<&WorkspacePath> {
        self.offered_shares.iter().find(|it| path.starts_with(it))
    }

    pub(super) fn used_share_of(&self, path: &WorkspacePath) -> Option<&WorkspacePath> {
        self.used_shares.iter().find(|it| path.starts_with(it))
    }

    /// Returns whether `path` is in a shared directory, which the job then needs.
    pub(super) fn use_share(&mut self, path: &WorkspacePath) -> bool {
        let Some(share) = self.offered_share_of(path).cloned() else {
            return false;
        };
        self.common.insert((PathUse::Visible, share.clone()));
        self.used_shares.insert(share);
        true
    }

    /// Collects the evidence for the shared directories in use, or returns one that has too little.
    pub(super) fn shared_checks(
        &mut self,
        tasks: &[PathUses],
    ) -> Result<SharedChecks, WorkspacePath> {
        let used_by_anyone = |path_use| -> HashSet<WorkspacePath> {
            let all_uses = tasks.iter().chain([&self.common]);
            all_uses
                .flat_map(|it| paths_used_as(it, path_use))
                .cloned()
                .collect()
        };
        let written = used_by_anyone(PathUse::WrittenInPlace);
        let mut named = used_by_anyone(PathUse::InPlace);
        named.extend(written.iter().cloned());

        let mut task_checks = |task| {
            let own_files = paths_used_as(task, PathUse::InPlace);
            let stable_files = own_files.filter(|path| !written.contains(path));
            let checks = stable_files.filter_map(|path| self.file_check(path));
            Vec::from_iter(checks.take(TASK_CHECKS_MAX))
        };
        let mut checks = SharedChecks {
            job: Vec::new(),
            tasks: tasks.iter().map(&mut task_checks).collect(),
        };
        for share in self.used_shares.clone() {
            let evidence = self.job_evidence(&share, &named);
            let is_inside = |check: &SharedPathCheck| checked_path(check).starts_with(&share);
            if evidence.is_empty() && !checks.tasks.iter().all(|it| it.iter().any(is_inside)) {
                return Err(share);
            }
            checks.job.extend(evidence);
        }
        Ok(checks)
    }

    /// The working directory, and the oldest children of `share` that no task names.
    fn job_evidence(
        &mut self,
        share: &WorkspacePath,
        named: &HashSet<WorkspacePath>,
    ) -> Vec<SharedPathCheck> {
        let names = self.file_system.names(share).unwrap_or_default();
        // Any disk has `lost+found`, and hidden files are often temporary.
        let names = names
            .iter()
            .filter(|it| !it.starts_with(b".") && *it != b"lost+found");
        let paths = names.filter_map(|name| share.join(name).ok());
        let unnamed = paths.filter(|path| !named.contains(path));
        let mut children: Vec<_> = unnamed
            .take(EVIDENCE_CANDIDATES_MAX)
            .filter_map(|path| Some((self.file_system.file(&path)?, path)))
            .collect();
        children.sort_by_key(|(file, _)| file.entry.modified);

        let directories = children.iter().filter(|(file, _)| file.file_type.is_dir());
        let directories = directories.map(|(_, path)| path).take(DIRECTORY_CHECKS_MAX);
        let start =
            Some(&self.working_directory).filter(|it| it.starts_with(share) && *it != share);
        let directories = BTreeSet::from_iter(directories.chain(start).cloned());
        let mut evidence = Vec::from_iter(directories.into_iter().map(SharedPathCheck::Directory));
        // An empty file may be where the user redirects the output of this very job.
        let mut files = children.iter().filter(|(file, _)| file.len() > 0);
        evidence.extend(files.find_map(|(_, path)| self.file_check(path)));
        evidence
    }

    fn file_check(&mut self, path: &WorkspacePath) -> Option<SharedPathCheck> {
        let file = self.file_system.file(path)?;
        file.file_type.is_file().then(|| SharedPathCheck::File {
            path: path.clone(),
            len: file.len(),
            modified: file.entry.modified,
        })
    }
}

const fn checked_path(check: &SharedPathCheck) -> &WorkspacePath {
    match check {
        SharedPathCheck::Directory(path) | SharedPathCheck::File { path, .. } => path,
    }
}
