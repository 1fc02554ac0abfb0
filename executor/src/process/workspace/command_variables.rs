//! The variables that differ between the command lines of a job.

use swarm_protocol::workspace::WorkspaceCommand;
use swarm_protocol::{EnvName, EnvValue, Hash};

use super::WorkspaceTaskRunner;

const NODE_NAME: &str = "SWARM_NODE_NAME";

impl WorkspaceTaskRunner<'_> {
    /// A task may run several commands, so the index and the seed follow the sequence number.
    pub(super) fn command_variables(
        &self,
        command: &WorkspaceCommand,
        slot_number: usize,
    ) -> Vec<(EnvName, EnvValue)> {
        let mut variables = Vec::new();
        // A task whose result may be reused is not told where it runs, nor in which position.
        if let Some(node_name) = value_of(self.task_variables, NODE_NAME) {
            let task_seed =
                value_of(self.task_variables, "SWARM_SEED_HEX").map_or("", EnvValue::as_str);
            let seed = Hash::of(&[task_seed.as_bytes(), &command.sequence.to_le_bytes()].concat());
            let short_seed =
                u32::from_le_bytes(std::array::from_fn(|index| seed.as_bytes()[index])) >> 1;
            variables.extend([
                (NODE_NAME, node_name.clone()),
                ("SWARM_INDEX", number(command.sequence.saturating_sub(1))),
                ("SWARM_SEED", number(short_seed.into())),
            ]);
        }
        // The user's `--env` takes precedence.
        variables.retain(|(name, _)| value_of(&self.definition.manifest.variables, name).is_none());
        variables.extend([
            ("PARALLEL_SEQ", number(command.sequence)),
            ("PARALLEL_JOBSLOT", number(slot_number as u64)),
        ]);
        variables
            .into_iter()
            .map(|(name, value)| (EnvName::from_static(name), value))
            .collect()
    }
}

fn value_of<'a>(variables: &'a [(EnvName, EnvValue)], name: &str) -> Option<&'a EnvValue> {
    variables
        .iter()
        .find_map(|(key, value)| (key.as_str() == name).then_some(value))
}

fn number(value: u64) -> EnvValue {
    EnvValue::try_from(value.to_string()).expect("digits are a valid value")
}
