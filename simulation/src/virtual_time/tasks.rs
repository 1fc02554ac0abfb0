//! Simulated task execution, without WebAssembly. As with a deterministic module, a task's result
//! is a function of its job, stage and index, so all runs agree. The exceptions are commands, and
//! machines that return wrong results.
//!
//! This module also models a node's slots: which attempts are running, queued, or finished but not
//! yet reported to the core.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use fastrand::Rng;
use swarm_protocol::{
    AttemptStatus, CapturedOutputContent, FreezerState, Hash, LeaseId, Outcome, OutputFile,
    TaskIndexRange, Time,
};

use crate::virtual_time::environments::missing_program;
use crate::virtual_time::faults::FaultKind;
use crate::virtual_time::random;
use crate::virtual_time::world::{SimEvent, SimWorld};

/// The scripted behaviour of a stage's simulated tasks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimTaskScript {
    /// Minimum and maximum task run time, in microseconds.
    pub run_us: (u64, u64),
    /// Fraction of tasks that always exit with code 7.
    pub exits_per_mille: u32,
    /// Fraction of tasks that always trap.
    pub traps_per_mille: u32,
    /// Fraction of tasks that never terminate.
    pub hangs_per_mille: u32,
    /// Fraction of tasks that always crash their node.
    pub crashes_per_mille: u32,
    /// Whether half of the machines lack a program that the tasks need.
    pub needs_missing_program: bool,
    /// The output that successful tasks produce.
    pub output: SimTaskOutputKind,
    /// Minimum and maximum size of a [`SimTaskOutputKind::UniqueFile`], in bytes.
    pub output_bytes: (u64, u64),
}

/// The kind of output that a simulated task produces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SimTaskOutputKind {
    /// Every task prints the same stdout line, so that the outcomes of consecutive tasks can be
    /// stored as one range.
    SameLine,
    /// A stdout line that is unique to the task.
    UniqueLine,
    /// A declared output file, stored as a blob that is unique to the task.
    UniqueFile,
    /// A declared output file whose content tasks of any job may also produce.
    SharedFile,
}

/// A faulty machine returns a wrong result for one in this many successful tasks.
const WRONG_RESULT_ONE_IN: u64 = 3;

/// What a simulated task does when it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "nearly every run has the large variant"
)]
pub(crate) enum SimTaskBehavior {
    /// The task terminates by itself with this outcome.
    Finishes(Outcome),
    /// The task runs until it times out.
    Hangs,
    /// The task crashes its node.
    CrashesNode,
}

/// The default size of an output file.
const SMALL_FILE_BYTES: u64 = 8;
/// The size of the output files that tasks share across jobs.
pub(crate) const SHARED_FILE_BYTES: u64 = 300_000;

/// The name of the declared output of tasks that write a file.
pub(crate) const OUTPUT_FILE_NAME: &str = "result";

impl SimTaskScript {
    /// A script whose tasks run for the given time and succeed.
    pub const fn running_for(run: Duration) -> Self {
        let micros = run.as_micros() as u64;
        Self {
            run_us: (micros, micros),
            exits_per_mille: 0,
            traps_per_mille: 0,
            hangs_per_mille: 0,
            crashes_per_mille: 0,
            needs_missing_program: false,
            output: SimTaskOutputKind::UniqueLine,
            output_bytes: (SMALL_FILE_BYTES, SMALL_FILE_BYTES),
        }
    }

    /// The behaviour of a task, which is the same on every node and for every attempt.
    pub(crate) fn behavior(&self, nonce: u64, stage: u16, task: u32) -> SimTaskBehavior {
        let number = hash_task(nonce, stage, task);
        let draw = (number % 1000) as u32;
        let [
            exits_per_mille,
            traps_per_mille,
            hangs_per_mille,
            crashes_per_mille,
        ] = [
            self.exits_per_mille,
            self.traps_per_mille,
            self.hangs_per_mille,
            self.crashes_per_mille,
        ];
        match draw {
            _ if draw < exits_per_mille => {
                SimTaskBehavior::Finishes(Outcome::without_output(AttemptStatus::Exited(7)))
            }
            _ if draw < exits_per_mille + traps_per_mille => SimTaskBehavior::Finishes(
                Outcome::without_output(AttemptStatus::Trapped("wasm trap: unreachable".into())),
            ),
            _ if draw < exits_per_mille + traps_per_mille + hangs_per_mille => {
                SimTaskBehavior::Hangs
            }
            _ if draw < exits_per_mille + traps_per_mille + hangs_per_mille + crashes_per_mille => {
                SimTaskBehavior::CrashesNode
            }
            _ => SimTaskBehavior::Finishes(self.success_outcome(number)),
        }
    }

    /// The outcome that is expected to be recorded for a task.
    pub(crate) fn outcome(&self, nonce: u64, stage: u16, task: u32) -> Outcome {
        match self.behavior(nonce, stage, task) {
            SimTaskBehavior::Finishes(outcome) => outcome,
            SimTaskBehavior::Hangs => Outcome::without_output(AttemptStatus::TimedOut),
            SimTaskBehavior::CrashesNode => Outcome::without_output(AttemptStatus::Lost),
        }
    }

    /// The wrong outcome that a faulty machine returns for this task, if the task is affected.
    pub(crate) fn wrong_outcome(&self, nonce: u64, stage: u16, task: u32) -> Option<Outcome> {
        let number = hash_task(nonce, stage, task);
        let output = if self.output == SimTaskOutputKind::SameLine {
            SimTaskOutputKind::UniqueLine
        } else {
            self.output
        };
        let succeeds = matches!(self.behavior(nonce, stage, task), SimTaskBehavior::Finishes(outcome) if outcome.status.is_success());
        let is_affected = succeeds && (number / 1000).is_multiple_of(WRONG_RESULT_ONE_IN);
        is_affected.then(|| {
            Self {
                output,
                ..self.clone()
            }
            .success_outcome(!number)
        })
    }

    /// The outcome of one successful run of a native command. Unlike that of a WebAssembly module,
    /// it differs from run to run.
    fn command_outcome(&self, lease: LeaseId, node: usize, task: u32) -> Outcome {
        let run = [
            lease.epoch.counter,
            lease.epoch.tiebreaker,
            lease.number,
            node as u64,
            u64::from(task),
        ];
        let output = if self.output == SimTaskOutputKind::UniqueFile {
            SimTaskOutputKind::UniqueFile
        } else {
            SimTaskOutputKind::UniqueLine
        };
        Self {
            output,
            ..self.clone()
        }
        .success_outcome(run.into_iter().fold(0, |sum, part| random::mix(sum ^ part)))
    }

    fn success_outcome(&self, number: u64) -> Outcome {
        let line = |text: String| CapturedOutputContent::Inline(text.into_bytes());
        match self.output {
            SimTaskOutputKind::SameLine => Outcome {
                stdout: line("ok".into()),
                ..Outcome::without_output(AttemptStatus::Exited(0))
            },
            SimTaskOutputKind::UniqueLine => Outcome {
                stdout: line(format!("{number:x}")),
                ..Outcome::without_output(AttemptStatus::Exited(0))
            },
            SimTaskOutputKind::UniqueFile => {
                let (smallest, largest) = self.output_bytes;
                outcome_with_file(
                    number,
                    smallest + random::mix(number) % (largest - smallest + 1),
                )
            }
            SimTaskOutputKind::SharedFile => {
                outcome_with_file(number % SHARED_FILE_COUNT, SHARED_FILE_BYTES)
            }
        }
    }

    /// Draws the run time of one attempt.
    pub(crate) fn draw_run_time(&self, rng: &mut Rng) -> Duration {
        random::micros(rng, self.run_us.0..=self.run_us.1)
    }
}

/// The number of distinct output files that tasks share across jobs.
const SHARED_FILE_COUNT: u64 = 3;

fn outcome_with_file(number: u64, len: u64) -> Outcome {
    let hash = Hash::of(&number.to_le_bytes());
    let outputs = vec![OutputFile {
        path: OUTPUT_FILE_NAME
            .parse()
            .expect("the output name is a valid path"),
        hash,
        len,
        is_executable: false,
    }];
    Outcome {
        outputs,
        ..Outcome::without_output(AttemptStatus::Exited(0))
    }
}

/// Hashes a task's job, stage and index into a pseudo-random number.
const fn hash_task(nonce: u64, stage: u16, task: u32) -> u64 {
    random::mix(nonce ^ random::mix((stage as u64) << 32 | task as u64))
}

/// One execution of a task under a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SimAttempt {
    pub(crate) lease: LeaseId,
    pub(crate) task: u32,
}

/// Delay before restarting a node that a task crashed.
const RESTART_DELAY_MS: std::ops::RangeInclusive<u64> = 50..=3000;
/// Delay before a task crashes its node in the immediate case. This is shorter than most disk
/// syncs.
const IMMEDIATE_CRASH_US: std::ops::RangeInclusive<u64> = 0..=1000;

impl SimWorld {
    /// Ends a simulated task and returns its outcome, or `None` if the task crashes its node.
    pub(crate) fn finish_task(
        &mut self,
        node: usize,
        SimAttempt { lease, task }: SimAttempt,
    ) -> Option<Outcome> {
        let (spec, scripts) = self.jobs.get(&lease.shard.job)?;
        let script = &scripts[usize::from(lease.shard.stage)];
        let stage = lease.shard.stage;
        let behavior = script.behavior(spec.nonce, stage, task);
        let wrong_outcome = script.wrong_outcome(spec.nonce, stage, task);
        let missing_program = missing_program(&spec.stages[usize::from(stage)], node, task);
        match behavior {
            _ if script.needs_missing_program && (node as u64 + spec.nonce).is_multiple_of(2) => {
                self.counts.record_fault(FaultKind::NodeLacks);
                Some(Outcome::without_output(AttemptStatus::Rejected(
                    "it is not installed".into(),
                )))
            }
            SimTaskBehavior::CrashesNode => {
                self.trace_node(node, format_args!("is crashed by task {task} of {lease:?}"));
                self.counts.record_fault(FaultKind::GuestKills);
                let survivors = self.draw_batches_surviving_process_crash(node);
                self.crash(node, survivors);
                let wait = random::millis(self.fault_rng(FaultKind::GuestKills), RESTART_DELAY_MS);
                self.schedule_after(wait, SimEvent::Restart { node });
                None
            }
            SimTaskBehavior::Hangs => {
                self.counts.record_fault(FaultKind::GuestHangs);
                Some(Outcome::without_output(AttemptStatus::TimedOut))
            }
            SimTaskBehavior::Finishes(expected)
                if expected.status.is_success() && missing_program.is_some() =>
            {
                self.counts.increment("program was not shipped");
                missing_program.map(Outcome::without_output)
            }
            SimTaskBehavior::Finishes(_)
                if wrong_outcome.is_some() && self.returns_wrong_results(node) =>
            {
                self.counts.record_fault(FaultKind::GuestLies);
                wrong_outcome
            }
            SimTaskBehavior::Finishes(expected)
                if expected.status.is_success()
                    && spec.stages[usize::from(stage)].runs_command() =>
            {
                let varied = script.command_outcome(lease, node, task);
                self.counts.record_fault(FaultKind::GuestVaries);
                Some(varied)
            }
            SimTaskBehavior::Finishes(expected) => {
                if !expected.status.is_success() {
                    self.counts.record_fault(FaultKind::GuestTraps);
                }
                Some(expected)
            }
        }
    }

    /// Draws how many unsynced batches survive when only the process dies. Completed writes are in
    /// the OS page cache, but the batch being synced may not have been written yet.
    fn draw_batches_surviving_process_crash(&mut self, node: usize) -> usize {
        let unsynced = self.machines[node].disk.unsynced_batches();
        let process = self.machines[node].process.as_ref();
        let is_writing = process
            .is_some_and(|process| process.rounds.is_syncing() && !process.has_unhandled_sync);
        if is_writing && self.fault_rng(FaultKind::GuestKills).bool() {
            unsynced.saturating_sub(1)
        } else {
            unsynced
        }
    }

    /// Draws when a task crashes its node. Half of the crashes are immediate, while the node may
    /// still be recording that the task started.
    pub(crate) fn draw_crash_delay(&mut self, scripted_run_time: Duration) -> Duration {
        let rng = self.fault_rng(FaultKind::GuestKills);
        if rng.bool() {
            random::micros(rng, IMMEDIATE_CRASH_US)
        } else {
            scripted_run_time
        }
    }

    /// Whether this is the machine that returns wrong results.
    fn returns_wrong_results(&self, node: usize) -> bool {
        self.faults.is_enabled(FaultKind::GuestLies)
            && self.scenario.seed % self.scenario.nodes as u64 == node as u64
    }
}

/// The simulated task slots of one node.
#[derive(Default)]
pub(crate) struct SimTaskSlots {
    capacity: usize,
    last_number: u64,
    /// Attempts waiting for their lease's blobs to be fetched.
    awaiting_blobs: BTreeMap<LeaseId, Vec<SimAttempt>>,
    queued: VecDeque<SimAttempt>,
    running: BTreeMap<u64, (SimAttempt, Time)>,
    finished: Vec<(SimAttempt, Outcome, Duration)>,
    /// All attempts that are awaiting blobs, queued or running.
    active: BTreeSet<SimAttempt>,
    frozen: BTreeSet<LeaseId>,
}

impl SimTaskSlots {
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            ..Self::default()
        }
    }

    /// Holds an attempt until [`Self::mark_ready`]. Returns false if the task is already active
    /// under the same lease.
    pub(crate) fn hold(&mut self, attempt: SimAttempt) -> bool {
        self.awaiting_blobs
            .entry(attempt.lease)
            .or_default()
            .push(attempt);
        self.active.insert(attempt)
    }

    /// The tasks of a lease that wait for its blobs.
    pub(crate) fn tasks_awaiting_blobs(&self, lease: LeaseId) -> Vec<TaskIndexRange> {
        let attempts = self.awaiting_blobs.get(&lease).into_iter().flatten();
        attempts
            .map(|it| TaskIndexRange {
                first: it.task,
                count: 1,
            })
            .collect()
    }

    /// Queues the attempts of a lease whose blobs have arrived.
    pub(crate) fn mark_ready(&mut self, lease: LeaseId) {
        self.queued
            .extend(self.awaiting_blobs.remove(&lease).unwrap_or_default());
    }

    /// Starts the next queued attempt if a slot is free, and returns it with its sequence number.
    pub(crate) fn start_next(&mut self, now: Time) -> Option<(u64, SimAttempt)> {
        if self.running.len() >= self.capacity {
            return None;
        }
        let attempt = self.queued.pop_front()?;
        self.last_number += 1;
        self.running.insert(self.last_number, (attempt, now));
        Some((self.last_number, attempt))
    }

    /// Frees the slot of an attempt, and returns the attempt with its start time. Returns `None` if
    /// it was stopped earlier.
    pub(crate) fn finish(&mut self, number: u64) -> Option<(SimAttempt, Time)> {
        let (attempt, started_at) = self.running.remove(&number)?;
        self.active.remove(&attempt);
        Some((attempt, started_at))
    }

    /// Buffers an outcome until [`Self::take_finished`]. Returns true if the buffer was empty.
    pub(crate) fn buffer_outcome(
        &mut self,
        attempt: SimAttempt,
        outcome: Outcome,
        elapsed: Duration,
    ) -> bool {
        self.finished.push((attempt, outcome, elapsed));
        self.finished.len() == 1
    }

    /// Takes the buffered outcomes and total run time per lease. Adjacent tasks with equal outcomes
    /// are merged into ranges.
    pub(crate) fn take_finished(
        &mut self,
    ) -> BTreeMap<LeaseId, (Vec<(TaskIndexRange, Outcome)>, Duration)> {
        let mut finished = std::mem::take(&mut self.finished);
        finished.sort_by_key(|(attempt, ..)| (attempt.lease, attempt.task));
        let mut leases = BTreeMap::<LeaseId, (Vec<(TaskIndexRange, Outcome)>, Duration)>::new();
        for (attempt, outcome, elapsed) in finished {
            let (ranges, run_time) = leases.entry(attempt.lease).or_default();
            *run_time += elapsed;
            match ranges.last_mut() {
                Some((range, last)) if range.end() == attempt.task && *last == outcome => {
                    range.count += 1
                }
                _ => ranges.push((
                    TaskIndexRange {
                        first: attempt.task,
                        count: 1,
                    },
                    outcome,
                )),
            }
        }
        leases
    }

    /// Removes these tasks, interrupting any that are running.
    pub(crate) fn stop(&mut self, lease: LeaseId, ranges: &[TaskIndexRange]) {
        let stopped = |attempt: &SimAttempt| {
            attempt.lease == lease
                && ranges
                    .iter()
                    .any(|range| range.indexes().contains(&attempt.task))
        };
        self.active.retain(|attempt| !stopped(attempt));
        self.queued.retain(|attempt| !stopped(attempt));
        self.running.retain(|_, (attempt, _)| !stopped(attempt));
        self.awaiting_blobs
            .values_mut()
            .for_each(|attempts| attempts.retain(|attempt| !stopped(attempt)));
    }

    /// Removes the attempts that have not started, plus the running ones if `include_running` is
    /// set. Returns their tasks by lease.
    pub(crate) fn release_attempts(
        &mut self,
        include_running: bool,
    ) -> BTreeMap<LeaseId, Vec<TaskIndexRange>> {
        let running: BTreeSet<_> = self.running.values().map(|(attempt, _)| *attempt).collect();
        let released: Vec<_> = self
            .active
            .iter()
            .filter(|it| include_running || !running.contains(it))
            .copied()
            .collect();
        let mut leases = BTreeMap::<LeaseId, Vec<TaskIndexRange>>::new();
        for SimAttempt { lease, task } in released {
            leases.entry(lease).or_default().push(TaskIndexRange {
                first: task,
                count: 1,
            });
        }
        leases
            .iter()
            .for_each(|(lease, tasks)| self.stop(*lease, tasks));
        leases
    }

    /// Freezes or thaws the running attempts of a lease. Removes its others and returns their tasks.
    pub(crate) fn set_freezer_state(
        &mut self,
        lease: LeaseId,
        state: FreezerState,
    ) -> Vec<TaskIndexRange> {
        if state == FreezerState::Thawed {
            self.frozen.remove(&lease);
            return Vec::new();
        }
        self.frozen.insert(lease);
        self.take_unstarted(lease)
    }

    /// Removes the attempts of a lease that have not started, and returns their tasks.
    pub(crate) fn take_unstarted(&mut self, lease: LeaseId) -> Vec<TaskIndexRange> {
        let is_running = |attempt: &SimAttempt| self.running.values().any(|(it, _)| it == attempt);
        let unstarted: Vec<_> = self
            .active
            .range(
                SimAttempt { lease, task: 0 }..=SimAttempt {
                    lease,
                    task: u32::MAX,
                },
            )
            .filter(|it| !is_running(it))
            .map(|it| TaskIndexRange {
                first: it.task,
                count: 1,
            })
            .collect();
        if !unstarted.is_empty() {
            self.stop(lease, &unstarted);
        }
        unstarted
    }

    /// The attempt with this sequence number, if it is running.
    pub(crate) fn running_attempt(&self, number: u64) -> Option<SimAttempt> {
        self.running.get(&number).map(|(attempt, _)| *attempt)
    }

    /// Whether the attempt with this sequence number is running and frozen.
    pub(crate) fn is_frozen(&self, number: u64) -> bool {
        let attempt = self.running.get(&number);
        attempt.is_some_and(|(attempt, _)| self.frozen.contains(&attempt.lease))
    }

    /// The leases that have tasks awaiting blobs, queued or running.
    pub(crate) fn leases(&self) -> BTreeSet<LeaseId> {
        self.active.iter().map(|attempt| attempt.lease).collect()
    }
}
