//! Builds small images in memory.

use std::collections::BTreeMap;
use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use tar::{EntryType, Header};

use crate::support::{TestUser, sha256};

const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";
const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar+gzip";

#[derive(Clone, Copy)]
pub(crate) enum TarEntry<'a> {
    File(&'a [u8]),
    Program(&'a [u8]),
    Symlink(&'a str),
    HardLink(&'a str),
}

/// The files of an OCI layout.
#[derive(Default)]
pub(crate) struct TestLayout {
    pub(crate) files: BTreeMap<String, Vec<u8>>,
}

impl TestLayout {
    /// Adds an image whose layers are these uncompressed archives, and returns its descriptor.
    pub(crate) fn add_image(&mut self, architecture: &str, layers: &[Vec<u8>]) -> Value {
        self.add_edited_image(architecture, layers, |_| {})
    }

    pub(crate) fn add_edited_image(
        &mut self,
        architecture: &str,
        layers: &[Vec<u8>],
        edit_manifest: impl FnOnce(&mut Value),
    ) -> Value {
        let compressed = layers.iter().map(|it| self.add_blob(LAYER_TYPE, gzip(it)));
        let compressed = Vec::from_iter(compressed);
        let mut manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": self.add_blob(CONFIG_TYPE, config(architecture, layers)),
            "layers": compressed,
        });
        edit_manifest(&mut manifest);
        let mut descriptor = self.add_blob(MANIFEST_TYPE, manifest.to_string().into());
        let os = if architecture == "unknown" {
            "unknown"
        } else {
            "linux"
        };
        descriptor["platform"] = json!({"os": os, "architecture": architecture});
        descriptor
    }

    /// Adds an index for amd64 and arm64 with an attestation, as `docker buildx` makes it.
    pub(crate) fn add_multi_architecture_image(&mut self) -> Value {
        let images =
            ["unknown", "amd64", "arm64"].map(|it| self.add_image(it, &[marker_layer(it)]));
        self.add_blob(INDEX_TYPE, index(&images))
    }

    /// Writes `index.json` with these images and names.
    pub(crate) fn tag(&mut self, images: &[(&str, &Value)]) {
        let named = images.iter().map(|&(name, descriptor)| {
            let mut descriptor = descriptor.clone();
            descriptor["annotations"] = json!({"org.opencontainers.image.ref.name": name});
            descriptor
        });
        let version = br#"{"imageLayoutVersion": "1.0.0"}"#;
        self.files.insert("oci-layout".into(), version.into());
        let index = index(&Vec::from_iter(named));
        self.files.insert("index.json".into(), index);
    }

    pub(crate) fn write_directory(&self, user: &TestUser, directory: &str) {
        for (name, content) in &self.files {
            user.write(&format!("{directory}/{name}"), content);
        }
    }

    pub(crate) fn archive(&self) -> Vec<u8> {
        let entries = self.files.iter();
        let entries = entries.map(|(name, content)| (name.as_str(), TarEntry::File(content)));
        tar(&Vec::from_iter(entries))
    }

    fn add_blob(&mut self, media_type: &str, content: Vec<u8>) -> Value {
        let digest = format!("sha256:{}", sha256(&content));
        let descriptor = json!({"mediaType": media_type, "digest": digest, "size": content.len()});
        self.files.insert(blob_path(&content), content);
        descriptor
    }
}

pub(crate) fn blob_path(content: &[u8]) -> String {
    format!("blobs/sha256/{}", sha256(content))
}

pub(crate) fn config(architecture: &str, layers: &[Vec<u8>]) -> Vec<u8> {
    let diff_ids = Vec::from_iter(layers.iter().map(|it| format!("sha256:{}", sha256(it))));
    let config = json!({
        "os": "linux",
        "architecture": architecture,
        "config": {"Env": ["PATH=/opt/bin", "MODE=a=b"]},
        "rootfs": {"type": "layers", "diff_ids": diff_ids},
    });
    config.to_string().into()
}

pub(crate) fn marker_layer(text: &str) -> Vec<u8> {
    tar(&[("marker", TarEntry::File(text.as_bytes()))])
}

pub(crate) fn tar(entries: &[(&str, TarEntry<'_>)]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for &(path, entry) in entries {
        let (kind, mode, content, target) = match entry {
            TarEntry::File(content) => (EntryType::Regular, 0o644, content, ""),
            TarEntry::Program(content) => (EntryType::Regular, 0o755, content, ""),
            TarEntry::Symlink(target) => (EntryType::Symlink, 0o777, &[][..], target),
            TarEntry::HardLink(target) => (EntryType::Link, 0o755, &[][..], target),
        };
        let mut header = header(path, kind, content.len() as u64);
        header.set_mode(mode);
        header.set_link_name_literal(target).unwrap();
        header.set_cksum();
        builder.append(&header, content).unwrap();
    }
    builder.into_inner().unwrap()
}

/// Unlike `Header::set_path`, this accepts any path.
pub(crate) fn header(path: &str, kind: EntryType, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_cksum();
    header
}

pub(crate) fn gzip(content: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(content).unwrap();
    encoder.finish().unwrap()
}

fn index(manifests: &[Value]) -> Vec<u8> {
    let index = json!({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests});
    index.to_string().into()
}
