//! Tests of commands in shipped environments. Each test is skipped if the sandbox is unavailable.

use std::process::Command;

use swarm_protocol::workspace::WorkspacePath;
use swarm_protocol::{
    AttemptStatus, BlobRef, EnvironmentManifest, EnvironmentRoot, EnvironmentTarget,
    EnvironmentVariant, MISSING_PROGRAMS_FILE, StageSpec, StdinSource, codec,
};
use swarm_store::DiskBudget;

use super::TestNode;
use super::commands::{node, process_of, run, shell, text};
use crate::blobs::collector::ExecutionCaches as _;

/// Copies bash and its libraries into the current directory.
const COPY_BASH: &str = "cp --parents /bin/bash $(ldd /bin/bash | grep -o '/[^ ]*') .";

#[tokio::test]
async fn layers_replace_the_programs_of_the_node() {
    let Some(mut node) = node() else { return };
    // As in real images, a temporary directory is a symbolic link and another is read-only.
    let base = "mkdir etc var data && ln -s /tmp var/tmp && touch data/old && chmod 555 etc";
    let mut manifest = root_of(&[
        layer(&node, &format!("{COPY_BASH} && {base}")),
        layer(&node, "mkdir data && touch data/new data/.wh.old"),
    ]);
    manifest.variables = vec![("WORD".parse().unwrap(), "shipped".parse().unwrap())];
    let script = "read -r line; echo $line $WORD /usr/* /data/*; ulimit -u
        echo > /out/x && echo > /tmp/x && echo > /var/tmp/y && ! echo > /x && ! echo > /data/new";
    let mut stage = with_environment(&node, shell(script), &manifest);
    stage.stdin = StdinSource::Text("hello\n".into());

    let outcome = run(&mut node, stage).await;

    assert_eq!(outcome.status, AttemptStatus::Exited(0), "{outcome:?}");
    assert_eq!(
        text(&outcome.stdout),
        "hello shipped /usr/* /data/new\n1024\n"
    );
}

#[tokio::test]
async fn shipped_paths_appear_beside_the_programs_of_the_node() {
    let Some(mut node) = node() else { return };
    let files = "mkdir -p opt/sim/bin opt/other tmp/project && echo 7 > tmp/project/seed &&
        printf '#!/bin/sh\\ncat /tmp/project/link\\n' > opt/sim/bin/sim && chmod +x opt/sim/bin/sim &&
        ln -s seed tmp/project/link";
    let manifest = EnvironmentManifest {
        layers: vec![layer(&node, files)],
        mounts: ["/opt/sim", "/tmp/project/seed", "/tmp/project/link"]
            .map(path)
            .into(),
        path_prefix: vec![path("/opt/sim/bin")],
        ..EnvironmentManifest::default()
    };
    let stage = shell("sim; ls /opt; ! touch /opt/sim/x");
    let stage = with_environment(&node, stage, &manifest);

    let outcome = run(&mut node, stage).await;

    assert_eq!(outcome.status, AttemptStatus::Exited(0), "{outcome:?}");
    assert_eq!(text(&outcome.stdout), "7\nsim\n");
}

#[tokio::test]
async fn links_in_layers_neither_expose_nor_create_files_of_the_host() {
    let Some(mut node) = node() else { return };
    let outside = node.dir.path().join("outside");
    std::fs::create_dir(&outside).unwrap();
    std::fs::write(outside.join("secret"), "secret").unwrap();
    let outside_text = outside.display();
    // Before it switches the root, bubblewrap has the host's files below `/oldroot`.
    let links = format!(
        "ln -s {outside_text} opt && ln -s {outside_text} srv &&
        ln -s /oldroot{outside_text} etc && ln -s /oldroot{outside_text} var"
    );
    let links = layer(&node, &format!("{COPY_BASH} && {links}"));
    let script = "for file in /*/secret; do echo $(< $file); done";
    for (root, mounts) in [
        (EnvironmentRoot::Layers, vec![]),
        (EnvironmentRoot::Node, vec!["/opt"]),
        (EnvironmentRoot::Node, vec!["/srv/secret"]),
    ] {
        let manifest = EnvironmentManifest {
            root,
            mounts: mounts.iter().copied().map(path).collect(),
            ..root_of(&[links])
        };
        let stage = with_environment(&node, shell(script), &manifest);

        let outcome = run(&mut node, stage).await;

        assert_eq!(text(&outcome.stdout).trim(), "", "{mounts:?}");
        let is_rejected = matches!(outcome.status, AttemptStatus::Rejected(_));
        assert_eq!(is_rejected, mounts == ["/srv/secret"], "{outcome:?}");
        assert_eq!(std::fs::read_dir(&outside).unwrap().count(), 1);
    }
}

#[tokio::test]
async fn task_that_starts_a_stub_fails_despite_exit_code_zero() {
    let Some(mut node) = node() else { return };
    let stage = shell(&format!("echo pdflatex >> {MISSING_PROGRAMS_FILE}"));
    let stage = with_environment(&node, stage, &EnvironmentManifest::default());
    assert_eq!(
        run(&mut node, stage).await.status,
        AttemptStatus::MissingProgram("pdflatex".into())
    );
}

#[tokio::test]
async fn node_uses_the_first_variant_that_it_matches() {
    let Some(mut node) = node() else { return };
    let installed = |name: &str| EnvironmentTarget::Installed([name.parse().unwrap()].into());
    let unmatched = [
        EnvironmentTarget::System("another".into()),
        EnvironmentTarget::Arch("vax".into()),
        installed("no-such-program"),
    ];
    let own_system = EnvironmentTarget::System(swarm_layers::system_fingerprint());
    let stage_for = |node: &TestNode, targets: &[EnvironmentTarget]| {
        let mut stage = shell("echo $VARIANT");
        for (position, target) in targets.iter().enumerate() {
            let variable = ("VARIANT".parse().unwrap(), position.into());
            let manifest = EnvironmentManifest {
                variables: vec![variable],
                ..EnvironmentManifest::default()
            };
            add_variant(node, &mut stage, target.clone(), &manifest);
        }
        stage
    };
    for matched in [own_system, own_arch(), installed("cat")] {
        let stage = stage_for(&node, &[&unmatched[..], &[matched, own_arch()]].concat());
        assert_eq!(text(&run(&mut node, stage).await.stdout), "3\n");
    }
    let stage = stage_for(&node, &unmatched);
    assert_eq!(
        run(&mut node, stage).await.status,
        AttemptStatus::Rejected("`no-such-program` is not installed".into())
    );
}

#[tokio::test]
async fn unpacked_layer_is_not_fetched_again() {
    let Some(mut node) = node() else { return };
    let manifest = with_data(layer(&node, "mkdir data && echo cached > data/file"));
    let stage = with_environment(&node, shell("cat /data/file"), &manifest);
    assert_eq!(text(&run(&mut node, stage).await.stdout), "cached\n");

    std::fs::remove_file(node.blobs.path(manifest.layers[0].hash)).unwrap();

    let stage = with_environment(&node, shell("cat < /data/file"), &manifest);
    assert_eq!(text(&run(&mut node, stage).await.stdout), "cached\n");
}

#[tokio::test]
async fn layer_that_exceeds_the_disk_budget_is_rejected() {
    let Some(mut node) = node() else { return };
    node.blobs.set_budget(DiskBudget::Bytes(10 << 20));
    // The second layer has little data, but each of its many small files takes a whole block.
    for script in [
        "head -c 20M /dev/zero > data",
        "mkdir data && cd data && seq 3000 | split -l 1 -a 4",
    ] {
        let stage = with_environment(&node, shell("true"), &with_data(layer(&node, script)));
        let used_before = node.blobs.used_bytes();
        let status = run(&mut node, stage).await.status;
        assert!(
            matches!(&status, AttemptStatus::Rejected(reason) if reason.contains("--disk")),
            "{script}: {status:?}"
        );
        assert_eq!(node.blobs.used_bytes(), used_before);
    }
}

#[tokio::test]
async fn layer_of_a_finished_job_makes_room_for_the_next() {
    let Some(mut node) = node() else { return };
    node.blobs.set_budget(DiskBudget::Bytes(10 << 20));
    for name in ["first", "second"] {
        let script = format!("mkdir data && head -c 6M /dev/zero > data/{name}");
        let stage = with_environment(&node, shell("true"), &with_data(layer(&node, &script)));
        let outcome = run(&mut node, stage).await;
        assert_eq!(outcome.status, AttemptStatus::Exited(0), "{name}");
        assert_eq!(node.blobs.used_bytes() >> 20, 6, "{name}");
        // The node's evictor does this when space is short.
        node.wait_until(|work| work.evict_idle_stages()).await;
    }
}

#[tokio::test]
async fn layer_counts_as_active_once_and_only_while_leases_use_it() {
    let Some(node) = node() else { return };
    let manifest = with_data(layer(
        &node,
        "mkdir data && head -c 6M /dev/zero > data/file",
    ));
    for line in ["sleep 600", "sleep 601"] {
        let stage = with_environment(&node, shell(line), &manifest);
        node.work.run(node.batch(vec![stage]));
    }
    node.wait_until(|work| work.0.stages.prepared.in_use().len() == 2)
        .await;
    assert_eq!(node.work.active_layer_bytes() >> 20, 6);

    node.work.stop_all();
    node.wait_until(|work| work.active_layer_bytes() == 0).await;
    assert_eq!(node.blobs.used_bytes() >> 20, 6, "the layer stays cached");
}

/// Stores a layer with the files that `script` creates.
fn layer(node: &TestNode, script: &str) -> BlobRef {
    let dir = tempfile::tempdir().unwrap();
    let packed = Command::new("sh")
        .args(["-c", &format!("({script}) && tar -cz .")])
        .current_dir(&dir)
        .output()
        .unwrap();
    assert!(packed.status.success(), "{packed:?}");
    BlobRef {
        hash: node.blobs.put(&packed.stdout).unwrap(),
        len: packed.stdout.len() as u64,
    }
}

fn root_of(layers: &[BlobRef]) -> EnvironmentManifest {
    EnvironmentManifest {
        root: EnvironmentRoot::Layers,
        layers: layers.to_vec(),
        ..EnvironmentManifest::default()
    }
}

/// An environment that adds the layer's `/data` to the node's system.
fn with_data(layer: BlobRef) -> EnvironmentManifest {
    EnvironmentManifest {
        layers: vec![layer],
        mounts: [path("/data")].into(),
        ..EnvironmentManifest::default()
    }
}

fn with_environment(
    node: &TestNode,
    mut stage: StageSpec,
    manifest: &EnvironmentManifest,
) -> StageSpec {
    add_variant(node, &mut stage, own_arch(), manifest);
    stage
}

fn add_variant(
    node: &TestNode,
    stage: &mut StageSpec,
    target: EnvironmentTarget,
    manifest: &EnvironmentManifest,
) {
    let manifest = node.blobs.put(&codec::encode(manifest)).unwrap();
    let variants = &mut process_of(stage).environment.variants;
    variants.push(EnvironmentVariant { target, manifest });
}

fn own_arch() -> EnvironmentTarget {
    EnvironmentTarget::Arch(std::env::consts::ARCH.into())
}

fn path(text: &str) -> WorkspacePath {
    WorkspacePath::new(text).unwrap()
}
