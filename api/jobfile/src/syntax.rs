//! Parses a job file into TOML values with source spans.
//!
//! See also: `schema` for the value parsers, and `keys` for the key definitions.

use std::collections::BTreeMap;
use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::error::{JobFileDiagnosticCode, JobFileDiagnosticSubject, JobFileErrorWithSpan};

/// The entries of a table with user-defined keys, each with the span of its key.
pub(super) type TableEntries<T> = BTreeMap<String, Located<T>>;

/// A value with its byte span in the job file.
#[derive(Clone, Debug, Default)]
pub(super) struct Located<T> {
    pub(super) value: T,
    pub(super) span: Range<usize>,
}

/// A string with its byte span in the job file.
pub(super) type LocatedString = Located<String>;

impl<T> Located<T> {
    /// Wraps another value in this value's span.
    pub(super) fn with_value<U>(&self, value: U) -> Located<U> {
        Located {
            value,
            span: self.span.clone(),
        }
    }

    pub(super) fn error(&self, message: impl Into<String>) -> JobFileErrorWithSpan {
        JobFileErrorWithSpan::new(&self.span, message)
    }
}

/// A TOML value in a job file, with its span and key path.
#[derive(Clone, Debug)]
pub(super) struct TomlValue<'t> {
    node: &'t Spanned<DeValue<'t>>,
    /// The key path shown in diagnostics, such as `retry.max`.
    pub(super) key_path: String,
}

/// Parses a job file as TOML, preserving spans.
pub(super) fn parse(text: &str) -> Result<Spanned<DeValue<'_>>, JobFileErrorWithSpan> {
    let syntax_error = |error: toml::de::Error| {
        let message = format!("invalid TOML: {}", error.message());
        JobFileErrorWithSpan::new(&error.span().unwrap_or(text.len()..text.len()), message)
            .with_code(JobFileDiagnosticCode::Syntax)
    };
    let table = DeTable::parse(text).map_err(syntax_error)?;
    Ok(Spanned::new(
        0..text.len(),
        DeValue::Table(table.into_inner()),
    ))
}

/// The keys and list indexes that lead to the key or value at `span`. Empty if there is none.
pub(super) fn key_path(root: &Spanned<DeValue<'_>>, span: &Range<usize>) -> Vec<String> {
    let found = narrowest_match(root, span).filter(|_| !span.is_empty());
    found
        .map(|found| found.reversed_path.into_iter().rev().collect())
        .unwrap_or_default()
}

/// A key or value that encloses a span.
struct EnclosingTomlItem {
    len_bytes: usize,
    reversed_path: Vec<String>,
}

/// Searches the whole tree, because the span of a `[table]` is only its header and does not enclose
/// its entries.
fn narrowest_match(node: &Spanned<DeValue<'_>>, span: &Range<usize>) -> Option<EnclosingTomlItem> {
    let enclosing = |outer: Range<usize>| {
        let encloses = outer.start <= span.start && span.end <= outer.end;
        encloses.then(|| EnclosingTomlItem {
            len_bytes: outer.len(),
            reversed_path: Vec::new(),
        })
    };
    let entries = node
        .get_ref()
        .as_table()
        .into_iter()
        .flatten()
        .filter_map(|(key, value)| {
            let candidates = [
                narrowest_match(value, span),
                enclosing(value.span()),
                enclosing(key.span()),
            ];
            let mut found = candidates
                .into_iter()
                .flatten()
                .min_by_key(|found| found.len_bytes)?;
            found.reversed_path.push(key.get_ref().to_string());
            Some(found)
        });
    let items = node
        .get_ref()
        .as_array()
        .into_iter()
        .flatten()
        .enumerate()
        .filter_map(|(index, item)| {
            let mut found = narrowest_match(item, span).or_else(|| enclosing(item.span()))?;
            found.reversed_path.push(index.to_string());
            Some(found)
        });
    entries.chain(items).min_by_key(|found| found.len_bytes)
}

impl<'t> TomlValue<'t> {
    /// Wraps the root table of a job file.
    pub(super) fn root(node: &'t Spanned<DeValue<'t>>) -> Self {
        Self {
            node,
            key_path: String::new(),
        }
    }

    /// Returns the value's JSON Schema type name, or "date" for a TOML date, which JSON lacks.
    pub(super) fn json_type(&self) -> &'static str {
        match self.node.get_ref() {
            DeValue::String(_) => "string",
            DeValue::Integer(_) => "integer",
            DeValue::Float(_) => "number",
            DeValue::Boolean(_) => "boolean",
            DeValue::Datetime(_) => "date",
            DeValue::Array(_) => "array",
            DeValue::Table(_) => "object",
        }
    }

    pub(super) fn locate<T>(&self, value: T) -> Located<T> {
        Located {
            value,
            span: self.node.span(),
        }
    }

    pub(super) fn error(&self, message: impl Into<String>) -> JobFileErrorWithSpan {
        self.locate(()).error(message)
    }

    /// Creates a diagnostic whose message is this value's key followed by `predicate`, such as ``
    /// `retry.max` must be … ``.
    pub(super) fn command_line_error(&self, predicate: impl Into<String>) -> JobFileErrorWithSpan {
        self.error(predicate)
            .about(JobFileDiagnosticSubject::key(&self.key_path))
    }

    /// Creates a type error of the form `` `key` must be {expected}, not {found} ``.
    pub(super) fn type_mismatch(&self, expected: &str) -> JobFileErrorWithSpan {
        let found = match self.json_type() {
            "integer" if expected == "a string" => format!("; quote it as \"{}\"", self.text()),
            "integer" => ", not an integer".to_owned(),
            "number" => ", not a float".to_owned(),
            "array" => ", not a list".to_owned(),
            "object" => ", not a table".to_owned(),
            other => format!(", not a {other}"),
        };
        self.command_line_error(format!("must be {expected}{found}"))
            .with_code(JobFileDiagnosticCode::Type)
    }

    /// Returns a scalar as text, or an empty string for a list or table.
    pub(super) fn text(&self) -> String {
        match self.node.get_ref() {
            DeValue::String(text) => text.to_string(),
            DeValue::Integer(integer) => {
                let decimal = i128::from_str_radix(integer.as_str(), integer.radix());
                decimal.map_or_else(
                    |_| integer.as_str().to_owned(),
                    |integer| integer.to_string(),
                )
            }
            DeValue::Float(float) => float.as_str().to_owned(),
            DeValue::Boolean(boolean) => boolean.to_string(),
            DeValue::Datetime(date) => date.to_string(),
            DeValue::Array(_) | DeValue::Table(_) => String::new(),
        }
    }

    /// Returns a scalar as text, or an error if it contains a `{{ }}` template.
    pub(super) fn literal_text(&self) -> Result<String, JobFileErrorWithSpan> {
        let text = self.text();
        if !text.contains("{{") {
            return Ok(text);
        }
        let message = "cannot differ between tasks: `{{ }}` is not supported here";
        Err(self
            .command_line_error(message)
            .narrow_to(Some("{{"))
            .with_code(JobFileDiagnosticCode::Template))
    }

    pub(super) fn items(&self) -> Vec<Self> {
        let items = self
            .node
            .get_ref()
            .as_array()
            .into_iter()
            .flatten()
            .enumerate();
        items
            .map(|(index, node)| Self {
                node,
                key_path: format!("{}[{index}]", self.key_path),
            })
            .collect()
    }

    /// Returns the keys and values of a table in source order.
    pub(super) fn entries(&self) -> Vec<(LocatedString, Self)> {
        let table = self.node.get_ref().as_table().into_iter().flatten();
        let mut entries: Vec<_> = table
            .map(|(name, node)| {
                let key = Located {
                    value: name.get_ref().to_string(),
                    span: name.span(),
                };
                let key_path = self.child_key_path(&key.value);
                (key, Self { node, key_path })
            })
            .collect();
        entries.sort_by_key(|(key, _)| key.span.start);
        entries
    }

    /// Returns the key path of a child, omitting the `task.NAME` or `defaults` prefix.
    fn child_key_path(&self, key: &str) -> String {
        let parent = self.key_path.as_str();
        let bare = key
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_');
        match (
            parent.is_empty() || parent == "defaults" || parent.starts_with("task."),
            bare,
        ) {
            (true, _) => key.to_owned(),
            (false, true) => format!("{parent}.{key}"),
            (false, false) => format!("{parent}.\"{key}\""),
        }
    }
}
