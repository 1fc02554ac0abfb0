//! `--pipe` and `--pipepart`: splits input into files at record boundaries.
//!
//! Invariants:
//! - Apart from the header, every byte of the input is in exactly one block.
//! - Memory use does not depend on the size of the input, a block or a record.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write as _};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::items::{InputOrigin, InputSource};
use crate::limits::COMMANDS_MAX;
use crate::quoting::{find, unescape};
use crate::values::BlockSize;
use crate::{ExpandContext, ExpandError, ParallelArgs};

/// The size of a block for `--pipe` without `--block`.
const BLOCK_BYTES_DEFAULT: u64 = 1 << 20;
/// The number of blocks for each slot for `--pipepart` without `--block`.
const BLOCKS_PER_SLOT_DEFAULT: u64 = 10;
/// How much of the input is searched for boundaries at a time.
const WINDOW_BYTES: usize = 64 << 10;

/// How the input is divided.
struct BlockLayout {
    /// The end of one record followed by the start of the next. If empty, every byte is a record.
    separator: Vec<u8>,
    /// The length of the part of `separator` that belongs to the earlier record.
    record_end_len: u64,
    /// The number of separators in a record: `-L`.
    separators_per_record: u64,
    skipped_lines: u64,
    header_lines: u64,
}

/// Where a block ends.
#[derive(Clone, Copy)]
enum BlockRule {
    /// After this many records.
    Records(u64),
    /// After the last record within this many bytes. The size grows if no record fits.
    AtMost(u64),
    /// After the first record beyond this many bytes.
    AtLeast(u64),
}

/// Finds block boundaries in a file.
struct BlockScanner<'a> {
    file: &'a File,
    len: u64,
    /// Whether the file has all of the input.
    is_complete: bool,
    layout: &'a BlockLayout,
    /// A cached part of the file, which starts at `window_start`.
    window: Vec<u8>,
    window_start: u64,
}

/// Cuts the input of `--pipe` into blocks while it arrives.
pub(crate) struct BlockSplitter {
    layout: BlockLayout,
    rule: BlockRule,
    directory: PathBuf,
    /// The first lines up to the end of the header, followed by the bytes that are in no block yet.
    unsplit: File,
    block_count: usize,
}

/// Writes each block to a file in the spool directory, and returns the paths in order.
pub(crate) fn spool_blocks(
    args: &ParallelArgs,
    sources: &[InputSource<'_>],
    context: &mut ExpandContext<'_>,
) -> Result<Vec<PathBuf>, ExpandError> {
    check_options(args)?;
    let directory = context.spool_directory;
    let blocks = match sources {
        [
            InputSource {
                origin: InputOrigin::File(path),
                ..
            },
        ] if args.pipe_part => split_file(args, path, context)?,
        _ if args.pipe_part => {
            return Err(ExpandError::Requires {
                option: "--pipepart",
                requirement: "exactly one `-a FILE`",
            });
        }
        [] if context.is_stdin_terminal => return Err(ExpandError::NoPipedInput),
        [] => {
            let mut splitter = BlockSplitter::new(args, directory)?;
            io::copy(context.stdin, &mut splitter.unsplit).map_err(spool_error(directory))?;
            splitter.push(&[], true)?
        }
        _ => {
            return Err(ExpandError::Requires {
                option: "--pipe",
                requirement: "its input on standard input, not after `:::`, `::::` or `-a`",
            });
        }
    };
    Ok(blocks)
}

fn split_file(
    args: &ParallelArgs,
    path: &Path,
    context: &ExpandContext<'_>,
) -> Result<Vec<PathBuf>, ExpandError> {
    let (layout, input) = (BlockLayout::new(args)?, open_regular(path)?);
    let directory = context.spool_directory;
    let spool_error = spool_error(directory);
    fs::create_dir_all(directory).map_err(&spool_error)?;
    let mut scanner = BlockScanner::new(&input, &layout, true).map_err(&spool_error)?;
    let header = layout.header(&input).map_err(&spool_error)?;
    // The default gives each CPU several blocks, which is enough for a swarm, and the same files as locally.
    let slots = match args.block {
        None => context.local_cpus,
        Some(_) => context.total_slots,
    };
    let rule = &mut BlockRule::new(args, scanner.len, slots);
    let blocks = scanner.blocks(header.end, rule).map_err(&spool_error)?;
    if blocks.len() > COMMANDS_MAX {
        return Err(ExpandError::TooManyCommands);
    }
    let write = |(index, block)| {
        let path = block_path(directory, index);
        copy_ranges(&input, [&header, block], &mut File::create(&path)?).map(|()| path)
    };
    let paths: io::Result<_> = blocks.iter().enumerate().map(write).collect();
    paths.map_err(spool_error)
}

impl BlockSplitter {
    /// Creates a splitter whose files are in `directory`.
    pub(crate) fn new(args: &ParallelArgs, directory: &Path) -> Result<Self, ExpandError> {
        check_options(args)?;
        Ok(Self {
            layout: BlockLayout::new(args)?,
            // Only `--pipepart` sizes its blocks by the input and the slots.
            rule: BlockRule::new(args, 0, 1),
            directory: directory.to_owned(),
            unsplit: create_unnamed_file(directory).map_err(spool_error(directory))?,
            block_count: 0,
        })
    }

    /// Takes more input, and returns the files of the blocks that no further input can change.
    pub(crate) fn push(
        &mut self,
        bytes: &[u8],
        is_last: bool,
    ) -> Result<Vec<PathBuf>, ExpandError> {
        let found = self.append_and_scan(bytes, is_last);
        let (header, blocks) = found.map_err(spool_error(&self.directory))?;
        if blocks.len() > COMMANDS_MAX {
            return Err(ExpandError::TooManyCommands);
        }
        let paths = self.split_off(&header, &blocks);
        paths.map_err(spool_error(&self.directory))
    }

    /// Returns the header and the complete blocks.
    fn append_and_scan(
        &mut self,
        bytes: &[u8],
        is_last: bool,
    ) -> io::Result<(Range<u64>, Vec<Range<u64>>)> {
        self.unsplit.seek(SeekFrom::End(0))?;
        self.unsplit.write_all(bytes)?;
        // An incomplete header reaches to the end, so that no block follows it.
        let header = self.layout.header(&self.unsplit)?;
        let mut scanner = BlockScanner::new(&self.unsplit, &self.layout, is_last)?;
        let blocks = scanner.blocks(header.end, &mut self.rule)?;
        Ok((header, blocks))
    }

    fn split_off(
        &mut self,
        header: &Range<u64>,
        blocks: &[Range<u64>],
    ) -> io::Result<Vec<PathBuf>> {
        let Some(last) = blocks.last() else {
            return Ok(Vec::new());
        };
        let rest = last.end..self.unsplit.metadata()?.len();
        let mut unsplit = create_unnamed_file(&self.directory)?;
        copy_ranges(&self.unsplit, [&(0..header.end), &rest], &mut unsplit)?;
        let input = std::mem::replace(&mut self.unsplit, unsplit);
        let indexes = self.block_count..self.block_count + blocks.len();
        self.block_count = indexes.end;
        let paths = Vec::from_iter(indexes.map(|it| block_path(&self.directory, it)));
        // Going backwards lets the input shrink, so that it is not on disk twice.
        for (block, path) in blocks.iter().zip(&paths).rev() {
            copy_ranges(&input, [header, block], &mut File::create(path)?)?;
            input.set_len(block.start)?;
        }
        Ok(paths)
    }
}

impl BlockLayout {
    fn new(args: &ParallelArgs) -> Result<Self, ExpandError> {
        let record_start = args.recstart.as_ref().map(|it| unescape(it.as_bytes()));
        let record_end = match (&args.recend, &record_start) {
            (Some(text), _) => unescape(text.as_bytes()),
            (None, Some(_)) => Vec::new(),
            (None, None) => vec![b'\n'],
        };
        let header_lines = match args.header.as_deref() {
            None => 0,
            Some(":") => 1,
            Some(count) => count.parse().map_err(|_| ExpandError::Requires {
                option: "--header",
                requirement: "`:` or a number of lines; a regular expression is not supported",
            })?,
        };
        Ok(Self {
            record_end_len: record_end.len() as u64,
            separator: [record_end, record_start.unwrap_or_default()].concat(),
            separators_per_record: args.lines().unwrap_or(1) as u64,
            skipped_lines: args.skip_first_line.into(),
            header_lines,
        })
    }

    /// The part of the input that starts every block. The records follow it.
    fn header(&self, mut input: &File) -> io::Result<Range<u64>> {
        input.rewind()?;
        let mut reader = BufReader::new(input);
        let mut skip_lines = |count: u64| {
            for _ in 0..count {
                if reader.skip_until(b'\n')? == 0 {
                    break;
                }
            }
            reader.stream_position()
        };
        Ok(skip_lines(self.skipped_lines)?..skip_lines(self.header_lines)?)
    }
}

impl BlockRule {
    fn new(args: &ParallelArgs, input_len: u64, total_slots: u32) -> Self {
        if let Some(count) = args.max_replace_args.or(args.max_args) {
            return Self::Records(count as u64);
        }
        let slots = u64::from(args.slots(total_slots).unwrap_or(total_slots).max(1));
        let share = |per_slot: u64| Self::AtLeast(input_len / slots.saturating_mul(per_slot) + 1);
        match (args.block, args.pipe_part) {
            (Some(BlockSize::PerSlot(count)), _) => share(count.get()),
            (None, true) => share(BLOCKS_PER_SLOT_DEFAULT),
            (Some(BlockSize::Bytes(size)), true) => Self::AtLeast(size.get()),
            (Some(BlockSize::Bytes(size)), false) => Self::AtMost(size.get()),
            (None, false) => Self::AtMost(BLOCK_BYTES_DEFAULT),
        }
    }
}

impl<'a> BlockScanner<'a> {
    fn new(file: &'a File, layout: &'a BlockLayout, is_complete: bool) -> io::Result<Self> {
        Ok(Self {
            file,
            len: file.metadata()?.len(),
            is_complete,
            layout,
            window: Vec::new(),
            window_start: 0,
        })
    }

    /// The blocks from `start` on that further input cannot change. Stops once there are too many.
    fn blocks(&mut self, mut start: u64, rule: &mut BlockRule) -> io::Result<Vec<Range<u64>>> {
        let mut blocks = Vec::new();
        while start < self.len && blocks.len() <= COMMANDS_MAX {
            let end = match rule {
                BlockRule::Records(count) => self.skip_records(start, *count)?,
                BlockRule::AtMost(size) => self.fill_block(start, size)?,
                BlockRule::AtLeast(size) => self.next_boundary(start.saturating_add(*size))?,
            };
            let Some(end) = end.or(self.is_complete.then_some(self.len)) else {
                break;
            };
            blocks.push(start..end);
            start = end;
        }
        Ok(blocks)
    }

    /// The end of the last record within `size` bytes of `start`. Grows `size` until one fits.
    /// Returns `None` if the input ends first.
    fn fill_block(&mut self, start: u64, size: &mut u64) -> io::Result<Option<u64>> {
        // A boundary counts only if the start of the next record is within the size too.
        let record_start_len = self.layout.separator.len() as u64 - self.layout.record_end_len;
        loop {
            let limit = start.saturating_add(*size);
            let is_last = limit > self.len;
            if is_last && (self.layout.separators_per_record == 1 || !self.is_complete) {
                return Ok(None);
            }
            let mut end = start;
            while let Some(next) = self.skip_records(end, 1)?
                && next + record_start_len <= limit
            {
                end = next;
            }
            if end > start {
                return Ok(Some(end));
            }
            if is_last {
                return Ok(None);
            }
            // GNU parallel keeps the larger size for the following blocks.
            *size = size.saturating_mul(13).div_ceil(10) + 1;
        }
    }

    /// The position `count` records after `start`, or `None` if the input ends first.
    fn skip_records(&mut self, start: u64, count: u64) -> io::Result<Option<u64>> {
        let mut position = start;
        for _ in 0..count.saturating_mul(self.layout.separators_per_record) {
            // Without a record end, the current record's own start would match.
            let skipped = u64::from(self.layout.record_end_len == 0);
            match self.next_boundary(position + skipped)? {
                Some(boundary) => position = boundary,
                None => return Ok(None),
            }
        }
        Ok(Some(position))
    }

    /// The boundary within the first separator that starts at or after `position`.
    fn next_boundary(&mut self, mut position: u64) -> io::Result<Option<u64>> {
        let separator = &self.layout.separator;
        if separator.is_empty() {
            return Ok(Some(position).filter(|it| *it <= self.len));
        }
        let separator_len = separator.len() as u64;
        while position.saturating_add(separator_len) <= self.len {
            let window_end = self.window_start + self.window.len() as u64;
            if position < self.window_start || position + separator_len > window_end {
                let len = (self.len - position).min(WINDOW_BYTES as u64 + separator_len);
                self.window.resize(len as usize, 0);
                self.file.read_exact_at(&mut self.window, position)?;
                self.window_start = position;
            }
            let unsearched = &self.window[(position - self.window_start) as usize..];
            if let Some(offset) = find(unsearched, separator) {
                return Ok(Some(position + offset as u64 + self.layout.record_end_len));
            }
            position += unsearched.len() as u64 - separator_len + 1;
        }
        Ok(None)
    }
}

fn check_options(args: &ParallelArgs) -> Result<(), ExpandError> {
    let mode = if args.pipe_part {
        "--pipepart"
    } else {
        "--pipe"
    };
    // Blocks are never empty, so `-r` has nothing to skip.
    let item_option = args
        .first_item_option()
        .filter(|it| *it != "--no-run-if-empty");
    if let Some(option) = item_option {
        return Err(ExpandError::Conflict(option, mode));
    }
    let counts = [
        ("-n", args.max_args),
        ("-N", args.max_replace_args),
        ("-L", args.lines()),
    ];
    for (option, count) in counts {
        if count.is_some() && args.pipe_part {
            return Err(ExpandError::Conflict(option, mode));
        }
        if count == Some(0) {
            return Err(ExpandError::Requires {
                option,
                requirement: "a positive number with `--pipe`",
            });
        }
    }
    if args.lines().is_some() && (args.recstart.is_some() || args.recend.is_some()) {
        return Err(ExpandError::Conflict("-L", "--recstart/--recend"));
    }
    if matches!(args.block, Some(BlockSize::PerSlot(_))) && !args.pipe_part {
        return Err(ExpandError::Requires {
            option: "--block",
            requirement: "a positive size with `--pipe`",
        });
    }
    Ok(())
}

fn open_regular(path: &Path) -> Result<File, ExpandError> {
    let read_error = |source| ExpandError::Read {
        input: format!("`{}`", path.display()),
        source,
    };
    if !fs::metadata(path).map_err(read_error)?.is_file() {
        return Err(ExpandError::Requires {
            option: "--pipepart",
            requirement: "a regular file; use `--pipe` for a stream",
        });
    }
    File::open(path).map_err(read_error)
}

fn spool_error(directory: &Path) -> impl Fn(io::Error) -> ExpandError {
    |source| ExpandError::Spool {
        directory: directory.to_owned(),
        source,
    }
}

fn block_path(directory: &Path, index: usize) -> PathBuf {
    directory.join(format!("block-{}", index + 1))
}

fn create_unnamed_file(directory: &Path) -> io::Result<File> {
    fs::create_dir_all(directory)?;
    let path = directory.join("unsplit-input");
    let file = File::create_new(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

fn copy_ranges(mut input: &File, parts: [&Range<u64>; 2], output: &mut File) -> io::Result<()> {
    for part in parts {
        let len = part.end - part.start;
        input.seek(SeekFrom::Start(part.start))?;
        if io::copy(&mut input.take(len), output)? < len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separator_is_found_across_the_edge_of_the_window() {
        let layout = BlockLayout {
            separator: b"END".to_vec(),
            record_end_len: 3,
            separators_per_record: 1,
            skipped_lines: 0,
            header_lines: 0,
        };
        for position in WINDOW_BYTES as u64 - 3..WINDOW_BYTES as u64 + 6 {
            let file = tempfile::tempfile().unwrap();
            file.write_all_at(b"ENDrest", position).unwrap();
            let mut scanner = BlockScanner::new(&file, &layout, true).unwrap();
            assert_eq!(scanner.next_boundary(0).unwrap(), Some(position + 3));
        }
    }
}
