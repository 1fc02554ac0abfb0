//! Tests the CLI's documentation: help examples, shell completions, man pages and the job schema.

use std::fs;
use std::path::Path;

use crate::support::{TestDir, TestNode, eventually};

#[path = "../../../sdk/rust/macros/src/keys.rs"]
mod task_attribute;

#[test]
fn help_examples_succeed() {
    let dir = TestDir::new();
    dir.write("lines.txt", "one\ntwo\n");
    dir.write(
        "job.toml",
        "name = \"example\"\n[params]\nsize = { type = \"int\", default = 3 }\n[task.hello]\nwasm = \"hello.wasm\"\n\
         array = \"0..{{ params.size }}\"\n[task.make]\nwasm = \"file.wasm\"\noutputs = [\"made.txt\"]\n",
    );
    dir.write(
        "module.toml",
        "name = \"loudify\"\nnamespace = \"sh.example\"\nversion = \"1.2.0\"\nbinary = \"hello.wasm\"\n",
    );
    dir.write(
        "bad.toml",
        "name = \"bad\"\n[task.main]\nwasm = \"seven.wasm\"\n",
    );
    fs::copy(dir.path("echo.wasm"), dir.path("python-3.12.0.wasm")).unwrap();
    // Skip the `swarm service` examples, which would install a service on this machine, and those
    // that need ssh hosts.
    let skipped = ["swarm service", "swarm add", "--uninstall"];
    let examples = collect_examples(&dir, &[])
        .into_iter()
        .filter(|line| !skipped.iter().any(|it| line.contains(it)));
    // Examples that start or drain a node each get a node of their own.
    let (start, others): (Vec<_>, Vec<_>) = examples.partition(|line| line.contains("swarm start"));
    for line in start {
        let elsewhere = TestDir::new();
        // Use loopback instead of the example address, so that no traffic leaves this machine.
        let line = line.replace("192.0.2.7", "127.0.0.1");
        let args: Vec<&str> = line.split_whitespace().skip(2).collect();
        TestNode::start_with(&elsewhere, &args).stop_gracefully();
    }
    let (drain, others): (Vec<_>, Vec<_>) = others
        .into_iter()
        .partition(|line| line.contains("swarm drain") || line.contains("swarm stop"));
    for line in drain {
        let node = TestNode::start_with(&dir, &["--name", "anna"]);
        let done = dir.shell(line.trim()).finish();
        assert_eq!(done.code, 0, "{line}: {done:?}");
        node.assert_clean_exit();
    }
    let needs_closed_swarm = |line: &String| {
        line.contains(":::")
            || [
                "attach", "undo", "invite", "remove", "close", "pause", "resume",
            ]
            .iter()
            .any(|name| line.contains(&format!("swarm {name}")))
    };
    let (admission, others): (Vec<_>, Vec<_>) = others.into_iter().partition(needs_closed_swarm);
    let (closed, elsewhere) = (TestDir::closed(), TestDir::closed());
    closed.write("lines.txt", "one\ntwo\n");
    let _first = TestNode::start(&closed);
    let invitation = closed.swarm(&["invite", "-o", "id"]).finish().stdout;
    let _anna = TestNode::start_with(
        &elsewhere,
        &["--name", "anna", "--bootstrap", invitation.trim()],
    );
    eventually("anna has joined", || {
        closed.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 2
    });
    let runs_programs = closed.has_command_sandbox();
    let needs_sandbox = |line: &str| {
        [":::", "swarm attach", "swarm undo"]
            .iter()
            .any(|it| line.contains(it))
    };
    for line in admission
        .iter()
        .filter(|line| runs_programs || !needs_sandbox(line))
    {
        if line.contains("swarm attach") {
            let detached = closed.swarm(&["run", "--detach", "--once", "true"]);
            assert_eq!(detached.finish().code, 0);
        }
        if line.contains("swarm undo") {
            let run = closed.swarm(&["run", "--once", "touch", "new.txt"]);
            assert_eq!(run.finish().code, 0);
        }
        let done = closed.shell(line.trim()).finish();
        assert_eq!(done.code, 0, "{line}: {done:?}");
    }
    let _node = TestNode::start(&dir);
    for line in &others {
        // Submit a job first, so that `@last` is a finished job in the state that the example
        // expects.
        if line.contains("retry @last --failed") {
            assert_eq!(
                dir.swarm(&["submit", "bad.toml", "--wait"]).finish().code,
                3
            );
        } else if line.contains("@last") {
            assert_eq!(
                dir.swarm(&["submit", "job.toml", "--wait"]).finish().code,
                0
            );
        }
        let done = dir.shell(line.trim()).finish();
        assert_eq!(done.code, 0, "{line}: {done:?}");
    }
}

/// Collects the help examples of a command and all its subcommands, in help order.
fn collect_examples(dir: &TestDir, path: &[&str]) -> Vec<String> {
    let help = long_help(dir, path);
    let section = |title: &str| -> Vec<&str> {
        help.lines()
            .skip_while(|line| *line != title)
            .skip(1)
            .take_while(|line| !line.is_empty())
            .collect()
    };
    let names = listed_commands(&help).map(|(name, _)| name);
    let mut examples: Vec<String> = section("Examples:")
        .into_iter()
        .map(str::to_owned)
        .collect();
    assert!(
        path.is_empty() || !examples.is_empty(),
        "{path:?} shows no example"
    );
    for name in names {
        examples.extend(collect_examples(dir, &[path, &[name]].concat()));
    }
    examples
}

fn long_help(dir: &TestDir, path: &[&str]) -> String {
    match path {
        [] => dir.succeed(&["help", "--all"]).stdout,
        _ => dir.succeed(&[path, &["--help"]].concat()).stdout,
    }
}

/// The name and the start of the summary of each subcommand in a help text.
fn listed_commands(help: &str) -> impl Iterator<Item = (&str, &str)> {
    let is_top_level = help.contains("\nRun work:\n");
    let first_heading = if is_top_level {
        "Run work:"
    } else {
        "Commands:"
    };
    let lines = help.lines().skip_while(move |line| *line != first_heading);
    let lines =
        lines.take_while(move |line| *line != "Options:" && (is_top_level || !line.is_empty()));
    // The continuation lines of long descriptions are indented more deeply.
    let entries = lines.filter_map(|line| line.strip_prefix("  ")?.split_once(' '));
    entries.filter(|(name, _)| !["", "help"].contains(name))
}

#[test]
fn completions_schema_and_man_pages_are_generated() {
    let dir = TestDir::new();
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = dir.swarm(&["completions", shell]).finish();
        assert_eq!(script.code, 0, "{script:?}");
        assert!(
            script.stdout.contains("SWARM_COMPLETE"),
            "{}",
            script.stdout
        );
    }
    let schema = dir.swarm(&["schema", "job"]).finish().json();
    assert_eq!(schema["properties"]["name"]["pattern"], "^[a-z0-9-]{1,63}$");
    assert!(dir.swarm(&["man"]).finish().stdout.contains(".TH swarm 1"));
    assert_eq!(dir.swarm(&["man", "pages"]).finish().code, 0);
    assert!(dir.read("pages/swarm-submit.1").contains("submit"));
}

#[test]
fn short_help_fits_on_a_screen_and_says_where_the_rest_is() {
    let dir = TestDir::new();
    let help = dir.succeed(&["--help"]).stdout;
    assert!(
        (10..=16).contains(&listed_commands(&help).count()),
        "{help}"
    );
    assert!(help.contains("`swarm help --all`"), "{help}");
    assert!(listed_commands(&long_help(&dir, &[])).any(|(name, _)| name == "prune"));

    for (command, rare_option) in [("run", "--recstart"), ("start", "--scrub-every")] {
        let short = dir.succeed(&[command, "-h"]).stdout;
        assert!(short.lines().count() <= 50, "{short}");
        assert!(short.contains(&format!("`swarm {command} --help`")));
        assert!(long_help(&dir, &[command]).contains(rare_option));
    }
}

#[test]
fn subcommand_help_starts_with_its_summary() {
    let dir = TestDir::new();
    let help = |args: &[&str]| long_help(&dir, args);
    let all = help(&[]);
    assert_eq!(
        listed_commands(&all).next().map(|(name, _)| name),
        Some("run")
    );
    for (name, summary) in listed_commands(&all) {
        let subcommand_help = help(&[name]);
        let first = subcommand_help
            .split_whitespace()
            .take(2)
            .collect::<Vec<_>>();
        assert!(
            summary.split_whitespace().take(2).eq(first),
            "{name}: {subcommand_help}"
        );
    }
}

#[test]
fn every_test_that_the_threat_model_names_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let directories = [
        "api",
        "cli",
        "client",
        "node",
        "protocol",
        "store",
        "executor",
        "simulation/tests",
        "tests",
    ];
    let files = directories
        .iter()
        .flat_map(|directory| walkdir::WalkDir::new(root.join(directory)))
        .flatten();
    let sources = files.filter(|file| {
        file.path()
            .extension()
            .is_some_and(|extension| extension == "rs" || extension == "py")
    });
    let code: String = sources
        .map(|file| fs::read_to_string(file.path()).unwrap())
        .collect();

    let threat_model = fs::read_to_string(root.join("docs/security-details.md")).unwrap();
    let is_test_name = |text: &&str| {
        text.contains('_')
            && text
                .chars()
                .all(|it| it.is_ascii_lowercase() || it.is_ascii_digit() || it == '_')
    };
    let names: Vec<&str> = threat_model.split('`').filter(is_test_name).collect();
    let is_defined = |name: &str| {
        code.contains(&format!("fn {name}(")) || code.contains(&format!("def {name}("))
    };
    let missing: Vec<_> = names.iter().filter(|name| !is_defined(name)).collect();
    assert!(!names.is_empty() && missing.is_empty(), "{missing:?}");
}

#[test]
fn task_attribute_accepts_only_keys_of_the_job_file() {
    let schema = TestDir::new().succeed(&["schema", "job"]).json();
    let stage = &schema["properties"]["task"]["additionalProperties"]["properties"];
    for (key, inner_keys) in task_attribute::TASK_KEYS {
        assert!(stage[key].is_object(), "{key}");
        let forms = stage[key]["anyOf"].as_array().cloned();
        let forms = forms.unwrap_or_else(|| vec![stage[key].clone()]);
        let tables = forms
            .iter()
            .filter_map(|form| form["properties"].as_object());
        let mut expected = Vec::from_iter(tables.flat_map(|table| table.keys()));
        expected.sort();
        assert!(
            inner_keys.is_empty() || expected == *inner_keys,
            "{key}: {expected:?}"
        );
    }

    let check =
        |key: &str| task_attribute::check_key(&Vec::from_iter(key.split('.').map(String::from)));
    assert_eq!([check("retry.max"), check("env.ANY")], [Ok(()), Ok(())]);
    for wrong in ["retries", "retry.maximum", "outputs"] {
        assert!(check(wrong).is_err(), "{wrong}");
    }
}
