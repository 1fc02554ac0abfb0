//! Tests the `-o json` and `-o jsonl` output of every command against a real swarm. Each document
//! must match the schema it declares, each JSONL line must match that schema's items, and no field
//! may be undocumented.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use serde_json::{Value, json};

use crate::support::{DEADLINE, TestDir, TestNode, eventually};

/// A cache of the JSON Schemas printed by `swarm schema`.
struct JsonSchemaCache<'a> {
    dir: &'a TestDir,
    known: BTreeMap<String, Value>,
}

impl JsonSchemaCache<'_> {
    /// Returns the named schema, modified to reject unknown fields.
    fn strict_schema(&mut self, name: &str) -> &Value {
        let dir = self.dir;
        self.known.entry(name.to_owned()).or_insert_with(|| {
            let printed = dir.swarm(&["schema", name]).finish();
            assert_eq!(printed.code, 0, "{printed:?}");
            let mut schema = printed.json();
            deny_unknown_fields(&mut schema);
            schema
        })
    }

    fn check(&mut self, line: &[&str], document: &Value) -> String {
        let name = document["schema"]
            .as_str()
            .unwrap_or_else(|| panic!("{line:?} names no schema: {document}"))
            .to_owned();
        let schema = self.strict_schema(&name);
        assert_valid(line, schema, document);
        name
    }

    /// Validates one line of JSONL output against the item schema of its document.
    fn check_line(&mut self, command: &[&str], name: &str, line: &Value) {
        let schema = self.strict_schema(name);
        let parts = ["items", "reasons", "stages"];
        let Some(part) = parts
            .iter()
            .find(|part| !schema["properties"][part].is_null())
        else {
            return assert_valid(command, schema, line);
        };
        // A job document has a `stages` array, but is printed as a single line.
        if *part != "items" && line["schema"] == name {
            return assert_valid(command, schema, line);
        }
        let mut item = schema["properties"][part]["items"].clone();
        item["$defs"] = schema["$defs"].clone();
        assert_valid(command, &item, line);
    }
}

fn assert_valid(line: &[&str], schema: &Value, document: &Value) {
    let validator = jsonschema::validator_for(schema).unwrap();
    let errors: Vec<String> = validator
        .iter_errors(document)
        .map(|error| error.to_string())
        .collect();
    assert!(errors.is_empty(), "{line:?}: {errors:?}\n{document}");
}

/// Sets `additionalProperties: false` on every object in a schema that does not specify it.
fn deny_unknown_fields(schema: &mut Value) {
    match schema {
        Value::Object(object) => {
            if object.contains_key("properties") && !object.contains_key("additionalProperties") {
                object.insert("additionalProperties".into(), json!(false));
            }
            object
                .iter_mut()
                .filter(|(key, _)| *key != "const")
                .for_each(|(_, inner)| deny_unknown_fields(inner));
        }
        Value::Array(items) => items.iter_mut().for_each(deny_unknown_fields),
        _ => {}
    }
}

#[test]
fn json_output_matches_its_declared_schema() {
    let dir_a = TestDir::new();
    let dir_b = TestDir::new();
    let mut schemas = JsonSchemaCache {
        dir: &dir_a,
        known: BTreeMap::new(),
    };
    let mut started = dir_b.swarm(&[
        "start",
        "--listen",
        "/ip4/127.0.0.1/tcp/0",
        "--name",
        "ben",
        "-o",
        "json",
    ]);
    let startup = started.stdout.take().unwrap();
    let startup: Value = serde_json::from_str(&startup.recv_timeout(DEADLINE).unwrap()).unwrap();
    let mut seen = BTreeSet::from([schemas.check(&["start"], &startup)]);
    let bootstrap = startup["addresses"][0].as_str().unwrap().to_owned();
    let _node = TestNode::join(&dir_a, &bootstrap);
    let dir_c = TestDir::new();
    let carl = TestNode::wait_until_ready(
        dir_c.swarm(&[
            "start",
            "--listen",
            "/ip4/127.0.0.1/tcp/0",
            "--name",
            "carl",
            "--bootstrap",
            &bootstrap,
        ]),
        &dir_c,
    );
    eventually("three nodes are alive", || {
        dir_a.swarm(&["status", "-o", "json"]).finish().json()["alive"] == 3
    });
    let drained = dir_a.swarm(&["drain", "carl", "-o", "json"]).finish();
    assert_eq!(drained.code, 0, "{drained:?}");
    seen.insert(schemas.check(&["drain"], &drained.json()));
    carl.assert_clean_exit();

    dir_a.write(
        "job.toml",
        "name = \"mixed\"\nmax_failures = 2\nlabels = { team = \"art\" }\n[task.hello]\nwasm = \"hello.wasm\"\narray = \"0..3\"\n\
         [task.make]\nwasm = \"file.wasm\"\noutputs = [\"made.txt\"]\n[task.bad]\nwasm = \"seven.wasm\"\n\
         [task.after]\nwasm = \"hello.wasm\"\nneeds = [{ task = \"make\", when = \"finished\" }]\n",
    );
    dir_a.write("wrong.toml", "name = \"wrong\"\n[task.x]\nwsam = 1\n");
    dir_a.write(
        "never.toml",
        "name = \"never\"\n[task.x]\nwasm = \"hello.wasm\"\nwhere = { require = [\"label.zone = moon\"] }\n",
    );
    dir_a.write(
        "module.toml",
        "name = \"loudify\"\nnamespace = \"sh.example\"\nversion = \"1.0.0\"\nbinary = \"hello.wasm\"\npermissions = [\"stdout\"]\n",
    );
    let node: &str = startup["node"].as_str().unwrap();
    let hello = format!(
        "blake3:{}",
        blake3::hash(&fs::read(dir_a.path("hello.wasm")).unwrap())
    );
    // The commands to run, with their expected exit codes.
    let commands: [(&[&str], i32); 43] = [
        (&["version"], 0),
        (&["validate", "job.toml", "wrong.toml"], 10),
        (&["plan", "job.toml"], 0),
        (&["plan", "job.toml", "--offline"], 0),
        (&["plan", "never.toml"], 9),
        (&["submit", "job.toml"], 0),
        (&["wait", "@last"], 3),
        (&["show", "@last"], 0),
        (&["show", "@last", "--tasks"], 0),
        (&["show", "@last/hello[1]"], 0),
        (&["show", "ben"], 0),
        (&["show", &node[..12]], 0),
        (&["ls"], 0),
        (&["ls", "--all", "--label", "team=art"], 0),
        (&["logs", "@last"], 0),
        (&["logs", "@last/hello", "--stdout"], 0),
        (&["logs", "@last", "--failed", "--follow"], 0),
        (&["explain", "@last"], 0),
        (&["explain", "@last/bad"], 0),
        (&["get", "@last", "got"], 0),
        (&["get", "@last", "got"], 0),
        (&["verify", "@last"], 0),
        (&["retry", "@last", "--failed"], 0),
        (&["cancel", "@last"], 0),
        (&["df"], 0),
        (&["df", "--jobs"], 0),
        (&["prune", "--dry-run"], 0),
        (&["events"], 0),
        (&["status"], 0),
        (&["nodes"], 0),
        (&["token", "new", "--name", "ci", "--for", "30d"], 0),
        (&["token", "ls"], 0),
        (&["blob", "put", "hello.wasm", "job.toml"], 0),
        (&["blob", "ls"], 0),
        (&["blob", "stat", &hello], 0),
        (&["blob", "verify", &hello], 0),
        (&["blob", "gc"], 0),
        (&["module", "publish"], 0),
        (&["module", "ls"], 0),
        (&["module", "show", "sh.example.loudify@1"], 0),
        (&["module", "inspect", "alien.wasm"], 0),
        (&["module", "yank", "sh.example.loudify@1.0.0"], 0),
        (&["doctor"], 0),
    ];
    for (line, code) in commands {
        let output = dir_a.swarm(&[line, &["-o", "json"]].concat()).finish();
        assert_eq!(output.code, code, "{line:?}: {output:?}");
        let name = schemas.check(line, &output.json());
        if !["retry", "cancel", "submit", "wait"].contains(&line[0])
            && line[..2.min(line.len())] != ["module", "yank"]
        {
            let lines = dir_a.swarm(&[line, &["-o", "jsonl"]].concat()).finish();
            assert_eq!(lines.code, code, "{line:?}: {lines:?}");
            for text in lines.stdout.lines() {
                schemas.check_line(line, &name, &serde_json::from_str(text).unwrap());
            }
            let ids = dir_a.swarm(&[line, &["-o", "id"]].concat()).finish();
            assert!(
                ids.code == code && !ids.stdout.contains('{'),
                "{line:?}: {ids:?}"
            );
        }
        seen.insert(name);
    }
    // The node `carl` is down, so `invite --revoke` is incomplete and exits with 6.
    let changes: [(&[&str], i32); 5] = [
        (&["close"], 0),
        (&["add", "ssh://127.0.0.1:1"], 1),
        (&["invite", "--uses", "3"], 0),
        (&["invite", "--revoke"], 6),
        (&["remove", "ben"], 0),
    ];
    for (line, code) in changes {
        let output = dir_a.swarm(&[line, &["-o", "json"]].concat()).finish();
        assert_eq!(output.code, code, "{line:?}: {output:?}");
        seen.insert(schemas.check(line, &output.json()));
    }
    // Check that the commands above covered every schema.
    let rejected = dir_a.swarm(&["schema", "nonsense"]).finish();
    assert_eq!(rejected.code, 2, "{rejected:?}");
    let known = rejected
        .stderr
        .split("[possible values: ")
        .nth(1)
        .unwrap()
        .split(']')
        .next()
        .unwrap();
    let known: BTreeSet<String> = known
        .split(',')
        .map(|name| name.trim().to_owned())
        .filter(|name| name != "job")
        .collect();
    assert_eq!(known, seen);
}

#[test]
fn json_logs_are_complete() {
    let dir = TestDir::new();
    let _node = TestNode::start(&dir);
    let job = "name = \"echo\"\n[task.say]\nwasm = \"echo.wasm\"\nargs = [\"{{ index }}\"]\narray = \"0..20\"\n\
               [task.flood]\nwasm = \"flood.wasm\"\nlimits = { stdout = \"300KiB\", fuel = 1000 }\n";
    let done = dir.swarm(&["submit", "-", "--wait"]).stdin(job).finish();
    assert_eq!(done.code, 3, "{done:?}");
    let lines = dir
        .swarm(&["logs", "@last/say", "-o", "jsonl"])
        .finish()
        .stdout;
    let items: Vec<Value> = lines
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(
        (items.len(), &items[7]["task"], &items[7]["stdout"]["text"]),
        (20, &"say[7]".into(), &"7\n".into())
    );
    let whole = dir
        .swarm(&["logs", "@last/flood", "-o", "json"])
        .finish()
        .json();
    let flood = &whole["items"][0];
    assert_eq!(
        (
            &flood["state"],
            flood["stdout"]["text"].as_str().unwrap().len()
        ),
        (&"failed".into(), 300 << 10)
    );
    assert_eq!(
        dir.swarm(&["logs", "@last", "-o", "jsonl", "--prefix"])
            .finish()
            .code,
        2
    );
    assert_eq!(
        dir.swarm(&["logs", "@last", "--failed", "-o", "id"])
            .finish()
            .stdout,
        "flood\n"
    );
}
