//! Translates the patterns of `.gitignore` for the `ignore` crate, whose syntax differs in details.
//!
//! Source: gitignore(5) and fnmatch(3).

/// The named classes that may stand in a bracket expression.
const CHARACTER_CLASSES: [(&str, &str); 9] = [
    ("[:alnum:]", "0-9A-Za-z"),
    ("[:alpha:]", "A-Za-z"),
    ("[:blank:]", " \t"),
    ("[:digit:]", "0-9"),
    ("[:lower:]", "a-z"),
    // Without the slash, which would anchor the pattern.
    ("[:punct:]", "#-.:-@[-`{-~!\""),
    ("[:space:]", " \t-\r"),
    ("[:upper:]", "A-Z"),
    ("[:xdigit:]", "0-9A-Fa-f"),
];

/// A line that matches what git matches with `line`. For git, braces are ordinary characters, and a
/// bracket expression may have escapes and named classes.
pub(super) fn translate(line: &str) -> String {
    let mut translated = String::new();
    let mut rest = line;
    while let Some(character) = take_character(&mut rest) {
        match character {
            '\\' => {
                translated.push('\\');
                translated.extend(take_character(&mut rest));
            }
            // For git, a longer run of asterisks is the same as two.
            '*' if translated.ends_with("**") && !translated.ends_with("\\**") => {}
            '{' | '}' => translated.extend(['\\', character]),
            '[' if let Some((expression, after)) = translate_brackets(rest) => {
                translated += &expression;
                rest = after;
            }
            _ => translated.push(character),
        }
    }
    translated
}

/// A line in which everything from the first bracket expression to the last matches any text.
pub(super) fn widen_brackets(line: &str) -> String {
    let parts = line.split_once('[').zip(line.rsplit_once(']'));
    parts.map_or_else(
        || line.to_owned(),
        |((before, _), (_, after))| format!("{before}?*{}", after.trim_start_matches('*')),
    )
}

/// A pattern that matches only `text`.
pub(super) fn escape(text: &str) -> String {
    let escaped = text.chars().flat_map(|it| {
        let is_special = "*?[]{}\\ ".contains(it);
        is_special.then_some('\\').into_iter().chain([it])
    });
    escaped.collect()
}

/// Returns the expression that begins before `rest`, and the text after it.
fn translate_brackets(mut rest: &str) -> Option<(String, &str)> {
    let negated = rest.strip_prefix(['!', '^']);
    rest = negated.unwrap_or(rest);
    // Without escapes, a literal `]` must come first, and a literal `-` last.
    let (mut first, mut members, mut last) = ("", String::new(), "");
    loop {
        let mut classes = CHARACTER_CLASSES.iter();
        if let Some((name, class)) = classes.find(|(name, _)| rest.starts_with(name)) {
            members += class;
            rest = &rest[name.len()..];
            continue;
        }
        let is_empty = first.is_empty() && members.is_empty() && last.is_empty();
        match take_character(&mut rest)? {
            ']' if is_empty => first = "]",
            ']' => break,
            '\\' => match take_character(&mut rest)? {
                ']' => first = "]",
                '-' => last = "-",
                // At the start, it would negate the expression. No name has a NUL.
                escaped @ ('!' | '^') => members.extend(['\0', escaped]),
                escaped => members.push(escaped),
            },
            // After a range, it starts no other.
            '-' if members.chars().nth_back(1) == Some('-') => last = "-",
            member => members.push(member),
        }
    }
    let sign = negated.map_or("", |_| "!");
    Some((format!("[{sign}{first}{members}{last}]"), rest))
}

fn take_character(text: &mut &str) -> Option<char> {
    let mut characters = text.chars();
    let character = characters.next()?;
    *text = characters.as_str();
    Some(character)
}

#[cfg(test)]
mod tests {
    use ignore::gitignore::GitignoreBuilder;

    use super::*;

    #[test]
    fn patterns_match_what_git_matches() {
        for (pattern, matching, other) in [
            ("{draft}.txt", "{draft}.txt", "draft.txt"),
            ("{{slug}}/a", "{{slug}}/a", "slug/a"),
            ("{a", "{a", "a"),
            (r"g[a\-z]", "g-", "gb"),
            (r"[x\]]", "]", "y"),
            ("[a-c-e]", "-", "d"),
            ("[]a]", "]", "b"),
            ("[![:digit:]_]x", "ax", "1x"),
            ("[[:punct:]]", "d/!", "a"),
            (r"[\!a]", "!", "b"),
            (r"\{a}", "{a}", "a"),
            (&escape("a[1] {b}*"), "a[1] {b}*", "a1 b"),
        ] {
            let mut builder = GitignoreBuilder::new("");
            builder.add_line(None, &translate(pattern)).unwrap();
            let patterns = builder.build().unwrap();
            assert!(patterns.matched(matching, false).is_ignore(), "{pattern}");
            assert!(patterns.matched(other, false).is_none(), "{pattern}");
        }
    }
}
