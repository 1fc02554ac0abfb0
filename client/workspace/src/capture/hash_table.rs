//! Remembers the hashes of large files from one command to the next, so that an unchanged input is
//! not read again.
//!
//! The table is one sparse file in the state directory. An inode has a fixed slot there, which holds
//! a hash and a checksum of that hash with the file's stamp. So the table needs neither a lock nor
//! an expiry, and a slot that is damaged or belongs to another file is a miss.
//!
//! Invariant: a hash is stored only if any later change of the file will alter its stamp.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use swarm_protocol::{Hash, codec};

use super::stamps::FileStamp;
use crate::leases::probe_lease;
use crate::state::create_state_directory;

const TABLE_NAME: &str = "hashes";
/// A smaller file takes less than a millisecond to hash.
const REMEMBERED_BYTES_MIN: u64 = 1 << 20;
/// The table takes 16 MiB at most.
const SLOT_COUNT: u64 = 1 << 18;
const SLOT_BYTES: usize = 64;
/// The magic numbers of ext4, XFS, Btrfs, F2FS, ZFS and bcachefs, from `statfs(2)`. FAT has no change
/// times, network file systems cache them, and tmpfs omits them for writes to a mapping.
const RELIABLE_FILE_SYSTEMS: [u32; 6] = [
    0xef53,
    0x5846_5342,
    0x9123_683e,
    0xf2f5_2010,
    0x2fc1_2fc1,
    0xca45_1a4e,
];
/// After this time, the kernel has written a mapped page back, and notices the next write to it.
const WRITEBACK_TIME_MAX: Duration = Duration::from_hours(1);

/// Without a table, every file is hashed.
static TABLE: LazyLock<Option<File>> = LazyLock::new(|| {
    let path = create_state_directory().ok()?.join(TABLE_NAME);
    let mut options = File::options();
    options.read(true).write(true).create(true).mode(0o600);
    options.custom_flags(libc::O_NOFOLLOW).open(path).ok()
});

/// Returns the hash and the length of an open regular file, which `read` computes unless the file
/// is unchanged since an earlier call. `metadata` is the file's.
///
/// # Errors
///
/// Those of `read`.
pub fn hash_unless_unchanged(
    file: &File,
    metadata: &Metadata,
    read: impl FnOnce() -> io::Result<(Hash, u64)>,
) -> io::Result<(Hash, u64)> {
    if metadata.len() >= REMEMBERED_BYTES_MIN
        && has_reliable_change_times(file)
        && let Some(table) = &*TABLE
    {
        return hash_with_table(table, file, metadata, SystemTime::now(), read);
    }
    read()
}

fn hash_with_table(
    table: &File,
    file: &File,
    metadata: &Metadata,
    now: SystemTime,
    read: impl FnOnce() -> io::Result<(Hash, u64)>,
) -> io::Result<(Hash, u64)> {
    let stamp = FileStamp::from(metadata);
    let offset = slot_offset(&stamp);
    let mut slot = [0; SLOT_BYTES];
    if table.read_exact_at(&mut slot, offset).is_ok() {
        let hash = Hash::from_bytes(std::array::from_fn(|index| slot[index]));
        if slot[..] == encode_slot(hash, &stamp) {
            return Ok((hash, metadata.len()));
        }
    }
    // A program that has the file open may write to a mapping, which alters no stamp. Only the
    // file's owner can find that out.
    let is_stamp_reliable = match probe_lease(file, libc::F_RDLCK) {
        Ok(()) => stamp.is_settled_at(now),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => false,
        Err(_) => stamp.is_settled_at(now - WRITEBACK_TIME_MAX),
    };
    let (hash, len) = read()?;
    if is_stamp_reliable && len == metadata.len() {
        let _hashed_again_otherwise = table.write_all_at(&encode_slot(hash, &stamp), offset);
    }
    Ok((hash, len))
}

fn has_reliable_change_times(file: &File) -> bool {
    cfg!(target_os = "linux")
        && rustix::fs::fstatfs(file)
            .is_ok_and(|system| RELIABLE_FILE_SYSTEMS.contains(&(system.f_type as u32)))
}

fn slot_offset(stamp: &FileStamp) -> u64 {
    // Files that were created together have nearby inode numbers, and so share the table's blocks.
    let (device, inode) = stamp.identity();
    let device_hash = Hash::of(&device.to_le_bytes());
    let start = u64::from_le_bytes(std::array::from_fn(|index| device_hash.as_bytes()[index]));
    start.wrapping_add(inode) % SLOT_COUNT * SLOT_BYTES as u64
}

fn encode_slot(hash: Hash, stamp: &FileStamp) -> Vec<u8> {
    let checksum = Hash::of(&codec::encode(&(hash, stamp)));
    [*hash.as_bytes(), *checksum.as_bytes()].concat()
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use tempfile::TempDir;

    use super::*;

    struct HashedInput {
        table: File,
        path: PathBuf,
        _directory: TempDir,
    }

    #[test]
    fn unchanged_file_is_read_once() {
        let input = HashedInput::new();
        assert_eq!(input.hash(), (Hash::of(b"first"), true));
        assert_eq!(input.hash(), (Hash::of(b"first"), false));
    }

    #[test]
    fn edit_that_keeps_the_size_and_the_modification_time_is_noticed() {
        let input = HashedInput::new();
        input.hash();
        let before = input.path.metadata().unwrap();
        // The test's clock is ahead, so wait until the file system's has ticked.
        while FileStamp::from(&input.path.metadata().unwrap()) == FileStamp::from(&before) {
            let file = File::options().write(true).open(&input.path).unwrap();
            file.write_all_at(b"other", 0).unwrap();
            file.set_modified(before.modified().unwrap()).unwrap();
        }
        assert_eq!(input.hash(), (Hash::of(b"other"), true));
    }

    #[test]
    fn file_that_is_open_for_writing_or_has_just_changed_is_not_remembered() {
        let input = HashedInput::new();
        let writer = File::options().write(true).open(&input.path).unwrap();
        input.hash();
        drop(writer);
        let written = input.path.metadata().unwrap().modified().unwrap();
        assert!(input.hash_at(written).1);
        assert!(input.hash().1);
    }

    #[test]
    fn damaged_slot_is_a_miss() {
        let input = HashedInput::new();
        input.hash();
        let offset = slot_offset(&FileStamp::from(&input.path.metadata().unwrap()));
        input.table.write_all_at(b"damage", offset).unwrap();
        assert_eq!(input.hash(), (Hash::of(b"first"), true));
    }

    impl HashedInput {
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("input");
            fs::write(&path, "first").unwrap();
            Self {
                table: tempfile::tempfile().unwrap(),
                path,
                _directory: directory,
            }
        }

        /// The hash some seconds from now, and whether the file was read for it.
        fn hash(&self) -> (Hash, bool) {
            self.hash_at(SystemTime::now() + Duration::from_secs(10))
        }

        fn hash_at(&self, now: SystemTime) -> (Hash, bool) {
            let file = File::open(&self.path).unwrap();
            let mut is_read = false;
            let read = || {
                is_read = true;
                fs::read(&self.path).map(|it| (Hash::of(&it), it.len() as u64))
            };
            let hashed = hash_with_table(&self.table, &file, &file.metadata().unwrap(), now, read);
            (hashed.unwrap().0, is_read)
        }
    }
}
