//! What a single program needs: the links to it, its prefix, its libraries or its interpreter, and
//! the programs that it names if it is a shell script.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use swarm_protocol::check_command;
use swarm_workspace::capture::script_references;

use super::{ProgramSelection, ProgramSource, ProgramUse};
use crate::infer::paths::{
    LinkRoute, file_name, is_executable, is_standard_directory, is_system_path,
};
use crate::infer::program_file::{ProgramFormat, read_script};
use crate::infer::{InferenceError, stubs};
use crate::prefix::credentials::{is_within_credential, withholds_unnamed};
use crate::prefix::resolve_shim;
use crate::{InstallationPrefix, PrefixError, is_shim};

/// Where programs are installed on macOS, often with the user as their owner.
const MACOS_SOFTWARE_DIRECTORIES: [&str; 5] = [
    "/Applications",
    "/Library",
    "/nix",
    "/opt/homebrew",
    "/opt/local",
];
/// What marks a file as a shell script although it has no `#!` line.
const SHELL_SCRIPT_EXTENSIONS: [&str; 3] = ["bash", "sh", "zsh"];
/// A program that another one may or may not run.
const MENTIONED: ProgramUse = ProgramUse {
    is_required: false,
    source: ProgramSource::Program,
};

impl ProgramSelection<'_> {
    /// Adds the program for a word of a shell line, and returns whether there is one.
    pub(super) fn add_program(
        &mut self,
        word: &str,
        program_use: ProgramUse,
    ) -> Result<bool, InferenceError> {
        let is_path = word.contains('/');
        let Some(path) = self.locate(word) else {
            // A missing file elsewhere may be one that the task creates.
            let directory = Path::new(word).parent().filter(|_| is_path);
            if program_use.is_required && directory.is_none_or(is_standard_directory) {
                let name = file_name(Path::new(word));
                self.missing_programs.insert(name.to_owned());
            }
            return Ok(false);
        };
        if is_path && program_use.source != ProgramSource::Program {
            self.add_alias(&path);
        }
        let name = Some(word).filter(|_| !is_path);
        self.add_program_at(&path, name, program_use)?;
        Ok(true)
    }

    /// The file that a shell would run for a word.
    pub(super) fn locate(&self, word: &str) -> Option<PathBuf> {
        if word.contains('/') {
            return Some(self.working_directory.join(word)).filter(|it| it.is_file());
        }
        let is_program = |path: &PathBuf| fs::metadata(path).is_ok_and(|it| is_executable(&it));
        let paths = self.search_path().into_iter().map(|it| it.join(word));
        let alias = self.aliases.get(word).cloned();
        alias.into_iter().chain(paths).find(is_program)
    }

    /// Makes a program available under its file name, because without a workspace, a command can
    /// only be a name.
    pub(super) fn add_alias(&mut self, program: &Path) {
        let name = file_name(program);
        if self.request.has_workspace || name.is_empty() {
            return;
        }
        let first = self
            .aliases
            .entry(name.to_owned())
            .or_insert_with(|| program.to_owned());
        if first == program {
            self.wrappers
                .insert(name.to_owned(), stubs::wrapper(program, None));
        } else {
            self.warnings.insert(format!(
                "two programs are named `{name}`; tasks find `{}`, and need the full path for `{}`",
                first.display(),
                program.display()
            ));
        }
    }

    /// `name` is the one under which the program was found in `PATH`.
    fn add_program_at(
        &mut self,
        path: &Path,
        name: Option<&str>,
        program_use: ProgramUse,
    ) -> Result<(), InferenceError> {
        let Some(route) = self.root.route(path) else {
            return Ok(());
        };
        // Links are resolved, or a script that names `../bin/itself` would never be finished.
        let first_link = route.links.iter().find(|link| !link.is_dir());
        let location = first_link.unwrap_or(&route.target).clone();
        if !self.visited_programs.insert((location, program_use)) {
            return Ok(());
        }
        if !self.is_linux {
            return self.add_macos_program(path, &route, program_use);
        }
        match self.shim_target(path) {
            Ok(None) => {}
            Ok(Some(real)) => return self.add_shim(&route, &real, name, program_use),
            Err(error) if program_use.is_required => return Err(error.into()),
            // It fails on this machine as well, and gets a stub.
            Err(_) => return Ok(()),
        }
        if let Some(prefix) = InstallationPrefix::of_program(path, self.request.shell) {
            match prefix.check_inferred(self.prefix_options()) {
                Err(PrefixError::Unconfirmed { path }) if self.is_named(&path) => {
                    self.add_prefix(&prefix)?
                }
                Err(error) if program_use.is_required => return Err(error.into()),
                Err(error) => drop(
                    self.warnings
                        .insert(format!("{error}, so it is not shipped")),
                ),
                Ok(()) => self.add_prefix(&prefix)?,
            }
        }
        if program_use.is_required {
            self.require_installed(&route, name);
        }
        self.add_user_packages(path, &route.target)?;
        self.add_program_file(&route, program_use)
    }

    fn shim_target(&mut self, program: &Path) -> Result<Option<PathBuf>, PrefixError> {
        if !self.shim_targets.contains_key(program)
            && let Some(target) = resolve_shim(program, self.request.shell)?
        {
            self.shim_targets.insert(program.to_owned(), target);
        }
        Ok(self.shim_targets.get(program).cloned())
    }

    /// Replaces a version manager's shim with a script that does what the shim would do now.
    fn add_shim(
        &mut self,
        shim: &LinkRoute,
        real: &Path,
        name: Option<&str>,
        program_use: ProgramUse,
    ) -> Result<(), InferenceError> {
        let directory = real.parent().filter(|it| !is_standard_directory(it));
        let wrapper = stubs::wrapper(real, directory);
        match name {
            Some(name) => drop(self.wrappers.insert(name.to_owned(), wrapper)),
            None => {
                let file = shim.paths().find(|it| !it.is_dir()).unwrap_or(&shim.target);
                for link in shim.links.iter().take_while(|it| *it != file) {
                    self.add_file(link);
                }
                if !is_system_path(file) {
                    self.files.add_single_file(file, wrapper);
                }
            }
        }
        self.add_program_at(real, name, program_use)
    }

    /// Ships only the user's own scripts. Nodes must have the other programs.
    fn add_macos_program(
        &mut self,
        path: &Path,
        route: &LinkRoute,
        program_use: ProgramUse,
    ) -> Result<(), InferenceError> {
        let name = file_name(path);
        let is_managed = InstallationPrefix::of_program(path, self.request.shell).is_some()
            || is_shim(path, self.request.shell);
        if is_managed {
            self.warnings.insert(format!(
                "`{name}` and its packages cannot be shipped from macOS, so nodes use their own"
            ));
        } else if self.is_users_own(&route.target) {
            return self.add_program_file(route, program_use);
        }
        if program_use.is_required && check_command(name).is_ok() {
            self.installed_programs
                .insert(name.to_owned(), route.target.clone());
        }
        Ok(())
    }

    fn is_users_own(&self, program: &Path) -> bool {
        let is_installed = is_system_path(program)
            || MACOS_SOFTWARE_DIRECTORIES
                .iter()
                .any(|it| program.starts_with(it));
        let user = rustix::process::getuid().as_raw();
        let is_owned = fs::metadata(program).is_ok_and(|it| it.uid() == user);
        !is_installed && (is_owned || program.starts_with(&self.working_directory))
    }

    /// Notes which program a node needs in order to use its own copy.
    fn require_installed(&mut self, route: &LinkRoute, name: Option<&str>) {
        let mut files = route.paths().filter(|it| !it.is_dir());
        let Some(file) = files.find(|it| is_system_path(it)) else {
            return;
        };
        let is_found_by_name =
            file.parent().is_some_and(is_standard_directory) || name == Some(file_name(file));
        if !is_found_by_name {
            self.is_machine_specific = true;
        } else if check_command(file_name(file)).is_ok() {
            self.installed_programs
                .insert(file_name(file).to_owned(), route.target.clone());
        }
    }

    fn add_program_file(
        &mut self,
        route: &LinkRoute,
        program_use: ProgramUse,
    ) -> Result<(), InferenceError> {
        let file = &route.target;
        let is_system = is_system_path(file);
        let format = match ProgramFormat::read(file) {
            Ok(format) => format,
            // A program can be executable without being readable.
            Err(_) if is_system => ProgramFormat::Data,
            Err(source) if program_use.is_required => {
                return Err(InferenceError::read(file, source));
            }
            Err(_) => return Ok(()),
        };
        if format == ProgramFormat::MachO {
            return match program_use.is_required {
                true => Err(InferenceError::MachOProgram(file.clone())),
                false => Ok(()),
            };
        }
        if self.is_mentioned(program_use) {
            if let Some(warning) = self.refusal(route, &format) {
                self.warnings.insert(warning);
                return Ok(());
            }
            if !self.is_shippable_program(route, &format) {
                // With a workspace, a task that needs the file misses it, and the user decides.
                if !self.request.has_workspace {
                    self.warnings.insert(format!(
                        "`{}`, which a script names, is not shipped, because it is excluded or not a program; \
                         name it in the `with` option if tasks need it",
                        file.display()
                    ));
                }
                return Ok(());
            }
        }
        // A link with a harmless name may come from a cloned repository.
        let is_disguised = route.links.iter().any(|link| !is_within_credential(link))
            && is_within_credential(file)
            && format != ProgramFormat::Elf
            && !self.is_in_workspace(file);
        if is_disguised && !is_system {
            return Err(InferenceError::Credential(file.clone()));
        }
        // The programs that it runs are shipped in any case, for when the user agrees to send it.
        if !(self.is_mentioned(program_use) && self.unshipped_scripts.contains(file)) {
            self.add_route(route, &format, program_use.source);
        }
        if format == ProgramFormat::Elf && self.is_linux {
            self.is_machine_specific |= !is_system;
            self.add_program_libraries(file);
        }
        if let ProgramFormat::Script(interpreters) = &format {
            let interpreter_use = ProgramUse {
                // A node's own copy of a system's script may have another interpreter.
                is_required: program_use.is_required && !is_system,
                source: ProgramSource::Program,
            };
            for interpreter in interpreters {
                self.add_mentioned_word(file, interpreter, interpreter_use)?;
            }
        }
        // A script that stays on this machine never runs.
        let stays_here = self.is_mentioned(program_use)
            && self.is_in_workspace(file)
            && !self.is_named(file)
            && withholds_unnamed(self.request.shell, file).is_some();
        if format.is_shell_script() && !stays_here {
            self.add_mentioned_programs(file)?;
        }
        Ok(())
    }

    /// Whether a script has named the program, and not the user.
    const fn is_mentioned(&self, program_use: ProgramUse) -> bool {
        match program_use.source {
            ProgramSource::Program => true,
            // The guesses of a job file come from its scripts.
            ProgramSource::Command => !program_use.is_required && !self.request.has_workspace,
            ProgramSource::Named => false,
        }
    }

    /// Whether a file that a script names is a program which the user has not excluded. A shell
    /// takes any text for a program.
    fn is_shippable_program(&self, route: &LinkRoute, format: &ProgramFormat) -> bool {
        let file = &route.target;
        let is_withheld = || withholds_unnamed(self.request.shell, file).is_some();
        // Unlike its scripts, the project's binaries are shipped and not sent.
        if *format == ProgramFormat::Elf && self.is_in_workspace(file) {
            return self.files.provides(file) || self.is_named(file) || !is_withheld();
        }
        if self.is_chosen(file) {
            return true;
        }
        let is_program = matches!(format, ProgramFormat::Script(_))
            || SHELL_SCRIPT_EXTENSIONS
                .iter()
                .any(|it| file.extension() == Some(it.as_ref()))
            || (*format == ProgramFormat::Elf
                && fs::metadata(file).is_ok_and(|it| is_executable(&it)));
        is_program && !is_withheld()
    }

    /// The warning for a file that a script names, and that must stay on this machine.
    fn refusal(&self, route: &LinkRoute, format: &ProgramFormat) -> Option<String> {
        let file = route.target.display();
        if self.may_be_private(route, format) {
            return Some(format!(
                "`{file}`, which a script names, is not shipped, because it may hold credentials"
            ));
        }
        let is_withheld = self.request.for_volunteers
            && *format != ProgramFormat::Elf
            && !self.is_chosen(&route.target)
            && !self.is_on_path(route);
        is_withheld.then(|| format!(
            "`{file}`, which a script names, is not shipped to volunteers; name it in the `with` option \
             if it may be public"
        ))
    }

    /// Whether a file is like `~/.bashrc` or `.env`, which scripts read for their variables.
    fn may_be_private(&self, route: &LinkRoute, format: &ProgramFormat) -> bool {
        let is_program = fs::metadata(&route.target).is_ok_and(|it| is_executable(&it));
        let is_private = |path: &PathBuf| {
            let in_home = self
                .home
                .as_ref()
                .and_then(|home| path.strip_prefix(home).ok());
            let has_hidden_name = file_name(path).starts_with('.');
            // Programs are installed in directories such as `~/.local`.
            let is_hidden = match is_program {
                true => has_hidden_name && !path.is_dir() && *format != ProgramFormat::Elf,
                false => {
                    has_hidden_name
                        || in_home.is_some_and(|it| it.to_string_lossy().starts_with('.'))
                }
            };
            (is_hidden || is_within_credential(path))
                && !self.files.provides(path)
                && !self.is_in_workspace(path)
        };
        route.paths().any(is_private)
    }

    /// Whether a file is the system's, is named by the user, or is left to the workspace.
    fn is_chosen(&self, file: &Path) -> bool {
        let mut required = self.request.programs.iter().filter(|it| it.is_required);
        is_system_path(file)
            || self.files.provides(file)
            || self.is_in_workspace(file)
            || self.is_named(file)
            || required.any(|it| self.runs(&it.name, file))
    }

    fn is_on_path(&self, route: &LinkRoute) -> bool {
        route
            .paths()
            .any(|it| self.runs(file_name(it), &route.target))
    }

    /// Whether a shell would run `file` for the command `word`.
    fn runs(&self, word: &str, file: &Path) -> bool {
        self.locate(word)
            .and_then(|it| self.root.resolve(&it))
            .is_some_and(|it| it == file)
    }

    fn is_in_workspace(&self, path: &Path) -> bool {
        self.request.has_workspace && path.starts_with(&self.working_directory)
    }

    /// Adds a program's file, and the links on the way to it.
    fn add_route(&mut self, route: &LinkRoute, format: &ProgramFormat, source: ProgramSource) {
        // A workspace has the files that the command names, and small ones such as scripts.
        let is_sent = match source {
            ProgramSource::Command => true,
            ProgramSource::Program => *format != ProgramFormat::Elf,
            ProgramSource::Named => false,
        };
        for path in route.paths() {
            if is_system_path(path) && !path.is_dir() {
                self.system.programs.insert(path.clone());
            } else if !(is_sent && self.is_in_workspace(path)) {
                self.add_file(path);
            }
        }
    }

    pub(super) fn add_program_libraries(&mut self, program: &Path) {
        let libraries = self.libraries.libraries_of(program).unwrap_or_default();
        libraries.found.iter().for_each(|it| self.add_library(it));
        for name in libraries.missing {
            self.warnings.insert(format!(
                "`{}` needs the library `{}`, which was not found and is not shipped",
                program.display(),
                name.display()
            ));
        }
    }

    fn add_mentioned_programs(&mut self, script: &Path) -> Result<(), InferenceError> {
        let text = read_script(script).map_err(|source| InferenceError::read(script, source))?;
        let variables = self.request.variables;
        let references = script_references(script, &text, variables, &self.working_directory);
        for path in references.paths.iter().filter(|path| path.is_file()) {
            self.note_mention(script, path);
            self.add_program_at(path, None, MENTIONED)?;
        }
        for name in &references.names {
            self.add_mentioned_word(script, name, MENTIONED)?;
        }
        Ok(())
    }

    /// Adds the program for a word of a `script`, which may be a name or a path.
    fn add_mentioned_word(
        &mut self,
        script: &Path,
        word: &str,
        program_use: ProgramUse,
    ) -> Result<(), InferenceError> {
        if let Some(path) = self.locate(word) {
            self.note_mention(script, &path);
        }
        self.add_program(word, program_use).map(drop)
    }

    /// Leaves a personal script to the workspace if the mention of its `path` comes from there. Anyone may
    /// have written the project's scripts, and a mention need not be a use.
    fn note_mention(&mut self, script: &Path, path: &Path) {
        let Some(route) = self.root.route(path) else {
            return;
        };
        let is_from_workspace =
            self.is_in_workspace(script) || self.unshipped_scripts.contains(script);
        if is_from_workspace
            && self.is_personal_script(path, &route)
            && !self.is_on_path(&route)
            && !self.is_chosen(&route.target)
        {
            self.unshipped_scripts.insert(route.target);
        }
    }

    /// Whether a program is a text file of the user outside any installation. Those tend to hold passwords.
    fn is_personal_script(&self, program: &Path, route: &LinkRoute) -> bool {
        let shell = self.request.shell;
        self.is_users_own(&route.target)
            && ProgramFormat::read(&route.target).is_ok_and(|it| it != ProgramFormat::Elf)
            && InstallationPrefix::of_program(program, shell).is_none()
            && !is_shim(program, shell)
    }
}
