//! Finds the file descriptors that a line expects to inherit, which tasks do not.
//!
//! Invariant: a descriptor counts as opened if any text looks like opening it, even in quotes,
//! because a wrong guess would otherwise refuse a valid line.

use super::{LineScanner, function_variable, is_name_byte};

/// The first descriptor after standard input, output and error.
const EXTRA_DESCRIPTOR_MIN: u32 = 3;
/// Shells number the descriptors of `<(...)` from here on, and leave lower ones to scripts.
pub(in crate::capture) const SUBSTITUTED_DESCRIPTOR_MIN: u32 = 10;
const DESCRIPTOR_DIRECTORIES: [&[u8]; 2] = [b"/dev/fd/", b"/proc/self/fd/"];

impl LineScanner<'_> {
    /// Notes the target of `>&` or `<&`, such as `3` or `3-`.
    pub(super) fn note_descriptor(&mut self, target: &[u8]) {
        let number = parse_descriptor(target.strip_suffix(b"-").unwrap_or(target));
        self.analysis.inherited_descriptors.extend(number);
    }

    /// Notes a word such as `/dev/fd/3`. The pipes of `<(...)` have an error of their own.
    pub(super) fn note_descriptor_path(&mut self, word: &[u8]) {
        let mut directories = DESCRIPTOR_DIRECTORIES.into_iter();
        let number = directories.find_map(|it| parse_descriptor(word.strip_prefix(it)?));
        let number = number.filter(|it| *it < SUBSTITUTED_DESCRIPTOR_MIN);
        self.analysis.inherited_descriptors.extend(number);
    }

    /// Drops the descriptors that the line, or a function that it calls, opens.
    pub(super) fn forget_opened_descriptors(&mut self, line: &[u8]) {
        let (variables, programs) = (&self.environment.variables, &self.analysis.programs);
        self.analysis.inherited_descriptors.retain(|number| {
            let mut functions = programs
                .iter()
                .filter_map(|it| variables.get(function_variable(it).as_str()));
            !opens(line, *number) && !functions.any(|body| opens(body.as_bytes(), *number))
        });
    }
}

fn parse_descriptor(text: &[u8]) -> Option<u32> {
    let number = str::from_utf8(text).ok()?.parse().ok()?;
    (number >= EXTRA_DESCRIPTOR_MIN).then_some(number)
}

/// Whether the text has a redirection such as `3>file`, other than the closing `3>&-`.
fn opens(text: &[u8], descriptor: u32) -> bool {
    let number = descriptor.to_string();
    let mut starts = (0..text.len()).filter(|it| *it == 0 || !is_name_byte(text[it - 1]));
    starts.any(
        |start| match text[start..].strip_prefix(number.as_bytes()) {
            Some([b'<' | b'>', target @ ..]) => !target.starts_with(b"&-"),
            _ => false,
        },
    )
}
