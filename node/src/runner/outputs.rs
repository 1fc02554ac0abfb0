//! Collects the declared output files and directories that a task wrote under `/out`.
//!
//! Invariant: nothing outside the directory is read, even if the task created symlinks or modifies
//! the directory concurrently. Each path component is opened relative to its parent, symlinks are
//! never followed, and only regular files are read.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::CWD;
use rustix::io::Errno;

use swarm_api::display::abbreviate_list;
use swarm_executor::{FileListCounter, FileListLimit, FileListTooLarge, entry_names, open_entry};
use swarm_jobfile::{RenderError, TemplateVariables, is_glob, output_matcher, render_output_path};
use swarm_protocol::limits::FILE_PATH_BYTES_MAX;
use swarm_protocol::output_packs::{OUTPUT_FILES_MAX, OutputPack, pack_entries};
use swarm_protocol::{
    AttemptStatus, BlobRef, DYNAMIC_TASKS_FILE, DeclaredOutput, Hash, INLINE_BYTES_MAX,
    INLINE_RESULT_FILE, InvalidRelativePathError, OUTPUTS_MAX, OutputDeclarationError, OutputFile,
    OutputFileSpec, WORKING_DIRECTORY, check_outputs, codec, format_size, select_portable,
};
use swarm_store::{BlobError, BlobStore};

use super::space::wait_for_room;

/// The usual size of a pack. A node that needs one of its files fetches all of it.
const PACK_BYTES: u64 = 64 << 20;
/// Packs grow beyond [`PACK_BYTES`] if a task would fill more than this many.
const FULL_PACKS_MAX: u64 = 256;
/// The buffer size for copying files into a pack.
const COPY_BYTES: usize = 128 << 10;

/// What one attempt may leave in `/out`.
pub(super) struct CollectionLimits<'a> {
    pub(super) bytes_max: u64,
    pub(super) file_list: FileListLimit,
    /// Says when the limit of [`OUTPUTS_MAX`] files applies, if it does to this task.
    pub(super) obstacle_to_packing: &'a dyn Fn() -> Option<String>,
}

/// What [`list_files`] has found at a path.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ListedEntry {
    File {
        len: u64,
    },
    EmptyDirectory,
    /// A link, a special file, or a file whose name cannot be stored.
    Other,
}

/// An error storing outputs that is not the task's fault.
#[derive(Debug, thiserror::Error)]
pub(super) enum OutputStorageError {
    #[error("cannot open the declared output `{path}`")]
    Open { path: String, source: io::Error },
    #[error("cannot store the task's outputs")]
    Store(#[from] BlobError),
}

/// Error rendering or validating the output names of a task.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidOutputName {
    #[error("cannot render the template for an output name")]
    Render(#[from] RenderError),
    #[error(transparent)]
    NotPortable(#[from] OutputDeclarationError),
    #[error(transparent)]
    Path(#[from] InvalidRelativePathError),
}

/// The outputs of one attempt.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CollectedOutputs {
    /// The files that were stored as blobs, or their packs.
    pub(super) files: Vec<OutputFile>,
    /// The paths of files that were skipped because they cannot be stored.
    pub(super) omitted: Vec<String>,
    /// These are skipped too, but have no content that a later stage could miss.
    empty_directories: Vec<String>,
    /// Set by [`Self::with_inline_result`].
    pub(super) inline_result: Option<Vec<u8>>,
}

impl CollectedOutputs {
    /// Adds the task's [`INLINE_RESULT_FILE`] in `dir`, if it has written one. The inner error is the
    /// attempt's status if that is too large or not a file.
    pub(super) fn with_inline_result(
        mut self,
        dir: &Path,
    ) -> Result<Result<Self, AttemptStatus>, OutputStorageError> {
        let unreadable = |source| OutputStorageError::Open {
            path: INLINE_RESULT_FILE.to_owned(),
            source,
        };
        let dir = open_entry(CWD, dir).map_err(unreadable)?;
        match open_output(&dir, INLINE_RESULT_FILE)? {
            OutputPathLookupResult::Missing => {}
            OutputPathLookupResult::File(file, len) if len <= INLINE_BYTES_MAX as u64 => {
                let mut content = Vec::new();
                file.take(len)
                    .read_to_end(&mut content)
                    .map_err(unreadable)?;
                self.inline_result = Some(content);
            }
            _ => {
                return Ok(Err(AttemptStatus::InvalidOutput(format!(
                    "`{INLINE_RESULT_FILE}` must be a file of at most {INLINE_BYTES_MAX} bytes"
                ))));
            }
        }
        Ok(Ok(self))
    }

    /// The paths of all files and directories that were skipped.
    pub(super) fn skipped(&self) -> Vec<String> {
        [self.omitted.as_slice(), &self.empty_directories].concat()
    }
}

/// Renders the declared output names for one task, and rejects those that are not portable across
/// operating systems.
pub(super) fn render_declared(
    declared: &[OutputFileSpec],
    variables: &TemplateVariables,
) -> Result<Vec<DeclaredOutput>, InvalidOutputName> {
    let paths: Vec<String> = declared
        .iter()
        .map(|output| render_output_path(&output.path, variables))
        .collect::<Result<_, _>>()?;
    check_outputs(paths.iter().map(String::as_str))?;
    let validated = |(output, path): (&OutputFileSpec, &String)| {
        Ok(DeclaredOutput {
            path: path.parse()?,
            required: output.required,
            bytes_max: output.bytes_max,
        })
    };
    declared.iter().zip(&paths).map(validated).collect()
}

/// Creates the parent directories of the declared output files.
pub(super) fn create_parent_dirs(dir: &Path, declared: &[DeclaredOutput]) -> io::Result<()> {
    let parents = declared
        .iter()
        .filter_map(|output| output.path.as_str().rsplit_once('/'));
    let mut parents = parents.filter(|(parent, _)| !is_glob(parent));
    parents.try_for_each(|(parent, _)| fs::create_dir_all(dir.join(parent)))
}

/// Stores the declared outputs as blobs or in packs, in declaration order, and lists the files that
/// were skipped.
///
/// All outputs are checked before any is stored. If one is missing, too large or not a file, the
/// inner error is the attempt's status. `added_inputs` has the inputs that were added to the
/// directory, with their mtimes; an unmodified input is not an output unless it is declared by its
/// exact path. Storing stops once `is_cancelled` returns true, since a task can create a terabyte
/// of sparse files instantly.
pub(super) fn collect(
    dir: &Path,
    declared: &[DeclaredOutput],
    added_inputs: &BTreeMap<PathBuf, SystemTime>,
    limits: &CollectionLimits<'_>,
    blobs: &BlobStore,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<Result<CollectedOutputs, AttemptStatus>, OutputStorageError> {
    // Check that the task's output directory is still a real directory: a persistent worker process
    // can access its parent, and may have replaced it.
    if !fs::symlink_metadata(dir).is_ok_and(|metadata| metadata.is_dir()) {
        return Ok(Err(AttemptStatus::InvalidOutput(
            "the task's directory was removed or replaced".into(),
        )));
    }
    let dir = open_entry(CWD, dir).map_err(|source| OutputStorageError::Open {
        path: dir.display().to_string(),
        source,
    })?;
    let mut total = 0u64;
    let mut found = Vec::new();
    let mut omitted = Vec::new();
    let mut empty_directories = Vec::new();
    // List the tree only once, since there may be many declared directories and patterns.
    let listing = LazyCell::new(|| {
        let mut listing = Vec::new();
        let mut counter = limits.file_list.counter();
        list_files(&dir, "", added_inputs, &mut counter, &mut listing)?;
        listing.sort_unstable();
        Ok::<_, FileListTooLarge>(listing)
    });
    for DeclaredOutput {
        path,
        required,
        bytes_max: max,
    } in declared
    {
        let path = path.as_str();
        let files = match open_output(&dir, path)? {
            OutputPathLookupResult::File(_, len) => vec![(path.to_owned(), len)],
            OutputPathLookupResult::Other(what) => {
                return Ok(Err(AttemptStatus::InvalidOutput(format!(
                    "declared output `{path}` is {what}, not a file"
                ))));
            }
            entry => {
                let listing = match &*listing {
                    Ok(listing) => listing,
                    Err(error) => return Ok(Err(AttemptStatus::OutputTooLarge(error.to_string()))),
                };
                let is_match = output_matcher(path);
                let mut files = Vec::new();
                for (path, listed) in listing.iter().filter(|(file, _)| is_match(file)).cloned() {
                    match listed {
                        ListedEntry::File { len } => files.push((path, len)),
                        // Most of these were there before the task.
                        ListedEntry::EmptyDirectory
                            if Path::new(&path).starts_with(WORKING_DIRECTORY) => {}
                        ListedEntry::EmptyDirectory => empty_directories.push(path),
                        ListedEntry::Other => omitted.push(path),
                    }
                }
                if files.is_empty() && *required && matches!(entry, OutputPathLookupResult::Missing)
                {
                    let text = format!(
                        "declared output `{path}` was not written; {}",
                        describe_content(&dir)
                    );
                    return Ok(Err(AttemptStatus::InvalidOutput(text)));
                }
                files
            }
        };
        for (path, len) in files {
            total = total.saturating_add(len);
            if let Some(status) = check_size(&path, len, *max, total, limits.bytes_max) {
                return Ok(Err(status));
            }
            found.push((path, len));
        }
    }
    retain_portable(&mut found, &mut omitted);
    // A full record with skipped files would read as `Outcome::lacks_surplus_files`.
    let has_skipped = !omitted.is_empty() || !empty_directories.is_empty();
    let is_packed = found.len() + usize::from(has_skipped) > OUTPUTS_MAX;
    if is_packed && let Some(status) = check_packing(found.len(), limits) {
        return Ok(Err(status));
    }
    if !found.is_empty() {
        let found_bytes = found.iter().map(|(_, len)| len).sum();
        wait_for_room(blobs, found_bytes, is_cancelled)?;
    }
    let writer = OutputWriter {
        dir: &dir,
        blobs,
        is_cancelled,
    };
    let stored = match is_packed {
        true => writer.store_packed(found),
        false => found.into_iter().map(|it| writer.store(it)).collect(),
    };
    let stored = match stored {
        Err(_) if is_cancelled() => return Ok(Err(AttemptStatus::Cancelled)),
        stored => stored?,
    };
    // Several declarations may match one file.
    for paths in [&mut omitted, &mut empty_directories] {
        paths.sort_unstable();
        paths.dedup();
    }
    Ok(Ok(CollectedOutputs {
        files: stored,
        omitted,
        empty_directories,
        inline_result: None,
    }))
}

/// Reads those of some outputs that exist. Returns `None` unless they are regular files with at most
/// `bytes_left` in total.
pub(super) fn read_small_outputs<'a>(
    dir: &Path,
    paths: impl Iterator<Item = &'a str>,
    mut bytes_left: u64,
) -> Option<Vec<(String, Vec<u8>)>> {
    let dir = open_entry(CWD, dir).ok()?;
    let mut outputs = Vec::new();
    for path in paths {
        match open_output(&dir, path).ok()? {
            OutputPathLookupResult::Missing if !is_glob(path) => {}
            OutputPathLookupResult::File(file, len) => {
                bytes_left = bytes_left.checked_sub(len)?;
                let mut content = Vec::new();
                file.take(len).read_to_end(&mut content).ok()?;
                outputs.push((path.to_owned(), content));
            }
            _ => return None,
        }
    }
    Some(outputs)
}

/// The attempt's status if its `count` files are too many, or cannot be packed.
fn check_packing(count: usize, limits: &CollectionLimits<'_>) -> Option<AttemptStatus> {
    let reason = match (limits.obstacle_to_packing)() {
        _ if count > OUTPUT_FILES_MAX => {
            format!("the limit is {OUTPUT_FILES_MAX}; put them into an archive")
        }
        obstacle => format!("the limit is {OUTPUTS_MAX} {}", obstacle?),
    };
    let text = format!("the task wrote {count} files, but {reason}");
    Some(AttemptStatus::OutputTooLarge(text))
}

/// Copies files from a task's directory to the blob store.
struct OutputWriter<'a> {
    dir: &'a File,
    blobs: &'a BlobStore,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl OutputWriter<'_> {
    /// Stores a file as a blob of its own.
    fn store(&self, file: (String, u64)) -> Result<OutputFile, OutputStorageError> {
        self.read_with(file, |content, path| {
            Ok(self.blobs.put_from(content, path.as_ref())?)
        })
    }

    /// Stores files in packs, and returns the outputs that stand for them.
    fn store_packed(
        &self,
        mut files: Vec<(String, u64)>,
    ) -> Result<Vec<OutputFile>, OutputStorageError> {
        // Expansions and retries look for this one in the outcome itself.
        let tasks_file = files.extract_if(.., |(path, _)| path == DYNAMIC_TASKS_FILE);
        let mut outputs: Vec<_> = tasks_file
            .map(|it| self.store(it))
            .collect::<Result<_, _>>()?;
        let packs: Vec<_> = split_into_packs(files)
            .into_iter()
            .map(|files| self.store_pack(files))
            .collect::<Result<_, _>>()?;
        let list = codec::encode(&packs);
        let (hash, len) = (self.blobs.put(&list)?, list.len() as u64);
        outputs.extend(pack_entries(&packs, BlobRef { hash, len }));
        Ok(outputs)
    }

    fn store_pack(&self, files: Vec<(String, u64)>) -> Result<OutputPack, OutputStorageError> {
        let mut pack = self.blobs.writer(u64::MAX)?;
        let mut buffer = vec![0; COPY_BYTES];
        let mut append = |content: &mut dyn Read, path: &str| {
            let mut hasher = blake3::Hasher::new();
            loop {
                let read = content.read(&mut buffer);
                let len = read.map_err(|source| OutputStorageError::Open {
                    path: path.to_owned(),
                    source,
                })?;
                if len == 0 {
                    let hash = Hash::from_bytes(*hasher.finalize().as_bytes());
                    return Ok((hash, hasher.count()));
                }
                hasher.update(&buffer[..len]);
                pack.write(&buffer[..len])?;
            }
        };
        let files = files
            .into_iter()
            .map(|file| self.read_with(file, &mut append))
            .collect::<Result<_, _>>()?;
        let (hash, len) = pack.finish()?;
        let blob = BlobRef { hash, len };
        Ok(OutputPack { blob, files })
    }

    /// Passes a file's content and path to `consume`, which returns the hash and length.
    fn read_with(
        &self,
        (path, len): (String, u64),
        consume: impl FnOnce(&mut dyn Read, &str) -> Result<(Hash, u64), OutputStorageError>,
    ) -> Result<OutputFile, OutputStorageError> {
        let OutputPathLookupResult::File(file, _) = open_output(self.dir, &path)? else {
            let source = io::ErrorKind::NotFound.into();
            return Err(OutputStorageError::Open { path, source });
        };
        let is_executable = file
            .metadata()
            .is_ok_and(|metadata| metadata.permissions().mode() & 0o100 != 0);
        let mut content = CancellableReader {
            source: file.take(len),
            is_cancelled: self.is_cancelled,
        };
        let (hash, len) = consume(&mut content, &path)?;
        Ok(OutputFile {
            path: path
                .parse()
                .expect("`retain_portable` removed invalid paths"),
            hash,
            len,
            is_executable,
        })
    }
}

/// Groups consecutive files. Any two neighboring groups exceed the size of a pack together, so there
/// are at most about twice [`FULL_PACKS_MAX`], which a task's record can list.
fn split_into_packs(files: Vec<(String, u64)>) -> Vec<Vec<(String, u64)>> {
    let total_bytes: u64 = files.iter().map(|(_, len)| len).sum();
    let pack_bytes_max = PACK_BYTES.max(total_bytes.div_ceil(FULL_PACKS_MAX));
    let mut packs: Vec<Vec<_>> = Vec::new();
    let mut pack_bytes = 0;
    for (path, len) in files {
        pack_bytes += len;
        match packs.last_mut() {
            Some(pack) if pack_bytes <= pack_bytes_max => pack.push((path, len)),
            _ => {
                packs.push(vec![(path, len)]);
                pack_bytes = len;
            }
        }
    }
    packs
}

/// A reader that fails once its task is cancelled.
pub(super) struct CancellableReader<'a, R> {
    pub(super) source: R,
    pub(super) is_cancelled: &'a dyn Fn() -> bool,
}

impl<R: Read> Read for CancellableReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if (self.is_cancelled)() {
            Err(io::Error::other("the task was cancelled"))
        } else {
            self.source.read(buffer)
        }
    }
}

/// Recursively lists a directory. Unmodified inputs are skipped.
fn list_files(
    parent: &File,
    prefix: &str,
    added_inputs: &BTreeMap<PathBuf, SystemTime>,
    counter: &mut FileListCounter,
    listing: &mut Vec<(String, ListedEntry)>,
) -> Result<(), FileListTooLarge> {
    for name in entry_names(parent).into_iter().flatten().flatten() {
        let path = format!("{prefix}{}", name.to_string_lossy());
        counter.add(path.len())?;
        let input_mtime = added_inputs.get(Path::new(&path));
        let inner = open_entry(parent, &name).and_then(|inner| Ok((inner.metadata()?, inner)));
        match inner {
            Ok((metadata, inner)) if metadata.is_dir() && path.len() <= FILE_PATH_BYTES_MAX => {
                let is_empty = entry_names(&inner).is_ok_and(|mut names| names.next().is_none());
                list_files(&inner, &format!("{path}/"), added_inputs, counter, listing)?;
                listing.extend(is_empty.then_some((path, ListedEntry::EmptyDirectory)));
            }
            Ok((metadata, _)) if metadata.is_file() && name.to_str().is_ok() => {
                let is_unmodified_input = input_mtime.is_some_and(|input_mtime| {
                    metadata
                        .modified()
                        .is_ok_and(|changed| changed == *input_mtime)
                });
                let len = metadata.len();
                listing.extend((!is_unmodified_input).then_some((path, ListedEntry::File { len })));
            }
            // A link to an input is not an output.
            _ if input_mtime.is_some() => {}
            _ => listing.push((path, ListedEntry::Other)),
        }
    }
    Ok(())
}

/// Removes duplicates, and moves paths that are not portable across operating systems to `omitted`.
fn retain_portable(found: &mut Vec<(String, u64)>, omitted: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    found.retain(|(path, _)| seen.insert(path.clone()));
    let paths: Vec<&str> = found.iter().map(|(path, _)| path.as_str()).collect();
    let selection = select_portable(&paths);
    for ((path, len), is_selected) in std::mem::take(found).into_iter().zip(selection) {
        if is_selected {
            found.push((path, len));
        } else {
            omitted.push(path);
        }
    }
}

/// Describes the content of `/out` for an error message, identically on every node.
fn describe_content(dir: &File) -> String {
    let names = entry_names(dir).into_iter().flatten().flatten();
    let names: Vec<String> = names
        .map(|name| name.to_string_lossy().into_owned())
        .collect();
    if names.is_empty() {
        "/out is empty".into()
    } else {
        format!("/out contains {}", format_names(names))
    }
}

pub(super) fn format_names(mut names: Vec<String>) -> String {
    names.sort_unstable();
    let names: Vec<String> = names.into_iter().map(|name| format!("`{name}`")).collect();
    abbreviate_list(&names)
}

/// The attempt's status if this output exceeds its own size limit or the total limit for all
/// outputs.
fn check_size(
    path: &str,
    len: u64,
    max: Option<u64>,
    total: u64,
    total_max: u64,
) -> Option<AttemptStatus> {
    let text = match max {
        Some(max) if len > max => format!(
            "`{path}` is {} (outputs.\"{path}\".max = \"{}\")",
            format_size(len),
            format_size(max)
        ),
        _ if total > total_max => {
            format!(
                "total output size reached {} at `{path}` (limits.outputs = \"{}\")",
                format_size(total),
                format_size(total_max)
            )
        }
        _ => return None,
    };
    Some(AttemptStatus::OutputTooLarge(text))
}

enum OutputPathLookupResult {
    File(File, u64),
    Missing,
    Directory,
    /// Neither a regular file nor a directory, with a description for the error message.
    Other(&'static str),
}

fn open_output(dir: &File, path: &str) -> Result<OutputPathLookupResult, OutputStorageError> {
    let failed = |source| OutputStorageError::Open {
        path: path.to_owned(),
        source,
    };
    let mut opened = dir.try_clone();
    for part in path.split('/') {
        opened = opened.and_then(|parent| open_entry(parent, part));
    }
    let file = match opened {
        Ok(file) => file,
        Err(error) => return classify_open_error(&error).ok_or_else(|| failed(error)),
    };
    let metadata = file.metadata().map_err(failed)?;
    Ok(match metadata.file_type() {
        kind if kind.is_file() => OutputPathLookupResult::File(file, metadata.len()),
        kind if kind.is_dir() => OutputPathLookupResult::Directory,
        _ => OutputPathLookupResult::Other(SPECIAL_FILE),
    })
}

const SPECIAL_FILE: &str = "a device, pipe or socket";

/// Classifies an error opening an output. Returns `None` if the task did not cause it.
fn classify_open_error(error: &io::Error) -> Option<OutputPathLookupResult> {
    match Errno::from_io_error(error)? {
        Errno::NOENT => Some(OutputPathLookupResult::Missing),
        Errno::LOOP => Some(OutputPathLookupResult::Other("a symlink or under one")),
        Errno::NOTDIR => Some(OutputPathLookupResult::Other(
            "under a path that is not a directory",
        )),
        Errno::NXIO => Some(OutputPathLookupResult::Other(SPECIAL_FILE)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::os::unix::fs::symlink;
    use std::process::Command;
    use std::sync::mpsc::channel;
    use std::thread;
    use std::time::Duration;

    use super::*;

    fn required(path: &str) -> DeclaredOutput {
        DeclaredOutput {
            path: path.parse().unwrap(),
            required: true,
            bytes_max: None,
        }
    }

    fn limits(bytes_max: u64) -> CollectionLimits<'static> {
        CollectionLimits {
            bytes_max,
            file_list: FileListLimit::LARGEST,
            obstacle_to_packing: &|| None,
        }
    }

    #[test]
    fn files_beyond_the_limit_fail_the_task_and_name_it() {
        assert_eq!(check_packing(OUTPUT_FILES_MAX, &limits(0)), None);
        let status = check_packing(OUTPUT_FILES_MAX + 1, &limits(0)).unwrap();
        assert!(
            status.to_string().contains("the limit is 100000"),
            "{status}"
        );
    }

    #[test]
    fn a_record_can_list_the_packs_of_files_of_any_size() {
        // Small and large files alternate, so that many packs stay nearly empty.
        for large_len in [0, 1 << 10, 10 << 20, PACK_BYTES, 2 << 30] {
            let lengths = [1, large_len].into_iter().cycle().take(2000);
            let files = Vec::from_iter(lengths.map(|len| (String::new(), len)));
            let packs = split_into_packs(files.clone());
            assert!(
                packs.len() < OUTPUTS_MAX - 2,
                "{large_len}: {}",
                packs.len()
            );
            assert_eq!(packs.concat(), files);
        }
    }

    #[test]
    fn inline_result_is_optional_small_and_never_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(INLINE_RESULT_FILE);
        let read = || {
            let collected = CollectedOutputs::default().with_inline_result(dir.path());
            collected.unwrap().map(|it| it.inline_result)
        };
        assert_eq!(read(), Ok(None));
        fs::write(&path, [7; INLINE_BYTES_MAX]).unwrap();
        assert_eq!(read(), Ok(Some(vec![7; INLINE_BYTES_MAX])));
        fs::write(&path, [7; INLINE_BYTES_MAX + 1]).unwrap();
        assert!(matches!(read(), Err(AttemptStatus::InvalidOutput(_))));
        fs::remove_file(&path).unwrap();
        fs::write(dir.path().join("secret"), "key").unwrap();
        symlink("secret", &path).unwrap();
        assert!(matches!(read(), Err(AttemptStatus::InvalidOutput(_))));
    }

    #[test]
    fn symlink_replacing_the_output_directory_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let [secrets, out] = ["secrets", "out"].map(|name| dir.path().join(name));
        fs::create_dir(&secrets).unwrap();
        fs::write(secrets.join("key"), "secret").unwrap();
        symlink(&secrets, &out).unwrap();
        let blobs = BlobStore::open(&dir.path().join("blobs")).unwrap();
        let stored = collect(
            &out,
            &[required("key")],
            &BTreeMap::new(),
            &limits(100),
            &blobs,
            &|| false,
        );
        assert!(
            matches!(stored, Ok(Err(AttemptStatus::InvalidOutput(_)))),
            "{stored:?}"
        );
    }

    #[test]
    fn cancellation_interrupts_storing_outputs() {
        let dir = tempfile::tempdir().unwrap();
        File::create(dir.path().join("sparse"))
            .unwrap()
            .set_len(64 << 20)
            .unwrap();
        let blobs = BlobStore::open(&dir.path().join("blobs")).unwrap();
        let was_polled = Cell::new(false);
        let after_first_read = || was_polled.replace(true);
        let stored = collect(
            dir.path(),
            &[required("sparse")],
            &BTreeMap::new(),
            &limits(u64::MAX),
            &blobs,
            &after_first_read,
        );
        assert_eq!(stored.unwrap(), Err(AttemptStatus::Cancelled));
    }

    #[test]
    fn fifo_as_output_does_not_block_collection() {
        let dir = tempfile::tempdir().unwrap();
        assert!(
            Command::new("mkfifo")
                .arg(dir.path().join("a"))
                .status()
                .unwrap()
                .success()
        );
        let blobs = BlobStore::open(&dir.path().join("blobs")).unwrap();
        let (done, ended) = channel();
        thread::spawn(move || {
            done.send(collect(
                dir.path(),
                &[required("a")],
                &BTreeMap::new(),
                &limits(100),
                &blobs,
                &|| false,
            ))
        });
        let stored = ended
            .recv_timeout(Duration::from_secs(20))
            .expect("collecting outputs blocked on the FIFO")
            .unwrap();
        assert_eq!(
            stored,
            Err(AttemptStatus::InvalidOutput(
                "declared output `a` is a device, pipe or socket, not a file".into()
            ))
        );
    }
}
