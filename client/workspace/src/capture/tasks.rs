//! Collects what each task's lines and items refer to, and moves what tasks have in common to the
//! job.
//!
//! Invariant: each distinct word that needs a file is examined once, and a word that all tasks have is never copied
//! per task, so that a large glob in the line of many tasks costs no more than in one.

use std::collections::{BTreeSet, HashMap};
use std::os::unix::ffi::OsStrExt;

use swarm_protocol::workspace::{CommandPart, WorkspacePath};

use super::guesses::guesses_in;
use super::named::directory_part;
use super::plan::{PathUse, PathUses, WorkspacePlanner, paths_used_as};
use super::programs::searched_programs;
use super::shell::{self, LineAnalysis, ShellEnvironment, ShellWord, UNKNOWN};
use super::{CaptureError, CommandToCapture, PathValue};

/// If all named files together are at most this many bytes, every task gets all of them, as it
/// gets the small files that nobody names.
pub const SHARED_NAMED_BYTES_MAX: u64 = 1_000_000;
/// The corresponding limit on the number of named files.
pub const SHARED_NAMED_FILES_MAX: usize = 200;
/// The size of the table up to which it also remembers references that need no file. Those that
/// recur are mostly in the first commands.
const UNUSED_REFERENCES_MAX: usize = 10_000;

/// Something in a command that may refer to files.
#[derive(Clone, PartialEq, Eq, Hash)]
enum FileReference {
    /// A word, and its parts that come from the name of an item.
    Word(ShellWord, Vec<Vec<u8>>),
    Item(Vec<u8>),
    Value(PathValue),
    Program {
        name: String,
        is_required: bool,
    },
}

/// What the distinct references of a job need.
#[derive(Default)]
struct ReferenceTable {
    indices: HashMap<FileReference, Option<usize>>,
    uses: Vec<PathUses>,
}

impl WorkspacePlanner<'_> {
    /// Returns what each task needs besides [`Self::common`].
    pub(super) fn plan_tasks(&mut self) -> Result<Vec<PathUses>, CaptureError> {
        let request = self.request;
        let environment = request.shell_environment();
        let mut table = ReferenceTable::default();
        let mut references_by_task = Vec::with_capacity(request.tasks.len());
        for commands in &request.tasks {
            let mut indices = BTreeSet::new();
            for command in commands {
                for reference in self.references(command, &environment)? {
                    indices.extend(self.look_up(reference, &mut table)?);
                }
            }
            references_by_task.push(Box::from_iter(indices));
        }
        drop(table.indices);
        self.check_standard_input_variables();
        let mut tasks = self.distribute(table.uses, &references_by_task);
        self.share_repeated_uses(&mut tasks);
        self.named_inputs = paths_used_as(&self.common, PathUse::Sent)
            .cloned()
            .collect();
        self.share_tiny_files(&tasks);
        Ok(tasks)
    }

    fn references(
        &mut self,
        command: &CommandToCapture,
        environment: &ShellEnvironment<'_>,
    ) -> Result<Vec<FileReference>, CaptureError> {
        let parts = command.line.iter().map(|part| match part {
            CommandPart::Text(text) => text.as_slice(),
            CommandPart::SlotNumber => &[UNKNOWN],
        });
        let line = Vec::from_iter(parts).concat();
        let analysis = shell::analyze(&line, environment);
        self.check_withheld(&analysis)?;
        self.check_inline_code("the command", &line, &analysis);
        self.task_variables
            .extend(analysis.task_variables.iter().cloned());
        if let Some(program) = analysis.secure_eraser() {
            return Err(CaptureError::SecureErasure(program));
        }
        if let Some(descriptor) = analysis.inherited_descriptors.first() {
            return Err(CaptureError::InheritedDescriptor(*descriptor));
        }
        let items = command.items.iter();
        let items = items.map(|item| FileReference::Item(item.as_bytes().to_vec()));
        let programs = searched_programs(&analysis);
        let programs = programs.map(|(name, is_required)| FileReference::Program {
            name: name.to_owned(),
            is_required,
        });
        let mut references = Vec::from_iter(items.chain(programs));
        let ambiguous_items = self.ambiguous_items(&command.items);
        let deriving_line = command
            .masked_line
            .as_deref()
            .or(analysis.derives_words.then_some(&line));
        let bounds =
            deriving_line.map(|it| self.derived_word_bounds(it, &command.items, environment));
        for word in analysis.words {
            let mut name_parts = parts_of_items(&word, &ambiguous_items);
            if let Some(bounds) = bounds.as_ref().filter(|it| it.apply_to(&word)) {
                if !self.is_word_in_bounds(&word, bounds) {
                    continue;
                }
                name_parts.extend(self.guesses_out_of_bounds(&word, bounds));
            }
            references.push(FileReference::Word(word, name_parts));
        }
        references.extend(command.values.iter().cloned().map(FileReference::Value));
        Ok(references)
    }

    fn check_withheld(&self, analysis: &LineAnalysis) -> Result<(), CaptureError> {
        let environment = self.request.environment;
        let variables = analysis.unset_variables.iter();
        let variables = variables.filter_map(|it| Some((it, *environment.withheld.get(it)?)));
        let functions = analysis.programs.iter();
        let functions = functions.filter_map(|it| Some((it, environment.withheld_function(it)?)));
        match variables.chain(functions).next() {
            None => Ok(()),
            Some((name, reason)) => Err(CaptureError::Withheld {
                user: "the command".to_owned(),
                name: name.clone(),
                reason,
            }),
        }
    }

    /// Returns the index of a reference's uses, or `None` if it has none.
    fn look_up(
        &mut self,
        reference: FileReference,
        table: &mut ReferenceTable,
    ) -> Result<Option<usize>, CaptureError> {
        if let Some(index) = table.indices.get(&reference) {
            return Ok(*index);
        }
        let mut uses = PathUses::new();
        match &reference {
            FileReference::Word(word, name_parts) => self.add_word(word, name_parts, &mut uses)?,
            FileReference::Item(item) => {
                self.reject_external_credential(item)?;
                self.add_item(item, &mut uses)?;
            }
            FileReference::Value(value) => self.add_value(value, &mut uses)?,
            FileReference::Program { name, is_required } => {
                self.add_program(name, *is_required, &mut uses)?;
            }
        }
        uses.retain(|(path_use, path)| !self.is_implied(*path_use, path));
        let index = (!uses.is_empty()).then_some(table.uses.len());
        if index.is_some() {
            table.uses.push(uses);
        }
        if index.is_some() || table.indices.len() < UNUSED_REFERENCES_MAX {
            table.indices.insert(reference, index);
        }
        Ok(index)
    }

    /// Whether a use adds nothing to the working directory, which every task has. That is the case
    /// for each word that is not a file, such as a number.
    fn is_implied(&mut self, path_use: PathUse, path: &WorkspacePath) -> bool {
        path_use == PathUse::Visible
            && path.parent().as_ref() == Some(&self.working_directory)
            && self.file_system.file(path).is_none()
    }

    /// Gives the uses of each reference to its tasks, or to the job if all tasks have it.
    fn distribute(&mut self, mut uses: Vec<PathUses>, tasks: &[Box<[usize]>]) -> Vec<PathUses> {
        let mut task_counts = vec![0; uses.len()];
        tasks.iter().flatten().for_each(|it| task_counts[*it] += 1);
        for (uses, task_count) in uses.iter_mut().zip(task_counts) {
            if task_count == tasks.len() {
                let common = uses.extract_if(.., |(path_use, _)| !is_per_task(*path_use));
                self.common.extend(common);
            }
        }
        let collect = |indices: &[usize]| {
            let task_uses = indices.iter().flat_map(|index| &uses[*index]);
            let mut task_uses = task_uses.cloned().collect();
            send_sidecars(&mut task_uses);
            task_uses
        };
        send_sidecars(&mut self.common);
        tasks.iter().map(Box::as_ref).map(collect).collect()
    }

    /// Moves to the job what all tasks need through different words, and listings that
    /// several need.
    fn share_repeated_uses(&mut self, tasks: &mut [PathUses]) {
        let mut task_counts = HashMap::<_, usize>::new();
        for path_use in tasks.iter().flatten() {
            *task_counts.entry(path_use).or_default() += 1;
        }
        for (path_use, task_count) in task_counts {
            let is_common = match path_use.0 {
                PathUse::Listed | PathUse::InPlace if task_count > 1 => true,
                other => task_count == tasks.len() && !is_per_task(other),
            };
            if is_common {
                self.common.insert(path_use.clone());
            }
        }
        let is_only_task = tasks.len() == 1;
        if is_only_task && let [task] = tasks {
            let in_place = self.common.extract_if(.., |it| it.0 == PathUse::InPlace);
            task.extend(in_place);
        }
        for task in tasks {
            task.retain(|path_use| !self.common.contains(path_use));
        }
    }

    fn share_tiny_files(&mut self, tasks: &[PathUses]) {
        let mut files = BTreeSet::<&WorkspacePath>::new();
        for path in tasks.iter().flat_map(|it| paths_used_as(it, PathUse::Sent)) {
            files.insert(path);
            if files.len() > SHARED_NAMED_FILES_MAX {
                return;
            }
        }
        let sizes = files.iter().filter_map(|it| self.file_system.file(it));
        let bytes = sizes.fold(0, |sum, file| file.len().saturating_add(sum));
        if bytes <= SHARED_NAMED_BYTES_MAX && self.sends_unnamed_files() {
            let sent = files.into_iter().map(|it| (PathUse::Sent, it.clone()));
            self.common.extend(sent);
        }
    }
}

/// The guesses in a word that are a part of one of the `items`, or whose directory is.
fn parts_of_items(word: &ShellWord, items: &[&[u8]]) -> Vec<Vec<u8>> {
    if items.is_empty() {
        return Vec::new();
    }
    let is_within = |part: &[u8], item: &[u8]| {
        part != item && !part.is_empty() && item.windows(part.len()).any(|it| it == part)
    };
    guesses_in(&word.pattern.literal())
        .filter(|part| {
            items
                .iter()
                .any(|item| is_within(part, item) || is_within(directory_part(part), item))
        })
        .map(<[u8]>::to_vec)
        .collect()
}

/// Sends the sidecars, except for the old output of a line such as `gzip -c x > x.gz`.
fn send_sidecars(uses: &mut PathUses) {
    let sidecars = Vec::from_iter(uses.extract_if(.., |it| it.0 == PathUse::Sidecar));
    for (_, path) in sidecars {
        if !uses.contains(&(PathUse::Output, path.clone())) {
            uses.insert((PathUse::Sent, path));
        }
    }
}

/// Whether only a task can have this use, and the manifest cannot.
const fn is_per_task(path_use: PathUse) -> bool {
    matches!(
        path_use,
        PathUse::Appended | PathUse::Item | PathUse::Output
    )
}
