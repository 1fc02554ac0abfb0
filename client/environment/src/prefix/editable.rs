//! Editable installs: source code outside a `site-packages` directory that Python imports from it.
//!
//! Invariant: of a project's directory, only modules, packages and their metadata are selected, and
//! no hidden file or credential within them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{env, fs};

use super::paths::{self, ListedFile, name_of};
use super::{PrefixError, UserShell, layout};

/// Files that mark the root of a project, where most directories are not packages.
const PROJECT_FILES: [&str; 3] = ["pyproject.toml", "setup.cfg", "setup.py"];
/// Directories that hold copies of packages, or very many files.
const BUILD_DIRECTORIES: [&str; 4] = ["build", "dist", "node_modules", "target"];
/// How many levels of a namespace package are searched for Python code.
const NAMESPACE_DEPTH_MAX: usize = 3;
/// The files other than modules that Python imports from.
const ARCHIVE_SUFFIXES: [&str; 2] = [".egg", ".zip"];

/// What the files in a `site-packages` directory refer to.
#[derive(Default)]
pub(super) struct EditableSources {
    /// Additions to `sys.path`, from `.pth` and `.egg-link` files.
    pub(super) search_paths: BTreeSet<PathBuf>,
    /// Modules and packages that import hooks map to.
    pub(super) modules: BTreeSet<PathBuf>,
    /// Import hooks whose sources are unknown, such as those that rebuild on import.
    pub(super) unknown_hooks: Vec<PathBuf>,
}

impl EditableSources {
    pub(super) fn of_site(site: &Path) -> Result<Self, PrefixError> {
        let mut sources = Self::default();
        for ListedFile { path, .. } in paths::list(site)? {
            let name = name_of(&path);
            let is_hook = name.starts_with('_') && name.contains("editable");
            if name.ends_with(".pth") {
                let text = read_text(&path)?;
                let lines = text.lines().filter(|line| is_path_line(line));
                let directories = lines.map(|line| site.join(line.trim_end()));
                sources.search_paths.extend(directories);
            } else if name.ends_with(".egg-link") {
                let directory = read_text(&path)?.lines().next().map(|it| site.join(it));
                sources.search_paths.extend(directory);
            } else if is_hook && name.ends_with(".py") {
                match mapped_modules(&read_text(&path)?) {
                    Some(modules) => sources.modules.extend(modules),
                    None => sources.unknown_hooks.push(path),
                }
            }
        }
        // Python ignores entries that do not exist.
        sources.search_paths.retain(|it| it.exists());
        Ok(sources)
    }
}

/// Importable paths, without the data files of namespace packages. One script makes any directory
/// such a package, which says nothing about its other files.
#[derive(Default)]
pub(super) struct ModuleSelection {
    /// Modules, regular packages, and namespace packages that have nothing else.
    pub(super) code: Vec<PathBuf>,
    /// The other entries of namespace packages.
    pub(super) data: BTreeSet<PathBuf>,
}

impl ModuleSelection {
    /// Adds one of the [`importable_children`] of a directory.
    pub(super) fn add(&mut self, module: &Path) -> Result<(), PrefixError> {
        let is_namespace = module.symlink_metadata().is_ok_and(|it| it.is_dir())
            && !is_metadata(name_of(module))
            && !module.join("__init__.py").exists();
        let mut inner = Self::default();
        if is_namespace {
            for ListedFile { path, .. } in paths::list(module)?.into_iter().filter(is_source) {
                if is_module(name_of(&path)) || has_code(&path, &is_module, NAMESPACE_DEPTH_MAX) {
                    inner.add(&path)?;
                } else {
                    inner.data.insert(path);
                }
            }
        }
        if inner.data.is_empty() {
            self.code.push(module.to_owned());
        } else {
            self.code.extend(inner.code);
            self.data.extend(inner.data);
        }
        Ok(())
    }
}

/// The entries of a directory on `sys.path` that Python can import or reads metadata from.
pub(super) fn importable_children(directory: &Path) -> Result<Vec<PathBuf>, PrefixError> {
    let is_project = PROJECT_FILES.iter().any(|it| directory.join(it).exists());
    let is_shared = layout::is_shared_directory(directory, env::home_dir().as_deref());
    let is_importable = |path: &PathBuf| {
        let name = name_of(path);
        if !path.is_dir() {
            is_module(name) && name != "setup.py"
        } else if is_metadata(name) {
            true
        } else if is_shared {
            // A script somewhere below `~/Documents` does not make that directory a package.
            path.join("__init__.py").exists()
        } else if is_project {
            has_code(path, &|name| name == "__init__.py", NAMESPACE_DEPTH_MAX)
        } else {
            has_code(path, &is_module, NAMESPACE_DEPTH_MAX)
        }
    };
    let children = paths::list(directory)?.into_iter().map(|it| it.path);
    Ok(children.filter(is_importable).collect())
}

/// Whether a file inside a package is neither hidden nor generated.
pub(super) fn is_source(file: &ListedFile) -> bool {
    let name = name_of(&file.path);
    let is_environment = file.file_type.is_dir() && is_environment(&file.path);
    !name.starts_with('.') && name != "__pycache__" && !is_environment
}

/// Whether Python can import a file, or import from it.
pub(super) fn is_importable_file(path: &Path) -> bool {
    let name = name_of(path);
    is_module(name) || ARCHIVE_SUFFIXES.iter().any(|it| name.ends_with(it))
}

/// Whether a directory is a package, or the metadata of one.
pub(super) fn is_package(directory: &Path, shell: &UserShell) -> bool {
    // A script somewhere below `~/Documents` does not make that directory a namespace package.
    let may_be_namespace = directory
        .parent()
        .is_some_and(|it| !shell.contains_home(it));
    is_metadata(name_of(directory))
        || directory.join("__init__.py").exists()
        || (may_be_namespace && has_code(directory, &is_module, NAMESPACE_DEPTH_MAX))
}

fn is_metadata(name: &str) -> bool {
    name.ends_with(".egg-info") || name.ends_with(".dist-info")
}

fn has_code(directory: &Path, is_code: &dyn Fn(&str) -> bool, depth: usize) -> bool {
    let name = name_of(directory);
    let is_identifier = name.chars().all(|it| it.is_alphanumeric() || it == '_');
    if depth == 0 || !is_identifier || is_environment(directory) {
        return false;
    }
    if directory.join("__init__.py").exists() {
        return true;
    }
    if BUILD_DIRECTORIES.contains(&name) {
        return false;
    }
    // Python cannot import from an unreadable directory either.
    let children = paths::list(directory).unwrap_or_default();
    children.iter().any(|child| {
        is_code(name_of(&child.path))
            || (child.file_type.is_dir() && has_code(&child.path, is_code, depth - 1))
    })
}

fn is_module(name: &str) -> bool {
    !name.starts_with('.') && (name.ends_with(".py") || name.ends_with(".so"))
}

fn is_environment(directory: &Path) -> bool {
    directory.join("pyvenv.cfg").exists() || directory.join("conda-meta").exists()
}

fn is_path_line(line: &str) -> bool {
    let is_code = line.starts_with("import ") || line.starts_with("import\t");
    !line.trim().is_empty() && !line.starts_with('#') && !is_code
}

/// The targets of a hook generated by setuptools or by the `editables` library, which hatchling and
/// pdm use. `None` for any other hook.
fn mapped_modules(hook: &str) -> Option<Vec<PathBuf>> {
    let is_mapping = |line: &&str| line.starts_with("MAPPING") || line.contains(".map_module(");
    let mut lines = hook.lines().filter(is_mapping).peekable();
    lines.peek()?;
    let targets = lines.flat_map(string_literals).map(Path::new);
    let modules = targets.filter(|it| it.is_absolute()).flat_map(module_files);
    Some(modules.collect())
}

fn string_literals(mut line: &str) -> Vec<&str> {
    let mut literals = Vec::new();
    while let Some(start) = line.find(['\'', '"'])
        && let Some((literal, rest)) = line[start + 1..].split_once(&line[start..=start])
    {
        literals.push(literal);
        line = rest;
    }
    literals
}

/// The files for a hook's target, which is a package, its `__init__.py`, or a module with or
/// without its suffix.
fn module_files(target: &Path) -> Vec<PathBuf> {
    let Some(directory) = target.parent() else {
        return Vec::new();
    };
    if target.exists() {
        let is_package = target.ends_with("__init__.py");
        return vec![if is_package { directory } else { target }.to_owned()];
    }
    let stem = format!("{}.", name_of(target));
    let siblings = paths::list(directory).unwrap_or_default().into_iter();
    let is_target = |path: &PathBuf| name_of(path).starts_with(&stem) && is_module(name_of(path));
    siblings.map(|it| it.path).filter(is_target).collect()
}

fn read_text(path: &Path) -> Result<String, PrefixError> {
    let bytes = fs::read(path).map_err(PrefixError::reading(path))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
