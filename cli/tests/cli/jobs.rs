//! Tests the job lifecycle on a real node, from submission to results.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;

use crate::support::{DEADLINE, TestDir, TestNode, eventually, machine_has_sandbox, signal};

#[test]
fn a_job_is_submitted_watched_and_fetched() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    dir.write(
        "echo.toml",
        "name = \"echo\"\n[task.say]\nwasm = \"echo.wasm\"\nargs = [\"{{ index }}\"]\narray = \"0..100\"\n\
         [task.make]\nwasm = \"file.wasm\"\noutputs = [\"made.txt\"]\nneeds = [\"say\"]\n",
    );
    let submitted = dir.swarm(&["submit", "echo.toml", "-o", "id"]).finish();
    assert_eq!(submitted.code, 0, "{submitted:?}");
    let id = submitted.stdout.trim();
    assert!(id.starts_with("echo-") && id.len() == 17, "{id}");

    assert_eq!(dir.swarm(&["wait", id]).finish().code, 0);
    let shown = dir
        .swarm(&["show", "@last", "--tasks", "-o", "json"])
        .finish()
        .json();
    assert_eq!(
        (&shown["id"], &shown["state"], &shown["done"]),
        (&id.into(), &"done".into(), &101.into())
    );
    assert_eq!(shown["stages"][0]["name"], "say");
    assert_eq!(shown["outcomes"][3]["task"], "say[3]");
    assert_eq!(shown["outcomes"][3]["status"], "exited 0");
    assert_eq!(shown["outcomes"].as_array().unwrap().len(), 101);

    let expected: String = (0..100).map(|index| format!("{index}\n")).collect();
    assert_eq!(dir.swarm(&["logs", id]).finish().stdout, expected);
    assert_eq!(
        dir.swarm(&["logs", "echo/say[7]", "--prefix"])
            .finish()
            .stdout,
        "say[7] | 7\n"
    );
    let mut followed: Vec<String> = dir
        .swarm(&["logs", id, "--follow"])
        .finish()
        .stdout
        .lines()
        .map(Into::into)
        .collect();
    followed.sort_by_key(|line| line.parse::<u32>().unwrap());
    assert_eq!(followed.join("\n") + "\n", expected);

    let got = dir.swarm(&["get", id]).finish();
    assert_eq!((got.code, got.stdout.trim()), (0, id), "{got:?}");
    assert_eq!(dir.read(&format!("{id}/make/made.txt")), "made\n");
    let again = dir.swarm(&["get", id]).finish();
    assert!(
        again.code == 0 && again.stderr.contains("0 files, 0B (1 already up to date)"),
        "{again:?}"
    );
    dir.write(&format!("{id}/make/made.txt"), "mine");
    let rejected = dir.swarm(&["get", id]).finish();
    assert!(
        rejected.code == 2 && rejected.stderr.contains("make/made.txt` already exists"),
        "{rejected:?}"
    );
    assert_eq!(dir.read(&format!("{id}/make/made.txt")), "mine");
    assert_eq!(
        dir.swarm(&["get", id, "--include", "make/*.ppm"])
            .finish()
            .code,
        5
    );
    assert_eq!(dir.swarm(&["get", id, "--force"]).finish().code, 0);
    assert_eq!(dir.read(&format!("{id}/make/made.txt")), "made\n");

    let listed = dir.swarm(&["ls", "-o", "json"]).finish().json();
    assert_eq!(
        (&listed["items"][0]["id"], &listed["schema"]),
        (&id.into(), &"swarm.jobs/1".into())
    );
    assert_eq!(
        dir.swarm(&["show", id, "--spec"]).finish().stdout,
        dir.read("echo.toml")
    );
    let nodes = dir.swarm(&["nodes", "-o", "json"]).finish().json();
    assert_eq!(
        (&nodes["items"][0]["id"], &nodes["items"][0]["state"]),
        (&node.id.as_str().into(), &"alive".into())
    );
    let status = dir.swarm(&["status", "-o", "json"]).finish().json();
    assert_eq!(
        (&status["node"], &status["slots"], &status["alive"]),
        (&node.id.as_str().into(), &2.into(), &1.into())
    );
}

#[test]
fn misbehaving_guests_fail_in_isolation_with_a_reason() {
    let dir = TestDir::new();
    let _node = TestNode::start_with(&dir, &["--slots", "2", "--memory", "512MiB"]);
    // Build a module whose compilation needs gigabytes, but little time: for each local, the
    // compiler has a table with an entry for every block before its last assignment.
    let values: String = (0..20_000)
        .map(|index| format!("(local.set {index} (i32.const 0))"))
        .collect();
    let blocks = "block end ".repeat(20_000);
    let locals = "i32 ".repeat(20_000);
    let code = format!("(local {locals}) {blocks} {values}");
    let maze = format!(r#"(module (memory (export "memory") 1) (func (export "_start") {code}))"#);
    fs::write(dir.path("maze.wasm"), wat::parse_str(maze).unwrap()).unwrap();
    let steady = dir
        .swarm(&["submit", "-"])
        .stdin("name = \"steady\"\n[task.x]\nwasm = \"spin.wasm\"\narray = \"0..8\"\n");
    let steady = steady.finish().stdout;
    for (guest, settings, reason) in [
        (
            "loop",
            "timeout = \"500ms\"",
            "timed out (timeout.run = \"500ms\")",
        ),
        (
            "greedy",
            "resources = { memory = \"16MiB\" }",
            "out of memory (resources.memory = \"16MiB\")",
        ),
        (
            "flood",
            "limits = { stdout = \"64KiB\", fuel = 10000 }",
            "out of fuel (limits.fuel = 10_000)",
        ),
        (
            "sleeper",
            "timeout = \"500ms\"",
            "timed out (timeout.run = \"500ms\")",
        ),
        (
            "table",
            "",
            "a table grew beyond the limit of 100000 elements",
        ),
        (
            "maze",
            "",
            "compiling the module needs more than 256MiB, half of this node's memory limit",
        ),
        ("trap", "", "unreachable"),
        ("seven", "", "exited 7"),
    ] {
        let job =
            format!("name = \"bad\"\n[task.x]\nwasm = \"{guest}.wasm\"\nretry = 0\n{settings}\n");
        let failed = dir.swarm(&["submit", "--wait", "-"]).stdin(&job).finish();
        assert_eq!(failed.code, 3, "{guest}: {failed:?}");
        assert!(failed.stdout.starts_with("bad-"), "{guest}: {failed:?}");
        assert!(failed.stderr.contains(reason), "{guest}: {}", failed.stderr);
        let explained = dir
            .swarm(&["explain", failed.stdout.trim()])
            .finish()
            .stdout;
        assert!(explained.contains(reason), "{guest}: {explained}");
        assert_eq!(failed.stderr.lines().last(), explained.lines().last());
        let logs = dir
            .swarm(&["logs", failed.stdout.trim(), "--failed"])
            .finish()
            .stderr;
        assert!(logs.contains(reason), "{guest}: {logs}");
        // A plain retry would hit the same limit, so `explain` must suggest raising it.
        assert_eq!(
            explained.contains("with a higher limit"),
            reason.contains(" = "),
            "{guest}: {explained}"
        );
    }
    assert_eq!(dir.swarm(&["wait", steady.trim()]).finish().code, 0);
    let good = dir.swarm(&["module", "run", "hello.wasm"]).finish();
    assert_eq!(
        (good.code, good.stdout.as_str()),
        (0, "hello\n"),
        "{good:?}"
    );
}

#[test]
fn stdout_over_the_limit_is_truncated_and_printing_it_fails() {
    let dir = TestDir::new();
    let _node = TestNode::start(&dir);
    let job = "name = \"talks\"\n[task.x]\nwasm = \"hello.wasm\"\nlimits = { stdout = \"3B\" }\n";
    let truncation_notice = "standard output truncated to 3B (limits.stdout)";
    let followed = dir.swarm(&["submit", "--follow", "-"]).stdin(job).finish();
    assert!(
        followed.code == 1 && followed.stdout.ends_with("hel"),
        "{followed:?}"
    );
    assert!(followed.stderr.contains(truncation_notice), "{followed:?}");
    let logs = dir.swarm(&["logs", "@last", "-o", "jsonl"]).finish().json();
    assert_eq!(
        (&logs["stdout"]["text"], &logs["truncation"]),
        (&"hel".into(), &truncation_notice.into())
    );
    let shown = dir.swarm(&["show", "@last", "--tasks"]).finish();
    assert!(shown.stdout.contains(truncation_notice), "{shown:?}");
}

#[test]
fn wait_timeout_leaves_job_running_and_cancellable() {
    let dir = TestDir::new();
    let _node = TestNode::start(&dir);
    let job = "name = \"endless\"\n[task.x]\nwasm = \"loop.wasm\"\ntimeout = \"10m\"\n";
    let id = dir
        .swarm(&["submit", "-"])
        .stdin(job)
        .finish()
        .stdout
        .trim()
        .to_owned();
    let result = dir.swarm(&["wait", &id, "--timeout", "200ms"]).finish();
    assert_eq!(result.code, 7, "{result:?}");
    assert!(
        result
            .stderr
            .ends_with(&format!("`swarm wait {id}` to keep waiting\n")),
        "{}",
        result.stderr
    );
    let waiting = dir.swarm(&["wait", &id]);
    assert_eq!(dir.swarm(&["cancel", &id]).finish().code, 0);
    assert_eq!(waiting.finish().code, 3);
    assert_eq!(
        dir.swarm(&["show", &id, "-o", "json"]).finish().json()["state"],
        "cancelled"
    );
}

/// Uses five nodes, so that the queried node neither replicates nor runs the job's `tile` shard.
#[test]
fn any_node_can_explain_a_pending_job() {
    use swarm_protocol::placement::{MembershipRing, PlacementKey};
    use swarm_protocol::{JobId, NodeId, ShardId};
    let dirs: Vec<TestDir> = (0..5).map(|_| TestDir::new()).collect();
    let loopback = ["start", "--listen", "/ip4/127.0.0.1/tcp/0", "--slots", "1"];
    let first = TestNode::wait_until_ready(
        dirs[0].swarm(&[&loopback[..], &["--label", "zone=a"]].concat()),
        &dirs[0],
    );
    let join = |dir| TestNode::join(dir, &first.listen[0]);
    let others: Vec<TestNode> = dirs[1..].iter().map(join).collect();
    for dir in &dirs {
        eventually("five nodes are alive", || {
            dir.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 5
        });
    }
    let job = "name = \"poster\"\n[task.tile]\nwasm = \"loop.wasm\"\narray = \"0..3\"\ntimeout = \"10m\"\n\
               where = { require = [\"label.zone = a\"] }\n[task.stitch]\nwasm = \"hello.wasm\"\nneeds = [\"tile\"]\n\
               [task.lost]\nwasm = \"hello.wasm\"\nwhere = { require = [\"label.zone in (b, c)\"] }\n";
    let id = dirs[1]
        .swarm(&["submit", "-"])
        .stdin(job)
        .finish()
        .stdout
        .trim()
        .to_owned();
    let full = dirs[1].swarm(&["show", &id, "-o", "json"]).finish().json()["job"]
        .as_str()
        .unwrap()
        .to_owned();
    let ids: Vec<NodeId> = std::iter::once(&first)
        .chain(&others)
        .map(|node| NodeId::from_hex(&node.id).unwrap())
        .collect();
    let tile = ShardId {
        job: JobId::from_hex(&full).unwrap(),
        stage: 0,
        number: 0,
    };
    let replicas =
        MembershipRing::from_nodes(ids.iter().copied()).replicas(PlacementKey::of_shard(tile));
    let non_replica = (1..5)
        .find(|index| !replicas.contains(&ids[*index]))
        .unwrap();
    let explain = |target: &str| {
        dirs[non_replica]
            .swarm(&["explain", target, "-o", "json"])
            .finish()
            .json()
    };
    eventually("one tile runs", || {
        let explanation = explain(&id);
        let causes: Vec<&str> = explanation["reasons"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| it["cause"].as_str().unwrap())
            .collect();
        causes == ["no_node", "busy", "running", "waits_for_stage"]
    });
    let explanation = explain(&id);
    assert_eq!(
        (&explanation["schema"], &explanation["hint"]),
        (
            &"swarm.explanation/1".into(),
            &"run `swarm nodes` to check the nodes".into()
        )
    );
    let texts: Vec<&str> = explanation["reasons"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["text"].as_str().unwrap())
        .collect();
    assert_eq!(
        texts[0],
        "lost: no node satisfies `label.zone in (b, c)` (4 nodes: no label; 1 node: zone = a)"
    );
    assert!(
        texts[1].starts_with("tile (2 tasks, first tile["),
        "{texts:?}"
    );
    assert!(
        texts[1].contains("]): the only suitable node is busy"),
        "{texts:?}"
    );
    assert_eq!(texts[3], "stitch: waits for `tile` (3 of 3 left)");
    assert_eq!(
        explain(&format!("{id}/stitch"))["reasons"][0]["cause"],
        "waits_for_stage"
    );
    // Poll, because on a slow machine a node's lease can expire, after which it starts a different
    // `tile` task and the reasons change.
    eventually("each tile has its own reason", || {
        let mut each: Vec<String> = (0..3)
            .map(|index| {
                explain(&format!("{id}/tile[{index}]"))["reasons"][0]["cause"]
                    .as_str()
                    .unwrap()
                    .to_owned()
            })
            .collect();
        each.sort();
        each == ["busy", "busy", "running"]
    });
    let text_output = dirs[non_replica].swarm(&["explain", &id]).finish();
    assert!(
        text_output
            .stdout
            .ends_with("\nhint: run `swarm nodes` to check the nodes\n"),
        "{text_output:?}"
    );
    assert_eq!(dirs[non_replica].swarm(&["cancel", &id]).finish().code, 0);
    eventually("the job is cancelled", || {
        explain(&id)["reasons"][0]["cause"] == "cancelled"
    });
    assert_eq!(
        dirs[non_replica].swarm(&["explain", "nope"]).finish().code,
        5
    );
}

#[test]
fn unknown_job_is_reported_as_not_found() {
    let dir = TestDir::new();
    let _node = TestNode::start(&dir);
    let unknown_id = "0".repeat(64);
    for line in [
        &["get", "nope-123456"][..],
        &["get", &unknown_id],
        &["logs", "nope"],
        &["show", "@last"],
        &["wait", "nope/../.."],
        &["cancel", "%2e%2e"],
    ] {
        let rejected = dir.swarm(line).finish();
        assert_eq!(rejected.code, 5, "{line:?} {rejected:?}");
        assert!(
            rejected
                .stderr
                .ends_with("hint: run `swarm ls` to list the jobs\n"),
            "{}",
            rejected.stderr
        );
    }
}

#[test]
fn second_node_cannot_use_the_same_data_directory() {
    let dir = TestDir::new();
    let node = TestNode::start(&dir);
    let second = dir
        .swarm(&["start", "--listen", "/ip4/127.0.0.1/tcp/0"])
        .finish();
    assert_eq!(second.code, 1, "{second:?}");
    assert!(
        second.stderr.contains("another node is running"),
        "{}",
        second.stderr
    );
    // The failed attempt to start a second node in the same data directory leaves the first one
    // running.
    assert_eq!(
        dir.swarm(&["status", "-o", "id"]).finish().stdout.trim(),
        node.id
    );
}

#[test]
fn event_cursor_survives_node_crash() {
    let dir = TestDir::new();
    let first = TestNode::start(&dir);
    let job = "name = \"echo\"\n[task.x]\nwasm = \"hello.wasm\"\narray = \"0..200\"\n";
    let id = dir
        .swarm(&["submit", "-"])
        .stdin(job)
        .finish()
        .stdout
        .trim()
        .to_owned();
    assert_eq!(dir.swarm(&["wait", &id]).finish().code, 0);
    let read = |args: &[&str]| -> Vec<Value> {
        let all = dir
            .swarm(&[&["events", "-o", "jsonl"], args].concat())
            .finish();
        assert_eq!(all.code, 0, "{all:?}");
        all.stdout
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    };
    eventually("the job's completion event is logged", || {
        read(&[])
            .iter()
            .any(|event| event["kind"] == "job_finished")
    });
    let all = read(&["--job", &id]);
    let done = all.iter().filter(|event| event["kind"] == "tasks_done");
    let ranges = done.flat_map(|event| event["tasks"].as_array().unwrap().clone());
    assert_eq!(
        ranges
            .map(|range| range["count"].as_u64().unwrap())
            .sum::<u64>(),
        200
    );
    let all = read(&[]);
    let numbers: Vec<u64> = all
        .iter()
        .map(|event| event["seq"].as_u64().unwrap())
        .collect();
    assert!(
        numbers.is_sorted_by(|one, next| one < next) && all[0]["kind"] == "node_started",
        "{all:?}"
    );
    let last = numbers.last().unwrap().to_string();
    assert_eq!(read(&["--since", &last]).len(), 0);

    first.signal(rustix::process::Signal::KILL);
    drop(first);
    let _again = TestNode::start(&dir);
    let mut following = dir.swarm(&["events", "-o", "jsonl", "--follow", "--since", &last]);
    let event_lines = following.stdout.take().unwrap();
    let next: Value = serde_json::from_str(&event_lines.recv_timeout(DEADLINE).unwrap()).unwrap();
    assert_eq!(
        next["kind"], "node_started",
        "no event may be lost and no sequence number reused"
    );
    assert!(next["seq"].as_u64() > numbers.last().copied());
    let gap = read(&["--since", "1000000000000"]);
    assert_eq!(
        gap[0]["kind"], "gap",
        "a cursor from a different log must yield a gap"
    );
}

#[test]
fn results_are_readable_from_a_second_node() {
    let dir_a = TestDir::new();
    let dir_b = TestDir::new();
    let first = TestNode::start(&dir_a);
    let _second = TestNode::join(&dir_b, &first.listen[0]);
    let job = "name = \"echo\"\n[task.say]\nwasm = \"echo.wasm\"\nargs = [\"{{ index }}\"]\narray = \"0..10\"\n";
    eventually("two nodes are alive", || {
        let alive =
            |dir: &TestDir| dir.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 2;
        alive(&dir_a) && alive(&dir_b)
    });
    let submitted = dir_a.swarm(&["submit", "--wait", "-"]).stdin(job).finish();
    assert_eq!(submitted.code, 0, "{submitted:?}");
    let logs = dir_b.swarm(&["logs", submitted.stdout.trim()]).finish();
    assert_eq!(
        (logs.code, logs.stdout.as_str()),
        (0, "0\n1\n2\n3\n4\n5\n6\n7\n8\n9\n"),
        "{logs:?}"
    );
}

#[test]
fn interrupting_wait_does_not_cancel_the_job() {
    let dir = TestDir::new();
    let _node = TestNode::start(&dir);
    let job = "name = \"endless\"\n[task.x]\nwasm = \"loop.wasm\"\ntimeout = \"10m\"\n";
    let id = dir
        .swarm(&["submit", "-"])
        .stdin(job)
        .finish()
        .stdout
        .trim()
        .to_owned();
    let waiting = dir.swarm(&["wait", &id]);
    // The first progress line shows that `swarm wait` has started waiting.
    let (waiting, line) = waiting.first_stderr_line();
    assert!(line.starts_with(&id), "{line}");
    signal(&waiting.child, rustix::process::Signal::INT);
    let detached = waiting.finish();
    assert_eq!(detached.code, 130, "{detached:?}");
    assert!(
        detached
            .stderr
            .ends_with(&format!("hint: run `swarm wait {id}` to reattach\n")),
        "{}",
        detached.stderr
    );
    assert_eq!(
        dir.swarm(&["show", &id, "-o", "json"]).finish().json()["state"],
        "running"
    );
    assert_eq!(dir.swarm(&["cancel", &id]).finish().code, 0);
}

#[test]
fn plan_shows_placement_and_unschedulable_stages() {
    let dir = TestDir::new();
    let job = |placement: &str| {
        format!(
            "name = \"planned\"\n[task.make]\nwasm = \"file.wasm\"\narray = \"0..10\"\noutputs = [\"made.txt\"]\n{placement}\n\
             [task.after]\nwasm = \"hello.wasm\"\narray = \"0..10\"\nneeds = [{{ task = \"make\", same = [\"index\"] }}]\n"
        )
    };
    dir.write("job.toml", &job(""));
    dir.write(
        "never.toml",
        &job("where = { require = [\"label.zone = moon\"] }"),
    );
    let offline = dir.swarm(&["plan", "never.toml", "--offline"]).finish();
    assert_eq!(offline.code, 0, "{offline:?}");
    let _node = TestNode::start_with(&dir, &["--label", "zone=a", "--name", "anna"]);
    let planned = dir.swarm(&["plan", "job.toml"]).finish();
    assert_eq!(planned.code, 0, "{planned:?}");
    assert!(
        planned.stdout.contains("\nmake: 10 tasks → anna 10\n"),
        "{}",
        planned.stdout
    );
    assert!(
        planned
            .stdout
            .contains("\nafter: 10 tasks, needs make of the same index → anna 10\n"),
        "{}",
        planned.stdout
    );
    let never = dir.swarm(&["plan", "never.toml", "-o", "json"]).finish();
    assert_eq!(never.code, 9, "{never:?}");
    assert_eq!(
        never.json()["stages"][0]["unschedulable_reason"],
        "no node satisfies `label.zone = moon` (1 node: zone = a)"
    );
    assert!(
        never.stderr.contains("swarm nodes -o json"),
        "{}",
        never.stderr
    );
    // As the dry run predicted, no node can run this job once it is submitted.
    let result = dir.swarm(&["submit", "never.toml", "-o", "id"]).finish();
    assert_eq!(
        dir.swarm(&["wait", result.stdout.trim(), "--timeout", "1s"])
            .finish()
            .code,
        7
    );
}

#[test]
fn elementwise_dependency_passes_matching_outputs() {
    let dir = TestDir::new();
    let _node = TestNode::start(&dir);
    dir.write(
        "flow.toml",
        "name = \"flow\"\n[task.make]\nwasm = \"file.wasm\"\nmatrix = { x = [\"a\", \"b\"], y = [1, 2] }\noutputs = [\"made.txt\"]\n\
         [task.use]\nwasm = \"cat.wasm\"\nmatrix = { x = [\"a\", \"b\"] }\nneeds = [{ task = \"make\", same = [\"x\"] }]\n\
         inputs.in = { from = \"make\", path = \"made.txt\", as = \"{{ y }}\" }\n",
    );
    let done = dir.swarm(&["submit", "flow.toml", "--wait"]).finish();
    assert_eq!(done.code, 0, "{done:?}");
    assert_eq!(
        dir.swarm(&["logs", "@last/use"]).finish().stdout,
        "made\nmade\n"
    );
}

#[test]
fn retry_reruns_only_failed_or_changed_tasks() {
    let dir = TestDir::new();
    let _node = TestNode::start(&dir);
    for index in 0..10 {
        let text = if index % 4 == 3 { "" } else { "fine\n" };
        fs::create_dir_all(dir.path("in")).unwrap();
        dir.write(&format!("in/{index}.txt"), text);
    }
    dir.write(
        "job.toml",
        "name = \"mended\"\nmax_failures = 5\n[task.copy]\nwasm = \"strict.wasm\"\neach = { files = \"in/*.txt\" }\nstdin = { item = true }\n",
    );
    let failed = dir.swarm(&["submit", "job.toml", "--wait"]).finish();
    assert_eq!(failed.code, 3, "{failed:?}");
    let running = dir
        .swarm(&["retry", "@last", "--failed", "-o", "id"])
        .finish();
    assert_eq!(running.code, 0, "{running:?}");
    assert_eq!(
        dir.swarm(&["wait", "@last"]).finish().code,
        3,
        "the inputs have not been fixed yet"
    );
    dir.write("in/3.txt", "mended\n");
    dir.write("in/7.txt", "mended\n");
    let again = dir
        .swarm(&[
            "retry",
            failed.stdout.trim(),
            "--failed",
            "job.toml",
            "-o",
            "id",
        ])
        .finish();
    assert_eq!(again.code, 0, "{again:?}");
    let id = again.stdout.trim();
    assert_eq!(dir.swarm(&["wait", id]).finish().code, 0);
    let logs = dir.swarm(&["logs", id, "--prefix"]).finish().stdout;
    let lines: Vec<&str> = logs.lines().collect();
    assert_eq!(
        (lines.len(), lines[3], lines[4]),
        (10, "copy[3] | mended", "copy[4] | fine"),
        "{logs}"
    );
    let shown = dir.swarm(&["show", id, "-o", "json"]).finish().json();
    assert_eq!((&shown["done"], &shown["tasks"]), (&10.into(), &10.into()));
    let nothing = dir
        .swarm(&["retry", id, "--failed", "job.toml", "--wait", "-o", "json"])
        .finish();
    assert_eq!(
        (nothing.code, &nothing.json()["reused_tasks"]),
        (0, &10.into()),
        "{nothing:?}"
    );
    dir.write("in/0.txt", "changed\n");
    dir.write("in/55.txt", "new\n"); // sorts into the middle and shifts the later indices
    let changed = dir
        .swarm(&["retry", id, "--failed", "job.toml", "--wait", "-o", "json"])
        .finish();
    assert_eq!(
        (changed.code, &changed.json()["reused_tasks"]),
        (0, &9.into()),
        "{changed:?}"
    );
    let logs = dir.swarm(&["logs", "@last"]).finish().stdout;
    assert_eq!(
        logs.lines().collect::<BTreeSet<_>>(),
        ["changed", "fine", "mended", "new"].into(),
        "{logs}"
    );
    let again = dir
        .swarm(&["retry", "@last/copy", "--wait", "-o", "json"])
        .finish();
    assert_eq!(
        (again.code, &again.json()["reused_tasks"]),
        (0, &0.into()),
        "{again:?}"
    );
}

#[test]
fn ls_filters_by_state_and_label() {
    let dir = TestDir::new();
    let _node = TestNode::start(&dir);
    dir.write(
        "hello.toml",
        "name = \"hello\"\nlabels = { team = \"art\" }\n[task.hello]\nwasm = \"hello.wasm\"\n",
    );
    assert_eq!(
        dir.swarm(&["submit", "hello.toml", "--wait", "--label", "run=1"])
            .finish()
            .code,
        0
    );
    assert_eq!(
        dir.swarm(&["submit", "hello.toml", "--wait", "--name", "other"])
            .finish()
            .code,
        0
    );
    let ids = |line: &[&str]| {
        let listed = dir.swarm(&[&["ls", "-o", "id"], line].concat()).finish();
        assert_eq!(listed.code, 0, "{listed:?}");
        listed.stdout.lines().count()
    };
    assert_eq!(
        [
            ids(&[]),
            ids(&["--label", "team=art"]),
            ids(&["--label", "run"]),
            ids(&["--limit", "1"])
        ],
        [2, 2, 1, 1]
    );
    assert_eq!(
        [
            ids(&["--state", "done"]),
            ids(&["--state", "failed"]),
            ids(&["--label", "team=music"])
        ],
        [2, 0, 0]
    );
}

#[test]
fn dynamic_tasks_expand_the_job() {
    let dir = TestDir::closed();
    let _node = TestNode::start(&dir);
    // Tasks add further tasks by writing `tasks.jsonl`.
    let each = "echo {{ item }} of {{ index }} | tee number; \
                [ {{ item }} -gt 3 ] || { echo $((2 * {{ item }})); echo $((2 * {{ item }} + 1)); } > tasks.jsonl";
    dir.write(
        "tree.toml",
        &format!(
            "name = \"tree\"\n[task.node]\ncommand = [\"sh\", \"-c\", \"{each}\"]\neach = {{ items = [\"1\"] }}\n\
             outputs = [\"number\"]\ndynamic = true\n"
        ),
    );
    let waited = dir.swarm(&["submit", "tree.toml", "--wait"]).finish();
    assert!(
        waited.code == 0 && waited.stderr.contains("10 done of 10"),
        "{waited:?}"
    );
    let lines: String = (1..=7)
        .map(|number| format!("{number} of {}\n", number - 1))
        .collect();
    assert_eq!(dir.swarm(&["logs", "tree"]).finish().stdout, lines);
    assert_eq!(dir.swarm(&["get", "tree", "out"]).finish().code, 0);
    assert_eq!(dir.read("out/node/6/number"), "7 of 6\n");
    assert_eq!(fs::read_dir(dir.path("out/node")).unwrap().count(), 7);
}

#[test]
fn printed_id_stands_for_the_failures_of_later_generations() {
    if !machine_has_sandbox() {
        return;
    }
    let dir = TestDir::closed();
    let shared = dir.path("shared");
    fs::create_dir(&shared).unwrap();
    let shared = shared.to_str().unwrap();
    let _node = TestNode::start_with(&dir, &["--allow-folder", shared]);
    // The second and the third generation each have a task that fails until `repaired` exists.
    let script = format!(
        "case $SWARM_ITEM in root) echo bad-1; echo middle;; middle) echo bad-2;; \
         *) test -e {shared}/repaired;; esac > tasks.jsonl"
    );
    let job = format!(
        "name = 'tree'\nmax_failures = 9\n[task.t]\ncommand = ['sh', '-c', '{script}']\n\
         each.items = ['root']\ndynamic = true\nfolders = ['{shared}']\n"
    );
    dir.write("job.toml", &job);
    let id = dir.swarm(&["submit", "job.toml", "--wait"]).finish().stdout;
    let id = id.trim();

    let listed = dir.succeed(&["ls", "-o", "json"]).json();
    let [entry] = &listed["items"].as_array().unwrap()[..] else {
        panic!("{listed}");
    };
    assert!(
        entry["id"] == id && entry["state"] == "failed" && entry["failed"] == 2,
        "{entry}"
    );
    assert_eq!(
        dir.succeed(&["ls", "--state", "done", "-o", "id"]).stdout,
        ""
    );
    let explanation = dir.swarm(&["explain", id]).finish().stdout;
    assert!(explanation.contains("t[1] (bad-1)"), "{explanation}");

    let with_file = dir.swarm(&["retry", id, "job.toml", "--failed"]).finish();
    assert_eq!(with_file.code, 2, "{with_file:?}");
    dir.write("shared/repaired", "");
    let retried = dir.succeed(&["retry", id, "--failed", "--wait"]);
    assert_eq!(retried.stdout.lines().count(), 2, "{retried:?}");
}

#[test]
fn next_stage_gets_declared_hidden_outputs() {
    if !machine_has_sandbox() {
        return;
    }
    let dir = TestDir::closed();
    let _node = TestNode::start(&dir);
    for (outputs, expected) in [
        ("'a', '.b', '.c/d'", "./.b\n./.c/d\n./a\n"),
        ("'.b'", "./.b\n"),
    ] {
        let job = format!(
            "name = 'j'\n\
             [task.write]\ncommand = ['sh', '-c', 'mkdir -p .c; touch a .b .c/d']\noutputs = [{outputs}]\n\
             [task.read]\ncommand = ['sh', '-c', 'cd /in/x; find . -type f | LC_ALL=C sort']\n\
             inputs.x = {{ from = 'write' }}\n"
        );
        dir.write("job.toml", &job);
        dir.succeed(&["submit", "--wait", "job.toml"]);
        assert_eq!(dir.succeed(&["logs", "@last/read"]).stdout, expected);
    }
}

#[test]
fn program_without_a_version_meets_no_version_requirement() {
    if !machine_has_sandbox() {
        return;
    }
    let dir = TestDir::closed();
    let _node = TestNode::start(&dir);
    // `test --version` prints nothing.
    let job = "name = 'j'\n[task.t]\ncommand = ['true']\nretry = { lost_max = 0 }\n\
               where.require = ['command.test >= 999']";
    dir.write("job.toml", job);
    dir.succeed(&["submit", "job.toml"]);
    eventually("the reason is reported", || {
        let explanation = dir.swarm(&["explain", "@last"]).finish();
        explanation.stdout.contains("prints no version")
    });
}
