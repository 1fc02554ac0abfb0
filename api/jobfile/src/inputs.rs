//! Resolves a task's `stdin`, `inputs` and `outputs`.
//!
//! Invariant: every path inside the sandbox is relative, normalized and within its root directory,
//! and no path is nested inside another.

use std::ops::Range;

use bytesize::ByteSize;
use swarm_protocol::{
    InputSource, InputSpec, InputStagingMode, OutputFileSpec, StdinSource, check_output,
    check_outputs,
};

use super::blobs::{JobBlobLoader, PathWithTaskName};
use super::error::{JobFileDiagnosticCode, JobFileErrorWithSpan};
use super::naming;
use super::syntax::Located;
use super::template::is_template;
use super::walk::ALL_OUTPUTS;
use crate::parsed::{
    DeclaredTaskOutputs, InputSourceConfig, JobFileInputSource, JobFileTaskDefinition,
    UpstreamInput,
};

/// Maximum size of a file used as standard input, which is held in memory.
pub const STDIN_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// The `path` value that selects an upstream task's standard output instead of an output file.
pub(super) const STDOUT: &str = "stdout";
/// The `as` value that puts the files of all upstream tasks directly in the input directory,
/// without per-task subdirectories.
pub(super) const FLAT_LAYOUT: &str = ".";
/// Name of the hidden input that pipes an upstream task's output to standard input.
const PIPED_STDIN_INPUT: &str = ".stdin";
/// Maximum number of files that one input takes from an upstream stage. Each becomes a hard link on
/// the executing node.
pub const UPSTREAM_FILES_MAX: u32 = 1 << 17;

/// Resolves the task's standard input. Rejects oversized files, because the executing node holds
/// standard input in memory.
pub(super) fn resolve_stdin(
    task: &mut JobFileTaskDefinition,
    blobs: &mut JobBlobLoader<'_>,
) -> Result<(), JobFileErrorWithSpan> {
    let Some(InputSourceConfig {
        kind: Some(origin),
        path,
        ..
    }) = &task.stdin
    else {
        return Ok(());
    };
    let (stdin, span, largest) = match origin {
        JobFileInputSource::Text(text) => (StdinSource::Text(text.value.clone()), &text.span, 0),
        JobFileInputSource::Task(upstream) => {
            let located = |text: &str| Located {
                value: text.to_owned(),
                span: upstream.span.clone(),
            };
            let path = path.clone().unwrap_or_else(|| located(STDOUT));
            let name = Some(located("{{ index }}"));
            task.upstream_inputs.push(UpstreamInput {
                input: PIPED_STDIN_INPUT.to_owned(),
                task: upstream.clone(),
                path,
                name,
            });
            (
                StdinSource::Input(PIPED_STDIN_INPUT.to_owned()),
                &upstream.span,
                0,
            )
        }
        JobFileInputSource::Item(at) => {
            check_items(task, at)?;
            (
                StdinSource::Item,
                &at.span,
                task.items
                    .iter()
                    .filter_map(|item| item.file())
                    .map(|blob| blob.len)
                    .max()
                    .unwrap_or(0),
            )
        }
        JobFileInputSource::File(path) => {
            let (hash, len) = blobs.add_file(PathWithTaskName {
                path,
                task: &task.name.value,
            })?;
            (StdinSource::File(hash), &path.span, len)
        }
        _ => return Ok(()),
    };
    if largest > STDIN_BYTES_MAX {
        let limit = ByteSize(STDIN_BYTES_MAX);
        let message =
            format!("`stdin` exceeds the size limit of {limit}; pass large files through `inputs`");
        return Err(
            JobFileErrorWithSpan::new(span, message).with_code(JobFileDiagnosticCode::Limit)
        );
    }
    task.spec.stdin = stdin;
    Ok(())
}

fn check_items(task: &JobFileTaskDefinition, at: &Located<()>) -> Result<(), JobFileErrorWithSpan> {
    if task.items.iter().any(|item| item.shared_file().is_some()) {
        return Err(at.error("files in shared `folders` are not uploaded; pass their path to the program with `{{ item }}`"));
    }
    let message = "`item` requires `array` or `each`, but this task has neither";
    if task.has_items() {
        Ok(())
    } else {
        Err(at
            .error(message)
            .with_code(JobFileDiagnosticCode::Reference))
    }
}

/// Resolves one entry of `inputs` and adds it to the task.
pub(super) fn resolve_input(
    path: &str,
    source: &InputSourceConfig,
    task: &mut JobFileTaskDefinition,
    blobs: &mut JobBlobLoader<'_>,
) -> Result<(), JobFileErrorWithSpan> {
    let at = |path| PathWithTaskName {
        path,
        task: &task.name.value,
    };
    let (Some(origin), here) = (&source.kind, &source.workdir) else {
        return Ok(());
    };
    if here.value != InputStagingMode::Absent && !task.may_run_command() {
        return Err(here.error(
            "`here` requires a `command`; WebAssembly modules read their inputs from `/in`",
        ));
    }
    if here.value != InputStagingMode::Absent && task.persistent.value {
        return Err(here.error("a persistent worker cannot use `here`; it reads inputs from `in` in each task's directory"));
    }
    let found = match origin {
        JobFileInputSource::Glob(path) => Some((path, blobs.add_glob(at(path), &source.exclude)?)),
        JobFileInputSource::Dir(path) => Some((path, blobs.add_dir(at(path), &source.exclude)?)),
        _ => None,
    };
    let source = match origin {
        JobFileInputSource::File(path) => blobs
            .add_file(at(path))
            .map(|(hash, _)| InputSource::File(hash))?,
        JobFileInputSource::Blob(name) => InputSource::File(blobs.add_reference(at(name))?),
        JobFileInputSource::Text(text) => {
            let bytes = text.value.clone().into_bytes();
            InputSource::File(blobs.add_bytes(bytes))
        }
        // Downloads start once the whole job file is known to be valid.
        JobFileInputSource::Url(_) if blobs.submitter().is_some() => return Ok(()),
        JobFileInputSource::Url(url) => {
            return Err(url.error(
                "nodes do not download URLs; submit the job with `swarm submit`, or upload the file",
            ));
        }
        JobFileInputSource::Item(at) => check_items(task, at).map(|()| InputSource::Item)?,
        JobFileInputSource::Task(upstream) => {
            let output = source
                .path
                .clone()
                .unwrap_or_else(|| upstream.with_value(ALL_OUTPUTS.to_owned()));
            let link = UpstreamInput {
                input: path.into(),
                task: upstream.clone(),
                path: output,
                name: source.name.clone(),
            };
            task.upstream_inputs.push(link);
            return Ok(());
        }
        _ => {
            let Some((path, found)) = found else {
                return Ok(());
            };
            let files: Vec<_> = found.into_iter().map(|found| found.file).collect();
            InputSource::Tree(blobs.add_list(at(path), &files)?)
        }
    };
    task.spec.inputs.push(InputSpec {
        path: path.to_owned(),
        source,
        workdir: here.value,
    });
    Ok(())
}

/// Validates the declared outputs (a list of path templates, or a table keyed by them) and returns
/// them in source order.
pub(super) fn resolve_outputs(
    outputs: &DeclaredTaskOutputs,
) -> Result<Vec<Located<OutputFileSpec>>, JobFileErrorWithSpan> {
    let from_list = outputs.paths.iter().map(|path| Located {
        value: OutputFileSpec::required(path.value.trim_end_matches('/')),
        span: path.span.clone(),
    });
    let from_table = outputs.rules.iter().map(|(path, rule)| {
        let required = rule.value.required.unwrap_or(true);
        let bytes_max = rule.value.bytes_max;
        Located {
            value: OutputFileSpec {
                path: path.trim_end_matches('/').into(),
                required,
                bytes_max,
            },
            span: rule.span.clone(),
        }
    });
    let mut outputs: Vec<_> = if outputs.rules.is_empty() {
        from_list.collect()
    } else {
        from_table.collect()
    };
    outputs.sort_by_key(|output| output.span.start);
    // Templated paths are validated later, after rendering.
    let literal = outputs
        .iter()
        .filter(|output| !is_template(&output.value.path));
    let paths: Vec<_> = literal
        .map(|output| (output.value.path.as_str(), &output.span))
        .collect();
    paths
        .iter()
        .try_for_each(|(path, span)| check_output_path(path, span))?;
    check_disjoint_paths(&paths)?;
    check_outputs(paths.iter().map(|(path, _)| *path)).map_err(|error| {
        let first = paths.first();
        let last = paths.last();
        let span = first
            .zip(last)
            .map_or(0..0, |((_, first), (_, last))| first.start..last.end);
        JobFileErrorWithSpan::new(&span, error.to_string())
    })?;
    Ok(outputs)
}

pub(super) fn check_output_path(
    path: &str,
    span: &Range<usize>,
) -> Result<(), JobFileErrorWithSpan> {
    check_output(path)
        .map_err(|reason| JobFileErrorWithSpan::new(span, format!("the path `{path}` {reason}")))
}

/// Rejects duplicate paths and paths nested inside one another.
pub(super) fn check_disjoint_paths(
    paths: &[(&str, &Range<usize>)],
) -> Result<(), JobFileErrorWithSpan> {
    for (index, (path, span)) in paths.iter().enumerate() {
        for (before, _) in &paths[..index] {
            if path == before {
                return Err(JobFileErrorWithSpan::new(
                    span,
                    format!("duplicate path `{path}`"),
                ));
            }
            let inside = |outer: &str, inner: &str| {
                inner
                    .strip_prefix(outer)
                    .is_some_and(|rest| rest.starts_with('/'))
            };
            if inside(before, path) || inside(path, before) {
                let message =
                    format!("paths `{path}` and `{before}` conflict: one is inside the other");
                return Err(JobFileErrorWithSpan::new(span, message));
            }
        }
    }
    Ok(())
}

/// Returns whether a rendered `as` template is a valid file name without directories.
pub(super) fn is_file_name(name: &str) -> bool {
    !name.contains('/') && naming::check_input_path(name).is_ok()
}
