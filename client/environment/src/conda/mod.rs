//! Creates conda environments with the user's own package manager.
//!
//! Invariant: each distinct specification is installed once, into the user's cache.
//!
//! See also: `activation` determines an environment's variables. The environment is shipped like
//! any other `InstallationPrefix`.

mod activation;
#[cfg(test)]
mod tests;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io, path};

use swarm_protocol::Hash;

use crate::UserShell;
use crate::prefix::tool::{
    CachedInstallation, ExternalToolError, find_tool, is_executable_file, run_tool,
};

/// The supported package managers, most preferred first.
const INSTALLER_NAMES: [&str; 4] = ["micromamba", "mamba", "conda", "pixi"];
/// Where an environment is within its installation directory.
const CONDA_PREFIX_PATH: &str = "env";
/// The same for pixi, which chooses the location itself.
const PIXI_PREFIX_PATH: &str = ".pixi/envs/default";

/// A conda environment on this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CondaActivation {
    pub prefix: PathBuf,
    /// What activating the environment sets, except for `PATH`.
    pub variables: Vec<(String, String)>,
}

/// Why a conda environment could not be provided.
#[derive(Debug, thiserror::Error)]
pub enum CondaError {
    #[error("cannot read `{path}`")]
    Read { path: PathBuf, source: io::Error },
    #[error("`{path}` is not a conda environment")]
    NotAnEnvironment { path: PathBuf },
    #[error("`{specification}` needs micromamba, mamba, conda or pixi, but none is installed")]
    NoInstaller { specification: PathBuf },
    #[error("cannot create the conda environment of `{specification}`")]
    Install {
        specification: PathBuf,
        source: ExternalToolError,
    },
    #[error("cannot activate the conda environment `{prefix}`")]
    Activate {
        prefix: PathBuf,
        source: ExternalToolError,
    },
    #[error("cannot write to the cache `{directory}`")]
    Cache {
        directory: PathBuf,
        source: io::Error,
    },
}

/// Provides the environment that `specification` describes: a file such as `environment.yml`, or
/// the directory of an existing environment. `on_start` receives a message before anything slow.
///
/// # Errors
///
/// Fails if the specification is unreadable, if no package manager is installed, or if
/// installation or activation fails.
pub fn create_conda_prefix(
    specification: &Path,
    shell: &UserShell,
    cache_directory: &Path,
    on_start: &dyn Fn(&str),
) -> Result<CondaActivation, CondaError> {
    let installer = find_installer(shell);
    create_with(
        installer.as_deref(),
        specification,
        cache_directory,
        on_start,
    )
}

impl CondaError {
    /// What the user can do about it.
    pub fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Read { .. } | Self::NotAnEnvironment { .. } => {
                "give the path of an `environment.yml` file, or of an environment's directory"
            }
            Self::NoInstaller { .. } => {
                "install one of them on this machine; the other nodes do not need it"
            }
            Self::Install { .. } => "check the file's channels, package names and versions",
            Self::Activate { .. } => "check the scripts in its `etc/conda/activate.d`",
            Self::Cache { .. } => "free some space, or set `XDG_CACHE_HOME` to another directory",
        };
        Some(hint.to_owned())
    }

    fn reading(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Read {
            path: path.to_owned(),
            source,
        }
    }

    fn caching(directory: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Cache {
            directory: directory.to_owned(),
            source,
        }
    }
}

fn find_installer(shell: &UserShell) -> Option<PathBuf> {
    // In an initialized shell, `conda` and `mamba` are functions and may not be on `PATH`.
    let configured = ["MAMBA_EXE", "CONDA_EXE"]
        .into_iter()
        .filter_map(env::var_os);
    let search_path = shell.tool_search_path();
    let on_path = INSTALLER_NAMES
        .iter()
        .filter_map(|name| find_tool(name, &search_path));
    let mut candidates = configured.map(PathBuf::from).chain(on_path);
    candidates.find(|it| is_executable_file(it))
}

fn create_with(
    installer: Option<&Path>,
    specification: &Path,
    cache_directory: &Path,
    on_start: &dyn Fn(&str),
) -> Result<CondaActivation, CondaError> {
    let cache = cache_directory.join("conda");
    let prefix = if specification.join("conda-meta").is_dir() {
        path::absolute(specification).map_err(CondaError::reading(specification))?
    } else if specification.is_dir() {
        let path = specification.to_owned();
        return Err(CondaError::NotAnEnvironment { path });
    } else {
        install_once(installer, specification, &cache, on_start)?
    };
    let variables = activation::variables(&prefix, &cache)?;
    Ok(CondaActivation { prefix, variables })
}

fn install_once(
    installer: Option<&Path>,
    specification: &Path,
    cache: &Path,
    on_start: &dyn Fn(&str),
) -> Result<PathBuf, CondaError> {
    let name = specification.display();
    let file = path::absolute(specification).map_err(CondaError::reading(specification))?;
    let key = specification_key(&file).map_err(CondaError::reading(specification))?;
    let on_wait = || on_start(&format!("waiting for another process to install {name}"));
    let cache_error = CondaError::caching(cache);
    let installation = CachedInstallation::lock(cache, key, &on_wait).map_err(&cache_error)?;
    let directory = installation.directory();
    if let Some(prefix) = find_prefix(directory).filter(|_| installation.is_complete()) {
        return Ok(prefix);
    }

    let installer = installer.ok_or_else(|| CondaError::NoInstaller {
        specification: specification.to_owned(),
    })?;
    on_start(&format!("creating the conda environment of {name}"));
    installation.clear().map_err(&cache_error)?;
    let prefix = install(installer, &file, directory).map_err(|source| CondaError::Install {
        specification: specification.to_owned(),
        source,
    })?;
    installation.mark_complete().map_err(&cache_error)?;
    Ok(prefix)
}

/// Hashes a specification, and what its `pip` section refers to.
fn specification_key(file: &Path) -> io::Result<Hash> {
    let content = fs::read(file)?;
    let directory = file.parent().unwrap_or(file);
    let mut key = content.clone();
    let text = String::from_utf8_lossy(&content);
    for item in text.lines().filter_map(|it| it.trim().strip_prefix("- ")) {
        let mut words = item.trim_matches(['"', '\'', ' ']).split([' ', '=']);
        match (words.next(), words.next()) {
            (Some("-r" | "--requirement" | "-c" | "--constraint"), Some(path)) => {
                // If it is a URL or is missing, that is for pip to deal with.
                let path = directory.join(path.trim_start_matches("file:"));
                key.extend(fs::read(path).unwrap_or_default());
            }
            (Some(word), _) if word.starts_with('.') || matches!(word, "-e" | "--editable") => {
                key.extend(directory.as_os_str().as_bytes());
            }
            _ => {}
        }
    }
    Ok(Hash::of(&key))
}

/// Creates an environment in `directory`, and returns its prefix.
fn install(installer: &Path, file: &Path, directory: &Path) -> Result<PathBuf, ExternalToolError> {
    let new_command = |arguments: &[&str]| {
        let mut command = Command::new(installer);
        command.args(arguments);
        command.current_dir(file.parent().unwrap_or(file));
        // Not every version of `env create` has `--yes`.
        command.envs([("CONDA_ALWAYS_YES", "true"), ("MAMBA_ALWAYS_YES", "true")]);
        // pip would skip the requirements that it finds outside the environment.
        command
            .env("PYTHONNOUSERSITE", "1")
            .env_remove("PYTHONPATH");
        command
    };
    let mut command;
    if installer.ends_with("pixi") {
        run_tool(new_command(&["init", "--import"]).arg(file).arg(directory))?;
        command = new_command(&["install", "--manifest-path"]);
        command.arg(directory.join("pixi.toml"));
    } else {
        command = match file.extension().and_then(OsStr::to_str) {
            Some("yml" | "yaml") => new_command(&["env", "create", "--quiet", "--file"]),
            _ => new_command(&["create", "--quiet", "--file"]),
        };
        let prefix = directory.join(CONDA_PREFIX_PATH);
        command.arg(file).arg("--prefix").arg(prefix);
    }
    let output = run_tool(&mut command)?;
    find_prefix(directory).ok_or_else(|| ExternalToolError::unexpected(&command, &output))
}

fn find_prefix(directory: &Path) -> Option<PathBuf> {
    let candidates = [CONDA_PREFIX_PATH, PIXI_PREFIX_PATH].map(|it| directory.join(it));
    let mut candidates = candidates.into_iter();
    candidates.find(|it| it.join("conda-meta").is_dir())
}
