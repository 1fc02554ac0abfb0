//! Refuses item lists that may come from an untrusted source and would upload private files.
//!
//! An item that names a file is sent with its task. Whoever can add a line to a list of URLs could
//! thus have `~/.ssh` stored on every node.

use std::ffi::OsString;
use std::path::{Component, Path};

use swarm_api::{ApiError, ErrorCode};
use swarm_parallel::{ExpandedCommand, is_separator};

use super::software::SubmitterShell;
use super::url_items::UrlItems;

/// The characters that end a word, quote, or start an expansion wherever they are.
const SHELL_METACHARACTERS: &[u8] = b" \t\n;&|<>()$`'\"\\*?";

/// Fails if an input source has both a private path and a URL. If commands have groups of items, positions do not tell the sources apart, so all
/// items count as one source.
pub(super) fn reject_private_items(
    commands: &[ExpandedCommand],
    url_items: &UrlItems,
    groups_items: bool,
) -> Result<(), ApiError> {
    let is_untrusted_text = |item: &&OsString| {
        let is_text = item.to_string_lossy().contains("://");
        url_items.contains(item) || is_text && !Path::new(item).exists()
    };
    let sources = commands.iter().map(|command| command.items.len()).max();
    let sources = if groups_items {
        1
    } else {
        sources.unwrap_or(0)
    };
    let items_per_source = if groups_items { usize::MAX } else { 1 };
    for source in 0..sources {
        let items = || {
            commands
                .iter()
                .flat_map(|it| it.items.iter().skip(source).take(items_per_source))
        };
        let Some(text) = items().find(is_untrusted_text) else {
            continue;
        };
        if let Some(private) = items().find(|item| is_private_path(Path::new(item))) {
            let message = format!(
                "the item `{}` would upload files that are hidden or outside the working directory, in a list where `{}` is not a file",
                private.display(),
                text.display()
            );
            return Err(ApiError::new(ErrorCode::Usage, message)
                .hint("remove one of the two items, or run them separately"));
        }
    }
    Ok(())
}

/// Fails if a word such as `::::` may have come from a wildcard. That one would turn the next file,
/// and so any path in it, into items.
pub(super) fn reject_separator_files(
    words: &[OsString],
    shell: &SubmitterShell,
) -> Result<(), ApiError> {
    let mut separators = words
        .iter()
        .filter(|it| is_separator(it.as_encoded_bytes()));
    match separators.find(|it| is_file_name(it, shell)) {
        None => Ok(()),
        Some(word) => {
            let word = word.display();
            let message =
                format!("`{word}` separates lists of items, but is also the name of a file");
            Err(ApiError::new(ErrorCode::Usage, message).hint("rename or remove that file"))
        }
    }
}

/// Fails if a word of the command names a file, but would be parsed as shell code. It has probably come
/// from a wildcard, and whoever chose that name would choose the paths that are sent.
pub(super) fn reject_parsed_file_names(
    words: &[OsString],
    shell: &SubmitterShell,
) -> Result<(), ApiError> {
    match find_file_in_command(words, shell, has_shell_syntax) {
        None => Ok(()),
        Some(word) => {
            let word = word.display();
            let message =
                format!("`{word}` is the name of a file, but bash would parse it as code");
            Err(ApiError::new(ErrorCode::Usage, message)
                .hint("pass `-q` to quote each word, or put the files after `:::`"))
        }
    }
}

fn has_shell_syntax(word: &[u8]) -> bool {
    let has_brace_expansion = word.contains(&b'{') && word.contains(&b',');
    let has_character_class = word.contains(&b'[') && word.contains(&b']');
    let has_tilde_expansion = word.windows(2).any(|it| matches!(it, b"=~" | b":~"));
    has_brace_expansion
        || has_character_class
        || has_tilde_expansion
        || word.iter().any(|it| SHELL_METACHARACTERS.contains(it))
}

/// Fails if a word of the command names a file, but has a replacement string among other text, which
/// even `-q` does not protect. A name such as `{9}..` would become any path.
pub(super) fn reject_replaced_file_names(
    words: &[OsString],
    shell: &SubmitterShell,
) -> Result<(), ApiError> {
    match find_file_in_command(words, shell, has_inner_braces) {
        None => Ok(()),
        Some(word) => {
            let word = word.display();
            let message = format!(
                "`{word}` is the name of a file, but its braces may be a replacement string"
            );
            Err(ApiError::new(ErrorCode::Usage, message)
                .hint("rename or remove that file, or put the files after `:::`"))
        }
    }
}

/// Whether a word has a pair of braces, and is more than that. A stray file named `{}` is common.
fn has_inner_braces(word: &[u8]) -> bool {
    let closing = word.iter().position(|it| *it == b'}');
    let is_one_pair = word.starts_with(b"{") && closing == Some(word.len() - 1);
    word.contains(&b'{') && closing.is_some() && !is_one_pair
}

/// The first word before the items that `is_altered` on its way to the task, and that names a file.
fn find_file_in_command<'a>(
    words: &'a [OsString],
    shell: &SubmitterShell,
    is_altered: fn(&[u8]) -> bool,
) -> Option<&'a OsString> {
    let mut command = words
        .iter()
        .take_while(|it| !is_separator(it.as_encoded_bytes()));
    command.find(|it| is_altered(it.as_encoded_bytes()) && is_file_name(it, shell))
}

fn is_file_name(word: &OsString, shell: &SubmitterShell) -> bool {
    shell
        .working_directory
        .join(word)
        .symlink_metadata()
        .is_ok()
}

/// Whether a path exists, and is hidden or not strictly inside the working directory.
fn is_private_path(path: &Path) -> bool {
    let (Ok(path), Ok(working_directory)) = (path.canonicalize(), std::env::current_dir()) else {
        return false;
    };
    let is_hidden = |name: Component<'_>| name.as_os_str().as_encoded_bytes().starts_with(b".");
    let relative = path.strip_prefix(working_directory).ok();
    relative.is_none_or(|it| it.as_os_str().is_empty() || it.components().any(is_hidden))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_of_one_group_are_one_list() {
        let commands = [ExpandedCommand {
            sequence: 1,
            line: Vec::new(),
            masked_line: None,
            items: vec!["https://example.org".into(), "/".into()],
            tag: None,
            stdin: None,
            prelude_len: 0,
        }];
        let url_items = UrlItems::default();
        assert!(reject_private_items(&commands, &url_items, true).is_err());
        assert!(reject_private_items(&commands, &url_items, false).is_ok());
    }
}
