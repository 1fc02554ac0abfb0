//! The supported options of GNU parallel, and what they mean for running and printing.
//!
//! Elsewhere: their effect on the commands is in `expand`; the other options are in `unsupported`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

use swarm_protocol::workspace::{JobLogTarget, OutputGrouping, OutputOptions};

use crate::halt::{HaltOption, HaltPolicy};
use crate::values::{
    BlockSize, JobLimit, TrimSides, parse_count, parse_delay, parse_memory, parse_timeout,
};

const RUNNING: &str = "Running";
const ITEMS: &str = "Items";
const BLOCKS: &str = "Splitting standard input";
const OUTPUT: &str = "Output";

// The options of GNU parallel. A doc comment would replace the description of the command that
// includes them.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct ParallelArgs {
    /// Run at most N commands at once: a number, 0 for no limit, or N%, +N or -N of the slots
    #[arg(short = 'j', long, short_alias = 'P', aliases = ["max-procs", "maxprocs"], value_name = "N", allow_negative_numbers = true, value_parser = JobLimit::parse, help_heading = RUNNING)]
    jobs: Option<JobLimit>,
    /// Kill a command after this time, such as 90, 30s or 1h30m
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout, help_heading = RUNNING)]
    timeout: Option<Duration>,
    /// Run a failing command up to N times in total
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), help_heading = RUNNING)]
    retries: Option<u32>,
    /// Stop early, such as now,fail=1 or soon,success=10%
    #[arg(long, aliases = ["halt-on-error", "haltonerror"], value_name = "WHEN", allow_negative_numbers = true, help_heading = RUNNING)]
    halt: Option<HaltOption>,
    /// Wait this long between the starts of two commands, such as 0.5 or 2m
    #[arg(long, value_name = "DURATION", value_parser = parse_delay, help_heading = RUNNING)]
    delay: Option<Duration>,
    /// Start a command only while its machine runs fewer processes: a number, or N%, +N or -N of its CPUs
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = JobLimit::parse, help_heading = RUNNING)]
    pub(crate) load: Option<JobLimit>,
    /// Run commands with at least this niceness
    #[arg(long, value_name = "N", allow_negative_numbers = true, help_heading = RUNNING)]
    pub(crate) nice: Option<i8>,
    /// Reserve at least this much memory for each command, such as 2G
    #[arg(long, value_name = "SIZE", value_parser = parse_memory, help_heading = RUNNING)]
    pub memfree: Option<u64>,
    /// Run commands in this directory, which is created and may contain replacement strings
    #[arg(long, visible_alias = "wd", alias = "work-dir", value_name = "DIR", help_heading = RUNNING)]
    pub(crate) workdir: Option<OsString>,
    /// Skip the commands that --joblog lists, or that have --results
    #[arg(long, help_heading = RUNNING)]
    pub(crate) resume: bool,
    /// Skip the commands that --joblog lists as successful
    #[arg(long, alias = "resumefailed", requires = "joblog", help_heading = RUNNING)]
    pub(crate) resume_failed: bool,
    /// Run the commands that --joblog lists as failed, instead of those given
    #[arg(long, alias = "retryfailed", requires = "joblog", help_heading = RUNNING)]
    pub(crate) retry_failed: bool,
    /// Print the commands instead of running them
    #[arg(long, aliases = ["dryrun", "dr"], help_heading = RUNNING)]
    pub dry_run: bool,
    /// Quote the words of the command, so that the shell does not interpret them
    #[arg(short = 'q', long = "quote", help_heading = RUNNING)]
    pub quotes_words: bool,

    /// Read items from a file, or from standard input with -
    #[arg(short = 'a', long = "arg-file", alias = "argfile", value_name = "FILE", help_heading = ITEMS)]
    pub(crate) item_files: Vec<PathBuf>,
    /// Items end with NUL instead of a newline
    #[arg(short = '0', long, conflicts_with = "delimiter", help_heading = ITEMS)]
    pub(crate) null: bool,
    /// Items end with this text instead of a newline
    #[arg(short = 'd', long, value_name = "TEXT", allow_hyphen_values = true, help_heading = ITEMS)]
    pub(crate) delimiter: Option<OsString>,
    /// Skip blank items
    #[arg(short = 'r', long = "no-run-if-empty", alias = "norunifempty", help_heading = ITEMS)]
    pub(crate) skips_blank_items: bool,
    /// Skip the first line of the input
    #[arg(long, alias = "skipfirstline", help_heading = ITEMS)]
    pub(crate) skip_first_line: bool,
    /// Remove white space from the left or right end of items
    #[arg(long, value_name = "SIDES", help_heading = ITEMS)]
    pub(crate) trim: Option<TrimSides>,
    /// Split items at this regular expression into the columns {1}, {2}, ...
    #[arg(short = 'C', long, alias = "col-sep", value_name = "REGEX", allow_hyphen_values = true, help_heading = ITEMS)]
    pub(crate) colsep: Option<String>,
    /// Read rows of CSV, whose separator is a comma or the character of --colsep
    #[arg(long, conflicts_with_all = ["delimiter", "null"], help_heading = ITEMS)]
    pub(crate) csv: bool,
    /// Run the commands in random order
    #[arg(long, help_heading = ITEMS)]
    pub(crate) shuf: bool,
    /// With `:`, the first line names the columns. With --pipe, repeat it or N lines in each block
    #[arg(long, value_name = ":|N", help_heading = ITEMS)]
    pub(crate) header: Option<String>,
    /// Pair the items of the lists instead of combining them; shorter lists repeat
    #[arg(long, alias = "xapply", help_heading = ITEMS)]
    pub(crate) link: bool,
    /// Use this text instead of {}
    #[arg(short = 'I', value_name = "TEXT", allow_hyphen_values = true, help_heading = ITEMS)]
    replacement_string: Option<OsString>,
    #[arg(short = 'i', long, num_args = 0..=1, default_missing_value = "{}", conflicts_with = "replacement_string", hide = true)]
    replace: Option<OsString>,
    /// Enable more replacement strings, such as {..}, {+.}, {##} and {%suffix}
    #[arg(long, help_heading = ITEMS)]
    pub(crate) plus: bool,
    /// Pass up to N items to each command
    #[arg(short = 'n', long, alias = "maxargs", value_name = "N", value_parser = parse_count, conflicts_with = "max_replace_args", help_heading = ITEMS)]
    pub(crate) max_args: Option<usize>,
    /// Like -n, and repeat the word around {} for each item. With --pipe, records per block
    #[arg(short = 'N', long, alias = "maxreplaceargs", value_name = "N", value_parser = parse_count, help_heading = ITEMS)]
    pub(crate) max_replace_args: Option<usize>,
    /// Like -N, and continue a line that ends with a blank. With --pipe, lines per record
    #[arg(short = 'L', value_name = "N", value_parser = parse_count, help_heading = ITEMS)]
    lines: Option<usize>,
    #[arg(short = 'l', long, alias = "maxlines", value_name = "N", num_args = 0..=1, default_missing_value = "1", value_parser = parse_count, conflicts_with = "lines", hide = true)]
    max_lines: Option<usize>,
    /// Pass as many items as fit to each command
    #[arg(long, help_heading = ITEMS)]
    pub(crate) xargs: bool,
    /// Like --xargs, and spread the items over the slots
    #[arg(short = 'm', help_heading = ITEMS)]
    pub(crate) spreads_items: bool,
    /// Like -m, and repeat the word around {} for each item
    #[arg(short = 'X', help_heading = ITEMS)]
    pub(crate) spreads_with_context: bool,
    /// Keep each command shorter than this
    #[arg(short = 's', long, alias = "maxchars", value_name = "BYTES", value_parser = parse_count, help_heading = ITEMS)]
    pub(crate) max_chars: Option<usize>,

    /// Split standard input into blocks, and pass one to each command's standard input
    #[arg(long, alias = "spreadstdin", help_heading = BLOCKS)]
    pub(crate) pipe: bool,
    /// Like --pipe, for the file given with -a
    #[arg(long = "pipepart", alias = "pipe-part", help_heading = BLOCKS)]
    pub(crate) pipe_part: bool,
    /// Like --pipe, but write the block to a temporary file, which {} stands for
    #[arg(long, help_heading = BLOCKS)]
    pub(crate) cat: bool,
    /// The size of a block [default: 1M]
    #[arg(long, aliases = ["block-size", "blocksize"], value_name = "SIZE", allow_negative_numbers = true, value_parser = BlockSize::parse, help_heading = BLOCKS)]
    pub(crate) block: Option<BlockSize>,
    /// The text with which a record starts
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, help_heading = BLOCKS)]
    pub(crate) recstart: Option<OsString>,
    /// The text with which a record ends [default: a newline, unless --recstart is given]
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, help_heading = BLOCKS)]
    pub(crate) recend: Option<OsString>,

    /// Print output in the order of the items
    #[arg(short = 'k', long, alias = "keeporder", help_heading = OUTPUT)]
    keep_order: bool,
    /// Print each command before its output
    #[arg(short = 'v', help_heading = OUTPUT)]
    prints_commands: bool,
    /// Print each command to standard error
    #[arg(short = 't', long = "verbose", help_heading = OUTPUT)]
    traces_commands: bool,
    /// Allow the output of different commands to mix
    #[arg(short = 'u', long, help_heading = OUTPUT)]
    ungroup: bool,
    /// Allow whole lines of different commands to mix
    #[arg(long, aliases = ["lb", "linebuffer", "line-buffered", "linebuffered"], help_heading = OUTPUT)]
    line_buffer: bool,
    #[arg(long, overrides_with_all = ["ungroup", "line_buffer"], hide = true)]
    group: bool,
    /// Start each line of output with the command's items and a tab
    #[arg(long, help_heading = OUTPUT)]
    pub(crate) tag: bool,
    /// Like --tag, with this text, which may contain replacement strings
    #[arg(long, alias = "tag-string", value_name = "TEXT", allow_hyphen_values = true, help_heading = OUTPUT)]
    pub(crate) tagstring: Option<OsString>,
    /// Log each command's time and exit code to a file; +FILE appends
    #[arg(long, alias = "jl", value_name = "FILE", help_heading = OUTPUT)]
    joblog: Option<OsString>,
    /// Show progress on standard error
    #[arg(long, overrides_with = "progress", help_heading = OUTPUT)]
    progress: bool,
    /// Like --progress, but count the items first
    #[arg(long, visible_alias = "bar", overrides_with = "eta", help_heading = OUTPUT)]
    pub(crate) eta: bool,
    /// Save each command's output below this directory, or under a name with replacement strings
    #[arg(long, aliases = ["result", "res"], value_name = "PATH", help_heading = OUTPUT)]
    pub(crate) results: Option<OsString>,

    // These turn off GNU parallel's citation notice, which does not exist here.
    #[arg(long, aliases = ["willcite", "no-notice", "nonotice", "nn", "gnu"], overrides_with = "will_cite", hide = true)]
    will_cite: bool,
    /// Ignore GNU parallel's default options in $PARALLEL and its configuration files
    #[arg(long, overrides_with = "plain", help_heading = RUNNING)]
    pub(crate) plain: bool,
}

impl ParallelArgs {
    /// How many commands may run at once in a swarm with `total_slots`. `None` means that only the
    /// slots limit them.
    pub fn concurrency(&self, total_slots: u32) -> Option<u32> {
        self.jobs?.resolve(total_slots)
    }

    /// Whether all commands form one task, so that each sees what the earlier ones wrote.
    pub fn is_sequential(&self, total_slots: u32) -> bool {
        // The commands contain the delay only if they are sequential with any number of slots.
        let slots = if self.delay().is_some() {
            u32::MAX
        } else {
            total_slots
        };
        self.concurrency(slots) == Some(1)
    }

    /// The time after which a command is killed.
    pub fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    /// The minimum time between the starts of two commands.
    pub fn delay(&self) -> Option<Duration> {
        self.delay.filter(|it| !it.is_zero())
    }

    /// How often a failing command is run, at least once.
    pub fn attempts(&self) -> u32 {
        self.retries.unwrap_or(1)
    }

    /// When the job stops early. `None` means that all commands run.
    pub fn halt(&self) -> Option<HaltPolicy> {
        self.halt?.0
    }

    /// How the output of the commands is printed.
    pub fn output(&self) -> OutputOptions {
        let grouping = match (self.ungroup, self.line_buffer) {
            (true, _) => OutputGrouping::Ungrouped,
            (false, true) => OutputGrouping::Lines,
            (false, false) => OutputGrouping::Grouped,
        };
        let joblog = self.joblog.as_ref().map(|value| {
            let appended = value.as_bytes().strip_prefix(b"+");
            JobLogTarget {
                path: appended
                    .map_or(value.as_os_str(), OsStrExt::from_bytes)
                    .into(),
                append: appended.is_some() || self.resumes(),
                is_resumed: self.resumes(),
            }
        });
        OutputOptions {
            keep_order: self.keep_order,
            verbose: self.prints_commands,
            trace: self.traces_commands,
            grouping,
            joblog,
            progress: self.progress || self.eta,
        }
    }

    /// Whether the commands get blocks of the input on their standard input.
    pub fn splits_input(&self) -> bool {
        self.pipe || self.pipe_part || self.cat
    }

    /// Whether a command may get several items of one input source.
    pub fn groups_items(&self) -> bool {
        let counts = [self.max_args, self.max_replace_args, self.lines()];
        self.fills_commands() || counts.into_iter().flatten().any(|count| count > 1)
    }

    /// Whether the user expects that there may be no command to run.
    pub fn allows_empty_input(&self) -> bool {
        self.skips_blank_items || self.resumes()
    }

    /// Whether the run continues an earlier one.
    pub(crate) fn resumes(&self) -> bool {
        self.resume || self.resume_failed || self.retry_failed
    }

    /// The name of a given option that concerns items or blocks.
    pub(crate) fn first_input_option(&self) -> Option<&'static str> {
        let options = [
            ("--pipe", self.pipe),
            ("--pipepart", self.pipe_part),
            ("--cat", self.cat),
            ("--arg-file", !self.item_files.is_empty()),
            ("--skip-first-line", self.skip_first_line),
            ("--header", self.header.is_some()),
            ("-n", self.max_args.is_some()),
            ("-N", self.max_replace_args.is_some()),
            ("-L", self.lines().is_some()),
        ];
        first_given(options)
            .or_else(|| self.first_item_option())
            .or_else(|| self.first_block_option())
    }

    /// The name of a given option that applies to items but not to blocks.
    pub(crate) fn first_item_option(&self) -> Option<&'static str> {
        first_given([
            ("--null", self.null),
            ("--delimiter", self.delimiter.is_some()),
            ("--no-run-if-empty", self.skips_blank_items),
            ("--trim", self.trim.is_some()),
            ("--colsep", self.colsep.is_some()),
            ("--csv", self.csv),
            ("--shuf", self.shuf),
            ("--link", self.link),
            ("--xargs", self.xargs),
            ("-m", self.spreads_items),
            ("-X", self.spreads_with_context),
        ])
    }

    /// The name of a given option that applies to blocks but not to items.
    pub(crate) fn first_block_option(&self) -> Option<&'static str> {
        first_given([
            ("--block", self.block.is_some()),
            ("--recstart", self.recstart.is_some()),
            ("--recend", self.recend.is_some()),
        ])
    }

    /// The number of slots over which input is spread. `None` with `-j0`.
    pub(crate) fn slots(&self, total_slots: u32) -> Option<u32> {
        self.jobs
            .unwrap_or(JobLimit::Offset(0))
            .resolve(total_slots)
    }

    /// Whether commands get as many items as fit, unless a count limits them.
    pub(crate) fn fills_commands(&self) -> bool {
        self.xargs || self.spreads_items || self.spreads_with_context
    }

    /// The value of `-I` or `-i`.
    pub(crate) fn replacement_string(&self) -> Option<&[u8]> {
        let value = self.replacement_string.as_ref().or(self.replace.as_ref());
        value.map(|it| it.as_bytes())
    }

    /// The value of `-L` or `-l`, for which 0 means 1.
    pub(crate) fn lines(&self) -> Option<usize> {
        self.lines.or(self.max_lines.map(|count| count.max(1)))
    }
}

pub(crate) fn first_given<const N: usize>(
    options: [(&'static str, bool); N],
) -> Option<&'static str> {
    options
        .into_iter()
        .find_map(|(name, is_given)| is_given.then_some(name))
}
