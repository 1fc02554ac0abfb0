//! `swarm run --dry-run`: the commands on standard output, as GNU parallel prints them, and what
//! would be sent on standard error.

use swarm_api::ApiError;
use swarm_api::display::{format_bytes, pluralize, sanitize};
use swarm_client::environment::find_on_search_path;
use swarm_environment::ShipPolicy;

use super::command_list::{CommandList, render};
use super::commands::CapturedCommands;
use super::software::preview_programs;
use super::target::RunTarget;
use crate::args::RunArgs;
use crate::output::print_bytes;

/// Prints each command line. The commands take the slot numbers for `{%}` in turn.
pub(super) fn print_commands(commands: &CommandList, target: &RunTarget) -> Result<(), ApiError> {
    let slots = commands.concurrency.unwrap_or(target.total_slots()).max(1);
    let mut text = Vec::new();
    for (command, slot_number) in commands.expanded.iter().zip((1..=slots as usize).cycle()) {
        for line in render(command, slot_number).split(|byte| *byte == b'\n') {
            if let Some(tag) = &command.tag {
                text.extend_from_slice(tag);
                text.push(b'\t');
            }
            text.extend_from_slice(line);
            text.push(b'\n');
        }
    }
    print_bytes(&text)
}

/// Lists the files, and the names of the variables. Values may be private, so they are not shown.
pub(super) fn print_workspace(captured: &CapturedCommands<'_>) {
    let workspace = &captured.workspace;
    let manifest = &workspace.manifest;
    stderr_line!(
        "would send {} of {}",
        pluralize(workspace.sent_paths.len() as u64, "file"),
        format_bytes(workspace.sent_paths.values().sum())
    );
    for (path, len) in &workspace.sent_paths {
        let path = path.display_from(&manifest.working_directory);
        stderr_line!("  {path} ({})", format_bytes(*len));
    }
    for directory in &workspace.shared_directories {
        stderr_line!("would use `{}` in place", directory.display());
    }
    let names: Vec<&str> = manifest.variables.iter().map(|it| it.0.as_str()).collect();
    stderr_line!("would send the variables {}", names.join(" "));
    for (name, reason) in &captured.environment.withheld {
        stderr_line!("would withhold {name}: {reason}");
    }
}

/// Lists the image, or the software that nodes would get if they need it.
pub(super) fn print_software(
    args: &RunArgs,
    captured: &CapturedCommands<'_>,
) -> Result<(), ApiError> {
    if let Some(image) = &args.image {
        stderr_line!("would run in the image {}", sanitize(image));
        return Ok(());
    }
    if let Some(conda) = &args.conda {
        stderr_line!("would ship the conda environment `{}`", conda.display());
    }
    let programs = captured.workspace.programs.iter();
    let named = programs.chain(args.with.iter().map(|name| (name.as_str(), true)));
    let describe = |(name, is_required): (&str, bool)| {
        // Until a conda environment exists, it is not known which programs it has.
        if name.contains('/') || args.conda.is_some() {
            return Some(name.to_owned());
        }
        match find_on_search_path(name, &captured.shell.variables) {
            Some(path) => Some(format!("{name} ({})", path.display())),
            None => is_required.then(|| format!("{name} (not in `PATH`)")),
        }
    };
    let lines = Vec::from_iter(named.filter_map(describe));
    match args.ship.unwrap_or_default() {
        _ if lines.is_empty() => {}
        ShipPolicy::Auto => stderr_line!("would ship to the nodes that need them"),
        ShipPolicy::Always => stderr_line!("would ship"),
        ShipPolicy::Never => stderr_line!("would ship only if outside the system directories"),
    }
    for line in lines {
        stderr_line!("  {}", sanitize(&line));
    }
    if args.conda.is_some() {
        stderr_line!("the paths that would be shipped are not known until conda has run");
        return Ok(());
    }
    let paths = preview_programs(args, captured)?.paths;
    if !paths.is_empty() {
        stderr_line!("would ship from outside the system directories");
    }
    for path in paths {
        stderr_line!("  {path}");
    }
    Ok(())
}
