//! Recognizes the files that are consistent only together: a database with its journal, and a
//! repository. A program can change such a file's meaning without writing to it.

use std::fs::File;
use std::io::Read as _;

use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::is_version_control_name;

use super::tree::as_std_path;

/// What SQLite and DuckDB add to the name of a database for its write-ahead log or rollback journal.
const JOURNAL_SUFFIXES: [&[u8]; 3] = [b"-wal", b"-journal", b".wal"];
/// How SQLite's write-ahead log and an unfinished rollback journal start (its file format, §3 and §4.1).
const JOURNAL_SIGNATURES: [[u8; 3]; 2] = [[0x37, 0x7f, 0x06], [0xd9, 0xd5, 0x05]];
/// The entries by which git recognizes a bare repository.
const BARE_REPOSITORY_ENTRIES: [&str; 3] = ["HEAD", "objects", "refs"];

/// The database if `path` is named like a journal, and otherwise the paths that its journals would have.
pub(super) fn database_companions(path: &WorkspacePath) -> Vec<WorkspacePath> {
    match database_of_journal(path) {
        Some(database) => vec![database],
        None => JOURNAL_SUFFIXES
            .iter()
            .flat_map(|suffix| WorkspacePath::new([path.as_bytes(), suffix].concat()))
            .collect(),
    }
}

/// The path of the database, if `path` is named like a journal.
pub(super) fn database_of_journal(path: &WorkspacePath) -> Option<WorkspacePath> {
    let mut suffixes = JOURNAL_SUFFIXES.iter();
    WorkspacePath::new(suffixes.find_map(|it| path.as_bytes().strip_suffix(*it))?).ok()
}

/// The path of SQLite's write-ahead log, if `path` is named like its index, which holds the locks.
pub(super) fn journal_of_index(path: &WorkspacePath) -> Option<WorkspacePath> {
    WorkspacePath::new([path.as_bytes().strip_suffix(b"-shm")?, b"-wal"].concat()).ok()
}

/// Whether a local file is a journal without which its SQLite database may be incomplete.
pub(super) fn is_hot_journal(path: &WorkspacePath) -> bool {
    if database_of_journal(path).is_none() || !as_std_path(path).is_file() {
        return false;
    }
    let mut signature = [0; 3];
    let read = File::open(as_std_path(path)).and_then(|mut it| it.read_exact(&mut signature));
    read.is_ok() && JOURNAL_SIGNATURES.contains(&signature)
}

/// Whether a local directory is one such as `.git`, or a bare git repository.
pub(super) fn is_repository(directory: &WorkspacePath) -> bool {
    let has_entry = |name: &&str| as_std_path(directory).join(name).exists();
    directory.file_name().is_some_and(is_version_control_name)
        || BARE_REPOSITORY_ENTRIES.iter().all(has_entry)
}
