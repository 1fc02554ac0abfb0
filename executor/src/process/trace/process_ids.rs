//! Tells the ids of a sandbox's processes, living or not, from those that a task has read somewhere.
//!
//! A PID namespace assigns consecutive ids, so the first one and the number of forks give their range.

use std::fs;

use procfs_core::process::Status;

use crate::process::proc_file::read_proc_file;

const INIT_PID: i32 = 1;
/// Since Linux 6.14, a new namespace has this `kernel.pid_max`, whatever the node's is.
const PID_MAX_LIMIT: i64 = 1 << 22;
/// After a wraparound, ids continue here.
const RESERVED_PIDS: i64 = 300;

#[derive(Default)]
pub(super) struct SandboxProcessIds {
    /// The ids of the first process after init, from the outermost namespace to the sandbox's.
    first: Option<Vec<i32>>,
    fork_count: i64,
}

impl SandboxProcessIds {
    /// Counts a new process or thread.
    pub(super) const fn count_fork(&mut self) {
        self.fork_count += 1;
    }

    /// Must be called for every traced call, with the thread's id on the node.
    pub(super) fn note_thread(&mut self, thread: i32) {
        if self.first.is_none() {
            self.first = namespace_ids(thread).filter(|ids| ids.last() != Some(&INIT_PID));
        }
    }

    /// Whether `pid`, as `thread` means it, has never been a process of the sandbox.
    pub(super) fn is_foreign(&self, thread: i32, pid: i32) -> bool {
        let Some(first_ids @ &[.., first]) = self.first.as_deref() else {
            return false;
        };
        let last = i64::from(first) + self.fork_count;
        if pid <= INIT_PID || (pid >= first && i64::from(pid) <= last) {
            return false;
        }
        let wrapped_ids = RESERVED_PIDS..=RESERVED_PIDS + last - pid_max(first);
        // The first process is swarm's launcher, and ids mean something else in a nested namespace.
        let is_from_task = || {
            namespace_ids(thread).is_some_and(|it| it.len() == first_ids.len() && it != first_ids)
        };
        // A new process may run before its parent has reported the fork.
        let exists = || fs::exists(format!("/proc/{thread}/root/proc/{pid}")).unwrap_or(true);
        !wrapped_ids.contains(&i64::from(pid)) && !exists() && is_from_task()
    }
}

fn namespace_ids(thread: i32) -> Option<Vec<i32>> {
    read_proc_file::<Status>(format!("/proc/{thread}/status"))?.nspid
}

/// The id at which a namespace that has the id `known` wraps around, or a lower one.
fn pid_max(known: i32) -> i64 {
    let text = fs::read_to_string("/proc/sys/kernel/pid_max").unwrap_or_default();
    let of_node = text.trim().parse().ok();
    of_node
        .filter(|it| *it > i64::from(known))
        .unwrap_or(PID_MAX_LIMIT)
}
