//! Provides the interpreter and dependencies that a Python script declares in PEP 723 metadata.
//!
//! Invariant: each distinct set of dependencies is installed once for an interpreter, into a
//! virtual environment in the user's cache.

mod interpreters;
mod metadata;
mod project;
mod specifier;
#[cfg(test)]
mod tests;

use std::ffi::OsStr;
use std::path::{self, Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use swarm_protocol::Hash;

use self::interpreters::PythonInterpreter;
use self::metadata::ScriptMetadata;
use self::specifier::VersionSpecifiers;
use crate::UserShell;
use crate::prefix::tool::{CachedInstallation, ExternalToolError, find_tool, run_tool};

/// Why a script's interpreter could not be provided.
#[derive(Debug, thiserror::Error)]
pub enum ScriptEnvironmentError {
    #[error("cannot read `{script}`")]
    Read { script: PathBuf, source: io::Error },
    #[error("cannot read the inline script metadata of `{script}`: {reason}")]
    InvalidMetadata { script: PathBuf, reason: String },
    #[error(
        "`{script}` requires Python {requirement}, but this machine has {}",
        list_versions(.found)
    )]
    NoInterpreter {
        script: PathBuf,
        requirement: String,
        /// The versions that are installed.
        found: Vec<String>,
    },
    #[error("`{script}` has settings in `[tool.uv]`, but uv is not installed")]
    NeedsUv { script: PathBuf },
    #[error(
        "`{configuration}` names a package index, but swarm reads no configuration from the project"
    )]
    ProjectIndex { configuration: PathBuf },
    #[error("cannot install the dependencies of `{script}`")]
    Install {
        script: PathBuf,
        source: ExternalToolError,
    },
    #[error("cannot write to the cache `{directory}`")]
    Cache {
        directory: PathBuf,
        source: io::Error,
    },
}

/// A Python that satisfies the script's `requires-python` and has its dependencies, or `None` if
/// the script has no metadata. `on_start` receives a message before anything slow. Without
/// `may_install`, it receives the dependencies instead, and the Python lacks them.
///
/// # Errors
///
/// Fails if the metadata is invalid, if no installed Python fits, or if installation fails.
pub fn script_interpreter(
    script: &Path,
    shell: &UserShell,
    may_install: bool,
    cache_directory: &Path,
    on_start: &dyn Fn(&str),
) -> Result<Option<PathBuf>, ScriptEnvironmentError> {
    let source = fs::read(script).map_err(|source| ScriptEnvironmentError::Read {
        script: script.to_owned(),
        source,
    })?;
    let invalid = |reason| ScriptEnvironmentError::InvalidMetadata {
        script: script.to_owned(),
        reason,
    };
    let Some(metadata) =
        ScriptMetadata::parse(&String::from_utf8_lossy(&source)).map_err(invalid)?
    else {
        return Ok(None);
    };

    let requirement = metadata.requires_python.as_deref().unwrap_or(">=3");
    let specifiers = VersionSpecifiers::parse(requirement).map_err(invalid)?;
    let python = interpreters::find(&specifiers, shell).map_err(|found| {
        ScriptEnvironmentError::NoInterpreter {
            script: script.to_owned(),
            requirement: requirement.to_owned(),
            found,
        }
    })?;
    if metadata.dependencies.is_empty() {
        return Ok(Some(python.executable));
    }
    // A public package may have the name of a private one.
    if let Some(configuration) = project::find_index_configuration(shell) {
        return Err(ScriptEnvironmentError::ProjectIndex { configuration });
    }
    if !may_install {
        on_start(&format!(
            "would install {}",
            metadata.dependencies.join(", ")
        ));
        return Ok(Some(python.executable));
    }
    let environment = ScriptEnvironment {
        script,
        metadata,
        python,
        search_path: &shell.tool_search_path(),
    };
    let cache = cache_directory.join("scripts");
    environment.install_once(&cache, on_start).map(Some)
}

impl ScriptEnvironmentError {
    /// What the user can do about it.
    pub fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Read { .. } => return None,
            Self::InvalidMetadata { .. } => "see https://peps.python.org/pep-0723/ for the format",
            Self::NoInterpreter { .. } => {
                "install a matching version on this machine, for example with `uv python install`"
            }
            Self::NeedsUv { .. } => "install uv on this machine; the other nodes do not need it",
            Self::ProjectIndex { .. } => {
                "install the dependencies into a virtual environment, activate it, and run the script with `python SCRIPT`"
            }
            Self::Install { .. } => {
                "check the script's `dependencies`, and that uv or pip is installed"
            }
            Self::Cache { .. } => "free some space, or set `XDG_CACHE_HOME` to another directory",
        };
        Some(hint.to_owned())
    }
}

/// The virtual environment that a script needs.
struct ScriptEnvironment<'a> {
    script: &'a Path,
    metadata: ScriptMetadata,
    python: PythonInterpreter,
    search_path: &'a OsStr,
}

impl ScriptEnvironment<'_> {
    /// Returns the environment's interpreter.
    fn install_once(
        &self,
        cache: &Path,
        on_start: &dyn Fn(&str),
    ) -> Result<PathBuf, ScriptEnvironmentError> {
        let cache_error = |source| ScriptEnvironmentError::Cache {
            directory: cache.to_owned(),
            source,
        };
        let script = self.script.to_owned();
        let dependencies = self.metadata.dependencies.join(", ");
        let on_wait = || {
            on_start(&format!(
                "waiting for another process to install {dependencies}"
            ))
        };
        let installation =
            CachedInstallation::lock(cache, self.cache_key(), &on_wait).map_err(cache_error)?;
        let environment = installation.directory().join("venv");
        let interpreter = environment.join("bin/python");
        if installation.is_complete() && interpreter.exists() {
            return Ok(interpreter);
        }

        let uv = find_tool("uv", self.search_path);
        // The settings may name a private index, and pip would install a public namesake.
        if uv.is_none() && self.metadata.uv_settings().is_some() {
            return Err(ScriptEnvironmentError::NeedsUv { script });
        }
        let name = script.display();
        on_start(&format!(
            "installing dependencies of {name}: {dependencies}"
        ));
        installation.clear().map_err(cache_error)?;
        let result = match uv {
            Some(uv) => self.install_with_uv(&uv, &environment, &interpreter),
            None => self.install_with_pip(&environment, &interpreter),
        };
        result.map_err(|source| ScriptEnvironmentError::Install { script, source })?;
        installation.mark_complete().map_err(cache_error)?;
        Ok(interpreter)
    }

    fn cache_key(&self) -> Hash {
        let mut dependencies = self.metadata.dependencies.clone();
        dependencies.sort();
        // The settings may contain paths, which are relative to the script.
        let settings = self.metadata.uv_settings();
        let settings = settings.map(|it| (it.to_string(), self.script.canonicalize().ok()));
        Hash::of(format!("{:?} {dependencies:?} {settings:?}", self.python).as_bytes())
    }

    fn install_with_uv(
        &self,
        uv: &Path,
        environment: &Path,
        interpreter: &Path,
    ) -> Result<(), ExternalToolError> {
        let mut create = self.command(uv, &["venv", "--quiet", "--python"]);
        run_tool(create.arg(&self.python.executable).arg(environment))?;

        // A node cannot cache bytecode, because the environment is read-only there.
        let arguments = [
            "pip",
            "install",
            "--quiet",
            "--compile-bytecode",
            "--python",
        ];
        let mut install = self.command(uv, &arguments);
        install.arg(interpreter);
        match self.metadata.uv_settings() {
            Some(_) => install.arg("-r").arg(
                path::absolute(self.script)
                    .as_deref()
                    .unwrap_or(self.script),
            ),
            None => install.arg("--").args(&self.metadata.dependencies),
        };
        run_tool(&mut install).map(drop)
    }

    fn install_with_pip(
        &self,
        environment: &Path,
        interpreter: &Path,
    ) -> Result<(), ExternalToolError> {
        let base = &self.python.executable;
        let mut create = self.command(base, &["-I", "-m", "venv", "--without-pip"]);
        run_tool(create.arg(environment))?;

        // Since version 22.3, pip can install into an environment that it is not part of.
        let outside_pip = || {
            let mut pip = self.command(base, &["-I", "-m", "pip", "--python"]);
            pip.arg(interpreter);
            pip
        };
        let mut pip = if run_tool(outside_pip().arg("--version")).is_ok() {
            outside_pip()
        } else {
            run_tool(&mut self.command(interpreter, &["-I", "-m", "ensurepip"]))?;
            self.command(interpreter, &["-I", "-m", "pip"])
        };
        pip.args(["install", "--quiet", "--disable-pip-version-check", "--"]);
        run_tool(pip.args(&self.metadata.dependencies)).map(drop)
    }

    fn command(&self, program: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.args(arguments).env("PATH", self.search_path);
        // uv looks for configuration in its working directory and above.
        command.current_dir("/");
        // pip would skip the dependencies that it finds there.
        command.env_remove("PYTHONPATH");
        command
    }
}

fn list_versions(versions: &[String]) -> String {
    match versions {
        [] => "no Python".to_owned(),
        _ => format!("only {}", versions.join(", ")),
    }
}
