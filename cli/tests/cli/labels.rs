//! Tests of `swarm label`.

use crate::support::{TestDir, TestNode, eventually, machine_has_sandbox};

#[test]
fn waiting_job_starts_when_a_node_gets_the_label() {
    if !machine_has_sandbox() {
        return;
    }
    let dir = TestDir::closed();
    let _node = TestNode::start(&dir);
    let job = "name = 'j'\n[task.t]\ncommand = ['true']\nwhere = { require = ['label.zone = a'] }";
    dir.write("job.toml", job);
    dir.succeed(&["submit", "job.toml"]);
    eventually("the job waits for the label", || {
        let explanation = dir.swarm(&["explain", "@last"]).finish();
        explanation.stdout.contains("label.zone")
    });
    assert_eq!(dir.succeed(&["label", "zone=a"]).stdout, "zone=a\n");
    dir.succeed(&["wait", "@last"]);
}

#[test]
fn changes_survive_restarts_until_the_flag_changes() {
    let dir = TestDir::closed();
    let start = |labels| TestNode::start_with(&dir, &["--label", labels]);
    let labels = || dir.succeed(&["label"]).stdout;
    let node = start("disk=hdd,zone=a");
    dir.succeed(&["label", "zone=b", "rack=1", "--remove", "disk"]);
    node.stop_gracefully();

    let node = start("disk=hdd,zone=a");
    assert_eq!(labels(), "rack=1\nzone=b\n");
    node.stop_gracefully();

    let node = start("disk=hdd,zone=c");
    assert_eq!(labels(), "rack=1\nzone=c\n");
    node.stop_gracefully();

    let _node = start("disk=hdd,zone=a");
    assert_eq!(labels(), "rack=1\nzone=a\n");
}

#[test]
fn rejected_change_leaves_all_labels_as_they_were() {
    let dir = TestDir::closed();
    let _node = TestNode::start(&dir);
    let too_many: Vec<_> = (0..65).map(|number| format!("k{number}=1")).collect();
    for (args, expected) in [
        (vec!["resource.gpu=4"], "is set by the flag --resource"),
        (
            vec!["--remove", "system-fingerprint"],
            "is set by the node itself",
        ),
        (vec!["--remove", "zone"], "more than once"),
        (vec!["--remove", "disk"], "has no label \"disk\""),
        (vec!["--remove", "disk=hdd"], "only the key"),
        (
            too_many.iter().map(String::as_str).collect(),
            "exceed the limit of 64",
        ),
    ] {
        let output = dir
            .swarm(&[&["label", "zone=a"], &args[..]].concat())
            .finish();
        assert!(
            output.code != 0 && output.stderr.contains(expected),
            "{output:?}"
        );
    }
    assert_eq!(dir.succeed(&["label"]).stdout, "");
}
