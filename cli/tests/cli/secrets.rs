//! Tests that secrets do not leak into data directories, API responses, process lists or systemd
//! units.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::support::{DEADLINE, RunningCliProcess, TestDir, TestNode, eventually};

const START: [&str; 5] = ["start", "--listen", "/ip4/127.0.0.1/tcp/0", "--slots", "1"];
/// The secret's value. It has no repetitions, so it would appear verbatim even in compressed files.
const SECRET_VALUE: &str = "q7Zk2xVb9wTe4Rm";

#[test]
fn secret_value_does_not_leak_to_disk_api_or_process_list() {
    let dir_a = TestDir::closed();
    let dir_b = TestDir::closed();
    let anna = start(&dir_a, &["--name", "anna"]);
    if !dir_a.has_command_sandbox() {
        return;
    }
    // The task proves that it has the secret by printing its hash, and then runs until it is
    // cancelled.
    let script = "printf %s $TOKEN | sha256sum; sleep 1000";
    let job = format!(
        "name = \"user\"\n[task.main]\ncommand = [\"sh\", \"-c\", \"{script}\"]\nsecrets = [\"TOKEN\"]\n"
    );
    let id = dir_a
        .swarm(&["submit", "-"])
        .stdin(&job)
        .finish()
        .stdout
        .trim()
        .to_owned();
    eventually("`explain` reports the missing secret", || {
        let reason = "anna lacks the secret `TOKEN` (swarm start --secret TOKEN)";
        dir_a
            .swarm(&["explain", &id])
            .finish()
            .stdout
            .contains(reason)
    });

    let ben = start(
        &dir_b,
        &[
            "--name",
            "ben",
            "--secret",
            "TOKEN",
            "--bootstrap",
            &invite(&dir_a, &[]),
        ],
    );
    let followed = dir_a.swarm(&["logs", &id, "--follow"]);
    let printed = followed
        .stdout
        .as_ref()
        .unwrap()
        .recv_timeout(DEADLINE)
        .unwrap();
    assert!(
        printed.contains(&hex::encode(Sha256::digest(SECRET_VALUE))),
        "{printed}"
    );
    assert!(
        !command_lines_containing(script).is_empty(),
        "the task runs, and its processes are listed"
    );
    assert_eq!(command_lines_containing(SECRET_VALUE), [""; 0]);
    let assert_not_leaked = || {
        for dir in [&dir_a, &dir_b] {
            assert_eq!(
                files_containing(&dir.data_dir(), SECRET_VALUE),
                [] as [PathBuf; 0]
            );
            assert_eq!(responses_containing(dir, &id, SECRET_VALUE), [""; 0]);
        }
    };
    assert_not_leaked();
    assert_eq!(dir_a.swarm(&["cancel", &id]).finish().code, 0);
    assert_eq!(dir_a.swarm(&["wait", &id]).finish().code, 3);
    assert_not_leaked();
    for node in [ben, anna] {
        node.signal(Signal::KILL);
        let finished = node.process.finish();
        assert!(
            !finished.stderr.contains(SECRET_VALUE) && !finished.stdout.contains(SECRET_VALUE),
            "the secret leaked into the log"
        );
    }
}

#[test]
fn task_only_receives_the_secrets_it_declares() {
    let dir = TestDir::closed();
    dir.write("credential", "from a file\n");
    let _node = start(
        &dir,
        &["--secret", "TOKEN", "--secret", "PASSWORD=@credential"],
    );
    if !dir.has_command_sandbox() {
        return;
    }
    let seen = |flags: &[&str]| {
        let line = [&["run", "--once"], flags, &["echo \"$TOKEN,$PASSWORD.\""]].concat();
        dir.swarm_with_env(&line, &[("TOKEN", "of the shell")])
            .finish()
    };
    let printed = |flags: &[&str]| {
        let line = [
            &["run", "--once"],
            flags,
            &["printenv | grep -E '^(TOK|PASSW)'"],
        ]
        .concat();
        let ran = dir.swarm_with_env(&line, &[("TOKEN", "of the shell")]);
        ran.finish().stdout
    };
    assert_eq!(printed(&["--secret", "PASSWORD"]), "PASSWORD=from a file\n");
    assert_eq!(printed(&[]), "");
    assert_eq!(
        seen(&["--secret", "TOKEN", "--local"]).stdout,
        "of the shell,.\n"
    );
    let withheld = seen(&[]);
    assert!(
        withheld.code != 0 && withheld.stderr.contains("--env TOKEN"),
        "{withheld:?}"
    );
}

#[test]
fn invalid_secret_value_gives_a_clear_error() {
    let dir = TestDir::closed();
    dir.write("nul", &format!("{SECRET_VALUE}\0--bind"));
    dir.write("long", &SECRET_VALUE.repeat(5000));
    for (secret, reason) in [
        ("UNSET", "the environment variable is not set"),
        ("TOKEN=inline", "command lines are visible to other users"),
        ("TOKEN=@missing", "read `missing`"),
        ("TOKEN=@nul", "NUL"),
        ("TOKEN=@long", "exceeds 65536 bytes"),
    ] {
        let rejected = dir
            .swarm(&[&START[..], &["--secret", secret]].concat())
            .finish();
        assert!(
            rejected.code == 2
                && rejected.stderr.contains(reason)
                && !rejected.stderr.contains(SECRET_VALUE),
            "{rejected:?}"
        );
    }
}

#[test]
fn secrets_are_refused_in_an_open_swarm() {
    let rejected = spawn(&TestDir::new(), &["--secret", "TOKEN"]).finish();
    assert!(
        rejected.code == 4 && rejected.stderr.contains("refused in an open swarm"),
        "{rejected:?}"
    );
}

#[test]
fn secrets_are_refused_on_a_volunteer_when_it_joins_and_at_each_later_start() {
    let dir_a = TestDir::closed();
    let dir_b = TestDir::closed();
    let _anna = start(&dir_a, &[]);
    let invitation = invite(&dir_a, &["--volunteer"]);
    for flags in [
        &["--secret", "TOKEN", "--bootstrap", &invitation][..],
        &["--secret", "TOKEN"],
    ] {
        let rejected = spawn(&dir_b, flags).finish();
        assert!(
            rejected.code == 4 && rejected.stderr.contains("refused on a volunteer"),
            "{rejected:?}"
        );
    }
}

#[test]
fn an_invitation_is_not_in_the_process_list_or_in_a_unit() {
    let dirs = [TestDir::closed(), TestDir::closed(), TestDir::closed()];
    let _anna = start(&dirs[0], &[]);
    let invitation = invite(&dirs[0], &["--uses", "3"]);
    let code = invitation.split('@').next().unwrap();
    let _ben = start(&dirs[1], &["--bootstrap", &invitation]);
    let _carl = start(
        &dirs[2],
        &[&format!("--bootstrap={invitation}"), "--name", "carl"],
    );
    eventually("both have joined", || {
        dirs[0].swarm(&["status", "-o", "json"]).finish().json()["alive"] == 3
    });
    assert_eq!(command_lines_containing(code), [""; 0]);

    let line = [
        "service",
        "install",
        "--print",
        "--bootstrap",
        &invitation,
        "--secret",
        "TOKEN",
    ];
    let unit = dirs[0]
        .swarm_with_env(&line, &[("TOKEN", SECRET_VALUE)])
        .finish()
        .stdout;
    assert!(
        unit.contains(" start --secret TOKEN\n")
            && !unit.contains(code)
            && !unit.contains(SECRET_VALUE),
        "{unit}"
    );
}

#[test]
fn an_expired_job_leaves_no_variables_in_the_data_directory() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    // Run for more than a second, because earlier versions copied such jobs into the DHT.
    let task =
        format!("wasm = \"loop.wasm\"\ntimeout = \"2s\"\nenv.PASSWORD = \"{SECRET_VALUE}\"\n");
    let job = format!("name = \"brief\"\nkeep = \"1m\"\n[task.main]\n{task}");
    let id = dir
        .swarm(&["submit", "-", "--wait"])
        .stdin(&job)
        .finish()
        .stdout;
    assert!(!files_containing(&dir.data_dir(), SECRET_VALUE).is_empty());
    eventually("the job expires", || {
        dir.swarm(&["show", id.trim()]).finish().code == 5
    });
    node.stop_gracefully();
    // A restart replaces the write-ahead log, which still contains every record that was written.
    TestNode::start(&dir).stop_gracefully();
    assert_eq!(
        files_containing(&dir.data_dir(), SECRET_VALUE),
        [] as [PathBuf; 0]
    );
}

/// Spawns a node with the secret in its environment and verbose logging.
fn spawn(dir: &TestDir, flags: &[&str]) -> RunningCliProcess {
    dir.swarm_with_env(
        &[&START[..], &["-vv"], flags].concat(),
        &[("TOKEN", SECRET_VALUE)],
    )
}

fn start(dir: &TestDir, flags: &[&str]) -> TestNode {
    TestNode::wait_until_ready(spawn(dir, flags), dir)
}

fn invite(dir: &TestDir, flags: &[&str]) -> String {
    dir.swarm(&[&["invite", "-o", "id"], flags].concat())
        .finish()
        .stdout
        .trim()
        .to_owned()
}

/// Returns the command lines of all local processes that contain `text`.
fn command_lines_containing(text: &str) -> Vec<String> {
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let lines = processes.filter_map(|process| fs::read(process.path().join("cmdline")).ok());
    lines
        .filter(|line| contains(line, text))
        .map(|line| String::from_utf8_lossy(&line).into_owned())
        .collect()
}

/// Sends a GET request to every documented API path, filling in this job's and node's IDs, and
/// returns the paths whose response contains `text`.
fn responses_containing(dir: &TestDir, job: &str, text: &str) -> Vec<String> {
    let get = |path: &str| {
        let mut socket = UnixStream::connect(dir.data_dir().join("api.sock")).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        write!(socket, "GET {path} HTTP/1.0\r\nhost: swarm\r\n\r\n").unwrap();
        let mut response = Vec::new();
        socket.read_to_end(&mut response).unwrap();
        String::from_utf8_lossy(&response).into_owned()
    };
    let description: Value =
        serde_json::from_str(get("/v1/openapi.json").split_once("\r\n\r\n").unwrap().1).unwrap();
    let node = dir.swarm(&["status", "-o", "id"]).finish().stdout;
    let described = description["paths"]
        .as_object()
        .unwrap()
        .iter()
        .filter(|(_, methods)| methods["get"].is_object());
    let with_id = |path: &String| {
        path.replace(
            "{id}",
            if path.starts_with("/v1/jobs") {
                job
            } else {
                node.trim()
            },
        )
    };
    let paths = described
        .map(|(path, _)| with_id(path))
        .filter(|path| !path.contains('{'));
    let responses: Vec<_> = paths.map(|path| (get(&path), path)).collect();
    assert!(
        responses
            .iter()
            .any(|(response, _)| response.contains("sha256sum")),
        "the job is among the responses"
    );
    responses
        .into_iter()
        .filter(|(response, _)| response.contains(text))
        .map(|(_, path)| path)
        .collect()
}

fn files_containing(dir: &Path, text: &str) -> Vec<PathBuf> {
    let files = walkdir::WalkDir::new(dir)
        .into_iter()
        .flatten()
        .filter(|entry| entry.file_type().is_file());
    let has_text = |path: &PathBuf| fs::read(path).is_ok_and(|bytes| contains(&bytes, text));
    files
        .map(walkdir::DirEntry::into_path)
        .filter(has_text)
        .collect()
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes
        .windows(text.len())
        .any(|window| window == text.as_bytes())
}
