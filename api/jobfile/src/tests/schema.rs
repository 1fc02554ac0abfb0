//! Tests that the JSON Schema and the job file parser agree.

use std::fs;

use serde_json::{Value, json};

use super::super::{JobFileDiagnosticCode, JobFileError, json_schema, keys};
use super::environment::FakeSubmitter;
use super::invalid::{InvalidJobFile, invalid_job_files};
use super::{fixture_path, parse_job, read_fixtures};

/// Converts a job file to JSON for schema validation. Returns `None` for invalid TOML.
fn parse_as_json(text: &str) -> Option<Value> {
    let table: toml::Table = toml::from_str(text).ok()?;
    Some(toml_to_json(&toml::Value::Table(table)))
}

/// Converts TOML to JSON. Dates become objects instead of strings, because no key accepts a date.
fn toml_to_json(value: &toml::Value) -> Value {
    match value {
        toml::Value::String(text) => json!(text),
        toml::Value::Integer(integer) => json!(integer),
        toml::Value::Float(float) => json!(float),
        toml::Value::Boolean(boolean) => json!(boolean),
        toml::Value::Datetime(date) => json!({ "date": date.to_string() }),
        toml::Value::Array(items) => items.iter().map(toml_to_json).collect(),
        toml::Value::Table(table) => Value::Object(
            table
                .iter()
                .map(|(key, value)| (key.clone(), toml_to_json(value)))
                .collect(),
        ),
    }
}

fn validator() -> jsonschema::Validator {
    jsonschema::validator_for(&serde_json::to_value(json_schema()).unwrap()).unwrap()
}

#[test]
fn schema_accepts_every_valid_fixture() {
    let validator = validator();
    for (name, text) in read_fixtures(&fixture_path("good")) {
        let document = parse_as_json(&text).unwrap();
        let errors: Vec<String> = validator
            .iter_errors(&document)
            .map(|error| error.to_string())
            .collect();
        assert!(errors.is_empty(), "{name}: {errors:?}");
    }
}

#[test]
fn schema_rejects_structural_errors_but_not_semantic_ones() {
    let validator = validator();
    let mut seen = 0;
    for InvalidJobFile { name, text } in invalid_job_files() {
        let Err(JobFileError::Invalid(report)) = parse_job(&text, &fixture_path("bad"), &name)
        else {
            panic!("{name} should be invalid")
        };
        let accepted = parse_as_json(&text).is_some_and(|document| validator.is_valid(&document));
        // Errors that are detectable from the file's structure alone.
        let structural_codes = [
            JobFileDiagnosticCode::Syntax,
            JobFileDiagnosticCode::UnknownKey,
            JobFileDiagnosticCode::Type,
            JobFileDiagnosticCode::Missing,
        ];
        let is_structural = report
            .iter()
            .any(|diagnostic| structural_codes.contains(&diagnostic.code()));
        assert!(
            !(is_structural && accepted),
            "{name}: accepted by the schema, but the parser reports {report}"
        );
        seen += 1;
        // The schema may also reject out-of-range names and numbers, but never a file whose error
        // is semantic.
        let semantic_codes = [
            JobFileDiagnosticCode::Reference,
            JobFileDiagnosticCode::Cycle,
            JobFileDiagnosticCode::File,
            JobFileDiagnosticCode::Module,
            JobFileDiagnosticCode::Template,
            JobFileDiagnosticCode::Parameter,
        ];
        assert!(
            accepted || is_structural || !semantic_codes.contains(&report.first().code()),
            "{name}: rejected by the schema, although the error is semantic"
        );
    }
    assert!(seen >= 150, "{seen}");
}

#[test]
fn examples_and_documented_job_files_are_valid() {
    let validator = validator();
    let root = fixture_path("good").ancestors().nth(5).unwrap().to_owned();
    for example in ["hello", "wordcount", "fractal", "pi", "python", "tests"] {
        let text =
            fs::read_to_string(root.join("examples").join(example).join("job.toml")).unwrap();
        assert!(
            validator.is_valid(&parse_as_json(&text).unwrap()),
            "{example}"
        );
    }
    let guide = fs::read_to_string(root.join("docs/job-file.md")).unwrap();
    let blocks: Vec<&str> = guide
        .split("```toml\n")
        .skip(1)
        .map(|rest| rest.split("```").next().unwrap())
        .collect();
    assert!(!blocks.is_empty());
    for block in blocks {
        let errors: Vec<String> = validator
            .iter_errors(&parse_as_json(block).unwrap())
            .map(|error| error.to_string())
            .collect();
        assert!(errors.is_empty(), "{errors:?} in {block}");
        FakeSubmitter::default()
            .parse(block, &fixture_path("docs"))
            .unwrap_or_else(|error| panic!("{error}"));
    }
}

#[test]
fn schema_matches_snapshot() {
    insta::assert_snapshot!(
        "job-schema",
        serde_json::to_string_pretty(&json_schema()).unwrap()
    );
}

#[test]
fn every_key_is_documented() {
    let guide = fs::read_to_string(
        fixture_path("good")
            .ancestors()
            .nth(5)
            .unwrap()
            .join("docs/job-file.md"),
    )
    .unwrap();
    for key in keys::JOB_KEYS.names().chain(keys::TASK_KEYS.names()) {
        let written = [format!("`{key}`"), format!("\n{key} "), format!("\n[{key}")];
        assert!(
            written.iter().any(|written| guide.contains(written)),
            "{key}"
        );
    }
}
