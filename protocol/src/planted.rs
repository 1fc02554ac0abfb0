//! Bugs that the simulator switches on, one at a time, to prove that it finds them. No real node has one: its
//! `Config::bug` is `None`.

use crate::types::named;

named! {
    /// A deliberate fault of the core.
    PlantedBug,

    /// A job is acknowledged before any other node has it.
    AcknowledgesAlone = "acknowledges-alone",
    /// An outcome is acknowledged to its worker before another custodian has it.
    RecordsAlone = "records-alone",
    /// A stop is not persisted.
    ForgetsStops = "forgets-stops",
    /// One attempt more than `retry.max` allows.
    RetriesOnceMore = "retries-once-more",
    /// One attempt more than `retry.lost_max` allows.
    RetriesLostOnceMore = "retries-lost-once-more",
    /// A promise is not persisted.
    ForgetsPromises = "forgets-promises",
    /// An arbiter goes on granting after it has promised a higher epoch.
    IgnoresEpochs = "ignores-epochs",
    /// A stage starts before the stages that it needs.
    IgnoresNeeds = "ignores-needs",
    /// A lease of a worker that is gone never ends.
    KeepsDeadLeases = "keeps-dead-leases",
    /// Only messages are a sign of life, so a lease expires and is charged while its worker's bytes still arrive.
    ChargesBusyWorkers = "charges-busy-workers",
    /// Tasks of a stopped job are granted.
    GrantsStopped = "grants-stopped",
    /// A grant that arrives twice is started twice.
    StartsTwice = "starts-twice",
    /// The first facts after a restart replace the last before it.
    OverwritesSegments = "overwrites-segments",
    /// Custodians consider all copies equal.
    SkipsRepair = "skips-repair",
    /// A node that is no longer custodian does not hand over its facts.
    DropsHandOver = "drops-hand-over",
    /// Nodes announce a job to its custodians only while they are custodians themselves.
    TellsJobsAsCustodian = "tells-jobs-as-custodian",
    /// Outcomes are recorded before their outputs have a second holder.
    SkipsOutputs = "skips-outputs",
    /// A node leaves without handing over.
    LeavesInDebt = "leaves-in-debt",
    /// A lease has more tasks than were requested.
    GrantsBeyondWants = "grants-beyond-wants",
    /// A report counts even if the sender does not hold the lease.
    TakesFencedReports = "takes-fenced-reports",
    /// Tasks counted on both sides of a partition are counted twice.
    CountsTwice = "counts-twice",
    /// Output blobs of a task count as unused on the node that ran it, unless that node keeps its shard.
    ForgetsUses = "forgets-uses",
    /// Repairing a shard transfers only failures.
    MergesFailuresOnly = "merges-failures-only",
    /// Changes of the roster are neither forwarded nor compared.
    KeepsRosterNews = "keeps-roster-news",
    /// Rosters of different swarms are joined.
    JoinsOtherSwarms = "joins-other-swarms",
    /// What a removed machine says of others counts.
    BelievesTheRemoved = "believes-the-removed",
    /// What one machine says in the name of another counts.
    BelievesForgeries = "believes-forgeries",
    /// One machine may fill the roster.
    BelievesFloods = "believes-floods",
    /// A removal is confirmed to its user, and not done.
    IgnoresRemovals = "ignores-removals",
    /// Whatever a volunteer sends is believed.
    BelievesVolunteers = "believes-volunteers",
    /// Volunteers are granted tasks of jobs that do not allow them.
    IgnoresOptIn = "ignores-opt-in",
    /// A volunteer is granted any pending task that it claims to run already.
    ResumesAnyTask = "resumes-any-task",
    /// Volunteers are custodians.
    TrustsEveryRole = "trusts-every-role",
    /// Nodes take part in jobs that need a later version than theirs.
    IgnoresVersions = "ignores-versions",
    /// The attempt of a worker that returns is stopped if its task was granted again meanwhile.
    StopsReturningAttempts = "stops-returning-attempts",
    /// Where only one attempt may run, the one that the arbiter knows stays, however short its run time.
    IgnoresRunTime = "ignores-run-time",
}
