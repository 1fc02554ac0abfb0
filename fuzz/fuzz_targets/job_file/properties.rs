//! What must hold for every input of the job file reader: nothing panics, and an accepted job
//! survives value → TOML text → value.
//!
//! See also: `api/jobfile/tests/fuzz_seeds.rs` includes this file, and checks the seeds without
//! libFuzzer.

use std::fs;
use std::path::{Path, PathBuf};

use swarm_jobfile::{
    JobFileError, JobFileLoadOptions, JobFileTable, JobReadyToSign, parse, parse_json,
};
use swarm_protocol::Hash;

/// Valid job files, and the small modules and inputs that they name.
const FIXTURES: &str = "api/jobfile/tests/jobfiles/good";

/// Reads `bytes` as TOML and as JSON, and returns whether either was accepted.
pub(crate) fn check(bytes: &[u8], repository: &Path) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return false;
    };
    let base = repository.join(FIXTURES);
    let options = JobFileLoadOptions {
        name: None,
        param_values: Vec::new(),
        // An input must not read files outside the fixtures.
        user_files: None,
        list_memory_bytes_max: None,
        validate: &|_module, _entry| Ok(0),
        resolve: &|reference| Ok(Hash::of(reference.as_bytes())),
        submitter: None,
    };
    let is_toml = is_accepted(parse(text, &base, "job.toml", &options));
    // Check the round trip only if the text also deserializes as a `JobFileTable`, which cannot hold
    // every TOML value, such as `nan`.
    if is_toml && let Ok(job) = toml::from_str(text) {
        assert_round_trip(&job);
    }
    let is_json = is_accepted(parse_json(text, &base, "job.json", &options));
    if is_json {
        assert_round_trip(&serde_json::from_str(text).expect("the reader has accepted this JSON"));
    }
    is_toml || is_json
}

/// The job files of the examples and the fixtures, each as TOML and as JSON.
pub(crate) fn seeds(repository: &Path) -> Vec<String> {
    let examples = entries(&repository.join("examples")).map(|example| example.join("job.toml"));
    let candidates = examples.chain(entries(&repository.join(FIXTURES)));
    let job_files =
        candidates.filter(|path| path.is_file() && path.extension() == Some("toml".as_ref()));
    let mut seeds = Vec::new();
    for path in job_files {
        let text = fs::read_to_string(path).expect("the job file is readable");
        let job: JobFileTable = toml::from_str(&text).expect("the job file is valid TOML");
        seeds.push(serde_json::to_string(&job).expect("JSON can represent a job"));
        seeds.push(text);
    }
    seeds
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).expect("the directory exists");
    entries.map(|entry| entry.expect("the directory is readable").path())
}

/// Returns whether the job file was accepted. If not, formats the error too, because quoting the
/// offending source line slices the text and could panic.
fn is_accepted(result: Result<JobReadyToSign, JobFileError>) -> bool {
    let Err(error) = result else { return true };
    assert!(!error.to_string().is_empty() && !error.diagnostics().is_empty());
    false
}

fn assert_round_trip(job: &JobFileTable) {
    let text = job.to_toml();
    assert_eq!(
        toml::from_str::<JobFileTable>(&text).as_ref(),
        Ok(job),
        "{text}"
    );
}
