//! Recognizes the files that are consistent only together: a database with its journal, and a
//! repository. A program can change such a file's meaning without writing to it.
//!
//! Databases are recognized by the names of their journals, so an unrelated `NAME-journal` beside
//! `NAME` can cause a false conflict. Other formats with several files, such as LevelDB, are judged
//! file by file.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use swarm_protocol::workspace::WorkspacePath;
pub(super) use swarm_workspace::selector::database_of_journal;
use swarm_workspace::selector::{JOURNAL_SUFFIXES, is_version_control_name};

use super::tree::as_std_path;

/// How SQLite's write-ahead log and an unfinished rollback journal start (its file format, §3 and §4.1).
const JOURNAL_SIGNATURES: [[u8; 3]; 2] = [[0x37, 0x7f, 0x06], [0xd9, 0xd5, 0x05]];
/// A DuckDB file starts with a checksum.
const DUCKDB_SIGNATURE_OFFSET: u64 = 8;
/// The entries by which git recognizes a bare repository.
const BARE_REPOSITORY_ENTRIES: [&str; 3] = ["HEAD", "objects", "refs"];

/// The database if `path` is named like a journal, and its own [`journals_of`]: a database may have such a name too.
pub(super) fn database_companions(path: &WorkspacePath) -> Vec<WorkspacePath> {
    database_of_journal(path)
        .into_iter()
        .chain(journals_of(path))
        .collect()
}

/// The paths that the journals of a database would have.
pub(super) fn journals_of(database: &WorkspacePath) -> Vec<WorkspacePath> {
    JOURNAL_SUFFIXES
        .iter()
        .flat_map(|suffix| WorkspacePath::new([database.as_bytes(), suffix].concat()))
        .collect()
}

/// The path of SQLite's write-ahead log, if `path` is named like its index, which holds the locks.
pub(super) fn journal_of_index(path: &WorkspacePath) -> Option<WorkspacePath> {
    let (database, suffix) = path.as_bytes().split_last_chunk::<4>()?;
    let is_index = suffix.eq_ignore_ascii_case(b"-shm");
    is_index.then(|| WorkspacePath::new([database, b"-wal"].concat()).ok())?
}

/// Whether a local file is a journal without which its database may be incomplete.
pub(super) fn is_hot_journal(path: &WorkspacePath) -> bool {
    let Some(database) = database_of_journal(path) else {
        return false;
    };
    // DuckDB's log has no signature.
    has_journal_signature(path) || (is_duckdb(&database) && read_bytes::<3>(path, 0).is_some())
}

/// Whether a local file of any name starts like a journal of SQLite that has a transaction.
fn has_journal_signature(path: &WorkspacePath) -> bool {
    read_bytes(path, 0).map_or_else(
        || is_unreadable(path),
        |it| JOURNAL_SIGNATURES.contains(&it),
    )
}

/// Whether a local file has the header of SQLite or DuckDB.
pub(super) fn is_database(path: &WorkspacePath) -> bool {
    read_bytes(path, 0) == Some(*b"SQLite format 3\0") || is_duckdb(path) || is_unreadable(path)
}

fn is_duckdb(path: &WorkspacePath) -> bool {
    read_bytes(path, DUCKDB_SIGNATURE_OFFSET) == Some(*b"DUCK")
}

/// Whether a local file has content that its mode hides for now, and that may therefore be anything.
fn is_unreadable(path: &WorkspacePath) -> bool {
    let local = as_std_path(path);
    local
        .metadata()
        .is_ok_and(|it| it.is_file() && it.len() > 0)
        && File::open(local).is_err()
}

/// Returns `None` unless the path leads to a regular file that is long enough.
fn read_bytes<const LEN: usize>(path: &WorkspacePath, offset: u64) -> Option<[u8; LEN]> {
    let path = Some(as_std_path(path)).filter(|it| it.is_file())?;
    let mut bytes = [0; LEN];
    File::open(path)
        .ok()?
        .read_exact_at(&mut bytes, offset)
        .ok()?;
    Some(bytes)
}

/// Whether a local directory is one such as `.git`, or a bare git repository.
pub(super) fn is_repository(directory: &WorkspacePath) -> bool {
    let has_entry = |name: &&str| as_std_path(directory).join(name).exists();
    directory.file_name().is_some_and(is_version_control_name)
        || BARE_REPOSITORY_ENTRIES.iter().all(has_entry)
}
