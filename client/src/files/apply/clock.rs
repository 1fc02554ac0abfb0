//! Translates the times of a task's files from the node's clock to the local one.
//!
//! Archives, build logs and indexes record those times, so they are translated only if no local run could
//! have had them.
//!
//! The offset of a node's clock is not measured, since the node may be gone when a detached job is
//! delivered.

use std::time::SystemTime;

use swarm_protocol::workspace::{FileTime, WorkspaceManifest, WorkspaceReport, WorkspaceTask};

const NANOSECONDS_PER_SECOND: i128 = 1_000_000_000;

/// Decides whether tasks can keep the times that they had on the node.
pub(super) struct NodeClockCheck {
    earliest_start: FileTime,
}

/// The time span of one task.
#[derive(Clone, Copy)]
pub(super) struct TaskClock {
    started: FileTime,
    finished: FileTime,
    /// The local time that corresponds to `finished`.
    pub(super) local_end: FileTime,
}

impl TaskClock {
    /// The task ends at `latest_end`, unless the `check` finds that its own times are plausible.
    pub(super) fn new(
        task: &WorkspaceTask,
        report: &WorkspaceReport,
        latest_end: FileTime,
        check: Option<&NodeClockCheck>,
    ) -> Self {
        let keeps_times = check.is_some_and(|it| it.agrees(task, report, latest_end));
        Self {
            started: report.started,
            finished: report.finished,
            local_end: if keeps_times {
                report.finished
            } else {
                latest_end
            },
        }
    }

    pub(super) fn is_during_task(&self, time: FileTime) -> bool {
        (self.started..=self.finished).contains(&time)
    }

    /// Translates a time during the task. Any other one is the task's own choice, and stays.
    pub(super) fn local_time(&self, time: FileTime) -> FileTime {
        if !self.is_during_task(time) {
            return time;
        }
        let nanoseconds = |time: FileTime| {
            i128::from(time.seconds) * NANOSECONDS_PER_SECOND + i128::from(time.nanoseconds)
        };
        let age = (nanoseconds(self.finished) - nanoseconds(time)).max(0);
        let shifted = (nanoseconds(self.local_end) - age).max(0);
        FileTime {
            seconds: (shifted / NANOSECONDS_PER_SECOND) as i64,
            nanoseconds: (shifted % NANOSECONDS_PER_SECOND) as u32,
        }
    }
}

impl NodeClockCheck {
    pub(super) fn new(manifest: &WorkspaceManifest, submitted_at: SystemTime) -> Self {
        let since_epoch = submitted_at
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let submitted_at = FileTime {
            // The time of a job that is attached to is rounded up.
            seconds: since_epoch.as_secs().cast_signed() - 1,
            nanoseconds: since_epoch.subsec_nanos(),
        };
        // The inputs may be on a file server, which has a third clock.
        let input_times = manifest.entries.values().map(|it| it.modified);
        Self {
            earliest_start: input_times.fold(submitted_at, FileTime::max),
        }
    }

    /// Whether the task ran after its submission and its inputs, and before `now`.
    fn agrees(&self, task: &WorkspaceTask, report: &WorkspaceReport, now: FileTime) -> bool {
        self.earliest_start < report.started
            && task.entries.values().all(|it| it.modified < report.started)
            && report.finished <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_that_is_behind_or_ahead_does_not_agree() {
        let time = |seconds| FileTime {
            seconds,
            nanoseconds: 0,
        };
        let check = NodeClockCheck {
            earliest_start: time(10),
        };
        let agrees = |started| {
            let report = WorkspaceReport {
                started: time(started),
                finished: time(started + 2),
                ..WorkspaceReport::default()
            };
            check.agrees(&WorkspaceTask::default(), &report, time(20))
        };
        assert_eq!([9, 11, 19].map(agrees), [false, true, false]);
    }
}
