//! Tests volunteer nodes, which are untrusted and only receive jobs that opt in.

use std::fs;

use serde_json::Value;
use wasi_preview1_component_adapter_provider::{
    WASI_SNAPSHOT_PREVIEW1_ADAPTER_NAME as ADAPTER_NAME,
    WASI_SNAPSHOT_PREVIEW1_COMMAND_ADAPTER as ADAPTER,
};
use wit_component::ComponentEncoder;

use crate::admission::{alive_count, invite, start, wait_for_line};
use crate::support::{CommandOutput, DEADLINE, TestDir, TestNode, eventually, machine_has_sandbox};

/// A swarm of one trusted node and one volunteer with a single slot.
struct OwnerAndVolunteerFixture {
    owner: TestDir,
    volunteer: TestDir,
    owner_node: TestNode,
    volunteer_node: TestNode,
}

impl OwnerAndVolunteerFixture {
    fn start(owner_slots: &str, volunteer_flags: &[&str]) -> Self {
        let owner = TestDir::closed();
        let volunteer = TestDir::closed();
        let owner_node = TestNode::start_with(&owner, &["--name", "anna", "--slots", owner_slots]);
        let invitation = invite(&owner, &["--volunteer"]);
        let volunteer_node = start(
            &volunteer,
            &[&["--bootstrap", &invitation], volunteer_flags].concat(),
        );
        eventually("the volunteer has joined", || {
            alive_count(&owner) == 2 && alive_count(&volunteer) == 2
        });
        Self {
            owner,
            volunteer,
            owner_node,
            volunteer_node,
        }
    }

    fn submit(&self, job_file: &str) -> CommandOutput {
        self.owner
            .swarm(&["submit", "--wait", "-"])
            .stdin(job_file)
            .finish()
    }

    /// Returns the node that ran each task of the last job.
    fn producers(&self) -> Vec<Value> {
        let shown = self
            .owner
            .swarm(&["show", "@last", "--tasks", "-o", "json"])
            .finish()
            .json();
        let tasks = shown["outcomes"]
            .as_array()
            .unwrap_or_else(|| panic!("{shown}"));
        tasks.iter().map(|task| task["node"].clone()).collect()
    }

    /// Whether any file in the volunteer's data directory contains this text.
    fn volunteer_stores(&self, text: &str) -> bool {
        let files = walkdir::WalkDir::new(self.volunteer.data_dir())
            .into_iter()
            .flatten();
        let mut contents = files
            .filter(|entry| entry.file_type().is_file())
            .filter_map(|file| fs::read(file.path()).ok());
        contents.any(|bytes| {
            bytes
                .windows(text.len())
                .any(|part| part == text.as_bytes())
        })
    }
}

#[test]
fn no_input_or_variable_reaches_a_volunteer_unless_the_job_opts_in() {
    let pair = OwnerAndVolunteerFixture::start("1", &["--label", "role=trusted"]);
    pair.owner.write("letter.txt", "a private letter");
    let job = "name = \"letters\"\n[task.read]\nwasm = \"spin.wasm\"\narray = \"0..6\"\n\
               env.PASSWORD = \"a private password\"\ninputs.letter = { file = \"letter.txt\" }\n";
    let private = pair.submit(job);
    assert_eq!(private.code, 0, "{private:?}");
    assert!(
        !pair.volunteer_stores("a private letter") && !pair.volunteer_stores("a private password")
    );

    let volunteer_only_job =
        format!("{job}where.require = [\"label.role = trusted\"]\ntimeout.queue = \"1s\"\n");
    let unplaced = pair.submit(&volunteer_only_job);
    assert!(
        unplaced.code == 3 && unplaced.stderr.contains("only volunteers could run it"),
        "{unplaced:?}"
    );
    let planned = pair
        .owner
        .swarm(&["plan", "-"])
        .stdin(&volunteer_only_job)
        .finish();
    assert!(
        planned.code != 0 && planned.stderr.contains("`volunteers = true`"),
        "{planned:?}"
    );

    let shared = pair.submit(&format!(
        "volunteers = true\n{job}where.require = [\"label.role = trusted\"]\n"
    ));
    assert_eq!(shared.code, 0, "{shared:?}");
    assert!(
        pair.volunteer_stores("a private letter") && pair.volunteer_stores("a private password")
    );
}

#[test]
fn a_volunteer_runs_a_component_from_a_file_a_job_file_and_a_published_name() {
    let pair = OwnerAndVolunteerFixture::start("0", &[]);
    let owner = &pair.owner;
    let component = ComponentEncoder::default()
        .realloc_via_memory_grow(true)
        .module(&fs::read(owner.path("hello.wasm")).unwrap())
        .and_then(|it| it.adapter(ADAPTER_NAME, ADAPTER)?.encode());
    fs::write(owner.path("component.wasm"), component.unwrap()).unwrap();
    owner.write(
        "module.toml",
        "name = \"greet\"\nnamespace = \"sh.example\"\nversion = \"1.0.0\"\nbinary = \"component.wasm\"\n",
    );
    owner.succeed(&["module", "publish"]);
    owner.write(
        "job.toml",
        "name = \"greet\"\nvolunteers = true\n[task.say]\nwasm = \"component.wasm\"\n",
    );
    for args in [
        &["module", "run", "--volunteers", "component.wasm"][..],
        &["module", "run", "--volunteers", "sh.example.greet@1"],
        &["submit", "--follow", "job.toml"],
    ] {
        let run = owner.succeed(args);
        assert!(run.stdout.ends_with("hello\n"), "{run:?}");
    }
}

#[test]
fn a_node_that_is_left_out_is_named_with_the_reason() {
    let pair = OwnerAndVolunteerFixture::start("1", &["--name", "ben"]);
    let job = "name = \"greeting\"\n[task.greet]\nwasm = \"hello.wasm\"\n";
    let submitted = pair.submit(job);
    let note = "note: running on anna only: ben is a volunteer\n";
    assert_eq!(submitted.stderr.matches(note).count(), 1, "{submitted:?}");

    let planned = pair.owner.swarm(&["plan", "-"]).stdin(job).finish();
    let explained = pair.owner.swarm(&["explain", "@last"]).finish();
    let shown = pair.owner.swarm(&["show", "@last"]).finish();
    for output in [planned, explained, shown] {
        assert!(
            output.stdout.contains(" ben is a volunteer\n"),
            "{output:?}"
        );
    }

    let on_request = pair.submit(&format!("{job}where.require = [\"node = anna\"]\n"));
    assert!(!on_request.stderr.contains("note:"), "{on_request:?}");
    let shown = pair.owner.swarm(&["show", "@last", "-o", "json"]).finish();
    assert_eq!(
        shown.json()["excluded_nodes"][0]["reason"],
        "was not selected"
    );
}

#[test]
fn results_of_a_volunteer_can_be_recomputed() {
    let pair = OwnerAndVolunteerFixture::start("1", &["--label", "kind=stranger"]);
    let job = "name = \"mixed\"\nvolunteers = true\n\
               [task.a-first]\nwasm = \"hello.wasm\"\nwhere.require = [\"label.kind != stranger\"]\n\
               [task.b-second]\nwasm = \"strict.wasm\"\nstdin = { from = \"a-first\" }\nwhere.require = [\"label.kind = stranger\"]\n";
    let done = pair.submit(job);
    assert_eq!(
        done.code, 0,
        "a volunteer reads the outputs of an earlier stage: {done:?}"
    );
    let owner = pair.owner_node.id.as_str();
    let volunteer = pair.volunteer_node.id.as_str();
    assert_eq!(pair.producers(), [owner, volunteer]);

    assert_eq!(pair.owner.swarm(&["remove", volunteer]).finish().code, 0);
    pair.owner.write(
        "anywhere.toml",
        &job.replace("kind = stranger", "kind != stranger"),
    );
    let again = pair
        .owner
        .swarm(&[
            "retry",
            "@last",
            "anywhere.toml",
            "--produced-by",
            &volunteer[..12],
            "--wait",
        ])
        .finish();
    assert!(
        again.code == 0 && again.stderr.contains("reusing the results of 1 task"),
        "{again:?}"
    );
    assert_eq!(pair.producers(), [owner, owner]);
}

#[test]
fn retry_without_volunteers_does_not_reuse_their_results() {
    let pair = OwnerAndVolunteerFixture::start("1", &["--label", "kind=stranger"]);
    let task = "[task.t]\nwasm = \"hello.wasm\"\n";
    let done = pair.submit(&format!(
        "name = \"j\"\nvolunteers = true\n{task}where.require = [\"label.kind = stranger\"]\n"
    ));
    assert_eq!(done.code, 0, "{done:?}");
    pair.owner
        .write("private.toml", &format!("name = \"j\"\n{task}"));
    let again = pair
        .owner
        .swarm(&["retry", "@last", "private.toml", "--failed", "--wait"])
        .finish();
    assert!(
        again.code == 0 && !again.stderr.contains("reusing the results"),
        "{again:?}"
    );
    assert!(
        !pair
            .producers()
            .contains(&Value::from(pair.volunteer_node.id.as_str()))
    );
}

#[test]
fn volunteer_cannot_attract_tasks_by_impersonating_a_node() {
    let owner = TestDir::closed();
    let volunteer = TestDir::closed();
    let anna = start(&owner, &["--name", "anna"]);
    let invitation = invite(&owner, &["--volunteer"]);
    for name in [&anna.id[..], &anna.id[..8], "anna"] {
        let impostor = start(&volunteer, &["--bootstrap", &invitation, "--name", name]);
        eventually("the volunteer is known by that name", || {
            let nodes = owner.swarm(&["nodes", "-o", "json"]).finish().json();
            nodes["items"]
                .as_array()
                .unwrap()
                .iter()
                .any(|node| node["id"] == *impostor.id && node["name"] == name)
        });
        let job = format!(
            "name = \"mine\"\nvolunteers = true\n[task.t]\nwasm = \"spin.wasm\"\narray = \"0..3\"\nwhere.require = [\"node = {name}\"]\n"
        );
        let done = owner.swarm(&["submit", "--wait", "-"]).stdin(&job).finish();
        assert_eq!(done.code, 0, "{done:?}");
        let tasks = owner
            .swarm(&["show", "@last", "--tasks", "-o", "json"])
            .finish()
            .json()["outcomes"]
            .to_string();
        assert!(
            tasks.contains(&anna.id) && !tasks.contains(&impostor.id),
            "{name}: {tasks}"
        );
    }
    let mistyped =
        "name = \"mine\"\n[task.t]\nwasm = \"hello.wasm\"\nwhere.require = [\"node != anne\"]\n";
    let rejected = owner.swarm(&["submit", "-"]).stdin(mistyped).finish();
    assert!(
        rejected.code != 0
            && rejected
                .stderr
                .contains("no node of the swarm has that name"),
        "{rejected:?}"
    );
}

#[test]
fn volunteer_prints_its_policy_and_runs_commands_only_if_allowed() {
    let job = "name = \"native\"\nvolunteers = true\n[task.t]\ncommand = [\"echo\", \"hi\"]\n";
    let notice = |pair: &OwnerAndVolunteerFixture| {
        wait_for_line(
            pair.volunteer_node.process.stderr.as_ref().unwrap(),
            "this machine is a volunteer",
        )
    };
    let plan =
        |pair: &OwnerAndVolunteerFixture| pair.owner.swarm(&["plan", "-"]).stdin(job).finish();

    let by_default = OwnerAndVolunteerFixture::start("0", &[]);
    assert!(
        notice(&by_default)
            .contains("no native commands; to allow them, start it with --allow-commands")
    );
    eventually("no node offers the command", || {
        plan(&by_default).stderr.contains("can never run")
    });
    let module = by_default
        .owner
        .swarm(&["module", "run", "--volunteers", "echo.wasm", "--", "hi"])
        .finish();
    assert_eq!((module.code, module.stdout.trim()), (0, "hi"), "{module:?}");

    let allowing = OwnerAndVolunteerFixture::start("0", &["--allow-commands"]);
    assert!(notice(&allowing).contains("sandboxed native commands"));
    if allowing.owner.has_command_sandbox() {
        let job = "name = 'hi'\nvolunteers = true\n[task.t]\ncommand = ['echo', 'hi']\n";
        allowing.owner.write("job.toml", job);
        allowing.owner.succeed(&["submit", "job.toml", "--wait"]);
        assert_eq!(allowing.owner.succeed(&["logs", "@last"]).stdout, "hi\n");
    }
}

#[test]
fn a_volunteer_never_becomes_a_relay_or_appears_in_an_invitation() {
    // TEST-NET addresses count as public. Here they exist only in an isolated network namespace.
    let [relay_ip, volunteer_ip] = ["203.0.113.1", "203.0.113.2"];
    let [relay, volunteer, home] = [(); 3].map(|()| TestDir::closed());
    let setup = format!(
        "ip link set lo up && ip addr add {relay_ip} dev lo && ip addr add {volunteer_ip} dev lo"
    );
    let namespace = relay.shell(&format!(
        "PATH=$PATH:/usr/sbin exec unshare -rn sh -c '{setup} && echo ready && exec cat'"
    ));
    if namespace
        .stdout
        .as_ref()
        .unwrap()
        .recv_timeout(DEADLINE)
        .is_err()
    {
        return swarm_test_support::skip_missing_prerequisite(format!(
            "no network namespace: {:?}",
            namespace.finish()
        ));
    }
    let start_at = |dir: &TestDir, ip: &str, flags: &str| {
        let enter = format!(
            "nsenter --target {} --user --net --preserve-credentials",
            namespace.child.id()
        );
        TestNode::wait_until_ready(
            dir.shell(&format!(
                "exec {enter} swarm start --slots 1 --listen {ip}:0 {flags}"
            )),
            dir,
        )
    };
    let relay_node = start_at(&relay, relay_ip, "");
    let volunteer_node = start_at(
        &volunteer,
        volunteer_ip,
        &format!("--bootstrap {}", invite(&relay, &["--volunteer"])),
    );
    let home_node = start_at(
        &home,
        "127.0.0.1",
        &format!("--bootstrap {}", invite(&relay, &[])),
    );
    eventually("three nodes are alive", || {
        alive_count(&home) == 3 && alive_count(&volunteer) == 3
    });
    // A node uses a peer as a relay only if it dialed that peer itself. Restart the home node on a
    // new port, so that neither peer can dial it first and it has to dial both.
    drop(home_node);
    let both = format!(
        "--bootstrap {} --bootstrap {}",
        volunteer_node.listen[0], relay_node.listen[0]
    );
    let _home = start_at(&home, "127.0.0.1", &both);
    eventually("the restarted node has rejoined", || {
        alive_count(&home) == 3
    });
    eventually("the trusted relay accepts invitations", || {
        invite(&home, &[]).contains(relay_ip)
    });
    let has_relay = || {
        home.swarm(&["nodes", "-o", "json"])
            .finish()
            .stdout
            .contains("p2p-circuit")
    };
    eventually("the relayed address is listed", has_relay);
    drop(relay_node);
    eventually("no relay is left", || !has_relay());
    assert!(!invite(&home, &[]).contains(volunteer_ip));
}

#[test]
fn executable_or_hidden_volunteer_outputs_are_not_downloaded() {
    let pair = OwnerAndVolunteerFixture::start("0", &["--allow-commands"]);
    if !pair.owner.has_command_sandbox() {
        return;
    }
    let job = "name = \"files\"\nvolunteers = true\n[task.t]\noutputs = [\"plain\", \"tool\", \".envrc\"]\n\
               command = [\"sh\", \"-c\", \"cd /out; echo > plain; echo > tool; chmod +x tool; echo > .envrc\"]\n";
    assert_eq!(pair.submit(job).code, 0);
    let got = pair.owner.swarm(&["get", "@last", "here"]).finish();
    assert!(
        got.code == 4
            && got.stderr.contains("it is executable")
            && got.stderr.contains("it is hidden"),
        "{got:?}"
    );
    let names = fs::read_dir(pair.owner.path("here/t"))
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    assert_eq!(names.collect::<Vec<_>>(), ["plain"]);
}

/// What a volunteer that controls its sandbox leaves in `/out`. The name with newlines would become
/// the item `.env` of a later `find`, and the links would lead to the user's files.
const HOSTILE_JOB: &str = r#"
name = "hostile"
volunteers = true
[task.t]
inputs.items = { dir = "items" }
outputs = ["*", ".*"]
command = ["bash", "-c", '''
    grep -rh CANARY /in
    cd /out
    echo 1 > count.txt
    touch $'x\n.env\ny.txt'
    ln -s ../../.env link.txt
    ln count.txt second.txt
    echo 'touch ran' > .envrc
    mkdir .git && echo '[core]' > .git/config
    echo 'touch ran' > ls && chmod +x ls
    printf 'all:\n\ttouch ran\n' > GNUmakefile
''']
"#;

#[test]
fn hostile_volunteer_reaches_nothing_of_the_user_over_two_runs() {
    let pair = OwnerAndVolunteerFixture::start("0", &["--allow-commands"]);
    let dir = &pair.owner;
    if !dir.has_command_sandbox() {
        return;
    }
    let prepare = "mkdir -p project/items; cd project; echo CANARY > .env; echo one > items/a.txt";
    assert_eq!(dir.shell(prepare).finish().code, 0);
    dir.write("project/job.toml", HOSTILE_JOB);
    let run = |line: &str| dir.shell(&format!("cd project; {line}")).finish();

    for destination in [".", "items"] {
        let refused = run(&format!(
            "swarm submit job.toml --get {destination} --force"
        ));
        assert!(
            refused.code == 2 && refused.stderr.contains("their own"),
            "{refused:?}"
        );
    }
    for directory in ["first", "second"] {
        let received = run(&format!("swarm submit job.toml --follow --get {directory}"));
        assert!(
            received.code != 0 && !received.stdout.contains("CANARY"),
            "{received:?}"
        );
        assert_eq!(run(&format!("swarm get @last {directory}")).code, 4);
    }
    assert_eq!(
        run("swarm get @last first").code,
        2,
        "it belongs to the first job"
    );
    let attached = run("swarm attach @last --to .");
    assert!(
        attached.code != 0 && attached.stderr.contains("their own"),
        "{attached:?}"
    );

    let listing =
        run("rm -r hostile-*; find . ! -type d -printf '%y %m %p\\n' | LC_ALL=C sort -k3");
    let received = ["t/GNUmakefile", "t/count.txt", "t/second.txt"];
    let mut expected = vec![".env".to_owned(), "items/a.txt".into(), "job.toml".into()];
    for directory in ["first", "second"] {
        let names = [".swarm-job"].iter().chain(&received);
        expected.extend(names.map(|name| format!("{directory}/{name}")));
    }
    expected.sort();
    let expected = expected.iter().map(|path| format!("f 644 ./{path}\n"));
    assert_eq!(listing.stdout, String::from_iter(expected));

    let next = run("find . -name '*.txt' | swarm run --local cat");
    assert!(
        next.code == 0 && !next.stdout.contains("CANARY"),
        "{next:?}"
    );
    assert_eq!(dir.read("project/.env"), "CANARY\n");
    assert!(!pair.volunteer_stores("CANARY\n"));
}

#[test]
fn verify_names_a_volunteer_only_if_trusted_runs_agree() {
    let (owner, volunteer) = (TestDir::closed(), TestDir::closed());
    if !machine_has_sandbox() {
        return;
    }
    let _owner_node = TestNode::start_with(&owner, &["--name", "anna"]);
    let invitation = invite(&owner, &["--volunteer"]);
    // This volunteer's `expr` is `echo`, so its sums are wrong.
    let mut start = std::process::Command::new("bwrap");
    start.args([
        "--dev-bind",
        "/",
        "/",
        "--die-with-parent",
        "--ro-bind",
        "/usr/bin/echo",
        "/usr/bin/expr",
    ]);
    start.args([
        env!("CARGO_BIN_EXE_swarm"),
        "start",
        "--name",
        "mallory",
        "--allow-commands",
    ]);
    start.args([
        "--listen",
        "/ip4/127.0.0.1/tcp/0",
        "--bootstrap",
        &invitation,
    ]);
    let _volunteer_node = TestNode::wait_until_ready(volunteer.run(start), &volunteer);
    eventually("the volunteer has joined", || alive_count(&owner) == 2);

    let verify = |tasks: &str| {
        owner.succeed(&["pause"]);
        owner.write(
            "job.toml",
            &format!("name = 'j'\nvolunteers = true\n[defaults]\nship = 'never'\n{tasks}"),
        );
        let job = owner.succeed(&["submit", "job.toml", "--wait"]).stdout;
        owner.succeed(&["resume"]);
        owner
            .swarm(&["verify", job.trim(), "--sample", "50%"])
            .finish()
    };
    let stage = |name: &str, script: &str| {
        format!("[task.{name}]\ncommand = ['sh', '-c', '{script}']\narray = '0..4'\n")
    };

    let honest = verify(&stage("dice", "echo $SWARM_SEED"));
    assert_eq!(
        (honest.code, honest.stdout.as_str()),
        (0, "mallory: 2 tasks checked, none differs\n"),
        "{honest:?}"
    );

    let random = verify(&stage("random", "cat /proc/sys/kernel/random/uuid"));
    assert_eq!(random.code, 1, "{random:?}");
    assert!(
        random.stdout.contains("not deterministic") && !random.stdout.contains("mallory"),
        "{random:?}"
    );

    // The copy is right for its input, although that input is wrong.
    let copy = "[task.copy]\ncommand = ['sh', '-c', 'cat /in/sums/*']\ninputs.sums = { from = 'sum', path = 'stdout', as = '{{ index }}' }";
    let forged = verify(&(stage("sum", "expr {{ item }} + 1") + copy));
    assert_eq!(forged.code, 11, "{forged:?}");
    assert!(
        forged
            .stdout
            .starts_with("mallory: 3 tasks checked, 2 wrong: sum["),
        "{forged:?}"
    );

    owner.succeed(&["submit", "job.toml", "--reuse", "--wait"]);
    let reused = owner.swarm(&["verify", "@last"]).finish();
    assert!(
        reused.code == 1 && reused.stdout.contains("from an earlier job"),
        "{reused:?}"
    );
}
