//! `--csv`: turns rows with quoted fields into lines whose columns end at a byte that no item contains.

use csv::{ByteRecord, Reader, ReaderBuilder};

use crate::limits::COMMANDS_MAX;
use crate::quoting::unescape;
use crate::{ExpandError, ParallelArgs};

/// The regular expression that splits such a line.
pub(crate) const CSV_COLUMN_SEPARATOR: &str = r"\x00";

/// Returns a line for each row that is not blank.
pub(crate) fn split_rows(args: &ParallelArgs, content: &[u8]) -> Result<Vec<Vec<u8>>, ExpandError> {
    if content.contains(&0) {
        return Err(ExpandError::Nul);
    }
    let join = |record: ByteRecord| Vec::from_iter(&record).join(&0);
    // Reading from memory into records of any length cannot fail.
    let records = reader(args, content)?.into_byte_records().flatten();
    let lines = Vec::from_iter(records.map(join).take(COMMANDS_MAX + 1));
    match lines.len() > COMMANDS_MAX {
        true => Err(ExpandError::TooManyCommands),
        false => Ok(lines),
    }
}

/// The length of the complete rows in `lines`, whose last line break may be inside quotes.
pub(crate) fn complete_len(args: &ParallelArgs, lines: &[u8]) -> Result<usize, ExpandError> {
    // The added byte either starts a row of its own, or continues the incomplete one.
    let continued = [lines, b"x"].concat();
    let last = reader(args, &continued)?
        .into_byte_records()
        .flatten()
        .last();
    let start = last.and_then(|it| Some(it.position()?.byte() as usize));
    // The reader leaves the LF of a CR LF to the next row.
    let start = start.unwrap_or(0);
    Ok(start + usize::from(lines.get(start) == Some(&b'\n')))
}

fn reader<'a>(args: &ParallelArgs, content: &'a [u8]) -> Result<Reader<&'a [u8]>, ExpandError> {
    let separator = unescape(args.colsep.as_deref().unwrap_or(",").as_bytes());
    let ([separator] | [b'\\', separator]) = separator[..] else {
        return Err(ExpandError::Requires {
            option: "--csv",
            requirement: "a single character as `--colsep`",
        });
    };
    let mut builder = ReaderBuilder::new();
    builder.has_headers(false).flexible(true);
    Ok(builder.delimiter(separator).from_reader(content))
}
