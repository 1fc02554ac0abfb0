//! Shell quoting, and backslash escapes in option values.

/// Stands for the slot number while a line is rendered. No item or word contains it.
pub(crate) const SLOT_MARKER: u8 = 0;

/// Quotes `word`, which must not contain NUL, so that a POSIX shell reads it as one literal word.
///
/// The result is the same text as GNU parallel's, which a command can observe with `echo "{}"`.
pub fn quote(word: &[u8]) -> Vec<u8> {
    if word.is_empty() {
        return b"''".to_vec();
    }
    let is_plain =
        |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.+/".contains(byte) || *byte == SLOT_MARKER;
    if word.iter().all(is_plain) {
        return word.to_vec();
    }
    let pieces: Vec<_> = word.split(|byte| *byte == b'\'').collect();
    let quoted = [b"'", &pieces.join(&br#"'"'"'"#[..])[..], b"'"].concat();
    let quoted = quoted.strip_prefix(b"''").unwrap_or(&quoted);
    quoted.strip_suffix(b"''").unwrap_or(quoted).to_vec()
}

/// Replaces `\t`, `\n`, `\r` and octal escapes. Any other backslash is literal.
pub(crate) fn unescape(mut text: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    loop {
        let (byte, rest) = match text {
            [] => return bytes,
            [b'\\', b't', rest @ ..] => (b'\t', rest),
            [b'\\', b'n', rest @ ..] => (b'\n', rest),
            [b'\\', b'r', rest @ ..] => (b'\r', rest),
            [
                b'\\',
                high @ b'0'..=b'3',
                middle @ b'0'..=b'7',
                low @ b'0'..=b'7',
                rest @ ..,
            ] => (
                (high - b'0') * 64 + (middle - b'0') * 8 + (low - b'0'),
                rest,
            ),
            [b'\\', digit @ b'0'..=b'7', rest @ ..] => (digit - b'0', rest),
            [byte, rest @ ..] => (*byte, rest),
        };
        bytes.push(byte);
        text = rest;
    }
}

/// The position of the first occurrence of `needle`, which must not be empty.
pub(crate) fn find(haystack: &[u8], needle: &[u8]) -> Option<usize> {
    haystack.windows(needle.len()).position(|it| it == needle)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_words_with_special_characters_are_quoted() {
        assert_eq!(quote(b"a/b-1.txt"), b"a/b-1.txt");
        assert_eq!(quote(b""), b"''");
        assert_eq!(quote(b"a \xff"), b"'a \xff'");
        assert_eq!(quote(b"'a"), br#""'"'a'"#);
    }

    #[test]
    fn shell_reads_each_ascii_character_literally() {
        let words: Vec<_> = (1..128)
            .map(|byte| format!("{}HOME", char::from(byte)))
            .collect();
        let quoted: Vec<_> = words.iter().map(|word| quote(word.as_bytes())).collect();
        let line = format!(
            r"printf '%s\0' {}",
            str::from_utf8(&quoted.join(&b' ')).unwrap()
        );
        let output = std::process::Command::new("sh")
            .args(["-c", &line])
            .output()
            .unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        assert_eq!(Vec::from_iter(printed.split_terminator('\0')), words);
    }

    #[test]
    fn unknown_escapes_are_literal() {
        assert_eq!(unescape(br"\t\0\033\q"), b"\t\0\x1b\\q");
    }
}
