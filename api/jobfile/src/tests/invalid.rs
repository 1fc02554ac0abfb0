//! Tests of the invalid job files in `tests/jobfiles/bad/*.cases`. Each case is the line `=== NAME`,
//! the job file, the line `--- error`, and the full error message.
//!
//! With `INSTA_UPDATE=always`, as for snapshots, the recorded messages are replaced by the actual
//! ones. A new case needs no message until then.

use std::path::PathBuf;
use std::{env, fs};

use super::{fixture_path, parse_job};
use crate::JobFileError;

const NAME_PREFIX: &str = "=== ";
const ERROR_SEPARATOR: &str = "--- error\n";

pub(super) struct InvalidJobFile {
    pub(super) name: String,
    pub(super) text: String,
}

/// Returns the cases of all topics.
pub(super) fn invalid_job_files() -> Vec<InvalidJobFile> {
    topics()
        .iter()
        .flat_map(|(_, recorded)| parse_cases(recorded))
        .collect()
}

#[test]
fn invalid_job_files_have_their_recorded_errors() {
    let is_updating = env::var("INSTA_UPDATE").is_ok_and(|value| value == "always");
    for (path, recorded) in topics() {
        let cases: Vec<_> = parse_cases(&recorded).iter().map(format_case).collect();
        let actual = cases.join("\n");
        if is_updating {
            fs::write(&path, actual).unwrap();
            continue;
        }
        for case in cases {
            assert!(
                recorded.contains(&case),
                "a case of {path:?} is now:\n{case}"
            );
        }
        assert_eq!(actual, recorded, "{path:?}");
    }
}

#[test]
fn carriage_returns_do_not_change_an_error() {
    let text = "name = \"bad\"\n[task.hello]\nwsam = \"hello.wasm\"\n";
    assert_eq!(
        error_of("a", &text.replace('\n', "\r\n")),
        error_of("a", text)
    );
}

/// Returns the path and contents of each file of cases.
fn topics() -> Vec<(PathBuf, String)> {
    let topics: Vec<_> = fs::read_dir(fixture_path("bad"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension() == Some("cases".as_ref()))
        .map(|path| (path.clone(), fs::read_to_string(path).unwrap()))
        .collect();
    assert!(!topics.is_empty());
    topics
}

fn parse_cases(recorded: &str) -> Vec<InvalidJobFile> {
    let cases = recorded.strip_prefix(NAME_PREFIX).unwrap();
    cases
        .split(&format!("\n{NAME_PREFIX}"))
        .map(|case| {
            let (name, rest) = case.split_once('\n').unwrap();
            let text = rest
                .split_once(ERROR_SEPARATOR)
                .map_or(rest, |(text, _)| text);
            InvalidJobFile {
                name: name.to_owned(),
                text: text.to_owned(),
            }
        })
        .collect()
}

fn format_case(InvalidJobFile { name, text }: &InvalidJobFile) -> String {
    let error = error_of(name, text);
    format!(
        "{NAME_PREFIX}{name}\n{text}{ERROR_SEPARATOR}{}\n",
        error.trim_end()
    )
}

fn error_of(name: &str, text: &str) -> String {
    let error = parse_job(text, &fixture_path("bad"), &format!("{name}.toml")).expect_err(name);
    assert!(matches!(error, JobFileError::Invalid(_)), "{name}: {error}");
    error.to_string()
}
