//! Hashes the planned files, and builds the manifest and the tasks from the plan.
//!
//! Invariants:
//! - Every entry's ancestors are entries, down from a mount point that the manifest has.
//! - A task has only the entries that differ from the manifest's.
//! - Nothing inside a shared directory that is used in place is an entry.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::path::{Path, PathBuf};

use swarm_protocol::workspace::{
    DirectoryListing, EntryKind, FileContent, SYSTEM_FILES_MAX, SystemFile, WorkspaceCommand,
    WorkspaceEntries, WorkspaceEntry, WorkspaceManifest, WorkspacePath, WorkspaceTask,
    is_cache_name,
};
use swarm_protocol::{BlobRef, EnvName, EnvValue, Hash};

use super::file_system::{LocalFileSystem, local_path};
use super::hashing::{HashedFile, HashedFiles, hash_files};
use super::plan::{PathUse, PathUses, WorkspacePlanner, paths_used_as};
use super::shared::SharedChecks;
use super::stamps::HashCache;
use super::{
    CaptureError, CaptureProgress, CapturedBlob, CapturedBlobSource, CapturedWorkspace,
    CommandToCapture,
};

struct WorkspaceAssembler<'a, 'b> {
    planner: &'a mut WorkspacePlanner<'b>,
    hashed: HashedFiles,
    /// The manifest's entries. Empty while they are being built.
    common_entries: WorkspaceEntries,
    sent_paths: BTreeMap<WorkspacePath, u64>,
}

pub(super) fn assemble(
    planner: &mut WorkspacePlanner<'_>,
    task_uses: &[PathUses],
    checks: SharedChecks,
    cache: &mut HashCache,
) -> Result<CapturedWorkspace, CaptureError> {
    let request = planner.request;
    let environment = request.environment;
    let inherited = environment.system_files.iter().map(|file| &file.path);
    let system_paths = BTreeSet::from_iter(inherited.chain(planner.system_files.keys()));
    if system_paths.len() > SYSTEM_FILES_MAX {
        return Err(CaptureError::TooManySystemFiles);
    }
    let hashed = hash_planned_files(planner, task_uses, cache)?;
    let common = mem::take(&mut planner.common);
    let mut assembler = WorkspaceAssembler {
        planner,
        hashed,
        common_entries: WorkspaceEntries::new(),
        sent_paths: BTreeMap::new(),
    };
    assembler.common_entries = assembler.entries(&common);
    let mut tasks = Vec::with_capacity(task_uses.len());
    for ((commands, uses), shared_checks) in request.tasks.iter().zip(task_uses).zip(checks.tasks) {
        tasks.push(WorkspaceTask {
            shared_checks,
            ..assembler.task(commands, uses)?
        });
    }
    let system_files = assembler.system_files()?;
    let blobs = assembler.blobs();

    let planner = assembler.planner;
    let mut warnings = environment.warnings.clone();
    warnings.extend(mem::take(&mut planner.warnings));
    let shares = planner.used_shares.iter();
    let all_uses = task_uses.iter().chain([&common]);
    Ok(CapturedWorkspace {
        manifest: WorkspaceManifest {
            project: Some(planner.top_directory().clone()),
            home: planner.home.clone(),
            host: environment.host.clone(),
            umask: environment.umask,
            variables: with_git_default(&environment.variables, &assembler.common_entries),
            entries: assembler.common_entries,
            writable: paths_used_as(&common, PathUse::Writable).cloned().collect(),
            read_only: all_uses
                .flat_map(|it| paths_used_as(it, PathUse::ReadOnly))
                .cloned()
                .collect(),
            caches: mem::take(&mut planner.caches),
            named_inputs: mem::take(&mut planner.named_inputs),
            named_paths: mem::take(&mut planner.named_paths),
            excludes: request.excludes.to_vec(),
            withheld_variables: environment
                .notable_withheld()
                .map(|(name, _)| name.clone())
                .collect(),
            system_files,
            shared_checks: checks.job,
            ..WorkspaceManifest::new(planner.working_directory.clone(), environment.user.clone())
        },
        tasks,
        blobs,
        sent_paths: assembler.sent_paths,
        shared_directories: shares.map(|it| local_path(it).to_owned()).collect(),
        programs: mem::take(&mut planner.programs),
        task_variables: std::mem::take(&mut planner.task_variables),
        truncated_file: planner.truncated_file.take(),
        warnings,
    })
}

fn hash_planned_files(
    planner: &mut WorkspacePlanner<'_>,
    task_uses: &[PathUses],
    cache: &mut HashCache,
) -> Result<HashedFiles, CaptureError> {
    let all_uses = task_uses.iter().chain([&planner.common]);
    let sent = all_uses.flat_map(|uses| paths_used_as(uses, PathUse::Sent));
    let commands = planner.request.tasks.iter().flatten();
    let spooled = commands.filter_map(|command| command.stdin.as_deref());
    let sent = sent.chain(planner.system_files.values());
    hash_with_cache(
        &mut planner.file_system,
        sent,
        spooled,
        cache,
        planner.request.on_progress,
    )
}

/// Hashes the `sent` files unless the cache has them, and the `uncached` ones.
pub(super) fn hash_with_cache<'a>(
    file_system: &mut LocalFileSystem,
    sent: impl Iterator<Item = &'a WorkspacePath>,
    uncached: impl Iterator<Item = &'a Path>,
    cache: &mut HashCache,
    on_progress: &dyn Fn(CaptureProgress),
) -> Result<HashedFiles, CaptureError> {
    let mut sizes = BTreeMap::<PathBuf, u64>::new();
    let mut known = HashedFiles::new();
    let mut stamps = HashMap::new();
    for path in sent {
        let (file, path) = (file_system.file(path), local_path(path));
        if let Some(file) = &file
            && let Some(hashed) = cache.get(path, file.stamp)
        {
            let mut hashed = hashed.clone();
            // The stamp does not cover the access time.
            hashed.entry.status = file.entry.status;
            known.insert(path.into(), Ok(hashed));
        } else {
            sizes.insert(path.to_owned(), file.as_ref().map_or(0, |it| it.len()));
            stamps.extend(file.map(|it| (path, it.stamp)));
        }
    }
    for path in uncached {
        let len = || path.metadata().map_or(0, |metadata| metadata.len());
        sizes.entry(path.to_owned()).or_insert_with(len);
    }
    on_progress(CaptureProgress::Planned {
        files: sizes.len() as u64,
        bytes: sizes.values().copied().fold(0, u64::saturating_add),
    });
    known.extend(hash_files(
        sizes.into_keys().collect(),
        &stamps,
        on_progress,
    )?);
    for (path, stamp) in stamps {
        if let Some(Ok(hashed)) = known.get(path.as_os_str()) {
            cache.insert(path, stamp, hashed);
        }
    }
    Ok(known)
}

impl WorkspaceAssembler<'_, '_> {
    fn task(
        &mut self,
        commands: &[CommandToCapture],
        uses: &PathUses,
    ) -> Result<WorkspaceTask, CaptureError> {
        let entries = self.entries(uses);
        let mount_points = entries
            .keys()
            .filter(|it| it.mount_point().as_ref() == Some(it));
        for path in mount_points {
            if let Some(file) = self.planner.file_system.file(path) {
                let shared = self.common_entries.entry(path.clone());
                shared.or_insert_with(|| file.entry.clone());
            }
        }
        // `collect` would reserve room for four commands in each of up to a million tasks.
        let mut task_commands = Vec::with_capacity(commands.len());
        for command in commands {
            let stdin = command.stdin.as_deref();
            task_commands.push(WorkspaceCommand {
                sequence: command.sequence,
                line: command.line.clone(),
                stdin: stdin.map(|it| self.required_content(it)).transpose()?,
            });
        }
        let paths = |path_use| paths_used_as(uses, path_use).cloned().collect();
        let sent = paths_used_as(uses, PathUse::Sent);
        Ok(WorkspaceTask {
            shared_inputs: sent
                .filter(|it| !entries.contains_key(*it))
                .cloned()
                .collect(),
            commands: task_commands,
            entries,
            writable: paths(PathUse::Writable),
            appended: paths(PathUse::Appended),
            items: paths(PathUse::Item),
            shared_checks: Vec::new(),
        })
    }

    /// The entries for `uses` that the manifest lacks. Later kinds of use take precedence.
    fn entries(&mut self, uses: &PathUses) -> WorkspaceEntries {
        let mut entries = WorkspaceEntries::new();
        for (path_use, path) in uses {
            let entry = match path_use {
                PathUse::Listed => self.listed_entry(path, &mut entries),
                PathUse::Filtered => self.complete_entry(path),
                PathUse::Output => self.output_entry(path),
                PathUse::Sent => self.sent_entry(path),
                PathUse::Visible => None,
                _ => continue,
            };
            self.show(path, &mut entries);
            if let Some(entry) = entry.filter(|it| self.common_entries.get(path) != Some(it)) {
                entries.insert(path.clone(), entry);
            }
        }
        entries
    }

    /// Adds the path and its ancestors as far as they exist, and the targets of symbolic links.
    fn show(&mut self, path: &WorkspacePath, entries: &mut WorkspaceEntries) {
        let mut pending = vec![path.clone()];
        while let Some(path) = pending.pop() {
            if entries.contains_key(&path) || self.common_entries.contains_key(&path) {
                continue;
            }
            let Some(mount_point) = path.mount_point() else {
                continue;
            };
            pending.extend(path.parent());
            let is_in_share = self
                .planner
                .used_share_of(&path)
                .is_some_and(|it| *it != path);
            let Some(file) = self.planner.file_system.file(&path) else {
                continue;
            };
            if file.file_type.is_symlink() {
                let target = self.planner.file_system.follow(&path);
                let route = target.iter().flat_map(|target| target.route());
                pending.extend(route.filter(|it| *it != path && !is_in_share));
            }
            let is_file = matches!(file.entry.kind, EntryKind::File { .. });
            let mut entry = file.entry.clone();
            // Tools list their caches, and rebuild what is missing.
            if entry.is_directory() && !is_in_share && path.file_name().is_some_and(is_cache_name) {
                entry.kind = EntryKind::Directory(DirectoryListing::Complete);
            }
            if !(is_in_share || is_file && path == mount_point) {
                entries.insert(path, entry);
            }
        }
    }

    fn listed_entry(
        &mut self,
        directory: &WorkspacePath,
        entries: &mut WorkspaceEntries,
    ) -> Option<WorkspaceEntry> {
        let complete = self.complete_entry(directory)?;
        if self.common_entries.get(directory) != Some(&complete) {
            for (child, _) in self.planner.children(directory, usize::MAX)? {
                self.show(&child, entries);
            }
        }
        Some(complete)
    }

    fn complete_entry(&mut self, directory: &WorkspacePath) -> Option<WorkspaceEntry> {
        Some(WorkspaceEntry {
            kind: EntryKind::Directory(DirectoryListing::Complete),
            ..self.planner.file_system.file(directory)?.entry
        })
    }

    fn output_entry(&mut self, path: &WorkspacePath) -> Option<WorkspaceEntry> {
        let shared = self.common_entries.get(path).map(|entry| &entry.kind);
        if let Some(EntryKind::File { content, .. }) = shared
            && matches!(content, FileContent::Sent(_))
        {
            return None;
        }
        let file = self.planner.file_system.file(path)?;
        let (len, content) = (file.len(), FileContent::OutputPlaceholder);
        Some(WorkspaceEntry {
            kind: EntryKind::File { len, content },
            ..file.entry
        })
    }

    /// Returns `None` for an unreadable file, which remains a placeholder.
    fn sent_entry(&mut self, path: &WorkspacePath) -> Option<WorkspaceEntry> {
        let HashedFile { content, entry } = self
            .hashed
            .get(local_path(path).as_os_str())?
            .as_ref()
            .ok()?;
        self.sent_paths.insert(path.clone(), content.len);
        Some(entry.clone())
    }

    /// The content of a file that cannot be a placeholder.
    fn required_content(&self, path: &Path) -> Result<BlobRef, CaptureError> {
        let result = self.hashed[path.as_os_str()].as_ref();
        result
            .map(|file| file.content)
            .map_err(|error| CaptureError::Read {
                path: path.to_owned(),
                source: error.kind().into(),
            })
    }

    fn system_files(&mut self) -> Result<Vec<SystemFile>, CaptureError> {
        let mut files = self.planner.request.environment.system_files.clone();
        for (path, source) in &self.planner.system_files {
            let content = self.required_content(local_path(source))?;
            self.sent_paths.insert(path.clone(), content.len);
            files.retain(|file| file.path != *path);
            let path = path.clone();
            files.push(SystemFile { path, content });
        }
        Ok(files)
    }

    fn blobs(&self) -> Vec<CapturedBlob> {
        let inherited = self.planner.request.environment.blobs.iter();
        let blobs = blobs_of(&self.hashed).chain(inherited.cloned());
        let distinct: BTreeMap<Hash, _> = blobs.map(|it| (it.hash, it)).collect();
        distinct.into_values().collect()
    }
}

/// A blob for each of the files that could be read.
pub(super) fn blobs_of(hashed: &HashedFiles) -> impl Iterator<Item = CapturedBlob> {
    hashed.iter().rev().filter_map(|(path, result)| {
        let BlobRef { hash, len } = result.as_ref().ok()?.content;
        // The file to which the user redirects this job's messages is empty now, but will not
        // be when it is uploaded.
        let source = match len {
            0 => CapturedBlobSource::Memory(Vec::new()),
            _ => CapturedBlobSource::File(path.into()),
        };
        Some(CapturedBlob { hash, len, source })
    })
}

/// Keeps `git status` from rewriting a repository's index for the inode numbers of a node.
fn with_git_default(
    variables: &[(EnvName, EnvValue)],
    entries: &WorkspaceEntries,
) -> Vec<(EnvName, EnvValue)> {
    let name = EnvName::from_static("GIT_OPTIONAL_LOCKS");
    let has_repository = entries.keys().any(|it| it.file_name() == Some(b".git"));
    let is_set = variables.iter().any(|(it, _)| *it == name);
    let default = (has_repository && !is_set).then(|| (name, EnvValue::from(0)));
    variables.iter().cloned().chain(default).collect()
}
