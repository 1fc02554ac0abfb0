//! Tests that text controlled by a peer or task cannot act as a path, an identity or a terminal
//! escape sequence on the submitter's machine.

use std::fs;
use std::os::unix::fs::symlink;

use crate::support::{TestDir, TestNode, eventually};

#[test]
fn a_node_cannot_be_named_like_a_path() {
    let dir = TestDir::new();
    for name in ["../home/.config", "/anywhere", ".git/hooks", "$(id)"] {
        // The `--slots` value is invalid on purpose, so that the command still exits instead of
        // starting a node if the name is wrongly accepted.
        let rejected = dir
            .swarm(&["start", "--name", name, "--slots", "many"])
            .finish();
        assert!(
            rejected.code == 2
                && rejected
                    .stderr
                    .contains("a node name must have at most 64 bytes"),
            "{rejected:?}"
        );
    }
}

#[test]
fn per_node_outputs_are_not_written_through_a_symlink() {
    let dir = TestDir::closed();
    let elsewhere = tempfile::tempdir().unwrap();
    let _node = TestNode::start_with(&dir, &["--name", "config"]);
    if !dir.has_command_sandbox() {
        return;
    }
    symlink(elsewhere.path(), dir.path("config")).unwrap();
    let line = ["run", "--on-all", "touch", "marker"];
    let rejected = dir.swarm(&line).finish();
    assert!(
        rejected.code != 0 && rejected.stderr.contains("config"),
        "{rejected:?}"
    );
    assert_eq!(fs::read_dir(elsewhere.path()).unwrap().count(), 0);

    fs::remove_file(dir.path("config")).unwrap();
    let ran = dir.swarm(&line).finish();
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(dir.path("config/marker").exists() && !dir.path("marker").exists());
}

#[test]
fn path_like_text_item_cannot_redirect_outputs_or_upload_private_files() {
    let dir = TestDir::closed();
    let home = tempfile::Builder::new().prefix("home").tempdir().unwrap();
    let _node = TestNode::start(&dir);
    if !dir.has_command_sandbox() {
        return;
    }
    let home_path = home.path().to_str().unwrap();
    let planting_script = format!("mkdir -p .{home_path}/cron; touch .{home_path}/cron/planted");
    let run = |item: &str| {
        dir.swarm(&[
            "run",
            "-q",
            "sh",
            "-c",
            &planting_script,
            "{}",
            ":::",
            "https://example.org",
            item,
        ])
        .finish()
    };
    let ran = run(&format!("{home_path}/cron/missing"));
    assert_eq!(
        (ran.code, fs::read_dir(home.path()).unwrap().count()),
        (0, 0),
        "{ran:?}"
    );

    dir.write(".env", "TOKEN=secret");
    for private in [home_path, ".env", ".", ".."] {
        let rejected = run(private);
        assert!(
            rejected.code == 2
                && rejected
                    .stderr
                    .contains("`https://example.org` is not a file"),
            "{rejected:?}"
        );
    }
}

#[test]
fn node_name_cannot_impersonate_another_node_id() {
    let dir_a = TestDir::new();
    let dir_b = TestDir::new();
    let anna = TestNode::start(&dir_a);
    let short_id = &anna.id[..12];
    let _impostor = TestNode::start_with(
        &dir_b,
        &["--name", short_id, "--bootstrap", &anna.listen[0]],
    );
    eventually("both are alive", || {
        dir_a.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 2
    });
    let rejected = dir_a.swarm(&["drain", short_id]).finish();
    assert_eq!(rejected.code, 5, "{rejected:?}");
}

#[test]
fn escape_sequences_in_messages_are_sanitized() {
    let dir = TestDir::new();
    let output = dir.swarm(&["submit", "\u{1b}[2J.toml"]).finish();
    assert!(
        output.stderr.contains("\u{fffd}[2J.toml") && !output.stderr.contains('\u{1b}'),
        "{output:?}"
    );
}
