//! Reads one locale from glibc's `locale-archive`, which may hold hundreds of megabytes.
//!
//! The archive consists of 32-bit words in native byte order: a header, a hash table of names, and
//! for each locale a record with the offset and length of each category's file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::locale::{CATEGORIES, LOCALE_FILE_BYTES_MAX, LocaleFiles};
use super::{check_len, is_absent};

const ARCHIVE_MAGIC: u32 = 0xde02_0109;
const WORD_BYTES: usize = 4;
/// The words up to the used length of the string table.
const HEADER_WORDS: u32 = 7;
/// The hash of a name, the offset of the name, and the offset of the locale's record.
const NAME_ENTRY_WORDS: u32 = 3;
/// A reference count, and an offset and a length for each category.
const RECORD_WORDS: u32 = 1 + 2 * CATEGORIES.len() as u32;

/// Reads the locale with this normalized name. Returns `None` if it or the archive does not exist.
pub(super) fn read_locale(path: &Path, name: &str) -> io::Result<Option<LocaleFiles>> {
    let archive = match File::open(path) {
        Err(error) if is_absent(&error) => return Ok(None),
        opened => opened?,
    };
    let Some(record_offset) = find_record(&archive, name)? else {
        return Ok(None);
    };
    let record = read_words(&archive, record_offset, RECORD_WORDS)?;
    let mut files = LocaleFiles::new();
    for (category, extent) in CATEGORIES.into_iter().zip(record[1..].chunks_exact(2)) {
        if category != "LC_ALL" {
            files.insert(category, read_bytes(&archive, extent[0], extent[1].into())?);
        }
    }
    Ok(Some(files))
}

/// Scans the whole table, which is small, so as not to depend on glibc's hash function.
fn find_record(archive: &File, name: &str) -> io::Result<Option<u32>> {
    let header = read_words(archive, 0, HEADER_WORDS)?;
    let [
        ARCHIVE_MAGIC,
        _,
        table_offset,
        _,
        table_len,
        strings_offset,
        strings_len,
    ] = header[..]
    else {
        let message = "it is not a locale archive";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    };
    let table_words = table_len.saturating_mul(NAME_ENTRY_WORDS);
    let table = read_words(archive, table_offset, table_words)?;
    let strings = read_bytes(archive, strings_offset, strings_len.into())?;

    let terminated_name = [name.as_bytes(), b"\0"].concat();
    let is_name_at = |offset: u32| {
        let start = offset.checked_sub(strings_offset);
        let text = start.and_then(|start| strings.get(start as usize..));
        text.is_some_and(|text| text.starts_with(&terminated_name))
    };
    let mut entries = table.chunks_exact(NAME_ENTRY_WORDS as usize);
    // A removed locale keeps its name, but has no record.
    let entry = entries.find(|entry| entry[2] != 0 && is_name_at(entry[1]));
    Ok(entry.map(|entry| entry[2]))
}

fn read_words(archive: &File, offset: u32, count: u32) -> io::Result<Vec<u32>> {
    let bytes = read_bytes(archive, offset, u64::from(count) * WORD_BYTES as u64)?;
    let (words, _) = bytes.as_chunks::<WORD_BYTES>();
    Ok(words.iter().copied().map(u32::from_ne_bytes).collect())
}

fn read_bytes(archive: &File, offset: u32, len: u64) -> io::Result<Vec<u8>> {
    check_len(len, LOCALE_FILE_BYTES_MAX)?;
    let mut bytes = vec![0; len as usize];
    archive.read_exact_at(&mut bytes, offset.into())?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_archive_is_an_error() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let huge_table = [ARCHIVE_MAGIC, 0, 28, 0, u32::MAX, 0, 0];
        let truncated = [ARCHIVE_MAGIC, 0, 28, 0, 1, 0, 0];
        for header in [[0; 7], huge_table, truncated] {
            std::fs::write(&file, header.map(u32::to_ne_bytes).as_flattened()).unwrap();
            assert!(read_locale(file.path(), "en_US.utf8").is_err());
        }
    }
}
