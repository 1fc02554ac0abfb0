//! Tests of the valid and invalid job files in `api/jobfile/tests/jobfiles/`.

mod definition;
mod environment;
mod files;
mod invalid;
mod limits;
mod schema;
mod template;
mod valid;

use std::fs;
use std::path::{Path, PathBuf};

use swarm_protocol::{Hash, OutputFileSpec, PlacementConstraint};

use super::{
    FoundFileVerdict, JobFileError, JobFileLoadOptions, JobReadyToSign, UserFileRules, parse,
};

/// A stub module validator that checks only the WebAssembly header.
fn check_wasm_header(bytes: &[u8], _entry: &str) -> Result<u64, String> {
    if bytes.starts_with(b"\0asm\x01\0\0\0") {
        Ok(0)
    } else {
        Err("it does not begin with `\\0asm`".to_owned())
    }
}

/// A stub resolver that knows two published modules.
fn resolve_test_module(reference: &str) -> Result<Hash, String> {
    match reference {
        "sh.example.loudify@1" => Ok(Hash::of(b"loud")),
        _ => Err(format!("no module `{reference}` is published")),
    }
}

fn fixture_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/jobfiles")
        .join(name)
}

/// Rules that send every file.
struct SendEveryFile;

impl UserFileRules for SendEveryFile {
    fn check_named(&self, _: &Path, _: &str) -> Result<Option<String>, String> {
        Ok(None)
    }

    fn judge_found(&self, _: &Path, _: &Path) -> Result<FoundFileVerdict, String> {
        Ok(FoundFileVerdict::Sent)
    }

    fn origin_of_content(&self, _: &Path, _: &str) -> Option<String> {
        None
    }

    fn hash(
        &self,
        _: &fs::File,
        _: &fs::Metadata,
        read: &dyn Fn() -> std::io::Result<(Hash, u64)>,
    ) -> std::io::Result<(Hash, u64)> {
        read()
    }
}

fn unrestricted(_: &Path) -> Box<dyn UserFileRules> {
    Box::new(SendEveryFile)
}

fn options() -> JobFileLoadOptions<'static> {
    JobFileLoadOptions {
        name: None,
        param_values: Vec::new(),
        user_files: Some(crate::tests::unrestricted),
        list_memory_bytes_max: None,
        validate: &check_wasm_header,
        resolve: &resolve_test_module,
        submitter: None,
    }
}

fn parse_job(text: &str, base: &Path, file_name: &str) -> Result<JobReadyToSign, JobFileError> {
    parse(text, base, file_name, &options())
}

/// Returns the name and text of each job file in a directory, sorted by name.
fn read_fixtures(dir: &Path) -> Vec<(String, String)> {
    let paths = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = paths
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "toml")
        })
        .map(|path| {
            (
                path.file_stem().unwrap().to_str().unwrap().to_owned(),
                fs::read_to_string(&path).unwrap(),
            )
        })
        .collect();
    files.sort();
    assert!(!files.is_empty());
    files
}

#[test]
fn missing_job_file_error_includes_the_path() {
    let options = JobFileLoadOptions {
        name: None,
        param_values: Vec::new(),
        user_files: Some(crate::tests::unrestricted),
        list_memory_bytes_max: None,
        validate: &check_wasm_header,
        resolve: &resolve_test_module,
        submitter: None,
    };
    let error = super::load(Path::new("/nowhere/job.toml"), &options).unwrap_err();
    assert_eq!(error.to_string(), "`/nowhere/job.toml` does not exist");
}

#[test]
fn name_override_is_applied_and_validated() {
    let named = |name: &str| {
        let options = JobFileLoadOptions {
            name: Some(name.to_owned()),
            param_values: Vec::new(),
            user_files: Some(crate::tests::unrestricted),
            list_memory_bytes_max: None,
            validate: &check_wasm_header,
            resolve: &resolve_test_module,
            submitter: None,
        };
        super::load(&fixture_path("good/smallest.toml"), &options)
    };
    assert_eq!(named("other").unwrap().spec.name, "other");
    assert!(matches!(named("No!"), Err(JobFileError::InvalidName(_))));
}

#[test]
fn published_module_is_referenced_by_hash_and_not_uploaded() {
    let text = "name = \"a\"\n[task.a]\nwasm = \"sh.example.loudify@1\"";
    let plan = parse_job(text, Path::new("."), "job.toml").unwrap();
    assert_eq!(
        plan.spec.stages[0].program.as_module().unwrap().wasm,
        Hash::of(b"loud")
    );
    assert!(plan.blobs.iter().all(|blob| blob.hash != Hash::of(b"loud")));
}

#[test]
fn command_has_generous_default_limits_unless_overridden() {
    let read = |extra_keys: &str| {
        let text = format!("name = \"a\"\n[task.a]\ncommand = [\"ffmpeg\"]\n{extra_keys}");
        let stage = parse_job(&text, Path::new("."), "job.toml")
            .unwrap()
            .spec
            .stages
            .remove(0);
        (
            stage.run_ms_max,
            stage.resources.memory_bytes_max,
            stage.outputs,
        )
    };
    let all_files = ["*", ".*"].map(|pattern| OutputFileSpec {
        required: false,
        ..OutputFileSpec::required(pattern)
    });
    assert_eq!(read(""), (366 * 86_400_000, None, all_files.into()));
    let explicit = read("timeout = \"2h\"\nresources.memory = \"1GiB\"\noutputs = [\"pages/\"]");
    assert_eq!(
        explicit,
        (
            7_200_000,
            Some(1 << 30),
            vec![OutputFileSpec::required("pages")]
        )
    );
}

#[test]
fn command_sets_program_arguments_and_placement_condition() {
    let read = |task: &str| {
        parse_job(
            &format!("name = \"a\"\n[task.a]\n{task}"),
            Path::new("."),
            "job.toml",
        )
    };
    let plan =
        read("command = [\"ffmpeg\", \"-i\", \"{{ index }}\"]\nargs = [\"-y\"]\nresources.memory = \"8GiB\"").unwrap();
    let stage = &plan.spec.stages[0];
    assert_eq!(
        (
            stage.program.as_process().unwrap().command.as_str(),
            stage.args.join(" ").as_str()
        ),
        ("ffmpeg", "-i {{ index }} -y")
    );
    assert_eq!(
        stage.options.placement.require[0].to_string(),
        "command.ffmpeg exists"
    );
    assert!(plan.spec.check().is_ok() && !stage.program.as_process().unwrap().network);
    let stage = &read("command = [\"curl\"]\nnetwork = true")
        .unwrap()
        .spec
        .stages[0];
    assert!(
        stage.program.as_process().unwrap().network
            && stage
                .options
                .placement
                .require
                .contains(&PlacementConstraint::allows_network())
    );
    for invalid in [
        "command = []",
        "command = [\"/bin/sh\"]",
        "command = \"ls\"",
        "command = [\"ls\"]\nscript = \"a.py\"",
    ] {
        assert!(read(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn input_gathers_uniquely_named_outputs_of_many_tasks() {
    let text = "name = \"a\"\n[task.a]\ncommand = [\"a\"]\narray = \"0..20000\"\noutputs = [\"{{ index }}.txt\"]\n\
                [task.b]\ncommand = [\"b\"]\ninputs.all = { from = \"a\", path = \"*.txt\" }";
    parse_job(text, Path::new("."), "job.toml").unwrap();
}

#[test]
fn oversized_module_is_rejected_without_being_read() {
    let base = tempfile::tempdir().unwrap();
    let file = fs::File::create(base.path().join("huge.wasm")).unwrap();
    file.set_len(super::MODULE_BYTES_MAX + 1).unwrap();
    let error = parse_job(
        "name = \"a\"\n[task.a]\nwasm = \"huge.wasm\"",
        base.path(),
        "job.toml",
    )
    .unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("`huge.wasm` (task a) exceeds the size limit of 128.0 MiB\n"),
        "{error}"
    );
}

#[test]
fn oversized_or_binary_job_file_is_rejected() {
    let base = tempfile::tempdir().unwrap();
    let options = JobFileLoadOptions {
        name: None,
        param_values: Vec::new(),
        user_files: Some(crate::tests::unrestricted),
        list_memory_bytes_max: None,
        validate: &check_wasm_header,
        resolve: &resolve_test_module,
        submitter: None,
    };
    let load = |bytes: &[u8]| {
        let path = base.path().join("job.toml");
        fs::write(&path, bytes).unwrap();
        super::load(&path, &options).unwrap_err()
    };
    assert!(matches!(
        load(&vec![b' '; super::JOB_FILE_BYTES_MAX + 1]),
        JobFileError::TooLarge(_)
    ));
    assert!(matches!(
        load(b"name = \"\xff\""),
        JobFileError::NotText(..)
    ));
}

/// Malformed job files may be rejected, but must never cause a panic.
#[test]
fn truncated_or_mutated_job_files_do_not_panic() {
    for (_, text) in read_fixtures(&fixture_path("good")) {
        for at in text.char_indices().map(|(at, _)| at) {
            let _ = parse_job(&text[..at], &fixture_path("good"), "cut.toml")
                .map_err(|error| error.to_string());
            for other in ["\"", "{{", "\u{0}", "é", "]"] {
                let mutated = format!("{}{other}{}", &text[..at], &text[at..]);
                let _ = parse_job(&mutated, &fixture_path("good"), "bent.toml")
                    .map_err(|error| error.to_string());
            }
        }
    }
}

#[test]
fn deeply_nested_toml_is_rejected() {
    let deep = [
        format!("name = {}{}", "[".repeat(100_000), "]".repeat(100_000)),
        format!("name = {}1{}", "{a=".repeat(100_000), "}".repeat(100_000)),
        format!("a{} = 1", ".a".repeat(500_000)),
        format!("[a{}]", ".a".repeat(500_000)),
        format!("[[a{}]]", ".a".repeat(500_000)),
        (0..1000)
            .map(|depth| format!("[a{}]\n", ".a".repeat(depth)))
            .collect(),
    ];
    for text in deep {
        parse_job(&text, Path::new("."), "deep.toml").unwrap_err();
    }
}
