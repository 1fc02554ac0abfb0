//! Expands input while it arrives.
//!
//! Invariant: however the input is divided, the commands are those that [`expand`](crate::expand()) gives
//! for all of it.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use crate::args::first_given;
use crate::blocks::BlockSplitter;
use crate::command_list::CommandList;
use crate::expand::{
    check_options, check_table, checked_words, pack_rows, push_batches, rows_per_command,
};
use crate::items::{InputOrigin, InputSource, ItemTable, SourceReader, split_sources};
use crate::quoting::find;
use crate::{ExpandError, ExpandedCommand, ItemReplacer, ParallelArgs};

/// The path that stands for standard input.
const STDIN_PATH: &str = "-";

/// Turns the pieces of one input into commands.
pub struct CommandStream {
    args: ParallelArgs,
    command: Vec<Vec<u8>>,
    splitter: InputSplitter,
    /// For items, created with the first row, when the header is known.
    list: Option<CommandList>,
}

enum InputSplitter {
    Blocks(BlockSplitter),
    Items {
        reader: SourceReader,
        /// The rows that are in no command yet.
        table: Box<ItemTable>,
        /// The start of a line that has not ended.
        unread: Vec<u8>,
    },
}

/// The file, or `-` for standard input, from which a [`CommandStream`] can take all items or blocks.
/// `None` if there are other sources.
pub fn streamed_input(args: &ParallelArgs, words: &[OsString]) -> Option<PathBuf> {
    let words = checked_words(words).ok()?;
    let (_, sources) = split_sources(args, &words).ok()?;
    match &sources[..] {
        _ if args.pipe_part || args.retry_failed => None,
        [] => Some(STDIN_PATH.into()),
        [source] if !args.splits_input() => match source.origin {
            InputOrigin::File(path) => Some(path.to_owned()),
            InputOrigin::Words(_) => None,
        },
        _ => None,
    }
}

/// The name of a given option or replacement string with which no command can start before the input ends.
pub fn option_that_needs_all_input(
    args: &ParallelArgs,
    words: &[OsString],
) -> Option<&'static str> {
    let options = [&args.tagstring, &args.results, &args.workdir];
    let texts = words.iter().chain(options.into_iter().flatten());
    let mentions = |name: &[u8]| texts.clone().any(|it| find(it.as_bytes(), name).is_some());
    first_given([
        ("-X", args.spreads_with_context),
        ("-m", args.spreads_items),
        ("--shuf", args.shuf),
        ("--eta", args.eta),
        ("--halt", args.halt().is_some_and(|it| it.is_relative())),
        ("{##}", args.plus && mentions(b"{##}")),
        ("{0#}", args.plus && mentions(b"{0#}")),
        ("total_jobs()", mentions(b"total_jobs")),
    ])
}

impl CommandStream {
    /// Creates the stream for the [`streamed_input`]. Blocks are written to `spool_directory`, which the
    /// caller removes.
    ///
    /// # Errors
    ///
    /// If the options are invalid.
    pub fn new(
        args: &ParallelArgs,
        words: &[OsString],
        spool_directory: &Path,
    ) -> Result<Self, ExpandError> {
        let words = checked_words(words)?;
        let (command, sources) = split_sources(args, &words)?;
        check_options(args, command, false)?;
        let stdin = InputSource::file(Path::new(STDIN_PATH));
        let splitter = match args.splits_input() {
            true => InputSplitter::Blocks(BlockSplitter::new(args, spool_directory)?),
            false => InputSplitter::Items {
                reader: SourceReader::new(args, sources.first().unwrap_or(&stdin))?,
                table: Box::new(ItemTable::new(args)?),
                unread: Vec::new(),
            },
        };
        let list = args
            .splits_input()
            .then(|| CommandList::for_blocks(args, command));
        Ok(Self {
            args: args.clone(),
            command: command.iter().map(|it| it.to_vec()).collect(),
            splitter,
            list: list.transpose()?,
        })
    }

    /// Takes the next piece of the input, and returns the commands that no later piece can change.
    ///
    /// # Errors
    ///
    /// As for [`expand`](crate::expand()).
    pub fn push(
        &mut self,
        bytes: &[u8],
        is_last: bool,
        replace_item: &mut ItemReplacer<'_>,
    ) -> Result<Vec<ExpandedCommand>, ExpandError> {
        let args = &self.args;
        match (&mut self.splitter, &mut self.list) {
            (InputSplitter::Blocks(splitter), Some(list)) => {
                for block in splitter.push(bytes, is_last)? {
                    list.push_block(args, block, 0)?;
                }
            }
            (InputSplitter::Blocks(_), None) => {}
            (
                InputSplitter::Items {
                    reader,
                    table,
                    unread,
                },
                list,
            ) => {
                unread.extend(bytes);
                let len = match is_last {
                    true => unread.len(),
                    false => reader.complete_len(args, unread)?,
                };
                let content = unread.drain(..len).collect();
                let lines = reader.read_lines(args, table, content, is_last)?;
                let lines = table.replace_items(lines, replace_item)?;
                table.advance(0, lines);
                if list.is_none() && (table.len() > 0 || is_last) {
                    let command = Vec::from_iter(self.command.iter().map(Vec::as_slice));
                    *list = Some(CommandList::new(args, &command, &table.header, true)?);
                }
                if let Some(list) = list {
                    push_complete_batches(args, table, list, is_last)?;
                }
            }
        }
        Ok(self
            .list
            .as_mut()
            .map(CommandList::take)
            .unwrap_or_default())
    }
}

/// Moves the rows of `table` into commands, except those that further rows may join.
fn push_complete_batches(
    args: &ParallelArgs,
    table: &mut ItemTable,
    list: &mut CommandList,
    is_last: bool,
) -> Result<(), ExpandError> {
    check_table(args, table, list)?;
    table.other_separator = None;
    let mut batches = pack_rows(args, table, list);
    batches.pop_if(|rows| !is_last && rows.len() < rows_per_command(args));
    let used_count = batches.last().map_or(0, |rows| rows.end);
    push_batches(args, table, batches, list)?;
    table.advance(used_count, Vec::new());
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::{ExpandContext, expand};

    #[derive(Parser)]
    struct TestCommandLine {
        #[command(flatten)]
        args: ParallelArgs,
        #[arg(trailing_var_arg = true)]
        words: Vec<OsString>,
    }

    #[test]
    fn commands_do_not_depend_on_how_the_input_arrives() {
        const TABLE: &str = "\u{feff}a,b\r\n1,2 \r\n,\r\n3,4\r\n5,6\r\n7,8";
        const RECORDS: &str = ">a\nxx>\n>bbbbbbbbbbbbbbbb\nyy\n>c\nzz\n>d\n";
        let mut rng = fastrand::Rng::with_seed(1);
        for (line, input) in [
            ("echo {#} {}", TABLE),
            ("-N2 --skip-first-line echo", TABLE),
            ("-L2 echo", TABLE),
            ("--xargs -s 20 echo {#} {}", TABLE),
            ("--header : -C , echo {b}", TABLE),
            ("-d ,, echo", "a,,,b,,,,,c"),
            (
                "--csv echo {2}",
                "a,\"b\r\n\r\nc\"\r\n\r\n5\",\"\"\"\"\r\nd,e\r\n",
            ),
            ("--pipe -N2 --header : cat", RECORDS),
            ("--pipe --block 7 cat", RECORDS),
            ("--pipe --block 9 -L2 cat", RECORDS),
            (
                "--pipe --block 8 --recstart > --skip-first-line cat",
                RECORDS,
            ),
        ] {
            let parsed = TestCommandLine::parse_from(["run"].into_iter().chain(line.split(' ')));
            let expected = expand_whole(&parsed, input.as_bytes());
            assert!(expected.len() > 1, "{line}");
            for _ in 0..50 {
                assert_eq!(
                    expand_pieces(&parsed, input.as_bytes(), &mut rng),
                    expected,
                    "{line}"
                );
            }
        }
    }

    #[test]
    fn command_is_returned_as_soon_as_its_line_ends() {
        for line in [&["run", "echo"][..], &["run", "--csv", "echo"]] {
            let parsed = TestCommandLine::parse_from(line);
            let mut stream =
                CommandStream::new(&parsed.args, &parsed.words, Path::new("")).unwrap();
            let mut count = |bytes| stream.push(bytes, false, &mut |_| Ok(None)).unwrap().len();
            assert_eq!([&b"a"[..], b"\nb\r\nc", b"\n"].map(&mut count), [0, 2, 1]);
        }
    }

    /// A command, and the content of its block.
    type CommandWithBlock = (ExpandedCommand, Option<String>);

    fn expand_whole(parsed: &TestCommandLine, mut input: &[u8]) -> Vec<CommandWithBlock> {
        let spool = tempfile::tempdir().unwrap();
        let context = ExpandContext {
            stdin: &mut input,
            is_stdin_terminal: false,
            total_slots: 1,
            local_cpus: 1,
            once: false,
            spool_directory: spool.path(),
            replace_item: &mut |_| Ok(None),
        };
        let commands = expand(&parsed.args, &parsed.words, context).unwrap();
        commands.into_iter().map(with_block).collect()
    }

    fn expand_pieces(
        parsed: &TestCommandLine,
        mut input: &[u8],
        rng: &mut fastrand::Rng,
    ) -> Vec<CommandWithBlock> {
        let spool = tempfile::tempdir().unwrap();
        let mut stream = CommandStream::new(&parsed.args, &parsed.words, spool.path()).unwrap();
        let mut commands = Vec::new();
        while !input.is_empty() {
            let piece = input.split_off(..rng.usize(..8).min(input.len())).unwrap();
            commands.extend(stream.push(piece, false, &mut |_| Ok(None)).unwrap());
        }
        commands.extend(stream.push(&[], true, &mut |_| Ok(None)).unwrap());
        commands.into_iter().map(with_block).collect()
    }

    fn with_block(mut command: ExpandedCommand) -> CommandWithBlock {
        let block = command
            .stdin
            .take()
            .map(|it| std::fs::read_to_string(it).unwrap());
        (command, block)
    }
}
