//! Builds the definition of the job that runs calls of a `#[task]` function.

use serde_json::{Value, json};

use crate::fork_join::report::REPORT_FILE;
use crate::task::{DYNAMIC_TASKS_ENV, TaskEntry, WORKER_MODE_ENV};

/// The job for calls of `entry`. Each task reads its calls from `/in/calls` and writes `results`.
/// The calls that they gather are distributed over `tasks_max` tasks per generation.
///
/// # Panics
///
/// If `#[task(…)]` sets a key that the SDK needs for itself.
pub(crate) fn job_definition(entry: &TaskEntry, is_module: bool, tasks_max: usize) -> Value {
    let mut task = (entry.keys)();
    let is_dynamic = task["dynamic"] == true;
    if is_module {
        set_key(&mut task, &["wasm"], json!("program.wasm"));
    } else {
        set_key(
            &mut task,
            &["command"],
            json!(["sh", "-c", "exec /in/program"]),
        );
        set_key(&mut task, &["persistent"], json!(true));
        set_key(
            &mut task,
            &["inputs", "program"],
            json!({ "file": "program" }),
        );
    }
    set_key(&mut task, &["each"], json!({ "files": "calls/*" }));
    set_key(&mut task, &["inputs", "calls"], json!({ "item": true }));
    set_key(&mut task, &["env", WORKER_MODE_ENV], json!("1"));
    if is_dynamic {
        set_key(&mut task, &["env", DYNAMIC_TASKS_ENV], json!("1"));
        let optional = json!({ "required": false });
        let outputs = json!({ "results": optional, REPORT_FILE: optional });
        set_key(&mut task, &["outputs"], outputs);
    } else {
        set_key(&mut task, &["outputs"], json!(["results"]));
    }
    let name = entry
        .name
        .rsplit("::")
        .next()
        .unwrap_or_default()
        .to_lowercase()
        .replace('_', "-");
    let mut job = json!({ "name": name.trim_matches('-'), "task": { "call": task } });
    if is_dynamic {
        job["task"]["call"]["fork_join_tasks"] = json!(tasks_max);
        // A parent may handle the failures of its children, so they must not stop the job. A
        // percentage would be relative to the first generation.
        job["max_failures"] = json!(u32::MAX);
    }
    job
}

/// Restricts a job to the node with this id, in addition to its other conditions.
pub(crate) fn require_node(job: &mut Value, node: &str) {
    let required = &mut job["task"]["call"]["where"]["require"];
    let mut conditions = match required.take() {
        Value::Array(conditions) => conditions,
        Value::Null => Vec::new(),
        condition => vec![condition],
    };
    conditions.push(json!(format!("node = {node}")));
    *required = Value::Array(conditions);
}

/// Builds a table from values and their dotted keys. Called by the code that `#[task(…)]`
/// generates.
///
/// # Panics
///
/// If a key is set twice.
pub fn table(entries: Vec<(&[&str], Value)>) -> Value {
    let mut table = json!({});
    for (key, value) in entries {
        set_key(&mut table, key, value);
    }
    table
}

/// Sets a dotted key, and creates the tables that lead to it. Tables are merged.
fn set_key(table: &mut Value, key: &[&str], value: Value) {
    let conflict = || {
        format!(
            "`{}` conflicts with another key of #[task(…)]",
            key.join(".")
        )
    };
    let mut slot = &mut *table;
    for part in key {
        assert!(slot.is_object() || slot.is_null(), "{}", conflict());
        slot = &mut slot[*part];
    }
    match value {
        Value::Object(entries) if slot.is_object() => {
            for (name, value) in entries {
                set_key(table, &[key, &[&name]].concat(), value);
            }
        }
        value => {
            assert!(slot.is_null(), "{}", conflict());
            *slot = value;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(keys: fn() -> Value) -> TaskEntry {
        TaskEntry {
            name: "app::count_words",
            keys,
            run: |_| Vec::new(),
        }
    }

    #[test]
    fn attribute_keys_are_merged_with_those_of_the_sdk() {
        let keys = || {
            table(vec![
                (&["env", "LEVEL"], json!("warn")),
                (&["dynamic"], json!(true)),
            ])
        };
        let job = job_definition(&entry(keys), true, 32);
        assert_eq!(job["name"], "count-words");
        assert_eq!(
            job["task"]["call"]["env"],
            json!({ "LEVEL": "warn", WORKER_MODE_ENV: "1", DYNAMIC_TASKS_ENV: "1" })
        );
    }

    #[test]
    fn tables_of_the_same_key_are_merged() {
        let merged = table(vec![
            (&["resources", "memory"], json!("1GiB")),
            (&["resources"], json!({ "slots": 2 })),
        ]);
        assert_eq!(merged["resources"], json!({ "memory": "1GiB", "slots": 2 }));
    }

    #[test]
    fn required_node_is_added_to_other_conditions() {
        let keys = || json!({ "where": { "require": ["arch = x86_64"] } });
        let mut job = job_definition(&entry(keys), true, 32);
        require_node(&mut job, "3fa9c1");
        assert_eq!(
            job["task"]["call"]["where"]["require"],
            json!(["arch = x86_64", "node = 3fa9c1"])
        );
    }

    #[test]
    #[should_panic(expected = "`outputs` conflicts with another key")]
    fn attribute_cannot_override_a_key_of_the_sdk() {
        job_definition(&entry(|| json!({ "outputs": ["log"] })), true, 32);
    }
}
