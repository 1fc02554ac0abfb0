//! Tells from the arguments of a call whether it uses metadata that a workspace does not have.
//!
//! Source: decision 0211.

use std::io;

use rustix::fs::StatxFlags;
use swarm_protocol::workspace::{UnsentMetadata, WorkspacePath};

use super::observer::StoppedCall;
use super::syscalls::AttributeOperation;

/// Programs that ask `statx` for exactly the fields that they print or sort by.
const SELECTIVE_PROGRAMS: [&str; 2] = ["ls", "stat"];
/// The size of an ACL that only repeats the mode, as `cp -p` sets one: a header and three entries.
const MINIMAL_ACL_BYTES: u64 = 4 + 3 * 8;

/// What a call of `statx` uses. Empty if its mask does not tell.
pub(super) fn of_statx(call: &StoppedCall) -> UnsentMetadata {
    let mask = StatxFlags::from_bits_retain(call.arguments[3] as u32);
    let times = StatxFlags::ATIME | StatxFlags::CTIME | StatxFlags::BTIME;
    let owner = StatxFlags::UID | StatxFlags::GID;
    let mut used = UnsentMetadata::empty();
    used.set(UnsentMetadata::TIMES, mask.intersects(times));
    used.set(UnsentMetadata::OWNER, mask.intersects(owner));
    used.set(UnsentMetadata::LINK_COUNT, mask.contains(StatxFlags::NLINK));
    // `stat` without a format asks for all times, and often only tests whether a file exists.
    let is_selective = !used.is_empty()
        && !mask.contains(StatxFlags::ATIME | StatxFlags::CTIME | StatxFlags::INO)
        && call.is_from(&SELECTIVE_PROGRAMS);
    match is_selective {
        true => used,
        false => UnsentMetadata::empty(),
    }
}

/// What `find` uses of a file that it inspects, however it was started.
pub(super) fn of_find(call: &StoppedCall) -> UnsentMetadata {
    if !call.is_from(&["find"]) {
        return UnsentMetadata::empty();
    }
    let of_test = |word: &[u8]| match word {
        b"-amin" | b"-anewer" | b"-atime" | b"-cmin" | b"-cnewer" | b"-ctime" | b"-newerat"
        | b"-newerct" | b"-used" => UnsentMetadata::TIMES,
        b"-gid" | b"-group" | b"-nogroup" | b"-nouser" | b"-uid" | b"-user" => {
            UnsentMetadata::OWNER
        }
        b"-inum" | b"-links" | b"-samefile" => UnsentMetadata::LINK_COUNT,
        _ => UnsentMetadata::empty(),
    };
    call.command_line()
        .split(|byte| *byte == 0)
        .map(of_test)
        .collect()
}

/// What reading the file at `path` uses. Most git commands refresh the index before they rely on it.
pub(super) fn of_read(call: &StoppedCall, path: &WorkspacePath) -> UnsentMetadata {
    let trusts_index = path.file_name() == Some(b"index")
        && call.is_from(&["git"])
        && call.has_argument(|it| it == b"diff-index" || it == b"diff-files")
        && !call.has_argument(|it| it == b"--cached");
    match trusts_index {
        true => UnsentMetadata::INDEXED_STATUS,
        false => UnsentMetadata::empty(),
    }
}

/// What a call such as `getxattr` uses. The labels of security modules belong to the machine.
pub(super) fn of_attribute_call(
    call: &StoppedCall,
    operation: AttributeOperation,
) -> io::Result<UnsentMetadata> {
    let name = match operation {
        AttributeOperation::ListNames => Vec::new(),
        _ => call.read_string(call.arguments[1])?,
    };
    let is_acl = name == b"system.posix_acl_access";
    let is_other = name.starts_with(b"user.") || name == b"system.posix_acl_default";
    Ok(match operation {
        // `ls` only looks for an ACL.
        AttributeOperation::ListNames if !call.is_from(&["ls"]) => UnsentMetadata::ATTRIBUTES,
        AttributeOperation::Read if (is_acl || is_other) && !call.is_from(&["ls"]) => {
            UnsentMetadata::ATTRIBUTES
        }
        AttributeOperation::Set
            if is_other || (is_acl && call.arguments[3] > MINIMAL_ACL_BYTES) =>
        {
            UnsentMetadata::NEW_ATTRIBUTE
        }
        _ => UnsentMetadata::empty(),
    })
}
