//! What a simple command means: builtins that change the shell's state, exported functions, and
//! programs that run other commands.

use std::mem;

use swarm_protocol::check_command;

use super::{
    DEPTH_MAX, FUNCTION_CALLS_MAX, LineScanner, ShellPattern, UNKNOWN, WordRole, function_variable,
    is_listed,
};

/// Programs whose option `-C` takes the directory in which they work.
const DIRECTORY_CHANGING_PROGRAMS: &str = "env git gmake go make ninja";
/// The directories that are in every sandbox's `PATH`.
pub(in crate::capture) const PATH_DIRECTORIES: [&str; 3] =
    ["/usr/local/bin/", "/usr/bin/", "/bin/"];
/// Builtins of dash and bash, and reserved words that are not followed by a command.
const BUILTINS: &str = ". : [ alias bg bind break builtin caller cd command compgen complete \
    continue coproc declare dirs disown echo enable eval exec exit export false fc fg for getopts \
    hash help history jobs kill let local logout mapfile popd printf pushd pwd read readarray \
    readonly return select set shift shopt source suspend test times trap true type typeset \
    ulimit umask unalias unset wait";
/// Programs that run their first operand as a script, without their version numbers.
const INTERPRETERS: &str = "awk bun deno gawk julia lua mawk node nodejs octave perl php pypy python \
    R Rscript ruby tclsh uv zsh";
/// What is already in their directories is no input.
const TEMPORARY_DIRECTORY_VARIABLES: &str = "TEMP TEMPDIR TMP TMPDIR";

/// A command that runs another command given in its arguments, such as `env` or `timeout`.
struct WrapperCommand {
    name: &'static str,
    /// Short options without a value.
    flags: &'static str,
    /// Short options with a value.
    options: &'static str,
    /// The number of positional arguments between the options and the wrapped command.
    operands: usize,
}

const WRAPPERS: [WrapperCommand; 9] = [
    WrapperCommand::new("command", "p", "", 0),
    WrapperCommand::new("env", "i", "Cu", 0),
    WrapperCommand::new("exec", "", "", 0),
    WrapperCommand::new("nice", "", "n", 0),
    WrapperCommand::new("nohup", "", "", 0),
    WrapperCommand::new("stdbuf", "", "eio", 0),
    WrapperCommand::new("time", "apv", "fo", 0),
    WrapperCommand::new("timeout", "v", "ks", 1),
    WrapperCommand::new("xargs", "0rtx", "EILPadns", 0),
];

impl LineScanner<'_> {
    /// Scans a simple command whose assignments and redirections have been removed.
    pub(super) fn on_command(&mut self, words: &[ShellPattern], depth: usize) {
        let Some((first, arguments)) = words.split_first().filter(|_| depth < DEPTH_MAX) else {
            return;
        };
        let path = first.to_text();
        let name = PATH_DIRECTORIES
            .iter()
            .find_map(|directory| path.strip_prefix(directory))
            .unwrap_or(&path);
        if self.call_function(&path, words, depth) {
            return self.record_all(arguments.to_vec(), WordRole::Argument);
        }
        if path.contains('/') {
            self.record(first.clone(), WordRole::Program);
        }
        if !is_listed(&path, BUILTINS) {
            if !path.contains(['/', char::from(UNKNOWN)]) {
                self.analysis.programs.insert(path.clone());
            }
            if !self.lookup_is_modified && check_command(name).is_ok() {
                self.analysis.required_programs.insert(name.to_owned());
            }
        }
        self.on_arguments(name, arguments, depth);
    }

    /// Sets a variable from the possible values of a word `NAME=VALUE`.
    pub(super) fn on_assignment(&mut self, words: &[ShellPattern]) {
        let assignments = words.iter().filter_map(ShellPattern::as_assignment);
        let (targets, mut values): (Vec<_>, Vec<_>) = assignments.unzip();
        let Some(target) = targets.first() else {
            return;
        };
        let name = target.trim_end_matches('+');
        if name == "PATH" {
            self.lookup_is_modified = true;
            values.iter().for_each(|it| self.record_search_path(it));
        } else if is_listed(name, TEMPORARY_DIRECTORY_VARIABLES) {
            self.record_all(values.clone(), WordRole::OutputDirectory);
        } else {
            self.record_all(values.clone(), WordRole::Assigned);
        }
        if name != target {
            values = vec![ShellPattern::unknown()];
        }
        self.assigned.insert(name.to_owned(), values);
    }

    fn on_arguments(&mut self, name: &str, arguments: &[ShellPattern], depth: usize) {
        let texts: Vec<String> = arguments.iter().map(ShellPattern::to_text).collect();
        let starts_with = |flag| {
            texts
                .first()
                .is_some_and(|it| it.eq_ignore_ascii_case(flag))
        };
        if is_listed(name, DIRECTORY_CHANGING_PROGRAMS) {
            for pair in arguments.windows(2).filter(|it| it[0].literal() == b"-C") {
                self.record(pair[1].clone(), WordRole::WorkingDirectory);
            }
        }
        let mut role = WordRole::Argument;
        match name {
            "." | "source" | "alias" => {
                self.lookup_is_modified = true;
                role = WordRole::Program;
            }
            "cd" | "pushd" => return self.on_change_directory(arguments),
            "declare" | "export" | "local" | "readonly" | "typeset" => {
                return arguments.chunks(1).for_each(|it| self.on_assignment(it));
            }
            "for" | "select" => {
                let all_parameters = self.parameters.get(1..).unwrap_or_default();
                let values = arguments.get(2..).unwrap_or(all_parameters).to_vec();
                self.record_all(values.clone(), WordRole::Argument);
                let variable = texts.into_iter().next();
                return self.assigned.extend(variable.map(|it| (it, values)));
            }
            "mapfile" | "read" | "readarray" => {
                let unknown = |name| (name, vec![ShellPattern::unknown()]);
                return self.assigned.extend(texts.into_iter().map(unknown));
            }
            "shift" if self.parameters.len() > 1 => drop(self.parameters.remove(1)),
            "eval" => {
                let words: Vec<_> = arguments.iter().map(ShellPattern::literal).collect();
                self.scan_commands(&mut words.join(&b' ').as_slice(), depth + 1);
                return;
            }
            "sh" | "dash" | "bash" => match first_shell_operand(&texts) {
                Some((index, true)) => {
                    return self.on_inline_script(name, &arguments[index..], depth);
                }
                Some((index, false)) => {
                    self.record(arguments[index].clone(), WordRole::ShellScript);
                }
                None => {}
            },
            _ if is_interpreter(name) => {
                // After inline code or a module, the arguments are data.
                let mut operands = arguments
                    .iter()
                    .take_while(|it| !is_listed(&it.to_text(), "-c -e -m"));
                let script =
                    operands.find(|it| !it.literal().starts_with(b"-") && it.to_text() != "run");
                if let Some(script) = script {
                    self.record(script.clone(), WordRole::InterpretedScript);
                }
            }
            "find" => {
                let is_action = |it: &ShellPattern| is_listed(&it.to_text(), "-exec -execdir");
                for action in arguments.split(is_action).skip(1) {
                    self.on_command(action, depth + 1);
                }
            }
            "tee" if has_option(&texts, "a", &["--append"]) => role = WordRole::Appended,
            "hash" | "type" | "which" => return self.on_probe(texts),
            "command" if starts_with("-v") => return self.on_probe(texts),
            _ => {
                let wrapper = WRAPPERS.iter().find(|wrapper| wrapper.name == name);
                if let Some(index) = wrapper.and_then(|it| it.wrapped_index(&texts)) {
                    self.record_all(arguments[..index].to_vec(), role);
                    return self.on_command(&arguments[index..], depth + 1);
                }
            }
        }
        for (argument, text) in arguments.iter().zip(&texts) {
            if role == WordRole::Argument || !text.starts_with('-') {
                self.record(argument.clone(), role);
            }
        }
    }

    /// Scans the body of an exported function, and returns whether `name` is one.
    fn call_function(&mut self, name: &str, words: &[ShellPattern], depth: usize) -> bool {
        let variable = function_variable(name);
        let Some(definition) = self.environment.variables.get(variable.as_str()).copied() else {
            return false;
        };
        self.function_calls += 1;
        if self.function_calls <= FUNCTION_CALLS_MAX {
            let outer_parameters = mem::replace(&mut self.parameters, words.to_vec());
            self.scan_commands(&mut definition.as_bytes(), depth + 1);
            self.parameters = outer_parameters;
        }
        true
    }

    /// Scans what follows `sh -c`: a script and its parameters.
    fn on_inline_script(&mut self, shell: &str, words: &[ShellPattern], depth: usize) {
        let Some((script, parameters)) = words.split_first() else {
            return;
        };
        self.record_all(parameters.to_vec(), WordRole::Argument);
        let was_bash = mem::replace(&mut self.is_bash, shell == "bash");
        let outer_parameters = mem::replace(&mut self.parameters, parameters.to_vec());
        self.scan_subshell(&mut script.literal().as_slice(), depth);
        self.parameters = outer_parameters;
        self.is_bash = was_bash;
    }

    fn on_change_directory(&mut self, arguments: &[ShellPattern]) {
        let home = self.environment.home.map(ShellPattern::quoted);
        let Some(target) = arguments.last().cloned().or(home) else {
            return;
        };
        let path = target.literal();
        self.record(target.clone(), WordRole::WorkingDirectory);
        self.record(target, WordRole::Argument);
        let previous = mem::replace(&mut self.previous_directory, self.directory.clone());
        self.directory = match path.as_slice() {
            b"-" => previous,
            _ if path.starts_with(b"/") || self.directory.is_empty() => path,
            relative => [&self.directory, b"/".as_slice(), relative].concat(),
        };
    }

    /// Notes programs for which the line tests, and which are therefore optional.
    fn on_probe(&mut self, names: Vec<String>) {
        self.analysis.programs.extend(names.iter().cloned());
        self.not_required.extend(names);
    }

    /// Records the directories that a new value of `PATH` adds.
    fn record_search_path(&mut self, value: &ShellPattern) {
        let inherited = self.environment.variables.get("PATH").copied();
        let inherited = inherited.unwrap_or_default();
        for directory in value.literal().split(|byte| *byte == b':') {
            if !inherited.split(':').any(|it| it.as_bytes() == directory) {
                self.record(ShellPattern::quoted(directory), WordRole::Input);
            }
        }
    }
}

impl WrapperCommand {
    const fn new(
        name: &'static str,
        flags: &'static str,
        options: &'static str,
        operands: usize,
    ) -> Self {
        Self {
            name,
            flags,
            options,
            operands,
        }
    }

    /// Returns where the wrapped command starts, or `None` after an unknown option, which might
    /// take a value.
    fn wrapped_index(&self, arguments: &[String]) -> Option<usize> {
        let mut index = 0;
        loop {
            let word = arguments.get(index)?;
            index += match word.strip_prefix('-') {
                None if self.name == "env" && word.contains('=') => {
                    (!word.starts_with("PATH=")).then_some(1)?
                }
                None => return Some(index + self.operands).filter(|it| *it < arguments.len()),
                Some(long) if long == "-" || (long.starts_with('-') && long.contains('=')) => 1,
                Some(short) => {
                    let mut option_chars = short
                        .trim_start_matches(|letter| self.flags.contains(letter))
                        .chars();
                    match option_chars.next() {
                        None => 1,
                        Some(letter) if !self.options.contains(letter) => return None,
                        Some(_) if option_chars.as_str().is_empty() => 2,
                        Some(_with_attached_value) => 1,
                    }
                }
            };
        }
    }
}

/// Returns the position of a shell's first operand, and whether `-c` makes it code instead of the
/// path of a script.
fn first_shell_operand(arguments: &[String]) -> Option<(usize, bool)> {
    let mut arguments = arguments.iter().enumerate();
    let mut has_script = false;
    loop {
        let (index, word) = arguments.next()?;
        let Some(option_chars) = word.strip_prefix(['-', '+']) else {
            return Some((index, has_script));
        };
        if !option_chars.starts_with('-') {
            has_script |= option_chars.contains('c');
            if option_chars.contains(['o', 'O']) {
                arguments.next(); // such as `pipefail`
            }
        }
    }
}

fn is_interpreter(program: &str) -> bool {
    let name = program.rsplit('/').next().unwrap_or_default();
    is_listed(
        name.trim_end_matches(|it: char| it.is_ascii_digit() || it == '.'),
        INTERPRETERS,
    )
}

/// Whether any argument is one of the `long` options, or has one of the `short` ones.
fn has_option(arguments: &[String], short: &str, long: &[&str]) -> bool {
    arguments.iter().any(|word| {
        let is_short = word.starts_with('-') && !word.starts_with("--");
        long.contains(&word.as_str()) || (is_short && word.contains(|it| short.contains(it)))
    })
}
