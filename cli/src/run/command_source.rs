//! Where the commands of `swarm run` come from: a list that is read at once, or an input that is still arriving.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::{File, Permissions};
use std::io::{self, IsTerminal as _, Read};
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use swarm_api::{ApiError, ErrorCode};
use swarm_client::library_error;
use swarm_parallel::{CommandStream, ExpandContext, ExpandError, ExpandedCommand};
use swarm_workspace::state::TEMPORARY_DIRECTORY_PREFIX;
use tempfile::TempDir;

use super::calling_shell::dialect_warnings;
use super::command_list::CommandList;
use super::commands::warn;
use super::input_reader::InputReader;
use super::private_items::{
    reject_parsed_file_names, reject_private_items, reject_replaced_file_names,
    reject_separator_files,
};
use super::program::{ITEMS_SEPARATOR, with_interpreter};
use super::software::SubmitterShell;
use super::target::RunTarget;
use super::url_items::UrlItems;
use crate::args::RunArgs;
use crate::exit::make_temporary;
use crate::stdin;

/// The name of the file in the spool directory that holds the input of `--stdin`.
const STDIN_SPOOL_NAME: &str = "shared-stdin";
/// How much of a stream is expanded at a time, as long as that yields commands.
const PIECE_BYTES_MIN: usize = 16 << 10;
/// How much input the commands that wait for their submission may stand for.
const READY_BYTES_MAX: usize = 256 << 20;
/// How long a command waits for further ones while input keeps arriving.
pub(super) const GATHERING_TIME_MAX: Duration = Duration::from_millis(250);
/// How long reading the whole input may take before the user is told.
const WHOLE_INPUT_NOTICE_DELAY: Duration = Duration::from_secs(2);

/// The commands that have not been submitted.
pub(super) struct CommandSource {
    ready: VecDeque<ExpandedCommand>,
    /// About how much of a stream `ready` stands for.
    ready_bytes: usize,
    /// `None` once all commands are ready.
    stream: Option<CommandStream>,
    pub(super) reader: Option<InputReader>,
    piece_bytes: usize,
    pub(super) url_items: UrlItems,
    /// The file of `--stdin`.
    shared_stdin: Option<PathBuf>,
    /// Whether a blank last item is probably an editor's.
    checks_last_item: bool,
    concurrency: Option<u32>,
    is_sequential: bool,
}

impl CommandSource {
    /// Checks the command line, and reads the input unless it can be streamed.
    pub(super) fn open(
        args: &RunArgs,
        target: &RunTarget,
        shell: &SubmitterShell,
    ) -> Result<Self, ApiError> {
        let words = checked_words(args, shell)?;
        let command = words
            .iter()
            .take_while(|it| !it.to_string_lossy().starts_with(ITEMS_SEPARATOR));
        let command = Vec::from_iter(command.map(|it| it.as_encoded_bytes())).join(&b' ');
        let mut source = Self {
            ready: VecDeque::new(),
            ready_bytes: 0,
            stream: None,
            reader: None,
            piece_bytes: PIECE_BYTES_MIN,
            url_items: UrlItems::default(),
            shared_stdin: None,
            // Without a command, a blank line is one that does nothing.
            checks_last_item: !command.is_empty() && !words.iter().any(|it| it == ITEMS_SEPARATOR),
            concurrency: args.parallel.concurrency(target.total_slots()),
            is_sequential: args.parallel.is_sequential(target.total_slots()),
        };
        let spool_directory = match args.parallel.splits_input() {
            true => create_spool_directory().map_err(|error| {
                ApiError::with_cause(
                    ErrorCode::Failed,
                    "cannot create a temporary directory",
                    &error,
                )
                .hint("set `TMPDIR` to a writable directory")
            })?,
            false => PathBuf::new(),
        };
        let once = args.once || args.on_all;
        let input = swarm_parallel::streamed_input(&args.parallel, &words);
        let has_items_on_stdin = !forwards_stdin(args) && !io::stdin().is_terminal();
        let input = input.filter(|it| !once && (it != stdin::ARGUMENT || has_items_on_stdin));
        match (input, source.option_that_needs_all_input(args, &words)) {
            (Some(path), None) => {
                let stream = CommandStream::new(&args.parallel, &words, &spool_directory);
                source.stream = Some(stream.map_err(expand_error)?);
                source.reader = Some(start_reading(&path)?);
            }
            (input, option) => {
                let _notice = input.and(option).map(announce_slow_input);
                source.ready = source
                    .expand_all(args, target, &words, &spool_directory)?
                    .into();
            }
        }
        dialect_warnings(&command).iter().for_each(|it| warn(it));
        match &args.stdin {
            Some(path) => source.shared_stdin = Some(shared_stdin(args, path)?),
            None if once && stdin::has_unread_input() => {
                warn("standard input is not passed to the command; add `--stdin -` to pass it");
            }
            None => {}
        }
        Ok(source)
    }

    pub(super) fn ready_count(&self) -> usize {
        self.ready.len()
    }

    /// Whether no commands follow those that are ready.
    pub(super) const fn has_ended(&self) -> bool {
        self.stream.is_none()
    }

    /// Whether [`Self::fill`] would take input if there were any.
    pub(super) fn wants_input(&self, count: usize) -> bool {
        let is_full = self.ready.len() >= count
            || (!self.ready.is_empty() && self.ready_bytes >= READY_BYTES_MAX);
        !self.has_ended() && (!is_full || count == usize::MAX)
    }

    /// Expands the input that has arrived, until `count` commands are ready. Blocks, but waits for no input.
    pub(super) fn fill(&mut self, args: &RunArgs, count: usize) -> Result<(), ApiError> {
        let started = Instant::now();
        while self.wants_input(count)
            && (self.ready.is_empty() || started.elapsed() < GATHERING_TIME_MAX)
            && let (Some(stream), Some(reader)) = (&mut self.stream, &self.reader)
            && reader.has_news()
        {
            let (bytes, is_last) = reader.take(self.piece_bytes).map_err(|error| {
                ApiError::with_cause(ErrorCode::Failed, "cannot read the input", &error)
            })?;
            let replace_item = &mut |item: &[u8]| Ok(self.url_items.replace(args, item)?);
            let commands = stream
                .push(&bytes, is_last, replace_item)
                .map_err(expand_error)?;
            // The start of an unfinished block is searched again with each piece.
            self.piece_bytes = match commands.len() {
                0 => self.piece_bytes.saturating_mul(2),
                _ => PIECE_BYTES_MIN.max(bytes.len() / commands.len()),
            };
            self.ready_bytes += bytes.len();
            self.ready.extend(commands);
            self.stream.take_if(|_| is_last);
        }
        Ok(())
    }

    /// Gives up on an input whose writer a signal may have killed. Returns whether its end still counts.
    pub(super) fn on_signal(&mut self) -> bool {
        let is_complete = self.reader.as_ref().is_none_or(InputReader::on_signal);
        if !is_complete && self.has_ended() {
            self.ready.pop_back();
        }
        is_complete
    }

    /// Removes up to `count` commands.
    pub(super) fn take(&mut self, args: &RunArgs, count: usize) -> Result<CommandList, ApiError> {
        let total = self.ready.len();
        let mut expanded = match count < total {
            true => Vec::from_iter(self.ready.drain(..count)),
            false => std::mem::take(&mut self.ready).into(),
        };
        self.ready_bytes = self.ready_bytes / total.max(1) * self.ready.len();
        if self.checks_last_item && self.has_ended() && self.ready.is_empty() {
            warn_of_blank_last_item(&expanded);
        }
        if !args.in_place {
            reject_private_items(&expanded, &self.url_items, args.parallel.groups_items())?;
        }
        if self.shared_stdin.is_some() {
            expanded
                .iter_mut()
                .for_each(|it| it.stdin.clone_from(&self.shared_stdin));
        }
        Ok(CommandList {
            expanded,
            concurrency: self.concurrency,
            is_sequential: self.is_sequential,
        })
    }

    /// The limit of `--jobs`.
    pub(super) const fn concurrency(&self) -> Option<u32> {
        self.concurrency
    }

    pub(super) const fn is_sequential(&self) -> bool {
        self.is_sequential
    }

    fn option_that_needs_all_input(
        &self,
        args: &RunArgs,
        words: &[OsString],
    ) -> Option<&'static str> {
        let options = [
            ("-j1", self.is_sequential),
            ("--detach", args.detach),
            ("--reuse", args.job.reuse),
            ("--dry-run", args.parallel.dry_run),
        ];
        let given = options
            .into_iter()
            .find_map(|(name, is_given)| is_given.then_some(name));
        given.or_else(|| swarm_parallel::option_that_needs_all_input(&args.parallel, words))
    }

    fn expand_all(
        &mut self,
        args: &RunArgs,
        target: &RunTarget,
        words: &[OsString],
        spool_directory: &Path,
    ) -> Result<Vec<ExpandedCommand>, ApiError> {
        let mut items_input: Box<dyn Read> = match forwards_stdin(args) {
            true => Box::new(io::empty()),
            false => Box::new(io::stdin().lock()),
        };
        let context = ExpandContext {
            stdin: &mut items_input,
            is_stdin_terminal: !forwards_stdin(args) && io::stdin().is_terminal(),
            total_slots: target.total_slots(),
            local_cpus: std::thread::available_parallelism().map_or(1, |it| it.get() as u32),
            once: args.once || args.on_all,
            spool_directory,
            replace_item: &mut |item| Ok(self.url_items.replace(args, item)?),
        };
        swarm_parallel::expand(&args.parallel, words, context).map_err(expand_error)
    }
}

/// The words of the command line, unless they may come from a source that the user does not intend.
fn checked_words(args: &RunArgs, shell: &SubmitterShell) -> Result<Vec<OsString>, ApiError> {
    swarm_parallel::reject_default_options(&args.parallel, &args.inherited_variables)
        .map_err(|error| library_error(ErrorCode::Usage, &error, error.hint()))?;
    let words = with_interpreter(args, shell)?;
    reject_separator_files(&words, shell)?;
    if !args.parallel.quotes_words {
        reject_parsed_file_names(&words, shell)?;
    }
    reject_replaced_file_names(&words, shell)?;
    let input_files = swarm_parallel::input_files(&args.parallel, &words).map_err(expand_error)?;
    for path in input_files.iter().chain(&args.stdin) {
        shell.path_rules(args).check(path)?;
    }
    Ok(words)
}

fn forwards_stdin(args: &RunArgs) -> bool {
    args.stdin.as_deref() == Some(Path::new(stdin::ARGUMENT))
}

fn start_reading(path: &Path) -> Result<InputReader, ApiError> {
    let (input, file) = match path == stdin::ARGUMENT {
        true => (
            "standard input".to_owned(),
            io::stdin().as_fd().try_clone_to_owned().map(File::from),
        ),
        false => (format!("`{}`", path.display()), File::open(path)),
    };
    let reader = file.and_then(InputReader::start);
    reader.map_err(|source| expand_error(ExpandError::Read { input, source }))
}

/// Says why nothing runs, unless the returned value is dropped soon.
fn announce_slow_input(option: &'static str) -> mpsc::Sender<()> {
    let (guard, dropped) = mpsc::channel();
    let _only_a_notice = std::thread::Builder::new().spawn(move || {
        if dropped.recv_timeout(WHOLE_INPUT_NOTICE_DELAY) == Err(RecvTimeoutError::Timeout) {
            stderr_line!(
                "waiting for the end of the input, which `{option}` needs before any command runs"
            );
        }
    });
    guard
}

/// Editors leave blank lines at the end of a list. As in GNU parallel, they are items.
fn warn_of_blank_last_item(commands: &[ExpandedCommand]) {
    let items = commands.last().map_or(&[][..], |it| &it.items);
    let is_blank = |item: &OsString| item.as_encoded_bytes().trim_ascii().is_empty();
    if !items.is_empty() && items.iter().all(is_blank) {
        warn(
            "the list ends with a blank line, which runs the command too; add `-r` to skip blank lines",
        );
    }
}

pub(crate) fn expand_error(error: ExpandError) -> ApiError {
    if let ExpandError::Replacement(cause) = &error
        && let Some(of_url_item) = cause.downcast_ref::<ApiError>()
    {
        return of_url_item.clone();
    }
    library_error(ErrorCode::Usage, &error, error.hint())
}

/// Fails if there are no items because the user may have meant `--once`. An empty list on the
/// command line is unambiguous, so it gets only a warning.
pub(super) fn report_no_items(args: &RunArgs) -> Result<(), ApiError> {
    if args.parallel.allows_empty_input() {
        return Ok(());
    }
    let is_separator = |word: &OsString| word.to_string_lossy().starts_with(ITEMS_SEPARATOR);
    if args.parallel.splits_input() || args.words.iter().any(is_separator) {
        warn("there are no items, so nothing was run");
        return Ok(());
    }
    Err(
        ApiError::new(ErrorCode::Usage, "no items: the input is empty").hint(
            "add `--once` to run the command without items, or `-r` to accept an empty input",
        ),
    )
}

/// Returns the file that is the standard input of every command.
fn shared_stdin(args: &RunArgs, path: &Path) -> Result<PathBuf, ApiError> {
    if args.parallel.splits_input() {
        let message = "`--stdin` cannot be combined with `--pipe`";
        return Err(ApiError::new(ErrorCode::Usage, message)
            .hint("to split a file among the commands, use `--pipe` with `< FILE`"));
    }
    spool_unless_regular(path).map_err(|error| {
        let context = format!("cannot read `--stdin {}`", path.display());
        ApiError::with_cause(ErrorCode::Invalid, &context, &error)
            .hint("name a readable file, or `-` for standard input")
    })
}

/// Returns a regular file with the content of `path`. It is read twice, for hashing and for
/// uploading, which a pipe does not allow.
fn spool_unless_regular(path: &Path) -> io::Result<PathBuf> {
    let mut input: Box<dyn Read> = match path {
        _ if path == Path::new(stdin::ARGUMENT) => Box::new(io::stdin().lock()),
        _ if path.is_file() => return path.canonicalize(),
        _ => Box::new(File::open(path)?),
    };
    let copy = create_spool_directory()?.join(STDIN_SPOOL_NAME);
    io::copy(&mut input, &mut File::create_new(&copy)?)?;
    Ok(copy)
}

/// Creates a private directory for standard input, which is removed when the process exits.
fn create_spool_directory() -> io::Result<PathBuf> {
    let mut builder = tempfile::Builder::new();
    builder
        .prefix(TEMPORARY_DIRECTORY_PREFIX)
        .permissions(Permissions::from_mode(0o700));
    make_temporary(|| builder.tempdir().map(TempDir::keep))
}
