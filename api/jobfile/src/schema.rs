//! Schema combinators for job file values and tables. Each schema provides both a parser and a JSON
//! Schema.
//!
//! The JSON Schema determines which TOML types are accepted. After an error, the key keeps its
//! previous value and the remaining keys are still parsed.
//!
//! serde would stop at the first error, and `toml-span` has no schemas and lists all keys again for
//! each table.
//!
//! See also: `keys`, which defines the job file's keys with these combinators.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytesize::ByteSize;
use jiff::{Span, SpanRelativeTo};
use serde_json::{Value as Json, json};

use super::error::{
    JobFileDiagnosticCode, JobFileErrorCollector, JobFileErrorWithSpan, format_list, suggestion,
};
use super::keys;
use super::syntax::{Located, LocatedString, TomlValue};
use super::template::STRING_BYTES_MAX;
use crate::syntax::TableEntries;

/// The parser and JSON Schema for one job file value.
pub(super) struct JobFileValueSchema<T> {
    /// The expected type as shown in errors, such as "a string".
    expected: String,
    schema: Json,
    parse: ParseFn<T>,
}

/// Parses a value, merging it with the value inherited from `[defaults]`, if any. Returns `None`
/// after recording an error.
type ParseFn<T> =
    Box<dyn Fn(&TomlValue<'_>, Option<&T>, &mut JobFileErrorCollector) -> Option<T> + Send + Sync>;

/// Validates a name or string, returning an error message if it is invalid.
pub(super) type StringValidator = fn(&str) -> Result<(), String>;

/// Creates the schema for a value that has no nested values.
pub(super) fn leaf<T: 'static>(
    expected: &str,
    schema: Json,
    read: impl Fn(&TomlValue<'_>) -> Result<T, JobFileErrorWithSpan> + Send + Sync + 'static,
) -> JobFileValueSchema<T> {
    JobFileValueSchema {
        expected: expected.to_owned(),
        schema,
        parse: Box::new(move |value, _, diagnostics| diagnostics.ok_or_record(read(value))),
    }
}

impl<T: 'static> JobFileValueSchema<T> {
    fn parse(
        &self,
        value: &TomlValue<'_>,
        inherited: Option<&T>,
        diagnostics: &mut JobFileErrorCollector,
    ) -> Option<T> {
        if matches_type(value, &self.schema) {
            return (self.parse)(value, inherited, diagnostics);
        }
        diagnostics.record(value.type_mismatch(&self.expected));
        None
    }

    /// Adds a regular expression to the JSON Schema, for validation in editors.
    pub(super) fn with_pattern(mut self, pattern: &str) -> Self {
        self.schema["pattern"] = pattern.into();
        self
    }

    /// Applies a function to the parsed value.
    pub(super) fn map_value<U: 'static>(self, convert: fn(T) -> U) -> JobFileValueSchema<U> {
        let Self {
            expected,
            schema,
            parse,
        } = self;
        JobFileValueSchema {
            expected,
            schema,
            parse: Box::new(move |value, _, diagnostics| {
                parse(value, None, diagnostics).map(convert)
            }),
        }
    }

    /// Attaches the source span to the parsed value.
    pub(super) fn spanned(self) -> JobFileValueSchema<Located<T>> {
        let Self {
            expected,
            schema,
            parse,
        } = self;
        let parse: ParseFn<Located<T>> = Box::new(move |value, inherited, diagnostics| {
            Some(value.locate(parse(value, inherited.map(|it| &it.value), diagnostics)?))
        });
        JobFileValueSchema {
            expected,
            schema,
            parse,
        }
    }

    /// Restricts the number of entries in a list or table.
    pub(super) fn with_len(self, len: RangeInclusive<usize>) -> Self {
        let Self {
            expected,
            mut schema,
            parse,
        } = self;
        if !len.contains(&0) {
            let keyword = if schema["type"] == "object" {
                "minProperties"
            } else {
                "minItems"
            };
            schema[keyword] = 1.into();
        }
        let parse: ParseFn<T> = Box::new(move |value, inherited, diagnostics| {
            let count = value.items().len().max(value.entries().len());
            let max = len.end();
            let diagnostic = match count {
                0 if !len.contains(&0) => value
                    .command_line_error("must not be empty")
                    .with_code(JobFileDiagnosticCode::Type),
                _ if count <= *max => return parse(value, inherited, diagnostics),
                _ => {
                    let message = format!("has {count} entries, but the limit is {max}");
                    value
                        .command_line_error(message)
                        .with_code(JobFileDiagnosticCode::Limit)
                }
            };
            diagnostics.record(diagnostic);
            None
        });
        Self {
            expected,
            schema,
            parse,
        }
    }
}

impl<T: Clone + Default + 'static> JobFileValueSchema<T> {
    /// Also accepts a shorthand for a table, such as `retry = 3` for `retry = { max = 3 }`.
    pub(super) fn or_shorthand<S: 'static>(
        self,
        shorthand: JobFileValueSchema<S>,
        apply: fn(&mut T, S),
    ) -> Self {
        let expected = format!("{} or {}", shorthand.expected, self.expected);
        let schema = json!({ "anyOf": [shorthand.schema, self.schema] });
        let parse: ParseFn<T> = Box::new(move |value, inherited, diagnostics| {
            if !matches_type(value, &shorthand.schema) {
                return (self.parse)(value, inherited, diagnostics);
            }
            let mut merged = inherited.cloned().unwrap_or_default();
            apply(&mut merged, (shorthand.parse)(value, None, diagnostics)?);
            Some(merged)
        });
        Self {
            expected,
            schema,
            parse,
        }
    }
}

/// Returns whether a TOML value has a type that the JSON Schema allows.
fn matches_type(value: &TomlValue<'_>, schema: &Json) -> bool {
    let is_type = |expected: &Json| {
        value.json_type() == expected || (value.json_type() == "integer" && expected == "number")
    };
    match (&schema["anyOf"], &schema["type"]) {
        (Json::Array(variants), _) => variants.iter().any(|schema| matches_type(value, schema)),
        // JSON Schema has no date type. Where several types are allowed, a TOML date passes this
        // check and is rejected later.
        (_, Json::Array(types)) => value.json_type() == "date" || types.iter().any(is_type),
        (_, one) => is_type(one),
    }
}

/// Returns the property names that a JSON Schema defines.
fn property_names(schema: &Json) -> Vec<&str> {
    let variants = schema["anyOf"].as_array().into_iter().flatten();
    let own = schema["properties"]
        .as_object()
        .into_iter()
        .flat_map(|properties| properties.keys());
    variants
        .flat_map(property_names)
        .chain(own.map(String::as_str))
        .collect()
}

/// Parses a string that may contain `{{ }}` expressions.
pub(super) fn template() -> JobFileValueSchema<LocatedString> {
    verbatim_string()
}

/// Parses a string that is the user's data, in which `{{ }}` has no meaning.
pub(super) fn verbatim_string() -> JobFileValueSchema<LocatedString> {
    leaf("a string", json!({ "type": "string" }), |value| {
        Ok(value.locate(value.text()))
    })
}

/// Parses a string that must not contain `{{ }}`, and converts it with `read`.
pub(super) fn parsed_string<T: 'static>(
    expected: &str,
    read: impl Fn(&TomlValue<'_>) -> Result<T, JobFileErrorWithSpan> + Send + Sync + 'static,
) -> JobFileValueSchema<T> {
    leaf(expected, json!({ "type": "string" }), move |value| {
        value.literal_text().and_then(|_| read(value))
    })
}

pub(super) fn string() -> JobFileValueSchema<LocatedString> {
    parsed_string("a string", |value| Ok(value.locate(value.text())))
}

/// Parses a string and validates it with `check`.
pub(super) fn validated_string(check: StringValidator) -> JobFileValueSchema<String> {
    parsed_string("a string", move |value| {
        let text = value.text();
        check(&text)
            .map_err(|reason| value.error(reason))
            .map(|()| text)
    })
}

pub(super) fn boolean() -> JobFileValueSchema<bool> {
    leaf("true or false", json!({ "type": "boolean" }), |value| {
        Ok(value.text() == "true")
    })
}

/// Accepts only `true`, for keys where `false` would be meaningless.
pub(super) fn only_true() -> JobFileValueSchema<Located<()>> {
    leaf(
        "true",
        json!({ "type": "boolean", "const": true }),
        |value| {
            let message = "must be `true` or omitted";
            if value.text() == "true" {
                Ok(value.locate(()))
            } else {
                Err(value
                    .command_line_error(message)
                    .with_code(JobFileDiagnosticCode::Type))
            }
        },
    )
}

/// Parses a string, number or boolean into its text.
pub(super) fn scalar() -> JobFileValueSchema<LocatedString> {
    leaf(
        "a string or a number",
        json!({ "type": ["string", "number", "boolean"] }),
        |value| {
            let text = value.literal_text()?;
            let is_valid = text.len() <= STRING_BYTES_MAX && !text.contains('\0');
            if is_valid {
                Ok(value.locate(text))
            } else {
                Err(value.error("value must be at most 64 KiB and must not contain NUL characters"))
            }
        },
    )
}

pub(super) fn integer<T: TryFrom<i64> + 'static>(
    allowed: RangeInclusive<i64>,
) -> JobFileValueSchema<T> {
    let (min, max) = allowed.clone().into_inner();
    leaf(
        "an integer",
        json!({ "type": "integer", "minimum": min, "maximum": max }),
        move |value| {
            let limits = if max == i64::MAX {
                format!("at least {min}")
            } else {
                format!("{min} to {max}")
            };
            let integer = value
                .text()
                .parse()
                .ok()
                .filter(|integer| allowed.contains(integer));
            let out_of_range =
                || value.command_line_error(format!("must be {limits}, not {}", value.text()));
            integer
                .and_then(|integer| T::try_from(integer).ok())
                .ok_or_else(out_of_range)
        },
    )
}

/// Parses one of a fixed set of strings.
pub(super) fn one_of<T: Copy + Send + Sync + 'static>(
    choices: &'static [(&'static str, T)],
) -> JobFileValueSchema<T> {
    let names = move || choices.iter().map(|(name, _)| *name);
    leaf(
        "a string",
        json!({ "type": "string", "enum": names().collect::<Vec<_>>() }),
        move |value| {
            let text = value.text();
            let unknown = || {
                let known = format_list(names());
                let hint = suggestion(&text, names());
                value
                    .command_line_error(format!("must be one of {known}, not `{text}`{hint}"))
                    .with_code(JobFileDiagnosticCode::Type)
            };
            choices
                .iter()
                .find(|(name, _)| *name == text)
                .map(|(_, word)| *word)
                .ok_or_else(unknown)
        },
    )
}

/// Parses a size in bytes, given as an integer or a string such as `"256MiB"`.
pub(super) fn size(allowed: RangeInclusive<u64>) -> JobFileValueSchema<u64> {
    let expected = "a size such as \"256MiB\"";
    leaf(
        expected,
        json!({ "type": ["string", "integer"] }),
        move |value| {
            let bytes = value
                .text()
                .parse::<ByteSize>()
                .map(|size| size.as_u64())
                .ok();
            check_range(value, bytes, expected, &allowed, |limit| {
                ByteSize(*limit).to_string()
            })
        },
    )
}

/// Parses a duration such as `"1m 30s"` into milliseconds.
pub(super) fn duration(allowed: RangeInclusive<Duration>) -> JobFileValueSchema<u64> {
    let expected = "a duration such as \"1m 30s\"";
    leaf(expected, json!({ "type": "string" }), move |value| {
        let span = value.text().parse::<Span>().ok();
        // No calendar is involved: a day is always 24 hours and a week 7 days.
        let span = span.and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()).ok());
        let duration = span.and_then(|span| Duration::try_from(span).ok());
        check_range(value, duration, expected, &allowed, format_duration)
            .map(|duration| duration.as_millis() as u64)
    })
}

fn check_range<T: PartialOrd>(
    value: &TomlValue<'_>,
    read: Option<T>,
    expected: &str,
    allowed: &RangeInclusive<T>,
    display: fn(&T) -> String,
) -> Result<T, JobFileErrorWithSpan> {
    let expected = match read {
        Some(read) if allowed.contains(&read) => return Ok(read),
        Some(_) => format!("{} to {}", display(allowed.start()), display(allowed.end())),
        None => expected.to_owned(),
    };
    Err(value.command_line_error(format!("must be {expected}")))
}

/// Formats a duration limit, in days if it is a whole number of days.
fn format_duration(limit: &Duration) -> String {
    const DAY_SECONDS: u64 = 24 * 3600;
    match limit.as_secs() {
        seconds if seconds > 0 && seconds.is_multiple_of(DAY_SECONDS) => {
            format!("{}d", seconds / DAY_SECONDS)
        }
        _ => format!(
            "{:#}",
            jiff::SignedDuration::try_from(*limit).unwrap_or(jiff::SignedDuration::MAX)
        ),
    }
}

/// Parses a list. A list replaces the inherited value instead of extending it.
pub(super) fn list<T: 'static>(
    item_name: &str,
    item: JobFileValueSchema<T>,
) -> JobFileValueSchema<Vec<T>> {
    let schema = json!({ "type": "array", "items": item.schema });
    let parse: ParseFn<Vec<T>> = Box::new(move |value, _, diagnostics| {
        let items: Vec<_> = value
            .items()
            .iter()
            .map(|value| item.parse(value, None, diagnostics))
            .collect();
        items.into_iter().collect()
    });
    JobFileValueSchema {
        expected: format!("a list of {item_name}"),
        schema,
        parse,
    }
}

/// Parses a single value or a list of values. Each is merged with the first value of the list
/// inherited from `[defaults]`, if any.
pub(super) fn one_or_more<T: 'static>(one: JobFileValueSchema<T>) -> JobFileValueSchema<Vec<T>> {
    let schema = json!({ "anyOf": [one.schema, { "type": "array", "items": one.schema }] });
    let expected = one.expected.clone();
    let parse: ParseFn<Vec<T>> = Box::new(move |value, inherited, diagnostics| {
        let values = if value.json_type() == "array" {
            value.items()
        } else {
            vec![value.clone()]
        };
        let first = inherited.and_then(|inherited| inherited.first());
        let read: Vec<_> = values
            .iter()
            .map(|value| one.parse(value, first, diagnostics))
            .collect();
        read.into_iter().collect()
    });
    JobFileValueSchema {
        expected,
        schema,
        parse,
    }
}

/// Creates the schema for a table with a custom parser.
pub(super) fn table<T>(
    example: &str,
    schema: Json,
    read: impl Fn(&TomlValue<'_>, Option<&T>, &mut JobFileErrorCollector) -> Option<T>
    + Send
    + Sync
    + 'static,
) -> JobFileValueSchema<T> {
    JobFileValueSchema {
        expected: format!("a table such as {example}"),
        schema,
        parse: Box::new(read),
    }
}

/// Parses a table with user-defined keys, adding its entries to the inherited ones.
pub(super) fn map<T: Clone + 'static>(
    example: &'static str,
    check: StringValidator,
    item: JobFileValueSchema<T>,
) -> JobFileValueSchema<TableEntries<T>> {
    JobFileTableSchema::new(example, Vec::new())
        .with_additional_keys(check, item, |it| it)
        .build()
}

/// The keys that a job file table accepts, and the constraints between them.
pub(super) struct JobFileTableSchema<T> {
    example: &'static str,
    keys: Vec<JobFileKeySchema<T>>,
    /// The schema for user-defined keys, if the table allows them.
    additional_keys: Option<(Json, ParseAdditionalKeyFn<T>)>,
    /// Groups of mutually exclusive keys.
    exclusive: Vec<&'static [&'static str]>,
    /// Dependencies between keys: if the first key is present, at least one of the listed keys must
    /// be too. If the first key is the empty string, one of them is always required.
    requires: Vec<(&'static str, &'static [&'static str])>,
}

type ParseAdditionalKeyFn<T> = Box<
    dyn Fn(&LocatedString, &TomlValue<'_>, &mut T, &mut JobFileErrorCollector) -> Option<()>
        + Send
        + Sync,
>;

/// One key of a table: its name, its JSON Schema, and a parser that stores its value.
pub(super) struct JobFileKeySchema<T> {
    name: &'static str,
    schema: Json,
    parse: ParseKeyFn<T>,
}

type ParseKeyFn<T> =
    Box<dyn Fn(&TomlValue<'_>, &mut T, &mut JobFileErrorCollector) -> Option<()> + Send + Sync>;

pub(super) fn key<T: 'static, V: 'static>(
    name: &'static str,
    help: &str,
    value_schema: JobFileValueSchema<V>,
    field: fn(&mut T) -> &mut V,
) -> JobFileKeySchema<T> {
    let mut schema = value_schema.schema.clone();
    schema["description"] = help.trim().into();
    let parse = Box::new(
        move |value: &TomlValue<'_>, into: &mut T, diagnostics: &mut JobFileErrorCollector| {
            let field = field(into);
            *field = value_schema.parse(value, Some(&*field), diagnostics)?;
            Some(())
        },
    );
    JobFileKeySchema {
        name,
        schema,
        parse,
    }
}

impl<T: 'static> JobFileTableSchema<T> {
    pub(super) const fn new(example: &'static str, keys: Vec<JobFileKeySchema<T>>) -> Self {
        Self {
            example,
            keys,
            additional_keys: None,
            exclusive: Vec::new(),
            requires: Vec::new(),
        }
    }

    /// Adds the keys and mutual exclusions of another table schema.
    pub(super) fn merge(mut self, other: Self) -> Self {
        self.keys.extend(other.keys);
        self.exclusive.extend(other.exclusive);
        self
    }

    /// Allows user-defined keys, whose values are parsed with `item`.
    pub(super) fn with_additional_keys<V: 'static>(
        mut self,
        check: StringValidator,
        item: JobFileValueSchema<V>,
        field: fn(&mut T) -> &mut TableEntries<V>,
    ) -> Self {
        let schema = item.schema.clone();
        let read: ParseAdditionalKeyFn<T> = Box::new(move |key, value, into, diagnostics| {
            diagnostics.ok_or_record(check(&key.value).map_err(|reason| key.error(reason)))?;
            let read = item.parse(value, None, diagnostics)?;
            field(into).insert(key.value.clone(), key.with_value(read));
            Some(())
        });
        self.additional_keys = Some((schema, read));
        self
    }

    /// Makes these keys mutually exclusive.
    pub(super) fn at_most_one_of(mut self, names: &'static [&'static str]) -> Self {
        self.exclusive.push(names);
        self
    }

    /// Requires exactly one of these keys.
    pub(super) fn exactly_one_of(self, names: &'static [&'static str]) -> Self {
        self.at_most_one_of(names).requires("", names)
    }

    /// Requires at least one of `names` whenever `key` is present.
    pub(super) fn requires(mut self, key: &'static str, names: &'static [&'static str]) -> Self {
        self.requires.push((key, names));
        self
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> + Clone {
        self.keys.iter().map(|key| key.name)
    }

    /// Parses a single key of a table, if it is present.
    pub(super) fn parse_key(
        &self,
        name: &str,
        table: &TomlValue<'_>,
        into: &mut T,
        diagnostics: &mut JobFileErrorCollector,
    ) {
        let entries = table.entries();
        let value = entries.iter().find(|(key, _)| key.value == name);
        if let Some((key, (_, value))) = self.keys.iter().find(|key| key.name == name).zip(value) {
            (key.parse)(value, into, diagnostics);
        }
    }

    /// Parses a table and returns its invalid keys: those with errors, and the likely intended
    /// names of misspelled keys.
    pub(super) fn parse_into(
        &self,
        table: &TomlValue<'_>,
        into: &mut T,
        diagnostics: &mut JobFileErrorCollector,
    ) -> Vec<&'static str> {
        let entries = table.entries();
        let find = |name: &str| entries.iter().find(|(key, _)| key.value == name);
        let mut invalid_keys = Vec::new();
        for key in &self.keys {
            let read = find(key.name).map(|(_, value)| (key.parse)(value, into, diagnostics));
            invalid_keys.extend((read == Some(None)).then_some(key.name));
        }
        for (key, value) in entries
            .iter()
            .filter(|(key, _)| !self.names().any(|name| name == key.value))
        {
            match &self.additional_keys {
                Some((_, read)) => {
                    invalid_keys.extend(read(key, value, into, diagnostics).is_none().then_some(""))
                }
                None => {
                    let intended = self
                        .names()
                        .find(|name| !suggestion(&key.value, [*name]).is_empty());
                    invalid_keys.push(intended.unwrap_or_default());
                    diagnostics.record(self.unknown_key_error(table, key));
                }
            }
        }
        let exclusive = self.exclusive.iter().filter_map(|names| {
            let (second, _) = entries
                .iter()
                .filter(|(key, _)| names.contains(&&*key.value))
                .nth(1)?;
            let message = format!(
                "`{}` must have only one of {}",
                table.key_path,
                format_list(names.iter().copied())
            );
            Some(second.error(message).with_code(JobFileDiagnosticCode::Type))
        });
        let requires = self.requires.iter().filter_map(|(key, names)| {
            let one_of = if names.len() > 1 { "one of " } else { "" };
            let needed = format!("{one_of}{}", format_list(names.iter().copied()));
            let diagnostic = match find(key) {
                _ if names
                    .iter()
                    .any(|name| find(name).is_some() || invalid_keys.contains(name)) =>
                {
                    return None;
                }
                Some((key, _)) => key.error(format!(
                    "`{}` requires {needed}{}",
                    key.value,
                    self.help_suffix(names)
                )),
                None if key.is_empty() => {
                    table.error(format!("`{}` must have {needed}", table.key_path))
                }
                None => return None,
            };
            Some(diagnostic.with_code(JobFileDiagnosticCode::Missing))
        });
        let violations: Vec<JobFileErrorWithSpan> = exclusive.chain(requires).collect();
        invalid_keys.extend(violations.iter().map(|_| ""));
        violations
            .into_iter()
            .for_each(|diagnostic| diagnostics.record(diagnostic));
        invalid_keys
    }

    /// Returns a key's description as a suffix for an error message. Empty unless exactly one key
    /// is given.
    fn help_suffix(&self, names: &[&str]) -> String {
        let key = self.keys.iter().find(|key| names == [key.name]);
        let help = key
            .and_then(|key| key.schema["description"].as_str())
            .unwrap_or_default()
            .trim_end_matches('.');
        help.get(..1).map_or_else(String::new, |first| {
            format!(": {}{}", first.to_lowercase(), &help[1..])
        })
    }

    fn unknown_key_error(
        &self,
        table: &TomlValue<'_>,
        key: &LocatedString,
    ) -> JobFileErrorWithSpan {
        let name = key.value.as_str();
        let nested_hint = |key: &JobFileKeySchema<T>| {
            let hint = suggestion(name, property_names(&key.schema));
            (!hint.is_empty()).then(|| hint.replacen('`', &format!("`{}.", key.name), 1))
        };
        let hint = match suggestion(name, self.names()) {
            hint if !hint.is_empty() => hint,
            _ if ["", "defaults"].contains(&&*table.key_path)
                && keys::TASK_KEYS.names().any(|known| known == name) =>
            {
                "; it belongs in a `[task.NAME]` table".into()
            }
            _ if !table.key_path.is_empty()
                && keys::JOB_KEYS.names().any(|known| known == name) =>
            {
                "; it belongs at the top level of the file".into()
            }
            _ => {
                let all = || format!("; valid keys are {}", format_list(self.names()));
                self.keys.iter().find_map(nested_hint).unwrap_or_else(all)
            }
        };
        key.error(format!("unknown key `{name}`{hint}"))
            .with_code(JobFileDiagnosticCode::UnknownKey)
    }

    pub(super) fn json_schema(&self) -> Json {
        let properties: serde_json::Map<_, _> = self
            .keys
            .iter()
            .map(|key| (key.name.to_owned(), key.schema.clone()))
            .collect();
        let required = |names: &[&str]| {
            names
                .iter()
                .map(|name| json!({ "required": [name] }))
                .collect::<Vec<_>>()
        };
        let exclusive = self.exclusive.iter().map(|names| {
            let none = json!({ "not": { "anyOf": required(names) } });
            let one_or_none: Vec<Json> = required(names).into_iter().chain([none]).collect();
            json!({ "oneOf": one_or_none })
        });
        let requires = self.requires.iter().map(|(key, names)| match *key {
            "" => json!({ "anyOf": required(names) }),
            key => json!({ "dependentSchemas": { key: { "anyOf": required(names) } } }),
        });
        let others = self
            .additional_keys
            .as_ref()
            .map_or(&Json::Bool(false), |(schema, _)| schema);
        let mut schema =
            json!({ "type": "object", "properties": properties, "additionalProperties": others });
        let rules: Vec<Json> = exclusive.chain(requires).collect();
        if !rules.is_empty() {
            schema["allOf"] = rules.into();
        }
        schema
    }
}

impl<T: Clone + Default + 'static> JobFileTableSchema<T> {
    /// Converts the table schema into a value schema that overrides inherited values key by key.
    pub(super) fn build(self) -> JobFileValueSchema<T> {
        table(
            self.example,
            self.json_schema(),
            move |value, inherited: Option<&T>, diagnostics| {
                let mut read = inherited.cloned().unwrap_or_default();
                self.parse_into(value, &mut read, diagnostics)
                    .is_empty()
                    .then_some(read)
            },
        )
    }
}
