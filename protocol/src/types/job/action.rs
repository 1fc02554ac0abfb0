//! One task with all its templates rendered: what a backend executes. The term is that of Bazel's
//! Remote Execution API.
//!
//! Invariants:
//! - every string and path is validated, so a backend can pass it to the operating system;
//! - building an action hashes nothing, and copies nothing that the tasks of a stage share.
//!
//! See also: the daemon's `runner` renders the templates, because they need item lists and upstream
//! results, which are blobs.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::workspace::WorkspaceTask;
use crate::{
    Argument, EnvName, EnvValue, Environment, ExecutableName, Hash, InputStagingMode,
    NativeCommandProgram, Program, RelativePath, SecretName, WasmModuleProgram, codec,
};

/// Domain separation between action keys and blob hashes. Change the number whenever
/// [`ActionCacheKeyFields`] changes.
const KEY_CONTEXT: &str = "swarm action key 2";

/// One task, ready to run.
#[derive(Clone, Debug)]
pub struct Action {
    /// The stage's program.
    pub program: Arc<Program>,
    /// The arguments, without the program's name.
    pub args: Vec<Argument>,
    /// Environment variables: the stage's `env`, followed by the task's array item (`SWARM_ITEM`)
    /// or matrix values (`SWARM_MATRIX_*`).
    pub variables: Vec<(EnvName, EnvValue)>,
    /// Standard input.
    pub stdin: ActionStdin,
    /// The files under `/in`.
    pub inputs: InputTree,
    /// The files to collect from `/out`.
    pub outputs: Vec<DeclaredOutput>,
    /// The commands and files of a task whose program has a workspace.
    pub workspace_task: Option<Arc<WorkspaceTask>>,
    /// Identifies the job, task and attempt. Not hashed into the [`ActionCacheKey`].
    pub context: AttemptContext,
}

/// The identity of an attempt, as exposed to the running program.
#[derive(Clone, Debug)]
pub struct AttemptContext {
    /// `SWARM_JOB`, `SWARM_TASK`, `SWARM_INDEX`, `SWARM_ATTEMPT`, `SWARM_SEED` and
    /// `SWARM_SEED_HEX`.
    pub variables: Vec<(EnvName, EnvValue)>,
    /// The seed of a module's random numbers. Derived from the job's id and the task's position, so
    /// all attempts share it.
    pub seed: Hash,
    /// When a module's clock starts. `None` is the fixed date.
    pub clock_start_unix_s: Option<u64>,
}

/// The standard input of an action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ActionStdin {
    /// Standard input is empty.
    Empty,
    /// A rendered template, or the text of an item.
    Text(String),
    /// The bytes of a blob.
    Blob(Hash),
    /// The concatenation of the files in this directory under `/in`. The file names are numbers,
    /// which determine the order.
    InputDirectory(RelativePath),
}

/// The input files of an action, split into those shared by the whole stage and those specific to
/// the task. The running task sees both in one directory tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InputTree {
    /// The input files common to all tasks of the stage.
    pub shared: Arc<[InputFile]>,
    /// The files specific to this task: its item, and the outputs of its per-task dependencies.
    pub task_links: Vec<InputFile>,
}

/// One input file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputFile {
    /// The path under `/in`.
    pub path: RelativePath,
    /// The file's bytes.
    pub content: InputFileSource,
    /// Whether a process also finds the file in its working directory.
    pub workdir: InputStagingMode,
}

/// Where the bytes of an input file are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InputFileSource {
    /// In the blob store.
    Blob(Hash),
    /// In memory: the text of an item, or a short captured output.
    Inline(Vec<u8>),
}

/// A declared output with its name rendered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeclaredOutput {
    /// A file, a directory or a pattern, under `/out`.
    pub path: RelativePath,
    /// Whether the task fails without this output.
    pub required: bool,
    /// A size limit for this output alone, in bytes.
    pub bytes_max: Option<u64>,
}

/// The limits of one attempt, after its node has chosen among the stage's alternative resources.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptLimits {
    /// The memory limit in bytes. A process without its own limit gets all of the node's task
    /// memory.
    pub memory_bytes_max: u64,
    /// The fuel of a module; `None` if it is not metered.
    pub fuel_max: Option<u64>,
    /// Maximum size of stdout, and of stderr, in bytes.
    pub stdout_bytes_max: u64,
    /// Maximum total size of the declared outputs, in bytes.
    pub outputs_bytes_max: u64,
}

/// Identifies the computation of an [`Action`], across jobs and nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ActionCacheKey(Hash);

/// Everything that an [`ActionCacheKey`] covers.
#[derive(Serialize)]
struct ActionCacheKeyFields<'a> {
    program: ProgramCacheKeyFields<'a>,
    args: &'a [Argument],
    variables: &'a [(EnvName, EnvValue)],
    stdin: StdinCacheKeyFields<'a>,
    /// Sorted by path.
    inputs: Vec<InputFileCacheKeyFields<'a>>,
    outputs: Vec<OutputCacheKeyFields<'a>>,
    workspace_task: Option<&'a WorkspaceTask>,
}

#[derive(Serialize)]
enum ProgramCacheKeyFields<'a> {
    Module {
        wasm: Hash,
        entry: &'a str,
        canonical_nans: bool,
    },
    Process {
        command: &'a ExecutableName,
        environment: &'a Environment,
        persistent: bool,
        network: bool,
        #[serde(skip_serializing_if = "core::ops::Not::not")]
        offline: bool,
        shared_directories: &'a [String],
        secrets: &'a [SecretName],
        workspace_manifest: Option<Hash>,
    },
    Expand,
}

#[derive(Serialize)]
enum StdinCacheKeyFields<'a> {
    Content(Hash),
    InputDirectory(&'a str),
}

#[derive(Serialize)]
struct InputFileCacheKeyFields<'a> {
    path: &'a str,
    content: Hash,
    added_inputs: InputStagingMode,
}

#[derive(Serialize)]
struct OutputCacheKeyFields<'a> {
    path: &'a str,
    required: bool,
}

impl Action {
    /// Hashes what determines the result: the program, arguments, variables, standard input, input
    /// files and declared outputs.
    ///
    /// Limits, resources and the [`AttemptContext`] are left out. So is state that the job does not
    /// describe: the node's installed software, the values of secrets, the network and the content
    /// of shared directories. Takes time in proportion to the number of input files.
    pub fn key(&self) -> ActionCacheKey {
        // The destructuring patterns here and below list every field, so that a new field does not
        // compile until it is either hashed or explicitly ignored.
        let Self {
            program,
            args,
            variables,
            stdin,
            inputs,
            outputs,
            workspace_task,
            context: _,
        } = self;
        let mut inputs: Vec<_> = inputs.files().map(InputFileCacheKeyFields::from).collect();
        inputs.sort_by_key(|input| input.path);
        let material = ActionCacheKeyFields {
            program: program.as_ref().into(),
            args,
            variables,
            stdin: stdin.into(),
            inputs,
            outputs: outputs.iter().map(OutputCacheKeyFields::from).collect(),
            workspace_task: workspace_task.as_deref(),
        };
        ActionCacheKey(Hash::from_bytes(blake3::derive_key(
            KEY_CONTEXT,
            &codec::encode(&material),
        )))
    }
}

impl InputTree {
    /// All files, the shared ones first.
    pub fn files(&self) -> impl Iterator<Item = &InputFile> {
        self.shared.iter().chain(&self.task_links)
    }
}

impl<'a> From<&'a Program> for ProgramCacheKeyFields<'a> {
    fn from(program: &'a Program) -> Self {
        match program {
            Program::Module(WasmModuleProgram {
                wasm,
                entry,
                canonical_nans,
                fuel_max: _,
            }) => Self::Module {
                wasm: *wasm,
                entry,
                canonical_nans: *canonical_nans,
            },
            Program::Process(NativeCommandProgram {
                command,
                environment,
                persistent,
                network,
                offline,
                trace: _,
                // Such results are never reused.
                in_place: _,
                shared_directories,
                secrets,
                generic_resources: _,
                workspace,
            }) => Self::Process {
                command,
                environment,
                persistent: *persistent,
                network: *network,
                offline: *offline,
                shared_directories,
                secrets,
                workspace_manifest: workspace.as_ref().map(|blobs| blobs.manifest),
            },
            Program::Expand => Self::Expand,
        }
    }
}

impl<'a> From<&'a ActionStdin> for StdinCacheKeyFields<'a> {
    fn from(stdin: &'a ActionStdin) -> Self {
        match stdin {
            ActionStdin::Empty => Self::Content(Hash::of(&[])),
            ActionStdin::Text(text) => Self::Content(Hash::of(text.as_bytes())),
            ActionStdin::Blob(hash) => Self::Content(*hash),
            ActionStdin::InputDirectory(path) => Self::InputDirectory(path.as_str()),
        }
    }
}

impl<'a> From<&'a InputFile> for InputFileCacheKeyFields<'a> {
    fn from(
        InputFile {
            path,
            content,
            workdir,
        }: &'a InputFile,
    ) -> Self {
        let content = match content {
            InputFileSource::Blob(hash) => *hash,
            InputFileSource::Inline(bytes) => Hash::of(bytes),
        };
        Self {
            path: path.as_str(),
            content,
            added_inputs: *workdir,
        }
    }
}

impl<'a> From<&'a DeclaredOutput> for OutputCacheKeyFields<'a> {
    fn from(
        DeclaredOutput {
            path,
            required,
            bytes_max: _,
        }: &'a DeclaredOutput,
    ) -> Self {
        Self {
            path: path.as_str(),
            required: *required,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::{EnvironmentTarget, EnvironmentVariant};

    #[test]
    fn everything_that_determines_the_result_changes_the_key() {
        let changes: [fn(&mut Action); 15] = [
            |_| {},
            |action| action.args.reverse(),
            |action| action.args = vec![Argument::from_static("ab")],
            |action| action.variables[0].0 = EnvName::from_static("OTHER"),
            |action| action.variables[0].1 = EnvValue::from_static("other"),
            |action| action.stdin = ActionStdin::Empty,
            |action| action.stdin = ActionStdin::Text("other".into()),
            |action| action.stdin = ActionStdin::InputDirectory("text".parse().unwrap()),
            |action| action.inputs.shared = Arc::default(),
            |action| action.inputs.task_links[0].path = "other".parse().unwrap(),
            |action| {
                action.inputs.task_links[0].content = InputFileSource::Inline(b"other".to_vec())
            },
            |action| action.inputs.task_links[0].workdir = InputStagingMode::Copy,
            |action| action.outputs.clear(),
            |action| action.outputs[0].path = "other".parse().unwrap(),
            |action| action.outputs[0].required = false,
        ];
        let keys: BTreeSet<_> = changes.map(key_after).into();
        assert_eq!(keys.len(), changes.len());
    }

    #[test]
    fn different_programs_have_different_keys() {
        let keys = [
            key_of(Program::Expand),
            key_of(module()),
            key_of(WasmModuleProgram::new(Hash::of(b"other"))),
            key_of(WasmModuleProgram {
                entry: "main".into(),
                ..module()
            }),
            key_of(WasmModuleProgram {
                canonical_nans: true,
                ..module()
            }),
            key_of(shell()),
            key_of(NativeCommandProgram::new("bash".parse().unwrap())),
            key_of(NativeCommandProgram {
                environment: Environment {
                    variants: vec![EnvironmentVariant {
                        target: EnvironmentTarget::Arch("x86_64".into()),
                        manifest: Hash::of(b"manifest"),
                    }],
                },
                ..shell()
            }),
            key_of(NativeCommandProgram {
                persistent: true,
                ..shell()
            }),
            key_of(NativeCommandProgram {
                network: true,
                ..shell()
            }),
            key_of(NativeCommandProgram {
                shared_directories: vec!["/mnt/nas".into()],
                ..shell()
            }),
            key_of(NativeCommandProgram {
                secrets: vec!["TOKEN".parse().unwrap()],
                ..shell()
            }),
        ];
        assert_eq!(BTreeSet::from(keys).len(), keys.len());
    }

    #[test]
    fn limits_resources_and_identity_leave_the_key_unchanged() {
        assert_eq!(
            key_of(WasmModuleProgram {
                fuel_max: Some(1000),
                ..module()
            }),
            key_of(module())
        );
        let generic_resources =
            BTreeMap::from([("gpu".to_owned(), crate::ResourceQuantity::units(1))]);
        assert_eq!(
            key_of(NativeCommandProgram {
                generic_resources,
                ..shell()
            }),
            key_of(shell())
        );

        let key = action().key();
        assert_eq!(
            key_after(|action| action.outputs[0].bytes_max = Some(1)),
            key
        );
        assert_eq!(
            key_after(|action| action.context.seed = Hash::of(b"other")),
            key
        );
        assert_eq!(
            key_after(|action| action.context.variables[0].1 = EnvValue::from(8)),
            key
        );
    }

    #[test]
    fn key_depends_on_the_content_of_files_and_not_on_their_storage() {
        let key = action().key();
        assert_eq!(
            key_after(|action| action.stdin = ActionStdin::Blob(Hash::of(b"text"))),
            key
        );
        assert_eq!(
            key_after(|action| action.inputs.task_links[0].content =
                InputFileSource::Blob(Hash::of(b"item"))),
            key
        );

        let task_links = vec![file("item", b"item"), file("data", b"data")];
        let regrouped = Action {
            inputs: InputTree {
                shared: Arc::default(),
                task_links,
            },
            ..action()
        };
        assert_eq!(regrouped.key(), key);
    }

    fn action() -> Action {
        Action {
            program: Arc::new(module().into()),
            args: vec![Argument::from_static("a"), Argument::from_static("b")],
            variables: vec![(EnvName::from_static("LEVEL"), EnvValue::from_static("warn"))],
            stdin: ActionStdin::Text("text".into()),
            inputs: InputTree {
                shared: [file("data", b"data")].into(),
                task_links: vec![file("item", b"item")],
            },
            outputs: vec![DeclaredOutput {
                path: "result".parse().unwrap(),
                required: true,
                bytes_max: None,
            }],
            workspace_task: None,
            context: AttemptContext {
                variables: vec![(EnvName::from_static("SWARM_INDEX"), EnvValue::from(7))],
                seed: Hash::of(b"seed"),
                clock_start_unix_s: None,
            },
        }
    }

    fn module() -> WasmModuleProgram {
        WasmModuleProgram::new(Hash::of(b"wasm"))
    }

    fn shell() -> NativeCommandProgram {
        NativeCommandProgram::new("sh".parse().unwrap())
    }

    fn file(path: &str, bytes: &[u8]) -> InputFile {
        InputFile {
            path: path.parse().unwrap(),
            content: InputFileSource::Inline(bytes.to_vec()),
            workdir: InputStagingMode::Absent,
        }
    }

    fn key_of(program: impl Into<Program>) -> ActionCacheKey {
        Action {
            program: Arc::new(program.into()),
            ..action()
        }
        .key()
    }

    fn key_after(change: fn(&mut Action)) -> ActionCacheKey {
        let mut action = action();
        change(&mut action);
        action.key()
    }
}
