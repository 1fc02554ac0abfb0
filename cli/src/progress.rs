//! Progress reporting for jobs and transfers: a bar on a terminal, and otherwise periodic lines for
//! jobs only.

use std::io::IsTerminal;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle, WeakProgressBar};
use swarm_api::view::{JobDetail, JobListEntry};
use swarm_client::frontend::TransferProgress;

use super::output::{format_short_duration, format_task_counts};

/// Interval between progress lines without a terminal: short enough to show activity, long enough
/// to keep logs small.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between progress lines while progress is unchanged.
const UNCHANGED_LINE_INTERVAL: Duration = Duration::from_secs(60);

/// Shows the progress of one job on stderr.
#[derive(Debug)]
pub(super) struct JobProgressDisplay {
    bar: Option<ProgressBar>,
    started: Instant,
    initially_finished: Option<u64>,
    last_line: (Instant, String),
}

impl JobProgressDisplay {
    pub(super) fn new() -> Self {
        let started = Instant::now();
        let bar = std::io::stderr().is_terminal().then(new_job_bar);
        Self {
            bar,
            started,
            initially_finished: None,
            last_line: (started, String::new()),
        }
    }

    /// Erases the bar until the next update.
    pub(super) fn clear(&mut self) {
        // A bar has a length once it has been updated.
        if let Some(bar) = self.bar.as_mut().filter(|bar| bar.length() != Some(0)) {
            bar.finish_and_clear();
            *bar = new_job_bar();
        }
    }

    /// Displays the job's current progress. Only a bar shows the `transfer` that it waits for.
    pub(super) fn update(&mut self, JobDetail { item, .. }: &JobDetail, transfer: Option<&str>) {
        let initially_finished = *self.initially_finished.get_or_insert(item.finished());
        let mut text = format_progress_line(
            item,
            item.finished() - initially_finished.min(item.finished()),
            self.started.elapsed(),
        );
        if let Some(bar) = &self.bar {
            text.extend(transfer.into_iter().flat_map(|it| [", ", it]));
            bar.set_length(item.tasks);
            bar.set_position(item.finished());
            bar.set_message(text);
            return;
        }
        let (at, before) = &self.last_line;
        if at.elapsed()
            >= if *before == text {
                UNCHANGED_LINE_INTERVAL
            } else {
                LINE_INTERVAL
            }
        {
            stderr_line!("{}: {text}", item.id);
            self.last_line = (Instant::now(), text);
        }
    }
}

impl Drop for JobProgressDisplay {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// A terminal progress bar for file transfers, with throughput and time remaining.
#[derive(Debug)]
pub(super) struct TransferProgressBar {
    bar: ProgressBar,
    files: usize,
    done: AtomicUsize,
}

impl TransferProgressBar {
    /// Creates a progress bar for `files` files of `total` bytes in all.
    pub(super) fn new(files: usize, total: u64) -> Self {
        let target = if files > 0 {
            ProgressDrawTarget::stderr()
        } else {
            ProgressDrawTarget::hidden()
        };
        let template = "{bar:30} {bytes} of {total_bytes}, {bytes_per_sec}, {eta} left, {msg}";
        let style =
            ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = ProgressBar::with_draw_target(Some(total), target).with_style(style);
        Self {
            bar,
            files,
            done: AtomicUsize::new(0),
        }
    }

    /// A handle with which to print above the bar while it exists.
    pub(super) fn downgrade(&self) -> WeakProgressBar {
        self.bar.downgrade()
    }
}

impl TransferProgress for TransferProgressBar {
    fn describe(&self, activity: &str) {
        self.bar.set_message(activity.to_owned());
    }

    fn add_work(&self, len: u64) {
        self.bar.inc_length(len);
    }

    fn advance(&self, len: u64) {
        self.bar.inc(len);
    }

    fn skip(&self, len: u64) {
        self.bar.inc(len);
        self.bar.reset_eta();
    }

    fn set_position(&self, len: u64) {
        self.bar.set_position(len);
    }

    fn file_done(&self) {
        let done = self.done.fetch_add(1, Ordering::Relaxed) + 1;
        self.describe(&format!("{done} of {} files", self.files));
    }
}

impl Drop for TransferProgressBar {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

fn new_job_bar() -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:30} {msg}")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(0).with_style(style)
}

/// Formats a progress line, such as `30 done, 1 failed of 100, 12.0/s, 6s left`.
fn format_progress_line(item: &JobListEntry, newly_finished: u64, elapsed: Duration) -> String {
    let rate = newly_finished as f64 / elapsed.as_secs_f64().max(0.001);
    let mut parts = vec![format_task_counts(item)];
    if newly_finished > 0 {
        let left = Duration::try_from_secs_f64(
            (item.tasks - item.finished().min(item.tasks)) as f64 / rate,
        );
        parts.push(format!("{rate:.1}/s"));
        parts.extend(left.map(|left| format!("{} left", format_short_duration(left))));
    }
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use swarm_protocol::JobState;

    use super::*;

    #[test]
    fn rate_and_eta_count_only_observed_completions() {
        let mut item = JobListEntry {
            id: "a-1".into(),
            job: String::new(),
            name: "a".into(),
            state: JobState::Running,
            tasks: 100,
            done: 30,
            failed: 1,
            cancelled: 0,
            submitted: String::new(),
            submitter: String::new(),
            labels: std::collections::BTreeMap::new(),
            priority: 0,
            size_bytes: None,
        };
        let ten_seconds = Duration::from_secs(10);
        assert_eq!(
            format_progress_line(&item, 23, ten_seconds),
            "30 done, 1 failed of 100, 2.3/s, 30s left"
        );
        item.failed = 0;
        assert_eq!(
            format_progress_line(&item, 0, ten_seconds),
            "30 done of 100"
        );
    }
}
