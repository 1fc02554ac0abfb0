//! The limits that apply to every guest, and why a guest is stopped.

use swarm_protocol::{AttemptLimits, AttemptStatus, format_size};

/// The size of a WebAssembly memory page.
pub(crate) const MEMORY_PAGE_BYTES: u64 = 64 * 1024;

/// The maximum number of elements in a table. Large C++ and Go programs have tens of thousands of
/// functions in theirs.
pub(crate) const TABLE_ELEMENTS_MAX: usize = 100_000;

/// The maximum number of tables in a module. Compilers emit one, or two with reference types.
pub(crate) const TABLES_MAX: usize = 8;

/// The stack limit for a guest's WebAssembly frames. `CompiledModule::run` uses the caller's
/// stack, so the calling thread needs twice this much, to leave space for host frames.
pub const WASM_STACK_BYTES_MAX: usize = 1024 * 1024;

/// A guest may write this multiple of its output limit, because it may rewrite files and delete
/// temporary ones.
pub(crate) const FILE_BYTES_FACTOR: u64 = 4;

/// The maximum number of files that a guest may create: 100 times the number of outputs that it may
/// declare.
pub(crate) const FILES_CREATED_MAX: u32 = 100_000;

/// The reason why the sandbox aborted a guest, raised as a wasmtime error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum GuestAbortReason {
    #[error("memory limit reached")]
    OutOfMemory,
    #[error("file write limit exceeded")]
    WriteLimitExceeded,
    #[error("too many files created")]
    TooManyFiles,
    #[error("WebAssembly table size limit exceeded")]
    TableTooLarge,
    #[error("not enough disk space for the guest's output")]
    DiskFull,
    #[error("the component tried to use the network, which WebAssembly tasks cannot reach")]
    Network,
}

impl GuestAbortReason {
    /// Returns the attempt status to report, with a message that names the exceeded limit.
    pub(crate) fn to_status(self, limits: &AttemptLimits) -> AttemptStatus {
        match self {
            Self::OutOfMemory => AttemptStatus::OutOfMemory,
            Self::WriteLimitExceeded => {
                let max = format_size(limits.outputs_bytes_max);
                let message = format!(
                    "more than {FILE_BYTES_FACTOR} times limits.outputs = \"{max}\" \
                     was written to files"
                );
                AttemptStatus::OutputTooLarge(message)
            }
            Self::TooManyFiles => AttemptStatus::OutputTooLarge(format!(
                "more than {FILES_CREATED_MAX} files and directories were created"
            )),
            Self::TableTooLarge => AttemptStatus::Trapped(format!(
                "a table grew beyond the limit of {TABLE_ELEMENTS_MAX} elements"
            )),
            Self::Network => AttemptStatus::Trapped(self.to_string()),
            // A full disk is not the guest's fault, and another node may have free space.
            Self::DiskFull => AttemptStatus::Lost,
        }
    }
}
