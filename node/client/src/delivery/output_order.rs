//! Notices runs that rely on the order in which output and files appear.
//!
//! Locally, a command's files precede its later output, and its output precedes the next command. Here, streamed
//! output precedes the files, and no command sees any output.

use std::collections::HashSet;
use std::os::unix::ffi::OsStrExt as _;

use swarm_protocol::workspace::{
    AccessKinds, FileChangeKind, WorkspaceManifest, WorkspacePath, WorkspaceReport,
};

use crate::frontend::OutputDestination;

/// Warns at most once per delivery.
pub(super) struct OutputOrderMonitor {
    /// `None` after the warning.
    stdout: Option<OutputDestination>,
}

impl OutputOrderMonitor {
    pub(super) const fn new(stdout: OutputDestination) -> Self {
        Self {
            stdout: Some(stdout),
        }
    }

    /// Returns the warning for a finished task, of which `streamed` has been printed already.
    pub(super) fn check(
        &mut self,
        manifest: &WorkspaceManifest,
        report: &WorkspaceReport,
        streamed: &[u8],
    ) -> Option<String> {
        let directory = &manifest.working_directory;
        let warning = match self.stdout.as_ref()? {
            OutputDestination::File(file) => {
                let file = WorkspacePath::new(file.as_os_str().as_bytes()).ok()?;
                if !may_read_earlier_output(manifest, report, &file) {
                    return None;
                }
                format!(
                    "commands read `{}` without the output of earlier ones, which is written only afterwards; if they need it, redirect inside the command",
                    file.display_from(directory)
                )
            }
            OutputDestination::Pipe => format!(
                "the name `{}` was printed before that file arrived; if the next program opens it, omit `--line-buffer` and `--ungroup`",
                find_announced_file(directory, report, streamed)?.display_from(directory)
            ),
            OutputDestination::Other => return None,
        };
        self.stdout = None;
        Some(warning)
    }
}

/// Whether a task's commands, which have run one after the other, use the `file` that receives their output.
fn may_read_earlier_output(
    manifest: &WorkspaceManifest,
    report: &WorkspaceReport,
    file: &WorkspacePath,
) -> bool {
    let mut earlier_commands = report.commands.iter().rev().skip(1);
    let kinds = report.accesses.as_ref().map(|it| it.kinds(file));
    // The log of a task without changes omits named files.
    let is_read = kinds.is_some_and(|it| it.contains(AccessKinds::READ))
        || manifest.named_inputs.contains(file);
    is_read && earlier_commands.any(|it| it.stdout_len > 0)
}

/// A file of the task whose path is a line of the `streamed` output.
fn find_announced_file<'a>(
    directory: &WorkspacePath,
    report: &'a WorkspaceReport,
    streamed: &[u8],
) -> Option<&'a WorkspacePath> {
    if streamed.is_empty() {
        return None;
    }
    let lines = streamed.split(|byte| matches!(byte, b'\n' | 0));
    let lines = HashSet::<_>::from_iter(lines.map(|it| it.strip_prefix(b"./").unwrap_or(it)));
    let written = report
        .changes
        .iter()
        .filter(|it| !matches!(it.kind, FileChangeKind::Remove | FileChangeKind::Metadata));
    written.map(|it| &it.path).find(|path| {
        lines.contains(path.as_bytes()) || lines.contains(path.display_from(directory).as_bytes())
    })
}
