//! Sets up the process's `tracing` subscriber: filter, rate limit, and text or JSON on standard
//! error.
//!
//! Invariant: a log event is one line without control characters, whatever peers or tasks put into
//! its fields.
//!
//! See also: `stdio` keeps a slow reader from blocking a node; `logs` is the command that prints
//! the output of tasks.

pub(super) mod json;
mod rate_limit;

use std::io::IsTerminal;

use swarm_api::display::sanitize;
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::fmt::format::{FormatFields, debug_fn};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _};

use self::json::JsonLogLayer;
use self::rate_limit::LogRateLimitLayer;
use super::stdio;
use crate::parser::{Cli, CliSubcommand};

/// Reports the lines that the rate limit has suppressed since its last report, when dropped.
#[must_use = "keep the guard until the command has finished"]
pub(super) struct ReportSuppressedLogsOnDrop(Option<LogRateLimitLayer>);

impl Drop for ReportSuppressedLogsOnDrop {
    fn drop(&mut self) {
        if let Some(rate_limit) = &self.0 {
            rate_limit.report_suppressed();
        }
    }
}

/// Installs the subscriber. Its filter is `SWARM_LOG`, else `RUST_LOG`, else `info` for a node and
/// `warn` for other commands.
pub(super) fn init(cli: &Cli) -> ReportSuppressedLogsOnDrop {
    let variable = ["SWARM_LOG", "RUST_LOG"]
        .into_iter()
        .find(|name| std::env::var_os(name).is_some());
    let filter = match variable {
        Some(name) => parse_filter(&std::env::var(name).unwrap_or_default()),
        None => EnvFilter::new(default_filter(cli)),
    };
    let is_node = matches!(cli.command, CliSubcommand::Start(_));
    if is_node && let Err(error) = stdio::make_stderr_nonblocking() {
        stderr_line!("cannot start the log thread, so logging may block the node: {error}");
    }
    let output = if stdio::is_stderr_json() {
        JsonLogLayer.boxed()
    } else {
        let terminal = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
        let text = tracing_subscriber::fmt::layer()
            .with_ansi(terminal)
            .fmt_fields(log_fields());
        // Disable internal errors: `tracing_subscriber` would panic while reporting that standard
        // error is unwritable.
        text.with_writer(|| stdio::StderrWriter)
            .log_internal_errors(false)
            .boxed()
    };
    let rate_limit = is_node.then(LogRateLimitLayer::default);
    tracing_subscriber::registry()
        .with(output)
        .with(rate_limit.clone())
        .with(filter)
        .init();
    ReportSuppressedLogsOnDrop(rate_limit)
}

/// Parses a filter and skips invalid directives. The library's lossy parser would report those with
/// `eprintln!`, which is not JSON.
fn parse_filter(directives: &str) -> EnvFilter {
    let is_valid = |directive: &&str| {
        let parsed = EnvFilter::builder().parse(directive);
        parsed
            .inspect_err(|error| {
                stderr_line!("warning: ignoring the log filter `{directive}`: {error}")
            })
            .is_ok()
    };
    let valid: Vec<&str> = directives.split(',').filter(is_valid).collect();
    EnvFilter::builder().parse_lossy(valid.join(","))
}

/// Formats log fields with control characters replaced. Errors quote text from peers, which could
/// otherwise forge log lines or inject terminal escapes.
fn log_fields() -> impl for<'writer> FormatFields<'writer> + Send + Sync + 'static {
    let format_field = debug_fn(|writer, field, value| {
        let text = sanitize(&format!("{value:?}"));
        if field.name() == "message" {
            write!(writer, "{text}")
        } else {
            write!(writer, "{field}={text}")
        }
    });
    format_field.delimited(" ")
}

fn default_filter(cli: &Cli) -> String {
    let is_node = matches!(cli.command, CliSubcommand::Start(_));
    let level = match cli.global.verbose.saturating_add(is_node.into()) {
        0 => "warn",
        1 => "info",
        _ => "debug",
    };
    // Silence Kademlia's warning about having no peers, which `swarm nodes` shows anyway, and
    // mDNS's error for each packet that a firewall drops. The `swarm` target is a prefix of all workspace crate names.
    format!("warn,libp2p_kad=error,libp2p_mdns::behaviour::iface=off,swarm={level}")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn control_characters_in_the_log_are_sanitized() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .fmt_fields(log_fields())
            .with_writer(Arc::new(file.reopen().unwrap()))
            .finish();
        let forged = "real\rforged";

        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(field = %forged, "{forged}");
        });

        let log = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!(log.matches("forged").count(), 2, "{log:?}");
        assert!(!log.contains('\r'), "{log:?}");
    }
}
