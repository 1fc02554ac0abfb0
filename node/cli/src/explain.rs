//! `swarm explain`: reports why a job or task is pending or failed, and suggests a next step.

use swarm_api::ApiError;
use swarm_api::display::variant_name;
use swarm_api::view::{EXPLANATION_SCHEMA, JobStatusExplanation};
use swarm_client::SwarmClient;
use swarm_client::selector::JobOrTaskSelector;
use swarm_client::tree::JobTree;
use swarm_protocol::JobState;

use super::args::{self, GlobalArgs};
use super::excluded_nodes::describe_excluded_nodes;
use super::output::{CliOutputFormat, SchemaTaggedJson, json_line, print, sanitize};

/// Runs `swarm explain`.
pub(super) async fn explain(
    client: &SwarmClient,
    global: &GlobalArgs,
    args: &args::ExplainArgs,
) -> Result<(), ApiError> {
    let target = JobOrTaskSelector::parse(&args.target)?;
    let tree = JobTree::fetch(client, &target.job).await?;
    let selected = tree.select(&target)?;
    // A stage may span generations, of which the first that has not succeeded says the most.
    let unsuccessful = selected
        .iter()
        .find(|(job, _)| job.item.state != JobState::Done);
    let (job, tasks) = match unsuccessful.or(selected.first()) {
        Some((job, it)) if !target.is_whole_job() => (*job, Some((it.stage, it.tasks.clone()))),
        _ => (tree.decisive(), None),
    };
    let explanation = client.explain(&job.item.job, tasks).await?;
    print(&match global.output {
        CliOutputFormat::Table => format_explanation(&explanation),
        CliOutputFormat::Json => json_line(&SchemaTaggedJson {
            schema: EXPLANATION_SCHEMA,
            content: &explanation,
        })?,
        CliOutputFormat::Jsonl => explanation
            .reasons
            .iter()
            .map(json_line)
            .collect::<Result<_, _>>()?,
        CliOutputFormat::Id => format!("{}\n", explanation.id),
    })
}

/// Formats an explanation as the job's state, one line per reason, and a hint.
fn format_explanation(explanation: &JobStatusExplanation) -> String {
    let JobStatusExplanation {
        id,
        state,
        done,
        tasks,
        reasons,
        unsampled_shards,
        hint,
        exclusions,
        ..
    } = explanation;
    let mut text = format!("{id}: {}, {done} of {tasks} done\n", variant_name(state));
    if reasons.is_empty() {
        text.push_str("  no blockers known to this node\n");
    }
    reasons
        .iter()
        .for_each(|reason| text.push_str(&format!("  {}\n", sanitize(&reason.text))));
    for (stage, groups) in unsampled_shards {
        text.push_str(&format!(
            "  {}: {groups} more task groups were not checked\n",
            sanitize(stage)
        ));
    }
    for sentence in describe_excluded_nodes(exclusions) {
        text.push_str(&format!("  left out: {sentence}\n"));
    }
    text.push_str(&format!("hint: {hint}\n"));
    text
}
