//! Reverses appends and overwrites, which keep a file's inode.
//!
//! Invariant: the bytes that a task wrote are on some disk before they are cut off.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::OFlags;
use rustix::process::geteuid;
use swarm_api::display::format_bytes;
use swarm_protocol::workspace::{FileTime, TRASH_NAME_PREFIX, WorkspacePath};
use swarm_protocol::{Hash, codec};
use swarm_workspace::selector::FileSelector;

use super::exclusions::change_time;
use super::{PendingChange, RunReverter, SkipReason, StepResult};
use crate::files::apply::{interruption_point, is_open_for_writing, truncate_if_unchanged};
use crate::files::on_demand::OnDemandKeeper;
use crate::files::trash::log::{Original, OriginalFate, RecordState, RecordedChange, UndoRecord};
use crate::files::trash::roots::DiskSpace;
use crate::files::trash::{TrashPurpose, is_unsent_original};
use crate::files::tree::{FileStatus, LocalFileKind, as_std_path};
use crate::files::undo::UndoAction;

/// Where bytes go that do not fit on their own disk, the most durable first.
const OVERFLOW_DIRECTORIES: [&str; 3] = ["/var/tmp", "/tmp", "/dev/shm"];

impl RunReverter<'_> {
    pub(super) fn revert_append(
        &mut self,
        change: &PendingChange<'_>,
        current: Option<FileStatus>,
        old: &FileStatus,
        staged: &WorkspacePath,
    ) -> StepResult {
        let path = change.path;
        let Some(current) = current.filter(|it| !it.is_unchanged_since(old)) else {
            return Ok(());
        };
        let is_truncated = change.entry.state == RecordState::Started && current.len == old.len;
        let is_from_run = match change.written {
            Some(written) => self.is_as_delivered(change, &current, written)?,
            None => {
                current.len > old.len && self.continues_with(path, &current, old.len, staged)?
            }
        };
        if current.kind != LocalFileKind::Regular
            || !(is_truncated || is_from_run)
            || self.has_new_link(change, &current)
        {
            return Err(SkipReason::Changed);
        }
        if self.unrestored_tasks.contains(&change.task) {
            return Err(SkipReason::MayBeLastCopy);
        }
        self.check_has_no_writer(change)?;
        self.report_detached_links(change, &current);
        if !self.simulate(path, Some(*old)) {
            let file = self.tree.open_for_overwrite(path, &current)?;
            self.while_readable(path, &current, |it| {
                it.keep_content(change, &current, old.len)
            })?;
            self.log
                .set_state(change.entry.offset, RecordState::Started)?;
            if !truncate_if_unchanged(&file, &current, old.len)? {
                return Err(SkipReason::Changed);
            }
            // Writing to a file clears its setuid and setgid bits.
            if old.mode & 0o6000 != 0 && current.mode & 0o1777 == old.mode & 0o1777 {
                self.restore_mode(path, old.mode)?;
            }
            self.restore_time(path, old.modified)?;
        }
        self.note(path, UndoAction::Restored);
        Ok(())
    }

    /// Only its owner may set the time of a file, so repeating the undo would not help.
    fn restore_time(&mut self, path: &WorkspacePath, modified: FileTime) -> io::Result<()> {
        match self.tree.set_modified(path, modified) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                let path = path.display_from(&self.base);
                self.report.skipped.push(format!(
                    "`{path}` has its former content, but not its former time: {error}"
                ));
                Ok(())
            }
            result => result,
        }
    }

    pub(super) fn revert_overwrite(
        &mut self,
        change: &PendingChange<'_>,
        current: Option<FileStatus>,
        old: &Original,
        staged: &WorkspacePath,
    ) -> StepResult {
        let path = change.path;
        if let Some(current) = current.filter(|it| it.is_unchanged_since(&old.status))
            && self.has_original_content(change, &current, old)?
        {
            // The delivery makes a read-only file writable for a moment.
            let own_mode = change.written.map_or(old.status.mode | 0o200, |it| it.mode);
            if current.mode == own_mode && current.mode != old.status.mode {
                if !self.is_dry_run() {
                    self.restore_mode(path, old.status.mode)?;
                }
                self.note(path, UndoAction::Restored);
            }
            return Ok(());
        }
        let kept = self.find_original(change, old)?;
        let Some(current) = current else {
            if change.written.is_some_and(|it| it.links > 1) {
                let path = path.display_from(&self.base);
                self.report.skipped.push(format!("`{path}` was removed after the job, so any other hard links to it keep the job's content"));
            }
            return self.restore(&kept, path, old);
        };
        let is_half_restored = change.entry.state == RecordState::Started
            && self.continues_with(path, &current, 0, &kept)?;
        let is_from_run = match change.written {
            Some(written) => self.is_as_delivered(change, &current, written)?,
            // The user may have deleted the temporary file.
            None => {
                (current.kind, current.len) == (LocalFileKind::Regular, 0)
                    || self.continues_with(path, &current, 0, staged)?
            }
        };
        if !(is_half_restored || is_from_run) || self.has_new_link(change, &current) {
            return Err(SkipReason::Changed);
        }
        self.check_has_no_writer(change)?;
        self.report_detached_links(change, &current);
        // Renaming one of its links, perhaps into the project, renews the change time.
        let is_relinked = current.links > 1 && change_time(path)? > change.delivered_at;
        let is_outside = is_relinked && !path.starts_with(&self.run_directory);
        let was_withheld =
            is_outside || old.was_excluded || self.selector.is_within_credential(path);
        if was_withheld && is_relinked && !is_half_restored && self.has_sent_name(path) {
            return Err(SkipReason::LinkedToSentFile);
        }
        if !self.simulate(path, Some(old.status)) {
            let mut original = self.tree.open(&kept, OFlags::RDONLY)?;
            let mut file = self.tree.open_for_overwrite(path, &current)?;
            if current.links > 1 {
                let is_private = was_withheld || is_unsent_original(&kept);
                self.keep_other_names_on_demand(path, &file, is_private)?;
            }
            // Running out of space after the truncation would leave neither version.
            let growth = old.status.len.saturating_sub(current.disk_bytes);
            let spare_bytes = DiskSpace::of(as_std_path(path))?
                .available
                .checked_sub(growth);
            let spare_bytes = spare_bytes.ok_or(io::Error::from(io::ErrorKind::StorageFull))?;
            if !is_half_restored {
                let fits = current.len.max(current.disk_bytes) <= spare_bytes;
                self.while_readable(path, &current, |reverter| match fits {
                    true => reverter.keep_content(change, &current, 0),
                    false => reverter.keep_content_elsewhere(path, &current, 0),
                })?;
            }
            self.log
                .set_state(change.entry.offset, RecordState::Started)?;
            if !truncate_if_unchanged(&file, &current, 0)? {
                return Err(SkipReason::Changed);
            }
            interruption_point();
            io::copy(&mut original, &mut file)?;
            file.sync_data()?;
            if !self.is_complete_copy(path, &file, &kept)? {
                return Err(SkipReason::WrittenMeanwhile);
            }
            let has_later_mode = change.written.is_some_and(|written| {
                // An interrupted undo may have made it writable, and cleared its setuid and setgid bits.
                let own_bits = if change.entry.state == RecordState::Started {
                    0o6200
                } else {
                    0o200 & current.mode
                };
                (written.mode ^ current.mode) & !own_bits != 0
            });
            let mode = if has_later_mode {
                current.mode
            } else {
                old.status.mode
            };
            if self.tree.status(path)?.is_none_or(|it| it.mode != mode) {
                self.restore_mode(path, mode)?;
            }
            self.restore_time(path, old.status.modified)?;
            // Otherwise a later delivery of the same result would mistake the copy for its own.
            self.log
                .set_state(change.entry.offset, RecordState::Undone)?;
            self.tree.remove_file(&kept)?;
        }
        self.note(path, UndoAction::Restored);
        Ok(())
    }

    /// Whether the `file` at `path` has exactly the content of the original that is `kept`.
    fn is_complete_copy(
        &mut self,
        path: &WorkspacePath,
        file: &File,
        kept: &WorkspacePath,
    ) -> io::Result<bool> {
        let copy = FileStatus::from_stat(&rustix::fs::fstat(file)?);
        if self.status(kept)?.is_none_or(|it| it.len != copy.len) {
            return Ok(false);
        }
        match self.continues_with(path, &copy, 0, kept) {
            // A task may have left the file unreadable.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(true),
            compared => compared,
        }
    }

    fn keep_other_names_on_demand(
        &mut self,
        path: &WorkspacePath,
        file: &File,
        is_private: bool,
    ) -> io::Result<()> {
        let mut selector = FileSelector::without_project();
        let mut keeper = OnDemandKeeper::new(&mut selector, self.trash.main_root());
        keeper.before_restoring_in_place(path, &file.metadata()?, is_private);
        self.report.warnings.extend(keeper.finish_or_warn());
        Ok(())
    }

    /// A program that has a file open may have cached its content, as a database does, and would mix
    /// that into the original. A logger may append just before a truncation. An interrupted step is finished anyway.
    fn check_has_no_writer(&mut self, change: &PendingChange<'_>) -> StepResult {
        match change.entry.state == RecordState::Pending
            && is_open_for_writing(&mut self.tree, change.path)
        {
            true => Err(SkipReason::OpenForWriting),
            false => Ok(()),
        }
    }

    /// Reports the other names of a file that the user has replaced by a copy. Their paths are unknown.
    pub(super) fn report_detached_links(
        &mut self,
        change: &PendingChange<'_>,
        current: &FileStatus,
    ) {
        let is_detached = change
            .written
            .is_some_and(|it| it.links > 1 && it.inode != current.inode);
        if is_detached && self.tree.has_stable_inodes(change.path) {
            let path = change.path.display_from(&self.base);
            self.report.skipped.push(format!("`{path}` was replaced after the job, so its former hard links keep the job's content"));
        }
    }

    /// Whether the user has since linked a file to another name, whose content an undo would change too.
    fn has_new_link(&mut self, change: &PendingChange<'_>, current: &FileStatus) -> bool {
        let Some(written) = change
            .written
            .filter(|it| current.links > it.links && !self.is_dry_run())
        else {
            return false;
        };
        let identity = self.index.identity(change.path, current);
        let own_links = self.moved_files.iter().filter(|((_, _, moved), link)| {
            *moved == identity && self.tree.status(link).is_ok_and(|it| it.is_some())
        });
        current.links > written.links + own_links.count() as u64
    }

    /// A task may have kept the size and the time of a file that it has overwritten.
    fn has_original_content(
        &mut self,
        change: &PendingChange<'_>,
        current: &FileStatus,
        old: &Original,
    ) -> io::Result<bool> {
        match &old.fate {
            OriginalFate::Kept(kept) if self.status(kept)?.is_some() => {
                self.continues_with(change.path, current, 0, kept)
            }
            _ => Ok(change.written.is_none()),
        }
    }

    /// Makes a file that a task has left unreadable readable for one step. That covers its extended attributes.
    fn while_readable(
        &mut self,
        path: &WorkspacePath,
        status: &FileStatus,
        step: impl FnOnce(&mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        if status.mode & 0o400 != 0 || self.tree.set_mode(path, status.mode | 0o400).is_err() {
            return step(self);
        }
        let result = step(self);
        result.and(self.tree.set_mode(path, status.mode))
    }

    /// Copies to the trash what a task wrote after `offset`.
    fn keep_content(
        &mut self,
        change: &PendingChange<'_>,
        status: &FileStatus,
        offset: u64,
    ) -> io::Result<()> {
        if status.len <= offset {
            return Ok(());
        }
        let kept = self
            .trash
            .allot(change.task, change.path, status, TrashPurpose::Undo);
        let kept = kept.map_err(io::Error::other)?;
        let mut file = self.tree.open(change.path, OFlags::RDONLY)?;
        file.seek(SeekFrom::Start(offset))?;
        match self.tree.copy_to(&mut file, &kept, status) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
                ) =>
            {
                self.keep_content_elsewhere(change.path, status, offset)
            }
            copied => copied,
        }
    }

    /// Like [`Self::keep_content`], for a full disk. The user may have removed the task's inputs, so the
    /// bytes are never given up.
    fn keep_content_elsewhere(
        &mut self,
        path: &WorkspacePath,
        status: &FileStatus,
        offset: u64,
    ) -> io::Result<()> {
        let mut file = self.tree.open(path, OFlags::RDONLY)?;
        let (device, len) = (file.metadata()?.dev(), status.len.saturating_sub(offset));
        let has_room = |directory: &&Path| {
            directory.metadata().is_ok_and(|it| it.dev() != device)
                && DiskSpace::of(directory).is_ok_and(|it| it.available / 2 >= len)
        };
        let directories = OVERFLOW_DIRECTORIES.map(Path::new).into_iter();
        let mut copy = directories
            // The file is found again by its name.
            .filter(|it| it.read_dir().is_ok())
            .filter(has_room)
            .find_map(|it| {
                tempfile::NamedTempFile::with_prefix_in(self.overflow_prefix(path), it).ok()
            })
            .ok_or_else(|| {
                io::Error::other(format!(
                    "no disk has room for the {} that the job wrote to it",
                    format_bytes(len)
                ))
            })?;
        file.seek(SeekFrom::Start(offset))?;
        io::copy(&mut file, copy.as_file_mut())?;
        copy.as_file().sync_data()?;
        copy.keep()?;
        Ok(())
    }

    /// Names the files from [`Self::keep_content_elsewhere`], including those of an undo that was killed.
    pub(super) fn report_overflow_files(&mut self) {
        let mut paths = HashMap::new();
        for entry in self.entries {
            if let UndoRecord::Change { path, change, .. } = &entry.record
                && matches!(
                    **change,
                    RecordedChange::Appended { .. } | RecordedChange::Overwritten { .. }
                )
            {
                paths.insert(self.overflow_prefix(path), path);
            }
        }
        if paths.is_empty() {
            return;
        }
        let listings = OVERFLOW_DIRECTORIES.iter().flat_map(std::fs::read_dir);
        for file in listings.flatten().flatten() {
            let name = file.file_name();
            let prefix = name.to_str().and_then(|it| it.get(..=it.rfind('-')?));
            if let Some(path) = prefix.and_then(|it| paths.get(it))
                && file
                    .metadata()
                    .is_ok_and(|it| it.uid() == geteuid().as_raw())
            {
                self.report.warnings.push(format!(
                    "the disk was full, so what the job wrote to `{}` is in the temporary file `{}`",
                    path.display_from(&self.base),
                    file.path().display()
                ));
            }
        }
    }

    fn overflow_prefix(&self, path: &WorkspacePath) -> String {
        let unique = Hash::of(&codec::encode(&(self.log.path.as_os_str(), path))).to_hex();
        format!("{TRASH_NAME_PREFIX}{}-", &unique[..16])
    }
}
