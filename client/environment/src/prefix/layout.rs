//! Where Python, conda and version managers keep their files.

use std::fs;
use std::path::{Path, PathBuf};

use super::PrefixError;
use super::paths::{self, name_of};
use super::tool::is_executable_file;

/// The last components of the directories that version managers install into. `*` is any name, and
/// a leading dot is optional.
const MANAGED_VERSION_PATTERNS: [&str; 19] = [
    "asdf/installs/*/*",
    "elan/toolchains/*",
    "fnm/node-versions/*/installation",
    "ghcup/ghc/*",
    "goenv/versions/*",
    "julia/juliaup/*",
    "mise/installs/*/*",
    "nodenv/versions/*",
    "nvm/versions/node/*",
    "perlbrew/perls/*",
    "phpenv/versions/*",
    "plenv/versions/*",
    "pyenv/versions/*",
    "rbenv/versions/*",
    "rustup/toolchains/*",
    "rvm/rubies/*",
    "sdkman/candidates/*/*",
    "uv/python/*",
    "volta/tools/image/*/*",
];
/// Directories into which unrelated software is installed.
const SHARED_DIRECTORIES: [&str; 5] = ["/", "/opt", "/opt/local", "/usr", "/usr/local"];
/// Settings of package managers, relative to a prefix. They often contain passwords or tokens.
const PRIVATE_PATHS: [&str; 9] = [
    "condarc",
    "condarc.d",
    "etc/conda/condarc",
    "etc/conda/condarc.d",
    "etc/conda/tokens",
    "etc/npmrc",
    "etc/pip.conf",
    "pip.conf",
    "uv-receipt.toml",
];
/// The directories of a conda base environment that hold caches and other environments.
const CONDA_STORAGE_DIRECTORIES: [&str; 3] = ["conda-bld", "envs", "pkgs"];

/// The content of a virtual environment's `pyvenv.cfg`.
#[derive(Default)]
pub(super) struct VenvConfig {
    /// The directory of the base interpreter.
    pub(super) home: Option<PathBuf>,
    pub(super) has_system_site_packages: bool,
}

impl VenvConfig {
    pub(super) fn read(environment: &Path) -> Result<Self, PrefixError> {
        let path = environment.join("pyvenv.cfg");
        let text = fs::read_to_string(&path).map_err(PrefixError::reading(&path))?;
        let mut config = Self::default();
        for (key, value) in text.lines().filter_map(|line| line.split_once('=')) {
            match key.trim() {
                "home" if config.home.is_none() => {
                    config.home = Some(environment.join(value.trim()))
                }
                "include-system-site-packages" => {
                    config.has_system_site_packages = value.trim().eq_ignore_ascii_case("true");
                }
                _ => {}
            }
        }
        Ok(config)
    }
}

/// Whether a directory is named like one into which a version manager installs, such as `pyenv/versions/3.11`.
pub fn is_managed_version(directory: &Path) -> bool {
    MANAGED_VERSION_PATTERNS.iter().any(|pattern| {
        let mut names = directory.ancestors().map(name_of);
        pattern.rsplit('/').all(|expected| {
            let name = names.next().unwrap_or_default();
            expected == "*" || name.trim_start_matches('.') == expected
        })
    })
}

/// Whether `directory` has a `bin/python*` that is executable or a link, even a broken one.
pub(super) fn has_interpreter(directory: &Path) -> bool {
    let is_program = |path: &Path| path.is_symlink() || is_executable_file(path);
    let programs = directory.join("bin");
    let has_versioned = || {
        let files = paths::list(&programs).unwrap_or_default();
        files
            .iter()
            .any(|it| is_versioned_name(name_of(&it.path)) && is_program(&it.path))
    };
    ["python", "python3"]
        .iter()
        .any(|it| is_program(&programs.join(it)))
        || has_versioned()
}

/// Whether `directory` has a Python interpreter with its standard library.
pub(super) fn is_python_home(directory: &Path) -> bool {
    python_libraries(directory).iter().any(|library| {
        let interpreter = directory.join("bin").join(name_of(library));
        library.join("os.py").is_file() && is_executable_file(&interpreter)
    })
}

/// Whether a directory, given without symbolic links, holds more than one installation's files.
pub(super) fn is_shared_directory(directory: &Path, home: Option<&Path>) -> bool {
    let home = home.and_then(|it| it.canonicalize().ok());
    SHARED_DIRECTORIES.iter().any(|it| directory == *it)
        || directory.ends_with(".local")
        || home.is_some_and(|home| home.starts_with(directory))
}

/// Whether a path, relative to a prefix, is a package manager's private state.
pub(super) fn is_private(relative: &str) -> bool {
    // Hidden files at the top include `.condarc`, `.git` and `.env`. conda's records contain the
    // URLs of channels, with their tokens.
    relative.starts_with('.')
        || relative.starts_with("conda-meta/")
        || PRIVATE_PATHS.contains(&relative)
        || CONDA_STORAGE_DIRECTORIES.contains(&relative)
}

/// Whether a path, relative to a standalone installation, is large and not used by its programs.
pub(super) fn is_development_only(relative: &str) -> bool {
    let in_library = relative.strip_prefix("lib/python");
    let in_library = in_library.and_then(|rest| Some(rest.split_once('/')?.1));
    let name = relative.rsplit('/').next().unwrap_or_default();
    relative == "share/doc"
        || in_library == Some("test")
        || (name.starts_with("libpython") && name.ends_with(".a"))
}

/// The `site-packages` directories of a prefix, without those behind symbolic links.
pub(super) fn site_directories(prefix: &Path) -> Vec<PathBuf> {
    let libraries = python_libraries(prefix).into_iter();
    let sites = libraries.map(|library| library.join("site-packages"));
    sites.filter(|site| is_plain_directory(site)).collect()
}

/// The directories in which a system interpreter such as `python3.11` finds packages.
pub(super) fn system_site_directories(versioned_name: &str) -> Vec<PathBuf> {
    let mut sites = vec![PathBuf::from("/usr/lib/python3/dist-packages")];
    for library in [
        "/usr/lib",
        "/usr/lib64",
        "/usr/local/lib",
        "/usr/local/lib64",
    ] {
        let library = Path::new(library).join(versioned_name);
        sites.extend(["site-packages", "dist-packages"].map(|name| library.join(name)));
    }
    sites.retain(|site| site.is_dir());
    sites
}

/// The name of an interpreter with its minor version, such as `python3.11`.
pub(super) fn versioned_name(python: &Path) -> Option<String> {
    let executable = python.canonicalize().ok()?;
    let name = name_of(&executable);
    if is_versioned_name(name) {
        return Some(name.to_owned());
    }
    if !matches!(name, "python" | "python3") {
        return None;
    }
    let libraries = python_libraries(executable.ancestors().nth(2)?);
    Some(name_of(libraries.first()?).to_owned())
}

/// Directories such as `lib/python3.11`.
fn python_libraries(prefix: &Path) -> Vec<PathBuf> {
    let directories = ["lib", "lib64"].map(|name| prefix.join(name));
    let directories = directories.iter().filter(|it| is_plain_directory(it));
    directories
        .flat_map(|directory| paths::list(directory).unwrap_or_default())
        .filter(|it| it.file_type.is_dir() && is_versioned_name(name_of(&it.path)))
        .map(|it| it.path)
        .collect()
}

fn is_versioned_name(name: &str) -> bool {
    let version = name.strip_prefix("python").or(name.strip_prefix("pypy"));
    // Free-threaded builds have the suffix `t`.
    let numbers = version.and_then(|it| it.trim_end_matches('t').split_once('.'));
    numbers.is_some_and(|(major, minor)| major.parse::<u8>().is_ok() && minor.parse::<u8>().is_ok())
}

fn is_plain_directory(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|it| it.is_dir())
}
