//! Job file diagnostics: a message, a position, and the source line with a caret.
//!
//! Invariants:
//! - The output contains no control characters, whatever the file contains, and long source lines
//!   are truncated.
//! - Diagnostics are deduplicated and printed in source order.

use std::ops::Range;
use std::path::PathBuf;
use std::{fmt, io};

pub(crate) use swarm_api::JobFileDiagnosticCode;
use swarm_api::{Diagnostic, format_error_chain};

use super::{JOB_FILE_BYTES_MAX, syntax};

/// Maximum length of a displayed source line, chosen to fit a wide terminal together with the line
/// number.
const SNIPPET_CHARS_MAX: usize = 120;
/// Number of characters shown before the caret when a source line is truncated.
const SNIPPET_CHARS_BEFORE: usize = 60;
/// Maximum number of diagnostics printed; the rest are only counted. JSON output includes all of
/// them.
const PRINTED_DIAGNOSTICS_MAX: usize = 10;
/// Maximum number of diagnostics that are recorded. Locating one takes a pass over the whole file.
const DIAGNOSTICS_MAX: usize = 1000;

/// An error loading a job file.
#[derive(Debug, thiserror::Error)]
pub enum JobFileError {
    /// The job file does not exist.
    #[error("`{}` does not exist", .0.display())]
    NotFound(PathBuf),
    /// The job file exists but could not be read.
    #[error("failed to read `{}`", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    /// The job file exceeds [`JOB_FILE_BYTES_MAX`].
    #[error(
        "`{0}` exceeds the size limit of {JOB_FILE_BYTES_MAX} bytes; move long lists into separate files"
    )]
    TooLarge(String),
    /// The job file is not valid text. Holds the file name and the reason.
    #[error("`{0}` is not a text file: {1}")]
    NotText(String, &'static str),
    /// Malformed JSON, or a value that no job can contain, such as `null`.
    #[error("`{file_name}` is not a valid JSON job")]
    Json {
        /// What the text is called in messages.
        file_name: String,
        /// The parser's error, with line and column.
        source: serde_json::Error,
    },
    /// The job name override (`--name`) is invalid.
    #[error("invalid job name `{0}`: expected 1 to 63 lowercase letters, digits or hyphens")]
    InvalidName(String),
    /// The job file has errors with source positions.
    #[error(transparent)]
    Invalid(JobFileDiagnostics),
}

impl JobFileError {
    /// Returns all errors in machine-readable form, for JSON output and the API.
    pub fn diagnostics(&self) -> Vec<Diagnostic> {
        let convert = |rendered: &RenderedDiagnostic| Diagnostic {
            code: Some(rendered.code),
            message: rendered.message(),
            key_path: rendered.key_path.clone(),
            line: rendered.excerpt.as_ref().map(|excerpt| excerpt.line),
            column: rendered.excerpt.as_ref().map(|excerpt| excerpt.column),
        };
        let general = Diagnostic {
            code: None,
            message: format_error_chain(self),
            key_path: Vec::new(),
            line: None,
            column: None,
        };
        match self {
            Self::Invalid(report) => report.iter().map(convert).collect(),
            Self::Json { source, .. } => vec![Diagnostic {
                code: Some(JobFileDiagnosticCode::Syntax),
                line: Some(source.line()),
                column: Some(source.column().max(1)),
                ..general
            }],
            _ => vec![general],
        }
    }
}

/// A non-empty list of job file diagnostics. Fixing one error may reveal others.
#[derive(Debug, thiserror::Error)]
pub struct JobFileDiagnostics(Vec<RenderedDiagnostic>);

impl JobFileDiagnostics {
    /// Returns the first diagnostic in source order.
    pub fn first(&self) -> &RenderedDiagnostic {
        self.0
            .first()
            .expect("a report has at least one diagnostic")
    }

    /// Iterates over the diagnostics in source order.
    pub fn iter(&self) -> impl Iterator<Item = &RenderedDiagnostic> {
        self.0.iter()
    }
}

impl fmt::Display for JobFileDiagnostics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let printed: Vec<String> = self
            .0
            .iter()
            .take(PRINTED_DIAGNOSTICS_MAX)
            .map(ToString::to_string)
            .collect();
        f.write_str(&printed.join("\n"))?;
        match self.0.len() - printed.len() {
            0 => Ok(()),
            omitted => write!(f, "\nand {omitted} more"),
        }
    }
}

/// A job file diagnostic with its line, column and source snippet.
#[derive(Debug, thiserror::Error)]
pub struct RenderedDiagnostic {
    code: JobFileDiagnosticCode,
    subject: Option<JobFileDiagnosticSubject>,
    /// The rest of the sentence after `subject`.
    message: String,
    key_path: Vec<String>,
    /// Absent if the job was given as a value, since the user never saw its text.
    excerpt: Option<JobFileExcerpt>,
}

/// The key or file that a diagnostic is about, which begins its message. Stored separately from the
/// text, so that a client can substitute its own name for a key.
#[derive(Clone, Debug)]
pub(super) struct JobFileDiagnosticSubject {
    /// A key such as `retry.max`, or the path of a file.
    name: String,
    is_key: bool,
    task: Option<String>,
}

impl JobFileDiagnosticSubject {
    pub(super) fn key(label: &str) -> Self {
        Self {
            name: label.to_owned(),
            is_key: true,
            task: None,
        }
    }

    pub(super) fn file(path: &str) -> Self {
        Self {
            name: path.to_owned(),
            is_key: false,
            task: None,
        }
    }

    pub(super) fn of_task(self, task: &str) -> Self {
        Self {
            task: Some(task.to_owned()),
            ..self
        }
    }
}

/// The line of a job file that a diagnostic points to.
#[derive(Debug)]
struct JobFileExcerpt {
    file_name: String,
    /// Line number, starting at 1.
    line: usize,
    /// Column in characters, starting at 1.
    column: usize,
    snippet: String,
    /// The underline's offset in `snippet` and its length, in characters.
    caret: (usize, usize),
}

impl RenderedDiagnostic {
    pub fn message(&self) -> String {
        sanitize(&match &self.subject {
            Some(JobFileDiagnosticSubject {
                name,
                task: Some(task),
                ..
            }) => format!("`{name}` (task {task}) {}", self.message),
            Some(JobFileDiagnosticSubject { name, .. }) => format!("`{name}` {}", self.message),
            None => self.message.clone(),
        })
    }

    /// Formats the message for a job that was built from command-line options instead of a job
    /// file. It omits the task's name, and shows `option` (such as `--memory`) in place of the job
    /// file key.
    pub fn message_for_option(&self, option: Option<&str>) -> String {
        let Some(subject) = &self.subject else {
            return self.message();
        };
        let name = option.filter(|_| subject.is_key).unwrap_or(&subject.name);
        sanitize(&format!("`{name}` {}", self.message))
    }

    /// The keys and list indexes that lead to the offending value, such as
    /// `["task", "main", "args", "0"]`. Empty for the whole job.
    pub fn key_path(&self) -> &[String] {
        &self.key_path
    }

    pub const fn code(&self) -> JobFileDiagnosticCode {
        self.code
    }
}

impl fmt::Display for RenderedDiagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.message())?;
        let code = serde_json::to_string(&self.code)
            .unwrap_or_default()
            .replace('"', "");
        let Some(JobFileExcerpt {
            file_name,
            line,
            column,
            snippet,
            caret,
        }) = &self.excerpt
        else {
            let location = if self.key_path.is_empty() {
                "job".to_owned()
            } else {
                self.key_path.join(".")
            };
            return write!(f, " --> {} [{code}]", sanitize(&location));
        };
        let gutter = line.to_string().len();
        let (before, carets) = *caret;
        writeln!(f, "{:gutter$}--> {file_name}:{line}:{column} [{code}]", "")?;
        writeln!(f, "{:gutter$} |", "")?;
        writeln!(f, "{line} | {snippet}")?;
        write!(f, "{:gutter$} | {:before$}{:^<carets$}", "", "", "")
    }
}

/// An error at a byte span of a job file. Combined with the source text, it becomes a
/// [`RenderedDiagnostic`].
#[derive(Debug)]
pub struct JobFileErrorWithSpan {
    code: JobFileDiagnosticCode,
    subject: Option<Box<JobFileDiagnosticSubject>>,
    message: String,
    span: Range<usize>,
    /// Narrows the span to this text, if the span contains it.
    needle: Option<String>,
}

impl JobFileErrorWithSpan {
    pub fn new(span: &Range<usize>, message: impl Into<String>) -> Self {
        Self {
            code: JobFileDiagnosticCode::Value,
            subject: None,
            message: message.into(),
            span: span.clone(),
            needle: None,
        }
    }

    /// Puts a subject before the message.
    pub(super) fn about(self, subject: JobFileDiagnosticSubject) -> Self {
        Self {
            subject: Some(Box::new(subject)),
            ..self
        }
    }

    /// Underlines only `needle`, if it occurs within the diagnostic's span.
    pub(super) fn narrow_to(self, needle: Option<&str>) -> Self {
        Self {
            needle: needle.map(str::to_owned),
            ..self
        }
    }

    /// Sets the diagnostic's error code.
    pub fn with_code(self, code: JobFileDiagnosticCode) -> Self {
        Self { code, ..self }
    }

    fn excerpt(&self, text: &str, file_name: &str) -> JobFileExcerpt {
        let span = self.narrowed_span(text);
        let line_start = text[..span.start]
            .rfind('\n')
            .map_or(0, |newline| newline + 1);
        let line = text[line_start..]
            .split('\n')
            .next()
            .unwrap_or_default()
            .trim_end_matches('\r');
        let before = text[line_start..span.start].chars().count();
        let carets = text[span]
            .split('\n')
            .next()
            .unwrap_or_default()
            .trim_end()
            .chars()
            .count()
            .max(1);
        let (snippet, caret) = truncate_line(line, before, carets);
        JobFileExcerpt {
            file_name: sanitize(file_name),
            line: text[..line_start].matches('\n').count() + 1,
            column: before + 1,
            snippet,
            caret,
        }
    }

    /// Returns the message text before and after `(task NAME)`, to deduplicate diagnostics across
    /// tasks.
    fn message_without_task(&self) -> (Option<&str>, &str) {
        (
            self.subject.as_ref().map(|subject| subject.name.as_str()),
            &self.message,
        )
    }

    fn narrowed_span(&self, text: &str) -> Range<usize> {
        let start = text.floor_char_boundary(self.span.start);
        let end = text.ceil_char_boundary(self.span.end).max(start);
        let found = self
            .needle
            .as_ref()
            .and_then(|needle| Some((text[start..end].find(needle)?, needle.len())));
        found.map_or(start..end, |(at, len)| start + at..start + at + len)
    }
}

/// Collects the diagnostics of one job file. Parsing continues with a fallback value after an
/// error, so that all errors are reported at once.
#[derive(Debug, Default)]
pub(super) struct JobFileErrorCollector(Vec<JobFileErrorWithSpan>);

impl JobFileErrorCollector {
    /// Returns the `Ok` value, or records the error and returns `None`.
    pub(super) fn ok_or_record<T>(&mut self, result: Result<T, JobFileErrorWithSpan>) -> Option<T> {
        result.map_err(|diagnostic| self.record(diagnostic)).ok()
    }

    /// Records a diagnostic unless it is a duplicate. An error in `[defaults]` would otherwise be
    /// reported for every task.
    pub(super) fn record(&mut self, diagnostic: JobFileErrorWithSpan) {
        let is_duplicate = |known: &JobFileErrorWithSpan| {
            let same_span = known.span == diagnostic.span && known.code == diagnostic.code;
            same_span
                && (matches!(
                    diagnostic.code,
                    JobFileDiagnosticCode::Template | JobFileDiagnosticCode::Reference
                ) || known.message_without_task() == diagnostic.message_without_task())
        };
        if self.0.len() < DIAGNOSTICS_MAX && !self.0.iter().any(is_duplicate) {
            self.0.push(diagnostic);
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `Err(self)` if any diagnostic was recorded.
    pub(super) fn into_result(self) -> Result<(), Self> {
        if self.is_empty() { Ok(()) } else { Err(self) }
    }

    /// Locates the diagnostics in `text`. With a `file_name`, each also quotes its line.
    pub(super) fn into_error(mut self, text: &str, file_name: Option<&str>) -> JobFileError {
        self.0.sort_by_key(|diagnostic| diagnostic.span.start);
        // Parse the text again to find each error's key path, so that reading a valid job need not
        // track key paths.
        let root = syntax::parse(text).ok();
        let locate = |diagnostic: JobFileErrorWithSpan| RenderedDiagnostic {
            key_path: root
                .as_ref()
                .map(|root| syntax::key_path(root, &diagnostic.span))
                .unwrap_or_default(),
            excerpt: file_name.map(|file_name| diagnostic.excerpt(text, file_name)),
            code: diagnostic.code,
            subject: diagnostic.subject.map(|subject| *subject),
            message: diagnostic.message,
        };
        JobFileError::Invalid(JobFileDiagnostics(self.0.into_iter().map(locate).collect()))
    }
}

impl From<JobFileErrorWithSpan> for JobFileErrorCollector {
    fn from(diagnostic: JobFileErrorWithSpan) -> Self {
        Self(vec![diagnostic])
    }
}

/// Truncates a source line around the caret. Returns the snippet, and the offset and length of the
/// underline.
fn truncate_line(line: &str, before: usize, carets: usize) -> (String, (usize, usize)) {
    let (skipped, ellipsis) =
        if before > SNIPPET_CHARS_BEFORE && line.chars().count() > SNIPPET_CHARS_MAX {
            (before - SNIPPET_CHARS_BEFORE, "…")
        } else {
            (0, "")
        };
    let snippet: String = line.chars().skip(skipped).take(SNIPPET_CHARS_MAX).collect();
    let before = before - skipped + ellipsis.chars().count();
    let remaining = SNIPPET_CHARS_MAX.saturating_sub(before).max(1);
    (
        format!("{ellipsis}{}", sanitize(&snippet)),
        (before, carets.min(remaining)),
    )
}

/// Replaces each control character with one printable character, so that carets stay aligned.
fn sanitize(text: &str) -> String {
    let replace_control = |c: char| match c {
        '\t' => ' ',
        c if c.is_control() => '\u{fffd}',
        c => c,
    };
    text.chars().map(replace_control).collect()
}

/// Formats names as ``` `a`, `b` and `c` ```, or as "nothing" if there are none.
pub(super) fn format_list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let quoted: Vec<String> = names.into_iter().map(|name| format!("`{name}`")).collect();
    match quoted.split_last() {
        None => "nothing".to_owned(),
        Some((last, [])) => last.clone(),
        Some((last, rest)) => format!("{} and {last}", rest.join(", ")),
    }
}

/// Returns `; did you mean …?` if a candidate is within a small edit distance, or else an empty
/// string.
pub(crate) fn suggestion<'a>(input: &str, candidates: impl IntoIterator<Item = &'a str>) -> String {
    // Allow an edit distance of a third of the input's length, but at least 1.
    let char_count = input.chars().count();
    let distance_max = (char_count / 3).max(1);
    let distance = |candidate: &&str| strsim::damerau_levenshtein(input, candidate);
    let best = candidates
        .into_iter()
        .min_by_key(distance)
        .filter(|best| distance(best) <= distance_max && distance(best) < char_count);
    best.map_or_else(String::new, |best| format!("; did you mean `{best}`?"))
}
