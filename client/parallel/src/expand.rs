//! Turns options, words and input into commands: decides which items each command gets.

use std::error::Error;
use std::ffi::OsString;
use std::io::Read;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use crate::blocks::spool_blocks;
use crate::command_list::CommandList;
use crate::header::TableHeader;
use crate::items::{InputSource, ItemTable, split_sources};
use crate::limits::PACKED_BYTES_DEFAULT;
use crate::resume::failed_commands;
use crate::{ExpandError, ExpandedCommand, ParallelArgs};

/// What an expansion depends on besides the command line.
pub struct ExpandContext<'a> {
    /// Read only if it provides the items or blocks.
    pub stdin: &'a mut dyn Read,
    pub is_stdin_terminal: bool,
    /// The number of commands that can run at once, over which `-X` and `-m` spread the items.
    pub total_slots: u32,
    /// The number of this machine's CPUs, by which GNU parallel would size the blocks of `--pipepart`.
    pub local_cpus: u32,
    /// Whether to produce one command without items.
    pub once: bool,
    /// A private directory for the blocks of `--pipe`. It is created if needed, and the caller
    /// removes it.
    pub spool_directory: &'a Path,
    pub replace_item: &'a mut ItemReplacer<'a>,
}

/// Returns the items that take the place of an item, such as the files that a URL stands for, or
/// `None` to keep it.
pub type ItemReplacer<'a> =
    dyn FnMut(&[u8]) -> Result<Option<Vec<Vec<u8>>>, Box<dyn Error + Send + Sync>> + 'a;

/// Expands `words`, which are all arguments after the options, into commands in order.
///
/// The result is empty if the input has no items or blocks.
///
/// # Errors
/// If the input cannot be read, a limit is exceeded, or the command line uses something whose
/// meaning in GNU parallel cannot be reproduced.
pub fn expand(
    args: &ParallelArgs,
    words: &[OsString],
    context: ExpandContext<'_>,
) -> Result<Vec<ExpandedCommand>, ExpandError> {
    if args.retry_failed {
        return failed_commands(args);
    }
    let words = checked_words(words)?;
    let (command, sources) = split_sources(args, &words)?;
    check_options(args, command, context.once)?;
    if context.once {
        expand_once(args, command, &sources)
    } else if args.splits_input() {
        expand_blocks(args, command, &sources, context)
    } else {
        expand_items(args, command, sources, context)
    }
}

pub(crate) fn checked_words(words: &[OsString]) -> Result<Vec<&[u8]>, ExpandError> {
    let words = Vec::from_iter(words.iter().map(|word| word.as_bytes()));
    match words.iter().any(|word| word.contains(&0)) {
        true => Err(ExpandError::Nul),
        false => Ok(words),
    }
}

pub(crate) fn check_options(
    args: &ParallelArgs,
    command: &[&[u8]],
    once: bool,
) -> Result<(), ExpandError> {
    if once || args.splits_input() {
        return match command.is_empty() {
            true => Err(ExpandError::NoCommand),
            false => Ok(()),
        };
    }
    if let Some(option) = args.first_block_option() {
        return Err(ExpandError::Requires {
            option,
            requirement: "`--pipe` or `--pipepart`",
        });
    }
    if args.lines().is_some() && args.max_args.or(args.max_replace_args).is_some() {
        return Err(ExpandError::Conflict("-L", "-n/-N"));
    }
    Ok(())
}

fn expand_once(
    args: &ParallelArgs,
    command: &[&[u8]],
    sources: &[InputSource<'_>],
) -> Result<Vec<ExpandedCommand>, ExpandError> {
    let mut list = CommandList::new(args, command, &TableHeader::default(), false)?;
    let conflict = args
        .first_input_option()
        .or((!sources.is_empty()).then_some(":::"))
        .or(list.line().uses_items().then_some("{}"));
    if let Some(conflict) = conflict {
        return Err(ExpandError::ItemsWithOnce(conflict.to_owned()));
    }
    list.push(&[], 1, None)?;
    Ok(list.take())
}

fn expand_blocks(
    args: &ParallelArgs,
    command: &[&[u8]],
    sources: &[InputSource<'_>],
    mut context: ExpandContext<'_>,
) -> Result<Vec<ExpandedCommand>, ExpandError> {
    let mut list = CommandList::for_blocks(args, command)?;
    let blocks = spool_blocks(args, sources, &mut context)?;
    let total = blocks.len();
    for block in blocks {
        list.push_block(args, block, total)?;
    }
    Ok(list.take())
}

fn expand_items(
    args: &ParallelArgs,
    command: &[&[u8]],
    mut sources: Vec<InputSource<'_>>,
    context: ExpandContext<'_>,
) -> Result<Vec<ExpandedCommand>, ExpandError> {
    if sources.is_empty() {
        if context.is_stdin_terminal {
            return Err(ExpandError::NoItems);
        }
        sources.push(InputSource::file(Path::new("-")));
    }
    let mut table = ItemTable::read(args, &sources, context.stdin, context.replace_item)?;
    let mut list = CommandList::new(args, command, &table.header, true)?;
    check_table(args, &mut table, &list)?;
    let mut batches = pack_rows(args, &table, &list);
    if args.spreads_items || args.spreads_with_context {
        spread_last_batch(&mut batches, args.slots(context.total_slots));
    }
    push_batches(args, &table, batches, &mut list)?;
    Ok(list.take())
}

/// Fails if the input is evidently not the table that the options describe.
pub(crate) fn check_table(
    args: &ParallelArgs,
    table: &mut ItemTable,
    list: &CommandList,
) -> Result<(), ExpandError> {
    if let Some(error) = table.quoted_value.take() {
        return Err(error);
    }
    if let Some(separator) = table.other_separator
        && table.len() > 0
        && rows_per_command(args) == 1
        && list.line().uses_position_above(table.items(0..1).len())
    {
        return Err(ExpandError::OtherSeparator(separator));
    }
    Ok(())
}

/// Adds a command for each batch of rows.
pub(crate) fn push_batches(
    args: &ParallelArgs,
    table: &ItemTable,
    batches: Vec<Range<usize>>,
    list: &mut CommandList,
) -> Result<(), ExpandError> {
    let total = batches.len();
    for rows in batches {
        // `-N0` runs one command for each row, but inserts nothing.
        let rows = if rows_per_command(args) == 0 {
            0..0
        } else {
            rows
        };
        list.push(&table.items(rows), total, None)?;
    }
    Ok(())
}

pub(crate) fn rows_per_command(args: &ParallelArgs) -> usize {
    let explicit = args.max_replace_args.or(args.max_args).or(args.lines());
    explicit.unwrap_or(if args.fills_commands() { usize::MAX } else { 1 })
}

/// Gives each command as many consecutive rows as the options and the length limit allow, and at
/// least one.
pub(crate) fn pack_rows(
    args: &ParallelArgs,
    table: &ItemTable,
    list: &CommandList,
) -> Vec<Range<usize>> {
    let bytes_max = match args.max_chars {
        Some(_) => list.line_bytes_max(),
        None => PACKED_BYTES_DEFAULT,
    };
    let mut batches = Vec::new();
    let mut start = 0;
    while start < table.len() {
        let fits = |count: usize| {
            let items = table.items(start..start + count);
            list.line_len(&items, batches.len(), table.len()) <= bytes_max
        };
        let count = largest_fitting(rows_per_command(args).min(table.len() - start), fits);
        batches.push(start..start + count);
        start += count;
    }
    batches
}

/// The largest count up to `count_max` that fits, or 1. Never tries more than twice that count.
fn largest_fitting(count_max: usize, fits: impl Fn(usize) -> bool) -> usize {
    let mut fitting = 1;
    let mut too_large = count_max + 1;
    while fitting + 1 < too_large {
        let count = (fitting * 2).min(fitting.midpoint(too_large));
        if fits(count) {
            fitting = count;
        } else {
            too_large = count;
        }
    }
    fitting
}

/// Divides the rows of the last command among the slots, or one by one if those are unlimited.
fn spread_last_batch(batches: &mut Vec<Range<usize>>, slots: Option<u32>) {
    let Some(last) = batches.pop() else {
        return;
    };
    let count = slots.map_or(1, |slots| last.len().div_ceil(slots as usize));
    let end = last.end;
    batches.extend(
        last.step_by(count)
            .map(|start| start..end.min(start + count)),
    );
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use clap::{CommandFactory, Parser};
    use serde_bytes::ByteBuf;
    use swarm_protocol::workspace::CommandPart;

    use super::*;
    use crate::limits::COMMAND_BYTES_MAX;

    #[test]
    fn replaced_items_take_part_in_products_and_columns() {
        let items = |line| {
            let commands = run(line, None).unwrap().into_iter();
            Vec::from_iter(commands.map(|command| command.items.join(OsStr::new(" "))))
        };
        assert_eq!(items("x ::: url:a+b c ::: 1"), ["a 1", "b 1", "c 1"]);
        assert_eq!(items("--colsep , x ::: 1,url:a,url:b"), ["1 a b"]);
        assert!(run("--colsep , x ::: 1,url:a+b", None).is_err());
    }

    #[test]
    fn options_are_consistent() {
        TestCommandLine::command().debug_assert();
    }

    #[test]
    fn item_that_is_not_utf8_is_kept() {
        let commands = run("echo", Some(b"a\xff\n")).unwrap();
        assert_eq!(commands[0].items, [OsStr::from_bytes(b"a\xff")]);
        assert_eq!(commands[0].line, [text(b"echo 'a\xff'")]);
    }

    #[test]
    fn list_from_windows_gives_the_same_items() {
        let clean = run("echo", Some(b"a\nb\n")).unwrap();
        for saved in ["a\r\nb\r\n", "a\rb\r", "a\r\nb", "\u{feff}a\r\n\u{feff}b\n"] {
            assert_eq!(run("echo", Some(saved.as_bytes())).unwrap(), clean);
        }
        assert!(refusal("echo", b"\xff\xfea\0\n\0").contains("UTF-16"));
        assert!(refusal("echo", b"Z\xfcrich\r\n").contains("not UTF-8"));
    }

    #[test]
    fn explicit_delimiter_keeps_every_byte() {
        let commands = run(r"-d \n -C , echo", Some(b"\"a\",b\n,\n")).unwrap();
        assert_eq!(commands[0].items, ["\"a\"", "b"]);
        assert_eq!(commands.len(), 2);
        assert_eq!(run("-0 echo", Some(b"a\r\n")).unwrap()[0].items, ["a\r\n"]);
    }

    #[test]
    fn table_from_a_spreadsheet_gives_the_same_commands() {
        let line = "--header : -C , echo {name} {n}";
        let saved = "\u{feff}name,n\r\na,1\r\n,\r\nb,\r\n\r\n";
        assert_eq!(lines(line, saved), ["echo a 1", "echo b ''"]);
    }

    #[test]
    fn table_that_would_be_misread_is_refused() {
        let line = "--header : -C , echo {name/.}";
        for (table, cause) in [
            ("Name,n\na,1", "the columns are `Name`, `n`"),
            ("n, name\n1, a", "the columns are `n`, ` name`"),
            ("\"name\",\"n\"\n\"a\",1", "the columns are `\"name\"`"),
            ("name;n\na;1", "`name;n`; pass the table's separator"),
            ("name\tn\na\t1", "`name\\tn`; pass the table's separator"),
            ("name n\na 1", "pass the table's separator"),
            ("sep=,\nname,n\na,1", "lines above the header"),
            ("name,n\n\"Doe, J\",1", "in quotes: `\"Doe`"),
        ] {
            let message = refusal(line, table.as_bytes());
            assert!(message.contains(cause), "{message}");
        }
        assert!(refusal("-C , echo {2}", b"a;1\nb;2\n").contains("`--colsep ';'`"));
        assert!(refusal("--header : --tagstring {A} echo", b"a\n1").contains("`{A}`"));
    }

    #[test]
    fn csv_keeps_separators_and_line_breaks_in_quotes() {
        let saved = "\u{feff}name;n\r\n\"Doe; \"\"J\"\"\";1\r\n;\r\n\"a\r\nb\"; 2\r\n";
        assert_eq!(
            lines("--csv -C ; --header : echo {name} {n}", saved),
            ["echo 'Doe; \"J\"' 1", "echo 'a\nb' ' 2'"]
        );
    }

    #[test]
    fn shuffled_commands_have_every_item_once() {
        let input = String::from_iter((100..200).map(|it| format!("{it}\n")));
        let (ordered, mut shuffled) = (lines("echo", &input), lines("--shuf echo", &input));
        assert_ne!(shuffled, ordered);
        shuffled.sort();
        assert_eq!(shuffled, ordered);
    }

    #[test]
    fn other_braces_and_quotes_are_left_alone() {
        let line = "--header : -C , echo ${NAME} {print} {x,y} {name}";
        assert_eq!(
            lines(line, "name,print date\n\"a\" 5,5\"\n"),
            ["echo ${NAME} {print} {x,y} '\"a\" 5'"]
        );
        assert_eq!(lines("-C , echo {1}", "a;1\n"), ["echo 'a;1'"]);
    }

    #[test]
    fn plus_calculates_with_the_sequence_number() {
        let line = "--plus echo {seq} {seq-1} {seq+10} ${seq} {sequel} {}";
        assert_eq!(lines(line, "a\nb")[1], "echo 2 1 12 ${seq} {sequel} b");
        assert_eq!(lines("echo {seq} {}", "a"), ["echo {seq} a"]);
        for unsupported in ["{slot}", "{slot-1}", "{seq*2}", "{seq+010}"] {
            let message = refusal(&format!("--plus echo {unsupported}"), b"a");
            assert!(message.contains("$(({%} - 1))"), "{message}");
        }
    }

    #[test]
    fn slot_number_is_left_to_the_node() {
        let commands = run("-q echo gpu={%} ::: a", None).unwrap();
        let expected = [text(b"echo 'gpu="), CommandPart::SlotNumber, text(b"'")];
        assert_eq!(commands[0].line, expected);
    }

    #[test]
    fn once_runs_one_command_and_refuses_items() {
        assert_eq!(run("--once make", None).unwrap()[0].line, [text(b"make")]);
        for line in ["--once echo {}", "--once echo ::: a", "--once --pipe cat"] {
            assert!(
                matches!(run(line, None), Err(ExpandError::ItemsWithOnce(_))),
                "{line}"
            );
        }
    }

    #[test]
    fn terminal_is_not_read_for_items() {
        let error = run("make", None).unwrap_err();
        assert!(error.hint().unwrap().contains("--once"));
        assert_eq!(run("make", Some(b"")).unwrap(), []);
    }

    #[test]
    fn packed_commands_stay_below_the_limit_and_lose_no_item() {
        let input = "an item\n".repeat(20_000);
        let commands = run("-s 1M --xargs echo", Some(input.as_bytes())).unwrap();
        let counts: Vec<_> = commands.iter().map(|it| it.items.len()).collect();
        assert_eq!(counts, [12_999, 7001]);
    }

    #[test]
    fn limits_are_enforced() {
        let product = format!("echo{}", " ::: a b".repeat(25));
        assert!(matches!(
            run(&product, None),
            Err(ExpandError::TooManyCommands)
        ));
        let long_item = run("echo", Some(&vec![b'a'; COMMAND_BYTES_MAX]));
        assert!(matches!(long_item, Err(ExpandError::CommandTooLong { .. })));
    }

    #[test]
    fn what_cannot_be_reproduced_is_refused() {
        for line in [
            "echo {= slot() =} ::: a",
            "echo {=1(=} ::: a",
            "--results a.csv echo ::: a",
            "--workdir ... echo ::: a",
            "--resume echo ::: a",
            "--plus echo {%.*} ::: a",
            "--plus echo {uniq} ::: a",
            "--tagstring {%} echo ::: a",
            "--colsep | echo ::: a",
            "--colsep (,) echo ::: a",
            "--plus -X echo {##} ::: a",
            "--pipe cat ::: a",
            "-a /dev/null echo :::+ a",
            "--block 1k cat",
            "echo",
        ] {
            assert!(run(line, Some(b"a\0b")).is_err(), "{line}");
        }
    }

    #[derive(Parser)]
    struct TestCommandLine {
        #[command(flatten)]
        args: ParallelArgs,
        #[arg(long)]
        once: bool,
        #[arg(trailing_var_arg = true)]
        words: Vec<OsString>,
    }

    /// Expands `line` with four slots. Without `input`, standard input is a terminal.
    fn run(line: &str, input: Option<&[u8]>) -> Result<Vec<ExpandedCommand>, ExpandError> {
        let parsed = TestCommandLine::parse_from(["run"].into_iter().chain(line.split(' ')));
        let spool = tempfile::tempdir().unwrap();
        let context = ExpandContext {
            stdin: &mut input.unwrap_or_default(),
            is_stdin_terminal: input.is_none(),
            total_slots: 4,
            local_cpus: 4,
            once: parsed.once,
            spool_directory: spool.path(),
            replace_item: &mut |item| {
                let files = item.strip_prefix(b"url:");
                Ok(files.map(|it| it.split(|byte| *byte == b'+').map(Vec::from).collect()))
            },
        };
        expand(&parsed.args, &parsed.words, context)
    }

    fn lines(line: &str, input: &str) -> Vec<String> {
        let commands = run(line, Some(input.as_bytes())).unwrap();
        let to_text = |command: &ExpandedCommand| match &command.line[..] {
            [CommandPart::Text(text)] => String::from_utf8(text.to_vec()).unwrap(),
            parts => panic!("{parts:?}"),
        };
        commands.iter().map(to_text).collect()
    }

    /// The error and its hint.
    fn refusal(line: &str, input: &[u8]) -> String {
        let error = run(line, Some(input)).unwrap_err();
        format!("{error}; {}", error.hint().unwrap())
    }

    fn text(bytes: &[u8]) -> CommandPart {
        CommandPart::Text(ByteBuf::from(bytes))
    }
}
