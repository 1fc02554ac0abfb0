//! `--pipe` and `--pipepart`: splits input into files at record boundaries.
//!
//! Invariants:
//! - Apart from the header, every byte of the input is in exactly one block.
//! - Memory use does not depend on the size of the input, a block or a record.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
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
    layout: &'a BlockLayout,
    /// A cached part of the file, which starts at `window_start`.
    window: Vec<u8>,
    window_start: u64,
}

/// Writes each block to a file in the spool directory, and returns the paths in order.
pub(crate) fn spool_blocks(
    args: &ParallelArgs,
    sources: &[InputSource<'_>],
    context: &mut ExpandContext<'_>,
) -> Result<Vec<PathBuf>, ExpandError> {
    check_options(args)?;
    let layout = BlockLayout::new(args)?;
    let directory = context.spool_directory;
    let spool_error = |source| ExpandError::Spool {
        directory: directory.to_owned(),
        source,
    };
    fs::create_dir_all(directory).map_err(spool_error)?;
    let input = match sources {
        [
            InputSource {
                origin: InputOrigin::File(path),
                ..
            },
        ] if args.pipe_part => open_regular(path)?,
        _ if args.pipe_part => {
            return Err(ExpandError::Requires {
                option: "--pipepart",
                requirement: "exactly one `-a FILE`",
            });
        }
        [] if context.is_stdin_terminal => return Err(ExpandError::NoPipedInput),
        [] => spool_input(context.stdin, directory).map_err(spool_error)?,
        _ => {
            return Err(ExpandError::Requires {
                option: "--pipe",
                requirement: "its input on standard input, not after `:::`, `::::` or `-a`",
            });
        }
    };

    let len = input.metadata().map_err(spool_error)?.len();
    let header = layout.header(&input).map_err(spool_error)?;
    // The default gives each CPU several blocks, which is enough for a swarm, and the same files as locally.
    let slots = match args.block {
        None => context.local_cpus,
        Some(_) => context.total_slots,
    };
    let rule = BlockRule::new(args, len, slots);
    let mut scanner = BlockScanner {
        file: &input,
        len,
        layout: &layout,
        window: Vec::new(),
        window_start: 0,
    };
    let blocks = scanner.blocks(header.end, rule).map_err(spool_error)?;
    if blocks.len() > COMMANDS_MAX {
        return Err(ExpandError::TooManyCommands);
    }

    let paths: Vec<_> = (1..=blocks.len())
        .map(|it| directory.join(format!("block-{it}")))
        .collect();
    // Going backwards lets the spooled input shrink, so that it is not on disk twice.
    for (block, path) in blocks.iter().zip(&paths).rev() {
        write_block(&input, [&header, block], path).map_err(spool_error)?;
        if !args.pipe_part {
            input.set_len(block.start).map_err(spool_error)?;
        }
    }
    Ok(paths)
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

impl BlockScanner<'_> {
    /// The blocks from `start` to the end of the file. Stops once there are too many.
    fn blocks(&mut self, mut start: u64, mut rule: BlockRule) -> io::Result<Vec<Range<u64>>> {
        let mut blocks = Vec::new();
        while start < self.len && blocks.len() <= COMMANDS_MAX {
            let end = match &mut rule {
                BlockRule::Records(count) => self.skip_records(start, *count)?,
                BlockRule::AtMost(size) => Some(self.fill_block(start, size)?),
                BlockRule::AtLeast(size) => self.next_boundary(start.saturating_add(*size))?,
            };
            let end = end.unwrap_or(self.len);
            blocks.push(start..end);
            start = end;
        }
        Ok(blocks)
    }

    /// The end of the last record within `size` bytes of `start`. Grows `size` until one fits.
    fn fill_block(&mut self, start: u64, size: &mut u64) -> io::Result<u64> {
        // A boundary counts only if the start of the next record is within the size too.
        let record_start_len = self.layout.separator.len() as u64 - self.layout.record_end_len;
        loop {
            let limit = start.saturating_add(*size);
            let is_last = limit > self.len;
            if is_last && self.layout.separators_per_record == 1 {
                return Ok(self.len);
            }
            let mut end = start;
            while let Some(next) = self.skip_records(end, 1)?
                && next + record_start_len <= limit
            {
                end = next;
            }
            if end > start {
                return Ok(end);
            }
            if is_last {
                return Ok(self.len);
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

/// Copies `stdin` to a file without a name.
fn spool_input(stdin: &mut dyn Read, directory: &Path) -> io::Result<File> {
    let path = directory.join("unsplit-input");
    let mut file = File::create_new(&path)?;
    fs::remove_file(&path)?;
    io::copy(stdin, &mut file)?;
    Ok(file)
}

fn write_block(mut input: &File, parts: [&Range<u64>; 2], path: &Path) -> io::Result<()> {
    let mut block = File::create(path)?;
    for part in parts {
        let len = part.end - part.start;
        input.seek(SeekFrom::Start(part.start))?;
        if io::copy(&mut input.take(len), &mut block)? < len {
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
            let mut scanner = BlockScanner {
                file: &file,
                len: position + 7,
                layout: &layout,
                window: Vec::new(),
                window_start: 0,
            };
            assert_eq!(scanner.next_boundary(0).unwrap(), Some(position + 3));
        }
    }
}
