//! A job as a tree of values, with the same keys as a job file. Clients build one, or send it as
//! JSON, instead of writing TOML text.
//!
//! Invariants: tables keep the order of their keys, which decides the order of stages, outputs and
//! matrix axes. A deserialized value can be written in both JSON and TOML: it has no `null`,
//! duplicate key, NaN or integer beyond 64 bits.
//!
//! See also: `keys` says which keys exist; nothing is validated here.

use std::fmt;

use indexmap::IndexMap;
use serde::de::{self, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

/// A whole job, or a table in one, and the builder for both.
///
/// ```
/// use swarm_jobfile::JobFileTable;
///
/// let task = JobFileTable::new().with("command", vec!["echo", "{{ item }}"]).with("array", "0..10");
/// let job = JobFileTable::new().with("name", "count").with("task", JobFileTable::new().with("main", task));
/// assert!(job.to_toml().contains("[task.main]"));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(transparent)]
pub struct JobFileTable(IndexMap<String, JobFileValue>);

/// The value of a key in a [`JobFileTable`].
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub enum JobFileValue {
    /// `true` or `false`.
    Boolean(bool),
    /// A whole number.
    Integer(i64),
    /// A fractional number.
    Float(f64),
    /// A string, which may be a template.
    String(String),
    /// A list of values.
    List(Vec<JobFileValue>),
    /// A nested table.
    Table(JobFileTable),
}

impl JobFileTable {
    /// Creates an empty table.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets a key, replacing an earlier value. A dot in the key is part of its name.
    #[must_use]
    pub fn with(mut self, key: impl Into<String>, value: impl Into<JobFileValue>) -> Self {
        self.0.insert(key.into(), value.into());
        self
    }

    /// Sets a key if there is a value for it.
    #[must_use]
    pub fn with_optional(
        self,
        key: impl Into<String>,
        value: Option<impl Into<JobFileValue>>,
    ) -> Self {
        match value {
            Some(value) => self.with(key, value),
            None => self,
        }
    }

    /// Sets a key, unless the value is an empty list or table.
    #[must_use]
    pub fn with_non_empty(self, key: impl Into<String>, value: impl Into<JobFileValue>) -> Self {
        match value.into() {
            JobFileValue::List(items) if items.is_empty() => self,
            JobFileValue::Table(table) if table.0.is_empty() => self,
            value => self.with(key, value),
        }
    }

    /// Serializes the table as a job file.
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("TOML can represent every variant of `JobFileValue`")
    }
}

impl<K: Into<String>, V: Into<JobFileValue>> FromIterator<(K, V)> for JobFileTable {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        Self(
            entries
                .into_iter()
                .map(|(key, value)| (key.into(), value.into()))
                .collect(),
        )
    }
}

impl From<bool> for JobFileValue {
    fn from(value: bool) -> Self {
        Self::Boolean(value)
    }
}

impl From<u32> for JobFileValue {
    fn from(value: u32) -> Self {
        Self::Integer(value.into())
    }
}

impl From<&str> for JobFileValue {
    fn from(value: &str) -> Self {
        Self::String(value.to_owned())
    }
}

impl From<String> for JobFileValue {
    fn from(value: String) -> Self {
        Self::String(value)
    }
}

impl<T: Into<Self>> From<Vec<T>> for JobFileValue {
    fn from(items: Vec<T>) -> Self {
        Self::List(items.into_iter().map(Into::into).collect())
    }
}

impl From<JobFileTable> for JobFileValue {
    fn from(table: JobFileTable) -> Self {
        Self::Table(table)
    }
}

impl<'de> Deserialize<'de> for JobFileTable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(JobFileTableSerdeVisitor)
    }
}

impl<'de> Deserialize<'de> for JobFileValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(JobValueVisitor)
    }
}

/// Written by hand, because a derived implementation would let a duplicate key replace the first.
struct JobFileTableSerdeVisitor;

impl<'de> Visitor<'de> for JobFileTableSerdeVisitor {
    type Value = JobFileTable;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<JobFileTable, A::Error> {
        let mut table = IndexMap::new();
        while let Some(key) = entries.next_key::<String>()? {
            if table.contains_key(&key) {
                return Err(de::Error::custom(format!(
                    "duplicate key `{}`",
                    key.escape_debug()
                )));
            }
            table.insert(key, entries.next_value()?);
        }
        Ok(JobFileTable(table))
    }
}

/// Written by hand, because the errors of an untagged enum name neither the cause nor its position.
struct JobValueVisitor;

impl<'de> Visitor<'de> for JobValueVisitor {
    type Value = JobFileValue;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string, number, boolean, array or object")
    }

    fn visit_bool<E>(self, value: bool) -> Result<JobFileValue, E> {
        Ok(JobFileValue::Boolean(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<JobFileValue, E> {
        Ok(JobFileValue::Integer(value))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<JobFileValue, E> {
        i64::try_from(value)
            .map(JobFileValue::Integer)
            .map_err(|_| E::custom(format!("integer {value} is too large")))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<JobFileValue, E> {
        if value.is_finite() {
            Ok(JobFileValue::Float(value))
        } else {
            Err(E::custom("number is not finite"))
        }
    }

    fn visit_str<E>(self, value: &str) -> Result<JobFileValue, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<JobFileValue, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(JobFileValue::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<JobFileValue, A::Error> {
        JobFileTableSerdeVisitor
            .visit_map(entries)
            .map(JobFileValue::Table)
    }
}
