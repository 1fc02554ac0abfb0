//! Looks in the user's scripts for variables that tasks do not get.
//!
//! A shell expands a missing variable to nothing, so a script would carry on with an empty password.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use swarm_protocol::workspace::WorkspacePath;

use super::file_system::{ResolvedPath, local_path};
use super::plan::WorkspacePlanner;
use super::programs::shell_code;
use super::{CaptureError, WithheldReason, shell};
use crate::quiet_open::open_quietly;

/// Larger files are programs or self-extracting archives, rather than scripts that users write.
const SCRIPT_BYTES_MAX: u64 = 1_000_000;
/// Of a job's named files, this many of at most this size are searched for references to credentials.
const TEMPLATES_MAX: usize = 64;
const TEMPLATE_BYTES_MAX: u64 = 64 << 10;
/// How shell code reads a variable whose name is a value, or selects some from a list of all.
const INDIRECT_EXPANSIONS: [&str; 13] = [
    "${!",
    "compgen -",
    "declare -n",
    "declare -p",
    "declare -x",
    "env >",
    "env |",
    "env)",
    "env|",
    "eval ",
    "export -p",
    "local -n",
    "printenv ",
];
/// The programs that take code as an argument, without their version numbers.
const INTERPRETERS: [&str; 10] = [
    "Rscript", "awk", "gawk", "jq", "mawk", "node", "perl", "php", "python", "ruby",
];
/// How a line asks for the bytecode that Python otherwise writes in passing. With `-b`, it goes beside its source.
const BYTECODE_COMPILER: &str = "-m compileall";
/// How a Makefile runs `nproc`.
const MAKEFILE_CPU_COUNTS: [&str; 2] = ["$(shell nproc", "$$(nproc"];
/// The files that `make` runs unasked, in order of preference.
pub(super) const MAKEFILE_NAMES: [&[u8]; 3] = [b"GNUmakefile", b"makefile", b"Makefile"];

/// How a line runs a file.
#[derive(Clone, Copy)]
pub(super) enum ScriptKind {
    /// It passes the file to a shell.
    Shell,
    /// It passes the file to another interpreter.
    Interpreted,
    /// The file's first line says what it is.
    Executable,
}

impl WorkspacePlanner<'_> {
    /// Fails if a script, or one that it runs by its path, expands a withheld credential, and warns
    /// about other withheld variables. Installed programs are not examined.
    pub(super) fn check_script_variables(
        &mut self,
        script: &ResolvedPath,
        kind: ScriptKind,
    ) -> Result<(), CaptureError> {
        let is_small = script.is_file()
            && script
                .file
                .as_ref()
                .is_some_and(|it| it.len() <= SCRIPT_BYTES_MAX);
        let is_own = is_small
            && script.path.mount_point().is_some()
            && self.virtual_environment_of(&script.path).is_none()
            && !(self.uses_submitters_software() && self.is_from_environment(script));
        if !is_own || !self.checked_scripts.insert(script.path.clone()) {
            return Ok(());
        }
        let text = read_start(local_path(&script.path), SCRIPT_BYTES_MAX);
        let code = match kind {
            ScriptKind::Shell => &text[..],
            ScriptKind::Interpreted => &[],
            ScriptKind::Executable => shell_code(&text),
        };
        let analysis = shell::analyze(code, &self.request.shell_environment());
        self.task_variables
            .extend(analysis.task_variables.iter().cloned());
        let user = format!(
            "the script `{}`",
            script.path.display_from(&self.working_directory)
        );
        let is_other_language = match kind {
            ScriptKind::Shell => false,
            ScriptKind::Interpreted => true,
            ScriptKind::Executable => text.strip_prefix(b"#!").is_some_and(|it| it != code),
        };
        if is_other_language {
            self.check_unparsed_code(&user, &text);
        } else if text.contains(&0) {
            // A compiled program has the names that it passes to `getenv` among its strings.
            let path = script.path.display_from(&self.working_directory);
            self.warn_about_mentioned_variables(&format!("the program `{path}`"), &text);
        }
        // A script may never get there, or erase only its temporary files.
        if let Some(program) = analysis.secure_eraser() {
            self.warnings.insert(format!(
                "in {user}, {}",
                CaptureError::SecureErasure(program)
            ));
        }
        self.check_inline_code(&user, code, &analysis);
        for name in &analysis.unset_variables {
            match self.request.environment.withheld.get(name) {
                Some(
                    &reason @ (WithheldReason::CredentialName | WithheldReason::CredentialValue),
                ) => {
                    return Err(CaptureError::Withheld {
                        user,
                        name: name.clone(),
                        reason,
                    });
                }
                Some(reason) => {
                    self.warnings.insert(format!(
                        "{user} uses `{name}`, which is not passed on to tasks ({reason})"
                    ));
                }
                None => {}
            }
        }
        let directory = script.path.parent().unwrap_or_else(WorkspacePath::root);
        let working_directory = self.working_directory.clone();
        let nested_paths = analysis.words.iter().flat_map(|word| {
            shell::candidate_paths(word, local_path(&directory), local_path(&working_directory))
        });
        for path in nested_paths {
            let path = path.as_os_str().as_bytes();
            if let Some(nested) = self.file_system.resolve(&working_directory, path) {
                self.check_script_variables(&nested, ScriptKind::Executable)?;
            }
        }
        Ok(())
    }

    /// Checks the shell code of `user` for what it may pass to an interpreter, as with `python -c`,
    /// or evaluate itself.
    pub(super) fn check_inline_code(
        &mut self,
        user: &str,
        code: &[u8],
        analysis: &shell::LineAnalysis,
    ) {
        let is_interpreter = |program: &String| {
            INTERPRETERS
                .contains(&program.trim_end_matches(|it: char| it.is_ascii_digit() || it == '.'))
        };
        if analysis
            .programs
            .iter()
            .chain(&analysis.required_programs)
            .any(is_interpreter)
        {
            self.check_unparsed_code(user, code);
        }
        // The caller knows whether it has chosen the number that this prints.
        if analysis.programs.contains("nproc") {
            self.programs.insert("nproc", false);
        }
        let code = String::from_utf8_lossy(code);
        self.warn_about_computed_names(user, &code);
        if code.contains(BYTECODE_COMPILER) && !code.contains(" -b") {
            self.warnings.insert(format!("{user} compiles Python modules, but `__pycache__` is scratch space, whose files are not delivered"));
        }
    }

    /// Warns about the credentials whose names shell code may put together from their first or last word.
    fn warn_about_computed_names(&mut self, user: &str, code: &str) {
        if !INDIRECT_EXPANSIONS.iter().any(|it| code.contains(it)) {
            return;
        }
        for (name, reason) in &self.request.environment.withheld {
            let prefix = name.find('_').map(|end| &name[..=end]);
            let suffix = name.rfind('_').map(|start| &name[start..]);
            if matches!(
                reason,
                WithheldReason::CredentialName | WithheldReason::CredentialValue
            ) && prefix
                .into_iter()
                .chain(suffix)
                .any(|it| it.len() > 1 && code.contains(it))
            {
                self.warnings.insert(format!(
                    "{user} may compute the name `{name}`, which is not passed on to tasks ({reason}); `--env {name}` sends it"
                ));
            }
        }
    }

    fn check_unparsed_code(&mut self, user: &str, code: &[u8]) {
        self.warn_about_mentioned_variables(user, code);
        let text = String::from_utf8_lossy(code);
        if MAKEFILE_CPU_COUNTS.iter().any(|it| text.contains(it)) {
            self.programs.insert("nproc", false);
        }
    }

    /// Warns if a named file may be a template or a query that refers to a withheld credential.
    pub(super) fn check_template_variables(&mut self, input: &ResolvedPath) {
        let is_small = input
            .file
            .as_ref()
            .is_some_and(|it| it.len() <= TEMPLATE_BYTES_MAX);
        if !is_small
            || self.checked_templates.len() == TEMPLATES_MAX
            || self.checked_scripts.contains(&input.path)
            || !self.checked_templates.insert(input.path.clone())
        {
            return;
        }
        let text = read_start(local_path(&input.path), TEMPLATE_BYTES_MAX);
        let text = String::from_utf8(text).unwrap_or_default();
        let user = format!("`{}`", input.path.display_from(&self.working_directory));
        self.warn_about_template_variables(&user, &text);
    }

    /// Like [`Self::check_template_variables`], for the start of the standard input of the first commands.
    pub(super) fn check_standard_input_variables(&mut self) {
        let commands = self.request.tasks.iter().flatten().take(TEMPLATES_MAX);
        for path in BTreeSet::from_iter(commands.filter_map(|it| it.stdin.as_ref())) {
            let start = read_start(path, TEMPLATE_BYTES_MAX);
            self.warn_about_template_variables("standard input", &String::from_utf8_lossy(&start));
        }
    }

    fn warn_about_template_variables(&mut self, user: &str, text: &str) {
        for name in template_names(text) {
            // The items of a job tend to use the same variables.
            if self.template_variables.insert(name.to_owned()) {
                self.warn_about_mentioned_variables(user, name.as_bytes());
            }
        }
    }

    /// Other languages are not parsed, so a name in their `text` may be anything.
    fn warn_about_mentioned_variables(&mut self, user: &str, text: &[u8]) {
        let words = text.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
        let words = BTreeSet::from_iter(words);
        for (name, reason) in self.request.environment.notable_withheld() {
            if words.contains(name.as_bytes()) {
                self.warnings.insert(format!(
                    "{user} mentions `{name}`, which is not passed on to tasks ({reason}); `--env {name}` sends it, or `env=` in Python"
                ));
            }
        }
    }
}

/// Empty if the file is unreadable, which its task or its upload reports.
fn read_start(path: &Path, bytes_max: u64) -> Vec<u8> {
    let mut start = Vec::new();
    let _reported_later =
        open_quietly(path).and_then(|file| file.take(bytes_max).read_to_end(&mut start));
    start
}

/// The names that a template, a Makefile or a query may take from the environment, as in `${NAME}`,
/// `@NAME@`, `{{ NAME }}` and `env.NAME`, or that a setting such as `key_variable = API_KEY` has as its value.
pub fn template_names(text: &str) -> impl Iterator<Item = &str> {
    const PREFIXES: [&str; 11] = [
        "$", "${", "$(", "@", "%", "%(", "{{", "{{ ", "env.", "ENV.", "env:",
    ];
    fn first_word(text: &str) -> Option<&str> {
        text.split(|it: char| !it.is_ascii_alphanumeric() && it != '_')
            .next()
    }
    let remainders = PREFIXES.iter().flat_map(|it| text.split(it).skip(1));
    let values = text.split(['=', ':']).skip(1);
    let values = values
        .filter_map(|it| first_word(it.trim_start_matches([' ', '"', '\''])))
        .filter(|it| it.contains('_') && !it.contains(|it: char| it.is_ascii_lowercase()));
    remainders.filter_map(first_word).chain(values)
}
