//! The command lines of a job, and what identifies them across runs.

use std::collections::BTreeSet;

use swarm_parallel::ExpandedCommand;
use swarm_protocol::Hash;
use swarm_protocol::workspace::WorkspaceCommand;
use swarm_workspace::capture::programs_and_scripts;

use super::program::ITEMS_SEPARATOR;
use crate::args::RunArgs;

/// How many commands decide under which key the needs of a job are remembered.
const IDENTIFYING_COMMANDS_MAX: usize = 100;

/// The command lines of a job, in order.
pub(super) struct CommandList {
    pub(super) expanded: Vec<ExpandedCommand>,
    /// The limit of `--jobs`.
    pub(super) concurrency: Option<u32>,
    /// Whether all commands form one task, so that each sees what the earlier ones wrote.
    pub(super) is_sequential: bool,
}

impl CommandList {
    /// The first word of the command, or of the first command if they are the items.
    pub(super) fn program_name(&self, args: &RunArgs) -> String {
        let given = args.words.first().map(|word| word.to_string_lossy());
        let line = given
            .filter(|word| !word.starts_with(ITEMS_SEPARATOR))
            .or_else(|| {
                let first = render(self.expanded.first()?, 1);
                Some(String::from_utf8_lossy(&first).into_owned().into())
            });
        let line = line.unwrap_or_default();
        line.split_whitespace().next().unwrap_or_default().into()
    }

    /// Identifies the programs and scripts of the first commands, whatever their arguments.
    pub(super) fn needs_key(&self) -> String {
        let first = self.expanded.iter().take(IDENTIFYING_COMMANDS_MAX);
        let names = first.flat_map(|it| programs_and_scripts(&render(it, 1)));
        let names = Vec::from_iter(BTreeSet::from_iter(names));
        Hash::of(&names.join(&b' ')).to_hex()
    }

    /// The commands of each task.
    pub(super) fn tasks(&self) -> impl Iterator<Item = &[ExpandedCommand]> {
        let commands_per_task = if self.is_sequential { usize::MAX } else { 1 };
        self.expanded.chunks(commands_per_task)
    }
}

/// Returns a command's line, as the user has written it.
pub(super) fn render(command: &ExpandedCommand, slot_number: usize) -> Vec<u8> {
    let command = WorkspaceCommand {
        line: command.line[command.prelude_len..].to_vec(),
        ..WorkspaceCommand::default()
    };
    command.render(slot_number)
}
