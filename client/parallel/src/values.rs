//! The values of options that have a syntax of their own, and their parsers for clap.

use std::num::NonZeroU64;
use std::time::Duration;

/// The value of `--jobs`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum JobLimit {
    Unlimited,
    Count(u32),
    /// A percentage of the slots.
    Percent(f64),
    /// A difference to the number of slots.
    Offset(i32),
}

/// The value of `--block`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockSize {
    Bytes(NonZeroU64),
    /// The size that gives each slot this many blocks.
    PerSlot(NonZeroU64),
}

/// The value of `--trim`: the ends of an item from which white space is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum TrimSides {
    #[value(name = "n")]
    Neither,
    #[value(name = "l")]
    Left,
    #[value(name = "r")]
    Right,
    #[value(name = "lr", alias = "rl")]
    Both,
}

impl JobLimit {
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let limit = if let Some(percent) = text.strip_suffix('%') {
            parse_decimal(percent).map(Self::Percent)
        } else if text.starts_with(['+', '-']) {
            text.parse().ok().map(Self::Offset)
        } else {
            text.parse().ok().map(|count| match count {
                0 => Self::Unlimited,
                count => Self::Count(count),
            })
        };
        limit.ok_or("expected a number such as 4, 0 (no limit), 50%, +2 or -1")
    }

    /// The number of commands that may run at once, at least one. `None` means no limit.
    pub(crate) fn resolve(self, total_slots: u32) -> Option<u32> {
        let count = match self {
            Self::Unlimited => return None,
            Self::Count(count) => count,
            Self::Percent(percent) => (f64::from(total_slots) * percent / 100.0).ceil() as u32,
            Self::Offset(offset) => total_slots.saturating_add_signed(offset),
        };
        Some(count.max(1))
    }
}

impl BlockSize {
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let size = match text.strip_prefix('-') {
            Some(count) => count.parse().ok().map(Self::PerSlot),
            None => parse_size(text).map(Self::Bytes),
        };
        size.ok_or("expected a positive size such as 4096, 100k (100,000) or 10M (10 MiB)")
    }
}

impl TrimSides {
    pub(crate) fn apply(self, mut item: &[u8]) -> &[u8] {
        if matches!(self, Self::Left | Self::Both) {
            item = &item[item.iter().take_while(|it| is_space(it)).count()..];
        }
        if matches!(self, Self::Right | Self::Both) {
            item = &item[..item.len() - item.iter().rev().take_while(|it| is_space(it)).count()];
        }
        item
    }
}

/// Whether a byte is ASCII white space, including the vertical tab.
pub(crate) fn is_space(byte: &u8) -> bool {
    byte.is_ascii_whitespace() || *byte == 0x0b
}

/// Parses a number of items or bytes, which may have the suffix of a size.
pub(crate) fn parse_count(text: &str) -> Result<usize, &'static str> {
    let count = text.parse().ok();
    count
        .or_else(|| parse_size(text)?.get().try_into().ok())
        .ok_or("expected a number")
}

pub(crate) fn parse_memory(text: &str) -> Result<u64, &'static str> {
    let size = parse_size(text).map(u64::from);
    size.ok_or("expected a positive size such as 500M or 2G")
}

pub(crate) fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    if text.ends_with('%') {
        return Err("a percentage of the median run time is not supported; use a duration");
    }
    let timeout = parse_duration(text).filter(|it| !it.is_zero());
    timeout.ok_or("expected a positive duration such as 90, 30s or 1h30m")
}

pub(crate) fn parse_delay(text: &str) -> Result<Duration, &'static str> {
    parse_duration(text).ok_or("expected a duration such as 0.5, 30s or 1h30m")
}

/// Parses seconds, or a sum of numbers with the units `d`, `h`, `m` and `s`.
fn parse_duration(text: &str) -> Option<Duration> {
    let mut seconds = 0.0;
    let text = text.to_lowercase();
    let mut rest = text.as_str();
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(char::is_alphabetic).unwrap_or(rest.len()));
        rest = after.trim_start_matches(char::is_alphabetic);
        let unit_seconds = match &after[..after.len() - rest.len()] {
            "ms" => 0.001,
            "" | "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            "d" => 86_400.0,
            _ => return None,
        };
        seconds += parse_decimal(number)? * unit_seconds;
    }
    Duration::try_from_secs_f64(seconds).ok()
}

/// Parses digits with an optional decimal point.
pub(crate) fn parse_decimal(text: &str) -> Option<f64> {
    let is_decimal = text.bytes().all(|it| it.is_ascii_digit() || it == b'.');
    text.parse().ok().filter(|_| is_decimal)
}

/// Parses a size. Lower-case suffixes are powers of 1000; upper-case ones, and those with `i`, are
/// powers of 1024.
fn parse_size(text: &str) -> Option<NonZeroU64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let factor = match &text.as_bytes()[number.len()..] {
        [] => 1.0,
        [prefix, rest @ ..] if matches!(rest, b"" | b"i") => {
            let position = b"kmgtp"
                .iter()
                .position(|it| it.eq_ignore_ascii_case(prefix))?;
            let is_binary = prefix.is_ascii_uppercase() || !rest.is_empty();
            let base: f64 = if is_binary { 1024.0 } else { 1000.0 };
            base.powi(position as i32 + 1)
        }
        _ => return None,
    };
    NonZeroU64::new((parse_decimal(number)? * factor) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_limit_is_relative_to_the_slots_and_at_least_one() {
        let limits = ["0", "3", "60%", "+2", "-1", "-20"];
        let resolved = limits.map(|text| JobLimit::parse(text).unwrap().resolve(8));
        assert_eq!(
            resolved,
            [None, Some(3), Some(5), Some(10), Some(7), Some(1)]
        );
    }

    #[test]
    fn timeout_is_a_sum_of_terms() {
        assert_eq!(parse_timeout("1h30m"), Ok(Duration::from_secs(5400)));
        assert_eq!(parse_timeout("0.5"), Ok(Duration::from_millis(500)));
        assert_eq!(parse_timeout("500ms"), Ok(Duration::from_millis(500)));
        for invalid in ["", "0", "200%", "5us", "-1", "1é"] {
            assert!(parse_timeout(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn case_of_a_suffix_selects_its_base() {
        let sizes = ["1k", "1K", "1.5Mi", "0", "1x"].map(|it| parse_size(it).map(u64::from));
        assert_eq!(sizes, [Some(1000), Some(1024), Some(3 << 19), None, None]);
    }
}
