//! The column names of `--header`, and the words that were meant to be one of them.
//!
//! Other words in braces are left to the command, because awk, jq and bash have their own.

use swarm_jobfile::text::to_nfc;

use crate::ExpandError;

/// The separators that spreadsheets write.
pub(crate) const COMMON_SEPARATORS: [char; 4] = [',', ';', '\t', '|'];
/// How many rows are searched for a header below a title.
pub(crate) const TITLE_ROWS_MAX: usize = 10;

/// The first lines of all input sources. Empty without `--header`.
#[derive(Default)]
pub(crate) struct TableHeader {
    pub(crate) column_names: Vec<Vec<u8>>,
    /// The values in the first [`TITLE_ROWS_MAX`] rows of each file.
    pub(crate) first_values: Vec<Vec<u8>>,
}

impl TableHeader {
    /// Fails if `{word}`, which names no column, was evidently meant to.
    pub(crate) fn reject_near_miss(&self, word: &[u8]) -> Result<(), ExpandError> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let wanted = loose_spelling(&text(word));
        if wanted.is_empty() {
            return Ok(());
        }
        let names = Vec::from_iter(self.column_names.iter().map(|it| text(it)));
        let is_wanted = |name: &str| loose_spelling(name) == wanted;
        // Among several columns, a space is part of a name.
        let is_separator = |it| COMMON_SEPARATORS.contains(&it) || (it == ' ' && names.len() == 1);
        let has_wanted_part = |name: &String| name.split(is_separator).any(is_wanted);
        let remedy = if names.iter().any(|name| is_wanted(name)) {
            "spell the name as the header does, or change the header"
        } else if names.iter().any(has_wanted_part) {
            "pass the table's separator with `--colsep`, as in `--colsep ';'`"
        } else if self.first_values.iter().any(|value| value == word) {
            "remove the lines above the header; `--skip-first-line` skips one"
        } else {
            return Ok(());
        };
        let columns = Vec::from_iter(names.iter().map(|name| format!("`{name}`")));
        Err(ExpandError::UnknownColumn {
            word: text(word),
            columns: columns.join(", ").replace('\t', "\\t"),
            remedy,
        })
    }
}

/// A name without its case, quotes and spaces.
fn loose_spelling(name: &str) -> String {
    let is_ignored = |it: char| it.is_whitespace() || matches!(it, '"' | '\'');
    to_nfc(name).to_lowercase().replace(is_ignored, "")
}
