//! Lists a directory in the order that it has on the submitter's machine.
//!
//! That order differs between file systems, and `find`, `tar` and `os.listdir` pass it on. So the tracer
//! answers `getdents64` itself. The position stays in the task's open file, where `dup`, `fork`,
//! `seekdir` and `rewinddir` treat it as usual.
//!
//! Invariant: an entry's position depends only on its name. So any snapshot that is no older than a
//! listing can continue it, and returns each entry once.
//!
//! Creating the files in that order would not help, since ext4 lists by a hash with a random seed.
//! Reordering the kernel's answer works only if a directory fits in one call.
//!
//! A directory that a task creates has the node's order. So have all directories under
//! `--no-trace`, before Linux 5.6, and for programs that are 32-bit or use the older `getdents`.

use std::collections::HashMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt as _;

use procfs_core::process::{Stat, Status};
use rustix::fs::{FileType, RawDir, SeekFrom, fstat, seek, tell};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use swarm_protocol::Hash;

use super::recorder::AccessRecorder;
use super::stopped_call::{StoppedCall, write_memory};
use super::syscalls::SyscallWidth;
use crate::process::proc_file::read_proc_file;

/// Names that the submitter lacks get positions from here on, by their hashes.
const NEW_NAMES_POSITION: u32 = 1 << 30;
/// The position after the last entry. Every file system can seek there.
const END_POSITION: u32 = i32::MAX as u32;
/// Maximum number of entries in the snapshots of unfinished listings, apart from the latest.
const CACHED_ENTRIES_MAX: usize = 500_000;
const PIDFD_THREAD: PidfdFlags = PidfdFlags::from_bits_retain(libc::O_EXCL.cast_unsigned());
const READ_BUFFER_BYTES: usize = 32 << 10;
/// The size of `struct linux_dirent64` without its name.
const RECORD_HEADER_BYTES: usize = 19;
const RECORD_ALIGNMENT: usize = 8;
/// Turns the file type bits of a mode into a `d_type`.
const FILE_TYPE_SHIFT: u32 = 12;

#[derive(Default)]
pub(super) struct OrderedListings {
    /// The entries of each directory that is being listed, by its inode. Sorted by position.
    snapshots: HashMap<u64, Vec<ListedEntry>>,
}

struct ListedEntry {
    position: u32,
    inode: u64,
    file_type: FileType,
    name: Box<[u8]>,
}

impl OrderedListings {
    /// Carries out a call that lists a directory of the workspace, and returns its result as the kernel
    /// would. `None` leaves the call to the kernel.
    pub(super) fn answer(
        &mut self,
        call: &StoppedCall,
        recorder: &AccessRecorder,
    ) -> io::Result<Option<i64>> {
        if call.width != SyscallWidth::Native || i64::from(call.number) != libc::SYS_getdents64 {
            return Ok(None);
        }
        let descriptor = call.integer(0);
        let inode = std::fs::metadata(call.link_to(descriptor))?.ino();
        let Some(order) = recorder.originals.listing_order(inode) else {
            return Ok(None);
        };
        let directory = match duplicate(call.thread, descriptor) {
            // Before Linux 5.6, or under a seccomp filter. All calls then go to the kernel.
            Err(Errno::NOSYS | Errno::PERM) => return Ok(None),
            Ok(directory) if fstat(&directory)?.st_ino == inode => directory,
            _ if is_killed(call.thread) => return Ok(None),
            // Unlike the error codes of a call that fails anyway, this one makes the log incomplete.
            _ => return Err(io::Error::other("cannot share a thread's open directory")),
        };
        // A descriptor from `O_PATH` cannot be listed either.
        let Ok(position) = tell(&directory) else {
            return Ok(None);
        };
        let cached = self.snapshots.remove(&inode).filter(|_| position != 0);
        let entries = match cached {
            _ if position >= END_POSITION.into() => return Ok(Some(0)),
            Some(entries) => entries,
            None => {
                let entries = read_entries(&directory, &order, recorder);
                seek(&directory, SeekFrom::Start(position))?;
                entries?
            }
        };
        let start = entries.partition_point(|it| u64::from(it.position) < position);
        let capacity = call.integer(2).cast_unsigned() as usize;
        let (records, next_position) = encode_records(&entries[start..], capacity);
        if records.is_empty() && next_position != END_POSITION {
            return Ok(Some((-libc::EINVAL).into()));
        }
        if write_memory(call.thread, call.arguments[1], &records).is_err() {
            return Ok(Some((-libc::EFAULT).into()));
        }
        seek(&directory, SeekFrom::Start(next_position.into()))?;
        if next_position != END_POSITION {
            if self.snapshots.values().map(Vec::len).sum::<usize>() > CACHED_ENTRIES_MAX {
                self.snapshots.clear();
            }
            self.snapshots.insert(inode, entries);
        }
        Ok(Some(records.len() as i64))
    }
}

/// Returns a descriptor that shares its position with one of `thread`.
fn duplicate(thread: i32, descriptor: RawFd) -> rustix::io::Result<OwnedFd> {
    let open = |id, flags| pidfd_open(Pid::from_raw(id).ok_or(Errno::SRCH)?, flags);
    // Before Linux 6.9, only the first thread of a process can be opened.
    let process = open(thread, PIDFD_THREAD).or_else(|error| {
        let status = read_proc_file::<Status>(format!("/proc/{thread}/status"));
        open(status.ok_or(error)?.tgid, PidfdFlags::empty())
    })?;
    pidfd_getfd(process, descriptor, PidfdGetfdFlags::empty())
}

/// Whether a thread has left its stop, which only SIGKILL can cause.
fn is_killed(thread: i32) -> bool {
    let stat = read_proc_file::<Stat>(format!("/proc/{thread}/task/{thread}/stat"));
    stat.is_none_or(|it| it.state != 't')
}

/// Reads a directory from its start. `order` has the submitter's names, separated by slashes.
fn read_entries(
    directory: &OwnedFd,
    order: &[u8],
    recorder: &AccessRecorder,
) -> io::Result<Vec<ListedEntry>> {
    let names = || order.split(|byte| *byte == b'/');
    let submitted_count = names().count();
    seek(directory, SeekFrom::Start(0))?;
    let mut buffer = [MaybeUninit::uninit(); READ_BUFFER_BYTES];
    let mut reader = RawDir::new(directory, &mut buffer);
    let (mut files, mut name_bytes) = (HashMap::<Box<[u8]>, _>::new(), 0_usize);
    while let Some(entry) = reader.next().transpose()? {
        let name = entry.file_name().to_bytes();
        name_bytes += name.len();
        recorder.check_listing_size(
            files.len().saturating_sub(submitted_count),
            name_bytes.saturating_sub(order.len()),
        )?;
        files.insert(name.into(), (entry.ino(), entry.file_type()));
    }
    let to_entry = |position, (name, (inode, file_type))| ListedEntry {
        position,
        inode,
        file_type,
        name,
    };
    let mut entries = Vec::with_capacity(files.len());
    for (name, position) in names().zip(0..NEW_NAMES_POSITION) {
        entries.extend(files.remove_entry(name).map(|it| to_entry(position, it)));
    }
    for file in files {
        entries.push(to_entry(position_of_new_name(&file.0), file));
    }
    entries.sort_unstable_by(|a, b| (a.position, &a.name).cmp(&(b.position, &b.name)));
    Ok(entries)
}

/// Is the same on all nodes.
fn position_of_new_name(name: &[u8]) -> u32 {
    let hash = Hash::of(name);
    let number = u32::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]));
    NEW_NAMES_POSITION + number % (END_POSITION - NEW_NAMES_POSITION)
}

/// Encodes the first `entries` in at most `capacity` bytes, and returns the position of the next one.
fn encode_records(entries: &[ListedEntry], capacity: usize) -> (Vec<u8>, u32) {
    let mut records = Vec::new();
    // Entries whose hashes collide go together, or the next call would repeat some.
    let mut groups = entries.chunk_by(|a, b| a.position == b.position).peekable();
    while let Some(group) = groups.next() {
        let next_position = groups.peek().map_or(END_POSITION, |it| it[0].position);
        let fitting_len = records.len();
        for entry in group {
            entry.encode(next_position, &mut records);
        }
        if records.len() > capacity {
            records.truncate(fitting_len);
            return (records, group[0].position);
        }
    }
    (records, END_POSITION)
}

impl ListedEntry {
    /// Appends a `struct linux_dirent64`, which getdents(2) describes.
    fn encode(&self, next_position: u32, records: &mut Vec<u8>) {
        // The name ends with NUL.
        let len = (RECORD_HEADER_BYTES + self.name.len() + 1).next_multiple_of(RECORD_ALIGNMENT);
        let end = records.len() + len;
        records.extend(self.inode.to_ne_bytes());
        records.extend(i64::from(next_position).to_ne_bytes());
        records.extend((len as u16).to_ne_bytes());
        records.push(match self.file_type {
            FileType::Unknown => libc::DT_UNKNOWN,
            known => (known.as_raw_mode() >> FILE_TYPE_SHIFT) as u8,
        });
        records.extend(&self.name);
        records.resize(end, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_at_one_position_are_not_split() {
        let entries = [(1, b'a'), (2, b'b'), (2, b'c')].map(|(position, name)| ListedEntry {
            position,
            inode: 1,
            file_type: FileType::RegularFile,
            name: [name].into(),
        });
        let encode = |capacity| {
            let (records, next_position) = encode_records(&entries, capacity);
            (records.len(), next_position)
        };

        assert_eq!(encode(23), (0, 1));
        assert_eq!(encode(48), (24, 2));
        assert_eq!(encode(72), (72, END_POSITION));
    }
}
