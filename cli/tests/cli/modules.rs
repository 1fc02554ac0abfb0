//! Tests publishing and inspecting WebAssembly modules.

use crate::support::{TestDir, TestNode, eventually};

#[test]
fn a_module_is_published_at_one_node_and_used_at_another() {
    let dir_a = TestDir::new();
    let dir_b = TestDir::new();
    let first = TestNode::start(&dir_a);
    let _second = TestNode::join(&dir_b, &first.listen[0]);
    eventually("two nodes are alive", || {
        dir_a.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 2
    });
    let manifest = |version: &str, binary: &str| {
        format!(
            "name = \"loudify\"\nnamespace = \"sh.example\"\nversion = \"{version}\"\nbinary = \"{binary}\"\n\
             description = \"Says what it is told.\"\npermissions = [\"stdout\"]\n"
        )
    };
    dir_a.write("module.toml", &manifest("1.0.0", "hello.wasm"));
    let published = dir_a.swarm(&["module", "publish"]).finish();
    assert_eq!(
        (published.code, published.stdout.trim()),
        (0, "sh.example.loudify@1.0.0"),
        "{published:?}"
    );
    dir_a.write("module.toml", &manifest("1.1.0", "echo.wasm"));
    assert_eq!(
        dir_a
            .swarm(&["module", "publish", "module.toml"])
            .finish()
            .code,
        0
    );

    // Published versions are immutable.
    dir_a.write("changed.toml", &manifest("1.0.0", "echo.wasm"));
    let rejected = dir_a.swarm(&["module", "publish", "changed.toml"]).finish();
    assert!(
        rejected.code == 10 && rejected.stderr.contains("versions are immutable"),
        "{rejected:?}"
    );

    let listed = dir_b.swarm(&["module", "ls", "-o", "json"]).finish().json();
    let versions: Vec<_> = listed["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| &item["version"])
        .collect();
    assert_eq!(versions, ["1.0.0", "1.1.0"]);
    let shown = dir_b
        .swarm(&["module", "show", "sh.example.loudify@1", "-o", "json"])
        .finish()
        .json();
    assert_eq!(
        (&shown["version"], &shown["permissions"][0]),
        (&"1.1.0".into(), &"stdout".into())
    );

    let run = dir_b
        .swarm(&["module", "run", "sh.example.loudify@1", "--", "aloud"])
        .finish();
    assert_eq!((run.code, run.stdout.as_str()), (0, "aloud\n"), "{run:?}");
    let run = dir_b
        .swarm(&["module", "run", "sh.example.loudify", "--", "again"])
        .finish();
    assert_eq!((run.code, run.stdout.as_str()), (0, "again\n"), "{run:?}");
    let job = "name = \"named\"\n[task.say]\nwasm = \"sh.example.loudify@1.0.0\"\n";
    let named = dir_b
        .swarm(&["submit", "-", "--follow"])
        .stdin(job)
        .finish();
    assert!(
        named.code == 0 && named.stdout.ends_with("hello\n"),
        "{named:?}"
    );
    let unknown = dir_b
        .swarm(&["module", "run", "sh.example.quieten@1"])
        .finish();
    assert!(
        unknown.code == 10 && unknown.stderr.contains("no module `sh.example.quieten`"),
        "{unknown:?}"
    );

    // Any node may publish the next version, but no node may replace a published one.
    dir_b.write("module.toml", &manifest("1.0.0", "seven.wasm"));
    let rejected = dir_b.swarm(&["module", "publish"]).finish();
    assert!(
        rejected.code == 10 && rejected.stderr.contains("versions are immutable"),
        "{rejected:?}"
    );
    dir_b.write("module.toml", &manifest("1.2.0", "seven.wasm"));
    assert_eq!(dir_b.swarm(&["module", "publish"]).finish().code, 0);
    eventually("the first node sees the new version", || {
        dir_a
            .swarm(&["module", "run", "sh.example.loudify@1"])
            .finish()
            .code
            == 3
    });

    // Any node may yank a version, which excludes it from version resolution.
    assert_eq!(
        dir_a
            .swarm(&["module", "yank", "sh.example.loudify@9.0.0"])
            .finish()
            .code,
        5
    );
    assert_eq!(
        dir_a
            .swarm(&["module", "yank", "sh.example.loudify@1.2.0"])
            .finish()
            .code,
        0
    );
    assert_eq!(
        dir_b
            .swarm(&["module", "yank", "sh.example.loudify@1.1.0"])
            .finish()
            .code,
        0
    );
    let version = |dir: &TestDir| {
        dir.swarm(&["module", "show", "sh.example.loudify@1", "-o", "json"])
            .finish()
            .json()["version"]
            .clone()
    };
    eventually("both nodes see the yanked versions", || {
        [&dir_a, &dir_b].iter().all(|dir| version(dir) == "1.0.0")
    });

    // After the original publisher is gone, the module is still available and can get new versions.
    drop(first);
    let named = dir_b
        .swarm(&["submit", "-", "--follow"])
        .stdin(job)
        .finish();
    assert!(
        named.code == 0 && named.stdout.ends_with("hello\n"),
        "{named:?}"
    );
    dir_b.write("module.toml", &manifest("1.3.0", "echo.wasm"));
    assert_eq!(dir_b.swarm(&["module", "publish"]).finish().code, 0);
    let run = dir_b
        .swarm(&["module", "run", "sh.example.loudify@1", "--", "again"])
        .finish();
    assert_eq!((run.code, run.stdout.as_str()), (0, "again\n"), "{run:?}");
}

#[test]
fn a_file_is_inspected_without_a_node() {
    let dir = TestDir::new();
    let inspected = dir.swarm(&["module", "inspect", "alien.wasm"]).finish();
    assert_eq!(inspected.code, 0, "{inspected:?}");
    for part in [
        "blake3:",
        "memory",
        "verdict",
        "cannot run as a task",
        "(unavailable)",
    ] {
        assert!(
            inspected.stdout.contains(part),
            "{part} in {}",
            inspected.stdout
        );
    }
    let rejected = dir.swarm(&["module", "inspect", "text.wasm"]).finish();
    assert!(
        rejected.code == 10 && rejected.stderr.contains("not a WebAssembly module"),
        "{rejected:?}"
    );
}

#[test]
fn module_that_requires_an_extension_is_published_but_not_run() {
    let dir = TestDir::new();
    let _node = TestNode::start(&dir);
    dir.write(
        "module.toml",
        "name = 'loud'\nnamespace = 'sh.example'\nversion = '1'\nbinary = 'hello.wasm'\n\
         required_extensions = ['shouting']\npermissions = []",
    );
    let published = dir.succeed(&["module", "publish", "module.toml"]);
    assert_eq!(published.stdout, "sh.example.loud@1.0.0\n");
    let refused = dir.swarm(&["module", "run", "sh.example.loud"]).finish();
    assert_ne!(refused.code, 0);
    for output in [published, refused] {
        assert!(
            output.stderr.contains("that it requires: shouting"),
            "{output:?}"
        );
    }
}
