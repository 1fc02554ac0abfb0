//! Reads the input of a streamed run on a thread of its own, ahead of the commands.
//!
//! Reading ahead lets the program that writes the input finish early, so that closing the terminal
//! does not cut most lists off.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

/// How far the input is read ahead. This holds about a million file names.
const READ_AHEAD_BYTES_MAX: usize = 32 << 20;
const READ_BYTES: usize = 64 << 10;
/// How long after the end of a pipe a signal may arrive that has killed its writer.
const SIGNAL_DELAY_MAX: Duration = Duration::from_millis(200);

/// The bytes of an input that have arrived. Cheap to clone.
#[derive(Clone)]
pub(super) struct InputReader(Arc<SharedInput>);

struct SharedInput {
    is_regular_file: bool,
    state: Mutex<InputState>,
    has_room: Condvar,
    arrival: Notify,
}

#[derive(Default)]
struct InputState {
    bytes: VecDeque<u8>,
    error: Option<io::Error>,
    ended_at: Option<Instant>,
    is_end_ignored: bool,
}

impl InputReader {
    pub(super) fn start(file: File) -> io::Result<Self> {
        let shared = Arc::new(SharedInput {
            is_regular_file: file.metadata()?.is_file(),
            state: Mutex::default(),
            has_room: Condvar::new(),
            arrival: Notify::new(),
        });
        let reader = Self(Arc::clone(&shared));
        let thread = std::thread::Builder::new().name("input".into());
        thread.spawn(move || shared.read_all(file))?;
        Ok(reader)
    }

    /// Removes up to `len_max` bytes, and says whether they are the last. Does not wait.
    pub(super) fn take(&self, len_max: usize) -> io::Result<(Vec<u8>, bool)> {
        let mut state = self.0.state.lock();
        let len = len_max.min(state.bytes.len());
        if let Some(error) = state.error.take_if(|_| len == 0) {
            return Err(error);
        }
        let mut bytes = vec![0; len];
        state.bytes.read_exact(&mut bytes)?;
        self.0.has_room.notify_one();
        Ok((bytes, state.bytes.is_empty() && state.has_ended()))
    }

    /// Whether [`Self::take`] has anything to report.
    pub(super) fn has_news(&self) -> bool {
        let state = self.0.state.lock();
        !state.bytes.is_empty() || state.error.is_some() || state.has_ended()
    }

    /// Waits until there is news.
    pub(super) async fn arrival(&self) {
        while !self.has_news() {
            self.0.arrival.notified().await;
        }
    }

    /// Reacts to a signal that may also have killed the writer, whose last line is then incomplete.
    /// Returns whether the end of the input still counts.
    pub(super) fn on_signal(&self) -> bool {
        let mut state = self.0.state.lock();
        let has_ended_before = state
            .ended_at
            .is_some_and(|it| it.elapsed() > SIGNAL_DELAY_MAX);
        state.is_end_ignored = !(self.0.is_regular_file || has_ended_before);
        !state.is_end_ignored
    }
}

impl SharedInput {
    fn read_all(&self, mut file: File) {
        let mut buffer = vec![0; READ_BYTES];
        let mut is_open = true;
        while is_open {
            let read = file.read(&mut buffer);
            let mut state = self.state.lock();
            match read {
                Ok(0) => state.ended_at = Some(Instant::now()),
                Ok(len) => state.bytes.extend(&buffer[..len]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => state.error = Some(error),
            }
            is_open = state.ended_at.is_none() && state.error.is_none();
            self.arrival.notify_one();
            // A file waits without harm, and is read again at once.
            let len_max = if self.is_regular_file {
                READ_AHEAD_BYTES_MAX / 8
            } else {
                READ_AHEAD_BYTES_MAX
            };
            self.has_room
                .wait_while(&mut state, |it| it.bytes.len() + READ_BYTES > len_max);
        }
    }
}

impl InputState {
    const fn has_ended(&self) -> bool {
        self.ended_at.is_some() && !self.is_end_ignored
    }
}
