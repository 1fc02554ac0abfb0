//! Gives a component the virtual clock and the seeded random numbers of its task.
//!
//! Invariant: nothing blocks. Streams are always ready, and a wait for timers alone moves the clock
//! to the earliest.

use std::time::Duration;

use wasmtime::component::{Resource, ResourceType};
use wasmtime_wasi::p2::bindings::clocks::wall_clock::Datetime;
use wasmtime_wasi::p2::{DynPollable, Pollable, subscribe};
use wasmtime_wasi::{WasiView as _, async_trait};

use super::{Guest, GuestLinker, interface};
use crate::wasm::deterministic::STEP_NS;
use crate::wasm::guest::WasmGuestHostState;
use crate::wasm::limits::GuestAbortReason;

type Handle = Resource<DynPollable>;

/// Fills a timer's place in the resource table. Its deadline is in [`WasmGuestHostState::timers`].
struct Timer;

#[async_trait]
impl Pollable for Timer {
    async fn ready(&mut self) {}
}

pub(super) fn add_to_linker(linker: &mut GuestLinker) -> wasmtime::Result<()> {
    add_clocks(linker)?;
    add_polling(linker)?;
    add_random(linker)
}

fn add_clocks(linker: &mut GuestLinker) -> wasmtime::Result<()> {
    let mut wall = interface(linker, "clocks/wall-clock")?;
    wall.func_wrap("now", |mut guest: Guest<'_>, ()| {
        Ok((datetime(guest.data_mut().clock.wall_time()),))
    })?;
    wall.func_wrap("resolution", |_, ()| Ok((datetime(STEP_NS),)))?;

    let mut monotonic = interface(linker, "clocks/monotonic-clock")?;
    monotonic.func_wrap("now", |mut guest: Guest<'_>, ()| {
        Ok((guest.data_mut().clock.now(),))
    })?;
    monotonic.func_wrap("resolution", |_, ()| Ok((STEP_NS,)))?;
    monotonic.func_wrap(
        "subscribe-instant",
        |mut guest: Guest<'_>, (deadline,): (u64,)| new_timer(guest.data_mut(), deadline),
    )?;
    monotonic.func_wrap(
        "subscribe-duration",
        |mut guest: Guest<'_>, (duration,): (u64,)| {
            let deadline = guest.data().clock.elapsed_ns().saturating_add(duration);
            new_timer(guest.data_mut(), deadline)
        },
    )
}

fn add_polling(linker: &mut GuestLinker) -> wasmtime::Result<()> {
    let mut io = interface(linker, "io/poll")?;
    io.resource(
        "pollable",
        ResourceType::host::<DynPollable>(),
        |mut guest, rep| {
            let guest = guest.data_mut();
            guest.timers.remove(&rep);
            wasmtime_wasi::p2::bindings::sync::io::poll::HostPollable::drop(
                guest.ctx().table,
                Handle::new_own(rep),
            )
        },
    )?;
    io.func_wrap(
        "poll",
        |mut guest: Guest<'_>, (handles,): (Vec<Handle>,)| {
            wasmtime::ensure!(!handles.is_empty(), "there is nothing to poll");
            Ok((poll(guest.data_mut(), &handles),))
        },
    )?;
    io.func_wrap(
        "[method]pollable.block",
        |mut guest: Guest<'_>, (handle,): (Handle,)| {
            poll(guest.data_mut(), &[handle]);
            Ok(())
        },
    )?;
    // This reads the clock, so that a loop which only asks for a timer ends.
    io.func_wrap(
        "[method]pollable.ready",
        |mut guest: Guest<'_>, (handle,): (Handle,)| {
            let guest = guest.data_mut();
            let deadline = guest.timers.get(&handle.rep()).copied();
            Ok((deadline.is_none_or(|it| it <= guest.clock.now()),))
        },
    )
}

fn add_random(linker: &mut GuestLinker) -> wasmtime::Result<()> {
    for (name, prefix) in [
        ("random/random", "get"),
        ("random/insecure", "get-insecure"),
    ] {
        let mut random = interface(linker, name)?;
        random.func_wrap(
            &format!("{prefix}-random-bytes"),
            |mut guest: Guest<'_>, (len,): (u64,)| Ok((random_bytes(guest.data_mut(), len)?,)),
        )?;
        random.func_wrap(
            &format!("{prefix}-random-u64"),
            |mut guest: Guest<'_>, ()| Ok((random_u64(guest.data_mut()),)),
        )?;
    }
    interface(linker, "random/insecure-seed")?.func_wrap(
        "insecure-seed",
        |mut guest: Guest<'_>, ()| {
            let guest = guest.data_mut();
            Ok(((random_u64(guest), random_u64(guest)),))
        },
    )
}

fn datetime(nanoseconds: u64) -> Datetime {
    let time = Duration::from_nanos(nanoseconds);
    Datetime {
        seconds: time.as_secs(),
        nanoseconds: time.subsec_nanos(),
    }
}

fn new_timer(guest: &mut WasmGuestHostState, deadline_ns: u64) -> wasmtime::Result<(Handle,)> {
    let table = guest.ctx().table;
    let timer = table.push(Timer)?;
    let handle = subscribe(table, timer)?;
    guest.timers.insert(handle.rep(), deadline_ns);
    Ok((handle,))
}

/// Waits for the first of some handles, and returns the positions of those that are then ready.
fn poll(guest: &mut WasmGuestHostState, handles: &[Handle]) -> Vec<u32> {
    let deadline = |handle: &Handle| guest.timers.get(&handle.rep()).copied().unwrap_or(0);
    let deadlines = Vec::from_iter(handles.iter().map(deadline));
    guest
        .clock
        .wait_until(deadlines.iter().copied().min().unwrap_or(0));
    let ready = (0..)
        .zip(deadlines)
        .filter(|(_, it)| *it <= guest.clock.elapsed_ns());
    ready.map(|(position, _)| position).collect()
}

fn random_bytes(guest: &mut WasmGuestHostState, len: u64) -> wasmtime::Result<Vec<u8>> {
    if len > guest.memory_bytes_max {
        return Err(GuestAbortReason::OutOfMemory.into());
    }
    let mut bytes = vec![0; usize::try_from(len)?];
    guest.random.fill(&mut bytes);
    Ok(bytes)
}

fn random_u64(guest: &mut WasmGuestHostState) -> u64 {
    let mut bytes = [0; 8];
    guest.random.fill(&mut bytes);
    u64::from_le_bytes(bytes)
}
