//! Parsers for argument values: addresses, sizes, durations and labels. Each error describes the
//! expected format.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use clap::builder::{NonEmptyStringValueParser, PathBufValueParser, TypedValueParser};
use swarm_daemon::from_socket;
use swarm_jobfile::text::expand_tilde;
use swarm_protocol::admission::{InvitationCode, ParseInvitationError};
use swarm_protocol::{Hash, RESOURCE_LABEL_PREFIX, check_label, check_unreserved_label};

/// A `--bootstrap` value at least this long, with no colon, dot or slash, is parsed as an
/// invitation code.
const INVITATION_CHARS_MIN: usize = 20;

/// A `--bootstrap` value: an invitation, an address, or both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BootstrapPeer {
    /// The invitation issued by the peer.
    pub(super) code: Option<InvitationCode>,
    /// The peer's multiaddress. If `None`, the peer is discovered on the local network.
    pub(super) address: Option<String>,
}

/// Formats the peer in the syntax that [`parse_bootstrap_peer`] accepts.
impl fmt::Display for BootstrapPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<String> = self
            .code
            .iter()
            .map(InvitationCode::to_string)
            .chain(self.address.clone())
            .collect();
        f.write_str(&parts.join("@"))
    }
}

/// Parses `CODE@ADDRESS`, `CODE_FILE_NAME` or `ADDRESS`.
pub(super) fn parse_bootstrap_peer(text: &str) -> Result<BootstrapPeer, String> {
    let parse_code = |code: &str| {
        code.parse()
            .map_err(|error: ParseInvitationError| error.to_string())
    };
    match text.split_once('@') {
        Some((code, address)) => Ok(BootstrapPeer {
            code: Some(parse_code(code)?),
            address: Some(parse_peer_address(address)?),
        }),
        None if text.contains(['/', ':', '.']) || text.len() < INVITATION_CHARS_MIN => {
            Ok(BootstrapPeer {
                code: None,
                address: Some(parse_peer_address(text)?),
            })
        }
        None => Ok(BootstrapPeer {
            code: Some(parse_code(text)?),
            address: None,
        }),
    }
}

/// Parses `HOST:PORT` or a multiaddress into a multiaddress.
fn parse_peer_address(text: &str) -> Result<String, String> {
    let expected =
        "expected an invitation from `swarm invite` or an address such as 192.0.2.7:7919";
    from_socket(text)
        .or_else(|| validate_multiaddr(text))
        .ok_or_else(|| expected.into())
}

/// Parses a listen address: `IP:PORT`, which implies TCP, or a multiaddress.
pub(super) fn parse_listen_address(text: &str) -> Result<String, String> {
    let from_ip = text
        .parse::<SocketAddr>()
        .ok()
        .and_then(|_| from_socket(text));
    let expected = "expected a local address such as 0.0.0.0:7919 or a multiaddress such as /ip4/0.0.0.0/tcp/7919";
    from_ip
        .or_else(|| validate_multiaddr(text))
        .ok_or_else(|| expected.into())
}

/// Validates a multiaddress, so that a typo is caught before the node starts.
fn validate_multiaddr(text: &str) -> Option<String> {
    let address: libp2p::Multiaddr = text.parse().ok()?;
    let host_and_port = address.iter().count() >= 2;
    host_and_port.then(|| text.to_owned())
}

/// Returns a parser for paths that expands a leading `~`.
pub(super) fn path_parser() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(expand_tilde)
}

/// Parses a blob hash, with or without the `blake3:` prefix.
pub(super) fn parse_blob_hash(text: &str) -> Result<Hash, String> {
    let expected = |_| "expected blake3:HEX with 64 hexadecimal digits".to_owned();
    Hash::from_hex(text.strip_prefix("blake3:").unwrap_or(text)).map_err(expected)
}

/// Parses a `KEY=VALUE` label, with the same rules as in a job file.
pub(super) fn parse_label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text
        .split_once('=')
        .ok_or("expected KEY=VALUE, such as zone=a")?;
    check_label(key, value).map_err(|error| error.to_string())?;
    Ok((key.into(), value.into()))
}

/// Parses a generic resource and its count, such as `licence=2`.
pub(super) fn parse_resource(text: &str) -> Result<(String, u32), String> {
    let expected = "expected NAME=N, such as licence=2";
    let (name, count) = text.split_once('=').ok_or(expected)?;
    check_label(&format!("{RESOURCE_LABEL_PREFIX}{name}"), count)
        .map_err(|error| error.to_string())?;
    Ok((name.into(), count.parse().map_err(|_| expected)?))
}

/// Parses a node label, rejecting keys that are reserved for other flags.
pub(super) fn parse_node_label(text: &str) -> Result<(String, String), String> {
    let (key, value) = parse_label(text)?;
    check_unreserved_label(&key).map_err(|error| error.to_string())?;
    Ok((key, value))
}

/// Parses a label filter: `KEY=VALUE`, or `KEY` to match any value.
pub(super) fn parse_label_filter(text: &str) -> Result<String, String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    check_label(key, value).map_err(|error| error.to_string())?;
    Ok(text.into())
}

/// Parses a job parameter as `NAME=VALUE`. The value may be empty.
pub(super) fn parse_parameter(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.into(), value.into())),
        _ => Err("expected NAME=VALUE, such as size=8192".into()),
    }
}

/// Parses a duration such as `90s`, `1h 30m` or `1d`. A unit is required, so that minutes are not
/// mistaken for seconds.
pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    let span = text
        .parse::<jiff::Span>()
        .and_then(|span| span.to_duration(jiff::SpanRelativeTo::days_are_24_hours()));
    let span = span.map_err(|_| "expected a number and a unit, such as 90s or 5m".to_owned())?;
    Duration::try_from(span).map_err(|_| "a duration cannot be negative".into())
}

/// The value of `--http`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HttpListenSetting {
    /// Disable the HTTP server.
    Off,
    /// Listen on this address.
    At(SocketAddr),
}

/// Parses the value of `--http`: a socket address or `off`.
pub(super) fn parse_http_listen(text: &str) -> Result<HttpListenSetting, String> {
    match text {
        "off" => Ok(HttpListenSetting::Off),
        _ => text
            .parse()
            .map(HttpListenSetting::At)
            .map_err(|_| "expected an address and port, such as 127.0.0.1:7920, or off".into()),
    }
}

/// Returns a parser for job references that rejects the empty string, as produced by an unset shell
/// variable.
pub(super) fn job_reference_parser() -> NonEmptyStringValueParser {
    NonEmptyStringValueParser::new()
}

/// Parses a node's memory limit. Rejects less than one WebAssembly page (64 KiB), which usually
/// means that the unit was forgotten.
pub(super) fn parse_memory(text: &str) -> Result<u64, String> {
    parse_size(text).and_then(|bytes| {
        if bytes < 64 << 10 {
            Err("expected a size with a unit, such as 4GiB".into())
        } else {
            Ok(bytes)
        }
    })
}

/// Parses a size such as `4GiB`, `500MB` or a plain number of bytes.
pub(super) fn parse_size(text: &str) -> Result<u64, String> {
    let bytes = text
        .trim()
        .parse::<ByteSize>()
        .ok()
        .map(|size| size.as_u64());
    // `ByteSize` saturates to `u64::MAX` on overflow.
    let bytes = bytes.ok_or("expected a number and a unit, such as 512MiB or 4GiB")?;
    if bytes == u64::MAX {
        Err("the number is too large; expected a size such as 512MiB or 4GiB".into())
    } else {
        Ok(bytes)
    }
}

/// Parses a percentage above 0, such as `5%`, into a fraction.
pub(super) fn parse_percentage(text: &str) -> Result<f64, String> {
    let percentage = text
        .strip_suffix('%')
        .and_then(|number| number.parse::<f64>().ok());
    let valid = percentage.filter(|it| *it > 0.0 && *it <= 100.0);
    valid
        .map(|it| it / 100.0)
        .ok_or_else(|| "expected a percentage above 0% and up to 100%, such as 5%".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_common_size_and_duration_formats() {
        assert_eq!(
            (parse_size("4GiB"), parse_size("500 MB"), parse_size("17")),
            (Ok(4 << 30), Ok(500_000_000), Ok(17))
        );
        assert!(
            parse_size("much").is_err()
                && parse_size("-1").is_err()
                && parse_size("99999999999TiB").is_err()
        );
        assert_eq!(parse_duration("90s"), Ok(Duration::from_secs(90)));
        assert_eq!(parse_duration("1m 30s"), Ok(Duration::from_secs(90)));
        assert_eq!(parse_duration("1d"), Ok(Duration::from_secs(86_400)));
        assert!(parse_duration("90").is_err() && parse_duration("-5s").is_err());
        assert_eq!(parse_duration("1w 12h"), Ok(Duration::from_hours(180)));
        assert!(parse_duration("1 month").is_err());
    }

    #[test]
    fn listen_accepts_socket_address_or_multiaddress() {
        for nonsense in [
            "nonsense",
            "",
            "/ip4/999.0.0.1/tcp/1",
            "pi1.local:7919",
            "127.0.0.1",
            "/ip4/127.0.0.1",
        ] {
            assert!(
                parse_listen_address(nonsense)
                    .unwrap_err()
                    .contains("0.0.0.0:7919"),
                "{nonsense}"
            );
        }
        assert_eq!(
            parse_listen_address("127.0.0.1:4001"),
            Ok("/ip4/127.0.0.1/tcp/4001".into())
        );
        assert!(parse_listen_address("/ip4/127.0.0.1/tcp/4001").is_ok());
    }

    #[test]
    fn bootstrap_accepts_invitation_address_or_both() {
        let code = InvitationCode::new(
            swarm_protocol::NodeId::from_bytes([7; 32]),
            swarm_protocol::admission::InvitationSecret::from_random(9),
        );
        let text = code.to_string();
        let address = Some("/ip4/192.0.2.7/tcp/7919".to_owned());
        assert_eq!(
            parse_bootstrap_peer(&format!("{text}@192.0.2.7:7919")),
            Ok(BootstrapPeer {
                code: Some(code),
                address: address.clone()
            })
        );
        assert_eq!(
            parse_bootstrap_peer(&text.to_lowercase()),
            Ok(BootstrapPeer {
                code: Some(code),
                address: None
            })
        );
        assert_eq!(
            parse_bootstrap_peer("192.0.2.7:7919"),
            Ok(BootstrapPeer {
                code: None,
                address
            })
        );
        assert!(
            parse_bootstrap_peer(&text[1..])
                .unwrap_err()
                .contains("25 characters"),
            "{:?}",
            parse_bootstrap_peer(&text[1..])
        );
        assert!(
            parse_bootstrap_peer(&format!("{text}@")).is_err()
                && parse_bootstrap_peer("K7Q2M@192.0.2.7:7919").is_err()
        );
    }
}
