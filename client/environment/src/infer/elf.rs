//! Reads what the dynamic linker needs to know about an ELF file.
//!
//! Invariant: any bytes are accepted, and the amount that is read is bounded.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use object::elf::{
    DT_NEEDED, DT_NULL, DT_RPATH, DT_RUNPATH, DT_STRTAB, ET_CORE, FileHeader32, FileHeader64,
    PT_DYNAMIC, PT_INTERP, PT_LOAD,
};
use object::read::elf::{Dyn, FileHeader, ProgramHeader};
use object::{Endianness, FileKind, ReadCache, ReadRef as _};

/// Maximum size of the program headers, and of the dynamic section. Real ones have under 4 KiB.
const TABLE_BYTES_MAX: u64 = 1 << 20;
/// Maximum length of a library's name or of a search path.
const STRING_BYTES_MAX: u64 = 64 << 10;

/// The dynamic linking information of a program or library.
#[derive(Debug, Default)]
pub(super) struct ElfFile {
    pub format: ElfFormat,
    /// The dynamic linker.
    pub interpreter: Option<PathBuf>,
    pub needed: Vec<OsString>,
    pub rpath: Option<OsString>,
    pub runpath: Option<OsString>,
}

/// What must be equal for two files to be linked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ElfFormat {
    is_64_bit: bool,
    is_big_endian: bool,
    machine: u16,
}

impl ElfFile {
    /// `None` unless `path` is a readable and well-formed ELF file.
    pub(super) fn read(path: &Path) -> Option<Self> {
        // Opening a pipe would block.
        if !path.is_file() {
            return None;
        }
        let file = ReadCache::new(File::open(path).ok()?);
        match FileKind::parse(&file).ok()? {
            FileKind::Elf32 => Self::parse::<FileHeader32<Endianness>>(&file),
            FileKind::Elf64 => Self::parse::<FileHeader64<Endianness>>(&file),
            _ => None,
        }
    }

    /// Reads the segments, as the dynamic linker does, because sections may have been stripped.
    fn parse<Header: FileHeader>(file: &ReadCache<File>) -> Option<Self> {
        let header = Header::parse(file).ok()?;
        let endian = header.endian().ok()?;
        // A core dump holds a process's memory, and no linker loads it.
        if header.e_type(endian) == ET_CORE {
            return None;
        }
        let segment_count = header.phnum(endian, file).ok()?;
        if segment_count as u64 * size_of::<Header::ProgramHeader>() as u64 > TABLE_BYTES_MAX {
            return None;
        }
        let segments = header.program_headers(endian, file).ok()?;
        let of_type = |kind| segments.iter().filter(move |it| it.p_type(endian) == kind);
        let mut elf = Self {
            format: ElfFormat {
                is_64_bit: header.is_type_64(),
                is_big_endian: header.is_big_endian(),
                machine: header.e_machine(endian),
            },
            ..Self::default()
        };
        if let Some(segment) = of_type(PT_INTERP).next() {
            elf.interpreter = Some(read_string(file, segment.p_offset(endian).into())?.into());
        }
        let Some(dynamic) = of_type(PT_DYNAMIC).next() else {
            return Some(elf);
        };
        if dynamic.p_filesz(endian).into() > TABLE_BYTES_MAX {
            return None;
        }
        let entries = dynamic.dynamic(endian, file).ok()??.iter();
        let entries = entries
            .map(|entry| (entry.tag(endian), entry.val(endian)))
            .take_while(|(tag, _)| *tag != DT_NULL);
        let (_, strings_address) = entries.clone().find(|(tag, _)| *tag == DT_STRTAB)?;
        let strings_offset = of_type(PT_LOAD).find_map(|segment| {
            let distance = strings_address.checked_sub(segment.p_vaddr(endian).into())?;
            let (offset, len) = segment.file_range(endian);
            offset.checked_add(distance).filter(|_| distance < len)
        })?;
        for (tag, value) in entries {
            let string = || read_string(file, strings_offset.checked_add(value)?);
            match tag {
                DT_NEEDED => elf.needed.push(string()?),
                DT_RPATH => elf.rpath = Some(string()?),
                DT_RUNPATH => elf.runpath = Some(string()?),
                _ => {}
            }
        }
        Some(elf)
    }
}

/// Reads up to the next NUL.
fn read_string(file: &ReadCache<File>, offset: u64) -> Option<OsString> {
    // `ReadCache::read_bytes_at_until` stops at 4 KiB, which the search paths of Spack and Nix exceed.
    let remaining = file.len().ok()?.checked_sub(offset)?;
    [256, STRING_BYTES_MAX].into_iter().find_map(|len_max| {
        let bytes = file.read_bytes_at(offset, remaining.min(len_max)).ok()?;
        let len = bytes.iter().position(|byte| *byte == 0)?;
        Some(OsStr::from_bytes(&bytes[..len]).to_owned())
    })
}
