//! Describes what went wrong with tasks and their results, and keeps the messages few.
//!
//! Invariant: every problem is counted, also if its message is omitted.

use std::collections::{BTreeMap, HashSet};

use swarm_api::Remedy;
use swarm_api::display::{abbreviate_list, pluralize, sanitize};
use swarm_protocol::workspace::{WorkspaceCommand, WorkspacePath, WorkspaceViolation};
use swarm_protocol::{AttemptStatus, COMMAND_STAGE_NAME};
use swarm_workspace::selector::is_credential;

use super::{CONTINUATIONS_MAX, WorkspaceJob};
use crate::frontend::{Notice, NoticeLevel};

/// Maximum number of different problems that are printed.
const PRINTED_PROBLEMS_MAX: usize = 20;
/// Number of failed commands that the closing error names.
const NAMED_FAILURES_MAX: usize = 3;
/// Longer items are abbreviated in messages.
const ITEM_CHARS_MAX: usize = 60;
/// The exit code of a command that executed an instruction that the CPU lacks.
const SIGILL_EXIT_CODE: i32 = 128 + libc::SIGILL;

/// What the user can do about a problem.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Advice {
    Remedy(Remedy),
    Hint(String),
}

/// The problems of a delivery so far.
#[derive(Debug, Default)]
pub(super) struct ProblemLog {
    printed_causes: HashSet<String>,
    printed_advice: HashSet<Advice>,
    /// The number of problems other than non-zero exit codes.
    pub problem_count: u64,
    /// The number of commands that failed, for any reason.
    pub failure_count: u64,
    /// The descriptions of the first commands with a non-zero exit code, by position and sequence.
    first_exits: BTreeMap<(usize, u64), String>,
    exit_count: u64,
    has_illegal_instruction: bool,
    /// Whether a command printed that it cannot load a shared library.
    pub has_missing_library: bool,
    /// What the first failed command did not find, although the user has it.
    pub tolerated: Vec<String>,
    /// What resolves all misses that have failed a task.
    pub miss_remedy: Option<Remedy>,
    /// Whether a task that was not repeated will get what it has missed.
    pub has_remembered_miss: bool,
}

impl ProblemLog {
    /// Counts a problem. Returns the message to print, unless it would repeat an earlier one or
    /// there have been too many.
    pub(super) fn add(
        &mut self,
        subject: &str,
        cause: &str,
        advice: Option<Advice>,
    ) -> Option<Notice> {
        self.problem_count += 1;
        if self.printed_causes.len() >= PRINTED_PROBLEMS_MAX
            || !self.printed_causes.insert(cause.to_owned())
        {
            return None;
        }
        // A cause either continues the sentence, or starts with a colon.
        let separator = if cause.starts_with(':') { "" } else { " " };
        let text = format!("{subject}{separator}{}", sanitize(cause));
        let mut error = Notice::new(NoticeLevel::Error, text);
        match advice.filter(|advice| self.printed_advice.insert(advice.clone())) {
            Some(Advice::Remedy(remedy)) => error.remedy = Some(remedy),
            Some(Advice::Hint(hint)) => error.hint = hint,
            None => {}
        }
        Some(error)
    }

    /// Counts a command with a non-zero exit code, which only the closing error mentions.
    pub(super) fn add_exit(
        &mut self,
        job: &WorkspaceJob,
        position: usize,
        command: &WorkspaceCommand,
        code: i32,
    ) {
        self.exit_count += 1;
        self.has_illegal_instruction |= code == SIGILL_EXIT_CODE;
        let description = format!("{} exited {code}", command_name(job, position, command));
        self.first_exits
            .insert((position, command.sequence), description);
        if self.first_exits.len() > NAMED_FAILURES_MAX {
            self.first_exits.pop_last();
        }
    }

    /// The likely remedy for commands that failed on another machine than the user's.
    pub(super) fn exit_hint(&self, job: &WorkspaceJob) -> Option<String> {
        let is_inferred = job.plan.environment.is_some();
        if self.has_remembered_miss {
            let why = match job.plan.has_side_effects {
                true => {
                    "tasks with `--network` or a shared directory are not repeated automatically"
                        .to_owned()
                }
                false => format!("tasks get more files at most {CONTINUATIONS_MAX} times in a run"),
            };
            Some(format!(
                "run the command again, which sends what was missing; {why}"
            ))
        } else if self.has_illegal_instruction {
            Some(format!(
                "exit code {SIGILL_EXIT_CODE} means an illegal instruction: the program may be built \
                 for a newer CPU than a node has; build it without `-march=native`"
            ))
        } else if self.has_missing_library && is_inferred && self.exit_count > 0 {
            Some("a shared library was not found; ship it with `--with PATH`".to_owned())
        } else if !self.tolerated.is_empty() && is_inferred {
            Some(format!(
                "a failed task did not find your {}; ship software with `--with PATH`, and send other files with `--include PATH`",
                abbreviate_list(&self.tolerated)
            ))
        } else {
            None
        }
    }

    /// Summarizes the failures and problems among `command_count` commands, one phrase for each
    /// kind.
    pub(super) fn summarize(&self, command_count: usize) -> Vec<String> {
        let mut phrases = Vec::new();
        if self.failure_count > 0 {
            let total = pluralize(command_count as u64, "task");
            let mut phrase = format!("{} of {total} failed", self.failure_count);
            let named: Vec<&str> = self.first_exits.values().map(String::as_str).collect();
            if !named.is_empty() {
                phrase.push_str(&format!(": {}", named.join(", ")));
            }
            if self.exit_count > named.len() as u64 {
                phrase.push_str(&format!(
                    " and {} more",
                    self.exit_count - named.len() as u64
                ));
            }
            phrases.push(phrase);
        }
        let omitted = self.problem_count - self.printed_causes.len() as u64;
        if omitted > 0 {
            phrases.push(format!("{} not shown", pluralize(omitted, "further error")));
        } else if self.problem_count > 0 && self.failure_count == 0 {
            phrases.push("the results are incomplete".to_owned());
        }
        phrases
    }
}

/// Names a command as users know it: `task 3 (b.fq)`.
pub(super) fn command_name(
    job: &WorkspaceJob,
    position: usize,
    command: &WorkspaceCommand,
) -> String {
    if let Some(machine) = job.machine(position) {
        return format!("the task on {}", sanitize(machine));
    }
    // With `-j1`, all commands are one task.
    let noun = match job.task(position).commands.len() {
        1 => COMMAND_STAGE_NAME,
        _ => "command",
    };
    let mut name = format!("{noun} {}", command.sequence);
    if let Some(label) = job
        .label(position, command)
        .filter(|label| !label.items.is_empty())
    {
        name.push_str(&format!(" ({})", abbreviate_item(&label.items)));
    }
    name
}

/// Names the command or commands of a task.
pub(super) fn task_name(job: &WorkspaceJob, position: usize) -> String {
    match &job.task(position).commands[..] {
        [command] => command_name(job, position, command),
        commands => format!("one of the {} commands", commands.len()),
    }
}

/// Shortens an item to fit into a message or a table.
pub fn abbreviate_item(item: &str) -> String {
    match item.char_indices().nth(ITEM_CHARS_MAX) {
        Some((end, _)) => format!("{}…", sanitize(&item[..end])),
        None => sanitize(item),
    }
}

/// Returns a cause and advice for each of a task's violations. Files that were not sent are
/// combined, because one `--include` of their directory is the remedy for all of them.
pub(super) fn explain_violations(
    violations: &[WorkspaceViolation],
    working_directory: &WorkspacePath,
) -> Vec<(String, Advice)> {
    let unsent: Vec<_> = violations.iter().filter_map(unsent_path).collect();
    let common_directory = unsent
        .first()
        .filter(|_| unsent.len() > 1)
        .and_then(|first| {
            let mut ancestors = first.ancestors();
            ancestors.find(|ancestor| unsent.iter().all(|path| path.starts_with(ancestor)))
        });
    // Including a directory above the working directory would send far too much.
    let common_directory =
        common_directory.filter(|it| it == working_directory || !working_directory.starts_with(it));
    // Including a directory does not send the credentials in it.
    let common_directory = common_directory.filter(|directory| {
        let ancestors = unsent.iter().flat_map(|path| path.ancestors());
        let mut below = ancestors.filter(|it| !directory.starts_with(it));
        !below.any(|it| is_hidden_or_credential(&it))
    });
    let mut explanations = Vec::new();
    for violation in violations {
        let cause = violation.describe(working_directory);
        match common_directory.as_ref().zip(unsent_path(violation)) {
            None => explanations.push((cause, violation_advice(violation, working_directory))),
            Some((directory, path)) if path == unsent[0] => {
                let shown = directory.display_from(working_directory);
                let advice = Advice::Remedy(Remedy::Include(shown.clone()));
                explanations.push((format!("{cause}, and more in `{shown}`"), advice));
            }
            Some(_) => {}
        }
    }
    explanations
}

fn is_hidden_or_credential(path: &WorkspacePath) -> bool {
    is_credential(path) || path.file_name().is_some_and(|name| name.starts_with(b"."))
}

pub(super) const fn unsent_path(violation: &WorkspaceViolation) -> Option<&WorkspacePath> {
    match violation {
        WorkspaceViolation::ReadPlaceholder { path, .. }
        | WorkspaceViolation::MissedPath(path)
        | WorkspaceViolation::ListedPartialDirectory(path) => Some(path),
        _ => None,
    }
}

/// The change to the job's settings that avoids a violation.
pub(super) fn violation_remedy(
    violation: &WorkspaceViolation,
    working_directory: &WorkspacePath,
) -> Option<Remedy> {
    match violation {
        WorkspaceViolation::ForbiddenWrite(path)
        | WorkspaceViolation::MovedToScratch {
            destination: path, ..
        }
        | WorkspaceViolation::ConvertedToScratch {
            destination: path, ..
        } => Some(Remedy::NamePath(path.display_from(working_directory))),
        // The file need not exist, and the tasks for other items look for its neighbors.
        WorkspaceViolation::SharedChangeAfterMiss { missed, .. } => {
            let is_project_file = missed.starts_with(working_directory);
            let directory = missed
                .parent()
                .filter(|it| !is_project_file && !working_directory.starts_with(it));
            let included = directory.as_ref().unwrap_or(missed);
            Some(Remedy::Include(included.display_from(working_directory)))
        }
        WorkspaceViolation::NetworkAttempt => Some(Remedy::AllowNetwork),
        WorkspaceViolation::IncompleteAccessLog => Some(Remedy::DisableTracing),
        _ => {
            unsent_path(violation).map(|path| Remedy::Include(path.display_from(working_directory)))
        }
    }
}

fn violation_advice(violation: &WorkspaceViolation, working_directory: &WorkspacePath) -> Advice {
    if let Some(remedy) = violation_remedy(violation, working_directory) {
        return Advice::Remedy(remedy);
    }
    let hint = match violation {
        WorkspaceViolation::BackgroundProcesses => "add `wait` to the end of the command",
        WorkspaceViolation::LeftSharedDirectory(_) => {
            "remove it after the run, or write the result or backup to the shared directory"
        }
        _ => "remove the file before the command ends, or create it in `/tmp`",
    };
    Advice::Hint(hint.to_owned())
}

/// Returns the advice for a command that the node ended.
pub(super) fn status_advice(status: &AttemptStatus) -> Option<Advice> {
    match status {
        AttemptStatus::OutputTooLarge(_) => Some(Advice::Hint(
            "write large results to a directory that is shared with `--allow-folder`".to_owned(),
        )),
        _ => Remedy::for_status(status).map(Advice::Remedy),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_that_all_tasks_share_is_printed_once() {
        let job = WorkspaceJob::echoing(&["a.fq", "b.fq"]);
        let directory = &job.manifest.working_directory;
        let path = WorkspacePath::new("/work/my ref").unwrap();
        let violation = WorkspaceViolation::ListedPartialDirectory(path);
        let mut log = ProblemLog::default();
        let messages = [1, 0].map(|position| {
            let hint = violation_advice(&violation, directory);
            log.add(
                &task_name(&job, position),
                &violation.describe(directory),
                Some(hint),
            )
        });
        let text =
            "task 2 (b.fq) needed the contents of the directory `my ref`, which were not sent";
        let expected = Notice {
            remedy: Some(Remedy::Include("my ref".into())),
            ..Notice::new(NoticeLevel::Error, text)
        };
        assert_eq!(messages, [Some(expected), None]);
        assert_eq!(log.summarize(2), ["1 further error not shown"]);
    }

    #[test]
    fn unsent_files_of_one_directory_have_one_error() {
        let path = |text: &str| WorkspacePath::new(text).unwrap();
        let violations = ["/work/ref/a", "/work/ref/sub/b"]
            .map(|text| WorkspaceViolation::ListedPartialDirectory(path(text)));
        let [(cause, hint)] = &explain_violations(&violations, &path("/work"))[..] else {
            panic!("expected one error");
        };
        assert!(cause.ends_with("and more in `ref`"), "{cause}");
        assert_eq!(*hint, Advice::Remedy(Remedy::Include("ref".into())));
    }

    #[test]
    fn unsent_credential_has_its_own_error() {
        let path = |text: &str| WorkspacePath::new(text).unwrap();
        for private in ["/work/ref/.aws/config", "/work/ref/a.pem"] {
            let violations = ["/work/ref/a", private]
                .map(|text| WorkspaceViolation::ListedPartialDirectory(path(text)));
            assert_eq!(explain_violations(&violations, &path("/work")).len(), 2);
        }
    }

    #[test]
    fn summary_names_the_first_commands_that_exited_with_an_error() {
        let job = WorkspaceJob::echoing(&["a", "b", "c", "d", "e"]);
        let mut log = ProblemLog::default();
        for position in [4, 3, 1, 0] {
            log.failure_count += 1;
            log.add_exit(&job, position, &job.tasks[position].commands[0], 7);
        }
        assert_eq!(
            log.summarize(5),
            [
                "4 of 5 tasks failed: task 1 (a) exited 7, task 2 (b) exited 7, task 4 (d) exited 7 and 1 more"
            ]
        );
    }
}
