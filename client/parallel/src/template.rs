//! A command or tag with replacement strings, and how values are inserted into it.
//!
//! Invariant: inserted values are never searched for replacement strings.

use std::os::unix::ffi::OsStrExt;

use crate::header::TableHeader;
use crate::modifier::{ItemModifier, path_modifiers};
use crate::perl::PerlEvaluator;
use crate::quoting::{SLOT_MARKER, find, quote, unescape};
use crate::{ExpandError, ParallelArgs};

/// Replacement strings of `--plus` that consist of a name, none of which is supported.
const NAMED_PLUS_STRINGS: [&str; 6] = ["uniq", "host", "sshlogin", "hgrp", "agrp", "choose_k"];

/// A parsed command or tag.
pub(crate) struct CommandTemplate {
    words: Vec<Vec<Token>>,
    quoting: Quoting,
    /// Whether the text around `{}` is repeated for each item.
    repeats_context: bool,
}

/// What is inserted into a template for one command.
#[derive(Clone, Copy)]
pub(crate) struct TemplateValues<'a> {
    pub(crate) items: &'a [&'a [u8]],
    pub(crate) sequence: u64,
    /// The number of commands.
    pub(crate) total: usize,
    pub(crate) perl: &'a PerlEvaluator,
}

/// Recognizes the replacement strings that the options and the header define.
pub(crate) struct TemplateParser<'a> {
    pub(crate) args: &'a ParallelArgs,
    pub(crate) header: &'a TableHeader,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Quoting {
    Nothing,
    Values,
    /// Each word after values were inserted: `-q`.
    Words,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Token {
    Byte(u8),
    /// All items, as in `{}`.
    Items(ItemModifier),
    /// The item at a position from 1, or from the end if it is negative.
    Item(i64, ItemModifier),
    /// The sequence number plus this offset.
    Sequence(i32),
    /// The sequence number with as many digits as the last one.
    PaddedSequence,
    Total,
    Slot,
    /// `{= =}`, for the item at a position or for all items.
    Perl(Option<i64>, Vec<u8>),
}

impl TemplateParser<'_> {
    /// Parses the words of a command. With `appends_items`, a command without replacement strings
    /// gets `{}` as its last word.
    pub(crate) fn command(
        &self,
        words: &[&[u8]],
        appends_items: bool,
    ) -> Result<CommandTemplate, ExpandError> {
        let words = join_perl_expressions(words);
        let words = words.iter().map(|word| self.tokenize(word));
        let mut words = words.collect::<Result<Vec<_>, _>>()?;
        if appends_items && words.iter().flatten().all(Token::is_literal) {
            words.push(vec![Token::Items(ItemModifier::Unchanged)]);
        }
        let quoting = if self.args.quotes_words {
            Quoting::Words
        } else if self.args.cat || words.first().is_some_and(|word| replaces_program(word)) {
            Quoting::Nothing
        } else {
            Quoting::Values
        };
        Ok(self.template(words, quoting))
    }

    /// Parses the tag, if the options ask for one.
    pub(crate) fn tag(&self) -> Result<Option<CommandTemplate>, ExpandError> {
        let tokens = match &self.args.tagstring {
            Some(text) if text.is_empty() => return Ok(None),
            Some(text) => self.tokenize(&unescape(text.as_bytes()))?,
            None if self.args.tag => vec![Token::Items(ItemModifier::Unchanged)],
            None => return Ok(None),
        };
        if tokens.contains(&Token::Slot) {
            return Err(ExpandError::SlotInTag);
        }
        Ok(Some(self.template(vec![tokens], Quoting::Nothing)))
    }

    /// Parses the value of an option that names a path.
    pub(crate) fn path(&self, text: &[u8]) -> Result<CommandTemplate, ExpandError> {
        Ok(self.template(vec![self.tokenize(text)?], Quoting::Nothing))
    }

    fn template(&self, words: Vec<Vec<Token>>, quoting: Quoting) -> CommandTemplate {
        let repeats_context = self.args.spreads_with_context
            || self.args.max_replace_args.is_some()
            || self.args.lines().is_some();
        CommandTemplate {
            words,
            quoting,
            repeats_context,
        }
    }

    fn tokenize(&self, word: &[u8]) -> Result<Vec<Token>, ExpandError> {
        let word = self.number_columns(word);
        let mut rest = &word[..];
        let mut tokens = Vec::new();
        while let Some(first) = rest.first() {
            let follows_dollar = tokens.last() == Some(&Token::Byte(b'$'));
            let (token, len) = self
                .replacement_at(rest, follows_dollar)?
                .unwrap_or((Token::Byte(*first), 1));
            tokens.push(token);
            rest = &rest[len..];
        }
        Ok(tokens)
    }

    /// Rewrites `{name}` and its variants to the positional replacement strings.
    fn number_columns(&self, word: &[u8]) -> Vec<u8> {
        let mut word = word.to_vec();
        for (index, name) in self.header.column_names.iter().enumerate() {
            for (modifier, _) in path_modifiers(self.args.plus) {
                let named = [b"{", &name[..], modifier.as_bytes(), b"}"].concat();
                let numbered = format!("{{{}{modifier}}}", index + 1);
                let mut searched = 0;
                while let Some(offset) = find(&word[searched..], &named) {
                    let start = searched + offset;
                    word.splice(start..start + named.len(), numbered.bytes());
                    searched = start + numbered.len();
                }
            }
        }
        word
    }

    /// The replacement string with which `text` starts, and its length.
    fn replacement_at(
        &self,
        text: &[u8],
        follows_dollar: bool,
    ) -> Result<Option<(Token, usize)>, ExpandError> {
        let whole_item = self.whole_item();
        if text.starts_with(whole_item) {
            return Ok(Some((
                Token::Items(ItemModifier::Unchanged),
                whole_item.len(),
            )));
        }
        if let Some((position, rest)) = start_of_perl_expression(text)
            && let Some(len) = find(rest, b"=}")
        {
            let token = Token::Perl(position.filter(|it| *it != 0), rest[..len].to_vec());
            return Ok(Some((token, text.len() - rest.len() + len + 2)));
        }
        let Some(after_brace) = text.strip_prefix(b"{") else {
            return Ok(None);
        };
        let Some(content) = find(after_brace, b"}").map(|end| &after_brace[..end]) else {
            return Ok(None);
        };
        let len = content.len() + 2;
        let spelling = || String::from_utf8_lossy(&text[..len]).into_owned();
        if let Some(token) = self.parse_braced(content) {
            return Ok(Some((token, len)));
        }
        if self.is_reserved(content) {
            return Err(ExpandError::UnsupportedReplacement(spelling()));
        }
        // `${NAME}` is a variable of the shell.
        if follows_dollar {
            return Ok(None);
        }
        if self.args.plus {
            if let Some(offset) = calculation(content, "seq").and_then(parse_offset) {
                return Ok(Some((Token::Sequence(offset), len)));
            }
            let (_, name) = split_position(content);
            if calculation(name, "seq")
                .or(calculation(name, "slot"))
                .is_some()
            {
                return Err(ExpandError::UnsupportedArithmetic(spelling()));
            }
        }
        path_modifiers(self.args.plus)
            .filter_map(|(modifier, _)| content.strip_suffix(modifier.as_bytes()))
            .try_for_each(|word| self.header.reject_near_miss(word))?;
        Ok(None)
    }

    fn parse_braced(&self, content: &[u8]) -> Option<Token> {
        // GNU parallel does not count the commands correctly if their length decides their number.
        let knows_total = self.args.plus && !self.args.fills_commands();
        match content {
            b"#" => return Some(Token::Sequence(0)),
            b"%" => return Some(Token::Slot),
            b"##" if knows_total => return Some(Token::Total),
            b"0#" if knows_total => return Some(Token::PaddedSequence),
            _ => {}
        }
        let (position, spelling) = split_position(content);
        // `-I` removes `{}` and `{1}`. With `-I {x}`, their replacements are `{x}` and `{1x}`.
        let whole_item = self.whole_item().strip_prefix(b"{");
        let modifier = if whole_item.and_then(|it| it.strip_suffix(b"}")) == Some(spelling) {
            ItemModifier::Unchanged
        } else if spelling.is_empty() {
            return None;
        } else {
            ItemModifier::parse(spelling, self.args.plus)?
        };
        Some(match position {
            None | Some(0) => Token::Items(modifier),
            Some(position) => Token::Item(position, modifier),
        })
    }

    /// Whether GNU parallel may replace `{content}`, so that it must not be passed on as text.
    fn is_reserved(&self, content: &[u8]) -> bool {
        let (_, spelling) = split_position(content);
        let is_named = NAMED_PLUS_STRINGS
            .iter()
            .any(|it| it.as_bytes() == spelling);
        let has_operator = spelling.first().is_some_and(|it| b":#%/^,".contains(it));
        matches!(spelling, b"#" | b"%") || (self.args.plus && (is_named || has_operator))
    }

    /// The spelling of `{}`.
    fn whole_item(&self) -> &[u8] {
        let custom = self.args.replacement_string();
        custom.filter(|it| !it.is_empty()).unwrap_or(b"{}")
    }
}

impl CommandTemplate {
    /// Whether a replacement string refers to items.
    pub(crate) fn uses_items(&self) -> bool {
        let mut tokens = self.words.iter().flatten();
        tokens.any(|token| matches!(token, Token::Items(_) | Token::Item(..) | Token::Perl(..)))
    }

    /// Whether there is no replacement string.
    pub(crate) fn is_literal(&self) -> bool {
        self.words.iter().flatten().all(Token::is_literal)
    }

    /// Whether a replacement string such as `{3}` refers to an item after the first `count`.
    pub(crate) fn uses_position_above(&self, count: usize) -> bool {
        let mut tokens = self.words.iter().flatten();
        tokens.any(|token| matches!(token, Token::Item(position, _) if *position > count as i64))
    }

    /// The template with [`SLOT_MARKER`] for each modified item, such as `{.}`, or `None` if it has none.
    pub(crate) fn masked(&self) -> Option<Self> {
        let mut words = self.words.clone();
        for token in words.iter_mut().flatten() {
            let is_modified = match token {
                Token::Items(modifier) | Token::Item(_, modifier) => {
                    !matches!(modifier, ItemModifier::Unchanged | ItemModifier::Default(_))
                }
                Token::Perl(..) => true,
                _ => false,
            };
            if is_modified {
                *token = Token::Byte(SLOT_MARKER);
            }
        }
        (words != self.words).then_some(Self { words, ..*self })
    }

    /// The template for words that no shell reads.
    pub(crate) fn unquoted(self) -> Self {
        Self {
            quoting: Quoting::Nothing,
            ..self
        }
    }

    /// The text for one command, with [`SLOT_MARKER`] for `{%}`.
    pub(crate) fn render(&self, values: TemplateValues<'_>) -> Vec<u8> {
        self.render_words(values).join(&b' ')
    }

    pub(crate) fn render_words(&self, values: TemplateValues<'_>) -> Vec<Vec<u8>> {
        let mut rendered = Vec::new();
        for tokens in &self.words {
            let is_omitted = self.quoting == Quoting::Words
                && values.items.is_empty()
                && matches!(tokens[..], [Token::Items(_)]);
            if !is_omitted {
                rendered.append(&mut self.render_word(tokens, values));
            }
        }
        if self.quoting == Quoting::Words {
            rendered = rendered.iter().map(|word| quote(word)).collect();
        }
        rendered
    }

    /// Renders one word, which becomes several if it receives several items.
    fn render_word(&self, mut tokens: &[Token], values: TemplateValues<'_>) -> Vec<Vec<u8>> {
        let mut words = WordWriter::default();
        while !tokens.is_empty() {
            let len = if self.repeats_context {
                context_len(tokens)
            } else {
                1
            };
            let (context, rest) = tokens.split_at(len);
            let is_repeated = context
                .iter()
                .any(|it| matches!(it, Token::Items(_) | Token::Perl(None, _)));
            let repetitions = if is_repeated {
                values.items.len().max(1)
            } else {
                1
            };
            for index in 0..repetitions {
                if index > 0 {
                    words.finished.push(std::mem::take(&mut words.current));
                }
                for token in context {
                    self.render_token(token, index, values, &mut words.current);
                }
            }
            tokens = rest;
        }
        words.finished.push(words.current);
        words.finished
    }

    /// Appends a token to `word`. `index` selects the item that `{}` stands for.
    fn render_token(
        &self,
        token: &Token,
        index: usize,
        values: TemplateValues<'_>,
        word: &mut Vec<u8>,
    ) {
        let TemplateValues {
            items,
            sequence,
            total,
            perl,
        } = values;
        match token {
            Token::Byte(byte) => word.push(*byte),
            Token::Items(modifier) => word.extend(self.value(items.get(index).copied(), modifier)),
            Token::Item(position, modifier) => {
                word.extend(self.value(item_at(items, *position), modifier));
            }
            Token::Sequence(offset) => {
                let number = i128::from(sequence) + i128::from(*offset);
                word.extend(number.to_string().bytes());
            }
            Token::PaddedSequence => {
                let width = total.to_string().len();
                word.extend(format!("{sequence:0width$}").bytes());
            }
            Token::Total => word.extend(total.to_string().bytes()),
            Token::Slot => word.push(SLOT_MARKER),
            Token::Perl(position, expression) => {
                let item = position.map_or(items.get(index).copied(), |it| item_at(items, it));
                if let Some(value) = item.and_then(|it| perl.evaluate(expression, it, values)) {
                    word.extend(match value.is_quoted && self.quoting == Quoting::Values {
                        true => quote(&value.text),
                        false => value.text,
                    });
                }
            }
        }
    }

    /// The text for an item. A missing item yields nothing, not even quotes.
    fn value(&self, item: Option<&[u8]>, modifier: &ItemModifier) -> Vec<u8> {
        match item.map(|item| modifier.apply(item)) {
            Some(value) if self.quoting == Quoting::Values => quote(&value),
            value => value.unwrap_or_default(),
        }
    }
}

/// The words that one word of a template has yielded so far.
#[derive(Default)]
struct WordWriter {
    finished: Vec<Vec<u8>>,
    current: Vec<u8>,
}

impl Token {
    fn is_literal(&self) -> bool {
        matches!(self, Self::Byte(_))
    }
}

/// Whether a replacement string is part of the program's name. Items are then shell code, and none
/// of them is quoted.
fn replaces_program(first_word: &[Token]) -> bool {
    let ends_name = |token: &&Token| matches!(token, Token::Byte(b' ' | b'\t' | b'\n' | b'='));
    let mut name = first_word.iter().take_while(|token| !ends_name(token));
    name.any(|token| !token.is_literal())
}

/// The number of leading tokens that are repeated together, at least one.
fn context_len(tokens: &[Token]) -> usize {
    if tokens.first() == Some(&Token::Byte(b' ')) {
        return 1;
    }
    // A tab is repeated with the text that follows it.
    let is_blank = |token: &&Token| matches!(token, Token::Byte(b' ' | b'\t'));
    1 + tokens.iter().skip(1).take_while(|it| !is_blank(it)).count()
}

fn item_at<'a>(items: &[&'a [u8]], position: i64) -> Option<&'a [u8]> {
    let len = items.len() as i64;
    let index = match position {
        1.. => position - 1,
        _ if position >= -len => position + len,
        // GNU parallel wraps around a second time.
        _ => position + 2 * len,
    };
    items.get(usize::try_from(index).ok()?).copied()
}

/// What follows the name in `{seq+10}` or `{slot-1}`, which GNU parallel evaluates with Perl.
fn calculation<'a>(content: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let continues_name = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let rest = content.strip_prefix(name.as_bytes())?;
    (!rest.first().is_some_and(continues_name)).then_some(rest)
}

/// Parses nothing, `+N` or `-N`. Perl would take a leading zero for an octal number.
fn parse_offset(calculation: &[u8]) -> Option<i32> {
    match calculation {
        [] => Some(0),
        [b'+' | b'-', b'1'..=b'9', ..] | [b'+' | b'-', b'0'] => {
            str::from_utf8(calculation).ok()?.parse().ok()
        }
        _ => None,
    }
}

/// Splits a leading integer and the white space after it from the text between braces.
fn split_position(content: &[u8]) -> (Option<i64>, &[u8]) {
    let sign_len = usize::from(content.starts_with(b"-"));
    let digits = content[sign_len..]
        .iter()
        .take_while(|it| it.is_ascii_digit());
    let (number, rest) = content.split_at(sign_len + digits.count());
    match str::from_utf8(number).ok().and_then(|it| it.parse().ok()) {
        Some(position) => (Some(position), rest.trim_ascii_start()),
        None => (None, content),
    }
}

/// If `text` starts with `{=` or `{=2`, that position and what follows.
fn start_of_perl_expression(text: &[u8]) -> Option<(Option<i64>, &[u8])> {
    text.strip_prefix(b"{=").map(split_position)
}

/// Joins the words into which the user's shell has split an expression such as `{= s/a/b/ =}`.
fn join_perl_expressions(words: &[&[u8]]) -> Vec<Vec<u8>> {
    let has_end = |text: &[u8]| find(text, b"=}").is_some();
    let is_open = |word: &[u8]| {
        let mut starts = (0..word.len()).filter_map(|it| start_of_perl_expression(&word[it..]));
        starts.any(|(_, rest)| !has_end(rest))
    };
    let mut joined: Vec<Vec<u8>> = Vec::new();
    for (index, word) in words.iter().enumerate() {
        match joined.last_mut() {
            Some(last) if is_open(last) && words[index..].iter().any(|it| has_end(it)) => {
                last.push(b' ');
                last.extend(*word);
            }
            _ => joined.push(word.to_vec()),
        }
    }
    joined
}
