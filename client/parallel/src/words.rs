//! Expands a command line into lists of arguments, for a program that no shell starts.

use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStringExt as _;

use crate::expand::checked_words;
use crate::items::{ItemTable, split_sources};
use crate::perl::PerlEvaluator;
use crate::quoting::SLOT_MARKER;
use crate::template::{TemplateParser, TemplateValues};
use crate::{ExpandError, ParallelArgs};

/// The arguments of one command, and the items that they were made from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArgumentList {
    pub arguments: Vec<OsString>,
    pub items: Vec<OsString>,
}

/// Expands `words`, which are arguments followed by input sources such as `::: a b`. All lists have the
/// same length.
///
/// # Errors
/// If the input cannot be read, or a replacement string is not supported.
pub fn expand_arguments(
    words: &[OsString],
    stdin: &mut dyn Read,
) -> Result<Vec<ArgumentList>, ExpandError> {
    let args = &ParallelArgs::default();
    let words = checked_words(words)?;
    let (arguments, sources) = split_sources(args, &words)?;
    let table = ItemTable::read(args, &sources, stdin, &mut |_| Ok(None))?;
    let parser = TemplateParser {
        args,
        header: &table.header,
    };
    let template = parser.command(arguments, true)?.unquoted();
    let (perl, mut lists) = (PerlEvaluator::default(), Vec::new());
    for row in 0..table.len() {
        let items = table.items(row..row + 1);
        let arguments = template.render_words(TemplateValues {
            items: &items,
            sequence: row as u64 + 1,
            total: table.len(),
            perl: &perl,
        });
        if arguments.iter().any(|it| it.contains(&SLOT_MARKER)) {
            return Err(ExpandError::Requires {
                option: "{%}",
                requirement: "`swarm run`, since a module's result must not depend on its slot",
            });
        }
        if !perl.finish_command()? {
            lists.push(ArgumentList {
                arguments: arguments.into_iter().map(OsString::from_vec).collect(),
                items: items
                    .iter()
                    .map(|it| OsString::from_vec(it.to_vec()))
                    .collect(),
            });
        }
    }
    Ok(lists)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_inserted_without_quotes() {
        assert_eq!(
            expand(&["{}", "-o={/.}.{#}", ":::", "d/a b.txt"]),
            [["d/a b.txt", "-o=a b.1"]]
        );
        assert_eq!(
            expand(&["-v", ":::", "it's", "$x"]),
            [["-v", "it's"], ["-v", "$x"]]
        );
        assert_eq!(
            expand(&[":::", "a", ":::", "1", "2"]),
            [["a", "1"], ["a", "2"]]
        );
    }

    fn expand(words: &[&str]) -> Vec<Vec<OsString>> {
        let words = Vec::from_iter(words.iter().map(OsString::from));
        let lists = expand_arguments(&words, &mut std::io::empty()).unwrap();
        lists.into_iter().map(|it| it.arguments).collect()
    }
}
