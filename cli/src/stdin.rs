//! Makes standard input usable as a job input. Inputs are read more than once, which a pipe does
//! not allow.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::fd::AsFd;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::FileType;

/// The file argument that means standard input.
pub(super) const ARGUMENT: &str = "-";
/// The path that opens standard input.
pub(super) const PATH: &str = "/dev/stdin";
/// If no input arrives within this time, the command reports that it is waiting for standard input.
const NOTICE_DELAY: Timespec = Timespec {
    tv_sec: 1,
    tv_nsec: 0,
};
/// How long a parent process may take to close a pipe through which it sends nothing.
const END_OF_INPUT_DELAY: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};

/// Returns whether standard input is a pipe or a file, as opposed to a terminal or `/dev/null`.
pub(super) fn is_piped() -> bool {
    let kind = rustix::fs::fstat(io::stdin()).map(|stat| FileType::from_raw_mode(stat.st_mode));
    matches!(
        kind,
        Ok(FileType::Fifo | FileType::Socket | FileType::RegularFile)
    )
}

/// Returns whether standard input is a pipe or a file that has not reached its end.
pub(super) fn has_unread_input() -> bool {
    let stdin = io::stdin();
    let is_at_end = || {
        let is_ready = poll(
            &mut [PollFd::new(&stdin, PollFlags::IN)],
            Some(&END_OF_INPUT_DELAY),
        );
        is_ready == Ok(1) && rustix::io::ioctl_fionread(&stdin) == Ok(0)
    };
    is_piped() && !is_at_end()
}

/// Spools standard input to a file, so that opening [`PATH`] always reads from the start. Returns
/// whether the input was non-empty.
pub(super) fn spool() -> io::Result<bool> {
    let mut input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    if input.metadata()?.is_file() {
        let offset = input.stream_position()?;
        if offset == 0 {
            return Ok(input.metadata()?.len() > 0);
        }
        // Reopen the file, so that a shell `while read` loop over the same file keeps its offset.
        input = File::open(PATH)?;
        input.seek(SeekFrom::Start(offset))?;
    }
    if poll(
        &mut [PollFd::new(&input, PollFlags::IN)],
        Some(&NOTICE_DELAY),
    ) == Ok(0)
    {
        stderr_line!("reading standard input until EOF; add `< /dev/null` if there is no input");
    }
    // An anonymous temporary file disappears when the process exits.
    let mut spool_file = tempfile::tempfile()?;
    let len = io::copy(&mut input, &mut spool_file)?;
    rustix::stdio::dup2_stdin(&spool_file)?;
    Ok(len > 0)
}
