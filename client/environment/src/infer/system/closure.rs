//! Collects the system files that programs need, as layers.
//!
//! Invariants:
//! - A package's layer depends only on the package, so that jobs share it.
//! - Every file is world-readable, and is either software or configuration that sandboxes show.
//!
//! See also: `packages` has the rules for related packages.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::SystemNeeds;
use super::dpkg::{PackageDatabase, PackageIndex, STATUS_FILE};
use super::packages::{
    BASE_PACKAGES, application_directory, application_packages, interpreter_directories,
    is_dispensable, is_multiarch_directory, is_private_directory, likely_directories,
    recommended_packages,
};
use crate::infer::libraries::{LibraryFinder, default_directories};
use crate::infer::paths::{
    FileSystemRoot, STANDARD_DIRECTORIES, file_name, is_driver_library, is_listed, may_be_binary,
};
use crate::infer::{InferenceError, stubs};
use crate::{LayerContents, LayerEntry};

/// The programs that are always shipped. They include everything that starts a task.
pub(in crate::infer) const BASE_PROGRAMS: &str = "[ awk base64 basename bash cat chmod cksum cmp \
    comm cp cut date dd diff dirname du echo egrep env expand expr false fgrep find fold grep \
    gunzip gzip head hostname id join ln ls md5sum mkdir mkfifo mktemp mv nice nl nohup nproc od \
    paste printf pwd readlink realpath rev rm rmdir sed seq sh sha1sum sha256sum sha512sum shuf \
    sleep sort split stat stdbuf tac tail tar tee test timeout touch tr true truncate uname uniq \
    wc which xargs yes zcat";
/// The data that the C library loads, besides its `gconv` modules.
const BASE_DIRECTORIES: [&str; 3] = [
    "/usr/lib/locale/C.UTF-8",
    "/usr/lib/locale/C.utf8",
    "/usr/share/zoneinfo",
];
/// The children of `/` with software. Most systems have made all but the first links into `/usr`.
const SOFTWARE_DIRECTORIES: [&str; 7] = [
    "/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32",
];
/// The children of `/usr/share` that are left out.
const DOCUMENTATION_DIRECTORIES: &str = "bug doc doc-base gtk-doc help info lintian locale man";
const TRANSLATION_DIRECTORIES: [&str; 2] = ["/usr/share/locale", "/usr/share/locale-langpack"];
/// Directories with links to all kinds of programs, which are no reason to ship those.
const ALTERNATIVES_DIRECTORY: &str = "/etc/alternatives";
/// Where installing a package creates links, besides in its own directories.
const LINK_DIRECTORIES: [&str; 6] = [
    "/usr/bin",
    "/usr/sbin",
    "/usr/lib",
    "/usr/local/bin",
    "/bin",
    "/sbin",
];

/// The root file system for some programs.
#[derive(Debug)]
pub(in crate::infer) struct SystemClosure {
    /// From the bottom up.
    pub layers: Vec<LayerContents>,
    /// The files and directories that can change the result while the packages stay the same.
    pub watched_paths: BTreeSet<PathBuf>,
    pub warnings: Vec<String>,
}

struct ClosureBuilder<'a> {
    root: &'a FileSystemRoot,
    needs: &'a SystemNeeds,
    config_paths: &'a [PathBuf],
    database: &'a PackageDatabase,
    libraries: LibraryFinder,
    packages: BTreeSet<PackageIndex>,
    /// The packages whose files have not been looked at.
    pending_packages: Vec<PackageIndex>,
    /// The links whose targets have not been added.
    pending_links: Vec<PathBuf>,
    /// The links that no package lists, and that are shipped if their targets are.
    optional_links: Vec<PathBuf>,
    package_layers: BTreeMap<PackageIndex, LayerContents>,
    /// The files outside the packages' layers, by the name of their layer.
    other_layers: BTreeMap<String, BTreeMap<PathBuf, LayerEntry>>,
    shipped_paths: HashSet<OsString>,
    walked_directories: HashSet<OsString>,
    searched_directories: HashSet<OsString>,
    public_directories: HashMap<OsString, bool>,
    watched_paths: BTreeSet<PathBuf>,
}

impl SystemClosure {
    /// `config_paths` are the parts of `/etc` and `/var` that may be shipped.
    pub(in crate::infer) fn collect(
        root: &FileSystemRoot,
        config_paths: &[PathBuf],
        needs: &SystemNeeds,
    ) -> Result<Self, InferenceError> {
        let database = PackageDatabase::read(root)?;
        let mut builder = ClosureBuilder {
            root,
            needs,
            config_paths,
            database: &database,
            libraries: LibraryFinder::new(root.clone(), Vec::new()),
            packages: BTreeSet::new(),
            pending_packages: Vec::new(),
            pending_links: Vec::new(),
            optional_links: Vec::new(),
            package_layers: BTreeMap::new(),
            other_layers: BTreeMap::new(),
            shipped_paths: HashSet::new(),
            walked_directories: HashSet::new(),
            searched_directories: HashSet::new(),
            public_directories: HashMap::new(),
            watched_paths: BTreeSet::from([STATUS_FILE.into(), "/etc".into()]),
        };
        builder.add_needs();
        builder.add_base();
        builder.add_configuration();
        builder.add_pending();
        if builder.has_fontconfig() {
            builder.add_plug_ins(Path::new("/usr/share/fonts"));
            builder.add_standard_program("fc-list");
            builder.add_pending();
        }
        builder.add_optional_links();
        builder.add_translations();
        Ok(builder.finish())
    }
}

impl ClosureBuilder<'_> {
    fn add_needs(&mut self) {
        let needs = self.needs;
        for path in needs.programs.iter().chain(&needs.files) {
            self.add_with_owners(path);
        }
        // From here on, `packages` has what the programs cannot run without.
        let required_packages = self.packages.clone();
        let plug_in_directories: BTreeSet<_> = needs
            .programs
            .iter()
            .flat_map(|program| self.add_application(program, &required_packages))
            .collect();
        for directory in &plug_in_directories {
            self.add_plug_ins(directory);
        }
        for name in &needs.helpers {
            self.add_standard_program(name);
        }
        for directory in &needs.directories {
            self.add_tree(directory);
        }
    }

    /// Adds the packages that go with a program, and returns the directories for its plug-ins.
    fn add_application(
        &mut self,
        program: &Path,
        required_packages: &BTreeSet<PackageIndex>,
    ) -> BTreeSet<PathBuf> {
        let database = self.database;
        let name = file_name(program);
        let mut directories = BTreeSet::new();
        if is_listed(name, BASE_PROGRAMS) {
            return directories;
        }
        if database.owners(program).is_empty() {
            directories.extend(likely_directories(self.root, program));
        }
        for owner in database.owners(program) {
            let is_needed = |it| required_packages.contains(&it);
            for package in application_packages(database, *owner, is_needed) {
                self.add_package(package);
                let recommended = recommended_packages(database, package);
                recommended.into_iter().for_each(|it| self.add_related(it));
                let files = database.packages[package].files.iter();
                directories.extend(files.filter_map(|it| application_directory(it)));
            }
        }
        directories.retain(|it| is_private_directory(it));
        directories.extend(interpreter_directories(
            name,
            self.needs.has_python_packages,
        ));
        directories.retain(|it| self.root.resolve(it).as_ref() == Some(it));
        directories
    }

    /// Adds a directory below `/usr`, and its counterpart for what is installed by hand.
    fn add_plug_ins(&mut self, directory: &Path) {
        self.add_tree(directory);
        if let Ok(relative) = directory.strip_prefix("/usr") {
            self.add_tree(&Path::new("/usr/local").join(relative));
        }
    }

    fn add_base(&mut self) {
        let root = self.root;
        for link in SOFTWARE_DIRECTORIES.map(Path::new) {
            self.add_file(link);
        }
        let database = self.database;
        for package in BASE_PACKAGES.split(' ').flat_map(|it| database.named(it)) {
            self.add_package(*package);
        }
        for name in BASE_PROGRAMS.split(' ') {
            self.add_standard_program(name);
        }
        let converters = default_directories().into_iter().map(|it| it.join("gconv"));
        for directory in converters.chain(BASE_DIRECTORIES.map(PathBuf::from)) {
            if let Some(directory) = root.resolve(&directory) {
                self.add_tree(&directory);
            }
        }
    }

    /// Adds a program with its package, if it is installed.
    fn add_standard_program(&mut self, name: &str) {
        for directory in STANDARD_DIRECTORIES {
            if let Some(route) = self.root.route(&Path::new(directory).join(name)) {
                route.paths().for_each(|it| self.add_with_owners(it));
            }
        }
    }

    /// Adds all of `/etc` that sandboxes show, which is small and the same for every job.
    fn add_configuration(&mut self) {
        for path in self.config_paths.iter().filter(|it| it.starts_with("/etc")) {
            match self.root.resolve(path) {
                // A sandbox shows the content, wherever a link leads.
                Some(target) if target != *path && !self.root.is_directory(&target) => {
                    self.insert_other(path, &target);
                    self.watched_paths.insert(target);
                }
                _ => self.add_tree(path),
            }
        }
    }

    fn add_pending(&mut self) {
        loop {
            if let Some(package) = self.pending_packages.pop() {
                self.add_package_files(package);
            } else if let Some(link) = self.pending_links.pop() {
                self.add_link_target(&link);
            } else {
                return;
            }
        }
    }

    /// Adds a package with everything that it depends on.
    fn add_package(&mut self, package: PackageIndex) {
        if self.packages.insert(package) {
            self.pending_packages.push(package);
            let dependencies = self.database.dependencies(package);
            dependencies.into_iter().for_each(|it| self.add_related(it));
        }
    }

    fn add_related(&mut self, package: PackageIndex) {
        if !is_dispensable(self.database, package) {
            self.add_package(package);
        }
    }

    fn add_package_files(&mut self, index: PackageIndex) {
        let package = &self.database.packages[index];
        let parents: HashSet<_> = package.files.iter().filter_map(|it| it.parent()).collect();
        let mut entries = BTreeMap::new();
        for path in &package.files {
            let Some(metadata) = self.shippable_metadata(path) else {
                continue;
            };
            if !is_software(path) {
                // Configuration can be edited, so it does not depend on the package alone.
                self.add_tree(path);
                continue;
            }
            if metadata.is_dir() {
                self.add_generated_files(path);
            } else if metadata.is_symlink() {
                self.pending_links.push(path.clone());
            }
            if !parents.contains(path.as_path()) && !is_top_level(path) {
                self.shipped_paths.insert(path.into());
                entries.insert(path.clone(), LayerEntry::Local(self.root.local(path)));
            }
        }
        let name = package.name.clone();
        self.package_layers
            .insert(index, LayerContents { name, entries });
    }

    /// Adds what installation scripts have left in a package's directory, such as indexes.
    fn add_generated_files(&mut self, directory: &Path) {
        let is_for_links = LINK_DIRECTORIES.iter().any(|it| Path::new(it) == directory);
        let is_application = application_directory(directory).is_some()
            && !directory.starts_with("/usr/local")
            // Its unlisted children are whole Java installations.
            && directory != Path::new("/usr/lib/jvm");
        if !(is_application || is_for_links || is_multiarch_directory(directory))
            || !self.searched_directories.insert(directory.into())
        {
            return;
        }
        self.watched_paths.insert(directory.to_owned());
        for child in self.root.children(directory) {
            if !self.database.owners(&child).is_empty() {
                continue;
            }
            if self.root.metadata(&child).is_some_and(|it| it.is_symlink()) {
                self.optional_links.push(child);
            } else if is_application && !self.is_unused_by_python(&child) {
                self.add_tree(&child);
            }
        }
    }

    /// Adds a file, or a directory with its content, and the packages that own any of it.
    fn add_tree(&mut self, path: &Path) {
        if !self.root.is_directory(path) {
            return self.add_with_owners(path);
        }
        if self.shippable_metadata(path).is_none() || !self.walked_directories.insert(path.into()) {
            return;
        }
        self.watched_paths.insert(path.to_owned());
        let children = self.root.children(path);
        if children.is_empty() && self.database.owners(path).is_empty() {
            self.insert_other(path, path);
        }
        for child in children {
            if !self.is_unused_by_python(&child) {
                self.add_tree(&child);
            }
        }
    }

    /// Adds the packages that own a file or link, or else the file itself.
    fn add_with_owners(&mut self, path: &Path) {
        let owners = self.database.owners(path);
        if owners.is_empty() || !is_software(path) || is_top_level(path) {
            self.add_file(path);
        } else {
            owners.iter().for_each(|it| self.add_package(*it));
        }
    }

    /// Adds a file or link outside of any package's layer, with its libraries or its target.
    fn add_file(&mut self, path: &Path) {
        if self.shipped_paths.contains(path.as_os_str()) {
            return;
        }
        self.watched_paths.insert(path.to_owned());
        let Some(metadata) = self.shippable_metadata(path).filter(|it| !it.is_dir()) else {
            return;
        };
        self.insert_other(path, path);
        if metadata.is_symlink() && !path.starts_with(ALTERNATIVES_DIRECTORY) {
            self.pending_links.push(path.to_owned());
        } else if metadata.is_file() && may_be_binary(path, &metadata) {
            let libraries = self.libraries.libraries_of(path).unwrap_or_default();
            for path in libraries.found.iter().flat_map(|route| route.paths()) {
                self.add_with_owners(path);
            }
        }
    }

    /// Adds only the file that a link leads to, because its package may be large and unrelated.
    fn add_link_target(&mut self, link: &Path) {
        let Some(route) = self.root.route(link) else {
            return;
        };
        let is_directory = self.root.is_directory(&route.target);
        let is_unowned = self.database.owners(&route.target).is_empty();
        let is_data = application_directory(&route.target).is_some() || !is_software(&route.target);
        if is_directory && is_unowned && is_data {
            self.add_tree(&route.target);
        }
        route.paths().for_each(|it| self.add_file(it));
    }

    fn add_optional_links(&mut self) {
        let shipped_directories: HashSet<_> = self
            .shipped_paths
            .iter()
            .filter_map(|it| Path::new(it).parent().map(OsString::from))
            .collect();
        for link in std::mem::take(&mut self.optional_links) {
            let Some(route) = self.root.route(&link) else {
                continue;
            };
            let target = route.target.as_os_str();
            if self.shipped_paths.contains(target) || shipped_directories.contains(target) {
                route.links.iter().for_each(|it| self.add_file(it));
            }
        }
    }

    /// Adds the messages of the shipped packages in the user's languages, since they are output.
    fn add_translations(&mut self) {
        let languages = self.needs.languages.iter();
        let directories: Vec<_> = languages
            .flat_map(|language| TRANSLATION_DIRECTORIES.map(|it| Path::new(it).join(language)))
            .collect();
        let packages = self.packages.iter().map(|it| &self.database.packages[*it]);
        let mut files: Vec<_> = packages
            .flat_map(|package| &package.files)
            .filter(|file| directories.iter().any(|it| file.starts_with(it)))
            .cloned()
            .collect();
        // These directories have the messages of other packages, or of unknown ones.
        for directory in &directories {
            let is_language_pack = !directory.starts_with(TRANSLATION_DIRECTORIES[0]);
            if is_language_pack || self.packages.is_empty() {
                files.extend(self.root.children(&directory.join("LC_MESSAGES")));
            }
        }
        for file in files {
            if self.public_metadata(&file).is_some_and(|it| !it.is_dir()) {
                let entry = LayerEntry::Local(self.root.local(&file));
                let layer = self.other_layers.entry("translations".into()).or_default();
                layer.insert(file, entry);
            }
        }
    }

    fn finish(mut self) -> SystemClosure {
        let warnings = self.warnings();
        let is_shipped = |path: &Path| self.shipped_paths.contains(path.as_os_str());
        let directories = &self.needs.search_directories;
        let stubs = stubs::system_stubs(self.root, directories, is_shipped);
        self.watched_paths.extend(directories.iter().cloned());
        let other_layers = self.other_layers.into_iter();
        let layers = [stubs]
            .into_iter()
            .chain(self.package_layers.into_values())
            .chain(other_layers.map(|(name, entries)| LayerContents { name, entries }));
        SystemClosure {
            layers: layers.filter(|it| !it.entries.is_empty()).collect(),
            watched_paths: self.watched_paths,
            warnings,
        }
    }

    fn warnings(&mut self) -> Vec<String> {
        let needs = self.needs;
        let mut warnings = Vec::new();
        for path in needs
            .programs
            .iter()
            .chain(&needs.files)
            .chain(&needs.directories)
        {
            let reason = if self.public_metadata(path).is_none() {
                "not every user may read it"
            } else if !self.is_allowed(path) && !is_driver_library(path) {
                "sandboxes do not show that part of the system"
            } else {
                continue;
            };
            let path = path.display();
            warnings.push(format!("`{path}` is not shipped, because {reason}"));
        }
        let has_applications = needs
            .programs
            .iter()
            .any(|it| !is_listed(file_name(it), BASE_PROGRAMS) && !self.is_link(it));
        if self.database.packages.is_empty() && has_applications {
            warnings.push(
                "this machine has no dpkg database, so programs are shipped with their libraries, \
                 but may lack plug-ins and data; name their directories in the `with` option"
                    .to_owned(),
            );
        }
        warnings
    }

    fn is_link(&self, path: &Path) -> bool {
        self.root.metadata(path).is_some_and(|it| it.is_symlink())
    }

    fn has_fontconfig(&self) -> bool {
        let mut names = self.shipped_paths.iter().map(|it| file_name(Path::new(it)));
        names.any(|name| name.starts_with("libfontconfig.so"))
    }

    /// Whether a path is a package that the job does not get, or serves only to embed Python and
    /// would add a compiler's headers and libraries.
    fn is_unused_by_python(&self, path: &Path) -> bool {
        let is_site_directory = |directory: &Path| {
            is_listed(file_name(directory), "dist-packages site-packages")
                && application_directory(directory).as_deref() == directory.parent()
        };
        let is_package = path.parent().is_some_and(is_site_directory);
        let is_unused = (is_package && !self.needs.has_python_packages)
            || (file_name(path).starts_with("config-3.") && is_multiarch_directory(path));
        is_unused && !self.needs.names_explicitly(path)
    }

    /// Puts the file at `source` into the layer for `path`.
    fn insert_other(&mut self, path: &Path, source: &Path) {
        let layer_name = match application_directory(path) {
            Some(directory) if directory != path => directory.display().to_string(),
            _ if path.starts_with("/etc") => "system configuration".to_owned(),
            _ if path.starts_with("/var") => "system state".to_owned(),
            _ => "system files".to_owned(),
        };
        let layer = self.other_layers.entry(layer_name).or_default();
        layer.insert(path.to_owned(), LayerEntry::Local(self.root.local(source)));
        self.shipped_paths.insert(path.into());
        self.watched_paths.insert(path.to_owned());
    }

    fn shippable_metadata(&mut self, path: &Path) -> Option<Metadata> {
        self.is_allowed(path).then(|| self.public_metadata(path))?
    }

    fn is_allowed(&self, path: &Path) -> bool {
        if !is_software(path) {
            return self.config_paths.iter().any(|it| path.starts_with(it));
        }
        let shared_directory = path
            .strip_prefix("/usr/share")
            .ok()
            .and_then(|relative| relative.iter().next()?.to_str());
        let is_documentation = shared_directory
            .is_some_and(|it| is_listed(it, DOCUMENTATION_DIRECTORIES))
            && !self.needs.names_explicitly(path);
        !is_documentation && !is_driver_library(path)
    }

    /// The metadata of a file, link or directory that every user can read.
    fn public_metadata(&mut self, path: &Path) -> Option<Metadata> {
        let metadata = self.root.metadata(path)?;
        let is_public = metadata.is_symlink()
            || (metadata.is_file() && metadata.mode() & 0o4 != 0)
            || (metadata.is_dir() && metadata.mode() & 0o5 == 0o5);
        let parent = path.parent().filter(|_| !is_top_level(path));
        (is_public && parent.is_none_or(|it| self.is_public_directory(it))).then_some(metadata)
    }

    fn is_public_directory(&mut self, directory: &Path) -> bool {
        if let Some(is_public) = self.public_directories.get(directory.as_os_str()) {
            return *is_public;
        }
        let is_public = self.public_metadata(directory).is_some();
        self.public_directories.insert(directory.into(), is_public);
        is_public
    }
}

fn is_software(path: &Path) -> bool {
    SOFTWARE_DIRECTORIES.iter().any(|it| path.starts_with(it))
}

fn is_top_level(path: &Path) -> bool {
    path.parent() == Some(Path::new("/"))
}
