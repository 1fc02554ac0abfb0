//! Builds the API responses about jobs and their stages.

use swarm_api::view::{JobDetail, JobStageSummary, WorkspaceBlobHashes};
use swarm_protocol::lattice::FinishedTaskCounts;
use swarm_protocol::{JobId, JobSpec, JobStatus, JobSummary, Program, StageSpec, TaskArray};

use crate::handle::NodeHandle;
use crate::handle::parts::job_item;

pub(in crate::api) fn job_detail(
    handle: &NodeHandle,
    job: JobId,
    spec: &JobSpec,
    status: &JobStatus,
) -> JobDetail {
    let empty = (0, FinishedTaskCounts::default());
    let stage = |(number, stage)| {
        stage_item(
            stage,
            status.stages.get::<usize>(number).unwrap_or(&empty).1,
        )
    };
    JobDetail {
        item: job_item(&JobSummary::new(job, spec, status.clone())),
        description: spec.description.clone().unwrap_or_default(),
        keep_ms: spec.options.retention_ms,
        volunteers: spec.options.volunteers,
        has_explicit_keep: spec.options.is_retention_explicit(),
        stages: spec.stages.iter().enumerate().map(stage).collect(),
        seed: spec.seed(job).to_string(),
        max_parallel: spec.options.parallel_max,
        next_generation: None,
        exclusions: handle.excluded_nodes(spec, status).into(),
    }
}

/// Whether later stages, or the next generation, consume a stage's results: its output files or, if
/// it has none, its standard output.
fn is_intermediate(stage: &StageSpec) -> bool {
    let intermediates = stage.options.intermediates;
    stage.program == Program::Expand
        || intermediates.files
        || (stage.outputs.is_empty() && intermediates.stdout)
}

fn stage_item(stage: &StageSpec, counts: FinishedTaskCounts) -> JobStageSummary {
    let process = stage.program.as_process();
    let workspace = process.and_then(|process| process.workspace.as_deref());
    JobStageSummary {
        name: stage.name.clone(),
        array: stage.elements != TaskArray::One,
        tasks: stage.count,
        first_index: stage.options.first_index,
        fork_join_tasks: stage.options.fork_join.call_tasks,
        done: counts.done,
        failed: counts.failed,
        cancelled: counts.cancelled,
        outputs: stage
            .outputs
            .iter()
            .map(|output| output.path.clone())
            .filter(|path| !stage.is_tasks_file(path))
            .collect(),
        needs: stage.needs.clone(),
        intermediate: is_intermediate(stage),
        items: match stage.elements {
            TaskArray::List(hash) | TaskArray::Json(hash) => Some(hash.to_hex()),
            _ => None,
        },
        workspace: workspace.map(|blobs| WorkspaceBlobHashes {
            manifest: blobs.manifest.to_hex(),
            tasks: blobs.tasks.to_hex(),
            delivery: process
                .filter(|it| !it.persistent)
                .map(|_| blobs.delivery.to_hex()),
        }),
    }
}
