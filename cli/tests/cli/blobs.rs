//! Tests storing, fetching, verifying and garbage-collecting blobs and task outputs.

use std::fs;

use crate::support::{TestDir, TestNode, eventually};

/// Lost blobs are reported, and all other logs and outputs are still delivered.
#[test]
fn lost_output_does_not_block_the_others() {
    let dir = TestDir::new();
    let _node = TestNode::start(&dir);
    let items = ["a", "b", "c"].map(|item| item.repeat(2000));
    items
        .iter()
        .enumerate()
        .for_each(|(index, item)| dir.write(&format!("item-{index}"), item));
    dir.write("items", &items.join("\n"));
    let job = "name = \"lost\"\n[task.say]\nwasm = \"echo.wasm\"\neach = { lines = \"items\" }\nargs = [\"{{ item }}\"]\n\
               [task.copy]\nwasm = \"copy.wasm\"\neach = { files = \"item-*\" }\nstdin = { item = true }\n\
               outputs = [\"made.txt\"]\n";
    let done = dir.swarm(&["submit", "--wait", "-"]).stdin(job).finish();
    assert_eq!(done.code, 0, "{done:?}");
    for lost in [format!("{}\n", items[1]), items[1].clone()] {
        let hex = blake3::hash(lost.as_bytes()).to_hex();
        fs::remove_file(
            dir.data_dir()
                .join("blobs")
                .join(&hex[..2])
                .join(hex.as_str()),
        )
        .unwrap();
    }
    // Run the commands concurrently, because each search for a lost blob takes 30 seconds.
    let logs = dir.swarm(&["logs", "@last/say"]);
    let lines = dir.swarm(&["logs", "@last/say", "-o", "jsonl"]);
    let got = dir.swarm(&["get", "@last/copy", "got", "-o", "json"]);
    let logs = logs.finish();
    let lines = lines.finish();
    let got = got.finish();
    assert_eq!(
        (logs.code, logs.stdout),
        (5, format!("{}\n{}\n", items[0], items[2]))
    );
    assert!(
        logs.stderr.contains("say[1]") && !logs.stderr.contains("say[2]"),
        "{}",
        logs.stderr
    );
    assert_eq!(
        (lines.code, lines.stdout.lines().count()),
        (5, 3),
        "{lines:?}"
    );
    assert_eq!(
        (got.code, got.json()["items"].as_array().unwrap().len()),
        (5, 2),
        "{got:?}"
    );
    assert!(got.stderr.contains("copy/1/made.txt"), "{got:?}");
    assert_eq!(
        [0, 2].map(|index| dir.read(&format!("got/copy/{index}/made.txt"))),
        [&items[0], &items[2]].map(Clone::clone)
    );
}

#[test]
fn outputs_are_replicated_and_interrupted_get_resumes() {
    let dir_a = TestDir::new();
    let dir_b = TestDir::new();
    let first = TestNode::start(&dir_a);
    let _second = TestNode::join(&dir_b, &first.listen[0]);
    eventually("two nodes are alive", || {
        dir_a.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 2
    });
    let job = "name = \"files\"\n[task.make]\nwasm = \"file.wasm\"\narray = \"0..20\"\noutputs = [\"made.txt\"]\n";
    let made = dir_a.swarm(&["submit", "--wait", "-"]).stdin(job).finish();
    assert_eq!(made.code, 0, "{made:?}");
    let id = made.stdout.trim();
    let shown = dir_b.swarm(&["show", id, "--tasks", "-o", "json"]).finish();
    assert_eq!(shown.code, 0, "{shown:?}");
    // The hash of the output `made\n`, which identifies the blob independently of the store's
    // on-disk layout.
    let hash = blake3::hash(b"made\n").to_hex();
    drop(first);
    let got = dir_b.swarm(&["get", id, "out"]).finish();
    assert_eq!(got.code, 0, "{hash}: {got:?}");
    for index in 0..20 {
        assert_eq!(dir_b.read(&format!("out/make/{index}/made.txt")), "made\n");
    }
    // Simulate an interrupted `swarm get`, which leaves a partial file under a temporary name.
    fs::remove_file(dir_b.path("out/make/3/made.txt")).unwrap();
    let part =
        blake3::hash(&[blake3::hash(b"made\n").as_bytes(), &b"made.txt"[..]].concat()).to_hex();
    for partial_content in ["ma", "xx", "far too long"] {
        dir_b.write(
            &format!("out/make/3/.swarm-tmp-{}.part", &part[..16]),
            partial_content,
        );
        let got = dir_b.swarm(&["get", id, "out"]).finish();
        assert!(
            got.code == 0 && got.stderr.contains("1 file, 5B (19 already"),
            "{partial_content}: {got:?}"
        );
        assert_eq!(dir_b.read("out/make/3/made.txt"), "made\n");
        assert_eq!(fs::read_dir(dir_b.path("out/make/3")).unwrap().count(), 1);
        fs::remove_file(dir_b.path("out/make/3/made.txt")).unwrap();
    }
}

#[test]
fn gc_under_load_removes_only_unreferenced_blobs() {
    let dir_a = TestDir::new();
    let dir_b = TestDir::new();
    let first = TestNode::start(&dir_a);
    let _second = TestNode::join(&dir_b, &first.listen[0]);
    eventually("two nodes are alive", || {
        dir_a.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 2
    });
    let collect = |dir: &TestDir| {
        let collected = dir
            .swarm(&["blob", "gc", "--grace", "1s", "-o", "json"])
            .finish();
        assert_eq!(collected.code, 0, "{collected:?}");
        collected.json()["removed"].as_u64().unwrap()
    };
    let mut jobs = Vec::new();
    for round in 0..6 {
        let items: Vec<String> = (0..20)
            .map(|item| format!("item-{round}-{item}.txt"))
            .collect();
        items
            .iter()
            .for_each(|item| dir_a.write(item, &format!("{item}\n")));
        let job = format!(
            "name = \"load\"\n[task.copy]\nwasm = \"copy.wasm\"\neach = {{ files = \"item-{round}-*.txt\" }}\n\
             stdin = {{ item = true }}\noutputs = [\"made.txt\"]\n"
        );
        dir_a.write("load.toml", &job);
        let submitted = if round % 2 == 0 { &dir_a } else { &dir_b };
        let file = dir_a.path("load.toml");
        let done = submitted
            .swarm(&["submit", file.to_str().unwrap()])
            .finish();
        assert_eq!(done.code, 0, "{done:?}");
        jobs.push((done.stdout.trim().to_owned(), items));
        collect(&dir_a);
        collect(&dir_b);
    }
    for (id, items) in &jobs {
        assert_eq!(dir_b.swarm(&["wait", id]).finish().code, 0);
        collect(&dir_a);
        collect(&dir_b);
        for dir in [&dir_a, &dir_b] {
            let got = dir.swarm(&["get", id, &format!("got-{id}")]).finish();
            assert_eq!(got.code, 0, "{got:?}");
            let mut names = items.clone();
            names.sort();
            for (index, item) in names.iter().enumerate() {
                assert_eq!(
                    dir.read(&format!("got-{id}/copy/{index}/made.txt")),
                    format!("{item}\n")
                );
            }
        }
    }

    // Pinning protects a blob from garbage collection.
    let hash = copy_module_hash(&dir_a);
    assert_eq!(dir_b.swarm(&["blob", "pin", &hash]).finish().code, 0);
    let stored = dir_b.swarm(&["blob", "ls", "-o", "json"]).finish().json();
    let pinned: Vec<_> = stored["items"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|item| item["pinned"] == true)
        .collect();
    assert_eq!(pinned.len(), 1, "{stored}");
    assert_eq!(dir_b.swarm(&["blob", "unpin", &hash]).finish().code, 0);
    assert_eq!(dir_b.swarm(&["blob", "unpin", &hash]).finish().code, 5);
    assert_eq!(
        dir_a.swarm(&["blob", "gc", "--grace", "1ms"]).finish().code,
        2
    );
}

/// Returns the hash of `copy.wasm`, the module used by the garbage collection test.
fn copy_module_hash(dir: &TestDir) -> String {
    let inspected = dir
        .swarm(&["module", "inspect", "copy.wasm", "-o", "id"])
        .finish();
    inspected.stdout.trim().to_owned()
}

#[test]
fn blob_is_fetched_from_another_node_and_verified() {
    let dir_a = TestDir::new();
    let dir_b = TestDir::new();
    let first = TestNode::start(&dir_a);
    let _second = TestNode::join(&dir_b, &first.listen[0]);
    eventually("two nodes are alive", || {
        dir_a.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 2
            && dir_b.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 2
    });
    dir_a.write(
        "text",
        &"all that there is to say, again and again\n".repeat(100_000),
    );
    let put = dir_a.swarm(&["blob", "put", "text"]).finish();
    assert_eq!(put.code, 0, "{put:?}");
    let name = put.stdout.trim();
    assert_eq!(
        name,
        format!("blake3:{}", blake3::hash(dir_a.read("text").as_bytes()))
    );
    let again = dir_a
        .swarm(&["blob", "put", "-"])
        .stdin(&dir_a.read("text"))
        .finish();
    assert_eq!(again.stdout, put.stdout, "{again:?}");

    let stat = |dir: &TestDir| {
        dir.swarm(&["blob", "stat", name, "-o", "json"])
            .finish()
            .json()["items"][0]["state"]
            .clone()
    };
    assert_eq!(
        (stat(&dir_a), stat(&dir_b)),
        ("here".into(), "missing".into())
    );
    let got = dir_b.swarm(&["blob", "get", name, "copy"]).finish();
    assert_eq!(
        (got.code, dir_b.read("copy")),
        (0, dir_a.read("text")),
        "{got:?}"
    );
    assert_eq!(dir_b.swarm(&["blob", "get", name, "copy"]).finish().code, 2);
    assert_eq!(
        dir_b.swarm(&["blob", "get", name]).finish().stdout,
        dir_a.read("text")
    );
    assert_eq!(stat(&dir_b), "here");

    // A corrupt blob is detected and fetched again from the other node.
    assert_eq!(dir_b.swarm(&["blob", "verify", name]).finish().code, 0);
    let hex = name.strip_prefix("blake3:").unwrap();
    fs::write(
        dir_b.data_dir().join("blobs").join(&hex[..2]).join(hex),
        "damaged",
    )
    .unwrap();
    assert_eq!(dir_b.swarm(&["blob", "verify", name]).finish().code, 11);
    assert_eq!(dir_b.swarm(&["blob", "verify", name]).finish().code, 5);
    assert_eq!(
        dir_b.swarm(&["blob", "get", name]).finish().stdout,
        dir_a.read("text")
    );
    assert_eq!(dir_b.swarm(&["blob", "get", "nonsense"]).finish().code, 2);
}

#[test]
fn node_over_disk_budget_rejects_new_blobs() {
    let dir = TestDir::new();
    let _node = TestNode::wait_until_ready(
        dir.swarm(&["start", "--listen", "/ip4/127.0.0.1/tcp/0", "--disk", "1MB"]),
        &dir,
    );
    dir.write("small", &"s".repeat(500_000));
    dir.write("large", &"l".repeat(500_000));
    assert_eq!(dir.swarm(&["blob", "put", "small"]).finish().code, 0);
    let rejected = dir.swarm(&["blob", "put", "large"]).finish();
    assert_eq!(
        (rejected.code, rejected.stdout.as_str()),
        (1, ""),
        "{rejected:?}"
    );
    assert!(
        rejected.stderr.contains("not enough space for more blobs")
            && rejected.stderr.contains("--disk"),
        "{rejected:?}"
    );
    // A smaller blob still fits.
    dir.write("fits", &"f".repeat(300_000));
    assert_eq!(dir.swarm(&["blob", "put", "fits"]).finish().code, 0);
    let status = dir.swarm(&["status"]).finish().stdout;
    assert!(status.contains("new blobs:"), "{status}");
    let doctor = dir.swarm(&["doctor"]).finish();
    assert!(
        doctor.code == 1 && doctor.stderr.contains("swarm blob gc --grace 1s"),
        "{doctor:?}"
    );
    assert!(doctor.stdout.contains("disk budget"), "{doctor:?}");
}
