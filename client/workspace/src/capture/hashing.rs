//! Hashes files on all cores.
//!
//! Invariant: a file's size, mode and time come from the open file whose bytes are hashed.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::io::{self, Read};
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;

use swarm_protocol::limits::check_upload_len;
use swarm_protocol::workspace::{EntryKind, FileContent, WorkspaceEntry};
use swarm_protocol::{BlobRef, Hash};

use super::file_system::entry_with_metadata;
use super::hash_table::hash_unless_unchanged;
use super::stamps::FileStamp;
use super::{CaptureError, CaptureProgress};
use crate::quiet_open::open_quietly;

/// How much of a file is read at once.
const CHUNK_BYTES: usize = 256 << 10;
/// Maximum number of threads, beyond which the disk is the limit.
const THREADS_MAX: usize = 8;

#[derive(Clone)]
pub(super) struct HashedFile {
    pub content: BlobRef,
    pub entry: WorkspaceEntry,
}

/// The result for each file. Files that are gone, or that the user may not read, have an error. The
/// keys are strings, which compare much faster than paths.
pub(super) type HashedFiles = BTreeMap<OsString, io::Result<HashedFile>>;

/// Hashes the files, and reports progress on the calling thread. `judged` has the stamps of those
/// that the selector has examined.
pub(super) fn hash_files(
    paths: Vec<PathBuf>,
    judged: &HashMap<&Path, FileStamp>,
    on_progress: &dyn Fn(CaptureProgress),
) -> Result<HashedFiles, CaptureError> {
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let next_index = AtomicUsize::new(0);
    let (progress_sender, progress) = mpsc::channel();
    let work = |progress_sender: mpsc::Sender<u64>| {
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut results = Vec::new();
        let mut unreported = 0;
        while let Some(path) = paths.get(next_index.fetch_add(1, Ordering::Relaxed)) {
            let result = hash_file(path, judged.get(path.as_path()), &mut buffer, |bytes| {
                unreported += bytes;
                if unreported >= CHUNK_BYTES as u64 && progress_sender.send(unreported).is_ok() {
                    unreported = 0;
                }
            });
            results.push((path.clone(), result));
        }
        // The receiver outlives this thread unless its own thread panics.
        let _ = progress_sender.send(unreported);
        results
    };
    let results: Vec<_> = thread::scope(|scope| {
        let senders = vec![progress_sender; cores.min(THREADS_MAX).min(paths.len())];
        let spawn = |sender| scope.spawn(move || work(sender));
        let threads = Vec::from_iter(senders.into_iter().map(spawn));
        for bytes in progress {
            on_progress(CaptureProgress::Hashed { bytes });
        }
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .flat_map(|it| it.expect("hashing does not panic"))
            .collect()
    });
    let check = |(path, result): (PathBuf, io::Result<_>)| match result {
        Err(source) if !is_unavailable(&source) => Err(CaptureError::Read { path, source }),
        result => Ok((path.into(), result)),
    };
    results.into_iter().map(check).collect()
}

/// Hashes as many bytes as the file has when it is opened.
fn hash_file(
    path: &Path,
    judged: Option<&FileStamp>,
    buffer: &mut [u8],
    mut on_hashed: impl FnMut(u64),
) -> io::Result<HashedFile> {
    let file = open_quietly(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let is_replaced =
        judged.is_some_and(|it| it.identity() != FileStamp::from(&metadata).identity());
    if is_replaced && leads_through_link(path) {
        return Err(io::Error::other("it has been replaced with a link"));
    }
    let len = metadata.len();
    check_upload_len(len).map_err(|error| io::Error::other(format!("it {error}")))?;
    let mut hasher = blake3::Hasher::new();
    let (hash, _) = hash_unless_unchanged(&file, &metadata, || {
        while hasher.count() < len {
            let remaining = usize::try_from(len - hasher.count()).unwrap_or(usize::MAX);
            let chunk = &mut buffer[..remaining.min(CHUNK_BYTES)];
            (&file).read_exact(chunk)?;
            hasher.update(chunk);
            on_hashed(chunk.len() as u64);
        }
        Ok((Hash::from_bytes(*hasher.finalize().as_bytes()), len))
    })?;
    on_hashed(len - hasher.count());
    let content = FileContent::Sent(hash);
    Ok(HashedFile {
        content: BlobRef { hash, len },
        entry: entry_with_metadata(EntryKind::File { len, content }, &metadata),
    })
}

/// Whether a path that was a real location no longer is, so that its file may be a private one.
pub(super) fn leads_through_link(path: &Path) -> bool {
    !path.canonicalize().is_ok_and(|it| it == path)
}

fn is_unavailable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied
    )
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn file_may_be_replaced_but_not_with_a_link() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let [path, former, private] = ["a", "former", "private"].map(|it| root.join(it));
        fs::write(&former, "old").unwrap();
        fs::write(&private, "private").unwrap();
        let judged = FileStamp::from(&former.metadata().unwrap());
        let hash = || hash_file(&path, Some(&judged), &mut [0; CHUNK_BYTES], |_| {});

        fs::write(&path, "new").unwrap();
        assert!(hash().is_ok());
        fs::remove_file(&path).unwrap();
        std::os::unix::fs::symlink(&private, &path).unwrap();
        assert!(hash().is_err());
    }
}
