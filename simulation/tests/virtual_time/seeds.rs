//! Swarms of several sizes through many storms.

use swarm_simulation::{Bug, FaultSet, Report, Scenario, SwarmMode, Trace, run, shrink, sweep};

/// The seeds of one size: together 160.
const SEEDS_A_SIZE: u64 = 40;
/// The seeds that must contain every kind of fault, and keep every promise.
const CENSUS_SEEDS: u64 = 200;
/// A planted bug must be found within this many seeds.
const SEEDS_A_BUG: u64 = 120;

#[test]
fn every_promise_holds_in_swarms_of_every_size() {
    for nodes in [1, 2, 3, 7] {
        let failed = failures(|seed| Scenario::new(seed, nodes), 0..SEEDS_A_SIZE);
        assert!(failed.is_empty(), "{}", explain(&failed));
    }
}

#[test]
fn every_promise_holds_in_open_swarms() {
    let failed = failures(|seed| Scenario { mode: SwarmMode::Open, ..Scenario::new(seed, 5) }, 0..SEEDS_A_SIZE);
    assert!(failed.is_empty(), "{}", explain(&failed));
}

/// A node came back with its task, or had returned it, and another node granted the task again before it had withdrawn the charge for the
/// lost node.
#[test]
fn a_charge_that_was_taken_back_leaves_room_for_an_attempt() {
    assert_holds(800_023_411, 5);
    assert_holds(904_031_206, 4);
    assert_holds(902_211_822, 9);
}

/// A worker repeated its offer on a new link. The lease that continued its attempts was sent again but not renewed, and expired at once.
#[test]
fn a_grant_that_is_repeated_renews_its_lease() {
    assert_holds(9_400_000_098, 7);
    assert_holds(9_400_000_224, 8);
}

/// A node rejected a task, crashed, and after its restart reported the task as lost. That was charged to the wrong budget.
#[test]
fn an_attempt_whose_end_is_known_is_not_lost_with_its_node() {
    assert_holds(3_100_002_476, 8);
    assert_holds(6_300_000_146, 8);
}

/// A machine knew how an attempt had ended, and its copy had given the task up as lost.
#[test]
fn a_task_may_be_given_up_before_all_is_known_of_it() {
    assert_holds(3_200_003_747, 6);
}

/// A node requested its tasks, and the arbiter's answer arrived a second time after the tasks had ended.
#[test]
fn an_answer_that_comes_twice_gives_nothing_back() {
    assert_holds(3_200_001_145, 9);
}

#[test]
fn larger_swarms_and_larger_jobs_hold_them_too() {
    let failed = failures(|seed| Scenario { tasks: 2000, ..Scenario::new(seed, 12) }, 0..5);
    assert!(failed.is_empty(), "{}", explain(&failed));
}

/// An answer from before a restart matched a question after it, because both processes numbered from one. A user got the wrong shard.
#[test]
fn an_answer_to_the_process_before_is_not_believed() {
    assert_holds(100_274, 7);
}

/// Repair brought a result to a custodian that lacked its blob; then the only holder lost its disk.
#[test]
fn a_result_counts_with_its_blobs_only() {
    assert_holds(101_103, 9);
}

/// A job whose blobs were lost before its acknowledgement took every slot, and other jobs waited for ever.
#[test]
fn a_job_without_blobs_takes_no_slots() {
    assert_holds(100_941, 5);
    assert_holds(100_970, 9);
}

/// A task that crashes its nodes was granted to a second node as a straggler: two nodes were lost where one was allowed.
#[test]
fn a_straggler_is_copied_within_its_budget() {
    assert_holds(101_864, 9);
}

/// A node that had cancelled a task by itself received its result without the blob; then the last holder left for good.
#[test]
fn a_result_that_comes_after_a_cancel_brings_its_blobs() {
    assert_holds(331, 4);
}

/// An arbiter was deposed before any custodian had confirmed its last record, and still permitted the executor to forget it.
#[test]
fn a_deposed_arbiter_acknowledges_nothing_that_it_alone_knows() {
    assert_holds(500_550, 4);
}

/// A node returned under its old id while others knew an incarnation of its copy: two nodes never connected again.
#[test]
fn a_node_learns_that_others_know_a_later_incarnation() {
    assert_holds(1_007_146, 4);
}

/// A node had met another one, which left for good while the first was suspended. The first then believed that it had always been alone.
#[test]
fn who_has_met_somebody_hands_over_before_it_leaves() {
    assert_holds(8_000_783, 4);
}

/// A node forgot the others with its last unsynced writes, and then believed that it had always been alone.
#[test]
fn who_has_met_somebody_remembers_it() {
    assert_holds(9_002_194, 5);
}

/// A node left because another one had held a copy of its data, but that node no longer answered and had lost its disk.
#[test]
fn who_leaves_does_not_go_by_what_silent_nodes_had() {
    assert_holds(9_002_008, 3);
}

/// Tasks were recorded as cancelled before the stop was durable, and after a crash no node knew of the stop.
#[test]
fn a_cancelled_task_is_not_told_before_its_stop_is_synced() {
    assert_holds(9_004_734, 3);
}

/// A node acknowledged the cancel of a job that it did not know, forgot the cancel in a crash, and then ran the job.
#[test]
fn a_cancel_that_comes_before_its_job_survives_a_crash() {
    assert_holds(8_000_791, 6);
}

/// A node left because another one had reported a copy, which it had lost since.
#[test]
fn who_leaves_asks_once_more_what_others_have() {
    assert_holds(2_000_373, 7);
}

/// A node without others gave up a task that had crashed it, and continued with the stage that waited for the task.
#[test]
fn who_is_alone_goes_by_what_it_recorded() {
    assert_holds(9_302_262, 5);
    assert_holds(7_701_996, 7);
}

/// An unacknowledged job crashed the last node during the final queries.
#[test]
fn what_goes_on_after_the_healing_is_waited_for() {
    assert_holds(10_006_972, 3);
    assert_holds(10_007_275, 4);
}

/// A node that receives the end of a task, but does not know its job, has no duty to keep it.
#[test]
fn what_was_only_heard_is_not_owed() {
    assert_holds(10_016_205, 6);
}

/// A node that had always been alone was drained, and met another node in the same turn, when it had already left.
#[test]
fn who_leaves_before_it_meets_anybody_was_alone() {
    assert_holds(155_011_489, 5);
}

/// A cut-off node held back the results of commands for 20 s, and meanwhile removed their files as garbage.
#[test]
fn results_that_are_held_back_keep_their_files() {
    assert_holds(359, 5);
}

/// Runs a seed in both kinds of honest swarms: it reproduces its fault only in the kind in which it was found.
fn assert_holds(seed: u64, nodes: usize) {
    assert_holds_open_and_closed(&Scenario::new(seed, nodes));
}

fn assert_holds_open_and_closed(scenario: &Scenario) {
    for mode in [SwarmMode::Open, SwarmMode::Closed] {
        let failed = failures(|_| Scenario { mode, ..scenario.clone() }, scenario.seed..scenario.seed + 1);
        assert!(failed.is_empty(), "{}", explain(&failed));
    }
}

#[test]
fn one_seed_is_one_trace() {
    for seed in 0..5 {
        let scenario = Scenario::new(seed, 4);
        let (first, second) = (run(&scenario, Trace::Exact), run(&scenario, Trace::Exact));
        assert_eq!(first.hash, second.hash, "seed {seed}");
        assert_ne!(first.hash, run(&Scenario::new(seed + 100, 4), Trace::Exact).hash, "seed {seed}");
    }
}

#[test]
fn storms_of_every_kind_happen_and_break_nothing() {
    let mut census = swarm_simulation::Census::default();
    let mut failed = Vec::new();
    sweep(&(0..CENSUS_SEEDS).map(|seed| Scenario::new(seed, 5)).collect::<Vec<_>>(), threads(), |report| {
        census.merge(&report.census);
        failed.extend(report.violation.is_some().then_some(report));
        true
    });
    assert!(failed.is_empty(), "{}", explain(&failed));
    for fault in FaultSet::all().iter() {
        assert!(census.hits(fault) > 0, "no {fault:?} in {CENSUS_SEEDS} storms");
    }
    for what in ["job acknowledged", "job cancelled", "task run"] {
        assert!(census.of(what) > 0, "no {what} in {CENSUS_SEEDS} storms");
    }
}

/// A failing run is reduced, and still breaks the same promise.
#[test]
fn a_failing_run_is_shrunk() {
    let bug = Some(Bug::ForgetfulDisk);
    let failed = failures(|seed| Scenario { bug, ..Scenario::new(seed, 3) }, 0..SEEDS_A_BUG);
    let first = &failed[0];
    let smallest = shrink(&first.scenario, |_| {}).unwrap();
    assert_eq!(smallest.violation.unwrap().invariant, first.violation.as_ref().unwrap().invariant);
    let (before, after) = (&first.scenario, &smallest.scenario);
    assert!(after.tasks < before.tasks && after.storm_seconds() <= before.storm_seconds(), "{after:?}");
    assert!(after.faults.iter().count() * 4 <= before.faults.iter().count(), "{after:?}");
}

/// A former custodian, which got no more updates, answered from its old copy, without the dispute that others had found since.
#[test]
fn who_kept_a_shard_once_asks_those_who_do() {
    assert_holds(16_004_919, 6);
    assert_holds(13_000_781, 7);
}

/// The auditor expected the expiry of a job that was lost with the only node that had acknowledged it, and expected that the blobs of a job
/// that had just ended were gone.
#[test]
fn only_what_has_ended_expires() {
    assert_holds(17_002_378, 4);
    assert_holds(18_000_919, 5);
}

/// Two nodes had the same identity. One reported a blob and disappeared; the last other holder then left, since it attributed the blob to
/// the remaining one. Nothing is promised for reports of only one of two such nodes.
#[test]
fn what_one_of_two_twins_held_is_not_promised() {
    assert_holds(18_008_716, 6);
}

/// A user cancelled a job at a node that did not know it yet. The node answered "cancelled" and then "running", since another node had said
/// so and the job's record was still on its way.
#[test]
fn a_cancel_is_not_forgotten_while_the_job_is_on_its_way() {
    assert_holds(20_005_388, 8);
}

/// A leaving node had received an end from one of two nodes with the same identity. When the other one sent messages, the auditor forgot
/// the first one's, and considered the leaving node the only one that knew the end.
#[test]
fn what_a_twin_told_before_the_other_spoke_is_known() {
    assert_holds(22_012_418, 3);
}

/// A leaving node lost its disk and came back with the same incarnation. For as long as it had run before, others used its older record, in
/// which it leaves.
#[test]
fn who_forgot_its_first_life_begins_a_second() {
    assert_holds(24_010_878, 4);
}

/// A suspended node returned an expired job to custodians with new disks. The job's blobs were gone, and the only node that knew of the
/// expiry was not asked.
#[test]
fn a_job_whose_blobs_are_nowhere_is_asked_about() {
    assert_holds(25_011_670, 8);
}

/// The arbiter of a cancelled job's shard was suspended, and later reported the shard as done. It crashed before it told the job's
/// custodians, which believed the job over and did not ask again.
#[test]
fn what_becomes_known_after_the_end_is_told() {
    assert_holds(61_000_239, 19);
}

/// A node knew that a job was cancelled, and the arbiter did not. The node returned the tasks and the arbiter granted them again, thousands
/// of times a second, until they compared their facts.
#[test]
fn who_grants_tasks_of_a_cancelled_job_is_told() {
    assert_holds(60_013_126, 4);
}

/// A job that was submitted during the faults was acknowledged after all other jobs had ended, and the auditor did not wait for its end.
#[test]
fn a_job_that_is_acknowledged_late_is_waited_for() {
    assert_holds(80_008_044, 4);
}

/// A node returned its tasks and was drained. A power cut erased its record of that, and it charged itself with losing them.
#[test]
fn what_a_drained_node_gave_back_stays_given_back() {
    assert_holds(90_007_922, 5);
}

/// The node that divides a job's parallel limit received an old request after it had answered a later one, and gave the same share twice.
#[test]
fn a_share_is_given_once() {
    assert_holds(90_008_508, 6);
}

/// A partition lasted nine seconds. One second after its end came a job with a parallel limit, when the nodes did not yet agree on the one
/// that divides the limit.
#[test]
fn who_was_parted_is_not_acquainted_when_packets_pass_again() {
    assert_holds(104_003_150, 16);
}

/// Two nodes joined through a third at the same moment, and never learned of each other: a node stopped gossiping once it was linked to all
/// nodes that it knew.
#[test]
fn who_joins_is_heard_of_by_those_it_does_not_know() {
    assert_holds(130_000_220, 4);
}

/// Tasks that an arbiter had leased had already ended elsewhere. Their job allows three tasks at once, and by the arbiter's last count
/// three ran, so it did not report that others wait.
#[test]
fn tasks_that_ended_elsewhere_make_room_for_others() {
    assert_holds(151_001_104, 9);
}

/// A node that had reported that it has nothing left to hand over accepted an outcome, and was then its only holder.
#[test]
fn who_has_left_is_trusted_with_nothing() {
    assert_holds(151_006_101, 3);
}

/// The promises hold beside a node that sends arbitrary messages.
#[test]
fn one_node_in_wrong_hands_ends_no_other_and_no_job() {
    let failed = failures(beside_hostile(4), 0..SEEDS_A_SIZE);
    assert!(failed.is_empty(), "{}", explain(&failed));
}

/// The hostile node had sent an epoch some thousand million ahead to one custodian only; the others never promised the next one.
#[test]
fn a_leap_of_an_epoch_at_one_custodian_stops_no_shard() {
    let failed = failures(beside_hostile(4), 226..227);
    assert!(failed.is_empty(), "{}", explain(&failed));
}

/// The hostile node had announced its leaving in a far higher incarnation to some nodes only. These computed other custodians than the
/// rest, for good.
#[test]
fn what_a_node_said_in_wrong_hands_is_outlived() {
    let failed = failures(|seed| Scenario { mode: SwarmMode::OpenWithHostileMember, ..Scenario::new(seed, 5) }, 27..28);
    assert!(failed.is_empty(), "{}", explain(&failed));
}

/// The hostile node had recorded tasks as cancelled without a stop: their job was neither stopped nor over, for good.
#[test]
fn a_job_whose_tasks_were_cancelled_without_a_stop_ends() {
    let failed =
        failures(|seed| Scenario { mode: SwarmMode::OpenWithHostileMember, ..Scenario::new(seed, 5) }, 1771..1772);
    assert!(failed.is_empty(), "{}", explain(&failed));
}

/// After being off, a machine first connected to a stolen one, which removes all others. It refused these, and so never learned that the
/// stolen one was removed.
#[test]
fn a_machine_deceived_while_it_was_alone_hears_the_others_out() {
    let failed = failures(|seed| Scenario { mode: SwarmMode::ClosedWithOutsider, ..Scenario::new(seed, 4) }, 35..36);
    assert!(failed.is_empty(), "{}", explain(&failed));
}

/// Heartbeats became rarer before that was announced: idle machines suspected each other, and one of them reported an old state of a job.
#[test]
fn idle_machines_do_not_suspect_each_other() {
    assert_holds(3_400_013_879, 8);
}

/// The last tasks of a job with a parallel limit waited for ever, since no event reported the end of a deposed arbiter's leases.
#[test]
fn tasks_held_back_by_a_parallel_limit_run_once_it_allows_them() {
    assert_holds(6_400_006_036, 8);
}

/// Two nodes without contact to each other were both arbiter of a shard for a moment.
#[test]
fn tasks_of_a_deposed_arbiter_do_not_count_for_a_parallel_limit() {
    assert_holds(7_000_012_260, 4);
}

/// A node had its record of a job only on the disk, and answered with the state of another node that did not know of the job's end.
#[test]
fn what_a_node_knows_of_a_job_counts_while_its_record_is_shelved() {
    assert_holds(6_900_000_302, 6);
}

/// Machines are invited, one is removed, and strangers and volunteers send arbitrary messages.
#[test]
fn a_closed_swarm_keeps_its_promises_beside_any_outsider() {
    let failed =
        failures(|seed| Scenario { mode: SwarmMode::ClosedWithOutsider, ..Scenario::new(seed, 5) }, 0..SEEDS_A_SIZE);
    assert!(failed.is_empty(), "{}", explain(&failed));
}

/// Tasks that all trusted machines rejected do not wait for a volunteer that may not run them.
#[test]
fn what_no_machine_can_begin_ends_soon_beside_a_volunteer() {
    let failed = failures(
        |seed| Scenario { mode: SwarmMode::ClosedWithOutsider, ..Scenario::new(seed, 3) },
        6_100_000_366..6_100_000_367,
    );
    assert!(failed.is_empty(), "{}", explain(&failed));
}

/// A stolen machine invited another one after the user had read the roster and before its own removal, and that one stayed.
#[test]
fn what_a_machine_lets_in_until_it_is_removed_goes_with_it() {
    let failed = failures(
        |seed| Scenario { mode: SwarmMode::ClosedWithOutsider, ..Scenario::new(seed, 3) },
        7_300_000_839..7_300_000_840,
    );
    assert!(failed.is_empty(), "{}", explain(&failed));
}

/// Each machine is upgraded or downgraded, while jobs run that need either program.
#[test]
fn machines_are_upgraded_while_jobs_run() {
    let failed = failures(|seed| Scenario { upgrades: true, ..Scenario::new(seed, 5) }, 0..SEEDS_A_SIZE);
    assert!(failed.is_empty(), "{}", explain(&failed));
}

/// Blobs take time to arrive, and messages wait behind them for up to 8 s.
#[test]
fn every_promise_holds_on_slow_links() {
    let failed = failures(|seed| Scenario { slow_links: true, ..Scenario::new(seed, 5) }, 0..SEEDS_A_SIZE);
    assert!(failed.is_empty(), "{}", explain(&failed));
}

/// Tasks return more work, which becomes new jobs.
#[test]
fn jobs_grow_while_machines_fail() {
    let failed = failures(|seed| Scenario { growth: true, ..Scenario::new(seed, 5) }, 0..SEEDS_A_SIZE);
    assert!(failed.is_empty(), "{}", explain(&failed));
}

/// A job had expired when the task that had created it ran again, and then stayed for ever.
#[test]
fn a_job_that_has_expired_is_not_made_again() {
    assert_grows(8_000_000_076, 6);
}

/// The others received results after the announcement that their holder leaves, and no node copied them from it.
#[test]
fn a_node_leaves_although_its_results_are_learnt_late() {
    assert_grows(8_700_000_791, 5);
}

/// Others had copied the results of a leaving node, but that node no longer asked for their copies.
#[test]
fn a_leaving_node_hears_that_others_have_its_results() {
    assert_grows(9_200_015_825, 5);
}

/// A leaving node had received the end of a task from a machine whose copy then sent messages under the same id, and the task was started
/// again.
#[test]
fn an_end_that_a_copied_machine_told_may_be_known_to_one() {
    assert_grows(8_200_004_147, 3);
}

/// A machine was suspended while its copy answered a question to both, and then also answered.
#[test]
fn a_suspended_machine_and_its_copy_may_both_answer() {
    assert_grows(9_100_001_845, 6);
}

/// A task was granted to its own node again, at the moment when that node ended the previous attempt.
#[test]
fn a_task_that_is_granted_again_counts_once_for_a_parallel_limit() {
    assert_grows(9_100_011_667, 6);
}

/// In one turn a node recorded the last results of a shard and that the shard is complete. After a crash it had the second record without
/// the first.
#[test]
fn a_note_does_not_outlive_what_it_is_about() {
    assert_grows(9_400_012_292, 4);
}

fn assert_grows(seed: u64, nodes: usize) {
    assert_holds_open_and_closed(&Scenario { growth: true, ..Scenario::new(seed, nodes) });
}

fn beside_hostile(nodes: usize) -> impl Fn(u64) -> Scenario {
    move |seed| Scenario {
        mode: SwarmMode::OpenWithHostileMember,
        faults: FaultSet::none(),
        ..Scenario::new(seed, nodes)
    }
}

/// The runs that broke a promise.
fn failures(scenario: impl Fn(u64) -> Scenario, seeds: std::ops::Range<u64>) -> Vec<Report> {
    let scenarios: Vec<_> = seeds.map(scenario).collect();
    let mut failed = Vec::new();
    sweep(&scenarios, threads(), |report| {
        if report.violation.is_some() {
            failed.push(report);
        }
        true
    });
    failed
}

fn explain(failed: &[Report]) -> String {
    let line = |report: &Report| {
        let violation = report.violation.as_ref().expect("only failed runs are explained");
        format!("{violation}\n  repeat it: {}\n", report.scenario.command())
    };
    failed.iter().map(line).collect()
}

fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, |threads| threads.get())
}
