//! Warns about a line that means something else in the shell that has started this process.
//!
//! GNU parallel runs its lines with that shell, whereas tasks always run with bash.

use std::path::Path;

use regex_automata::meta::Regex;

/// Syntax that bash accepts without an error, but interprets differently from other shells.
struct DialectDifference {
    shells: &'static [&'static str],
    pattern: &'static str,
    /// What bash does, and how to get the other shell's behavior.
    explanation: &'static str,
}

const DIALECT_DIFFERENCES: [DialectDifference; 3] = [
    DialectDifference {
        shells: &["dash", "mksh", "zsh"],
        pattern: r"(?-u)\becho +([^- ;|&][^;|&]*|-n [^;|&]*)?\\[0abcefnrtv]",
        explanation: "its `echo` does not expand escapes such as `\\t`; use `printf`",
    },
    DialectDifference {
        shells: &["fish", "zsh"],
        pattern: r#"(?-u)(^|[ /])\*\*/"#,
        explanation: "its `**` matches only one level; start the line with `shopt -s globstar;`",
    },
    DialectDifference {
        shells: &["zsh"],
        pattern: r"(?-u)\$\{?\w+(\[[0-9]|:[aAehlrtu]\b)",
        explanation: "it counts subscripts from 0, and has no modifiers such as `:r`",
    },
];

/// The warnings about the command's `words`, if the parent of this process is another shell than bash.
pub(super) fn dialect_warnings(words: &[u8]) -> Vec<String> {
    // Only Linux has this link.
    let parent = format!("/proc/{}/exe", std::os::unix::process::parent_id());
    let program = Path::new(&parent).read_link().unwrap_or_default();
    let shell = program.file_name().unwrap_or_default().to_string_lossy();
    warnings_for(&shell, words)
}

fn warnings_for(shell: &str, words: &[u8]) -> Vec<String> {
    let is_used = |difference: &&DialectDifference| {
        let syntax = regex_automata::util::syntax::Config::new().utf8(false);
        let regex = Regex::builder().syntax(syntax).build(difference.pattern);
        regex.expect("the pattern is valid").is_match(words)
    };
    DIALECT_DIFFERENCES
        .iter()
        .filter(|it| it.shells.contains(&shell))
        .filter(is_used)
        .map(|it| {
            format!(
                "tasks run with bash instead of your {shell}, and {}",
                it.explanation
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_syntax_that_differs_gets_a_warning() {
        for (shell, line, count) in [
            ("dash", r#"echo "{}\t$(wc -l < {})""#, 1),
            ("zsh", r#"echo -n "a\n"; cat **/*.txt"#, 2),
            ("zsh", "f={}; mv $f ${f:r}", 1),
            ("dash", r"echo {} | tr ' ' '\n'", 0),
            ("zsh", r#"echo -e "a\tb" $((2**3/4)) ${f:-x}"#, 0),
            ("bash", r#"echo "a\tb""#, 0),
        ] {
            assert_eq!(warnings_for(shell, line.as_bytes()).len(), count, "{line}");
        }
    }
}
