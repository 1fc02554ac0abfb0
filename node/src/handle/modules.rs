//! Publishing, yanking and resolving named WebAssembly modules.

use swarm_api::format_error_chain;
use swarm_jobfile::{ModuleReference, ModuleReferenceError, check_extensions, resolve};
use swarm_protocol::modules::{
    MODULE_FACT_VERSION, ModuleRegistry, ModuleRegistryEntry, ModuleVersion, ModuleVersionMetadata,
    SignedModuleRegistryEntry,
};
use swarm_protocol::{Event, Hash, Query, QueryResponse};

use crate::blocking::blocking;
use crate::core::clock::unix_ms;
use crate::handle::bundling::SubmissionBlobGuard;
use crate::handle::{NodeHandle, UserRequestError};

impl NodeHandle {
    /// Publishes a locally stored module, signed with this node's key. Returns once the module and
    /// its record are replicated.
    pub(crate) async fn publish_module(
        &self,
        mut record: ModuleVersionMetadata,
    ) -> Result<ModuleVersion, UserRequestError> {
        record.format = MODULE_FACT_VERSION;
        record.id.publisher = self.node();
        record.published_unix_ms = unix_ms();
        let blobs = self.blobs.clone();
        let wasm = record.wasm;
        let mut guard = SubmissionBlobGuard::new(self);
        guard.add_uploads([wasm]);
        record.len = blocking(move || blobs.verify(wasm)).await?;
        let id = record.id.clone();
        self.publish_module_fact(&ModuleRegistryEntry::Published(record))
            .await?;
        Ok(id)
    }

    /// Signs a statement that publishes or yanks a module version, and adds it to the swarm's
    /// module registry. Returns once it is replicated.
    pub(crate) async fn publish_module_fact(
        &self,
        fact: &ModuleRegistryEntry,
    ) -> Result<(), UserRequestError> {
        let fact = SignedModuleRegistryEntry::sign(fact, self.identity.signing_key())?;
        Ok(self
            .commands
            .execute(|token| Event::PublishModule { token, fact })
            .await?)
    }

    /// Returns the published versions of `name`, merged from this node and all responding nodes. An
    /// empty name returns this node's whole registry.
    pub(crate) async fn modules(&self, name: &str) -> Result<ModuleRegistry, UserRequestError> {
        let mut registry = ModuleRegistry::default();
        if let QueryResponse::Modules(facts) =
            self.commands.query(Query::Modules(name.into())).await?
        {
            for fact in facts {
                registry.join(fact)?;
            }
        }
        Ok(registry)
    }

    /// Resolves a module reference such as `sh.example.loudify@1` to the module's hash.
    pub(super) async fn resolve_module(&self, name: &str) -> Result<Hash, String> {
        let reference: ModuleReference = name
            .parse()
            .map_err(|error: ModuleReferenceError| error.to_string())?;
        let registry = self
            .modules(&reference.name)
            .await
            .map_err(|error| format_error_chain(&error))?;
        resolve(&registry, &reference)
            .and_then(|record| check_extensions(name, &record.extensions).map(|()| record.wasm))
            .map_err(|error| error.to_string())
    }
}
