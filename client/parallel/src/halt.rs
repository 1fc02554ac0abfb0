//! The value of `--halt`: when a job stops before all of its commands have run.

use std::str::FromStr;

use swarm_protocol::workspace::{HaltCondition, HaltTiming};

use crate::values::parse_decimal;

/// When a job stops early.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct HaltPolicy {
    pub when: HaltTiming,
    event: HaltEvent,
    threshold: HaltThreshold,
}

/// The text is not a value of `--halt`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected `never`, or `now` or `soon` followed by `,fail=N`, `,success=N` or `,done=N`, \
     where N is a number or a percentage"
)]
pub struct InvalidHaltPolicy;

/// The value of `--halt`, which is `None` for `never`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HaltOption(pub(crate) Option<HaltPolicy>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HaltEvent {
    Fail,
    Success,
    Done,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum HaltThreshold {
    Count(u32),
    /// Millionths of all commands.
    Share(u32),
}

impl HaltPolicy {
    /// The condition for a job with this many commands. Its count is at least one.
    pub fn condition(&self, commands: usize) -> HaltCondition {
        let count = match self.threshold {
            HaltThreshold::Count(count) => count,
            HaltThreshold::Share(millionths) => {
                let count = (commands as u128 * u128::from(millionths)).div_ceil(1_000_000);
                u32::try_from(count).unwrap_or(u32::MAX)
            }
        };
        match self.event {
            HaltEvent::Fail => HaltCondition::Failed(count.max(1)),
            HaltEvent::Success => HaltCondition::Succeeded(count.max(1)),
            HaltEvent::Done => HaltCondition::Finished(count.max(1)),
        }
    }

    /// Whether the condition depends on the number of commands.
    pub(crate) const fn is_relative(&self) -> bool {
        matches!(self.threshold, HaltThreshold::Share(_))
    }

    fn parse(when: &str, event: &str, threshold: &str) -> Option<Self> {
        let when = match when {
            "now" => HaltTiming::Now,
            "soon" => HaltTiming::Soon,
            _ => return None,
        };
        let event = match event {
            "fail" => HaltEvent::Fail,
            "success" => HaltEvent::Success,
            "done" => HaltEvent::Done,
            _ => return None,
        };
        let threshold = match threshold.strip_suffix('%') {
            Some(percent) => HaltThreshold::Share((parse_decimal(percent)? * 1e4).round() as u32),
            None => HaltThreshold::Count(threshold.parse().ok()?),
        };
        Some(Self {
            when,
            event,
            threshold,
        })
    }
}

impl FromStr for HaltPolicy {
    type Err = InvalidHaltPolicy;

    /// Parses `WHEN,EVENT=N`, or one of the older numeric forms.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let policy = match (text, text.split_once(',')) {
            ("1", _) => Self::parse("soon", "fail", "1"),
            ("2", _) => Self::parse("now", "fail", "1"),
            ("-1", _) => Self::parse("soon", "success", "1"),
            ("-2", _) => Self::parse("now", "success", "1"),
            (_, None) if text.ends_with('%') => Self::parse("soon", "fail", text),
            (_, None) => None,
            (_, Some((when, condition))) => condition
                .split_once('=')
                .and_then(|(event, threshold)| Self::parse(when, event, threshold)),
        };
        policy.ok_or(InvalidHaltPolicy)
    }
}

impl FromStr for HaltOption {
    type Err = InvalidHaltPolicy;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "never" | "0" => Ok(Self(None)),
            _ => text.parse().map(|policy| Self(Some(policy))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentage_is_rounded_up_to_whole_commands() {
        let policy: HaltPolicy = "now,success=30%".parse().unwrap();
        assert_eq!(policy.when, HaltTiming::Now);
        assert_eq!(policy.condition(5), HaltCondition::Succeeded(2));
        assert_eq!(policy.condition(10), HaltCondition::Succeeded(3));
    }

    #[test]
    fn numeric_forms_are_abbreviations() {
        assert_eq!("2".parse::<HaltPolicy>(), "now,fail=1".parse());
        assert_eq!("10%".parse::<HaltPolicy>(), "soon,fail=10%".parse());
        assert_eq!("now".parse::<HaltPolicy>(), Err(InvalidHaltPolicy));
    }
}
