//! Installation prefixes: directories such as virtual environments, whose programs need the files
//! around them.
//!
//! Invariants:
//! - A directory that also holds unrelated files, such as `/usr/local`, the home directory or
//!   `~/.local`, is never a prefix.
//! - A marker such as `pyvenv.cfg` is not enough, because a volunteer's result can be any plain
//!   file. It cannot be an executable or a link, so an interpreter is evidence.
//!
//! See also: `collect` lists the files to ship, and `packages` divides them into layers.

mod collect;
pub(crate) mod credentials;
mod editable;
mod layout;
mod packages;
mod paths;
mod shell;
mod shim;
#[cfg(test)]
pub(crate) mod test_tree;
#[cfg(test)]
mod tests;
pub(crate) mod tool;

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::{env, fs, io, path};

pub use self::credentials::withhold_files;
use self::layout::VenvConfig;
pub use self::layout::is_managed_version;
use self::packages::CondaRecord;
pub use self::shell::UserShell;
pub use self::shim::is_shim;
pub(crate) use self::shim::resolve_shim;
pub use self::tool::ExternalToolError;
use crate::LayerContents;

/// The directories of a prefix in which programs are found.
pub const PROGRAM_DIRECTORIES: [&str; 8] = [
    "bin", "condabin", "lib", "lib64", "libexec", "opt", "sbin", "share",
];

/// A directory into which a program was installed together with the files that it needs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InstallationPrefix {
    /// Absolute. It may lead through symbolic links, which are shipped with the prefix.
    pub path: PathBuf,
    pub kind: PrefixKind,
}

/// What created an [`InstallationPrefix`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PrefixKind {
    /// A Python virtual environment, including those of uv and pipx.
    VirtualEnvironment,
    /// An environment of conda, mamba or pixi.
    Conda,
    /// A Python installation, or one version installed by a manager such as nvm or rustup.
    Standalone,
    /// The packages of `pip install --user`. The path is their `site-packages` directory, and the
    /// interpreter is not included.
    UserSite,
}

/// The job for which a prefix is shipped.
#[derive(Clone, Copy, Debug)]
pub struct PrefixOptions<'a> {
    pub shell: &'a UserShell,
    /// Whether the job has a workspace. Editable installs inside the working directory are then
    /// left to it, and no mount hides it.
    pub has_workspace: bool,
    /// Whether untrusted nodes can read what is shipped.
    pub for_volunteers: bool,
}

/// What must be shipped for the programs of a prefix to run.
#[derive(Clone, Debug, Default)]
pub struct PrefixContents {
    /// One for each package, one for its bytecode, and some for other files. They include editable
    /// installs, and a virtual environment's base interpreter unless it is a system program.
    pub layers: Vec<LayerContents>,
    /// The layers' paths outside the system directories. None is inside another.
    pub mounts: BTreeSet<PathBuf>,
    /// The directories of editable installs from which the layers have only the modules.
    pub import_directories: BTreeSet<PathBuf>,
    /// The ELF files in the layers, whose libraries must be shipped too.
    pub binaries: Vec<PathBuf>,
    /// Programs in system directories that the prefix links to, such as `/usr/bin/python3`.
    pub system_programs: Vec<PathBuf>,
    /// Variables without which the files would not be found, because a task has another `HOME`.
    pub variables: Vec<(String, String)>,
    /// What was left out although a program may need it.
    pub warnings: Vec<String>,
}

/// Why a prefix, or the program behind a shim, could not be determined.
#[derive(Debug, thiserror::Error)]
pub enum PrefixError {
    #[error("cannot read `{path}`")]
    Read { path: PathBuf, source: io::Error },
    #[error("the conda package record `{path}` is invalid")]
    CondaRecord {
        path: PathBuf,
        source: serde_json::Error,
    },
    #[error("the base interpreter of the virtual environment `{environment}` does not exist")]
    MissingInterpreter { environment: PathBuf },
    #[error(
        "the virtual environment `{environment}` is based on `{interpreter}`, \
         which has no installation directory of its own"
    )]
    SharedInterpreterDirectory {
        environment: PathBuf,
        interpreter: PathBuf,
    },
    #[error("`{path}` looks like an installation, but is not active, and may hold your own files")]
    Unconfirmed { path: PathBuf },
    #[error("cannot find the program that the shim `{shim}` runs")]
    Shim {
        shim: PathBuf,
        source: ExternalToolError,
    },
}

impl InstallationPrefix {
    /// The prefix of a program as found on `PATH`. If the program is a symbolic link outside any
    /// prefix, as with pipx, this is the first prefix that the link leads into; the link itself is
    /// not part of it.
    pub fn of_program(program: &Path, shell: &UserShell) -> Option<Self> {
        let mut program = path::absolute(program).ok()?;
        for _ in 0..paths::SYMLINKS_MAX {
            let directory = program.parent()?.canonicalize().ok()?;
            let physical = directory.join(program.file_name()?);
            let as_written = paths::is_normal(&program).then_some(&program);
            let prefix = as_written
                .and_then(|it| Self::containing(it))
                .or_else(|| Self::containing(&physical))
                .or_else(|| Self::of_user_script(&physical, shell));
            if prefix.is_some() {
                return prefix;
            }
            program = directory.join(fs::read_link(&physical).ok()?);
        }
        None
    }

    /// The prefix whose root is `directory`, if it is one.
    pub fn at(directory: &Path) -> Option<Self> {
        let physical = directory.canonicalize().ok()?;
        let kind = if physical.join("pyvenv.cfg").is_file() && layout::has_interpreter(&physical) {
            PrefixKind::VirtualEnvironment
        } else if physical.join("conda-meta").is_dir()
            && (layout::has_interpreter(&physical) || CondaRecord::lists_program(&physical))
        {
            PrefixKind::Conda
        } else if layout::is_managed_version(&physical) || layout::is_python_home(&physical) {
            PrefixKind::Standalone
        } else {
            return None;
        };
        if layout::is_shared_directory(&physical, env::home_dir().as_deref()) {
            return None;
        }
        let as_written = path::absolute(directory).ok();
        let path = as_written.filter(|it| paths::is_normal(it));
        Some(Self {
            path: path.unwrap_or(physical),
            kind,
        })
    }

    /// The packages of `pip install --user` that the interpreter `python` imports, given the user's
    /// variables. `None` if there are none, or if the program is not Python.
    pub fn user_site(python: &Path, variables: &[(OsString, OsString)]) -> Option<Self> {
        let variable = |name: &str| {
            let (_, value) = variables.iter().rfind(|(key, _)| key == name)?;
            (!value.is_empty()).then(|| Path::new(value))
        };
        let venv = python.ancestors().nth(2).map(VenvConfig::read);
        let is_isolated = matches!(venv, Some(Ok(config)) if !config.has_system_site_packages);
        if is_isolated || variable("PYTHONNOUSERSITE").is_some() {
            return None;
        }
        let base = match variable("PYTHONUSERBASE") {
            Some(base) => path::absolute(base).ok()?,
            None => variable("HOME")?.join(".local"),
        };
        let library = base.join("lib").join(layout::versioned_name(python)?);
        let path = library.join("site-packages");
        path.is_dir().then_some(Self {
            path,
            kind: PrefixKind::UserSite,
        })
    }

    /// Checks that the prefix may be shipped although the user did not name it.
    ///
    /// # Errors
    ///
    /// Unless the prefix is active, fails if it contains the working directory, or if volunteers
    /// would get it on the evidence of conda's records alone, which one of them may have forged.
    pub fn check_inferred(&self, options: PrefixOptions<'_>) -> Result<(), PrefixError> {
        let path = self
            .path
            .canonicalize()
            .map_err(PrefixError::reading(&self.path))?;
        let is_forgeable = self.kind == PrefixKind::Conda && !layout::has_interpreter(&path);
        let is_doubtful = options.shell.working_directory.starts_with(&path)
            || (options.for_volunteers && is_forgeable);
        if is_doubtful && !options.shell.is_active(&path) {
            return Err(PrefixError::Unconfirmed { path });
        }
        Ok(())
    }

    /// Lists what to ship.
    ///
    /// # Errors
    ///
    /// Fails if a directory or package record is unreadable, or if the base interpreter of a
    /// virtual environment cannot be shipped.
    pub fn contents(&self, options: PrefixOptions<'_>) -> Result<PrefixContents, PrefixError> {
        collect::collect(self, options)
    }

    fn containing(program: &Path) -> Option<Self> {
        program.ancestors().find_map(|child| {
            let directory = child.parent()?;
            let name = child.file_name().and_then(OsStr::to_str);
            let holds_programs = name.is_some_and(|it| PROGRAM_DIRECTORIES.contains(&it));
            let is_candidate = holds_programs || layout::is_managed_version(directory);
            is_candidate.then(|| Self::at(directory))?
        })
    }

    /// The user site whose packages installed `script`.
    fn of_user_script(script: &Path, shell: &UserShell) -> Option<Self> {
        let base = script.parent().filter(|it| it.ends_with("bin"))?.parent()?;
        // Python uses no other base, and any project can have a directory named `.local`.
        if shell.python_user_base.as_deref() != Some(base) {
            return None;
        }
        let mut sites = layout::site_directories(base).into_iter();
        let path = sites.find(|site| packages::has_installed(site, script))?;
        Some(Self {
            path,
            kind: PrefixKind::UserSite,
        })
    }
}

impl PrefixError {
    /// What the user can do about it.
    pub fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Read { .. } => "check that it exists and that you may read it",
            Self::CondaRecord { .. } => "reinstall the package",
            Self::MissingInterpreter { .. } => "create the virtual environment again",
            Self::SharedInterpreterDirectory { .. } => {
                "create the virtual environment with the system's Python, uv, pyenv or conda"
            }
            Self::Unconfirmed { .. } => {
                "if you created it, activate it or name it in the `with` option; otherwise delete its \
                 `pyvenv.cfg` or `conda-meta`"
            }
            Self::Shim { .. } => "select a version that has the program, or give its full path",
        };
        Some(hint.to_owned())
    }

    fn reading(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Read {
            path: path.to_owned(),
            source,
        }
    }
}
