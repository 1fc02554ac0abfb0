//! Limits how often each log statement writes, so that neither a workload nor a peer can flood the
//! log.
//!
//! Invariants:
//! - each statement has its own budget, so a flood of one message does not hide the others;
//! - every suppressed line is counted in a report, at most one [`WINDOW`] later;
//! - `debug` and `trace` are not limited: whoever enables them wants every line.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, mem, thread};

use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// The rate limit window: each logging call site may write [`LINES_PER_WINDOW_MAX`] lines in this
/// period.
const WINDOW: Duration = Duration::from_secs(10);
const LINES_PER_WINDOW_MAX: u32 = 50;
/// The `tracing` target of the messages that report how many lines were suppressed. They are exempt
/// from the rate limit.
const REPORT_TARGET: &str = module_path!();

/// The number of lines that one logging call site has written in its current rate limit window.
struct LogRateWindow {
    window_start: Instant,
    used: u32,
}

impl LogRateWindow {
    const fn new(now: Instant) -> Self {
        Self {
            window_start: now,
            used: 0,
        }
    }

    /// Takes one line from the budget. Returns whether there was one.
    fn try_take(&mut self, now: Instant) -> bool {
        if now.duration_since(self.window_start) >= WINDOW {
            *self = Self::new(now);
        }
        let is_available = self.used < LINES_PER_WINDOW_MAX;
        self.used += u32::from(is_available);
        is_available
    }
}

/// The lines from one logging call site that the rate limit has dropped and not yet reported.
struct SuppressedLogLines {
    first_message: String,
    count: u64,
}

/// Both maps are bounded by the number of log statements in the program.
#[derive(Default)]
struct LogRateLimitState {
    budgets: HashMap<Identifier, LogRateWindow>,
    suppressed: HashMap<Identifier, SuppressedLogLines>,
    is_report_scheduled: bool,
}

/// A `tracing` layer that drops events from call sites that exceed their rate limit, before they
/// are formatted. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct LogRateLimitLayer(Arc<Mutex<LogRateLimitState>>);

impl LogRateLimitLayer {
    /// Logs, for each logging call site, how many lines the rate limit has dropped since the last
    /// such report.
    pub(super) fn report_suppressed(&self) {
        let mut state = self.0.lock();
        state.is_report_scheduled = false;
        let suppressed = mem::take(&mut state.suppressed);
        drop(state);
        for SuppressedLogLines {
            first_message,
            count,
        } in suppressed.into_values()
        {
            tracing::warn!(target: REPORT_TARGET, count, like = first_message, "log lines suppressed");
        }
    }

    /// Starts a one-shot thread that waits for one rate limit window and then logs the number of
    /// suppressed lines, so that an idle node needs no periodic timer. Returns whether the thread
    /// started.
    fn schedule_report(&self) -> bool {
        let layer = self.clone();
        let report = move || {
            thread::sleep(WINDOW);
            layer.report_suppressed();
        };
        thread::Builder::new()
            .name("log-report".into())
            .spawn(report)
            .is_ok()
    }
}

impl<S: Subscriber> Layer<S> for LogRateLimitLayer {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        if *metadata.level() > Level::INFO || metadata.target() == REPORT_TARGET {
            return true;
        }
        let now = Instant::now();
        let mut state = self.0.lock();
        if state
            .budgets
            .entry(metadata.callsite())
            .or_insert_with(|| LogRateWindow::new(now))
            .try_take(now)
        {
            return true;
        }
        let first = || SuppressedLogLines {
            first_message: message_of(event),
            count: 0,
        };
        state
            .suppressed
            .entry(metadata.callsite())
            .or_insert_with(first)
            .count += 1;
        if !state.is_report_scheduled {
            state.is_report_scheduled = self.schedule_report();
        }
        false
    }
}

fn message_of(event: &Event<'_>) -> String {
    let mut message = String::new();
    event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
        if field.name() == "message" {
            message = format!("{value:?}");
        }
    });
    message
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[test]
    fn budget_is_renewed_after_a_window() {
        let start = Instant::now();
        let mut budget = LogRateWindow::new(start);
        let mut available_at = |now| {
            (0..1000)
                .map(|_| u32::from(budget.try_take(now)))
                .sum::<u32>()
        };
        assert_eq!(available_at(start), LINES_PER_WINDOW_MAX);
        assert_eq!(available_at(start + WINDOW / 2), 0);
        assert_eq!(available_at(start + WINDOW), LINES_PER_WINDOW_MAX);
    }

    #[test]
    fn flood_is_suppressed_and_counted_without_hiding_other_lines() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let output = tracing_subscriber::fmt::layer()
            .with_ansi(false)
            .with_writer(file.reopen().unwrap());
        let rate_limit = LogRateLimitLayer::default();
        let subscriber = tracing_subscriber::registry()
            .with(output)
            .with(rate_limit.clone());
        tracing::subscriber::with_default(subscriber, || {
            for task in 0..LINES_PER_WINDOW_MAX + 7 {
                tracing::info!(task, "attempt failed");
                tracing::debug!("detail");
            }
            tracing::info!("job finished");
            rate_limit.report_suppressed();
            rate_limit.report_suppressed();
        });
        let log = std::fs::read_to_string(file.path()).unwrap();
        let count = |text: &str| u32::try_from(log.matches(text).count()).unwrap();
        assert_eq!(count("attempt failed task="), LINES_PER_WINDOW_MAX);
        assert_eq!(count("detail"), LINES_PER_WINDOW_MAX + 7);
        assert_eq!(count("job finished"), 1);
        assert_eq!(count("log lines suppressed"), 1);
        assert_eq!(count(r#"count=7 like="attempt failed""#), 1, "{log}");
    }
}
