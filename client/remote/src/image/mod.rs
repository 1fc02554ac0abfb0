//! Turns a container image into layers in the cache, and the variables that go with them.
//!
//! Invariant: layers are stored exactly as the image has them, so that images share their common
//! layers on the nodes too. Each has been read once, to check its digest and its limits.

mod archive;
mod credentials;
mod document;
mod error;
mod listing;
mod local;
mod registry;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{env, fmt, io};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};

use self::document::{ImageConfig, ManifestDocument, SavedImage, parse, verify};
pub use self::error::{ImageError, ImageFailure};
use self::listing::{DEFAULT_SEARCH_PATH, LayerListing, MergedListing};
use self::local::LocalImage;
use self::registry::RegistryImage;
use self::store::{ImageStore, no_architecture};
use crate::cache::{CachedBlob, DownloadCache, RemoteFile};
use crate::context::{ClientContext, redact_url};
use crate::digest::Sha256Digest;
use crate::error::excerpt;

const REGISTRY_SCHEME: &str = "docker://";
/// What a workspace's launcher runs if its shell is bash.
const BASH_LAUNCHER_PROGRAMS: [&str; 5] = ["bash", "cat", "sleep", "env", "find"];
const CONCURRENT_LISTINGS: usize = 4;

/// Where an image is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageSource {
    /// A reference such as `python:3.13`, without `docker://`.
    Registry(String),
    /// The output of `docker save`, an OCI layout, or a tar archive of a root file system.
    File(PathBuf),
}

/// An image whose layers are in the cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PulledImage {
    /// `sha256:HEX` of the index or manifest. For a file without either, that of the configuration
    /// or of the root file system.
    pub digest: String,
    /// By architecture, as nodes name it.
    pub platforms: BTreeMap<String, ImagePlatform>,
}

/// An image for one architecture.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImagePlatform {
    /// From the bottom up.
    pub layers: Vec<RemoteFile>,
    /// The image's `Env`.
    pub variables: Vec<(String, String)>,
    /// Whether `bash`, `cat`, `sleep`, `env` and `find` are on the image's `PATH`.
    pub has_bash: bool,
    /// Whether `sh` is on the image's `PATH`.
    pub has_sh: bool,
}

/// A [`PulledImage`] that refers to its layers by digest, as it is cached for an archive.
#[derive(Serialize, Deserialize)]
struct ImageRecord {
    digest: Sha256Digest,
    platforms: BTreeMap<String, PlatformRecord>,
}

#[derive(Serialize, Deserialize)]
struct PlatformRecord {
    layers: Vec<Sha256Digest>,
    variables: Vec<(String, String)>,
    has_bash: bool,
    has_sh: bool,
}

impl ImageSource {
    /// Parses `docker://REFERENCE`, or a path relative to `base_directory`.
    ///
    /// # Errors
    ///
    /// Fails if the reference is invalid, or the path does not exist.
    pub fn parse(text: &str, base_directory: &Path) -> Result<Self, ImageError> {
        let path = base_directory.join(text);
        let source = if let Some(name) = text.strip_prefix(REGISTRY_SCHEME) {
            registry::parse_reference(name).map(|_| Self::Registry(name.to_owned()))
        } else if text.is_empty() || text.contains("://") {
            Err(ImageFailure::InvalidReference)
        } else {
            match fs::metadata(&path) {
                Ok(_) => Ok(Self::File(path)),
                Err(it) if it.kind() == io::ErrorKind::NotFound => Err(ImageFailure::NoSuchFile),
                Err(error) => Err(error.into()),
            }
        };
        source.map_err(|cause| ImageError {
            image: match text.contains("@sha256:") {
                true => excerpt(text),
                false => redact_url(text),
            },
            cause,
        })
    }
}

impl fmt::Display for ImageSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Registry(name) => write!(f, "{REGISTRY_SCHEME}{name}"),
            Self::File(path) => path.display().fmt(f),
        }
    }
}

impl ImageRecord {
    /// `None` if a layer is no longer in the cache.
    fn load(self, cache: &DownloadCache) -> Option<PulledImage> {
        let mut platforms = BTreeMap::new();
        for (architecture, record) in self.platforms {
            let layers = record
                .layers
                .iter()
                .map(|digest| Some(cache.blob(*digest)?.content));
            let platform = ImagePlatform {
                layers: layers.collect::<Option<_>>()?,
                variables: record.variables,
                has_bash: record.has_bash,
                has_sh: record.has_sh,
            };
            platforms.insert(architecture, platform);
        }
        let digest = self.digest.to_string();
        Some(PulledImage { digest, platforms })
    }
}

impl PlatformRecord {
    fn new(layers: &[CachedBlob], files: &MergedListing, variables: Vec<(String, String)>) -> Self {
        let own_path = variables.iter().find(|(name, _)| name == "PATH");
        let own_path = own_path.map_or("", |(_, value)| value);
        let search_path = format!("{own_path}:{DEFAULT_SEARCH_PATH}");
        let has_program = |name| files.has_program(&search_path, name);
        Self {
            layers: layers.iter().map(|layer| layer.digest).collect(),
            has_bash: BASH_LAUNCHER_PROGRAMS.into_iter().all(has_program),
            has_sh: has_program("sh"),
            variables,
        }
    }
}

pub(crate) async fn pull(
    context: &Arc<ClientContext>,
    source: &ImageSource,
    wanted: &BTreeSet<String>,
) -> Result<PulledImage, ImageFailure> {
    let record = match source {
        ImageSource::Registry(name) => pull_from_registry(context, name, wanted).await?,
        // The files of a directory can change without changing the directory.
        ImageSource::File(path) if path.is_dir() => read_local(context, path, wanted).await?,
        ImageSource::File(path) => {
            let key = archive_key(path, wanted)?;
            let cached = context.cache.record::<ImageRecord>(&key);
            if let Some(image) = cached.and_then(|record| record.load(&context.cache)) {
                return Ok(image);
            }
            let record = read_local(context, path, wanted).await?;
            context.cache.set_record(&key, &record)?;
            record
        }
    };
    let deleted = || io::Error::other("a layer was deleted from the cache while it was in use");
    Ok(record.load(&context.cache).ok_or_else(deleted)?)
}

async fn pull_from_registry(
    context: &Arc<ClientContext>,
    name: &str,
    wanted: &BTreeSet<String>,
) -> Result<ImageRecord, ImageFailure> {
    let registry = RegistryImage::new(Arc::clone(context), name)?;
    let top = registry.top_manifest().await?;
    let document = parse("the manifest", &store::read_document(&top)?)?;
    let store = ImageStore::Registry(&registry);
    let platforms = read_platforms(context, &store, document, wanted).await?;
    registry.remember(top.digest);
    Ok(ImageRecord {
        digest: top.digest,
        platforms,
    })
}

/// A key that changes whenever the file does.
fn archive_key(path: &Path, wanted: &BTreeSet<String>) -> Result<String, ImageFailure> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        let reason = "it is neither a regular file nor a directory";
        return Err(ImageFailure::NotAnImage(reason.to_owned()));
    }
    let identity = (metadata.dev(), metadata.ino(), metadata.len());
    let modified = (metadata.mtime(), metadata.mtime_nsec());
    let changed = (metadata.ctime(), metadata.ctime_nsec());
    Ok(format!(
        "image 1 {path:?} {identity:?} {modified:?} {changed:?} {wanted:?}"
    ))
}

async fn read_local(
    context: &Arc<ClientContext>,
    path: &Path,
    wanted: &BTreeSet<String>,
) -> Result<ImageRecord, ImageFailure> {
    let owned_path = path.to_owned();
    let image = context.blocking(move |_| LocalImage::open(&owned_path));
    let image = Arc::new(image.await?);
    // A root file system can have a `manifest.json` of its own.
    let has_system_files = ["bin", "bin/sh", "usr/bin/env", "etc/passwd"]
        .iter()
        .any(|name| image.contains(name));
    let is_saved_image = image.contains("manifest.json") && !has_system_files;
    if image.contains("oci-layout") {
        let json = image.read_document("index.json")?;
        let index: ManifestDocument = parse("the index", &json)?;
        // Some versions of `docker save` leave the index empty for an image without a tag.
        if !is_saved_image || index.manifests.as_ref().is_some_and(|it| !it.is_empty()) {
            let digest = layout_digest(&index, &json)?;
            let store = ImageStore::Layout(image);
            let platforms = read_platforms(context, &store, index, wanted).await?;
            return Ok(ImageRecord { digest, platforms });
        }
    }
    if is_saved_image {
        read_saved_image(context, image, wanted).await
    } else if path.is_dir() {
        let reason = "the directory has no file `oci-layout`";
        Err(ImageFailure::NotAnImage(reason.to_owned()))
    } else {
        read_root_file_system(context, File::open(path)?, wanted).await
    }
}

/// The digest of a layout's only image, which is either one entry of its index or, if the entries
/// are the platforms of one image, the index itself.
fn layout_digest(index: &ManifestDocument, json: &[u8]) -> Result<Sha256Digest, ImageFailure> {
    let entries = index.manifests.iter().flatten();
    let entries = entries.filter(|entry| !entry.is_attestation());
    let images: BTreeMap<_, _> = entries.map(|entry| (entry.digest, entry)).collect();
    let names: BTreeSet<_> = images.values().map(|entry| entry.name()).collect();
    let platforms: BTreeSet<_> = images
        .values()
        .filter_map(|it| it.platform.as_ref())
        .collect();
    match images.first_key_value() {
        None => Err(ImageFailure::NotAnImage("its index is empty".to_owned())),
        Some((digest, _)) if images.len() == 1 => Ok(*digest),
        Some(_) if names.len() == 1 && platforms.len() == images.len() => {
            Ok(Sha256Digest::of(json))
        }
        Some(_) => Err(several_images(images.values().map(|entry| {
            entry
                .name()
                .map_or_else(|| entry.digest.to_string(), str::to_owned)
        }))),
    }
}

async fn read_platforms(
    context: &Arc<ClientContext>,
    store: &ImageStore<'_>,
    top: ManifestDocument,
    wanted: &BTreeSet<String>,
) -> Result<BTreeMap<String, PlatformRecord>, ImageFailure> {
    let manifests = store.select(top, wanted).await?;
    let all_layers = manifests.values().flat_map(|it| &it.layers).collect();
    let blobs = store.fetch_layers(context, all_layers).await?;
    let mut platforms = BTreeMap::new();
    for (architecture, manifest) in manifests {
        let layers = manifest.layers.iter().map(|it| blobs[&it.digest].clone());
        let layers: Vec<_> = layers.collect();
        let platform = inspect_platform(context, &layers, &manifest.config).await?;
        platforms.insert(architecture, platform);
    }
    Ok(platforms)
}

/// Reads the format that `docker save` wrote before version 25, and Podman still writes.
async fn read_saved_image(
    context: &Arc<ClientContext>,
    image: Arc<LocalImage>,
    wanted: &BTreeSet<String>,
) -> Result<ImageRecord, ImageFailure> {
    let saved: Vec<SavedImage> = parse("`manifest.json`", &image.read_document("manifest.json")?)?;
    let saved = match <[SavedImage; 1]>::try_from(saved) {
        Ok([only]) => only,
        Err(none) if none.is_empty() => {
            let reason = "its `manifest.json` is empty";
            return Err(ImageFailure::NotAnImage(reason.to_owned()));
        }
        Err(several) => {
            let name = |it: SavedImage| it.repo_tags.into_iter().next().unwrap_or(it.config);
            return Err(several_images(several.into_iter().map(name)));
        }
    };
    let json = image.read_document(&saved.config)?;
    let digest = Sha256Digest::of(&json);
    let file_name = saved.config.rsplit(['/', ':']).next().unwrap_or_default();
    if let Some(expected) = Sha256Digest::from_hex(file_name.trim_end_matches(".json")) {
        verify("the configuration", digest, expected)?;
    }
    let config: ImageConfig = parse("the configuration", &json)?;
    config.check_layer_count(saved.layers.len())?;
    let architecture = require_wanted(config.platform.name(), wanted)?;
    let import = move |it: &ClientContext| image.import(&it.cache, &saved.layers);
    let layers = context.blocking(import).await?;
    let platform = inspect_platform(context, &layers, &config).await?;
    Ok(ImageRecord {
        digest,
        platforms: BTreeMap::from([(architecture, platform)]),
    })
}

async fn read_root_file_system(
    context: &Arc<ClientContext>,
    file: File,
    wanted: &BTreeSet<String>,
) -> Result<ImageRecord, ImageFailure> {
    let import = move |it: &ClientContext| local::import_file(&it.cache, file);
    let layer = context.blocking(import).await?;
    let mut files = MergedListing::default();
    files.apply(&list_layer(context, layer.clone()).await?);
    if !files.has_any_program() {
        let reason = "the archive contains neither a manifest nor any program";
        return Err(ImageFailure::NotAnImage(reason.to_owned()));
    }
    let architecture = files.architecture().unwrap_or(env::consts::ARCH);
    let architecture = require_wanted(architecture.to_owned(), wanted)?;
    let digest = layer.digest;
    let platform = PlatformRecord::new(&[layer], &files, Vec::new());
    Ok(ImageRecord {
        digest,
        platforms: BTreeMap::from([(architecture, platform)]),
    })
}

/// Checks the layers against the configuration, and looks for the shells.
async fn inspect_platform(
    context: &Arc<ClientContext>,
    layers: &[CachedBlob],
    config: &ImageConfig,
) -> Result<PlatformRecord, ImageFailure> {
    let listings = layers.iter().map(|it| list_layer(context, it.clone()));
    let mut listings = stream::iter(listings.collect::<Vec<_>>()).buffered(CONCURRENT_LISTINGS);
    let mut files = MergedListing::default();
    let mut diff_ids = config.rootfs.diff_ids.iter();
    while let (Some(listing), Some(expected)) = (listings.try_next().await?, diff_ids.next()) {
        verify("a layer", listing.diff_id, *expected)?;
        files.apply(&listing);
    }
    Ok(PlatformRecord::new(layers, &files, config.variables()))
}

async fn list_layer(
    context: &Arc<ClientContext>,
    layer: CachedBlob,
) -> Result<LayerListing, ImageFailure> {
    let list = move |it: &ClientContext| LayerListing::of(&it.cache, &layer);
    context.blocking(list).await
}

fn require_wanted(architecture: String, wanted: &BTreeSet<String>) -> Result<String, ImageFailure> {
    if !wanted.contains(&architecture) {
        return Err(no_architecture(&BTreeSet::from([architecture]), wanted));
    }
    Ok(architecture)
}

fn several_images(names: impl Iterator<Item = String>) -> ImageFailure {
    let mut names: Vec<_> = names.map(|name| format!("`{name}`")).collect();
    names.sort();
    ImageFailure::SeveralImages(excerpt(&names.join(", ")))
}
