//! The results of a steady load.

use std::collections::BTreeMap;
use std::fmt;

use super::Kind;
use super::disks::Disks;
use super::ledger::Bad;

/// The results of a steady load. Printed, it is a page; the last line says `ok` or what is wrong.
#[derive(Clone, Debug)]
pub struct SteadyReport {
    /// Nodes that were started.
    pub nodes: usize,
    /// Decided which node was struck when.
    pub seed: u64,
    /// How long jobs were submitted.
    pub seconds: f64,
    /// Faults by kind.
    pub faults: BTreeMap<String, usize>,
    /// Jobs that were acknowledged.
    pub jobs: usize,
    /// Their tasks.
    pub tasks: u64,
    /// Of these, native commands with an input and an output file.
    pub command_tasks: u64,
    /// Submissions that were refused or not answered in time; each was then tried elsewhere.
    pub refused: u64,
    /// Lists of outcomes that were read and checked.
    pub answers: u64,
    /// Errors in the answers; there must be none.
    pub bad: Bad,
    /// Panics of any node: must be none.
    pub panics: usize,
    /// Nodes that ended by themselves, did not start, or did not leave correctly; there must be none.
    pub failures: Vec<String>,
    /// The state of the disks after a power cut at the end.
    pub disks: Disks,
    /// Findings in full; not all when there are many.
    pub examples: Vec<String>,
}

impl SteadyReport {
    /// Whether nothing was lost, duplicated or wrong, no node failed, and all custodians agreed.
    pub fn is_good(&self) -> bool {
        self.problems().is_empty()
    }

    /// How many there are of each kind.
    pub(super) fn count(kinds: &[Kind]) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for kind in kinds {
            *counts.entry(format!("{kind:?}").to_lowercase()).or_default() += 1;
        }
        counts
    }

    fn problems(&self) -> Vec<String> {
        let Self { bad, disks, .. } = self;
        let problems = [
            (bad.lost, "lost"),
            (bad.doubled, "doubled"),
            (bad.wrong, "wrong"),
            (bad.changed, "changed answers"),
            (self.panics as u64, "panics"),
            (self.failures.len() as u64, "nodes that ended by themselves or not as they should"),
            (disks.unequal, "shards whose custodians differ"),
            (disks.incomplete, "shards of which a custodian misses outcomes"),
            (disks.jobs_missing, "jobs that a custodian misses"),
            (u64::from(self.jobs == 0), "load without a job"),
        ];
        problems.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}")).collect()
    }
}

impl fmt::Display for SteadyReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { bad, disks, .. } = self;
        let faults: Vec<String> = self.faults.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        writeln!(f, "nodes      {} (seed {}), load for {:.0} s", self.nodes, self.seed, self.seconds)?;
        writeln!(f, "faults     {} ({})", self.faults.values().sum::<usize>(), faults.join(", "))?;
        writeln!(f, "jobs       {} acknowledged, {} submissions refused", self.jobs, self.refused)?;
        writeln!(f, "tasks      {} ({} commands), {} answers checked", self.tasks, self.command_tasks, self.answers)?;
        let Disks { shards, unequal, incomplete, jobs_missing } = disks;
        write!(f, "disks      {shards} shards: {unequal} unequal, {incomplete} incomplete; ")?;
        writeln!(f, "{jobs_missing} jobs not with all custodians")?;
        let Bad { lost, doubled, wrong, changed } = bad;
        write!(f, "audit      {lost} lost, {doubled} doubled, {wrong} wrong, {changed} changed, ")?;
        writeln!(f, "{} panics, {} nodes failed", self.panics, self.failures.len())?;
        for finding in self.failures.iter().chain(&self.examples) {
            writeln!(f, "           {}", finding.replace('\n', "\n           "))?;
        }
        let problems = self.problems();
        write!(f, "result     {}", if problems.is_empty() { "ok".into() } else { problems.join("; ") })
    }
}
