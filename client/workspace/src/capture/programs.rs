//! Reports the programs that lines start, and decides which of them the workspace sends.
//!
//! The workspace sends the programs that a line gives by their paths, and those that `PATH` finds
//! in the working directory. The others and all libraries belong to the job's environment, which
//! `swarm-environment` builds from the report.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;

use serde::{Deserialize, Serialize};
use swarm_protocol::workspace::WorkspacePath;

use super::file_system::{ResolvedPath, local_path};
use super::plan::{PathUses, WorkspacePlanner};
use super::scripts::{MAKEFILE_NAMES, ScriptKind};
use super::shell::{self, LineAnalysis, PATH_DIRECTORIES, ShellEnvironment, UNKNOWN, WordRole};
use super::{CaptureError, SoftwareSource};

/// Directories whose content a task without a workspace has for itself.
const SANDBOX_DIRECTORIES: [&str; 4] = ["/dev", "/in", "/out", "/proc"];
const SHELLS: [&str; 3] = ["bash", "dash", "sh"];

/// The programs that commands start: names to look up in `PATH`, and absolute paths.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct InvokedPrograms {
    is_required: BTreeMap<String, bool>,
}

impl InvokedPrograms {
    /// Each program, and whether it is required. The others are guesses, which may not exist.
    pub fn iter(&self) -> impl Iterator<Item = (&str, bool)> {
        let programs = self.is_required.iter();
        programs.map(|(name, is_required)| (name.as_str(), *is_required))
    }

    /// Adds a program. Once it is required, it stays so.
    pub fn insert(&mut self, name: &str, is_required: bool) {
        *self.is_required.entry(name.to_owned()).or_default() |= is_required;
    }

    pub fn contains(&self, name: &str) -> bool {
        self.is_required.contains_key(name)
    }

    /// Makes all programs guesses, except those that `may_be_required`.
    pub fn relax(&mut self, may_be_required: impl Fn(&str) -> bool) {
        for (name, is_required) in &mut self.is_required {
            *is_required &= may_be_required(name);
        }
    }

    /// Adds what commands start that have no workspace: their programs, what wrappers and `sh -c`
    /// run, and as guesses the programs of their shell scripts. `read_file` returns a
    /// task's file, given its path as a command has it.
    pub fn add_commands(
        &mut self,
        commands: &BTreeSet<Vec<String>>,
        read_file: &dyn Fn(&str) -> Option<Vec<u8>>,
    ) {
        let quote = |word: &String| format!("'{}'", word.replace('\'', r"'\''"));
        let line = |argv: &Vec<String>| Vec::from_iter(argv.iter().map(quote)).join(" ");
        let lines = commands.iter().map(|it| (line(it).into_bytes(), true));
        let mut pending = VecDeque::from_iter(lines);
        let mut visited = BTreeSet::new();
        while let Some((text, is_required)) = pending.pop_front() {
            let analysis = shell::analyze(&text, &ShellEnvironment::default());
            for (name, is_needed) in searched_programs(&analysis) {
                self.insert(name, is_required && is_needed);
            }
            for path in executed_paths(&analysis) {
                if !visited.insert(path.clone()) {
                    continue;
                }
                match read_file(&path) {
                    Some(content) => pending.push_back((shell_code(&content).to_vec(), false)),
                    None if is_local_file(&path) => self.insert(&path, is_required),
                    None => {}
                }
            }
        }
    }

    pub(super) fn insert_path(&mut self, path: &WorkspacePath, is_required: bool) {
        if let Ok(path) = str::from_utf8(path.as_bytes()) {
            self.insert(path, is_required);
        }
    }
}

impl WorkspacePlanner<'_> {
    /// Adds a program that a line looks up in `PATH`.
    pub(super) fn add_program(
        &mut self,
        name: &str,
        is_required: bool,
        uses: &mut PathUses,
    ) -> Result<(), CaptureError> {
        let find_file = |name: &&[u8]| {
            self.file_system
                .resolve(&self.working_directory, name)
                .filter(ResolvedPath::is_file)
        };
        if name == "make"
            && let Some(makefile) = MAKEFILE_NAMES.iter().find_map(find_file)
        {
            self.check_script_variables(&makefile, ScriptKind::Interpreted)?;
        }
        // It turns to the project's virtual environment, so this guess saves an attempt.
        if name == "uv"
            && let Some(python) = self
                .file_system
                .resolve(&self.top_directory().clone(), b".venv/bin/python")
            && python.is_file()
            && self
                .selector
                .withholds_needed(found_at(&python), false)?
                .is_none()
        {
            self.programs.insert_path(found_at(&python), false);
        }
        let found = self.find_program(name);
        if let Some(program) = &found {
            self.check_script_variables(program, ScriptKind::Executable)?;
        }
        if let Some(program) = found
            && (found_at(&program).starts_with(&self.working_directory)
                || self.offered_share_of(&program.path).is_some())
            && !self.is_from_environment(&program)
        {
            self.add_resolved(&program, WordRole::Program, uses)?;
        }
        self.programs.insert(name, is_required);
        Ok(())
    }

    /// Reports a file that a line executes, sources or passes to a shell. Returns whether it
    /// belongs to the job's environment, so that the workspace must not send it.
    pub(super) fn report_program_file(&mut self, program: &ResolvedPath) -> bool {
        let Some(file) = program.file.as_ref().filter(|_| program.is_file()) else {
            return false;
        };
        let is_executable = file.is_executable();
        match self.virtual_environment_of(&program.path) {
            // After `source .venv/bin/activate`, the line can use the whole environment.
            Some(environment) if !is_executable => {
                let python = environment.join(b"bin").and_then(|it| it.join(b"python"));
                python
                    .iter()
                    .for_each(|it| self.programs.insert_path(it, false));
            }
            _ => self.programs.insert_path(found_at(program), is_executable),
        }
        self.uses_submitters_software() && is_executable && self.is_from_environment(program)
    }

    pub(super) const fn uses_submitters_software(&self) -> bool {
        matches!(self.request.software, SoftwareSource::Submitter { .. })
    }

    fn find_program(&mut self, name: &str) -> Option<ResolvedPath> {
        self.request.variable("PATH")?.split(':').find_map(|it| {
            let directory = if it.is_empty() { "." } else { it };
            let path = format!("{directory}/{name}");
            let resolved = self
                .file_system
                .resolve(&self.working_directory, path.as_bytes())?;
            resolved.file.as_ref()?.is_executable().then_some(resolved)
        })
    }

    pub(super) fn is_from_environment(&self, program: &ResolvedPath) -> bool {
        let path = found_at(program);
        match self.request.software {
            SoftwareSource::Image => true,
            SoftwareSource::Submitter { is_in_installation } => {
                path.mount_point().is_some()
                    && self.offered_share_of(&program.path).is_none()
                    && is_in_installation(local_path(path))
            }
        }
    }
}

/// The names of the programs that a line starts, and the paths of the scripts that it runs, as it spells them.
pub fn programs_and_scripts(line: &[u8]) -> BTreeSet<Vec<u8>> {
    let analysis = shell::analyze(line, &ShellEnvironment::default());
    let scripts = analysis.words.iter().filter(|it| {
        matches!(
            it.role,
            WordRole::Program | WordRole::ShellScript | WordRole::InterpretedScript
        )
    });
    let names = analysis.programs.iter().map(|it| it.as_bytes().to_vec());
    names
        .chain(scripts.map(|it| it.pattern.literal()))
        .collect()
}

/// The names that a line looks up in `PATH`, each with whether it is required. A path such as
/// `/usr/bin/bwa` counts if this machine lacks it, so that nodes that have it are found.
pub(super) fn searched_programs(analysis: &LineAnalysis) -> impl Iterator<Item = (&str, bool)> {
    let is_missing = |name: &&String| {
        let mut directories = PATH_DIRECTORIES.iter();
        !directories.any(|directory| Path::new(directory).join(name).exists())
    };
    let by_path = analysis.required_programs.difference(&analysis.programs);
    let names = analysis.programs.iter().chain(by_path.filter(is_missing));
    names.map(|name| (name.as_str(), analysis.required_programs.contains(name)))
}

/// The path of a program before its last symbolic link is followed, which tells the interpreter of
/// a virtual environment from the system's.
fn found_at(program: &ResolvedPath) -> &WorkspacePath {
    program.link.as_ref().unwrap_or(&program.path)
}

fn executed_paths(analysis: &LineAnalysis) -> impl Iterator<Item = String> {
    let words = analysis.words.iter();
    let words = words.filter(|it| matches!(it.role, WordRole::Program | WordRole::ShellScript));
    let paths = words.map(|word| word.pattern.literal());
    let paths = paths.filter(|path| !path.contains(&UNKNOWN));
    paths.filter_map(|path| String::from_utf8(path).ok())
}

/// Whether a path in a command without a workspace means a file of this machine.
fn is_local_file(path: &str) -> bool {
    let path = Path::new(path);
    let is_in_sandbox = SANDBOX_DIRECTORIES.iter().any(|it| path.starts_with(it));
    path.is_absolute() && !is_in_sandbox && path.is_file()
}

/// What a shell would read of an executable file: all of a shell script, and only the interpreter
/// of another script.
pub(super) fn shell_code(file: &[u8]) -> &[u8] {
    let Some(script) = file.strip_prefix(b"#!") else {
        return if file.contains(&0) { &[] } else { file };
    };
    let interpreter = script.split(|byte| *byte == b'\n').next();
    let interpreter = interpreter.unwrap_or_default();
    let mut names = interpreter.split(|byte| b"/ \t".contains(byte));
    match names.any(|name| SHELLS.iter().any(|shell| shell.as_bytes() == name)) {
        true => script,
        false => interpreter,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_starts_the_programs_of_its_inline_code_and_scripts() {
        let read_file = |path: &str| match path {
            "/in/a.sh" => Some(b"# no comment\nsox $1\n/in/b.py\nsh /in/a.sh".to_vec()),
            "/in/b.py" => Some(b"#!/no/bin/python3\nimport os".to_vec()),
            "/in/c" => Some(b"#!/no/bin/bash\nlame".to_vec()),
            _ => None,
        };
        let argv = ["sh", "-c", "bash -e /in/a.sh 'x y' | nice xz; /in/c"].map(String::from);
        let mut programs = InvokedPrograms::default();
        programs.add_commands(&[argv.to_vec()].into(), &read_file);
        let expected = [
            ("bash", true),
            ("lame", false),
            ("nice", true),
            ("sh", true),
            ("sox", false),
            ("xz", true),
        ];
        assert_eq!(Vec::from_iter(programs.iter()), expected);
    }
}
