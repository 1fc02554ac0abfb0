//! Runs one task in a fresh WebAssembly instance and determines its final status.

use std::fs::File;
use std::sync::Arc;

use swarm_protocol::{AttemptLimits, AttemptStatus, format_size};
use wasmtime::{ExternType, GcHeapOutOfMemory, InstancePre, Store, ThrownException, Trap};
use wasmtime_wasi::I32Exit;
use wasmtime_wasi::p2::OutputStream as _;

use super::limits::{GuestAbortReason, WASM_STACK_BYTES_MAX};
use crate::task::{FinishedTask, TaskInvocation};
use crate::wasm::capture::GuestOutputStream;
use crate::wasm::component::LinkedComponent;
use crate::wasm::disk_reserve::MinFreeDiskSpaceEnforcer;
use crate::wasm::engine::error_chain;
use crate::wasm::guest::WasmGuestHostState;
use crate::wasm::message::WasmProgram;
use crate::wasm::validate::{InvalidWasmModuleError, sanitize_name};

/// The maximum length of a trap message, which is enough for all of wasmtime's.
const TRAP_CHARS_MAX: usize = 200;

/// A compiled and linked WebAssembly module or component. Cheap to clone.
#[derive(Clone)]
pub struct CompiledModule(pub(crate) LinkedProgram);

type LinkedModule = InstancePre<WasmGuestHostState>;

#[derive(Clone)]
pub(crate) enum LinkedProgram {
    Module(LinkedModule),
    Component(LinkedComponent),
}

impl std::fmt::Debug for CompiledModule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CompiledModule").finish_non_exhaustive()
    }
}

impl CompiledModule {
    /// Runs a task to completion on the calling thread, which needs 2 × [`WASM_STACK_BYTES_MAX`] of
    /// stack. Standard output and standard error are appended to `capture_files`. Never fails: a
    /// task that cannot be started gets the status [`AttemptStatus::Rejected`].
    pub fn run(
        &self,
        program: &WasmProgram,
        task: TaskInvocation,
        capture_files: &[Arc<File>; 2],
    ) -> FinishedTask {
        let sink = |file| {
            GuestOutputStream::new(
                file,
                program.limits.stdout_bytes_max,
                MinFreeDiskSpaceEnforcer::new(program.reserve_bytes),
            )
        };
        let sinks = capture_files.each_ref().map(sink);
        let result = self.try_run(program, task, sinks.each_ref());
        FinishedTask {
            status: result.err().unwrap_or(AttemptStatus::Exited(0)),
            captured: sinks.map(|sink| sink.captured()),
        }
    }

    /// Returns `Ok` if the entry function returns normally, and the task's status as the error
    /// otherwise.
    fn try_run(
        &self,
        program: &WasmProgram,
        task: TaskInvocation,
        streams: [&GuestOutputStream; 2],
    ) -> Result<(), AttemptStatus> {
        let (engine, opens_files) = match &self.0 {
            LinkedProgram::Module(linked) => {
                let module = linked.module();
                check_entry(module, &program.entry)
                    .map_err(|error| AttemptStatus::Rejected(error.to_string()))?;
                (
                    module.engine(),
                    module.imports().any(|it| it.name() == "path_open"),
                )
            }
            LinkedProgram::Component(linked) => (linked.engine(), true),
        };
        let guest = WasmGuestHostState::new(program, task, streams, opens_files);
        let guest = guest.map_err(|error| AttemptStatus::Rejected(error.to_string()))?;
        let mut store = Store::new(engine, guest);
        let called = self.call(&mut store, &program.entry, program.limits.fuel_max);
        let status = called.map_err(|error| status_from_error(&error, &program.limits));
        if store.data().has_tried_network && status.as_ref().is_err_and(|it| !it.is_success()) {
            let [_, stderr] = streams;
            let note = format!("note: {}\n", GuestAbortReason::Network);
            // The guest's own failure matters more than a full disk.
            let _best_effort = stderr.clone().write(note.into());
        }
        status
    }

    fn call(
        &self,
        store: &mut Store<WasmGuestHostState>,
        entry: &str,
        fuel_max: Option<u64>,
    ) -> wasmtime::Result<()> {
        store.limiter(|guest| guest);
        if let Some(fuel) = fuel_max {
            store.set_fuel(fuel)?;
        }
        match &self.0 {
            LinkedProgram::Module(linked) => call_entry(linked, store, entry),
            LinkedProgram::Component(linked) => linked.call(store),
        }
    }
}

/// Checks that a module exports `entry` as a function without parameters or results.
fn check_entry(module: &wasmtime::Module, entry: &str) -> Result<(), InvalidWasmModuleError> {
    match module.get_export(entry) {
        Some(ExternType::Func(function))
            if function.params().len() == 0 && function.results().len() == 0 =>
        {
            Ok(())
        }
        Some(ExternType::Func(_)) => Err(InvalidWasmModuleError::EntryType(sanitize_name(entry))),
        _ => Err(InvalidWasmModuleError::NoEntry(sanitize_name(entry))),
    }
}

/// Instantiates a module and calls its entry function.
fn call_entry(
    linked: &LinkedModule,
    store: &mut Store<WasmGuestHostState>,
    entry: &str,
) -> wasmtime::Result<()> {
    let instance = linked.instantiate(&mut *store)?;
    if entry != "_start"
        && let Ok(initialize) = instance.get_typed_func::<(), ()>(&mut *store, "_initialize")
    {
        initialize.call(&mut *store, ())?;
    }
    instance
        .get_typed_func::<(), ()>(&mut *store, entry)?
        .call(store, ())
}

fn status_from_error(error: &wasmtime::Error, limits: &AttemptLimits) -> AttemptStatus {
    if let Some(abort) = error.downcast_ref::<GuestAbortReason>() {
        return abort.to_status(limits);
    }
    if let Some(I32Exit(code)) = error.downcast_ref::<I32Exit>() {
        return AttemptStatus::Exited(*code);
    }
    if error.is::<GcHeapOutOfMemory<()>>() {
        return AttemptStatus::OutOfMemory;
    }
    if error.is::<ThrownException>() {
        return AttemptStatus::Trapped("uncaught exception".into());
    }
    match error.downcast_ref::<Trap>() {
        Some(Trap::OutOfFuel) => AttemptStatus::OutOfFuel,
        Some(Trap::StackOverflow) => {
            let stack = format_size(WASM_STACK_BYTES_MAX as u64);
            AttemptStatus::Trapped(format!(
                "call stack exhausted: exceeded the stack limit of {stack}"
            ))
        }
        Some(trap) => {
            AttemptStatus::Trapped(trap.to_string().trim_start_matches("wasm trap: ").into())
        }
        None => AttemptStatus::Trapped(error_chain(error).chars().take(TRAP_CHARS_MAX).collect()),
    }
}
