//! The worker side of the SDK: looks up `#[task]` functions by name and executes their calls.

use std::any::type_name;
use std::fs;
use std::io::{self, BufRead, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

#[doc(hidden)]
pub use inventory;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_bytes::ByteBuf;
#[doc(hidden)]
pub use serde_json::Value;

use crate::Function;
#[doc(hidden)]
pub use crate::definition::table;
use crate::fork_join::report::{CallTaskItem, REPORT_FILE, TaskReport};
pub use crate::fork_join::{Call, Gather, GatherError, call, gather};
use crate::fork_join::{ReplayableCall, RunEnding};
use crate::function::CallOutcome;

/// Environment variables set for tasks. [`WORKER_MODE_ENV`] makes this program execute function
/// calls as a worker; [`DYNAMIC_TASKS_ENV`] allows those calls to spawn and gather further calls.
pub(crate) const WORKER_MODE_ENV: &str = "RUST_CALLS";
pub(crate) const DYNAMIC_TASKS_ENV: &str = "RUST_MORE_CALLS";
/// Dynamically spawned calls are batched into tasks of about this duration.
const TARGET_TASK_DURATION: Duration = Duration::from_millis(200);
/// Arguments are cut to this many characters in error messages.
const ARGUMENTS_CHARS_MAX: usize = 1000;

/// The registry entry of a function marked with `#[task]`.
#[doc(hidden)]
pub struct TaskEntry {
    pub name: &'static str,
    pub keys: fn() -> Value,
    pub run: fn(&[u8]) -> Vec<u8>,
}

inventory::collect!(TaskEntry);

/// A function name and its serialized arguments.
pub(crate) type EncodedCall = (String, ByteBuf);

static SPAWNED_CALLS: Mutex<Vec<EncodedCall>> = Mutex::new(Vec::new());

/// Returns the function's registry entry. Panics if it is not marked with `#[task]`.
pub(crate) fn entry_of<F>(_: F) -> &'static TaskEntry {
    let name = type_name::<F>();
    find_entry(name).unwrap_or_else(|| panic!("{name} is not marked with #[task]"))
}

fn find_entry(name: &str) -> Option<&'static TaskEntry> {
    inventory::iter::<TaskEntry>
        .into_iter()
        .find(|entry| entry.name == name)
}

pub(crate) fn encode(value: &impl Serialize) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    ciborium::into_writer(value, &mut bytes)
        .map_err(|error| format!("serialization failed: {error}"))?;
    Ok(bytes)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    ciborium::from_reader(bytes).map_err(|error| format!("deserialization failed: {error}"))
}

/// Schedules another call, which runs on any machine after all calls of this job have finished.
/// Requires `#[task(dynamic = true)]`, and works only while a swarm runs the function; in a direct
/// call it does nothing.
///
/// # Panics
///
/// Panics if the running function is not marked with `#[task(dynamic = true)]`, or if `function` is
/// not marked with `#[task]`. The running call then fails with the panic message.
#[doc(alias = "then")]
pub fn spawn<F: Function<A>, A: Serialize>(function: F, arguments: A) {
    if is_dynamic_worker("task::spawn") {
        let call = encode_call(function, &arguments);
        spawned_calls().push(call);
    }
}

/// Whether a node runs this process. Panics if it does, but the job does not allow `operation`.
pub(crate) fn is_dynamic_worker(operation: &str) -> bool {
    let is_worker = std::env::var_os(WORKER_MODE_ENV).is_some();
    assert!(
        !is_worker || std::env::var_os(DYNAMIC_TASKS_ENV).is_some(),
        "`{operation}` requires #[task(dynamic = true)] on the function that was submitted"
    );
    is_worker
}

/// Serializes a call. Panics if the function is not a task or the arguments do not serialize.
pub(crate) fn encode_call<F>(function: F, arguments: &impl Serialize) -> EncodedCall {
    let name = entry_of(function).name;
    let arguments =
        encode(arguments).unwrap_or_else(|error| panic!("invalid arguments for {name}: {error}"));
    (name.into(), ByteBuf::from(arguments))
}

fn spawned_calls() -> std::sync::MutexGuard<'static, Vec<EncodedCall>> {
    SPAWNED_CALLS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Calls a function with serialized arguments and returns its serialized outcome.
#[doc(hidden)]
pub fn run<F: Function<A>, A: DeserializeOwned>(function: F, arguments: &[u8]) -> Vec<u8>
where
    F::Value: Serialize,
    F::Error: Serialize,
{
    let invoke = || -> Result<_, String> { Ok(function.apply(decode(arguments)?)) };
    let outcome = match catch_unwind(AssertUnwindSafe(invoke)) {
        Ok(Ok(Ok(value))) => CallOutcome::Returned(value),
        Ok(Ok(Err(error))) => CallOutcome::Failed(error),
        Ok(Err(error)) => CallOutcome::Panicked(error),
        Err(panic) => CallOutcome::Panicked(describe_panic(&*panic, arguments)),
    };
    encode(&outcome).unwrap_or_else(|error| CallOutcome::Panicked(error).into_bytes())
}

fn describe_panic(panic: &(dyn std::any::Any + Send), arguments: &[u8]) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("the function panicked");
    format!(
        "{text}\nIt was called with {}",
        describe_arguments(arguments)
    )
}

/// Formats serialized arguments as JSON, for an error message.
pub(crate) fn describe_arguments(arguments: &[u8]) -> String {
    let json = decode::<ciborium::Value>(arguments)
        .ok()
        .and_then(|value| serde_json::to_string(&value).ok())
        .unwrap_or_default();
    match json.char_indices().nth(ARGUMENTS_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &json[..end]),
        None => json,
    }
}

/// If a node started this program to execute tasks, runs them and exits the process.
pub(crate) fn run_worker_if_requested() {
    if std::env::var_os(WORKER_MODE_ENV).is_some() {
        let served = if cfg!(target_family = "wasm") {
            run_task("/in/calls", "/out")
        } else {
            serve()
        };
        std::process::exit(i32::from(served.is_err()));
    }
}

/// The persistent worker loop: reads one task directory per line from stdin, and writes each task's
/// exit status to file descriptor 3.
fn serve() -> io::Result<()> {
    let mut status_pipe = fs::File::options().write(true).open("/proc/self/fd/3")?;
    for task in io::stdin().lock().lines() {
        let task = task?;
        run_task(&format!("{}/in/calls", task.trim()), task.trim())?;
        status_pipe.write_all(b"0\n")?;
    }
    Ok(())
}

fn run_task(item: &str, out: &str) -> io::Result<()> {
    let item = fs::read(item)?;
    let out = Path::new(out);
    let mut report = TaskReport::default();
    let started_at = Instant::now();
    let call_count = if item.starts_with(b"{") {
        run_scheduled_calls(&item, &mut report)?
    } else {
        run_submitted_calls(item, &mut report)?
    };
    let time_per_call = started_at.elapsed() / u32::try_from(call_count.max(1)).unwrap_or(u32::MAX);
    if !report.records.is_empty() {
        let records = encode(&report.records).map_err(io::Error::other)?;
        fs::write(out.join("results"), records)?;
    }
    if !report.lines.is_empty() {
        fs::write(out.join(REPORT_FILE), report.lines)?;
    }
    write_spawned_tasks(out, time_per_call)
}

/// Runs calls that the caller submitted or a task spawned, and returns their number.
fn run_submitted_calls(item: Vec<u8>, report: &mut TaskReport) -> io::Result<usize> {
    // Spawned calls are hex-encoded, because their item is text.
    let bytes = hex::decode(&item).unwrap_or(item);
    let calls: Vec<EncodedCall> = decode(&bytes).map_err(io::Error::other)?;
    let count = calls.len();
    for (position, call) in calls.into_iter().enumerate() {
        let spawned_before = spawned_calls().len();
        let ending = ReplayableCall::new(call).run();
        discard_spawned_unless_returned(&ending, spawned_before);
        report.add_submitted(position, ending);
    }
    Ok(count)
}

/// Runs the children and resumed parents that the node scheduled, and returns their number.
fn run_scheduled_calls(item: &[u8], report: &mut TaskReport) -> io::Result<usize> {
    let CallTaskItem { calls } = serde_json::from_slice(item)?;
    let count = calls.len();
    for (position, call) in calls.into_iter().enumerate() {
        let spawned_before = spawned_calls().len();
        let origin = call.origin;
        let ending = call.run()?;
        discard_spawned_unless_returned(&ending, spawned_before);
        report.add_scheduled(position, origin, ending);
    }
    Ok(count)
}

/// A call that failed spawns nothing, and one that is suspended spawns again when it is replayed.
fn discard_spawned_unless_returned(ending: &RunEnding, spawned_before: usize) {
    let mut spawned = spawned_calls();
    if spawned.len() > spawned_before && !ending.has_returned() {
        spawned.truncate(spawned_before);
    }
}

fn write_spawned_tasks(out: &Path, time_per_call: Duration) -> io::Result<()> {
    let spawned = std::mem::take(&mut *spawned_calls());
    if spawned.is_empty() {
        return Ok(());
    }
    let calls_per_task = (TARGET_TASK_DURATION.as_nanos() / time_per_call.as_nanos().max(1))
        .clamp(1, 100_000) as usize;
    let lines = spawned
        .chunks(calls_per_task)
        .map(|calls| encode(&calls).map(|bytes| hex::encode(bytes) + "\n"));
    fs::write(
        out.join("tasks.jsonl"),
        lines
            .collect::<Result<String, _>>()
            .map_err(io::Error::other)?,
    )
}

/// Looks up a call's function, calls it, and returns its serialized outcome.
pub(crate) fn invoke((name, arguments): &EncodedCall) -> Vec<u8> {
    match find_entry(name) {
        Some(entry) => (entry.run)(arguments),
        None => CallOutcome::Panicked(format!("{name} is not marked with #[task]")).into_bytes(),
    }
}
