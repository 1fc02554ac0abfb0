//! Words that remember which of their characters were quoted, with brace expansion and glob
//! matching.

use std::mem;

use super::{EXPANSIONS_MAX, WORD_BYTES_MAX};

/// Stands for text that is only known when the line runs. No line or path contains this byte.
pub(in crate::capture) const UNKNOWN: u8 = 0;
/// The characters whose meaning depends on quoting.
const SPECIAL: &[u8] = b"\\*?[]{}, \t\n";
/// Maximum number of brace expressions that are expanded in one word.
const BRACE_EXPRESSIONS_MAX: usize = 16;

/// A word in which each quoted special character is preceded by a backslash.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(in crate::capture) struct ShellPattern(Vec<u8>);

impl ShellPattern {
    /// A word that stands for exactly `text`.
    pub(in crate::capture) fn quoted(text: &[u8]) -> Self {
        let mut pattern = Self::default();
        pattern.push_quoted(text);
        pattern
    }

    pub(super) fn unknown() -> Self {
        Self(vec![UNKNOWN])
    }

    /// The text without quoting.
    pub(in crate::capture) fn literal(&self) -> Vec<u8> {
        self.characters().map(|(byte, _)| byte).collect()
    }

    pub(super) fn to_text(&self) -> String {
        String::from_utf8_lossy(&self.literal()).into_owned()
    }

    pub(in crate::capture) fn is_glob(&self) -> bool {
        let has = |wanted| self.characters().any(|it| it == (wanted, false));
        has(b'*') || has(b'?') || (has(b'[') && has(b']'))
    }

    /// The text with which every match starts.
    pub(in crate::capture) fn literal_prefix(&self) -> Vec<u8> {
        self.characters()
            .take_while(|(byte, is_quoted)| *is_quoted || !b"*?[".contains(byte))
            .map(|(byte, _)| byte)
            .collect()
    }

    /// The non-empty parts between slashes.
    pub(in crate::capture) fn components(&self) -> impl Iterator<Item = Self> + '_ {
        let parts = self.0.split(|byte| *byte == b'/');
        parts
            .filter(|part| !part.is_empty())
            .map(|part| Self(part.to_vec()))
    }

    /// Whether the glob matches all of `text`. Bracket expressions with classes or non-ASCII
    /// characters match any non-ASCII character, since that depends on the locale.
    pub(in crate::capture) fn matches(&self, mut text: &[u8]) -> bool {
        let mut pattern = self.0.as_slice();
        let mut after_star = None;
        while !(pattern.is_empty() && text.is_empty()) {
            if let Some(rest) = pattern.strip_prefix(b"*") {
                pattern = rest;
                after_star = Some((pattern, text));
            } else if let Some(rests) = match_character(pattern, text) {
                (pattern, text) = rests;
            } else if let Some((star_pattern, [_, star_text @ ..])) = after_star {
                (pattern, text) = (star_pattern, star_text);
                after_star = Some((pattern, text));
            } else {
                return false;
            }
        }
        true
    }

    pub(super) fn push_unquoted(&mut self, byte: u8) {
        self.0.push(byte);
    }

    pub(super) fn push_quoted(&mut self, text: &[u8]) {
        for byte in text {
            if SPECIAL.contains(byte) {
                self.0.push(b'\\');
            }
            self.0.push(*byte);
        }
    }

    pub(super) fn append(&mut self, other: &Self) {
        if self.0.len() + other.0.len() <= WORD_BYTES_MAX {
            self.0.extend_from_slice(&other.0);
        } else {
            self.0.push(UNKNOWN);
        }
    }

    /// The value of an unquoted expansion, whose globs and white space take effect.
    pub(super) fn unquoted(&self) -> Self {
        let mut pattern = Self::default();
        for (byte, _) in self.characters() {
            if b"\\{},".contains(&byte) {
                pattern.0.push(b'\\');
            }
            pattern.0.push(byte);
        }
        pattern
    }

    /// Edits the text. A glob remains one, since it stands for the values of a loop variable.
    pub(super) fn edit(&self, edit: impl FnOnce(&[u8]) -> Vec<u8>) -> Self {
        if self.0.contains(&UNKNOWN) {
            return Self::unknown();
        }
        let edited = Self::quoted(&edit(&self.literal()));
        if self.is_glob() {
            edited.unquoted()
        } else {
            edited
        }
    }

    /// Splits `NAME=VALUE` or `NAME+=VALUE`. The name keeps the `+`.
    pub(super) fn as_assignment(&self) -> Option<(String, Self)> {
        let equals = self.0.iter().position(|byte| *byte == b'=')?;
        let target = &self.0[..equals];
        let name = target.strip_suffix(b"+").unwrap_or(target);
        let is_name = !name.is_empty() && name.iter().copied().all(super::is_name_byte);
        let value = || Self(self.0[equals + 1..].to_vec());
        is_name.then(|| (String::from_utf8_lossy(target).into_owned(), value()))
    }

    /// Expands braces, and splits the results at unquoted white space.
    pub(super) fn into_fields(self) -> Vec<Self> {
        let mut words = vec![self];
        for _ in 0..BRACE_EXPRESSIONS_MAX {
            if !words.iter().any(|word| word.0.contains(&b'{')) {
                break;
            }
            let expanded = words.iter().flat_map(Self::expand_first_braces);
            words = expanded.take(EXPANSIONS_MAX).collect();
        }
        words.into_iter().flat_map(Self::split).collect()
    }

    fn split(self) -> Vec<Self> {
        if !self.0.iter().any(u8::is_ascii_whitespace) {
            return vec![self];
        }
        let mut fields = Vec::new();
        let mut field = Self::default();
        for (byte, is_quoted) in self.characters() {
            match byte {
                _ if is_quoted => field.push_quoted(&[byte]),
                b' ' | b'\t' | b'\n' => fields.push(mem::take(&mut field)),
                _ => field.push_unquoted(byte),
            }
        }
        fields.push(field);
        fields.retain(|field| !field.0.is_empty());
        fields
    }

    /// Expands the brace expression that closes first. Nested ones may yield a word twice.
    fn expand_first_braces(&self) -> Vec<Self> {
        let mut open_braces: Vec<Vec<usize>> = Vec::new();
        let mut bytes = self.0.iter().enumerate();
        while let Some((index, byte)) = bytes.next() {
            match (byte, open_braces.last_mut()) {
                (b'\\', _) => drop(bytes.next()),
                (b'{', _) => open_braces.push(vec![index]),
                (b',', Some(separators)) => separators.push(index),
                (b'}', Some(separators)) => {
                    separators.push(index);
                    let (before, after) = (&self.0[..separators[0]], &self.0[index + 1..]);
                    let parts = separators.windows(2);
                    let parts = parts.map(|pair| self.0[pair[0] + 1..pair[1]].to_vec());
                    let mut parts: Vec<_> = parts.collect();
                    if let [only] = parts.as_slice() {
                        parts = sequence(only).unwrap_or_default();
                    }
                    if !parts.is_empty() {
                        let join = |part: &Vec<u8>| Self([before, part, after].concat());
                        return parts.iter().map(join).collect();
                    }
                    open_braces.pop();
                }
                _ => {}
            }
        }
        vec![self.clone()]
    }

    /// Each byte of the text, and whether it is a quoted special character.
    fn characters(&self) -> impl Iterator<Item = (u8, bool)> + '_ {
        let mut bytes = self.0.iter().copied();
        std::iter::from_fn(move || match bytes.next()? {
            b'\\' => Some((bytes.next()?, true)),
            byte => Some((byte, false)),
        })
    }
}

/// Expands the inside of `{1..9}`, `{01..10..2}` or `{a..e}`.
fn sequence(text: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut parts = str::from_utf8(text).ok()?.split("..");
    let (first, last) = (parts.next()?, parts.next()?);
    let step = parts.next().map_or(Ok(1), str::parse::<isize>).ok()?;
    let step = step.unsigned_abs().max(1);
    if let ([first @ b'A'..=b'z'], [last @ b'A'..=b'z']) = (first.as_bytes(), last.as_bytes()) {
        let letters = (*first.min(last)..=*first.max(last)).step_by(step);
        return Some(letters.map(|it| ShellPattern::quoted(&[it]).0).collect());
    }
    let is_padded = [first, last]
        .iter()
        .any(|it| it.len() > 1 && it.starts_with('0'));
    let width = if is_padded {
        first.len().max(last.len()).min(usize::from(u8::MAX))
    } else {
        0
    };
    let (first, last): (i32, i32) = (first.parse().ok()?, last.parse().ok()?);
    let direction = if first <= last { 1 } else { -1 };
    let offsets = (0..=first.abs_diff(last)).step_by(step);
    let numbers = offsets.map(|offset| i64::from(first) + direction * i64::from(offset));
    let words = numbers.map(|number| format!("{number:0width$}").into_bytes());
    Some(words.take(EXPANSIONS_MAX).collect())
}

/// Matches one character, and returns the rest of the pattern and of the text.
fn match_character<'p, 't>(pattern: &'p [u8], text: &'t [u8]) -> Option<(&'p [u8], &'t [u8])> {
    let (byte, after_byte) = text.split_first()?;
    let continuation = after_byte.iter().take_while(|it| **it & 0xc0 == 0x80);
    let after_character = &after_byte[continuation.count()..];
    if let Some((set, rest)) = pattern.strip_prefix(b"[").and_then(split_bracket) {
        return bracket_contains(set, *byte).then_some((rest, after_character));
    }
    match pattern {
        [b'?', rest @ ..] => Some((rest, after_character)),
        [b'\\', expected, rest @ ..] | [expected, rest @ ..] => {
            (expected == byte).then_some((rest, after_byte))
        }
        [] => None,
    }
}

/// Splits the text after `[` into the bracket expression and what follows its `]`.
fn split_bracket(pattern: &[u8]) -> Option<(&[u8], &[u8])> {
    let is_end = |index: &usize| pattern[*index] == b']' && !b":\\".contains(&pattern[index - 1]);
    let end = (1..pattern.len()).find(is_end)?;
    Some((&pattern[..end], &pattern[end + 1..]))
}

fn bracket_contains(set: &[u8], byte: u8) -> bool {
    if !byte.is_ascii() && (!set.is_ascii() || set.windows(2).any(|pair| pair == b"[:")) {
        return true;
    }
    let (is_negated, mut set) = match set {
        [b'!' | b'^', rest @ ..] => (true, rest),
        _ => (false, set),
    };
    let mut is_member = false;
    loop {
        let (matches, rest) = match set {
            [] => return is_member != is_negated,
            [b'[', b':', rest @ ..]
                if let Some(end) = rest.windows(2).position(|it| it == b":]") =>
            {
                (class_contains(&rest[..end], byte), &rest[end + 2..])
            }
            [b'\\', member, rest @ ..] => (*member == byte, rest),
            [first, b'-', last, rest @ ..] => ((*first..=*last).contains(&byte), rest),
            [member, rest @ ..] => (*member == byte, rest),
        };
        is_member |= matches;
        set = rest;
    }
}

/// Whether a class such as `digit` has an ASCII character.
fn class_contains(name: &[u8], byte: u8) -> bool {
    match name {
        b"alnum" => byte.is_ascii_alphanumeric(),
        b"alpha" => byte.is_ascii_alphabetic(),
        b"ascii" => true,
        b"blank" => matches!(byte, b' ' | b'\t'),
        b"cntrl" => byte.is_ascii_control(),
        b"digit" => byte.is_ascii_digit(),
        b"graph" => byte.is_ascii_graphic(),
        b"lower" => byte.is_ascii_lowercase(),
        b"print" => !byte.is_ascii_control(),
        b"punct" => byte.is_ascii_punctuation(),
        b"space" => byte.is_ascii_whitespace() || byte == 0x0b,
        b"upper" => byte.is_ascii_uppercase(),
        b"word" => byte.is_ascii_alphanumeric() || byte == b'_',
        b"xdigit" => byte.is_ascii_hexdigit(),
        _ => false,
    }
}
