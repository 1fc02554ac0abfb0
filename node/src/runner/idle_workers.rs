//! The pool of idle persistent workers, each with the memory and generic resources (such as GPUs)
//! that are reserved for it.
//!
//! Invariants:
//! - A reservation is released only after its worker's processes have exited.
//! - No task waits for a resource that an idle worker holds: the task reuses that worker, or the
//!   worker is evicted.
//! - At most one idle worker per slot has a workspace, except on a node with very few slots.
//!
//! A worker keeps its reservation while idle, because it keeps its memory and the model on its GPU.
//! Two jobs that compete for one GPU therefore reload their models at every change of lease.
//!
//! See also: `reservations` makes reservations; `swarm_executor` starts and suspends workers.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use futures::future::poll_immediate;
use parking_lot::Mutex;
use swarm_executor::{LIMIT_CHECK_INTERVAL, PersistentWorker};
use tokio::sync::{oneshot, watch};

use super::reservations::TaskResourceReservation;
use super::worker_key::WorkerKey;
use crate::blocking::blocking;
use crate::worker_pools::{WorkerPoolId, WorkerPoolRenewals};

/// A kind of resource that an idle persistent worker can hold.
#[derive(Clone, Debug)]
pub(super) enum ResourceHeldByIdleProcess {
    Memory,
    /// The generic resource with this name.
    Generic(String),
}

/// The persistent workers that are waiting for a task.
#[derive(Default)]
pub(super) struct IdleWorkerPool {
    state: Mutex<IdleWorkerPoolState>,
    /// Notified whenever a worker becomes idle.
    parked: watch::Sender<()>,
}

#[derive(Default)]
struct IdleWorkerPoolState {
    /// Ordered by idle time, longest first.
    workers: Vec<IdleWorkerProcess>,
    /// The resources that tasks are currently waiting for.
    demands: BTreeMap<u64, IdleProcessEvictionRequest>,
    next_demand_id: u64,
}

struct IdleWorkerProcess {
    key: WorkerKey,
    /// The pool of the job that it has last served.
    pool: Option<WorkerPoolId>,
    /// The reservation, which owns the worker process.
    reservation: TaskResourceReservation,
    idle_since: Instant,
}

/// A task's pending request for a resource, which evicts idle workers that hold it.
#[derive(Clone)]
struct IdleProcessEvictionRequest {
    resource: ResourceHeldByIdleProcess,
    /// The key of the idle workers that the waiting task could reuse. Those are not evicted to free
    /// the resource.
    reusable_key: Option<WorkerKey>,
}

/// Unregisters a resource demand on drop.
struct ResourceDemandGuard<'a> {
    state: &'a Mutex<IdleWorkerPoolState>,
    id: u64,
}

impl IdleWorkerPool {
    /// Creates an empty pool, and spawns a tokio task that monitors it until it is dropped.
    pub(super) fn start() -> Arc<Self> {
        let idle = Arc::new(Self::default());
        tokio::spawn(evict_escaped_workers(
            Arc::downgrade(&idle),
            idle.parked.subscribe(),
        ));
        idle
    }

    /// Adds a worker and its reservation to the pool, or kills the worker if a task is waiting for
    /// a resource that it holds.
    pub(super) fn park(
        &self,
        key: WorkerKey,
        pool: Option<WorkerPoolId>,
        reservation: TaskResourceReservation,
    ) {
        let worker = IdleWorkerProcess {
            key,
            pool,
            reservation,
            idle_since: Instant::now(),
        };
        let mut state = self.state.lock();
        if state.demands.values().any(|demand| demand.evicts(&worker)) {
            // Release the lock first, because killing a worker is slow.
            drop(state);
            drop(worker);
        } else {
            state.workers.push(worker);
            self.parked.send_replace(());
        }
    }

    /// Kills the workers with a workspace, except for the `kept` most recently used. Each holds
    /// inotify instances, of which a user has only 128 by default. Blocks until they have exited.
    pub(super) fn evict_old_workspaces(&self, kept: usize) {
        let has_workspace = |worker: &IdleWorkerProcess| {
            worker
                .reservation
                .has_worker_matching(PersistentWorker::has_workspace)
        };
        let mut state = self.state.lock();
        let count = state.workers.iter().filter(|it| has_workspace(it)).count();
        let oldest = state.workers.extract_if(.., |it| has_workspace(it));
        let evicted: Vec<_> = oldest.take(count.saturating_sub(kept)).collect();
        // Release the lock first, because killing a worker is slow.
        drop(state);
        drop(evicted);
    }

    /// Waits until a worker with this key is idle.
    pub(super) async fn wait_for(&self, key: WorkerKey) {
        let mut parked = self.parked.subscribe();
        while !self
            .state
            .lock()
            .workers
            .iter()
            .any(|worker| worker.key == key)
        {
            parked.changed().await.expect("`self` has the sender");
        }
    }

    /// Takes the most recently used worker with this key, with its reservation.
    pub(super) fn take(&self, key: WorkerKey) -> Option<TaskResourceReservation> {
        let workers = &mut self.state.lock().workers;
        let position = workers.iter().rposition(|worker| worker.key == key)?;
        Some(workers.remove(position).reservation)
    }

    /// Awaits `acquire`, evicting workers that hold the resource until it succeeds. Workers with
    /// `reusable_key` are spared, so the caller must [wait for](Self::wait_for) those concurrently.
    pub(super) async fn evict_until<T>(
        &self,
        acquire: impl Future<Output = T>,
        resource: ResourceHeldByIdleProcess,
        reusable_key: Option<WorkerKey>,
    ) -> T {
        let mut acquire = pin!(acquire);
        if let Some(acquired) = poll_immediate(&mut acquire).await {
            return acquired;
        }
        let demand = IdleProcessEvictionRequest {
            resource,
            reusable_key,
        };
        // Register the demand before looking for workers to evict, so that a worker that becomes
        // idle in between is not missed.
        let _registered = self.register(demand.clone());
        while let Some(victim) = self.take_victim(&demand) {
            drop_on_thread(victim).await;
            if let Some(acquired) = poll_immediate(&mut acquire).await {
                return acquired;
            }
        }
        acquire.await
    }

    /// Kills the longest-idle worker and returns whether there was one. Blocks until its memory is
    /// released.
    pub(super) fn evict_oldest(&self) -> bool {
        self.take_victim(&IdleProcessEvictionRequest {
            resource: ResourceHeldByIdleProcess::Memory,
            reusable_key: None,
        })
        .is_some()
    }

    /// Kills the workers that have been idle for at least `idle_time`. Unless that is zero, those
    /// of renewed pools are spared. Blocks until they have exited.
    pub(super) fn evict_expired(&self, idle_time: Duration, renewals: &WorkerPoolRenewals) {
        self.evict_if(|worker| {
            let is_renewed = worker.pool.is_some_and(|pool| renewals.is_renewed(pool));
            idle_time.is_zero() || (worker.idle_since.elapsed() >= idle_time && !is_renewed)
        });
    }

    fn evict_if(&self, should_evict: impl Fn(&IdleWorkerProcess) -> bool) {
        let evicted: Vec<_> = self
            .state
            .lock()
            .workers
            .extract_if(.., |worker| should_evict(worker))
            .collect();
        drop(evicted);
    }

    fn register(&self, demand: IdleProcessEvictionRequest) -> ResourceDemandGuard<'_> {
        let mut state = self.state.lock();
        let id = state.next_demand_id;
        state.next_demand_id += 1;
        state.demands.insert(id, demand);
        ResourceDemandGuard {
            state: &self.state,
            id,
        }
    }

    fn take_victim(&self, demand: &IdleProcessEvictionRequest) -> Option<IdleWorkerProcess> {
        let workers = &mut self.state.lock().workers;
        let position = workers.iter().position(|worker| demand.evicts(worker))?;
        Some(workers.remove(position))
    }

    fn needs_polling(&self) -> bool {
        self.state.lock().workers.iter().any(|worker| {
            worker
                .reservation
                .has_worker_matching(PersistentWorker::needs_polling)
        })
    }
}

impl IdleProcessEvictionRequest {
    fn evicts(&self, worker: &IdleWorkerProcess) -> bool {
        let holds_resource = match &self.resource {
            ResourceHeldByIdleProcess::Memory => true,
            ResourceHeldByIdleProcess::Generic(name) => worker
                .reservation
                .generic_resources
                .iter()
                .any(|held| held.name() == name),
        };
        holds_resource && self.reusable_key != Some(worker.key)
    }
}

impl Drop for ResourceDemandGuard<'_> {
    fn drop(&mut self) {
        self.state.lock().demands.remove(&self.id);
    }
}

/// Kills idle persistent workers that have escaped suspension and keep running despite SIGSTOP.
/// Polls only while some idle worker is not suspended by the cgroup freezer, which cannot be
/// escaped.
async fn evict_escaped_workers(idle: Weak<IdleWorkerPool>, mut parked: watch::Receiver<()>) {
    while parked.changed().await.is_ok() {
        while let Some(idle) = idle.upgrade().filter(|idle| idle.needs_polling()) {
            blocking(move || {
                idle.evict_if(|worker| {
                    worker
                        .reservation
                        .has_worker_matching(PersistentWorker::has_escaped_suspension)
                })
            })
            .await;
            tokio::time::sleep(LIMIT_CHECK_INTERVAL).await;
        }
    }
}

/// Kills a worker without blocking the caller, which may be a tokio task or a slot thread outside
/// the runtime.
async fn drop_on_thread(worker: IdleWorkerProcess) {
    let (done, is_done) = oneshot::channel::<()>();
    // If the thread cannot be spawned, the closure and thus the worker are dropped here.
    let _detached = thread::Builder::new()
        .name("evict".into())
        .spawn(move || drop((worker, done)));
    let _closed = is_done.await;
}
