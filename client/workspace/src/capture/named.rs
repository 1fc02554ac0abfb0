//! Turns words, items and `--include` into the paths that they name: files and whole directories.
//!
//! Invariant: anything that looks like a path counts, unless `guesses` withholds it. But only a
//! whole word or the value of an option makes a path writable or causes an error.

use std::os::unix::ffi::OsStrExt;

use swarm_protocol::workspace::{WorkspacePath, is_cache_name};

use super::CaptureError;
use super::file_system::{DirectoryKind, ResolvedPath, is_kernel_path, names_with_prefix};
use super::guesses::{guesses_in, is_exclusion_option, option_value, path_tokens};
use super::plan::{PathUse, PathUses, WorkspacePlanner};
use super::scripts::ScriptKind;
use super::shell::{SUBSTITUTED_DESCRIPTOR_MIN, ShellPattern, ShellWord, UNKNOWN, WordRole};
use crate::selector::{
    NamedPath, WithheldFileReason, is_temporary_directory, named_credential_warning,
};

/// Extensions of scripts, which tend to load the files beside them.
const SCRIPT_EXTENSIONS: &str = "awk bash jl js lua m mjs php pl py r R rb sh tcl ts";

impl WorkspacePlanner<'_> {
    /// `name_parts` are parts of the word that come from the name of an item, and so are no paths.
    pub(super) fn add_word(
        &mut self,
        word: &ShellWord,
        name_parts: &[Vec<u8>],
        uses: &mut PathUses,
    ) -> Result<(), CaptureError> {
        let text = word.pattern.literal();
        let is_reachable =
            word.directory.is_empty() || self.resolve_after_cd(b"", &word.directory).is_some();
        let base = if is_reachable {
            word.directory.as_slice()
        } else {
            b""
        };
        // After `cd` to an unknown or impossible directory, a relative path is only a guess.
        let is_located =
            text.starts_with(b"/") || (is_reachable && !word.directory.contains(&UNKNOWN));
        let role = match word.role {
            _ if !is_located => WordRole::Text,
            WordRole::Assigned => WordRole::Argument,
            role => role,
        };

        if word.role == WordRole::ShellScript {
            if let Some(script) = self.resolve_after_cd(base, &text) {
                self.report_program_file(&script);
                self.check_script_variables(&script, ScriptKind::Shell)?;
                self.add_script_directory(&script);
            }
            return Ok(());
        }
        if word.role == WordRole::InterpretedScript {
            if let Some(script) = self.resolve_after_cd(base, &text) {
                self.check_script_variables(&script, ScriptKind::Interpreted)?;
                self.add_script_directory(&script);
            }
            return Ok(());
        }
        if word.role == WordRole::WorkingDirectory {
            let directory = self.resolve_after_cd(base, &text).map(|it| it.path);
            let in_project = directory.filter(|it| self.selector.is_in_project(it));
            self.entered_directories.extend(in_project);
            return Ok(());
        }
        if word.role == WordRole::Overwritten && !text.starts_with(b"/dev/") {
            self.truncated_file
                .get_or_insert_with(|| String::from_utf8_lossy(&text).into_owned());
        }
        if role != WordRole::Text && word.pattern.is_glob() && !text.contains(&UNKNOWN) {
            let matches = self.expand_glob(base, &word.pattern, uses);
            if matches.is_empty() && !matches!(role, WordRole::Input | WordRole::Program) {
                // The word may stand for new files, as in `for f in *.a; do x >../$f.b; done`.
                let prefix = word.pattern.literal_prefix();
                self.add_path(
                    base,
                    directory_part(&prefix),
                    WordRole::OutputDirectory,
                    uses,
                )?;
            }
            for path in matches {
                self.add_match(base, &path, role, uses)?;
            }
        }
        match word.role {
            WordRole::Assigned => self.add_guess(base, &text, role, uses)?,
            _ => self.add_path(base, &text, role, uses)?,
        }
        // The `cd` may not run. But `cd sub && cat ../notes` names nothing outside the project.
        let may_skip_cd = !base.is_empty()
            && self
                .resolve_after_cd(b"", &text)
                .is_some_and(|it| it.path.starts_with(&self.working_directory));
        if may_skip_cd {
            self.add_path(b"", &text, WordRole::Text, uses)?;
        }
        let is_guess = |part: &&[u8]| !name_parts.iter().any(|it| it == part);
        let has_guesses = matches!(
            word.role,
            WordRole::Argument | WordRole::Assigned | WordRole::Text
        ) && guesses_in(&text).next().is_some();
        if has_guesses && !self.may_be_file_name(&join_after_cd(base, &text)) {
            if let Some(value) = option_value(&text).filter(is_guess) {
                let role = if is_exclusion_option(&text) {
                    WordRole::Text
                } else {
                    role
                };
                self.add_guess(base, value, role, uses)?;
            }
            for token in path_tokens(&text).filter(is_guess) {
                self.add_path(base, token, WordRole::Text, uses)?;
            }
        }
        Ok(())
    }

    /// Follows `text` from the directory `base`, as the line's `cd` commands spell it. Both are
    /// resolved together, so that the links in `base` are checked like those in `text`.
    pub(super) fn resolve_after_cd(&mut self, base: &[u8], text: &[u8]) -> Option<ResolvedPath> {
        let joined = join_after_cd(base, text);
        self.file_system.resolve(&self.working_directory, &joined)
    }

    /// Sends the scripts beside one outside the project that a line runs, since it may load them.
    fn add_script_directory(&mut self, script: &ResolvedPath) {
        let path = &script.path;
        let is_users_script = script.is_file()
            && script.link.is_none()
            && is_script(path)
            && self.virtual_environment_of(path).is_none();
        if is_users_script && !self.selector.is_in_project(path) {
            self.script_directories.extend(path.parent());
        }
    }

    /// Adds an item if it is an existing path, whether or not the line has it as a word.
    pub(super) fn add_item(
        &mut self,
        item: &[u8],
        uses: &mut PathUses,
    ) -> Result<(), CaptureError> {
        let Some(resolved) = self.file_system.resolve(&self.working_directory, item) else {
            return Ok(());
        };
        if self.leaves_missing_directory(&resolved) {
            return Ok(());
        }
        if descriptor_number(&resolved.path).is_some() {
            return Err(CaptureError::Pipe(resolved.path));
        }
        if resolved.file.is_none() && resolved.link.is_none() {
            return Ok(());
        }
        if resolved.is_directory() && resolved.path.mount_point().is_none() {
            return Err(CaptureError::SystemDirectory(resolved.path));
        }
        if resolved.is_directory() && !self.is_protected(&resolved.path) {
            self.add_tree(&resolved, uses)?;
        }
        let paths = resolved.link.iter().chain([&resolved.path]);
        let paths = paths.filter(|path| !self.is_protected(path));
        uses.extend(paths.map(|path| (PathUse::Item, path.clone())));
        self.add_resolved(&resolved, WordRole::Argument, uses)
    }

    /// Adds what `--include`, or a line such as `!data/` in a `.swarmignore`, names for all tasks.
    pub(super) fn add_includes(&mut self) -> Result<(), CaptureError> {
        let mut uses = PathUses::new();
        for include in self.request.includes {
            let text = include.as_os_str().as_bytes();
            let resolved = self.file_system.resolve(&self.working_directory, text);
            let resolved = resolved.filter(|it| it.file.is_some());
            let resolved = resolved.ok_or_else(|| CaptureError::MissingInclude(include.clone()))?;
            self.check_named(&resolved, true)?;
            let is_system_path = resolved.path.mount_point().is_none();
            if resolved.is_directory() && is_system_path {
                return Err(CaptureError::SystemDirectory(resolved.path));
            }
            if is_temporary_directory(&resolved.path) && resolved.path != self.working_directory {
                return Err(CaptureError::ProtectedInclude(resolved.path));
            }
            uses.extend(resolved.route().map(|path| (PathUse::Visible, path)));
            if resolved.is_fifo() {
                return Err(CaptureError::Pipe(resolved.path));
            } else if resolved.is_directory() {
                self.add_tree(&resolved, &mut uses)?;
            } else if is_system_path {
                self.add_system_file(&resolved)?;
            } else if resolved.is_file() {
                self.check_file_location(&resolved.path)?;
                self.send(resolved.path, PathUse::Sent, &mut uses);
            }
        }
        for path in self.selector.always_sent()? {
            match self.file_system.follow(&path) {
                Some(directory) if directory.is_directory() => {
                    self.add_tree(&directory, &mut uses)?;
                }
                _ => self.send_target(&path, PathUse::Sent, &mut uses),
            }
        }
        self.common.extend(uses);
        Ok(())
    }

    /// Adds a path that a line uses in the given role.
    pub(super) fn add_resolved(
        &mut self,
        resolved: &ResolvedPath,
        role: WordRole,
        uses: &mut PathUses,
    ) -> Result<(), CaptureError> {
        let path = &resolved.path;
        let is_guess = role == WordRole::Text;
        let is_redirection = matches!(role, WordRole::Overwritten | WordRole::Appended);
        if is_guess && (resolved.file.is_none() || self.is_protected(path) && !resolved.is_file()) {
            return Ok(());
        }
        let is_read = role != WordRole::Overwritten && self.offered_share_of(path).is_none();
        self.check_named(resolved, is_read && (resolved.is_file() || !is_guess))?;
        let is_substituted = descriptor_number(path) >= Some(SUBSTITUTED_DESCRIPTOR_MIN);
        if !is_guess && (is_substituted || resolved.is_fifo()) {
            return Err(CaptureError::Pipe(path.clone()));
        }
        uses.extend(resolved.route().map(|path| (PathUse::Visible, path)));
        if role == WordRole::Program {
            self.check_script_variables(resolved, ScriptKind::Executable)?;
        }
        if role == WordRole::Program && self.report_program_file(resolved) {
            self.add_virtual_environment(resolved, uses);
            return Ok(());
        }
        if self.use_share(path) {
            if is_redirection {
                uses.insert((PathUse::WrittenInPlace, path.clone()));
            } else if resolved.file.is_some() {
                uses.insert((PathUse::InPlace, path.clone()));
            }
            return Ok(());
        }
        let is_named = match resolved.is_directory() {
            true => {
                !self.is_protected(path)
                    && !self.working_directory.starts_with(path)
                    && !self.selector.is_within_credential(path)
            }
            false => resolved.is_file() && path.mount_point().is_none(),
        };
        if is_named && role == WordRole::Argument {
            self.named_paths.insert(path.clone());
        }
        let is_misplaced = resolved.is_file() && path.mount_point().as_ref() == Some(path);
        if path.mount_point().is_none() || is_misplaced {
            return self.add_system_path(resolved, role);
        }
        if matches!(role, WordRole::Argument | WordRole::OutputDirectory) || is_redirection {
            self.make_writable(resolved, uses);
        }
        if role == WordRole::Appended {
            uses.insert((PathUse::Appended, path.clone()));
        }
        if self.add_virtual_environment(resolved, uses) {
            return Ok(());
        }
        if role == WordRole::OutputDirectory {
            self.parent_directories.insert(path.clone());
            return Ok(());
        }
        if resolved.is_directory() {
            self.named_directories.insert(path.clone());
            return Ok(());
        }
        if !is_guess {
            self.parent_directories.extend(path.parent());
        }
        // The user has named the link, and may not know what is beside its target.
        let leaves_project = !self.selector.is_in_project(path) && resolved.link.is_some();
        if resolved.is_file() && role == WordRole::Overwritten {
            uses.insert((PathUse::Output, path.clone()));
        } else if resolved.is_file() {
            self.send(path.clone(), PathUse::Sent, uses);
            if !is_guess && !is_script(path) {
                self.check_template_variables(resolved);
            }
            let is_program = role == WordRole::Program;
            if self.selector.is_in_project(path) && (is_program || is_script(path)) {
                let directory = path.parent();
                let directory =
                    directory.filter(|it| self.selector.on_demand_ancestor(it).is_none());
                self.named_directories.extend(directory);
            } else if is_program && !leaves_project {
                self.script_directories.extend(path.parent());
            }
        }
        // A missing path may be the prefix of an index, as in `bowtie2 -x ref/genome`.
        if !is_redirection {
            let target = (!leaves_project).then_some(path);
            for named in resolved.link.iter().chain(target) {
                self.add_sidecars(named, path, uses)?;
            }
        }
        Ok(())
    }

    /// Warns about a credential that `is_sent`. Rejects a withheld file that the user has reached
    /// through a link with a harmless name, unless `--include` names the file itself.
    fn check_named(&mut self, resolved: &ResolvedPath, is_sent: bool) -> Result<(), CaptureError> {
        let exists = resolved.file.is_some();
        match self.classify(resolved)? {
            NamedPath::Trash if exists => Err(CaptureError::InTrash(resolved.path.clone())),
            NamedPath::Credential
                if exists && is_sent && self.virtual_environment_of(&resolved.path).is_none() =>
            {
                let shown = resolved.path.display_from(&self.working_directory);
                self.warnings.insert(named_credential_warning(&shown));
                Ok(())
            }
            NamedPath::Disguised {
                reason,
                link,
                target,
            } if (reason != WithheldFileReason::Excluded || (exists && is_sent))
                && !self.is_included(&target, &link) =>
            {
                Err(CaptureError::LinkToWithheldFile {
                    reason,
                    link,
                    target,
                })
            }
            _ => Ok(()),
        }
    }

    /// Whether `--include` sends a path, other than by way of `link`.
    fn is_included(&mut self, path: &WorkspacePath, link: &WorkspacePath) -> bool {
        self.request.includes.iter().any(|include| {
            let text = include.as_os_str().as_bytes();
            let included = self.file_system.resolve(&self.working_directory, text);
            included.is_some_and(|it| {
                path.starts_with(&it.path)
                    && !it.detours.contains(link)
                    && matches!(
                        self.selector.withholds_link_target(path, false, &it.path),
                        Ok(None)
                    )
            })
        })
    }

    pub(super) fn classify(&mut self, resolved: &ResolvedPath) -> Result<NamedPath, CaptureError> {
        let links = self.file_system.links_of(resolved);
        Ok(self.selector.classify_named(&links, &resolved.path)?)
    }

    fn add_path(
        &mut self,
        base: &[u8],
        text: &[u8],
        role: WordRole,
        uses: &mut PathUses,
    ) -> Result<(), CaptureError> {
        if role == WordRole::Text {
            return self.add_guess(base, text, role, uses);
        }
        match self.resolve_known_part(base, text, role) {
            Some((resolved, _)) if self.leaves_missing_directory(&resolved) => {
                self.add_guess(base, text, role, uses)
            }
            Some((resolved, role)) => self.add_known_part(&resolved, text, role, uses),
            None => Ok(()),
        }
    }

    /// Adds what `text` has been resolved to. The user has not named the directory of a file whose
    /// name is computed, so that is only listed.
    fn add_known_part(
        &mut self,
        resolved: &ResolvedPath,
        text: &[u8],
        role: WordRole,
        uses: &mut PathUses,
    ) -> Result<(), CaptureError> {
        let path = &resolved.path;
        if !text.contains(&UNKNOWN) || !resolved.is_directory() {
            return self.add_resolved(resolved, role, uses);
        }
        if role != WordRole::Input {
            return self.add_resolved(resolved, WordRole::OutputDirectory, uses);
        }
        let was_named = self.named_directories.contains(path);
        self.add_resolved(resolved, role, uses)?;
        if !was_named && self.named_directories.remove(path) {
            self.parent_directories.insert(path.clone());
        }
        Ok(())
    }

    /// Adds what a glob matches. It overrides no rule, since the shell may expand it elsewhere or not at all.
    fn add_match(
        &mut self,
        base: &[u8],
        text: &[u8],
        role: WordRole,
        uses: &mut PathUses,
    ) -> Result<(), CaptureError> {
        if let Some(resolved) = self.resolve_after_cd(base, text)
            // These get an error that names the link.
            && !matches!(self.classify(&resolved)?, NamedPath::Disguised { .. })
            && self.is_withheld_unless_named(&resolved)?
        {
            uses.extend(resolved.route().map(|path| (PathUse::Visible, path)));
            return Ok(());
        }
        // The user has named neither the link nor what is behind it, so tasks have to ask for those files.
        let is_linked_outside = self.resolve_after_cd(base, text).is_some_and(|it| {
            it.is_directory()
                && !self.selector.is_in_project(&it.path)
                && it
                    .link
                    .is_some_and(|link| self.selector.is_in_project(&link))
        });
        match is_linked_outside {
            true => self.add_path(base, text, WordRole::OutputDirectory, uses),
            false => self.add_path(base, text, role, uses),
        }
    }

    /// Adds text that may or may not be meant as a path. What is withheld becomes a placeholder.
    fn add_guess(
        &mut self,
        base: &[u8],
        text: &[u8],
        role: WordRole,
        uses: &mut PathUses,
    ) -> Result<(), CaptureError> {
        let Some((resolved, role)) = self.resolve_known_part(base, text, role) else {
            return Ok(());
        };
        let is_withheld = self.needs_own_name(&resolved)?
            || self.is_withheld_unless_named(&resolved)?
            || (role == WordRole::Text && self.needs_whole_word(&resolved));
        if !is_withheld {
            return self.add_known_part(&resolved, text, role, uses);
        }
        if resolved.file.is_some() {
            uses.extend(resolved.route().map(|path| (PathUse::Visible, path)));
        }
        Ok(())
    }

    fn resolve_known_part(
        &mut self,
        base: &[u8],
        text: &[u8],
        role: WordRole,
    ) -> Option<(ResolvedPath, WordRole)> {
        // Of `../out/$RANDOM.txt`, only the directory is known.
        let (text, role) = match text.iter().position(|byte| *byte == UNKNOWN) {
            Some(_) if role == WordRole::Text => return None,
            Some(end) if matches!(role, WordRole::Input | WordRole::Program) => {
                (directory_part(&text[..end]), WordRole::Input)
            }
            Some(end) if matches!(role, WordRole::Overwritten | WordRole::Appended) => {
                (directory_part(&text[..end]), WordRole::OutputDirectory)
            }
            Some(end) => (directory_part(&text[..end]), WordRole::Argument),
            None => (text, role),
        };
        Some((self.resolve_after_cd(base, text)?, role))
    }

    fn send(&mut self, path: WorkspacePath, path_use: PathUse, uses: &mut PathUses) {
        let is_in_place = self.use_share(&path);
        let path_use = if is_in_place {
            PathUse::InPlace
        } else {
            path_use
        };
        uses.insert((path_use, path));
    }

    /// Sends what `path` leads to, if that is a regular file that a workspace can hold.
    pub(super) fn send_target(
        &mut self,
        path: &WorkspacePath,
        path_use: PathUse,
        uses: &mut PathUses,
    ) {
        let Some(target) = self.file_system.follow(path) else {
            return;
        };
        uses.extend(target.route().map(|path| (PathUse::Visible, path)));
        if target.is_file() && self.check_file_location(&target.path).is_ok() {
            self.send(target.path, path_use, uses);
        }
    }

    fn check_file_location(&self, path: &WorkspacePath) -> Result<(), CaptureError> {
        match path.mount_point() {
            Some(mount_point) if mount_point != *path => Ok(()),
            _ => Err(CaptureError::UnsupportedLocation(path.clone())),
        }
    }

    /// Sends a named directory. What the selector withholds in it becomes a placeholder.
    pub(super) fn add_tree(
        &mut self,
        resolved: &ResolvedPath,
        uses: &mut PathUses,
    ) -> Result<(), CaptureError> {
        let root = &resolved.path;
        for link in self.file_system.links_of(resolved) {
            self.selector.note_link(&link);
        }
        let mut pending = vec![(root.clone(), false)];
        while let Some((directory, is_withheld)) = pending.pop() {
            if self.use_share(&directory) {
                continue;
            }
            let children = self.children(&directory, usize::MAX).unwrap_or_default();
            uses.insert((PathUse::Listed, directory));
            for (path, file) in children {
                let is_directory = file.file_type.is_dir();
                let reason = self
                    .selector
                    .withholds_entry(&path, is_directory, Some(root))?;
                let is_withheld = is_withheld || reason.is_some();
                if is_directory {
                    let is_listed = match self.file_system.directory_kind(&path) {
                        _ if reason == Some(WithheldFileReason::HiddenInHome) => false,
                        DirectoryKind::VirtualEnvironment => false,
                        // A tagged cache is sent when a task lists it. The others would appear empty.
                        DirectoryKind::Cache => path.file_name().is_some_and(is_cache_name),
                        DirectoryKind::Ordinary | DirectoryKind::VersionControl => true,
                    };
                    pending.extend(is_listed.then_some((path, is_withheld)));
                } else if file.file_type.is_file() && !is_withheld {
                    self.send(path, PathUse::Sent, uses);
                } else if file.file_type.is_symlink()
                    && !is_withheld
                    && self.follows_link(&path, root)?
                {
                    self.send_target(&path, PathUse::Sent, uses);
                }
            }
        }
        Ok(())
    }

    /// Whether a link in the tree at `root` is a reason to send its target.
    fn follows_link(
        &mut self,
        link: &WorkspacePath,
        root: &WorkspacePath,
    ) -> Result<bool, CaptureError> {
        let Some(target) = self.file_system.follow(link).filter(ResolvedPath::is_file) else {
            return Ok(false);
        };
        // A file in a shared directory is used in place, and not sent.
        Ok(self.offered_share_of(&target.path).is_some()
            || (self
                .selector
                .withholds_link_target(&target.path, false, root)?)
            .is_none())
    }

    /// Returns the matches relative to `base`, and lists the directories that bash reads for them.
    pub(super) fn expand_glob(
        &mut self,
        base: &[u8],
        pattern: &ShellPattern,
        uses: &mut PathUses,
    ) -> Vec<Vec<u8>> {
        let is_absolute = pattern.literal().starts_with(b"/");
        let mut matches = vec![if is_absolute { b"/" } else { b"." }.to_vec()];
        for component in pattern.components() {
            let mut longer_matches = Vec::new();
            for prefix in &matches {
                let names = if component.is_glob() {
                    self.matching_names(base, prefix, &component, uses)
                } else {
                    vec![component.literal()]
                };
                let join = |name: &Vec<u8>| [prefix.as_slice(), b"/", name].concat();
                longer_matches.extend(names.iter().map(join));
            }
            matches = longer_matches;
        }
        matches.retain(|path| {
            let resolved = self.resolve_after_cd(base, path);
            resolved.is_some_and(|it| it.file.is_some() || it.link.is_some())
        });
        matches
    }

    fn matching_names(
        &mut self,
        base: &[u8],
        directory: &[u8],
        glob: &ShellPattern,
        uses: &mut PathUses,
    ) -> Vec<Vec<u8>> {
        let resolved = self.resolve_after_cd(base, directory);
        let Some(resolved) = resolved.filter(|it| it.is_directory() && !it.path.is_root()) else {
            return Vec::new();
        };
        uses.extend(resolved.route().map(|path| (PathUse::Visible, path)));
        let directory = resolved.path;
        let names = self.file_system.names(&directory).unwrap_or_default();
        let is_private = is_temporary_directory(&directory) && directory != self.working_directory;
        if directory.mount_point().is_none() {
            self.warn_about_system_directory(&directory);
        } else if self.use_share(&directory) {
            // The node lists the real directory.
        } else if is_private {
            uses.insert((PathUse::Filtered, directory));
            self.warnings.insert(
                "where a wildcard is used in `/tmp`, tasks see only the files that the command names"
                    .to_owned(),
            );
        } else {
            uses.insert((PathUse::Listed, directory));
        }
        let prefix = glob.literal_prefix();
        let candidates = names_with_prefix(&names, &prefix).iter();
        let visible = candidates.filter(|name| !name.starts_with(b".") || !prefix.is_empty());
        visible.filter(|name| glob.matches(name)).cloned().collect()
    }

    /// Returns whether the path is part of a virtual environment. Unless the job's environment
    /// covers that, its use then fails on a placeholder rather than fall back on the node's
    /// interpreter.
    fn add_virtual_environment(&mut self, resolved: &ResolvedPath, uses: &mut PathUses) -> bool {
        let Some(environment) = self.virtual_environment_of(&resolved.path) else {
            return false;
        };
        let parts = ["pyvenv.cfg", "bin/python", "bin/python3"].into_iter();
        let parts = parts.filter_map(|it| self.file_system.resolve(&environment, it.as_bytes()));
        for part in parts {
            uses.extend(part.route().map(|path| (PathUse::Visible, path)));
        }
        true
    }

    /// The virtual environment that contains `path`, unless the user works inside it.
    pub(super) fn virtual_environment_of(&mut self, path: &WorkspacePath) -> Option<WorkspacePath> {
        let kind = DirectoryKind::VirtualEnvironment;
        let environment = self.file_system.enclosing(path, kind);
        environment.filter(|it| !self.working_directory.starts_with(it))
    }

    fn add_system_path(
        &mut self,
        resolved: &ResolvedPath,
        role: WordRole,
    ) -> Result<(), CaptureError> {
        if !self.uses_submitters_software() {
            return Ok(());
        }
        if resolved.is_directory() && !resolved.path.is_root() {
            self.warn_about_system_directory(&resolved.path);
        }
        let is_data = resolved.file.as_ref().is_some_and(|it| !it.is_executable());
        if !is_data {
            // An unknown wrapper may run it, as in `strace /usr/bin/sim`.
            self.report_program_file(resolved);
        }
        if !resolved.is_file() || !is_data || role == WordRole::Overwritten {
            return Ok(());
        }
        let added = self.add_system_file(resolved);
        if role == WordRole::Text {
            Ok(())
        } else {
            added
        }
    }

    fn add_system_file(&mut self, resolved: &ResolvedPath) -> Result<(), CaptureError> {
        let is_in = |path: &WorkspacePath, top: &[u8]| path.components().next() == Some(top);
        // The node may lack a link such as `/etc/os-release`, or have it lead elsewhere.
        let link = resolved.link.as_ref().filter(|link| is_in(link, b"etc"));
        let path = link.unwrap_or(&resolved.path);
        if !resolved.is_file() || !(is_in(path, b"etc") || is_in(path, b"usr")) {
            return Err(CaptureError::UnsupportedLocation(path.clone()));
        }
        self.system_files
            .insert(path.clone(), resolved.path.clone());
        Ok(())
    }

    fn warn_about_system_directory(&mut self, directory: &WorkspacePath) {
        if self.uses_submitters_software() {
            self.warnings.insert(format!(
                "`{directory}` is a system directory, so tasks see the node's own, or only the \
                 part of it that is shipped"
            ));
        }
    }
}

/// Splits `a.b.c` into `a.b` and `c`. A leading dot starts no extension.
pub(super) fn split_extension(name: &[u8]) -> Option<(&[u8], &[u8])> {
    let dot = name.iter().rposition(|byte| *byte == b'.')?;
    (dot > 0).then(|| (&name[..dot], &name[dot + 1..]))
}

/// Whether a file has the extension of a script.
pub fn is_script(path: &WorkspacePath) -> bool {
    path.file_name()
        .is_some_and(|it| has_extension(it, SCRIPT_EXTENSIONS))
}

/// Whether a name has one of the `extensions`, which are separated by spaces.
pub(super) fn has_extension(name: &[u8], extensions: &str) -> bool {
    let mut known = extensions.split(' ');
    split_extension(name).is_some_and(|(_, extension)| known.any(|it| it.as_bytes() == extension))
}

/// The text up to and including its last `/`.
pub(super) fn directory_part(text: &[u8]) -> &[u8] {
    let slash = text.iter().rposition(|byte| *byte == b'/');
    &text[..slash.map_or(0, |slash| slash + 1)]
}

/// The number in `/dev/fd/N` or `/proc/PID/fd/N`.
fn descriptor_number(path: &WorkspacePath) -> Option<u32> {
    let mut from_end = path.components().rev();
    let (number, directory) = (from_end.next()?, from_end.next()?);
    let is_descriptor = directory == b"fd" && is_kernel_path(path);
    is_descriptor.then(|| str::from_utf8(number).ok()?.parse().ok())?
}

/// The text of a path from the working directory, if `text` is used after `cd` to `directory`.
pub(super) fn join_after_cd(directory: &[u8], text: &[u8]) -> Vec<u8> {
    match directory.is_empty() || text.is_empty() || text.starts_with(b"/") {
        true => text.to_vec(),
        false => [directory, b"/", text].concat(),
    }
}
