//! Overrides the WASI preview 1 functions that would make a guest depend on the machine or on real
//! time: clocks, sleeping, random numbers and the exit code.
//!
//! Invariants: the results of these functions depend only on the guest's seed, its date and its
//! earlier calls. None of them blocks.

use wasmtime::{Caller, Extern, Linker};
use wasmtime_wasi::I32Exit;

use crate::wasm::guest::WasmGuestHostState;
use crate::wasm::validate::WASI_MODULE;

/// The wall-clock time at which a guest without a date starts: 2000-01-01T00:00:00Z.
const FIXED_START_UNIX_S: u64 = 946_684_800;
/// The n-th clock read advances virtual time by n times this step, so that busy-wait loops
/// terminate: two seconds pass after 2,000 reads, and a minute after 11,000.
pub(crate) const STEP_NS: u64 = 1_000;
/// The maximum number of subscriptions in one `poll_oneoff` call. Real programs use a handful.
const SUBSCRIPTIONS_MAX: u32 = 4096;

const SUCCESS: i32 = 0;
const ERRNO_FAULT: i32 = 21;
const ERRNO_BADF: u16 = 8;
const ERRNO_INVAL: i32 = 28;

/// A guest's deterministic clock, in nanoseconds since the guest started.
pub(crate) struct DeterministicGuestClock {
    start_unix_ns: u64,
    elapsed_ns: u64,
    reads: u64,
}

impl DeterministicGuestClock {
    pub(crate) fn new(start_unix_s: Option<u64>) -> Self {
        Self {
            start_unix_ns: start_unix_s
                .unwrap_or(FIXED_START_UNIX_S)
                .saturating_mul(1_000_000_000),
            elapsed_ns: 0,
            reads: 0,
        }
    }

    /// Reads the monotonic clock, which advances it.
    pub(crate) fn now(&mut self) -> u64 {
        self.reads += 1;
        self.elapsed_ns = self.elapsed_ns.saturating_add(self.reads * STEP_NS);
        self.elapsed_ns
    }

    /// Like [`Self::now`], in nanoseconds since the Unix epoch.
    pub(crate) fn wall_time(&mut self) -> u64 {
        self.start_unix_ns.saturating_add(self.now())
    }

    pub(crate) const fn elapsed_ns(&self) -> u64 {
        self.elapsed_ns
    }

    pub(crate) fn wait_until(&mut self, deadline_ns: u64) {
        self.elapsed_ns = self.elapsed_ns.max(deadline_ns);
    }
}

/// Overrides the clock, random, poll and exit functions in a linker that already defines WASI
/// preview 1.
pub(crate) fn add_to_linker(linker: &mut Linker<WasmGuestHostState>) -> wasmtime::Result<()> {
    linker.func_wrap(WASI_MODULE, "clock_time_get", clock_time_get)?;
    linker.func_wrap(WASI_MODULE, "clock_res_get", clock_res_get)?;
    linker.func_wrap(WASI_MODULE, "random_get", random_get)?;
    linker.func_wrap(WASI_MODULE, "poll_oneoff", poll_oneoff)?;
    linker.func_wrap(WASI_MODULE, "proc_exit", proc_exit)?;
    Ok(())
}

/// Returns the guest's linear memory and host state. Validation guarantees that the module exports
/// a memory.
pub(crate) fn memory_and_state<'a>(
    caller: &'a mut Caller<'_, WasmGuestHostState>,
) -> wasmtime::Result<(&'a mut [u8], &'a mut WasmGuestHostState)> {
    match caller.get_export("memory") {
        Some(Extern::Memory(memory)) => Ok(memory.data_and_store_mut(caller)),
        _ => Err(wasmtime::Error::msg("the module has no memory")),
    }
}

/// `len` bytes of a guest's memory, or `None` if they are out of bounds.
pub(crate) fn guest_slice(memory: &mut [u8], offset: u32, len: u32) -> Option<&mut [u8]> {
    let offset = offset as usize;
    let len = len as usize;
    memory.get_mut(offset..offset.checked_add(len)?)
}

fn clock_time_get(
    mut caller: Caller<'_, WasmGuestHostState>,
    clock: u32,
    _precision: i64,
    offset: u32,
) -> wasmtime::Result<i32> {
    let (memory, guest) = memory_and_state(&mut caller)?;
    let time = match clock {
        0 => guest.clock.wall_time(),
        1..=3 => guest.clock.now(),
        _ => return Ok(ERRNO_INVAL),
    };
    Ok(write_to_guest(memory, offset, &time.to_le_bytes()))
}

fn clock_res_get(
    mut caller: Caller<'_, WasmGuestHostState>,
    clock: u32,
    offset: u32,
) -> wasmtime::Result<i32> {
    let (memory, _) = memory_and_state(&mut caller)?;
    if clock > 3 {
        return Ok(ERRNO_INVAL);
    }
    Ok(write_to_guest(memory, offset, &STEP_NS.to_le_bytes()))
}

fn random_get(
    mut caller: Caller<'_, WasmGuestHostState>,
    offset: u32,
    len: u32,
) -> wasmtime::Result<i32> {
    let (memory, guest) = memory_and_state(&mut caller)?;
    let Some(bytes) = guest_slice(memory, offset, len) else {
        return Ok(ERRNO_FAULT);
    };
    guest.random.fill(bytes);
    Ok(SUCCESS)
}

/// Copies `bytes` into guest memory and returns a WASI errno.
fn write_to_guest(memory: &mut [u8], offset: u32, bytes: &[u8]) -> i32 {
    let target = u32::try_from(bytes.len())
        .ok()
        .and_then(|len| guest_slice(memory, offset, len));
    let Some(target) = target else {
        return ERRNO_FAULT;
    };
    target.copy_from_slice(bytes);
    SUCCESS
}

/// Accepts any exit code, unlike wasmtime's implementation, which rejects 126 and above.
fn proc_exit(_: Caller<'_, WasmGuestHostState>, code: i32) -> wasmtime::Result<()> {
    Err(I32Exit(code).into())
}

/// What one subscription of `poll_oneoff` waits for.
enum WasiPollCondition {
    /// A deadline on the virtual clock, in nanoseconds since the guest started.
    Until(u64),
    /// A file or stream, which is always ready in the sandbox.
    Ready,
    /// An unknown clock or subscription type.
    Invalid,
}

/// Polls without blocking: files are always ready, and if there are only clock subscriptions,
/// virtual time jumps to the earliest deadline.
fn poll_oneoff(
    mut caller: Caller<'_, WasmGuestHostState>,
    subs: u32,
    events: u32,
    count: u32,
    out: u32,
) -> wasmtime::Result<i32> {
    let (memory, guest) = memory_and_state(&mut caller)?;
    if count == 0 || count > SUBSCRIPTIONS_MAX {
        return Ok(ERRNO_INVAL);
    }
    let mut waits = Vec::new();
    for number in 0..count {
        let Some(bytes) = guest_slice(
            memory,
            subs.wrapping_add(number * WasiPollSubscription::BYTES),
            WasiPollSubscription::BYTES,
        ) else {
            return Ok(ERRNO_FAULT);
        };
        let subscription = WasiPollSubscription::read(bytes);
        let wait = subscription.condition(&guest.clock);
        waits.push((subscription, wait));
    }
    let earliest = waits
        .iter()
        .filter_map(|(_, wait)| wait.deadline(guest.clock.elapsed_ns))
        .min();
    guest.clock.wait_until(earliest.unwrap_or(0));
    let mut event_count = 0;
    for (subscription, wait) in waits {
        let Some(errno) = wait.errno(guest.clock.elapsed_ns) else {
            continue;
        };
        let Some(bytes) = guest_slice(
            memory,
            events.wrapping_add(event_count * WasiPollSubscription::EVENT_BYTES),
            WasiPollSubscription::EVENT_BYTES,
        ) else {
            return Ok(ERRNO_FAULT);
        };
        subscription.write_event(bytes, errno);
        event_count += 1;
    }
    Ok(write_to_guest(memory, out, &event_count.to_le_bytes()))
}

impl WasiPollCondition {
    /// Returns the virtual time at which the subscription fires, which is `now` for anything but a
    /// clock.
    fn deadline(&self, now: u64) -> Option<u64> {
        match self {
            Self::Until(time) => Some(*time),
            Self::Ready | Self::Invalid => Some(now),
        }
    }

    /// Returns the errno to report in the event, or `None` if the subscription has not fired yet.
    fn errno(&self, now: u64) -> Option<u16> {
        match self {
            Self::Until(time) => (*time <= now).then_some(0),
            Self::Ready => Some(0),
            Self::Invalid => Some(ERRNO_BADF),
        }
    }
}

/// A WASI preview 1 `subscription`, decoded from guest memory.
struct WasiPollSubscription {
    user_data: [u8; 8],
    tag: u8,
    clock: u32,
    timeout_ns: u64,
    absolute: bool,
}

impl WasiPollSubscription {
    const BYTES: u32 = 48;
    const EVENT_BYTES: u32 = 32;

    /// Decodes a subscription from a slice of [`Self::BYTES`] bytes.
    fn read(bytes: &[u8]) -> Self {
        let u64_at = |offset: usize| {
            *bytes[offset..]
                .first_chunk::<8>()
                .expect("a subscription is 48 bytes long")
        };
        Self {
            user_data: u64_at(0),
            tag: bytes[8],
            clock: u64_at(16)[0].into(),
            timeout_ns: u64::from_le_bytes(u64_at(24)),
            absolute: bytes[40] & 1 == 1,
        }
    }

    fn condition(&self, clock: &DeterministicGuestClock) -> WasiPollCondition {
        let now = clock.elapsed_ns;
        match (self.tag, self.clock, self.absolute) {
            (0, 0..=3, false) => WasiPollCondition::Until(now.saturating_add(self.timeout_ns)),
            (0, 0, true) => {
                WasiPollCondition::Until(self.timeout_ns.saturating_sub(clock.start_unix_ns))
            }
            (0, 1..=3, true) => WasiPollCondition::Until(self.timeout_ns),
            (1 | 2, ..) => WasiPollCondition::Ready,
            _ => WasiPollCondition::Invalid,
        }
    }

    /// Encodes the subscription's event into a slice of [`Self::EVENT_BYTES`] bytes.
    fn write_event(&self, bytes: &mut [u8], errno: u16) {
        bytes.fill(0);
        bytes[..8].copy_from_slice(&self.user_data);
        bytes[8..10].copy_from_slice(&errno.to_le_bytes());
        bytes[10] = self.tag;
        bytes[16] = u8::from(self.tag != 0); // At least one byte can be read or written.
    }
}
