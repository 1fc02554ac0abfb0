//! The caller's API: submits function calls as jobs and collects their results.

use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::definition::{job_definition, require_node};
use crate::function::{CallError, CallOutcome, Function};
use crate::multipart::MultipartBody;
pub use crate::node::Error;
use crate::node::NodeClient;
use crate::outcomes::{CALLS_LABEL, CALLS_PER_TASK_LABEL, EncodedOutcome, OutcomeCollector};
use crate::task::{self, TaskEntry};

/// The target number of tasks per slot when batching calls. With few calls, each gets its own task,
/// so a slow call delays no other.
const TASKS_PER_SLOT: usize = 32;

/// A handle for calling functions on the machines of a swarm.
#[derive(Clone, Debug)]
pub struct Swarm {
    node: Arc<NodeClient>,
    #[cfg(not(target_family = "wasm"))]
    local: Option<Arc<crate::local::LocalNode>>,
    /// Whether calls run only on `node`.
    is_pinned: bool,
}

impl Swarm {
    /// Connects to the local node, which is located the same way as by the `swarm` CLI. If this
    /// process was started by a node to execute tasks, runs them instead and never returns.
    #[expect(clippy::missing_errors_doc, reason = "documented on `Error`")]
    pub fn connect() -> Result<Self, Error> {
        Self::connect_to(None)
    }

    /// Like [`Swarm::connect`], but uses the node with this data directory. The node may be started
    /// later.
    #[expect(clippy::missing_errors_doc, reason = "documented on `Error`")]
    pub fn at(data_dir: impl AsRef<Path>) -> Result<Self, Error> {
        Self::connect_to(Some(data_dir.as_ref()))
    }

    fn connect_to(data_dir: Option<&Path>) -> Result<Self, Error> {
        task::run_worker_if_requested();
        Ok(Self {
            node: Arc::new(NodeClient::connect(data_dir)?),
            #[cfg(not(target_family = "wasm"))]
            local: None,
            is_pinned: false,
        })
    }

    /// Starts a temporary node that stops when this value is dropped. Useful in tests and on
    /// machines without a node. The `swarm` binary must be on the `PATH`.
    #[cfg(not(target_family = "wasm"))]
    #[expect(clippy::missing_errors_doc, reason = "documented on `Error`")]
    pub fn local() -> Result<Self, Error> {
        task::run_worker_if_requested();
        let local = crate::local::LocalNode::start()?;
        let swarm = Self::at(local.data_dir())?;
        Ok(Self {
            local: Some(Arc::new(local)),
            ..swarm
        })
    }

    /// Returns the data directory of the node started by [`Swarm::local`], which other programs can
    /// use as `SWARM_NODE`.
    #[cfg(not(target_family = "wasm"))]
    pub fn data_dir(&self) -> PathBuf {
        self.local
            .as_ref()
            .map(|local| local.data_dir())
            .unwrap_or_default()
    }

    /// Returns a handle whose calls run only on the node to which this one is connected.
    #[must_use]
    pub fn on_this_node(&self) -> Self {
        Self {
            is_pinned: true,
            ..self.clone()
        }
    }

    /// Calls a function on some machine, and waits for its result.
    #[expect(clippy::missing_errors_doc, reason = "documented on `CallError`")]
    pub fn call<F, A>(&self, function: F, arguments: A) -> Result<F::Value, CallError<F::Error>>
    where
        F: Function<A>,
        F::Value: DeserializeOwned,
        F::Error: DeserializeOwned,
        A: Serialize,
    {
        self.spawn(function, arguments)?.wait()
    }

    /// Like [`Swarm::call`], but returns a handle without waiting for the result.
    #[expect(clippy::missing_errors_doc, reason = "documented on `Error`")]
    pub fn spawn<F: Function<A>, A: Serialize>(
        &self,
        function: F,
        arguments: A,
    ) -> Result<CallHandle<F::Value, F::Error>, Error> {
        self.spawn_all(function, [arguments]).map(CallHandle)
    }

    /// Calls a function with each of the arguments, on all machines, and waits for all results, in
    /// the same order; results of calls added with [`task::spawn`] come last. The job keeps running
    /// if this program exits; reattach with [`Swarm::calls`].
    #[expect(clippy::missing_errors_doc, reason = "documented on `CallError`")]
    pub fn map<F, A>(
        &self,
        function: F,
        arguments: impl IntoIterator<Item = A>,
    ) -> Result<Vec<F::Value>, CallError<F::Error>>
    where
        F: Function<A>,
        F::Value: DeserializeOwned,
        F::Error: DeserializeOwned,
        A: Serialize,
    {
        self.spawn_all(function, arguments)?.wait()
    }

    /// Like [`Swarm::map`], but returns a handle without waiting for the results.
    #[expect(clippy::missing_errors_doc, reason = "documented on `Error`")]
    pub fn spawn_all<F, A>(
        &self,
        function: F,
        arguments: impl IntoIterator<Item = A>,
    ) -> Result<BatchHandle<F::Value, F::Error>, Error>
    where
        F: Function<A>,
        A: Serialize,
    {
        let entry = task::entry_of(function);
        let calls: Vec<task::EncodedCall> = arguments
            .into_iter()
            .map(|arguments| task::encode_call(function, &arguments))
            .collect();
        let id = self.node.block_on(self.submit(entry, &calls))?;
        Ok(self.calls(id))
    }

    /// Reattaches to previously submitted calls by job id, possibly from another process.
    pub fn calls<T, E>(&self, id: impl Into<String>) -> BatchHandle<T, E> {
        BatchHandle {
            swarm: self.clone(),
            id: id.into(),
            marker: PhantomData,
        }
    }

    async fn submit(
        &self,
        entry: &TaskEntry,
        calls: &[task::EncodedCall],
    ) -> Result<String, Error> {
        if calls.is_empty() {
            return Ok(String::new());
        }
        let tasks_max = self.node.slots().await? * TASKS_PER_SLOT;
        let calls_per_task = calls.len().div_ceil(tasks_max);
        let mut form = MultipartBody::new();
        let (program, is_module) = program_to_upload();
        let program = std::fs::read(&program)
            .unwrap_or_else(|error| panic!("{}: {error}", program.display()));
        form.add(if is_module { "program.wasm" } else { "program" }, &program);
        for (number, calls) in calls.chunks(calls_per_task).enumerate() {
            form.add(
                &format!("calls/{number:09}"),
                &task::encode(&calls).expect("strings and bytes always serialize"),
            );
        }
        let mut job = job_definition(entry, is_module, tasks_max);
        job["labels"][CALLS_LABEL] = calls.len().to_string().into();
        job["labels"][CALLS_PER_TASK_LABEL] = calls_per_task.to_string().into();
        if self.is_pinned {
            require_node(&mut job, &self.node.id().await?);
        }
        form.add_job(&job);
        self.node.submit(form).await
    }
}

/// Returns the path of the binary to upload, and whether it is a WebAssembly module. The module is
/// preferred if it is at least as new as the running executable.
fn program_to_upload() -> (PathBuf, bool) {
    let program = std::env::current_exe().unwrap_or_default();
    let module = || {
        let name = program.file_name()?;
        let profile = program.parent()?;
        let modules = profile
            .parent()?
            .join("wasm32-wasip1")
            .join(profile.file_name()?);
        let module = modules.join(Path::new(name).with_extension("wasm"));
        let modified = |path: &Path| path.metadata().and_then(|it| it.modified()).ok();
        (modified(&module)? >= modified(&program)?).then_some(module)
    };
    match module() {
        Some(module) => (module, true),
        None => (program, false),
    }
}

/// A handle to a batch of submitted calls. They keep running if this program exits.
#[derive(Clone, Debug)]
pub struct BatchHandle<T, E> {
    swarm: Swarm,
    id: String,
    marker: PhantomData<fn() -> (T, E)>,
}

#[expect(clippy::missing_errors_doc, reason = "documented on `Error`")]
impl<T: DeserializeOwned, E: DeserializeOwned> BatchHandle<T, E> {
    /// Returns the job id, for use with [`Swarm::calls`] and `swarm show`. Empty if the batch has
    /// no calls.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns whether all calls have finished, including those that they spawned.
    pub fn is_finished(&self) -> Result<bool, Error> {
        let node = &self.swarm.node;
        let mut next = Some(self.id.clone()).filter(|id| !id.is_empty());
        while let Some(id) = next {
            match node.block_on(node.poll_finished(&id))? {
                Some(next_generation) => next = next_generation,
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Cancels the job. Pending calls do not start, and running calls are stopped.
    pub fn cancel(&self) -> Result<(), Error> {
        let node = &self.swarm.node;
        if self.id.is_empty() {
            Ok(())
        } else {
            node.block_on(node.cancel(&self.id))
        }
    }

    /// Waits for the outcome of each call, in the order of the arguments. A crash fails all calls that
    /// were batched with it. Spawned calls come last, with one error for each failed batch.
    pub async fn outcomes(&self) -> Result<Vec<Result<T, CallError<E>>>, Error> {
        let mut collector = OutcomeCollector::default();
        let mut next = Some(self.id.clone()).filter(|id| !id.is_empty());
        while let Some(id) = next {
            next = collector.add(&id, self.swarm.node.wait_for_results(&id).await?);
        }
        let outcomes = collector.into_outcomes().into_iter();
        Ok(outcomes.map(decode_outcome).collect())
    }

    /// Blocks until all calls have finished and returns their values, or the first error.
    pub fn wait(&self) -> Result<Vec<T>, CallError<E>> {
        self.swarm
            .node
            .block_on(self.outcomes())?
            .into_iter()
            .collect()
    }
}

fn decode_outcome<T: DeserializeOwned, E: DeserializeOwned>(
    outcome: EncodedOutcome,
) -> Result<T, CallError<E>> {
    task::decode::<CallOutcome<T, E>>(&outcome.map_err(CallError::Aborted)?)
        .map_err(CallError::Panicked)?
        .into()
}

/// A handle to one submitted call. It can also be awaited in async code.
#[derive(Clone, Debug)]
pub struct CallHandle<T, E>(BatchHandle<T, E>);

#[expect(clippy::missing_errors_doc, reason = "documented on `Error`")]
impl<T: DeserializeOwned, E: DeserializeOwned> CallHandle<T, E> {
    /// Returns the id of the call's job.
    pub fn id(&self) -> &str {
        self.0.id()
    }

    /// Returns whether the call has finished.
    pub fn is_finished(&self) -> Result<bool, Error> {
        self.0.is_finished()
    }

    /// Cancels the call.
    pub fn cancel(&self) -> Result<(), Error> {
        self.0.cancel()
    }

    /// Blocks until the call has finished and returns its value.
    pub fn wait(&self) -> Result<T, CallError<E>> {
        first_outcome(self.0.swarm.node.block_on(self.0.outcomes())?)
    }
}

fn first_outcome<T, E>(outcomes: Vec<Result<T, CallError<E>>>) -> Result<T, CallError<E>> {
    outcomes.into_iter().next().unwrap_or_else(|| {
        Err(CallError::Aborted(
            "the job returned no result for this call".into(),
        ))
    })
}

impl<T: DeserializeOwned + 'static, E: DeserializeOwned + 'static> IntoFuture for CallHandle<T, E> {
    type Output = Result<T, CallError<E>>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output>>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { first_outcome(self.0.outcomes().await?) })
    }
}
