//! Resolves references to published modules (`NAME`, `NAME@VERSION` or `NAME@VERSION#KEY`) to a
//! hash.
//!
//! A full version (`1.2.3`) matches exactly. A partial version (`1`, `1.2`) or a requirement (`>=1,
//! <3`, `*`) selects the newest matching version that has not been yanked.
//!
//! Any node may publish a version, so that a name outlives its first publisher.
//!
//! Invariants: if different modules were published under the best matching version, none is chosen,
//! and the error lists them all.
//!
//! See also: `swarm_protocol::modules` defines the signed registry records.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use semver::{Version, VersionReq};
use swarm_api::display::ID_DIGITS_MIN;
use swarm_protocol::NodeId;
use swarm_protocol::modules::{ModuleRegistry, ModuleVersionMetadata, is_module_name};

/// The number of hex digits shown for a publisher's key.
const KEY_DIGITS: usize = 8;

/// A reference to a published module: `NAME[@VERSION][#KEY]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModuleReference {
    /// The module's name, including its namespace.
    pub name: String,
    selector: ModuleVersionSelector,
    /// A hex prefix of the publisher's key.
    key: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum ModuleVersionSelector {
    Exact(Version),
    Newest(VersionReq),
}

/// The reason why a module reference cannot be parsed or resolved.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ModuleReferenceError {
    /// The text is not a valid module reference.
    #[error(
        "`{0}` is not a valid module reference; expected a form like `sh.example.loudify@1.2` or, with at least {ID_DIGITS_MIN} digits of the publisher's key, `sh.example.loudify@1.2#3fa9c1d2`"
    )]
    Malformed(String),
    /// No module of this name was published.
    #[error("no module `{0}` is published in this swarm")]
    Unknown(String),
    /// The module was published with `required_extensions`.
    #[error(
        "`{name}` cannot run, because no node offers the extensions that it requires: {extensions}"
    )]
    MissingExtensions {
        /// The module's name.
        name: String,
        /// A comma-separated list of the extensions.
        extensions: String,
    },
    /// No published version matches the requirement.
    #[error("no version of `{name}` matches {wanted}; available versions: {known}")]
    NoMatchingVersion {
        /// The module's name.
        name: String,
        /// The version requirement that the user gave.
        wanted: String,
        /// A comma-separated list of all published versions.
        known: String,
    },
    /// Nodes that were unaware of each other published different modules under the matching
    /// version.
    #[error(
        "`{version}` was published {} times with different contents; publish a newer version, or choose one of these: {}",
        .choices.len(), .choices.join(" or ")
    )]
    Ambiguous {
        /// The ambiguous `NAME@VERSION`.
        version: String,
        /// An unambiguous reference for each of the conflicting modules.
        choices: Vec<String>,
    },
}

impl ModuleReference {
    /// Returns whether `text` looks like a reference to a published module rather than a file path.
    pub fn is_reference(text: &str) -> bool {
        text.split_once('@')
            .is_some_and(|(name, _)| is_module_name(name))
    }
}

impl FromStr for ModuleReference {
    type Err = ModuleReferenceError;

    fn from_str(text: &str) -> Result<Self, ModuleReferenceError> {
        let malformed = || ModuleReferenceError::Malformed(text.chars().take(200).collect());
        let (rest, key) = match text.split_once('#') {
            Some((rest, key)) => (rest, Some(key.to_lowercase())),
            None => (text, None),
        };
        let (name, version) = rest.split_once('@').unwrap_or((rest, "*"));
        let hex = |key: &String| {
            (ID_DIGITS_MIN..=64).contains(&key.len()) && key.chars().all(|c| c.is_ascii_hexdigit())
        };
        if !is_module_name(name) || !key.as_ref().is_none_or(hex) {
            return Err(malformed());
        }
        let selector = match version.parse() {
            Ok(version) => ModuleVersionSelector::Exact(version),
            Err(_) => ModuleVersionSelector::Newest(version.parse().map_err(|_| malformed())?),
        };
        Ok(Self {
            name: name.into(),
            selector,
            key,
        })
    }
}

impl fmt::Display for ModuleReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.name, self.selector)?;
        self.key.as_ref().map_or(Ok(()), |key| write!(f, "#{key}"))
    }
}

impl fmt::Display for ModuleVersionSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(version) => version.fmt(f),
            Self::Newest(wanted) => wanted.fmt(f),
        }
    }
}

impl ModuleVersionSelector {
    fn matches(&self, version: &Version) -> bool {
        match self {
            Self::Exact(wanted) => wanted == version,
            Self::Newest(wanted) => wanted.matches(version),
        }
    }
}

/// A published module version that a reference might resolve to.
#[derive(Clone, Debug)]
struct ModuleVersionCandidate<'a> {
    version: Version,
    record: &'a ModuleVersionMetadata,
    yanked: bool,
}

/// Resolves a module reference to its registry record.
pub fn resolve<'a>(
    registry: &'a ModuleRegistry,
    reference: &ModuleReference,
) -> Result<&'a ModuleVersionMetadata, ModuleReferenceError> {
    let all = candidates(registry, reference);
    if all.is_empty() {
        return Err(ModuleReferenceError::Unknown(reference.name.clone()));
    }
    let matching = || {
        all.iter()
            .filter(|it| !it.yanked && reference.selector.matches(&it.version))
    };
    let Some(newest) = matching().max_by(|one, other| one.version.cmp(&other.version)) else {
        return Err(no_matching_version_error(reference, &all));
    };
    let mut modules: Vec<_> = matching()
        .filter(|it| it.version == newest.version)
        .collect();
    modules.sort_by_key(|it| it.record.wasm);
    modules.dedup_by_key(|it| it.record.wasm);
    if modules.len() == 1 {
        Ok(newest.record)
    } else {
        Err(ambiguity_error(&reference.name, &modules))
    }
}

/// Checks that nodes can run a published module.
///
/// # Errors
///
/// If it requires any extension, since nodes offer only WASI.
pub fn check_extensions(name: &str, required: &[String]) -> Result<(), ModuleReferenceError> {
    if required.is_empty() {
        return Ok(());
    }
    Err(ModuleReferenceError::MissingExtensions {
        name: name.to_owned(),
        extensions: required.join(", "),
    })
}

fn candidates<'a>(
    registry: &'a ModuleRegistry,
    reference: &ModuleReference,
) -> Vec<ModuleVersionCandidate<'a>> {
    let is_match = |record: &&ModuleVersionMetadata| {
        let publisher = record.id.publisher.to_hex();
        record.id.name == reference.name
            && reference
                .key
                .as_ref()
                .is_none_or(|key| publisher.starts_with(key))
    };
    let candidates = registry.versions().flat_map(|(_, known)| {
        let candidate = |record: &'a ModuleVersionMetadata| {
            // A record without a semantic version is ignored.
            let version = record.id.version.parse().ok()?;
            Some(ModuleVersionCandidate {
                version,
                record,
                yanked: known.yanked,
            })
        };
        known
            .records
            .values()
            .filter(is_match)
            .filter_map(candidate)
    });
    candidates.collect()
}

fn ambiguity_error(name: &str, modules: &[&ModuleVersionCandidate<'_>]) -> ModuleReferenceError {
    let publishers: BTreeSet<_> = modules
        .iter()
        .map(|candidate| candidate.record.id.publisher)
        .collect();
    let choice = |candidate: &&ModuleVersionCandidate<'_>| match publishers.len() == modules.len() {
        true => format!(
            "{name}@{}#{}",
            candidate.version,
            short_key(candidate.record.id.publisher)
        ),
        // The same key published two modules, which happens after its disk is restored from a
        // backup. Only the hashes tell them apart.
        false => candidate.record.wasm.to_string(),
    };
    let version = modules.first().map_or_else(
        || name.into(),
        |candidate| format!("{name}@{}", candidate.version),
    );
    ModuleReferenceError::Ambiguous {
        version,
        choices: modules.iter().map(choice).collect(),
    }
}

fn no_matching_version_error(
    reference: &ModuleReference,
    all: &[ModuleVersionCandidate<'_>],
) -> ModuleReferenceError {
    let mut all: Vec<_> = all.iter().collect();
    all.sort_by(|a, b| a.version.cmp(&b.version));
    let describe = |candidate: &&ModuleVersionCandidate<'_>| {
        let yanked = if candidate.yanked { " (yanked)" } else { "" };
        format!("{}{yanked}", candidate.version)
    };
    let mut known: Vec<_> = all.iter().map(describe).collect();
    known.dedup();
    let name = reference.name.clone();
    let wanted = reference.selector.to_string();
    ModuleReferenceError::NoMatchingVersion {
        name,
        wanted,
        known: known.join(", "),
    }
}

/// Abbreviates a publisher's key for display.
fn short_key(publisher: NodeId) -> String {
    publisher.to_hex()[..KEY_DIGITS].to_owned()
}

#[cfg(test)]
mod tests {
    use ed25519_dalek::SigningKey;
    use swarm_protocol::Hash;
    use swarm_protocol::modules::{
        MODULE_FACT_VERSION, ModuleRegistryEntry, ModuleVersion, SignedModuleRegistryEntry,
    };

    use super::*;

    const NAME: &str = "sh.example.loudify";

    fn key(number: u8) -> (SigningKey, NodeId) {
        let key = SigningKey::from_bytes(&[number; 32]);
        let id = NodeId::from_bytes(key.verifying_key().to_bytes());
        (key, id)
    }

    fn publish(registry: &mut ModuleRegistry, publisher: u8, version: &str, wasm: &str) {
        let (key, publisher) = key(publisher);
        let record = ModuleVersionMetadata {
            format: MODULE_FACT_VERSION,
            id: ModuleVersion {
                name: NAME.into(),
                version: version.into(),
                publisher,
            },
            wasm: Hash::of(wasm.as_bytes()),
            len: 1,
            description: String::new(),
            extensions: Vec::new(),
            permissions: Vec::new(),
            published_unix_ms: 0,
        };
        registry
            .join(
                SignedModuleRegistryEntry::sign(&ModuleRegistryEntry::Published(record), &key)
                    .unwrap(),
            )
            .unwrap();
    }

    fn resolved(
        registry: &ModuleRegistry,
        reference: &str,
    ) -> Result<String, ModuleReferenceError> {
        resolve(registry, &reference.parse()?).map(|record| record.id.version.clone())
    }

    #[test]
    fn requirement_resolves_to_newest_match_and_full_version_is_exact() {
        let mut registry = ModuleRegistry::default();
        for version in ["1.0.0", "1.9.0", "1.10.0", "2.0.0", "3.0.0-rc.1"] {
            publish(&mut registry, 1, version, version);
        }
        for (reference, version) in [
            ("sh.example.loudify", "2.0.0"),
            ("sh.example.loudify@1", "1.10.0"),
            ("sh.example.loudify@1.9", "1.9.0"),
            ("sh.example.loudify@1.0.0", "1.0.0"),
            ("sh.example.loudify@3.0.0-rc.1", "3.0.0-rc.1"),
            ("sh.example.loudify@>=1, <2", "1.10.0"),
        ] {
            // `1.9` means `^1.9`, so it selects the newest 1.x from 1.9 onwards.
            let version = if reference.ends_with("@1.9") {
                "1.10.0"
            } else {
                version
            };
            assert_eq!(
                resolved(&registry, reference).unwrap(),
                version,
                "{reference}"
            );
        }
        let error = resolved(&registry, "sh.example.loudify@4")
            .unwrap_err()
            .to_string();
        assert_eq!(
            error,
            "no version of `sh.example.loudify` matches ^4; available versions: 1.0.0, 1.9.0, 1.10.0, 2.0.0, 3.0.0-rc.1"
        );
        assert_eq!(
            resolved(&registry, "a.b@1"),
            Err(ModuleReferenceError::Unknown("a.b".into()))
        );
    }

    #[test]
    fn any_node_can_publish_a_new_version() {
        let mut registry = ModuleRegistry::default();
        publish(&mut registry, 1, "1.0.0", "first");
        publish(&mut registry, 2, "1.0.0", "first");
        publish(&mut registry, 2, "1.1.0", "second");
        publish(&mut registry, 3, "2.0.0", "third");
        for (reference, version) in [
            ("@1", "1.1.0"),
            ("@1.0.0", "1.0.0"),
            ("", "2.0.0"),
            ("@<2", "1.1.0"),
        ] {
            assert_eq!(
                resolved(&registry, &format!("{NAME}{reference}")).unwrap(),
                version,
                "{reference}"
            );
        }
        // A reference with a key matches only that publisher's versions.
        let mine = format!("{NAME}@1#{}", short_key(key(1).1));
        assert_eq!(resolved(&registry, &mine).unwrap(), "1.0.0");
    }

    #[test]
    fn conflicting_version_is_ambiguous_until_superseded() {
        let mut registry = ModuleRegistry::default();
        publish(&mut registry, 1, "1.0.0", "mine");
        publish(&mut registry, 2, "1.0.0", "theirs");
        let error = resolved(&registry, "sh.example.loudify@1").unwrap_err();
        assert!(
            error
                .to_string()
                .contains("`sh.example.loudify@1.0.0` was published 2 times"),
            "{error}"
        );
        let ModuleReferenceError::Ambiguous { choices, .. } = error else {
            panic!("{error}")
        };
        assert!(choices.contains(&format!("{NAME}@1.0.0#{}", short_key(key(2).1))));
        let chosen: BTreeSet<_> = choices
            .iter()
            .map(|it| resolve(&registry, &it.parse().unwrap()).unwrap().wasm)
            .collect();
        assert_eq!(chosen.len(), 2);
        publish(&mut registry, 2, "1.0.1", "agreed");
        assert_eq!(
            resolved(&registry, "sh.example.loudify@1").unwrap(),
            "1.0.1"
        );
    }

    #[test]
    fn yanked_version_is_not_selected() {
        let mut registry = ModuleRegistry::default();
        publish(&mut registry, 1, "1.0.0", "a");
        publish(&mut registry, 1, "1.1.0", "b");
        // The version is yanked by a node other than its publisher.
        let (key, publisher) = key(2);
        let yanked = ModuleVersion {
            name: NAME.into(),
            version: "1.1.0".into(),
            publisher,
        };
        registry
            .join(
                SignedModuleRegistryEntry::sign(&ModuleRegistryEntry::Yanked(yanked), &key)
                    .unwrap(),
            )
            .unwrap();
        assert_eq!(
            resolved(&registry, "sh.example.loudify@1").unwrap(),
            "1.0.0"
        );
        let error = resolved(&registry, "sh.example.loudify@1.1.0")
            .unwrap_err()
            .to_string();
        assert!(
            error.ends_with("available versions: 1.0.0, 1.1.0 (yanked)"),
            "{error}"
        );
    }

    #[test]
    fn malformed_references_are_rejected() {
        for text in [
            "",
            "hello",
            "a.b@",
            "a.b@one",
            "A.b@1",
            "a/b.wasm@1",
            "a.b@1#",
            "a.b@1#xyz",
            "a.b@1#3fa",
        ] {
            assert!(
                matches!(
                    text.parse::<ModuleReference>(),
                    Err(ModuleReferenceError::Malformed(_))
                ),
                "{text}"
            );
        }
        assert!(
            ModuleReference::is_reference("sh.example.loudify@1")
                && ModuleReference::is_reference("a.b@nonsense")
        );
        assert!(
            !ModuleReference::is_reference("hello.wasm")
                && !ModuleReference::is_reference("dir/hello@1.wasm")
        );
    }
}
