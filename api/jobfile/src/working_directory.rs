//! Turns the `working_paths` of a module into the inputs of its [`WORKING_DIRECTORY`].

use std::collections::BTreeMap;

use swarm_protocol::{
    DIRECTORY_MARKER, InputSource, InputSpec, InputStagingMode, InputTreeFile, TaskArrayParameter,
    TaskParameterFiles, WORKING_DIRECTORY,
};

use super::blobs::{JobBlobLoader, PathWithTaskName};
use super::error::JobFileErrorWithSpan;
use super::syntax::LocatedString;
use crate::parsed::JobFileTaskDefinition;

/// Returns the items that have these `words`, and the files at the `paths` of the same position.
pub(super) fn items(
    words: &[Vec<LocatedString>],
    paths: &[Vec<LocatedString>],
    task: &str,
    blobs: &mut JobBlobLoader<'_>,
) -> Result<Vec<TaskArrayParameter>, JobFileErrorWithSpan> {
    let item = |(position, words): (usize, &Vec<LocatedString>)| {
        let own_paths = paths.get(position).map_or(&[][..], Vec::as_slice);
        let mut files = load_files(own_paths, task, blobs)?;
        for file in &mut files {
            file.path = format!("{WORKING_DIRECTORY}/{}", file.path);
        }
        let texts = words.iter().map(|it| it.value.as_str());
        Ok(TaskArrayParameter {
            text: serde_json::Value::from_iter(texts).to_string(),
            source: match files.is_empty() {
                true => TaskParameterFiles::Text,
                false => TaskParameterFiles::Files(files),
            },
        })
    };
    words.iter().enumerate().map(item).collect()
}

/// Adds the inputs for the stage's own paths, and for those of its [`items`].
pub(super) fn add_inputs(
    task: &mut JobFileTaskDefinition,
    blobs: &mut JobBlobLoader<'_>,
) -> Result<(), JobFileErrorWithSpan> {
    let copied = |path: &str, source| InputSpec {
        path: path.to_owned(),
        source,
        workdir: InputStagingMode::Copy,
    };
    if let Some(path) = task.working_paths.first() {
        if task.may_run_command() {
            return Err(
                path.error("`working_paths` requires `wasm`; a command has inputs with `here`")
            );
        }
        let task_name = &task.name.value;
        let files = load_files(&task.working_paths, task_name, blobs)?;
        let list = blobs.add_list(
            PathWithTaskName {
                path,
                task: task_name,
            },
            &files,
        )?;
        task.spec
            .inputs
            .push(copied(WORKING_DIRECTORY, InputSource::Tree(list)));
    }
    let mut files = task.items.iter().flat_map(TaskArrayParameter::files);
    if files.any(|it| it.path.starts_with(WORKING_DIRECTORY)) {
        task.spec.inputs.push(copied(".", InputSource::Item));
    }
    Ok(())
}

/// A path that ends with [`DIRECTORY_MARKER`] need not exist.
fn load_files(
    paths: &[LocatedString],
    task: &str,
    blobs: &mut JobBlobLoader<'_>,
) -> Result<Vec<InputTreeFile>, JobFileErrorWithSpan> {
    let mut files = BTreeMap::new();
    for path in paths {
        let found = match path.value.ends_with(DIRECTORY_MARKER) {
            true => vec![InputTreeFile {
                path: path.value.clone(),
                hash: blobs.add_bytes(Vec::new()),
                len: 0,
            }],
            false => blobs.add_if_exists(PathWithTaskName { path, task })?,
        };
        files.extend(found.into_iter().map(|it| (it.path.clone(), it)));
    }
    Ok(files.into_values().collect())
}
