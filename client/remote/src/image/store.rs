//! Follows an image's documents from the top to the layers of each architecture, in the same way
//! for a registry and an OCI layout.
//!
//! Invariant: a document or layer is returned only if it matches the digest that referred to it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::document::{
    Descriptor, ImageConfig, ManifestDocument, Platform, check_document_size, parse, verify,
};
use super::error::{ImageFailure, check_limit};
use super::local::LocalImage;
use super::registry::RegistryImage;
use crate::cache::CachedBlob;
use crate::context::ClientContext;
use crate::digest::Sha256Digest;

/// Maximum number of indexes and manifests that are read for one image.
const MANIFESTS_MAX: u64 = 64;
/// Docker's default.
const CONCURRENT_DOWNLOADS: usize = 3;

pub(super) enum ImageStore<'a> {
    Registry(&'a RegistryImage),
    Layout(Arc<LocalImage>),
}

pub(super) struct PlatformManifest {
    pub(super) config: ImageConfig,
    pub(super) layers: Vec<Descriptor>,
}

impl ImageStore<'_> {
    /// Returns the manifests for the wanted architectures; at least one.
    pub(super) async fn select(
        &self,
        top: ManifestDocument,
        wanted: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, PlatformManifest>, ImageFailure> {
        let mut selected = BTreeMap::new();
        let mut available = BTreeSet::new();
        let mut pending = VecDeque::from([(top, None::<Platform>)]);
        let mut manifest_count = 0;
        while let Some((document, platform)) = pending.pop_front() {
            let Some(mut entries) = document.manifests else {
                let manifest = self.platform_manifest(document).await?;
                let name = platform
                    .as_ref()
                    .unwrap_or(&manifest.config.platform)
                    .name();
                if wanted.contains(&name) {
                    selected.entry(name.clone()).or_insert(manifest);
                }
                available.insert(name);
                continue;
            };
            entries.retain(|entry| !entry.is_attestation() && !self.omits(entry));
            entries.sort_by_key(|it| it.platform.as_ref().map(|it| it.preference().to_owned()));
            for entry in entries {
                if let Some(name) = entry.platform.as_ref().map(Platform::name)
                    && !(available.insert(name.clone()) && wanted.contains(&name))
                {
                    continue;
                }
                manifest_count += 1;
                check_limit("the number of manifests", manifest_count, MANIFESTS_MAX)?;
                let nested = self.manifest(&entry).await?;
                if nested.manifests.is_some()
                    && let Some(platform) = &entry.platform
                {
                    // The nested index lists this platform again.
                    available.remove(&platform.name());
                }
                pending.push_back((nested, entry.platform));
            }
        }
        if selected.is_empty() {
            return Err(no_architecture(&available, wanted));
        }
        Ok(selected)
    }

    /// Puts layers into the cache.
    pub(super) async fn fetch_layers(
        &self,
        context: &Arc<ClientContext>,
        layers: Vec<&Descriptor>,
    ) -> Result<BTreeMap<Sha256Digest, CachedBlob>, ImageFailure> {
        let mut blobs = BTreeMap::new();
        let mut missing = BTreeMap::new();
        for layer in layers {
            layer.check_layer()?;
            if let Some(cached) = context.cache.blob(layer.digest) {
                blobs.insert(layer.digest, cached);
            } else {
                missing.insert(layer.digest, layer);
            }
        }
        let fetched: Vec<CachedBlob> = match self {
            Self::Registry(registry) => {
                let downloads = missing.values().map(|it| registry.blob("a layer", it));
                let downloads = stream::iter(downloads.collect::<Vec<_>>());
                let downloads = downloads.buffered(CONCURRENT_DOWNLOADS);
                downloads.try_collect().await?
            }
            Self::Layout(image) => {
                let names: Vec<_> = missing.values().map(|it| it.layout_path()).collect();
                let image = Arc::clone(image);
                let import = move |it: &ClientContext| image.import(&it.cache, &names);
                context.blocking(import).await?
            }
        };
        for (blob, expected) in fetched.into_iter().zip(missing.into_keys()) {
            verify("a layer", blob.digest, expected)?;
            blobs.insert(expected, blob);
        }
        Ok(blobs)
    }

    /// `docker save` keeps an image's whole index, but only the platforms that were pulled.
    fn omits(&self, entry: &Descriptor) -> bool {
        matches!(self, Self::Layout(image)
            if entry.platform.is_some() && !image.contains(&entry.layout_path()))
    }

    async fn manifest(&self, entry: &Descriptor) -> Result<ManifestDocument, ImageFailure> {
        let json = match self {
            Self::Registry(registry) => read_document(&registry.manifest(entry.digest).await?)?,
            Self::Layout(image) => image.read_document(&entry.layout_path())?,
        };
        verify("the manifest", Sha256Digest::of(&json), entry.digest)?;
        parse("the manifest", &json)
    }

    async fn platform_manifest(
        &self,
        document: ManifestDocument,
    ) -> Result<PlatformManifest, ImageFailure> {
        let what = "the configuration";
        let Some(descriptor) = document.config else {
            let reason = "its manifest has no configuration, or uses the obsolete schema 1";
            return Err(ImageFailure::NotAnImage(reason.to_owned()));
        };
        descriptor.check_config()?;
        let json = match self {
            Self::Registry(registry) => read_document(&registry.blob(what, &descriptor).await?)?,
            Self::Layout(image) => image.read_document(&descriptor.layout_path())?,
        };
        verify(what, Sha256Digest::of(&json), descriptor.digest)?;
        let config: ImageConfig = parse(what, &json)?;
        config.check_layer_count(document.layers.len())?;
        Ok(PlatformManifest {
            config,
            layers: document.layers,
        })
    }
}

pub(super) fn read_document(blob: &CachedBlob) -> Result<Vec<u8>, ImageFailure> {
    // A manifest can refer to any blob of the cache.
    check_document_size(blob.content.blob.len)?;
    Ok(fs::read(&blob.content.file)?)
}

pub(super) fn no_architecture(
    available: &BTreeSet<String>,
    wanted: &BTreeSet<String>,
) -> ImageFailure {
    let list = |names: &BTreeSet<String>| match names.is_empty() {
        true => "no platform".to_owned(),
        false => crate::error::excerpt(&Vec::from_iter(names.iter().cloned()).join(", ")),
    };
    ImageFailure::NoArchitecture {
        available: list(available),
        wanted: list(wanted),
    }
}
