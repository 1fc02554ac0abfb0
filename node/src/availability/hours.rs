//! The times of day at which a node works: `--hours 19:00-07:00`.

use std::str::FromStr;

/// The end of a day, which only the end of a period may name.
const MINUTES_PER_DAY: u16 = 24 * 60;

/// Daily periods in local time, written as `19:00-07:00` or `12:00-13:00,18:00-24:00`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkingHours(Vec<DailyPeriod>);

/// Minutes since midnight, from `start` up to but excluding `end`. Wraps around midnight if `end` is
/// smaller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DailyPeriod {
    start: u16,
    end: u16,
}

/// Why a text is not a list of daily periods.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseWorkingHoursError {
    /// A period is not of the form `HH:MM-HH:MM`.
    #[error("`{0}` is not a period such as 19:00-07:00")]
    Syntax(String),
    /// A period ends when it starts, which could mean never or always.
    #[error("the period `{0}` is empty; the whole day is 00:00-24:00")]
    Empty(String),
}

impl WorkingHours {
    pub(super) fn contains(&self, time: jiff::civil::Time) -> bool {
        let minute =
            u16::from(time.hour().unsigned_abs()) * 60 + u16::from(time.minute().unsigned_abs());
        self.0
            .iter()
            .any(|&DailyPeriod { start, end }| match start < end {
                true => (start..end).contains(&minute),
                false => !(end..start).contains(&minute),
            })
    }
}

impl FromStr for WorkingHours {
    type Err = ParseWorkingHoursError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.split(',')
            .map(parse_period)
            .collect::<Result<_, _>>()
            .map(Self)
    }
}

fn parse_period(text: &str) -> Result<DailyPeriod, ParseWorkingHoursError> {
    let bounds = text
        .split_once('-')
        .and_then(|(start, end)| parse_time(start).zip(parse_time(end)));
    match bounds.filter(|(start, _)| *start < MINUTES_PER_DAY) {
        None => Err(ParseWorkingHoursError::Syntax(text.to_owned())),
        Some((start, end)) if start == end => Err(ParseWorkingHoursError::Empty(text.to_owned())),
        Some((start, end)) => Ok(DailyPeriod { start, end }),
    }
}

fn parse_time(text: &str) -> Option<u16> {
    let (hours, minutes) = text.trim().split_once(':')?;
    let hours: u8 = hours.parse().ok()?;
    let minutes: u8 = minutes.parse().ok().filter(|minutes| *minutes < 60)?;
    Some(u16::from(hours) * 60 + u16::from(minutes)).filter(|time| *time <= MINUTES_PER_DAY)
}

#[cfg(test)]
mod tests {
    use jiff::civil::time;

    use super::*;

    #[test]
    fn periods_include_their_start_and_may_span_midnight() {
        let hours: WorkingHours = "19:00-07:00, 12:00-12:30".parse().unwrap();
        for (hour, minute) in [(19, 0), (23, 59), (0, 0), (6, 59), (12, 0), (12, 29)] {
            assert!(hours.contains(time(hour, minute, 0, 0)), "{hour}:{minute}");
        }
        for (hour, minute) in [(7, 0), (11, 59), (12, 30), (18, 59)] {
            assert!(
                !hours.contains(time(hour, minute, 59, 0)),
                "{hour}:{minute}"
            );
        }
        let always: WorkingHours = "00:00-24:00".parse().unwrap();
        assert!(always.contains(time(23, 59, 59, 0)));
    }

    #[test]
    fn malformed_and_empty_periods_are_rejected() {
        for text in [
            "",
            "19-7",
            "19:00",
            "19:60-20:00",
            "24:00-01:00",
            "1:00-24:01",
            "1:00-2:00,",
        ] {
            let error = text.parse::<WorkingHours>().unwrap_err();
            assert!(matches!(error, ParseWorkingHoursError::Syntax(_)), "{text}");
        }
        let error = "08:00-8:00".parse::<WorkingHours>().unwrap_err();
        assert!(matches!(error, ParseWorkingHoursError::Empty(_)));
    }
}
