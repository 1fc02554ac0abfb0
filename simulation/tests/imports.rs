//! Enforces the layering in ARCHITECTURE.md by comparing its tables with `cargo metadata` and the
//! source files.
#![expect(clippy::unwrap_used, reason = "test helpers fail by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

/// The workspace crates that each crate may depend on.
const ALLOWED_DEPENDENCIES: [(&str, &[&str]); 20] = [
    ("swarm-protocol", &[]),
    ("swarm-transfer", &[]),
    ("swarm-store", &["swarm-protocol", "swarm-transfer"]),
    ("swarm-layers", &["swarm-protocol"]),
    ("swarm-executor", &["swarm-protocol", "swarm-layers"]),
    ("swarm-api", &["swarm-protocol"]),
    ("swarm-jobfile", &["swarm-protocol", "swarm-api"]),
    ("swarm-parallel", &["swarm-protocol", "swarm-jobfile"]),
    ("swarm-workspace", &["swarm-protocol"]),
    (
        "swarm-environment",
        &["swarm-protocol", "swarm-layers", "swarm-workspace"],
    ),
    ("swarm-remote", &["swarm-protocol"]),
    (
        "swarm-daemon",
        &[
            "swarm-protocol",
            "swarm-store",
            "swarm-transfer",
            "swarm-layers",
            "swarm-executor",
            "swarm-api",
            "swarm-jobfile",
        ],
    ),
    (
        "swarm-client",
        &[
            "swarm-protocol",
            "swarm-api",
            "swarm-jobfile",
            "swarm-workspace",
            "swarm-environment",
            "swarm-remote",
        ],
    ),
    (
        "swarm-cli",
        &[
            "swarm-client",
            "swarm-protocol",
            "swarm-executor",
            "swarm-api",
            "swarm-jobfile",
            "swarm-parallel",
            "swarm-workspace",
            "swarm-environment",
            "swarm-remote",
            "swarm-daemon",
        ],
    ),
    (
        "swarm-sdk",
        &["swarm-protocol", "swarm-api", "swarm-sdk-macros"],
    ),
    ("swarm-sdk-macros", &[]),
    ("swarm-functions", &["swarm-sdk"]),
    ("swarm-embed", &["swarm-daemon", "swarm-sdk"]),
    (
        "swarm-simulation",
        &[
            "swarm-protocol",
            "swarm-store",
            "swarm-executor",
            "swarm-api",
            "swarm-test-support",
        ],
    ),
    ("swarm-test-support", &[]),
];

/// The module layers of `swarm-protocol`, from top to bottom. A module may import only from lower
/// layers.
const PROTOCOL_LAYERS: [&[&str]; 11] = [
    &["node"],
    &["queries", "worker"],
    &["shards"],
    &["blobs"],
    &["jobs", "publishing"],
    &["swarm"],
    &["effects"],
    &["message"],
    &["admission"],
    &["planted"],
    &["types"],
];

/// The module layers of `swarm-daemon`, from top to bottom. A module may import only from lower
/// layers.
const DAEMON_LAYERS: [&[&str]; 10] = [
    &["runtime"],
    &["api", "driver"],
    &["handle"],
    &["availability"],
    &["runner"],
    &["blobs"],
    &["network"],
    &["core", "live_logs", "machine_usage"],
    &[
        "call_routers",
        "recent_runs",
        "stage_downloads",
        "supervisor",
        "owner_command",
        "saved_settings",
        "worker_pools",
    ],
    &["blocking"],
];

/// The modules of the CLI that may import the daemon, because they configure, diagnose or start a
/// node.
const CLI_MODULES_USING_DAEMON: [&str; 10] = [
    "args",
    "bridge/mod",
    "hosts/agent/mod",
    "doctor",
    "lib",
    "node",
    "start",
    "stop",
    "restart",
    "value_parsers",
];

/// The module layers of `swarm-client`, from top to bottom.
const CLIENT_LAYERS: [&[&str]; 9] = [
    &["receive"],
    &["outputs"],
    &["delivery"],
    &["submit"],
    &["printing", "environment", "delivery_report"],
    &["follow"],
    &[
        "tree",
        "remote",
        "upload",
        "in_place",
        "job_file_rules",
        "named_path",
        "replication",
        "unretrieved",
    ],
    &["files", "selector", "client", "cache", "error"],
    &["frontend", "blocking"],
];

/// The module layers of the simulator, from top to bottom. `real` and `virtual_time` must not
/// import each other.
const SIMULATION_LAYERS: [&[&str]; 3] = [&["cli"], &["real", "virtual_time"], &["stderr"]];

/// Crates that `swarm-protocol` must not depend on, even transitively: async runtimes, networking,
/// storage, clocks and ambient randomness.
const FORBIDDEN_IN_PROTOCOL: [&str; 14] = [
    "tokio",
    "mio",
    "libp2p",
    "ractor",
    "rocksdb",
    "librocksdb-sys",
    "wasmtime",
    "async-std",
    "smol",
    "rand",
    "rand_core",
    "chrono",
    "time",
    "socket2",
];

/// The executor runs prepared tasks. It communicates with neither peers nor clients, and stores no
/// records.
const FORBIDDEN_IN_EXECUTOR: [&str; 6] =
    ["libp2p", "libp2p-core", "axum", "http", "hyper", "rocksdb"];

/// Users of the SDK compile the client crates, and should not have to build the heavy dependencies
/// of a node.
const FORBIDDEN_IN_CLIENTS: [&str; 5] = ["libp2p", "libp2p-core", "ractor", "rocksdb", "wasmtime"];

/// A node that fetched URLs would let any holder of an API token reach the node's network. Nor does it
/// choose among a user's files.
const FORBIDDEN_IN_DAEMON: [&str; 4] = [
    "swarm-remote",
    "oci-client",
    "object_store",
    "swarm-workspace",
];

fn metadata() -> Value {
    let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/../Cargo.toml");
    let output = Command::new(env!("CARGO"))
        .args([
            "metadata",
            "--format-version",
            "1",
            "--locked",
            "--manifest-path",
            manifest,
        ])
        .output()
        .expect("cargo is available, since it runs this test");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Maps each package ID to its name and the IDs of its normal and build dependencies.
fn dependency_graph(metadata: &Value) -> BTreeMap<String, (String, Vec<String>)> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let packages = metadata["packages"].as_array().unwrap();
    let names: BTreeMap<_, _> = packages
        .iter()
        .map(|it| (text(&it["id"]), text(&it["name"])))
        .collect();
    let is_used = |dependency: &&Value| {
        dependency["dep_kinds"]
            .as_array()
            .unwrap()
            .iter()
            .any(|it| it["kind"] != "dev")
    };
    let nodes = metadata["resolve"]["nodes"].as_array().unwrap().iter();
    nodes
        .map(|node| {
            let used = node["deps"].as_array().unwrap().iter().filter(is_used);
            let id = text(&node["id"]);
            let name = names[&id].clone();
            (id, (name, used.map(|it| text(&it["pkg"])).collect()))
        })
        .collect()
}

#[test]
fn crates_import_only_what_the_architecture_allows() {
    let metadata = metadata();
    let graph = dependency_graph(&metadata);
    let listed_crates: BTreeSet<_> = ALLOWED_DEPENDENCIES.iter().map(|(name, _)| *name).collect();
    let member_ids = metadata["workspace_members"].as_array().unwrap();
    let members: BTreeSet<_> = member_ids
        .iter()
        .map(|id| graph[id.as_str().unwrap()].0.as_str())
        .collect();
    assert_eq!(
        members, listed_crates,
        "the table must list every crate of the workspace"
    );
    for (name, allowed) in ALLOWED_DEPENDENCIES {
        let (_, imports) = graph
            .values()
            .find(|(it, _)| it == name)
            .unwrap_or_else(|| panic!("crate {name} is not in the workspace"));
        for import in imports
            .iter()
            .map(|id| graph[id].0.as_str())
            .filter(|import| listed_crates.contains(import))
        {
            assert!(
                allowed.contains(&import),
                "{name} must not depend on {import}"
            );
        }
    }
}

#[test]
fn every_dependency_is_used() {
    let metadata = metadata();
    let packages = metadata["packages"].as_array().unwrap().iter();
    let mut declared = BTreeSet::new();
    for package in packages.filter(|it| it["source"].is_null()) {
        let manifest = Path::new(package["manifest_path"].as_str().unwrap());
        let targets = package["targets"].as_array().unwrap().iter();
        let roots = targets.map(|it| {
            Path::new(it["src_path"].as_str().unwrap())
                .parent()
                .unwrap()
        });
        let files = roots.flat_map(rust_files);
        let code: String = files.map(|it| fs::read_to_string(it).unwrap()).collect();
        for dependency in package["dependencies"].as_array().unwrap() {
            let name = dependency["rename"]
                .as_str()
                .or(dependency["name"].as_str())
                .unwrap();
            let path = name.replace('-', "_");
            let uses = [
                format!("{path}::"),
                format!("use {path}"),
                format!("with = \"{path}\""),
            ];
            assert!(
                uses.iter().any(|it| code.contains(it)),
                "{} does not use {name}",
                manifest.display()
            );
            declared.insert(name);
        }
    }
    let (_, shared) = include_str!("../../Cargo.toml")
        .split_once("[workspace.dependencies]")
        .unwrap();
    let lines = shared.lines().take_while(|it| !it.starts_with('['));
    for (name, _) in lines
        .filter(|it| !it.starts_with(['#', ' ']))
        .filter_map(|it| it.split_once(" = "))
    {
        assert!(declared.contains(name), "no crate depends on {name}");
    }
}

#[test]
fn protocol_crate_has_no_io_or_randomness_dependencies() {
    assert_no_dependency_on("swarm-protocol", &[], &FORBIDDEN_IN_PROTOCOL);
}

#[test]
fn executor_does_not_depend_on_libp2p_http_or_rocksdb() {
    assert_no_dependency_on("swarm-executor", &[], &FORBIDDEN_IN_EXECUTOR);
}

#[test]
fn daemon_cannot_fetch_images_or_urls() {
    assert_no_dependency_on("swarm-daemon", &[], &FORBIDDEN_IN_DAEMON);
}

#[test]
fn client_crates_do_not_depend_on_libp2p_wasmtime_or_rocksdb() {
    for package in ["swarm-api", "swarm-jobfile", "swarm-sdk"] {
        assert_no_dependency_on(package, &[], &FORBIDDEN_IN_CLIENTS);
    }
}

#[test]
fn client_library_knows_neither_arguments_nor_terminals() {
    let forbidden = ["clap", "indicatif", "console", "comfy-table"];
    assert_no_dependency_on("swarm-client", &[], &forbidden);
    assert_no_dependency_on("swarm-client", &[], &FORBIDDEN_IN_CLIENTS);
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../client/src");
    for file in rust_files(&root)
        .iter()
        .filter(|it| !it.ends_with("tests.rs"))
    {
        let code = read_code(file);
        for call in [
            "stdin()",
            "stdout()",
            "stderr()",
            "IsTerminal",
            "println!",
            "process::exit",
        ] {
            assert!(!code.contains(call), "{} uses {call}", file.display());
        }
    }
}

#[test]
fn sdk_for_webassembly_does_not_depend_on_the_api_client() {
    assert_no_dependency_on(
        "swarm-sdk",
        &["--target", "wasm32-wasip1"],
        &["swarm-api", "hyper", "tokio"],
    );
}

#[test]
fn cli_imports_the_daemon_only_to_configure_or_start_a_node() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cli/src");
    let files = rust_files(&root)
        .into_iter()
        .filter(|file| read_code(file).contains("swarm_daemon"));
    let modules: BTreeSet<_> = files
        .map(|file| file.strip_prefix(&root).unwrap().with_extension(""))
        .collect();
    assert_eq!(modules, CLI_MODULES_USING_DAEMON.map(PathBuf::from).into());
}

#[test]
fn protocol_modules_import_only_lower_layers() {
    check_layers("protocol/src", &PROTOCOL_LAYERS);
}

#[test]
fn node_modules_import_only_lower_layers() {
    check_layers("node/src", &DAEMON_LAYERS);
    check_layers("client/src", &CLIENT_LAYERS);
}

#[test]
fn real_and_virtual_time_simulators_do_not_import_each_other() {
    check_layers("simulation/src", &SIMULATION_LAYERS);
}

/// Checks the direct and transitive dependencies of a package.
///
/// The package is resolved on its own, because other crates of the workspace enable more features
/// of its dependencies.
fn assert_no_dependency_on(package: &str, cargo_flags: &[&str], forbidden: &[&str]) {
    let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/../Cargo.toml");
    let output = Command::new(env!("CARGO"))
        .args([
            "tree", "--locked", "--edges", "normal", "--prefix", "none", "--format", "{p}",
        ])
        .args(["--manifest-path", manifest, "--package", package])
        .args(cargo_flags)
        .output()
        .expect("cargo is available, since it runs this test");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let listed = String::from_utf8(output.stdout).unwrap();
    let dependencies: BTreeSet<_> = listed
        .lines()
        .filter_map(|line| line.split(' ').next())
        .collect();
    assert!(
        dependencies.contains("serde"),
        "unexpected output of `cargo tree`: {dependencies:?}"
    );
    let found: Vec<_> = forbidden
        .iter()
        .filter(|name| dependencies.contains(*name))
        .collect();
    assert!(found.is_empty(), "{package} depends on {found:?}");
}

/// Checks every `crate::` path under `directory` against `layers`, which must list all top-level
/// modules of the crate.
fn check_layers(directory: &str, layers: &[&[&str]]) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .join(directory);
    let lib = read_code(&root.join("lib.rs"));
    let exported = parse_reexports(&lib);
    let layer_of = |module: &str| layers.iter().position(|parts| parts.contains(&module));
    for file in rust_files(&root) {
        let relative_path = file.strip_prefix(&root).unwrap().with_extension("");
        let module = relative_path.iter().next().unwrap().to_str().unwrap();
        if module == "lib" || module == "main" {
            continue;
        }
        let own_layer = layer_of(module)
            .unwrap_or_else(|| panic!("module `{module}` is missing from the layer table"));
        let text = read_code(&file);
        for name in text.split("crate::").skip(1).flat_map(first_segments) {
            let used = exported.get(name).copied().unwrap_or(name);
            let is_below = layer_of(used).is_some_and(|layer| layer > own_layer);
            assert!(
                used == module || is_below,
                "{}: `{module}` may not import `{used}`",
                file.display()
            );
        }
    }
}

fn rust_files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let files = entries.flat_map(|path| {
        if path.is_dir() {
            rust_files(&path)
        } else {
            vec![path]
        }
    });
    files
        .filter(|path| path.extension().is_some_and(|it| it == "rs"))
        .collect()
}

/// Reads a source file without its comment lines and test module.
fn read_code(file: &Path) -> String {
    let text = fs::read_to_string(file).unwrap();
    let text = text
        .split("#[cfg(test)]\nmod tests")
        .next()
        .unwrap_or_default();
    text.lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect::<Vec<_>>()
        .join("\n")
}

fn identifiers(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
        .filter(|word| !word.is_empty())
}

/// Maps each name that `lib.rs` re-exports to its module.
fn parse_reexports(lib: &str) -> BTreeMap<&str, &str> {
    let uses = lib
        .split(';')
        .filter_map(|statement| statement.split_once("use "));
    let parse_use = |(_, path): (&str, _)| {
        let mut names = identifiers(path).skip_while(|name| *name == "self");
        let module = names.next().unwrap_or_default();
        names.map(move |name| (name, module))
    };
    uses.flat_map(parse_use).collect()
}

/// Returns the first path segment after `crate::`, or the first segment of each path in a `{...}`
/// group.
fn first_segments(path: &str) -> Vec<&str> {
    let Some(list) = path.strip_prefix('{') else {
        return identifiers(path).take(1).collect();
    };
    let mut depth = 0;
    let is_end = |c| {
        depth += i32::from(c == '{') - i32::from(c == '}');
        depth == 0 && c == ','
    };
    let list = list.split_once("};").map_or(list, |(list, _)| list);
    list.split(is_end)
        .filter_map(|path| identifiers(path).next())
        .collect()
}
