//! Groups the commands in `swarm --help` by topic, which clap cannot do by itself.

use std::fmt::Write as _;

use clap::{Command, CommandFactory as _};

use crate::args::Cli;

/// The headings, with their commands in order. A test checks that none is missing.
const COMMAND_GROUPS: [(&str, &[&str]); 6] = [
    (
        "Run work",
        &["run", "submit", "plan", "validate", "retry", "cancel"],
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
    ("Manage the swarm", &["nodes", "invite", "remove", "close"]),
    (
        "Manage storage",
        &["df", "rm", "prune", "blob", "module", "pack"],
    ),
    (
        "Other commands",
        &["schema", "completions", "man", "version"],
    ),
];

/// Returns the command line's definition with a grouped top-level help.
pub(crate) fn command_with_groups() -> Command {
    let command = Cli::command();
    let heading = *command.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (title, names) in COMMAND_GROUPS {
        let members = (0..).zip(names).filter_map(|(position, name)| {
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
    let _infallible = write!(template, "{heading}Options:{heading:#}\n{{options}}");
    command.help_template(template)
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
            COMMAND_GROUPS
                .iter()
                .flat_map(|(_, names)| names.iter().copied()),
        );
        expected.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, expected);
    }
}
