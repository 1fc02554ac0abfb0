//! Root folders: archives, such as `docker export` writes, that replace this machine's programs as the `/` of a command. Archives for
//! `/unpacked` are unpacked in the same way.
//!
//! Always true: archives are unpacked in a sandbox that can write only to the new folder, whatever paths and links they contain. The folder
//! is removed with the last stage that uses it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use swarm_protocol::{Argument, Ending};

use super::{Attempt, Bounds, Folders, Offered, PRINTED, printed_files};
use crate::common::scratch::Scratch;
use crate::work::workers::lend;

/// Bytes of a root folder on the disk.
const ROOT_BYTES_MAX: u64 = 16 << 30;
/// The longest time that unpacking may take.
const UNPACK_MAX: Duration = Duration::from_secs(600);
/// First checks that a sandbox can make another one here. Devices are left out, and mount points for the sandbox are added. The folders for
/// temporary files may be links in the archive.
const UNPACK_ROOT: &str = "/usr/bin/bwrap --ro-bind / / true \
    && tar -xf \"/in/$0\" --no-same-owner --anchored --exclude='dev/*' --exclude='./dev/*' \
    && chmod -R u+rwX . && (for tmp in tmp var/tmp; do if test -L $tmp; then rm $tmp; fi; done) \
    && mkdir -p dev etc in out proc tasks tmp unpacked var/tmp && rm -f etc/hosts etc/resolv.conf && touch etc/hosts etc/resolv.conf";

/// Unpacks an archive for `/unpacked`.
const UNPACK: &str = "tar -xf \"/in/$0\" --no-same-owner && chmod -R u+rwX .";

/// A root folder, where `tar` has unpacked it.
#[derive(Debug)]
pub(in crate::work) struct Root(Scratch);

impl Root {
    /// Unpacks an archive below `scratch`, with the shell of this machine, unless `attempt` is stopped.
    pub(in crate::work) fn unpack(
        attempt: &Attempt,
        shell: &Offered,
        (archive, is_root): (&Path, bool),
        scratch: &Path,
        has_room: &(dyn Fn() -> bool + Sync),
    ) -> io::Result<Self> {
        let root = Self(Scratch::new("root-", scratch)?);
        let (folder, inputs) = (root.0.path(), root.0.path().join("in"));
        fs::create_dir(&inputs)?;
        let archive = lend(archive, &inputs)?;
        let name = archive.file_name().unwrap_or_default().to_string_lossy().parse().map_err(io::Error::other)?;
        let script = if is_root { UNPACK_ROOT } else { UNPACK };
        let args = [Argument::from_static("-c"), Argument::from_static(script), name];
        let (folders, printed) = (Folders::make(folder, Some(inputs), None)?, printed_files(folder)?);
        let bounds = Bounds { run_max: UNPACK_MAX, has_room, ..Bounds::small(&folders).writing(ROOT_BYTES_MAX) };
        let command = shell.command(&folders, &args, &[], &[], bounds.memory_bytes_max)?;
        let ran = attempt.run(command, None, &printed, &bounds)?;
        match ran.ending {
            Ending::Exited(0) => Ok(root),
            Ending::Exited(_) => {
                let said = fs::read_to_string(folder.join(PRINTED[1]))?;
                // `tar` also reports that it makes paths relative, which is not an error.
                let error = said.lines().find(|line| !line.contains("Removing leading"));
                Err(io::Error::other(error.unwrap_or_default().to_owned()))
            }
            Ending::OutputTooLarge(_) if has_room() => {
                Err(io::Error::other("it has more than 16 GiB or 100,000 files"))
            }
            ending => Err(io::Error::other(ending.to_string())),
        }
    }

    /// The folder.
    pub(super) fn path(&self) -> PathBuf {
        self.0.path().join("out")
    }
}
