//! Reads a bash command line without running it, to find the words that may be paths, the programs
//! that it starts and the variables that it expands.
//!
//! Invariants:
//! - Any bytes are accepted, and the file system is never accessed.
//! - A program is required only if bash would look it up in the unchanged `PATH`, because a wrong
//!   name would prevent the line from running on any node.
//! - What cannot be known in advance, such as the output of a command, is [`UNKNOWN`] in a word.
//!
//! See also: `named` decides which words are paths.

mod commands;
mod descriptors;
mod grammar;
mod pattern;
mod script;
#[cfg(test)]
mod tests;
mod words;

use std::collections::{BTreeMap, BTreeSet};

pub(super) use self::commands::PATH_DIRECTORIES;
pub(super) use self::descriptors::SUBSTITUTED_DESCRIPTOR_MIN;
pub(super) use self::pattern::{ShellPattern, UNKNOWN};
pub(super) use self::script::candidate_paths;
pub use self::script::{ScriptReferences, script_references};

/// Recursion limit for subshells, substitutions, functions and wrapper commands.
const DEPTH_MAX: usize = 32;
/// Maximum number of words that one word expands to through braces and loop variables.
const EXPANSIONS_MAX: usize = 10_000;
/// Maximum number of calls of exported functions that are followed in one line.
const FUNCTION_CALLS_MAX: usize = 256;
/// Maximum length of an expanded word, which a line could otherwise double again and again.
const WORD_BYTES_MAX: usize = 1 << 20;

/// What a line inherits from the submitter.
#[derive(Default)]
pub(super) struct ShellEnvironment<'a> {
    /// Includes exported functions, under their [`function_variable`].
    pub variables: BTreeMap<&'a str, &'a str>,
    pub home: Option<&'a [u8]>,
    /// The value of `$PWD` at the start.
    pub working_directory: &'a [u8],
}

/// What a line refers to.
#[derive(Debug, Default)]
pub(super) struct LineAnalysis {
    pub words: Vec<ShellWord>,
    /// Whether the line edits, splits or globs the value of an expansion.
    pub derives_words: bool,
    /// The names that the line may look up in `PATH`.
    pub programs: BTreeSet<String>,
    /// The programs without which the line cannot work. A shell carries on after a missing program,
    /// and `missing | wc -l` even succeeds.
    pub required_programs: BTreeSet<String>,
    /// The variables that the line expands, but that neither it nor the environment sets.
    pub unset_variables: BTreeSet<String>,
    /// The variables that the line expects from the node, such as `SWARM_SEED`.
    pub task_variables: BTreeSet<String>,
    /// The descriptors beyond standard error that the line uses, but does not open.
    pub inherited_descriptors: BTreeSet<u32>,
}

impl LineAnalysis {
    /// A program of the line whose purpose is to overwrite the blocks of a file on the user's disk.
    pub(super) fn secure_eraser(&self) -> Option<&'static str> {
        const SECURE_ERASERS: [&str; 2] = ["shred", "srm"];

        SECURE_ERASERS
            .into_iter()
            .find(|it| self.programs.contains(*it) || self.required_programs.contains(*it))
    }
}

/// A word after all expansions except for globs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ShellWord {
    pub pattern: ShellPattern,
    pub role: WordRole,
    /// Where earlier `cd` commands lead from the working directory. Empty if there are none.
    pub directory: Vec<u8>,
}

/// How a line uses a word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum WordRole {
    /// A program that is given by its path, or a script that is sourced.
    Program,
    /// The script in `bash SCRIPT`. Also recorded as an argument.
    ShellScript,
    /// The script in `python3 SCRIPT`. Also recorded as an argument.
    InterpretedScript,
    Argument,
    /// The operand of `cd`, or the value of `make -C`. Also recorded as an argument.
    WorkingDirectory,
    /// The value of a variable. Like that of an option, it overrides no rule.
    Assigned,
    /// The directory of files that do not exist yet. It is writable, but its files are not named.
    OutputDirectory,
    /// The source of `<`.
    Input,
    /// The target of `>`.
    Overwritten,
    /// The target of `>>` or `tee -a`.
    Appended,
    /// Text that may mention paths, such as a here-document.
    Text,
}

/// The state of the shell while a line is read.
struct LineScanner<'a> {
    environment: &'a ShellEnvironment<'a>,
    analysis: LineAnalysis,
    /// The values that each variable of the line may have: several for a loop variable.
    assigned: BTreeMap<String, Vec<ShellPattern>>,
    /// `$0`, `$1` and so on. Empty if they are unknown.
    parameters: Vec<ShellPattern>,
    /// See [`ShellWord::directory`].
    directory: Vec<u8>,
    /// Where `cd -` leads.
    previous_directory: Vec<u8>,
    /// Functions of the line, and programs that it treats as optional.
    not_required: BTreeSet<String>,
    /// Whether the line may have changed command lookup, for example by setting `PATH`.
    lookup_is_modified: bool,
    /// Whether the shell being scanned is bash, where `time` is a reserved word.
    is_bash: bool,
    function_calls: usize,
    /// See [`analyze_without_deriving_from`].
    opaque_texts: &'a [&'a [u8]],
}

/// Analyzes a line, in which [`UNKNOWN`] may stand for text that is not known yet.
pub(super) fn analyze(line: &[u8], environment: &ShellEnvironment<'_>) -> LineAnalysis {
    analyze_without_deriving_from(line, environment, &[])
}

/// Like [`analyze`], but editing, splitting or globbing a value that contains one of the
/// `opaque_texts` gives [`UNKNOWN`].
pub(super) fn analyze_without_deriving_from(
    mut line: &[u8],
    environment: &ShellEnvironment<'_>,
    opaque_texts: &[&[u8]],
) -> LineAnalysis {
    let mut scanner = LineScanner {
        environment,
        analysis: LineAnalysis::default(),
        assigned: BTreeMap::new(),
        parameters: Vec::new(),
        directory: Vec::new(),
        previous_directory: vec![UNKNOWN],
        not_required: BTreeSet::new(),
        lookup_is_modified: false,
        is_bash: true,
        function_calls: 0,
        opaque_texts,
    };
    let whole_line = line;
    while !line.is_empty() {
        scanner.scan_commands(&mut line, 0);
    }
    scanner.forget_opened_descriptors(whole_line);
    let mut analysis = scanner.analysis;
    analysis
        .required_programs
        .retain(|name| !scanner.not_required.contains(name));
    analysis
}

/// The environment variable in which bash exports a function.
pub(super) fn function_variable(name: &str) -> String {
    format!("BASH_FUNC_{name}%%")
}

impl LineScanner<'_> {
    fn record(&mut self, pattern: ShellPattern, role: WordRole) {
        if role != WordRole::Text {
            self.note_descriptor_path(&pattern.literal());
        }
        self.analysis.words.push(ShellWord {
            pattern,
            role,
            directory: self.directory.clone(),
        });
    }
}

fn is_listed(word: &str, list: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}

const fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// Consumes `prefix` if present, and returns whether it was.
fn eat(rest: &mut &[u8], prefix: &str) -> bool {
    rest.strip_prefix(prefix.as_bytes())
        .map(|after| *rest = after)
        .is_some()
}

/// Consumes and returns the leading bytes that satisfy `predicate`.
fn take_while<'a>(rest: &mut &'a [u8], predicate: impl Fn(u8) -> bool) -> &'a [u8] {
    let len = rest.iter().take_while(|byte| predicate(**byte)).count();
    let (taken, after) = rest.split_at(len);
    *rest = after;
    taken
}

/// Consumes text up to and including `end`, and returns the part before `end`.
fn take_until<'a>(rest: &mut &'a [u8], end: u8) -> &'a [u8] {
    let taken = take_while(rest, |byte| byte != end);
    rest.split_off_first();
    taken
}

/// Consumes the leading opening bracket and everything up to its matching closing bracket, and
/// returns what is between them.
fn take_brackets<'a>(rest: &mut &'a [u8], open: u8, close: u8) -> &'a [u8] {
    let mut unclosed = 0;
    let end = rest.iter().position(|byte| {
        unclosed += i64::from(*byte == open) - i64::from(*byte == close);
        unclosed == 0
    });
    let end = end.unwrap_or(rest.len());
    let inside = rest.get(1..end).unwrap_or_default();
    *rest = rest.get(end + 1..).unwrap_or_default();
    inside
}
