//! The bounds on the input and the result of an expansion.

/// Maximum number of commands, of items in one input source, and of combinations of items.
pub const COMMANDS_MAX: usize = 1 << 24;
/// Maximum size of one input source, which is held in memory. Does not apply to `--pipe`.
pub const INPUT_BYTES_MAX: usize = 256 << 20;
/// Maximum memory that all expanded commands occupy, with their items and tags.
pub const EXPANDED_BYTES_MAX: usize = 2 << 30;
/// Maximum length of a command. It is one argument of bash, which Linux limits to 128 KiB; the
/// margin leaves room for slot numbers.
pub const COMMAND_BYTES_MAX: usize = 130_000;
/// The length up to which a command is filled with items unless `-s` is given. GNU parallel's
/// value is close to this one, but varies with the size of the environment.
pub const PACKED_BYTES_DEFAULT: usize = 64_000;
