//! What the user's shell has chosen, as opposed to what the working directory contains.
//!
//! Invariant: the working directory may be a cloned repository or hold volunteers' results, so a
//! program in it is never a tool that this machine runs on its own accord.

use std::env;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use swarm_workspace::selector::{FileSelector, IgnorePatternError};

/// The variables that name the active environments.
const ACTIVATION_VARIABLES: [&str; 2] = ["CONDA_PREFIX", "VIRTUAL_ENV"];

/// The working directory, `PATH` and active environments of the user's shell.
#[derive(Clone, Debug)]
pub struct UserShell {
    /// Without symbolic links, like `home`, `python_user_base` and `active_prefixes`.
    pub(crate) working_directory: PathBuf,
    pub(crate) home: Option<PathBuf>,
    /// Where `pip install --user` installs, if that directory exists.
    pub(crate) python_user_base: Option<PathBuf>,
    active_prefixes: Vec<PathBuf>,
    /// The absolute entries of `PATH`.
    search_path: Vec<PathBuf>,
    /// The job's own patterns, which are valid.
    excludes: Vec<String>,
}

impl UserShell {
    /// `variables` are all that the shell exports, whether or not tasks get them.
    pub fn new(working_directory: &Path, variables: &[(OsString, OsString)]) -> Self {
        let variable = |name: &str| {
            let (_, value) = variables.iter().rfind(|(key, _)| key == name)?;
            Some(Path::new(value))
        };
        let directory = |name: &str| variable(name)?.canonicalize().ok();
        let search_path = variable("PATH").into_iter().flat_map(env::split_paths);
        let physical = working_directory.canonicalize();
        Self {
            working_directory: physical.unwrap_or_else(|_| working_directory.to_owned()),
            home: directory("HOME"),
            python_user_base: directory("PYTHONUSERBASE")
                .or_else(|| variable("HOME")?.join(".local").canonicalize().ok()),
            active_prefixes: ACTIVATION_VARIABLES
                .into_iter()
                .filter_map(directory)
                .collect(),
            search_path: search_path.filter(|it| it.is_absolute()).collect(),
            excludes: Vec::new(),
        }
    }

    /// Applies the patterns of `--exclude` wherever those of a `.swarmignore` apply.
    ///
    /// # Errors
    ///
    /// If one of them lacks the syntax of `.gitignore`.
    pub fn with_excludes(mut self, excludes: &[String]) -> Result<Self, IgnorePatternError> {
        self.selector().with_excludes(excludes)?;
        self.excludes = excludes.to_vec();
        Ok(self)
    }

    /// The rules for the user's own files.
    pub(crate) fn selector(&self) -> FileSelector {
        FileSelector::in_directory(&self.working_directory, self.home.as_deref())
            .with_excludes(&self.excludes)
            .expect("the patterns have been checked")
    }

    /// Whether the user has activated the environment at this path, which has no links.
    pub(crate) fn is_active(&self, prefix: &Path) -> bool {
        self.active_prefixes.iter().any(|it| it == prefix)
    }

    /// Whether a path, which has no links, is the home directory or contains it.
    pub(crate) fn contains_home(&self, directory: &Path) -> bool {
        self.home
            .as_ref()
            .is_some_and(|it| it.starts_with(directory))
    }

    /// Whether a path exists outside the working directory, or that is not a project's.
    pub(crate) fn is_outside_project(&self, path: &Path) -> bool {
        let project = &self.working_directory;
        let is_outside = |it: PathBuf| !it.starts_with(project) || self.contains_home(project);
        path.canonicalize().is_ok_and(is_outside)
    }

    /// Whether a program is outside the project, or in an environment that the user has activated.
    pub(crate) fn may_run(&self, program: &Path) -> bool {
        program.parent().is_some_and(|directory| {
            self.is_in_active_prefix(directory)
                || (self.is_outside_project(directory) && self.is_outside_project(program))
        })
    }

    /// Whether `directory` is an absolute entry of `PATH`, outside the project.
    pub(crate) fn is_tool_directory(&self, directory: &Path) -> bool {
        let physical = directory.canonicalize().ok();
        let mut entries = self.search_path.iter();
        self.is_outside_project(directory) && entries.any(|it| it.canonicalize().ok() == physical)
    }

    /// The `PATH` in which to find tools, and with which to run them.
    pub(crate) fn tool_search_path(&self) -> OsString {
        let is_trusted =
            |it: &&PathBuf| self.is_outside_project(it) || self.is_in_active_prefix(it);
        let directories = self.search_path.iter().filter(is_trusted);
        let directories = Vec::from_iter(directories.map(|it| it.as_os_str()));
        match directories.is_empty() {
            // An empty `PATH` stands for the working directory.
            true => "/usr/bin:/bin".into(),
            false => directories.join(OsStr::new(":")),
        }
    }

    fn is_in_active_prefix(&self, directory: &Path) -> bool {
        let physical = directory.canonicalize();
        physical.is_ok_and(|it| it.parent().is_some_and(|prefix| self.is_active(prefix)))
    }
}
