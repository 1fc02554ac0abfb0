//! What the reader asks of a client that can ship programs and download URLs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use swarm_protocol::Environment;

use crate::blobs::{BlobContentSource, LocalBlobToUpload};
use crate::parsed::ShipSetting;

/// Resolves the keys that need the submitter's machine: its programs, its credentials and its
/// network. Errors are messages, which the reader attaches to the key.
pub trait SubmitterResolver {
    /// Builds the environment of a stage of native commands. An empty one means that the command
    /// is installed on the nodes.
    fn environment(
        &self,
        request: &StageEnvironmentRequest<'_>,
    ) -> Result<ResolvedEnvironment, String>;

    /// Downloads a file, and checks it against `sha256`, which has 64 hexadecimal digits.
    fn download(&self, url: &str, sha256: Option<&str>) -> Result<LocalBlobToUpload, String>;
}

/// What a job file says about the software of one stage.
#[derive(Debug)]
pub struct StageEnvironmentRequest<'a> {
    /// The job file's directory, to which paths are relative.
    pub base_directory: &'a Path,
    /// If present, `conda` and `with` are not.
    pub image: Option<ImageSelection>,
    pub conda: Option<&'a str>,
    pub with: Vec<String>,
    pub ship: ShipSetting,
    /// The program and the rendered arguments of the first tasks. Not empty.
    pub commands: BTreeSet<Vec<String>>,
    /// The inputs that are single files, by their paths under `/in`.
    pub input_files: BTreeMap<&'a str, &'a BlobContentSource>,
    /// Whether `env` sets `PATH`.
    pub sets_search_path: bool,
    /// Whether volunteers may run the tasks.
    pub allows_volunteers: bool,
    /// The programs on which `where` has a condition, and which the node must therefore have.
    pub installed_programs: BTreeSet<&'a str>,
}

/// An environment with its manifests and layers.
#[derive(Clone, Debug, Default)]
pub struct ResolvedEnvironment {
    pub environment: Environment,
    pub blobs: Vec<LocalBlobToUpload>,
}

/// The value of the `image` key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ImageSelection {
    /// One image, which may have several architectures.
    Single(String),
    ByArchitecture(BTreeMap<String, String>),
}
