//! Which native commands a node runs, in the words that the CLI and the dashboard show.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use swarm_protocol::CommandObstacle;

/// Why a node does not run every native command, as it has found out itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeCommandLimitation {
    /// The commands that the node does run.
    pub runs: RunnableCommands,
    /// A stable name of the cause, such as `missing-bubblewrap`.
    pub cause: String,
    /// The cause, as a phrase.
    pub reason: String,
    /// What the node's owner can do about it.
    pub remedy: String,
    /// Whether it follows from how the node was started or invited, rather than from a fault.
    pub is_intended: bool,
}

/// The native commands that a limited node runs. Every node runs WebAssembly modules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RunnableCommands {
    /// No commands.
    None,
    /// Only those of `swarm run --in-place`, without a sandbox.
    InPlace,
    /// Only those that are not traced, such as with `swarm run --no-trace`.
    Untraced,
}

impl NodeCommandLimitation {
    /// Describes an obstacle. `detail` is the error message that showed it, and may be empty.
    pub fn new(obstacle: CommandObstacle, detail: &str) -> Self {
        use CommandObstacle::{Disabled, NoSandbox, OpenSwarm, Untraced, Volunteer};

        let (reason, remedy) = describe(obstacle);
        Self {
            runs: match obstacle {
                NoSandbox => RunnableCommands::InPlace,
                Untraced => RunnableCommands::Untraced,
                _ => RunnableCommands::None,
            },
            cause: obstacle.name().to_owned(),
            reason: match detail {
                "" => reason.to_owned(),
                detail => format!("{reason} ({detail})"),
            },
            remedy: remedy.to_owned(),
            is_intended: matches!(obstacle, Disabled | OpenSwarm | Volunteer | NoSandbox),
        }
    }

    /// A phrase such as `runs no commands, because bubblewrap is not installed`.
    pub fn summary(&self) -> String {
        let what = match self.runs {
            RunnableCommands::None => "runs no commands",
            RunnableCommands::InPlace => "runs only commands with `--in-place`",
            RunnableCommands::Untraced => "runs only commands with `--no-trace`",
        };
        format!("{what}, because {}", self.reason)
    }
}

/// The reason and the remedy.
const fn describe(obstacle: CommandObstacle) -> (&'static str, &'static str) {
    match obstacle {
        CommandObstacle::Disabled => (
            "its owner has disabled them",
            "start it without `--allow-commands none`",
        ),
        CommandObstacle::OpenSwarm => (
            "the swarm was open when it started",
            "run `swarm close` and restart it, or start it with `--allow-commands`",
        ),
        CommandObstacle::Volunteer => ("it is a volunteer", "start it with `--allow-commands`"),
        CommandObstacle::NoSandbox => (
            "it was started with `--no-sandbox`",
            "use `swarm run --in-place` in a directory that it shares with you",
        ),
        CommandObstacle::MissingBubblewrap => (
            "bubblewrap is not installed",
            "install it, for example with `sudo apt install bubblewrap`, and restart the node",
        ),
        CommandObstacle::RootWithoutCgroup => (
            "it runs as root and cannot create a cgroup",
            "start it as another user, with `sudo -u USER swarm start`",
        ),
        CommandObstacle::AppArmor => (
            "AppArmor does not allow its sandbox",
            "install swarm's Debian package or run `swarm add --sudo HOST`; without root, start it with `--no-sandbox` and use `swarm run --in-place`",
        ),
        CommandObstacle::SandboxRefused => (
            "it cannot create a sandbox",
            "allow user namespaces on that machine, or start it with `--no-sandbox` and use `swarm run --in-place`",
        ),
        CommandObstacle::NoExec => (
            "its data directory is mounted with `noexec`",
            "start it with `--data DIR` on another file system",
        ),
        CommandObstacle::ProbeTimeout => (
            "the test of its sandbox timed out repeatedly",
            "restart it when the machine is responsive",
        ),
        CommandObstacle::Untraced => (
            "it cannot trace them",
            "allow `ptrace`: check the sysctl kernel.yama.ptrace_scope, and the service's or container's seccomp profile",
        ),
    }
}
