//! Why a command line cannot be expanded, and what the user can do about it.

use std::io;
use std::path::PathBuf;

use crate::limits::{COMMANDS_MAX, EXPANDED_BYTES_MAX, INPUT_BYTES_MAX};

/// Why [`expand`](crate::expand()) failed.
#[derive(Debug, thiserror::Error)]
pub enum ExpandError {
    #[error("no command was given")]
    NoCommand,
    #[error("no items were given, and standard input is a terminal")]
    NoItems,
    #[error("`--pipe` needs input, but standard input is a terminal")]
    NoPipedInput,
    #[error(
        "`--once` and `--on-all` run a command without items, so they cannot be used with `{0}`"
    )]
    ItemsWithOnce(String),
    #[error("`{0}` cannot be used with `{1}`")]
    Conflict(&'static str, &'static str),
    #[error("`{option}` needs {requirement}")]
    Requires {
        option: &'static str,
        requirement: &'static str,
    },
    #[error("GNU parallel's `{option}` is not supported")]
    UnsupportedValue {
        option: &'static str,
        remedy: &'static str,
    },
    #[error("`{}` is not a job log", .0.display())]
    InvalidJobLog(PathBuf),
    /// The error of an [`ItemReplacer`](crate::ItemReplacer).
    #[error(transparent)]
    Replacement(Box<dyn std::error::Error + Send + Sync>),
    #[error("cannot run `perl`, which evaluates `{{= =}}`")]
    RunPerl(#[source] io::Error),
    #[error("the Perl expression `{expression}` has failed: {message}")]
    PerlExpression { expression: String, message: String },
    #[error("the replacement string `{0}` is not supported")]
    UnsupportedReplacement(String),
    #[error("the replacement string `{0}` is not supported")]
    UnsupportedArithmetic(String),
    #[error("`{{{word}}}` names no column; the columns are {columns}")]
    UnknownColumn {
        word: String,
        columns: String,
        remedy: &'static str,
    },
    #[error("{input} has a value in quotes: `{value}`")]
    QuotedValue { input: String, value: String },
    #[error("the command uses a column that no row has, but every row contains {0:?}")]
    OtherSeparator(char),
    #[error("cannot read the items in {input}: {reason}")]
    NotText { input: String, reason: &'static str },
    #[error("`{{%}}` is not supported in `--tagstring`")]
    SlotInTag,
    #[error("`--colsep {pattern}` is not a supported regular expression")]
    InvalidColumnSeparator {
        pattern: String,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("`--colsep {0}` matches the empty string or has a capture group")]
    AmbiguousColumnSeparator(String),
    #[error("an item or the command contains a NUL byte")]
    Nul,
    #[error("cannot read {input}")]
    Read { input: String, source: io::Error },
    #[error("cannot store the blocks of the input in `{}`", directory.display())]
    Spool {
        directory: PathBuf,
        source: io::Error,
    },
    #[error("{0} exceeds the limit of {limit} MiB of items", limit = INPUT_BYTES_MAX >> 20)]
    InputTooLarge(String),
    #[error("the input exceeds the limit of {COMMANDS_MAX} items or commands")]
    TooManyCommands,
    #[error("the commands exceed the limit of {} GiB in total", EXPANDED_BYTES_MAX >> 30)]
    CommandsTooLarge,
    #[error("command {sequence} is {len} bytes long, which exceeds the limit of {limit}")]
    CommandTooLong {
        sequence: u64,
        len: usize,
        limit: usize,
    },
}

impl ExpandError {
    /// What the user can do about the error.
    pub fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::InvalidJobLog(_) => "name the log of the run that you want to continue",
            Self::NoCommand => "put the command after the options",
            Self::NoItems => {
                "list items after `:::`, pipe them in, or add `--once` to run the command once"
            }
            Self::NoPipedInput => "pipe the input in, or redirect it with `< FILE`",
            Self::ItemsWithOnce(_) => {
                "remove that option; if the command needs a literal `{}`, add `-I @@`"
            }
            Self::Conflict(..) => "remove one of them",
            Self::RunPerl(_) | Self::UnsupportedReplacement(_) => {
                "use `{.}`, `{/}`, `{//}` or `{/.}`, or let bash edit the item, as in \
                 'x={}; echo \"${x%.tar.gz}\"'"
            }
            Self::UnsupportedArithmetic(_) => {
                "use `{%}` or `{#}`, and let bash calculate, as in 'echo $(({%} - 1))'"
            }
            Self::UnknownColumn { remedy, .. } | Self::UnsupportedValue { remedy, .. } => remedy,
            Self::QuotedValue { .. } => {
                "add `--csv`, or `-d '\\n'` if the quotes belong to the values"
            }
            Self::OtherSeparator(separator) => {
                let escape = if *separator == '|' { "\\" } else { "" };
                let separator = separator.escape_default();
                return Some(format!("use `--colsep '{escape}{separator}'`"));
            }
            Self::NotText { .. } => {
                "choose UTF-8 when you save the file, or add `-d '\\n'` to keep its bytes"
            }
            Self::SlotInTag => "use `{#}`, or print `{%}` in the command",
            Self::InvalidColumnSeparator { .. } | Self::AmbiguousColumnSeparator(_) => {
                "escape special characters, as in `--colsep '\\|'`, and write groups as `(?:...)`"
            }
            Self::Nul => "add `-0` if NUL separates the items",
            Self::Spool { .. } => "check that the directory is writable and has enough space",
            Self::InputTooLarge(_) | Self::TooManyCommands | Self::CommandsTooLarge => {
                "split the input over several runs, or pass it in larger blocks with `--pipe`"
            }
            Self::CommandTooLong { .. } => {
                "move the command into a script, or pass long items with `--pipe`"
            }
            Self::Requires { .. }
            | Self::Read { .. }
            | Self::Replacement(_)
            | Self::PerlExpression { .. } => return None,
        };
        Some(hint.to_owned())
    }
}
