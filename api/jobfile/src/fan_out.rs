//! Expands `array`, `matrix` and `each` into the tasks of a stage.
//!
//! The task count is between 1 and `STAGE_TASKS_MAX`. Only a matrix with `exclude` or `include` is
//! enumerated to compute it.

use std::collections::BTreeMap;

use swarm_protocol::limits::{AXES_MAX, AXIS_VALUES_MAX, COMBINATIONS_MAX};
use swarm_protocol::{
    BlobRef, InputTreeFile, ParameterMatrixAxis, STAGE_TASKS_MAX, TaskArray, TaskArrayParameter,
    TaskParameterFiles,
};

use super::blob_sets::read_blob_sets;
use super::blobs::{JobBlobLoader, MatchedFile, PathWithTaskName};
use super::error::{
    JobFileDiagnosticCode, JobFileDiagnosticSubject, JobFileErrorWithSpan, suggestion,
};
use super::schema::{JobFileValueSchema, list, parsed_string, scalar};
use super::syntax::{Located, LocatedString};
use super::working_directory;
use crate::parsed::{
    InputSourceConfig, JobFileInputSource, JobFileParameterMatrix, JobFileTaskDefinition,
    TaskFanOutConfig,
};
use crate::syntax::TableEntries;

/// Maximum number of entries in a matrix's `exclude` or `include`. Each entry is compared with
/// every combination.
pub(super) const MATRIX_OVERRIDES_MAX: usize = 256;

/// Maximum number of items listed inline in a job file.
pub(super) const ITEMS_MAX: usize = 10_000;

/// Parses a half-open range `A..B` into its start and length.
pub(super) fn range() -> JobFileValueSchema<(i64, u64)> {
    const EXPECTED: &str = "a range such as \"0..1000\"";
    let read = |text: &str| {
        let (start, end) = text.split_once("..")?;
        let (start, end): (i64, i64) = (start.trim().parse().ok()?, end.trim().parse().ok()?);
        Some((start, if end > start { end.abs_diff(start) } else { 0 }))
    };
    parsed_string(EXPECTED, move |value| {
        read(&value.text()).ok_or_else(|| value.command_line_error(format!("must be {EXPECTED}")))
    })
}

/// Parses the values of a matrix axis, given as a list or a range.
pub(super) fn axis() -> JobFileValueSchema<Vec<String>> {
    list("values", scalar().map_value(|word| word.value)).or_shorthand(
        range(),
        |values, (start, count)| {
            // Truncate an oversized range to one value more than the limit, so that `expand_matrix`
            // still reports the limit as exceeded.
            *values = (start..)
                .take(count.min(AXIS_VALUES_MAX as u64 + 1) as usize)
                .map(|it| it.to_string())
                .collect();
        },
    )
}

/// Determines the number of tasks in a table and their per-task values.
pub(super) fn expand(
    task: &mut JobFileTaskDefinition,
    blobs: &mut JobBlobLoader<'_>,
) -> Result<(), JobFileErrorWithSpan> {
    let name = &task.name.value;
    let (key, elements, count, location) = match &task.fan_out {
        TaskFanOutConfig::Single => return Ok(()),
        TaskFanOutConfig::Array(range) => {
            let (start, count) = range.value;
            (
                "array",
                TaskArray::Numbers { start },
                count.into(),
                range.with_value(()),
            )
        }
        TaskFanOutConfig::Matrix(matrix) => {
            let (elements, count) = expand_matrix(matrix)?;
            ("matrix", elements, count, matrix.with_value(()))
        }
        TaskFanOutConfig::Each(source) => {
            let (elements, items) = expand_each(&source.value, name, blobs)?;
            task.items = items;
            (
                "each",
                elements,
                task.items.len() as u128,
                source.with_value(()),
            )
        }
    };
    let message = match u32::try_from(count) {
        Ok(0) => {
            let reason = if key == "array" {
                " (the end of a range is exclusive)"
            } else {
                ""
            };
            let message = format!("is empty{reason}, so there is nothing to run");
            return Err(location
                .error(message)
                .about(JobFileDiagnosticSubject::key(key).of_task(name)));
        }
        Ok(count) if count <= STAGE_TASKS_MAX => {
            (task.spec.elements, task.spec.count) = (elements, count);
            return Ok(());
        }
        _ => {
            let count = if count == u128::MAX {
                "more than 2^128".to_owned()
            } else {
                count.to_string()
            };
            format!("task `{name}` expands to {count} tasks, but the limit is {STAGE_TASKS_MAX}")
        }
    };
    Err(location.error(message))
}

fn expand_matrix(
    matrix: &Located<JobFileParameterMatrix>,
) -> Result<(TaskArray, u128), JobFileErrorWithSpan> {
    let JobFileParameterMatrix {
        axes,
        exclude,
        include,
    } = &matrix.value;
    let mut declared_axes: Vec<_> = axes.iter().collect();
    declared_axes.sort_by_key(|(_, values)| values.span.start);
    if declared_axes.len() > AXES_MAX {
        return Err(matrix
            .error(format!("a matrix can have at most {AXES_MAX} axes"))
            .with_code(JobFileDiagnosticCode::Limit));
    }
    for (index, (name, values)) in declared_axes.iter().enumerate() {
        let reason = match values.value.len() {
            0 => "is empty, so there is nothing to run".to_owned(),
            // Axes `x` and `X` would both map to the environment variable `SWARM_MATRIX_X`.
            _ if declared_axes[..index]
                .iter()
                .any(|(before, _)| before.eq_ignore_ascii_case(name)) =>
            {
                "differs from another axis only by case".to_owned()
            }
            1..=AXIS_VALUES_MAX => continue,
            _ => format!("has more than {AXIS_VALUES_MAX} values; use `array` for a long range"),
        };
        return Err(values.error(format!("axis `{name}` {reason}")));
    }
    let product = declared_axes.iter().try_fold(1_u128, |product, (_, it)| {
        product.checked_mul(it.value.len() as u128)
    });
    let count = if declared_axes.is_empty() {
        0
    } else {
        product.unwrap_or(u128::MAX)
    };
    let axis = |(name, values): (&String, &Located<Vec<String>>)| ParameterMatrixAxis {
        name: name.clone(),
        values: values.value.clone(),
    };
    let axes: Vec<ParameterMatrixAxis> = declared_axes.into_iter().map(axis).collect();
    if exclude.is_empty() && include.is_empty() {
        return Ok((TaskArray::Matrix(axes), count));
    }
    if count > COMBINATIONS_MAX as u128 {
        let message = format!(
            "a matrix with `exclude` or `include` can have at most {COMBINATIONS_MAX} combinations"
        );
        return Err(matrix
            .error(message)
            .with_code(JobFileDiagnosticCode::Limit));
    }
    exclude
        .iter()
        .flatten()
        .try_for_each(|(name, value)| check_excluded(name, value, &axes))?;
    let (names, rows) = enumerate_combinations(axes, count as u32, exclude, include);
    let count = rows.len() as u128;
    Ok((TaskArray::Combinations { names, rows }, count))
}

/// Rejects an `exclude` entry that refers to an unknown axis or value.
fn check_excluded(
    name: &str,
    value: &Located<LocatedString>,
    axes: &[ParameterMatrixAxis],
) -> Result<(), JobFileErrorWithSpan> {
    let Some(axis) = axes.iter().find(|axis| axis.name == name) else {
        let hint = suggestion(name, axes.iter().map(|axis| axis.name.as_str()));
        return Err(value
            .error(format!("the matrix has no axis `{name}`{hint}"))
            .with_code(JobFileDiagnosticCode::Reference));
    };
    let text = &value.value.value;
    if axis.values.contains(text) {
        return Ok(());
    }
    let hint = suggestion(text, axis.values.iter().map(String::as_str));
    let message = format!("axis `{name}` has no value `{text}`{hint}");
    Err(value
        .value
        .error(message)
        .with_code(JobFileDiagnosticCode::Reference))
}

/// Enumerates a matrix with `exclude` or `include`, following GitHub Actions. Returns the variable
/// names and one row of values per task.
fn enumerate_combinations(
    axes: Vec<ParameterMatrixAxis>,
    count: u32,
    exclude: &[TableEntries<LocatedString>],
    include: &[TableEntries<LocatedString>],
) -> (Vec<String>, Vec<Vec<String>>) {
    let mut names: Vec<String> = axes.iter().map(|axis| axis.name.clone()).collect();
    let axis_count = names.len();
    let axes = TaskArray::Matrix(axes);
    let element = |index| {
        axes.values(index)
            .into_iter()
            .map(|(name, value)| (name.into(), value.into()))
            .collect()
    };
    let mut rows: Vec<BTreeMap<String, String>> = (0..count).map(element).collect();
    let row_matches =
        |row: &BTreeMap<String, String>, names: &[String], values: &TableEntries<LocatedString>| {
            let mut values = values.iter().filter(|(name, _)| names.contains(name));
            values.all(|(name, value)| row.get(name) == Some(&value.value.value))
        };
    rows.retain(|row| {
        !exclude
            .iter()
            .any(|values| row_matches(row, &names, values))
    });
    let combinations = rows.len();
    for values in include {
        let extra_names = values
            .keys()
            .filter(|name| !names[..axis_count].contains(name))
            .count();
        let new: Vec<String> = values
            .keys()
            .filter(|name| !names.contains(name))
            .cloned()
            .collect();
        let values_of = || {
            values
                .iter()
                .map(|(name, value)| (name.clone(), value.value.value.clone()))
        };
        let mut matching_rows = rows[..combinations]
            .iter_mut()
            .filter(|row| extra_names > 0 && row_matches(row, &names[..axis_count], values));
        match matching_rows.next() {
            Some(first) => std::iter::once(first)
                .chain(matching_rows)
                .for_each(|row| row.extend(values_of())),
            None => rows.push(values_of().collect()),
        }
        names.extend(new);
    }
    let row = |row: BTreeMap<_, _>| {
        names
            .iter()
            .map(|name| row.get(name).cloned().unwrap_or_default())
            .collect()
    };
    let rows = rows.into_iter().map(row).collect();
    (names, rows)
}

fn expand_each(
    source: &InputSourceConfig,
    task: &str,
    blobs: &mut JobBlobLoader<'_>,
) -> Result<(TaskArray, Vec<TaskArrayParameter>), JobFileErrorWithSpan> {
    let at = |path| PathWithTaskName { path, task };
    let batch_size = source.batch_size.max(1);
    let (path, items): (_, Vec<TaskArrayParameter>) = match &source.kind {
        Some(JobFileInputSource::Lines(path)) => (
            path,
            blobs
                .read_lines(at(path))?
                .chunks(batch_size)
                .map(|lines| TaskArrayParameter::text(lines.join("\n")))
                .collect(),
        ),
        Some(JobFileInputSource::Json(path)) => {
            let items: Vec<TaskArrayParameter> = blobs
                .read_json_array(at(path))?
                .into_iter()
                .map(TaskArrayParameter::text)
                .collect();
            return Ok((TaskArray::Json(blobs.add_list(at(path), &items)?), items));
        }
        Some(JobFileInputSource::Glob(path)) => (
            path,
            blobs
                .add_glob(at(path), &source.exclude)?
                .chunks(batch_size)
                .map(|found| item_from_files(found, batch_size))
                .collect(),
        ),
        Some(JobFileInputSource::BlobSets(path)) => (path, read_blob_sets(at(path), blobs)?),
        Some(JobFileInputSource::Items(listed)) => {
            let Some(first) = listed.first().and_then(|strings| strings.first()) else {
                return Ok((TaskArray::One, Vec::new()));
            };
            if !source.working_paths.is_empty() {
                let items = working_directory::items(listed, &source.working_paths, task, blobs)?;
                return Ok((TaskArray::Json(blobs.add_list(at(first), &items)?), items));
            }
            let items = listed
                .iter()
                .map(|strings| item_from_strings(strings, task, blobs))
                .collect::<Result<Vec<_>, _>>()?;
            let list = blobs.add_list(at(first), &items)?;
            let are_lists = listed.iter().any(|strings| strings.len() > 1);
            return Ok((
                if are_lists {
                    TaskArray::Json(list)
                } else {
                    TaskArray::List(list)
                },
                items,
            ));
        }
        _ => return Ok((TaskArray::One, Vec::new())),
    };
    Ok((TaskArray::List(blobs.add_list(at(path), &items)?), items))
}

/// Builds one task's item from a batch of matched files. If the stage batches files, the item is a
/// group even if only one file remains, so that every task gets the same layout.
fn item_from_files(found: &[MatchedFile], batch_size: usize) -> TaskArrayParameter {
    match found {
        [
            MatchedFile {
                display_path,
                shared_stamp: Some(stamp),
                ..
            },
        ] if batch_size == 1 => TaskArrayParameter {
            text: display_path.clone(),
            source: TaskParameterFiles::SharedFile(*stamp),
        },
        [
            MatchedFile {
                display_path, file, ..
            },
        ] if batch_size == 1 => TaskArrayParameter {
            text: display_path.clone(),
            source: single_file(file),
        },
        _ => {
            let names: Vec<_> = found.iter().map(|it| it.display_path.as_str()).collect();
            let uploaded = found.iter().filter(|it| it.shared_stamp.is_none());
            TaskArrayParameter {
                text: names.join("\n"),
                source: file_group(uploaded.map(|it| it.file.clone()).collect()),
            }
        }
    }
}

/// Builds an item from one or more strings, attaching any files and directories that the strings
/// name.
fn item_from_strings(
    strings: &[LocatedString],
    task: &str,
    blobs: &mut JobBlobLoader<'_>,
) -> Result<TaskArrayParameter, JobFileErrorWithSpan> {
    if let [path] = strings
        && let Some(stamp) = blobs.shared_file_stamp(&path.value)
    {
        return Ok(TaskArrayParameter {
            text: path.value.clone(),
            source: TaskParameterFiles::SharedFile(stamp),
        });
    }
    let mut files = Vec::new();
    for path in strings {
        files.extend(blobs.add_if_exists(PathWithTaskName { path, task })?);
    }
    let texts: Vec<&str> = strings.iter().map(|word| word.value.as_str()).collect();
    let text = if let [text] = *texts {
        text.to_owned()
    } else {
        serde_json::Value::from(texts.clone()).to_string()
    };
    match &*files {
        [file] if file.path == text => Ok(TaskArrayParameter {
            text,
            source: single_file(file),
        }),
        _ => Ok(TaskArrayParameter {
            text,
            source: file_group(files),
        }),
    }
}

const fn single_file(file: &InputTreeFile) -> TaskParameterFiles {
    TaskParameterFiles::File(BlobRef {
        hash: file.hash,
        len: file.len,
    })
}

/// Returns the source of a list item that refers to these files, or plain text if there are no
/// files to upload.
fn file_group(files: Vec<InputTreeFile>) -> TaskParameterFiles {
    if files.is_empty() {
        TaskParameterFiles::Text
    } else {
        TaskParameterFiles::Files(files)
    }
}
