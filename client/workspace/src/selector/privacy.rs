//! Tells the private ones among the settings and temporary files of programs.
//!
//! A false positive costs the user a question, whereas a false negative replicates a secret.

use std::os::unix::fs::MetadataExt as _;

use swarm_protocol::workspace::WorkspacePath;

use super::{is_base_directory, is_temporary_directory, local_path};
use crate::capture::{has_credential_setting, read_quietly};

const READABLE_BY_OTHERS: u32 = 0o004;

/// Whether other users may not read a file or a directory above it, or it has what looks like a credential.
/// Reads the whole file.
///
/// The home directory and those such as `~/.config` do not count, since many systems close them by default.
pub(crate) fn is_private_file(file: &WorkspacePath, home: Option<&WorkspacePath>) -> bool {
    let is_common = |it: &WorkspacePath| {
        Some(it) == home || is_base_directory(it, home) || is_temporary_directory(it)
    };
    let is_closed = |it: WorkspacePath| {
        let metadata = local_path(&it).metadata();
        !metadata.is_ok_and(|it| it.mode() & READABLE_BY_OTHERS != 0)
    };
    let is_harmless =
        |content: Vec<u8>| !has_credential_setting(&String::from_utf8_lossy(&content));
    file.ancestors()
        .take_while(|it| !is_common(it))
        .any(is_closed)
        || !read_quietly(local_path(file)).is_ok_and(is_harmless)
}
