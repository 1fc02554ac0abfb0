//! The format of a packed layer: a GNU tar archive, compressed with zstd.
//!
//! Invariants:
//! - entries are sorted, have no owner, and follow entries for all their parents;
//! - only copies of local files have their own modification time, on which Python's bytecode
//!   depends. That of a directory would change with files that are not in the layer.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path};

use swarm_protocol::{BlobRef, Hash};
use tar::{EntryType, Header};

use super::{LayerContents, LayerEntry, LayerPackError, PackProgress};

/// The user waits for packing, and higher levels save little on executables.
const COMPRESSION_LEVEL: i32 = 1;
/// 2000-01-01. Tools such as `zip` reject times before 1980.
const FIXED_MTIME: u64 = 946_684_800;
const BLOCK_BYTES: usize = 512;
/// The size of a header's fields for the path and the link target.
const NAME_FIELD_BYTES: usize = 100;
const READ_BUFFER_BYTES: usize = 128 << 10;

struct ArchiveWriter<'a> {
    output: zstd::Encoder<'static, HashingWriter<'a>>,
    /// The first path of each file with several hard links, by device and inode.
    link_targets: HashMap<(u64, u64), &'a Path>,
    buffer: Vec<u8>,
    on_progress: &'a dyn Fn(PackProgress),
    write_error: &'a dyn Fn(io::Error) -> LayerPackError,
}

struct HashingWriter<'a> {
    file: &'a mut File,
    hasher: blake3::Hasher,
}

/// Writes a layer to `file`. `write_error` describes a failure to write to it.
pub(super) fn write_layer(
    layer: &LayerContents,
    file: &mut File,
    on_progress: &dyn Fn(PackProgress),
    write_error: &dyn Fn(io::Error) -> LayerPackError,
) -> Result<BlobRef, LayerPackError> {
    let hasher = blake3::Hasher::new();
    let output = zstd::Encoder::new(HashingWriter { file, hasher }, COMPRESSION_LEVEL);
    let mut writer = ArchiveWriter {
        output: output.map_err(write_error)?,
        link_targets: HashMap::new(),
        buffer: vec![0; READ_BUFFER_BYTES],
        on_progress,
        write_error,
    };

    let root = Path::new("/");
    let mut previous = root;
    let mut previous_is_directory = true;
    for (path, entry) in layer.entries.iter().filter(|(path, _)| *path != root) {
        check_path(path)?;
        if !previous_is_directory && path.starts_with(previous) {
            return Err(LayerPackError::ParentNotDirectory {
                path: path.clone(),
                parent: previous.to_owned(),
            });
        }
        // In sorted order, a parent has been written exactly if it leads to the previous entry.
        let parents = path.ancestors().skip(1);
        let new_parents: Vec<_> = parents.take_while(|it| !previous.starts_with(it)).collect();
        for parent in new_parents.into_iter().rev() {
            writer.append_directory(parent)?;
        }
        previous_is_directory = writer.append(path, entry)? == EntryType::Directory;
        previous = path;
    }

    writer.write(&[0; 2 * BLOCK_BYTES])?;
    let HashingWriter { hasher, .. } = writer.output.finish().map_err(write_error)?;
    Ok(BlobRef {
        hash: Hash::from_bytes(*hasher.finalize().as_bytes()),
        len: hasher.count(),
    })
}

fn check_path(path: &Path) -> Result<(), LayerPackError> {
    if !path.is_absolute() || path.components().any(|it| it == Component::ParentDir) {
        return Err(LayerPackError::InvalidPath { path: path.into() });
    }
    if path.iter().any(|name| name.as_bytes().starts_with(b".wh.")) {
        return Err(LayerPackError::Whiteout { path: path.into() });
    }
    Ok(())
}

impl<'a> ArchiveWriter<'a> {
    fn append(&mut self, path: &'a Path, entry: &LayerEntry) -> Result<EntryType, LayerPackError> {
        match entry {
            LayerEntry::Local(source) => self.append_local(path, source),
            LayerEntry::Symlink(target) => self.append_symlink(path, target),
            LayerEntry::File { content, mode } => {
                let bytes = content.len() as u64;
                self.write_header(new_header(EntryType::Regular, *mode, bytes), path, b"")?;
                self.write(content)?;
                self.write_padding(bytes)?;
                (self.on_progress)(PackProgress::Packed { bytes });
                Ok(EntryType::Regular)
            }
        }
    }

    fn append_local(&mut self, path: &'a Path, source: &Path) -> Result<EntryType, LayerPackError> {
        let read_error = LayerPackError::reading(source);
        let metadata = fs::symlink_metadata(source).map_err(&read_error)?;
        if metadata.is_dir() {
            self.append_directory(path)
        } else if metadata.is_symlink() {
            self.append_symlink(path, &fs::read_link(source).map_err(&read_error)?)
        } else {
            self.append_file(path, source)
        }
    }

    fn append_directory(&mut self, path: &Path) -> Result<EntryType, LayerPackError> {
        self.write_header(new_header(EntryType::Directory, 0o755, 0), path, b"")?;
        Ok(EntryType::Directory)
    }

    fn append_symlink(&mut self, path: &Path, target: &Path) -> Result<EntryType, LayerPackError> {
        let header = new_header(EntryType::Symlink, 0o777, 0);
        self.write_header(header, path, target.as_os_str().as_bytes())?;
        Ok(EntryType::Symlink)
    }

    fn append_file(&mut self, path: &'a Path, source: &Path) -> Result<EntryType, LayerPackError> {
        let read_error = LayerPackError::reading(source);
        let file = File::open(source).map_err(&read_error)?;
        let metadata = file.metadata().map_err(&read_error)?;
        let bytes = metadata.len();
        // On a node, the file belongs to the user who reads it.
        let mut header = new_header(EntryType::Regular, metadata.mode() | 0o400, bytes);
        header.set_mtime(u64::try_from(metadata.mtime()).unwrap_or(0));

        if let Some(target) = self.earlier_hard_link(path, &metadata) {
            header.set_entry_type(EntryType::Link);
            header.set_size(0);
            self.write_header(header, path, archive_name(target))?;
            (self.on_progress)(PackProgress::Packed { bytes });
            return Ok(EntryType::Link);
        }

        self.write_header(header, path, b"")?;
        // One more byte reveals a file that has grown.
        let copied_bytes = self.copy((&file).take(bytes + 1), source)?;
        let modified_after = file.metadata().map_err(&read_error)?.modified().ok();
        if copied_bytes != bytes || modified_after != metadata.modified().ok() {
            let path = source.to_owned();
            return Err(LayerPackError::Changed { path });
        }
        self.write_padding(bytes)?;
        Ok(EntryType::Regular)
    }

    fn earlier_hard_link(&mut self, path: &'a Path, metadata: &Metadata) -> Option<&'a Path> {
        if metadata.nlink() < 2 {
            return None;
        }
        match self.link_targets.entry((metadata.dev(), metadata.ino())) {
            Entry::Occupied(first) => Some(first.get()),
            Entry::Vacant(first) => {
                first.insert(path);
                None
            }
        }
    }

    fn copy(&mut self, mut file: io::Take<&File>, source: &Path) -> Result<u64, LayerPackError> {
        let mut copied_bytes = 0;
        loop {
            let length = match file.read(&mut self.buffer) {
                Ok(0) => return Ok(copied_bytes),
                Ok(length) => length,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(LayerPackError::reading(source)(error)),
            };
            let chunk = &self.buffer[..length];
            self.output.write_all(chunk).map_err(self.write_error)?;
            let bytes = length as u64;
            copied_bytes += bytes;
            (self.on_progress)(PackProgress::Packed { bytes });
        }
    }

    /// Fills in the names byte for byte. `tar::Builder` would normalize link targets.
    fn write_header(
        &mut self,
        mut header: Header,
        path: &Path,
        link_target: &[u8],
    ) -> Result<(), LayerPackError> {
        let fields = header.as_old_mut();
        self.write_name(&mut fields.name, archive_name(path), EntryType::GNULongName)?;
        self.write_name(&mut fields.linkname, link_target, EntryType::GNULongLink)?;
        header.set_cksum();
        self.write(header.as_bytes())
    }

    /// Copies a name into its field, and writes an entry of type `extension` if it does not fit.
    fn write_name(
        &mut self,
        field: &mut [u8; NAME_FIELD_BYTES],
        name: &[u8],
        extension: EntryType,
    ) -> Result<(), LayerPackError> {
        let length = name.len().min(NAME_FIELD_BYTES);
        field[..length].copy_from_slice(&name[..length]);
        if name.len() <= NAME_FIELD_BYTES {
            return Ok(());
        }
        let content = [name, b"\0"].concat();
        let header = new_header(extension, 0o644, content.len() as u64);
        self.write_header(header, Path::new("././@LongLink"), b"")?;
        self.write(&content)?;
        self.write_padding(content.len() as u64)
    }

    fn write_padding(&mut self, content_bytes: u64) -> Result<(), LayerPackError> {
        let padding = content_bytes.next_multiple_of(BLOCK_BYTES as u64) - content_bytes;
        self.write(&[0; BLOCK_BYTES][..padding as usize])
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), LayerPackError> {
        self.output.write_all(bytes).map_err(self.write_error)
    }
}

impl Write for HashingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.file.write(bytes)?;
        self.hasher.update(&bytes[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn new_header(entry_type: EntryType, mode: u32, bytes: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(entry_type);
    header.set_mode(mode & 0o777);
    header.set_size(bytes);
    header.set_mtime(FIXED_MTIME);
    header.set_uid(0);
    header.set_gid(0);
    header
}

fn archive_name(path: &Path) -> &[u8] {
    let relative = path.strip_prefix("/").unwrap_or(path);
    relative.as_os_str().as_bytes()
}
