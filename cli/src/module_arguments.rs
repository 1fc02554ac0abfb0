//! The arguments of `swarm module run`: expands its items, and finds the files that they name.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use swarm_api::{ApiError, ErrorCode};
use swarm_jobfile::JobFileTable;
use swarm_parallel::{ArgumentList, expand_arguments, is_separator};
use swarm_protocol::DIRECTORY_MARKER;

use crate::args::ModuleRunArgs;
use crate::output::format_bytes;
use crate::run::expand_error;

/// The arguments of all tasks, and the paths in their working directories.
pub(crate) struct ModuleArguments {
    /// Templates for all tasks.
    arguments: Vec<String>,
    shared_paths: BTreeSet<String>,
    /// With `:::`, the arguments and the other paths of each task.
    tasks: Option<Vec<(Vec<String>, BTreeSet<String>)>>,
}

/// Whether the arguments end with input sources, such as `::: a b`.
pub(crate) fn has_items(options: &ModuleRunArgs) -> bool {
    options
        .arguments
        .iter()
        .any(|it| is_separator(it.as_bytes()))
}

impl ModuleArguments {
    /// Unless the module `may_open_files`, its arguments name none.
    pub(crate) fn expand(options: &ModuleRunArgs, may_open_files: bool) -> Result<Self, ApiError> {
        let finder = PathFinder {
            options,
            may_open_files,
        };
        if !has_items(options) {
            return Ok(Self {
                arguments: options.arguments.clone(),
                shared_paths: finder.paths_of(&options.arguments, &[])?,
                tasks: None,
            });
        }
        if options.range.is_some() || options.each_line.is_some() {
            let message = "`:::` cannot be used with `--range` or `--each-line`";
            return Err(ApiError::new(ErrorCode::Usage, message).hint("remove one of them"));
        }
        let words = Vec::from_iter(options.arguments.iter().map(OsString::from));
        let lists = expand_arguments(&words, &mut io::stdin()).map_err(expand_error)?;
        let task = |ArgumentList { arguments, items }| {
            let arguments = to_strings(arguments)?;
            let paths = finder.paths_of(&arguments, &to_strings(items)?)?;
            Ok((arguments, paths))
        };
        let mut tasks = lists
            .into_iter()
            .map(task)
            .collect::<Result<Vec<_>, ApiError>>()?;
        let (first, mut shared_paths) = tasks.first().cloned().unwrap_or_default();
        shared_paths.retain(|path| tasks.iter().all(|(_, paths)| paths.contains(path)));
        for (_, paths) in &mut tasks {
            paths.retain(|it| !shared_paths.contains(it));
        }
        Ok(Self {
            arguments: (0..first.len())
                .map(|it| format!("{{{{ item[{it}] }}}}"))
                .collect(),
            shared_paths,
            tasks: Some(tasks),
        })
    }

    /// Whether the input sources have no items.
    pub(crate) fn is_empty(&self) -> bool {
        self.tasks.as_ref().is_some_and(Vec::is_empty)
    }

    /// Adds the keys to a `[task.NAME]` table.
    pub(crate) fn add_to(self, task: JobFileTable) -> JobFileTable {
        let each = self.tasks.map(|tasks| {
            let (items, paths): (Vec<_>, Vec<_>) = tasks
                .into_iter()
                .map(|(words, paths)| (words, Vec::from_iter(paths)))
                .unzip();
            JobFileTable::new()
                .with("items", items)
                .with("working_paths", paths)
        });
        task.with_non_empty("args", self.arguments)
            .with_non_empty("working_paths", Vec::from_iter(self.shared_paths))
            .with_optional("each", each)
    }
}

struct PathFinder<'a> {
    options: &'a ModuleRunArgs,
    may_open_files: bool,
}

impl PathFinder<'_> {
    /// Returns what a task with these arguments and items gets. Volunteers get only items.
    fn paths_of(
        &self,
        arguments: &[String],
        items: &[String],
    ) -> Result<BTreeSet<String>, ApiError> {
        if !self.may_open_files {
            return Ok(BTreeSet::new());
        }
        if let Some(item) = items
            .iter()
            .find(|it| is_outside(it) && Path::new(it).exists())
        {
            let message = format!(
                "`{item}` is not a path within the current directory, and a module sees no other"
            );
            return Err(ApiError::new(ErrorCode::Usage, message)
                .hint("change to a directory that contains it, and name it from there"));
        }
        let values = arguments
            .iter()
            .filter_map(|it| Some(it.split_once('=')?.1));
        let words = arguments.iter().map(String::as_str).chain(values);
        let words = words.filter(|_| !self.options.volunteers);
        let named = words.chain(items.iter().map(String::as_str));
        let paths = BTreeSet::from_iter(named.filter_map(path_to_send));
        paths.iter().try_for_each(|it| self.check_not_hidden(it))?;
        Ok(paths)
    }

    /// A C library cannot tell `in/a` from `/in/a`.
    fn check_not_hidden(&self, path: &str) -> Result<(), ApiError> {
        let (name, option) = match path.split('/').next() {
            Some(name @ "in") if !self.options.includes.is_empty() => (name, "--include"),
            Some(name @ "out") if !self.options.outputs.is_empty() => (name, "--out"),
            _ => return Ok(()),
        };
        let message = format!("with `{option}`, the module's `/{name}` would hide your `{name}`");
        Err(ApiError::new(ErrorCode::Usage, message)
            .hint(format!("leave out `{option}`, or rename `{name}`")))
    }
}

/// Returns the file or directory that a word names, or else the marker of the directory for a new file.
fn path_to_send(word: &str) -> Option<String> {
    let names = Path::new(word)
        .components()
        .filter(|it| *it != Component::CurDir);
    let path = PathBuf::from_iter(names.filter(|_| !is_outside(word)));
    let sent = match fs::metadata(&path) {
        Ok(it) if it.is_file() || has_files(&path) => path,
        Ok(it) if it.is_dir() => path.join(DIRECTORY_MARKER),
        // A module always has a `tmp`, whose files are discarded unless it is named.
        _ => path
            .parent()
            .filter(|it| it.is_dir() || *it == Path::new("tmp"))?
            .join(DIRECTORY_MARKER),
    };
    sent.into_os_string().into_string().ok()
}

fn is_outside(word: &str) -> bool {
    let mut names = Path::new(word).components();
    names.any(|it| matches!(it, Component::RootDir | Component::ParentDir))
}

fn has_files(directory: &Path) -> bool {
    let mut entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.any(|entry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => has_files(&entry.path()),
        _ => true,
    })
}

fn to_strings(words: Vec<OsString>) -> Result<Vec<String>, ApiError> {
    let invalid = |word: OsString| {
        let message = format!(
            "`{}` is not valid UTF-8, as a module's arguments must be",
            word.display()
        );
        ApiError::new(ErrorCode::Usage, message).hint("rename the file, or use `swarm run`")
    };
    words
        .into_iter()
        .map(|it| it.into_string().map_err(invalid))
        .collect()
}

pub(super) fn read_limited(path: &Path, max: u64) -> Result<Vec<u8>, ApiError> {
    let unreadable = |error| {
        ApiError::with_cause(
            ErrorCode::Invalid,
            &format!("cannot read `{}`", path.display()),
            &error,
        )
    };
    let len = std::fs::metadata(path).map_err(unreadable)?.len();
    if len > max {
        let message = format!(
            "`{}` is {}, which exceeds the limit of {}",
            path.display(),
            format_bytes(len),
            format_bytes(max)
        );
        return Err(ApiError::new(ErrorCode::Invalid, message));
    }
    std::fs::read(path).map_err(unreadable)
}
