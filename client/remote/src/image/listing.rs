//! Finds out which programs an image has, without unpacking it.
//!
//! A layer's listing holds only what can affect the search for a program. It is cached, because
//! making it decompresses the whole layer.
//!
//! See also: the `swarm-layers` crate merges the layers' files by the same rules.

use std::collections::BTreeMap;
use std::io::Read as _;

use serde::{Deserialize, Serialize};

use super::archive::{self, ArchiveEntry, EntryKind, LINKS_MAX, components, split_name};
use super::error::ImageFailure;
use crate::cache::{CachedBlob, DownloadCache};
use crate::digest::Sha256Digest;

const WHITEOUT_PREFIX: &str = ".wh.";
const OPAQUE_WHITEOUT: &str = ".wh..wh..opq";
/// The directories that nodes add to every `PATH`.
pub(super) const DEFAULT_SEARCH_PATH: &str = "/usr/local/bin:/usr/bin:/bin";
/// An ELF header up to the end of `e_machine`.
const ELF_PREFIX_BYTES: u64 = 20;

#[derive(Serialize, Deserialize)]
pub(super) struct LayerListing {
    /// The digest of the uncompressed layer.
    pub(super) diff_id: Sha256Digest,
    whiteouts: Vec<String>,
    entries: Vec<(String, ListedFile)>,
}

#[derive(Clone, Serialize, Deserialize)]
enum ListedFile {
    Directory,
    /// An executable file, with its architecture if it is an ELF file.
    Program(Option<String>),
    Symlink(String),
    HardLink(String),
    Other,
}

/// The listings of an image's layers, applied in order. No key has a link among its parents.
#[derive(Default)]
pub(super) struct MergedListing(BTreeMap<String, ListedFile>);

impl LayerListing {
    /// Lists a layer, which also checks that it is a valid archive within the limits. Blocks.
    pub(super) fn of(cache: &DownloadCache, layer: &CachedBlob) -> Result<Self, ImageFailure> {
        let key = format!("listing 1 {}", layer.digest);
        if let Some(listing) = cache.record(&key) {
            return Ok(listing);
        }
        let (mut whiteouts, mut entries) = (Vec::new(), Vec::new());
        let diff_id = archive::scan(&layer.content.file, |mut entry| {
            if split_name(&entry.path).1.starts_with(WHITEOUT_PREFIX) {
                whiteouts.push(entry.path);
            } else if let Some(file) = ListedFile::of(&mut entry)? {
                entries.push((entry.path, file));
            }
            Ok(())
        })?;
        let listing = Self {
            diff_id,
            whiteouts,
            entries,
        };
        cache.set_record(&key, &listing)?;
        Ok(listing)
    }
}

impl ListedFile {
    fn of(entry: &mut ArchiveEntry<'_>) -> Result<Option<Self>, ImageFailure> {
        Ok(Some(match &entry.kind {
            EntryKind::Directory => Self::Directory,
            EntryKind::Symlink(target) => Self::Symlink(target.clone()),
            EntryKind::HardLink(target) => Self::HardLink(target.clone()),
            EntryKind::File if entry.mode & 0o111 != 0 => {
                let mut header = Vec::new();
                let read = entry
                    .content
                    .take(ELF_PREFIX_BYTES)
                    .read_to_end(&mut header);
                read.map_err(archive::invalid_archive)?;
                Self::Program(elf_architecture(&header))
            }
            // It may replace a program.
            _ if split_name(&entry.path).0.ends_with("bin") => Self::Other,
            _ => return Ok(None),
        }))
    }
}

impl MergedListing {
    pub(super) fn apply(&mut self, layer: &LayerListing) {
        // Whiteouts hide only the files of lower layers.
        for path in &layer.whiteouts {
            let (directory, name) = split_name(path);
            let Some(directory) = self.resolve(directory) else {
                continue;
            };
            if name == OPAQUE_WHITEOUT {
                self.remove_children(&directory);
            } else {
                let hidden = join(&directory, &name[WHITEOUT_PREFIX.len()..]);
                self.remove_children(&hidden);
                self.0.remove(&hidden);
            }
        }
        for (path, file) in layer.entries.iter().filter(|(path, _)| !path.is_empty()) {
            self.insert(path, file);
        }
    }

    pub(super) fn has_program(&self, search_path: &str, name: &str) -> bool {
        self.find_program(search_path, name).is_some()
    }

    /// The architecture of the shell. Without one, that of most other programs.
    pub(super) fn architecture(&self) -> Option<&str> {
        let mut shells = ["sh", "bash"].into_iter();
        let of_shell = shells.find_map(|it| self.find_program(DEFAULT_SEARCH_PATH, it)?.as_deref());
        of_shell.or_else(|| {
            let mut counts = BTreeMap::<&str, usize>::new();
            for file in self.0.values() {
                if let ListedFile::Program(Some(architecture)) = file {
                    *counts.entry(architecture).or_default() += 1;
                }
            }
            Some(counts.into_iter().max_by_key(|(_, count)| *count)?.0)
        })
    }

    pub(super) fn has_any_program(&self) -> bool {
        self.0
            .values()
            .any(|file| matches!(file, ListedFile::Program(_)))
    }

    fn find_program(&self, search_path: &str, name: &str) -> Option<&Option<String>> {
        let mut directories = search_path.split(':').filter(|it| it.starts_with('/'));
        directories.find_map(|directory| match self.lookup(&join(directory, name))? {
            ListedFile::Program(architecture) => Some(architecture),
            _ => None,
        })
    }

    fn insert(&mut self, path: &str, file: &ListedFile) {
        let (directory, name) = split_name(path);
        let Some(directory) = self.resolve(directory) else {
            return;
        };
        let path = join(&directory, name);
        let file = match file {
            ListedFile::HardLink(target) => self.lookup(target).unwrap_or(&ListedFile::Other),
            file => file,
        };
        let file = file.clone();
        if !matches!(file, ListedFile::Directory) {
            self.remove_children(&path);
        }
        self.0.insert(path, file);
    }

    fn remove_children(&mut self, directory: &str) {
        if directory.is_empty() {
            return self.0.clear();
        }
        // `0` is the character after `/`.
        let children = format!("{directory}/")..format!("{directory}0");
        self.0.extract_if(children, |_, _| true).for_each(drop);
    }

    fn lookup(&self, path: &str) -> Option<&ListedFile> {
        self.0.get(&self.resolve(path)?)
    }

    /// Follows all links, with the image as the root. `None` if they form a loop.
    fn resolve(&self, path: &str) -> Option<String> {
        let mut pending: Vec<&str> = components(path).rev().collect();
        let mut resolved = String::new();
        let mut links = 0;
        while let Some(name) = pending.pop() {
            if name == ".." {
                resolved.truncate(split_name(&resolved).0.len());
                continue;
            }
            let candidate = join(&resolved, name);
            let Some(ListedFile::Symlink(target)) = self.0.get(&candidate) else {
                resolved = candidate;
                continue;
            };
            links += 1;
            if links > LINKS_MAX {
                return None;
            }
            if target.starts_with('/') {
                resolved.clear();
            }
            pending.extend(components(target).rev());
        }
        Some(resolved)
    }
}

fn join(directory: &str, name: &str) -> String {
    match directory {
        "" => name.to_owned(),
        _ => format!("{directory}/{name}"),
    }
}

fn elf_architecture(header: &[u8]) -> Option<String> {
    let &[0x7f, b'E', b'L', b'F', _, byte_order, .., first, second] = header else {
        return None;
    };
    let machine = match byte_order {
        2 => u16::from_be_bytes([first, second]),
        _ => u16::from_le_bytes([first, second]),
    };
    let name = match machine {
        3 => "x86",
        21 => "powerpc64",
        22 => "s390x",
        40 => "arm",
        62 => "x86_64",
        183 => "aarch64",
        243 => "riscv64",
        258 => "loongarch64",
        other => return Some(format!("ELF machine {other}")),
    };
    Some(name.to_owned())
}
