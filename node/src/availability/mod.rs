//! Decides when this node yields to its owner, and tells the core.
//!
//! Invariants:
//! - A node is paused from its first event on if a rule or an earlier `swarm pause` says so.
//! - `swarm resume` ends only a user's pause; the rules still apply.
//!
//! Activity at the keyboard is not detected, because there is no portable way. `--only-when` can
//! test for it.
//!
//! See also: `swarm_protocol` decides what becomes of the tasks, and `runner` freezes them.

mod hours;
mod power;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use swarm_api::display::describe_pause;
use swarm_api::format_error_chain;
use swarm_protocol::{Event, PauseReason, UserPause};
use tokio::sync::watch;
use tokio::time::sleep;

pub use self::hours::{ParseWorkingHoursError, WorkingHours};
use self::power::{SleepInhibitor, is_on_battery};
use crate::blocking::blocking;
use crate::core::clock::unix_ms;
use crate::core::commands::ProtocolCoreHandle;
use crate::owner_command::run_owner_command;
use crate::runner::TaskRunner;
use crate::saved_settings::SavedNodeSettings;
use crate::supervisor::ServiceError;

/// How often the clock and the power source are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The time between two runs of the `--only-when` command.
const CONDITION_INTERVAL: Duration = Duration::from_secs(5);
/// An `--only-when` command that takes longer has failed.
const CONDITION_TIME_MAX: Duration = Duration::from_secs(10);
/// Where Linux describes batteries and chargers.
const POWER_SUPPLY_DIR: &str = "/sys/class/power_supply";

/// When a node runs tasks. By default: always, but on battery only those of its own jobs.
#[derive(Clone, Debug)]
pub struct AvailabilityRules {
    /// The times of day at which the node works. `None`: all day.
    pub hours: Option<WorkingHours>,
    /// A shell command that must keep exiting with status 0.
    pub condition: Option<String>,
    /// Whether the node runs the jobs of other nodes while on battery.
    pub works_on_battery: bool,
    /// A directory with the layout of `/sys/class/power_supply`.
    pub power_supply_dir: PathBuf,
}

/// The inputs from which a node's pause follows. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Availability {
    rules: Arc<AvailabilityRules>,
    data_dir: PathBuf,
    state: watch::Sender<AvailabilityState>,
    /// Keeps the saved pause equal to the one in `state`.
    save_lock: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Clone, Copy)]
struct AvailabilityState {
    user_pause: Option<UserPause>,
    is_condition_met: bool,
    is_on_battery: bool,
}

impl Default for AvailabilityRules {
    fn default() -> Self {
        Self {
            hours: None,
            condition: None,
            works_on_battery: false,
            power_supply_dir: POWER_SUPPLY_DIR.into(),
        }
    }
}

impl AvailabilityRules {
    /// Rules that never pause a node.
    pub fn always() -> Self {
        Self {
            works_on_battery: true,
            ..Self::default()
        }
    }

    async fn is_condition_met(&self) -> bool {
        let Some(condition) = &self.condition else {
            return true;
        };
        match run_owner_command(condition, &[], CONDITION_TIME_MAX).await {
            Ok(status) => status.success(),
            Err(error) => {
                tracing::warn!(error = format_error_chain(&error), "--only-when failed");
                false
            }
        }
    }

    async fn is_on_battery(&self) -> bool {
        let supplies = self.power_supply_dir.clone();
        blocking(move || is_on_battery(&supplies)).await
    }
}

impl Availability {
    /// Reads the saved pause and evaluates the rules once.
    pub(crate) async fn load(rules: AvailabilityRules, data_dir: PathBuf) -> Self {
        let state = AvailabilityState {
            user_pause: SavedNodeSettings::load(&data_dir).pause,
            is_condition_met: rules.is_condition_met().await,
            is_on_battery: rules.is_on_battery().await,
        };
        Self {
            rules: Arc::new(rules),
            data_dir,
            state: watch::Sender::new(state),
            save_lock: Arc::default(),
        }
    }

    /// Why the node is paused now, if it is.
    pub(crate) fn pause(&self) -> Option<PauseReason> {
        let state = *self.state.borrow();
        let is_current =
            |pause: &UserPause| pause.until_unix_ms.is_none_or(|until| unix_ms() < until);
        let is_outside = |hours: &WorkingHours| !hours.contains(jiff::Zoned::now().time());
        if let Some(pause) = state.user_pause.filter(is_current) {
            Some(PauseReason::User(pause))
        } else if self.rules.hours.as_ref().is_some_and(is_outside) {
            Some(PauseReason::Hours)
        } else if !state.is_condition_met {
            Some(PauseReason::Condition)
        } else {
            (state.is_on_battery && !self.rules.works_on_battery).then_some(PauseReason::Battery)
        }
    }

    /// Starts or, with `None`, ends a user's pause.
    ///
    /// # Errors
    ///
    /// If the change cannot be saved. It then lasts only until the node restarts.
    pub(crate) async fn set_user_pause(&self, pause: Option<UserPause>) -> io::Result<()> {
        let _saving = self.save_lock.lock().await;
        self.state.send_modify(|state| state.user_pause = pause);
        let dir = self.data_dir.clone();
        blocking(move || SavedNodeSettings::try_update(&dir, |saved| saved.pause = pause)).await
    }

    /// Keeps the core informed, and the machine awake while tasks run on mains power.
    pub(crate) async fn run(
        self,
        core: ProtocolCoreHandle,
        work: TaskRunner,
    ) -> Result<(), ServiceError> {
        tokio::select! {
            result = self.report_changes(&core, &work) => result,
            () = self.poll_condition() => Ok(()),
        }
    }

    async fn report_changes(
        &self,
        core: &ProtocolCoreHandle,
        work: &TaskRunner,
    ) -> Result<(), ServiceError> {
        let mut changes = self.state.subscribe();
        let mut inhibitor = SleepInhibitor::default();
        let mut reported = None;
        loop {
            let is_on_battery = self.rules.is_on_battery().await;
            self.state
                .send_modify(|state| state.is_on_battery = is_on_battery);
            changes.mark_unchanged();
            let pause = self.pause();
            if reported != Some(pause) {
                match pause {
                    Some(reason) => tracing::info!("paused {}", describe_pause(reason, unix_ms())),
                    None if reported.is_some() => tracing::info!("resumed"),
                    None => {}
                }
                core.send(Event::PauseChanged(pause)).await?;
                reported = Some(pause);
            }
            inhibitor.set_active(!is_on_battery && work.has_active_task());
            let _timed_out = tokio::time::timeout(CHECK_INTERVAL, changes.changed()).await;
        }
    }

    /// Never returns.
    async fn poll_condition(&self) {
        loop {
            sleep(CONDITION_INTERVAL).await;
            let is_met = self.rules.is_condition_met().await;
            self.state.send_if_modified(|state| {
                std::mem::replace(&mut state.is_condition_met, is_met) != is_met
            });
        }
    }
}
