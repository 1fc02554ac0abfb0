//! The user, group and umask of this process, and the name and accounts of its machine.
//!
//! Names come from the C library, since `/etc/passwd` lacks the users of a directory service.
//!
//! Tasks get the host name and accounts, because scripts act on them, and every shell calls
//! `uname`, so a warning could not tell who uses the answer. The accounts of a directory service
//! are not listed, which can take minutes.

use std::ffi::{CStr, OsStr, c_char, c_int};
use std::mem::MaybeUninit;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::ptr;

use procfs_core::FromRead as _;
use procfs_core::process::Status;
use rustix::fs::Mode;
use rustix::process::{getegid, geteuid, umask};
use swarm_protocol::workspace::{WorkspaceHost, WorkspaceUser};

use super::variables::TaskVariables;

/// The first buffer size for a user or group record, which suffices unless a group is large.
const RECORD_BYTES_INITIAL: usize = 4096;
/// Maximum size of a user or group record. A larger one is treated as missing.
const RECORD_BYTES_MAX: usize = 16 << 20;
/// Maximum size of `/etc/passwd`, and of `/etc/group`. Every manifest has both.
const ACCOUNTS_BYTES_MAX: usize = 256 << 10;
/// The address that Debian gives to a machine's own name.
const OWN_LOOPBACK_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));
pub(super) const HOSTS_PATH: &str = "/etc/hosts";

/// The signature of `getpwuid_r`, `getpwnam_r` and `getgrgid_r`.
type RecordLookup<K, R> = unsafe extern "C" fn(K, *mut R, *mut c_char, usize, *mut *mut R) -> c_int;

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

/// The home directory of the effective user's account, whatever `HOME` says.
pub(crate) fn account_home() -> Option<PathBuf> {
    let [home] = look_up(libc::getpwuid_r, geteuid().as_raw(), |user| [user.pw_dir]);
    home.as_deref().map(OsStr::from_bytes).map(PathBuf::from)
}

/// This machine, without its name unless tasks are to have that.
pub(super) fn current_host(sends_name: bool, warnings: &mut Vec<String>) -> WorkspaceHost {
    let system = rustix::system::uname();
    let name = system.nodename().to_str().ok();
    let [users, groups] = ["/etc/passwd", "/etc/group"].map(|path| {
        let content = std::fs::read(path).unwrap_or_else(|error| {
            if error.kind() != std::io::ErrorKind::NotFound {
                warnings.push(format!("cannot read `{path}`, so tasks know only your own account: {error}"));
            }
            Vec::new()
        });
        if content.len() > ACCOUNTS_BYTES_MAX {
            warnings.push(format!(
                "`{path}` exceeds the limit of {ACCOUNTS_BYTES_MAX} bytes, so tasks know only your own account"
            ));
            return String::new();
        }
        without_passwords(&String::from_utf8_lossy(&content))
    });
    WorkspaceHost {
        name: name
            .filter(|it| sends_name && WorkspaceHost::is_valid_name(it))
            .map(str::to_owned),
        users,
        groups,
    }
}

/// A hosts file for a sandbox, in which the name of this machine has its aliases from `hosts`, such as
/// the fully qualified one. `None` if `hosts` lacks that name. A task can bind only to loopback addresses.
pub(super) fn loopback_hosts(hosts: &str, host_name: &str) -> Option<String> {
    let (mut lines, mut has_host_name) = (String::new(), false);
    for line in hosts.lines() {
        let mut fields = line.split('#').next()?.split_whitespace();
        let address = fields.next().and_then(|it| it.parse::<IpAddr>().ok());
        let names = Vec::from_iter(fields);
        let is_own = names.contains(&host_name);
        if let Some(address) = address.filter(|_| is_own || names.contains(&"localhost")) {
            let address = if address.is_loopback() {
                address
            } else {
                OWN_LOOPBACK_ADDRESS
            };
            lines += &format!("{address} {}\n", names.join(" "));
            has_host_name |= is_own;
        }
    }
    has_host_name.then(|| lines + "127.0.0.1 localhost\n::1 localhost\n")
}

/// The records of an account file, whose second field may be a password's hash. Comments may be
/// former records, and `+` or `-` refers to NIS.
fn without_passwords(accounts: &str) -> String {
    let redact = |line: &str| {
        let (name, rest) = line.trim_start().split_once(':')?;
        let (_password, rest) = rest.split_once(':')?;
        (!name.starts_with(['#', '+', '-'])).then(|| format!("{name}:x:{rest}\n"))
    };
    accounts.lines().filter_map(redact).collect()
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
fn look_up<K: Copy, R, const N: usize>(
    lookup: RecordLookup<K, R>,
    key: K,
    fields: fn(&R) -> [*mut c_char; N],
) -> [Option<Vec<u8>>; N] {
    let mut buffer: Vec<c_char> = vec![0; RECORD_BYTES_INITIAL];
    let mut record = MaybeUninit::<R>::uninit();
    let mut found = ptr::null_mut();
    loop {
        let (start, len) = (buffer.as_mut_ptr(), buffer.len());
        // SAFETY: A key that is a name outlives the call, the other pointers are valid for writes,
        // and `len` is the length of the buffer.
        let status = unsafe { lookup(key, record.as_mut_ptr(), start, len, &raw mut found) };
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

    #[test]
    fn only_this_machine_is_in_the_hosts_file() {
        let hosts = "10.0.0.2 nas\n10.0.0.1 pi.lab.org pi # wired\n# 10.0.0.3 pi\n";
        let expected = "127.0.1.1 pi.lab.org pi\n127.0.0.1 localhost\n::1 localhost\n";
        assert_eq!(loopback_hosts(hosts, "pi").as_deref(), Some(expected));
        assert_eq!(loopback_hosts(hosts, "laptop"), None);
    }

    #[test]
    fn accounts_are_sent_without_passwords() {
        let accounts = "ben:$6$hash:7:7:Ben:/home/ben:/bin/sh\n#old:$1$hash:8:8:::\n+::::::\nbad";
        assert_eq!(
            without_passwords(accounts),
            "ben:x:7:7:Ben:/home/ben:/bin/sh\n"
        );
    }
}
