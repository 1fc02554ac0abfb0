//! Decides which of the user's files may leave this machine, for commands, job files and Python.
//!
//! The *project* is the working directory and what is below it. A path is judged by its real
//! location, so every [`WorkspacePath`] here has no symbolic link before its last component.
//!
//! | A path that is | Is sent |
//! |---|---|
//! | named | yes, but a credential or an excluded file not through a link that may be planted |
//! | inside a named directory | unless it is excluded or a credential |
//! | in the project | likewise, within a budget that `capture` keeps; if hidden or git-ignored, once a task needs it |
//! | behind a link that leaves the project | only if the link or its target is named |
//! | behind a link that leaves a shared directory, another user's link, or a task's link that has been diverted | only if its target is named |

mod case_folding;
mod delivered_links;
mod directory_records;
mod git_config;
mod git_rules;
mod git_syntax;
mod hard_links;
mod ignore_rules;
mod link_aliases;
mod linked_rules;
mod on_demand;
mod path_records;
mod pattern_locations;
mod pattern_prefixes;
mod pending_rules;
mod private_links;

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use swarm_protocol::workspace::{WorkspacePath, is_cache_name, is_trash_name};

use self::delivered_links::DivertedLinkFinder;
pub use self::delivered_links::{ApprovedLink, DELIVERED_LINKS_DIRECTORY, DeliveredLinks};
use self::directory_records::DirectoryRecords;
use self::git_rules::GitIgnoreRules;
pub use self::git_rules::PATTERN_FILES as GIT_PATTERN_FILES;
use self::hard_links::{HardLinkIndex, entries_below};
pub use self::ignore_rules::{
    APPENDED_INFIX, CONFLICT_INFIX, IGNORE_FILE_NAME, IgnorePatternError, JOURNAL_SUFFIXES,
    ORIGINAL_SUFFIX, RECOVERY_DIRECTORY_PREFIX, RECOVERY_PATTERNS, database_of_journal,
    is_credential, is_deleted_file_name, is_journal_of, origin_of_content, original_of_copy,
};
use self::ignore_rules::{IgnoreRules, PatternSense, database_of_sidecar, is_credential_parent};
pub use self::link_aliases::LINK_ALIASES_DIRECTORY;
use self::link_aliases::LinkAliases;
pub use self::linked_rules::{LINKED_IGNORE_FILES_DIRECTORY, linked_ignore_files};
use self::on_demand::OnDemandRecords;
pub use self::on_demand::{ON_DEMAND_DIRECTORY, ON_DEMAND_INODES_DIRECTORY, PermittedNames};
use self::path_records::PathRecords;
pub use self::pattern_locations::PATTERN_LOCATIONS_DIRECTORY;
use self::pattern_prefixes::PatternPrefixes;
pub use self::pending_rules::{IgnoreFileRewrite, PENDING_IGNORE_FILES_DIRECTORY};
pub use self::private_links::PRIVATE_LINKS_DIRECTORY;
use self::private_links::PrivateLinks;
use crate::capture::{WORKING_DIRECTORY_ENTRIES_MAX, is_index_or_indexed, is_script};
use crate::state::{TEMPORARY_DIRECTORY_PREFIX, is_client_directory};

/// Directories that every sandbox has for itself. macOS links them to `/private`.
const TEMPORARY_DIRECTORIES: [&[u8]; 4] =
    [b"/tmp", b"/var/tmp", b"/private/tmp", b"/private/var/tmp"];
/// The directories, relative to the home directory, in which all programs keep their files.
const SHARED_HOME_DIRECTORIES: [&[u8]; 4] =
    [b".config", b".local", b".local/share", b".local/state"];
const VERSION_CONTROL_NAMES: [&[u8]; 5] = [b".git", b".hg", b".svn", b".bzr", b".jj"];
/// Starts the name of each temporary file of a delivery, which may be a link to a withheld file.
pub const STAGING_PREFIX: &str = ".swarm-tmp-";
pub(crate) const CACHE_TAG_NAME: &str = "CACHEDIR.TAG";
/// The entries that make their directory a virtual environment, which is shipped whole.
pub const ENVIRONMENT_MARKERS: [&str; 2] = ["pyvenv.cfg", "conda-meta"];
/// The file that makes its directory a Python package.
pub const PYTHON_PACKAGE_MARKER: &[u8] = b"__init__.py";
/// What a virtual environment consists of, besides the files of its packages. After
/// `python -m venv .`, the rest of its directory is the user's project.
pub const VENV_CHILDREN: [&str; 9] = [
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
/// The entries that keep the other files of their directory from being sent unasked.
pub const DIRECTORY_MARKERS: [&str; 3] = [
    CACHE_TAG_NAME,
    ENVIRONMENT_MARKERS[0],
    ENVIRONMENT_MARKERS[1],
];
/// The files that every node has in its data directory.
const DATA_DIRECTORY_MARKERS: [&str; 2] = ["identity.key", "db/CURRENT"];
/// How ELF and Mach-O programs start.
const PROGRAM_SIGNATURES: [[u8; 4]; 3] = [*b"\x7fELF", *b"\xcf\xfa\xed\xfe", *b"\xca\xfe\xba\xbe"];
/// What marks a file as a shell script although it is neither executable nor has a `#!` line.
const SHELL_SCRIPT_EXTENSIONS: [&str; 3] = ["bash", "sh", "zsh"];
/// The files by which pyenv, asdf and mise choose an installation of Python.
const VERSION_FILE_NAMES: [&str; 6] = [
    ".python-version",
    ".tool-versions",
    ".mise.toml",
    ".mise.local.toml",
    "mise.toml",
    "mise.local.toml",
];
/// The subdirectory of the state directory that has the paths of the scripts and `.gitignore` files which tasks have written.
pub const DELIVERED_SCRIPTS_DIRECTORY: &str = "scripts";
/// The subdirectory of the state directory that has the private files around which tasks have made packages.
pub const UNSHIPPED_DIRECTORY: &str = "unshipped";
/// The subdirectory of the state directory that has the paths of the directories which nodes have shared.
pub const FORMER_SHARES_DIRECTORY: &str = "shares";
/// The subdirectory of the state directory that has the versions of git's pattern files which tasks have changed.
pub const FORMER_PATTERNS_DIRECTORY: &str = "former-patterns";
/// Maximum number of symbolic links in one path, as on Linux.
pub const SYMLINKS_MAX: usize = 40;

/// The rules of one job. Reads `.swarmignore` files as it needs them.
pub struct FileSelector {
    working_directory: WorkspacePath,
    has_project: bool,
    /// The symbolic links through which the user has reached it, if it was given as a local path.
    entry_links: Vec<(WorkspacePath, WorkspacePath)>,
    home: Option<WorkspacePath>,
    ignore_rules: IgnoreRules,
    git_rules: GitIgnoreRules,
    link_aliases: LinkAliases,
    private_links: PrivateLinks,
    hard_links: HardLinkIndex,
    on_demand: OnDemandRecords,
    delivered_scripts: PathRecords,
    unshipped: PathRecords,
    pattern_prefixes: PatternPrefixes,
    /// No delivery checks the links that tasks create in these.
    shared_directories: Vec<WorkspacePath>,
    former_shares: PathRecords,
    diverted_links: DivertedLinkFinder,
}

/// Why a file that the user has not named stays on this machine. Displayed as a predicate, such as
/// "is excluded".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WithheldFileReason {
    Credential,
    Excluded,
    /// It is among the originals that `swarm undo` restores, or is being delivered.
    Trash,
    /// It has a hard link in the project that is excluded or a credential. Or a task has renamed a credential to it or linked it to a file outside the project, or an undo has
    /// written a private original into it through another hard link.
    PrivateAlias,
    /// It is one of the home directory's hidden files, where programs keep their state and secrets.
    HiddenInHome,
    LinkLeavesProject,
    /// A link in a package, or a task's link in a named directory, leads out of that to a file that is sent only on demand.
    LinkToIgnoredFile,
    /// It is hidden or git-ignored, and in a package only because of a task's `__init__.py` or metadata.
    PackagedByTask,
    /// A link that any task can have created in a shared directory leads to it.
    BehindSharedLink,
    /// Another user's link in a directory such as `/tmp` leads to it.
    BehindForeignLink,
    /// A task's link leads to it, but led elsewhere when it was delivered.
    BehindDivertedLink,
    /// It can be read through a link, but its real path is too long to be judged.
    Unresolvable,
}

/// What naming a path means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NamedPath {
    Ordinary,
    /// It is sent with a warning.
    Credential,
    /// It is in the trash, or a temporary file of a delivery. A list from `find` has those, under
    /// names that no pattern matches.
    Trash,
    /// A link with a harmless name, such as one in a cloned repository, leads to a credential or
    /// an excluded file. For [`FileSelector::classify_named_path`], also an untrusted link.
    Disguised {
        reason: WithheldFileReason,
        link: WorkspacePath,
        target: WorkspacePath,
    },
}

/// A file whose change affects what happens on this machine after the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuardedFile {
    GitHook,
    GitConfiguration,
    IgnoreFile,
    /// It makes its directory scratch space, which is moved without a look at its contents.
    CacheTag,
}

impl FileSelector {
    /// Creates the selector for a job in `working_directory`, at which the `excludes` are anchored.
    ///
    /// # Errors
    ///
    /// If one of the `excludes` lacks the syntax of `.gitignore`.
    pub fn new(
        working_directory: &WorkspacePath,
        home: Option<&WorkspacePath>,
        excludes: &[String],
    ) -> Result<Self, IgnorePatternError> {
        Ok(Self {
            ignore_rules: IgnoreRules::new(working_directory, excludes)?,
            git_rules: GitIgnoreRules::new(working_directory),
            link_aliases: LinkAliases::new(working_directory),
            private_links: PrivateLinks::new(working_directory),
            hard_links: HardLinkIndex::default(),
            working_directory: working_directory.clone(),
            has_project: can_be_project(working_directory, home)
                && !holds_settings_or_credentials(working_directory, home),
            on_demand: OnDemandRecords::default(),
            delivered_scripts: PathRecords::new(DELIVERED_SCRIPTS_DIRECTORY),
            unshipped: PathRecords::new(UNSHIPPED_DIRECTORY),
            pattern_prefixes: PatternPrefixes::new(),
            entry_links: Vec::new(),
            home: home.cloned(),
            shared_directories: Vec::new(),
            former_shares: PathRecords::new(FORMER_SHARES_DIRECTORY),
            diverted_links: DivertedLinkFinder::new(working_directory, home),
        })
    }

    /// Like [`Self::new`] without patterns, for paths that may lead through links. Without a working
    /// directory, there is no project.
    pub fn in_directory(working_directory: &Path, home: Option<&Path>) -> Self {
        let mut entry_links = links_on_the_way(working_directory);
        let working_directory = real_path(working_directory).unwrap_or_else(WorkspacePath::root);
        entry_links.extend(links_of_logical_directory(&working_directory));
        let selector = Self::new(&working_directory, home.and_then(real_path).as_ref(), &[]);
        Self {
            entry_links,
            ..selector.expect("there are no patterns")
        }
    }

    /// Creates a selector that knows only the ignore files, which apply to every job.
    pub fn without_project() -> Self {
        Self::in_directory(Path::new("/"), None)
    }

    /// Like [`Self::without_project`], but as for a job in `working_directory`, to which a pattern
    /// for that directory itself does not apply.
    pub fn for_ignore_files(working_directory: &WorkspacePath) -> Self {
        Self::new(working_directory, None, &[]).expect("there are no patterns")
    }

    /// Replaces the job's own patterns.
    ///
    /// # Errors
    ///
    /// As for [`Self::new`].
    pub fn with_excludes(mut self, excludes: &[String]) -> Result<Self, IgnorePatternError> {
        self.ignore_rules = IgnoreRules::new(&self.working_directory, excludes)?;
        self.link_aliases = LinkAliases::new(&self.working_directory);
        Ok(self)
    }

    /// Takes `text` for the content of the ignore file in `directory`, unless it is invalid.
    pub fn assume_patterns(&mut self, directory: &WorkspacePath, text: &str) {
        self.ignore_rules.assume_patterns(directory, text);
    }

    /// Adds directories that nodes share with tasks. Those that this machine lacks are ignored.
    pub fn add_shared_directories(&mut self, directories: &[PathBuf]) {
        let real_paths = directories.iter().filter_map(|it| real_path(it));
        self.shared_directories.extend(real_paths);
    }

    /// Has later jobs treat directories as shared, since the links that tasks create there outlive that.
    ///
    /// # Errors
    ///
    /// If the record in `state_directory` cannot be written.
    pub fn record_shared_directories(
        state_directory: &Path,
        directories: &[PathBuf],
    ) -> std::io::Result<()> {
        let mut records = PathRecords::new(FORMER_SHARES_DIRECTORY);
        for share in directories.iter().filter_map(|it| real_path(it)) {
            if !records.contains(&share) {
                records.add(state_directory, &share)?;
            }
        }
        records.sync()
    }

    /// The working directory, unless that is the home directory, above it, or for temporary files,
    /// credentials or the settings of all programs.
    pub fn project(&self) -> Option<&WorkspacePath> {
        self.has_project.then_some(&self.working_directory)
    }

    pub fn is_in_project(&self, path: &WorkspacePath) -> bool {
        self.project().is_some_and(|it| path.starts_with(it))
    }

    /// Whether an entry is sent only if it is named or a task needs it: a hidden or git-ignored one in
    /// the project, and any that is [kept on demand](Self::keep_on_demand). Callers track such ancestors.
    pub(crate) fn is_sent_on_demand(&mut self, path: &WorkspacePath, is_directory: bool) -> bool {
        match self.is_in_project(path) {
            _ if self.working_directory.starts_with(path) => false,
            true => is_hidden(path) || self.is_ignored(path, is_directory),
            false => self.is_kept_on_demand(path),
        }
    }

    /// Whether a file, or a directory around it that does not contain `named`, is hidden or git-ignored.
    pub fn is_on_demand_outside(&mut self, file: &WorkspacePath, named: &WorkspacePath) -> bool {
        let mut outside = file.ancestors().take_while(|it| !named.starts_with(it));
        !file.starts_with(named)
            && outside.any(|it| self.is_sent_on_demand(&it, local_path(&it).is_dir()))
    }

    /// Whether a directory around a path [is sent on demand](Self::is_sent_on_demand).
    pub(crate) fn is_in_on_demand_directory(&mut self, path: &WorkspacePath) -> bool {
        path.ancestors()
            .skip(1)
            .any(|it| self.is_sent_on_demand(&it, true))
    }

    /// Whether a directory, or one around it, [is sent on demand](Self::is_sent_on_demand), a tagged
    /// cache or an environment.
    pub(crate) fn is_within_on_demand_directory(&mut self, directory: &WorkspacePath) -> bool {
        let ancestors = Vec::from_iter(self.own_ancestors(directory));
        ancestors
            .iter()
            .any(|it| self.is_sent_on_demand(it, true) || has_directory_marker(it))
    }

    /// Whether an entry is sent on demand by its own name, whatever has been recorded.
    pub(crate) fn is_hidden_or_git_ignored(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
    ) -> bool {
        is_hidden(path) || self.git_rules.is_ignored(path, is_directory)
    }

    /// Whether git ignores an entry, or it is treated as if: a conflict copy, an ignored database's journal, and what is
    /// [kept on demand](Self::keep_on_demand). Callers track such ancestors.
    pub fn is_ignored(&mut self, path: &WorkspacePath, is_directory: bool) -> bool {
        self.git_rules.is_ignored(path, is_directory)
            || original_of_copy(path).is_some()
            || database_of_sidecar(path).is_some_and(|it| {
                self.git_rules.is_ignored(&it, false) || self.on_demand.contains(&it)
            })
            || self.on_demand.contains(path)
    }

    /// Whether a path itself has been [kept on demand](Self::keep_on_demand).
    pub fn is_kept_on_demand(&mut self, path: &WorkspacePath) -> bool {
        self.on_demand.contains(path)
    }

    /// Whether a task has made a directory look like a virtual or conda environment. A delivery records
    /// that by keeping the marker on demand.
    pub fn is_delivered_environment(&mut self, root: &WorkspacePath) -> bool {
        let mut markers = ENVIRONMENT_MARKERS
            .iter()
            .flat_map(|it| root.join(it.as_bytes()));
        // The record of a conflict copy has the path at which the task created it.
        markers.any(|it| self.is_kept_on_demand(&it))
            || root.ancestors().any(|it| original_of_copy(&it).is_some())
    }

    /// Has later jobs treat a path as git-ignored. It need not exist.
    ///
    /// # Errors
    ///
    /// If the record in `state_directory` cannot be written.
    pub fn keep_on_demand(
        &mut self,
        state_directory: &Path,
        path: &WorkspacePath,
    ) -> std::io::Result<()> {
        self.on_demand.add(state_directory, path)
    }

    /// Keeps a hidden or git-ignored entry out of the package that a task is about to make of its directory.
    /// A [`PYTHON_PACKAGE_MARKER`] stands for all such entries that its package will ever have.
    ///
    /// # Errors
    ///
    /// If the record in `state_directory` cannot be written.
    pub fn keep_unshipped(
        &mut self,
        state_directory: &Path,
        path: &WorkspacePath,
    ) -> std::io::Result<()> {
        self.unshipped.add(state_directory, path)
    }

    /// Whether a path, or a directory around it, has been [kept out of packages](Self::keep_unshipped).
    pub fn is_kept_unshipped(&mut self, path: &WorkspacePath) -> bool {
        let ancestors = Vec::from_iter(self.own_ancestors(path));
        let has_recorded_marker = |directory: &WorkspacePath| {
            let marker = directory.join(PYTHON_PACKAGE_MARKER);
            marker.is_ok_and(|it| self.unshipped.contains(&it))
        };
        let depth_in_package = ancestors.iter().rposition(has_recorded_marker);
        let mut in_package = ancestors.iter().take(depth_in_package.unwrap_or(0));
        in_package.any(|it| is_hidden(it) || self.is_ignored(it, local_path(it).is_dir()))
            || ancestors.iter().any(|it| {
                it.file_name() != Some(PYTHON_PACKAGE_MARKER) && self.unshipped.contains(it)
            })
    }

    /// Like [`Self::keep_on_demand`], for every name that a file has or gets. Those that are not
    /// among the permitted `names` are [withheld](WithheldFileReason::PrivateAlias).
    ///
    /// # Errors
    ///
    /// If the record in `state_directory` cannot be written.
    pub fn keep_inode_on_demand(
        &mut self,
        state_directory: &Path,
        file: &std::fs::Metadata,
        names: PermittedNames<'_>,
    ) -> std::io::Result<()> {
        self.on_demand.add_inode(state_directory, file, names)
    }

    /// Records the patterns of a `.gitignore` or `.git/info/exclude` that a task is about to change or remove, so that they
    /// still apply in later jobs. Does nothing for other files.
    ///
    /// # Errors
    ///
    /// If the record in `state_directory` cannot be written.
    pub fn keep_patterns(state_directory: &Path, file: &WorkspacePath) -> std::io::Result<()> {
        git_rules::anchor_of(file).map_or(Ok(()), |directory| {
            let local = Some(local_path(file)).filter(|it| it.is_file());
            let content = local
                .and_then(|it| std::fs::read(it).ok())
                .unwrap_or_default();
            DirectoryRecords::new(FORMER_PATTERNS_DIRECTORY).add(
                state_directory,
                &directory,
                &content,
            )
        })
    }

    /// Like [`Self::keep_patterns`], for the files such as `core.excludesFile` that apply to a `directory`.
    ///
    /// # Errors
    ///
    /// If the record in `state_directory` cannot be written.
    pub fn keep_configured_patterns(
        &self,
        state_directory: &Path,
        directory: &WorkspacePath,
    ) -> std::io::Result<()> {
        let records = DirectoryRecords::new(FORMER_PATTERNS_DIRECTORY);
        for (anchor, file) in self.git_rules.configured_files(directory) {
            records.add(
                state_directory,
                &anchor,
                &std::fs::read(file).unwrap_or_default(),
            )?;
        }
        Ok(())
    }

    /// Records where exclusions lead through links, so that they still apply there once `link` has been
    /// removed or replaced. Also records the [`linked_ignore_files`] among those that have been read, and the
    /// links that are withheld by their own names.
    ///
    /// # Errors
    ///
    /// If the record in `state_directory` cannot be written.
    pub fn keep_pattern_locations(
        &mut self,
        state_directory: &Path,
        link: &WorkspacePath,
    ) -> std::io::Result<()> {
        if let Some(directory) = link.parent().filter(|_| local_path(link).is_symlink()) {
            // No job may have listed the links that lead through this one.
            self.note_links_around(&directory);
            LinkAliases::record_top_level(state_directory, &directory, link)?;
        }
        self.link_aliases.record(state_directory)?;
        self.note_local_link(link);
        self.private_links.record(state_directory)?;
        for ignore_file in self.ignore_rules.existing_files() {
            if local_path(&ignore_file).is_symlink() {
                linked_rules::record(state_directory, &ignore_file)?;
            }
        }
        self.ignore_rules.record_locations(state_directory, link)
    }

    /// Records that a task has chosen the content of a file, if that may be run or submitted, or select software
    /// or sidecars.
    ///
    /// # Errors
    ///
    /// If the record in `state_directory` cannot be written.
    pub fn note_delivered_file(
        &mut self,
        state_directory: &Path,
        path: &WorkspacePath,
        is_executable: bool,
    ) -> std::io::Result<()> {
        let local = local_path(path);
        let is_script = is_executable || is_named_like_program(path);
        // These name their dependencies.
        let is_module = local.extension().is_some_and(|it| it == "py")
            || (local.file_name().and_then(OsStr::to_str))
                .is_some_and(|name| name.split('.').skip(1).any(|it| it == "so"));
        let is_version_file = path.file_name().is_some_and(|name| {
            let mut names = VERSION_FILE_NAMES.iter();
            names.any(|it| name.eq_ignore_ascii_case(it.as_bytes()))
        });
        // It may be a job file. New JSON files are mostly results, of which there may be many.
        let may_be_job = local
            .extension()
            .is_some_and(|it| it == "toml" || (it == "json" && local.exists()));
        let has_sidecars = path.file_name().is_some_and(is_index_or_indexed);
        // Only in the project does a file without a record count as a task's.
        match is_script
            || is_module
            || is_version_file
            || may_be_job
            || has_sidecars
            || !self.is_in_project(path)
        {
            true => self.delivered_scripts.add(state_directory, path),
            false => Ok(()),
        }
    }

    /// Whether a delivery of a file [is recorded](Self::note_delivered_file).
    pub fn is_delivered_file(&mut self, path: &WorkspacePath) -> bool {
        // A download records its new directories as a whole.
        path.ancestors()
            .any(|it| self.delivered_scripts.contains(&it))
    }

    /// Whether a task has written a file by which a version manager chooses a program in the working directory.
    pub fn has_delivered_version_file(&mut self) -> bool {
        let directories = Vec::from_iter(self.working_directory.ancestors());
        let mut files = directories.iter().flat_map(|directory| {
            let names = VERSION_FILE_NAMES.iter();
            names.flat_map(|it| directory.join(it.as_bytes()))
        });
        files.any(|it| local_path(&it).exists() && self.is_delivered_file(&it))
    }

    /// Whether a task may have chosen the paths that a script names. A shell runs any text, so
    /// that also holds for the files of which no delivery [is recorded](Self::note_delivered_file).
    pub fn may_be_delivered_script(&mut self, script: &WorkspacePath) -> bool {
        let local = local_path(script);
        // The user may have made a task's file executable, so its mode alone proves nothing.
        let is_executable = local.metadata().is_ok_and(|it| it.mode() & 0o111 != 0);
        let is_recordable =
            has_shell_extension(local) || (is_executable && is_named_like_program(script));
        // The record would have the name under which a task has written it.
        let has_other_name = local.metadata().is_ok_and(|it| it.nlink() > 1);
        // A conflict copy has a task's content, whose record names the original.
        let is_in_conflict_copy = script.ancestors().any(|it| original_of_copy(&it).is_some());
        // It may be in the project of an earlier run.
        let is_never_recorded = !is_recordable && local.extension().is_some_and(|it| it != "py");
        self.is_delivered_file(script)
            || is_in_conflict_copy
            || is_never_recorded
            || ((!is_recordable || has_other_name) && self.is_in_project(script))
    }

    /// Waits until the records of [`Self::keep_on_demand`] and [`Self::note_delivered_file`] are on disk.
    ///
    /// # Errors
    ///
    /// If one of them cannot be synced.
    pub fn sync_records(&mut self) -> std::io::Result<()> {
        self.delivered_scripts.sync()?;
        self.unshipped.sync()?;
        self.on_demand.sync()
    }

    /// Whether a directory of the project, or one around it, is hidden or git-ignored in its own right.
    pub(crate) fn is_within_ignored_directory(&mut self, directory: &WorkspacePath) -> bool {
        let ancestors = Vec::from_iter(self.own_ancestors(directory));
        self.is_in_project(directory)
            && ancestors
                .iter()
                .any(|it| self.is_hidden_or_git_ignored(it, true))
    }

    /// Whether a file or a directory around it [is ignored](Self::is_ignored), or it is in a tagged
    /// cache or an environment.
    pub fn has_ignored_path(&mut self, file: &WorkspacePath) -> bool {
        let ancestors = Vec::from_iter(self.own_ancestors(file));
        ancestors.iter().any(|it| {
            let is_directory = it != file;
            self.is_ignored(it, is_directory) || (is_directory && has_directory_marker(it))
        })
    }

    /// Whether an entry is hidden, ignored, withheld, a cache or a virtual environment, so that it is
    /// not sent merely for being in a project. Callers track such ancestors.
    pub fn is_private_entry(&mut self, path: &WorkspacePath, is_directory: bool) -> bool {
        is_hidden(path)
            || self.is_ignored(path, is_directory)
            || !matches!(self.withholds_entry(path, is_directory, None), Ok(None))
            || path.file_name().is_some_and(is_cache_name)
            || (is_directory && has_directory_marker(path))
    }

    /// Whether git ignores an entry by a file that a change anywhere else could take away.
    pub(crate) fn is_ignored_by_distant_file(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
    ) -> bool {
        self.git_rules
            .is_ignored_by_distant_file(path, is_directory)
    }

    /// The directories in which git applies the patterns of `file`.
    pub fn directories_with_git_rules_in(&mut self, file: &WorkspacePath) -> Vec<WorkspacePath> {
        self.git_rules.directories_ruled_by(file)
    }

    /// Why a path is not sent although a task needs it, and the user may allow its location.
    ///
    /// # Errors
    ///
    /// If an ignore file is invalid.
    pub fn withholds_needed(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
    ) -> Result<Option<WithheldFileReason>, IgnorePatternError> {
        for ancestor in Vec::from_iter(self.own_ancestors(path)) {
            let is_directory = is_directory || ancestor != *path;
            match self.withholds_entry(&ancestor, is_directory, None)? {
                Some(WithheldFileReason::HiddenInHome)
                    if !self
                        .excluding_directories(&ancestor, is_directory)?
                        .is_empty() =>
                {
                    return Ok(Some(WithheldFileReason::Excluded));
                }
                Some(WithheldFileReason::HiddenInHome) | None => {}
                reason => return Ok(reason),
            }
        }
        Ok(None)
    }

    /// Judges a named path that leads to `target`. `links` has each link on the way with its own target.
    ///
    /// # Errors
    ///
    /// If an ignore file is invalid.
    pub fn classify_named(
        &mut self,
        links: &[(WorkspacePath, WorkspacePath)],
        target: &WorkspacePath,
    ) -> Result<NamedPath, IgnorePatternError> {
        if target.components().any(is_reserved_name) {
            return Ok(NamedPath::Trash);
        }
        let disguised = |link: &WorkspacePath, reason| NamedPath::Disguised {
            reason,
            link: link.clone(),
            target: target.clone(),
        };
        // `/proc/self/environ` has the variables that are withheld.
        let is_credential = |path: &WorkspacePath| {
            self.is_within_credential(path)
                || path.components().next() == Some(b"proc")
                || (!links.is_empty() && self.own_ancestors(path).any(|it| has_other_jobs(&it)))
        };
        // A link's own name proves nothing, since wildcards match it too. But `~/.ssh` may be a link.
        let is_users_own = |link: &WorkspacePath| {
            is_in_system_directory(link)
                || (is_credential(link)
                    && self.is_hidden_in_home(link)
                    && !self.is_in_project(link))
        };
        let planted = links.iter().find(|pair @ (link, destination)| {
            // A link to an ordinary directory lets a wildcard match the credentials in it.
            let chooses_directory = self.may_be_planted(pair) && !self.is_in_project(target);
            (is_credential(destination) || chooses_directory)
                && !is_users_own(link)
                && !self.share_a_credential_directory(link, destination)
        });
        if let Some((link, _)) = planted.filter(|_| is_credential(target)) {
            return Ok(disguised(link, WithheldFileReason::Credential));
        }
        // `~/.netrc` may be a link to a file with an ordinary name.
        let own_credential = links
            .iter()
            .find(|(link, _)| self.is_hidden_in_home(link) && is_users_own(link));
        if let Some((_, real_credential)) = own_credential
            && let Some((link, _)) = links
                .iter()
                .find(|it| self.may_be_planted(it) && !it.0.starts_with(real_credential))
        {
            return Ok(disguised(link, WithheldFileReason::Credential));
        }
        let (credential_links, other_links): (Vec<_>, Vec<_>) =
            links.iter().partition(|(link, _)| is_credential(link));
        let is_target_credential = is_credential(target);
        if let Some((link, reason)) = self.delivered_link_to_withheld(links, target)? {
            return Ok(disguised(link, reason));
        }
        if is_target_credential {
            return Ok(NamedPath::Credential);
        }
        for (link, destination) in other_links
            .into_iter()
            .filter(|(link, _)| !is_in_system_directory(link))
        {
            // An excluded directory, such as `node_modules`, may have links among its own files.
            if self
                .excluded_ancestor(destination)?
                .is_some_and(|it| !link.starts_with(&it))
                || self.evades_pattern(link, destination, target)?
            {
                return Ok(disguised(link, WithheldFileReason::Excluded));
            }
        }
        Ok(match credential_links.is_empty() {
            true => NamedPath::Ordinary,
            false => NamedPath::Credential,
        })
    }

    /// Like [`Self::untrusted_link`] and then [`Self::classify_named`], for an absolute path whose
    /// links are examined now.
    pub fn classify_named_path(&mut self, path: &Path) -> Result<NamedPath, IgnorePatternError> {
        let Some(target) = real_path(path) else {
            let spelled = std::path::absolute(path).ok().and_then(to_workspace_path);
            let spelled = spelled.unwrap_or_else(|| self.working_directory.clone());
            return Ok(match is_too_deep(path) {
                true => NamedPath::Disguised {
                    reason: WithheldFileReason::Unresolvable,
                    link: spelled.clone(),
                    target: spelled,
                },
                false => NamedPath::Ordinary,
            });
        };
        let links = links_on_the_way(path);
        self.apply_patterns_through(&links);
        let (entry_links, directory) = (self.entry_links.clone(), self.working_directory.clone());
        let on_entry = self.delivered_link_to_private_directory(&entry_links, &directory)?;
        let disguised = |(link, reason)| NamedPath::Disguised {
            reason,
            link,
            target: target.clone(),
        };
        if let Some(untrusted) = on_entry.or_else(|| self.untrusted_link(&links, &target)) {
            return Ok(disguised(untrusted));
        }
        let named = self.classify_named(&links, &target)?;
        let planted = links.into_iter().map(|(link, _)| link).find(|link| {
            named == NamedPath::Ordinary
                && self.is_in_project(&target)
                && self.is_delivered_link(link)
                && self.is_on_demand_outside(&target, link)
        });
        Ok(planted.map_or(named, |link| {
            disguised((link, WithheldFileReason::LinkToIgnoredFile))
        }))
    }

    /// The first of the `links` on the way to `target` that someone other than the user may have
    /// created unchecked.
    pub fn untrusted_link(
        &mut self,
        links: &[(WorkspacePath, WorkspacePath)],
        target: &WorkspacePath,
    ) -> Option<(WorkspacePath, WithheldFileReason)> {
        if let Some(link) = self.diverted_links.find(links, target) {
            return Some((link.clone(), WithheldFileReason::BehindDivertedLink));
        }
        let is_private = !self.is_in_project(target) && !is_public_system_path(target);
        let mut leaves_share = |link: &WorkspacePath| {
            let mut left = link.ancestors().take_while(|it| !target.starts_with(it));
            left.any(|directory| {
                self.shared_directories.contains(&directory)
                    || self.former_shares.contains(&directory)
            })
        };
        links.iter().find_map(|(link, _)| {
            if is_private && leaves_share(link) {
                return Some((link.clone(), WithheldFileReason::BehindSharedLink));
            }
            is_foreign_link(link).then(|| (link.clone(), WithheldFileReason::BehindForeignLink))
        })
    }

    /// The one of the `links` by which a task has taken the user to a `directory` that it could not read.
    /// A job that starts there would withhold none of it.
    pub(crate) fn delivered_link_to_private_directory(
        &mut self,
        links: &[(WorkspacePath, WorkspacePath)],
        directory: &WorkspacePath,
    ) -> Result<Option<(WorkspacePath, WithheldFileReason)>, IgnorePatternError> {
        for (link, _) in links {
            if !self.is_delivered_link(link) {
                continue;
            }
            let parent = link.parent().unwrap_or_else(WorkspacePath::root);
            let mut from_outside = Self::new(&parent, self.home.as_ref(), &[])?;
            let reason = match from_outside.untrusted_link(links, directory) {
                Some((_, reason)) => Some(reason),
                None => from_outside.withholds_needed(directory, true)?,
            };
            if let Some(reason) = reason {
                return Ok(Some((link.clone(), reason)));
            }
        }
        Ok(None)
    }

    /// Whether a task has created a symbolic link with the text of this one.
    pub fn is_delivered_link(&mut self, link: &WorkspacePath) -> bool {
        self.diverted_links.is_delivered(link)
    }

    /// Whether one of the `links` leads to something hidden, and is visible or may be planted.
    pub fn is_hidden_behind(&self, links: &[(WorkspacePath, WorkspacePath)]) -> bool {
        let is_within_hidden = |path: &_| self.own_ancestors(path).any(|it| is_hidden(&it));
        let mut planted = links.iter().filter(|it| self.may_be_planted(it));
        planted.any(|(_, target)| is_within_hidden(target) || self.is_hidden_in_home(target))
            || disguising_link(links, is_within_hidden).is_some()
    }

    /// Whether a path is or lies in a hidden entry of the home directory, even one that also contains
    /// the project.
    pub fn is_hidden_in_home(&self, path: &WorkspacePath) -> bool {
        path.ancestors()
            .any(|it| is_hidden(&it) && it.parent() == self.home)
    }

    /// Whether a link to something outside the project may come from a cloned repository, an archive
    /// or a task. These can extend beyond the working directory, so only a few places are exempt.
    pub fn may_be_planted(&self, (link, target): &(WorkspacePath, WorkspacePath)) -> bool {
        let is_users_own = link.parent() == self.home
            || (self.is_hidden_in_home(link) && !self.is_hidden_in_home(&self.working_directory));
        !self.is_in_project(target)
            && (self.is_in_project(link) || !(is_users_own || is_administrators_link(link)))
    }

    /// Judges one entry on its own, during a walk of the project or of the directory that is `named`.
    ///
    /// # Errors
    ///
    /// If an ignore file is invalid. The same holds for the following methods.
    pub fn withholds_entry(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
        named: Option<&WorkspacePath>,
    ) -> Result<Option<WithheldFileReason>, IgnorePatternError> {
        match self.withholds_own_name(path, is_directory, named)? {
            None => self.withholds_as_target(path, is_directory),
            reason => Ok(reason),
        }
    }

    /// Whether a path, or a directory around it, is the target of a [private link](Self::note_link).
    pub(crate) fn is_behind_private_link(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
    ) -> Result<bool, IgnorePatternError> {
        for ancestor in Vec::from_iter(self.own_ancestors(path)) {
            let is_directory = is_directory || ancestor != *path;
            if self.withholds_as_target(&ancestor, is_directory)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn withholds_as_target(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
    ) -> Result<Option<WithheldFileReason>, IgnorePatternError> {
        let mut links = self.private_links.links_to(path);
        if let Some(origin) = origin_of_content(path) {
            links.extend(self.private_links.links_to(&origin));
        }
        for link in links {
            if let Some(reason) = self.withholds_link(&link, is_directory)? {
                return Ok(Some(reason));
            }
        }
        if self.has_project && !is_directory {
            for name in self.hard_links.other_names(path, &self.working_directory) {
                if self.withholds_link(&name, false)?.is_some() {
                    return Ok(Some(WithheldFileReason::PrivateAlias));
                }
            }
        }
        Ok(None)
    }

    /// Has the `target` of a `link` withheld too, if the link is a credential or excluded. Returns whether
    /// that is new, so that earlier verdicts may be out of date.
    pub(crate) fn note_link(
        &mut self,
        link: &WorkspacePath,
        target: &WorkspacePath,
        is_directory: bool,
    ) -> bool {
        let is_users_file = target.mount_point().is_some()
            && !link.starts_with(target)
            && !self.working_directory.starts_with(target);
        is_users_file
            && matches!(self.withholds_link(link, is_directory), Ok(Some(_)))
            && self.private_links.add(link, target)
    }

    /// Protects the targets of the private links at the top of the project, and in the directories around it.
    pub fn note_links_of_project(&mut self) {
        self.note_links_around(&self.working_directory.clone());
    }

    /// Notes the links in `directory` and its ancestors, any of which may be the top of a project.
    fn note_links_around(&mut self, directory: &WorkspacePath) {
        for ancestor in directory.ancestors() {
            if !can_be_project(&ancestor, self.home.as_ref())
                || !self.private_links.begin_search(&ancestor)
            {
                continue;
            }
            let listing = local_path(&ancestor).read_dir().into_iter().flatten();
            for entry in listing.flatten().take(WORKING_DIRECTORY_ENTRIES_MAX) {
                if entry.file_type().is_ok_and(|it| it.is_symlink())
                    && let Some(link) = to_workspace_path(entry.path())
                {
                    self.note_local_link(&link);
                }
            }
        }
    }

    /// Like [`Self::note_links_of_project`], for all links that a job would list. For a change to a link
    /// that no job precedes, since a newer private one may lead through it.
    pub fn note_links_below(&mut self, directory: &WorkspacePath) {
        for entry in entries_below(directory) {
            if entry.file_type().is_ok_and(|it| it.is_symlink())
                && let Some(link) = to_workspace_path(entry.path())
            {
                self.note_local_link(&link);
            }
        }
    }

    fn note_local_link(&mut self, link: &WorkspacePath) {
        let local = local_path(link);
        if local.is_symlink()
            && let Some(target) = real_path(local)
        {
            self.note_link(link, &target, local.is_dir());
        }
    }

    fn withholds_link(
        &mut self,
        link: &WorkspacePath,
        is_directory: bool,
    ) -> Result<Option<WithheldFileReason>, IgnorePatternError> {
        let reason = self.withholds_own_name(link, is_directory, None)?;
        Ok(reason.filter(|it| {
            matches!(
                it,
                WithheldFileReason::Credential | WithheldFileReason::Excluded
            )
        }))
    }

    fn withholds_own_name(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
        named: Option<&WorkspacePath>,
    ) -> Result<Option<WithheldFileReason>, IgnorePatternError> {
        Ok(
            if is_credential(path) || (is_directory && has_other_jobs(path)) {
                Some(WithheldFileReason::Credential)
            } else if path.components().any(is_reserved_name) || self.is_temporary_entry(path) {
                Some(WithheldFileReason::Trash)
            } else if !is_directory && self.on_demand.is_withheld_link(path) {
                Some(WithheldFileReason::PrivateAlias)
            } else if is_hidden(path) && path.parent() == self.home {
                Some(WithheldFileReason::HiddenInHome)
            } else {
                let anchors = self
                    .ignore_rules
                    .excluding_directories(path, is_directory, named)?;
                (!anchors.is_empty() || self.has_excluded_alias(path, is_directory, named)?)
                    .then_some(WithheldFileReason::Excluded)
            },
        )
    }

    /// Whether a client has left an entry in the project, because `TMPDIR` is there.
    fn is_temporary_entry(&self, path: &WorkspacePath) -> bool {
        let prefix = TEMPORARY_DIRECTORY_PREFIX.as_bytes();
        path.file_name().is_some_and(|it| it.starts_with(prefix)) && self.is_in_project(path)
    }

    /// Has the patterns for the paths through these `links` apply behind them too.
    pub fn apply_patterns_through(&mut self, links: &[(WorkspacePath, WorkspacePath)]) {
        links.iter().for_each(|it| self.link_aliases.add(it));
    }

    /// Whether a pattern matches an entry as it is spelled through a link to a directory around it.
    fn has_excluded_alias(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
        named: Option<&WorkspacePath>,
    ) -> Result<bool, IgnorePatternError> {
        for link in self.link_aliases.links_above(path) {
            let Some(alias) = link_aliases::through(path, &link) else {
                continue;
            };
            let named = named.and_then(|it| link_aliases::through(it, &link));
            let anchors =
                self.ignore_rules
                    .excluding_directories(&alias, is_directory, named.as_ref())?;
            if !anchors.is_empty() {
                self.link_aliases.note_match(link);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The directories whose patterns match the path itself.
    pub fn excluding_directories(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
    ) -> Result<Vec<WorkspacePath>, IgnorePatternError> {
        self.ignore_rules
            .excluding_directories(path, is_directory, None)
    }

    /// The files and directories outside `directory` to which the patterns of its ignore file lead, through
    /// links, `~` or `..`. Empty if that file is invalid.
    pub fn outside_pattern_roots(directory: &WorkspacePath) -> BTreeSet<WorkspacePath> {
        let lines = ignore_rules::read_lines(directory).ok().flatten();
        let mut roots = pattern_locations::roots_of(&lines.unwrap_or_default(), directory);
        roots.retain(|it| it.mount_point().is_some() && !it.starts_with(directory));
        roots
    }

    /// Whether a pattern matches a path, or a directory around it that does not contain the working
    /// directory. The path need not exist.
    pub fn is_excluded(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
    ) -> Result<bool, IgnorePatternError> {
        for ancestor in Vec::from_iter(self.own_ancestors(path)) {
            let is_directory = is_directory || ancestor != *path;
            if !self
                .excluding_directories(&ancestor, is_directory)?
                .is_empty()
                || self.has_excluded_alias(&ancestor, is_directory, None)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a pattern, or a credential's path, has `path` as a directory on the way to what it withholds.
    pub fn is_directory_in_pattern(
        &mut self,
        path: &WorkspacePath,
    ) -> Result<bool, IgnorePatternError> {
        // `bin/gh` is a program.
        let is_program = path
            .parent()
            .is_some_and(|it| it.file_name() == Some(b"bin"));
        Ok((is_credential_parent(path) && !is_program)
            || self
                .ignore_rules
                .is_directory_in_pattern(path, PatternSense::Exclusion)?)
    }

    /// Whether a path below `link` may be excluded or a credential, but not the same one below `target`.
    pub fn link_evades_exclusion(&mut self, link: &WorkspacePath, target: &WorkspacePath) -> bool {
        is_credential_parent(link)
            || self
                .pattern_prefixes
                .is_evaded(IGNORE_FILE_NAME, link, target)
    }

    /// Like [`Self::link_evades_exclusion`], for the patterns of git.
    pub fn link_evades_git_rule(&mut self, link: &WorkspacePath, target: &WorkspacePath) -> bool {
        git_rules::PATTERN_FILES
            .iter()
            .any(|name| self.pattern_prefixes.is_evaded(name, link, target))
    }

    /// Whether a negated pattern names `path` as a directory on the way to what it includes again.
    pub fn is_directory_in_negation(
        &mut self,
        path: &WorkspacePath,
    ) -> Result<bool, IgnorePatternError> {
        self.ignore_rules
            .is_directory_in_pattern(path, PatternSense::Negation)
    }

    /// Judges what a link in the directory that is `named` leads to.
    pub fn withholds_link_target(
        &mut self,
        target: &WorkspacePath,
        is_directory: bool,
        named: &WorkspacePath,
    ) -> Result<Option<WithheldFileReason>, IgnorePatternError> {
        let is_inside = target.starts_with(named);
        let withheld = self.find_withheld(target, is_directory, is_inside.then_some(named))?;
        let leaves_project = !is_inside && !self.is_in_project(target);
        Ok(withheld
            .map(|(_, reason)| reason)
            .or(leaves_project.then_some(WithheldFileReason::LinkLeavesProject)))
    }

    /// Judges a file or directory that a walk of the directory `named` has found, where both paths
    /// are absolute and may lead through links. The walk must skip the directories that are withheld.
    pub fn withholds_found_path(
        &mut self,
        path: &Path,
        named: &Path,
    ) -> Result<Option<WithheldFileReason>, IgnorePatternError> {
        if is_too_deep(path) {
            return Ok(Some(WithheldFileReason::Unresolvable));
        }
        let (Some(location), Some(real_named)) = (real_location(path), real_path(named)) else {
            return Ok(None);
        };
        let is_directory = path.is_dir();
        let around = location.starts_with(&real_named).then_some(&real_named);
        let mut withheld = self.withholds_entry(&location, is_directory, around)?;
        let target = path.is_symlink().then(|| real_path(path)).flatten();
        if let Some(target) = target.as_ref().filter(|_| withheld.is_none()) {
            withheld = self.withholds_link_target(target, is_directory, &real_named)?;
        }
        let is_chosen_by_task = withheld.is_none()
            && self.is_on_demand_outside(&target.unwrap_or(location), &real_named)
            && self.has_delivered_link_below(path, named);
        Ok(withheld.or(is_chosen_by_task.then_some(WithheldFileReason::LinkToIgnoredFile)))
    }

    /// Whether a task has created any of the links that lead from the directory `named` to `path`.
    fn has_delivered_link_below(&mut self, path: &Path, named: &Path) -> bool {
        let to_named = links_on_the_way(named);
        let mut links = links_on_the_way(path).into_iter();
        links.any(|link| !to_named.contains(&link) && self.is_delivered_link(&link.0))
    }

    /// The outermost of a path and the directories around it that is withheld unless it is named.
    pub fn withheld_ancestor(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
    ) -> Result<Option<WorkspacePath>, IgnorePatternError> {
        Ok(self
            .find_withheld(path, is_directory, None)?
            .map(|(path, _)| path))
    }

    /// Whether a path is a credential or lies inside one that does not contain the working directory.
    pub fn is_within_credential(&self, path: &WorkspacePath) -> bool {
        self.own_ancestors(path).any(|it| is_credential(&it))
    }

    /// Whether any verdict so far has failed because an ignore file is invalid or unreadable.
    pub const fn has_met_invalid_ignore_file(&self) -> bool {
        self.ignore_rules.has_met_invalid_file
    }

    /// The ignore files that have been looked for, whether or not they exist.
    pub(crate) fn examined_files(&self) -> impl Iterator<Item = WorkspacePath> {
        self.ignore_rules.examined_files()
    }

    /// Whether a link stays inside a directory such as `.env`, which may be a virtual environment.
    fn share_a_credential_directory(&self, link: &WorkspacePath, target: &WorkspacePath) -> bool {
        let mut directories = self.own_ancestors(link).skip(1);
        directories.any(|it| is_credential(&it) && target.starts_with(&it))
    }

    /// A task's link on the way to a credential or an excluded file, unless both are in one withheld
    /// directory. The user has then not chosen that file, whatever follows the link in its path.
    fn delivered_link_to_withheld<'a>(
        &mut self,
        links: &'a [(WorkspacePath, WorkspacePath)],
        target: &WorkspacePath,
    ) -> Result<Option<(&'a WorkspacePath, WithheldFileReason)>, IgnorePatternError> {
        for (link, _) in links {
            let reason = if self.is_within_credential(target)
                && !self.share_a_credential_directory(link, target)
            {
                WithheldFileReason::Credential
            } else if self
                .excluded_ancestor(target)?
                .is_some_and(|it| !link.starts_with(&it))
            {
                WithheldFileReason::Excluded
            } else {
                continue;
            };
            if self.diverted_links.is_delivered(link) {
                return Ok(Some((link, reason)));
            }
        }
        Ok(None)
    }

    /// Whether a link in the project to the directory `destination` gives an excluded `target` in that
    /// a path which no pattern matches.
    fn evades_pattern(
        &mut self,
        link: &WorkspacePath,
        destination: &WorkspacePath,
        target: &WorkspacePath,
    ) -> Result<bool, IgnorePatternError> {
        let inner = local_path(target)
            .strip_prefix(local_path(destination))
            .ok();
        let alias = inner.and_then(|it| to_workspace_path(local_path(link).join(it)));
        let Some(alias) = alias.filter(|_| self.is_in_project(link)) else {
            return Ok(false);
        };
        let is_excluded = self
            .excluded_ancestor(target)?
            .is_some_and(|it| !link.starts_with(&it));
        Ok(is_excluded && self.excluded_ancestor(&alias)?.is_none())
    }

    /// The innermost of a path and the directories around it that a pattern matches.
    fn excluded_ancestor(
        &mut self,
        path: &WorkspacePath,
    ) -> Result<Option<WorkspacePath>, IgnorePatternError> {
        for ancestor in Vec::from_iter(self.own_ancestors(path)) {
            let is_directory = local_path(&ancestor).is_dir();
            if !self
                .excluding_directories(&ancestor, is_directory)?
                .is_empty()
            {
                return Ok(Some(ancestor));
            }
        }
        Ok(None)
    }

    fn find_withheld(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
        named: Option<&WorkspacePath>,
    ) -> Result<Option<(WorkspacePath, WithheldFileReason)>, IgnorePatternError> {
        let ancestors: Vec<_> = match named {
            Some(named) => path.ancestors().take_while(|it| it != named).collect(),
            None => self.own_ancestors(path).collect(),
        };
        for ancestor in ancestors.into_iter().rev() {
            if let Some(reason) =
                self.withholds_entry(&ancestor, is_directory || ancestor != *path, named)?
            {
                return Ok(Some((ancestor, reason)));
            }
        }
        Ok(None)
    }

    /// The path and its ancestors, except for those that contain the working directory.
    fn own_ancestors(&self, path: &WorkspacePath) -> impl Iterator<Item = WorkspacePath> {
        path.ancestors()
            .take_while(|it| !self.working_directory.starts_with(it))
    }
}

impl fmt::Display for WithheldFileReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Credential => "may hold credentials",
            Self::Excluded => "is excluded",
            Self::Trash => "is swarm's trash or one of its temporary files",
            Self::PrivateAlias => "is a private file under another name",
            Self::HiddenInHome => "is a hidden file of the home directory",
            Self::LinkLeavesProject => "is a link that leaves the project",
            Self::LinkToIgnoredFile => "is a hidden or git-ignored file behind a link",
            Self::PackagedByTask => {
                "is hidden or git-ignored, and a task has made it part of a package"
            }
            Self::BehindSharedLink => "is outside the shared directory",
            Self::BehindForeignLink => "another user has chosen",
            Self::BehindDivertedLink => "is not where it led when a task created it",
            Self::Unresolvable => "has a real path of more than 4095 bytes",
        })
    }
}

/// The warning about a credential that is sent, for its path as the user knows it.
pub fn named_credential_warning(shown_path: &str) -> String {
    format!("`{shown_path}` may hold credentials, and is sent because it is named")
}

/// Whether a path has the name of a `.swarmignore` file, on any file system.
pub fn is_ignore_file(path: &WorkspacePath) -> bool {
    path.file_name()
        .is_some_and(|it| it.eq_ignore_ascii_case(IGNORE_FILE_NAME.as_bytes()))
}

/// Whether a file is named like a shell script.
pub fn has_shell_extension(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| SHELL_SCRIPT_EXTENSIONS.iter().any(|it| extension == *it))
}

/// Whether a file has no extension, or that of a script.
fn is_named_like_program(path: &WorkspacePath) -> bool {
    let local = local_path(path);
    local.extension().is_none() || has_shell_extension(local) || is_script(path)
}

/// Whether a name is that of a trash, or of a temporary file of a delivery.
pub fn is_reserved_name(name: &[u8]) -> bool {
    // The file system may ignore case.
    let name = name.to_ascii_lowercase();
    is_trash_name(&name) || name.starts_with(STAGING_PREFIX.as_bytes())
}

/// Whether a directory with this name holds a repository, whose files are sent only if it is named.
pub fn is_version_control_name(name: &[u8]) -> bool {
    VERSION_CONTROL_NAMES.contains(&name)
}

/// Whether a local directory is that of a node, which has its keys and the files of other jobs.
pub fn is_node_data_directory(directory: &WorkspacePath) -> bool {
    DATA_DIRECTORY_MARKERS
        .iter()
        .all(|it| local_path(directory).join(it).exists())
}

/// Whether a local directory has one of the [`DIRECTORY_MARKERS`].
pub fn has_directory_marker(directory: &WorkspacePath) -> bool {
    DIRECTORY_MARKERS
        .iter()
        .any(|it| local_path(directory).join(it).exists())
}

/// Whether a local directory is one in which a node or the client keeps the data of jobs.
fn has_other_jobs(directory: &WorkspacePath) -> bool {
    is_node_data_directory(directory) || is_client_directory(local_path(directory))
}

/// Whether a file is a native program in a `bin` directory that has a `lib` beside it.
pub fn is_installed_program(path: &WorkspacePath) -> bool {
    let local = local_path(path);
    let has_signature = || {
        let mut signature = [0; 4];
        let read = File::open(local).and_then(|mut it| it.read_exact(&mut signature));
        read.is_ok() && PROGRAM_SIGNATURES.contains(&signature)
    };
    let is_bin = |it: &Path| it.ends_with("bin") && it.with_file_name("lib").is_dir();
    local.parent().is_some_and(is_bin) && local.is_file() && has_signature()
}

/// The symbolic links that an absolute path leads through, each with what it leads to.
pub fn links_on_the_way(path: &Path) -> Vec<(WorkspacePath, WorkspacePath)> {
    let (mut links, mut pending) = (Vec::new(), vec![path.to_owned()]);
    while let Some(path) = pending.pop().filter(|_| links.len() <= SYMLINKS_MAX) {
        // With `/` or `/.` after a link, the kernel would follow it instead of reading it.
        for link in PathBuf::from_iter(path.components()).ancestors() {
            if let Ok(text) = link.read_link()
                && let Some(pair) = real_location(link).zip(real_path(link))
            {
                pending.extend(link.parent().map(|directory| directory.join(text)));
                links.push(pair);
            }
        }
    }
    links
}

/// The links through which the user's shell has entered `directory`. Only it knows how its `cd` was spelled.
fn links_of_logical_directory(directory: &WorkspacePath) -> Vec<(WorkspacePath, WorkspacePath)> {
    let logical = std::env::var_os("PWD").map(PathBuf::from);
    logical
        .filter(|it| real_path(it).as_ref() == Some(directory))
        .map_or_else(Vec::new, |it| links_on_the_way(&it))
}

/// The device and inode of the file that `path` leads to, and of each symbolic link on the way.
pub fn identities_behind(path: &Path) -> Vec<(u64, u64)> {
    let links = links_on_the_way(path).into_iter();
    let links = links.map(|(link, _)| local_path(&link).symlink_metadata());
    let all = links.chain([path.metadata()]).flatten();
    all.map(|it| (it.dev(), it.ino())).collect()
}

/// What a path is, with the repository or directory to which it belongs.
pub fn guarded_file(path: &WorkspacePath) -> Option<(GuardedFile, WorkspacePath)> {
    // The file system may ignore case.
    let is_named = |path: &WorkspacePath, name: &str| {
        path.file_name()
            .is_some_and(|it| it.eq_ignore_ascii_case(name.as_bytes()))
    };
    if is_named(path, IGNORE_FILE_NAME) {
        return Some((GuardedFile::IgnoreFile, path.parent()?));
    }
    if is_named(path, CACHE_TAG_NAME) {
        return Some((GuardedFile::CacheTag, path.parent()?));
    }
    // In a worktree or a submodule, this file says where the repository is.
    if is_named(path, ".git") && local_path(path).is_file() {
        return Some((GuardedFile::GitConfiguration, path.clone()));
    }
    let repository = path.ancestors().skip(1).find(|it| is_named(it, ".git"))?;
    // A submodule's repository is below `.git/modules`.
    let is_at_top = |it: &WorkspacePath| {
        let ancestors = it.ancestors().skip(1).take_while(|it| *it != repository);
        ancestors
            .last()
            .is_none_or(|first| is_named(&first, "modules"))
    };
    let mut inside = path.ancestors().take_while(|it| *it != repository);
    let guard = if inside.any(|it| is_named(&it, "hooks") && is_at_top(&it)) {
        (!path.as_bytes().ends_with(b".sample")).then_some(GuardedFile::GitHook)
    } else {
        let is_configuration = ["config", "config.worktree", "commondir"]
            .iter()
            .any(|it| is_named(path, it));
        (is_configuration && is_at_top(path)).then_some(GuardedFile::GitConfiguration)
    };
    Some((guard?, repository))
}

/// The first link without `has_property` whose target has it. Links in system directories are the
/// administrator's.
fn disguising_link(
    links: &[(WorkspacePath, WorkspacePath)],
    has_property: impl Fn(&WorkspacePath) -> bool,
) -> Option<&WorkspacePath> {
    let mut own_links = links
        .iter()
        .filter(|(link, _)| !is_in_system_directory(link));
    own_links
        .find_map(|(link, target)| (!has_property(link) && has_property(target)).then_some(link))
}

/// Whether a link is in a system directory, apart from those in which every user can create one.
fn is_in_system_directory(link: &WorkspacePath) -> bool {
    let is_public = ["/dev/shm", "/run/lock"]
        .iter()
        .any(|it| local_path(link).starts_with(it));
    link.mount_point().is_none() && !is_public
}

/// Whether a link is in `/` or a system directory, or belongs to root while the user is not root.
fn is_administrators_link(link: &WorkspacePath) -> bool {
    let belongs_to_root = || {
        let metadata = local_path(link).symlink_metadata();
        metadata.is_ok_and(|it| it.uid() == 0)
    };
    is_in_system_directory(link)
        || link.parent().is_some_and(|it| it.is_root())
        || (!rustix::process::geteuid().is_root() && belongs_to_root())
}

/// Whether Linux would refuse to follow a link with `fs.protected_symlinks`, which does not protect
/// a program that resolves links by itself.
pub fn is_foreign_link(link: &WorkspacePath) -> bool {
    const STICKY_AND_WORLD_WRITABLE: u32 = 0o1002;

    let path = local_path(link);
    let directory = path.parent().and_then(|it| it.metadata().ok());
    let Some((link, directory)) = path.symlink_metadata().ok().zip(directory) else {
        return false;
    };
    directory.mode() & STICKY_AND_WORLD_WRITABLE == STICKY_AND_WORLD_WRITABLE
        && link.uid() != directory.uid()
        && link.uid() != rustix::process::geteuid().as_raw()
}

/// Whether a path is `/dev/null`, or system software that every user may read. Virtual environments
/// link to that.
pub fn is_public_system_path(path: &WorkspacePath) -> bool {
    const READABLE_BY_OTHERS: u32 = 0o004;

    let is_software =
        |top: &[u8]| matches!(top, b"bin" | b"sbin" | b"usr") || top.starts_with(b"lib");
    let is_installed =
        path.mount_point().is_none() && path.components().next().is_some_and(is_software);
    // `/usr/local/etc` has passwords too.
    let mut on_the_way = local_path(path).ancestors().flat_map(Path::metadata);
    (is_installed && on_the_way.all(|it| it.mode() & READABLE_BY_OTHERS != 0))
        || path.as_bytes() == b"/dev/null"
}

fn can_be_project(directory: &WorkspacePath, home: Option<&WorkspacePath>) -> bool {
    // Programs and containers often run with another `HOME`.
    static ACCOUNT_HOME: LazyLock<Option<WorkspacePath>> =
        LazyLock::new(|| real_path(&crate::capture::account_home()?));

    let mut homes = home.into_iter().chain(ACCOUNT_HOME.as_ref());
    let contains_home = homes.any(|it| it.starts_with(directory));
    !contains_home && !directory.is_root() && !is_temporary_directory(directory)
}

fn holds_settings_or_credentials(directory: &WorkspacePath, home: Option<&WorkspacePath>) -> bool {
    is_shared_by_programs(directory, home) || directory.ancestors().any(|it| is_credential(&it))
}

/// Whether a directory is one such as `~/.config`, in which all programs keep their files.
pub(crate) fn is_shared_by_programs(
    directory: &WorkspacePath,
    home: Option<&WorkspacePath>,
) -> bool {
    home.and_then(|home| directory.strip_prefix(home))
        .is_some_and(|it| SHARED_HOME_DIRECTORIES.contains(&it))
}

pub(crate) fn is_temporary_directory(directory: &WorkspacePath) -> bool {
    TEMPORARY_DIRECTORIES.contains(&directory.as_bytes())
}

pub(crate) fn local_path(path: &WorkspacePath) -> &Path {
    Path::new(OsStr::from_bytes(path.as_bytes()))
}

pub(crate) fn is_hidden(path: &WorkspacePath) -> bool {
    path.file_name().is_some_and(|it| it.starts_with(b"."))
}

/// Where a path leads.
pub fn real_path(path: &Path) -> Option<WorkspacePath> {
    to_workspace_path(path.canonicalize().ok()?)
}

/// Whether a path leads to a file whose real path is longer than the limit. A pipe has none at all.
fn is_too_deep(path: &Path) -> bool {
    let is_too_long = match path.canonicalize() {
        Ok(real) => to_workspace_path(real).is_none(),
        Err(error) => error.kind() == std::io::ErrorKind::InvalidFilename,
    };
    is_too_long && path.exists()
}

/// Where a path is, without following its last component.
fn real_location(path: &Path) -> Option<WorkspacePath> {
    to_workspace_path(path.parent()?.canonicalize().ok()?.join(path.file_name()?))
}

fn to_workspace_path(path: PathBuf) -> Option<WorkspacePath> {
    WorkspacePath::new(path.as_os_str().as_bytes()).ok()
}
