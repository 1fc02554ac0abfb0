//! Makes the process ids of a sandbox start at a random number.
//!
//! Every PID namespace counts from 1. Programs that derive a seed or a file name from their process
//! id would therefore get the same one in every sandbox.
//!
//! Only a process inside the namespace can move its counter, and it needs capabilities that the
//! sandbox lacks. The node has them once it joins the user namespace that it has created; see
//! `pid_namespaces(7)` and `setns(2)`.
//!
//! Sharing the node's namespace would let tasks see and signal other processes. Ids are distinct
//! only with high probability: there are 4 million, or 32,768 with the `pid_max` of older systems.

use std::fs::{self, File};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::ptr;

use libc::{c_int, c_void};
use rustix::process::Pid;

/// The kernel's `PID_MAX_LIMIT`. Since Linux 6.14, it is the limit of every new PID namespace.
const PID_LIMIT: u32 = 1 << 22;
/// The kernel's `RESERVED_PIDS`, at which ids continue when they wrap around.
const PID_MIN: u32 = 300;
/// The request that opens the owner of a namespace, from `linux/nsfs.h`.
const NS_GET_USERNS: u32 = 0xb701;
const STACK_BYTES: usize = 64 << 10;

/// What the two helper processes need.
struct CounterUpdate {
    user_namespace: RawFd,
    pid_namespace: RawFd,
    /// `ns_last_pid`, which refers to the namespace of the process that writes to it.
    counter: RawFd,
    /// Values to try in order, since the namespace's limit is unknown.
    values: [String; 2],
    /// The top of the second helper's stack.
    inner_stack: *mut c_void,
}

/// Moves the counter of a sandbox whose command has not started yet.
///
/// # Errors
///
/// Fails if the kernel lacks `ns_last_pid`, or `/proc/sys` is read-only, as in most containers.
#[expect(unsafe_code, reason = "rustix does not wrap this ioctl")]
pub(super) fn randomize_first_pid(init: Pid) -> io::Result<()> {
    let counter = File::options()
        .write(true)
        .open("/proc/sys/kernel/ns_last_pid")?;
    let host_limit = fs::read_to_string("/proc/sys/kernel/pid_max")?;
    let host_limit: u32 = host_limit.trim().parse().map_err(io::Error::other)?;
    let pid_namespace = File::open(format!("/proc/{}/ns/pid", init.as_raw_nonzero()))?;
    // SAFETY: the request takes no argument, and returns a new descriptor.
    let user_namespace = unsafe {
        match libc::ioctl(pid_namespace.as_raw_fd(), NS_GET_USERNS as _) {
            ..0 => return Err(io::Error::last_os_error()),
            descriptor => OwnedFd::from_raw_fd(descriptor),
        }
    };
    let mut stacks = [(); 2].map(|()| Vec::<u128>::with_capacity(STACK_BYTES / size_of::<u128>()));
    let [outer_stack, inner_stack] = stacks
        .each_mut()
        .map(|stack| stack.spare_capacity_mut().as_mut_ptr_range().end.cast());
    let random_below = |limit: u32| fastrand::u32(PID_MIN..limit.max(PID_MIN + 1)).to_string();
    let update = CounterUpdate {
        user_namespace: user_namespace.as_raw_fd(),
        pid_namespace: pid_namespace.as_raw_fd(),
        counter: counter.as_raw_fd(),
        values: [PID_LIMIT, host_limit].map(random_below),
        inner_stack,
    };
    // SAFETY: the stack is unused, and the helpers only make system calls.
    match with_signals_blocked(|| unsafe { run_helper(join_namespaces, outer_stack, &update) }) {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code)),
    }
}

/// Keeps the node's signal handlers from running in a helper.
#[expect(unsafe_code, reason = "rustix does not wrap signal masks")]
fn with_signals_blocked<T>(action: impl FnOnce() -> T) -> T {
    let (mut all, mut previous) = (MaybeUninit::uninit(), MaybeUninit::uninit());
    // SAFETY: each set is written before it is read, and these calls cannot fail.
    unsafe {
        libc::sigfillset(all.as_mut_ptr());
        libc::pthread_sigmask(libc::SIG_SETMASK, all.as_ptr(), previous.as_mut_ptr());
        let result = action();
        libc::pthread_sigmask(libc::SIG_SETMASK, previous.as_ptr(), ptr::null_mut());
        result
    }
}

/// Runs `entry` in a process that shares this one's memory, which is far cheaper than a fork, and
/// waits for it. Returns 0 or an error number.
///
/// # Safety
///
/// `stack` must be the top of an unused stack. `entry` must neither allocate nor panic.
#[expect(unsafe_code, reason = "a thread cannot join a user namespace")]
unsafe fn run_helper(
    entry: extern "C" fn(*mut c_void) -> c_int,
    stack: *mut c_void,
    update: &CounterUpdate,
) -> c_int {
    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::CLONE_FILES;
    let argument = ptr::from_ref(update).cast_mut().cast();
    let mut status = 0;
    // SAFETY: this thread is suspended until the helper has exited, so `update` outlives it.
    let is_reaped = unsafe {
        let helper = libc::clone(entry, stack, flags, argument);
        helper > 0 && libc::waitpid(helper, &raw mut status, libc::__WALL) == helper
    };
    if !is_reaped {
        last_error_number()
    } else if libc::WIFEXITED(status) {
        libc::WEXITSTATUS(status)
    } else {
        libc::EINTR
    }
}

/// The first helper. Joining a PID namespace affects only its children.
#[expect(unsafe_code, reason = "the entry point of `clone`")]
extern "C" fn join_namespaces(update: *mut c_void) -> c_int {
    // SAFETY: `run_helper` passes a live `CounterUpdate`, whose second stack is unused.
    unsafe {
        let update = &*update.cast::<CounterUpdate>();
        if libc::setns(update.user_namespace, libc::CLONE_NEWUSER) != 0
            || libc::setns(update.pid_namespace, libc::CLONE_NEWPID) != 0
        {
            return last_error_number();
        }
        run_helper(write_counter, update.inner_stack, update)
    }
}

/// The second helper.
#[expect(unsafe_code, reason = "the entry point of `clone`")]
extern "C" fn write_counter(update: *mut c_void) -> c_int {
    // SAFETY: `run_helper` passes a live `CounterUpdate`.
    let update = unsafe { &*update.cast::<CounterUpdate>() };
    let is_written = update.values.iter().any(|value| {
        // SAFETY: the pointer and the length are those of a string.
        unsafe { libc::write(update.counter, value.as_ptr().cast(), value.len()) > 0 }
    });
    if is_written { 0 } else { last_error_number() }
}

fn last_error_number() -> c_int {
    let error = io::Error::last_os_error();
    error.raw_os_error().unwrap_or(libc::EIO)
}
