//! Tests `swarm doctor` and the configuration file.

use std::fs;

use serde_json::Value;

use crate::support::{TestDir, TestNode, eventually};

/// Runs `swarm doctor` and returns its exit code and the JSON result of each check.
fn run_doctor(dir: &TestDir, args: &[&str]) -> (i32, Vec<Value>) {
    let output = dir
        .swarm(&[&["doctor", "-o", "json"], args].concat())
        .finish();
    let document = output.json();
    assert_eq!(document["schema"], "swarm.checks/1");
    (output.code, document["items"].as_array().unwrap().clone())
}

fn find_check<'a>(checks: &'a [Value], name: &str) -> &'a Value {
    checks
        .iter()
        .find(|check| check["check"] == name)
        .unwrap_or_else(|| panic!("{name} in {checks:?}"))
}

#[test]
fn doctor_suggests_fixes_with_and_without_a_running_node() {
    let dir_a = TestDir::new();
    let dir_b = TestDir::new();
    let (code, checks) = run_doctor(&dir_a, &[]);
    assert_eq!(code, 0, "{checks:?}");
    let missing = find_check(&checks, "data directory");
    assert_eq!(missing["state"], "warning");
    assert!(
        missing["next"]
            .as_str()
            .unwrap()
            .starts_with("run `swarm start --data "),
        "{missing}"
    );

    let first = TestNode::start(&dir_a);
    let second = TestNode::join(&dir_b, &first.listen[0]);
    eventually("two nodes are alive", || {
        dir_a.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 2
    });
    let (code, checks) = run_doctor(&dir_a, &[]);
    assert_eq!(code, 0, "{checks:?}");
    for name in ["data directory", "node", "other nodes", "clock"] {
        assert_eq!(find_check(&checks, name)["state"], "ok", "{checks:?}");
    }
    assert_eq!(
        find_check(&checks, "addresses")["state"],
        "warning",
        "the node only listens on loopback"
    );

    second.signal(rustix::process::Signal::KILL);
    drop(second);
    eventually("doctor reports the killed peer", || {
        let (code, checks) = run_doctor(&dir_a, &[]);
        code == 1 && find_check(&checks, "other nodes")["state"] == "problem"
    });
    let output = dir_a.swarm(&["doctor"]).finish();
    assert!(
        output
            .stderr
            .contains("\nhint: check this machine's network"),
        "{output:?}"
    );
}

#[test]
fn doctor_detects_port_in_use() {
    let dir = TestDir::new();
    let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let address = format!(
        "/ip4/127.0.0.1/tcp/{}",
        listener.local_addr().unwrap().port()
    );
    let (code, checks) = run_doctor(&dir, &["--listen", &address]);
    assert_eq!(
        (code, &find_check(&checks, "port")["state"]),
        (1, &"problem".into()),
        "{checks:?}"
    );
}

#[test]
fn flags_override_environment_which_overrides_config_file() {
    let dir = TestDir::new();
    let home = dir.path("home");
    fs::create_dir_all(home.join("swarm")).unwrap();
    dir.write(
        "home/swarm/config.toml",
        "slots = 5\nname = \"anna\"\nlabel = { zone = \"a\" }\ngc_grace = \"30m\"\n",
    );
    let home = ("XDG_CONFIG_HOME", home.to_str().unwrap());
    let start = ["start", "--listen", "/ip4/127.0.0.1/tcp/0"];
    let effective_slots = |args: &[&str], variables: &[(&str, &str)]| {
        let node = TestNode::wait_until_ready(
            dir.swarm_with_env(&[&start, args].concat(), &[&[home], variables].concat()),
            &dir,
        );
        let seen = dir.swarm(&["nodes", "-o", "json"]).finish().json()["items"][0].clone();
        node.stop_gracefully();
        assert_eq!(seen["name"], "anna");
        assert!(
            seen["labels"]
                .as_array()
                .unwrap()
                .contains(&"zone=a".into())
        );
        seen["slots"].as_u64().unwrap()
    };
    assert_eq!(effective_slots(&[], &[]), 5);
    assert_eq!(effective_slots(&[], &[("SWARM_SLOTS", "7")]), 7);
    assert_eq!(
        effective_slots(&["--slots", "8"], &[("SWARM_SLOTS", "7")]),
        8
    );

    dir.write("other.toml", "output = \"id\"\n");
    assert_eq!(
        dir.swarm(&["version", "--config", "other.toml"])
            .finish()
            .stdout,
        concat!(env!("CARGO_PKG_VERSION"), "\n")
    );
    dir.write("other.toml", "solts = 3\n");
    let rejected = dir.swarm(&["ls", "--config", "other.toml"]).finish();
    assert!(
        rejected.code == 10 && rejected.stderr.contains("unknown key `solts`"),
        "{rejected:?}"
    );
}

#[cfg(target_os = "linux")]
#[test]
fn doctor_notices_an_upgrade_under_a_running_node() {
    let dir = TestDir::new();
    // Copying in another process keeps this one's forks from holding the file open for writing.
    assert_eq!(
        dir.shell("cp \"$(command -v swarm)\" installed")
            .finish()
            .code,
        0
    );
    let start = dir.shell("exec ./installed start --listen /ip4/127.0.0.1/tcp/0");
    let _node = TestNode::wait_until_ready(start, &dir);
    let is_reported = || {
        dir.swarm(&["doctor", "-o", "json"])
            .finish()
            .stdout
            .contains("was replaced")
    };
    assert!(!is_reported());

    dir.write("upgrade", "");
    std::fs::rename(dir.path("upgrade"), dir.path("installed")).unwrap();
    assert!(is_reported());
}

#[test]
fn service_unit_has_absolute_paths() {
    let dir = TestDir::new();
    let flags = [
        "--data",
        "./node",
        "--secret=KEY=@keys/api",
        "--name",
        "node",
    ];
    let unit = dir
        .succeed(&[&["service", "install", "--print"], &flags[..]].concat())
        .stdout;
    let here = dir.path("").canonicalize().unwrap();
    let here = here.display();
    let expected = format!("--data {here}/node --secret=KEY=@{here}/keys/api --name node");
    assert!(unit.contains(&expected), "{unit}");
}
