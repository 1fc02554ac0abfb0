//! The values from which the random numbers and the clocks of a job's tasks follow.

use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{Hash, JobId, JobSpec, ParseIdError};

/// The length of the zero prefix of a seed that was written as an integer.
const PADDING_BYTES: usize = 24;
const DAY_SECONDS: u64 = 86_400;
/// Keeps the clocks of different stages apart. It shares no factor with a day.
const STAGE_OFFSET_SECONDS: u64 = 7_919;

/// A job's seed. Written as an integer, or as 64 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSeed(Hash);

impl JobSpec {
    /// The job's `seed`, or else its id.
    pub fn seed(&self, job: JobId) -> JobSeed {
        self.options
            .seed
            .unwrap_or(JobSeed(Hash::from_bytes(*job.as_bytes())))
    }

    /// When the clock of a module's task starts, if the job has a date. That is on the day of its
    /// submission, but at another second for each task, since programs seed from the clock.
    pub fn clock_start_unix_s(&self, stage: u16, index: u32) -> Option<u64> {
        let start = self.options.clock_start_unix_s?;
        let first = self.stages.get(usize::from(stage))?.options.first_index;
        let offset = u64::from(stage) * STAGE_OFFSET_SECONDS + u64::from(first) + u64::from(index);
        let second_of_day = start % DAY_SECONDS;
        Some((start - second_of_day).saturating_add((second_of_day + offset) % DAY_SECONDS))
    }
}

impl JobSeed {
    /// The seed of one task: the same for every attempt, on every node.
    pub fn of_task(self, stage: u16, index: u32) -> Hash {
        Hash::of(
            &[
                self.0.as_bytes().as_slice(),
                &stage.to_le_bytes(),
                &index.to_le_bytes(),
            ]
            .concat(),
        )
    }

    /// The seed of the next generation of dynamic tasks, whose indexes start at 0 again.
    pub(super) fn next_generation(self) -> Self {
        Self(Hash::of(self.0.as_bytes()))
    }
}

impl From<u64> for JobSeed {
    fn from(number: u64) -> Self {
        let mut bytes = [0; 32];
        bytes[PADDING_BYTES..].copy_from_slice(&number.to_be_bytes());
        Self(Hash::from_bytes(bytes))
    }
}

impl FromStr for JobSeed {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        Hash::from_hex(text)
            .map(Self)
            .or_else(|error| text.parse::<u64>().map(Self::from).map_err(|_| error))
    }
}

impl fmt::Display for JobSeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (padding, number) = self.0.as_bytes().split_at(PADDING_BYTES);
        match <[u8; 8]>::try_from(number) {
            Ok(number) if padding == [0; PADDING_BYTES] => u64::from_be_bytes(number).fmt(f),
            _ => f.write_str(&self.0.to_hex()),
        }
    }
}
