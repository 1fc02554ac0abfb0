//! Records the paths that the processes of a sandbox use.
//!
//! The sandbox's seccomp filter stops a process before each system call that takes a path, and a
//! thread of the node notes the path through `ptrace`. Unlike a wait for a seccomp notification, such a
//! stop cannot be interrupted by a signal.
//!
//! Invariant: the tracer changes no argument, no result other than those of `block_counts` and
//! `listings`, and passes every signal on.
//!
//! `tracer` follows the processes, `syscalls` lists the calls, `observer` interprets them, `lookup`
//! resolves their paths, `process_ids` knows the sandbox's own ids, and `recorder` keeps the log.
//!
//! Source: decision 0191.

#[cfg(target_os = "linux")]
mod block_counts;
#[cfg(target_os = "linux")]
mod listings;
#[cfg(target_os = "linux")]
mod lookup;
#[cfg(target_os = "linux")]
mod observer;
#[cfg(target_os = "linux")]
mod process_ids;
#[cfg_attr(
    not(target_os = "linux"),
    expect(dead_code, reason = "there are no processes to trace")
)]
mod recorder;
#[cfg_attr(
    not(target_os = "linux"),
    expect(dead_code, reason = "there are no processes to trace")
)]
mod shared_files;
#[cfg(target_os = "linux")]
pub(super) mod syscalls;
#[cfg(target_os = "linux")]
mod tracer;
mod unsent_metadata;

pub(super) use self::recorder::AccessRecorder;
pub(super) use self::shared_files::MissCertainty;
#[cfg(target_os = "linux")]
pub(super) use self::tracer::SandboxTracer;
