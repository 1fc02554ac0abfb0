//! Safely writes files downloaded from the swarm into a directory of the user.
//!
//! Invariants:
//! - Nothing outside the directory is created, written or replaced, regardless of file names,
//!   symbolic links or concurrent changes to the directory.
//! - Symbolic links in the directory are never followed, even if they point inside it.
//! - A file gets its final name only when complete. Until then it is `.swarm-tmp-….part`, which the
//!   next attempt resumes.
//! - An existing file is replaced only on request, and then goes to the trash.
//! - A [protected path](super::protected) is written only in a directory that the download has created.
//!
//! The caller verifies the file contents.

use std::collections::HashSet;
use std::fs::{File, Permissions, TryLockError};
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::FileExt as _;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::OFlags;
use swarm_api::{ApiError, ErrorCode};
use swarm_protocol::Hash;
use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::{STAGING_PREFIX, is_reserved_name};

use super::apply::{has_open_companion, is_open_for_writing};
use super::compound::{database_of_journal, is_database, is_hot_journal, journals_of};
use super::destination::{DestinationDirectory, create_destination, resolve_destination};
pub(crate) use super::download_log::DownloadRun;
use super::download_log::{DownloadLog, DownloadedFile};
use super::protected::{ProtectedPaths, ProtectionKind};
use super::tree::{FileStatus, FileTree, LocalFileKind, as_std_path};

/// An open handle to the directory that receives downloads. Cheap to clone.
#[derive(Clone)]
pub(crate) struct DownloadDir {
    /// Has the directory open, so that files follow it if it is renamed.
    tree: FileTree,
    root: WorkspacePath,
    path: PathBuf,
    /// The directories that hold nothing but this process's downloads.
    new_directories: Arc<Mutex<HashSet<WorkspacePath>>>,
    /// The files in other directories that this process has written.
    downloaded_files: Arc<Mutex<HashSet<WorkspacePath>>>,
    protected: Arc<Mutex<ProtectedPaths>>,
    log: Option<Arc<Mutex<DownloadLog>>>,
}

impl DownloadDir {
    /// Opens the directory, creating it if needed. Symbolic links in `path` itself are followed,
    /// with the exceptions of [`resolve_destination`]. Without a `run`, no file can be replaced.
    pub(crate) fn open(path: &Path, run: Option<DownloadRun>) -> Result<Self, ApiError> {
        let opened = create_destination(path).and_then(|it| Self::new(path, it, run));
        opened.map_err(|error| write_error(path, &error))
    }

    /// Like [`Self::open`], but fails if the directory does not exist.
    pub(crate) fn open_existing(path: &Path, run: Option<DownloadRun>) -> Result<Self, ApiError> {
        let opened = resolve_destination(path).and_then(|it| Self::new(path, it.into(), run));
        opened.map_err(|error| write_error(path, &error))
    }

    fn new(
        path: &Path,
        destination: DestinationDirectory,
        run: Option<DownloadRun>,
    ) -> io::Result<Self> {
        let canonical = destination.path.into_os_string().into_vec();
        let root = WorkspacePath::new(canonical).map_err(io::Error::other)?;
        let mut tree = FileTree::default();
        tree.directory(&root)?;
        let is_empty = tree.list(&root).is_ok_and(|it| it.is_empty());
        let new_directories = HashSet::from_iter(is_empty.then(|| root.clone()));
        let log = run.map(|run| DownloadLog::new(run, root.clone(), destination.created));
        Ok(Self {
            protected: Arc::new(Mutex::new(ProtectedPaths::new(&root))),
            new_directories: Arc::new(Mutex::new(new_directories)),
            downloaded_files: Arc::default(),
            log: log.transpose()?.map(|it| Arc::new(Mutex::new(it))),
            tree,
            root,
            path: path.into(),
        })
    }

    /// Ends the download, and returns its warnings.
    pub(crate) fn finish(&self) -> Vec<String> {
        self.log
            .as_ref()
            .map_or_else(Vec::new, |it| it.lock().finish())
    }

    /// Writes a new file with the client's own `content`.
    pub(crate) fn add_file(&self, name: &str, content: &[u8]) -> Result<(), ApiError> {
        let target = self.target(name, Hash::of(content), content.len() as u64);
        let (part, _) = target.open_partial()?;
        let written = part.write_all_at(content, 0);
        written.map_err(|error| target.write_error(&error))?;
        target.finish(&part, false, false)
    }

    /// The directory's path as the user specified it.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the download target for a file with this relative path, hash and length.
    pub(crate) fn target(&self, path: impl AsRef<Path>, hash: Hash, len: u64) -> DownloadTarget {
        let path = path.as_ref();
        let name = path.file_name().unwrap_or_default();
        // The partial file's name depends on both name and content, so identical files in one
        // directory can be downloaded concurrently.
        let part = Hash::of(&[hash.as_bytes(), name.as_encoded_bytes()].concat()).to_hex();
        // No task may create a name with this prefix, such as a hard link to one of the user's files.
        let partial_name = format!("{STAGING_PREFIX}{}.part", &part[..16]);
        DownloadTarget {
            directory: self.clone(),
            relative_path: path.into(),
            partial_name,
            hash,
            len,
        }
    }
}

/// The destination of one downloaded file, with its expected hash and length.
#[derive(Clone)]
pub(crate) struct DownloadTarget {
    directory: DownloadDir,
    relative_path: PathBuf,
    /// The name of the partial file, in the same directory as the final one.
    partial_name: String,
    hash: Hash,
    len: u64,
}

impl DownloadTarget {
    /// Whether the file is named like a database's journal. It is accepted only after that database.
    pub(crate) fn is_journal(&self) -> bool {
        self.paths()
            .is_ok_and(|(path, _)| database_of_journal(&path).is_some())
    }

    /// Fails if the path is occupied by something of a different type or length.
    pub(crate) fn check_no_conflict(&self) -> Result<(), ApiError> {
        match self.existing() {
            Some(existing) if !self.has_expected_shape(&existing) => Err(self.conflict_error()),
            _ => Ok(()),
        }
    }

    /// Returns whether the file already exists with the expected contents. Anything else at its
    /// path is an error unless `replace` is set.
    pub(crate) fn is_up_to_date(&self, replace: bool) -> Result<bool, ApiError> {
        let existing = self.existing();
        if existing.is_some_and(|existing| self.has_expected_shape(&existing)) {
            let content = self.hash_existing();
            if content.map_err(|error| self.write_error(&error))? == self.hash {
                return Ok(true);
            }
        }
        if existing.is_some() && !replace {
            Err(self.conflict_error())
        } else {
            Ok(false)
        }
    }

    /// The hash of the regular file at the path. `None` if it has a journal, in which the edits of a
    /// database may be.
    pub(crate) fn existing_content(&self) -> Option<Hash> {
        self.existing()
            .filter(|it| it.kind == LocalFileKind::Regular)?;
        let has_content =
            |it: &WorkspacePath| as_std_path(it).metadata().is_ok_and(|it| it.len() > 0);
        let has_journal = journals_of(&self.paths().ok()?.0).iter().any(has_content);
        self.hash_existing().ok().filter(|_| !has_journal)
    }

    fn hash_existing(&self) -> io::Result<Hash> {
        let file = self.tree().open(&self.paths()?.0, OFlags::RDONLY)?;
        let hash = blake3::Hasher::new().update_reader(file)?.finalize();
        Ok(Hash::from_bytes(*hash.as_bytes()))
    }

    /// Creates or resumes the partial file. Also returns a hasher that has consumed the bytes
    /// already in it.
    pub(crate) fn open_partial(&self) -> Result<(File, blake3::Hasher), ApiError> {
        let mut hasher = blake3::Hasher::new();
        let open = || {
            let (mut tree, (path, partial)) = (self.tree(), self.paths()?);
            self.refuse_protected_path(&path)?;
            self.create_parents(&mut tree, &partial)?;
            self.refuse_symlink(&mut tree, &partial)?;
            if let Some((log, parent)) = self.directory.log.as_ref().zip(partial.parent()) {
                log.lock().before_partial_file(&mut tree, &parent);
            }
            // An interrupted exchange has left a link to the replaced file there.
            if tree.status(&partial)?.is_some_and(|it| it.links > 1) {
                tree.remove_file(&partial)?;
            }
            tree.open_or_create(&partial)
        };
        let mut file = open().map_err(|error| self.write_error(&error))?;
        // Ignore other lock errors: some network file systems lack locks, and two processes would
        // then only duplicate work.
        if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
            let message = format!(
                "`{}` is being written by another process",
                self.path().display()
            );
            return Err(ApiError::new(ErrorCode::Failed, message));
        }
        let mut read = || {
            if file.metadata()?.len() > self.len {
                file.set_len(0)?;
            }
            hasher.update_reader(&mut file).map(drop)
        };
        read().map_err(|error| self.write_error(&error))?;
        Ok((file, hasher))
    }

    /// Renames the completed partial file to its final name, preserving the permissions of a file
    /// that it replaces.
    pub(crate) fn finish(
        &self,
        part: &File,
        is_executable: bool,
        replace: bool,
    ) -> Result<(), ApiError> {
        let old = self.existing();
        if old.is_some() && !replace {
            return Err(self.conflict_error());
        }
        let finish = || {
            let default_mode = part.metadata()?.permissions().mode();
            let default_mode = if is_executable {
                default_mode | (default_mode & 0o444) >> 2
            } else {
                default_mode
            };
            let mode = old
                .filter(|old| old.kind == LocalFileKind::Regular)
                .map_or(default_mode, |old| old.mode);
            part.set_permissions(Permissions::from_mode(mode & 0o777))?;
            part.sync_all()?;
            let (path, partial) = self.paths()?;
            let journals = self
                .refuse_journal(&path)
                .and_then(|()| self.find_outdated_journals(&path, &partial, replace));
            let outdated_journals = match journals {
                Ok(journals) => journals,
                Err(refusal) => {
                    self.tree().remove_file(&partial)?;
                    return Err(refusal);
                }
            };
            if old.is_some_and(|it| it.is_directory()) {
                return Err(io::ErrorKind::IsADirectory.into());
            }
            self.note_downloaded();
            let Some(log) = &self.directory.log else {
                return self.tree().rename(&partial, &path);
            };
            let file = DownloadedFile {
                staged: partial,
                content: self.hash,
                path,
                replaces: old,
                outdated_journals,
            };
            log.lock().place(&mut self.tree(), &file)
        };
        finish().map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => self.conflict_error(),
            _ => self.write_error(&error),
        })
    }

    /// Deletes the partial file left by an earlier attempt.
    pub(crate) fn remove_partial(&self) -> Result<(), ApiError> {
        let removed = self
            .paths()
            .and_then(|(_, partial)| self.tree().remove_file(&partial));
        removed.map_err(|error| self.write_error(&error))
    }

    fn tree(&self) -> FileTree {
        self.directory.tree.clone()
    }

    /// Returns the paths of the file and of the partial file. Fails unless they are in the directory.
    fn paths(&self) -> io::Result<(WorkspacePath, WorkspacePath)> {
        let mut names = self
            .relative_path
            .as_os_str()
            .as_encoded_bytes()
            .split(|byte| *byte == b'/');
        let name = names.next_back().unwrap_or_default();
        let paths = names
            .try_fold(self.directory.root.clone(), |parent, name| {
                parent.join(name)
            })
            .and_then(|parent| {
                Ok((
                    parent.join(name)?,
                    parent.join(self.partial_name.as_bytes())?,
                ))
            });
        paths.map_err(|_| io::Error::other("the path escapes the destination directory"))
    }

    /// Returns whatever currently occupies the target path.
    fn existing(&self) -> Option<FileStatus> {
        self.tree().status(&self.paths().ok()?.0).ok()?
    }

    fn has_expected_shape(&self, existing: &FileStatus) -> bool {
        existing.kind == LocalFileKind::Regular && existing.len == self.len
    }

    fn create_parents(&self, tree: &mut FileTree, path: &WorkspacePath) -> io::Result<()> {
        let root = &self.directory.root;
        let parents = Vec::from_iter(path.ancestors().skip(1).take_while(|it| it != root));
        for parent in parents.iter().rev() {
            let mut new_directories = self.directory.new_directories.lock();
            if let Some(log) = &self.directory.log
                && tree.status(parent)?.is_none()
            {
                log.lock().before_new_directory(tree, parent);
            }
            match tree.create_directory(parent, 0o777) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
                Ok(()) => drop(new_directories.insert(parent.clone())),
            }
            self.refuse_symlink(tree, parent)?;
        }
        Ok(())
    }

    fn note_downloaded(&self) {
        if let Ok((path, _)) = self.paths()
            && !self.is_downloaded(&path)
        {
            self.directory.downloaded_files.lock().insert(path);
        }
    }

    /// Whether a file at `path` can only be one of the job's.
    fn is_downloaded(&self, path: &WorkspacePath) -> bool {
        let is_new = |it: WorkspacePath| self.directory.new_directories.lock().contains(&it);
        path.parent().is_some_and(is_new) || self.directory.downloaded_files.lock().contains(path)
    }

    fn refuse_protected_path(&self, path: &WorkspacePath) -> io::Result<()> {
        let mut names = self.relative_path.iter();
        let has_reserved_name = names.any(|it| is_reserved_name(it.as_encoded_bytes()));
        let is_users_own = |it: &WorkspacePath| {
            as_std_path(it).exists() && !self.directory.new_directories.lock().contains(it)
        };
        let protection = self.directory.protected.lock().protection_of(path);
        let kind = protection
            .filter(|it| it.kind == ProtectionKind::OwnState || is_users_own(&it.owner))
            .map(|it| it.kind)
            .or(has_reserved_name.then_some(ProtectionKind::OwnState));
        Err(io::Error::other(match kind {
            None => return Ok(()),
            Some(ProtectionKind::OwnState) => "swarm uses that name for its trash or its records",
            Some(ProtectionKind::IgnoreFile) => {
                "as an ignore file, it would decide which of your files are sent"
            }
            Some(ProtectionKind::GitFile) => {
                "it would change the hooks or the configuration of an existing repository"
            }
        }))
    }

    /// The user's journals beside `path`, if the file there or at `partial` is a database. The next query would
    /// consume them, so this fails unless they may be replaced.
    fn find_outdated_journals(
        &self,
        path: &WorkspacePath,
        partial: &WorkspacePath,
        replace: bool,
    ) -> io::Result<Vec<(WorkspacePath, FileStatus)>> {
        let mut tree = self.tree();
        if is_database(path) && (has_open_companion(path) || is_open_for_writing(&mut tree, path)) {
            return Err(io::Error::other("a program has this database open"));
        }
        let mut journals = Vec::new();
        for journal in journals_of(path) {
            let status = tree.status(&journal).ok().flatten();
            if let Some(status) = status.filter(|it| it.len > 0 && !it.is_directory())
                && !self.is_downloaded(&journal)
                && (is_database(partial) || is_database(path) || is_hot_journal(&journal))
            {
                journals.push((journal, status));
            }
        }
        let may_replace = replace && self.directory.log.is_some();
        match journals.first() {
            Some((first, _)) if !may_replace => Err(io::Error::other(format!(
                "as a database, it would take the existing `{first}` for its journal"
            ))),
            _ => Ok(journals),
        }
    }

    /// Fails if the next query would apply a journal at `path` to a database of the user.
    fn refuse_journal(&self, path: &WorkspacePath) -> io::Result<()> {
        let is_users_own = |database: &WorkspacePath| {
            let mut files = journals_of(database);
            files.push(database.clone());
            files
                .iter()
                .any(|it| it != path && as_std_path(it).is_file() && !self.is_downloaded(it))
        };
        match database_of_journal(path).filter(|it| self.len > 0 && is_users_own(it)) {
            Some(database) => Err(io::Error::other(format!(
                "as a journal, it would change the existing database `{database}`"
            ))),
            None => Ok(()),
        }
    }

    /// Only for the message: [`FileTree`] follows no link anyway.
    fn refuse_symlink(&self, tree: &mut FileTree, path: &WorkspacePath) -> io::Result<()> {
        if tree
            .status(path)?
            .is_some_and(|it| it.kind == LocalFileKind::Symlink)
        {
            let name = path.display_from(&self.directory.root);
            return Err(io::Error::other(format!("`{name}` is a symbolic link")));
        }
        Ok(())
    }

    pub(crate) fn write_error(&self, error: &io::Error) -> ApiError {
        write_error(&self.path(), error)
    }

    fn conflict_error(&self) -> ApiError {
        let message = format!(
            "`{}` already exists with different contents",
            self.path().display()
        );
        ApiError::new(ErrorCode::Usage, message).hint("choose another directory, or add `--force`")
    }

    fn path(&self) -> PathBuf {
        self.directory.path.join(&self.relative_path)
    }
}

pub(crate) fn write_error(path: &Path, error: &io::Error) -> ApiError {
    let context = format!("cannot write `{}`", path.display());
    ApiError::with_cause(ErrorCode::Failed, &context, error).hint("choose another destination")
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::files::fixture::run_until_point;
    use crate::files::trash::DeliveredJob;
    use crate::files::undo::{UndoError, UndoRequest, undo};

    impl DownloadDir {
        fn with_trash(path: &Path, trash: &Path) -> Self {
            let job = DeliveredJob {
                id: "job".to_owned(),
                full_id: "job".to_owned(),
                first_id: None,
            };
            let trash_root = trash.to_owned();
            Self::open(path, Some(DownloadRun { job, trash_root })).unwrap()
        }

        fn put(&self, path: &str, bytes: &[u8], replace: bool) -> Result<(), ApiError> {
            let target = self.target(path, Hash::of(bytes), bytes.len() as u64);
            if target.is_up_to_date(replace)? {
                return Ok(());
            }
            let (mut part, hasher) = target.open_partial()?;
            part.write_all(&bytes[hasher.count() as usize..])
                .map_err(|error| target.write_error(&error))?;
            target.finish(&part, false, replace)
        }
    }

    /// Also returns the directory that has the trash.
    fn open(path: &Path) -> (DownloadDir, tempfile::TempDir) {
        let state = tempfile::tempdir().unwrap();
        (
            DownloadDir::with_trash(path, &state.path().join("trash")),
            state,
        )
    }

    #[test]
    fn paths_cannot_escape_the_directory() {
        let root = tempfile::tempdir().unwrap();
        let (download_dir, _state) = open(&root.path().join("dest"));
        for name in ["../x", "a/../../x", "/etc/passwd", "", "a/..", ".", "a\0b"] {
            assert!(download_dir.put(name, b"x", true).is_err(), "{name:?}");
        }
        download_dir.put("tile/3/a/b.ppm", b"x", false).unwrap();
        assert_eq!(
            fs::read(root.path().join("dest/tile/3/a/b.ppm")).unwrap(),
            b"x"
        );
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    }

    #[test]
    fn symlinks_are_not_followed() {
        let root = tempfile::tempdir().unwrap();
        let elsewhere = tempfile::tempdir().unwrap();
        fs::write(elsewhere.path().join("file"), "precious").unwrap();
        symlink(elsewhere.path(), root.path().join("tile")).unwrap();
        symlink(elsewhere.path().join("file"), root.path().join("file")).unwrap();
        symlink(elsewhere.path().join("new"), root.path().join("new")).unwrap();
        let (download_dir, _state) = open(root.path());
        assert_eq!(
            download_dir.put("tile/x", b"x", true).unwrap_err().code,
            ErrorCode::Failed
        );
        assert_eq!(
            download_dir.put("file", b"x", false).unwrap_err().code,
            ErrorCode::Usage
        );
        assert_eq!(
            download_dir.put("new", b"x", false).unwrap_err().code,
            ErrorCode::Usage
        );
        download_dir.put("file", b"x", true).unwrap();
        assert_eq!(
            fs::read(elsewhere.path().join("file")).unwrap(),
            b"precious"
        );
        assert_eq!(fs::read_dir(elsewhere.path()).unwrap().count(), 1);
        assert!(
            fs::symlink_metadata(root.path().join("file"))
                .unwrap()
                .is_file(),
            "the link itself was replaced"
        );
    }

    #[test]
    fn symlinks_within_the_directory_are_not_followed() {
        let root = tempfile::tempdir().unwrap();
        let hooks = root.path().join(".git/hooks");
        fs::create_dir_all(&hooks).unwrap();
        fs::create_dir(root.path().join("task")).unwrap();
        symlink("../.git/hooks", root.path().join("task/sub")).unwrap();
        let (download_dir, _state) = open(root.path());
        symlink(
            ".git/hooks/part",
            root.path()
                .join(download_dir.target("x", Hash::of(b"x"), 1).partial_name),
        )
        .unwrap();
        for name in ["task/sub/x", "task/sub/below/x", "x"] {
            let failure = download_dir.put(name, b"x", true).unwrap_err();
            assert!(
                format!("{failure:?}").contains("is a symbolic link"),
                "{failure:?}"
            );
        }
        assert_eq!(fs::read_dir(hooks).unwrap().count(), 0);
    }

    #[test]
    fn target_of_a_dangling_ignore_file_is_not_created() {
        for target in ["rules", "new/rules"] {
            let root = tempfile::tempdir().unwrap();
            symlink(target, root.path().join(".swarmignore")).unwrap();
            let (download_dir, _state) = open(root.path());

            let failure = download_dir.put(target, b"\n", false).unwrap_err();
            assert!(
                format!("{failure:?}").contains("ignore file"),
                "{failure:?}"
            );
            assert!(!root.path().join(target).exists());
        }
    }

    #[test]
    fn writes_follow_a_renamed_directory() {
        let root = tempfile::tempdir().unwrap();
        let (download_dir, _state) = open(&root.path().join("dest"));
        fs::rename(root.path().join("dest"), root.path().join("moved")).unwrap();
        symlink("/", root.path().join("dest")).unwrap();
        download_dir.put("sub/file", b"x", false).unwrap();
        assert_eq!(fs::read(root.path().join("moved/sub/file")).unwrap(), b"x");
    }

    #[test]
    fn interrupted_download_resumes() {
        let root = tempfile::tempdir().unwrap();
        let (download_dir, _state) = open(root.path());
        let hash = Hash::of(b"hello world");
        let target = download_dir.target("a", hash, 11);
        target
            .open_partial()
            .unwrap()
            .0
            .write_all(b"hello")
            .unwrap();
        let (part, hasher) = target.open_partial().unwrap();
        assert_eq!(
            (hasher.count(), hasher.finalize()),
            (5, blake3::hash(b"hello"))
        );
        assert!(
            target
                .open_partial()
                .unwrap_err()
                .message
                .contains("another process")
        );
        drop(part);
        // A partial file longer than the expected length is discarded.
        assert_eq!(
            download_dir
                .target("a", hash, 4)
                .open_partial()
                .unwrap()
                .1
                .count(),
            0
        );
        target.remove_partial().unwrap();
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
    }

    #[test]
    fn undo_restores_a_database_wherever_its_replacement_is_killed() {
        let version = |name: &str| {
            [
                ("db", [b"SQLite format 3\0", name.as_bytes()].concat()),
                ("db-wal", [b"\x37\x7f\x06", name.as_bytes()].concat()),
            ]
        };
        for points in 0.. {
            let temporary = tempfile::tempdir().unwrap();
            let root = temporary.path().canonicalize().unwrap();
            let (directory, trash) = (root.join("project"), root.join("state/trash"));
            fs::create_dir(&directory).unwrap();
            for (name, content) in version("old") {
                fs::write(directory.join(name), content).unwrap();
            }

            let download_dir = DownloadDir::with_trash(&directory, &trash);
            let has_finished = run_until_point(points, move || {
                for (name, content) in version("newer") {
                    download_dir.put(name, &content, true).unwrap();
                }
            });
            let _nothing_is_logged_at_first = undo(&UndoRequest {
                trash: &trash,
                job: None,
                directory: &directory,
                is_dry_run: false,
                is_forced: false,
            });

            for (name, content) in version("old") {
                let restored = fs::read(directory.join(name)).ok();
                assert_eq!(restored, Some(content), "`{name}` after {points} points");
            }
            if has_finished {
                assert!(points > 3, "the download has too few interruption points");
                break;
            }
        }
    }

    #[test]
    fn running_download_is_not_undone() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().canonicalize().unwrap();
        let (directory, trash) = (root.join("project"), root.join("state/trash"));
        let request = UndoRequest {
            trash: &trash,
            job: None,
            directory: &directory,
            is_dry_run: false,
            is_forced: false,
        };
        fs::create_dir(&directory).unwrap();
        let download_dir = DownloadDir::with_trash(&directory, &trash);
        download_dir.put("first", b"1", false).unwrap();

        assert!(matches!(undo(&request), Err(UndoError::Busy(_))));
        assert!(directory.join("first").exists());

        download_dir.finish();
        undo(&request).unwrap();
        assert!(!directory.join("first").exists());
    }

    #[test]
    fn replaced_file_keeps_its_permissions() {
        let root = tempfile::tempdir().unwrap();
        let (download_dir, _state) = open(root.path());
        fs::write(root.path().join("secret"), "old").unwrap();
        fs::set_permissions(root.path().join("secret"), PermissionsExt::from_mode(0o600)).unwrap();
        download_dir.put("secret", b"new", true).unwrap();
        assert_eq!(
            fs::metadata(root.path().join("secret"))
                .unwrap()
                .permissions()
                .mode()
                & 0o777,
            0o600
        );
    }

    #[test]
    fn existing_file_is_compared_by_content() {
        let root = tempfile::tempdir().unwrap();
        let (download_dir, _state) = open(root.path());
        download_dir.put("a", b"x", false).unwrap();
        let is_there = |bytes: &[u8]| {
            download_dir
                .target("a", Hash::of(bytes), bytes.len() as u64)
                .is_up_to_date(true)
                .unwrap()
        };
        assert!(is_there(b"x") && !is_there(b"y") && !is_there(b"xy"));
        assert_eq!(
            download_dir.put("a", b"y", false).unwrap_err().code,
            ErrorCode::Usage
        );
        download_dir.put("a", b"y", true).unwrap();
        assert!(is_there(b"y"));
    }
}
