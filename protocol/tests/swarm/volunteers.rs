//! The limits of volunteers hold, whatever their nodes claim.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::admission::{closed, invite};
use crate::few::{Few, id, key, spec, status, stored, submit, submit_as};
use swarm_protocol::admission::Role;
use swarm_protocol::lattice::Counts;
use swarm_protocol::{Ending, Epoch, Event, JobId, LeaseId, Message, Outcome, ShardId, SignedJob, Table};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_volunteer_stores_nothing_whoever_asks_it_to() {
    let mut few = closed(3);
    invite(&mut few, 3, Role::Volunteer);
    let signed = SignedJob::sign(&spec(0), &key(0)).unwrap();
    let shard = ShardId { job: signed.id(), stage: 0, number: 0 };
    let epoch = Epoch { counter: 9, tie: 9 };
    for message in [
        Message::Publish(signed),
        Message::Prepare(vec![(shard, epoch)]),
        Message::Record { shard, epoch, number: 1, segment: vec![] },
    ] {
        few.tell(id(3), Event::Received { from: id(0), message });
    }
    few.pass(SECOND);
    assert_eq!([Table::Jobs, Table::Promises].map(|table| stored(&few, 3, table)), [0, 0]);
}

/// The leases of a volunteer, which claims to run their tasks.
fn held(few: &Few) -> Vec<LeaseId> {
    few.cores[&id(3)].batches.iter().map(|batch| batch.lease).collect()
}

/// All other nodes run their tasks, while the volunteer sends the messages of `says` about its own.
fn run_without_volunteer(few: &mut Few, job: JobId, says: impl Fn(&mut Few)) {
    few.pass(SECOND);
    assert!(!held(few).is_empty(), "it was given some");
    for _ in 0..200 {
        few.pass(Duration::from_millis(50));
        says(few);
        for node in few.cores.keys().copied().filter(|node| *node != id(3)).collect::<Vec<_>>() {
            for batch in std::mem::take(&mut few.cores.get_mut(&node).unwrap().batches) {
                let done = Outcome::bare(Ending::Exited(0));
                let outcomes = batch.tasks.iter().map(|(range, _)| (*range, done.clone())).collect();
                few.tell(node, Event::Ended { lease: batch.lease, outcomes, busy: SECOND / 1000 });
            }
        }
    }
    assert_eq!(status(few, 0, job).unwrap().counts(), Counts { done: 100, failed: 0, cancelled: 0 });
}

#[test]
fn a_volunteer_that_never_ends_its_tasks_loses_them() {
    let mut few = closed(1);
    invite(&mut few, 3, Role::Volunteer);
    // A single lost attempt would fail the job.
    let job = submit_as(&mut few, 0, |spec| spec.stages[0].retry.lost_max = 0);
    run_without_volunteer(&mut few, job, |_| {});
    let before: BTreeSet<_> = held(&few).into_iter().collect();
    submit_as(&mut few, 0, |spec| spec.nonce = 1);
    few.pass(SECOND);
    assert_eq!(held(&few).into_iter().collect::<BTreeSet<_>>(), before, "it gets no others for a while");
}

#[test]
fn a_volunteer_that_asks_for_its_lease_anew_gains_no_time() {
    let mut few = closed(3);
    invite(&mut few, 3, Role::Volunteer);
    let job = submit(&mut few, 0);
    run_without_volunteer(&mut few, job, |few| {
        for (lease, tasks) in few.cores[&id(3)].granted.clone().into_values() {
            for to in 0..3 {
                let message = Message::Resume { lease, tasks: tasks.clone() };
                few.tell(id(to), Event::Received { from: id(3), message });
            }
        }
    });
}
