//! Provides the compiled code for a stage's module, from the cache or from a dedicated wasm host
//! that compiles it.
//!
//! Invariants:
//! - Only the node writes to the cache, and the code comes from a wasm host that has never run a
//!   guest.
//! - A compilation is killed when it exceeds its limits or no lease is waiting for it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use swarm_executor::{
    Backend, COMPILE_CPU_TIME_MAX, CompileOutcome, InvalidWasmModuleError, ProcessStopGuard,
    ScratchDir, WasmBackend, WasmCompileLimits, WasmCompileOptions, WasmHostHandle, WasmHostTenant,
    WasmProgram, relative_to_host_dir,
};
use swarm_protocol::limits::MODULE_BYTES_MAX;
use swarm_protocol::reasons::DownloadContent;
use swarm_protocol::{
    AttemptLimits, Hash, JobSpec, StageSpec, WasmModuleProgram, codec, format_size,
};
use tempfile::TempPath;

use super::fetching::RequiredBlobs;
use super::{PreparedStage, SpawnError, StagePrepareError, StagePreparer};
use crate::blobs::BlobSources;
use crate::blocking::blocking;
use crate::runner::inputs::{TaskInputSetupError, link};

/// The initial memory limit for a compilation is this base plus an amount per module byte. Some
/// modules need far more.
const COMPILE_BASE_BYTES: u64 = 64 << 20;
const COMPILE_BYTES_PER_BYTE: u64 = 32;

/// Names of the compiled code and the shared inputs in a wasm host's directory for a stage.
const CODE_FILE_NAME: &str = "code";
const SHARED_INPUTS_DIR: &str = "in";

/// Identifies a compilation: the module's hash, the code generation settings, and the CPU time
/// limit in seconds.
pub(super) type CodeKey = (Hash, WasmCompileOptions, u64);
/// The compiled code, or the reason why the module was rejected.
pub(super) type CompileResult = Result<Arc<CompiledCode>, String>;

/// A file of compiled code that is hard-linked into wasm hosts' directories.
pub(in crate::runner) struct CompiledCode {
    pub(super) cache_key: Hash,
    pub(super) file: TempPath,
}

/// A compiled module with the settings for its tasks.
pub(in crate::runner) struct PreparedModule {
    code: Arc<CompiledCode>,
    /// The settings sent to wasm hosts. `code` is left empty, because its path differs per host.
    program: WasmProgram,
    /// Per wasm host, a directory with links to the code and shared inputs, keyed by the host's
    /// readable directory.
    host_dirs: Mutex<BTreeMap<PathBuf, ScratchDir>>,
}

impl PreparedModule {
    /// Links the code and the shared inputs of `stage` for a wasm host, and returns a backend that
    /// runs tasks there.
    pub(in crate::runner) fn backend<'a>(
        &self,
        stage: &PreparedStage,
        host: &'a mut WasmHostHandle,
    ) -> Result<Box<dyn Backend + 'a>, SpawnError> {
        let directories = host.directories();
        let code = relative_to_host_dir(
            directories.dir,
            &self
                .link_for_host(stage, directories.readable_dir)?
                .join(CODE_FILE_NAME),
        );
        Ok(Box::new(WasmBackend::new(
            host,
            WasmProgram {
                code,
                ..self.program.clone()
            },
        )))
    }

    /// Lets the jobs of one user share a wasm host for the same code, unless volunteers are involved.
    pub(in crate::runner) fn tenant(&self, stage: &PreparedStage) -> WasmHostTenant {
        let JobSpec {
            submitter, options, ..
        } = &*stage.spec;
        let user = (submitter, &options.client, &options.namespace);
        let key = || Hash::of(&codec::encode(&(user, self.code.cache_key)));
        WasmHostTenant {
            job: stage.job,
            sharing_key: (!options.volunteers).then(key),
        }
    }

    /// The memory limit of a task.
    pub(super) const fn memory_bytes(&self) -> u64 {
        self.program.limits.memory_bytes_max
    }

    /// The directory with the shared inputs of `stage` for the wasm host that can read
    /// `readable_dir`.
    pub(super) fn shared_inputs(
        &self,
        stage: &PreparedStage,
        readable_dir: &Path,
    ) -> Result<PathBuf, TaskInputSetupError> {
        Ok(self
            .link_for_host(stage, readable_dir)?
            .join(SHARED_INPUTS_DIR))
    }

    /// Returns the directory with the code and shared inputs for the wasm host that can read only
    /// `readable_dir`. It is created for the host's first task and cached for the stage's lifetime,
    /// since there may be many files.
    fn link_for_host(
        &self,
        stage: &PreparedStage,
        readable_dir: &Path,
    ) -> Result<PathBuf, TaskInputSetupError> {
        let lock_host_dirs = || self.host_dirs.lock();
        if let Some(stage_dir) = lock_host_dirs().get(readable_dir) {
            return Ok(stage_dir.path().to_owned());
        }
        let stage_dir = ScratchDir::new("stage-", readable_dir).map_err(|source| {
            TaskInputSetupError::Create {
                path: readable_dir.to_owned(),
                source,
            }
        })?;
        link(stage_dir.path(), &CODE_FILE_NAME.parse()?, &self.code.file)?;
        stage
            .inputs
            .link_shared_into(&stage.blobs, &stage_dir.path().join(SHARED_INPUTS_DIR))?;
        let path = stage_dir.path().to_owned();
        let mut host_dirs = lock_host_dirs();
        // Drop the entries of wasm hosts that have exited.
        host_dirs.retain(|readable_dir, _| readable_dir.exists());
        host_dirs.insert(readable_dir.to_owned(), stage_dir);
        Ok(path)
    }
}

impl StagePreparer {
    pub(super) async fn prepare_module(
        &self,
        stage: &StageSpec,
        module: &WasmModuleProgram,
        limits: AttemptLimits,
        sources: &BlobSources,
    ) -> Result<PreparedModule, StagePrepareError> {
        let code = self.compiled_code(stage, module, sources).await?;
        let program = WasmProgram {
            cache_key: code.cache_key,
            code: PathBuf::new(),
            codegen: WasmCompileOptions::for_stage(module),
            entry: module.entry.clone(),
            limits,
            run_ms_max: stage.run_ms_max,
            reserve_bytes: self.blobs.reserve(),
        };
        Ok(PreparedModule {
            code,
            program,
            host_dirs: Mutex::default(),
        })
    }

    async fn compiled_code(
        &self,
        stage: &StageSpec,
        module: &WasmModuleProgram,
        sources: &BlobSources,
    ) -> Result<Arc<CompiledCode>, StagePrepareError> {
        let codegen = WasmCompileOptions::for_stage(module);
        let seconds = COMPILE_CPU_TIME_MAX.as_secs().max(stage.run_ms_max / 1000);
        let cell = self.compiled_modules.entry((module.wasm, codegen, seconds));
        // Listed here, since the stages of other jobs may wait for the same compilation.
        let required = RequiredBlobs::one(module.wasm);
        let _listed = self.list_download(DownloadContent::CompiledModule, &required, None);
        let result = cell
            .get_or_try_init(|| self.find_or_compile(module.wasm, codegen, seconds, sources))
            .await?;
        result.clone().map_err(StagePrepareError::Module)
    }

    async fn find_or_compile(
        &self,
        module: Hash,
        codegen: WasmCompileOptions,
        seconds: u64,
        sources: &BlobSources,
    ) -> Result<CompileResult, StagePrepareError> {
        let cache = Arc::clone(&self.code_cache);
        let in_dir = self.in_dir.clone();
        let find = move || {
            let cache_key = codegen.cache_key(module);
            (cache_key, cache.find(cache_key, &in_dir))
        };
        let (cache_key, found) = blocking(find).await;
        if let Some(file) = found {
            return Ok(Ok(Arc::new(CompiledCode { cache_key, file })));
        }
        self.fetch_verified(RequiredBlobs::one(module), sources)
            .await?;
        let file = match self.compile_with_retry(module, codegen, seconds).await? {
            Ok(file) => file,
            Err(reason) => return Ok(Err(reason)),
        };
        let cache = Arc::clone(&self.code_cache);
        let code = Arc::new(CompiledCode { cache_key, file });
        Ok(blocking(move || {
            cache.save(cache_key, &code.file);
            Ok(code)
        })
        .await)
    }

    /// Compiles with a memory limit estimated from the module's size. If that is too low, retries
    /// with half of the node's memory, which leaves the rest for tasks.
    async fn compile_with_retry(
        &self,
        module: Hash,
        codegen: WasmCompileOptions,
        seconds: u64,
    ) -> Result<Result<TempPath, String>, StagePrepareError> {
        let len = self.blobs.len(module)?;
        if len > MODULE_BYTES_MAX {
            return Ok(Err(InvalidWasmModuleError::TooLarge(len).to_string()));
        }
        let half = self.capacity.memory_bytes / 2;
        let estimate =
            COMPILE_BASE_BYTES.saturating_add(len.saturating_mul(COMPILE_BYTES_PER_BYTE));
        for memory in [estimate.min(half), half] {
            match self.compile(module, codegen, memory, seconds).await? {
                CompileOutcome::Code(file) => return Ok(Ok(file)),
                CompileOutcome::Rejected(reason) => return Ok(Err(reason)),
                CompileOutcome::OutOfMemory => {}
            }
        }
        let half = format_size(half);
        Ok(Err(format!(
            "compiling the module needs more than {half}, half of this node's \
             memory limit (`swarm start --memory`)"
        )))
    }

    /// Compiles a module in a separate process, which is killed if the future is dropped.
    async fn compile(
        &self,
        module: Hash,
        codegen: WasmCompileOptions,
        memory: u64,
        seconds: u64,
    ) -> Result<CompileOutcome, StagePrepareError> {
        let _memory_permit = self.resource_pool.reserve_memory(memory, None).await;
        let wasm_hosts = Arc::clone(&self.wasm_hosts);
        let threads = self.capacity.slots;
        let host = blocking(move || wasm_hosts.take_compiler(threads)).await?;
        let _stop_on_drop = ProcessStopGuard(Arc::clone(host.process()));
        let limits = WasmCompileLimits {
            memory_bytes: memory,
            cpu_seconds: seconds,
        };
        let blob = self.blobs.path(module);
        let in_dir = self.in_dir.clone();
        blocking(move || host.compile(&blob, codegen, limits, &in_dir))
            .await
            .map_err(StagePrepareError::CompilerIo)
    }
}
