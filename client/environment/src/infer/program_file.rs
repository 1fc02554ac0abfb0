//! Tells programs apart by their first bytes, and reads the `#!` line of scripts.

use std::io::{self, Read as _};
use std::path::Path;

use swarm_workspace::capture::open_quietly;

use super::paths::{file_name, is_listed};

/// How much of a `#!` line Linux reads.
const FIRST_LINE_BYTES_MAX: u64 = 256;
/// How much of a shell script is searched for programs. Longer ones end in an embedded archive.
const SCRIPT_BYTES_MAX: u64 = 1 << 20;
const SHELLS: &str = "ash bash dash ksh mksh sh zsh";
/// Thin and universal binaries.
const MACH_O_MAGICS: [&[u8]; 3] = [
    b"\xcf\xfa\xed\xfe",
    b"\xce\xfa\xed\xfe",
    b"\xca\xfe\xba\xbe",
];

#[derive(Debug, PartialEq, Eq)]
pub(super) enum ProgramFormat {
    Elf,
    MachO,
    /// A script with the programs that its `#!` line starts: a path, and after `env` also a name.
    Script(Vec<String>),
    /// A shell runs text without a `#!` line itself.
    Text,
    Data,
}

impl ProgramFormat {
    pub(super) fn read(file: &Path) -> io::Result<Self> {
        read_start(file, FIRST_LINE_BYTES_MAX).map(|start| Self::parse(&start))
    }

    pub(super) fn is_shell_script(&self) -> bool {
        let is_shell = |program: &String| is_listed(file_name(Path::new(program)), SHELLS);
        match self {
            Self::Script(interpreters) => interpreters.iter().any(is_shell),
            _ => *self == Self::Text,
        }
    }

    fn parse(start: &[u8]) -> Self {
        if let Some(rest) = start.strip_prefix(b"#!") {
            let line = rest.split(|byte| *byte == b'\n').next().unwrap_or_default();
            Self::Script(interpreters(&String::from_utf8_lossy(line)))
        } else if start.starts_with(b"\x7fELF") {
            Self::Elf
        } else if MACH_O_MAGICS.iter().any(|it| start.starts_with(it)) {
            Self::MachO
        } else if start.contains(&0) {
            Self::Data
        } else {
            Self::Text
        }
    }
}

pub(super) fn read_script(file: &Path) -> io::Result<Vec<u8>> {
    let mut text = read_start(file, SCRIPT_BYTES_MAX)?;
    text.truncate(text.iter().take_while(|byte| **byte != 0).count());
    Ok(text)
}

fn read_start(file: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    open_quietly(file)?
        .take(bytes_max)
        .read_to_end(&mut start)?;
    Ok(start)
}

fn interpreters(line: &str) -> Vec<String> {
    let mut words = line.split_ascii_whitespace();
    let first = words.next();
    let is_env = first.is_some_and(|it| file_name(Path::new(it)) == "env");
    let second = is_env.then(|| program_after_env(words)).flatten();
    first.into_iter().chain(second).map(String::from).collect()
}

fn program_after_env<'a>(mut words: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    loop {
        let word = words.next()?;
        let mut split_options = ["-S", "--split-string="].into_iter();
        let word = split_options
            .find_map(|it| word.strip_prefix(it))
            .unwrap_or(word);
        let word = word.trim_matches(['"', '\'']);
        if is_listed(word, "-C -P -u --chdir --unset") {
            words.next();
        } else if !word.is_empty() && !word.starts_with('-') && !word.contains('=') {
            return Some(word);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interpreter_is_found_behind_env_and_its_options() {
        let cases = [
            (" /bin/bash -e", "/bin/bash"),
            ("/usr/bin/env python3", "/usr/bin/env python3"),
            ("/usr/bin/env -S -u HOME A=b awk -f", "/usr/bin/env awk"),
            ("/usr/bin/env -Sperl -w", "/usr/bin/env perl"),
            ("/usr/bin/env -S", "/usr/bin/env"),
            ("", ""),
        ];
        for (line, expected) in cases {
            assert_eq!(interpreters(line).join(" "), expected);
        }
    }
}
