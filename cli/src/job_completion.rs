//! Completes job ids in a shell, by asking the local node.

use std::ffi::OsStr;
use std::time::Duration;

use clap_complete::{ArgValueCompleter, CompletionCandidate};
use swarm_api::RemoteNodeClient;
use swarm_jobfile::text::expand_tilde;

use crate::args::GlobalArgs;
use crate::node::local_node_dir;

/// Timeout for fetching job ids to complete. Short, because the user's shell is blocked meanwhile.
const JOB_IDS_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of job ids offered as completions.
const CANDIDATES_MAX: usize = 100;

/// Returns a completer for job ids, which it fetches from the node.
pub(super) fn complete_jobs() -> ArgValueCompleter {
    ArgValueCompleter::new(|prefix: &OsStr| {
        let prefix = prefix.to_string_lossy().into_owned();
        let mut ids = fetch_job_ids().unwrap_or_default();
        ids.push("@last".to_owned());
        let matching = ids.into_iter().filter(|id| id.starts_with(&prefix));
        matching
            .take(CANDIDATES_MAX)
            .map(CompletionCandidate::new)
            .collect()
    })
}

/// Fetches the ids of all jobs from the node, or returns `None` on an error or timeout.
fn fetch_job_ids() -> Option<Vec<String>> {
    let node = std::env::var_os("SWARM_NODE").map(|dir| expand_tilde(dir.into()));
    let global = GlobalArgs {
        node,
        ..GlobalArgs::default()
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .ok()?;
    runtime.block_on(async {
        // Completion must not ask for a password.
        let client = RemoteNodeClient::new(&local_node_dir(&global).ok()?);
        let jobs = tokio::time::timeout(JOB_IDS_TIMEOUT, client.jobs())
            .await
            .ok()?
            .ok()?;
        Some(jobs.items.into_iter().map(|job| job.id).collect())
    })
}
