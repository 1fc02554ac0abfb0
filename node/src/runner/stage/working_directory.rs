//! Prepares and tidies the [working directory](WORKING_DIRECTORY) of a module's task.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use swarm_executor::remove_tree;
use swarm_protocol::{DIRECTORY_MARKER, WORKING_DIRECTORY};

use crate::runner::outputs::format_names;

/// The copies of inputs in the output directory, with their modification times.
type AddedInputs = BTreeMap<PathBuf, SystemTime>;

/// Completes the working directory in `out_dir`, to which the inputs have been copied.
pub(super) fn prepare(out_dir: &Path, added: &mut AddedInputs) -> io::Result<()> {
    for (path, modified) in added {
        if path.ends_with(DIRECTORY_MARKER) {
            fs::remove_file(out_dir.join(path))?;
            continue;
        }
        // A module can write to its copy within the tick of the clock in which that was made.
        *modified = SystemTime::UNIX_EPOCH;
        File::open(out_dir.join(path))?.set_modified(*modified)?;
    }
    for name in ["tmp", "out"] {
        let created = fs::create_dir_all(out_dir.join(WORKING_DIRECTORY).join(name));
        // The user may have a file of that name.
        if created
            .as_ref()
            .is_err_and(|it| it.kind() != io::ErrorKind::AlreadyExists)
        {
            return created;
        }
    }
    Ok(())
}

/// Removes the task's temporary files. Returns a line for its standard error if it has removed inputs,
/// which a download cannot repeat.
pub(super) fn finish(out_dir: &Path, added: &AddedInputs) -> io::Result<String> {
    let temporary = Path::new(WORKING_DIRECTORY).join("tmp");
    let is_directory = |path: &Path| path.symlink_metadata().is_ok_and(|it| it.is_dir());
    let is_named = added.keys().any(|it| it.starts_with(&temporary));
    let temporary = out_dir.join(temporary);
    if !is_named && is_directory(&out_dir.join(WORKING_DIRECTORY)) && is_directory(&temporary) {
        remove_tree(&temporary)?;
    }
    let files = added.keys().filter(|it| !it.ends_with(DIRECTORY_MARKER));
    let removed = files.filter(|it| out_dir.join(it).symlink_metadata().is_err());
    let names = removed.filter_map(|it| {
        Some(
            it.strip_prefix(WORKING_DIRECTORY)
                .ok()?
                .display()
                .to_string(),
        )
    });
    let names = Vec::from_iter(names);
    Ok(match names.is_empty() {
        true => String::new(),
        false => format!(
            "swarm: the module removed {}, but your files stay\n",
            format_names(names)
        ),
    })
}
