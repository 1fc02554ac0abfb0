//! Decides which of the user's files may leave this machine, for commands, job files and Python.
//!
//! A verdict is a function of the path, the patterns and the disk: nothing is kept between runs. A file
//! is judged by its real location, and by the names that the symbolic links around it give it.
//!
//! | A path that is | Is sent |
//! |---|---|
//! | named | yes, but a credential or an excluded file not through a link with a harmless name |
//! | inside a named directory | unless it is excluded or a credential |
//! | in the project | likewise; if hidden or git-ignored, only once a task needs it |
//! | behind a link that leaves the project | only if the link or its target is named |
//! | behind another user's link | only if its target is named |
//!
//! Elsewhere: `capture` keeps the budgets, and decides what a task needs.

mod git_rules;
mod ignore_rules;
mod links;
mod names;
mod privacy;
mod project;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::Path;

use swarm_protocol::workspace::WorkspacePath;

use self::git_rules::GitIgnoreRules;
pub use self::ignore_rules::IgnorePatternError;
use self::ignore_rules::IgnoreRules;
use self::links::{LinkAliases, real_location};
pub use self::links::{SYMLINKS_MAX, SymbolicLink, is_foreign_link, links_on_the_way, real_path};
pub(crate) use self::links::{local_path, to_workspace_path};
pub use self::names::{
    APPENDED_INFIX, CONFLICT_INFIX, GuardedFile, IGNORE_FILE_NAME, JOURNAL_SUFFIXES,
    STAGING_PREFIX, database_of_journal, guarded_file, is_credential, is_ignore_file,
    is_journal_of, is_reserved_name, is_version_control_name, origin_of_content, original_of_copy,
};
pub(crate) use self::names::{CACHE_TAG_NAME, ENVIRONMENT_MARKERS, is_hidden};
pub(crate) use self::privacy::is_private_file;
pub use self::project::find_project;
pub(crate) use self::project::{is_base_directory, is_temporary_directory};
use crate::state::{TEMPORARY_DIRECTORY_PREFIX, is_client_directory, is_node_data_directory};

/// The rules of one job. Its methods read ignore files as they need them, and fail if one is invalid.
///
/// No [`WorkspacePath`] here has a symbolic link before its last component.
pub struct FileSelector {
    working_directory: WorkspacePath,
    project: Option<WorkspacePath>,
    home: Option<WorkspacePath>,
    ignore_rules: IgnoreRules,
    git_rules: GitIgnoreRules,
    aliases: LinkAliases,
}

/// Why a file that the user has not named stays on this machine. Displayed as a predicate, such as
/// "is excluded".
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WithheldFileReason {
    Credential,
    Excluded,
    /// It is among the originals that `swarm undo` restores, or is being delivered.
    Trash,
    /// It is one of the home directory's hidden entries, which a walk of that directory leaves out.
    HiddenInHome,
    LinkLeavesProject,
    /// Another user's link in a directory such as `/tmp` leads to it.
    BehindForeignLink,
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
    /// The user has named a link, but not the withheld file to which it leads.
    Disguised {
        reason: WithheldFileReason,
        link: WorkspacePath,
        target: WorkspacePath,
    },
}

type Verdict = Result<Option<WithheldFileReason>, IgnorePatternError>;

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
        let project = find_project(working_directory, home);
        Ok(Self {
            ignore_rules: IgnoreRules::new(working_directory, home, excludes)?,
            git_rules: GitIgnoreRules::new(project.as_ref(), home),
            aliases: LinkAliases::new(working_directory),
            working_directory: working_directory.clone(),
            project,
            home: home.cloned(),
        })
    }

    /// Like [`Self::new`] without patterns, for paths that may lead through links.
    pub fn in_directory(working_directory: &Path, home: Option<&Path>) -> Self {
        let working_directory = real_path(working_directory).unwrap_or_else(WorkspacePath::root);
        Self::new(&working_directory, home.and_then(real_path).as_ref(), &[])
            .expect("there are no patterns")
    }

    /// Replaces the job's own patterns.
    ///
    /// # Errors
    ///
    /// As for [`Self::new`].
    pub fn with_excludes(mut self, excludes: &[String]) -> Result<Self, IgnorePatternError> {
        self.ignore_rules =
            IgnoreRules::new(&self.working_directory, self.home.as_ref(), excludes)?;
        Ok(self)
    }

    /// The root of the project, as [`find_project`] defines it.
    pub const fn project(&self) -> Option<&WorkspacePath> {
        self.project.as_ref()
    }

    pub fn is_in_project(&self, path: &WorkspacePath) -> bool {
        self.project().is_some_and(|it| path.starts_with(it))
    }

    /// Whether a path is or lies in a hidden entry of the home directory.
    pub fn is_hidden_in_home(&self, path: &WorkspacePath) -> bool {
        path.ancestors()
            .any(|it| is_hidden(&it) && it.parent() == self.home)
    }

    /// Whether a path is a credential or lies inside one that does not contain the working directory.
    pub fn is_within_credential(&self, path: &WorkspacePath) -> bool {
        self.own_ancestors(path).iter().any(is_credential)
    }

    /// Why a path is not sent although a task needs it. The path need not exist.
    pub fn withholds_needed(&mut self, path: &WorkspacePath, is_directory: bool) -> Verdict {
        for ancestor in self.own_ancestors(path) {
            let is_directory = is_directory || ancestor != *path;
            if let Some(reason) = self.withholds_any_name(&ancestor, is_directory, None)? {
                return Ok(Some(reason));
            }
        }
        Ok(None)
    }

    /// Whether a pattern matches a file itself, be it a credential or not.
    pub fn matches_pattern(&mut self, file: &WorkspacePath) -> Result<bool, IgnorePatternError> {
        self.ignore_rules.is_excluded(file, false, None)
    }

    /// Judges one entry on its own, during a walk of the project or of the directory that is `named`.
    pub fn withholds_entry(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
        named: Option<&WorkspacePath>,
    ) -> Verdict {
        let reason = self.withholds_any_name(path, is_directory, named)?;
        let is_hidden_in_home = is_hidden(path) && path.parent() == self.home;
        Ok(reason.or(is_hidden_in_home.then_some(WithheldFileReason::HiddenInHome)))
    }

    /// Judges what a link in the directory that is `named` leads to.
    pub fn withholds_link_target(
        &mut self,
        target: &WorkspacePath,
        is_directory: bool,
        named: &WorkspacePath,
    ) -> Verdict {
        if !target.starts_with(named) {
            let reason = self.withholds_needed(target, is_directory)?;
            let leaves_project = !self.is_in_project(target);
            return Ok(reason.or(leaves_project.then_some(WithheldFileReason::LinkLeavesProject)));
        }
        for ancestor in target.ancestors().take_while(|it| it != named) {
            let is_directory = is_directory || ancestor != *target;
            if let Some(reason) = self.withholds_entry(&ancestor, is_directory, Some(named))? {
                return Ok(Some(reason));
            }
        }
        Ok(None)
    }

    /// Judges a file or directory that a walk of the directory `named` has found, where both paths
    /// are absolute and may lead through links. The walk must skip the directories that are withheld.
    pub fn withholds_found_path(&mut self, path: &Path, named: &Path) -> Verdict {
        let (Some(location), Some(named)) = (real_location(path), real_path(named)) else {
            return Ok(None);
        };
        let is_directory = path.is_dir();
        let around = location.starts_with(&named).then_some(&named);
        let withheld = self.withholds_entry(&location, is_directory, around)?;
        match path.is_symlink().then(|| real_path(path)).flatten() {
            Some(target) if withheld.is_none() => {
                self.withholds_link_target(&target, is_directory, &named)
            }
            _ => Ok(withheld),
        }
    }

    /// Judges a named path that leads through `links` to `target`.
    pub fn classify_named(
        &mut self,
        links: &[SymbolicLink],
        target: &WorkspacePath,
    ) -> Result<NamedPath, IgnorePatternError> {
        if target.components().any(is_reserved_name) {
            return Ok(NamedPath::Trash);
        }
        for link in links {
            self.note_link(link);
            if let Some(reason) = self.disguises(link)? {
                return Ok(NamedPath::Disguised {
                    reason,
                    link: link.0.clone(),
                    target: target.clone(),
                });
            }
        }
        let mut names = links.iter().map(|(link, _)| link).chain([target]);
        Ok(match names.any(|it| self.is_within_credential(it)) {
            true => NamedPath::Credential,
            false => NamedPath::Ordinary,
        })
    }

    /// Like [`Self::classify_named`], for an absolute path whose links are examined now.
    pub fn classify_named_path(&mut self, path: &Path) -> Result<NamedPath, IgnorePatternError> {
        real_path(path).map_or(Ok(NamedPath::Ordinary), |target| {
            self.classify_named(&links_on_the_way(path), &target)
        })
    }

    /// Has the target of a link that is not in a directory around it also judged by the link's name.
    /// Returns whether that withholds the target, so that earlier verdicts may be out of date.
    pub(crate) fn note_link(&mut self, link: &SymbolicLink) -> bool {
        let is_directory = || local_path(&link.1).is_dir();
        self.aliases.add(link)
            && matches!(
                self.withholds_name(&link.0, is_directory(), None),
                Ok(Some(_))
            )
    }

    /// Whether an entry of the project is hidden or git-ignored, and so is sent only if it is named or a
    /// task needs it. Callers track such ancestors.
    pub(crate) fn is_sent_on_demand(&mut self, path: &WorkspacePath, is_directory: bool) -> bool {
        self.is_in_project(path)
            && !self.working_directory.starts_with(path)
            && self.is_hidden_or_git_ignored(path, is_directory)
    }

    /// The outermost of a path and the directories around it that [is sent on demand](Self::is_sent_on_demand).
    pub(crate) fn on_demand_ancestor(&mut self, path: &WorkspacePath) -> Option<WorkspacePath> {
        let mut ancestors = self.own_ancestors(path).into_iter();
        ancestors.find(|it| self.is_sent_on_demand(it, it != path || local_path(it).is_dir()))
    }

    /// Whether an entry is hidden, is git-ignored, or has the content of such a file.
    pub(crate) fn is_hidden_or_git_ignored(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
    ) -> bool {
        is_hidden(path)
            || original_of_copy(path).is_some()
            || self.git_rules.is_ignored(path, is_directory)
            || names::source_of(path).is_some_and(|it| self.git_rules.is_ignored(&it, false))
    }

    /// The paths of the project that a line such as `!data/` in a `.swarmignore` has always sent.
    pub(crate) fn always_sent(&mut self) -> Result<Vec<WorkspacePath>, IgnorePatternError> {
        let mut paths = Vec::new();
        for path in self.ignore_rules.negated_paths()? {
            let is_directory = local_path(&path).is_dir();
            if self.is_in_project(&path) && self.withholds_needed(&path, is_directory)?.is_none() {
                paths.push(path);
            }
        }
        Ok(paths)
    }

    /// The ignore files that have been looked for, whether or not they exist.
    pub(crate) fn examined_files(&self) -> impl Iterator<Item = WorkspacePath> {
        self.ignore_rules.examined_files()
    }

    /// Why naming a link does not name its target. A wildcard also matches the links of a cloned repository.
    fn disguises(&mut self, (link, target): &SymbolicLink) -> Verdict {
        if is_foreign_link(link) {
            return Ok(Some(WithheldFileReason::BehindForeignLink));
        }
        if link.mount_point().is_none() {
            return Ok(None);
        }
        // `/proc/self/environ` has the variables that are withheld.
        let is_credential =
            self.is_within_credential(target) || local_path(target).starts_with("/proc");
        if is_credential && self.is_in_project(link) && !self.is_in_project(target) {
            return Ok(Some(WithheldFileReason::Credential));
        }
        let is_directory = local_path(target).is_dir();
        match self.withholds_needed(link, is_directory)? {
            Some(_) => Ok(None),
            None => self.withholds_needed(target, is_directory),
        }
    }

    fn withholds_any_name(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
        named: Option<&WorkspacePath>,
    ) -> Verdict {
        if let Some(reason) = self.withholds_name(path, is_directory, named)? {
            return Ok(Some(reason));
        }
        for link in self.aliases.links_leading_to(path) {
            let named = named.and_then(|it| links::through(it, &link));
            if let Some(alias) = links::through(path, &link)
                && let Some(reason) = self.withholds_name(&alias, is_directory, named.as_ref())?
            {
                return Ok(Some(reason));
            }
        }
        Ok(None)
    }

    fn withholds_name(
        &mut self,
        path: &WorkspacePath,
        is_directory: bool,
        named: Option<&WorkspacePath>,
    ) -> Verdict {
        let name = path.file_name().unwrap_or_default();
        // A client keeps standard input there, and `TMPDIR` may be in the project.
        let is_spooled =
            name.starts_with(TEMPORARY_DIRECTORY_PREFIX.as_bytes()) && self.is_in_project(path);
        if is_credential(path) || (is_directory && has_other_jobs(path)) {
            return Ok(Some(WithheldFileReason::Credential));
        }
        if is_reserved_name(name) || is_spooled {
            return Ok(Some(WithheldFileReason::Trash));
        }
        for path in names::source_of(path).iter().chain([path]) {
            if self.ignore_rules.is_excluded(path, is_directory, named)? {
                return Ok(Some(WithheldFileReason::Excluded));
            }
        }
        Ok(None)
    }

    /// The path and its ancestors from the outermost, except for those that contain the working directory.
    fn own_ancestors(&self, path: &WorkspacePath) -> Vec<WorkspacePath> {
        let ancestors = path.ancestors();
        let mut own =
            Vec::from_iter(ancestors.take_while(|it| !self.working_directory.starts_with(it)));
        own.reverse();
        own
    }
}

impl fmt::Display for WithheldFileReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Credential => "may hold credentials",
            Self::Excluded => "is excluded",
            Self::Trash => "is swarm's trash or one of its temporary files",
            Self::HiddenInHome => "is a hidden file of the home directory",
            Self::LinkLeavesProject => "is a link that leaves the project",
            Self::BehindForeignLink => "another user has chosen",
        })
    }
}

/// The warning about a credential that is sent, for its path as the user knows it.
pub fn named_credential_warning(shown_path: &str) -> String {
    format!("`{shown_path}` may hold credentials, and is sent because it is named")
}

/// Whether a node or the client keeps its keys and the data of jobs in a directory.
fn has_other_jobs(directory: &WorkspacePath) -> bool {
    let local = local_path(directory);
    is_node_data_directory(local) || is_client_directory(local)
}
