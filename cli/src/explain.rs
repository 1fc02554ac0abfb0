//! `swarm explain`: reports why a job or task is pending or failed, and suggests a next step.

use swarm_api::ApiError;
use swarm_api::display::variant_name;
use swarm_api::view::{EXPLANATION_SCHEMA, JobStatusExplanation, UnfinishedJobReason};
use swarm_client::SwarmClient;
use swarm_client::selector::JobOrTaskSelector;
use swarm_client::tree::{JobTree, OPEN_RUN_REASON};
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
    let selected = match target.is_whole_job() {
        true => Vec::new(),
        false => tree.select(&target)?,
    };
    // A stage may span generations, of which the first that has not succeeded says the most.
    let unsuccessful = selected
        .iter()
        .find(|(job, _)| job.item.state != JobState::Done);
    let (job, tasks) = match unsuccessful.or(selected.first()) {
        Some((job, it)) => (*job, Some((it.stage, it.tasks.clone()))),
        None => (tree.decisive(), None),
    };
    let mut explanation = client.explain(&job.item.job, tasks).await?;
    if job.item.part().is_some() {
        widen_to_run(&mut explanation, &tree);
    }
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

/// Makes the explanation of one part that of its whole run.
fn widen_to_run(explanation: &mut JobStatusExplanation, tree: &JobTree) {
    let run = tree.summary();
    explanation.hint = explanation.hint.replace(&explanation.id, &run.id);
    if tree.is_open() && run.finished() == run.tasks {
        explanation.reasons.push(UnfinishedJobReason {
            text: OPEN_RUN_REASON.to_owned(),
            evidence: [("cause".to_owned(), "input_open".into())]
                .into_iter()
                .collect(),
        });
    }
    (explanation.id, explanation.state) = (run.id, run.state);
    (explanation.done, explanation.tasks) = (run.done, run.tasks);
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
