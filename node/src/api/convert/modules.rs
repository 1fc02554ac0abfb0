//! Builds the API responses about published modules.

use std::collections::BTreeMap;

use swarm_api::view::PublishedModuleInfo;
use swarm_protocol::modules::{ModuleRegistry, ModuleVersionMetadata, PublishedModuleVersion};

use crate::core::clock::rfc3339;

pub(in crate::api) fn module_item(
    registry: &ModuleRegistry,
    record: &ModuleVersionMetadata,
) -> PublishedModuleInfo {
    let id = &record.id;
    let version = registry.version(&id.name, &id.version);
    PublishedModuleInfo {
        name: id.name.clone(),
        version: id.version.clone(),
        publisher: id.publisher.to_hex(),
        wasm: record.wasm.to_hex(),
        len_bytes: record.len,
        description: record.description.clone(),
        extensions: record.extensions.clone(),
        permissions: record.permissions.clone(),
        published: rfc3339(record.published_unix_ms),
        yanked: version.is_some_and(|version| version.yanked),
        disputed: version.is_some_and(PublishedModuleVersion::is_disputed),
    }
}

/// Lists every version in a registry, with one item per distinct module hash.
pub(in crate::api) fn module_items(registry: &ModuleRegistry) -> Vec<PublishedModuleInfo> {
    let modules = registry.versions().flat_map(|(_, version)| {
        let modules: BTreeMap<_, _> = version
            .records
            .values()
            .rev()
            .map(|record| (record.wasm, record))
            .collect();
        modules.into_values()
    });
    modules
        .map(|record| module_item(registry, record))
        .collect()
}
