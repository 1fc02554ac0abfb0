//! Finds, hashes and deduplicates the blobs that a job file refers to.
//!
//! Invariants:
//! - A blob's hash is the BLAKE3 hash of the bytes that were read.
//! - Each path is read once, however often the job file refers to it.
//! - A module is validated before it is added.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};
use std::time::UNIX_EPOCH;

use serde::Serialize;
use swarm_protocol::limits::check_upload_len;
use swarm_protocol::{Hash, InputTreeFile, SharedFileFingerprint, codec};

use super::error::{JobFileDiagnosticCode, JobFileDiagnosticSubject, JobFileErrorWithSpan};
use super::syntax::LocatedString;
use super::template::STRING_BYTES_MAX;
use super::user_files::UserFileRules;
use super::walk::{self, DirectoryWalkError, ExcludePatterns, GlobFilter, join_path};
use super::{JobFileLoadOptions, ModuleResolver, ModuleValidator, SubmitterResolver};
use crate::{ModuleReference, text};

/// Maximum size of a WebAssembly module. The largest real programs are about 70 MiB, and compile
/// time grows with size.
pub const MODULE_BYTES_MAX: u64 = swarm_protocol::limits::MODULE_BYTES_MAX;
/// Maximum size of an encoded list (of items, directory entries or blobs) and of an `each.lines`
/// file. Every node that runs part of the job holds these lists in memory.
pub const LIST_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A blob that a job needs, and where to read it from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalBlobToUpload {
    /// BLAKE3 hash of the content at the time it was read.
    pub hash: Hash,
    /// Size in bytes.
    pub len: u64,
    pub location: BlobContentSource,
}

/// Where a blob's content can be read from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlobContentSource {
    /// Generated in memory while parsing the job file.
    Memory(Vec<u8>),
    /// A file on the submitter's machine.
    File(PathBuf),
}

/// What becomes of the files that a job file refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SelectedFiles {
    /// The input files that are uploaded, by their paths in the job file, with their sizes in bytes.
    pub sent: BTreeMap<String, u64>,
    /// One message for each file skipped in an input directory, such as a broken symlink.
    pub skipped: Vec<String>,
    /// Messages for the user, without the `warning:` prefix.
    pub warnings: Vec<String>,
}

/// Collects and hashes the blobs that a job file refers to.
pub(super) struct JobBlobLoader<'a> {
    /// The job file's directory. It is absolute, so that glob matches start with it and paths
    /// survive a change of working directory.
    base: PathBuf,
    validate: &'a ModuleValidator<'a>,
    resolve: &'a ModuleResolver<'a>,
    submitter: Option<&'a dyn SubmitterResolver>,
    referenced: BTreeSet<Hash>,
    sources: BTreeMap<Hash, LocalBlobToUpload>,
    hashed_files: HashMap<PathBuf, (Hash, u64)>,
    modules: HashMap<(PathBuf, String), ResolvedModule>,
    /// One message for each file that was skipped in a directory or glob.
    skipped: BTreeSet<String>,
    warnings: BTreeSet<String>,
    /// The files that are uploaded, by their paths in the job file, with their sizes.
    files: BTreeMap<String, u64>,
    /// Absent for files that were uploaded together with the job file.
    user_files: Option<Box<dyn UserFileRules>>,
    /// Check files without hashing them. Set after the first error, because an invalid job is not
    /// submitted and hashing is slow.
    skip_hashing: bool,
    shared_dirs: Vec<PathBuf>,
    list_memory_bytes_max: Option<u64>,
}

/// A task's WebAssembly module, resolved to its hash.
#[derive(Clone, Copy)]
pub(super) struct ResolvedModule {
    pub(super) hash: Hash,
    /// The module's initial memory in bytes, or 0 if only its hash is known.
    pub(super) memory_bytes: u64,
}

/// Returns the size and modification time that identify a file on a shared filesystem.
pub fn file_stamp(path: &Path) -> Option<SharedFileFingerprint> {
    let metadata = fs::metadata(path).ok().filter(Metadata::is_file)?;
    let modified = metadata.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(SharedFileFingerprint {
        len: metadata.len(),
        modified_unix_ms: modified.as_millis().try_into().ok()?,
    })
}

/// A file matched by a glob or found in an input directory.
pub(super) struct MatchedFile {
    /// The path as it would be written in the job file.
    pub(super) display_path: String,
    pub(super) file: InputTreeFile,
    /// Set if the file is on a shared filesystem and is therefore not uploaded.
    pub(super) shared_stamp: Option<SharedFileFingerprint>,
}

/// A path in a job file, with the name of its task for use in diagnostics.
#[derive(Clone, Copy)]
pub(super) struct PathWithTaskName<'a> {
    pub(super) path: &'a LocatedString,
    pub(super) task: &'a str,
}

impl<'a> PathWithTaskName<'a> {
    fn path(&self) -> Result<&'a str, JobFileErrorWithSpan> {
        let path = self.path.value.as_str();
        if path.is_empty() {
            Err(self.path.error("path must not be empty"))
        } else {
            Ok(path)
        }
    }

    /// Creates a diagnostic of the form `` `x.txt` (task a) {message} ``.
    pub(super) fn error(&self, message: impl AsRef<str>) -> JobFileErrorWithSpan {
        let subject = JobFileDiagnosticSubject::file(&self.path.value).of_task(self.task);
        self.path
            .error(message.as_ref())
            .about(subject)
            .with_code(JobFileDiagnosticCode::File)
    }

    fn io_error(&self, error: &io::Error) -> JobFileErrorWithSpan {
        match error.kind() {
            io::ErrorKind::NotFound => self.error("does not exist"),
            kind => self.error(format!("cannot be read: {kind}")),
        }
    }
}

impl<'a> JobBlobLoader<'a> {
    pub(super) fn new(base: &Path, options: &'a JobFileLoadOptions<'a>) -> Self {
        let base = std::path::absolute(base).unwrap_or_else(|_| base.to_owned());
        Self {
            user_files: options.user_files.map(|rules_for| rules_for(&base)),
            warnings: BTreeSet::new(),
            files: BTreeMap::new(),
            base,
            validate: options.validate,
            resolve: options.resolve,
            submitter: options.submitter,
            referenced: BTreeSet::new(),
            sources: BTreeMap::new(),
            hashed_files: HashMap::new(),
            modules: HashMap::new(),
            skipped: BTreeSet::new(),
            skip_hashing: false,
            shared_dirs: Vec::new(),
            list_memory_bytes_max: options.list_memory_bytes_max,
        }
    }

    pub(super) fn base_directory(&self) -> &Path {
        &self.base
    }

    /// Whether the job came through the API, and is not a file of the user's.
    pub(super) const fn is_confined(&self) -> bool {
        self.user_files.is_none()
    }

    pub(super) fn submitter(&self) -> Option<&'a dyn SubmitterResolver> {
        self.submitter
    }

    /// Returns `None` for a blob that is only referenced by its hash.
    pub(super) fn content_of(&self, hash: Hash) -> Option<&BlobContentSource> {
        self.sources.get(&hash).map(|blob| &blob.location)
    }

    /// Makes later calls check files without hashing them.
    pub(super) fn disable_hashing(&mut self) {
        self.skip_hashing = true;
    }

    /// Sets the directories on shared filesystems, whose files are neither read nor uploaded.
    pub(super) fn set_shared_dirs(&mut self, dirs: Vec<PathBuf>) {
        self.shared_dirs = dirs;
    }

    /// Returns the size and modification time of a file in a shared directory, or `None` for any
    /// other path.
    pub(super) fn shared_file_stamp(
        &self,
        path: impl AsRef<Path>,
    ) -> Option<SharedFileFingerprint> {
        let path = path.as_ref();
        self.shared_dirs
            .iter()
            .any(|dir| path.starts_with(dir))
            .then(|| file_stamp(path))
            .flatten()
    }

    /// Resolves a path from the job file to a local path, enforcing confinement to the base
    /// directory.
    fn resolve_path(
        &self,
        task_path: PathWithTaskName<'_>,
    ) -> Result<PathBuf, JobFileErrorWithSpan> {
        let path = task_path.path()?;
        self.check_confined(task_path, path)?;
        let local_path = self.to_local_path(path);
        match self.is_confined() && !local_path.exists() {
            true => Err(task_path.error(
                "is missing from the request; upload it as a multipart field with this name",
            )),
            false => Ok(local_path),
        }
    }

    /// Converts a path from the job file to a local path. `~` is not expanded in job files
    /// submitted through the API.
    fn to_local_path(&self, path: &str) -> PathBuf {
        let path = if self.is_confined() {
            path.into()
        } else {
            text::expand_tilde(path.into())
        };
        text::resolve_unicode_path(&self.base.join(path))
    }

    /// Rejects paths that escape the base directory: a job file submitted through the API must not
    /// read the node's files.
    fn check_confined(
        &self,
        task_path: PathWithTaskName<'_>,
        path: &str,
    ) -> Result<(), JobFileErrorWithSpan> {
        let escapes = |part| {
            matches!(
                part,
                Component::RootDir | Component::ParentDir | Component::Prefix(_)
            )
        };
        match self.is_confined() && Path::new(path).components().any(escapes) {
            true => Err(task_path.error("is outside the files uploaded with the job file")),
            false => Ok(()),
        }
    }

    /// Adds an in-memory blob and returns its hash.
    pub(super) fn add_bytes(&mut self, bytes: Vec<u8>) -> Hash {
        let hash = Hash::of(&bytes);
        self.referenced.insert(hash);
        let len = bytes.len() as u64;
        self.sources.entry(hash).or_insert(LocalBlobToUpload {
            hash,
            len,
            location: BlobContentSource::Memory(bytes),
        });
        hash
    }

    /// Adds a blob that has been hashed, and returns its hash.
    pub(super) fn add_blob(&mut self, blob: LocalBlobToUpload) -> Hash {
        self.referenced.insert(blob.hash);
        self.sources.entry(blob.hash).or_insert(blob).hash
    }

    /// Adds a reference to a blob that is already stored in the swarm.
    pub(super) fn add_stored(&mut self, hash: Hash) {
        self.referenced.insert(hash);
    }

    /// Encodes a list and adds it as a blob.
    pub(super) fn add_list<T: Serialize>(
        &mut self,
        task_path: PathWithTaskName<'_>,
        list: &[T],
    ) -> Result<Hash, JobFileErrorWithSpan> {
        let bytes = codec::encode(&list);
        if bytes.len() > LIST_BYTES_MAX {
            return Err(task_path.error(format!(
                "has too many entries: the encoded list exceeds {LIST_BYTES_MAX} bytes"
            )));
        }
        Ok(self.add_bytes(bytes))
    }

    /// Adds a file as a blob and returns its hash and size.
    pub(super) fn add_file(
        &mut self,
        task_path: PathWithTaskName<'_>,
    ) -> Result<(Hash, u64), JobFileErrorWithSpan> {
        let path = self.resolve_path(task_path)?;
        open_regular_file(&path, task_path)?;
        let location = path.canonicalize().ok();
        self.check_named(&path, task_path)?;
        let (hash, len) = self.hash_and_add(path, location, task_path)?;
        self.files.insert(task_path.path()?.to_owned(), len);
        Ok((hash, len))
    }

    /// Warns about a credential that the job file names, and rejects a link to a withheld file.
    fn check_named(
        &mut self,
        path: &Path,
        task_path: PathWithTaskName<'_>,
    ) -> Result<(), JobFileErrorWithSpan> {
        if let Some(rules) = &self.user_files {
            let warning = rules.check_named(path, task_path.path()?);
            self.warnings
                .extend(warning.map_err(|message| task_path.error(message))?);
        }
        Ok(())
    }

    /// Adds the file or directory at this path, if there is one, and returns the files under their
    /// paths as written in the job file.
    pub(super) fn add_if_exists(
        &mut self,
        task_path: PathWithTaskName<'_>,
    ) -> Result<Vec<InputTreeFile>, JobFileErrorWithSpan> {
        let to_tree_file = |found: MatchedFile| InputTreeFile {
            path: found.display_path,
            ..found.file
        };
        match self.resolve_path(task_path) {
            Ok(local_path) if local_path.is_file() => {
                let (hash, len) = self.add_file(task_path)?;
                Ok(vec![InputTreeFile {
                    path: task_path.path()?.to_owned(),
                    hash,
                    len,
                }])
            }
            Ok(local_path) if local_path.is_dir() => Ok(self
                .add_dir(task_path, &ExcludePatterns::default())?
                .into_iter()
                .map(to_tree_file)
                .collect()),
            _ => Ok(Vec::new()),
        }
    }

    /// Returns the non-blank lines of a file, without line endings.
    pub(super) fn read_lines(
        &mut self,
        task_path: PathWithTaskName<'_>,
    ) -> Result<Vec<String>, JobFileErrorWithSpan> {
        let text = self.read_text(task_path)?;
        let lines = (1..)
            .zip(text.lines())
            .filter(|(_, line)| !line.trim().is_empty());
        lines
            .map(|(number, line)| {
                validate_item(line.to_owned(), task_path, format!("line {number}"))
            })
            .collect()
    }

    pub(super) fn read_text(
        &mut self,
        task_path: PathWithTaskName<'_>,
    ) -> Result<String, JobFileErrorWithSpan> {
        let path = self.resolve_path(task_path)?;
        self.check_named(&path, task_path)?;
        let bytes = read_bounded(&path, LIST_BYTES_MAX as u64, task_path)?;
        if let Some(memory_max) = self.list_memory_bytes_max
            && estimated_list_memory(&bytes) > memory_max
        {
            return Err(task_path.error(
                "is too long for the memory of this node (swarm start --memory); \
                 split the job, or use `swarm submit`",
            ));
        }
        self.files
            .insert(task_path.path()?.to_owned(), bytes.len() as u64);
        text::decode(bytes)
            .map_err(|reason| task_path.error(format!("is not a text file: {reason}")))
    }

    /// Returns the elements of a JSON array file: strings unquoted, other values serialized as
    /// JSON.
    pub(super) fn read_json_array(
        &mut self,
        task_path: PathWithTaskName<'_>,
    ) -> Result<Vec<String>, JobFileErrorWithSpan> {
        let invalid =
            |error: serde_json::Error| task_path.error(format!("is not a JSON array: {error}"));
        let values: Vec<serde_json::Value> =
            serde_json::from_str(&self.read_text(task_path)?).map_err(invalid)?;
        let text = |value: serde_json::Value| {
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned)
        };
        (1..)
            .zip(values)
            .map(|(number, value)| validate_item(text(value), task_path, format!("value {number}")))
            .collect()
    }

    /// Adds a `blake3:HEX` reference to a blob that is already stored in the swarm.
    pub(super) fn add_reference(
        &mut self,
        task_path: PathWithTaskName<'_>,
    ) -> Result<Hash, JobFileErrorWithSpan> {
        let text = task_path.path()?;
        let invalid = || {
            task_path
                .error("must be `blake3:` followed by 64 hexadecimal digits")
                .with_code(JobFileDiagnosticCode::Value)
        };
        let hash = text
            .strip_prefix("blake3:")
            .and_then(|_| text.parse().ok())
            .ok_or_else(invalid)?;
        self.referenced.insert(hash);
        Ok(hash)
    }

    /// Adds all files in a directory tree, including hidden ones, and returns them sorted by path.
    pub(super) fn add_dir(
        &mut self,
        task_path: PathWithTaskName<'_>,
        exclude: &ExcludePatterns,
    ) -> Result<Vec<MatchedFile>, JobFileErrorWithSpan> {
        let root = self.resolve_path(task_path)?;
        if !fs::metadata(&root)
            .map_err(|error| task_path.io_error(&error))?
            .is_dir()
        {
            return Err(task_path.error("is not a directory"));
        }
        self.add_matching(
            task_path,
            (&root, task_path.path()?),
            &GlobFilter::all(),
            exclude,
            "contains no files",
        )
    }

    /// Adds the files that match a glob and returns them sorted by path. Fails if there are none.
    pub(super) fn add_glob(
        &mut self,
        task_path: PathWithTaskName<'_>,
        exclude: &ExcludePatterns,
    ) -> Result<Vec<MatchedFile>, JobFileErrorWithSpan> {
        let pattern = task_path.path()?;
        let prefix = literal_prefix(pattern);
        self.check_confined(task_path, prefix)?;
        let filter = GlobFilter::new(&pattern[prefix.len()..]);
        let filter = filter
            .map_err(|error| task_path.error(format!("is not a valid glob: {}", error.msg)))?;
        let root = self.to_local_path(prefix);
        self.add_matching(
            task_path,
            (&root, prefix),
            &filter,
            exclude,
            "does not match any files",
        )
    }

    /// Adds the files under `root` that match `filter`. `dir` is `root` as written in the job file.
    fn add_matching(
        &mut self,
        task_path: PathWithTaskName<'_>,
        (root, dir): (&Path, &str),
        filter: &GlobFilter,
        exclude: &ExcludePatterns,
        empty_message: &str,
    ) -> Result<Vec<MatchedFile>, JobFileErrorWithSpan> {
        let code = |error: &DirectoryWalkError| match error {
            DirectoryWalkError::TooManyEntries | DirectoryWalkError::TooDeep(_) => {
                JobFileDiagnosticCode::Limit
            }
            _ => JobFileDiagnosticCode::File,
        };
        // The files of a shared directory are used in place.
        let is_sent = !self.shared_dirs.iter().any(|it| root.starts_with(it));
        if is_sent {
            self.check_named(root, task_path)?;
        }
        let walked = walk::find_files(
            root,
            dir,
            filter,
            exclude,
            self.user_files.as_deref(),
            is_sent,
        );
        let (files, mut skipped) =
            walked.map_err(|error| task_path.error(error.to_string()).with_code(code(&error)))?;
        if files.is_empty() {
            let detail = skipped
                .first()
                .map(|skipped| format!(": {skipped}"))
                .unwrap_or_default();
            return Err(task_path.error(format!("{empty_message}{detail}")));
        }
        self.skipped.append(&mut skipped);
        files
            .into_iter()
            .map(|file| self.add_match(file, dir, task_path))
            .collect()
    }

    fn add_match(
        &mut self,
        walk::WalkedFile {
            relative_path,
            path,
            location,
        }: walk::WalkedFile,
        dir: &str,
        task_path: PathWithTaskName<'_>,
    ) -> Result<MatchedFile, JobFileErrorWithSpan> {
        let display_path = join_path(dir, &relative_path);
        if let shared_stamp @ Some(SharedFileFingerprint { len, .. }) =
            self.shared_file_stamp(&path)
        {
            return Ok(MatchedFile {
                display_path,
                file: InputTreeFile {
                    path: relative_path,
                    hash: Hash::of(b""),
                    len,
                },
                shared_stamp,
            });
        }
        let unreadable =
            |error: io::Error| DirectoryWalkError::Unreadable(display_path.clone(), error.kind());
        File::open(&path).map_err(|error| task_path.error(unreadable(error).to_string()))?;
        let (hash, len) = self.hash_and_add(path, location, task_path)?;
        self.files.insert(display_path.clone(), len);
        Ok(MatchedFile {
            display_path,
            file: InputTreeFile {
                path: relative_path,
                hash,
                len,
            },
            shared_stamp: None,
        })
    }

    /// Resolves a module given as `blake3:HEX`, as a published name, or as a file that exports
    /// `entry`. Published modules are not validated here: the publisher did that, and the executing
    /// node does it again.
    pub(super) fn add_module(
        &mut self,
        task_path: PathWithTaskName<'_>,
        entry: &str,
    ) -> Result<ResolvedModule, JobFileErrorWithSpan> {
        let text = task_path.path()?;
        if text.starts_with("blake3:") {
            let hash = text
                .parse()
                .map_err(|_| task_path.error("must have 64 hexadecimal digits after `blake3:`"))?;
            return Ok(self.add_module_reference(hash));
        }
        self.check_confined(task_path, text)?;
        if ModuleReference::is_reference(text) && !self.to_local_path(text).exists() {
            let unknown = |reason: String| {
                task_path
                    .error(format!("cannot be resolved to a module: {reason}"))
                    .with_code(JobFileDiagnosticCode::Module)
            };
            let hash = (self.resolve)(text).map_err(unknown)?;
            return Ok(self.add_module_reference(hash));
        }
        self.add_module_file(self.resolve_path(task_path)?, task_path, entry)
    }

    /// Adds a reference to a module that is already stored in the swarm.
    fn add_module_reference(&mut self, hash: Hash) -> ResolvedModule {
        self.referenced.insert(hash);
        ResolvedModule {
            hash,
            memory_bytes: 0,
        }
    }

    fn add_module_file(
        &mut self,
        path: PathBuf,
        task_path: PathWithTaskName<'_>,
        entry: &str,
    ) -> Result<ResolvedModule, JobFileErrorWithSpan> {
        let key = (path, entry.to_owned());
        if let Some(module) = self.modules.get(&key) {
            return Ok(*module);
        }
        self.check_named(&key.0, task_path)?;
        let bytes = read_bounded(&key.0, MODULE_BYTES_MAX, task_path)?;
        let checked = (self.validate)(&bytes, entry);
        let memory_bytes = checked
            .map_err(|reason| task_path.error(format!("is not a valid module: {reason}")))?;
        let hash = Hash::of(&bytes);
        let len = bytes.len() as u64;
        self.referenced.insert(hash);
        self.sources
            .entry(hash)
            .or_insert_with(|| LocalBlobToUpload {
                hash,
                len,
                location: BlobContentSource::File(key.0.clone()),
            });
        self.modules
            .insert(key, ResolvedModule { hash, memory_bytes });
        Ok(ResolvedModule { hash, memory_bytes })
    }

    /// Fails unless `path` still leads to the `location` for which it was judged.
    fn hash_and_add(
        &mut self,
        path: PathBuf,
        location: Option<PathBuf>,
        task_path: PathWithTaskName<'_>,
    ) -> Result<(Hash, u64), JobFileErrorWithSpan> {
        if let Some(known) = self.hashed_files.get(&path) {
            return Ok(*known);
        }
        let file = open_regular_file(&path, task_path)?;
        let unreadable = |error| task_path.io_error(&error);
        let metadata = file.metadata().map_err(unreadable)?;
        let len = metadata.len();
        if let Err(error) = check_upload_len(len) {
            let is_named = path == self.to_local_path(task_path.path()?);
            return Err(task_path.error(match is_named {
                true => error.to_string(),
                false => format!("includes `{}`, which {error}", path.display()),
            }));
        }
        if self.skip_hashing {
            return Ok((Hash::of(b""), len));
        }
        // Another run's delivery may have put a link there.
        if path.canonicalize().ok() != location {
            let message = format!(
                "has changed at `{}` while it was read; try again",
                path.display()
            );
            return Err(task_path.error(message));
        }
        let read = || {
            let mut hasher = blake3::Hasher::new();
            let hash = hasher.update_reader(&file)?.finalize();
            Ok((Hash::from_bytes(*hash.as_bytes()), hasher.count()))
        };
        // A node that reads a submitted job file has no user whose state it could keep.
        let hashed = match &self.user_files {
            Some(rules) => rules.hash(&file, &metadata, &read),
            None => read(),
        };
        let (hash, len) = hashed.map_err(unreadable)?;
        self.referenced.insert(hash);
        self.sources
            .entry(hash)
            .or_insert_with(|| LocalBlobToUpload {
                hash,
                len,
                location: BlobContentSource::File(path.clone()),
            });
        self.hashed_files.insert(path, (hash, len));
        Ok((hash, len))
    }

    /// Returns the hash of the job's blob list, the source of every blob (including that list), and
    /// what has become of the user's files.
    pub(super) fn finish(mut self) -> (Hash, Vec<LocalBlobToUpload>, SelectedFiles) {
        let hashes: Vec<Hash> = self.referenced.iter().copied().collect();
        let list = self.add_bytes(codec::encode(&hashes));
        (
            list,
            self.sources.into_values().collect(),
            SelectedFiles {
                sent: self.files,
                skipped: self.skipped.into_iter().collect(),
                warnings: self.warnings.into_iter().collect(),
            },
        )
    }
}

/// Checks that a list item can be passed as a command-line argument or environment variable.
fn validate_item(
    text: String,
    task_path: PathWithTaskName<'_>,
    location: String,
) -> Result<String, JobFileErrorWithSpan> {
    match text {
        text if text.len() > STRING_BYTES_MAX => Err(task_path.error(format!(
            "exceeds the limit of {STRING_BYTES_MAX} bytes in {location}"
        ))),
        text if text.contains('\0') => {
            Err(task_path.error(format!("contains a NUL character in {location}")))
        }
        text => Ok(text),
    }
}

/// Returns the directory prefix of a glob, up to its first wildcard.
fn literal_prefix(pattern: &str) -> &str {
    let first_wildcard = pattern.find(walk::WILDCARDS).unwrap_or(pattern.len());
    pattern[..first_wildcard]
        .rfind('/')
        .map_or("", |slash| &pattern[..slash.max(1)])
}

fn open_regular_file(
    path: &Path,
    task_path: PathWithTaskName<'_>,
) -> Result<File, JobFileErrorWithSpan> {
    let kind = fs::metadata(path)
        .map_err(|error| task_path.io_error(&error))?
        .file_type();
    if kind.is_dir() {
        return Err(task_path.error("is a directory; expected a file"));
    }
    // Opening a FIFO would block until it has a writer.
    if !kind.is_file() {
        return Err(task_path.error("is not a regular file"));
    }
    File::open(path).map_err(|error| task_path.io_error(&error))
}

/// About how many bytes of memory the items of a file of lines, or of a JSON array, take.
fn estimated_list_memory(content: &[u8]) -> u64 {
    const MEMORY_PER_BYTE: u64 = 4;
    const MEMORY_PER_VALUE: u64 = 200;
    let separators = content.iter().filter(|byte| matches!(byte, b'\n' | b','));
    content.len() as u64 * MEMORY_PER_BYTE + separators.count() as u64 * MEMORY_PER_VALUE
}

fn read_bounded(
    path: &Path,
    max: u64,
    task_path: PathWithTaskName<'_>,
) -> Result<Vec<u8>, JobFileErrorWithSpan> {
    let file = open_regular_file(path, task_path)?;
    let too_large = || {
        task_path.error(format!(
            "exceeds the size limit of {}",
            bytesize::ByteSize(max)
        ))
    };
    if file
        .metadata()
        .map_err(|error| task_path.io_error(&error))?
        .len()
        > max
    {
        return Err(too_large());
    }
    let mut bytes = Vec::new();
    file.take(max + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| task_path.io_error(&error))?;
    if bytes.len() as u64 > max {
        Err(too_large())
    } else {
        Ok(bytes)
    }
}
