//! Keeps the help short, and groups commands by topic, which clap cannot do by itself.
//!
//! `swarm --help` lists the most used commands, and `swarm help --all` every one. `-h` of the commands
//! with many options lists the most used options, and `--help` every one.

use std::fmt::Write as _;

use clap::builder::StyledStr;
use clap::{ArgAction, Command, CommandFactory as _};

use crate::parser::Cli;

/// Headings, with their commands in order.
type CommandGroups = &'static [(&'static str, &'static [&'static str])];

const COMMON_COMMANDS: CommandGroups = &[
    ("Run work", &["run", "undo", "submit", "cancel"]),
    ("Follow jobs", &["ls", "explain", "attach", "logs", "get"]),
    (
        "Set up machines",
        &["add", "start", "invite", "nodes", "doctor", "ui"],
    ),
];

/// The options that `-h` shows, by their long names, for the commands that have too many.
const COMMON_OPTIONS: [(&str, &[&str]); 2] = [
    (
        "run",
        &[
            "once",
            "detach",
            "include",
            "exclude",
            "with",
            "network",
            "memory",
            "cpus",
            "jobs",
            "timeout",
            "retries",
            "dry-run",
            "arg-file",
            "keep-order",
            "tag",
        ],
    ),
    (
        "start",
        &[
            "bootstrap",
            "listen",
            "lan",
            "name",
            "label",
            "slots",
            "memory",
            "hours",
            "allow-network",
            "data",
            "disk",
        ],
    ),
];

/// A test checks that no command is missing.
const ALL_COMMANDS: CommandGroups = &[
    (
        "Run work",
        &[
            "run", "undo", "submit", "plan", "validate", "retry", "cancel",
        ],
    ),
    (
        "Follow jobs",
        &[
            "ls", "show", "explain", "wait", "attach", "logs", "get", "verify", "events", "ui",
        ],
    ),
    (
        "Operate a node",
        &[
            "start", "stop", "status", "doctor", "pause", "resume", "label", "drain", "service",
            "token",
        ],
    ),
    (
        "Manage the swarm",
        &["nodes", "add", "invite", "remove", "close"],
    ),
    (
        "Manage storage",
        &["df", "rm", "prune", "blob", "module", "pack"],
    ),
    (
        "Other commands",
        &["schema", "completions", "man", "version"],
    ),
];

/// Returns the command line's definition with the short forms of the help.
pub(crate) fn command_with_short_help() -> Command {
    let footer = "`swarm help --all` lists all commands and global options, and `swarm COMMAND -h` explains one.\n";
    let mut command = with_groups(Cli::command(), COMMON_COMMANDS, footer);
    // The arguments of subcommands are deferred until now.
    command.build();
    for (name, common) in COMMON_OPTIONS {
        command = command.mut_subcommand(name, |subcommand| {
            let examples = subcommand.get_after_help().cloned().unwrap_or_default();
            let footer = format!("{examples}\n\n`swarm {name} --help` lists all options.");
            subcommand
                .after_long_help(examples)
                .after_help(footer)
                .mut_args(|arg| {
                    let is_common = arg.is_positional()
                        || matches!(arg.get_action(), ArgAction::Help)
                        || arg.get_long().is_some_and(|long| common.contains(&long));
                    arg.hide_short_help(!is_common)
                })
        });
    }
    command
}

/// Returns the text of `swarm help --all`.
pub(crate) fn full_help() -> StyledStr {
    let command = Cli::command();
    let heading = *command.get_styles().get_header();
    let options = format!("{heading}Options:{heading:#}\n{{options}}");
    with_groups(command, ALL_COMMANDS, &options).render_long_help()
}

fn with_groups(command: Command, groups: CommandGroups, footer_template: &str) -> Command {
    let heading = *command.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (title, names) in groups {
        let members = (0..).zip(*names).filter_map(|(position, name)| {
            Some(
                command
                    .find_subcommand(name)?
                    .clone()
                    .display_order(position),
            )
        });
        let mut group = Command::new("swarm")
            .subcommands(members)
            .disable_help_subcommand(true)
            .max_term_width(100)
            .help_template("{subcommands}");
        let list = group.render_help();
        let _infallible = writeln!(template, "{heading}{title}:{heading:#}\n{}", list.ansi());
    }
    command.help_template(template + footer_template)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_in_one_group() {
        let command = Cli::command();
        let visible = command.get_subcommands().filter(|it| !it.is_hide_set());
        let mut expected = Vec::from_iter(visible.map(Command::get_name));
        let mut grouped = Vec::from_iter(
            ALL_COMMANDS
                .iter()
                .flat_map(|(_, names)| names.iter().copied()),
        );
        expected.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, expected);
    }

    #[test]
    fn short_help_lists_at_most_15_commands() {
        let count: usize = COMMON_COMMANDS.iter().map(|(_, names)| names.len()).sum();
        assert!(count <= 15, "{count}");
    }

    #[test]
    fn common_commands_and_options_exist() {
        let command = command_with_short_help();
        for name in COMMON_COMMANDS.iter().flat_map(|(_, names)| *names) {
            assert!(command.find_subcommand(name).is_some(), "{name}");
        }
        for (name, options) in COMMON_OPTIONS {
            let subcommand = command.find_subcommand(name).unwrap();
            for option in options {
                let mut arguments = subcommand.get_arguments();
                assert!(
                    arguments.any(|it| it.get_long() == Some(option)),
                    "{option}"
                );
            }
        }
    }
}
