//! Chooses the executable for a host's architecture, and collects a bubblewrap that runs there.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use object::elf::FileHeader64;
use object::read::elf::{FileHeader as _, ProgramHeader as _};
use object::{Endianness, ReadCache};
use parking_lot::Mutex;
use serde_bytes::ByteBuf;
use swarm_api::{ApiError, ErrorCode};
use swarm_executor::{
    BUBBLEWRAP_BUNDLE_LOADER, BUBBLEWRAP_BUNDLE_PROGRAM, find_installed_bubblewrap,
};
use swarm_protocol::Hash;

/// ELF's `e_machine` values, with the names that `uname -m` prints.
const ARCHITECTURES: [(u16, &str); 3] = [(62, "x86_64"), (183, "aarch64"), (243, "riscv64")];
/// The remedy for a 32-bit system.
pub(super) const INSTALL_64_BIT_SYSTEM: &str =
    "if its CPU allows that, install a 64-bit operating system there";

/// What is copied to the hosts of one architecture.
pub(super) struct HostFiles {
    pub(super) executable: PathBuf,
    pub(super) len: u64,
    pub(super) hash: Hash,
    /// The dynamic loader that the executable needs. `None` if it is linked statically.
    pub(super) loader: Option<String>,
    /// Empty if this machine has no bubblewrap for that architecture.
    pub(super) bubblewrap: Vec<(String, ByteBuf)>,
}

/// The executables that this machine has.
pub(super) struct HostExecutableSource {
    /// In order of preference.
    candidates: Vec<PathBuf>,
    prepared: Mutex<BTreeMap<String, Arc<HostFiles>>>,
}

impl HostExecutableSource {
    /// Fails if one of the files of `--binary` is no Linux executable.
    pub(super) fn new(explicit: &[PathBuf]) -> Result<Self, ApiError> {
        for path in explicit {
            architecture_of(path).map_err(|error| {
                ApiError::with_cause(
                    ErrorCode::Usage,
                    &format!("cannot use `{}`", path.display()),
                    &error,
                )
            })?;
        }
        let mut candidates = explicit.to_vec();
        if let Ok(own) = std::env::current_exe() {
            let beside = ARCHITECTURES.map(|(_, name)| own.with_file_name(format!("swarm-{name}")));
            candidates.extend([own].into_iter().chain(beside));
        }
        Ok(Self {
            candidates,
            prepared: Mutex::default(),
        })
    }

    /// Returns the files for a host whose `uname -sm` prints `system`. Blocks.
    pub(super) fn for_system(&self, system: &str) -> Result<Arc<HostFiles>, ApiError> {
        let Some(architecture) = system.strip_prefix("Linux ") else {
            return Err(ApiError::new(
                ErrorCode::NeverRunnable,
                format!("it runs {system}, and nodes need Linux"),
            ));
        };
        if !ARCHITECTURES.iter().any(|(_, name)| *name == architecture) {
            let supported = ARCHITECTURES.map(|(_, name)| name).join(", ");
            return Err(ApiError::new(
                ErrorCode::NeverRunnable,
                format!("its architecture is {architecture}, and nodes need one of {supported}"),
            )
            .hint(INSTALL_64_BIT_SYSTEM));
        }
        let mut prepared = self.prepared.lock();
        if let Some(files) = prepared.get(architecture) {
            return Ok(Arc::clone(files));
        }
        let is_suitable = |path: &Path| architecture_of(path).is_ok_and(|it| it == architecture);
        let executable = self.candidates.iter().find(|it| is_suitable(it)).ok_or_else(|| {
            ApiError::new(ErrorCode::NeverRunnable, format!("it needs swarm for {architecture}, which this machine does not have"))
                .hint(format!("download or build swarm {} for {architecture}, and pass it with `--binary FILE`", env!("CARGO_PKG_VERSION")))
        })?;
        let mut hasher = blake3::Hasher::new();
        File::open(executable)
            .and_then(|file| hasher.update_reader(file).map(drop))
            .map_err(|error| {
                ApiError::with_cause(
                    ErrorCode::Failed,
                    &format!("cannot read `{}`", executable.display()),
                    &error,
                )
            })?;
        let bubblewrap = find_installed_bubblewrap().filter(|it| is_suitable(it));
        let files = Arc::new(HostFiles {
            executable: executable.clone(),
            len: hasher.count(),
            hash: Hash::from_bytes(*hasher.finalize().as_bytes()),
            loader: loader_of(executable),
            // Without it, a host that has none reports that, with the remedy.
            bubblewrap: bubblewrap.and_then(|it| bundle(&it)).unwrap_or_default(),
        });
        prepared.insert(architecture.to_owned(), Arc::clone(&files));
        Ok(files)
    }
}

fn architecture_of(executable: &Path) -> io::Result<&'static str> {
    let mut header = Vec::new();
    File::open(executable)?.take(20).read_to_end(&mut header)?;
    let machine = match header[..] {
        [0x7f, b'E', b'L', b'F', .., low, high] if header.len() == 20 => {
            Some(u16::from_le_bytes([low, high]))
        }
        _ => None,
    };
    let known = ARCHITECTURES.iter().find(|(it, _)| Some(*it) == machine);
    known
        .map(|(_, name)| *name)
        .ok_or_else(|| io::Error::other("it is no Linux executable for a supported architecture"))
}

fn loader_of(executable: &Path) -> Option<String> {
    let data = &ReadCache::new(File::open(executable).ok()?);
    let header = FileHeader64::<Endianness>::parse(data).ok()?;
    let endian = header.endian().ok()?;
    let mut segments = header.program_headers(endian, data).ok()?.iter();
    let path = segments.find_map(|it| it.interpreter(endian, data).ok()?)?;
    // It becomes a word of the host's shell.
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-".contains(byte);
    path.iter()
        .all(is_plain)
        .then(|| String::from_utf8_lossy(path).into_owned())
}

/// Reads bubblewrap with its libraries and their loader, so that it needs nothing of the host's.
fn bundle(program: &Path) -> Option<Vec<(String, ByteBuf)>> {
    let listing = Command::new("ldd").arg(program).output().ok()?.stdout;
    let mut files = BTreeMap::from([(BUBBLEWRAP_BUNDLE_PROGRAM, program)]);
    for line in str::from_utf8(&listing).ok()?.lines() {
        match Vec::from_iter(line.split_whitespace())[..] {
            [loader, ..] if loader.starts_with('/') => {
                files.insert(BUBBLEWRAP_BUNDLE_LOADER, loader.as_ref())
            }
            [name, "=>", path, ..] => files.insert(name, path.as_ref()),
            _ => None,
        };
    }
    files.get(BUBBLEWRAP_BUNDLE_LOADER)?;
    let read = |(name, path): (&str, &Path)| Some((name.to_owned(), fs::read(path).ok()?.into()));
    files.into_iter().map(read).collect()
}
