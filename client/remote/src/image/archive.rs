//! Reads untrusted tar archives, plain or compressed, within bounds of time and memory.
//!
//! Invariant: no entry is ever created on disk under its own name.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read};
use std::path::Path;

use sha2::{Digest as _, Sha256};
use tar::EntryType;

use super::error::{ImageFailure, check_limit};
use crate::digest::Sha256Digest;
use crate::error::excerpt;

/// An archive may expand to this many times its size, plus [`EXPANSION_ALLOWANCE_BYTES`].
const EXPANSION_RATIO_MAX: u64 = 200;
/// Small layers can have any ratio, for example if they hold a preallocated database.
const EXPANSION_ALLOWANCE_BYTES: u64 = 1 << 30;
/// The largest layer that nodes unpack.
const UNPACKED_BYTES_MAX: u64 = 64 << 30;
/// The limit of the nodes.
const ENTRIES_MAX: u64 = 1_000_000;
/// Maximum size of an entry's headers, which the `tar` crate keeps in memory.
const HEADER_BYTES_MAX: u64 = 1 << 20;
/// Maximum length of all names and link targets together, which callers keep in memory.
const NAMES_BYTES_MAX: u64 = 128 << 20;
/// Linux's `PATH_MAX`.
const PATH_BYTES_MAX: u64 = 4096;
/// Maximum number of links on the way to a file, as in Linux.
pub(super) const LINKS_MAX: usize = 40;
const READ_BUFFER_BYTES: usize = 256 << 10;

pub(super) struct ArchiveEntry<'a> {
    /// Normalized by [`normalize`]. Bytes that are not UTF-8 are replaced.
    pub(super) path: String,
    pub(super) kind: EntryKind,
    pub(super) mode: u32,
    pub(super) size: u64,
    pub(super) content: &'a mut dyn Read,
}

pub(super) enum EntryKind {
    File,
    Directory,
    Symlink(String),
    /// The target is normalized.
    HardLink(String),
    Special,
}

/// Hashes what it reads, and fails beyond an allowance that its owner adjusts.
struct MeteredReader<'a> {
    inner: Box<dyn Read>,
    allowance: &'a Cell<u64>,
    is_exhausted: &'a Cell<bool>,
    is_at_end: &'a Cell<bool>,
    sha256: Sha256,
}

/// Calls `visit` for each entry, and returns the digest of the uncompressed archive.
pub(super) fn scan(
    path: &Path,
    mut visit: impl FnMut(ArchiveEntry<'_>) -> Result<(), ImageFailure>,
) -> Result<Sha256Digest, ImageFailure> {
    let file = File::open(path)?;
    let bytes_max = file
        .metadata()?
        .len()
        .saturating_mul(EXPANSION_RATIO_MAX)
        .saturating_add(EXPANSION_ALLOWANCE_BYTES)
        .min(UNPACKED_BYTES_MAX);
    let allowance = Cell::new(HEADER_BYTES_MAX);
    let (is_exhausted, is_at_end) = (Cell::new(false), Cell::new(false));
    let mut archive = tar::Archive::new(MeteredReader {
        inner: decompress(file)?,
        allowance: &allowance,
        is_exhausted: &is_exhausted,
        is_at_end: &is_at_end,
        sha256: Sha256::new(),
    });
    let header_failure = |error| match is_exhausted.get() {
        true => ImageFailure::LimitExceeded {
            what: "the size in bytes of a tar header",
            limit: HEADER_BYTES_MAX,
        },
        false => invalid_archive(error),
    };

    let (mut total_bytes, mut names_bytes) = (0_u64, 0);
    for (entry, count) in archive.entries().map_err(invalid_archive)?.zip(1..) {
        let mut entry = match entry {
            // `umoci insert` ends a layer right after the last file's content, without padding.
            Err(_) if count > 1 && is_at_end.get() && allowance.get() == HEADER_BYTES_MAX => break,
            entry => entry.map_err(header_failure)?,
        };
        let size = entry.size();
        total_bytes = total_bytes
            .saturating_add(size)
            .saturating_add(HEADER_BYTES_MAX - allowance.get());
        check_limit(
            "an archive's unpacked size in bytes",
            total_bytes,
            bytes_max,
        )?;
        check_limit("the number of files", count, ENTRIES_MAX)?;
        let name = text(&entry.path_bytes())?;
        let target = text(&entry.link_name_bytes().unwrap_or_default())?;
        names_bytes += (name.len() + target.len()) as u64;
        check_limit("the length of all file names", names_bytes, NAMES_BYTES_MAX)?;

        allowance.set(size);
        let kind = match entry.header().entry_type() {
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => EntryKind::File,
            EntryType::Directory => EntryKind::Directory,
            EntryType::Symlink => EntryKind::Symlink(target),
            EntryType::Link => EntryKind::HardLink(normalize(&target)?),
            _ => EntryKind::Special,
        };
        let mode = entry.header().mode().unwrap_or_default();
        let mut content = (&mut entry).take(size);
        visit(ArchiveEntry {
            path: normalize(&name)?,
            kind,
            mode,
            size,
            content: &mut content,
        })?;
        io::copy(&mut content, &mut io::sink()).map_err(invalid_archive)?;
        if content.limit() > 0 {
            return Err(invalid_archive(io::ErrorKind::UnexpectedEof.into()));
        }
        allowance.set(HEADER_BYTES_MAX);
    }

    // The padding after the last entry is part of the digest.
    let mut reader = archive.into_inner();
    allowance.set(EXPANSION_ALLOWANCE_BYTES);
    io::copy(&mut reader, &mut io::sink()).map_err(invalid_archive)?;
    Ok(Sha256Digest::finish(reader.sha256))
}

/// Removes empty and `.` components from a path inside an image, and refuses `..`.
pub(super) fn normalize(path: &str) -> Result<String, ImageFailure> {
    let names: Vec<_> = components(path).collect();
    if names.contains(&"..") {
        return Err(ImageFailure::EscapingPath(excerpt(path)));
    }
    Ok(names.join("/"))
}

pub(super) fn components(path: &str) -> impl DoubleEndedIterator<Item = &str> {
    path.split('/').filter(|name| !matches!(*name, "" | "."))
}

/// Splits a normalized path into its directory and its name.
pub(super) fn split_name(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

pub(super) fn invalid_archive(error: io::Error) -> ImageFailure {
    // The `tar` crate goes on to quote the header, which is noise unless the file is an archive.
    let message = error.to_string();
    let summary = message.split(": ").next().unwrap_or_default();
    ImageFailure::InvalidArchive(excerpt(summary))
}

fn text(bytes: &[u8]) -> Result<String, ImageFailure> {
    check_limit("a path's length", bytes.len() as u64, PATH_BYTES_MAX)?;
    Ok(String::from_utf8_lossy(bytes).into_owned())
}

fn decompress(file: File) -> Result<Box<dyn Read>, ImageFailure> {
    let mut reader = BufReader::with_capacity(READ_BUFFER_BYTES, file);
    Ok(match reader.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(reader)),
        // The second pattern is a skippable frame, with which pzstd starts.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            Box::new(zstd::Decoder::with_buffer(reader)?)
        }
        [0xfd, b'7', b'z', b'X', b'Z', ..] => {
            return Err(ImageFailure::UnsupportedCompression("xz"));
        }
        [b'B', b'Z', b'h', _, b'1', b'A', b'Y', ..] => {
            return Err(ImageFailure::UnsupportedCompression("bzip2"));
        }
        _ => Box::new(reader),
    })
}

impl Read for MeteredReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        let Some(remaining) = self.allowance.get().checked_sub(count as u64) else {
            self.is_exhausted.set(true);
            return Err(io::Error::other("it has too much data outside its files"));
        };
        self.allowance.set(remaining);
        self.is_at_end.set(count == 0 && !buffer.is_empty());
        self.sha256.update(&buffer[..count]);
        Ok(count)
    }
}
