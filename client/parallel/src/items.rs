//! Input sources (`:::`, `::::`, `-a`, standard input), and the rows that combining them yields.
//!
//! A row has one line of each source, split into columns. Rows are computed from their index, so a
//! product of sources takes no more memory than the sources.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use regex_automata::meta::Regex;
use regex_automata::util::syntax;
use swarm_jobfile::text;

use crate::csv_rows::{self, CSV_COLUMN_SEPARATOR};
use crate::header::{COMMON_SEPARATORS, TITLE_ROWS_MAX, TableHeader};
use crate::limits::{COMMANDS_MAX, INPUT_BYTES_MAX};
use crate::quoting::{find, unescape};
use crate::values::{TrimSides, is_space};
use crate::{ExpandError, ItemReplacer, ParallelArgs};

/// An input source as the command line gives it.
pub(crate) struct InputSource<'a> {
    pub(crate) origin: InputOrigin<'a>,
    /// Whether its lines are paired with those of the previous source.
    is_linked: bool,
}

pub(crate) enum InputOrigin<'a> {
    Words(&'a [&'a [u8]]),
    /// A file, or standard input for `-`.
    File(&'a Path),
}

/// The rows of all input sources.
pub(crate) struct ItemTable {
    /// The factors of the product. The last one varies fastest.
    factors: Vec<LinkedSources>,
    len: usize,
    /// With `--shuf`, the row at each position.
    order: Option<Vec<u32>>,
    column_separator: Option<Regex>,
    trim: TrimSides,
    pub(crate) header: TableHeader,
    /// The error for the first value in quotes. One about the header takes precedence.
    pub(crate) quoted_value: Option<ExpandError>,
    /// A separator that every line of a file has, whereas none has that of `--colsep`.
    pub(crate) other_separator: Option<char>,
}

/// Turns the content of one source into lines, also piece by piece.
pub(crate) struct SourceReader {
    name: String,
    /// Whether this is a file that an editor or a spreadsheet may have saved. With a delimiter of the
    /// user's choice, every other byte belongs to an item.
    is_text: bool,
    delimiter: Vec<u8>,
    skips_next_line: bool,
    /// Whether the first line, which may be a header, has been read.
    has_started: bool,
    skips_empty_rows: bool,
    /// A line of `-L` that the next one continues.
    continued: Option<Vec<u8>>,
}

/// Sources that advance together. None of them is empty, and shorter ones repeat.
struct LinkedSources {
    sources: Vec<Vec<Vec<u8>>>,
    len: usize,
}

/// The files from which [`expand`](crate::expand()) would read items or blocks.
///
/// # Errors
/// If the input sources are invalid.
pub fn input_files(args: &ParallelArgs, words: &[OsString]) -> Result<Vec<PathBuf>, ExpandError> {
    let words: Vec<_> = words.iter().map(|word| word.as_bytes()).collect();
    let (_, sources) = split_sources(args, &words)?;
    let files = sources.iter().filter_map(|source| match source.origin {
        InputOrigin::File(path) if path != "-" => Some(path.to_owned()),
        InputOrigin::File(_) | InputOrigin::Words(_) => None,
    });
    Ok(files.collect())
}

/// Whether a word starts an input source.
pub fn is_separator(word: &[u8]) -> bool {
    matches!(word, b":::" | b":::+" | b"::::" | b"::::+")
}

/// Separates the words of the command from the input sources, of which those of `-a` come first.
pub(crate) fn split_sources<'a>(
    args: &'a ParallelArgs,
    words: &'a [&'a [u8]],
) -> Result<(&'a [&'a [u8]], Vec<InputSource<'a>>), ExpandError> {
    let mut lists = words.split(|word| is_separator(word));
    let command = lists.next().unwrap_or_default();
    let mut sources: Vec<_> = args
        .item_files
        .iter()
        .map(|it| InputSource::file(it))
        .collect();
    for (separator, list) in words.iter().filter(|it| is_separator(it)).zip(lists) {
        let is_linked = separator.ends_with(b"+");
        // GNU parallel links other sources than the documented ones in this case.
        if is_linked && !args.item_files.is_empty() {
            return Err(ExpandError::Requires {
                option: ":::+",
                requirement: "files to be given with `::::` instead of `-a`",
            });
        }
        if !separator.starts_with(b"::::") {
            sources.push(InputSource {
                origin: InputOrigin::Words(list),
                is_linked,
            });
            continue;
        }
        if list.is_empty() {
            return Err(ExpandError::Requires {
                option: "::::",
                requirement: "a file",
            });
        }
        sources.extend(list.iter().map(|name| InputSource {
            is_linked,
            ..InputSource::file(Path::new(OsStr::from_bytes(name)))
        }));
    }
    Ok((command, sources))
}

impl<'a> InputSource<'a> {
    pub(crate) fn file(path: &'a Path) -> Self {
        Self {
            origin: InputOrigin::File(path),
            is_linked: false,
        }
    }

    fn name(&self) -> String {
        match self.origin {
            InputOrigin::Words(_) => "the command line".to_owned(),
            InputOrigin::File(path) if path == "-" => "standard input".to_owned(),
            InputOrigin::File(path) => format!("`{}`", path.display()),
        }
    }

    fn read(&self, delimiter: &[u8], stdin: &mut dyn Read) -> Result<Vec<u8>, ExpandError> {
        match self.origin {
            // A word that contains the delimiter is several items, as if it had been in a file.
            InputOrigin::Words(words) => {
                let pieces: Vec<_> = words.iter().flat_map(|word| [*word, delimiter]).collect();
                Ok(pieces.concat())
            }
            InputOrigin::File(path) if path == "-" => read_bounded(Ok(stdin), &self.name()),
            InputOrigin::File(path) => read_bounded(File::open(path), &self.name()),
        }
    }
}

impl SourceReader {
    /// Creates the reader for the first source.
    pub(crate) fn new(args: &ParallelArgs, source: &InputSource<'_>) -> Result<Self, ExpandError> {
        let is_file = matches!(source.origin, InputOrigin::File(_));
        Ok(Self {
            name: source.name(),
            is_text: is_file && args.delimiter.is_none() && !args.null,
            delimiter: delimiter(args)?,
            skips_next_line: args.skip_first_line,
            has_started: false,
            // Without a row, the later ones would get other partners.
            skips_empty_rows: !args.link,
            continued: None,
        })
    }

    /// The length of the complete lines with which `content` starts.
    pub(crate) fn complete_len(
        &self,
        args: &ParallelArgs,
        content: &[u8],
    ) -> Result<usize, ExpandError> {
        let mut len = 0;
        while let Some(offset) = find(&content[len..], &self.delimiter) {
            len += offset + self.delimiter.len();
        }
        if content.len() - len > INPUT_BYTES_MAX {
            return Err(ExpandError::InputTooLarge(self.name.clone()));
        }
        match args.csv {
            true => csv_rows::complete_len(args, &content[..len]),
            false => Ok(len),
        }
    }

    /// Returns the lines that become rows. `content` must end with a complete line, unless it `is_last`.
    pub(crate) fn read_lines(
        &mut self,
        args: &ParallelArgs,
        table: &mut ItemTable,
        content: Vec<u8>,
        is_last: bool,
    ) -> Result<Vec<Vec<u8>>, ExpandError> {
        let mut lines = self.split(args, content)?.into_iter();
        if self.skips_next_line {
            self.skips_next_line = lines.next().is_none();
        }
        let is_text_table = table.column_separator.is_some() && self.is_text;
        let first_line = lines.as_slice().first();
        if !self.has_started && (first_line.is_some() || is_last) {
            self.has_started = true;
            self.skips_empty_rows &=
                is_text_table && first_line.is_some_and(|it| table.columns(it).len() > 1);
            if args.header.is_some() {
                table.add_column_names(&lines.next().unwrap_or_default());
            }
        }
        if is_text_table {
            table.inspect_rows(args, &self.name, lines.as_slice());
        }
        let lines = lines.filter(|line| !(self.skips_empty_rows && table.is_empty_row(line)));
        let mut lines = select_lines(args, self.continued.take().into_iter().chain(lines));
        self.continued = lines.pop_if(|line| !is_last && is_continued(args, line));
        Ok(lines)
    }

    fn split(
        &self,
        args: &ParallelArgs,
        mut content: Vec<u8>,
    ) -> Result<Vec<Vec<u8>>, ExpandError> {
        if self.is_text {
            content = text::decode_names(content).map_err(|reason| ExpandError::NotText {
                input: self.name.clone(),
                reason,
            })?;
        }
        match args.csv {
            true => csv_rows::split_rows(args, &content),
            false => split_lines(&content, &self.delimiter),
        }
    }
}

impl ItemTable {
    /// Creates a table without sources.
    pub(crate) fn new(args: &ParallelArgs) -> Result<Self, ExpandError> {
        let implied_trim = if args.colsep.is_some() && !args.csv {
            TrimSides::Both
        } else {
            TrimSides::Neither
        };
        Ok(Self {
            factors: Vec::new(),
            len: 0,
            order: None,
            column_separator: column_separator(args)?,
            trim: args.trim.unwrap_or(implied_trim),
            header: TableHeader::default(),
            quoted_value: None,
            other_separator: None,
        })
    }

    /// Reads all `sources` to their end.
    pub(crate) fn read(
        args: &ParallelArgs,
        sources: &[InputSource<'_>],
        stdin: &mut dyn Read,
        replace_item: &mut ItemReplacer<'_>,
    ) -> Result<Self, ExpandError> {
        let mut table = Self::new(args)?;
        let has_linked_source = sources.iter().any(|it| it.is_linked);
        let mut has_lines = false;
        for (index, source) in sources.iter().enumerate() {
            let mut reader = SourceReader::new(args, source)?;
            reader.skips_next_line &= index == 0;
            reader.skips_empty_rows &= !has_linked_source;
            let content = source.read(&reader.delimiter, stdin)?;
            let lines = reader.read_lines(args, &mut table, content, true)?;
            let lines = table.replace_items(lines, replace_item)?;
            has_lines |= !lines.is_empty();
            table.add_source(lines, source.is_linked, args.link);
        }
        if has_lines {
            let mut lens = table.factors.iter().map(|factor| factor.len);
            let len = lens.try_fold(1, usize::checked_mul);
            table.len = len
                .filter(|it| *it <= COMMANDS_MAX)
                .ok_or(ExpandError::TooManyCommands)?;
        }
        if args.shuf {
            fastrand::shuffle(table.order.insert(Vec::from_iter(0..table.len as u32)));
        }
        Ok(table)
    }

    /// In a table with a single source, drops the first `used_count` rows and adds `lines` at the end.
    pub(crate) fn advance(&mut self, used_count: usize, lines: Vec<Vec<u8>>) {
        let earlier = self.factors.pop().into_iter().flat_map(|it| it.sources);
        let lines = Vec::from_iter(earlier.flatten().skip(used_count).chain(lines));
        self.len = lines.len();
        if self.len > 0 {
            self.add_source(lines, false, false);
        }
    }

    /// The number of rows.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The items of these rows, in order.
    pub(crate) fn items(&self, rows: Range<usize>) -> Vec<&[u8]> {
        let mut items = Vec::new();
        for row in rows {
            let row = self.order.as_ref().map_or(row, |it| it[row] as usize);
            let mut stride = self.len;
            for factor in &self.factors {
                stride /= factor.len;
                let index = row / stride % factor.len;
                for lines in &factor.sources {
                    let columns = self.columns(&lines[index % lines.len()]);
                    items.extend(columns.into_iter().map(|it| self.trim.apply(it)));
                }
            }
        }
        items
    }

    fn columns<'a>(&self, line: &'a [u8]) -> Vec<&'a [u8]> {
        match &self.column_separator {
            Some(separator) => separator
                .split(line)
                .map(|span| &line[span.range()])
                .collect(),
            None => vec![line],
        }
    }

    pub(crate) fn replace_items(
        &self,
        lines: Vec<Vec<u8>>,
        replace_item: &mut ItemReplacer<'_>,
    ) -> Result<Vec<Vec<u8>>, ExpandError> {
        let mut replace =
            |item: &[u8]| replace_item(self.trim.apply(item)).map_err(ExpandError::Replacement);
        let mut replaced = Vec::with_capacity(lines.len());
        for line in lines {
            match &self.column_separator {
                Some(separator) => replaced.push(replace_columns(&line, separator, &mut replace)?),
                None => match replace(&line)? {
                    Some(items) => replaced.extend(items),
                    None => replaced.push(line),
                },
            }
            if replaced.len() > COMMANDS_MAX {
                return Err(ExpandError::TooManyCommands);
            }
        }
        Ok(replaced)
    }

    fn add_column_names(&mut self, header: &[u8]) {
        let names = self.columns(header.strip_suffix(b"\r").unwrap_or(header));
        let names = names.into_iter().map(<[u8]>::to_vec);
        self.header.column_names.extend(names);
    }

    /// Notes the signs that a file is not the table that the options describe.
    fn inspect_rows(&mut self, args: &ParallelArgs, input: &str, rows: &[Vec<u8>]) {
        if args.header.is_some() && self.header.first_values.is_empty() {
            let first_rows = rows.iter().take(TITLE_ROWS_MAX);
            let values = first_rows.flat_map(|row| self.columns(row));
            let values = Vec::from_iter(values.map(<[u8]>::to_vec));
            self.header.first_values.extend(values);
        }
        let rows_with_quotes = rows.iter().filter(|row| !args.csv && row.contains(&b'"'));
        let mut values = rows_with_quotes.flat_map(|row| self.columns(row));
        if let Some(value) = values.find(|value| is_quoted(value.trim_ascii())) {
            self.quoted_value.get_or_insert(ExpandError::QuotedValue {
                input: input.to_owned(),
                value: String::from_utf8_lossy(value).into_owned(),
            });
        }
        let has_text = rows.iter().any(|row| !row.is_empty());
        if has_text && rows.iter().all(|row| self.columns(row).len() == 1) {
            let is_in_all_rows = |separator: &char| {
                let mut rows = rows.iter().filter(|row| !row.is_empty());
                rows.all(|row| row.contains(&(*separator as u8)))
            };
            self.other_separator = COMMON_SEPARATORS.into_iter().find(is_in_all_rows);
        }
    }

    /// Spreadsheets write a row of separators for cells that are empty but formatted.
    fn is_empty_row(&self, line: &[u8]) -> bool {
        let columns = self.columns(line);
        columns.iter().all(|it| it.trim_ascii().is_empty())
    }

    fn add_source(&mut self, mut lines: Vec<Vec<u8>>, is_linked: bool, links_all: bool) {
        // Beside other sources, an empty one contributes an empty item.
        if lines.is_empty() {
            lines.push(Vec::new());
        }
        let len = lines.len();
        match self.factors.last_mut() {
            Some(factor) if is_linked || links_all => {
                factor.len = if links_all {
                    factor.len.max(len)
                } else {
                    factor.len.min(len)
                };
                factor.sources.push(lines);
            }
            _ => self.factors.push(LinkedSources {
                sources: vec![lines],
                len,
            }),
        }
    }
}

/// Whether a column is a field in the quotes of CSV, or the start of one that has been split.
fn is_quoted(value: &[u8]) -> bool {
    let is_unclosed = || value.iter().filter(|it| **it == b'"').count() % 2 == 1;
    value.starts_with(b"\"") && (value.ends_with(b"\"") || is_unclosed())
}

fn replace_columns(
    line: &[u8],
    separator: &Regex,
    mut replace: impl FnMut(&[u8]) -> Result<Option<Vec<Vec<u8>>>, ExpandError>,
) -> Result<Vec<u8>, ExpandError> {
    let mut replaced = Vec::with_capacity(line.len());
    let mut copied = 0;
    for column in separator.split(line) {
        match replace(&line[column.range()])?.as_deref() {
            None => {}
            Some([item]) if !separator.is_match(item) => {
                replaced.extend([&line[copied..column.start], item].concat());
                copied = column.end;
            }
            Some(_) => {
                return Err(ExpandError::Requires {
                    option: "--colsep",
                    requirement: "each URL to name one file, without the separator in its name",
                });
            }
        }
    }
    replaced.extend(&line[copied..]);
    Ok(replaced)
}

fn delimiter(args: &ParallelArgs) -> Result<Vec<u8>, ExpandError> {
    match &args.delimiter {
        Some(text) if text.is_empty() => Err(ExpandError::Requires {
            option: "--delimiter",
            requirement: "a value that is not empty",
        }),
        Some(text) => Ok(unescape(text.as_bytes())),
        None if args.null => Ok(vec![0]),
        None => Ok(vec![b'\n']),
    }
}

fn column_separator(args: &ParallelArgs) -> Result<Option<Regex>, ExpandError> {
    if args.header.as_ref().is_some_and(|it| it != ":") {
        return Err(ExpandError::Requires {
            option: "--header",
            requirement: "the value `:` unless `--pipe` is given",
        });
    }
    let implied = args.header.as_ref().map(|_| "\t");
    let of_csv = args.csv.then_some(CSV_COLUMN_SEPARATOR);
    let Some(pattern) = of_csv.or(args.colsep.as_deref()).or(implied) else {
        return Ok(None);
    };
    let separator = Regex::builder()
        .configure(Regex::config().utf8_empty(false))
        .syntax(syntax::Config::new().unicode(false).utf8(false))
        .build(pattern)
        .map_err(|source| ExpandError::InvalidColumnSeparator {
            pattern: pattern.to_owned(),
            source: source.into(),
        })?;
    // Perl would split between all characters, or add the captured text as columns.
    if separator.is_match("") || separator.captures_len() > 1 {
        return Err(ExpandError::AmbiguousColumnSeparator(pattern.to_owned()));
    }
    Ok(Some(separator))
}

fn read_bounded(reader: std::io::Result<impl Read>, name: &str) -> Result<Vec<u8>, ExpandError> {
    let mut content = Vec::new();
    reader
        .and_then(|it| {
            it.take(INPUT_BYTES_MAX as u64 + 1)
                .read_to_end(&mut content)
        })
        .map_err(|source| ExpandError::Read {
            input: name.to_owned(),
            source,
        })?;
    if content.len() > INPUT_BYTES_MAX {
        return Err(ExpandError::InputTooLarge(name.to_owned()));
    }
    Ok(content)
}

fn split_lines(mut content: &[u8], delimiter: &[u8]) -> Result<Vec<Vec<u8>>, ExpandError> {
    let mut lines = Vec::new();
    while !content.is_empty() {
        let line = &content[..find(content, delimiter).unwrap_or(content.len())];
        if line.contains(&0) {
            return Err(ExpandError::Nul);
        }
        if lines.len() == COMMANDS_MAX {
            return Err(ExpandError::TooManyCommands);
        }
        lines.push(line.to_vec());
        content = content
            .get(line.len() + delimiter.len()..)
            .unwrap_or_default();
    }
    Ok(lines)
}

/// Drops blank lines for `-r`, and joins continued lines for `-L`.
fn select_lines(args: &ParallelArgs, lines: impl Iterator<Item = Vec<u8>>) -> Vec<Vec<u8>> {
    let mut selected: Vec<Vec<u8>> = Vec::new();
    for line in lines.filter(|line| !(args.skips_blank_items && line.iter().all(is_space))) {
        match selected.last_mut() {
            Some(previous) if is_continued(args, previous) => previous.extend(line),
            _ => selected.push(line),
        }
    }
    selected
}

fn is_continued(args: &ParallelArgs, line: &[u8]) -> bool {
    args.lines().is_some() && line.last().is_some_and(is_space)
}
