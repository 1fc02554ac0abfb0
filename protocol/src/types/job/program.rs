//! What the tasks of a stage run, and what the scheduler may assume about running a task twice.
//!
//! Invariants:
//! - a setting that only one kind of program can have is a field of that kind, so no specification
//!   can misplace it;
//! - speculation, the wait for silent workers and the choice between conflicting outcomes depend on
//!   a program only through its [`Purity`].
//!
//! See also: arguments, variables and files are templates in [`StageSpec`](crate::StageSpec), and
//! rendered in [`Action`](crate::Action).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::is_default;
use crate::workspace::WorkspaceBlobs;
use crate::{Environment, ExecutableName, Hash, InPlaceProof, ResourceQuantity, SecretName};

/// The export that a WASI command starts at.
pub const DEFAULT_ENTRY: &str = "_start";

/// What the tasks of a stage run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Program {
    /// A WebAssembly module.
    Module(WasmModuleProgram),
    /// A native process in a sandbox.
    Process(NativeCommandProgram),
    /// Submits the dynamic tasks of the preceding stage as the job's next generation. Built into
    /// every node (decision 0112).
    Expand,
}

/// A WebAssembly module that runs under WASI preview 1, or a command component of WASI 0.2.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WasmModuleProgram {
    /// The blob with the module.
    pub wasm: Hash,
    /// The exported function to call.
    pub entry: String,
    /// The fuel of one attempt, about one unit per instruction. `None` turns metering off, which
    /// makes the guest faster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fuel_max: Option<u64>,
    /// Whether NaNs have the same bits on every CPU. Makes floating-point arithmetic up to twice as
    /// slow.
    #[serde(default, skip_serializing_if = "is_default")]
    pub canonical_nans: bool,
}

/// A native process, and what it may reach outside its sandbox.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NativeCommandProgram {
    /// The executable, looked up in the sandbox's `PATH`.
    pub command: ExecutableName,
    /// The software that the job ships.
    #[serde(default, skip_serializing_if = "is_default")]
    pub environment: Environment,
    /// Whether the process is a persistent worker, which starts once and serves many tasks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub persistent: bool,
    /// Whether the process may use the node's network.
    #[serde(default, skip_serializing_if = "is_default")]
    pub network: bool,
    /// Whether the process is meant to carry on without the network. Otherwise an attempt to reach
    /// that fails the task.
    #[serde(default, skip_serializing_if = "is_default")]
    pub offline: bool,
    /// Whether the node records the paths that a task uses in its `workspace`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub trace: bool,
    /// Absolute paths of directories that the node shares with the process.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared_directories: Vec<String>,
    /// Secrets of the node that the process gets as environment variables.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<SecretName>,
    /// How much of each generic resource, such as `gpu`, an attempt reserves.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub generic_resources: BTreeMap<String, ResourceQuantity>,
    /// Set if the tasks run in a copy of the submitter's directory. Unless the process is
    /// `persistent`, they are command lines of `swarm run`: `command` is then the shell that runs
    /// them, `bash` or `sh`, and the stage's arguments, standard input, inputs and outputs are not
    /// used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workspace: Option<Box<WorkspaceBlobs>>,
    /// Set if the tasks run in the submitter's directory itself, with the node's own programs. The
    /// `workspace` then has no files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_place: Option<InPlaceProof>,
}

/// Whether repeated attempts of a task give the same result, and whether they have side effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purity {
    /// All attempts must give the same result, so the first to finish is final. If two results
    /// differ, the task is flagged as disputed.
    Deterministic,
    /// Results may differ, so the swarm has to agree on one attempt. An attempt changes nothing but
    /// its own outputs.
    Isolated,
    /// Results may differ, and an attempt may change the outside world, so the scheduler never
    /// deliberately runs two attempts of a task at once (decision 0136).
    SideEffects,
}

impl Program {
    /// What the scheduler may assume about repeated attempts.
    pub const fn purity(&self) -> Purity {
        match self {
            // `Expand` is deterministic too: every node derives the same follow-up job, and
            // submitting a job twice changes nothing.
            Self::Module(_) | Self::Expand => Purity::Deterministic,
            // Any shared directory is assumed to allow side effects, because each node decides
            // whether it is writable and the job cannot know.
            Self::Process(process)
                if process.network
                    || process.in_place.is_some()
                    || !process.shared_directories.is_empty() =>
            {
                Purity::SideEffects
            }
            Self::Process(_) => Purity::Isolated,
        }
    }

    /// The module, if the program is one.
    pub const fn as_module(&self) -> Option<&WasmModuleProgram> {
        match self {
            Self::Module(module) => Some(module),
            Self::Process(_) | Self::Expand => None,
        }
    }

    /// The native process, if the program is one.
    pub const fn as_process(&self) -> Option<&NativeCommandProgram> {
        match self {
            Self::Process(process) => Some(process),
            Self::Module(_) | Self::Expand => None,
        }
    }

    /// The workspace in which the tasks run, if they have one.
    pub fn workspace(&self) -> Option<&WorkspaceBlobs> {
        self.as_process()?.workspace.as_deref()
    }

    /// The proof of the directory in which the tasks run, if they run in place.
    pub fn in_place(&self) -> Option<&InPlaceProof> {
        self.as_process()?.in_place.as_ref()
    }

    /// The software that the job ships for the program, if any.
    pub fn environment(&self) -> Option<&Environment> {
        let environment = &self.as_process()?.environment;
        (!environment.is_empty()).then_some(environment)
    }

    /// The generic resources that an attempt reserves. Only a process can use any.
    pub const fn generic_resources(&self) -> &BTreeMap<String, ResourceQuantity> {
        static NONE: BTreeMap<String, ResourceQuantity> = BTreeMap::new();
        match self {
            Self::Process(process) => &process.generic_resources,
            Self::Module(_) | Self::Expand => &NONE,
        }
    }
}

impl WasmModuleProgram {
    /// A module that starts at [`DEFAULT_ENTRY`], without fuel metering or canonical NaNs.
    pub fn new(wasm: Hash) -> Self {
        Self {
            wasm,
            entry: DEFAULT_ENTRY.into(),
            fuel_max: None,
            canonical_nans: false,
        }
    }
}

impl NativeCommandProgram {
    /// A one-shot process of an installed command, which can reach nothing outside its sandbox.
    pub fn new(command: ExecutableName) -> Self {
        Self {
            command,
            environment: Environment::default(),
            persistent: false,
            network: false,
            offline: false,
            trace: false,
            shared_directories: Vec::new(),
            secrets: Vec::new(),
            generic_resources: BTreeMap::new(),
            workspace: None,
            in_place: None,
        }
    }
}

impl From<WasmModuleProgram> for Program {
    fn from(module: WasmModuleProgram) -> Self {
        Self::Module(module)
    }
}

impl From<NativeCommandProgram> for Program {
    fn from(process: NativeCommandProgram) -> Self {
        Self::Process(process)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    fn shell() -> NativeCommandProgram {
        NativeCommandProgram::new("sh".parse().unwrap())
    }

    #[test]
    fn purity_follows_from_what_a_program_can_reach() {
        assert_eq!(
            Program::from(WasmModuleProgram::new(Hash::of(b"wasm"))).purity(),
            Purity::Deterministic
        );
        assert_eq!(Program::Expand.purity(), Purity::Deterministic);

        let purity = |process: NativeCommandProgram| Program::from(process).purity();
        assert_eq!(purity(shell()), Purity::Isolated);
        assert_eq!(
            purity(NativeCommandProgram {
                persistent: true,
                ..shell()
            }),
            Purity::Isolated
        );
        assert_eq!(
            purity(NativeCommandProgram {
                network: true,
                ..shell()
            }),
            Purity::SideEffects
        );
        assert_eq!(
            purity(NativeCommandProgram {
                shared_directories: vec!["/mnt/nas".into()],
                ..shell()
            }),
            Purity::SideEffects
        );
    }

    #[test]
    fn command_that_is_a_path_or_an_option_does_not_decode() {
        let decode = |command: &str| {
            let bytes = codec::encode(&BTreeMap::from([("command", command)]));
            codec::decode::<NativeCommandProgram>(&bytes, bytes.len())
        };
        assert_eq!(decode("sh").unwrap(), shell());
        for command in ["", "/bin/sh", "../sh", "--bind", "a\0b"] {
            assert!(decode(command).is_err(), "{command:?}");
        }
    }
}
