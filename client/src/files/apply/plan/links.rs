//! Plans the new names that a task has made: symbolic links, hard links and renames.
//!
//! A renamed file is staged as a hard link to the original, whose removal is planned like any other.
//! Swaps and chains of renames therefore need no particular order.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use rustix::fs::{Access, OFlags};
use serde_bytes::ByteBuf;
use swarm_protocol::workspace::{FileChangeKind, WorkspacePath, WriteScope};
use swarm_workspace::selector::is_ignore_file;

use super::{PathVerdict, TaskPlanner, permitted_mode};
use crate::files::apply::ApplyError;
use crate::files::apply::problem::ProblemKind;
use crate::files::apply::staging::{FilePlace, StagedFile, StagedMetadata};
use crate::files::apply::steps::MetadataStep;
use crate::files::apply::validate::AcceptedChange;
use crate::files::apply::version::{ClaimedEffect, FileVersion};
use crate::files::tree::{FileStatus, LocalFileKind, as_std_path};

/// Where the submitted content of a file can be read.
pub(super) enum OriginalFile {
    Local(WorkspacePath, FileStatus),
    Downloaded(PathBuf),
}

impl TaskPlanner<'_> {
    pub(super) fn plan_symlink(
        &mut self,
        change: &AcceptedChange<'_>,
        target: &ByteBuf,
    ) -> Result<(), ApplyError> {
        let place = self.place(&change.target)?;
        let modified = self.clock.local_time(change.change.modified);
        let staged = self.stager.symlink(&place, target, modified)?;
        let effect = ClaimedEffect::Wrote(staged.version.clone());
        self.deliver(change, &place, staged, effect).map(drop)
    }

    /// Remembers the source of a link, before any change to it is planned.
    pub(super) fn note_link_source(
        &mut self,
        change: &AcceptedChange<'_>,
    ) -> Result<(), ApplyError> {
        let FileChangeKind::Link { source } = &change.change.kind else {
            return Ok(());
        };
        self.link_sources.insert(source.clone());
        if let Some(entry) = self.result.entry(source)
            && FileVersion::of(entry).is_stamped()
            && let Some(OriginalFile::Local(path, status)) = self.find_original(source)?
        {
            self.linked.insert(path, status);
        }
        Ok(())
    }

    pub(super) fn plan_link(
        &mut self,
        accepted: &AcceptedChange<'_>,
        source: &WorkspacePath,
    ) -> Result<(), ApplyError> {
        let change = accepted.change;
        let Some((entry, original)) = self.result.entry(source).zip(self.find_original(source)?)
        else {
            let source = source.display_from(&self.result.manifest.working_directory);
            let problem = self
                .result
                .problem(&accepted.target, ProblemKind::MissingOriginal { source });
            self.plan.problems.push(problem);
            return Ok(());
        };
        let place = self.place(&accepted.target)?;
        // What the task left alone stays as it is locally.
        let local = match original {
            OriginalFile::Local(_, status) => Some(status),
            OriginalFile::Downloaded(_) => None,
        };
        let mode = local
            .filter(|_| change.mode == entry.mode)
            .map_or_else(|| permitted_mode(change, false), |status| status.mode);
        let modified = local
            .filter(|_| change.modified == entry.modified)
            .map_or_else(|| self.clock.local_time(change.modified), |it| it.modified);
        let version = match (FileVersion::of(entry), local) {
            (FileVersion::Stamped { .. }, Some(FileStatus { len, .. })) => {
                FileVersion::Stamped { len, modified }
            }
            (version, _) => version,
        };
        let effect = ClaimedEffect::Wrote(version.clone());
        if let Some(status) = local
            && self.may_link(accepted, &place, source)?
            && let Some(staged) =
                self.stager
                    .hard_link(&place, source, status.inode, version.clone())?
        {
            self.plan
                .link_sources
                .push((staged.path.clone(), source.clone()));
            let path = self.deliver(accepted, &place, staged, effect)?;
            if (status.mode, status.modified) != (mode, modified) {
                self.plan.metadata.push(MetadataStep {
                    path,
                    inode: Some(status.inode),
                    mode: Some(mode),
                    modified: Some(modified),
                });
            }
            return Ok(());
        }
        let metadata = StagedMetadata {
            mode: mode & 0o1777,
            modified,
            is_sparse: false,
        };
        let staged = self.stage_copy(&place, &original, &version, metadata)?;
        self.deliver(accepted, &place, staged, effect).map(drop)
    }

    /// Whether a new name may be a hard link to `source`, rather than a copy.
    fn may_link(
        &mut self,
        change: &AcceptedChange<'_>,
        place: &FilePlace,
        source: &WorkspacePath,
    ) -> Result<bool, ApplyError> {
        let result = self.result;
        // A hard link shares its mode and time, so the task must be allowed to change the source.
        if result.is_redirected()
            || result.manifest.write_scope(result.task, source) != WriteScope::Result
        {
            return Ok(false);
        }
        let is_in_read_only_directory = source.parent().is_some_and(|directory| {
            rustix::fs::access(as_std_path(&directory), Access::WRITE_OK).is_err()
                && self.outdated_read_only_status(&directory).is_none()
        });
        // An ignore file must stay until the files that it excludes have left.
        let keeps_former_name =
            result.changes_content(source) && (is_ignore_file(source) || is_in_read_only_directory);
        // The user may edit or delete a conflict copy, which must not affect the original.
        let is_in_conflict = place.path != change.target
            || matches!(self.judge_place(change, place)?, PathVerdict::Conflict(_));
        Ok(!keeps_former_name && !is_in_conflict)
    }

    fn stage_copy(
        &mut self,
        place: &FilePlace,
        original: &OriginalFile,
        expected: &FileVersion,
        metadata: StagedMetadata,
    ) -> Result<StagedFile, ApplyError> {
        let at = ApplyError::at(&place.path);
        let mut file = self.open(original).map_err(&at)?;
        let staged = self.stage(place, &mut file, metadata)?;
        if !expected.is_stamped() && staged.version != *expected {
            return Err(at(io::Error::other(
                "the original changed while it was being copied",
            )));
        }
        Ok(staged)
    }

    /// Finds the content that the file at the workspace path `source` had for the task.
    pub(super) fn find_original(
        &mut self,
        source: &WorkspacePath,
    ) -> Result<Option<OriginalFile>, ApplyError> {
        let entry = self.result.entry(source);
        let Some((entry, path)) = entry.zip(self.result.layout.locate(source).ok()) else {
            return Ok(None);
        };
        let status = self.status(&path)?;
        let status = status.filter(|it| it.kind == LocalFileKind::Regular);
        let version = FileVersion::of(entry);
        if let FileVersion::Hashed { hash, .. } = version {
            return Ok(match status {
                Some(status) if self.matches(&version, &path, &status)? => {
                    Some(OriginalFile::Local(path, status))
                }
                _ => self
                    .result
                    .originals
                    .get(&hash)
                    .cloned()
                    .map(OriginalFile::Downloaded),
            });
        }
        // The task never read a placeholder, so local changes to it do not matter.
        let is_untouched = self
            .earlier_claim(&path)
            .is_none_or(|claim| matches!(claim.effect, ClaimedEffect::Touched { .. }));
        let status = status.filter(|_| is_untouched && self.is_in_place());
        Ok(status.map(|status| OriginalFile::Local(path, status)))
    }

    pub(super) fn open(&mut self, original: &OriginalFile) -> io::Result<File> {
        match original {
            OriginalFile::Local(path, _) => self.stager.tree.open(path, OFlags::RDONLY),
            OriginalFile::Downloaded(path) => File::open(path),
        }
    }
}
