//! Reads one word: quoting, and the expansion of `~`, variables and command substitutions.

use super::{
    DEPTH_MAX, EXPANSIONS_MAX, LineScanner, ShellPattern, WordRole, eat, is_name_byte,
    take_brackets, take_until, take_while,
};

/// The characters that end an unquoted word.
const WORD_DELIMITERS: &[u8] = b" \t\n;&|()<>";
/// Variables that the shell or the node sets, whatever the submitter's environment has.
const RUNTIME_VARIABLES: &str = "_ OLDPWD PARALLEL_JOBSLOT PARALLEL_SEQ RANDOM";
/// Variables that the node sets, unless the user has set them or results may be reused.
const TASK_VARIABLES: &str = "SWARM_INDEX SWARM_NODE_NAME SWARM_SEED";

/// The values that a word may have: several if it contains a loop variable or `$@`.
pub(super) struct WordValues(pub Vec<ShellPattern>);

impl LineScanner<'_> {
    /// Consumes a word, and scans the commands that are substituted in it.
    pub(super) fn scan_word(&mut self, rest: &mut &[u8], depth: usize) -> WordValues {
        self.scan_word_until(rest, WORD_DELIMITERS, depth)
    }

    /// Expands text in which quotes have no meaning, as in a here-document.
    pub(super) fn scan_text(&mut self, mut text: &[u8], depth: usize) -> WordValues {
        let mut word = WordValues::empty();
        while let Some(next) = text.split_off_first() {
            self.scan_double_quoted(*next, &mut text, &mut word, depth);
        }
        word
    }

    /// The absolute path of the current directory, which may contain `..`.
    pub(super) fn current_directory(&self) -> ShellPattern {
        let start = self.environment.working_directory;
        ShellPattern::quoted(&match self.directory.as_slice() {
            [] => start.to_vec(),
            absolute @ [b'/', ..] => absolute.to_vec(),
            relative => [start, b"/", relative].concat(),
        })
    }

    pub(super) fn variable(&mut self, name: &str) -> Option<Vec<ShellPattern>> {
        if let Some(values) = self.assigned.get(name) {
            return Some(values.clone());
        }
        let is_parameter = !name.starts_with(|it: char| it.is_ascii_alphabetic() || it == '_');
        if is_parameter {
            let range = match name {
                "@" | "*" => 1..self.parameters.len(),
                _ => name
                    .parse()
                    .map(|it: u16| it.into()..usize::from(it) + 1)
                    .ok()?,
            };
            return self.parameters.get(range).map(<[_]>::to_vec);
        }
        if name == "PWD" {
            return Some(vec![self.current_directory()]);
        }
        if super::is_listed(name, RUNTIME_VARIABLES) {
            return Some(vec![ShellPattern::unknown()]);
        }
        let value = self.environment.variables.get(name);
        if value.is_none() && super::is_listed(name, TASK_VARIABLES) {
            self.analysis.task_variables.insert(name.to_owned());
            return Some(vec![ShellPattern::unknown()]);
        }
        if value.is_none() {
            self.analysis.unset_variables.insert(name.to_owned());
        }
        value.map(|value| vec![ShellPattern::quoted(value.as_bytes())])
    }

    fn scan_word_until(&mut self, rest: &mut &[u8], delimiters: &[u8], depth: usize) -> WordValues {
        let mut word = WordValues::empty();
        let mut in_double_quotes = false;
        let mut previous = None;
        while let Some((&next, after)) = rest.split_first() {
            if !in_double_quotes && next == b'(' && previous == Some(b'=') {
                word.append(&self.scan_array(rest, depth));
                previous = None;
                continue;
            }
            if !in_double_quotes && delimiters.contains(&next) {
                break;
            }
            *rest = after;
            let ends_tilde = |it: &u8| *it == b'/' || delimiters.contains(it);
            match next {
                b'"' => in_double_quotes = !in_double_quotes,
                _ if in_double_quotes => self.scan_double_quoted(next, rest, &mut word, depth),
                b'\'' => word.push_quoted(take_until(rest, b'\'')),
                b'\\' if eat(rest, "\n") => {}
                b'\\' => word.push_quoted(rest.split_off(..1).unwrap_or_default()),
                b'$' if eat(rest, "'") => word.push_quoted(&take_ansi_c_string(rest)),
                b'$' if rest.starts_with(b"\"") => {}
                b'$' | b'`' => {
                    let values = self.scan_expansion(next, rest, depth);
                    word.append(&Vec::from_iter(values.iter().map(|it| self.unquote(it))));
                }
                b'~' if matches!(previous, None | Some(b'=' | b':'))
                    && rest.first().is_none_or(ends_tilde) =>
                {
                    word.push_quoted(self.environment.home.unwrap_or(b"~"));
                }
                _ => word.0.iter_mut().for_each(|it| it.push_unquoted(next)),
            }
            previous = Some(next);
        }
        word
    }

    /// Adds the character `next`, or the escape or expansion that it starts.
    fn scan_double_quoted(
        &mut self,
        next: u8,
        rest: &mut &[u8],
        word: &mut WordValues,
        depth: usize,
    ) {
        match next {
            b'\\' if eat(rest, "\n") => {}
            b'\\' if rest.first().is_some_and(|it| b"$`\"\\".contains(it)) => {
                word.push_quoted(rest.split_off(..1).unwrap_or_default());
            }
            b'$' | b'`' => word.append(&self.scan_expansion(next, rest, depth)),
            _ => word.push_quoted(&[next]),
        }
    }

    /// Consumes `(a b)`, and returns the elements.
    fn scan_array(&mut self, rest: &mut &[u8], depth: usize) -> Vec<ShellPattern> {
        let mut inside = take_brackets(rest, b'(', b')');
        let mut elements = Vec::new();
        while !inside.is_empty() && depth < DEPTH_MAX {
            take_while(&mut inside, |it| WORD_DELIMITERS.contains(&it));
            elements.extend(self.scan_word(&mut inside, depth + 1).into_fields());
        }
        elements
    }

    /// Consumes what follows `$` or a backtick, and returns its possible values.
    fn scan_expansion(&mut self, sigil: u8, rest: &mut &[u8], depth: usize) -> Vec<ShellPattern> {
        let values = if depth >= DEPTH_MAX {
            None
        } else if sigil == b'`' {
            self.scan_substitution(&mut take_until(rest, b'`'), depth)
        } else if rest.starts_with(b"((") {
            self.scan_text(take_brackets(rest, b'(', b')'), depth + 1);
            None
        } else if eat(rest, "(") {
            self.scan_substitution(rest, depth)
        } else if rest.starts_with(b"{") {
            self.expand_parameter(take_brackets(rest, b'{', b'}'), depth + 1)
        } else {
            let name = match rest.first() {
                Some(b'0'..=b'9' | b'@' | b'*' | b'#' | b'?' | b'$' | b'!' | b'-') => {
                    rest.split_off(..1).unwrap_or_default()
                }
                _ => take_while(rest, is_name_byte),
            };
            if name.is_empty() {
                return vec![ShellPattern::quoted(b"$")];
            }
            self.variable(&String::from_utf8_lossy(name))
        };
        values.unwrap_or_else(|| vec![ShellPattern::unknown()])
    }

    /// Scans a command substitution, and returns its output if it only transforms a path.
    fn scan_substitution(&mut self, rest: &mut &[u8], depth: usize) -> Option<Vec<ShellPattern>> {
        let command = self.scan_subshell(rest, depth)?;
        let (name, arguments) = command.split_first()?;
        if arguments.iter().any(|it| it.literal().starts_with(b"-")) {
            return None;
        }
        let output = match (name.to_text().as_str(), arguments) {
            ("pwd", []) => self.current_directory(),
            ("echo" | "realpath", [path]) => path.clone(),
            ("dirname", [path]) => self.operand(path).edit(|path| split_path(path).0.to_vec()),
            ("basename", [path, suffix @ ..]) => self.operand(path).edit(|path| {
                let name = split_path(path).1;
                let suffix = suffix.first().map(ShellPattern::literal);
                let stem = suffix.and_then(|suffix| name.strip_suffix(suffix.as_slice()));
                stem.unwrap_or(name).to_vec()
            }),
            _ => return None,
        };
        Some(vec![output])
    }

    /// Expands the inside of `${...}`.
    fn expand_parameter(&mut self, mut inside: &[u8], depth: usize) -> Option<Vec<ShellPattern>> {
        let is_length = eat(&mut inside, "#");
        let name = take_while(&mut inside, |it| is_name_byte(it) || it == b'@');
        let values = self.variable(&String::from_utf8_lossy(name));
        if inside.starts_with(b"[") {
            take_brackets(&mut inside, b'[', b']');
        }
        let operators = [":-", ":=", "-", "=", "%%", "%", "##", "#", "//", "/"];
        let operator = operators.into_iter().find(|it| eat(&mut inside, it));
        let Some(operator) = operator else {
            let is_plain = inside.is_empty() && !is_length;
            self.scan_text(inside, depth);
            return values.filter(|_| is_plain);
        };
        let delimiters: &[u8] = if operator.starts_with('/') { b"/" } else { b"" };
        let operands = self.scan_word_until(&mut inside, delimiters, depth).0;
        if operator.ends_with(['-', '=']) {
            let is_set = |values: &Vec<_>| *values != [ShellPattern::default()];
            return values.filter(is_set).or(Some(operands));
        }
        eat(&mut inside, "/");
        let replacement = self.scan_word_until(&mut inside, b"", depth).0;
        let (pattern, replacement) = (operands.first()?, replacement.first()?.literal());
        let edit = |text: &[u8]| match operator {
            "/" => replace(text, pattern, &replacement, 1),
            "//" => replace(text, pattern, &replacement, usize::MAX),
            _ => trim(text, pattern, operator).to_vec(),
        };
        Some(
            values?
                .iter()
                .map(|value| self.operand(value).edit(edit))
                .collect(),
        )
    }

    /// Prepares a value for word splitting and globbing.
    fn unquote(&mut self, value: &ShellPattern) -> ShellPattern {
        let unquoted = value.unquoted();
        match unquoted.is_glob() || value.literal().iter().any(u8::is_ascii_whitespace) {
            true => self.operand(&unquoted),
            false => unquoted,
        }
    }

    /// Returns a value from which other text is about to be derived, unless it is opaque.
    fn operand(&mut self, value: &ShellPattern) -> ShellPattern {
        self.analysis.derives_words = true;
        let text = value.literal();
        let mut exported = self.environment.variables.values();
        let is_opaque = self.opaque_texts.iter().any(|it| contains_word(&text, it))
            && !exported.any(|it| it.as_bytes() == text);
        match is_opaque {
            true => ShellPattern::unknown(),
            false => value.clone(),
        }
    }

    pub(super) fn record_all(&mut self, words: Vec<ShellPattern>, role: WordRole) {
        words.into_iter().for_each(|word| self.record(word, role));
    }
}

impl WordValues {
    fn empty() -> Self {
        Self(vec![ShellPattern::default()])
    }

    /// The words after brace expansion and word splitting.
    pub(super) fn into_fields(self) -> Vec<ShellPattern> {
        let fields = self.0.into_iter().flat_map(ShellPattern::into_fields);
        fields.take(EXPANSIONS_MAX).collect()
    }

    fn push_quoted(&mut self, text: &[u8]) {
        self.0.iter_mut().for_each(|it| it.push_quoted(text));
    }

    fn append(&mut self, suffixes: &[ShellPattern]) {
        if suffixes.is_empty() {
            return;
        }
        let combinations = self.0.iter().flat_map(|prefix| {
            suffixes.iter().map(move |suffix| {
                let mut value = prefix.clone();
                value.append(suffix);
                value
            })
        });
        self.0 = combinations.take(EXPANSIONS_MAX).collect();
    }
}

/// Whether `text` contains `part`, other than by chance within a longer run of letters and digits.
fn contains_word(text: &[u8], part: &[u8]) -> bool {
    match part.iter().all(u8::is_ascii_alphanumeric) {
        true => {
            !part.is_empty()
                && text
                    .split(|it| !it.is_ascii_alphanumeric())
                    .any(|it| it == part)
        }
        false => text.windows(part.len()).any(|it| it == part),
    }
}

/// Splits a path like `dirname` and `basename`.
fn split_path(mut path: &[u8]) -> (&[u8], &[u8]) {
    while let [rest @ .., b'/'] = path {
        path = rest;
    }
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash.max(1)], &path[slash + 1..]),
        None => (b".", path),
    }
}

/// Applies `%`, `%%`, `#` or `##`.
fn trim<'a>(text: &'a [u8], pattern: &ShellPattern, operator: &str) -> &'a [u8] {
    let mut splits = (0..=text.len()).map(|index| text.split_at(index));
    let removes_suffix = operator.starts_with('%');
    let is_match =
        |(head, tail): &(&[u8], &[u8])| pattern.matches(if removes_suffix { tail } else { head });
    let split = match operator {
        "%%" | "#" => splits.find(is_match),
        _ => splits.rfind(is_match),
    };
    split.map_or(
        text,
        |(head, tail)| if removes_suffix { head } else { tail },
    )
}

/// Replaces the first `count` longest matches.
fn replace(mut text: &[u8], pattern: &ShellPattern, replacement: &[u8], count: usize) -> Vec<u8> {
    let prefix = pattern.literal_prefix();
    let mut result = Vec::new();
    let mut replaced = 0;
    while !text.is_empty() && replaced < count {
        let longest = || (1..=text.len()).rfind(|len| pattern.matches(&text[..*len]));
        let matched_len = text.starts_with(&prefix).then(longest).flatten();
        result.extend_from_slice(matched_len.map_or(&text[..1], |_| replacement));
        replaced += usize::from(matched_len.is_some());
        text = &text[matched_len.unwrap_or(1)..];
    }
    result.extend_from_slice(text);
    result
}

/// Consumes and decodes the rest of `$'...'`.
fn take_ansi_c_string(rest: &mut &[u8]) -> Vec<u8> {
    let mut text = Vec::new();
    while let Some(&next) = rest.split_off_first().filter(|it| **it != b'\'') {
        if next != b'\\' {
            text.push(next);
        } else if rest.first().is_some_and(|it| (b'0'..=b'7').contains(it)) {
            text.push(take_number(rest, 8, 3).to_le_bytes()[0]);
        } else if eat(rest, "x") {
            text.push(take_number(rest, 16, 2).to_le_bytes()[0]);
        } else if eat(rest, "u") {
            let character = char::from_u32(take_number(rest, 16, 4)).unwrap_or_default();
            text.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        } else {
            text.extend(rest.split_off_first().map(|escaped| match escaped {
                b'a' => 0x07,
                b'b' => 0x08,
                b'e' | b'E' => 0x1b,
                b'f' => 0x0c,
                b'n' => b'\n',
                b'r' => b'\r',
                b't' => b'\t',
                b'v' => 0x0b,
                other => *other,
            }));
        }
    }
    text
}

fn take_number(rest: &mut &[u8], radix: u32, digits_max: usize) -> u32 {
    let mut number = 0;
    for _ in 0..digits_max {
        let Some(digit) = rest.first().and_then(|it| char::from(*it).to_digit(radix)) else {
            break;
        };
        number = number * radix + digit;
        rest.split_off_first();
    }
    number
}
