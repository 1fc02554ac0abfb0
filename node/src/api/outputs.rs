//! Serves a job's output files under the names that `swarm get` uses: `STAGE/PATH`, or
//! `STAGE/INDEX/PATH` for an array whose output paths do not differ by task.
//!
//! Invariants:
//! - All data is verified before it is sent.
//! - If a file is lost, the archive stream is aborted so that it cannot be mistaken for complete.

use axum::extract::{Path, State};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use swarm_api::display::short_id;
use swarm_api::{ApiError, ErrorCode};
use swarm_jobfile::{VolunteerOutputRules, output_dir};
use swarm_protocol::lattice::{Span, TerminalTaskState};
use swarm_protocol::output_packs::LocatedOutputFile;
use swarm_protocol::{
    JobId, JobSpec, JobStatus, NodeId, ShardId, StageSpec, TaskArray, TaskIndexRange,
};

use super::blobs::{BlobResponseStreamer, BlobSlice, serve_blob};
use super::errors::to_api_error;
use super::jobs::find_job;
use super::routes::{ApiRoutes, OCTET_STREAM};
use super::state::{ApiResult, ApiState};
use super::streaming::{StreamAborted, StreamingResponseSender};
use crate::handle::{NodeHandle, UserRequestError};

/// The block size of tar files.
const BLOCK_BYTES: usize = 512;
/// Longest file name that fits in a tar header. Longer names go in a preceding GNU long-name entry.
const TAR_NAME_BYTES_MAX: usize = 100;

pub(super) fn routes() -> ApiRoutes {
    ApiRoutes::default()
        .get("/v1/jobs/{id}/outputs.tar", "Download all output files of a job as a tar archive", archive)
        .media_types(&[], &["application/x-tar"])
        .get(
            "/v1/jobs/{id}/outputs/{*path}",
            "Download one output file by its path in the archive: `STAGE/PATH`, or `STAGE/INDEX/PATH` in an array",
            output,
        )
        .media_types(&[], &[OCTET_STREAM])
}

async fn output(
    State(api): State<ApiState>,
    Path((id, path)): Path<(String, String)>,
    headers: HeaderMap,
) -> ApiResult<Response> {
    let (job, spec, status) = find_job(&api.handle, &id).await?;
    let not_found = || {
        let message = format!(
            "{} has no output `{}`",
            short_id(&spec.name, job),
            path.escape_debug()
        );
        ApiError::new(ErrorCode::NotFound, message).hint(format!(
            "run `swarm get {}` to download all outputs",
            short_id(&spec.name, job)
        ))
    };
    let (stage, tasks, name) = parse_output_path(&spec, &path).ok_or_else(not_found)?;
    check_not_released(
        &api.handle,
        job,
        &spec,
        &status,
        &spec.stages[usize::from(stage)..][..1],
    )
    .await?;
    let shard_tasks = spec.stages[usize::from(stage)].shard_tasks.max(1);
    let mut volunteer_file = None;
    for number in tasks.first / shard_tasks..tasks.end().div_ceil(shard_tasks) {
        let spans = api
            .handle
            .shard_spans(&spec, &status, ShardId { job, stage, number })
            .await
            .map_err(to_api_error)?;
        let spans = spans
            .iter()
            .filter(|span| span.range.first < tasks.end() && tasks.first < span.range.end());
        for span in spans {
            let outputs = span_outputs(&api.handle, &spec.stages[usize::from(stage)], span);
            let (files, holders) = outputs.await.map_err(to_api_error)?;
            let Some(file) = files.iter().find(|it| *it.file.path == *name) else {
                continue;
            };
            if !is_by_volunteer(span) {
                return serve_blob(api.handle, file.into(), holders, 0, &headers).await;
            }
            // An untrusted volunteer node can report any file name, so its file is only a fallback,
            // served if no trusted node produced a file at this path.
            volunteer_file.get_or_insert((BlobSlice::from(file), holders));
        }
    }
    let (slice, holders) = volunteer_file.ok_or_else(not_found)?;
    serve_blob(api.handle, slice, holders, 0, &headers).await
}

/// Fails if the output files of any of the `stages` were released.
async fn check_not_released(
    handle: &NodeHandle,
    job: JobId,
    spec: &JobSpec,
    status: &JobStatus,
    stages: &[StageSpec],
) -> ApiResult<()> {
    let release = handle
        .job_release(job, status)
        .await
        .map_err(to_api_error)?;
    let is_released = |stage: &&StageSpec| {
        !stage.outputs.is_empty() && release.includes_output(stage.options.intermediates.files)
    };
    stages.iter().find(is_released).map_or(Ok(()), |stage| {
        let subject = format!("{}/{}", short_id(&spec.name, job), stage.name);
        Err(ApiError::results_released(&subject))
    })
}

fn is_by_volunteer(span: &Span) -> bool {
    let producer = span
        .state
        .results()
        .and_then(|results| results.outcome().producer.as_deref());
    producer.is_some_and(|producer| producer.is_volunteer)
}

/// Splits an output path into the stage index, the tasks that may have written the file, and the
/// file name.
fn parse_output_path<'a>(spec: &JobSpec, path: &'a str) -> Option<(u16, TaskIndexRange, &'a str)> {
    let (stage, rest) = path.split_once('/')?;
    let (position, stage) = (0..)
        .zip(&spec.stages)
        .find(|(_, known)| known.name == stage)?;
    if task_output_dir(stage, 0) == stage.name {
        return Some((
            position,
            TaskIndexRange {
                first: 0,
                count: stage.count,
            },
            rest,
        ));
    }
    let (index, name) = rest.split_once('/')?;
    let index: u32 = index.parse().ok()?;
    let first = index
        .checked_sub(stage.options.first_index)
        .filter(|index| *index < stage.count)?;
    Some((position, TaskIndexRange { first, count: 1 }, name))
}

fn task_output_dir(stage: &StageSpec, task: u32) -> String {
    let declared = stage
        .outputs
        .iter()
        .map(|output| output.path.as_str())
        .filter(|path| !stage.is_tasks_file(path));
    let task = stage.options.first_index.saturating_add(task);
    output_dir(
        &stage.name,
        stage.elements != TaskArray::One,
        declared,
        task,
    )
}

/// Returns the output files of a range of consecutive tasks with the same outcome, and the nodes
/// that store those files.
async fn span_outputs(
    handle: &NodeHandle,
    stage: &StageSpec,
    span: &Span,
) -> Result<(Vec<LocatedOutputFile>, Vec<NodeId>), UserRequestError> {
    let Some(TerminalTaskState::Done(results)) = &span.state.terminal else {
        return Ok(Default::default());
    };
    let holders = Vec::from_iter(results.holders());
    let files = handle.list_outputs(stage, results.outcome(), &holders);
    Ok((files.await?, holders))
}

async fn archive(State(api): State<ApiState>, Path(id): Path<String>) -> ApiResult<Response> {
    let (job, spec, status) = find_job(&api.handle, &id).await?;
    check_not_released(&api.handle, job, &spec, &status, &spec.stages).await?;
    if spec.options.volunteers {
        check_volunteer_outputs(&api.handle, job, &spec, &status).await?;
    }
    let name = format!("attachment; filename=\"{}.tar\"", short_id(&spec.name, job));
    let body = StreamingResponseSender::body(|sender| async move {
        write_archive(&api.handle, &sender, job, &spec, &status).await
    });
    let headers = [
        (header::CONTENT_TYPE, "application/x-tar".to_owned()),
        (header::CONTENT_DISPOSITION, name),
    ];
    Ok((headers, body).into_response())
}

/// Fails if the archive would have a file that `swarm get` refuses to write.
async fn check_volunteer_outputs(
    handle: &NodeHandle,
    job: JobId,
    spec: &JobSpec,
    status: &JobStatus,
) -> ApiResult<()> {
    for shard in spec.shards(job) {
        let stage = &spec.stages[usize::from(shard.stage)];
        let rules = VolunteerOutputRules::new(stage.outputs.iter().map(|output| &output.path));
        let spans = handle
            .shard_spans(spec, status, shard)
            .await
            .map_err(to_api_error)?;
        let mut files = Vec::new();
        for span in &spans {
            let outputs = span_outputs(handle, stage, span).await;
            files.extend(outputs.map_err(to_api_error)?.0);
        }
        for LocatedOutputFile { file, .. } in files {
            if let Some(reason) = rules.violation(&file.path, file.is_executable) {
                let message = format!(
                    "the job allows volunteers, and its output `{}` is {reason}",
                    &*file.path
                );
                let hint = format!(
                    "run `swarm get {}` to download the other outputs",
                    short_id(&spec.name, job)
                );
                return Err(ApiError::new(ErrorCode::NotAllowed, message).hint(hint));
            }
        }
    }
    Ok(())
}

async fn write_archive(
    handle: &NodeHandle,
    sender: &StreamingResponseSender,
    job: JobId,
    spec: &JobSpec,
    status: &JobStatus,
) -> Result<(), StreamAborted> {
    let has_outputs = |shard: &ShardId| !spec.stages[usize::from(shard.stage)].outputs.is_empty();
    // Write volunteers' files first: when two entries have the same name, extraction keeps the
    // later one.
    let passes: &[bool] = if spec.options.volunteers {
        &[true, false]
    } else {
        &[false]
    };
    let shards: Vec<ShardId> = spec.shards(job).filter(has_outputs).collect();
    let visits: Vec<_> = passes
        .iter()
        .flat_map(|pass| shards.iter().map(|shard| (*pass, *shard)))
        .collect();
    for (is_volunteer_pass, shard) in visits {
        let stage = &spec.stages[usize::from(shard.stage)];
        for span in &handle.shard_spans(spec, status, shard).await? {
            if is_by_volunteer(span) != is_volunteer_pass {
                continue;
            }
            let (files, holders) = span_outputs(handle, stage, span).await?;
            for task in span.range.indexes() {
                for output in &files {
                    let name = format!("{}/{}", task_output_dir(stage, task), &*output.file.path);
                    let reader =
                        BlobResponseStreamer::open(handle, output.into(), holders.clone()).await?;
                    // Use the actual length, not the reported one: excess bytes would be parsed as
                    // further tar entries.
                    let len = reader.remaining();
                    sender.send(tar_header(&name, len)).await?;
                    sender.send_all(reader).await?;
                    sender.send(padding(len)).await?;
                }
            }
        }
    }
    sender.send(vec![0; 2 * BLOCK_BYTES]).await
}

/// Encodes a file header in the widely supported GNU tar format.
fn tar_header(name: &str, len: u64) -> Vec<u8> {
    if name.len() <= TAR_NAME_BYTES_MAX {
        return tar_block(name, len, b'0');
    }
    let long = [name.as_bytes(), &[0]].concat();
    let rest = padding(long.len() as u64);
    let short = name.get(..TAR_NAME_BYTES_MAX).unwrap_or("long name");
    [
        tar_block("././@LongLink", long.len() as u64, b'L'),
        long,
        rest,
        tar_block(short, len, b'0'),
    ]
    .concat()
}

fn tar_block(name: &str, len: u64, kind: u8) -> Vec<u8> {
    let mut block = vec![0; BLOCK_BYTES];
    // From 8 GiB on, the size is in GNU's base-256 form.
    let size = match len < 1 << 33 {
        true => format!("{len:011o}\0").into_bytes(),
        false => [&[0x80, 0, 0, 0][..], &len.to_be_bytes()].concat(),
    };
    let fields: [(usize, &[u8]); 8] = [
        (0, name.as_bytes()),
        (100, b"0000644\0"),
        (108, b"0000000\0"),
        (116, b"0000000\0"),
        (124, &size),
        (136, b"00000000000\0"),
        (148, b"        "), // the checksum's own field counts as spaces
        (257, b"ustar  \0"),
    ];
    for (offset, field) in fields {
        block[offset..offset + field.len()].copy_from_slice(field);
    }
    block[156] = kind;
    let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
    block[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    block
}

/// Returns the zeros that pad a file of `len` bytes to a whole tar block.
fn padding(len: u64) -> Vec<u8> {
    let remainder = (len % BLOCK_BYTES as u64) as usize;
    vec![0; (BLOCK_BYTES - remainder) % BLOCK_BYTES]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tar_header_has_the_size_of_any_output() {
        let size_field = |len| tar_header("big", len)[124..136].to_vec();
        assert_eq!(size_field((1 << 33) - 1), b"77777777777\0");
        assert_eq!(size_field(1 << 40), b"\x80\0\0\0\0\0\x01\0\0\0\0\0");
    }
}
