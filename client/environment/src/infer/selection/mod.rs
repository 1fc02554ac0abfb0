//! Follows the programs of a request as the submitter's shell would, and sorts what they need into
//! system files and other files.
//!
//! Invariants:
//! - Outside the system directories, only recognized prefixes and what the user names are shipped
//!   whole. Any other program comes with its libraries, but without its directory.
//! - The package database is not read, since most jobs do not need it.
//!
//! See also: `system` finds the packages behind the system files.

mod interpreters;
mod named;
mod programs;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::env;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use swarm_workspace::selector::WithheldFileReason;

use super::files::ShippedFiles;
use super::libraries::LibraryFinder;
use super::paths::{FileSystemRoot, LinkRoute, STANDARD_DIRECTORIES, is_system_path};
use super::system::SystemNeeds;
use super::{InferenceError, InferenceRequest};
use crate::prefix::credentials::{is_within_credential, withholds_unnamed};
use crate::{InstallationPrefix, LayerContents, LayerEntry, PrefixOptions};

/// The variables that choose the language of messages.
const LANGUAGE_VARIABLES: [&str; 4] = ["LANGUAGE", "LC_ALL", "LC_MESSAGES", "LANG"];

/// What the programs of a request need.
pub(super) struct ProgramSelection<'a> {
    pub files: ShippedFiles,
    pub system: SystemNeeds,
    /// The programs that a node needs if it uses its own, with their files on this machine.
    pub installed_programs: BTreeMap<String, PathBuf>,
    /// The required programs that this machine lacks.
    pub missing_programs: BTreeSet<String>,
    /// Whether something is shipped that a node cannot replace with its own programs.
    pub is_machine_specific: bool,
    /// The programs of the request that this machine has.
    pub found_programs: Vec<String>,
    /// Scripts that make programs available under their names.
    pub wrappers: BTreeMap<String, LayerEntry>,
    /// The directories that precede the user's `PATH`.
    pub leading_directories: Vec<PathBuf>,
    pub import_directories: BTreeSet<PathBuf>,
    pub warnings: BTreeSet<String>,

    request: &'a InferenceRequest<'a>,
    /// Whether this machine's programs can run on nodes.
    is_linux: bool,
    root: FileSystemRoot,
    /// Without symbolic links, like `home`.
    working_directory: PathBuf,
    home: Option<PathBuf>,
    libraries: LibraryFinder,
    /// The programs that were named by their paths, and that tasks find by their names.
    aliases: BTreeMap<String, PathBuf>,
    /// The real programs behind shims, each of which takes a process to find.
    shim_targets: HashMap<PathBuf, PathBuf>,
    /// The [personal scripts](Self::is_personal_script) that the project's scripts name. A task that needs
    /// one misses it, and the user decides.
    unshipped_scripts: HashSet<PathBuf>,
    visited_programs: HashSet<(PathBuf, ProgramUse)>,
    visited_prefixes: HashSet<PathBuf>,
}

/// Why a program is shipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ProgramUse {
    is_required: bool,
    source: ProgramSource,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ProgramSource {
    /// The job's command names it.
    Command,
    /// The user asked for it to be shipped.
    Named,
    /// Another program refers to it.
    Program,
}

impl<'a> ProgramSelection<'a> {
    /// Selects everything except the request's [`extra`](InferenceRequest::extra) files.
    pub(super) fn new(
        request: &'a InferenceRequest<'a>,
        is_linux: bool,
    ) -> Result<Self, InferenceError> {
        let root = FileSystemRoot::new("/");
        let working_directory = request
            .working_directory
            .canonicalize()
            .map_err(|source| InferenceError::read(request.working_directory, source))?;
        let home = request.variable("HOME").map(Path::new);
        let library_path = request.directories("LD_LIBRARY_PATH");
        let mut selection = Self {
            files: ShippedFiles::default(),
            system: SystemNeeds::default(),
            installed_programs: BTreeMap::new(),
            missing_programs: BTreeSet::new(),
            is_machine_specific: false,
            found_programs: Vec::new(),
            wrappers: BTreeMap::new(),
            leading_directories: Vec::new(),
            import_directories: BTreeSet::new(),
            warnings: BTreeSet::new(),
            request,
            is_linux,
            working_directory,
            home: home.and_then(|it| root.resolve(it)),
            libraries: LibraryFinder::new(root.clone(), library_path),
            root,
            aliases: BTreeMap::new(),
            shim_targets: HashMap::new(),
            unshipped_scripts: HashSet::new(),
            visited_programs: HashSet::new(),
            visited_prefixes: HashSet::new(),
        };
        selection.add_request()?;
        Ok(selection)
    }

    /// The existing directories of the tasks' `PATH`, without symbolic links or repetitions.
    pub(super) fn resolved_search_path(&self) -> Vec<PathBuf> {
        let mut seen = HashSet::new();
        let directories = self.search_path().into_iter();
        let directories = directories.chain(STANDARD_DIRECTORIES.map(PathBuf::from));
        directories
            .filter_map(|it| self.root.resolve(&it))
            .filter(|it| seen.insert(it.clone()))
            .collect()
    }

    /// Whether a mount at `directory` would hide nothing that tasks work with.
    pub(super) fn may_hide(&self, directory: &Path) -> bool {
        let overlaps_workspace = self.working_directory.starts_with(directory)
            || directory.starts_with(&self.working_directory);
        !(self.is_private_directory(directory) || self.request.has_workspace && overlaps_workspace)
    }

    fn add_request(&mut self) -> Result<(), InferenceError> {
        let request = self.request;
        for directory in &request.prefixes {
            self.add_named_directory(directory)?;
            self.leading_directories.push(directory.join("bin"));
        }
        for name in request.with {
            self.add_named(name)?;
        }
        for program in &request.programs {
            let program_use = ProgramUse {
                is_required: program.is_required,
                source: ProgramSource::Command,
            };
            if self.add_program(&program.name, program_use)? {
                self.found_programs.push(program.name.clone());
            }
        }
        let search_path = self.resolved_search_path().into_iter();
        self.system.search_directories = search_path.filter(|it| is_system_path(it)).collect();
        self.system.languages = languages(request);
        self.pass_library_path();
        Ok(())
    }

    fn search_path(&self) -> Vec<PathBuf> {
        let mut directories = self.leading_directories.clone();
        directories.extend(self.request.directories("PATH"));
        if self.request.variable("PATH").is_none() {
            directories.extend(STANDARD_DIRECTORIES.map(PathBuf::from));
        }
        directories
    }

    fn add_prefix(&mut self, prefix: &InstallationPrefix) -> Result<(), InferenceError> {
        if !self.is_linux {
            return Err(InferenceError::NotLinux);
        }
        self.is_machine_specific = true;
        if !self.visited_prefixes.insert(prefix.path.clone()) {
            return Ok(());
        }
        let contents = prefix.contents(self.prefix_options())?;
        for (name, value) in &contents.variables {
            self.pass_variable(name, value.as_ref());
        }
        for mount in contents.mounts {
            self.files.add_complete_mount(mount);
        }
        self.add_package_layers(contents.layers);
        self.import_directories.extend(contents.import_directories);
        self.warnings.extend(contents.warnings);
        for program in &contents.system_programs {
            self.add_base_interpreter(program);
        }
        for binary in &contents.binaries {
            self.add_module_libraries(binary);
        }
        Ok(())
    }

    fn prefix_options(&self) -> PrefixOptions<'a> {
        PrefixOptions {
            shell: self.request.shell,
            has_workspace: self.request.has_workspace,
            for_volunteers: self.request.for_volunteers,
        }
    }

    fn add_package_layers(&mut self, layers: Vec<LayerContents>) {
        // Matplotlib uses the system's fonts without linking to fontconfig.
        if layers.iter().any(|it| it.name.starts_with("matplotlib")) {
            self.system.helpers.insert("fc-list");
        }
        self.files.add_layers(layers);
    }

    /// Adds the libraries of an ELF file that a program loads. Missing ones are no cause for a
    /// warning, since the program often provides them, or never loads the file.
    fn add_module_libraries(&mut self, module: &Path) {
        let libraries = self.libraries.libraries_of(module).unwrap_or_default();
        libraries.found.iter().for_each(|it| self.add_library(it));
    }

    fn add_library(&mut self, route: &LinkRoute) {
        if let Some(reason) = self.withholds_library(&route.target) {
            self.warnings.insert(format!(
                "the library `{}` is not shipped, because it {reason}; name it in the `with` option if tasks need it",
                route.target.display()
            ));
            return;
        }
        self.is_machine_specific |= !is_system_path(&route.target);
        route.paths().for_each(|path| self.add_file(path));
    }

    /// A program can name any path as a library.
    fn withholds_library(&self, library: &Path) -> Option<WithheldFileReason> {
        if is_system_path(library) || self.files.provides(library) || self.is_named(library) {
            return None;
        }
        if is_within_credential(library) {
            return Some(WithheldFileReason::Credential);
        }
        withholds_unnamed(self.request.shell, library)
    }

    /// Adds a file or link, without anything that it needs.
    fn add_file(&mut self, path: &Path) {
        if self.files.is_within_complete_path(path) {
            // It is already in a layer.
        } else if is_system_path(path) {
            self.system.files.insert(path.to_owned());
        } else {
            let entry = LayerEntry::Local(path.to_owned());
            self.files.add_single_file(path, entry);
        }
    }

    /// Gives the tasks a variable that shipped files depend on, unless the workspace does.
    fn pass_variable(&mut self, name: &str, value: &OsStr) {
        if !self.request.has_workspace {
            let value = value.to_string_lossy().into_owned();
            self.files.variables.insert(name.to_owned(), value);
        }
    }

    fn pass_library_path(&mut self) {
        let directories = self.request.directories("LD_LIBRARY_PATH");
        if self.libraries.uses_library_path
            && let Ok(library_path) = env::join_paths(directories)
        {
            self.pass_variable("LD_LIBRARY_PATH", &library_path);
        }
    }

    /// Whether a directory has files of all kinds, like the home directory and `/tmp`.
    fn is_private_directory(&self, directory: &Path) -> bool {
        let others = ["/home", "/tmp", "/var/tmp"].map(Path::new);
        let mut private = self.home.as_deref().into_iter().chain(others);
        private.any(|it| it.starts_with(directory))
    }
}

/// The names of the directories in which gettext looks for the user's messages.
fn languages(request: &InferenceRequest<'_>) -> BTreeSet<String> {
    let variables = LANGUAGE_VARIABLES.iter().filter(|_| request.has_workspace);
    let values = variables.filter_map(|name| request.variable(name)?.to_str());
    let mut languages = BTreeSet::new();
    for locale in values.flat_map(|value| value.split(':')) {
        // The format is `language_TERRITORY.codeset@modifier`.
        let (locale, modifier) = locale.split_at(locale.find('@').unwrap_or(locale.len()));
        for separators in [['.', '.'], ['.', '_']] {
            let name = locale.split(separators).next().unwrap_or_default();
            if name.starts_with(|it: char| it.is_ascii_lowercase()) && !name.contains('/') {
                languages.extend([name.to_owned(), format!("{name}{modifier}")]);
            }
        }
    }
    languages
}
