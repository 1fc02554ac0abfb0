//! Finds the shared libraries of ELF files, in the order that `ld.so(8)` documents.
//!
//! Asking the dynamic linker would take a process for each of the hundreds of files in a virtual
//! environment, and would run a program that the file chooses.
//!
//! Invariant: only ELF files are returned, so a binary cannot cause any other file to be shipped.

use std::cell::OnceCell;
use std::collections::{HashMap, HashSet, VecDeque};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::elf::{ElfFile, ElfFormat};
use super::paths::{FileSystemRoot, LinkRoute, is_driver_library};

/// The dynamic linker's index of all installed libraries.
pub const LINKER_CACHE_FILE: &str = "/etc/ld.so.cache";
const LINKER_CACHE_MAGIC: &[u8] = b"glibc-ld.so.cache1.1";
const LINKER_CACHE_HEADER_BYTES: usize = 48;
const LINKER_CACHE_ENTRY_BYTES: usize = 24;
/// Where the dynamic linkers of glibc and musl look last.
const DEFAULT_DIRECTORIES: [&str; 5] =
    ["/lib64", "/usr/lib64", "/lib", "/usr/local/lib", "/usr/lib"];

/// Finds libraries, and reads each file only once.
pub(super) struct LibraryFinder {
    root: FileSystemRoot,
    /// The directories of `LD_LIBRARY_PATH`.
    library_path: Vec<PathBuf>,
    linker_cache: OnceCell<HashMap<OsString, Vec<PathBuf>>>,
    objects: HashMap<OsString, Option<Rc<SharedObject>>>,
    /// The paths whose libraries have been returned.
    visited: HashSet<OsString>,
    /// Whether any library was found through `LD_LIBRARY_PATH`.
    pub uses_library_path: bool,
}

/// The libraries of a file, without those that were returned for earlier files.
#[derive(Debug, Default)]
pub(super) struct NeededLibraries {
    /// Includes the dynamic linker.
    pub found: Vec<LinkRoute>,
    pub missing: Vec<OsString>,
}

struct SharedObject {
    /// The path under which it was found.
    path: PathBuf,
    route: LinkRoute,
    elf: ElfFile,
}

impl LibraryFinder {
    pub(super) fn new(root: FileSystemRoot, library_path: Vec<PathBuf>) -> Self {
        Self {
            root,
            library_path,
            linker_cache: OnceCell::new(),
            objects: HashMap::new(),
            visited: HashSet::new(),
            uses_library_path: false,
        }
    }

    /// The direct and indirect libraries of `file`. `None` if that is not an ELF file.
    pub(super) fn libraries_of(&mut self, file: &Path) -> Option<NeededLibraries> {
        let first = self.load(file)?;
        let mut libraries = NeededLibraries::default();
        if let Some(linker) = &first.elf.interpreter {
            match self.load(linker) {
                Some(linker) => libraries.found.push(linker.route.clone()),
                None => libraries.missing.push(linker.into()),
            }
        }
        // A name that is already loaded is not looked up again.
        let mut loaded_names = HashSet::new();
        let mut pending = VecDeque::from([(first, Vec::new())]);
        while let Some((object, inherited_rpath)) = pending.pop_front() {
            let mut rpath = object.search_path(object.elf.rpath.as_deref());
            rpath.extend(inherited_rpath);
            for name in &object.elf.needed {
                if !loaded_names.insert(name.clone()) || is_driver_library(Path::new(name)) {
                    continue;
                }
                let candidates = self.find(name, &object, &rpath);
                if candidates.is_empty() {
                    libraries.missing.push(name.clone());
                }
                for library in candidates {
                    if self.visited.insert(library.path.clone().into()) {
                        libraries.found.push(library.route.clone());
                        pending.push_back((library, rpath.clone()));
                    }
                }
            }
        }
        Some(libraries)
    }

    /// Returns several files if the linker's cache has builds for different CPUs.
    fn find(
        &mut self,
        name: &OsStr,
        parent: &SharedObject,
        rpath: &[PathBuf],
    ) -> Vec<Rc<SharedObject>> {
        let format = parent.elf.format;
        if name.as_bytes().contains(&b'/') {
            let paths = parent.search_path(Some(name));
            return Vec::from_iter(paths.first().and_then(|it| self.load_as(it, format)));
        }
        if parent.elf.runpath.is_none()
            && let Some(library) = self.find_in(rpath, name, format)
        {
            return vec![library];
        }
        if let Some(library) = self.find_in(&self.library_path.clone(), name, format) {
            self.uses_library_path = true;
            return vec![library];
        }
        let runpath = parent.search_path(parent.elf.runpath.as_deref());
        if let Some(library) = self.find_in(&runpath, name, format) {
            return vec![library];
        }
        let cache = self
            .linker_cache
            .get_or_init(|| read_linker_cache(&self.root));
        let paths = cache.get(name).cloned().unwrap_or_default();
        let cached = Vec::from_iter(paths.iter().filter_map(|it| self.load_as(it, format)));
        if !cached.is_empty() {
            return cached;
        }
        Vec::from_iter(self.find_in(&default_directories(), name, format))
    }

    fn find_in(
        &mut self,
        directories: &[PathBuf],
        name: &OsStr,
        format: ElfFormat,
    ) -> Option<Rc<SharedObject>> {
        directories
            .iter()
            .find_map(|directory| self.load_as(&directory.join(name), format))
    }

    fn load_as(&mut self, path: &Path, format: ElfFormat) -> Option<Rc<SharedObject>> {
        self.load(path).filter(|it| it.elf.format == format)
    }

    fn load(&mut self, path: &Path) -> Option<Rc<SharedObject>> {
        let read = || {
            let route = self.root.route(path)?;
            let elf = ElfFile::read(&self.root.local(&route.target))?;
            let path = path.to_owned();
            Some(Rc::new(SharedObject { path, route, elf }))
        };
        self.objects.entry(path.into()).or_insert_with(read).clone()
    }
}

impl SharedObject {
    /// Splits an `RPATH` or `RUNPATH`, and expands `$ORIGIN`.
    fn search_path(&self, text: Option<&OsStr>) -> Vec<PathBuf> {
        let origin = self.path.parent().unwrap_or(&self.path);
        let expand = |entry: &[u8]| {
            let mut spellings = ["$ORIGIN", "${ORIGIN}"].into_iter();
            let relative = spellings.find_map(|it| entry.strip_prefix(it.as_bytes()));
            let mut directory = relative.map(|_| OsString::from(origin)).unwrap_or_default();
            directory.push(OsStr::from_bytes(relative.unwrap_or(entry)));
            // The linker resolves other relative paths from the working directory.
            std::path::absolute(directory).ok()
        };
        let entries = text
            .iter()
            .flat_map(|it| it.as_bytes().split(|it| *it == b':'));
        entries.filter_map(expand).collect()
    }
}

/// The directories in which the system's libraries are found without the linker's cache.
pub(super) fn default_directories() -> Vec<PathBuf> {
    let triplet = format!("{}-linux-gnu", std::env::consts::ARCH);
    let multiarch = ["/lib", "/usr/lib"].map(|it| Path::new(it).join(&triplet));
    let plain = DEFAULT_DIRECTORIES.map(PathBuf::from);
    multiarch.into_iter().chain(plain).collect()
}

/// The paths that this machine's [`LINKER_CACHE_FILE`] has for each name of a library.
pub fn installed_libraries() -> HashMap<OsString, Vec<PathBuf>> {
    read_linker_cache(&FileSystemRoot::new("/"))
}

/// The paths that `ldconfig` recorded for each name.
fn read_linker_cache(root: &FileSystemRoot) -> HashMap<OsString, Vec<PathBuf>> {
    let bytes = fs::read(root.local(Path::new(LINKER_CACHE_FILE))).unwrap_or_default();
    // Before version 2.32, glibc wrote a table in an older format first.
    let start = bytes
        .windows(LINKER_CACHE_MAGIC.len())
        .position(|it| it == LINKER_CACHE_MAGIC);
    let cache = &bytes[start.unwrap_or(bytes.len())..];
    let integer = |offset: usize| {
        let digits = cache.get(offset..)?.first_chunk()?;
        usize::try_from(u32::from_ne_bytes(*digits)).ok()
    };
    let string = |offset: usize| {
        let mut strings = cache.get(integer(offset)?..)?.split(|byte| *byte == 0);
        strings.next().map(OsStr::from_bytes)
    };
    let entries = (0..integer(LINKER_CACHE_MAGIC.len()).unwrap_or_default())
        .map(|index| LINKER_CACHE_HEADER_BYTES + index * LINKER_CACHE_ENTRY_BYTES)
        .map_while(|entry| string(entry + 4).zip(string(entry + 8)));
    let mut paths: HashMap<_, Vec<_>> = HashMap::new();
    for (name, path) in entries {
        paths.entry(name.into()).or_default().push(path.into());
    }
    paths
}
