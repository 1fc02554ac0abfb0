//! Resolves user-supplied job and node references: a full name, an id or an id prefix.
//!
//! Invariants:
//! - An exact job name takes precedence over an id prefix.
//! - Only ids may be abbreviated, to at least [`ID_DIGITS_MIN`] digits.
//! - An ambiguous reference selects nothing, and the error lists the candidates.
//!
//! See also: the daemon's `handle::submissions`, which tracks `@last`.

use std::collections::HashSet;

use swarm_protocol::{JobId, JobSummary};

use super::view::{NodeListEntry, run_digits};
use crate::display::{ID_DIGITS_MIN, short_hex, short_id, variant_name};
use crate::{ApiError, ErrorCode};

/// Maximum number of candidates listed in the error for an ambiguous reference.
const CANDIDATES_MAX: usize = 8;
/// Alias for the job most recently submitted through this node.
pub const LAST_JOB_ALIAS: &str = "@last";
/// Prefix of the error message for an unknown job.
pub const UNKNOWN_JOB_PREFIX: &str = "there is no job `";

/// Returns whether `text` is the job's id exactly as `swarm submit` prints it.
pub fn is_id_of(text: &str, job: &JobSummary) -> bool {
    text.starts_with(&job.name) && short_id(&job.name, job.job) == text
}

/// Resolves `text` to exactly one of `jobs`, which are sorted newest first. The jobs of
/// a run count as one, for which the latest stands.
pub fn resolve_job(text: &str, jobs: &[JobSummary]) -> Result<JobId, ApiError> {
    let matches_id = |job: &JobSummary| is_id_of(text, job);
    let matches_name = |job: &JobSummary| job.name == text;
    let matches_id_prefix =
        |job: &JobSummary| is_id_prefix(strip_job_name(&job.name, text), || job.job.to_hex());
    let mut matches = first_matches(jobs, &[&matches_id, &matches_name, &matches_id_prefix]);
    let mut runs = HashSet::new();
    matches.retain(|job| runs.insert(run_digits(&job.job.to_hex(), &job.labels).to_owned()));
    match matches.as_slice() {
        [] => Err(unknown_job_error(text, jobs)),
        [job] => Ok(job.job),
        candidates => Err(ambiguity_error(
            text,
            "jobs",
            candidates
                .iter()
                .map(|job| format_job_candidate(job))
                .collect(),
        )),
    }
}

/// Resolves `text` to exactly one of `nodes`, or `None` if no node matches.
pub fn resolve_node<'a>(
    text: &str,
    nodes: &'a [NodeListEntry],
) -> Result<Option<&'a NodeListEntry>, ApiError> {
    let matches_id = |node: &NodeListEntry| node.id.eq_ignore_ascii_case(text);
    // Match names and id prefixes with equal priority, so that a clash is reported as ambiguous.
    // Otherwise a node could impersonate another by taking its id prefix as a name.
    let name_or_short_id =
        |node: &NodeListEntry| node.name == text || is_id_prefix(text, || node.id.clone());
    match first_matches(nodes, &[&matches_id, &name_or_short_id]).as_slice() {
        [] => Ok(None),
        [node] => Ok(Some(node)),
        candidates => Err(ambiguity_error(
            text,
            "nodes",
            candidates
                .iter()
                .map(|node| format_node_candidate(node))
                .collect(),
        )),
    }
}

/// Returns the matches of the first matcher that matches anything.
fn first_matches<'a, T>(all: &'a [T], matchers: &[&dyn Fn(&T) -> bool]) -> Vec<&'a T> {
    let mut results = matchers
        .iter()
        .map(|matcher| all.iter().filter(|it| matcher(it)).collect::<Vec<_>>());
    results.find(|found| !found.is_empty()).unwrap_or_default()
}

/// Returns whether `text` is a prefix of the hex id and has at least [`ID_DIGITS_MIN`] digits.
fn is_id_prefix(text: &str, hex: impl Fn() -> String) -> bool {
    let is_digits =
        text.len() >= ID_DIGITS_MIN && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_digits && hex().starts_with(&text.to_ascii_lowercase())
}

/// Strips the job name: `poster-3fa9c1` becomes `3fa9c1`. Text without that prefix is returned
/// unchanged.
fn strip_job_name<'a>(name: &str, text: &'a str) -> &'a str {
    text.strip_prefix(name)
        .and_then(|rest| rest.strip_prefix('-'))
        .unwrap_or(text)
}

fn unknown_job_error(text: &str, jobs: &[JobSummary]) -> ApiError {
    let suggestion = jobs
        .iter()
        .find(|job| !text.is_empty() && job.name.starts_with(text));
    let suggestion = suggestion
        .map(|job| format!("; did you mean `{}`?", job.name))
        .unwrap_or_default();
    if text
        .rsplit_once('-')
        .is_some_and(|(_, digits)| is_id_prefix(digits, || digits.to_ascii_lowercase()))
    {
        let message = format!("job `{text}` has expired, or was never submitted to this swarm");
        return ApiError::new(ErrorCode::NotFound, message).hint("run `swarm ls` to list the jobs");
    }
    ApiError::new(
        ErrorCode::NotFound,
        format!("{UNKNOWN_JOB_PREFIX}{text}`{suggestion}"),
    )
    .hint("run `swarm ls` to list the jobs")
}

fn format_job_candidate(job: &JobSummary) -> String {
    format!(
        "{} {}",
        short_id(&job.name, job.job),
        variant_name(&job.status.state())
    )
}

fn format_node_candidate(node: &NodeListEntry) -> String {
    format!("{} {} {}", short_hex(&node.id), node.name, node.state)
}

fn ambiguity_error(text: &str, kind: &str, lines: Vec<String>) -> ApiError {
    let mut list: Vec<String> = lines
        .iter()
        .take(CANDIDATES_MAX)
        .map(|line| format!("  {line}"))
        .collect();
    if lines.len() > CANDIDATES_MAX {
        list.push(format!("  and {} more", lines.len() - CANDIDATES_MAX));
    }
    let message = format!(
        "`{text}` matches {} {kind}:\n{}",
        lines.len(),
        list.join("\n")
    );
    let first = lines
        .first()
        .and_then(|line| line.split(' ').next())
        .unwrap_or_default();
    ApiError::new(ErrorCode::NotFound, message)
        .hint(format!("select one by its id, such as {first}"))
}

#[cfg(test)]
mod tests {
    use crate::view::NodeState;
    use swarm_protocol::workspace::CONTINUES_LABEL;
    use swarm_protocol::{JobStatus, NodeId};

    use super::*;

    fn job(name: &str, first: u8) -> JobSummary {
        let mut bytes = [7; 32];
        bytes[0] = first;
        JobSummary {
            parent: None,
            job: JobId::from_bytes(bytes),
            name: name.into(),
            submitted_unix_ms: 0,
            submitter: NodeId::from_bytes([1; 32]),
            labels: std::collections::BTreeMap::new(),
            priority: 0,
            status: JobStatus {
                stages: Vec::new(),
                stop: None,
                findings: Default::default(),
                audit: Default::default(),
            },
        }
    }

    fn node(name: &str, id: &str) -> NodeListEntry {
        NodeListEntry {
            id: id.into(),
            name: name.into(),
            state: NodeState::Alive,
            slots: 1,
            slots_free: 1,
            ..NodeListEntry::default()
        }
    }

    #[test]
    fn name_of_a_continued_job_resolves_to_the_continuation() {
        let mut jobs = [job("poster", 0xac), job("poster", 0xab)];
        assert!(resolve_job("poster", &jobs).is_err());
        jobs[0]
            .labels
            .insert(CONTINUES_LABEL.to_owned(), "ab0707070707".to_owned());
        assert_eq!(resolve_job("poster", &jobs), Ok(jobs[0].job));
    }

    #[test]
    fn job_resolves_by_full_name_or_id_prefix() {
        let jobs = [job("poster", 0xab), job("sweep", 0xac)];
        let id = short_id("poster", jobs[0].job);
        assert_eq!(id, "poster-ab0707070707");
        for text in [
            "poster",
            &id,
            "poster-ab0707",
            "ab0707",
            "AB0707",
            &jobs[0].job.to_hex(),
        ] {
            assert_eq!(resolve_job(text, &jobs), Ok(jobs[0].job), "{text}");
        }
        for text in [
            "",
            "pos",
            "poster-",
            "poster-ab070",
            "ab070",
            "sweep-ab0707",
            "nope",
            "poster-ab0707ff",
        ] {
            assert_eq!(
                resolve_job(text, &jobs).unwrap_err().code,
                ErrorCode::NotFound,
                "{text}"
            );
        }
    }

    #[test]
    fn unknown_job_id_is_reported_as_possibly_expired() {
        let error = resolve_job("poster-ab0707070707", &[job("sweep", 1)]).unwrap_err();
        assert_eq!(
            error.message,
            "job `poster-ab0707070707` has expired, or was never submitted to this swarm"
        );
    }

    #[test]
    fn job_names_are_not_matched_by_prefix() {
        let jobs = [job("train-10", 1), job("sweep", 2), job("sweep-1", 3)];
        assert_eq!(resolve_job("sweep", &jobs), Ok(jobs[1].job));
        let error = resolve_job("train-1", &jobs).unwrap_err();
        assert_eq!(
            error.message,
            "there is no job `train-1`; did you mean `train-10`?"
        );
    }

    #[test]
    fn job_name_takes_precedence_over_id_prefix() {
        let jobs = [
            job("poster", 0xab),
            job("ab0707", 1),
            job("poster-ab0707", 2),
        ];
        assert_eq!(resolve_job("ab0707", &jobs), Ok(jobs[1].job));
        assert_eq!(resolve_job("poster-ab0707", &jobs), Ok(jobs[2].job));
        // The id that `swarm submit` printed always resolves to that job, whatever later jobs are
        // named.
        let jobs = [job("poster", 0xab), job("poster-ab0707070707", 1)];
        assert_eq!(resolve_job("poster-ab0707070707", &jobs), Ok(jobs[0].job));
    }

    #[test]
    fn duplicate_job_name_is_ambiguous() {
        let jobs = [job("poster", 0xab), job("poster", 0xac)];
        let failure = resolve_job("poster", &jobs).unwrap_err();
        assert_eq!(failure.code, ErrorCode::NotFound);
        assert!(
            failure.message.contains("poster-ab0707070707")
                && failure.message.contains("poster-ac0707070707")
        );
    }

    #[test]
    fn node_resolves_by_full_name_or_id_prefix() {
        let three = "3".repeat(64);
        let other = "4".repeat(64);
        let nodes = [
            node("anna", &three),
            node("ben", &other),
            node("ben", &"5".repeat(64)),
            node("444444", "6"),
        ];
        let id = |text: &str| {
            resolve_node(text, &nodes)
                .unwrap()
                .map(|node| node.id.as_str())
        };
        assert_eq!(
            [id("anna"), id("333333"), id(&three)],
            [Some(three.as_str()); 3]
        );
        assert_eq!(
            [id("3"), id("33333"), id("an"), id("Anna"), id("")],
            [None; 5]
        );
        assert_eq!(id("4444444"), Some(other.as_str()));
        assert!(
            resolve_node("444444", &nodes).is_err(),
            "one node's name is a prefix of another node's id, so it is ambiguous"
        );
        let error = resolve_node("ben", &nodes).unwrap_err();
        assert!(
            error
                .message
                .starts_with("`ben` matches 2 nodes:\n  444444444444 ben alive\n"),
            "{error}"
        );
    }
}
