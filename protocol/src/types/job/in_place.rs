//! Tasks that run in the submitter's own directory, on nodes that see the same file system.
//!
//! Invariant: a node starts such a task only if it finds the proof, an empty directory with a random
//! name that the client has just created there. That shows that the directory is the same, not that
//! the job may use it.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::{Hash, JobSpec, codec};

/// Starts the name of every proof.
pub const IN_PLACE_PROOF_PREFIX: &str = ".swarm-in-place-";
/// Reserved label of a node that can run tasks in place.
pub const IN_PLACE_LABEL: &str = "in-place";
/// Linux's `PATH_MAX`.
const PATH_BYTES_MAX: usize = 4096;

/// The absolute, normalised path of a proof.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct InPlaceProof(String);

/// A path that cannot be that of a proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected the absolute path of a directory whose name starts with `{IN_PLACE_PROOF_PREFIX}`"
)]
pub struct InvalidInPlaceProof;

impl InPlaceProof {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn path(&self) -> &Path {
        Path::new(&self.0)
    }

    /// The directory that the proof is in, and in which the tasks run.
    pub fn directory(&self) -> &Path {
        self.path().parent().unwrap_or(Path::new("/"))
    }
}

impl TryFrom<String> for InPlaceProof {
    type Error = InvalidInPlaceProof;

    fn try_from(text: String) -> Result<Self, InvalidInPlaceProof> {
        let mut names = text
            .strip_prefix('/')
            .ok_or(InvalidInPlaceProof)?
            .split('/');
        let is_valid = text.len() < PATH_BYTES_MAX
            && !text.contains('\0')
            && names.clone().all(|name| !matches!(name, "" | "." | ".."))
            && names
                .next_back()
                .is_some_and(|name| name.starts_with(IN_PLACE_PROOF_PREFIX));
        is_valid.then_some(Self(text)).ok_or(InvalidInPlaceProof)
    }
}

impl JobSpec {
    /// Whether the tasks of any stage run in place.
    pub fn runs_in_place(&self) -> bool {
        self.stages.iter().any(|it| it.program.in_place().is_some())
    }

    /// Computes [`JobOptions::owner_tag`](crate::JobOptions::owner_tag) with a node's secret `key`.
    /// It covers everything else in the specification.
    pub fn owner_tag(&self, key: &[u8; 32]) -> Hash {
        let mut untagged = self.clone();
        untagged.options.owner_tag = None;
        Hash::from_bytes(*blake3::keyed_hash(key, &codec::encode(&untagged)).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proof_cannot_leave_its_directory() {
        let parse = |text: &str| InPlaceProof::try_from(text.to_owned());
        assert_eq!(
            parse("/nas/a/.swarm-in-place-1").unwrap().directory(),
            Path::new("/nas/a")
        );
        for text in [
            "nas/.swarm-in-place-1",
            "/nas/../etc/.swarm-in-place-1",
            "/nas/.swarm-in-place-1/",
            "/nas/.ssh",
        ] {
            assert_eq!(parse(text), Err(InvalidInPlaceProof), "{text}");
        }
    }
}
