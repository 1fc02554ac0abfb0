//! Finds out what a job uses each of its blobs for, from its spec and the lists that it references.
//!
//! Invariant: a blob is attributed to tasks only if nothing else in the job uses it, because its
//! replication may stop once those tasks have succeeded.
//!
//! See also: `bundling` decides where the blobs are stored.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use swarm_jobfile::LIST_BYTES_MAX;
use swarm_protocol::workspace::{WORKSPACE_BLOB_BYTES_MAX, WorkspaceManifest, WorkspaceTask};
use swarm_protocol::{
    BundleUsage, ENVIRONMENT_MANIFEST_BYTES_MAX, EnvironmentManifest, Hash, InputSource,
    InputTreeFile, JobFileText, JobSpec, StageSpec, StdinSource, TaskArray, TaskArrayParameter,
    TaskIndexRange, codec,
};
use swarm_store::{BlobError, BlobStore};

use crate::blobs::{ListMemoryLimit, PagedList, ReadListError};
use crate::handle::UserRequestError;

/// The users of the blobs that individual tasks reference.
#[derive(Debug, Default)]
pub(super) struct TaskBlobUsage(BTreeMap<Hash, TaskBlobUsers>);

#[derive(Debug)]
struct TaskBlobUsers {
    usage: BundleUsage,
    /// Whether any user runs. A retry skips the tasks whose results it reuses.
    is_needed: bool,
    /// Whether a retry keeps the hash in the job's list, or out of it, regardless of its users. It
    /// may name the member of a pack, which is not a blob.
    is_listing_fixed: bool,
}

/// The blobs that describe a job. Clients and nodes read them as long as the job exists.
pub(super) fn metadata_blobs(spec: &JobSpec) -> BTreeSet<Hash> {
    let job_file = spec.source.as_ref().and_then(JobFileText::blob);
    let mut blobs = BTreeSet::from_iter(job_file.into_iter().chain(spec.options.reused_results));
    for stage in &spec.stages {
        blobs.extend(item_list(stage));
        blobs.extend(tree_lists(stage));
        blobs.extend(environment_manifests(stage));
        blobs.extend(stage.options.fork_join.call_tree);
        if let Some(workspace) = stage.program.workspace() {
            blobs.extend([workspace.manifest, workspace.tasks, workspace.delivery]);
        }
    }
    blobs
}

/// The modules and environment layers of a job whose metadata is in `store`. Blocks.
pub(super) fn software_blobs(
    store: &BlobStore,
    spec: &JobSpec,
    limit: ListMemoryLimit,
) -> Result<BTreeSet<Hash>, UserRequestError> {
    let stages = || spec.stages.iter();
    let modules = stages().filter_map(|stage| stage.program.as_module());
    let mut blobs: BTreeSet<Hash> = modules.map(|module| module.wasm).collect();
    for hash in BTreeSet::from_iter(stages().flat_map(environment_manifests)) {
        let manifest: EnvironmentManifest =
            decode(store, hash, ENVIRONMENT_MANIFEST_BYTES_MAX, limit)?;
        blobs.extend(manifest.layers.iter().map(|layer| layer.hash));
    }
    Ok(blobs)
}

impl TaskBlobUsage {
    /// Reads the lists of a job whose metadata is in `store`. Blocks.
    pub(super) fn read(
        store: &BlobStore,
        spec: &JobSpec,
        limit: ListMemoryLimit,
    ) -> Result<Self, UserRequestError> {
        let mut usage = Self::default();
        for (position, stage) in (0..).zip(&spec.stages) {
            if let Some(workspace) = stage.program.workspace() {
                let tasks = open_list(store, workspace.tasks, WORKSPACE_BLOB_BYTES_MAX, limit)?;
                usage.add_workspace_tasks(position, stage, &tasks)?;
            }
            if let Some(list) = item_list(stage) {
                let items = open_list::<TaskArrayParameter>(store, list, LIST_BYTES_MAX, limit)?;
                usage.add_stage(position, stage, &items, |item| item.blobs().collect())?;
            }
        }
        if !usage.0.is_empty() {
            for stage in &spec.stages {
                usage.share(stage_inputs(store, stage, limit)?);
            }
        }
        Ok(usage)
    }

    /// The blobs of the tasks that run, as far as an earlier retry may have dropped them.
    pub(super) fn needed_blobs(&self) -> impl Iterator<Item = Hash> + '_ {
        let needed = self
            .0
            .iter()
            .filter(|(_, users)| users.is_needed && !users.is_listing_fixed);
        needed.map(|(hash, _)| *hash)
    }

    /// Whether only skipped tasks use a blob.
    pub(super) fn is_unneeded(&self, hash: Hash) -> bool {
        let users = self.0.get(&hash);
        users.is_some_and(|users| !(users.is_needed || users.is_listing_fixed))
    }

    pub(super) fn usage_of(&self, hash: Hash) -> BundleUsage {
        let users = self.0.get(&hash);
        users.map_or(BundleUsage::Shared, |users| users.usage)
    }

    fn add_workspace_tasks(
        &mut self,
        position: u16,
        stage: &StageSpec,
        tasks: &PagedList<WorkspaceTask>,
    ) -> Result<(), ReadListError> {
        self.add_stage(position, stage, tasks, |task| task.blobs().collect())?;
        if !stage.program.as_process().is_some_and(|it| it.persistent) {
            return Ok(());
        }
        tasks.for_each(|task| {
            for hash in task.blobs() {
                if let Some(users) = self.0.get_mut(&hash) {
                    users.is_listing_fixed = true;
                    // For a persistent worker, a single entry applies to all tasks.
                    if tasks.len() == 1 {
                        users.usage = BundleUsage::Shared;
                    }
                }
            }
        })
    }

    /// Records the blobs of each task of a stage, from a list with an element for each.
    fn add_stage<T: DeserializeOwned>(
        &mut self,
        position: u16,
        stage: &StageSpec,
        list: &PagedList<T>,
        blobs_of: impl Fn(&T) -> Vec<Hash>,
    ) -> Result<(), ReadListError> {
        let mut skipped = stage.options.skip.clone();
        skipped.sort_unstable_by_key(|range| range.first);
        let mut skipped = skipped.into_iter().peekable();
        let mut tasks = 0..stage.count;
        list.for_each(|element| {
            let Some(task) = tasks.next() else { return };
            while skipped.next_if(|range| range.end() <= task).is_some() {}
            let runs = skipped.peek().is_none_or(|range| task < range.first);
            for hash in blobs_of(&element) {
                self.add_use(hash, position, task, runs);
            }
        })
    }

    fn add_use(&mut self, hash: Hash, position: u16, task: u32, runs: bool) {
        let users = self.0.entry(hash).or_insert(TaskBlobUsers {
            usage: BundleUsage::Tasks {
                stage: position,
                tasks: TaskIndexRange {
                    first: task,
                    count: 1,
                },
            },
            is_needed: false,
            is_listing_fixed: false,
        });
        users.is_needed |= runs;
        match &mut users.usage {
            BundleUsage::Tasks { stage, tasks }
                if *stage == position && (tasks.first..=tasks.end()).contains(&task) =>
            {
                tasks.count = tasks.count.max(task + 1 - tasks.first);
            }
            usage => *usage = BundleUsage::Shared,
        }
    }

    /// Records blobs that all tasks of a stage use.
    fn share(&mut self, blobs: Vec<Hash>) {
        for hash in blobs {
            if let Some(users) = self.0.get_mut(&hash) {
                (users.usage, users.is_listing_fixed) = (BundleUsage::Shared, true);
            }
        }
    }
}

/// The data that all tasks of a stage read.
fn stage_inputs(
    store: &BlobStore,
    stage: &StageSpec,
    limit: ListMemoryLimit,
) -> Result<Vec<Hash>, UserRequestError> {
    let files = stage.inputs.iter().filter_map(|input| match input.source {
        InputSource::File(hash) => Some(hash),
        _ => None,
    });
    let mut blobs: Vec<Hash> = files.collect();
    if let StdinSource::File(hash) = stage.stdin {
        blobs.push(hash);
    }
    for list in tree_lists(stage) {
        let files: Vec<InputTreeFile> = decode(store, list, LIST_BYTES_MAX, limit)?;
        blobs.extend(files.iter().map(|file| file.hash));
    }
    if let Some(workspace) = stage.program.workspace() {
        let manifest: WorkspaceManifest =
            decode(store, workspace.manifest, WORKSPACE_BLOB_BYTES_MAX, limit)?;
        blobs.extend(manifest.blobs());
    }
    Ok(blobs)
}

pub(super) const fn item_list(stage: &StageSpec) -> Option<Hash> {
    match stage.elements {
        TaskArray::List(hash) | TaskArray::Json(hash) => Some(hash),
        _ => None,
    }
}

fn tree_lists(stage: &StageSpec) -> impl Iterator<Item = Hash> + '_ {
    stage.inputs.iter().filter_map(|input| match input.source {
        InputSource::Tree(hash) => Some(hash),
        _ => None,
    })
}

fn environment_manifests(stage: &StageSpec) -> impl Iterator<Item = Hash> + '_ {
    let environment = stage.program.environment().into_iter();
    environment.flat_map(|environment| environment.variants.iter().map(|it| it.manifest))
}

/// Opens a local list of at most `bytes_max`. Blocks.
pub(super) fn open_list<T: DeserializeOwned>(
    store: &BlobStore,
    hash: Hash,
    bytes_max: usize,
    limit: ListMemoryLimit,
) -> Result<PagedList<T>, UserRequestError> {
    let max = bytes_max as u64;
    if store.len(hash)? > max {
        return Err(BlobError::TooLarge { max }.into());
    }
    let list = PagedList::open(store, hash)?;
    limit.check_list(list.largest_page_bytes())?;
    Ok(list)
}

/// Reads a local blob and decodes its CBOR content. Blocks.
pub(super) fn decode<T: DeserializeOwned>(
    store: &BlobStore,
    hash: Hash,
    bytes_max: usize,
    limit: ListMemoryLimit,
) -> Result<T, UserRequestError> {
    limit.check_list(store.len(hash)?)?;
    let bytes = store.read(hash, bytes_max as u64)?;
    codec::decode(&bytes, bytes_max).map_err(UserRequestError::BlobList)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn range(first: u32, count: u32) -> TaskIndexRange {
        TaskIndexRange { first, count }
    }

    /// Adds a stage in which each task uses a blob for each of its letters.
    fn add_stage(
        usage: &mut TaskBlobUsage,
        position: u16,
        tasks: &[&str],
        skip: &[TaskIndexRange],
    ) {
        let mut stage = StageSpec::plain("main", Hash::of(b"module"));
        stage.count = tasks.len() as u32;
        stage.options.skip = skip.to_vec();
        let directory = tempfile::tempdir().unwrap();
        let store = BlobStore::open(&directory.path().join("blobs")).unwrap();
        let list = store.put(&codec::encode(&tasks)).unwrap();
        let list = PagedList::open(&store, list).unwrap();
        let blobs_of = |letters: &String| letters.bytes().map(blob).collect();
        usage.add_stage(position, &stage, &list, blobs_of).unwrap();
    }

    fn blob(letter: u8) -> Hash {
        Hash::of(&[letter])
    }

    #[test]
    fn list_above_its_limit_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let store = BlobStore::open(&directory.path().join("blobs")).unwrap();
        let encoded = codec::encode(&vec!["item"; 10]);
        let list = store.put(&encoded).unwrap();

        let limit = ListMemoryLimit::for_requests(0);
        assert!(open_list::<String>(&store, list, encoded.len(), limit).is_ok());
        assert!(matches!(
            open_list::<String>(&store, list, encoded.len() - 1, limit),
            Err(UserRequestError::Blob(BlobError::TooLarge { .. }))
        ));
    }

    #[test]
    fn blob_belongs_to_tasks_only_if_they_are_adjacent_and_its_only_users() {
        let mut usage = TaskBlobUsage::default();
        add_stage(&mut usage, 0, &["agx", "bb", "bg", "s"], &[]);
        add_stage(&mut usage, 1, &["x", "c"], &[]);
        usage.share(vec![blob(b's')]);

        let tasks = |stage, tasks| BundleUsage::Tasks { stage, tasks };
        assert_eq!(usage.usage_of(blob(b'a')), tasks(0, range(0, 1)));
        assert_eq!(usage.usage_of(blob(b'b')), tasks(0, range(1, 2)));
        assert_eq!(usage.usage_of(blob(b'c')), tasks(1, range(1, 1)));
        for letter in *b"gxs?" {
            assert_eq!(usage.usage_of(blob(letter)), BundleUsage::Shared);
        }
    }

    #[test]
    fn retry_needs_no_blob_that_only_skipped_tasks_use() {
        let mut usage = TaskBlobUsage::default();
        add_stage(
            &mut usage,
            0,
            &["ab", "b", "c", "s"],
            &[range(2, 2), range(0, 1)],
        );
        usage.share(vec![blob(b's')]);

        let needed: BTreeSet<Hash> = usage.needed_blobs().collect();
        assert_eq!(needed, BTreeSet::from([blob(b'b')]));
        let unneeded = b"abcs".map(|letter| usage.is_unneeded(blob(letter)));
        assert_eq!(unneeded, [true, false, true, false]);
    }
}
