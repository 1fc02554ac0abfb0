//! The bash code that precedes each command for `--load`, `--nice`, `--results`, `--cat` and `--workdir`.
//!
//! Being part of the task, it also works in a detached job, and its files are delivered and undone like
//! any others. Users are shown only their own command.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::PathBuf;
use std::time::Duration;

use crate::ExpandError;
use crate::quoting::quote;
use crate::template::{CommandTemplate, TemplateParser, TemplateValues};
use crate::values::JobLimit;

/// What `{}` stands for with `--cat`.
pub(crate) const BLOCK_FILE: &[u8] = b"$PARALLEL_TMP";
/// Copies standard input to that file, which is removed at the end.
const SAVE_BLOCK: &str = r#"export PARALLEL_TMP=$(mktemp); trap 'rm -f "$PARALLEL_TMP"' EXIT; cat >"$PARALLEL_TMP" || exit 255"#;
/// The value of `--workdir` for a temporary directory.
const TEMPORARY_DIRECTORY: &[u8] = b"...";
/// The endings of `--results` that ask for one table.
const TABLE_EXTENSIONS: [&str; 3] = [".csv", ".tsv", ".json"];

/// The options that a prelude carries out.
pub(crate) struct PreludeTemplate {
    /// Set if the commands run one after the other in a single task.
    delay: Option<Duration>,
    load: Option<JobLimit>,
    niceness: Option<i8>,
    results: Option<ResultsLayout>,
    saves_block: bool,
    directory: Option<PathTemplate>,
}

/// The prelude of one command.
#[derive(Default)]
pub(crate) struct Prelude {
    pub(crate) code: Vec<u8>,
    /// The same with NUL for each modified item, or `None` if it modifies no item.
    pub(crate) masked_code: Option<Vec<u8>>,
    /// The file that receives the standard output.
    pub(crate) stdout_file: Option<PathBuf>,
}

/// Where `--results` puts a command's files.
struct ResultsLayout {
    path: PathTemplate,
    /// The name of each of a row's items: that of its column, or its position from 1.
    column_names: Vec<Vec<u8>>,
    /// Whether a command's items are each a row.
    has_single_column: bool,
}

struct PathTemplate {
    plain: CommandTemplate,
    masked: Option<CommandTemplate>,
}

/// A path as it is, and with NUL for each modified item.
type RenderedPath = [Vec<u8>; 2];

impl PreludeTemplate {
    pub(crate) fn new(parser: &TemplateParser<'_>) -> Result<Self, ExpandError> {
        let args = parser.args;
        let directory = args.workdir.as_deref().filter(|it| *it != ".");
        if directory.is_some_and(|it| it.as_bytes() == TEMPORARY_DIRECTORY) {
            return Err(ExpandError::UnsupportedValue {
                option: "--workdir ...",
                remedy: "remove it: each task already has its own copy of the working directory",
            });
        }
        let results = args.results.as_deref();
        Ok(Self {
            delay: args.delay().filter(|_| args.is_sequential(u32::MAX)),
            load: args.load,
            niceness: args.nice,
            results: results
                .map(|it| ResultsLayout::new(parser, it))
                .transpose()?,
            saves_block: args.cat,
            directory: directory
                .map(|it| PathTemplate::new(parser, it))
                .transpose()?,
        })
    }

    /// Renders the prelude of a command. `is_first` is true for the first one that runs.
    pub(crate) fn render(&self, values: TemplateValues<'_>, is_first: bool) -> Prelude {
        let results = self.results.as_ref().map(|it| it.prefix(values));
        let directory = self.directory.as_ref().map(|it| it.render(values));
        let [code, masked_code] = [0, 1].map(|variant| {
            let mut steps = Vec::new();
            if let Some(delay) = self.delay.filter(|_| !is_first) {
                steps.push(format!("sleep {}", delay.as_secs_f64()).into_bytes());
            }
            steps.extend(self.load.map(wait_for_load));
            if let Some(niceness) = self.niceness {
                // This fails if the node runs its tasks at a higher niceness.
                steps.push(format!("renice -n {niceness} -p $$ &>/dev/null").into_bytes());
            }
            steps.extend(
                results
                    .iter()
                    .map(|it| save_results(&it[variant], values.sequence)),
            );
            if self.saves_block {
                steps.push(SAVE_BLOCK.into());
            }
            steps.extend(directory.iter().map(|it| enter_directory(&it[variant])));
            steps
                .iter()
                .flat_map(|step| [step, &b"; "[..]].concat())
                .collect::<Vec<u8>>()
        });
        Prelude {
            masked_code: (masked_code != code).then_some(masked_code),
            code,
            stdout_file: results.map(|[prefix, _]| {
                let [stdout, ..] = result_files(&prefix);
                OsString::from_vec(stdout).into()
            }),
        }
    }
}

impl ResultsLayout {
    fn new(parser: &TemplateParser<'_>, text: &OsStr) -> Result<Self, ExpandError> {
        let lowercase = text.to_string_lossy().to_lowercase();
        let path = PathTemplate::new(parser, text)?;
        if TABLE_EXTENSIONS.iter().any(|it| lowercase.ends_with(it)) && path.plain.is_literal() {
            return Err(ExpandError::UnsupportedValue {
                option: "--results FILE.csv",
                remedy: "name a directory, and use `--joblog` for a table of times and exit codes",
            });
        }
        let args = parser.args;
        Ok(Self {
            path,
            column_names: parser.header.column_names.clone(),
            has_single_column: args.groups_items() && args.colsep.is_none() && !args.csv,
        })
    }

    /// The start of the paths of a command's files, which is a directory if it ends with a slash.
    fn prefix(&self, values: TemplateValues<'_>) -> RenderedPath {
        let path = self.path.render(values);
        if !self.path.plain.is_literal() {
            return path;
        }
        let name_of = |index: usize| match &self.column_names[..] {
            [] if self.has_single_column => b"1".to_vec(),
            [] => (index + 1).to_string().into_bytes(),
            names => names[index % names.len()].clone(),
        };
        let items = values.items.iter().enumerate();
        let mut named = Vec::from_iter(items.map(|(index, item)| (name_of(index), item)));
        if !self.column_names.is_empty() {
            named.sort_by(|a, b| a.0.cmp(&b.0));
        }
        let mut suffix = vec![b'/'];
        for component in named.iter().flat_map(|(name, item)| [&name[..], item]) {
            for byte in component {
                match byte {
                    b'\\' => suffix.extend(br"\\"),
                    b'/' => suffix.extend(br"\_"),
                    _ => suffix.push(*byte),
                }
            }
            suffix.push(b'/');
        }
        path.map(|it| [it, suffix.clone()].concat())
    }
}

impl PathTemplate {
    fn new(parser: &TemplateParser<'_>, text: &OsStr) -> Result<Self, ExpandError> {
        let plain = parser.path(text.as_bytes())?;
        let masked = plain.masked();
        Ok(Self { plain, masked })
    }

    /// A relative path starts with `./`, so that it is neither an option nor searched in `CDPATH`.
    fn render(&self, values: TemplateValues<'_>) -> RenderedPath {
        let plain = self.plain.render(values);
        let masked = self
            .masked
            .as_ref()
            .map_or_else(|| plain.clone(), |it| it.render(values));
        let start: &[u8] = if plain.starts_with(b"/") { b"" } else { b"./" };
        [plain, masked].map(|it| [start, &it].concat())
    }
}

/// The files for standard output, standard error and the sequence number.
fn result_files(prefix: &[u8]) -> [Vec<u8>; 3] {
    let endings = match prefix.ends_with(b"/") {
        true => ["stdout", "stderr", "seq"],
        false => ["", ".err", ".seq"],
    };
    endings.map(|it| [prefix, it.as_bytes()].concat())
}

fn save_results(prefix: &[u8], sequence: u64) -> Vec<u8> {
    let directory_len = prefix
        .iter()
        .rposition(|it| *it == b'/')
        .map_or(0, |it| it + 1);
    let directory = quote(&prefix[..directory_len]);
    let [stdout, stderr, seq] = result_files(prefix).map(|it| quote(&it));
    let number = format!(" && printf {sequence} >");
    [
        &b"mkdir -p "[..],
        &directory,
        number.as_bytes(),
        &seq,
        b" && exec >",
        &stdout,
        b" 2>",
        &stderr,
        b" || exit 255",
    ]
    .concat()
}

fn enter_directory(directory: &[u8]) -> Vec<u8> {
    let directory = quote(directory);
    [
        &b"mkdir -p "[..],
        &directory,
        b" && cd ",
        &directory,
        b" || exit 255",
    ]
    .concat()
}

/// Counts the runnable processes as GNU parallel does, instead of taking the average, which lags.
fn wait_for_load(limit: JobLimit) -> Vec<u8> {
    const CPUS: &str = "$(getconf _NPROCESSORS_ONLN)";
    let percent_max = match limit {
        JobLimit::Unlimited => "1".to_owned(),
        JobLimit::Count(count) => format!("{count} * 100"),
        JobLimit::Percent(percent) => format!("{CPUS} * {}", percent.ceil()),
        JobLimit::Offset(offset) => format!("({CPUS} + {offset}) * 100"),
    };
    // The count includes the shell that reads it.
    let is_loaded = format!("((running > 1 && (running - 1) * 100 >= {percent_max}))");
    format!(
        "(while IFS=' /' read -r _ _ _ running _ </proc/loadavg && {is_loaded}; do sleep 0.5; done)"
    )
    .into_bytes()
}
