//! Supervises the node's long-running services, with one restart strategy for all of them.
//!
//! Invariants:
//! - A child that fails or panics is restarted with exponential backoff, at most [`RESTARTS_MAX`]
//!   times per [`RESTART_WINDOW`] across all children. Beyond that, or if the child is not
//!   restartable, the supervisor stops all children and returns the cause (crash-only design: the
//!   service manager restarts the process).
//! - A child that exits successfully is not restarted.
//! - Actors are unnamed, because ractor's registry is global to the process.
//!
//! A child is a function that is called on every start. It captures the state that must survive a
//! failure, such as a queue or a handle, and recreates the rest.

use std::collections::{HashMap, VecDeque};
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use ractor::{Actor, ActorId, ActorProcessingErr, ActorRef, SpawnErr, SupervisionEvent};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// The maximum number of restarts within [`RESTART_WINDOW`].
pub(crate) const RESTARTS_MAX: usize = 5;
/// How long a failure counts towards [`RESTARTS_MAX`].
pub(crate) const RESTART_WINDOW: Duration = Duration::from_secs(60);
/// The delay before the first restart. It doubles with each failure within [`RESTART_WINDOW`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

/// The type-erased error with which a supervised service fails.
pub(crate) type ServiceError = Box<dyn Error + Send + Sync>;

/// What the supervisor does when a child fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RestartPolicy {
    /// Restart the child.
    Restart,
    /// Stop all children, because the process cannot recover from this failure.
    Stop,
}

/// A child of the supervisor: its name for logs, its restart policy and the function that runs it.
pub(crate) struct SupervisedService {
    name: &'static str,
    on_failure: RestartPolicy,
    run: Box<dyn Fn() -> BoxFuture<'static, Result<(), ServiceError>> + Send + Sync>,
}

impl SupervisedService {
    /// Creates a service that runs until the future returned by `run` completes.
    pub(crate) fn new<F, R>(name: &'static str, on_failure: RestartPolicy, run: R) -> Self
    where
        R: Fn() -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), ServiceError>> + Send + 'static,
    {
        Self {
            name,
            on_failure,
            run: Box::new(move || Box::pin(run())),
        }
    }
}

/// The service failure that made the supervisor shut down.
#[derive(Debug, thiserror::Error)]
#[error("{child} failed and will not be restarted")]
pub struct FatalServiceError {
    /// The name of the service that failed.
    pub child: &'static str,
    /// The service's last error.
    pub source: ServiceError,
}

/// A handle to a running supervisor. Dropping the handle does not stop the supervisor.
#[derive(Debug)]
pub(crate) struct Supervisor {
    actor: ActorRef<SpawnSupervisedServiceMessage>,
    join_handle: JoinHandle<()>,
    crash: Option<oneshot::Receiver<FatalServiceError>>,
}

impl Supervisor {
    /// Starts the children in order.
    pub(crate) async fn start(children: Vec<SupervisedService>) -> Result<Self, SpawnErr> {
        let (report, crash) = oneshot::channel();
        let children = children.into_iter().map(Arc::new).collect();
        let state = SupervisorState {
            children,
            running: HashMap::new(),
            failures: VecDeque::new(),
            report: Some(report),
        };
        let (actor, join_handle) = Actor::spawn(None, SupervisorActor, state).await?;
        Ok(Self {
            actor,
            join_handle,
            crash: Some(crash),
        })
    }

    /// Waits until a service fails fatally. Never completes if the supervisor is stopped instead.
    pub(crate) async fn crashed(&mut self) -> FatalServiceError {
        if let Some(crash) = &mut self.crash {
            let crash = crash.await;
            self.crash = None;
            if let Ok(crash) = crash {
                return crash;
            }
        }
        std::future::pending().await
    }

    /// Cancels the children at their next await point, and waits for the supervisor to exit.
    pub(crate) async fn stop(self) {
        self.actor.kill();
        // Joining fails only if the runtime is shutting down, in which case the supervisor has
        // exited too.
        let _ignored = self.join_handle.await;
    }
}

/// Tells the supervisor to start the child with this index.
#[derive(Debug)]
struct SpawnSupervisedServiceMessage(usize);

struct SupervisorState {
    children: Vec<Arc<SupervisedService>>,
    running: HashMap<ActorId, usize>,
    failures: VecDeque<Instant>,
    report: Option<oneshot::Sender<FatalServiceError>>,
}

struct SupervisorActor;

impl Actor for SupervisorActor {
    type Msg = SpawnSupervisedServiceMessage;
    type State = SupervisorState;
    type Arguments = SupervisorState;

    async fn pre_start(
        &self,
        myself: ActorRef<SpawnSupervisedServiceMessage>,
        children: SupervisorState,
    ) -> Result<SupervisorState, ActorProcessingErr> {
        for index in 0..children.children.len() {
            myself.send_message(SpawnSupervisedServiceMessage(index))?;
        }
        Ok(children)
    }

    async fn handle(
        &self,
        myself: ActorRef<SpawnSupervisedServiceMessage>,
        SpawnSupervisedServiceMessage(index): SpawnSupervisedServiceMessage,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        let child = ServiceActor(Arc::clone(&state.children[index]));
        match Actor::spawn_linked(None, child, (), myself.get_cell()).await {
            Ok((actor, _)) => {
                state.running.insert(actor.get_id(), index);
            }
            Err(error) => state.on_failed(&myself, index, error.into()),
        }
        Ok(())
    }

    // Overridden because by default, ractor stops the parent when a child exits.
    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<SpawnSupervisedServiceMessage>,
        event: SupervisionEvent,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        match event {
            SupervisionEvent::ActorFailed(child, cause) => {
                if let Some(index) = state.running.remove(&child.get_id()) {
                    state.on_failed(&myself, index, cause);
                }
            }
            SupervisionEvent::ActorTerminated(child, ..) => {
                state.running.remove(&child.get_id());
            }
            _ => {}
        }
        Ok(())
    }
}

impl SupervisorState {
    fn on_failed(
        &mut self,
        myself: &ActorRef<SpawnSupervisedServiceMessage>,
        index: usize,
        cause: ServiceError,
    ) {
        let SupervisedService {
            name, on_failure, ..
        } = *self.children[index];
        let now = Instant::now();
        self.failures
            .retain(|at| now.duration_since(*at) < RESTART_WINDOW);
        if on_failure == RestartPolicy::Stop || self.failures.len() >= RESTARTS_MAX {
            return self.give_up(
                myself,
                FatalServiceError {
                    child: name,
                    source: cause,
                },
            );
        }
        let backoff = INITIAL_BACKOFF * (1 << self.failures.len());
        self.failures.push_back(now);
        tracing::error!(child = name, error = %cause, "service failed; restarting in {backoff:?}");
        myself.send_after(backoff, move || SpawnSupervisedServiceMessage(index));
    }

    fn give_up(
        &mut self,
        myself: &ActorRef<SpawnSupervisedServiceMessage>,
        crash: FatalServiceError,
    ) {
        tracing::error!(child = crash.child, error = %crash.source, "service failed; shutting down");
        if let Some(report) = self.report.take() {
            // If the receiver is gone, the owner is already stopping this supervisor.
            let _ignored = report.send(crash);
        }
        myself.kill();
    }
}

/// The actor that runs one child. It lives as long as the child's future.
struct ServiceActor(Arc<SupervisedService>);

/// Tells a [`ServiceActor`] to run its service. The actor sends this to itself, so that the service
/// runs outside `pre_start` and a panic becomes a supervision event.
struct StartServiceMessage;

impl Actor for ServiceActor {
    type Msg = StartServiceMessage;
    type State = ();
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<StartServiceMessage>,
        (): (),
    ) -> Result<(), ActorProcessingErr> {
        Ok(myself.send_message(StartServiceMessage)?)
    }

    async fn handle(
        &self,
        myself: ActorRef<StartServiceMessage>,
        StartServiceMessage: StartServiceMessage,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        (self.0.run)().await?;
        myself.stop(None);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn panicking_child_is_restarted() {
        let (starts, started) = tokio::sync::mpsc::unbounded_channel();
        let runs = AtomicUsize::new(0);
        let child = SupervisedService::new("child", RestartPolicy::Restart, move || {
            let run = runs.fetch_add(1, Ordering::SeqCst);
            let starts = starts.clone();
            async move {
                starts.send(run).expect("the test holds the receiver");
                assert!(run > 0, "the first run fails");
                std::future::pending().await
            }
        });
        let supervisor = Supervisor::start(vec![child]).await.unwrap();
        assert_eq!(receive_n(started, 2).await, [0, 1]);
        supervisor.stop().await;
    }

    #[tokio::test]
    async fn repeatedly_failing_child_stops_the_supervisor() {
        let runs = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&runs);
        let failing = SupervisedService::new("failing", RestartPolicy::Restart, move || {
            counted.fetch_add(1, Ordering::SeqCst);
            async { Err("no luck".into()) }
        });
        let (alive, mut gone) = tokio::sync::mpsc::channel::<()>(1);
        let other = SupervisedService::new("other", RestartPolicy::Restart, move || {
            let alive = alive.clone();
            async move {
                alive.closed().await;
                Ok(())
            }
        });
        let mut supervisor = Supervisor::start(vec![other, failing]).await.unwrap();
        let crash = tokio::time::timeout(DEADLINE, supervisor.crashed())
            .await
            .unwrap();
        assert_eq!(
            (crash.child, crash.source.to_string()),
            ("failing", "no luck".into())
        );
        assert_eq!(runs.load(Ordering::SeqCst), RESTARTS_MAX + 1);
        supervisor.stop().await;
        assert_eq!(
            tokio::time::timeout(DEADLINE, gone.recv()).await.unwrap(),
            None
        );
    }

    #[tokio::test]
    async fn non_restartable_child_stops_the_supervisor_immediately() {
        let child = SupervisedService::new("storage", RestartPolicy::Stop, || async {
            Err("the disk is gone".into())
        });
        let mut supervisor = Supervisor::start(vec![child]).await.unwrap();
        let crash = tokio::time::timeout(DEADLINE, supervisor.crashed())
            .await
            .unwrap();
        assert_eq!(crash.child, "storage");
    }

    async fn receive_n(
        mut from: tokio::sync::mpsc::UnboundedReceiver<usize>,
        count: usize,
    ) -> Vec<usize> {
        let mut taken = Vec::new();
        while taken.len() < count {
            taken.push(
                tokio::time::timeout(DEADLINE, from.recv())
                    .await
                    .unwrap()
                    .unwrap(),
            );
        }
        taken
    }
}
