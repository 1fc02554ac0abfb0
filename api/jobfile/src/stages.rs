//! Converts task tables into the topologically sorted stages of a job spec.
//!
//! Invariants:
//! - A stage comes after all of its dependencies, and otherwise in source order.
//! - Every template has been rendered for the first and last task of its stage, and for up to 1,000
//!   items of a list.

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;

use swarm_protocol::{
    InputSource, InputSpec, InputStagingMode, PerTaskDependencySpec, StageSpec, TaskArray,
    UpstreamOutputSelector,
};

use super::error::{
    JobFileDiagnosticCode, JobFileErrorCollector, JobFileErrorWithSpan, format_list, suggestion,
};
use super::inputs::{FLAT_LAYOUT, STDOUT, UPSTREAM_FILES_MAX, check_output_path, is_file_name};
use super::keys::FAN_OUT_KEYS;
use super::syntax::LocatedString;
use super::template::{
    self, ARGS_ENV_BYTES_MAX, JobParams, TemplateVariables, is_template, render_output_path,
};
use super::walk::{is_glob, output_matches, selects_output};
use crate::parsed::{
    InputSourceConfig, JobFileInputSource, JobFileTaskDefinition, TaskDependencyConfig,
    UpstreamInput,
};

/// Number of tasks whose output paths are rendered to detect collisions. This takes a few
/// milliseconds.
const CHECKED_OUTPUT_TASKS_MAX: u32 = 10_000;
/// Number of list items for which all templates are test-rendered, since one line may lack a column
/// that others have.
const CHECKED_ITEMS_MAX: u32 = 1000;

/// Returns the task indices in dependency order, preserving source order where possible.
fn topological_order(
    tasks: &[JobFileTaskDefinition],
    diagnostics: &mut JobFileErrorCollector,
) -> Vec<usize> {
    let mut order = Vec::with_capacity(tasks.len());
    (0..tasks.len())
        .for_each(|index| visit(tasks, index, &mut Vec::new(), &mut order, diagnostics));
    order
}

/// Appends a task to `order` after its dependencies (depth-first). `path` holds the tasks being
/// visited, each with the `needs` entry that leads to the next.
fn visit<'t>(
    tasks: &'t [JobFileTaskDefinition],
    index: usize,
    path: &mut Vec<(usize, &'t LocatedString)>,
    order: &mut Vec<usize>,
    diagnostics: &mut JobFileErrorCollector,
) {
    if order.contains(&index) {
        return;
    }
    if let Some(start) = path.iter().position(|(task, _)| *task == index) {
        return diagnostics.record(cycle_error(&tasks[index], &path[start..]));
    }
    for need in &tasks[index].needs {
        if let Some(needed) = diagnostics.ok_or_record(find_task(tasks, &need.task)) {
            path.push((index, &need.task));
            visit(tasks, needed, path, order, diagnostics);
            path.pop();
        }
    }
    order.push(index);
}

fn find_task(
    tasks: &[JobFileTaskDefinition],
    need: &LocatedString,
) -> Result<usize, JobFileErrorWithSpan> {
    let unknown = || {
        let hint = suggestion(
            &need.value,
            tasks.iter().map(|task| task.name.value.as_str()),
        );
        need.error(format!("unknown task `{}`{hint}", need.value))
            .with_code(JobFileDiagnosticCode::Reference)
    };
    tasks
        .iter()
        .position(|task| task.name.value == need.value)
        .ok_or_else(unknown)
}

/// Reports a dependency cycle (`` `a` needs `b`, which needs `a` ``) at its first `needs` entry.
fn cycle_error(
    first: &JobFileTaskDefinition,
    path: &[(usize, &LocatedString)],
) -> JobFileErrorWithSpan {
    let steps: Vec<String> = path
        .iter()
        .map(|(_, need)| format!("needs `{}`", need.value))
        .collect();
    let name = &first.name.value;
    let message = match path {
        [_] => format!("task `{name}` depends on itself"),
        _ => format!("dependency cycle: `{name}` {}", steps.join(", which ")),
    };
    path[0]
        .1
        .error(message)
        .with_code(JobFileDiagnosticCode::Cycle)
}

/// A stage spec together with the task table it was built from.
struct StageSpecWithSourceTable<'t> {
    spec: StageSpec,
    task: &'t JobFileTaskDefinition,
    params: JobParams,
}

/// Builds one stage per task table, in dependency order.
pub(super) fn build(
    tasks: &[JobFileTaskDefinition],
    params: &JobParams,
    diagnostics: &mut JobFileErrorCollector,
) -> Vec<StageSpec> {
    let mut built: Vec<StageSpecWithSourceTable<'_>> = Vec::with_capacity(tasks.len());
    for index in topological_order(tasks, diagnostics) {
        let next = build_stage(&tasks[index], &built, params, diagnostics);
        built.push(next);
    }
    built.into_iter().map(|built| built.spec).collect()
}

fn build_stage<'t>(
    task: &'t JobFileTaskDefinition,
    earlier_stages: &[StageSpecWithSourceTable<'t>],
    params: &JobParams,
    diagnostics: &mut JobFileErrorCollector,
) -> StageSpecWithSourceTable<'t> {
    let position = |name: &LocatedString| {
        (0_u16..)
            .zip(earlier_stages)
            .find(|(_, built)| built.spec.name == name.value)
    };
    let mut spec = task.spec.clone();
    // This shard size is provisional: only the node that signs the job knows the size of the swarm.
    spec.shard_tasks = StageSpec::shard_tasks_for(spec.count, 1);
    spec.args = task.args.iter().map(|arg| arg.value.clone()).collect();
    spec.env = task
        .env
        .iter()
        .map(|(name, value)| (name.clone(), value.value.value.clone()))
        .collect();
    spec.outputs = task
        .declared_outputs
        .iter()
        .map(|output| output.value.clone())
        .collect();
    for (need, (stage, _)) in task
        .needs
        .iter()
        .filter_map(|need| Some((need, position(&need.task)?)))
    {
        spec.needs.push(stage);
        spec.options
            .needs_finished
            .extend(need.allow_failure.then_some(stage));
        let names: Vec<String> = need.same.iter().map(|name| name.value.clone()).collect();
        spec.options
            .needs_per_task
            .extend((!names.is_empty()).then_some(PerTaskDependencySpec { stage, names }));
    }
    spec.needs.sort_unstable();
    for upstream_input in &task.upstream_inputs {
        if let Some((stage, upstream)) = position(&upstream_input.task) {
            spec.inputs
                .extend(diagnostics.ok_or_record(resolve_upstream_input(
                    upstream_input,
                    &task.needs,
                    stage,
                    upstream,
                )));
        }
    }
    let built = StageSpecWithSourceTable {
        spec,
        task,
        params: params.clone(),
    };
    if task.keys_are_valid(FAN_OUT_KEYS) {
        for need in &task.needs {
            if let Some((_, upstream)) = position(&need.task)
                .filter(|(_, upstream)| upstream.task.keys_are_valid(FAN_OUT_KEYS))
            {
                diagnostics.ok_or_record(check_elementwise_dependency(
                    need,
                    &built.spec,
                    &upstream.spec,
                ));
            }
        }
        check_templates(&built, diagnostics);
        diagnostics.ok_or_record(check_output_collisions(&built));
    }
    built
}

/// Rejects an element-wise dependency if the two stages do not share its variables, or if a task
/// has no upstream counterpart.
fn check_elementwise_dependency(
    need: &TaskDependencyConfig,
    downstream: &StageSpec,
    upstream: &StageSpec,
) -> Result<(), JobFileErrorWithSpan> {
    let known = matchable_variables(&upstream.elements);
    let shared: Vec<&str> = matchable_variables(&downstream.elements)
        .into_iter()
        .filter(|name| known.contains(name))
        .collect();
    let are_numbers = matches!(
        (&downstream.elements, &upstream.elements),
        (TaskArray::Numbers { .. }, TaskArray::Numbers { .. })
    );
    let downstream_name = &downstream.name;
    let task = &need.task.value;
    for name in &need.same {
        let message = match &*name.value {
            unknown if !shared.contains(&unknown) => {
                let hint = suggestion(unknown, shared.iter().copied());
                format!(
                    "`{downstream_name}` and `{task}` do not share the variable `{unknown}`{hint}"
                )
            }
            alone @ ("index" | "item") if need.same.len() > 1 => {
                format!("`{alone}` cannot be combined with other variables in `same`")
            }
            "item" if !are_numbers && downstream.elements != upstream.elements => {
                format!(
                    "matching on `item` requires `{downstream_name}` and `{task}` to use the same list"
                )
            }
            name => match find_unmatched_value(name, downstream, upstream) {
                Some(value) => format!(
                    "`{task}` has no element with `{name}` = {value}, which `{downstream_name}` needs"
                ),
                None => continue,
            },
        };
        return Err(name
            .error(message)
            .with_code(JobFileDiagnosticCode::Reference));
    }
    Ok(())
}

/// Returns a value of the variable `name` that occurs in the downstream stage but not in the
/// upstream stage.
fn find_unmatched_value(
    name: &str,
    downstream: &StageSpec,
    upstream: &StageSpec,
) -> Option<String> {
    let numbers = |stage: &StageSpec| match &stage.elements {
        _ if name == "index" => Some(0..i64::from(stage.count)),
        TaskArray::Numbers { start } => Some(*start..start.saturating_add(stage.count.into())),
        _ => None,
    };
    match numbers(downstream).zip(numbers(upstream)) {
        Some((downstream, upstream)) if downstream.start < upstream.start => {
            Some(downstream.start.to_string())
        }
        Some((downstream, upstream)) if downstream.end > upstream.end => {
            Some((downstream.end - 1).to_string())
        }
        Some(_) => None,
        None => matrix_values(&downstream.elements, name)
            .difference(&matrix_values(&upstream.elements, name))
            .next()
            .cloned(),
    }
}

/// Returns the variables that an element-wise dependency can match on.
fn matchable_variables(elements: &TaskArray) -> Vec<&str> {
    let item = matches!(
        elements,
        TaskArray::Numbers { .. } | TaskArray::List(_) | TaskArray::Json(_)
    );
    ["index"]
        .into_iter()
        .chain(item.then_some("item"))
        .chain(elements.names())
        .collect()
}

/// Returns all values of a matrix variable.
fn matrix_values(elements: &TaskArray, name: &str) -> BTreeSet<String> {
    let index = elements.names().iter().position(|known| *known == name);
    match (elements, index) {
        (TaskArray::Matrix(axes), Some(index)) => axes[index].values.iter().cloned().collect(),
        (TaskArray::Combinations { rows, .. }, Some(index)) => {
            rows.iter().map(|row| row[index].clone()).collect()
        }
        _ => BTreeSet::new(),
    }
}

impl StageSpecWithSourceTable<'_> {
    fn variables(&self, index: u32) -> TemplateVariables {
        template::task_variables(&self.spec, index, self.task.items.get(index as usize))
            .with_params(&self.params)
    }
}

/// Test-renders a stage's templates, so that errors are reported at submission instead of at run
/// time.
fn check_templates(built: &StageSpecWithSourceTable<'_>, diagnostics: &mut JobFileErrorCollector) {
    let count = built.spec.count;
    let sample_size = if built.task.items.is_empty() {
        1
    } else {
        count.min(CHECKED_ITEMS_MAX)
    };
    let sample = (0..sample_size).chain((sample_size < count).then_some(count - 1));
    for variables in sample.map(|index| built.variables(index)) {
        let errors_before = diagnostics.len();
        check_task_templates(built.task, &variables, diagnostics);
        // The remaining tasks most likely have the same error.
        if diagnostics.len() > errors_before {
            return;
        }
    }
}

fn check_task_templates(
    task: &JobFileTaskDefinition,
    variables: &TemplateVariables,
    diagnostics: &mut JobFileErrorCollector,
) {
    let mut bytes = 0;
    for arg in &task.args {
        bytes += diagnostics
            .ok_or_record(render_argument(arg, variables))
            .map_or(0, |text| text.len() + 1);
    }
    for (name, value) in &task.env {
        bytes += diagnostics
            .ok_or_record(render_argument(&value.value, variables))
            .map_or(0, |text| name.len() + text.len() + 2);
    }
    if bytes > ARGS_ENV_BYTES_MAX {
        let message = format!(
            "the arguments and environment of task `{}` exceed {ARGS_ENV_BYTES_MAX} bytes",
            task.name.value
        );
        diagnostics.record(
            task.name
                .error(message)
                .with_code(JobFileDiagnosticCode::Limit),
        );
    }
    for output in task
        .declared_outputs
        .iter()
        .filter(|output| is_template(&output.value.path))
    {
        let path = render(&output.with_value(output.value.path.clone()), variables);
        diagnostics.ok_or_record(
            path.and_then(|path| check_output_path(path.trim_start_matches("./"), &output.span)),
        );
    }
    if let Some(checkpoint) = &task.checkpoint {
        let outside = |_| {
            checkpoint.path.error(
                "the checkpoint must be a path inside the working directory, such as \"state/\"",
            )
        };
        let path = render(&checkpoint.path, variables);
        diagnostics.ok_or_record(
            path.and_then(|path| template::parse_checkpoint_path(&path).map_err(outside)),
        );
    }
    if let Some(InputSourceConfig {
        kind: Some(JobFileInputSource::Text(text)),
        ..
    }) = &task.stdin
    {
        diagnostics.ok_or_record(render(text, variables));
    }
}

/// Renders an argument or environment variable, rejecting NUL characters, which would truncate it.
fn render_argument(
    template: &LocatedString,
    variables: &TemplateVariables,
) -> Result<String, JobFileErrorWithSpan> {
    let text = render(template, variables)?;
    let nul =
        || template.error("arguments and environment variables must not contain NUL characters");
    if text.contains('\0') {
        Err(nul())
    } else {
        Ok(text)
    }
}

fn render(
    template: &LocatedString,
    variables: &TemplateVariables,
) -> Result<String, JobFileErrorWithSpan> {
    template::render(&template.value, variables).map_err(|error| {
        template
            .error(error.to_string())
            .narrow_to(error.fragment())
            .with_code(JobFileDiagnosticCode::Template)
    })
}

fn resolve_upstream_input(
    upstream_input: &UpstreamInput,
    needs: &[TaskDependencyConfig],
    stage: u16,
    upstream: &StageSpecWithSourceTable<'_>,
) -> Result<InputSpec, JobFileErrorWithSpan> {
    let UpstreamInput {
        input,
        task,
        path,
        name,
    } = upstream_input;
    let is_dir = path.value.ends_with('/');
    let path = &path.with_value(path.value.trim_end_matches('/').to_owned());
    if upstream.task.keys_are_valid(&["outputs"]) {
        check_output_is_declared(&upstream.spec, path)?;
    }
    let name = name
        .clone()
        .unwrap_or_else(|| default_file_name(&upstream.spec, path, is_dir));
    let same = needs
        .iter()
        .find(|need| need.task.value == task.value)
        .map_or(&[][..], |need| &need.same);
    if upstream.task.keys_are_valid(FAN_OUT_KEYS) {
        check_upstream_file_count(upstream, &task.span, same)?;
        check_input_file_names(upstream, &name, same)?;
    }
    // A declared output that is called `stdout` takes precedence over the captured output.
    let is_stdout = path.value == STDOUT
        && upstream
            .spec
            .outputs
            .iter()
            .all(|output| output.path != STDOUT);
    let output = if is_stdout {
        UpstreamOutputSelector::Stdout
    } else {
        UpstreamOutputSelector::Files(path.value.clone())
    };
    let name = Some(name.value).filter(|name| name != FLAT_LAYOUT);
    Ok(InputSpec {
        path: input.clone(),
        workdir: InputStagingMode::Absent,
        source: InputSource::From {
            stage,
            output,
            name,
        },
    })
}

/// Rejects an input that would collect more upstream files than a node hard-links into one
/// directory.
fn check_upstream_file_count(
    upstream: &StageSpecWithSourceTable<'_>,
    span: &Range<usize>,
    same: &[LocatedString],
) -> Result<(), JobFileErrorWithSpan> {
    let StageSpec { name, count, .. } = &upstream.spec;
    if !same.is_empty() || *count <= UPSTREAM_FILES_MAX {
        return Ok(());
    }
    let message = format!(
        "`{name}` has {count} tasks, but an input can read from at most {UPSTREAM_FILES_MAX}; combine them in intermediate stages"
    );
    Err(JobFileErrorWithSpan::new(span, message).with_code(JobFileDiagnosticCode::Limit))
}

/// Rejects templated output paths that collide between tasks, since these outputs are downloaded
/// into one directory.
fn check_output_collisions(
    built: &StageSpecWithSourceTable<'_>,
) -> Result<(), JobFileErrorWithSpan> {
    let outputs = &built.spec.outputs;
    if outputs.is_empty() || !outputs.iter().all(|output| is_template(&output.path)) {
        return Ok(());
    }
    let mut seen = HashSet::new();
    for variables in
        (0..built.spec.count.min(CHECKED_OUTPUT_TASKS_MAX)).map(|index| built.variables(index))
    {
        for output in &built.task.declared_outputs {
            // Render errors have already been reported by `check_templates`.
            let Ok(path) = render_output_path(&output.value.path, &variables) else {
                return Ok(());
            };
            let message = format!(
                "multiple tasks would write `{path}`; make the path unique, for example with `{{{{ index }}}}`"
            );
            if !seen.insert(path) {
                return Err(output.error(message));
            }
        }
    }
    Ok(())
}

fn check_output_is_declared(
    upstream: &StageSpec,
    path: &LocatedString,
) -> Result<(), JobFileErrorWithSpan> {
    let path_matches = |output: &str| match is_glob(&path.value) {
        true => is_template(output) || is_glob(output) || selects_output(&path.value, output),
        false => output_matches(output, &path.value),
    };
    if path.value == STDOUT
        || upstream
            .outputs
            .iter()
            .any(|output| path_matches(&output.path))
    {
        return Ok(());
    }
    if upstream.outputs.is_empty() {
        let message = format!(
            "task `{}` declares no outputs; use `path = \"{STDOUT}\"` to read its standard output",
            upstream.name
        );
        return Err(path
            .error(message)
            .with_code(JobFileDiagnosticCode::Reference));
    }
    let declared = format_list(upstream.outputs.iter().map(|output| output.path.as_str()));
    let message = format!(
        "`{}` is not an output of task `{}`, which declares {declared}",
        path.value, upstream.name
    );
    Err(path
        .error(message)
        .with_code(JobFileDiagnosticCode::Reference))
}

/// Returns the default `as` template: the output's file name, prefixed with the task index if there
/// are multiple tasks. For a directory or glob, all files share one directory, or get one per task
/// if their names could collide.
fn default_file_name(upstream: &StageSpec, path: &LocatedString, is_dir: bool) -> LocatedString {
    let file_name = path.value.rsplit('/').next().unwrap_or(&path.value);
    let names_are_unique = upstream.count == 1
        || upstream
            .outputs
            .iter()
            .all(|output| is_template(&output.path));
    let text = if (is_dir || is_glob(&path.value)) && !is_template(&path.value) {
        if names_are_unique {
            FLAT_LAYOUT.to_owned()
        } else {
            "{{ index }}".to_owned()
        }
    } else if upstream.count == 1 || is_template(&path.value) {
        file_name.to_owned()
    } else {
        format!("{{{{ index }}}}-{file_name}")
    };
    path.with_value(text)
}

/// Rejects an `as` template that renders to an invalid file name, or to the same name for two files
/// in one directory.
fn check_input_file_names(
    upstream: &StageSpecWithSourceTable<'_>,
    name: &LocatedString,
    same: &[LocatedString],
) -> Result<(), JobFileErrorWithSpan> {
    if name.value == FLAT_LAYOUT {
        return Ok(());
    }
    let mut seen = HashSet::new();
    for index in 0..upstream.spec.count.min(UPSTREAM_FILES_MAX) {
        let variables = upstream.variables(index);
        let text = render(name, &variables)?;
        let for_task = format!("for task {}[{index}]", upstream.spec.name);
        if !is_file_name(&text) {
            return Err(name.error(format!(
                "`as` renders to `{text}` {for_task}, which is not a valid file name"
            )));
        }
        let group: Vec<String> = same
            .iter()
            .map(|name| variables.get(&name.value).unwrap_or_default().to_owned())
            .collect();
        if !seen.insert((group, text.clone())) {
            return Err(name.error(format!(
                "`as` renders to the duplicate file name `{text}` {for_task}"
            )));
        }
    }
    Ok(())
}
