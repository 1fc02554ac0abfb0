//! The JSON documents of an image: indexes, manifests and configurations.
//!
//! The types cover both the OCI image specification and Docker's equivalents, and omit the fields
//! that have no effect on a task, such as `Entrypoint`, `User` and `WorkingDir`.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};

use super::error::{ImageFailure, check_limit};
use crate::digest::Sha256Digest;
use crate::error::excerpt;

/// Maximum size of a document. Registries apply the same limit to manifests.
pub(super) const DOCUMENT_BYTES_MAX: u64 = 4 << 20;
/// Maximum size of a layer as it is stored: that of a blob.
pub(super) const LAYER_BYTES_MAX: u64 = 16 << 30;
/// Maximum number of layers. Docker's own limit is 127.
const LAYERS_MAX: u64 = 512;
const OCI_CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";
const DOCKER_CONFIG_TYPE: &str = "application/vnd.docker.container.image.v1+json";

/// An index, which has `manifests`, or the manifest of one platform, which has `config`.
#[derive(Deserialize)]
pub(super) struct ManifestDocument {
    pub(super) manifests: Option<Vec<Descriptor>>,
    pub(super) config: Option<Descriptor>,
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) layers: Vec<Descriptor>,
}

/// A reference to a document or layer.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Descriptor {
    #[serde(default)]
    media_type: String,
    pub(super) digest: Sha256Digest,
    pub(super) size: u64,
    #[serde(default, deserialize_with = "null_as_default")]
    urls: Vec<String>,
    pub(super) platform: Option<Platform>,
    #[serde(default, deserialize_with = "null_as_default")]
    annotations: BTreeMap<String, String>,
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(default)]
pub(super) struct Platform {
    os: String,
    architecture: String,
    variant: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct ImageConfig {
    #[serde(flatten)]
    pub(super) platform: Platform,
    #[serde(default, deserialize_with = "null_as_default")]
    config: ProcessConfig,
    pub(super) rootfs: RootFileSystem,
}

#[derive(Default, Deserialize)]
struct ProcessConfig {
    #[serde(rename = "Env", default, deserialize_with = "null_as_default")]
    variables: Vec<String>,
}

#[derive(Deserialize)]
pub(super) struct RootFileSystem {
    /// The digests of the uncompressed layers.
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) diff_ids: Vec<Sha256Digest>,
}

/// An element of the `manifest.json` that `docker save` writes.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SavedImage {
    pub(super) config: String,
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) repo_tags: Vec<String>,
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) layers: Vec<String>,
}

impl Descriptor {
    /// Whether an index entry holds statements about an image, such as its provenance.
    pub(super) fn is_attestation(&self) -> bool {
        let keys = [
            "vnd.docker.reference.type",
            "io.containerd.manifest.subject",
        ];
        keys.iter().any(|key| self.annotations.contains_key(*key))
            || self.platform.as_ref().is_some_and(|it| it.os == "unknown")
    }

    /// The name of an image in a layout's index.
    pub(super) fn name(&self) -> Option<&str> {
        let keys = [
            "io.containerd.image.name",
            "org.opencontainers.image.ref.name",
        ];
        let name = keys.iter().find_map(|key| self.annotations.get(*key));
        name.map(String::as_str)
    }

    /// The path of the content in an OCI layout.
    pub(super) fn layout_path(&self) -> String {
        format!("blobs/sha256/{}", self.digest.hex())
    }

    pub(super) fn check_config(&self) -> Result<(), ImageFailure> {
        let types = [
            OCI_CONFIG_TYPE,
            DOCKER_CONFIG_TYPE,
            "application/octet-stream",
        ];
        if !types.contains(&self.media_type.as_str()) {
            let reason = format!("it has the type `{}`", excerpt(&self.media_type));
            return Err(ImageFailure::NotAnImage(reason));
        }
        check_document_size(self.size)
    }

    pub(super) fn check_layer(&self) -> Result<(), ImageFailure> {
        // Following the URL would let an image send requests into the user's network.
        if !self.urls.is_empty() {
            return Err(ImageFailure::ForeignLayer(self.digest.to_string()));
        }
        let endings = ["tar", "tar+gzip", "tar+zstd", "tar.gzip", "tar.zstd"];
        if !endings.iter().any(|it| self.media_type.ends_with(it)) {
            let reason = format!("a layer has the type `{}`", excerpt(&self.media_type));
            return Err(ImageFailure::NotAnImage(reason));
        }
        check_limit("a layer's size in bytes", self.size, LAYER_BYTES_MAX)
    }
}

impl Platform {
    /// The architecture as nodes name it, preceded by the operating system unless that is Linux.
    pub(super) fn name(&self) -> String {
        let architecture = match self.architecture.as_str() {
            "amd64" => "x86_64",
            "arm64" => "aarch64",
            "386" => "x86",
            "ppc64le" => "powerpc64",
            "loong64" => "loongarch64",
            "" => "an unknown architecture",
            other => other,
        };
        match self.os.as_str() {
            "linux" | "" => excerpt(architecture),
            os => excerpt(&format!("{os}/{architecture}")),
        }
    }

    /// Orders the variants of an architecture, starting with the one that suits most nodes.
    pub(super) fn preference(&self) -> &str {
        match (self.architecture.as_str(), self.variant.as_deref()) {
            ("arm", Some("v7")) | (_, None) => "",
            (_, Some(variant)) => variant,
        }
    }
}

impl ImageConfig {
    /// The variables in order. Of several with the same name, the last one counts.
    pub(super) fn variables(&self) -> Vec<(String, String)> {
        let assignments = self.config.variables.iter();
        let mut seen = BTreeSet::new();
        let mut variables: Vec<_> = assignments
            .rev()
            .filter_map(|assignment| assignment.split_once('='))
            .filter(|(name, _)| seen.insert(*name))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        variables.reverse();
        variables
    }

    pub(super) fn check_layer_count(&self, layers: usize) -> Result<(), ImageFailure> {
        check_limit("the number of layers", layers as u64, LAYERS_MAX)?;
        let listed = self.rootfs.diff_ids.len();
        if listed != layers {
            return Err(ImageFailure::Invalid {
                what: "the configuration",
                reason: format!("it lists {listed} layers, but the manifest has {layers}"),
            });
        }
        Ok(())
    }
}

pub(super) fn parse<T: DeserializeOwned>(
    what: &'static str,
    json: &[u8],
) -> Result<T, ImageFailure> {
    serde_json::from_slice(json).map_err(|error| ImageFailure::Invalid {
        what,
        reason: excerpt(&error.to_string()),
    })
}

pub(super) fn check_document_size(bytes: u64) -> Result<(), ImageFailure> {
    let what = "the size in bytes of a manifest or configuration";
    check_limit(what, bytes, DOCUMENT_BYTES_MAX)
}

pub(super) fn verify(
    what: &'static str,
    actual: Sha256Digest,
    expected: Sha256Digest,
) -> Result<(), ImageFailure> {
    if actual != expected {
        let expected = expected.to_string();
        return Err(ImageFailure::DigestMismatch { what, expected });
    }
    Ok(())
}

/// Go writes an empty list or map as `null`.
fn null_as_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}
