//! Builds the input directory that a task sees at `/in`.
//!
//! Invariants:
//! - Paths come from untrusted jobs. Each is a [`RelativePath`], so none escapes its directory.
//! - An input file is a hard link to its blob: nothing is copied, and no guest can write to it.
//! - A wasm host can read only the inputs of its own tasks, which are linked under its own
//!   directory.
//! - A directory is removed when the last task that uses it has finished.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use swarm_executor::{ScratchDir, remove_tree};
use swarm_jobfile::STDIN_BYTES_MAX;
use swarm_protocol::{
    InputFile, InputFileSource, InputSpec, InputStagingMode, InputTree, InvalidRelativePathError,
    RelativePath, TaskArrayParameter, format_size,
};
use swarm_store::{BlobError, BlobStore};

/// The mount point of the input directory in a command's sandbox.
pub(super) const INPUTS_MOUNT: &str = "/in";
/// The special input path with which the files of a task's list item appear under `/in` at the
/// paths that the submitter gave them.
const KEEP_ORIGINAL_PATHS: &str = ".";

/// Error setting up a task's input files.
#[derive(Debug, thiserror::Error)]
pub(super) enum TaskInputSetupError {
    /// The path is empty, is absolute, or contains `.`, `..` or NUL.
    #[error(transparent)]
    Path(#[from] InvalidRelativePathError),
    /// Two inputs, or the outputs of two upstream tasks, have the same path.
    #[error("duplicate input path {0:?}")]
    Duplicate(PathBuf),
    /// The blob of the task's item is unreadable.
    #[error("cannot read the file of the task's item")]
    Blob(#[from] BlobError),
    /// An I/O error while creating an input file or directory.
    #[error("cannot create input {path:?}")]
    Create { path: PathBuf, source: io::Error },
    /// An I/O error while reading an input.
    #[error("read `{path}`")]
    Read { path: String, source: io::Error },
    /// The task's standard input exceeds the size limit.
    #[error(
        "standard input exceeds {}; pass the data through `inputs` instead",
        format_size(STDIN_BYTES_MAX)
    )]
    StdinTooLarge,
}

impl TaskInputSetupError {
    fn create_failed(path: &RelativePath, source: io::Error) -> Self {
        Self::Create {
            path: path.as_path().to_owned(),
            source,
        }
    }
}

/// The inputs of a stage.
pub(super) enum StageInputFiles {
    /// The stage declares no inputs, so there is no `/in`.
    None,
    /// All tasks have the same inputs. Commands mount `dir`; each wasm host gets its own directory
    /// with the same links.
    Shared {
        links: Arc<[InputFile]>,
        dir: ScratchDir,
    },
    /// Some inputs differ per task (its item, or upstream outputs for its element), so each task
    /// gets its own directory.
    PerTask {
        /// The inputs common to all tasks.
        links: Arc<[InputFile]>,
        /// The input paths for the task's item. A path ending in `/` is a directory, in which the
        /// item keeps its file name.
        item_paths: Vec<InputSpec>,
    },
}

/// The input directory of one task.
pub(super) enum InputDir {
    None,
    Shared(PathBuf),
    Owned(ScratchDir),
}

impl InputDir {
    pub(super) fn path(&self) -> Option<&Path> {
        match self {
            Self::None => None,
            Self::Shared(path) => Some(path),
            Self::Owned(dir) => Some(dir.path()),
        }
    }

    /// Concatenates the files of an input in the numeric order of their names. The result is empty
    /// if there are none.
    pub(super) fn concatenate(&self, input: &RelativePath) -> Result<Vec<u8>, TaskInputSetupError> {
        let Some(dir) = self.path() else {
            return Ok(Vec::new());
        };
        let input_dir = dir.join(input);
        let failed = |source| TaskInputSetupError::Read {
            path: input.as_str().to_owned(),
            source,
        };
        let mut files = match fs::read_dir(&input_dir) {
            Ok(files) => files
                .map(|file| Ok(file?.file_name()))
                .collect::<io::Result<Vec<_>>>()
                .map_err(failed)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(failed(error)),
        };
        files.sort_by(|one, other| (one.len(), one).cmp(&(other.len(), other)));
        let mut joined = Vec::new();
        for file in files {
            let bytes_left = STDIN_BYTES_MAX + 1 - joined.len() as u64;
            let file = fs::File::open(input_dir.join(file)).map_err(failed)?;
            file.take(bytes_left)
                .read_to_end(&mut joined)
                .map_err(failed)?;
            if joined.len() as u64 > STDIN_BYTES_MAX {
                return Err(TaskInputSetupError::StdinTooLarge);
            }
        }
        Ok(joined)
    }
}

impl StageInputFiles {
    /// Links the shared input files, whose blobs must be local and verified.
    pub(super) fn new(
        links: Arc<[InputFile]>,
        item_paths: Vec<InputSpec>,
        has_per_task_inputs: bool,
        blobs: &BlobStore,
        scratch: &Path,
    ) -> Result<Self, TaskInputSetupError> {
        if has_per_task_inputs || !item_paths.is_empty() {
            return Ok(Self::PerTask { links, item_paths });
        }
        let dir = create_input_dir(&links, blobs, scratch)?;
        Ok(Self::Shared { links, dir })
    }

    /// Hard-links the shared input files into another directory.
    pub(super) fn link_shared_into(
        &self,
        blobs: &BlobStore,
        dir: &Path,
    ) -> Result<(), TaskInputSetupError> {
        let Self::Shared { links, .. } = self else {
            return Ok(());
        };
        fs::create_dir(dir).map_err(|source| TaskInputSetupError::Create {
            path: dir.to_owned(),
            source,
        })?;
        create_files(dir, links, blobs)
    }

    /// Creates a new directory with the inputs common to all tasks.
    pub(super) fn create_shared_dir(
        &self,
        blobs: &BlobStore,
        scratch: &Path,
    ) -> Result<Option<ScratchDir>, TaskInputSetupError> {
        match self {
            Self::None => Ok(None),
            Self::Shared { links, .. } | Self::PerTask { links, .. } => {
                create_input_dir(links, blobs, scratch).map(Some)
            }
        }
    }

    /// The input files of one task: the shared ones, the upstream outputs in `task_links`, and the
    /// files of its item. `item` is called only if needed.
    pub(super) fn tree(
        &self,
        mut task_links: Vec<InputFile>,
        item: impl FnOnce() -> TaskArrayParameter,
    ) -> Result<InputTree, TaskInputSetupError> {
        match self {
            Self::None => Ok(InputTree::default()),
            Self::Shared { links, .. } => Ok(InputTree {
                shared: Arc::clone(links),
                task_links,
            }),
            Self::PerTask { links, item_paths } => {
                let item = item();
                for input in item_paths {
                    task_links.extend(item_files(input, &item)?);
                }
                Ok(InputTree {
                    shared: Arc::clone(links),
                    task_links,
                })
            }
        }
    }

    /// Returns the input directory for one task, creating it if the stage has per-task inputs.
    pub(super) fn dir_for_task(
        &self,
        tree: &InputTree,
        blobs: &BlobStore,
        scratch: &Path,
    ) -> Result<InputDir, TaskInputSetupError> {
        match self {
            Self::PerTask { .. } => {
                let dir = create_input_dir(&tree.shared, blobs, scratch)?;
                tree.task_links
                    .iter()
                    .try_for_each(|file| create_task_file(dir.path(), file, blobs))?;
                Ok(InputDir::Owned(dir))
            }
            Self::None => Ok(InputDir::None),
            Self::Shared { dir, .. } => Ok(InputDir::Shared(dir.path().to_owned())),
        }
    }
}

fn create_input_dir(
    links: &[InputFile],
    blobs: &BlobStore,
    scratch: &Path,
) -> Result<ScratchDir, TaskInputSetupError> {
    let dir = ScratchDir::new("in-", scratch).map_err(|source| TaskInputSetupError::Create {
        path: scratch.to_owned(),
        source,
    })?;
    create_files(dir.path(), links, blobs)?;
    Ok(dir)
}

fn create_files(
    dir: &Path,
    links: &[InputFile],
    blobs: &BlobStore,
) -> Result<(), TaskInputSetupError> {
    links
        .iter()
        .try_for_each(|InputFile { path, content, .. }| match content {
            InputFileSource::Blob(hash) => link(dir, path, &blobs.path(*hash)),
            InputFileSource::Inline(bytes) => write(dir, path, bytes),
        })
}

/// The paths of an item's files under `/in`: by file name if `input` is a directory, or by their
/// original paths if it is `.`.
fn item_file_paths(
    input: &str,
    item: &TaskArrayParameter,
) -> Result<Vec<RelativePath>, InvalidRelativePathError> {
    let under_input = |path: &str| match input {
        KEEP_ORIGINAL_PATHS => path
            .trim_start_matches("./")
            .trim_start_matches('/')
            .parse(),
        _ => format!("{}/{path}", input.trim_end_matches('/')).parse(),
    };
    match item.files() {
        // The item is not a group of files. If it is a single file, its text is the path; a plain
        // text item yields no path.
        [] if input == KEEP_ORIGINAL_PATHS => item
            .file()
            .iter()
            .map(|_| under_input(&item.text))
            .collect(),
        [] if input.ends_with('/') => Ok(vec![under_input(
            item.text.rsplit('/').next().unwrap_or_default(),
        )?]),
        [] => Ok(vec![input.parse()?]),
        files => files.iter().map(|file| under_input(&file.path)).collect(),
    }
}

/// Copies or symlinks the inputs that a command wants in its working directory. Returns their paths
/// and modification times.
pub(super) fn add_to_working_dir(
    inputs: &InputTree,
    from: &Path,
    to: &Path,
) -> Result<BTreeMap<PathBuf, SystemTime>, TaskInputSetupError> {
    let mut added = BTreeMap::new();
    // Make copies first, since a copied file needs no symlink.
    for mode in [InputStagingMode::Copy, InputStagingMode::Link] {
        for InputFile { path, .. } in inputs.files().filter(|file| file.workdir == mode) {
            let destination = create_parent_dirs(to, path)?;
            let result = match mode {
                InputStagingMode::Copy => copy(&from.join(path), &destination),
                _ => symlink(Path::new(INPUTS_MOUNT).join(path), &destination),
            };
            let modified = result.and_then(|()| fs::symlink_metadata(&destination)?.modified());
            match modified {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(source) => return Err(TaskInputSetupError::create_failed(path, source)),
                Ok(modified) => drop(added.insert(path.as_path().to_owned(), modified)),
            }
        }
    }
    Ok(added)
}

fn copy(file: &Path, destination: &Path) -> io::Result<()> {
    io::copy(
        &mut fs::File::open(file)?,
        &mut fs::File::create_new(destination)?,
    )?;
    let mut permissions = fs::metadata(file)?.permissions();
    permissions.set_mode(permissions.mode() | 0o600);
    fs::set_permissions(destination, permissions)
}

/// The files that an input takes from an item: its blobs, or else its text.
fn item_files(
    input: &InputSpec,
    item: &TaskArrayParameter,
) -> Result<Vec<InputFile>, InvalidRelativePathError> {
    let mut contents: Vec<_> = item.blobs().map(InputFileSource::Blob).collect();
    if contents.is_empty() {
        contents.push(InputFileSource::Inline(item.text.clone().into_bytes()));
    }
    let paths = item_file_paths(&input.path, item)?;
    Ok(paths
        .into_iter()
        .zip(contents)
        .map(|(path, content)| InputFile {
            path,
            content,
            workdir: input.workdir,
        })
        .collect())
}

/// Creates an input file that belongs to a single task.
fn create_task_file(
    dir: &Path,
    InputFile { path, content, .. }: &InputFile,
    blobs: &BlobStore,
) -> Result<(), TaskInputSetupError> {
    let hash = match content {
        InputFileSource::Blob(hash) => *hash,
        InputFileSource::Inline(bytes) => return write(dir, path, bytes),
    };
    let destination = dir.join(path);
    let blob = blobs.path(hash);
    // A shared input directory may already contain this file.
    let already_linked = fs::metadata(&destination)
        .is_ok_and(|existing| fs::metadata(&blob).is_ok_and(|blob| blob.ino() == existing.ino()));
    if already_linked {
        Ok(())
    } else {
        link(dir, path, &blob)
    }
}

fn write(dir: &Path, path: &RelativePath, bytes: &[u8]) -> Result<(), TaskInputSetupError> {
    let failed = |source| TaskInputSetupError::create_failed(path, source);
    let destination = create_parent_dirs(dir, path)?;
    let mut file = fs::File::create_new(destination).map_err(failed)?;
    io::Write::write_all(&mut file, bytes).map_err(failed)
}

pub(super) fn link(
    dir: &Path,
    path: &RelativePath,
    blob: &Path,
) -> Result<(), TaskInputSetupError> {
    let destination = create_parent_dirs(dir, path)?;
    match fs::hard_link(blob, &destination) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            Err(TaskInputSetupError::Duplicate(path.as_path().to_owned()))
        }
        // Fall back to copying: the blob is on another file system, or has reached the hard link
        // limit.
        Err(_) => match fs::copy(blob, &destination) {
            Ok(_) => Ok(()),
            Err(source) => Err(TaskInputSetupError::create_failed(path, source)),
        },
    }
}

/// Creates the parent directories of `path` under `dir`, and returns the full path.
fn create_parent_dirs(dir: &Path, path: &RelativePath) -> Result<PathBuf, TaskInputSetupError> {
    let destination = dir.join(path);
    let parent = destination
        .parent()
        .expect("a relative path has a parent under `dir`");
    fs::create_dir_all(parent)
        .map_err(|source| TaskInputSetupError::create_failed(path, source))?;
    Ok(destination)
}

/// Creates an empty directory, removing any existing content.
pub(super) fn recreate_dir(dir: &Path) -> io::Result<()> {
    match remove_tree(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    fs::create_dir_all(dir)
}
