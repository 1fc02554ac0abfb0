//! Decides whether a task's files can keep the times that they had on the node.
//!
//! Archives, build logs and indexes record those times, so they are translated only if no local run could
//! have had them.

use std::time::SystemTime;

use swarm_protocol::workspace::{FileTime, WorkspaceManifest, WorkspaceReport, WorkspaceTask};

pub(super) struct NodeClockCheck {
    earliest_start: FileTime,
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
    pub(super) fn agrees(
        &self,
        task: &WorkspaceTask,
        report: &WorkspaceReport,
        now: FileTime,
    ) -> bool {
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
