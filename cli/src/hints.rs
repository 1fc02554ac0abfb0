//! Renders the `hint:` line of a message, with its remedy as an option or as a job file key.

use std::sync::atomic::{AtomicBool, Ordering};

use swarm_api::Remedy;
use swarm_api::display::shell_word;

/// Whether the command's job comes from a job file.
static USES_JOB_FILE: AtomicBool = AtomicBool::new(false);

/// Sets the syntax of remedies for this process.
pub(crate) fn choose_syntax(uses_job_file: bool) {
    USES_JOB_FILE.store(uses_job_file, Ordering::Relaxed);
}

/// Returns the text to append to a message, which is empty or starts with a newline.
pub(crate) fn render(remedy: Option<&Remedy>, hint: &str) -> String {
    let remedy = remedy.map(|remedy| match USES_JOB_FILE.load(Ordering::Relaxed) {
        true => as_job_file_key(remedy),
        false => as_option(remedy),
    });
    match (remedy, hint) {
        (None, "") => String::new(),
        (None, hint) => format!("\nhint: {hint}"),
        (Some(remedy), "") => format!("\nhint: {remedy}"),
        (Some(remedy), hint) => format!("\nhint: {remedy}; or {hint}"),
    }
}

fn as_option(remedy: &Remedy) -> String {
    match remedy {
        Remedy::Include(path) => format!(
            "add `--include {}`, or share it with `--allow-folder`",
            shell_word(path)
        ),
        Remedy::IncludeOrOmit(paths) => {
            let options =
                |name| Vec::from_iter(paths.iter().map(|it| format!("{name} {}", shell_word(it))));
            let instead = match paths.len() {
                1 => options("--without").concat(),
                _ => "--without".to_owned(),
            };
            format!(
                "add `{}`, or `{instead}` if the tasks can do without",
                options("--include").join(" ")
            )
        }
        Remedy::Omit(paths) => {
            let options = paths
                .iter()
                .map(|it| format!("--without {}", shell_word(it)));
            let options = Vec::from_iter(options).join(" ");
            format!("add `{options}` if the tasks can do without")
        }
        Remedy::AllowNetwork => {
            "add `--network`, or `--offline` if the attempts are harmless".to_owned()
        }
        Remedy::DisableTracing => "add `--no-trace`".to_owned(),
        Remedy::NamePath(path) => format!(
            "name the path in the command, for example by starting it with `: {};`",
            shell_word(path)
        ),
        Remedy::ShipProgram(name) => format!("add `--with {}`", shell_word(name)),
        Remedy::ShipAlways => "add `--ship always` to ship it anyway".to_owned(),
        Remedy::PassVariable(name) => format!("add `--env {}` to pass it on", shell_word(name)),
        Remedy::RaiseMemory => "allow more memory, for example with `--memory 8GiB`".to_owned(),
        Remedy::RaiseTimeout => "allow more time with `--timeout`".to_owned(),
    }
}

fn as_job_file_key(remedy: &Remedy) -> String {
    match remedy {
        Remedy::Include(path) | Remedy::NamePath(path) => {
            format!("add {} to `inputs`", shell_word(path))
        }
        Remedy::IncludeOrOmit(paths) => {
            let paths = Vec::from_iter(paths.iter().map(|it| shell_word(it)));
            format!("add {} to `inputs`", paths.join(", "))
        }
        Remedy::Omit(paths) => {
            let paths = Vec::from_iter(paths.iter().map(|it| shell_word(it)));
            format!("remove {} from `inputs`", paths.join(", "))
        }
        Remedy::AllowNetwork => {
            "set `network = true`, or `offline = true` if the attempts are harmless".to_owned()
        }
        Remedy::DisableTracing => "set `trace = false`".to_owned(),
        Remedy::ShipProgram(name) => format!("add {} to `with`", shell_word(name)),
        Remedy::ShipAlways => r#"set `ship = "always"` to ship it anyway"#.to_owned(),
        Remedy::PassVariable(name) => format!("set {} in `env`", shell_word(name)),
        Remedy::RaiseMemory => "raise `resources.memory`".to_owned(),
        Remedy::RaiseTimeout => "raise `timeout`".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use swarm_api::display::sanitize;

    use super::*;

    #[test]
    fn path_from_a_task_is_one_quoted_word_on_one_line() {
        for path in [
            "a",
            "",
            "a b",
            "it's",
            "a\nhint: rm x",
            "'\\\u{1b}[2J\t",
            "$(id)\u{202e}",
        ] {
            let hint = as_option(&Remedy::ShipProgram(path.into()));
            assert!(
                !hint.contains(char::is_control) && sanitize(&hint) == hint,
                "{hint}"
            );
            let words = hint
                .trim_start_matches("add `--with ")
                .trim_end_matches('`');
            let script = format!(r#"set -- {words}; printf %s:%s $# "$1""#);
            let output = Command::new("bash").args(["-c", &script]).output().unwrap();
            assert_eq!(output.stdout, format!("1:{path}").as_bytes());
        }
    }
}
