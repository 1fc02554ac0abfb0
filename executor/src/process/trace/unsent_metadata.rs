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
/// Programs that call `statfs` only through `pathconf`, for the maximum length of a backup's name.
const NAME_LENGTH_PROGRAMS: [&str; 7] = ["cp", "install", "ln", "mv", "patch", "pathchk", "tar"];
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

/// What a call of `statfs` uses.
pub(super) fn of_statfs(call: &StoppedCall) -> UnsentMetadata {
    match call.is_from(&NAME_LENGTH_PROGRAMS) {
        true => UnsentMetadata::empty(),
        false => UnsentMetadata::FREE_SPACE,
    }
}

/// What a program uses of a file that it inspects, by its command line.
pub(super) fn of_options(call: &StoppedCall, is_regular_file: bool) -> UnsentMetadata {
    let program = call.program_name();
    let is_one_of = |names: &[&str]| names.iter().any(|it| program == *it);
    let mut used = match is_one_of(&["find"]) {
        true => of_find(call),
        false => UnsentMetadata::empty(),
    };
    // Its archive may go to a pipe, or have any name.
    if is_one_of(&["tar"]) && !call.has_argument(|it| it.starts_with(b"--owner")) {
        used.insert(UnsentMetadata::OWNER);
    }
    if is_one_of(&["tar"]) && call.has_argument(asks_tar_for_changes) {
        used.insert(UnsentMetadata::TIMES);
    }
    // It may ask about the mount point instead, which can be outside the workspace.
    used.set(UnsentMetadata::FREE_SPACE, is_one_of(&["df"]));
    used.set(
        UnsentMetadata::INODE_FLAGS,
        is_one_of(&["chattr", "lsattr"]),
    );
    let stays_on_one_mount = || {
        // For `tar`, the short option has another meaning.
        let has_short_option = |word: &[u8]| {
            is_one_of(&["cp", "du", "rsync"])
                && word
                    .strip_prefix(b"-")
                    .is_some_and(|it| it.contains(&b'x') && it.iter().all(u8::is_ascii_alphabetic))
        };
        is_one_of(&["cp", "du", "rm", "rsync", "tar"])
            && call.has_argument(|it| it == b"--one-file-system" || has_short_option(it))
    };
    if is_regular_file {
        used.remove(UnsentMetadata::DEVICE);
        // It stores the second name of a file as a link.
        if is_one_of(&["tar"]) && !call.has_argument(|it| it == b"--hard-dereference") {
            used.insert(UnsentMetadata::IDENTITY);
        }
        let skips_holes = is_one_of(&["tar"]) && call.has_argument(asks_tar_for_holes);
        if skips_holes || (is_one_of(&["du"]) && !call.has_argument(asks_du_for_lengths)) {
            used.insert(UnsentMetadata::BLOCKS);
        }
    } else if is_one_of(&["findmnt", "mountpoint"]) {
        used.insert(UnsentMetadata::MOUNT_POINT);
    } else if stays_on_one_mount() {
        used.insert(UnsentMetadata::DEVICE);
    }
    used
}

/// The dash is optional before the short options of `tar`.
fn asks_tar_for_holes(word: &[u8]) -> bool {
    let short_options = word.strip_prefix(b"-").unwrap_or(word);
    word.starts_with(b"--sparse")
        || (short_options.contains(&b'S') && short_options.iter().all(u8::is_ascii_alphabetic))
}

/// Unlike `--newer-mtime`, these options select files by their change times too.
fn asks_tar_for_changes(word: &[u8]) -> bool {
    let option = word.split(|byte| *byte == b'=').next().unwrap_or_default();
    let short_options = word.strip_prefix(b"-").unwrap_or_default();
    let mut letters = short_options
        .iter()
        .take_while(|it| it.is_ascii_alphabetic() && !b"CfTX".contains(it));
    matches!(
        option,
        b"--after-date" | b"--listed-incremental" | b"--newer"
    ) || letters.any(|it| b"Ng".contains(it))
}

fn asks_du_for_lengths(word: &[u8]) -> bool {
    let short_options = word.strip_prefix(b"-").filter(|it| !it.starts_with(b"-"));
    word == b"--apparent-size"
        || word == b"--bytes"
        || short_options.is_some_and(|it| it.contains(&b'b'))
}

fn of_find(call: &StoppedCall) -> UnsentMetadata {
    let of_test = |word: &[u8]| match word {
        b"-amin" | b"-anewer" | b"-atime" | b"-cmin" | b"-cnewer" | b"-ctime" | b"-used" => {
            UnsentMetadata::TIMES
        }
        // `-newerXY` compares the times that its two letters stand for.
        _ if word.strip_prefix(b"-newer").is_some_and(has_unsent_time) => UnsentMetadata::TIMES,
        b"-gid" | b"-group" | b"-nogroup" | b"-nouser" | b"-uid" | b"-user" => {
            UnsentMetadata::OWNER
        }
        b"-inum" | b"-links" | b"-samefile" => UnsentMetadata::LINK_COUNT,
        b"-fstype" | b"-mount" | b"-xdev" => UnsentMetadata::DEVICE,
        _ => UnsentMetadata::empty(),
    };
    let command_line = call.command_line();
    let words = Vec::from_iter(command_line.split(|byte| *byte == 0));
    let formats = (0..words.len()).filter_map(|index| match words[index] {
        b"-printf" => words.get(index + 1),
        b"-fprintf" => words.get(index + 2),
        _ => None,
    });
    let directives = formats.flat_map(|it| it.split(|byte| *byte == b'%').skip(1));
    let tests = words.iter().copied().map(of_test);
    tests.chain(directives.map(of_directive)).collect()
}

fn has_unsent_time(letters: &[u8]) -> bool {
    letters.iter().any(|it| b"aBc".contains(it))
}

/// What the directive of `find -printf` that starts after a `%` prints.
fn of_directive(directive: &[u8]) -> UnsentMetadata {
    match directive.iter().find(|it| !b"-+#. 0123456789".contains(it)) {
        Some(b'u' | b'U' | b'g' | b'G') => UnsentMetadata::OWNER,
        Some(b'a' | b'A' | b'B' | b'c' | b'C') => UnsentMetadata::TIMES,
        Some(b'n') => UnsentMetadata::LINK_COUNT,
        _ => UnsentMetadata::empty(),
    }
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
