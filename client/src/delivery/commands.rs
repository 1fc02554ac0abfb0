//! Lays out the output of `swarm run` as GNU parallel does: splits it by command, and adds command
//! lines and prefixes.

use std::io;

use swarm_protocol::workspace::{CommandPart, CommandReport, OutputGrouping, WorkspaceCommand};

use super::WorkspaceJob;
use crate::follow::{FinishedTask, LiveOptions, LiveOutput, TaskId};
use crate::frontend::{Frontend, OutputStream};
use crate::printing::{LineFormatter, OutputDefect, StreamFormatters, TaskOutputPrinter};

impl WorkspaceJob {
    /// Returns how the output of running tasks is streamed, if it is. It is not with `--retries`,
    /// because only the last attempt's output counts.
    pub(super) fn live_options(&self, frontend: &dyn Frontend) -> Option<LiveOptions> {
        let output = &self.plan.output;
        let is_single_task = self.position_count() == 1 && !self.plan.is_open;
        let is_requested = output.grouping != OutputGrouping::Grouped;
        let is_watched = is_single_task && frontend.is_interactive(OutputStream::Stdout);
        let mixes_lines = output.grouping == OutputGrouping::Lines || self.stage_count() > 1;
        ((is_requested || is_watched) && self.manifest.attempts_max <= 1).then_some(LiveOptions {
            by_line: !is_single_task && mixes_lines,
            in_order: output.keep_order,
        })
    }

    /// Returns whether a task's output can be formatted before its report says where each command's
    /// output ends and which slot it had.
    pub(super) fn can_stream(&self, task: TaskId) -> bool {
        let prints_lines = self.plan.output.verbose || self.plan.output.trace;
        let position = self.plan.first_position + task.index as usize;
        match &self.task(position).commands[..] {
            [command] => !(prints_lines && command.line.contains(&CommandPart::SlotNumber)),
            commands => {
                let mut labels = commands
                    .iter()
                    .filter_map(|command| self.label(position, command));
                !prints_lines && labels.all(|label| label.tag.is_none())
            }
        }
    }

    /// Prints the next bytes of the running task at `position`.
    pub(super) fn print_live(
        &self,
        printer: &mut TaskOutputPrinter,
        position: usize,
        output: &LiveOutput,
    ) -> io::Result<()> {
        if !printer.is_streaming(output.task)
            && let Some(command) = self.task(position).commands.first()
        {
            // A line that is printed and has a slot number is not streamed.
            let formatters = self.begin_command(printer, position, command, 1)?;
            printer.start_streaming(output.task, formatters);
        }
        printer.print_live(output)
    }

    /// Prints what has not been streamed of the finished task at `position`. Every byte is printed
    /// once, whatever lengths the `reports` claim.
    pub(super) fn print_finished(
        &self,
        printer: &mut TaskOutputPrinter,
        position: usize,
        task: &mut FinishedTask,
        reports: &[CommandReport],
    ) -> io::Result<Option<OutputDefect>> {
        if printer.is_streaming(task.id) {
            return printer.print_remainder(task);
        }
        let commands = &self.task(position).commands;
        // A task without a report may still have output, which then counts as the first command's.
        let has_output = task.output.iter().any(|reader| reader.len() > 0);
        let count = reports.len().max(has_output.into()).min(commands.len());
        for (index, command) in commands[..count].iter().enumerate() {
            let report = reports.get(index);
            let slot_number = report.map_or(1, |report| report.slot_number);
            let lens = match report {
                Some(report) if index + 1 < count => [report.stdout_len, report.stderr_len],
                _ => [u64::MAX; 2],
            };
            let formatters = self.begin_command(printer, position, command, slot_number)?;
            if let Some(defect) = printer.print_part(task, lens, formatters)? {
                return Ok(Some(defect));
            }
        }
        Ok(None)
    }

    /// Prints a command's line for `-t` and `-v`, and returns the formatters for its two streams.
    fn begin_command(
        &self,
        printer: &mut TaskOutputPrinter,
        position: usize,
        command: &WorkspaceCommand,
        slot_number: usize,
    ) -> io::Result<StreamFormatters> {
        let options = &self.plan.output;
        // As in GNU parallel, ungrouped output has no tags.
        let tag = self
            .label(position, command)
            .and_then(|label| label.tag.as_deref())
            .filter(|_| options.grouping != OutputGrouping::Ungrouped);
        let [mut stdout, stderr] = OutputStream::BOTH.map(|stream| {
            LineFormatter::new(stream)
                .with_name(self.machine(position))
                .with_tag(tag.map(Vec::as_slice))
        });
        let line = || {
            [
                self.shown_command(position, command).render(slot_number),
                vec![b'\n'],
            ]
            .concat()
        };
        if options.trace {
            printer.sink.write(OutputStream::Stderr, &line())?;
        }
        if options.verbose {
            stdout.write(&mut *printer.sink, &line())?;
        }
        Ok([Some(stdout), Some(stderr)])
    }
}
