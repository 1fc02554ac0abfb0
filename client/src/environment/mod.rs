//! Builds the environments of jobs on the submitter's machine.
//!
//! `inferred` ships the submitter's own software, and `image` a container image. They serve
//! `swarm run`, job files (`job_file`) and the SDKs (`pack`). `shipping` tells the user what is sent
//! where.
//!
//! Invariant: building an environment writes only to the user's cache. Nothing is uploaded until
//! the whole job is ready.

mod image;
mod inferred;
mod job_file;
mod pack;
mod recipe;
mod shipping;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use swarm_api::ApiError;
use swarm_api::view::{NodeListEntry, NodeState};
use swarm_environment::{NodePlatform, PackedEnvironment};
use swarm_jobfile::{BlobContentSource, JobFileTable, JobFileValue, LocalBlobToUpload};
use swarm_protocol::limits::DESCRIPTION_BYTES_MAX;
use swarm_protocol::workspace::{WorkspaceManifest, WorkspacePath, WorkspaceTask};
use swarm_protocol::{
    ANY_COMMAND, COMMAND_LABEL_PREFIX, DIRECTORY_LABEL_PREFIX, ENVIRONMENT_MANIFEST_BYTES_MAX,
    EnvironmentManifest, EnvironmentTarget, EnvironmentVariant, Hash, JobSpec, SYSTEM_LABEL, codec,
};
use swarm_workspace::capture::{add_listings, cover_with};

pub use self::image::{ImageRequest, ImageShell};
pub use self::inferred::{
    LocalSoftwareRequest, activate_conda, find_on_search_path, is_in_installation,
};
pub use self::job_file::JobFileSubmitter;
pub use self::pack::{PackContext, PackRequest};
pub use self::recipe::SoftwareRecipe;
pub use self::shipping::{EnvironmentSummary, upload_job_blobs};

use crate::error::capture_error;
use crate::frontend::Frontend;

/// An environment that is ready to be uploaded.
#[derive(Clone, Debug, Default)]
pub struct BuiltEnvironment {
    pub packed: PackedEnvironment,
    /// The programs or images in it, for messages.
    pub contents: Vec<String>,
    /// The directories of editable installs from which it has only the modules.
    pub import_directories: BTreeSet<PathBuf>,
    /// The submitter's versions of system programs.
    pub versions: BTreeMap<String, String>,
    /// Each image with its digest.
    pub images: Vec<String>,
}

impl BuiltEnvironment {
    /// The manifests and the layers.
    pub fn blobs(&self) -> Vec<LocalBlobToUpload> {
        let manifests = self.packed.manifests.iter();
        let manifests = manifests.map(|(hash, bytes)| LocalBlobToUpload {
            hash: *hash,
            len: bytes.len() as u64,
            location: BlobContentSource::Memory(bytes.clone()),
        });
        let layers = self.packed.layers.values().map(|layer| LocalBlobToUpload {
            hash: layer.blob.hash,
            len: layer.blob.len,
            location: BlobContentSource::File(layer.file.clone()),
        });
        manifests.chain(layers).collect()
    }

    /// The value of the job file key `environment`, without `layers`.
    pub fn variants_table(&self) -> JobFileTable {
        let variants = self.packed.environment.variants.iter().map(variant_table);
        JobFileTable::new().with("variants", Vec::from_iter(variants))
    }

    /// Lets a workspace's tasks list the directories that the environment provides, or takes modules
    /// from. Python lists those for every import, which would otherwise be a miss.
    pub fn adapt_workspace(
        &self,
        manifest: &mut WorkspaceManifest,
        tasks: &mut [WorkspaceTask],
    ) -> Result<(), ApiError> {
        add_listings(manifest, tasks, &self.import_directories)
            .map_err(|error| capture_error(&error))?;
        cover_with(manifest, tasks, &self.common_mounts());
        Ok(())
    }

    /// The paths that the environment provides on every node.
    fn common_mounts(&self) -> BTreeSet<WorkspacePath> {
        let variants = self.packed.environment.variants.iter();
        let mounts = variants.map(|variant| self.manifest(variant).mounts);
        mounts.reduce(|a, b| &a & &b).unwrap_or_default()
    }

    fn manifest(&self, variant: &EnvironmentVariant) -> EnvironmentManifest {
        let bytes = self.packed.manifests.get(&variant.manifest);
        let decode = |bytes: &Vec<u8>| codec::decode(bytes, ENVIRONMENT_MANIFEST_BYTES_MAX).ok();
        bytes.and_then(decode).unwrap_or_default()
    }
}

/// The nodes for which to build an environment. Includes those that are down, which may return while
/// the job runs.
pub fn node_platforms(nodes: &[NodeListEntry], with_volunteers: bool) -> Vec<NodePlatform> {
    let platform = |node: &NodeListEntry| NodePlatform {
        name: node.name.clone(),
        arch: node.arch.clone(),
        fingerprint: node_label(node, SYSTEM_LABEL).map(str::to_owned),
    };
    let nodes = nodes.iter().filter(|it| runs_commands(it, with_volunteers));
    nodes.map(platform).collect()
}

/// The directories that these nodes share with commands, apart from those of volunteers.
pub fn shared_directories<'a>(nodes: impl IntoIterator<Item = &'a NodeListEntry>) -> Vec<PathBuf> {
    let trusted = nodes.into_iter().filter(|node| !node.is_volunteer());
    let labels = trusted.flat_map(|node| &node.labels);
    let directories = labels.filter_map(|label| {
        let (path, _mode) = label
            .strip_prefix(DIRECTORY_LABEL_PREFIX)?
            .rsplit_once('=')?;
        Some(PathBuf::from(path))
    });
    Vec::from_iter(BTreeSet::from_iter(directories))
}

/// Whether a node gets the files that were built for `target`, instead of using its own programs.
pub fn was_built_for(target: &EnvironmentTarget, node: &NodeListEntry) -> bool {
    match target {
        EnvironmentTarget::System(system) => node_label(node, SYSTEM_LABEL) == Some(system),
        EnvironmentTarget::Arch(arch) => node.arch == *arch,
        EnvironmentTarget::Installed(_) => false,
    }
}

/// Appends the digests of the job's images to its description, as far as they fit.
pub fn record_images<'a>(
    frontend: &dyn Frontend,
    spec: &mut JobSpec,
    environments: impl IntoIterator<Item = &'a BuiltEnvironment>,
) {
    let images = environments.into_iter().flat_map(|it| &it.images);
    for image in BTreeSet::from_iter(images) {
        let description = match &spec.description {
            Some(text) => format!("{text}; image {image}"),
            None => format!("image {image}"),
        };
        match description.len() <= DESCRIPTION_BYTES_MAX {
            true => spec.description = Some(description),
            false => frontend.warn(format!(
                "the job's description is too long to record {image}"
            )),
        }
    }
}

fn runs_commands(node: &NodeListEntry, with_volunteers: bool) -> bool {
    command_version(node, ANY_COMMAND).is_some()
        && node.slots > 0
        && node.state != NodeState::Left
        && (with_volunteers || !node.is_volunteer())
}

/// The version of a program that a node has found, which is empty if it is unknown.
pub fn command_version<'a>(node: &'a NodeListEntry, program: &str) -> Option<&'a str> {
    node_label(node, &format!("{COMMAND_LABEL_PREFIX}{program}"))
}

fn node_label<'a>(node: &'a NodeListEntry, name: &str) -> Option<&'a str> {
    let mut labels = node.labels.iter();
    labels.find_map(|label| label.strip_prefix(name)?.strip_prefix('='))
}

fn variant_table(variant: &EnvironmentVariant) -> JobFileTable {
    let (key, value): (_, JobFileValue) = match &variant.target {
        EnvironmentTarget::System(fingerprint) => ("system", fingerprint.as_str().into()),
        EnvironmentTarget::Arch(arch) => ("arch", arch.as_str().into()),
        EnvironmentTarget::Installed(programs) => {
            let names = Vec::from_iter(programs.iter().map(|name| name.as_str()));
            ("installed", names.into())
        }
    };
    JobFileTable::new()
        .with(key, value)
        .with("manifest", blob_reference(variant.manifest))
}

pub fn blob_reference(hash: Hash) -> String {
    format!("blake3:{}", hash.to_hex())
}
