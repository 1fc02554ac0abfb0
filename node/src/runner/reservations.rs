//! Reserves slots, memory and generic resources for tasks.
//!
//! Invariant: running tasks, compilations and idle persistent workers together use no more slots,
//! memory and generic resources than the node offers. Requests are served in FIFO order, so that a
//! task that needs many slots does not starve.
//!
//! A task reserves its memory from one pool for its whole run, whatever it uses. Only root or a
//! delegated service could create a cgroup for all tasks together.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use swarm_executor::{MemoryReservation, PersistentWorker};
use swarm_protocol::{EnvName, EnvValue, ResourceQuantity};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::generic_resources::{GenericResourcePool, GenericResources, ReservedResourceUnits};
use super::idle_workers::{IdleWorkerPool, ResourceHeldByIdleProcess};
use super::stage::PreparedStage;
use super::worker_key::WorkerKey;
use crate::worker_pools::WorkerPoolId;

/// Memory is reserved in units of one MiB.
const MIB: u64 = 1 << 20;
/// How many idle workers with a workspace a node keeps even if it has fewer slots. A Python process
/// needs one for each set of packages that its functions use.
const IDLE_WORKSPACES_MIN: usize = 8;

/// The node's slots, memory and generic resources, from which tasks make reservations.
pub(super) struct ResourcePool {
    slots: Semaphore,
    slot_count: usize,
    memory_mib: Arc<Semaphore>,
    memory_mib_max: u32,
    generic_resources: BTreeMap<String, GenericResourcePool>,
    pub(super) idle_workers: Arc<IdleWorkerPool>,
}

impl ResourcePool {
    pub(super) fn new(
        slots: usize,
        memory_bytes: u64,
        generic_resources: GenericResources,
    ) -> Self {
        let memory_mib_max = mib(memory_bytes);
        let memory_mib = Arc::new(Semaphore::new(memory_mib_max as usize));
        Self {
            slots: Semaphore::new(slots),
            slot_count: slots,
            memory_mib,
            memory_mib_max,
            generic_resources: generic_resources.into_pools(),
            idle_workers: IdleWorkerPool::start(),
        }
    }

    /// Keeps a reservation and its persistent worker for later tasks with the same key. Blocks.
    pub(super) fn park(
        &self,
        key: WorkerKey,
        pool: Option<WorkerPoolId>,
        reservation: TaskResourceReservation,
    ) {
        self.idle_workers.park(key, pool, reservation);
        self.idle_workers
            .evict_old_workspaces(self.slot_count.max(IDLE_WORKSPACES_MIN));
    }

    /// How many concurrent attempts of a stage the node's generic resources allow.
    pub(super) fn max_concurrency(&self, stage: &PreparedStage) -> usize {
        let count = |(name, quantity): (&String, &ResourceQuantity)| {
            self.generic_resources
                .get(name)
                .map_or(0, |pool| quantity.tasks_on(pool.count()))
        };
        stage
            .generic_resources()
            .iter()
            .map(count)
            .min()
            .map_or(usize::MAX, |least| least as usize)
    }

    /// Waits for this much memory and reserves it until the permit is dropped. The request is
    /// capped at the node's total.
    pub(super) async fn reserve_memory(
        &self,
        bytes: u64,
        reusable_key: Option<WorkerKey>,
    ) -> OwnedSemaphorePermit {
        let wanted = mib(bytes).min(self.memory_mib_max);
        let acquire = Arc::clone(&self.memory_mib).acquire_many_owned(wanted);
        self.idle_workers
            .evict_until(acquire, ResourceHeldByIdleProcess::Memory, reusable_key)
            .await
            .expect("the semaphore is never closed")
    }

    /// Waits for the resources that a task of this stage needs, reusing an idle persistent worker's
    /// reservation if possible.
    pub(super) async fn acquire(
        &self,
        stage: &PreparedStage,
    ) -> (SemaphorePermit<'_>, TaskResourceReservation) {
        let Some(key) = stage.worker_key() else {
            return self.reserve(stage).await;
        };
        loop {
            tokio::select! {
                biased;
                () = self.idle_workers.wait_for(key) => {}
                reserved = self.reserve(stage) => return reserved,
            }
            // Wait for slots before taking the idle worker from the pool, so that it can still be
            // evicted: the task that holds the slots may be waiting for the worker's memory.
            let slots = self.acquire_slots(stage).await;
            if let Some(reservation) = self.idle_workers.take(key) {
                return (slots, reservation);
            }
        }
    }

    /// Makes a new reservation. Generic resources are acquired first and in name order, so that
    /// tasks cannot deadlock and no slot is held while waiting for a GPU.
    async fn reserve(
        &self,
        stage: &PreparedStage,
    ) -> (SemaphorePermit<'_>, TaskResourceReservation) {
        let mut generic_resources = Vec::new();
        let reusable_key = stage.worker_key();
        for (name, count) in stage.generic_resources() {
            if let Some(pool) = self.generic_resources.get(name) {
                let resource = ResourceHeldByIdleProcess::Generic(name.clone());
                generic_resources.push(
                    self.idle_workers
                        .evict_until(pool.reserve(name, *count), resource, reusable_key)
                        .await,
                );
            }
        }
        let slots = self.acquire_slots(stage).await;
        let memory = Mutex::new(
            self.reserve_memory(stage.reserved_bytes(), reusable_key)
                .await,
        );
        (
            slots,
            TaskResourceReservation {
                worker: Mutex::default(),
                memory,
                generic_resources,
                idle_workers: Arc::downgrade(&self.idle_workers),
            },
        )
    }

    async fn acquire_slots(&self, stage: &PreparedStage) -> SemaphorePermit<'_> {
        let slots = u32::try_from(stage.slots()).unwrap_or(u32::MAX);
        self.slots
            .acquire_many(slots)
            .await
            .expect("the semaphore is never closed")
    }
}

/// The memory and generic resources reserved for a task.
pub(super) struct TaskResourceReservation {
    /// The persistent worker that holds this reservation between tasks. Declared first so that it
    /// is killed before the resources are released.
    pub(super) worker: Mutex<Option<PersistentWorker>>,
    memory: Mutex<OwnedSemaphorePermit>,
    pub(super) generic_resources: Vec<ReservedResourceUnits>,
    idle_workers: Weak<IdleWorkerPool>,
}

impl TaskResourceReservation {
    /// Whether the reservation has a persistent worker that satisfies the predicate.
    pub(super) fn has_worker_matching(
        &self,
        predicate: impl FnOnce(&PersistentWorker) -> bool,
    ) -> bool {
        self.worker.lock().as_ref().is_some_and(predicate)
    }

    /// The environment variables that identify the reserved generic resources to a command.
    pub(super) fn variables(&self) -> io::Result<Vec<(EnvName, EnvValue)>> {
        let per_resource: Result<Vec<_>, _> = self
            .generic_resources
            .iter()
            .map(ReservedResourceUnits::variables)
            .collect();
        Ok(per_resource.map_err(io::Error::other)?.concat())
    }

    fn try_grow(&self, bytes: u64) -> bool {
        let mut permit = self.memory.lock();
        let missing = (mib(bytes) as usize).saturating_sub(permit.num_permits());
        let memory = Arc::clone(permit.semaphore());
        let extra = memory.try_acquire_many_owned(u32::try_from(missing).unwrap_or(u32::MAX));
        extra.map(|extra| permit.merge(extra)).is_ok()
    }
}

impl MemoryReservation for TaskResourceReservation {
    fn bytes(&self) -> u64 {
        self.memory.lock().num_permits() as u64 * MIB
    }

    /// Tries to raise the reservation to this many bytes, evicting idle workers if necessary.
    /// Returns whether that succeeded.
    fn grow(&self, bytes: u64) -> bool {
        while !self.try_grow(bytes) {
            if !self
                .idle_workers
                .upgrade()
                .is_some_and(|idle| idle.evict_oldest())
            {
                return false;
            }
        }
        true
    }
}

fn mib(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(MIB)).unwrap_or(u32::MAX)
}
