//! Lists the files of a prefix, and those elsewhere that it refers to.
//!
//! Invariants:
//! - no listed path has a symbolic link among its parents; the links are listed themselves;
//! - no mount hides the workspace;
//! - a link or a `.pth` file causes only software to be listed, and no credential.
//!
//! This runs for every submission, so it opens only package records and likely executables.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use super::credentials::withholds_source;
use super::credentials::{self, has_credential_name, has_no_secret, is_within_credential};
use super::editable::{self, EditableSources, ModuleSelection};
use super::layout::{self, VenvConfig};
use super::packages::{CondaRecord, PackageIndex};
use super::paths::{self, ListedFile, ResolvedPath, is_system_path, name_of};
use super::tool::is_executable_file;
use super::{InstallationPrefix, PrefixContents, PrefixError, PrefixKind, PrefixOptions};
use crate::{LayerContents, LayerEntry};

use swarm_protocol::workspace::WorkspacePath;
use swarm_workspace::selector::{FileSelector, WithheldFileReason};

/// What a virtual environment consists of, besides the files of its packages. After
/// `python -m venv .`, the rest of its directory is the user's project.
const VENV_CHILDREN: [&str; 9] = [
    "bin",
    "etc",
    "include",
    "lib",
    "lib64",
    "libexec",
    "man",
    "pyvenv.cfg",
    "share",
];
/// What installers leave in a virtual environment for their own use.
const VENV_BOOKKEEPING: [&str; 3] = ["CACHEDIR.TAG", "pipx_metadata.json", "src"];
/// The most modules of one directory that are mounted individually, which leaves the directory's
/// other files to the workspace. Beyond that, the directory is mounted.
const MODULE_MOUNTS_MAX: usize = 32;

/// Maximum number of paths in a warning.
const LISTED_PATHS_MAX: usize = 5;

/// How much of a prefix is needed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PrefixScope {
    Everything,
    /// Python and its standard library, as the base of a virtual environment.
    Interpreter,
}

/// Why a path is not shipped although it belongs to a prefix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Omission {
    Credential,
    Excluded,
    LinkToCredential,
    LinkToOwnFile,
    ActivationScript,
    NotSource,
    NamespaceData,
    Unrelated,
}

struct PrefixCollector<'a> {
    options: PrefixOptions<'a>,
    selector: FileSelector,
    omissions: BTreeMap<Omission, BTreeSet<PathBuf>>,
    workspace: Option<PathBuf>,
    /// The files and directories that are shipped with their content.
    roots: Vec<PathBuf>,
    /// The symbolic links that lead to them.
    links: BTreeSet<PathBuf>,
    /// Whether each directory that has been examined is the root of an unpacked package.
    unpacked_packages: HashMap<PathBuf, bool>,
    contents: PrefixContents,
}

pub(super) fn collect(
    prefix: &InstallationPrefix,
    options: PrefixOptions<'_>,
) -> Result<PrefixContents, PrefixError> {
    let mut collector = PrefixCollector {
        options,
        selector: options.shell.selector(),
        omissions: BTreeMap::new(),
        workspace: options
            .has_workspace
            .then(|| options.shell.working_directory.clone()),
        roots: Vec::new(),
        links: BTreeSet::new(),
        unpacked_packages: HashMap::new(),
        contents: PrefixContents::default(),
    };
    collector.add_prefix(prefix, PrefixScope::Everything)?;
    Ok(collector.finish())
}

impl Omission {
    fn warning(self, paths: &BTreeSet<PathBuf>) -> String {
        let reason = match self {
            Self::Credential => "files that may hold credentials are not shipped",
            Self::Excluded => "excluded files of an installation are not shipped",
            Self::LinkToCredential => "links to files that may hold credentials are not followed",
            Self::LinkToOwnFile => "links from an installation to your own files are not followed",
            Self::ActivationScript => "activation scripts are not shipped to volunteers",
            Self::NotSource => {
                "paths that Python is told to import from are not shipped, because they may be \
                 private or are not modules"
            }
            Self::NamespaceData => "data files in packages without `__init__.py` are not shipped",
            Self::Unrelated => "paths that are not part of the conda environment are not shipped",
        };
        let listed = paths.iter().take(LISTED_PATHS_MAX);
        let list = Vec::from_iter(listed.map(|it| format!("`{}`", it.display()))).join(", ");
        match paths.len().saturating_sub(LISTED_PATHS_MAX) {
            0 => format!("{reason}: {list}"),
            more => format!("{reason}: {list} and {more} more"),
        }
    }
}

impl PrefixCollector<'_> {
    fn add_prefix(
        &mut self,
        prefix: &InstallationPrefix,
        scope: PrefixScope,
    ) -> Result<(), PrefixError> {
        let root = self.resolve(&prefix.path)?;
        match prefix.kind {
            PrefixKind::VirtualEnvironment => self.add_virtual_environment(&root),
            PrefixKind::Conda => self.add_conda_environment(&root, scope),
            PrefixKind::Standalone => self.add_standalone(&root, scope),
            PrefixKind::UserSite => self.add_user_site(&prefix.path, &root),
        }
    }

    fn add_virtual_environment(&mut self, root: &Path) -> Result<(), PrefixError> {
        self.add_base_interpreter(root)?;
        let sites = layout::site_directories(root);
        let packages = index_distributions(PackageIndex::default(), &sites)?;

        let mut children = Vec::new();
        let mut has_unrelated_files = false;
        for ListedFile { path, .. } in paths::list(root)? {
            let name = name_of(&path);
            if layout::is_private(name) || VENV_BOOKKEEPING.contains(&name) {
                continue;
            }
            if VENV_CHILDREN.contains(&name) || packages.files().any(|it| it.starts_with(&path)) {
                children.push(path);
            } else {
                has_unrelated_files = true;
            }
        }
        if has_unrelated_files && !self.is_in_workspace(root) {
            self.contents.warnings.push(format!(
                "`{}` also contains files that are not part of the virtual environment, \
                 and they are not shipped",
                root.display()
            ));
        }

        let mut files = list_prefix(root, |relative, path| {
            relative.contains('/') || children.iter().any(|it| it == path)
        })?;
        self.omit_withheld_files(root, &mut files, |it| is_software_of(root, it));
        let mounts = if has_unrelated_files {
            children.clone()
        } else {
            vec![root.to_owned()]
        };
        self.roots.extend(children);
        self.add_files(files, &packages, &sites, &mounts)?;
        self.add_editable_installs(&sites)
    }

    fn add_base_interpreter(&mut self, environment: &Path) -> Result<(), PrefixError> {
        let config = VenvConfig::read(environment)?;
        let missing = || PrefixError::MissingInterpreter {
            environment: environment.to_owned(),
        };
        let interpreter = find_base_interpreter(environment, &config).ok_or_else(missing)?;
        // Python looks for its standard library from `home`.
        if let Some(home) = config.home.filter(|it| it.exists()) {
            self.resolve(&home)?;
        }
        let executable = self.resolve(&interpreter)?;
        let base = InstallationPrefix::of_program(&executable, self.options.shell);
        match base.filter(|it| matches!(it.kind, PrefixKind::Conda | PrefixKind::Standalone)) {
            Some(base) if config.has_system_site_packages => {
                self.add_prefix(&base, PrefixScope::Everything)
            }
            Some(base) => self.add_prefix(&base, PrefixScope::Interpreter),
            None if is_system_path(&executable) => {
                let name = layout::versioned_name(&executable);
                self.contents.system_programs.push(executable);
                let name = name.filter(|_| config.has_system_site_packages);
                let sites = name.map(|it| layout::system_site_directories(&it));
                let mut sites = sites.iter().flatten();
                sites.try_for_each(|site| self.add_search_path(site))
            }
            None => Err(PrefixError::SharedInterpreterDirectory {
                environment: environment.to_owned(),
                interpreter: executable,
            }),
        }
    }

    fn add_conda_environment(
        &mut self,
        root: &Path,
        scope: PrefixScope,
    ) -> Result<(), PrefixError> {
        let sites = layout::site_directories(root);
        let mut records = CondaRecord::read_all(root)?;
        let mut packages = PackageIndex::default();
        if scope == PrefixScope::Everything {
            packages.add_conda_packages(root, records);
            let packages = index_distributions(packages, &sites)?;
            let unrelated = self.unrelated_children(root, &packages)?;
            let mut files = list_prefix(root, |_, path| !is_one_of(path, &unrelated))?;
            self.omit_withheld_files(root, &mut files, |it| is_software_of(root, it));
            self.add_tree(root, files, &packages, &sites)?;
            // Without a Python, nothing reads `.pth` files, and they may have been planted.
            return match layout::has_interpreter(root) {
                true => self.add_editable_installs(&sites),
                false => Ok(()),
            };
        }
        CondaRecord::retain_interpreter(&mut records);
        packages.add_conda_packages(root, records);
        let mut files = list_prefix(root, |_, path| !is_one_of(path, &sites))?;
        files.retain(|file| packages.is_owned(&file.path));
        self.omit_withheld_files(root, &mut files, |it| is_software_of(root, it));
        self.add_tree(root, files, &packages, &[])
    }

    /// The user's own files at the top of a conda environment that may also be a project.
    fn unrelated_children(
        &mut self,
        root: &Path,
        packages: &PackageIndex,
    ) -> Result<Vec<PathBuf>, PrefixError> {
        if !self.options.for_volunteers && !self.options.shell.working_directory.starts_with(root) {
            return Ok(Vec::new());
        }
        let mut unrelated = Vec::new();
        for ListedFile { path, .. } in paths::list(root)? {
            let name = name_of(&path);
            let is_known =
                layout::is_private(name) || name == "conda-meta" || VENV_CHILDREN.contains(&name);
            if is_known || packages.files().any(|it| it.starts_with(&path)) {
                continue;
            }
            if !self.is_in_workspace(&path) {
                self.omit(Omission::Unrelated, &path);
            }
            unrelated.push(path);
        }
        Ok(unrelated)
    }

    fn add_standalone(&mut self, root: &Path, scope: PrefixScope) -> Result<(), PrefixError> {
        let sites = layout::site_directories(root);
        let has_packages = scope == PrefixScope::Everything;
        let mut files = list_prefix(root, |relative, path| {
            !layout::is_development_only(relative) && (has_packages || !is_one_of(path, &sites))
        })?;
        self.omit_withheld_files(root, &mut files, |_| false);
        if has_packages {
            let packages = index_distributions(PackageIndex::default(), &sites)?;
            self.add_tree(root, files, &packages, &sites)?;
            return self.add_editable_installs(&sites);
        }
        let mut packages = PackageIndex::default();
        for site in &sites {
            packages.add_files_outside(site)?;
        }
        files.retain(|file| !packages.is_owned(&file.path));
        self.add_tree(root, files, &packages, &[])
    }

    /// Whether the user has activated an installation, or put it on `PATH`.
    fn is_chosen(&self, root: &Path) -> bool {
        let shell = self.options.shell;
        shell.is_active(root) || shell.is_tool_directory(&root.join("bin"))
    }

    /// Whether an installation is outside the project, and is chosen or where software is installed.
    fn is_trusted_location(&self, root: &Path) -> bool {
        WorkspacePath::new(root.as_os_str().as_encoded_bytes()).is_ok_and(|path| {
            let is_installed = is_system_path(root) || self.selector.is_hidden_in_home(&path);
            !self.selector.is_in_project(&path) && (self.is_chosen(root) || is_installed)
        })
    }

    /// An installation among the user's own files may hold some of those. So there, the rules for a named
    /// directory apply to all files that are not exempt.
    fn omit_withheld_files(
        &mut self,
        root: &Path,
        files: &mut Vec<ListedFile>,
        is_exempt: impl Fn(&Path) -> bool,
    ) {
        if self.is_trusted_location(root) {
            return;
        }
        let shell = self.options.shell;
        let mut selector = shell.selector();
        // Environments are often excluded, which is not meant for their software.
        let reason_for_root =
            credentials::withholds_unnamed(shell, root).filter(|_| !self.is_chosen(root));
        files.retain(|ListedFile { path, .. }| {
            if is_exempt(path) {
                return true;
            }
            let inherited = reason_for_root.filter(|_| path != root && !is_software_of(root, path));
            let omission = match inherited.or_else(|| withholds_source(&mut selector, path, root)) {
                None => return true,
                Some(WithheldFileReason::Credential) if has_no_secret(path) => return true,
                Some(WithheldFileReason::Credential) => Omission::Credential,
                Some(_) => Omission::Excluded,
            };
            self.omit(omission, path);
            false
        });
    }

    /// Adds `BASE/lib/pythonX.Y/site-packages`, and what its packages installed elsewhere in
    /// `BASE`.
    fn add_user_site(&mut self, as_written: &Path, site: &Path) -> Result<(), PrefixError> {
        if let Some(base) = as_written.ancestors().nth(3).and_then(Path::to_str) {
            let variable = ("PYTHONUSERBASE".to_owned(), base.to_owned());
            self.contents.variables.push(variable);
        }
        let packages = index_distributions(PackageIndex::default(), &[site.to_owned()])?;
        let mut files = Vec::new();
        let mut mounts = BTreeSet::from([site.to_owned()]);
        let base = site.ancestors().nth(3).unwrap_or(site);
        for path in packages.files().filter(|it| !it.starts_with(site)) {
            let (Ok(relative), Some(directory)) = (path.strip_prefix(base), path.parent()) else {
                continue;
            };
            let (Ok(metadata), false) = (fs::symlink_metadata(path), is_optional_cache(path))
            else {
                continue;
            };
            // A script, or a directory such as `share/jupyter`.
            let mount = base.join(relative.iter().take(2).collect::<PathBuf>());
            mounts.insert(self.resolve(&mount)?);
            files.push(ListedFile {
                path: self.resolve(directory)?.join(name_of(path)),
                file_type: metadata.file_type(),
            });
        }
        files.extend(list_site(site)?);
        self.omit_withheld_files(base, &mut files, |_| false);
        let sites = [site.to_owned()];
        self.roots.push(site.to_owned());
        self.add_files(files, &packages, &sites, &Vec::from_iter(mounts))?;
        self.add_editable_installs(&sites)
    }

    /// Adds the sources that `sites` refer to.
    fn add_editable_installs(&mut self, sites: &[PathBuf]) -> Result<(), PrefixError> {
        for site in sites {
            let sources = EditableSources::of_site(site)?;
            for directory in &sources.search_paths {
                self.add_search_path(directory)?;
            }
            for module in &sources.modules {
                self.add_source(module)?;
            }
            for hook in sources.unknown_hooks {
                self.contents.warnings.push(format!(
                    "the source of the editable install `{}` is not shipped; \
                     install the package without `--editable`",
                    hook.display()
                ));
            }
        }
        Ok(())
    }

    /// Adds what Python can import from an entry of `sys.path`.
    fn add_search_path(&mut self, path: &Path) -> Result<(), PrefixError> {
        if !self.accepts_source(path)? {
            return Ok(());
        }
        let path = self.resolve(path)?;
        if self.is_shipped(&path) {
            return Ok(());
        }
        if matches!(name_of(&path), "site-packages" | "dist-packages") {
            let sites = [path.clone()];
            let packages = index_distributions(PackageIndex::default(), &sites)?;
            let mut files = list_site(&path)?;
            match InstallationPrefix::containing(&path) {
                Some(InstallationPrefix {
                    path: root,
                    kind: PrefixKind::VirtualEnvironment | PrefixKind::Conda,
                }) => self.omit_withheld_files(&root, &mut files, |it| is_software_of(&root, it)),
                _ => self.omit_withheld_files(&path, &mut files, |_| false),
            }
            self.add_tree(&path, files, &packages, &[])?;
            return self.add_editable_installs(&sites);
        }
        if !path.is_dir() || self.is_in_workspace(&path) {
            return self.add_source(&path);
        }
        if !layout::is_shared_directory(&path, std::env::home_dir().as_deref()) {
            self.contents.import_directories.insert(path.clone());
        }
        let mut modules = editable::importable_children(&path)?;
        modules.retain(|it| self.accepts_module(it));
        let mut selection = ModuleSelection::default();
        modules.iter().try_for_each(|it| selection.add(it))?;
        self.add_selection(&path, &selection, |it| {
            it.parent() != Some(&path) || is_one_of(it, &modules)
        })
    }

    /// Adds the code of a `selection` from `directory`. Other paths there are data, or not `is_examined`.
    fn add_selection(
        &mut self,
        directory: &Path,
        selection: &ModuleSelection,
        is_examined: impl Fn(&Path) -> bool,
    ) -> Result<(), PrefixError> {
        let has_separate_mounts = selection.code.len() <= MODULE_MOUNTS_MAX;
        // Otherwise a task that needs them misses them, and the rules for the user's files decide.
        if !has_separate_mounts || self.workspace.is_none() {
            for file in &selection.data {
                self.omit(Omission::NamespaceData, file);
            }
        }
        if has_separate_mounts {
            return selection.code.iter().try_for_each(|it| self.add_source(it));
        }
        let files = self.list_sources(directory, |it| {
            is_examined(it) && !selection.data.contains(it)
        })?;
        self.add_tree(directory, files, &PackageIndex::default(), &[])
    }

    /// Adds a module or package of the user's own, unless the workspace provides it.
    fn add_source(&mut self, path: &Path) -> Result<(), PrefixError> {
        if !self.accepts_source(path)? {
            return Ok(());
        }
        let path = self.resolve(path)?;
        if self.is_shipped(&path) || self.is_in_workspace(&path) || !self.accepts_module(&path) {
            return Ok(());
        }
        let metadata = fs::metadata(&path).map_err(PrefixError::reading(&path))?;
        if metadata.is_dir() && !editable::is_package(&path, self.options.shell) {
            self.omit(Omission::NotSource, &path);
            return Ok(());
        }
        let mut selection = ModuleSelection::default();
        selection.add(&path)?;
        if !selection.data.is_empty() {
            return self.add_selection(&path, &selection, |_| true);
        }
        let files = if metadata.is_dir() {
            self.list_sources(&path, |_| true)?
        } else {
            let (path, file_type) = (path.clone(), metadata.file_type());
            vec![ListedFile { path, file_type }]
        };
        self.add_tree(&path, files, &PackageIndex::default(), &[])
    }

    /// Whether the user's patterns allow a module or package. Reports it if not.
    fn accepts_module(&mut self, path: &Path) -> bool {
        let reason = credentials::withholds_module(&mut self.selector, path);
        let is_excluded = reason == Some(WithheldFileReason::Excluded);
        if is_excluded {
            self.omit(Omission::Excluded, path);
        }
        !is_excluded
    }

    /// Whether a path that `site-packages` refers to can be source code. Reports it if not.
    fn accepts_source(&mut self, path: &Path) -> Result<bool, PrefixError> {
        let target = path.canonicalize().map_err(PrefixError::reading(path))?;
        if self.is_shipped(&target) || self.is_in_workspace(&target) {
            return Ok(true);
        }
        let is_source = (target.is_dir() || editable::is_importable_file(&target))
            && !is_within_credential(&target)
            && !self.options.shell.contains_home(&target);
        if !is_source {
            self.omit(Omission::NotSource, &target);
        }
        Ok(is_source)
    }

    fn list_sources(
        &mut self,
        directory: &Path,
        is_selected: impl Fn(&Path) -> bool,
    ) -> Result<Vec<ListedFile>, PrefixError> {
        let (mut selector, root) = (self.options.shell.selector(), directory.canonicalize().ok());
        let mut is_wanted = |file: &ListedFile| {
            let path = &file.path;
            if !is_selected(path) || !editable::is_source(file) || self.is_in_workspace(path) {
                return false;
            }
            let reason = if has_credential_name(path) {
                Some(WithheldFileReason::Credential)
            } else {
                let paths = path.canonicalize().ok().zip(root.as_ref());
                paths.and_then(|(source, root)| withholds_source(&mut selector, &source, root))
            };
            if let Some(reason) = reason {
                self.contents.warnings.push(format!(
                    "`{}` is not shipped, because it {reason}",
                    path.display()
                ));
            }
            reason.is_none()
        };
        let mut files = Vec::new();
        paths::walk(directory, &mut is_wanted, &mut files)?;
        Ok(files)
    }

    fn add_tree(
        &mut self,
        root: &Path,
        files: Vec<ListedFile>,
        packages: &PackageIndex,
        sites: &[PathBuf],
    ) -> Result<(), PrefixError> {
        self.roots.push(root.to_owned());
        self.add_files(files, packages, sites, &[root.to_owned()])
    }

    /// Adds layers for `files`, each of which is in one of `mounts`.
    fn add_files(
        &mut self,
        files: Vec<ListedFile>,
        packages: &PackageIndex,
        sites: &[PathBuf],
        mounts: &[PathBuf],
    ) -> Result<(), PrefixError> {
        for mount in mounts {
            self.add_mount(mount, &files);
        }
        let mut entries = Vec::with_capacity(files.len());
        for ListedFile { path, file_type } in files {
            if let Some(omission) = self.omission_of(&path, packages, mounts) {
                self.omit(omission, &path);
                continue;
            }
            let source = if file_type.is_symlink() {
                self.follow_link(&path)?
            } else if file_type.is_file() || file_type.is_dir() {
                path.clone()
            } else {
                // Sockets and pipes belong to processes on this machine.
                continue;
            };
            let is_copy = file_type.is_file() || source.as_os_str() != path.as_os_str();
            if is_copy && is_elf(&source) {
                self.contents.binaries.push(path.clone());
            }
            entries.push((path, LayerEntry::Local(source)));
        }
        let layers = packages.divide(entries, &[sites, mounts].concat());
        self.contents.layers.extend(layers);
        Ok(())
    }

    /// Why a file that is in one of `mounts` must stay on this machine, if it must.
    fn omission_of(
        &self,
        path: &Path,
        packages: &PackageIndex,
        mounts: &[PathBuf],
    ) -> Option<Omission> {
        let is_owned = || packages.is_owned(path);
        if self.options.for_volunteers && credentials::is_activation_script(path, is_owned) {
            return Some(Omission::ActivationScript);
        }
        let mut below_mount = path.ancestors().take_while(|it| !is_one_of(it, mounts));
        let is_credential =
            !is_owned() && below_mount.any(has_credential_name) && !has_no_secret(path);
        is_credential.then_some(Omission::Credential)
    }

    fn omit(&mut self, omission: Omission, path: &Path) {
        self.omissions
            .entry(omission)
            .or_default()
            .insert(path.to_owned());
    }

    /// Mounts `path`, or only the parts of it that are beside the workspace.
    fn add_mount(&mut self, path: &Path, files: &[ListedFile]) {
        let mut inside = files.iter().filter(|it| it.path.starts_with(path));
        match self.workspace.as_ref().filter(|it| it.starts_with(path)) {
            Some(workspace) => self.contents.mounts.extend(inside.filter_map(|file| {
                let ancestors = file.path.ancestors();
                let highest = ancestors.take_while(|it| !workspace.starts_with(it)).last();
                highest.map(Path::to_owned)
            })),
            None if inside.next().is_some() => {
                self.contents.mounts.insert(path.to_owned());
            }
            None => {}
        }
    }

    /// Makes sure that a symbolic link will work on a node. Returns what to pack in its place.
    fn follow_link(&mut self, link: &Path) -> Result<PathBuf, PrefixError> {
        let first_target = fs::read_link(link).map_err(PrefixError::reading(link))?;
        let first_target = paths::join_lexically(link.parent().unwrap_or(link), &first_target);
        if self.is_shipped(&first_target) {
            return Ok(link.to_owned());
        }
        let Ok(ResolvedPath { target, links }) = ResolvedPath::of(link) else {
            // It is broken on this machine too.
            return Ok(link.to_owned());
        };
        let is_in_site = link.iter().any(|name| name == "site-packages");
        if self.is_shipped(&target) {
            self.links.extend(links);
        } else if is_within_credential(&target) && !has_no_secret(&target) {
            self.omit(Omission::LinkToCredential, link);
        } else if target.is_file() && !self.may_ship_link_target(&target) {
            // A task that needs the file misses it, and the rules for the user's files decide.
            if !self.is_in_workspace(&target) {
                self.omit(Omission::LinkToOwnFile, link);
            }
        } else if is_system_path(&target) && is_executable_file(&target) {
            self.links.extend(links);
            self.contents.system_programs.push(target);
        } else if target.is_file() && (!is_system_path(&target) || target.starts_with("/usr")) {
            // Installers can link every file to their cache, which would take a mount for each.
            return Ok(target);
        } else if target.is_dir() && is_in_site {
            self.add_source(link)?;
        } else if !is_system_path(link) && !self.is_in_workspace(&target) {
            self.contents.warnings.push(format!(
                "`{}` links to `{}`, which is not shipped",
                link.display(),
                target.display()
            ));
        }
        Ok(link.to_owned())
    }

    /// Whether a file that an installation links to is software. A cloned repository may have supplied the link.
    fn may_ship_link_target(&mut self, target: &Path) -> bool {
        let shell = self.options.shell;
        let is_module_or_package_file = !self.options.for_volunteers
            && (editable::is_importable_file(target) || self.is_in_unpacked_package(target));
        let is_software = is_module_or_package_file || is_installed_file(target);
        let project = &shell.working_directory;
        is_software
            && credentials::withholds_module(&mut self.selector, target)
                != Some(WithheldFileReason::Excluded)
            && (shell.is_outside_project(target)
                || withholds_source(&mut self.selector, target, project).is_none())
    }

    /// Whether a file is in a package of the cache to which uv, pdm or conda link what they install.
    fn is_in_unpacked_package(&mut self, file: &Path) -> bool {
        let shell = self.options.shell;
        let directories = file.ancestors().skip(1);
        directories
            .take_while(|it| !shell.contains_home(it))
            .any(|directory| {
                let known = self.unpacked_packages.entry(directory.to_owned());
                *known.or_insert_with(|| is_unpacked_package(directory))
            })
    }

    /// Removes the symbolic links from a path, and ships them.
    fn resolve(&mut self, path: &Path) -> Result<PathBuf, PrefixError> {
        let resolved = ResolvedPath::of(path).map_err(PrefixError::reading(path))?;
        self.links.extend(resolved.links);
        Ok(resolved.target)
    }

    fn is_shipped(&self, path: &Path) -> bool {
        self.roots.iter().any(|root| path.starts_with(root))
    }

    fn is_in_workspace(&self, path: &Path) -> bool {
        let workspace = self.workspace.as_ref();
        workspace.is_some_and(|it| path.starts_with(it))
    }

    fn finish(mut self) -> PrefixContents {
        let links = self.links.iter().filter(|link| !self.is_shipped(link));
        let entries: BTreeMap<_, _> = links
            .map(|link| (link.clone(), LayerEntry::Local(link.clone())))
            .collect();
        if !entries.is_empty() {
            self.contents.mounts.extend(entries.keys().cloned());
            let name = "symbolic links".to_owned();
            self.contents.layers.push(LayerContents { name, entries });
        }

        let mut contents = self.contents;
        let omissions = self.omissions.iter();
        contents
            .warnings
            .extend(omissions.map(|(it, paths)| it.warning(paths)));
        contents.mounts.retain(|it| !is_system_path(it));
        let mounts = contents.mounts.clone();
        let is_nested = |path: &Path| path.ancestors().skip(1).any(|it| mounts.contains(it));
        contents.mounts.retain(|it| !is_nested(it));
        contents.system_programs.sort();
        contents.system_programs.dedup();
        contents
    }
}

/// The path through which a virtual environment reaches its base interpreter.
fn find_base_interpreter(environment: &Path, config: &VenvConfig) -> Option<PathBuf> {
    let python = environment.join("bin/python");
    let is_copy = python
        .canonicalize()
        .ok()?
        .starts_with(environment.join("bin"));
    if !is_copy {
        return Some(python);
    }
    let home = config.home.as_ref()?;
    let versioned_name = layout::versioned_name(&python);
    let names = versioned_name.as_deref().into_iter();
    let mut candidates = names.chain(["python3", "python"]).map(|it| home.join(it));
    candidates.find(|it| it.is_file())
}

/// Whether a file is software, as opposed to one of the user's documents or settings.
fn is_installed_file(path: &Path) -> bool {
    let is_in_prefix = || {
        InstallationPrefix::containing(path).is_some_and(|it| {
            it.kind == PrefixKind::Standalone || layout::has_interpreter(&it.path)
        })
    };
    is_system_path(path)
        || is_elf(path)
        || (is_in_prefix() && !credentials::is_activation_script(path, || false))
}

/// Whether a directory has the metadata of a wheel or a conda package.
fn is_unpacked_package(directory: &Path) -> bool {
    let children = || paths::list(directory).unwrap_or_default().into_iter();
    directory.join("info/index.json").is_file()
        || children().any(|it| name_of(&it.path).ends_with(".dist-info"))
}

/// Whether a path is the marker of the environment at `root`, or the code and data of its packages,
/// which may include test keys and match the user's patterns. `etc` may hold the user's own settings.
fn is_software_of(root: &Path, path: &Path) -> bool {
    path.strip_prefix(root).is_ok_and(|relative| {
        !relative.starts_with("etc") && VENV_CHILDREN.iter().any(|it| relative.starts_with(it))
    })
}

fn index_distributions(
    mut packages: PackageIndex,
    sites: &[PathBuf],
) -> Result<PackageIndex, PrefixError> {
    for site in sites {
        packages.add_distributions(site)?;
    }
    Ok(packages)
}

/// Lists a prefix without its private files. `is_wanted` receives relative and absolute paths.
fn list_prefix(
    root: &Path,
    is_wanted: impl Fn(&str, &Path) -> bool,
) -> Result<Vec<ListedFile>, PrefixError> {
    let root_length = root.to_string_lossy().len();
    let mut is_wanted = |file: &ListedFile| {
        let path = file.path.to_string_lossy();
        let relative = path.get(root_length + 1..).unwrap_or_default();
        !layout::is_private(relative)
            && !is_optional_cache(&file.path)
            && is_wanted(relative, &file.path)
    };
    let mut files = Vec::new();
    paths::walk(root, &mut is_wanted, &mut files)?;
    Ok(files)
}

fn list_site(site: &Path) -> Result<Vec<ListedFile>, PrefixError> {
    let mut files = Vec::new();
    paths::walk(site, &mut |it| !is_optional_cache(&it.path), &mut files)?;
    Ok(files)
}

/// Whether a file is bytecode for `python -O`, or bytecode that is still being written.
fn is_optional_cache(path: &Path) -> bool {
    let name = name_of(path);
    let is_optimized = name.ends_with(".opt-1.pyc") || name.ends_with(".opt-2.pyc");
    (is_optimized || name.contains(".pyc."))
        && path.parent().is_some_and(|it| it.ends_with("__pycache__"))
}

fn is_one_of(path: &Path, paths: &[PathBuf]) -> bool {
    paths.iter().any(|it| it.as_os_str() == path.as_os_str())
}

/// Whether a file is an ELF library or executable. It is opened only if its name and mode fit.
fn is_elf(path: &Path) -> bool {
    let name = name_of(path);
    let is_library = name.ends_with(".so") || name.contains(".so.") || name.ends_with(".node");
    let may_be_program = !name.contains('.') || path.parent().is_some_and(|it| it.ends_with("bin"));
    let has_magic = || {
        let mut magic = [0; 4];
        let result = File::open(path).and_then(|mut file| file.read_exact(&mut magic));
        result.is_ok() && magic == *b"\x7fELF"
    };
    (is_library || (may_be_program && is_executable_file(path))) && has_magic()
}
