//! `swarm undo`: reverses the changes that a run has made to the user's files.

use swarm_api::display::{abbreviate_list, pluralize, sanitize};
use swarm_api::{ApiError, ErrorCode};
use swarm_client::delivery::{all_trash_directories, trash_directory};
use swarm_client::files::undo::{self, UndoAction, UndoError, UndoReport, UndoRequest};
use swarm_client::library_error;

use crate::args::UndoArgs;
use crate::output::print;

/// Runs `swarm undo`.
pub(super) fn undo(args: &UndoArgs) -> Result<(), ApiError> {
    // The run may have moved or removed the current directory.
    let directory = std::env::current_dir().unwrap_or_else(|_| "/".into());
    let mut request = UndoRequest {
        trash: &trash_directory()?,
        job: args.job.as_deref(),
        directory: &directory,
        is_dry_run: args.dry_run,
        is_forced: args.force,
    };
    let trashes = all_trash_directories();
    if trashes.len() > 1 {
        request.trash = undo::find_trash(&request, &trashes).unwrap_or(request.trash);
    }
    let report = undo::undo(&request).map_err(|error| {
        let code = match error {
            UndoError::NoRunHere { .. } | UndoError::UnknownJob(_) => ErrorCode::NotFound,
            _ => ErrorCode::Failed,
        };
        library_error(code, &error, error.hint())
    })?;
    let jobs = sanitize(&abbreviate_list(&report.jobs));
    if args.dry_run {
        print_actions(&report)?;
    }
    for warning in report.warnings.iter().chain(&report.skipped) {
        stderr_line!("warning: {}", sanitize(warning));
    }
    if report.was_undone {
        stderr_line!("{jobs}: already undone");
        print_trash_directories(&report);
        if let Some(earlier) = &report.earlier_job {
            stderr_line!("hint: `swarm undo {earlier}` undoes the run before it");
        }
        return Ok(());
    }
    stderr_line!("{jobs}: {}", summarize(&report, args.dry_run));
    print_trash_directories(&report);
    if report.skipped.is_empty() {
        return Ok(());
    }
    let changes = pluralize(report.skipped.len() as u64, "change");
    // Without the id, the command would undo the latest run, which may be another.
    let job = sanitize(report.jobs.last().map_or("", String::as_str));
    let mut hint = format!("if you can remove the causes, `swarm undo {job}` then does the rest");
    if report.has_changed_files && !args.force {
        hint += "; with `--force`, it moves the changed files to the trash";
    }
    Err(ApiError::new(ErrorCode::Failed, format!("{changes} cannot be undone")).hint(hint))
}

fn print_trash_directories(report: &UndoReport) {
    for directory in &report.trash_directories {
        stderr_line!(
            "the run's files are now in `{}`",
            sanitize(&directory.to_string_lossy())
        );
    }
}

fn print_actions(report: &UndoReport) -> Result<(), ApiError> {
    let lines = report.actions.iter().map(|(path, action)| match action {
        UndoAction::Restored => format!("restore {}\n", sanitize(path)),
        UndoAction::MovedBack => format!("move back {}\n", sanitize(path)),
        UndoAction::Removed => format!("remove {}\n", sanitize(path)),
    });
    print(&lines.collect::<String>())
}

fn summarize(report: &UndoReport, is_dry_run: bool) -> String {
    let count = |wanted| report.actions.values().filter(|it| **it == wanted).count() as u64;
    let restored = pluralize(count(UndoAction::Restored), "file");
    let removed = pluralize(count(UndoAction::Removed), "new file");
    match is_dry_run {
        true => format!("would restore {restored} and remove {removed}"),
        false => format!("restored {restored} and removed {removed}"),
    }
}
