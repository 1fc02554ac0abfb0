//! Runs small guest modules on the real engine. The guests are in `tests/guests`, each with a
//! comment that describes it.
#![expect(clippy::unwrap_used, reason = "test helpers fail by panicking")]

mod components;
mod environment;
mod exceptions;
mod invalid;
mod large;
mod statuses;

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use swarm_executor::{
    CompiledModule, InvalidWasmModuleError, TaskInvocation, TaskStdin, WasmCompileOptions,
    WasmEngine, WasmProgram,
};
use swarm_protocol::{AttemptLimits, AttemptStatus, Hash};

const MIB: u64 = 1024 * 1024;

/// The engine that all tests share, as the tasks of a wasm host do.
static ENGINE: LazyLock<WasmEngine> = LazyLock::new(|| {
    // Guests create their root directory in the working directory, so use a scratch one, as a wasm
    // host does.
    std::env::set_current_dir(env!("CARGO_TARGET_TMPDIR")).unwrap();
    WasmEngine::new(WasmCompileOptions::default()).unwrap()
});

fn wasm(guest: &str) -> Vec<u8> {
    wat::parse_file(Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/guests/{guest}.wat")))
        .unwrap()
}

/// Compiles a module to a file and loads it back, as happens between a compiling wasm host and one
/// that runs tasks.
fn compile_and_load(
    engine: &WasmEngine,
    bytes: &[u8],
) -> Result<CompiledModule, InvalidWasmModuleError> {
    let code = tempfile::NamedTempFile::new().unwrap();
    fs::write(code.path(), engine.compile(bytes)?).unwrap();
    engine.load(code.path())
}

/// Runs a module that the test built itself, with generous limits.
fn run_module(module: &CompiledModule, name: &str) -> CapturedGuestOutput {
    let limits = AttemptLimits {
        memory_bytes_max: 256 * MIB,
        ..TestTaskSpec::new(name).limits
    };
    TestTaskSpec {
        limits,
        ..TestTaskSpec::new(name)
    }
    .run(module)
}

/// The status and captured output of a guest run.
#[derive(Debug)]
struct CapturedGuestOutput {
    status: AttemptStatus,
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    truncated: [bool; 2],
}

/// A task with generous default limits, which tests override as needed.
struct TestTaskSpec<'a> {
    guest: &'a str,
    args: &'a [&'a str],
    env: &'a [(&'a str, &'a str)],
    entry: &'a str,
    stdin: &'a str,
    in_dir: Option<&'a Path>,
    out_dir: Option<&'a Path>,
    reserve_bytes: u64,
    limits: AttemptLimits,
    seed: [u8; 32],
    clock_start_unix_s: Option<u64>,
}

impl<'a> TestTaskSpec<'a> {
    fn new(guest: &'a str) -> Self {
        Self {
            guest,
            args: &[],
            env: &[],
            entry: "_start",
            stdin: "",
            in_dir: None,
            out_dir: None,
            reserve_bytes: 0,
            limits: AttemptLimits {
                memory_bytes_max: 16 * MIB,
                fuel_max: None,
                stdout_bytes_max: MIB,
                outputs_bytes_max: MIB,
            },
            seed: [0; 32],
            clock_start_unix_s: None,
        }
    }

    fn execute(&self) -> CapturedGuestOutput {
        self.run(&compile_and_load(&ENGINE, &wasm(self.guest)).unwrap())
    }

    /// Like [`Self::execute`], but with fuel metering.
    fn execute_with_fuel(&self) -> CapturedGuestOutput {
        let engine = WasmEngine::new(WasmCompileOptions {
            fuel: true,
            ..WasmCompileOptions::default()
        })
        .unwrap();
        self.run(&compile_and_load(&engine, &wasm(self.guest)).unwrap())
    }

    fn run(&self, module: &CompiledModule) -> CapturedGuestOutput {
        let program = WasmProgram {
            cache_key: Hash::of(b""),
            code: "".into(),
            codegen: WasmCompileOptions::default(),
            entry: self.entry.into(),
            limits: self.limits.clone(),
            run_ms_max: u64::MAX,
            reserve_bytes: self.reserve_bytes,
        };
        let task = TaskInvocation {
            workspace_task: None,
            args: [self.guest]
                .iter()
                .chain(self.args)
                .map(|arg| arg.parse().unwrap())
                .collect(),
            env: self
                .env
                .iter()
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
                .collect(),
            stdin: TaskStdin::Text(self.stdin.into()),
            in_dir: self.in_dir.map(Path::to_owned),
            out_dir: self.out_dir.map(Path::to_owned),
            seed: Hash::from_bytes(self.seed),
            clock_start_unix_s: self.clock_start_unix_s,
            working_dir: None,
            checkpoints: None,
        };
        let files = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
        let captured = files
            .each_ref()
            .map(|file| Arc::new(file.reopen().unwrap()));
        let finished = module.run(&program, task, &captured);
        let read = |mut file: File| {
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes).unwrap();
            bytes
        };
        let [stdout, stderr] = files.map(|file| read(file.reopen().unwrap()));
        assert_eq!(
            finished.captured.map(|captured| captured.len),
            [stdout.len() as u64, stderr.len() as u64]
        );
        CapturedGuestOutput {
            status: finished.status,
            stdout,
            stderr,
            truncated: finished.captured.map(|captured| captured.is_truncated),
        }
    }
}
