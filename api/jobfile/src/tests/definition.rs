//! Jobs given as JSON or as values, and key paths in diagnostics.

use std::path::Path;

use swarm_protocol::workspace::{WorkspaceManifest, WorkspacePath, WorkspaceTask, WorkspaceUser};
use swarm_protocol::{Hash, JobFileText, JobSpec, codec};

use super::{fixture_path, options, parse_job};
use crate::{
    JobFileError, JobFileTable, JobReadyToSign, WorkspaceAttachment, parse_json, parse_value,
};

fn read_json(text: &str) -> Result<JobReadyToSign, JobFileError> {
    parse_json(text, &fixture_path("good"), "job.json", &options())
}

fn without_source(plan: JobReadyToSign) -> JobSpec {
    JobSpec {
        source: None,
        ..plan.spec
    }
}

#[test]
fn json_and_toml_give_the_same_job_with_keys_in_the_same_order() {
    let json = r#"{"name": "a", "task": {
        "second": {"matrix": {"y": [1, 2.5], "x": "0..2"}, "command": ["echo", "a\r\n\"b\u007f"]},
        "first": {"wasm": "hello.wasm"}}}"#;
    let toml = r#"name = "a"
        task.second = { matrix = { y = [1, 2.5], x = "0..2" }, command = ["echo", "a\r\n\"b\u007f"] }
        task.first.wasm = "hello.wasm""#;
    let from_json = read_json(json).unwrap();
    let Some(JobFileText::Text(source)) = &from_json.spec.source else {
        panic!("the source is short")
    };
    assert_eq!(
        parse_job(source, &fixture_path("good"), "source.toml").unwrap(),
        from_json
    );
    assert_eq!(
        without_source(from_json),
        without_source(parse_job(toml, &fixture_path("good"), "job.toml").unwrap())
    );
}

#[test]
fn json_without_a_toml_equivalent_is_refused_with_its_line() {
    let cases = [
        ("{\n\"name\": null}", "invalid type: null"),
        (
            "{\"name\": \"a\",\n\"name\": \"b\"}",
            "duplicate key `name`",
        ),
        ("{\n\"priority\": 18446744073709551615}", "too large"),
        ("\n[]", "expected an object"),
    ];
    for (json, expected) in cases {
        let diagnostic = read_json(json).unwrap_err().diagnostics().remove(0);
        assert!(diagnostic.message.contains(expected), "{diagnostic:?}");
        assert_eq!(diagnostic.line, Some(2), "{diagnostic:?}");
    }
}

#[test]
fn diagnostics_have_the_key_path_however_the_table_is_written() {
    let cases: [(&str, &[&str]); 8] = [
        (
            "resources.memory = 'lots'",
            &["task", "a", "resources", "memory"],
        ),
        (
            "resources = [{}, { memory = 'lots' }]",
            &["task", "a", "resources", "1", "memory"],
        ),
        (
            "[task.a.inputs.'x.txt']\nfile = 'missing'",
            &["task", "a", "inputs", "x.txt", "file"],
        ),
        (
            "[task.a.each]\nby = 2\nlines = 'missing'",
            &["task", "a", "each", "lines"],
        ),
        ("[task.a.stdin]", &["task", "a", "stdin"]),
        ("args = ['a', '{{ unknown }}']", &["task", "a", "args", "1"]),
        ("misspelt = 1", &["task", "a", "misspelt"]),
        ("[defaults]\ntimeout = 'soon'", &["defaults", "timeout"]),
    ];
    for (lines, expected) in cases {
        let text = format!("name = 'a'\n[task.a]\ncommand = ['ls']\n{lines}");
        let diagnostics = parse_job(&text, Path::new("."), "job.toml")
            .unwrap_err()
            .diagnostics();
        assert_eq!(diagnostics[0].key_path, expected, "{lines}");
    }
}

#[test]
fn diagnostic_for_a_value_has_no_line_and_can_name_an_option() {
    let task = JobFileTable::new()
        .with("command", vec!["ls"])
        .with("timeout", "soon");
    let job = JobFileTable::new()
        .with("name", "a")
        .with("task", JobFileTable::new().with("main", task));
    let error = parse_value(&job, Path::new("."), "the job", &options()).unwrap_err();
    assert_eq!(error.diagnostics()[0].line, None);
    assert_eq!(
        error.to_string(),
        "`timeout` must be a duration such as \"1m 30s\"\n --> task.main.timeout [value]"
    );
    let JobFileError::Invalid(problems) = error else {
        panic!("{error}")
    };
    let message = problems.first().message_for_option(Some("--timeout"));
    assert_eq!(message, "`--timeout` must be a duration such as \"1m 30s\"");
}

#[test]
fn attached_workspace_replaces_the_source_and_is_listed_among_the_blobs() {
    let plan = read_json(r#"{"name": "a", "task": {"main": {"command": ["bash"]}}}"#).unwrap();
    let user = WorkspaceUser {
        name: "anna".into(),
        uid: 1000,
        group_name: "anna".into(),
        gid: 1000,
    };
    let attachment = WorkspaceAttachment {
        in_place: None,
        manifest: &WorkspaceManifest::new(WorkspacePath::new("/work").unwrap(), user),
        tasks: &[WorkspaceTask::default(), WorkspaceTask::default()],
        labels: Some(vec!["a".into(), "b".into()]),
        delivery: &"plan",
        files: Vec::new(),
    };
    let JobReadyToSign { spec, blobs, .. } = plan.attach_workspace(attachment).unwrap();
    assert_eq!(spec.check(), Ok(()));
    assert_eq!((spec.tasks(), &spec.source), (2, &None));
    let others: Vec<Hash> = blobs
        .iter()
        .map(|it| it.hash)
        .filter(|it| *it != spec.blobs)
        .collect();
    assert_eq!(
        (others.len(), Hash::of(&codec::encode(&others))),
        (4, spec.blobs)
    );
}
