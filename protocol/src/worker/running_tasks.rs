//! Persists the list of running tasks, so that a task that crashes its node is charged an attempt
//! after the restart.
//!
//! Invariants: the list is best-effort and is written without waiting for a sync. If the arbiter
//! charges the same attempt, it counts once: both facts name the lease under which it was started.
//!
//! See also: `worker` holds the leases; `arbiter` fails tasks that have exhausted their retries.

use serde::{Deserialize, Serialize};

use super::Worker;
use crate::codec::{self, DecodeError};
use crate::jobs::JobTable;
use crate::lattice::{AttemptId, FailedTaskAttempt, TaskState};
use crate::shards::ShardTable;
use crate::swarm::NodeContext;
use crate::{AttemptStatus, LeaseId, StoreWrite, Table, TaskIndexRange};

/// Key of the list of running tasks in [`Table::Meta`].
pub(crate) const RUNNING_KEY: &[u8] = b"running";
/// Size limit of the stored list of running tasks, which covers at most a few batches per slot.
const RUNNING_TASKS_BYTES_MAX: usize = 4 << 20;

/// The stored form of a lease with running tasks: its current id, the tasks, and
/// [`FailedTaskAttempt::started_as`].
#[derive(Serialize, Deserialize)]
struct RunningLease(
    LeaseId,
    Vec<TaskIndexRange>,
    #[serde(default)] Option<AttemptId>,
);

impl Worker {
    /// After a restart, reads the stored list of tasks that were running when this node stopped,
    /// and records a lost attempt for each that is not known to have finished.
    pub(crate) fn restore_running(
        &mut self,
        cx: &mut NodeContext,
        jobs: &JobTable,
        shards: &mut ShardTable,
        value: &[u8],
    ) -> Result<(), DecodeError> {
        let running_tasks: Vec<RunningLease> = codec::decode(value, RUNNING_TASKS_BYTES_MAX)?;
        for RunningLease(lease, ranges, started_as) in running_tasks {
            let failure = FailedTaskAttempt {
                node: cx.me(),
                status: AttemptStatus::Lost,
                started_as,
            };
            let state = TaskState::failed(AttemptId::from(lease), failure);
            let has_ended = |task| {
                shards
                    .shard(lease.shard)
                    .is_some_and(|shard| shard.is_task_finished(task))
            };
            let open = ranges
                .iter()
                .flat_map(TaskIndexRange::indexes)
                .filter(|task| !has_ended(*task));
            let lost = state.into_segment(open.map(TaskIndexRange::one));
            shards.merge_facts(cx, jobs, lease.shard, lost);
        }
        self.running_tasks_dirty = true;
        Ok(())
    }

    /// Writes the list of running tasks if it changed: at every heartbeat, and whenever tasks
    /// start, since a task may crash its node immediately.
    pub(crate) fn persist_running(&mut self, cx: &mut NodeContext, heartbeat: bool) {
        if (heartbeat || !cx.effects.start.is_empty())
            && core::mem::take(&mut self.running_tasks_dirty)
        {
            cx.effects.write_unsynced.push(self.running_tasks_write());
        }
    }

    pub(super) fn running_tasks_write(&self) -> StoreWrite {
        let running_tasks: Vec<_> = self
            .held
            .iter()
            .filter(|(_, held)| !held.running.is_empty())
            .map(|(started, held)| {
                let tasks = held.running.ranges().collect();
                RunningLease(held.current, tasks, held.started_as(*started))
            })
            .collect();
        StoreWrite::put(Table::Meta, RUNNING_KEY, codec::encode(&running_tasks))
    }
}
