//! Compiles a WebAssembly module in a dedicated child process (wasm host), which runs no task
//! before or afterwards.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use rustix::process::Resource;
use tempfile::TempPath;

use super::codegen::WasmCompileOptions;
use super::exit::WasmHostExit;
use super::host::WasmHostHandle;
use super::message::{WasmHostRequest, WasmHostResponse};
use crate::links::{link_temporarily, relative_to_host_dir};

/// CPU time limit for a compilation, unless the task's timeout is longer. The largest modules take
/// several minutes.
pub const COMPILE_CPU_TIME_MAX: Duration = Duration::from_secs(600);
/// The file to which a wasm host writes compiled code.
const CODE_FILE: &str = "code";

/// The resources that one compilation may use.
#[derive(Clone, Copy, Debug)]
pub struct WasmCompileLimits {
    /// Memory in addition to what an idle wasm host needs.
    pub memory_bytes: u64,
    /// CPU time.
    pub cpu_seconds: u64,
}

/// The outcome of one compilation attempt.
pub enum CompileOutcome {
    /// The file with the compiled code.
    Code(TempPath),
    /// The module is invalid or takes too long to compile; the reason is for users.
    Rejected(String),
    /// The compilation exceeded its memory limit, or the system ran out of memory.
    OutOfMemory,
}

impl WasmHostHandle {
    /// Compiles the module in the file `blob`, and hard-links the code into `in_dir`. Blocks until
    /// the process is gone. The host must come from
    /// [`take_compiler`](super::WasmHostProcessPool::take_compiler).
    ///
    /// # Errors
    ///
    /// Fails if the module or its code cannot be linked.
    pub fn compile(
        mut self,
        blob: &Path,
        codegen: WasmCompileOptions,
        limits: WasmCompileLimits,
        in_dir: &Path,
    ) -> io::Result<CompileOutcome> {
        self.set_memory_limit(limits.memory_bytes);
        self.process().limit(Resource::Cpu, limits.cpu_seconds);
        let directories = self.directories();
        let module = link_temporarily(blob, directories.readable_dir)?;
        let request = WasmHostRequest::Compile {
            module: relative_to_host_dir(directories.dir, &module),
            codegen,
            code: CODE_FILE.into(),
        };
        // No timeout is needed, because the process has a CPU time limit.
        match self
            .send_request(&request)
            .and_then(|()| self.receive_response(Duration::MAX))
        {
            Ok(WasmHostResponse::Compiled(Ok(()))) => {
                Ok(CompileOutcome::Code(take_code(self, in_dir)?))
            }
            Ok(WasmHostResponse::Compiled(Err(reason))) if is_out_of_memory(&reason) => {
                Ok(CompileOutcome::OutOfMemory)
            }
            Ok(WasmHostResponse::Compiled(Err(reason))) => Ok(CompileOutcome::Rejected(reason)),
            _ => Ok(classify_exit(&self.terminate(), limits.cpu_seconds)),
        }
    }
}

/// Kills the wasm host, then hard-links the code that it compiled into `in_dir`.
fn take_code(host: WasmHostHandle, in_dir: &Path) -> io::Result<TempPath> {
    let code = host.directories().dir.join(CODE_FILE);
    host.process().kill_and_wait();
    if !fs::symlink_metadata(&code)?.is_file() {
        return Err(io::ErrorKind::InvalidData.into());
    }
    link_temporarily(&code, in_dir)
}

fn classify_exit(exit: &WasmHostExit, seconds: u64) -> CompileOutcome {
    match exit {
        WasmHostExit::Died {
            signal: Some(libc::SIGXCPU),
            ..
        } => CompileOutcome::Rejected(format!(
            "compiling the module exceeded {seconds} s of CPU time \
             (the larger of {} s and timeout.run)",
            COMPILE_CPU_TIME_MAX.as_secs()
        )),
        WasmHostExit::Died {
            signal: Some(libc::SIGKILL),
            ..
        } => CompileOutcome::OutOfMemory,
        WasmHostExit::Died {
            message: stderr, ..
        } if is_out_of_memory(stderr) => CompileOutcome::OutOfMemory,
        exit => {
            CompileOutcome::Rejected(format!("the compiler process exited unexpectedly: {exit}"))
        }
    }
}

/// Whether an error message from Rust, wasmtime or the OS indicates that memory ran out.
fn is_out_of_memory(text: &str) -> bool {
    [
        "memory allocation of",
        "out of memory",
        "Cannot allocate memory",
    ]
    .iter()
    .any(|pattern| text.contains(pattern))
}
