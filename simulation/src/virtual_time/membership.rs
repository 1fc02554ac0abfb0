//! Membership alone, in swarms too large for a link between each two: which nodes are believed dead, and how soon.
//!
//! Nodes crash and come back some time later; messages get lost; there are no jobs.
//!
//! Elsewhere: the nodes, the network and the clock are those of every other run (`world`).

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use swarm_protocol::{MemberState, MemberView, NodeId, NodeRecord, Time, codec};

use crate::virtual_time::dice;
use crate::virtual_time::faults::Faults;
use crate::virtual_time::scenario::{Scenario, SwarmMode};
use crate::virtual_time::trace::Trace;
use crate::virtual_time::world::{Happening, World};

/// Before this nothing is counted: nodes start, find each other, and give up the links of the beginning.
const WARM_UP: Duration = Duration::from_secs(90);
/// A crash is expected to be known by then.
const KNOWN_WITHIN: Duration = Duration::from_secs(30);
/// How long a node that crashed stays away, in milliseconds: longer than it takes until all know.
const AWAY_MS: std::ops::RangeInclusive<u64> = 45_000..=120_000;
/// At the end the swarm is left alone for this long, and all should agree.
const CALM: Duration = Duration::from_secs(60);

/// Virtual time between two lines of progress.
const PROGRESS_EVERY: Duration = Duration::from_secs(10);
/// The interval at which disks write records that nothing waits for.
const SYNC_EVERY: Duration = Duration::from_millis(100);

/// The promise: 99 of 100 nodes know of a crash within this time.
const KNOWN_MAX: Duration = Duration::from_secs(15);
/// The promise: at most this many false deaths a day at each node, at up to this loss.
const FALSE_DEATHS_MAX: f64 = 1.0;
const FALSE_DEATHS_LOSS: u32 = 20;
/// Simulates only membership: nodes crash and come back, messages get lost, there are no jobs. Exits with 1 when a crash is
/// not known to 99 of 100 nodes within 15 s, or a node hears of more than one false death a day at up to 2 % of loss.
#[derive(Clone, Debug, clap::Args)]
pub struct MembershipOptions {
    /// Nodes in the swarm.
    #[arg(long, default_value_t = 1000)]
    pub nodes: usize,
    /// Messages lost, of a thousand.
    #[arg(long, default_value_t = 50)]
    pub loss: u32,
    /// Nodes that crash in a minute, of a thousand; each comes back after one or two.
    #[arg(long, default_value_t = 10)]
    pub churn: u32,
    /// Minutes of virtual time that are watched.
    #[arg(long, default_value_t = 5)]
    pub minutes: u32,
    /// Everything random.
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
}

/// What was seen.
#[derive(Clone, Debug)]
pub struct MembershipReport {
    options: MembershipOptions,
    /// Nodes that ran, times days.
    node_days: f64,
    /// Notices at one node that another is dead which is not.
    pub false_deaths: u64,
    /// Suspicions, at one node each, of others that lived.
    false_suspicions: u64,
    /// Bytes that a node sent in a second, without what the transport adds.
    pub sent_a_second: f64,
    /// Bytes of memory that a node keeps.
    kept: usize,
    /// Of each crash that was watched to the end: when each of the others knew.
    crashes: Vec<Crash>,
    /// At the end, after a minute of calm: pairs of nodes where one is wrong about the other.
    pub wrong_at_the_end: usize,
}

/// A crash, and how long it took until others knew.
#[derive(Clone, Debug)]
struct Crash {
    node: usize,
    at: Time,
    /// In order; nodes that never knew are missing.
    known: Vec<Duration>,
    /// Nodes that should know.
    others: usize,
}

impl Crash {
    /// When this share of the others knew.
    fn known_to(&self, per_cent: usize) -> Option<Duration> {
        self.known.get((self.others * per_cent).div_ceil(100).saturating_sub(1)).copied()
    }
}

/// Counts while the swarm runs.
pub(crate) struct Meter {
    /// Nothing is counted before.
    from: Time,
    /// When a node last took another for dead.
    deaths: BTreeMap<(usize, usize), Time>,
    false_deaths: u64,
    false_suspicions: u64,
    /// Bytes that all nodes sent.
    sent: usize,
}

impl Meter {
    fn new(from: Time) -> Self {
        Self { from, deaths: BTreeMap::new(), false_deaths: 0, false_suspicions: 0, sent: 0 }
    }
}

impl World {
    /// Nodes send this many bytes.
    pub(crate) fn note_sent(&mut self, bytes: impl FnOnce() -> usize) {
        let now = self.now();
        if let Some(meter) = self.meter.as_mut().filter(|meter| now >= meter.from) {
            meter.sent += bytes();
        }
    }

    /// A core reports members that changed: deaths are of interest.
    pub(crate) fn note_deaths(&mut self, node: usize, changed: &[MemberView]) {
        let now = self.now();
        let Some(meter) = &mut self.meter else { return };
        for member in changed {
            let Some(&other) = self.by_id.get(&member.record.node) else { continue };
            let lives = self.machines[other].is_up();
            match member.state {
                MemberState::Down => {
                    meter.deaths.insert((node, other), now);
                    meter.false_deaths += u64::from(lives && now >= meter.from);
                }
                MemberState::Suspect => meter.false_suspicions += u64::from(lives && now >= meter.from),
                _ => {}
            }
        }
    }
}

/// Runs it.
pub fn membership(options: &MembershipOptions) -> MembershipReport {
    // Open, because a roster limits how many machines one inviter may admit.
    let scenario = Scenario { tasks: 0, mode: SwarmMode::Open, ..Scenario::new(options.seed, options.nodes) };
    let mut world = World::new(scenario, Faults::only_loss(options.loss), Trace::Rough);
    world.meter = Some(Meter::new(Time::ZERO + WARM_UP));
    let watched = Duration::from_secs(60) * options.minutes;
    let (warm, calm) = (Time::ZERO + WARM_UP, Time::ZERO + WARM_UP + watched);
    let mut watch = Watch {
        world,
        dice: dice::fork(options.seed, "churn"),
        open: Vec::new(),
        over: Vec::new(),
        end: calm + CALM + Duration::from_millis(*AWAY_MS.end()),
        next_progress: Time::ZERO,
    };
    watch.pass_until(warm);
    watch.churn(options, calm);
    let mut report = watch.report(options, watched);
    watch.pass_until(watch.end);
    report.wrong_at_the_end = watch.wrong();
    report
}

/// A swarm that is watched.
struct Watch {
    world: World,
    dice: fastrand::Rng,
    /// Crashes that are too recent to judge.
    open: Vec<Crash>,
    over: Vec<Crash>,
    /// When all is over.
    end: Time,
    next_progress: Time,
}

impl Watch {
    /// Lets time pass. Disks are synced meanwhile, or the simulation would keep for ever what a crash may undo.
    fn pass_until(&mut self, until: Time) {
        while self.world.now() < until {
            let next = (self.world.now() + SYNC_EVERY).min(until);
            self.world.run_until(next);
            assert!(self.world.broken.is_none(), "{:?}", self.world.broken);
            self.world.machines.iter_mut().for_each(|it| it.disk.sync().expect("no disk gets full here"));
            self.show_progress();
        }
    }

    fn show_progress(&mut self) {
        let now = self.world.now();
        if now >= self.next_progress {
            self.next_progress = now + PROGRESS_EVERY;
            let seconds = |time: Time| time.since(Time::ZERO).as_secs();
            stderr_line!("{} of {} s of virtual time", seconds(now), seconds(self.end));
        }
    }

    /// Crashes nodes until then, and judges how soon the others knew.
    fn churn(&mut self, options: &MembershipOptions, until: Time) {
        let a_minute = u64::from(options.churn) * options.nodes as u64 / 1000;
        while self.world.now() < until {
            if let Some(most) = 120_000_u64.checked_div(a_minute) {
                let wait = dice::millis(&mut self.dice, 0..=most);
                self.pass_until((self.world.now() + wait).min(until));
                self.crash_one();
            } else {
                self.pass_until(until);
            }
            self.judge();
        }
    }

    fn crash_one(&mut self) {
        let up: Vec<_> = (0..self.world.machines.len()).filter(|node| self.world.machines[*node].is_up()).collect();
        let Some(node) = dice::pick(&mut self.dice, &up) else { return };
        self.world.crash(node, usize::MAX);
        let away = dice::millis(&mut self.dice, AWAY_MS);
        self.world.after(away, Happening::Restart { node });
        self.open.push(Crash { node, at: self.world.now(), known: Vec::new(), others: 0 });
    }

    /// Checks which nodes knew of the crashes that are long enough ago.
    fn judge(&mut self) {
        let now = self.world.now();
        let ripe = |crash: &Crash| now.since(crash.at) > KNOWN_WITHIN;
        let (ripe, open): (Vec<_>, Vec<_>) = std::mem::take(&mut self.open).into_iter().partition(ripe);
        self.open = open;
        for mut crash in ripe {
            let Some(meter) = &self.world.meter else { return };
            let ran = |node: &usize| {
                let running = self.world.machines[*node].running.as_ref();
                *node != crash.node && running.is_some_and(|running| running.started() < crash.at)
            };
            let others: Vec<_> = (0..self.world.machines.len()).filter(ran).collect();
            let knew = |node: &usize| meter.deaths.get(&(*node, crash.node)).filter(|at| **at >= crash.at);
            crash.known = others.iter().filter_map(knew).map(|at| at.since(crash.at)).collect();
            crash.known.sort_unstable();
            crash.others = others.len();
            self.over.push(crash);
        }
    }

    fn report(&self, options: &MembershipOptions, watched: Duration) -> MembershipReport {
        let meter = self.world.meter.as_ref().expect("it was put there at the start");
        MembershipReport {
            options: options.clone(),
            node_days: options.nodes as f64 * watched.as_secs_f64() / 86_400.0,
            false_deaths: meter.false_deaths,
            false_suspicions: meter.false_suspicions,
            sent_a_second: meter.sent as f64 / watched.as_secs_f64() / options.nodes as f64,
            kept: self.kept(),
            crashes: self.over.clone(),
            wrong_at_the_end: 0,
        }
    }

    /// Bytes that a node keeps: its share of this process, and the records of all nodes, which simulated nodes share.
    fn kept(&self) -> usize {
        let members = self.world.machines.iter().find_map(|it| it.running.as_ref()).map(|it| it.core.members());
        let records = members.iter().flatten().map(|it| size_of::<NodeRecord>() + codec::encode(&it.record).len());
        records.sum::<usize>() + memory_of_process() / self.world.machines.len()
    }

    /// Pairs of nodes where one is wrong about the other.
    fn wrong(&self) -> usize {
        let up: Vec<_> = self.world.machines.iter().filter_map(|machine| machine.running.as_ref()).collect();
        let lives = |node: &NodeId| self.world.by_id.get(node).is_some_and(|it| self.world.machines[*it].is_up());
        up.iter()
            .map(|running| {
                let members = running.core.members();
                let right = |member: &&MemberView| member.state.lives() == lives(&member.record.node);
                let living = members.iter().filter(right).filter(|member| member.state.lives()).count();
                let wrong = members.iter().filter(|member| !right(member)).count();
                wrong + up.len().saturating_sub(living)
            })
            .sum()
    }
}

/// Bytes of memory that this process uses now; 0 where the system does not tell.
fn memory_of_process() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<usize>().ok()).unwrap_or(0) * 1024
}

impl MembershipReport {
    /// Whether what is promised was kept.
    pub fn is_good(&self) -> bool {
        let quiet = self.options.loss > FALSE_DEATHS_LOSS || self.false_deaths_a_day() <= FALSE_DEATHS_MAX;
        let soon = self.crashes.iter().all(|crash| crash.known_to(99).is_some_and(|it| it <= KNOWN_MAX));
        quiet && soon
    }

    /// False deaths that a node hears of in a day.
    pub fn false_deaths_a_day(&self) -> f64 {
        self.false_deaths as f64 / self.node_days
    }

    /// How many crashes were watched to the end.
    pub fn crashes(&self) -> usize {
        self.crashes.len()
    }
}

impl fmt::Display for MembershipReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let MembershipOptions { nodes, loss, churn, minutes, seed } = self.options;
        writeln!(f, "{nodes} nodes, {minutes} min of virtual time, seed {seed}")?;
        writeln!(
            f,
            "{:.1} % of messages lost, {:.1} % of nodes crash a minute",
            loss as f64 / 10.0,
            churn as f64 / 10.0
        )?;
        writeln!(f, "{:>10.2}  node days", self.node_days)?;
        let a_day = self.false_deaths_a_day();
        writeln!(f, "{:>10}  false deaths, {a_day:.3} a node and day", self.false_deaths)?;
        writeln!(f, "{:>10}  false suspicions, at one node each", self.false_suspicions)?;
        writeln!(f, "{:>10.2}  kB a second sent by a node", self.sent_a_second / 1000.0)?;
        writeln!(f, "{:>10}  kB of memory kept by a node", self.kept / 1000)?;
        self.write_crashes(f)?;
        write!(f, "{:>10}  pairs of which one is wrong about the other after a minute of calm", self.wrong_at_the_end)
    }
}

impl MembershipReport {
    fn write_crashes(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut all: Vec<_> = self.crashes.iter().flat_map(|crash| crash.known.iter().copied()).collect();
        all.sort_unstable();
        let at = |per_mille: usize| all.get(all.len() * per_mille / 1000).copied().unwrap_or_default().as_secs_f64();
        let others: usize = self.crashes.iter().map(|crash| crash.others).sum();
        writeln!(f, "{:>10}  crashes watched for {} s", self.crashes.len(), KNOWN_WITHIN.as_secs())?;
        writeln!(
            f,
            "{:>10.2}  s until another node knows: p50 (p99 {:.2} s, p99.9 {:.2} s)",
            at(500),
            at(990),
            at(999)
        )?;
        let mut known: Vec<_> = self.crashes.iter().map(|crash| crash.known_to(99)).collect();
        known.sort_by_key(|it| it.unwrap_or(Duration::MAX));
        let show = |it: Option<&Option<Duration>>| match it {
            Some(Some(time)) => format!("{:.2}", time.as_secs_f64()),
            Some(None) => "never".into(),
            None => "-".into(),
        };
        let (median, worst) = (show(known.get(known.len() / 2)), show(known.last()));
        writeln!(f, "{median:>10}  s until 99 of 100 nodes know: median over crashes (worst {worst} s)")?;
        writeln!(
            f,
            "{:>10}  of {others} that should have known did not within {} s",
            others - all.len(),
            KNOWN_WITHIN.as_secs()
        )
    }
}
