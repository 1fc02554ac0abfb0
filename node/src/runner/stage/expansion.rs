//! Dynamic tasks: expands the items that a job's tasks spawned into a new job, the next generation.
//!
//! Invariants:
//! - Every node builds the identical job, so a repeated attempt is idempotent.
//! - Lines and bytes are counted before parsing, because a parsed item takes a hundred times the
//!   memory of a short line.

use std::iter::repeat_n;

use serde::ser::SerializeSeq as _;
use serde::{Serialize, Serializer};
use swarm_jobfile::{LIST_BYTES_MAX, STRING_BYTES_MAX};
use swarm_protocol::lattice::{Span, TerminalTaskState};
use swarm_protocol::{
    AttemptStatus, BundleUsage, CapturedOutputContent, ConsumedResults, DYNAMIC_TASKS_FILE, Hash,
    JobId, JobSpec, LeasedTaskBatch, NodeId, Outcome, OutputFile, StageSpec, TaskArray,
    TaskArrayParameter, TaskIndexRange, codec, format_size,
};
use swarm_store::{BlobError, BlobStore};

use super::fetching::RequiredBlobs;
use super::fork_join::GenerationReports;
use super::{StagePrepareError, StagePreparer};
use crate::blobs::BlobSources;
use crate::blocking::blocking;
use crate::core::reused_results::has_reused_result;

/// Limit on the new tasks (items) that one task may spawn dynamically. It is well below the limit
/// for all tasks of a job together, so that a runaway task fails alone instead of preventing the
/// follow-up job.
const TASK_MAX: SpawnedTaskListSize = SpawnedTaskListSize {
    lines: 100_000,
    bytes: 16 << 20,
};
/// Limit on the new tasks (items) that all tasks of one job may spawn together. They form a
/// follow-up job, and every node that runs it holds all its items in memory.
const GENERATION_MAX: SpawnedTaskListSize = SpawnedTaskListSize {
    lines: 1_000_000,
    bytes: LIST_BYTES_MAX as u64,
};

/// The size of a set of spawned items.
#[derive(Clone, Copy, Default)]
struct SpawnedTaskListSize {
    lines: u64,
    bytes: u64,
}

/// A limit on dynamically spawned tasks was exceeded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::runner) enum ExpansionLimitError {
    #[error("`{DYNAMIC_TASKS_FILE}` exceeds the limit of {} lines per task", TASK_MAX.lines)]
    TaskLines,
    #[error("`{DYNAMIC_TASKS_FILE}` exceeds the limit of {} per task", format_size(TASK_MAX.bytes))]
    TaskBytes,
    #[error("an array or object in `{DYNAMIC_TASKS_FILE}` is over {STRING_BYTES_MAX} bytes")]
    LineBytes,
    #[error("spawned tasks exceed the limit of {} per generation", GENERATION_MAX.lines)]
    GenerationLines,
    #[error(
        "spawned tasks exceed the size limit of {} per generation",
        format_size(GENERATION_MAX.bytes)
    )]
    GenerationBytes,
}

/// A `tasks.jsonl` file, shared by a range of tasks with equal outcomes.
struct DynamicTasksFile {
    file: OutputFile,
    holders: Vec<NodeId>,
    tasks: usize,
}

/// The files of spawned items, each with the number of tasks that wrote it. Serializes as the list
/// of all items, without building that list in memory.
#[derive(Default)]
struct SpawnedTaskParameterFiles {
    /// The items of the tasks that run calls of a fork and join. They come first.
    call_items: Vec<String>,
    files: Vec<(Vec<u8>, usize)>,
    size: SpawnedTaskListSize,
}

/// Checks the `tasks.jsonl` among the stored outputs of a task.
pub(super) fn check_task(
    outputs: &[OutputFile],
    blobs: &BlobStore,
) -> Result<Result<(), ExpansionLimitError>, BlobError> {
    let Some(file) = tasks_file(outputs) else {
        return Ok(Ok(()));
    };
    if file.len > TASK_MAX.bytes {
        return Ok(Err(ExpansionLimitError::TaskBytes));
    }
    Ok(match count_lines(&blobs.read(file.hash, TASK_MAX.bytes)?) {
        Ok(lines) if lines > TASK_MAX.lines => Err(ExpansionLimitError::TaskLines),
        Ok(_) => Ok(()),
        Err(limit) => Err(limit),
    })
}

/// The output that lists dynamic tasks.
fn tasks_file(outputs: &[OutputFile]) -> Option<&OutputFile> {
    outputs
        .iter()
        .find(|file| &*file.path == DYNAMIC_TASKS_FILE)
}

impl StagePreparer {
    /// Submits the items that the tasks of the job's first stage spawned, if any, as a follow-up
    /// job (the next generation). Returns the expansion's outcome, which prints that job's id, once it is
    /// acknowledged.
    pub(in crate::runner) async fn submit_next_generation(
        &self,
        batch: &LeasedTaskBatch,
    ) -> Result<Outcome, StagePrepareError> {
        let spans = self.generation_spans(batch).await?;
        let read = spans.iter().map(|span| (span.range, &span.state));
        let consumed = ConsumedResults::of(&batch.spec, 0, read);
        let next = self.submit_spawned_tasks(batch, &spans).await?;
        let stdout = next.map(|job| job.to_hex().into_bytes());
        Ok(Outcome {
            stdout: CapturedOutputContent::Inline(stdout.unwrap_or_default()),
            consumed: consumed.map(Box::new),
            ..Outcome::without_output(AttemptStatus::Exited(0))
        })
    }

    async fn submit_spawned_tasks(
        &self,
        batch: &LeasedTaskBatch,
        spans: &[Span],
    ) -> Result<Option<JobId>, StagePrepareError> {
        let mut spec = JobSpec::clone(&batch.spec);
        let sources = &BlobSources::from(batch);
        let files = spawn_files(&spec.stages[0], spans)?;
        let mut job_blobs: Vec<Hash> = self.fetch_list(spec.blobs, sources).await?;
        // The next generation has other items, and so keeps only the shared bundles.
        let bundles = &spec.options.bundles;
        let is_obsolete = |list: &Hash| {
            let mut usages = bundles
                .iter()
                .filter(|it| it.list == *list)
                .map(|it| it.usage)
                .peekable();
            usages.peek().is_some() && usages.all(|usage| usage != BundleUsage::Shared)
        };
        job_blobs.retain(|hash| !is_obsolete(hash));
        let mut required = RequiredBlobs::default();
        let reports = GenerationReports::collect(&spec, spans, &mut required)?;
        files
            .iter()
            .for_each(|spawn_file| required.add(spawn_file.file.hash, &spawn_file.holders));
        // Other nodes will replicate the new job's blobs from this node.
        job_blobs.iter().for_each(|hash| required.add(*hash, &[]));
        self.fetch_verified(required, sources).await?;
        let blobs = self.blobs.clone();
        let first = spec.stages[0].elements.clone();
        let limit = self.list_memory_limit();
        let next = blocking(move || {
            let item_bytes: u64 = files.iter().map(|it| it.file.len * it.tasks as u64).sum();
            limit.check_results(item_bytes + reports.encoded_bytes(&spec, &blobs)?)?;
            let mut generation = SpawnedTaskParameterFiles::default();
            for DynamicTasksFile { file, tasks, .. } in files {
                // The node that ran the task should have checked the file, but it is not trusted.
                generation.add(blobs.read(file.hash, TASK_MAX.bytes)?, tasks)?;
            }
            let calls = reports.schedule_calls(&spec, &blobs)?;
            calls.hand_over(&mut spec, &mut job_blobs);
            generation.call_items = calls.items;
            let count = generation.item_count();
            if count == 0 {
                return Ok(None);
            }
            let list = blobs.put(&codec::encode(&generation))?;
            if let TaskArray::List(old) | TaskArray::Json(old) = first {
                job_blobs.retain(|hash| *hash != old);
            }
            job_blobs.push(list);
            job_blobs.sort_unstable();
            let blob_list = blobs.put(&codec::encode(&job_blobs))?;
            Ok::<_, StagePrepareError>(Some((spec, list, count, blob_list)))
        });
        let Some((spec, items, count, blobs)) = next.await? else {
            return Ok(None);
        };
        let job = spec.next_generation(batch.lease.shard.job, items, count, blobs)?;
        (self.services.submit_job)(job)
            .await
            .map(Some)
            .map_err(StagePrepareError::Submit)
    }

    /// The states of all tasks of the job's first stage, in task order.
    async fn generation_spans(
        &self,
        batch: &LeasedTaskBatch,
    ) -> Result<Vec<Span>, StagePrepareError> {
        let stage = &batch.spec.stages[0];
        let all_tasks = [TaskIndexRange {
            first: 0,
            count: stage.count,
        }];
        let spans = self.query_results(batch, 0, stage, &all_tasks).await?;
        Ok(spans.into_iter().map(|(_, span)| span).collect())
    }
}

/// The `tasks.jsonl` of each task that wrote one, in task order, with the nodes that hold it.
/// Tasks whose results were reused from an earlier job are skipped, since that job has its own
/// next generation.
fn spawn_files(
    stage: &StageSpec,
    spans: &[Span],
) -> Result<Vec<DynamicTasksFile>, ExpansionLimitError> {
    let is_skipped = |first: u32| has_reused_result(stage, TaskIndexRange { first, count: 1 });
    let mut files = Vec::new();
    let mut bytes = 0u64;
    for span in spans {
        let Some(TerminalTaskState::Done(results)) = &span.state.terminal else {
            continue;
        };
        let tasks = span
            .range
            .indexes()
            .filter(|task| !is_skipped(*task))
            .count();
        if let Some(file) = tasks_file(&results.outcome().outputs) {
            // Check the reported lengths first, to avoid fetching files that exceed the limit.
            bytes = bytes.saturating_add(file.len.saturating_mul(tasks as u64));
            if bytes > GENERATION_MAX.bytes {
                return Err(ExpansionLimitError::GenerationBytes);
            }
            if tasks > 0 {
                files.push(DynamicTasksFile {
                    file: file.clone(),
                    holders: results.holders().collect(),
                    tasks,
                });
            }
        }
    }
    Ok(files)
}

impl SpawnedTaskParameterFiles {
    fn item_count(&self) -> usize {
        self.call_items.len() + self.size.lines as usize
    }

    /// Adds a file that was written identically by this many tasks.
    fn add(&mut self, file: Vec<u8>, tasks: usize) -> Result<(), ExpansionLimitError> {
        // Neither product can overflow: a file has at most 2^24 bytes, and a stage at most 2^24
        // tasks.
        self.size.lines += count_lines(&file)? * tasks as u64;
        self.size.bytes += file.len() as u64 * tasks as u64;
        if self.size.lines > GENERATION_MAX.lines {
            return Err(ExpansionLimitError::GenerationLines);
        }
        if self.size.bytes > GENERATION_MAX.bytes {
            return Err(ExpansionLimitError::GenerationBytes);
        }
        self.files.push((file, tasks));
        Ok(())
    }
}

impl Serialize for SpawnedTaskParameterFiles {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut list = serializer.serialize_seq(Some(self.item_count()))?;
        for item in &self.call_items {
            list.serialize_element(&TaskArrayParameter::text(item.as_str()))?;
        }
        for file in self
            .files
            .iter()
            .flat_map(|(file, tasks)| repeat_n(file, *tasks))
        {
            lines(file).try_for_each(|line| list.serialize_element(&parse_item(line)))?;
        }
        list.end()
    }
}

/// Counts the lines of one task's `tasks.jsonl`, and enforces the per-task limits.
fn count_lines(file: &[u8]) -> Result<u64, ExpansionLimitError> {
    let mut count = 0;
    for line in lines(file) {
        count += 1;
        if count > TASK_MAX.lines {
            return Err(ExpansionLimitError::TaskLines);
        }
        // Limit the line length only for JSON arrays and objects, since only those are parsed for
        // use in templates. Plain text may be longer, because the SDKs encode spawned function
        // calls as long text lines.
        if line.len() > STRING_BYTES_MAX && parse_item(line).text.starts_with(['{', '[']) {
            return Err(ExpansionLimitError::LineBytes);
        }
    }
    Ok(count)
}

/// The lines that are not blank.
fn lines(file: &[u8]) -> impl Iterator<Item = &[u8]> {
    file.split(|byte| *byte == b'\n')
        .map(<[u8]>::trim_ascii)
        .filter(|line| !line.is_empty())
}

/// Converts a line to an item: the content of a JSON string, or else the line itself.
fn parse_item(line: &[u8]) -> TaskArrayParameter {
    let line = String::from_utf8_lossy(line);
    TaskArrayParameter::text(serde_json::from_str(&line).unwrap_or_else(|_| line.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_parsed_as_json_or_plain_text() {
        let mut generation = SpawnedTaskParameterFiles::default();
        generation
            .add(
                b"\"a b\"\n\n{\"depth\": 2}\r\nhttps://example.org/?a=1".to_vec(),
                1,
            )
            .unwrap();
        generation.add(b"42".to_vec(), 2).unwrap();
        let items = [
            "a b",
            "{\"depth\": 2}",
            "https://example.org/?a=1",
            "42",
            "42",
        ]
        .map(TaskArrayParameter::text)
        .to_vec();
        assert_eq!(codec::encode(&generation), codec::encode(&items));
    }

    #[test]
    fn generation_limits_are_enforced_regardless_of_task_checks() {
        let add = |file: String, tasks| {
            SpawnedTaskParameterFiles::default().add(file.into_bytes(), tasks)
        };
        assert_eq!(add("a\n".repeat(100_000), 10), Ok(()));
        assert_eq!(
            add("a\n".repeat(100_001), 1),
            Err(ExpansionLimitError::TaskLines)
        );
        assert_eq!(
            add("a\n".into(), 1_000_001),
            Err(ExpansionLimitError::GenerationLines)
        );
        assert_eq!(
            add("a".repeat(STRING_BYTES_MAX), 1025),
            Err(ExpansionLimitError::GenerationBytes)
        );
    }
}
