//! Resolves the misses of a job's tasks: sends what they need or asks the user, and submits the
//! continuation in which they run again.
//!
//! Invariants:
//! - Automatic attempts come first, so that one question or error has all remaining paths.
//! - A task that may have side effects is never repeated.
//!
//! See also: [`MissChecker`] decides what is missed, and what may be sent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use swarm_api::display::{abbreviate_list, format_bytes, pluralize};
use swarm_api::view::{JobDetail, SubmitResponse};
use swarm_api::{ApiError, ErrorCode, Remedy};
use swarm_protocol::workspace::{
    ContinuationRequest, WorkspaceBlobs, WorkspaceManifest, WorkspacePath, WorkspaceViolation,
};
use swarm_protocol::{TaskIndexRange, codec};
use swarm_workspace::capture::{
    Addition, CaptureError, CapturedBlob, MissChecker, MissHandling, MissedPath, PathToAskFor,
    WorkspaceAdjustments,
};

use super::project_record::ProjectRecord;
use super::state::LocalRunState;
use super::{DeliveryPlan, WorkspaceJob};
use crate::blocking::blocking;
use crate::environment::{BuiltEnvironment, SoftwareRecipe, upload_job_blobs};
use crate::frontend::Frontend;
use crate::selector::TaskSelection;
use crate::submit::blob_to_upload;
use crate::upload::FileGrowthPolicy;
use crate::{SwarmClient, capture_error};

/// How often the tasks of one part get more files.
pub const CONTINUATIONS_MAX: u32 = 20;
/// Maximum number of paths that a question lists.
const LISTED_PATHS_MAX: usize = 20;
/// How long one request waits for a job to end, in milliseconds.
const END_WAIT_MS: u128 = 10_000;
/// What a user is told about a result that nobody has checked.
pub(super) const UNCHECKED_WARNING: &str = "the results are unchecked: only an attach by the submitter can tell whether tasks have looked for files that were not sent";
/// What a user on another machine is told about a task that has missed a file.
pub(super) const CONTINUATION_WARNING: &str = "tasks have missed files; the job continues with `swarm attach` on the submitting machine, which sends them";

/// What each of some tasks has missed, by position.
pub(super) type MissesByTask = BTreeMap<usize, Vec<MissedPath>>;

/// Resolves the misses of one part.
pub(super) struct MissResolver {
    client: SwarmClient,
    record: ProjectRecord,
    /// The paths that the user has named in `--without`, or in an answer.
    without: BTreeSet<WorkspacePath>,
    submitted_at: SystemTime,
    continuation_count: u32,
}

/// What becomes of the tasks that have missed something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MissDecision {
    RunAgain,
    /// The user can do without the paths, so the results count.
    Accept,
    Fail,
}

/// The job that continues another.
pub(super) struct Continuation {
    pub job: Arc<WorkspaceJob>,
    pub submitted: SubmitResponse,
}

impl MissResolver {
    pub(super) fn new(
        client: &SwarmClient,
        job: &WorkspaceJob,
        without: &BTreeSet<WorkspacePath>,
        submitted_at: SystemTime,
    ) -> Result<Self, ApiError> {
        Ok(Self {
            client: client.clone(),
            record: ProjectRecord::of_workspace(
                &job.manifest.working_directory,
                &job.plan.needs_key,
            )?,
            without: &job.manifest.without | without,
            submitted_at,
            continuation_count: 0,
        })
    }

    /// Creates a checker that knows the answers so far.
    pub(super) fn checker(&self, job: &WorkspaceJob) -> Result<MissChecker, ApiError> {
        let checker = MissChecker::new(
            &job.manifest,
            &job.tasks,
            self.record.adjustments(&self.without),
        );
        let mut checker = checker.map_err(|error| capture_error(&CaptureError::from(error)))?;
        checker.submitted_at = Some(self.submitted_at);
        checker.shipped_programs = job.plan.software.as_ref().map(|it| it.programs.clone());
        Ok(checker)
    }

    /// Remembers what the tasks need, and asks the user if nothing else is left to try.
    pub(super) async fn decide(
        &mut self,
        job: &WorkspaceJob,
        misses: &mut MissesByTask,
    ) -> Result<MissDecision, ApiError> {
        let mut checker = self.checker(job)?;
        let may_repeat = !job.plan.has_side_effects && self.continuation_count < CONTINUATIONS_MAX;
        let (frontend, manifest) = (Arc::clone(&self.client.frontend), Arc::clone(&job.manifest));
        let mut taken = std::mem::take(misses);
        let (checker, omitted, taken) = blocking(move || {
            let mut all = Vec::from_iter(taken.values_mut().flatten());
            let mut omitted = apply_earlier_answers(&checker.adjustments, &mut all);
            checker.plan_additions(&mut all);
            if !all.iter().any(|it| it.handling == MissHandling::Automatic) {
                all.retain(|miss| !omitted.iter().any(|it| miss.location.starts_with(it)));
                omitted.extend(ask(&*frontend, &manifest, &mut checker, &mut all));
            }
            (checker, omitted, taken)
        })
        .await;
        *misses = taken;
        self.record.save(&checker.adjustments, &omitted)?;
        let is_omitted = |miss: &MissedPath| omitted.iter().any(|it| miss.location.starts_with(it));
        let mut all = misses.values().flatten();
        let decision = if all.clone().all(|it| is_omitted(it) && !it.is_entry) {
            MissDecision::Accept
        } else if may_repeat
            && all.any(|it| it.handling == MissHandling::Automatic || is_omitted(it))
        {
            MissDecision::RunAgain
        } else {
            MissDecision::Fail
        };
        self.without.extend(omitted);
        Ok(decision)
    }

    /// Submits the continuation of the job `id`, which must be ending. The `pending` tasks run again.
    pub(super) async fn continue_job(
        &mut self,
        job: &WorkspaceJob,
        id: &str,
        pending: &[TaskSelection],
        is_attached: bool,
    ) -> Result<Continuation, ApiError> {
        self.continuation_count += 1;
        let mut checker = self.checker(job)?;
        let (mut manifest, mut tasks) =
            (WorkspaceManifest::clone(&job.manifest), job.tasks.clone());
        let mut plan = DeliveryPlan {
            first_run: Some(LocalRunState::run_key_of(job)),
            ..job.plan.clone()
        };
        let mut new_programs = Vec::new();
        if let Some(SoftwareRecipe { programs, .. }) = &mut plan.software {
            let shipped = programs.clone();
            checker.adjustments.add_programs_to(programs);
            let added = programs.iter().filter(|(name, _)| !shipped.contains(name));
            new_programs.extend(added.map(|(name, _)| format!("`{name}`")));
        }
        let (added, mut manifest, mut tasks) = blocking(move || {
            let added = checker.extend(&mut manifest, &mut tasks, &drop);
            (added, manifest, tasks)
        })
        .await;
        let added = added.map_err(|error| capture_error(&error))?;
        let client = &self.client;
        let names = added
            .paths
            .keys()
            .map(|it| format!("`{}`", it.display_from(&manifest.working_directory)));
        let names = Vec::from_iter(new_programs.iter().cloned().chain(names));
        let sent = match added.paths.values().sum() {
            _ if names.is_empty() => "the names that they looked for".to_owned(),
            _ if !new_programs.is_empty() => abbreviate_list(&names),
            bytes => format!("{} ({})", abbreviate_list(&names), format_bytes(bytes)),
        };
        let task_count = pluralize(pending.iter().map(|it| it.tasks.len() as u64).sum(), "task");
        client
            .frontend
            .progress(format!("running {task_count} again with {sent}"));

        let mut environment = None;
        if let Some(recipe) = plan.software.clone().filter(|_| !new_programs.is_empty()) {
            let built = self.build_environment(job, recipe).await?;
            built.adapt_workspace(&mut manifest, &mut tasks)?;
            plan.environment = built.summary();
            environment = Some(built);
        }
        let software = Vec::from_iter(environment.iter().flat_map(BuiltEnvironment::blobs));
        let files = added.blobs.iter().map(|it| it.hash);
        let files = Vec::from_iter(files.chain(software.iter().map(|it| it.hash)));
        let encoded = [
            codec::encode(&manifest),
            codec::encode(&tasks),
            codec::encode(&plan),
            codec::encode(&files),
        ];
        let metadata = encoded.map(CapturedBlob::in_memory);
        let [manifest_hash, tasks_hash, delivery, files] = metadata.each_ref().map(|it| it.hash);
        let distinct = BTreeMap::from_iter(
            added
                .blobs
                .into_iter()
                .chain(metadata)
                .map(|it| (it.hash, it)),
        );
        let blobs = Vec::from_iter(distinct.into_values().map(blob_to_upload).chain(software));
        let growth = FileGrowthPolicy::UploadPrefix;
        upload_job_blobs(client, &blobs, growth, environment.as_slice()).await?;

        let job = Arc::new(WorkspaceJob {
            manifest: Arc::new(manifest),
            tasks,
            plan,
        });
        LocalRunState::open(&job)?.record_submission(&job)?;
        wait_until_ended(client, id, is_attached).await?;
        let to_range = |it: &TaskSelection| {
            (
                it.stage,
                TaskIndexRange {
                    first: it.tasks.start,
                    count: it.tasks.len() as u32,
                },
            )
        };
        let request = ContinuationRequest {
            workspace: WorkspaceBlobs {
                manifest: manifest_hash,
                tasks: tasks_hash,
                delivery,
            },
            files,
            environment: environment.map(|it| it.packed.environment),
            invalid: pending.iter().map(to_range).collect(),
            is_attached,
        };
        let key = client.new_submission_key();
        let submitted = client.continue_job(id, &request, key).await?;
        Ok(Continuation { job, submitted })
    }

    async fn build_environment(
        &self,
        job: &WorkspaceJob,
        recipe: SoftwareRecipe,
    ) -> Result<BuiltEnvironment, ApiError> {
        let nodes = self.client.nodes().await?.items;
        let (frontend, manifest) = (Arc::clone(&self.client.frontend), Arc::clone(&job.manifest));
        blocking(move || recipe.build(&*frontend, &manifest, &nodes)).await
    }
}

/// Waits for one job, without its later generations or parts.
pub async fn wait_until_ended(
    client: &SwarmClient,
    id: &str,
    is_attached: bool,
) -> Result<JobDetail, ApiError> {
    loop {
        let job = match is_attached {
            true => client.wait_attached(id, END_WAIT_MS).await?,
            false => client.wait_for_job(id, END_WAIT_MS).await?,
        };
        if job.item.is_finished() {
            return Ok(job);
        }
    }
}

/// When a job was submitted.
pub(super) fn submission_time(job: &JobDetail) -> Result<SystemTime, ApiError> {
    let time = job.item.submitted.parse::<jiff::Timestamp>();
    let time = time.map_err(|error| {
        ApiError::with_cause(ErrorCode::Bug, "the job's time is invalid", &error)
    })?;
    // The API may round the time down.
    Ok(SystemTime::from(time) + std::time::Duration::from_secs(1))
}

/// Applies what the user has answered for another part since these misses were found. Returns the paths that
/// they will do without.
fn apply_earlier_answers(
    answers: &WorkspaceAdjustments,
    misses: &mut [&mut MissedPath],
) -> Vec<WorkspacePath> {
    let mut omitted = BTreeSet::new();
    for miss in misses
        .iter_mut()
        .filter(|it| it.handling == MissHandling::NeedsConsent)
    {
        if miss
            .location
            .ancestors()
            .any(|it| answers.allowed.contains(&it))
        {
            miss.handling = MissHandling::Automatic;
        } else {
            omitted.extend(
                miss.location
                    .ancestors()
                    .find(|it| answers.without.contains(it)),
            );
        }
    }
    Vec::from_iter(omitted)
}

/// Asks about the misses that need consent. Returns the paths that the user will do without.
fn ask(
    frontend: &dyn Frontend,
    manifest: &WorkspaceManifest,
    checker: &mut MissChecker,
    misses: &mut [&mut MissedPath],
) -> Vec<WorkspacePath> {
    let paths = checker.paths_to_ask_for(misses.iter().map(|it| &**it));
    if paths.is_empty() {
        return Vec::new();
    }
    let mut question =
        "tasks need files that are outside the project, or too large to send unasked:\n".to_owned();
    for PathToAskFor {
        location,
        len,
        is_directory,
    } in paths.iter().take(LISTED_PATHS_MAX)
    {
        let size = len.map_or_else(|| "very many files".to_owned(), format_bytes);
        let slash = if *is_directory { "/" } else { "" };
        question += &format!(
            "  {}{slash} ({size})\n",
            location.display_from(&manifest.working_directory)
        );
    }
    // Consent covers only what the user has seen.
    let paths = &paths[..paths.len().min(LISTED_PATHS_MAX)];
    question += "The answer is remembered for this project.\n";
    loop {
        question += "[s]end them, run [w]ithout them, or [q]uit? ";
        let answer = frontend.ask(&std::mem::take(&mut question));
        match answer.map(|it| it.trim().to_lowercase()).as_deref() {
            Some("s" | "send") => {
                checker.allow(paths, misses);
                return Vec::new();
            }
            Some("w" | "without") => return paths.iter().map(|it| it.location.clone()).collect(),
            Some("q" | "quit") | None => return Vec::new(),
            Some(_) => {}
        }
    }
}

/// What a task did when it missed a path.
pub(super) fn violation_of(miss: &MissedPath) -> WorkspaceViolation {
    let path = miss.path.clone();
    match miss.need {
        Addition::Names => WorkspaceViolation::ListedPartialDirectory(path),
        _ if miss.is_entry => WorkspaceViolation::ReadPlaceholder {
            path,
            len: miss.len,
        },
        _ => WorkspaceViolation::MissedPath(path),
    }
}

/// Describes a miss without its subject, as in "read `a`, which was not sent (3B); it is excluded".
pub(super) fn describe_miss(miss: &MissedPath, working_directory: &WorkspacePath) -> String {
    let description = violation_of(miss).describe(working_directory);
    let path = miss.path.display_from(working_directory);
    match miss.handling {
        _ if miss.need == Addition::Program => format!("needs `{path}`, which was not shipped"),
        MissHandling::Withheld(reason) => format!("{description}; it {reason}"),
        MissHandling::SpecialFile => {
            format!("used `{path}`, a socket, pipe or device, which cannot be sent")
        }
        MissHandling::Locked => {
            format!("locked `{path}`, but a process on this machine holds that lock")
        }
        _ => description,
    }
}

/// The one change of options that resolves these misses, unless none needs one. Special files come
/// last, since a task may have used one only for want of another file.
pub(super) fn remedy_for<'a>(
    checker: &mut MissChecker,
    misses: impl Iterator<Item = &'a MissedPath> + Clone,
    working_directory: &WorkspacePath,
) -> Option<Remedy> {
    let asked = checker
        .paths_to_ask_for(misses.clone())
        .into_iter()
        .map(|it| it.location);
    let refused = misses.clone().filter(|it| {
        matches!(
            it.handling,
            MissHandling::Withheld(_) | MissHandling::Unavailable
        )
    });
    let paths = BTreeSet::from_iter(asked.chain(refused.map(|it| it.location.clone())));
    let show = |paths: BTreeSet<WorkspacePath>| {
        Vec::from_iter(paths.iter().map(|it| it.display_from(working_directory)))
    };
    if !paths.is_empty() {
        return Some(Remedy::IncludeOrOmit(show(paths)));
    }
    let special_files = misses.filter(|it| it.handling == MissHandling::SpecialFile);
    let paths = BTreeSet::from_iter(special_files.map(|it| it.location.clone()));
    (!paths.is_empty()).then(|| Remedy::Omit(show(paths)))
}
