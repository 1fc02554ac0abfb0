//! The JSON log format: one object per line.
//!
//! The `json` feature of `tracing-subscriber` would keep control characters in its strings, and
//! enable further features of `tracing-core` for every dependency.

use std::fmt;

use serde::Serialize;
use serde_json::{Map, Value};
use swarm_api::display::{sanitize, sanitize_multiline};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

use crate::stdio;

#[derive(Serialize)]
struct JsonLogLine<'a> {
    timestamp: String,
    level: &'static str,
    target: &'a str,
    message: Value,
    fields: Map<String, Value>,
    /// The fields of each enclosing span, by the span's name.
    spans: Map<String, Value>,
}

impl<'a> JsonLogLine<'a> {
    fn new(level: Level, target: &'a str, message: Value) -> Self {
        let timestamp = format!("{:.6}", jiff::Timestamp::now());
        Self {
            timestamp,
            level: level.as_str(),
            target,
            message,
            fields: Map::new(),
            spans: Map::new(),
        }
    }

    fn encode(&self) -> String {
        serde_json::to_string(self).expect("strings and JSON values always serialize") + "\n"
    }
}

/// Formats a CLI message that does not go through `tracing`, such as the final error, as a JSON log
/// line.
pub(crate) fn encode_message(message: &str) -> String {
    let level = match message.split_once(": ") {
        Some(("error", _)) => Level::ERROR,
        Some(("warning", _)) => Level::WARN,
        _ => Level::INFO,
    };
    JsonLogLine::new(
        level,
        env!("CARGO_CRATE_NAME"),
        sanitize_multiline(message).into(),
    )
    .encode()
}

/// Writes each log event to standard error as a [`JsonLogLine`].
pub(super) struct JsonLogLayer;

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for JsonLogLayer {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        let mut fields = JsonLogFields::default();
        attributes.record(&mut fields);
        span.extensions_mut().insert(fields);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        if let Some(fields) = span.extensions_mut().get_mut::<JsonLogFields>() {
            values.record(fields);
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut fields = JsonLogFields::default();
        event.record(&mut fields);
        let message = fields.0.remove("message").unwrap_or_else(|| "".into());
        let mut line = JsonLogLine::new(
            *event.metadata().level(),
            event.metadata().target(),
            message,
        );
        line.fields = fields.0;
        for span in context.event_scope(event).into_iter().flatten() {
            if let Some(JsonLogFields(fields)) = span.extensions().get() {
                line.spans
                    .entry(span.name())
                    .or_insert_with(|| fields.clone().into());
            }
        }
        stdio::write_stderr(line.encode().as_bytes());
    }
}

/// The fields of an event or span. Control characters are replaced instead of escaped, since
/// `jq -r` would restore them.
#[derive(Default)]
struct JsonLogFields(Map<String, Value>);

impl JsonLogFields {
    fn insert(&mut self, field: &Field, value: impl Into<Value>) {
        self.0.insert(field.name().to_owned(), value.into());
    }
}

impl Visit for JsonLogFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.insert(field, sanitize(value));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.insert(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.insert(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.insert(field, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multiline_error_is_one_json_line_without_escapes() {
        let line = encode_message("error: \u{1b}[2Jfailed\nhint: retry");
        assert_eq!(line.lines().count(), 1);
        let object: Value = serde_json::from_str(&line).unwrap();
        assert_eq!(object["level"], "ERROR");
        assert_eq!(object["message"], "error: \u{fffd}[2Jfailed\nhint: retry");
    }
}
