//! Expands a command line in the style of GNU parallel into shell commands.
//!
//! [`ParallelArgs`] holds the options, and [`expand()`] turns them and the remaining words into one
//! bash line per command. [`CommandStream`] does so for input that is still arriving. Nothing here runs a command.
//!
//! Invariants:
//! - A line has the same text as under GNU parallel, or expansion fails. The behavior follows GNU
//!   parallel's documentation, and the tests compare it with the program's output.
//! - The exception is a file from Windows or a spreadsheet, which is read like its plain equivalent.
//! - Items are bytes, because file names need not be UTF-8.

mod args;
mod blocks;
mod command_list;
mod csv_rows;
mod defaults;
mod error;
mod expand;
mod halt;
mod header;
mod items;
mod limits;
mod modifier;
mod perl;
mod prelude;
mod quoting;
mod resume;
mod stream;
mod template;
mod unsupported;
mod values;
mod words;

pub use args::ParallelArgs;
pub use command_list::ExpandedCommand;
pub use defaults::{DefaultOptionError, reject_default_options};
pub use error::ExpandError;
pub use expand::{ExpandContext, ItemReplacer, expand};
pub use halt::{HaltPolicy, InvalidHaltPolicy};
pub use items::{input_files, is_separator};
pub use limits::{
    COMMAND_BYTES_MAX, COMMANDS_MAX, EXPANDED_BYTES_MAX, INPUT_BYTES_MAX, PACKED_BYTES_DEFAULT,
};
pub use quoting::quote;
pub use stream::{CommandStream, option_that_needs_all_input, streamed_input};
pub use unsupported::{UnsupportedOption, unsupported_option};
pub use words::{ArgumentList, expand_arguments};
