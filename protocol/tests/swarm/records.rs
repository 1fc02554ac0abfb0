//! Results outlive the nodes that recorded them.

use crate::few::{Few, id, is_over, run};
use swarm_protocol::Message;

#[test]
fn a_custodian_that_is_left_alone_tells_what_it_knows() {
    let mut few = Few::new(3);
    few.lost = |message| matches!(message, Message::Digests(_));
    let job = run(&mut few, 0);
    let disk = few.cores[&id(1)].disk.clone();
    for number in 0..3 {
        few.cut(number);
        few.cores.remove(&id(number));
    }
    few.add(1, disk);
    assert!(is_over(&mut few, 1, job));
}
