//! What the name of a file says about it: that it holds credentials, has the content of another file,
//! or belongs to swarm or to git.
//!
//! Invariant: case does not matter, since the file system may ignore it.

use std::io::Read as _;
use std::path::Path;

use swarm_protocol::workspace::{WorkspacePath, is_trash_name};

use super::local_path;

/// The file whose patterns apply to its directory and everything below.
pub const IGNORE_FILE_NAME: &str = ".swarmignore";
/// What stands between a name and a task's number in the name of a conflict copy.
pub const CONFLICT_INFIX: &str = ".swarm-conflict-";
/// The same for a file with the bytes that a task could not append.
pub const APPENDED_INFIX: &str = ".swarm-appended-";
/// Starts the name of each temporary file of a delivery, which may be a link to a withheld file.
pub const STAGING_PREFIX: &str = ".swarm-tmp-";
/// What SQLite and DuckDB add to the name of a database for its write-ahead log or rollback journal.
pub const JOURNAL_SUFFIXES: [&[u8]; 3] = [b"-wal", b"-journal", b".wal"];
pub(crate) const CACHE_TAG_NAME: &str = "CACHEDIR.TAG";
/// The entries that make their directory a virtual environment, which is shipped whole.
pub(crate) const ENVIRONMENT_MARKERS: [&str; 2] = ["pyvenv.cfg", "conda-meta"];

/// The length of the shortest header of a journal.
const JOURNAL_HEADER_BYTES: usize = 28;
const VERSION_CONTROL_NAMES: [&[u8]; 5] = [b".git", b".hg", b".svn", b".bzr", b".jj"];
/// Files and directories that usually hold credentials.
const CREDENTIAL_NAMES: &str = ".aws .azure .boto .docker .env .envrc .git-credentials .gnupg \
    .htpasswd .kube .my.cnf .netrc .npmrc .pgpass .pypirc .renviron .s3cfg .secrets .ssh \
    .vault-token credentials.json id_dsa id_ecdsa id_ed25519 id_rsa";
/// How the paths of others end.
const CREDENTIAL_SUFFIXES: [&str; 13] = [
    ".env",
    ".jks",
    ".key",
    ".keystore",
    ".p12",
    ".pem",
    ".pfx",
    "/.cargo/credentials.toml",
    "/.config/gcloud",
    "/gh/hosts.yml",
    "/huggingface/stored_tokens",
    "/huggingface/token",
    "/rclone/rclone.conf",
];

/// A file whose change affects what happens on this machine after the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuardedFile {
    GitHook,
    GitConfiguration,
    IgnoreFile,
}

/// Whether a file or directory with this name, or the one of which it is a conflict copy, usually holds
/// credentials.
pub fn is_credential(path: &WorkspacePath) -> bool {
    let name = path.file_name().unwrap_or_default().to_ascii_lowercase();
    let whole = path.as_bytes().to_ascii_lowercase();
    CREDENTIAL_NAMES.split(' ').any(|it| name == it.as_bytes())
        || CREDENTIAL_SUFFIXES
            .iter()
            .any(|it| whole.ends_with(it.as_bytes()))
        || name.starts_with(b".env.")
        || original_of_copy(path).is_some_and(|it| is_credential(&it))
}

pub fn is_ignore_file(path: &WorkspacePath) -> bool {
    is_named(path, IGNORE_FILE_NAME)
}

/// Whether a name is that of a trash, or of a temporary file of a delivery.
pub fn is_reserved_name(name: &[u8]) -> bool {
    let name = name.to_ascii_lowercase();
    is_trash_name(&name) || name.starts_with(STAGING_PREFIX.as_bytes())
}

/// Whether a directory with this name holds a repository.
pub fn is_version_control_name(name: &[u8]) -> bool {
    VERSION_CONTROL_NAMES.contains(&name)
}

pub(crate) fn is_hidden(path: &WorkspacePath) -> bool {
    path.file_name().is_some_and(|it| it.starts_with(b"."))
}

/// What a path is, with the repository or directory to which it belongs.
pub fn guarded_file(path: &WorkspacePath) -> Option<(GuardedFile, WorkspacePath)> {
    if is_ignore_file(path) {
        return Some((GuardedFile::IgnoreFile, path.parent()?));
    }
    // In a worktree or a submodule, this file says where the repository is.
    if is_named(path, ".git") && local_path(path).is_file() {
        return Some((GuardedFile::GitConfiguration, path.clone()));
    }
    let repository = path.ancestors().skip(1).find(|it| is_named(it, ".git"))?;
    // A submodule's repository is below `.git/modules`.
    let is_at_top = |it: &WorkspacePath| {
        let ancestors = it.ancestors().skip(1).take_while(|it| *it != repository);
        ancestors
            .last()
            .is_none_or(|first| is_named(&first, "modules"))
    };
    let mut inside = path.ancestors().take_while(|it| *it != repository);
    let guard = if inside.any(|it| is_named(&it, "hooks") && is_at_top(&it)) {
        (!path.as_bytes().ends_with(b".sample")).then_some(GuardedFile::GitHook)
    } else {
        let is_configuration = ["config", "config.worktree", "commondir"]
            .iter()
            .any(|it| is_named(path, it));
        (is_configuration && is_at_top(path)).then_some(GuardedFile::GitConfiguration)
    };
    Some((guard?, repository))
}

/// The file whose content `path` may have, by its name alone: the original of a conflict copy, the source
/// of bytecode, or the database of a journal.
pub fn origin_of_content(path: &WorkspacePath) -> Option<WorkspacePath> {
    original_of_copy(path)
        .or_else(|| source_of_bytecode(path))
        .or_else(|| database_of_journal(path))
}

/// Like [`origin_of_content`], for a local file that may only be named like a journal.
pub(super) fn source_of(path: &WorkspacePath) -> Option<WorkspacePath> {
    origin_of_content(path).filter(|origin| {
        database_of_journal(path).is_none() || is_journal_of(local_path(path), local_path(origin))
    })
}

/// The path whose conflict has left a copy at `path`.
pub fn original_of_copy(path: &WorkspacePath) -> Option<WorkspacePath> {
    let name = path.file_name()?;
    let starts_suffix = |index: &usize| {
        let mut infixes = [CONFLICT_INFIX, APPENDED_INFIX].into_iter();
        infixes.any(|it| name[*index..].starts_with(it.as_bytes()))
    };
    let len = (1..name.len()).find(starts_suffix)?;
    path.parent()?.join(&name[..len]).ok()
}

/// The path of the database, if `path` is named like a journal.
pub fn database_of_journal(path: &WorkspacePath) -> Option<WorkspacePath> {
    let bytes = path.as_bytes();
    let database = JOURNAL_SUFFIXES.iter().find_map(|suffix| {
        let (database, end) = bytes.split_at(bytes.len().checked_sub(suffix.len())?);
        end.eq_ignore_ascii_case(suffix).then_some(database)
    });
    WorkspacePath::new(database?).ok()
}

/// Whether a file that is named like a journal of `database` is one, unlike a `travel-journal`. It may have
/// outlived the database.
pub fn is_journal_of(file: &Path, database: &Path) -> bool {
    // The header of each kind of journal has zeros.
    let is_binary = || {
        let mut header = [1; JOURNAL_HEADER_BYTES];
        let read = std::fs::File::open(file).and_then(|mut it| it.read_exact(&mut header));
        read.is_ok() && header.contains(&0)
    };
    database.extension().is_some() || database.is_file() || (file.is_file() && is_binary())
}

/// The module from which a file such as `__pycache__/a.cpython-311.pyc` was compiled, and whose constants it has.
fn source_of_bytecode(path: &WorkspacePath) -> Option<WorkspacePath> {
    let name = path.file_name().filter(|it| it.ends_with(b".pyc"))?;
    let cache = path.parent().filter(|it| is_named(it, "__pycache__"))?;
    let stem = name.split(|byte| *byte == b'.').next()?;
    cache.parent()?.join(&[stem, b".py"].concat()).ok()
}

fn is_named(path: &WorkspacePath, name: &str) -> bool {
    path.file_name()
        .is_some_and(|it| it.eq_ignore_ascii_case(name.as_bytes()))
}
