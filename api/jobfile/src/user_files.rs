//! The rules for the files of a user's own machine, which the reader gets from its caller.
//!
//! A node has none: it reads only the files that were uploaded with a job.

use std::fs::{File, Metadata};
use std::io;
use std::path::Path;

use swarm_protocol::Hash;

/// Returns the rules for a job file in this absolute directory.
pub type UserFileRulesFactory = fn(&Path) -> Box<dyn UserFileRules>;

/// Decides which of the user's files a job may have. All paths are absolute, and each error is the
/// rest of a sentence about the path.
pub trait UserFileRules {
    /// Judges a path that the job file spells as `shown`, and returns a warning about it, if any.
    fn check_named(&self, path: &Path, shown: &str) -> Result<Option<String>, String>;

    /// Judges a path that a walk of the directory `named` has found.
    fn judge_found(&self, path: &Path, named: &Path) -> Result<FoundFileVerdict, String>;

    /// Returns the file below `root` whose content the one at `relative_path` may have, as a journal
    /// or bytecode does.
    fn origin_of_content(&self, root: &Path, relative_path: &str) -> Option<String>;

    /// Returns the hash and the length of a file, which `read` computes unless they are known.
    fn hash(
        &self,
        file: &File,
        metadata: &Metadata,
        read: &dyn Fn() -> io::Result<(Hash, u64)>,
    ) -> io::Result<(Hash, u64)>;
}

/// What becomes of a file or directory that the job file does not name.
#[derive(Debug, PartialEq, Eq)]
pub enum FoundFileVerdict {
    Sent,
    /// The user has excluded it, so it is not mentioned.
    Excluded,
    /// It is skipped for this reason.
    Withheld(String),
}
