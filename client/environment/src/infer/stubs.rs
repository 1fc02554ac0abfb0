//! Stubs for the programs that the submitter has and that are not shipped.
//!
//! A shell carries on after a missing program, and many programs fall back on something else, so a
//! task could succeed with a wrong result. A stub records its use, which fails the task.
//!
//! Invariant: a stub never takes the place of a program that the sandbox has at the path where the
//! submitter has it.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirEntry};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use swarm_protocol::{ENVIRONMENT_DIRECTORY, MISSING_PROGRAMS_FILE};

use super::files::ShippedFiles;
use super::paths::{FileSystemRoot, is_executable, is_listed, is_system_path};
use crate::{LayerContents, LayerEntry};

/// The programs with which a node starts every task.
const LAUNCHER_PROGRAMS: &str = "bash cat env find sh sleep";
/// Programs that others run only to learn about the machine, and whose absence they expect.
const PROBED_PROGRAMS: &str =
    "fc-list lsb_release nvidia-smi rocm-smi rocminfo systemctl timedatectl";
/// Shell patterns for calls that fail without being recorded, although other calls of the same
/// programs matter: those of Python's `ctypes.util.find_library` and `platform.architecture`.
const PROBING_CALLS: &str =
    "*'cc -Wl,-t -o '* | 'ld -t '*'-o /dev/null -l'* | 'file -b '*/python[0-9]*";

/// Which software a sandbox has in its system directories.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SandboxSystem {
    /// The submitter's, or [`system_stubs`] in its place.
    Submitters,
    Unknown,
}

/// The contents of the two directories that an environment adds to `PATH`.
#[derive(Debug, Default)]
pub(super) struct SearchPathFiles {
    first: BTreeMap<OsString, LayerEntry>,
    last: BTreeSet<OsString>,
}

impl SearchPathFiles {
    /// Stubs for the programs in `search_path` that are neither `shipped`, nor among the
    /// `wrappers`, nor `installed` on the node. Its directories have no symbolic links.
    pub(super) fn new(
        search_path: &[PathBuf],
        system: SandboxSystem,
        shipped: &ShippedFiles,
        wrappers: &BTreeMap<String, LayerEntry>,
        installed: &BTreeSet<&str>,
    ) -> Self {
        let mut files = Self::default();
        let names = wrappers.keys().map(OsString::from);
        files.first.extend(names.zip(wrappers.values().cloned()));
        let mut seen_names: HashSet<_> = files.first.keys().cloned().collect();
        seen_names.extend(installed.iter().map(OsString::from));
        for (index, directory) in search_path.iter().enumerate() {
            let is_system = is_system_path(directory);
            for entry in programs_in(directory, is_system) {
                let name = entry.file_name();
                if !seen_names.insert(name.clone()) || is_exempt(&name) {
                    continue;
                }
                if is_system {
                    if system == SandboxSystem::Unknown || leaves_sandbox(&entry, shipped) {
                        files.last.insert(name);
                    }
                } else if shipped.provides(&entry.path()) {
                    // The sandbox has it.
                } else if is_provided_by(&search_path[index + 1..], &name, shipped) {
                    files.first.insert(name, shadowing_stub(&entry.path()));
                } else {
                    files.last.insert(name);
                }
            }
        }
        files
    }

    /// The directory for the start of `PATH`, unless it would be empty.
    pub(super) fn first_directory(&self) -> Option<PathBuf> {
        (!self.first.is_empty()).then(|| Path::new(ENVIRONMENT_DIRECTORY).join("bin"))
    }

    /// The directory for the end of `PATH`, unless it would be empty.
    pub(super) fn last_directory(&self) -> Option<PathBuf> {
        (!self.last.is_empty()).then(|| Path::new(ENVIRONMENT_DIRECTORY).join("stubs"))
    }

    /// A layer for each directory. The last one is large, but the same for most jobs.
    pub(super) fn into_layers(self) -> Vec<LayerContents> {
        let mut layers = Vec::new();
        if let Some(directory) = self.last_directory() {
            layers.push(stub_layer(self.last.iter().map(|it| directory.join(it))));
        }
        if let Some(directory) = self.first_directory() {
            let entries = self.first.into_iter();
            layers.push(LayerContents {
                name: "wrappers".to_owned(),
                entries: entries
                    .map(|(name, entry)| (directory.join(name), entry))
                    .collect(),
            });
        }
        layers
    }
}

/// Stubs at the real paths of a system's programs, so that calls by absolute path are caught too.
pub(super) fn system_stubs(
    root: &FileSystemRoot,
    directories: &BTreeSet<PathBuf>,
    is_shipped: impl Fn(&Path) -> bool,
) -> LayerContents {
    let is_program = |path: &Path| {
        let metadata = root.resolve(path).and_then(|target| root.metadata(&target));
        metadata.is_some_and(|it| is_executable(&it))
    };
    let paths = directories
        .iter()
        .flat_map(|it| root.children(it))
        .filter(|path| !is_shipped(path) && !path.file_name().is_some_and(is_exempt))
        .filter(|path| is_program(path));
    stub_layer(paths)
}

/// A script that runs `program`, with `directory` at the start of `PATH`.
///
/// A link would not do, because Python finds its virtual environment from the path of the call.
pub(super) fn wrapper(program: &Path, directory: Option<&Path>) -> LayerEntry {
    let mut body = Vec::new();
    if let Some(directory) = directory {
        body.extend([b"PATH=".as_slice(), &quote(directory), b":$PATH\n"].concat());
    }
    body.extend([b"exec ".as_slice(), &quote(program), b" \"$@\"\n"].concat());
    shell_script(&body)
}

fn stub_layer(paths: impl Iterator<Item = PathBuf>) -> LayerContents {
    let script = Path::new(ENVIRONMENT_DIRECTORY).join("missing-program");
    let links = paths.map(|path| (path, LayerEntry::Symlink(script.clone())));
    let script_entry = (script.clone(), shell_script(stub_body().as_bytes()));
    LayerContents {
        name: "stubs".to_owned(),
        entries: links.chain([script_entry]).collect(),
    }
}

/// A stub that precedes the rest of `PATH`. It gives way to the real `program`, which a workspace
/// or a shared directory may provide.
fn shadowing_stub(program: &Path) -> LayerEntry {
    let handover = b"\n[ -x \"$program\" ] && exec \"$program\" \"$@\"\n";
    let assignment = [b"program=".as_slice(), &quote(program)].concat();
    shell_script(&[assignment.as_slice(), handover, stub_body().as_bytes()].concat())
}

fn stub_body() -> String {
    format!(
        "case \"${{0##*/}} $*\" in {PROBING_CALLS}) exit 127 ;; esac\n\
         printf '%s\\n' \"${{0##*/}}\" >>{MISSING_PROGRAMS_FILE}\n\
         printf '%s: not shipped with this job\\n' \"${{0##*/}}\" >&2\n\
         exit 127\n"
    )
}

fn shell_script(body: &[u8]) -> LayerEntry {
    LayerEntry::File {
        content: [b"#!/bin/sh\n", body].concat(),
        mode: 0o755,
    }
}

fn quote(path: &Path) -> Vec<u8> {
    let parts = Vec::from_iter(path.as_os_str().as_bytes().split(|byte| *byte == b'\''));
    [b"'".as_slice(), &parts.join(b"'\\''".as_slice()), b"'"].concat()
}

/// System directories have thousands of entries, nearly all executable, so their modes are skipped.
fn programs_in(directory: &Path, is_system: bool) -> impl Iterator<Item = DirEntry> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(move |entry| match is_system {
        true => entry.file_type().is_ok_and(|it| !it.is_dir()),
        false => fs::metadata(entry.path()).is_ok_and(|it| is_executable(&it)),
    })
}

/// Whether an entry of a system directory is a link to a file that a sandbox lacks, as in `/opt`.
fn leaves_sandbox(entry: &DirEntry, shipped: &ShippedFiles) -> bool {
    let is_link_to_elsewhere = entry.file_type().is_ok_and(|it| it.is_symlink())
        && fs::read_link(entry.path()).is_ok_and(|target| target.iter().count() > 1);
    is_link_to_elsewhere
        && fs::canonicalize(entry.path())
            .is_ok_and(|target| !is_system_path(&target) && !shipped.provides(&target))
}

fn is_provided_by(directories: &[PathBuf], name: &OsStr, shipped: &ShippedFiles) -> bool {
    let mut paths = directories.iter().map(|directory| directory.join(name));
    paths.any(|path| path.exists() && (is_system_path(&path) || shipped.provides(&path)))
}

fn is_exempt(name: &OsStr) -> bool {
    let name = name.to_str().unwrap_or_default();
    is_listed(name, LAUNCHER_PROGRAMS) || is_listed(name, PROBED_PROGRAMS)
}
