//! Tells the user which nodes get shipped software, and which used their own.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use swarm_api::ApiError;
use swarm_api::display::{abbreviate_list, format_bytes, sanitize};
use swarm_api::view::{NodeListEntry, NodeState};
use swarm_jobfile::LocalBlobToUpload;
use swarm_protocol::{EnvironmentTarget, Hash};

use super::{BuiltEnvironment, command_version, runs_commands, was_built_for};
use crate::SwarmClient;
use crate::upload::{FileGrowthPolicy, find_missing, upload};

/// The size of new layers below which shipping them is not worth a message.
const REPORTED_LAYER_BYTES_MIN: u64 = 1_000_000;

/// What a client needs to know about an inferred environment in order to interpret results.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct EnvironmentSummary {
    /// The targets of the variants, in order.
    targets: Vec<EnvironmentTarget>,
    /// The submitter's versions of system programs.
    versions: BTreeMap<String, String>,
}

/// Uploads those of a job's `blobs` that the node lacks, and announces the new layers of its
/// `environments`.
pub async fn upload_job_blobs(
    client: &SwarmClient,
    blobs: &[LocalBlobToUpload],
    growth: FileGrowthPolicy,
    environments: &[BuiltEnvironment],
) -> Result<(), ApiError> {
    let missing = find_missing(client, blobs).await?;
    let new_blobs = BTreeSet::from_iter(missing.iter().map(|blob| blob.hash));
    for environment in environments {
        let layers = environment.packed.layers.values().map(|layer| layer.blob);
        let new_layers = layers.filter(|layer| new_blobs.contains(&layer.hash));
        if new_layers.map(|layer| layer.len).sum::<u64>() < REPORTED_LAYER_BYTES_MIN {
            continue;
        }
        let local_node = client.status().await?.node;
        let mut nodes = client.nodes().await?.items;
        nodes.retain(|it| {
            it.id != local_node && it.state == NodeState::Alive && runs_commands(it, false)
        });
        if let Some(message) = environment.describe_shipment(&nodes, &new_blobs) {
            client.frontend.progress(message);
        }
    }
    upload(client, &missing, growth).await
}

impl BuiltEnvironment {
    /// Returns `None` for an image, which is the same everywhere.
    pub fn summary(&self) -> Option<EnvironmentSummary> {
        let variants = self.packed.environment.variants.iter();
        self.images.is_empty().then(|| EnvironmentSummary {
            targets: variants.map(|variant| variant.target.clone()).collect(),
            versions: self.versions.clone(),
        })
    }

    fn describe_shipment(&self, nodes: &[NodeListEntry], new: &BTreeSet<Hash>) -> Option<String> {
        let mut remaining = Vec::from_iter(nodes);
        let mut receivers = Vec::new();
        let mut bytes_max = 0;
        for variant in &self.packed.environment.variants {
            let is_fallback = matches!(variant.target, EnvironmentTarget::Installed(_));
            let users =
                remaining.extract_if(.., |it| is_fallback || was_built_for(&variant.target, it));
            let users = Vec::from_iter(users.map(|node| sanitize(&node.name)));
            let layers = self.manifest(variant).layers.into_iter();
            let new_layers = layers.filter(|layer| new.contains(&layer.hash));
            let bytes: u64 = new_layers.map(|layer| layer.len).sum();
            if bytes >= REPORTED_LAYER_BYTES_MIN && !users.is_empty() {
                receivers.extend(users);
                bytes_max = bytes_max.max(bytes);
            }
        }
        receivers.sort();
        let contents = match self.contents.is_empty() {
            true => "the environment".to_owned(),
            false => sanitize(&abbreviate_list(&self.contents)),
        };
        (!receivers.is_empty()).then(|| {
            let (receivers, size) = (abbreviate_list(&receivers), format_bytes(bytes_max));
            format!("shipping {contents} to {receivers} ({size}, once)")
        })
    }
}

impl EnvironmentSummary {
    /// The programs that a node needs if nothing was built for it.
    pub fn installed_programs(&self) -> impl Iterator<Item = &str> {
        let programs = self.targets.iter().filter_map(|target| match target {
            EnvironmentTarget::Installed(programs) => Some(programs),
            _ => None,
        });
        programs.flatten().map(|name| name.as_str())
    }

    /// Whether some nodes get the submitter's software.
    pub fn has_shipped_variant(&self) -> bool {
        let mut targets = self.targets.iter();
        targets.any(|target| !matches!(target, EnvironmentTarget::Installed(_)))
    }

    /// Whether a node runs the submitter's software, as opposed to its own copies.
    pub fn is_shipped_to(&self, node: &NodeListEntry) -> bool {
        self.targets.iter().any(|it| was_built_for(it, node))
    }

    /// Names those of `nodes` that ran tasks with their own programs, one sentence for each set of
    /// versions.
    pub fn describe_own_copies(&self, nodes: &[NodeListEntry]) -> Vec<String> {
        let mut nodes_by_programs = BTreeMap::<String, Vec<String>>::new();
        for node in nodes.iter().filter(|node| !self.is_shipped_to(node)) {
            let programs = self.installed_programs();
            let programs = Vec::from_iter(programs.map(|name| self.describe_copy(name, node)));
            if !programs.is_empty() {
                let names = nodes_by_programs.entry(programs.join(", ")).or_default();
                names.push(node.name.clone());
            }
        }
        let describe = |(programs, names): (String, Vec<String>)| {
            let whose = if names.len() == 1 { "its" } else { "their" };
            let names = abbreviate_list(&names);
            sanitize(&format!("{names} used {whose} own {programs}"))
        };
        nodes_by_programs.into_iter().map(describe).collect()
    }

    fn describe_copy(&self, program: &str, node: &NodeListEntry) -> String {
        let theirs = command_version(node, program).filter(|it| !it.is_empty());
        match (theirs, self.versions.get(program)) {
            (Some(theirs), Some(ours)) if theirs != ours => {
                format!("`{program}` {theirs} (here: {ours})")
            }
            (Some(theirs), _) => format!("`{program}` {theirs}"),
            (None, _) => format!("`{program}`"),
        }
    }
}

#[cfg(test)]
mod tests {
    use swarm_environment::PackedLayer;
    use swarm_protocol::{BlobRef, EnvironmentManifest, SYSTEM_LABEL};

    use super::*;

    #[test]
    fn shipment_names_the_nodes_that_get_new_layers() {
        let (built, nodes) = (shipped_ffmpeg(), unlike_nodes());
        assert_eq!(
            built.describe_shipment(&nodes, &[Hash::of(b"layer")].into()),
            Some("shipping ffmpeg to ben (2.0MiB, once)".to_owned())
        );
        assert_eq!(built.describe_shipment(&nodes, &BTreeSet::new()), None);
    }

    #[test]
    fn summary_names_the_nodes_that_used_another_version() {
        let summary = shipped_ffmpeg().summary().unwrap();
        assert_eq!(
            summary.describe_own_copies(&unlike_nodes()),
            ["cleo used its own `ffmpeg` 7.1 (here: 5.1.6)"]
        );
    }

    fn shipped_ffmpeg() -> BuiltEnvironment {
        let mut built = BuiltEnvironment {
            contents: vec!["ffmpeg".into()],
            versions: [("ffmpeg".into(), "5.1.6".into())].into(),
            ..BuiltEnvironment::default()
        };
        let layer = PackedLayer {
            blob: BlobRef {
                hash: Hash::of(b"layer"),
                len: 2 << 20,
            },
            file: "layer".into(),
        };
        let installed = ["ffmpeg".parse().unwrap()].into();
        for (target, layer) in [
            (EnvironmentTarget::System("anna".into()), None),
            (EnvironmentTarget::Arch("x86_64".into()), Some(layer)),
            (EnvironmentTarget::Installed(installed), None),
        ] {
            let manifest = EnvironmentManifest::default();
            built.packed.add_variant(target, manifest, layer).unwrap();
        }
        built
    }

    fn unlike_nodes() -> [NodeListEntry; 3] {
        let nodes = [("anna", "x86_64"), ("ben", "x86_64"), ("cleo", "aarch64")];
        nodes.map(|(name, arch)| NodeListEntry {
            name: name.into(),
            arch: arch.into(),
            labels: vec![
                format!("{SYSTEM_LABEL}={name}"),
                "command.ffmpeg=7.1".into(),
            ],
            ..NodeListEntry::default()
        })
    }
}
