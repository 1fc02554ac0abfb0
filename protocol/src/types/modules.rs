//! The module registry: which node published which WebAssembly module under which name and version.
//!
//! The registry is a grow-only set of signed facts. Merging is set union, so order, repetition and
//! route of arrival do not matter. The manifest and the naming scheme come from the serval project.
//!
//! Invariants:
//! - Every fact in a registry is signed by its publisher and satisfies the limits below.
//! - A published version cannot be removed, only yanked.
//! - Names have no owner: any node may publish or yank a version, since the original publisher may
//!   be gone.
//!
//! Two partitioned nodes may publish different modules under one version. Both are shown until a
//! newer version is published. Timestamps do not decide, since clocks differ and a job file could
//! then mean other bytes from one day to the next.
//!
//! See also: `publishing` replicates the facts; `swarm-jobfile` resolves references such as
//! `NAME@1`.

use std::collections::BTreeMap;

use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};

use crate::codec::{self, DecodeError};
use crate::types::{is_signed, sign};
use crate::{Hash, NodeId};

/// Version of the encoding of [`ModuleRegistryEntry`].
pub const MODULE_FACT_VERSION: u16 = 1;
/// Maximum length of a module name, including its namespace.
pub const MODULE_NAME_CHARS_MAX: usize = 127;
/// Maximum length of one dot-separated part of a module name, as for a DNS label.
const LABEL_CHARS_MAX: usize = 63;
/// Maximum length of a version string. Real semantic versions have about ten characters.
const VERSION_CHARS_MAX: usize = 64;
pub const MODULE_DESCRIPTION_BYTES_MAX: usize = 4096;
/// Maximum number of extensions, and of permissions, that a module may declare.
pub const MODULE_REQUIREMENTS_MAX: usize = 64;
const REQUIREMENT_CHARS_MAX: usize = 127;
/// Maximum size of an encoded module fact.
pub const MODULE_FACT_BYTES_MAX: usize = 32 * 1024;
/// Maximum number of entries (publications and yanks) in the module registry. Every node holds all
/// of them in memory, usually a few MB.
pub const MODULE_FACTS_MAX: usize = 10_000;
/// Domain separation for the signatures of module facts.
const SIGNING_CONTEXT: &[u8] = b"swarm module 1\0";

/// An entry of the module registry: the publication or the yanking of a module version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ModuleRegistryEntry {
    /// Permanently binds a name and version to a module.
    Published(ModuleVersionMetadata),
    /// Marks a version as not for use in new jobs, regardless of its publisher. The module can
    /// still be run by hash.
    Yanked(ModuleVersion),
}

/// The name and version of a module, and the node that publishes or yanks it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ModuleVersion {
    /// Namespace and name, as `sh.example.loudify`.
    pub name: String,
    /// A semantic version, as `1.2.3`.
    pub version: String,
    /// The node that signs the fact.
    pub publisher: NodeId,
}

/// The metadata of a published module version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleVersionMetadata {
    /// [`MODULE_FACT_VERSION`].
    pub format: u16,
    pub id: ModuleVersion,
    /// The hash of the WebAssembly module.
    pub wasm: Hash,
    /// The module's size in bytes.
    pub len: u64,
    pub description: String,
    /// Host interfaces that the module needs besides WASI preview 1. Shown to users; reserved for
    /// future policy checks.
    pub extensions: Vec<String>,
    /// Permissions that the module requests. Shown to users; reserved for future policy checks.
    pub permissions: Vec<String>,
    /// Publication time in Unix milliseconds, by the publisher's clock. For display only.
    pub published_unix_ms: u64,
}

/// Why a module fact was rejected.
#[derive(Debug, thiserror::Error)]
pub enum InvalidModuleRecordError {
    #[error("failed to decode module record")]
    Decode(#[from] DecodeError),
    #[error("invalid module record: {0}")]
    Invalid(&'static str),
    #[error("module record is not signed by its publisher")]
    Signature,
}

/// A module fact with its publisher's signature, in the form that is sent and stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedModuleRegistryEntry {
    /// The encoded fact.
    #[serde(with = "serde_bytes")]
    bytes: Vec<u8>,
    /// Ed25519 signature over [`SIGNING_CONTEXT`] followed by the fact's hash.
    #[serde(with = "serde_bytes")]
    signature: Vec<u8>,
}

impl ModuleRegistryEntry {
    /// The module version that the fact refers to.
    pub const fn id(&self) -> &ModuleVersion {
        match self {
            Self::Published(record) => &record.id,
            Self::Yanked(id) => id,
        }
    }

    fn check(&self) -> Result<(), InvalidModuleRecordError> {
        let ensure = |holds: bool, what: &'static str| {
            if holds {
                Ok(())
            } else {
                Err(InvalidModuleRecordError::Invalid(what))
            }
        };
        let id = self.id();
        ensure(
            is_module_name(&id.name),
            "name must be two or more dot-separated parts of a-z, 0-9 and -",
        )?;
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '+');
        let versioned =
            id.version.starts_with(|c: char| c.is_ascii_digit()) && id.version.chars().all(plain);
        ensure(
            versioned && id.version.len() <= VERSION_CHARS_MAX,
            "version is not a semantic version",
        )?;
        let Self::Published(record) = self else {
            return Ok(());
        };
        ensure(
            record.format == MODULE_FACT_VERSION,
            "unknown format version",
        )?;
        ensure(
            record.description.len() <= MODULE_DESCRIPTION_BYTES_MAX,
            "description exceeds 4096 bytes",
        )?;
        let plain = |need: &String| {
            (1..=REQUIREMENT_CHARS_MAX).contains(&need.len())
                && need.chars().all(|c| c.is_ascii_graphic() || c == ' ')
        };
        for needs in [&record.extensions, &record.permissions] {
            let short = needs.len() <= MODULE_REQUIREMENTS_MAX;
            ensure(
                short && needs.iter().all(plain),
                "too many or invalid extensions or permissions",
            )?;
        }
        Ok(())
    }
}

/// Whether `name` is a valid module name: two or more DNS-style labels separated by dots.
pub fn is_module_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let label = |part: &str| {
        (1..=LABEL_CHARS_MAX).contains(&part.len())
            && part.chars().all(plain)
            && !part.starts_with('-')
            && !part.ends_with('-')
    };
    name.len() <= MODULE_NAME_CHARS_MAX && name.contains('.') && name.split('.').all(label)
}

impl SignedModuleRegistryEntry {
    /// Validates, encodes and signs a fact. `key` must be the publisher's.
    pub fn sign(
        fact: &ModuleRegistryEntry,
        key: &SigningKey,
    ) -> Result<Self, InvalidModuleRecordError> {
        fact.check()?;
        let bytes = codec::encode(fact);
        if bytes.len() > MODULE_FACT_BYTES_MAX {
            return Err(InvalidModuleRecordError::Invalid(
                "encoded record exceeds 32 KiB",
            ));
        }
        let signature = sign(key, SIGNING_CONTEXT, Hash::of(&bytes).as_bytes());
        Ok(Self { bytes, signature })
    }

    /// The hash that identifies the fact.
    pub fn id(&self) -> Hash {
        Hash::of(&self.bytes)
    }

    /// Decodes the fact and verifies its limits and signature. Required for every fact from a peer.
    pub fn verify(&self) -> Result<ModuleRegistryEntry, InvalidModuleRecordError> {
        let fact: ModuleRegistryEntry = codec::decode(&self.bytes, MODULE_FACT_BYTES_MAX)?;
        fact.check()?;
        let is_signed = is_signed(
            fact.id().publisher,
            SIGNING_CONTEXT,
            self.id().as_bytes(),
            &self.signature,
        );
        if is_signed {
            Ok(fact)
        } else {
            Err(InvalidModuleRecordError::Signature)
        }
    }

    /// Estimated encoded size, in bytes.
    pub(crate) const fn estimated_size(&self) -> usize {
        self.bytes.len() + self.signature.len() + 16
    }
}

/// The registry's merged state for one module version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublishedModuleVersion {
    /// The publications of this version, keyed by the hash of their registry entry. There is only
    /// one, unless several nodes published the version at about the same time.
    pub records: BTreeMap<Hash, ModuleVersionMetadata>,
    pub yanked: bool,
}

impl PublishedModuleVersion {
    /// Whether different modules were published as this version.
    pub fn is_disputed(&self) -> bool {
        let mut modules = self.records.values().map(|record| record.wasm);
        let first = modules.next();
        modules.any(|other| Some(other) != first)
    }
}

/// A grow-only set of signed facts about named modules.
#[derive(Clone, Debug, Default)]
pub struct ModuleRegistry {
    facts: BTreeMap<Hash, SignedModuleRegistryEntry>,
    /// Keyed by module name and version.
    versions: BTreeMap<(String, String), PublishedModuleVersion>,
}

impl ModuleRegistry {
    /// Verifies and adds a fact. Returns the decoded fact, or `None` if it was already known.
    pub fn join(
        &mut self,
        signed: SignedModuleRegistryEntry,
    ) -> Result<Option<ModuleRegistryEntry>, InvalidModuleRecordError> {
        let id = signed.id();
        if self.facts.contains_key(&id) {
            return Ok(None);
        }
        let fact = signed.verify()?;
        let ModuleVersion { name, version, .. } = fact.id().clone();
        let version = self.versions.entry((name, version)).or_default();
        match &fact {
            ModuleRegistryEntry::Published(record) => {
                drop(version.records.insert(id, record.clone()))
            }
            ModuleRegistryEntry::Yanked(_) => version.yanked = true,
        }
        self.facts.insert(id, signed);
        Ok(Some(fact))
    }

    /// All facts, keyed by their hash.
    pub fn facts(&self) -> &BTreeMap<Hash, SignedModuleRegistryEntry> {
        &self.facts
    }

    /// The published versions with their module names, sorted lexicographically by name and
    /// version.
    pub fn versions(&self) -> impl Iterator<Item = (&str, &PublishedModuleVersion)> {
        let published = self
            .versions
            .iter()
            .filter(|(_, version)| !version.records.is_empty());
        published.map(|((name, _), version)| (name.as_str(), version))
    }

    /// Looks up a published version of a module.
    pub fn version(&self, name: &str, version: &str) -> Option<&PublishedModuleVersion> {
        self.versions
            .get(&(name.into(), version.into()))
            .filter(|version| !version.records.is_empty())
    }

    /// All signed publications and yanks of the module `name`, including yanks of versions whose
    /// publication has not reached this node.
    pub fn facts_about(&self, name: &str) -> Vec<SignedModuleRegistryEntry> {
        let of_name = |signed: &&SignedModuleRegistryEntry| {
            codec::decode::<ModuleRegistryEntry>(&signed.bytes, MODULE_FACT_BYTES_MAX)
                .is_ok_and(|fact| fact.id().name == name)
        };
        self.facts.values().filter(of_name).cloned().collect()
    }

    /// A hash of all facts, for comparing registries.
    pub fn digest(&self) -> Hash {
        let mut bytes = Vec::with_capacity(self.facts.len() * 32);
        self.facts
            .keys()
            .for_each(|id| bytes.extend_from_slice(id.as_bytes()));
        Hash::of(&bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> SigningKey {
        SigningKey::from_bytes(&[byte; 32])
    }

    fn record(name: &str, version: &str, publisher: u8) -> ModuleVersionMetadata {
        let publisher = NodeId::from_bytes(key(publisher).verifying_key().to_bytes());
        ModuleVersionMetadata {
            format: MODULE_FACT_VERSION,
            id: ModuleVersion {
                name: name.into(),
                version: version.into(),
                publisher,
            },
            wasm: Hash::of(version.as_bytes()),
            len: 5,
            description: String::new(),
            extensions: Vec::new(),
            permissions: Vec::new(),
            published_unix_ms: 0,
        }
    }

    #[test]
    fn names_are_labels_with_dots() {
        for name in ["a.b", "sh.example.loudify", "a-1.b2.c"] {
            assert!(is_module_name(name), "{name}");
        }
        for name in [
            "",
            "a",
            "a.",
            ".a",
            "a..b",
            "A.b",
            "a_b.c",
            "-a.b",
            "a-.b",
            "a/b.c",
            "a.b@1",
            &"a.".repeat(99),
        ] {
            assert!(!is_module_name(name), "{name}");
        }
    }

    #[test]
    fn fact_requires_its_publishers_signature() {
        let fact = ModuleRegistryEntry::Published(record("a.b", "1.0.0", 1));
        let signed = SignedModuleRegistryEntry::sign(&fact, &key(1)).unwrap();
        assert_eq!(signed.verify().unwrap(), fact);
        assert!(matches!(
            SignedModuleRegistryEntry::sign(&fact, &key(2))
                .unwrap()
                .verify(),
            Err(InvalidModuleRecordError::Signature)
        ));
        let mut tampered = signed;
        *tampered.bytes.last_mut().unwrap() ^= 1;
        assert!(tampered.verify().is_err());
    }

    #[test]
    fn invalid_record_cannot_be_signed() {
        let long = |change: fn(&mut ModuleVersionMetadata)| {
            let mut bad = record("a.b", "1.0.0", 1);
            change(&mut bad);
            SignedModuleRegistryEntry::sign(&ModuleRegistryEntry::Published(bad), &key(1))
                .unwrap_err()
        };
        long(|bad| bad.id.name = "No Name".into());
        long(|bad| bad.id.version = "latest".into());
        long(|bad| bad.id.version = "1.0\n".into());
        long(|bad| bad.description = "x".repeat(MODULE_DESCRIPTION_BYTES_MAX + 1));
        long(|bad| bad.permissions = vec!["x".into(); MODULE_REQUIREMENTS_MAX + 1]);
        long(|bad| bad.extensions = vec!["\u{1b}[2J".into()]);
    }

    #[test]
    fn facts_of_different_publishers_merge_into_one_version() {
        let mut registry = ModuleRegistry::default();
        let one = record("a.b", "1.0.0", 1);
        let mut two = record("a.b", "1.0.0", 2);
        let publish = |registry: &mut ModuleRegistry, record: &ModuleVersionMetadata, publisher| {
            let fact = ModuleRegistryEntry::Published(record.clone());
            registry
                .join(SignedModuleRegistryEntry::sign(&fact, &key(publisher)).unwrap())
                .unwrap()
                .unwrap();
        };
        publish(&mut registry, &one, 1);
        publish(&mut registry, &two, 2);
        let known = |registry: &ModuleRegistry| registry.version("a.b", "1.0.0").unwrap().clone();
        assert!(known(&registry).records.len() == 2 && !known(&registry).is_disputed());
        two.wasm = Hash::of(b"another");
        publish(&mut registry, &two, 2);
        assert!(known(&registry).is_disputed() && !known(&registry).yanked);
        let id = record("a.b", "1.0.0", 3).id;
        let yank =
            SignedModuleRegistryEntry::sign(&ModuleRegistryEntry::Yanked(id), &key(3)).unwrap();
        registry.join(yank.clone()).unwrap().unwrap();
        assert_eq!(registry.join(yank).unwrap(), None);
        assert!(known(&registry).yanked && registry.versions().count() == 1);
        assert_eq!(registry.facts_about("a.b").len(), 4);
    }
}
