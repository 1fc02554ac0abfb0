//! Tells the user which nodes are left out of a job, and why.
//!
//! See also: `swarm_client::follow` reports jobs that no node runs.

use swarm_api::view::{ExcludedNode, ExcludedNodesReport};

use super::output::sanitize;

/// Maximum number of nodes listed. The rest are only counted.
const NODES_LISTED_MAX: usize = 16;
/// Maximum number of stages named for one node. The rest are only counted.
const STAGES_LISTED_MAX: usize = 3;

/// Formats one sentence for each node that is left out, beginning with the unrequested exclusions.
pub(super) fn describe_excluded_nodes(report: &ExcludedNodesReport) -> Vec<String> {
    let mut nodes: Vec<_> = report.excluded_nodes.iter().collect();
    nodes.sort_by_key(|node| node.requested);
    let unlisted = nodes.len().saturating_sub(NODES_LISTED_MAX);
    let listed = nodes.into_iter().take(NODES_LISTED_MAX).map(describe_node);
    listed
        .chain((unlisted > 0).then(|| format!("and {unlisted} more")))
        .collect()
}

fn describe_node(node: &ExcludedNode) -> String {
    let stages = match node.stages.len() {
        0 => String::new(),
        1..=STAGES_LISTED_MAX => format!(" (for `{}`)", node.stages.join("`, `")),
        count => format!(" (for {count} stages)"),
    };
    sanitize(&format!("{} {}{stages}", node.name, node.reason))
}
