//! Resolves a parsed `[task.NAME]` table: validates combinations of keys and loads the files it
//! refers to.

use std::collections::BTreeSet;

use bytesize::ByteSize;
use swarm_protocol::InPlaceProof;
use swarm_protocol::limits::{MEMORY_BYTES_MAX, OUTPUTS_BYTES_MAX, WAIT_MAX};
use swarm_protocol::{
    CheckpointPolicy, DYNAMIC_TASKS_FILE, Environment, ExecutableName, Hash, NativeCommandProgram,
    OutputFileSpec, PlacementConstraint, TaskArray, TaskResourceRequirements, WasmModuleProgram,
};

use super::blobs::{JobBlobLoader, PathWithTaskName, ResolvedModule};
use super::error::{
    JobFileDiagnosticCode, JobFileDiagnosticSubject, JobFileErrorCollector, JobFileErrorWithSpan,
};
use super::keys::{FAN_OUT_KEYS, PROGRAM_KEYS};
use super::syntax::Located;
use super::walk::output_matches;
use super::{conditions, fan_out, inputs, naming, template, working_directory, workspace};
use crate::parsed::{JobFileTaskDefinition, TaskDependencyConfig, TaskProgram};

impl JobFileTaskDefinition {
    /// Returns whether all of these keys were parsed without errors.
    pub(super) fn keys_are_valid(&self, keys: &[&str]) -> bool {
        !keys.iter().any(|key| self.invalid_keys.contains(key))
    }

    /// Returns whether templates may use `item`. Also true if `array`, `matrix` or `each` is
    /// invalid, to avoid follow-up errors.
    pub(super) fn has_items(&self) -> bool {
        let has_list = matches!(
            self.spec.elements,
            TaskArray::Numbers { .. } | TaskArray::List(_) | TaskArray::Json(_)
        );
        has_list || !self.keys_are_valid(FAN_OUT_KEYS)
    }

    pub(super) fn may_run_command(&self) -> bool {
        matches!(self.program, TaskProgram::Command(_) | TaskProgram::None)
    }
}

/// Validates a task table and loads its files, skipping keys that failed to parse.
pub(super) fn resolve_task(
    task: &mut JobFileTaskDefinition,
    blobs: &mut JobBlobLoader<'_>,
    diagnostics: &mut JobFileErrorCollector,
) {
    diagnostics.ok_or_record(conditions::check_placement(&task.placement));
    task.spec.name.clone_from(&task.name.value);
    task.spec.options.placement = task.placement.value.clone();
    apply_limits(task);
    diagnostics.ok_or_record(apply_resources(task));
    // Exit code 0 is always successful, so it need not be listed.
    task.spec.options.ok_exits.retain(|code| *code != 0);
    blobs.set_shared_dirs(
        task.shared_directories
            .iter()
            .map(|directory| directory.value.clone().into())
            .collect(),
    );
    if diagnostics
        .ok_or_record(fan_out::expand(task, blobs))
        .is_none()
    {
        task.invalid_keys.extend(FAN_OUT_KEYS);
    }
    blobs.set_shared_dirs(Vec::new());
    diagnostics.ok_or_record(resolve_program(task, blobs));
    diagnostics.ok_or_record(apply_persistent(task));
    diagnostics.ok_or_record(apply_checkpoint(task));
    diagnostics.ok_or_record(workspace::apply_prebuilt(task, blobs));
    diagnostics.ok_or_record(apply_secrets(task));
    let sources = task.inputs.clone();
    let mut paths: Vec<_> = sources
        .iter()
        .map(|(path, source)| (path.as_str(), &source.span))
        .collect();
    paths.sort_by_key(|(_, span)| span.start);
    diagnostics.ok_or_record(inputs::check_disjoint_paths(&paths));
    for (path, source) in &sources {
        diagnostics.ok_or_record(inputs::resolve_input(path, &source.value, task, blobs));
    }
    diagnostics.ok_or_record(working_directory::add_inputs(task, blobs));
    diagnostics.ok_or_record(inputs::resolve_stdin(task, blobs));
    match diagnostics.ok_or_record(inputs::resolve_outputs(&task.outputs)) {
        // By default, a command's outputs are all files it leaves in its working directory.
        Some(outputs) if outputs.is_empty() && matches!(task.program, TaskProgram::Command(_)) => {
            let optional = |pattern| OutputFileSpec {
                required: false,
                ..OutputFileSpec::required(pattern)
            };
            task.declared_outputs = ["*", ".*"]
                .map(|it| task.name.with_value(optional(it)))
                .into();
        }
        Some(outputs) => task.declared_outputs = outputs,
        None => task.invalid_keys.push("outputs"),
    }
    diagnostics.ok_or_record(apply_dynamic_tasks(task));
    diagnostics.ok_or_record(resolve_dependencies(task));
}

/// Sets the timeout and output size limits. Native commands get higher defaults than WebAssembly
/// modules.
fn apply_limits(task: &mut JobFileTaskDefinition) {
    let spec = &mut task.spec;
    if matches!(task.program, TaskProgram::Command(_)) {
        spec.run_ms_max = WAIT_MAX.as_secs() * 1000;
        spec.limits.outputs_bytes_max = OUTPUTS_BYTES_MAX;
    }
    // What a Python call prints is passed on in full, as for a command line of `swarm run`.
    let default_stdout_bytes_max = match task.workspace {
        Some(_) => OUTPUTS_BYTES_MAX,
        None => spec.limits.stdout_bytes_max,
    };
    spec.limits.stdout_bytes_max = task.stdout_bytes_max.unwrap_or(default_stdout_bytes_max);
    spec.run_ms_max = task.run_ms_max.unwrap_or(spec.run_ms_max);
    spec.limits.outputs_bytes_max = task
        .outputs_bytes_max
        .unwrap_or(spec.limits.outputs_bytes_max);
}

/// Rejects alternatives that differ in a generic resource, since a node chooses only between their
/// slots and memory.
fn check_same_generic_resources(task: &JobFileTaskDefinition) -> Result<(), JobFileErrorWithSpan> {
    let alternatives = &task.resources.value;
    for (name, count) in alternatives.iter().flat_map(|entry| &entry.generic) {
        let counts = alternatives.iter().map(|entry| entry.generic.get(name));
        if counts
            .map(|other| other.map(|it| it.value))
            .any(|other| other != Some(count.value))
        {
            return Err(count.error(format!(
                "`{name}` must be the same in every alternative; only `slots` and `memory` can differ"
            )));
        }
    }
    Ok(())
}

fn apply_resources(task: &mut JobFileTaskDefinition) -> Result<(), JobFileErrorWithSpan> {
    let is_command = matches!(task.program, TaskProgram::Command(_));
    let default_memory = if is_command {
        None
    } else {
        task.spec.resources.memory_bytes_max
    };
    check_same_generic_resources(task)?;
    let preferred = task.resources.value.iter().take(1);
    let generic_resources = preferred.flat_map(|entry| &entry.generic);
    for (name, count) in generic_resources {
        if !task.may_run_command() {
            return Err(count.error(format!(
                "resource `{name}` requires a `command`; WebAssembly modules cannot access the host"
            )));
        }
        task.spec
            .options
            .placement
            .require
            .push(PlacementConstraint::has_resource(
                name,
                count.value.unit_count(),
            ));
    }
    let mut alternatives: Vec<_> = task
        .resources
        .value
        .iter()
        .map(|entry| entry.reservation)
        .collect();
    let unspecified = alternatives
        .iter_mut()
        .filter(|entry| entry.memory_bytes_max.is_none());
    unspecified.for_each(|entry| entry.memory_bytes_max = default_memory);
    task.spec.resources = alternatives
        .first()
        .copied()
        .unwrap_or(TaskResourceRequirements {
            memory_bytes_max: default_memory,
            slots: 1,
        });
    task.spec.options.alternatives = alternatives.iter().skip(1).copied().collect();
    let memory_max = alternatives
        .iter()
        .filter_map(|entry| entry.memory_bytes_max)
        .max()
        .unwrap_or_default();
    let excessive = || {
        let message = format!(
            "must be at most {} for a module",
            ByteSize(MEMORY_BYTES_MAX)
        );
        task.resources
            .error(message)
            .about(JobFileDiagnosticSubject::key("resources.memory"))
            .narrow_to(Some("memory"))
    };
    let exceeds_limit = memory_max > MEMORY_BYTES_MAX && !task.may_run_command();
    if exceeds_limit {
        Err(excessive())
    } else {
        Ok(())
    }
}

/// Resolves the task's module or command, and adds the placement conditions it implies.
fn resolve_program(
    task: &mut JobFileTaskDefinition,
    blobs: &mut JobBlobLoader<'_>,
) -> Result<(), JobFileErrorWithSpan> {
    if let Some(key) = task
        .command_only_key
        .as_ref()
        .filter(|_| !task.may_run_command())
    {
        return Err(key.error(format!(
            "`{}` requires a `command`; WebAssembly modules cannot access the host",
            key.value
        )));
    }
    task.software.check(blobs.submitter().is_some())?;
    for directory in &task.shared_directories {
        naming::check_shared_dir(&directory.value).map_err(|reason| directory.error(reason))?;
        task.spec
            .options
            .placement
            .require
            .push(PlacementConstraint::has_directory(&directory.value));
    }
    let required = &mut task.spec.options.placement.require;
    required.extend(task.network.value.then(PlacementConstraint::allows_network));
    match task.program.clone() {
        TaskProgram::None if task.keys_are_valid(PROGRAM_KEYS) => {
            let message = format!(
                "task `{}` has nothing to run; set `wasm` or `command`",
                task.name.value
            );
            Err(task
                .name
                .error(message)
                .with_code(JobFileDiagnosticCode::Missing))
        }
        TaskProgram::None => Ok(()),
        TaskProgram::Module(path) => {
            let at = PathWithTaskName {
                path: &path,
                task: &task.name.value,
            };
            let module = blobs.add_module(at, &task.entry)?;
            check_memory(at, module, task)?;
            task.spec.program = module_program(module.hash, task).into();
            Ok(())
        }
        TaskProgram::Command(mut argv) => {
            let name = argv.remove(0);
            let command = name
                .value
                .parse::<ExecutableName>()
                .map_err(|error| name.error(error.to_string()))?;
            let parse_proof = |path: &Located<String>| {
                // A job file, which may come from a cloned repository, must stay in its sandbox.
                if !blobs.is_confined() {
                    return Err(
                        path.error("a job file cannot run in place; use `swarm run --in-place`")
                    );
                }
                InPlaceProof::try_from(path.value.clone()).map_err(|it| path.error(it.to_string()))
            };
            let in_place = task.in_place.as_ref().map(parse_proof).transpose()?;
            let required = &mut task.spec.options.placement.require;
            if in_place.is_some() {
                required.push(PlacementConstraint::can_run_in_place());
            } else {
                required.push(PlacementConstraint::has_command(&name.value));
                required.extend(task.trace.value.then(PlacementConstraint::can_trace));
            }
            let program = process_program(command, task);
            task.spec.program = NativeCommandProgram {
                in_place,
                ..program
            }
            .into();
            task.args.splice(0..0, argv);
            Ok(())
        }
    }
}

fn module_program(wasm: Hash, task: &JobFileTaskDefinition) -> WasmModuleProgram {
    WasmModuleProgram {
        wasm,
        entry: task.entry.clone(),
        fuel_max: task.fuel_max,
        canonical_nans: task.canonical_nans,
    }
}

fn process_program(command: ExecutableName, task: &JobFileTaskDefinition) -> NativeCommandProgram {
    let generic_resources = task
        .resources
        .value
        .iter()
        .flat_map(|choice| &choice.generic);
    NativeCommandProgram {
        command,
        environment: Environment::default(),
        persistent: task.persistent.value,
        workspace: None,
        in_place: None,
        network: task.network.value,
        offline: task.offline.value,
        trace: task.trace.value,
        shared_directories: task
            .shared_directories
            .iter()
            .map(|directory| directory.value.clone())
            .collect(),
        secrets: task
            .secrets
            .iter()
            .map(|secret| secret.value.clone())
            .collect(),
        generic_resources: generic_resources
            .map(|(name, count)| (name.clone(), count.value))
            .collect(),
    }
}

/// Validates the task's secrets and restricts the task to nodes that have them.
fn apply_secrets(task: &mut JobFileTaskDefinition) -> Result<(), JobFileErrorWithSpan> {
    let options = &mut task.spec.options;
    let mut seen = BTreeSet::new();
    for secret in &task.secrets {
        let name = &secret.value;
        if task.env.contains_key(name.as_str()) {
            return Err(secret.error(format!("`{name}` is defined in both `secrets` and `env`")));
        }
        if !seen.insert(name) {
            return Err(secret.error(format!("duplicate entry `{name}` in `secrets`")));
        }
        options
            .placement
            .require
            .push(PlacementConstraint::has_secret(name));
    }
    Ok(())
}

fn apply_checkpoint(task: &mut JobFileTaskDefinition) -> Result<(), JobFileErrorWithSpan> {
    // A module ignores what it inherits from `[defaults]`.
    let Some(checkpoint) = task
        .checkpoint
        .as_ref()
        .filter(|_| task.spec.runs_command())
    else {
        return Ok(());
    };
    if task.persistent.value {
        return Err(checkpoint
            .path
            .error("`checkpoint` cannot be combined with `persistent`"));
    }
    task.spec.options.checkpoint = Some(CheckpointPolicy {
        path: checkpoint.path.value.clone(),
        interval_ms: checkpoint.interval_ms,
        bytes_max: checkpoint.bytes_max,
    });
    Ok(())
}

/// Validates a persistent worker. It starts before its first task, so its arguments and environment
/// cannot use per-task template variables.
fn apply_persistent(task: &mut JobFileTaskDefinition) -> Result<(), JobFileErrorWithSpan> {
    if !task.persistent.value {
        return Ok(());
    }
    if task.stdin.is_some() {
        return Err(task
            .persistent
            .error("a persistent worker receives its tasks on standard input; use `inputs` instead of `stdin`"));
    }
    let texts = task
        .args
        .iter()
        .chain(task.env.values().map(|value| &value.value));
    for text in texts {
        let used = template::referenced_variables(&text.value)
            .map_err(|error| text.error(error.to_string()).narrow_to(error.fragment()))?;
        if let Some(name) = used.iter().find(|name| *name != "params") {
            let message = format!(
                "a persistent worker cannot use the per-task variable `{name}`; pass the value through `inputs`"
            );
            return Err(text.error(message));
        }
    }
    Ok(())
}

/// Rejects a module whose initial memory exceeds the task's memory limit, since it would fail on
/// every node.
fn check_memory(
    at: PathWithTaskName<'_>,
    module: ResolvedModule,
    task: &JobFileTaskDefinition,
) -> Result<(), JobFileErrorWithSpan> {
    let memory_max = task
        .spec
        .resource_choices()
        .filter_map(|entry| entry.memory_bytes_max)
        .max()
        .unwrap_or_default();
    if module.memory_bytes <= memory_max {
        return Ok(());
    }
    let initial = ByteSize(module.memory_bytes);
    let memory_max = ByteSize(memory_max);
    let required_mib = module.memory_bytes.div_ceil(1 << 20);
    let message = format!(
        "starts with {initial} of memory, but the task has {memory_max}: set `resources.memory` (`--memory`) to {required_mib}MiB"
    );
    Err(at.error(message).with_code(JobFileDiagnosticCode::Value))
}

/// Validates dynamic tasks. They are spawned as list items, so the initial tasks must come from
/// `each`, too.
fn apply_dynamic_tasks(task: &mut JobFileTaskDefinition) -> Result<(), JobFileErrorWithSpan> {
    task.spec.options.dynamic = task.dynamic.value;
    task.spec.options.fork_join.tasks_max = task.fork_join_tasks.value;
    if !task.dynamic.value {
        return match task.fork_join_tasks.value {
            Some(_) => Err(task
                .fork_join_tasks
                .error("`fork_join_tasks` requires `dynamic = true`")),
            None => Ok(()),
        };
    }
    if task.keys_are_valid(FAN_OUT_KEYS)
        && !matches!(task.spec.elements, TaskArray::List(_) | TaskArray::Json(_))
    {
        return Err(task.dynamic.error(
            "a task with `dynamic` needs `each`, because the tasks that it adds are items",
        ));
    }
    let mut outputs = task.declared_outputs.iter();
    if !outputs.any(|output| output_matches(&output.value.path, DYNAMIC_TASKS_FILE)) {
        task.declared_outputs
            .push(task.dynamic.with_value(OutputFileSpec {
                required: false,
                ..OutputFileSpec::required(DYNAMIC_TASKS_FILE)
            }));
    }
    Ok(())
}

/// Rejects duplicate entries in `needs`, and adds the dependencies implied by inputs with `from`.
fn resolve_dependencies(task: &mut JobFileTaskDefinition) -> Result<(), JobFileErrorWithSpan> {
    for (index, need) in task.needs.iter().enumerate() {
        if task.needs[..index]
            .iter()
            .any(|before| before.task.value == need.task.value)
        {
            return Err(need
                .task
                .error(format!("duplicate entry `{}` in `needs`", need.task.value)));
        }
    }
    for link in &task.upstream_inputs {
        if !task
            .needs
            .iter()
            .any(|need| need.task.value == link.task.value)
        {
            task.needs.push(TaskDependencyConfig {
                task: link.task.clone(),
                ..TaskDependencyConfig::default()
            });
        }
    }
    Ok(())
}
