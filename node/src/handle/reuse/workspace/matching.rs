//! Pairs the tasks of two workspace stages, and takes over the results that are still valid.

use std::collections::{BTreeMap, HashMap, VecDeque};

use swarm_api::display::short_id;
use swarm_api::view::{RerunCause, SCANNED_FILE_BYTES_MAX};
use swarm_protocol::lattice::{Segment, Span};
use swarm_protocol::workspace::{AccessKinds, SoftwareVerdict, WorkspacePath, WorkspaceTask};
use swarm_protocol::{
    Environment, Hash, Program, StageSpec, TaskIndexRange, TaskParameterFiles, codec,
};
use swarm_store::BlobStore;

use super::comparison::{
    FileDifference, StageWorkspace, TaskFootprint, TaskOutputs, WorkspaceComparison, content_hash,
};
use crate::handle::reuse::differences;
use crate::handle::reuse::matching::is_success_of;
use crate::handle::reuse::tasks::{JobTasks, RerunReason};

/// The files of a persistent worker's item that stand for its function, and for the whole task. The
/// other files, such as pickles, differ between equal calls.
const FUNCTION_KEY_FILE: &str = "function-key";
const TASK_KEY_FILE: &str = "task-key";
/// The variable that tells a command its position.
const SEQUENCE_VARIABLE: &str = "PARALLEL_SEQ";

/// One of the two stages that are compared.
#[derive(Clone, Copy)]
pub(super) struct WorkspaceStage<'a> {
    pub(super) job: &'a JobTasks,
    pub(super) position: u16,
    pub(super) workspace: &'a StageWorkspace,
}

/// For each task of the new stage that has no result yet, its counterpart or why it has none.
pub(super) type TaskPairs = Vec<(u32, Result<u32, RerunReason>)>;

#[derive(Default)]
pub(super) struct WorkspaceMatches {
    pub(super) results: Segment,
    pub(super) reruns: BTreeMap<u32, RerunReason>,
}

/// Checks whether paired tasks have the same files.
pub(super) struct ResultValidator<'a> {
    new: WorkspaceStage<'a>,
    earlier: WorkspaceStage<'a>,
    files: WorkspaceComparison<'a>,
    blobs: &'a BlobStore,
    /// Whether each file that was searched mentions [`SEQUENCE_VARIABLE`].
    searched_files: HashMap<Hash, bool>,
}

impl WorkspaceStage<'_> {
    fn spec(&self) -> &StageSpec {
        self.job.stage(self.position)
    }

    fn has_result(&self, task: u32) -> bool {
        let outcome = self.job.outcome(self.position, task);
        outcome.is_some_and(|it| is_success_of(self.spec(), it))
    }

    fn identity(&self, task: u32) -> Option<Hash> {
        match self.workspace.is_persistent {
            true => call_identity(self.job, self.position, task),
            false => self.workspace.task(task).map(command_identity),
        }
    }

    fn label(&self, task: u32) -> Option<String> {
        if self.workspace.is_persistent {
            return Some(format!("#{task}"));
        }
        let text = &self.job.item(self.position, task)?.text;
        (!text.is_empty()).then(|| text.clone())
    }

    fn environment(&self) -> Option<&Environment> {
        match &self.spec().program {
            Program::Process(process) => Some(&process.environment),
            _ => None,
        }
    }

    /// The stage without the parts that are compared in other ways.
    fn definition(&self) -> StageSpec {
        let mut stage = self.spec().clone();
        if let Program::Process(process) = &mut stage.program {
            process.workspace = None;
            process.environment = Environment::default();
        }
        if self.workspace.is_persistent {
            stage.env.clear();
        }
        stage
    }
}

/// Equal for tasks that run the same commands.
pub(super) fn command_identity(task: &WorkspaceTask) -> Hash {
    let commands = task
        .commands
        .iter()
        .map(|command| (&command.line, command.stdin));
    Hash::of(&codec::encode(&Vec::from_iter(commands)))
}

/// Equal for tasks of a persistent worker that make the same calls.
pub(super) fn call_identity(job: &JobTasks, position: u16, task: u32) -> Option<Hash> {
    item_file(job, position, task, TASK_KEY_FILE)
}

fn item_file(job: &JobTasks, position: u16, task: u32, name: &str) -> Option<Hash> {
    let TaskParameterFiles::Files(files) = &job.item(position, task)?.source else {
        return None;
    };
    files
        .iter()
        .find_map(|file| (file.path == name).then_some(file.hash))
}

/// Finds a successful earlier task for each new one. No two get the same.
pub(super) fn pair_tasks(new: WorkspaceStage<'_>, earlier: WorkspaceStage<'_>) -> TaskPairs {
    let common_reason = changed_definition(new, earlier);
    let mut candidates = HashMap::<Hash, VecDeque<u32>>::new();
    for task in 0..earlier.spec().count {
        if let Some(identity) = earlier.identity(task) {
            let equal_tasks = candidates.entry(identity).or_default();
            equal_tasks.extend(earlier.has_result(task).then_some(task));
        }
    }

    // A newer job may have taken its result from this one, so equal tasks must not get that again.
    let tasks = 0..new.spec().count;
    let (served, open): (Vec<_>, Vec<_>) = tasks.partition(|task| new.has_result(*task));
    for identity in served.into_iter().filter_map(|task| new.identity(task)) {
        candidates.entry(identity).or_default().clear();
    }

    let mut counterpart = |task| {
        let Some(identity) = new.identity(task) else {
            let detail = format!("its items have no file `{TASK_KEY_FILE}`");
            return Err((RerunCause::Excluded, Some(detail)));
        };
        if let Some(reason) = &common_reason {
            return Err((RerunCause::DefinitionChanged, Some(reason.clone())));
        }
        let equal_tasks = candidates.get_mut(&identity);
        let equal_tasks = equal_tasks.ok_or_else(|| (RerunCause::New, new.label(task)))?;
        equal_tasks
            .pop_front()
            .ok_or_else(|| (RerunCause::NoResult, new.label(task)))
    };
    open.into_iter()
        .map(|task| (task, counterpart(task)))
        .collect()
}

/// Describes what has changed for all tasks, apart from files.
fn changed_definition(new: WorkspaceStage<'_>, earlier: WorkspaceStage<'_>) -> Option<String> {
    let id = short_id(&earlier.job.spec.name, earlier.job.job);
    if !earlier.workspace.manifest.is_reusable {
        return Some(format!("{id} ran without reuse"));
    }
    let mut changed = differences(
        &new.job.spec,
        &new.definition(),
        &earlier.job.spec,
        &earlier.definition(),
    );
    changed.extend(new.workspace.changed_settings(earlier.workspace));
    if new
        .workspace
        .software_histories(earlier.workspace)
        .is_none()
        && new.environment() != earlier.environment()
    {
        changed.push("the software".to_owned());
    }
    let function_key =
        |it: WorkspaceStage<'_>| item_file(it.job, it.position, 0, FUNCTION_KEY_FILE);
    if function_key(new) != function_key(earlier) {
        changed.push("the function, or a value that it uses,".to_owned());
    }
    match &changed[..] {
        [] => None,
        [one] => Some(format!("{one} differs from {id}")),
        _ => Some(format!("{} differ from {id}", changed.join(", "))),
    }
}

impl<'a> ResultValidator<'a> {
    pub(super) fn new(
        new: WorkspaceStage<'a>,
        earlier: WorkspaceStage<'a>,
        outputs: &'a TaskOutputs,
        blobs: &'a BlobStore,
    ) -> Self {
        Self {
            new,
            earlier,
            files: WorkspaceComparison::new(new.workspace, earlier.workspace, outputs),
            blobs,
            searched_files: HashMap::new(),
        }
    }

    /// `footprints` has what the earlier tasks have used. Blocks.
    pub(super) fn run(
        mut self,
        pairs: TaskPairs,
        footprints: &BTreeMap<u32, TaskFootprint>,
    ) -> WorkspaceMatches {
        let mut matches = WorkspaceMatches::default();
        for (task, counterpart) in pairs {
            match counterpart.and_then(|it| self.validate(task, it, footprints.get(&it))) {
                Ok(span) => matches.results.push(span),
                Err(reason) => _ = matches.reruns.insert(task, reason),
            }
        }
        matches
    }

    fn validate(
        &mut self,
        task: u32,
        earlier_task: u32,
        footprint: Option<&TaskFootprint>,
    ) -> Result<Span, RerunReason> {
        let (new, earlier) = (self.new, self.earlier);
        let (Some(definition), Some(earlier_definition), Some(state), Some(footprint)) = (
            new.workspace.task(task),
            earlier.workspace.task(earlier_task),
            earlier.job.state(earlier.position, earlier_task),
            footprint,
        ) else {
            return Err((RerunCause::NoResult, new.label(task)));
        };
        let show =
            |path: &WorkspacePath| path.display_from(&new.workspace.manifest.working_directory);
        if let Some(path) = definition.appended.first() {
            return Err((
                RerunCause::Excluded,
                Some(format!("it appends to `{}`", show(path))),
            ));
        }

        let id = || short_id(&earlier.job.spec.name, earlier.job.job);
        let changed_software = match &footprint.software {
            SoftwareVerdict::Changed(path) => Some(format!("`{}`", show(path))),
            SoftwareVerdict::Unknown if new.environment() != earlier.environment() => {
                Some("the software".to_owned())
            }
            SoftwareVerdict::Unchanged | SoftwareVerdict::Unknown => None,
        };
        if let Some(subject) = changed_software {
            return Err((
                RerunCause::DefinitionChanged,
                Some(format!("{subject} differs from {}", id())),
            ));
        }

        let (cause, detail) = match self
            .files
            .difference(definition, earlier_definition, footprint)
        {
            Some(FileDifference::Input(path)) => (RerunCause::ItemChanged, show(&path)),
            Some(FileDifference::Listed(path)) => (
                RerunCause::DefinitionChanged,
                format!(
                    "it lists the directory in which `{}` was added or removed",
                    show(&path)
                ),
            ),
            None if self.depends_on_new_position(definition, earlier_definition, footprint) => (
                RerunCause::DefinitionChanged,
                format!("its `{SEQUENCE_VARIABLE}` has changed"),
            ),
            None => {
                let range = TaskIndexRange {
                    first: task,
                    count: 1,
                };
                return Ok(Span {
                    range,
                    state: state.clone(),
                });
            }
        };
        Err((cause, Some(detail)))
    }

    /// Whether a task has moved, and its commands, variables or scripts mention its position.
    fn depends_on_new_position(
        &mut self,
        task: &WorkspaceTask,
        earlier: &WorkspaceTask,
        footprint: &TaskFootprint,
    ) -> bool {
        let sequences =
            |task: &WorkspaceTask| Vec::from_iter(task.commands.iter().map(|it| it.sequence));
        if sequences(task) == sequences(earlier) {
            return false;
        }

        let manifest = &self.new.workspace.manifest;
        let mut lines = task.commands.iter().map(|command| command.render(1));
        let mut values = manifest.variables.iter().map(|(_, value)| value.as_str());
        let accesses = footprint.accesses.iter();
        let read = accesses.filter(|(_, kinds)| kinds.contains(AccessKinds::READ));
        let mut files = read.filter_map(|(path, _)| content_hash(manifest.entry(task, path)));
        let is_in_file = |hash| {
            let search = || {
                let content = self.blobs.read(hash, SCANNED_FILE_BYTES_MAX);
                content.is_ok_and(|content| mentions_sequence(&content))
            };
            *self.searched_files.entry(hash).or_insert_with(search)
        };
        lines.any(|line| mentions_sequence(&line))
            || values.any(|value| value.contains(SEQUENCE_VARIABLE))
            || files.any(is_in_file)
    }
}

fn mentions_sequence(text: &[u8]) -> bool {
    String::from_utf8_lossy(text).contains(SEQUENCE_VARIABLE)
}
