//! Splits a line into simple commands, and reads its redirections, assignments and compound
//! commands. Every branch and loop body is read once, in order.

use std::mem;

use super::{
    DEPTH_MAX, LineScanner, ShellPattern, WordRole, eat, is_listed, take_brackets, take_until,
    take_while,
};

/// Reserved words that may be followed by a command.
const RESERVED_WORDS: &str = "! { } do done elif else esac fi if then until while";

/// A here-document whose body starts on the next line.
struct HereDocument {
    delimiter: Vec<u8>,
    is_expanded: bool,
}

/// The state of one list of commands.
#[derive(Default)]
struct CommandList {
    /// The words of the current command, without assignments and redirections.
    words: Vec<ShellPattern>,
    in_case_pattern: bool,
    /// Whether the scanner is inside `[[ ... ]]`, whose operators separate no commands.
    in_condition: bool,
    here_documents: Vec<HereDocument>,
    has_several_commands: bool,
}

impl LineScanner<'_> {
    /// Like [`Self::scan_commands`], for commands whose `cd` has no effect afterwards.
    pub(super) fn scan_subshell(
        &mut self,
        rest: &mut &[u8],
        depth: usize,
    ) -> Option<Vec<ShellPattern>> {
        let directory = self.directory.clone();
        let command = self.scan_commands(rest, depth + 1);
        self.directory = directory;
        command
    }

    /// Consumes commands up to the end of the text, or up to and including an unmatched `)`.
    /// Returns the words if there is only one command.
    pub(super) fn scan_commands(
        &mut self,
        rest: &mut &[u8],
        depth: usize,
    ) -> Option<Vec<ShellPattern>> {
        if depth >= DEPTH_MAX {
            *rest = b"";
        }
        let mut list = CommandList::default();
        while let Some((&next, after)) = rest.split_first() {
            match next {
                b' ' | b'\t' => *rest = after,
                b'\\' if eat(rest, "\\\n") => {}
                b'#' => drop(take_while(rest, |it| it != b'\n')),
                b'(' | b')' | b'|' | b'&' | b'<' | b'>' if list.in_condition => *rest = after,
                b'(' | b'|' | b'\n' | b')' if list.in_case_pattern => {
                    list.in_case_pattern = next != b')';
                    *rest = after;
                }
                b'<' | b'>' if eat(rest, "<(") || eat(rest, ">(") => {
                    self.scan_subshell(rest, depth);
                    list.words.push(ShellPattern::unknown());
                }
                b'<' | b'>' => self.scan_redirection(rest, &mut list, depth),
                b'&' if after.starts_with(b">") => *rest = after,
                b';' | b'&' | b'|' | b'\n' => self.scan_separator(rest, &mut list, depth),
                b'(' if after.starts_with(b"(") => drop(take_brackets(rest, b'(', b')')),
                b'(' => {
                    *rest = after;
                    if rest.trim_ascii_start().starts_with(b")") {
                        // `name()` defines a function.
                        let names = list.words.drain(..).map(|name| name.to_text());
                        self.not_required.extend(names);
                    }
                    self.scan_subshell(rest, depth);
                }
                b')' => {
                    *rest = after;
                    break;
                }
                _ => self.scan_command_word(rest, &mut list, depth),
            }
        }
        self.on_command(&list.words, depth);
        (!list.has_several_commands).then_some(list.words)
    }

    fn scan_separator(&mut self, rest: &mut &[u8], list: &mut CommandList, depth: usize) {
        self.on_command(&mem::take(&mut list.words), depth);
        list.has_several_commands = true;
        list.in_case_pattern = eat(rest, ";;&") || eat(rest, ";;") || eat(rest, ";&");
        if !list.in_case_pattern && rest.split_off_first() == Some(&b'\n') {
            for document in mem::take(&mut list.here_documents) {
                self.scan_here_document(rest, &document, depth);
            }
        }
    }

    fn scan_command_word(&mut self, rest: &mut &[u8], list: &mut CommandList, depth: usize) {
        let start = *rest;
        let values = self.scan_word(rest, depth);
        let source = String::from_utf8_lossy(&start[..start.len() - rest.len()]);
        let is_descriptor = matches!(rest.first(), Some(b'<' | b'>'))
            && source.bytes().all(|byte| byte.is_ascii_digit());
        let is_assignment = values.0.iter().all(|it| it.as_assignment().is_some());
        match list.words.as_slice() {
            _ if list.in_case_pattern => list.in_case_pattern = source != "esac",
            _ if list.in_condition => {
                list.in_condition = source != "]]";
                // Here a wildcard is a pattern for strings.
                let operands = values.0.into_iter().filter(|it| !it.is_glob());
                self.record_all(operands.collect(), WordRole::Input);
            }
            _ if is_descriptor => {}
            [] if is_listed(&source, RESERVED_WORDS) => {}
            [] if source == "time" && self.is_bash => drop(eat(rest, " -p ")),
            [] if source == "[[" => list.in_condition = true,
            [] if is_assignment => self.on_assignment(&values.0),
            [first] if first.literal() == b"function" => {
                self.not_required.insert(source.into_owned());
                list.words.clear();
            }
            [first, _subject] if first.literal() == b"case" => {
                list.in_case_pattern = true;
                list.words.clear();
            }
            _ => list.words.extend(values.into_fields()),
        }
    }

    fn scan_redirection(&mut self, rest: &mut &[u8], list: &mut CommandList, depth: usize) {
        let operators = ["<<<", "<<-", "<<", "<>", "<&", "<", ">>", ">|", ">&", ">"];
        let operator = operators.into_iter().find(|it| eat(rest, it));
        take_while(rest, |it| it == b' ' || it == b'\t');
        let start = *rest;
        let targets = self.scan_word(rest, depth).into_fields();
        let source = &start[..start.len() - rest.len()];
        let is_descriptor = source.iter().all(|it| it.is_ascii_digit() || *it == b'-');
        if matches!(operator, Some("<&" | ">&")) {
            for target in &targets {
                self.note_descriptor(&target.literal());
            }
        }
        let role = match operator.unwrap_or_default() {
            "<<" | "<<-" => {
                return list.here_documents.push(HereDocument {
                    delimiter: targets.iter().flat_map(ShellPattern::literal).collect(),
                    is_expanded: !source.iter().any(|it| b"'\"\\".contains(it)),
                });
            }
            "<&" | ">&" if is_descriptor => return,
            "<<<" => WordRole::Text,
            "<" | "<&" => WordRole::Input,
            "<>" => WordRole::Argument,
            ">>" => WordRole::Appended,
            _ => WordRole::Overwritten,
        };
        self.record_all(targets, role);
    }

    fn scan_here_document(&mut self, rest: &mut &[u8], document: &HereDocument, depth: usize) {
        while !rest.is_empty() {
            let line = take_until(rest, b'\n');
            if line.trim_ascii_start() == document.delimiter {
                break;
            }
            let values = if document.is_expanded {
                self.scan_text(line, depth).0
            } else {
                vec![ShellPattern::quoted(line)]
            };
            self.record_all(values, WordRole::Text);
        }
    }
}
