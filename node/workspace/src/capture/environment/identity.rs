//! The user, group and umask of this process.
//!
//! Names come from the C library, since `/etc/passwd` lacks the users of a directory service.

use std::ffi::{CStr, OsStr, c_char, c_int};
use std::mem::MaybeUninit;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::ptr;

use procfs_core::FromRead as _;
use procfs_core::process::Status;
use rustix::fs::Mode;
use rustix::process::{getegid, geteuid, umask};
use swarm_protocol::workspace::WorkspaceUser;

use super::variables::TaskVariables;

/// The first buffer size for a user or group record, which suffices unless a group is large.
const RECORD_BYTES_INITIAL: usize = 4096;
/// Maximum size of a user or group record. A larger one is treated as missing.
const RECORD_BYTES_MAX: usize = 16 << 20;

/// The signature of `getpwuid_r` and `getgrgid_r`.
type RecordLookup<R> = unsafe extern "C" fn(u32, *mut R, *mut c_char, usize, *mut *mut R) -> c_int;

/// The effective user and group, and the home directory. An id without a name is its own name.
pub(super) fn current_user(variables: &TaskVariables) -> (WorkspaceUser, Option<PathBuf>) {
    let uid = geteuid().as_raw();
    let gid = getegid().as_raw();
    let [account_name, account_home] =
        look_up(libc::getpwuid_r, uid, |user| [user.pw_name, user.pw_dir]);
    let [group_name] = look_up(libc::getgrgid_r, gid, |group| [group.gr_name]);

    let name = account_name
        .as_deref()
        .and_then(plain_name)
        .or_else(|| plain_name(variables.exported("USER")?.as_bytes()));
    let group_name = group_name.as_deref().and_then(plain_name);
    let user = WorkspaceUser {
        name: name.unwrap_or_else(|| uid.to_string()),
        uid,
        group_name: group_name.unwrap_or_else(|| gid.to_string()),
        gid,
    };

    let account_home = account_home.as_deref().map(OsStr::from_bytes);
    let homes = [variables.exported("HOME"), account_home];
    let mut homes = homes.into_iter().flatten().map(PathBuf::from);
    (user, homes.find(|home| home.is_absolute()))
}

pub(super) fn current_umask() -> u32 {
    umask_from_proc().unwrap_or_else(umask_by_replacing)
}

fn umask_from_proc() -> Option<u32> {
    Status::from_file("/proc/self/status").ok()?.umask
}

#[cfg_attr(
    target_os = "linux",
    expect(clippy::useless_conversion, reason = "modes have 16 bits on macOS")
)]
fn umask_by_replacing() -> u32 {
    // A file that another thread creates meanwhile is private rather than exposed.
    let original = umask(Mode::RWXG | Mode::RWXO);
    umask(original);
    u32::from(original.bits())
}

/// The name as text, if it fits in a line of `/etc/passwd`.
fn plain_name(bytes: &[u8]) -> Option<String> {
    let name = str::from_utf8(bytes).ok()?;
    (!name.is_empty() && !name.contains([':', '\n', '\0'])).then(|| name.to_owned())
}

/// Copies the string fields that `fields` selects from the record with this id.
#[expect(unsafe_code, reason = "only the C library can query the user database")]
fn look_up<R, const N: usize>(
    lookup: RecordLookup<R>,
    id: u32,
    fields: fn(&R) -> [*mut c_char; N],
) -> [Option<Vec<u8>>; N] {
    let mut buffer: Vec<c_char> = vec![0; RECORD_BYTES_INITIAL];
    let mut record = MaybeUninit::<R>::uninit();
    let mut found = ptr::null_mut();
    loop {
        let (start, len) = (buffer.as_mut_ptr(), buffer.len());
        // SAFETY: All pointers are valid for writes, and `len` is the length of the buffer.
        let status = unsafe { lookup(id, record.as_mut_ptr(), start, len, &raw mut found) };
        match status {
            0 if !found.is_null() => break,
            libc::EINTR => {}
            libc::ERANGE if len < RECORD_BYTES_MAX => buffer.resize(len * 2, 0),
            _ => return [const { None }; N],
        }
    }
    // SAFETY: After a successful lookup, `found` points to the initialized record.
    fields(unsafe { &*found }).map(|field| {
        // SAFETY: A string field is null, or points to a terminated string in the live buffer.
        (!field.is_null()).then(|| unsafe { CStr::from_ptr(field) }.to_bytes().to_vec())
    })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn identity_is_what_a_shell_reports() {
        let script = "id -un; id -u; id -gn; id -g; umask";
        let output = Command::new("sh").args(["-c", script]).output().unwrap();
        let (user, _) = current_user(&TaskVariables::from_pairs(&[]));
        let expected = format!(
            "{}\n{}\n{}\n{}\n{:04o}\n",
            user.name,
            user.uid,
            user.group_name,
            user.gid,
            current_umask()
        );
        assert_eq!(String::from_utf8(output.stdout).unwrap(), expected);
    }
}
