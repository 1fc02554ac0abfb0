//! `swarm plan`: previews a job's tasks and their placement without submitting anything.

use std::collections::{BTreeMap, BTreeSet};

use swarm_api::view::{
    JobDryRunResponse, NodeListEntry, NodeState, NodeTaskCountEstimate, PLAN_SCHEMA, PlannedStage,
    SCANNED_FILE_BYTES_MAX, StageReuse, scanned_files,
};
use swarm_api::{ApiError, ErrorCode, RemoteNodeClient, display};
use swarm_client::SwarmClient;
use swarm_client::environment::{
    JobFileSubmitter, command_version, upload_job_blobs, was_built_for,
};
use swarm_client::upload::FileGrowthPolicy;
use swarm_jobfile::{JobReadyToSign, LocalBlobToUpload};
use swarm_protocol::{EnvironmentTarget, JobSpec, TaskArray};

use super::args::{self, GlobalArgs};
use super::excluded_nodes::describe_excluded_nodes;
use super::node::node_dir;
use super::output::{CliOutputFormat, SchemaTaggedJson, format_bytes, json_line, print, sanitize};
use super::submit::{PublishedModuleResolver, load_job_file};
use crate::terminal;

/// Maximum number of nodes listed per stage. The rest are only counted.
const NODES_LISTED_MAX: usize = 4;

/// Runs `swarm plan`.
pub(super) async fn plan(global: &GlobalArgs, args: &args::PlanArgs) -> Result<(), ApiError> {
    let resolver = match args.offline {
        true => PublishedModuleResolver::BestEffort(RemoteNodeClient::new(&node_dir(global)?)),
        false => PublishedModuleResolver::new(global, false)?,
    };
    let client = SwarmClient::new(&node_dir(global)?, terminal::frontend());
    // The keys of tasks cover their environments, so those must be built and not just estimated.
    let submitter = match args.reuse {
        true => JobFileSubmitter::new(
            terminal::frontend(),
            Some(RemoteNodeClient::new(&node_dir(global)?)),
        ),
        false => JobFileSubmitter::preview(terminal::frontend()),
    };
    let (mut plan, _) = load_job_file(&args.file, None, args.set.clone(), resolver, &submitter)?;
    let nodes = if args.offline {
        None
    } else {
        Some(client.nodes().await?.items)
    };
    let mut planned = swarm_jobfile::preview(&plan, nodes.as_deref());
    if args.reuse {
        plan.spec.options.reuse = true;
        planned.reuse = plan_reuse(&client, &plan).await?;
    }
    let text = match global.output {
        CliOutputFormat::Table => {
            let reuse: String = planned
                .reuse
                .iter()
                .map(|stage| format!("{stage}\n"))
                .collect();
            to_text(&planned) + &reuse
        }
        CliOutputFormat::Json => json_line(&SchemaTaggedJson {
            schema: PLAN_SCHEMA,
            content: &planned,
        })?,
        CliOutputFormat::Jsonl => planned
            .stages
            .iter()
            .map(json_line)
            .collect::<Result<_, _>>()?,
        CliOutputFormat::Id => planned
            .stages
            .iter()
            .map(|stage| format!("{}\n", stage.name))
            .collect(),
    };
    print(&text)?;
    let mut candidates = nodes.unwrap_or_default();
    let excluded = &planned.exclusions.excluded_nodes;
    candidates.retain(|node| {
        node.state == NodeState::Alive && excluded.iter().all(|it| it.name != node.name)
    });
    for (program, names) in unconfirmed_programs(&plan.spec, &candidates) {
        let names = sanitize(&display::abbreviate_list(&Vec::from_iter(names)));
        stderr_line!("note: {names} may lack `{program}`, which is not shipped to them");
    }
    unschedulable_error(&planned).map_or(Ok(()), Err)
}

/// Uploads only the blobs that the node reads to compute keys, and asks what it would reuse.
async fn plan_reuse(
    client: &SwarmClient,
    plan: &JobReadyToSign,
) -> Result<Vec<StageReuse>, ApiError> {
    let stages = &plan.spec.stages;
    let scanned: BTreeSet<_> = stages.iter().flat_map(scanned_files).collect();
    let is_item_list = |hash| {
        stages.iter().any(|it| matches!(it.elements, TaskArray::List(list) | TaskArray::Json(list) if list == hash))
    };
    let is_read = |blob: &&LocalBlobToUpload| {
        is_item_list(blob.hash)
            || (scanned.contains(&blob.hash) && blob.len <= SCANNED_FILE_BYTES_MAX)
    };
    let blobs: Vec<_> = plan.blobs.iter().filter(is_read).cloned().collect();
    upload_job_blobs(client, &blobs, FileGrowthPolicy::Fail, &[]).await?;
    Ok(client.plan_reuse(&plan.spec).await?.items)
}

/// For each program, the names of the nodes that need their own copy and have not reported one. The
/// plan counts on them, because a node looks for a program only when a job first needs it.
fn unconfirmed_programs<'a>(
    spec: &'a JobSpec,
    nodes: &[NodeListEntry],
) -> BTreeMap<&'a str, BTreeSet<String>> {
    let mut unconfirmed = BTreeMap::<_, BTreeSet<_>>::new();
    for process in spec.stages.iter().filter_map(|it| it.program.as_process()) {
        let targets = process.environment.variants.iter().map(|it| &it.target);
        let programs = targets.clone().filter_map(|target| match target {
            EnvironmentTarget::Installed(programs) => Some(programs),
            EnvironmentTarget::System(_) | EnvironmentTarget::Arch(_) => None,
        });
        for program in programs.flatten().map(|name| name.as_str()) {
            for node in nodes {
                let is_shipped = targets.clone().any(|it| was_built_for(it, node));
                if !is_shipped && command_version(node, program).is_none() {
                    let names = unconfirmed.entry(program).or_default();
                    names.insert(node.name.clone());
                }
            }
        }
    }
    unconfirmed
}

/// Returns an error if some stage cannot run on any current node.
fn unschedulable_error(planned: &JobDryRunResponse) -> Option<ApiError> {
    let mut unschedulable = planned
        .stages
        .iter()
        .filter_map(|stage| Some((&stage.name, stage.unschedulable_reason.as_ref()?)));
    let (name, why) = unschedulable.next()?;
    let others = match unschedulable.count() {
        0 => String::new(),
        others => format!(
            "; the same applies to {} more",
            display::pluralize(others as u64, "stage")
        ),
    };
    let message = format!(
        "`{}` can never run on the current nodes: {why}{others}",
        sanitize(name)
    );
    Some(
        ApiError::new(ErrorCode::NeverRunnable, message)
            .hint("run `swarm nodes -o json` to see each node's resources and labels"),
    )
}

fn to_text(planned: &JobDryRunResponse) -> String {
    let tasks = display::pluralize(planned.tasks, "task");
    let stages = display::pluralize(planned.stages.len() as u64, "stage");
    let blobs = format!(
        "{} of {}",
        display::pluralize(planned.blobs as u64, "blob"),
        format_bytes(planned.blobs_bytes)
    );
    let mut text = format!(
        "{}: {tasks} in {stages}; {blobs} to upload unless already stored\n",
        planned.name
    );
    planned
        .stages
        .iter()
        .for_each(|stage| text.push_str(&format!("{}\n", read_line(stage))));
    for sentence in describe_excluded_nodes(&planned.exclusions) {
        text.push_str(&format!("left out: {sentence}\n"));
    }
    let mut modules: Vec<(&str, Option<u64>)> = planned
        .stages
        .iter()
        .filter_map(|stage| Some((stage.module.as_deref()?, stage.module_bytes)))
        .collect();
    modules.sort_unstable();
    modules.dedup();
    for (hash, len) in modules {
        let len = len.map_or_else(
            || "referenced by hash; must already be in the swarm".to_owned(),
            format_bytes,
        );
        text.push_str(&format!(
            "module blake3:{}… {len}\n",
            &hash[..12.min(hash.len())]
        ));
    }
    if !planned.files.is_empty() {
        let count = display::pluralize(planned.files.len() as u64, "file");
        text.push_str(&format!(
            "would send {count} of {}\n",
            format_bytes(planned.files.values().sum())
        ));
    }
    for (path, len) in &planned.files {
        text.push_str(&format!("  {} ({})\n", sanitize(path), format_bytes(*len)));
    }
    text
}

fn read_line(stage: &PlannedStage) -> String {
    let mut line = format!(
        "{}: {}",
        stage.name,
        display::pluralize(stage.tasks.into(), "task")
    );
    if !stage.needs.is_empty() {
        line.push_str(&format!(", needs {}", stage.needs.join(" and ")));
    }
    if let Some(reason) = &stage.unschedulable_reason {
        return format!("{line} — can never run: {reason}");
    }
    let named = stage.placement.iter().take(NODES_LISTED_MAX);
    let mut placements: Vec<String> = named
        .map(|placement| format!("{} {}", label(placement), placement.tasks))
        .collect();
    if stage.placement.len() > NODES_LISTED_MAX {
        placements.push(format!(
            "and {} more nodes",
            stage.placement.len() - NODES_LISTED_MAX
        ));
    }
    if !placements.is_empty() {
        line.push_str(&format!(" → {}", placements.join(", ")));
    }
    line
}

fn label(placement: &NodeTaskCountEstimate) -> String {
    if placement.name.is_empty() {
        display::short_hex(&placement.node).into()
    } else {
        sanitize(&placement.name)
    }
}
