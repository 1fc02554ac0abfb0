//! Applies one kind of corruption to one file of a data directory.
//!
//! Invariants:
//! - The same RNG state and directory give the same corruption.
//! - The directory always changes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use fastrand::Rng;

/// The possible sizes of a zeroed block, from a sector to a page.
const ZEROED_BYTES: [usize; 3] = [512, 4096, 16384];
/// The maximum number of flipped bits.
const FLIPS_MAX: usize = 8;

/// A way of corrupting a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CorruptionKind {
    /// One to eight bits are flipped.
    Flipped,
    /// The file is truncated, possibly to zero length.
    Truncated,
    /// The file is deleted.
    Deleted,
    /// The file's contents are swapped with another file of the same kind.
    Swapped,
    /// One block of the file is zeroed.
    Zeroed,
}

/// The role of a file in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StoreFileKind {
    Manifest,
    Current,
    Table,
    Log,
    Options,
    Identity,
    Lock,
    InfoLog,
    Marker,
    Key,
    Blob,
    Compiled,
    Other,
}

/// A corruption that was applied to a file.
#[derive(Clone, Debug)]
pub(crate) struct AppliedCorruption {
    pub(crate) corruption: CorruptionKind,
    pub(crate) file_kind: StoreFileKind,
    /// A human-readable description of the file and the change.
    pub(crate) description: String,
}

impl CorruptionKind {
    const ALL: [Self; 5] = [
        Self::Flipped,
        Self::Truncated,
        Self::Deleted,
        Self::Swapped,
        Self::Zeroed,
    ];
}

impl fmt::Display for CorruptionKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Flipped => "bits flipped",
            Self::Truncated => "truncated",
            Self::Deleted => "deleted",
            Self::Swapped => "swapped",
            Self::Zeroed => "zeroed block",
        })
    }
}

impl fmt::Display for StoreFileKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Manifest => "MANIFEST",
            Self::Current => "CURRENT",
            Self::Table => "table file",
            Self::Log => "write-ahead log",
            Self::Options => "OPTIONS",
            Self::Identity => "IDENTITY",
            Self::Lock => "lock",
            Self::InfoLog => "RocksDB info log",
            Self::Marker => "marker file",
            Self::Key => "node key",
            Self::Blob => "blob",
            Self::Compiled => "compiled code",
            Self::Other => "other",
        })
    }
}

impl StoreFileKind {
    fn from_path(path: &Path) -> Self {
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        let is_under = |dir: &str| path.components().any(|part| part.as_os_str() == dir);
        match name {
            _ if name.starts_with("MANIFEST") => Self::Manifest,
            "CURRENT" => Self::Current,
            _ if name.ends_with(".sst") => Self::Table,
            _ if name.ends_with(".log") => Self::Log,
            _ if name.starts_with("OPTIONS") => Self::Options,
            "IDENTITY" => Self::Identity,
            "LOCK" | "lock" | "swarm.lock" => Self::Lock,
            _ if name.starts_with("LOG") => Self::InfoLog,
            "swarm.mark" => Self::Marker,
            "identity.key" => Self::Key,
            _ if is_under("blobs") => Self::Blob,
            _ if is_under("cache") => Self::Compiled,
            _ => Self::Other,
        }
    }
}

/// Corrupts one file under `dir`. Every kind of file is equally likely, regardless of how many
/// files it has.
pub(crate) fn corrupt_random_file(dir: &Path, rng: &mut Rng) -> io::Result<AppliedCorruption> {
    let files = files_by_kind(dir)?;
    let kinds: Vec<_> = files.keys().copied().collect();
    let file_kind = kinds[rng.usize(..kinds.len())];
    let same_kind = &files[&file_kind];
    let file = &same_kind[rng.usize(..same_kind.len())];
    let bytes = fs::read(file)?;
    let corruption = applicable_corruption(
        CorruptionKind::ALL[rng.usize(..CorruptionKind::ALL.len())],
        &bytes,
        same_kind.len(),
    );
    let detail = match corruption {
        CorruptionKind::Flipped => flip(file, bytes, rng)?,
        CorruptionKind::Truncated => truncate(file, bytes, rng)?,
        CorruptionKind::Deleted => fs::remove_file(file).map(|()| String::new())?,
        CorruptionKind::Swapped => swap(file, &bytes, same_kind, rng)?,
        CorruptionKind::Zeroed => zero(file, bytes, rng)?,
    };
    let name = file.strip_prefix(dir).unwrap_or(file).display();
    Ok(AppliedCorruption {
        corruption,
        file_kind,
        description: format!("{name}: {corruption}{detail}"),
    })
}

/// Returns `corruption` if it would change the file, and a substitute otherwise. An empty file can
/// only be deleted.
fn applicable_corruption(
    corruption: CorruptionKind,
    bytes: &[u8],
    same_kind: usize,
) -> CorruptionKind {
    match corruption {
        _ if bytes.is_empty() => CorruptionKind::Deleted,
        CorruptionKind::Swapped if same_kind < 2 => CorruptionKind::Flipped,
        CorruptionKind::Zeroed if bytes.iter().all(|byte| *byte == 0) => CorruptionKind::Truncated,
        possible => possible,
    }
}

fn flip(file: &Path, mut bytes: Vec<u8>, rng: &mut Rng) -> io::Result<String> {
    let flips = rng.usize(1..=FLIPS_MAX);
    let at = rng.usize(..bytes.len());
    // Flip adjacent, distinct bits, as a bad memory cell or sector would. No flip can undo another.
    for bit in 0..flips {
        bytes[at] ^= 1 << bit;
    }
    fs::write(file, bytes)?;
    Ok(format!(" ({flips} at {at})"))
}

fn truncate(file: &Path, bytes: Vec<u8>, rng: &mut Rng) -> io::Result<String> {
    let len = if rng.u8(..4) == 0 {
        0
    } else {
        rng.usize(..bytes.len())
    };
    fs::write(file, &bytes[..len])?;
    Ok(format!(" to {len} of {}", bytes.len()))
}

fn swap(file: &Path, bytes: &[u8], same_kind: &[PathBuf], rng: &mut Rng) -> io::Result<String> {
    let others: Vec<_> = same_kind.iter().filter(|other| *other != file).collect();
    let other = others[rng.usize(..others.len())];
    let others_bytes = fs::read(other)?;
    fs::write(other, bytes)?;
    fs::write(file, others_bytes)?;
    Ok(format!(
        " with {}",
        other.file_name().unwrap_or_default().display()
    ))
}

fn zero(file: &Path, mut bytes: Vec<u8>, rng: &mut Rng) -> io::Result<String> {
    let len = ZEROED_BYTES[rng.usize(..ZEROED_BYTES.len())].min(bytes.len());
    let blocks = bytes.len().div_ceil(len);
    let nonzero = |block: &usize| bytes[block * len..].iter().take(len).any(|byte| *byte != 0);
    let choice: Vec<_> = (0..blocks).filter(nonzero).collect();
    let from = choice[rng.usize(..choice.len())] * len;
    let end = (from + len).min(bytes.len());
    bytes[from..end].fill(0);
    fs::write(file, bytes)?;
    Ok(format!(" ({from} to {end})"))
}

fn files_by_kind(dir: &Path) -> io::Result<BTreeMap<StoreFileKind, Vec<PathBuf>>> {
    let mut found: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for file in list_files(dir)? {
        found
            .entry(StoreFileKind::from_path(
                file.strip_prefix(dir).unwrap_or(&file),
            ))
            .or_default()
            .push(file);
    }
    Ok(found)
}

/// Lists all regular files under a directory recursively, sorted by path.
pub(crate) fn list_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    let mut entries = fs::read_dir(dir)?
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    entries.sort();
    for path in entries {
        let metadata = fs::symlink_metadata(&path)?;
        if metadata.is_dir() {
            found.extend(list_files(&path)?);
        } else if metadata.is_file() {
            found.push(path);
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corruption_is_deterministic_and_changes_a_file() {
        for seed in 0..300 {
            let descriptions: Vec<_> = (0..2).map(|_| corrupt_with_seed(seed)).collect();
            assert_eq!(descriptions[0], descriptions[1]);
        }
    }

    fn corrupt_with_seed(seed: u64) -> String {
        let dir = tempfile::tempdir().unwrap();
        for (name, len) in [
            ("CURRENT", 16),
            ("1.log", 0),
            ("2.log", 5_000),
            ("3.log", 700),
            ("identity.key", 32),
        ] {
            fs::write(dir.path().join(name), vec![name.as_bytes()[0]; len]).unwrap();
        }
        let state = || {
            list_files(dir.path())
                .unwrap()
                .into_iter()
                .map(|file| (file.clone(), fs::read(file).unwrap()))
        };
        let before: Vec<_> = state().collect();
        let damage = corrupt_random_file(dir.path(), &mut Rng::with_seed(seed)).unwrap();
        assert!(
            before != state().collect::<Vec<_>>(),
            "{}",
            damage.description
        );
        damage.description
    }
}
