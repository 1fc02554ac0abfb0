//! Looks for withheld variables in the files that commands have read, such as imported modules and
//! templates.
//!
//! See also: `swarm_workspace::capture` checks the files that a command names, before it is submitted.

use std::collections::BTreeSet;
use std::io::Read as _;

use rustix::fs::OFlags;
use swarm_protocol::workspace::{
    AccessKinds, WorkspaceManifest, WorkspacePath, WorkspaceReport, WorkspaceTask,
};
use swarm_workspace::capture::template_names;

use crate::files::tree::{FileTree, as_std_path};

const SOURCE_EXTENSIONS: [&str; 22] = [
    "R", "awk", "bash", "cjs", "cmake", "groovy", "jl", "jq", "js", "lua", "mjs", "mk", "php",
    "pl", "pm", "py", "r", "rb", "sh", "tcl", "ts", "zsh",
];
/// Libraries mention the usual credentials whether or not a program needs them.
const LIBRARY_DIRECTORIES: [&[u8]; 3] = [b"node_modules", b"site-packages", b"vendor"];
/// How much of each source file is searched.
const SOURCE_BYTES_MAX: u64 = 1 << 20;
/// How much of any other file is searched, since it may be a template.
const TEMPLATE_BYTES_MAX: u64 = 64 << 10;

#[derive(Default)]
pub(super) struct WithheldVariableMonitor {
    searched_files: BTreeSet<WorkspacePath>,
    reported_names: BTreeSet<String>,
}

impl WithheldVariableMonitor {
    /// Returns one warning for each withheld variable that the code of a task is the first to mention.
    pub(super) fn check(
        &mut self,
        manifest: &WorkspaceManifest,
        task: &WorkspaceTask,
        report: &WorkspaceReport,
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        if manifest.withheld_variables.is_empty() {
            return warnings;
        }
        for (path, kinds) in report.accesses.iter().flat_map(|log| &log.paths) {
            let is_searched = kinds.contains(AccessKinds::READ)
                && !is_in_library(path)
                && manifest.entries.contains_key(path)
                && !manifest.named_inputs.contains(path)
                && !task.shared_inputs.contains(path);
            if !is_searched || !self.searched_files.insert(path.clone()) {
                continue;
            }
            for name in mentioned_names(path) {
                if manifest.withheld_variables.contains(&name)
                    && self.reported_names.insert(name.clone())
                {
                    let path = path.display_from(&manifest.working_directory);
                    warnings.push(format!("`{path}` mentions `{name}`, which is not passed on to tasks; `--env {name}` sends it"));
                }
            }
        }
        warnings
    }
}

/// The words of a local file that may be the names of variables.
fn mentioned_names(path: &WorkspacePath) -> Vec<String> {
    let is_code = has_source_extension(path);
    let bytes_max = if is_code {
        SOURCE_BYTES_MAX
    } else {
        TEMPLATE_BYTES_MAX
    };
    let mut text = Vec::new();
    let file = FileTree::default().open(path, OFlags::RDONLY);
    let _may_be_gone = file.and_then(|it| it.take(bytes_max).read_to_end(&mut text));
    let text = String::from_utf8_lossy(&text);
    match is_code {
        true => words(&text).map(str::to_owned).collect(),
        false => template_names(&text).map(str::to_owned).collect(),
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|it: char| !it.is_ascii_alphanumeric() && it != '_')
}

fn has_source_extension(path: &WorkspacePath) -> bool {
    let extension = as_std_path(path).extension().and_then(|it| it.to_str());
    extension.is_some_and(|it| SOURCE_EXTENSIONS.contains(&it))
}

fn is_in_library(path: &WorkspacePath) -> bool {
    path.components()
        .any(|it| LIBRARY_DIRECTORIES.contains(&it))
}
