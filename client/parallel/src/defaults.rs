//! Detects default options for GNU parallel, which are not applied and must not go unnoticed.

use std::ffi::OsString;
use std::fs;
use std::path::Path;

use crate::args::ParallelArgs;

/// The options that change no result.
const HARMLESS_OPTIONS: &str =
    "--bar --eta --gnu --nn --no-notice --nonotice --progress --will-cite --willcite";
/// The configuration files, each relative to the directory in a variable.
const CONFIG_FILES: [(&str, &str); 5] = [
    ("PARALLEL_HOME", "config"),
    ("XDG_CONFIG_HOME", "parallel/config"),
    ("HOME", ".config/parallel/config"),
    ("HOME", ".parallel/config"),
    ("HOME", ".parallelrc"),
];

/// GNU parallel would apply an option that is not on the command line.
#[derive(Debug, thiserror::Error)]
#[error("`{origin}` has the default option `{option}` for GNU parallel, which is not applied")]
pub struct DefaultOptionError {
    origin: String,
    option: String,
}

impl DefaultOptionError {
    /// The remedy, without the `hint:` prefix.
    pub fn hint(&self) -> Option<String> {
        Some("put the options that you need on the command line, and add `--plain`".to_owned())
    }
}

/// Checks `$PARALLEL`, `$PARALLEL_SHELL` and the configuration files that the environment `variables` lead to.
///
/// # Errors
///
/// If one of them has an option that may change a result, unless `--plain` is given.
pub fn reject_default_options(
    args: &ParallelArgs,
    variables: &[(OsString, OsString)],
) -> Result<(), DefaultOptionError> {
    if args.plain {
        return Ok(());
    }
    let variable = |wanted: &str| {
        let found = variables.iter().find(|(name, _)| name == wanted);
        found.map(|(_, value)| value).filter(|it| !it.is_empty())
    };
    if let Some(shell) = variable("PARALLEL_SHELL").filter(|it| !Path::new(it).ends_with("bash")) {
        return Err(DefaultOptionError {
            origin: "$PARALLEL_SHELL".to_owned(),
            option: shell.to_string_lossy().into_owned(),
        });
    }
    if let Some(options) = variable("PARALLEL") {
        check_options("$PARALLEL", &options.to_string_lossy())?;
    }
    for (name, file) in CONFIG_FILES {
        if let Some(path) = variable(name).map(|directory| Path::new(directory).join(file))
            && let Ok(options) = fs::read(&path)
        {
            check_options(&path.to_string_lossy(), &String::from_utf8_lossy(&options))?;
        }
    }
    Ok(())
}

fn check_options(origin: &str, text: &str) -> Result<(), DefaultOptionError> {
    let lines = text.lines().map(str::split_whitespace);
    let mut words = lines.flat_map(|line| line.take_while(|word| !word.starts_with('#')));
    match words.find(|word| !HARMLESS_OPTIONS.split(' ').any(|it| it == *word)) {
        None => Ok(()),
        Some(option) => Err(DefaultOptionError {
            origin: origin.to_owned(),
            option: option.to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_option_with_an_effect_needs_plain() {
        let mut args = ParallelArgs::default();
        let variables = |options: &str| [("PARALLEL".into(), options.into())];
        reject_default_options(&args, &variables("# -k\n--will-cite --bar")).unwrap();
        let error = reject_default_options(&args, &variables("--gnu -k")).unwrap_err();
        assert_eq!(error.option, "-k");
        let shell = |path: &str| [("PARALLEL_SHELL".into(), path.into())];
        reject_default_options(&args, &shell("/bin/bash")).unwrap();
        reject_default_options(&args, &shell("/bin/dash")).unwrap_err();
        args.plain = true;
        reject_default_options(&args, &variables("-k")).unwrap();
    }
}
