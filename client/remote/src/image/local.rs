//! Reads the files of an image on this machine: a directory, or a tar archive of one.
//!
//! Invariant: only regular files inside the directory or archive are read, wherever its links and
//! documents point.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::archive::{self, EntryKind, LINKS_MAX, components, normalize, split_name};
use super::document::{DOCUMENT_BYTES_MAX, LAYER_BYTES_MAX, check_document_size};
use super::error::{ImageFailure, check_limit};
use crate::cache::{CachedBlob, DownloadCache};
use crate::error::excerpt;

/// Maximum size of all documents of an archive, which are kept in memory so that a compressed
/// archive is read only twice.
const DOCUMENTS_BYTES_MAX: u64 = 256 << 20;

pub(super) enum LocalImage {
    /// A canonical path.
    Directory(PathBuf),
    Archive {
        path: PathBuf,
        members: BTreeMap<String, ArchiveMember>,
    },
}

pub(super) enum ArchiveMember {
    File {
        /// The entry's position in the archive, which tells entries of the same name apart.
        position: u64,
        size: u64,
        /// The content, if it may be a document.
        document: Option<Vec<u8>>,
    },
    /// A path relative to the archive's root, unless it is absolute. It may contain `..`.
    Link(String),
}

impl LocalImage {
    /// Blocks while it reads an archive.
    pub(super) fn open(path: &Path) -> Result<Self, ImageFailure> {
        let path = path.canonicalize()?;
        if path.is_dir() {
            return Ok(Self::Directory(path));
        }
        let members = list_members(&path)?;
        Ok(Self::Archive { path, members })
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        match self {
            Self::Directory(directory) => fs::symlink_metadata(directory.join(name)).is_ok(),
            Self::Archive { members, .. } => members.contains_key(name),
        }
    }

    pub(super) fn read_document(&self, name: &str) -> Result<Vec<u8>, ImageFailure> {
        match self {
            Self::Directory(directory) => {
                let mut content = Vec::new();
                let file = open_inside(directory, name)?;
                file.take(DOCUMENT_BYTES_MAX + 1)
                    .read_to_end(&mut content)?;
                check_document_size(content.len() as u64)?;
                Ok(content)
            }
            Self::Archive { members, .. } => {
                let (_, size, document) = find_member(members, name)?;
                check_document_size(size)?;
                let document = document.map(<[u8]>::to_vec);
                document.ok_or_else(|| ImageFailure::Invalid {
                    what: "a manifest or configuration",
                    reason: format!("`{}` is not a JSON document", excerpt(name)),
                })
            }
        }
    }

    /// Copies files into the cache, and returns them in the same order. Blocks.
    pub(super) fn import(
        &self,
        cache: &DownloadCache,
        names: &[String],
    ) -> Result<Vec<CachedBlob>, ImageFailure> {
        match self {
            Self::Directory(directory) => names
                .iter()
                .map(|name| import_file(cache, open_inside(directory, name)?))
                .collect(),
            Self::Archive { .. } if names.is_empty() => Ok(Vec::new()),
            Self::Archive { path, members } => {
                let positions = names.iter().map(|it| Ok(find_member(members, it)?.0));
                let positions = positions.collect::<Result<Vec<_>, ImageFailure>>()?;
                import_members(cache, path, &positions)
            }
        }
    }
}

pub(super) fn import_file(cache: &DownloadCache, file: File) -> Result<CachedBlob, ImageFailure> {
    let size = file.metadata()?.len();
    check_limit("a layer's size in bytes", size, LAYER_BYTES_MAX)?;
    let mut writer = cache.writer()?;
    writer.copy_from(file.take(size), ImageFailure::Read)?;
    Ok(writer.commit()?)
}

fn import_members(
    cache: &DownloadCache,
    path: &Path,
    positions: &[u64],
) -> Result<Vec<CachedBlob>, ImageFailure> {
    let mut blobs = BTreeMap::new();
    let mut position = 0;
    archive::scan(path, |entry| {
        position += 1;
        if positions.contains(&position) {
            let mut writer = cache.writer()?;
            writer.copy_from(entry.content, archive::invalid_archive)?;
            blobs.insert(position, writer.commit()?);
        }
        Ok(())
    })?;
    let changed = || ImageFailure::InvalidArchive("it changed while it was read".to_owned());
    let blobs = positions.iter().map(|it| blobs.get(it).cloned());
    blobs.map(|blob| blob.ok_or_else(changed)).collect()
}

fn list_members(path: &Path) -> Result<BTreeMap<String, ArchiveMember>, ImageFailure> {
    let mut members = BTreeMap::new();
    let (mut position, mut documents_bytes) = (0, 0);
    archive::scan(path, |entry| {
        position += 1;
        let (directory, name) = split_name(&entry.path);
        let member = match entry.kind {
            EntryKind::File => {
                let may_be_document = entry.size <= DOCUMENT_BYTES_MAX
                    && (directory == "blobs/sha256"
                        || directory.is_empty()
                            && (name.ends_with(".json") || name.starts_with("sha256:")));
                let document = match may_be_document {
                    true => read_if_json(entry.content).map_err(archive::invalid_archive)?,
                    false => None,
                };
                documents_bytes += document.as_ref().map_or(0, |it| it.len() as u64);
                let what = "the size in bytes of all manifests and configurations";
                check_limit(what, documents_bytes, DOCUMENTS_BYTES_MAX)?;
                ArchiveMember::File {
                    position,
                    size: entry.size,
                    document,
                }
            }
            EntryKind::Symlink(target) if !target.starts_with('/') => {
                ArchiveMember::Link(format!("./{directory}/{target}"))
            }
            EntryKind::Symlink(target) | EntryKind::HardLink(target) => ArchiveMember::Link(target),
            EntryKind::Directory | EntryKind::Special => return Ok(()),
        };
        members.insert(entry.path, member);
        Ok(())
    })?;
    Ok(members)
}

fn read_if_json(reader: &mut dyn Read) -> io::Result<Option<Vec<u8>>> {
    let mut content = Vec::new();
    reader.read_to_end(&mut content)?;
    let is_json = matches!(content.trim_ascii_start().first(), Some(b'{' | b'['));
    Ok(is_json.then_some(content))
}

/// Follows links to a regular file, and returns the fields of its [`ArchiveMember::File`].
/// `docker save` stores a repeated layer as a link to the first.
fn find_member<'a>(
    members: &'a BTreeMap<String, ArchiveMember>,
    name: &str,
) -> Result<(u64, u64, Option<&'a [u8]>), ImageFailure> {
    let mut path = relative_name(name)?;
    for _ in 0..LINKS_MAX {
        match members.get(&path) {
            Some(ArchiveMember::File {
                position,
                size,
                document,
            }) => return Ok((*position, *size, document.as_deref())),
            Some(ArchiveMember::Link(target)) => {
                path = resolve_parents(target).ok_or_else(|| escaping(name))?;
            }
            None => break,
        }
    }
    Err(ImageFailure::MissingFile(excerpt(name)))
}

/// Resolves `..` in a relative path. `None` if the path is absolute or leaves its root.
fn resolve_parents(path: &str) -> Option<String> {
    let mut names = Vec::new();
    for name in components(path) {
        if name == ".." {
            names.pop()?;
        } else {
            names.push(name);
        }
    }
    (!path.starts_with('/')).then(|| names.join("/"))
}

fn open_inside(directory: &Path, name: &str) -> Result<File, ImageFailure> {
    let missing = || ImageFailure::MissingFile(excerpt(name));
    let path = match directory.join(relative_name(name)?).canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(missing()),
        path => path?,
    };
    if !path.starts_with(directory) {
        return Err(escaping(name));
    }
    // Opening a FIFO would block.
    if !path.is_file() {
        return Err(missing());
    }
    Ok(File::open(path)?)
}

fn relative_name(name: &str) -> Result<String, ImageFailure> {
    if name.starts_with('/') {
        return Err(escaping(name));
    }
    normalize(name)
}

fn escaping(name: &str) -> ImageFailure {
    ImageFailure::EscapingPath(excerpt(name))
}
