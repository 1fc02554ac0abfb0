//! Why a node runs no native commands, or only some. The node finds that out once, and advertises it
//! in a label, so that every node and every front end gives the same answer.

use crate::{LABEL_VALUE_CHARS_MAX, NodeRecord};

/// Reserved label of a node that has a [`CommandObstacle`], as `NAME` or `NAME: DETAIL`.
pub const COMMAND_OBSTACLE_LABEL: &str = "commands-limited";

/// Why a node does not run every native command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandObstacle {
    /// The node's owner has disabled commands.
    Disabled,
    /// Commands are off by default, because the swarm is open.
    OpenSwarm,
    /// Commands are off by default, because the node is a volunteer.
    Volunteer,
    /// The node's owner has chosen to run in-place commands without a sandbox.
    NoSandbox,
    MissingBubblewrap,
    /// The node runs as root, and cannot create the cgroup that limits root's processes.
    RootWithoutCgroup,
    /// AppArmor restricts user namespaces, as on Ubuntu 24.04.
    AppArmor,
    /// Bubblewrap fails for another reason, usually because there are no user namespaces.
    SandboxRefused,
    /// The data directory is on a file system that is mounted with `noexec`.
    NoExec,
    /// The machine was too slow to test the sandbox.
    ProbeTimeout,
    /// The sandbox works, but `ptrace` does not.
    Untraced,
}

const NAMES: [(CommandObstacle, &str); 11] = [
    (CommandObstacle::Disabled, "disabled"),
    (CommandObstacle::OpenSwarm, "open-swarm"),
    (CommandObstacle::Volunteer, "volunteer"),
    (CommandObstacle::NoSandbox, "no-sandbox"),
    (CommandObstacle::MissingBubblewrap, "missing-bubblewrap"),
    (CommandObstacle::RootWithoutCgroup, "root-without-cgroup"),
    (CommandObstacle::AppArmor, "apparmor"),
    (CommandObstacle::SandboxRefused, "sandbox-refused"),
    (CommandObstacle::NoExec, "noexec"),
    (CommandObstacle::ProbeTimeout, "probe-timeout"),
    (CommandObstacle::Untraced, "untraced"),
];

impl CommandObstacle {
    /// A stable name, such as `missing-bubblewrap`.
    pub fn name(self) -> &'static str {
        let entry = NAMES.iter().find(|(obstacle, _)| *obstacle == self);
        entry.map_or("", |(_, name)| name)
    }

    /// The label that advertises the obstacle. `detail` is an error message, and may be empty.
    pub fn label(self, detail: &str) -> (String, String) {
        let value = match detail.split_whitespace().collect::<Vec<_>>().join(" ") {
            detail if detail.is_empty() => self.name().to_owned(),
            detail => format!("{}: {detail}", self.name()),
        };
        let printable = value
            .chars()
            .filter(|it| *it == ' ' || it.is_ascii_graphic());
        let value = printable.take(LABEL_VALUE_CHARS_MAX).collect();
        (COMMAND_OBSTACLE_LABEL.to_owned(), value)
    }
}

impl NodeRecord {
    /// Why the node does not run every native command, with a detail that may be empty. `None` if it
    /// does, or if it does not say why not.
    pub fn command_obstacle(&self, is_volunteer: bool) -> Option<(CommandObstacle, &str)> {
        let advertised = self.labels.get(COMMAND_OBSTACLE_LABEL).and_then(|value| {
            let (name, detail) = value.split_once(": ").unwrap_or((value, ""));
            let (obstacle, _) = NAMES.iter().find(|(_, known)| *known == name)?;
            Some((*obstacle, detail))
        });
        // A node learns its role after it has tested its sandbox, and then withdraws its commands.
        let is_withheld = is_volunteer && !self.runs_commands();
        match advertised {
            None | Some((CommandObstacle::Untraced, _)) if is_withheld => {
                Some((CommandObstacle::Volunteer, ""))
            }
            advertised => advertised,
        }
    }
}
