//! Runs swarms under faults and checks the results.
//!
//! The crate has two independent parts: `virtual_time` simulates whole swarms from a seed, and
//! `real` starts real processes.

#[macro_use]
mod stderr;

mod real;
mod virtual_time;

/// A simulated swarm allocates millions of small messages. With glibc's allocator, it runs a sixth
/// slower.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

pub use real::{bench, cluster, crash_points, damage};
pub use virtual_time::{
    AttemptExclusivityKind, DEFAULT_NODE_COUNT, DEFAULT_TASK_COUNT, DataTrafficOptions,
    DataTrafficReport, EnabledFaults, FaultKind, FaultKindSet, FleetMachine, InjectedBugKind,
    InvariantViolation, MakespanComparison, MakespanMeasurement, MakespanSummary, MakespanWorkload,
    MembershipSimOptions, MembershipSimReport, NodeCountRange, NodeDataTraffic,
    ParseNodeCountRangeError, ScriptedFaultSimulation, SimAdmissionAndAttackMode,
    SimFaultAndEventCounts, SimRunReport, SimScenario, SimTaskOutputKind, SimTaskScript,
    SimTraceRecordingMode, UnknownFaultError, WorkloadClass, map_in_order, measure_makespan, run,
    shrink, simulate_data_traffic, simulate_membership, sweep,
};
