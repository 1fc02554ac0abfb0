//! The blobs of an environment, and the environment as a job references it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use swarm_protocol::{
    BlobRef, Environment, EnvironmentManifest, EnvironmentTarget, EnvironmentVariant, Hash,
    InvalidEnvironmentManifest, codec,
};

/// A layer in a file on this machine, typically in the user's cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackedLayer {
    pub blob: BlobRef,
    pub file: PathBuf,
}

/// An environment with everything that must be uploaded for it.
#[derive(Clone, Debug, Default)]
pub struct PackedEnvironment {
    pub environment: Environment,
    /// The encoded manifests of the variants.
    pub manifests: BTreeMap<Hash, Vec<u8>>,
    /// The layers of all variants.
    pub layers: BTreeMap<Hash, PackedLayer>,
}

impl PackedEnvironment {
    /// Appends a variant, with `layers` on top of those that the manifest already has.
    ///
    /// # Errors
    ///
    /// Fails if nodes would refuse the manifest.
    pub fn add_variant(
        &mut self,
        target: EnvironmentTarget,
        mut manifest: EnvironmentManifest,
        layers: impl IntoIterator<Item = PackedLayer>,
    ) -> Result<(), InvalidEnvironmentManifest> {
        for layer in layers {
            manifest.layers.push(layer.blob);
            self.layers.insert(layer.blob.hash, layer);
        }
        manifest.check()?;
        let encoded = codec::encode(&manifest);
        let hash = Hash::of(&encoded);
        self.manifests.insert(hash, encoded);
        self.environment.variants.push(EnvironmentVariant {
            target,
            manifest: hash,
        });
        Ok(())
    }
}
