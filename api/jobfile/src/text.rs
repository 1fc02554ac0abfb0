//! Reads and normalizes user-written text files: job files, lists, tables, manifests and
//! configuration.
//!
//! Invariants: the result has no byte order mark and uses LF line endings, whichever editor wrote
//! the file.

use std::borrow::Cow;
use std::path::{Path, PathBuf};

use icu_normalizer::ComposingNormalizerBorrowed;

/// The Unicode byte order mark, which some editors write at the start of a file.
const BYTE_ORDER_MARK: char = '\u{feff}';
/// The byte order marks of little-endian and big-endian UTF-16.
const UTF_16_MARKS: [&[u8]; 2] = [b"\xff\xfe", b"\xfe\xff"];

/// Decodes a file as UTF-8 and normalizes it. The error is a message for the user.
pub fn decode(bytes: Vec<u8>) -> Result<String, &'static str> {
    if is_utf_16(&bytes) {
        return Err("the file is UTF-16; save it as UTF-8");
    }
    let text = String::from_utf8(bytes).map_err(|_| "the file is not UTF-8")?;
    Ok(normalize(&text).into_owned())
}

/// Like [`decode`], for lines that may be file names, which need not be UTF-8. With carriage returns,
/// such bytes are text in a Windows code page instead, and an error.
pub fn decode_names(bytes: Vec<u8>) -> Result<Vec<u8>, &'static str> {
    if str::from_utf8(&bytes).is_err() && !is_utf_16(&bytes) && !bytes.contains(&b'\r') {
        return Ok(bytes);
    }
    decode(bytes).map(String::into_bytes)
}

/// Converts line endings to LF, and strips byte order marks. In concatenated files, any line may
/// start with one.
pub fn normalize(text: &str) -> Cow<'_, str> {
    if !text.contains(['\r', BYTE_ORDER_MARK]) {
        return text.into();
    }
    // Excel's formats for the Macintosh end lines with CR alone.
    let line_ending = if text.contains('\n') { "\r\n" } else { "\r" };
    let text = text.replace(line_ending, "\n");
    let lines = text.split_inclusive('\n');
    lines
        .map(|line| line.trim_start_matches(BYTE_ORDER_MARK))
        .collect()
}

fn is_utf_16(bytes: &[u8]) -> bool {
    UTF_16_MARKS.iter().any(|mark| bytes.starts_with(mark))
}

/// Converts text to Unicode NFC, the form in which names are compared: `ü` is one code point or
/// two, depending on the system that a file comes from.
pub fn to_nfc(text: &str) -> Cow<'_, str> {
    if text.is_ascii() {
        text.into()
    } else {
        ComposingNormalizerBorrowed::new_nfc().normalize(text)
    }
}

/// Expands `~` to the user's home directory where no shell does so: in `--data=~/swarm`, systemd
/// units, containers, job files and configuration files.
pub fn expand_tilde(path: PathBuf) -> PathBuf {
    let home = path
        .strip_prefix("~")
        .ok()
        .and_then(|rest| Some(etcetera::home_dir().ok()?.join(rest)));
    home.map_or(path, |path| path.components().collect())
}

/// Resolves a path to an existing file whose name may use a different Unicode normalization form.
/// Components without a match are kept as given.
pub fn resolve_unicode_path(path: &Path) -> PathBuf {
    if path.symlink_metadata().is_ok() || path.to_str().is_none_or(str::is_ascii) {
        return path.to_owned();
    }
    path.components().fold(PathBuf::new(), |parent, part| {
        let given = parent.join(part);
        if given.symlink_metadata().is_ok() {
            given
        } else {
            find_equivalent_entry(&parent, &given).unwrap_or(given)
        }
    })
}

/// Finds the directory entry whose name equals that of `given` after Unicode normalization.
fn find_equivalent_entry(parent: &Path, given: &Path) -> Option<PathBuf> {
    let name = to_nfc(given.file_name()?.to_str()?);
    let parent = if parent.as_os_str().is_empty() {
        Path::new(".")
    } else {
        parent
    };
    let mut entries = std::fs::read_dir(parent)
        .ok()?
        .flatten()
        .map(|entry| entry.path());
    entries.find(|path| {
        path.file_name()
            .and_then(|it| it.to_str())
            .is_some_and(|it| to_nfc(it) == name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bom_and_crlf_are_normalized() {
        assert_eq!(
            decode(b"\xef\xbb\xbfone\r\ntwo\r\n".to_vec()).unwrap(),
            "one\ntwo\n"
        );
        assert_eq!(
            decode(b"a\rb\n".to_vec()).unwrap(),
            "a\rb\n",
            "a lone carriage return is preserved"
        );
        assert_eq!(decode(b"a\rb\r".to_vec()).unwrap(), "a\nb\n");
        assert!(
            decode(b"\xff\xfea\0".to_vec())
                .unwrap_err()
                .contains("UTF-16")
        );
        assert!(decode(b"\xffa".to_vec()).unwrap_err().contains("not UTF-8"));
    }

    #[test]
    fn file_is_found_in_any_unicode_normalization_form() {
        let dir = tempfile::tempdir().unwrap();
        let composed = "Gr\u{f6}\u{df}e";
        let decomposed = "Gro\u{308}\u{df}e";
        std::fs::create_dir(dir.path().join(decomposed)).unwrap();
        std::fs::write(dir.path().join(decomposed).join(composed), "").unwrap();
        let found = resolve_unicode_path(&dir.path().join(composed).join(decomposed));
        assert_eq!(found, dir.path().join(decomposed).join(composed));
        let missing = dir.path().join("\u{fc}");
        assert_eq!(resolve_unicode_path(&missing), missing);
    }
}
