//! What Python and R load from outside their installations, and a Python without its packages for
//! callers that select those themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use super::ProgramSelection;
use super::named::DirectoryTree;
use crate::infer::paths::{file_name, is_listed, is_system_path};
use crate::infer::{ExtraFiles, InferenceError};
use crate::prefix::credentials::withholds_source;
use crate::{InstallationPrefix, LayerContents, LayerEntry};

const VIRTUAL_ENVIRONMENT_FILE: &str = "pyvenv.cfg";
/// The program that `platform.architecture` runs.
const PYTHON_HELPER: &str = "file";
/// What conda's builds of Python and OpenSSL read from their prefix.
const CONDA_DATA_DIRECTORIES: [&str; 3] = ["lib/ossl-modules", "share/zoneinfo", "ssl"];

/// The settings of a Python virtual environment.
struct VirtualEnvironment {
    directory: PathBuf,
    settings: BTreeMap<String, String>,
}

impl ProgramSelection<'_> {
    /// Puts an interpreter first in `PATH`, as activating its environment would.
    fn activate_interpreter(&mut self, interpreter: &Path) {
        if !is_system_path(interpreter) {
            self.leading_directories
                .extend(interpreter.parent().map(Path::to_owned));
        } else if self.locate(file_name(interpreter)).as_deref() != Some(interpreter) {
            self.add_alias(interpreter);
        }
    }

    pub(in crate::infer) fn add_extra(&mut self, extra: ExtraFiles) -> Result<(), InferenceError> {
        for mount in extra.mounts {
            self.files.add_mount(mount);
        }
        if let Some(interpreter) = &extra.interpreter {
            self.activate_interpreter(interpreter);
            self.add_bare_python(interpreter)?;
        }
        let entries = extra.layers.iter().flat_map(|layer| &layer.entries);
        let mut modules = Vec::new();
        for (path, entry) in entries {
            if let LayerEntry::Local(source) = entry
                && may_be_module(source)
                && source.is_file()
            {
                self.files.mark_as_complete(path.clone());
                modules.push(source);
            }
        }
        modules.iter().for_each(|it| self.add_module_libraries(it));
        self.add_package_layers(extra.layers);
        self.pass_library_path();
        self.files.variables.extend(extra.variables);
        Ok(())
    }

    /// Adds the packages that an interpreter finds besides those of its own prefix.
    pub(super) fn add_user_packages(
        &mut self,
        program: &Path,
        target: &Path,
    ) -> Result<(), InferenceError> {
        if is_python(target) {
            self.system.helpers.insert(PYTHON_HELPER);
            let is_isolated =
                VirtualEnvironment::of(program).is_some_and(|it| !it.has_system_packages());
            self.system.has_python_packages |= is_system_path(target) && !is_isolated;
            if let Some(site) = InstallationPrefix::user_site(program, self.request.variables)
                && !self.root.children(&site.path).is_empty()
            {
                self.add_prefix(&site)?;
            }
        } else if is_listed(file_name(target), "R Rscript") {
            self.add_r_libraries(target)?;
        }
        Ok(())
    }

    /// Adds the interpreter that a virtual environment is based on, without any packages.
    pub(super) fn add_base_interpreter(&mut self, interpreter: &Path) {
        let Some(route) = self.root.route(interpreter) else {
            return;
        };
        for path in route.paths() {
            if is_system_path(path) && !path.is_dir() {
                self.system.programs.insert(path.clone());
            } else {
                self.add_file(path);
            }
        }
        self.add_program_libraries(&route.target);
    }

    /// Adds the directories into which `install.packages` installs for a user, a layer per package.
    fn add_r_libraries(&mut self, program: &Path) -> Result<(), InferenceError> {
        let mut libraries = self.request.directories("R_LIBS");
        match self.request.variable("R_LIBS_USER") {
            Some(_) => libraries.extend(self.request.directories("R_LIBS_USER")),
            None => libraries.extend(self.default_r_libraries(program)),
        }
        libraries.retain(|it| !is_system_path(it) && !self.is_private_directory(it));
        for library in &libraries {
            let Some(route) = self.root.route(library) else {
                continue;
            };
            route.links.iter().for_each(|link| self.add_file(link));
            let mut packages = self.root.children(&route.target);
            packages.retain(|it| self.root.is_directory(it) && it.join("DESCRIPTION").is_file());
            let mut selector = self.request.shell.selector();
            for package in &packages {
                if !self.request.shell.is_outside_project(package)
                    && let Some(reason) = withholds_source(&mut selector, package, &route.target)
                {
                    self.warnings.insert(format!(
                        "`{}` is not shipped, because it {reason}",
                        package.display()
                    ));
                    continue;
                }
                self.is_machine_specific = true;
                self.add_directory(package)?;
            }
            if !packages.is_empty() && self.may_hide(&route.target) {
                self.files.add_mount(route.target);
            }
        }
        if let Ok(search_path) = std::env::join_paths(&libraries)
            && !libraries.is_empty()
        {
            self.pass_variable("R_LIBS", &search_path);
        }
        Ok(())
    }

    /// The directories like `~/R/x86_64-pc-linux-gnu-library/4.2` for this version of R.
    fn default_r_libraries(&self, program: &Path) -> Vec<PathBuf> {
        let Some((home, version)) = self.home.as_ref().zip(r_minor_version(program)) else {
            return Vec::new();
        };
        let platforms = self.root.children(&home.join("R")).into_iter();
        let platforms = platforms.filter(|it| file_name(it).ends_with("-library"));
        let libraries = platforms.map(|platform| platform.join(&version));
        libraries.filter(|library| library.is_dir()).collect()
    }

    fn add_bare_python(&mut self, interpreter: &Path) -> Result<(), InferenceError> {
        let resolve = |path: &Path| {
            path.canonicalize()
                .map_err(|it| InferenceError::read(path, it))
        };
        let mut executable = resolve(interpreter)?;
        self.system.helpers.insert(PYTHON_HELPER);
        self.found_programs.push(file_name(interpreter).to_owned());
        self.add_base_interpreter(interpreter);
        if let Some(environment) = VirtualEnvironment::of(interpreter) {
            for name in [VIRTUAL_ENVIRONMENT_FILE, "lib64"] {
                let route = self.root.route(&environment.directory.join(name));
                let paths = route.iter().flat_map(|route| route.paths());
                // A task may have made either a link to one of the user's files.
                let is_settings =
                    |it: &Path| it.ends_with(VIRTUAL_ENVIRONMENT_FILE) && it.is_file();
                let files = paths.filter(|it| it.is_symlink() || is_settings(it));
                files.for_each(|it| self.add_file(it));
            }
            // The environment's interpreter may be a copy, which leads nowhere.
            if let Some(base) = environment.base_interpreter() {
                let target = resolve(&base)?;
                if target == executable || is_system_path(&target) || is_python(&target) {
                    self.add_base_interpreter(&base);
                    executable = target;
                } else {
                    self.warnings.insert(format!(
                        "`{}` is not shipped as the interpreter of `{}`, because a task may have \
                         chosen it; create that environment again",
                        base.display(),
                        environment.directory.display()
                    ));
                }
            }
        }
        match executable.ancestors().nth(2) {
            Some(prefix) if !is_system_path(&executable) => {
                self.add_standard_library(prefix, file_name(&executable))
            }
            _ => Ok(()),
        }
    }

    fn add_standard_library(&mut self, prefix: &Path, name: &str) -> Result<(), InferenceError> {
        let mut directories = Vec::from(["lib", "lib64"].map(|it| prefix.join(it)));
        directories.retain(|it| self.root.is_directory(it));
        let candidates = directories.iter().flat_map(|it| self.root.children(it));
        let mut directories: BTreeSet<_> = candidates
            .filter(|it| is_python(it) && self.root.is_directory(it))
            .collect();
        if directories.iter().any(|it| file_name(it) == name) {
            directories.retain(|it| file_name(it) == name);
        }
        if prefix.join("conda-meta").is_dir() {
            let data = CONDA_DATA_DIRECTORIES.map(|it| prefix.join(it));
            directories.extend(data.into_iter().filter(|it| self.root.is_directory(it)));
        }
        for directory in directories {
            let is_excluded = |path: &Path| is_not_needed_to_run(&directory, path);
            let mut tree = DirectoryTree::read(&directory, is_excluded)?;
            // Python adds bytecode as it runs, which must not cause the rest to be shipped again.
            let is_bytecode = |path: &Path| path.iter().any(|name| name == "__pycache__");
            let bytecode = tree
                .entries
                .extract_if(.., |it, _| is_bytecode(it))
                .collect();
            self.files
                .add_layers([tree.entries, bytecode].map(|entries| LayerContents {
                    name: directory.display().to_string(),
                    entries,
                }));
            tree.binaries
                .iter()
                .for_each(|it| self.add_module_libraries(it));
            self.files.add_mount(directory);
        }
        // One mount for the prefix replaces dozens for its libraries. Python calls run in the
        // working directory, so it must stay visible.
        let contains_working_directory = self.working_directory.starts_with(prefix);
        if !self.request.has_workspace && !contains_working_directory && self.may_hide(prefix) {
            self.files.add_mount(prefix.to_owned());
        }
        Ok(())
    }
}

impl VirtualEnvironment {
    /// The environment that Python finds when it is started as `interpreter`.
    fn of(interpreter: &Path) -> Option<Self> {
        let directory = interpreter.ancestors().nth(2)?;
        let text = fs::read_to_string(directory.join(VIRTUAL_ENVIRONMENT_FILE)).ok()?;
        // Python takes the first `home`.
        let settings = text
            .lines()
            .rev()
            .filter_map(|line| line.split_once('='))
            .map(|(key, value)| (key.trim().to_owned(), value.trim().to_owned()));
        Some(Self {
            directory: directory.to_owned(),
            settings: settings.collect(),
        })
    }

    fn has_system_packages(&self) -> bool {
        let setting = self.settings.get("include-system-site-packages");
        setting.is_some_and(|it| it.eq_ignore_ascii_case("true"))
    }

    fn base_interpreter(&self) -> Option<PathBuf> {
        let home = Path::new(self.settings.get("home")?);
        let version = self
            .settings
            .get("version")
            .or(self.settings.get("version_info"));
        let versioned_name = version.map(|it| format!("python{}", minor_version(it)));
        let names = versioned_name.into_iter().chain(["python3".to_owned()]);
        names.map(|name| home.join(name)).find(|it| it.is_file())
    }
}

/// Whether the name is like `python`, `python3.13t` or `pypy3`.
fn is_python(path: &Path) -> bool {
    let mut versions = ["python", "pypy"].into_iter();
    let version = versions.find_map(|stem| file_name(path).strip_prefix(stem));
    version.is_some_and(|it| it.chars().all(|c| c.is_ascii_digit() || ".dmt".contains(c)))
}

/// Judges by the name, since a caller's layers can have tens of thousands of files.
fn may_be_module(path: &Path) -> bool {
    let name = file_name(path);
    name.ends_with(".so") || name.contains(".so.") || !name.contains('.')
}

fn is_not_needed_to_run(standard_library: &Path, path: &Path) -> bool {
    let name = file_name(path);
    let is_top_level = path.parent() == Some(standard_library);
    (is_top_level && is_listed(name, "site-packages test"))
        || [".a", ".opt-1.pyc", ".opt-2.pyc"]
            .iter()
            .any(|it| name.ends_with(it))
}

fn r_minor_version(program: &Path) -> Option<String> {
    let prefix = program.ancestors().nth(2)?;
    let description = ["lib/R", "lib64/R", "."].into_iter().find_map(|home| {
        fs::read_to_string(prefix.join(home).join("library/base/DESCRIPTION")).ok()
    })?;
    let version = description
        .lines()
        .find_map(|it| it.strip_prefix("Version: "));
    version.map(minor_version)
}

/// Shortens `3.11.2` to `3.11`.
fn minor_version(version: &str) -> String {
    Vec::from_iter(version.split('.').take(2)).join(".")
}
