//! How an outcome refers to more output files than its record can list.
//!
//! The files are concatenated into a few blobs, the *packs*, and a further blob lists them. The
//! outcome has these blobs as ordinary outputs below a reserved directory, so the core replicates,
//! repairs and releases them without knowing what they contain.
//!
//! A new field in the outcome would be dropped by an older replica, and one blob per file would
//! make every holder sync and track each file. The price is that reading one file on a node fetches
//! its whole pack. Jobs with volunteers have no packs, because an arbiter cannot check what is in
//! one.
//!
//! See also: the daemon's `runner::outputs` writes packs, and `runner::stage::packs` unpacks them.

use serde::{Deserialize, Serialize};

use crate::{BlobRef, Hash, Outcome, OutputFile};

/// Maximum number of output files per task.
pub const OUTPUT_FILES_MAX: usize = 100_000;
/// Maximum size of an encoded list of packs. It fits [`OUTPUT_FILES_MAX`] of the longest paths.
pub const PACK_LIST_BYTES_MAX: usize = 64 << 20;
/// The protocol version from which nodes read packs. An older one would take them for the task's
/// files.
pub const PACKS_PROTOCOL_VERSION: u16 = 3;

const RESERVED_DIRECTORY: &str = ".swarm-packed-outputs/";
const LIST_PATH: &str = ".swarm-packed-outputs/list";

/// One element of a list of packs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputPack {
    pub blob: BlobRef,
    /// The files whose contents the blob consists of, in that order.
    pub files: Vec<OutputFile>,
}

/// Where the content of a packed file starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PackPosition {
    pub pack: BlobRef,
    pub offset: u64,
}

/// An output file, and where to read it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocatedOutputFile {
    pub file: OutputFile,
    /// `None` if the file is a blob of its own.
    pub position: Option<PackPosition>,
}

impl Outcome {
    /// The blob with the CBOR list of this outcome's [`OutputPack`]s, if it has any. A volunteer's
    /// outcome has none, since its arbiter could not check the files in them.
    pub fn pack_list(&self) -> Option<Hash> {
        let is_from_volunteer = self.producer.as_ref().is_some_and(|it| it.is_volunteer);
        let last = self.outputs.last().filter(|_| !is_from_volunteer)?;
        (&*last.path == LIST_PATH).then_some(last.hash)
    }
}

/// Whether a path is reserved for packs and their list, so that no task's file may have it.
pub fn is_reserved_for_packs(path: &str) -> bool {
    path.starts_with(RESERVED_DIRECTORY)
}

/// The outputs by which an outcome refers to `packs` and to their encoded `list`. They must be its
/// last ones.
pub fn pack_entries(packs: &[OutputPack], list: BlobRef) -> Vec<OutputFile> {
    let paths = (0..packs.len()).map(|number| format!("{RESERVED_DIRECTORY}{number}"));
    let blobs = paths.zip(packs.iter().map(|pack| pack.blob));
    let entry = |(path, BlobRef { hash, len }): (String, BlobRef)| OutputFile {
        path: path.parse().expect("the reserved paths are valid"),
        hash,
        len,
        is_executable: false,
    };
    let list = (LIST_PATH.to_owned(), list);
    blobs.chain([list]).map(entry).collect()
}

/// All files of a task, given the `outputs` of its outcome and the content of its
/// [list of packs](Outcome::pack_list).
pub fn locate_outputs(
    outputs: impl IntoIterator<Item = OutputFile>,
    packs: Vec<OutputPack>,
) -> Vec<LocatedOutputFile> {
    let is_tasks_own = |file: &OutputFile| packs.is_empty() || !is_reserved_for_packs(&file.path);
    let unpacked = |file| LocatedOutputFile {
        file,
        position: None,
    };
    let mut located = Vec::from_iter(outputs.into_iter().filter(is_tasks_own).map(unpacked));
    for OutputPack { blob: pack, files } in packs {
        let mut offset = 0u64;
        for file in files {
            let position = Some(PackPosition { pack, offset });
            offset = offset.saturating_add(file.len);
            located.push(LocatedOutputFile { file, position });
        }
    }
    located
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::FILE_PATH_BYTES_MAX;
    use crate::{AttemptStatus, NodeId, OutcomeReportingNode, codec};

    #[test]
    fn packed_files_replace_the_entries_of_their_packs() {
        let (outcome, packs) = packed_outcome();
        assert_eq!(outcome.pack_list(), Some(Hash::of(b"list")));
        let located = locate_outputs(outcome.outputs, packs);
        let offsets = located
            .iter()
            .map(|it| (&*it.file.path, it.position.map(|it| it.offset)));
        assert_eq!(
            Vec::from_iter(offsets),
            [("own", None), ("a", Some(0)), ("b", Some(3))]
        );
    }

    #[test]
    fn a_volunteer_cannot_hide_files_in_a_pack() {
        let (mut outcome, _) = packed_outcome();
        outcome.producer = Some(Box::new(OutcomeReportingNode {
            node: NodeId::from_bytes([1; 32]),
            is_volunteer: true,
        }));
        assert_eq!(outcome.pack_list(), None);
    }

    #[test]
    fn the_longest_list_is_within_its_limit() {
        let path = "x/".repeat(FILE_PATH_BYTES_MAX / 2 - 1) + "xx";
        let longest = OutputFile {
            is_executable: true,
            ..file(&path, u64::MAX)
        };
        let packs_bytes = 1 << 20;
        let files_bytes = codec::encode(&longest).len() * OUTPUT_FILES_MAX;
        assert!(files_bytes + packs_bytes <= PACK_LIST_BYTES_MAX);
    }

    fn packed_outcome() -> (Outcome, Vec<OutputPack>) {
        let blob = |content: &[u8]| BlobRef {
            hash: Hash::of(content),
            len: content.len() as u64,
        };
        let packs = vec![OutputPack {
            blob: blob(b"aaabb"),
            files: vec![file("a", 3), file("b", 2)],
        }];
        let outcome = Outcome {
            outputs: [vec![file("own", 1)], pack_entries(&packs, blob(b"list"))].concat(),
            ..Outcome::without_output(AttemptStatus::Exited(0))
        };
        (outcome, packs)
    }

    fn file(path: &str, len: u64) -> OutputFile {
        OutputFile {
            path: path.parse().unwrap(),
            hash: Hash::of(path.as_bytes()),
            len,
            is_executable: false,
        }
    }
}
