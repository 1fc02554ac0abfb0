//! Renders the templates of a stage for one task. The resulting [`Action`] is the same for every
//! backend, and names no local path.

use std::sync::Arc;

use swarm_jobfile::{
    ARGS_ENV_BYTES_MAX, JobParams, RenderError, STRING_BYTES_MAX, TemplateVariables,
    parse_checkpoint_path, render, task_variables,
};
use swarm_protocol::workspace::WorkspaceTask;
use swarm_protocol::{
    Action, ActionCacheKey, ActionStdin, Argument, AttemptContext, ContextVariables, EnvName,
    EnvValue, Hash, InputSource, InputTree, JobId, JobSpec, Program, RelativePath, StageSpec,
    StdinSource, TaskArrayParameter,
};

use super::{PreparedStage, SpawnError};
use crate::runner::inputs::TaskInputSetupError;
use crate::runner::outputs;
use crate::runner::tasks::DequeuedTask;

/// The environment variable with the task index. It says which task this is, not what the task
/// does, so it is passed in the [`AttemptContext`] instead of being part of the [`Action`].
const INDEX_VARIABLE: &str = "SWARM_INDEX";

/// Renders the templates of one stage. Needs no blobs except the task's item.
#[derive(Clone, Copy)]
pub(crate) struct TaskRenderer<'a> {
    pub(crate) job: JobId,
    pub(crate) job_spec: &'a JobSpec,
    /// The stage's index, which must exist in the job.
    pub(crate) position: u16,
    pub(crate) program: &'a Arc<Program>,
    pub(crate) params: &'a JobParams,
}

impl PreparedStage {
    /// Renders the stage's templates into the action of one task. `slot` counts from 0.
    pub(in crate::runner) fn render(
        &self,
        task: &DequeuedTask,
        slot: usize,
    ) -> Result<Action, SpawnError> {
        let spec = self.spec();
        let item = self.item(task.index)?;
        let item = item.as_deref();
        item.map_or(Ok(()), |item| self.verify_item(item))?;
        let variables = task_variables(spec, task.index, item).with_params(&self.params);
        let task_links = self
            .per_task_inputs
            .lock()
            .get(&task.index)
            .cloned()
            .transpose()?
            .unwrap_or_default();
        let item_or_text = || {
            item.cloned()
                .unwrap_or_else(|| TaskArrayParameter::text(variables.get("item").unwrap_or("")))
        };
        let renderer = TaskRenderer {
            job: self.job,
            job_spec: &self.spec,
            position: self.position,
            program: &self.program,
            params: &self.params,
        };
        let visible = spec.options.context.unwrap_or(ContextVariables::ALL);
        let mut action = renderer.action(task.index, item, &variables, visible)?;
        let attempt = (u32::from(task.attempts) + 1).to_string();
        action
            .context
            .variables
            .push(validate_variable("SWARM_ATTEMPT", attempt)?);
        // A module's result must not depend on its node, and a reusable one must not either.
        if self.program.as_module().is_none() && spec.options.context.is_none() {
            action.context.variables.extend([
                validate_variable("SWARM_NODE_NAME", self.node_name.to_string())?,
                validate_variable("SWARM_SLOT", (slot + 1).to_string())?,
            ]);
        }
        action.inputs = self.inputs.tree(task_links, item_or_text)?;
        action.workspace_task = self.workspace_task(task.index)?;
        Ok(action)
    }

    /// The path whose change triggers a checkpoint of a task; `None` for its working directory.
    pub(in crate::runner) fn checkpoint_path(
        &self,
        index: u32,
    ) -> Result<Option<RelativePath>, SpawnError> {
        let spec = self.spec();
        let template = spec.options.checkpoint.as_ref().map_or(".", |it| &it.path);
        let item = self.item(index)?;
        let variables = task_variables(spec, index, item.as_deref()).with_params(&self.params);
        Ok(parse_checkpoint_path(&render(template, &variables)?)
            .map_err(TaskInputSetupError::Path)?)
    }

    fn workspace_task(&self, index: u32) -> Result<Option<Arc<WorkspaceTask>>, SpawnError> {
        let Some(workspace) = self.workspace() else {
            return Ok(None);
        };
        Ok(Some(workspace.task(index)?.ok_or(SpawnError::NoItem)?))
    }

    pub(super) fn item(&self, index: u32) -> Result<Option<Arc<TaskArrayParameter>>, SpawnError> {
        match &self.items {
            None => Ok(None),
            Some(items) => items.get(index)?.map(Some).ok_or(SpawnError::NoItem),
        }
    }

    /// Verifies the files of an item. Unlike other inputs they are verified per task, so that a
    /// missing one fails only that task.
    fn verify_item(&self, item: &TaskArrayParameter) -> Result<(), SpawnError> {
        if item.shared_file().is_some() && !self.has_matching_shared_file(item) {
            return Err(SpawnError::SharedFileMismatch(item.text.clone()));
        }
        if self
            .spec()
            .inputs
            .iter()
            .any(|input| input.source == InputSource::Item)
        {
            for hash in item.blobs() {
                self.blobs
                    .verify_cached(hash)
                    .map_err(TaskInputSetupError::Blob)?;
            }
        }
        if let (StdinSource::Item, Some(blob)) = (&self.spec().stdin, item.file()) {
            self.blobs
                .verify_cached(blob.hash)
                .map_err(SpawnError::Stdin)?;
        }
        Ok(())
    }
}

impl TaskRenderer<'_> {
    /// The key of a task's action without its input files, and with the `visible` parts of its context.
    /// `None` if the task is invalid.
    pub(crate) fn key(
        &self,
        index: u32,
        item: Option<&TaskArrayParameter>,
        visible: ContextVariables,
    ) -> Option<ActionCacheKey> {
        let variables = task_variables(self.spec(), index, item).with_params(self.params);
        let mut action = self.action(index, item, &variables, visible).ok()?;
        action.variables.append(&mut action.context.variables);
        Some(action.key())
    }

    fn spec(&self) -> &StageSpec {
        &self.job_spec.stages[usize::from(self.position)]
    }

    /// Everything of an action that follows from templates.
    fn action(
        &self,
        index: u32,
        item: Option<&TaskArrayParameter>,
        variables: &TemplateVariables,
        visible: ContextVariables,
    ) -> Result<Action, SpawnError> {
        let mut bytes_left = ARGS_ENV_BYTES_MAX;
        Ok(Action {
            program: Arc::clone(self.program),
            args: self.arguments(variables, &mut bytes_left)?,
            variables: self.environment(variables, &mut bytes_left)?,
            inputs: InputTree::default(),
            stdin: self.stdin(variables, item)?,
            outputs: outputs::render_declared(&self.spec().outputs, variables)?,
            workspace_task: None,
            context: self.context(index, variables, visible)?,
        })
    }

    fn arguments(
        &self,
        variables: &TemplateVariables,
        bytes_left: &mut usize,
    ) -> Result<Vec<Argument>, SpawnError> {
        // Leave capacity for the program name, which staging inserts at position 0.
        let mut args = Vec::with_capacity(self.spec().args.len() + 1);
        for (position, template) in (1..).zip(&self.spec().args) {
            let text = render_with_budget(bytes_left, template, variables)?;
            args.push(
                Argument::try_from(text)
                    .map_err(|source| SpawnError::Argument { position, source })?,
            );
        }
        Ok(args)
    }

    fn environment(
        &self,
        variables: &TemplateVariables,
        bytes_left: &mut usize,
    ) -> Result<Vec<(EnvName, EnvValue)>, SpawnError> {
        let mut env = Vec::new();
        for (name, template) in &self.spec().env {
            env.push(validate_variable(
                name,
                render_with_budget(bytes_left, template, variables)?,
            )?);
        }
        // Skip variables that exceed the OS length limit, with which the program could not start.
        let short = variables
            .environment()
            .filter(|(_, value)| value.len() <= STRING_BYTES_MAX);
        for (name, value) in short.filter(|(name, _)| *name != INDEX_VARIABLE) {
            env.push(validate_variable(name, value.to_owned())?);
        }
        Ok(env)
    }

    fn context(
        &self,
        index: u32,
        variables: &TemplateVariables,
        visible: ContextVariables,
    ) -> Result<AttemptContext, SpawnError> {
        let seed = self.job_spec.seed(self.job).of_task(self.position, index);
        let mut env = Vec::new();
        if visible.job {
            env.push(validate_variable("SWARM_JOB", self.job.to_hex())?);
        }
        env.push(validate_variable("SWARM_TASK", self.spec().name.clone())?);
        if visible.index {
            let index = variables.get("index").unwrap_or_default();
            env.push(validate_variable(INDEX_VARIABLE, index.to_owned())?);
        }
        if visible.seed {
            env.push(validate_variable(
                "SWARM_SEED",
                short_seed(&seed).to_string(),
            )?);
            env.push(validate_variable("SWARM_SEED_HEX", seed.to_hex())?);
        }
        Ok(AttemptContext {
            variables: env,
            seed,
            clock_start_unix_s: self.job_spec.clock_start_unix_s(self.position, index),
        })
    }

    fn stdin(
        &self,
        variables: &TemplateVariables,
        item: Option<&TaskArrayParameter>,
    ) -> Result<ActionStdin, SpawnError> {
        Ok(match &self.spec().stdin {
            StdinSource::Empty => ActionStdin::Empty,
            StdinSource::Text(template) => ActionStdin::Text(render(template, variables)?),
            StdinSource::File(hash) => ActionStdin::Blob(*hash),
            StdinSource::Input(path) => {
                ActionStdin::InputDirectory(path.parse().map_err(TaskInputSetupError::Path)?)
            }
            StdinSource::Item => match item.and_then(TaskArrayParameter::file) {
                Some(blob) => ActionStdin::Blob(blob.hash),
                None => ActionStdin::Text(variables.get("item").unwrap_or("").to_owned()),
            },
        })
    }
}

/// Validates a rendered variable.
fn validate_variable(name: &str, value: String) -> Result<(EnvName, EnvValue), SpawnError> {
    let invalid = |source| SpawnError::Variable {
        name: name.to_owned(),
        source,
    };
    Ok((
        name.parse().map_err(invalid)?,
        value.try_into().map_err(invalid)?,
    ))
}

/// Shortens a seed to 31 bits, so that it fits a signed 32-bit integer in any language.
fn short_seed(seed: &Hash) -> u32 {
    let [a, b, c, d, ..] = *seed.as_bytes();
    u32::from_le_bytes([a, b, c, d]) >> 1
}

/// Renders a template and deducts its length from the byte budget for a task's arguments and
/// variables. A short template may repeat a long item thousands of times.
fn render_with_budget(
    bytes_left: &mut usize,
    template: &str,
    variables: &TemplateVariables,
) -> Result<String, RenderError> {
    let text = render(template, variables)?;
    *bytes_left = bytes_left
        .checked_sub(text.len())
        .ok_or(RenderError::ArgsAndEnvTooLarge)?;
    Ok(text)
}
