//! Sanitizes untrusted task output for display on a terminal.

use swarm_api::display::sanitize_multiline;

/// A streaming filter that replaces control characters, except newlines and tabs, with U+FFFD.
#[derive(Debug, Default)]
pub(super) struct ControlCharFilter {
    /// The leading bytes of a UTF-8 sequence that the next chunk will complete.
    incomplete: Vec<u8>,
}

impl ControlCharFilter {
    /// Consumes a chunk and returns the text that is safe to display.
    pub(super) fn feed(&mut self, chunk: &[u8]) -> String {
        let mut bytes = std::mem::take(&mut self.incomplete);
        bytes.extend_from_slice(chunk);
        let is_incomplete = |end: &usize| {
            let last = std::str::from_utf8(&bytes[bytes.len() - end..]);
            last.is_err_and(|error| error.error_len().is_none())
        };
        // A UTF-8 sequence has at most four bytes, so at most three can be pending.
        let incomplete_len = (1..=bytes.len().min(3)).find(is_incomplete).unwrap_or(0);
        self.incomplete = bytes.split_off(bytes.len() - incomplete_len);
        sanitize_multiline(&String::from_utf8_lossy(&bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_replaced() {
        let mut filter = ControlCharFilter::default();
        assert_eq!(
            filter.feed(b"a\tb\r\n\x1b[2J\x07\x7f\x9b1m\n"),
            "a\tb\n\u{fffd}[2J\u{fffd}\u{fffd}\u{fffd}1m\n"
        );
        assert_eq!(filter.feed("\u{9b}2J".as_bytes()), "\u{fffd}2J");
    }

    #[test]
    fn utf8_sequence_may_span_chunks() {
        let mut filter = ControlCharFilter::default();
        let crab = "🦀!".as_bytes();
        assert_eq!(
            [
                filter.feed(&crab[..1]),
                filter.feed(&crab[1..3]),
                filter.feed(&crab[3..])
            ],
            ["", "", "🦀!"]
        );
        assert_eq!([filter.feed(b"\xe2"), filter.feed(b"a")], ["", "\u{fffd}a"]);
    }
}
