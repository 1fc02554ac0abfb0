//! The node's secrets, which are passed to commands as environment variables.
//!
//! Invariants:
//! - A secret is held only in memory, and is passed only to the sandbox of a stage that requests
//!   it.
//! - The node's role is checked each time a stage is prepared, since a node learns its role only
//!   when it joins.
//!
//! See also: `swarm_protocol::admission` decides which nodes may hold secrets; `cli::secrets` reads
//! the values.

use std::collections::BTreeMap;
use std::sync::Arc;

use swarm_protocol::admission::{NodeAdmissionState, SecretsRefused};
use swarm_protocol::{EnvName, EnvValue, SecretName};
use tokio::sync::watch;

/// The secrets of a node. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct NodeSecrets {
    values: Arc<BTreeMap<SecretName, EnvValue>>,
    /// `None` on a node without networking, which runs only its own user's jobs.
    admission: Option<watch::Receiver<Arc<NodeAdmissionState>>>,
}

/// Why a stage does not get its secrets on this node.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SecretUnavailable {
    #[error("this node does not have the secret `{0}` (swarm start --secret {0})")]
    Missing(SecretName),
    #[error(transparent)]
    Refused(#[from] SecretsRefused),
}

impl NodeSecrets {
    /// Creates a set of secrets that are available only while `admission` permits.
    pub(crate) fn new(
        values: BTreeMap<SecretName, EnvValue>,
        admission: Option<watch::Receiver<Arc<NodeAdmissionState>>>,
    ) -> Self {
        Self {
            values: Arc::new(values),
            admission,
        }
    }

    /// Fails if this node has secrets but is not permitted to hold them.
    pub(crate) fn check(&self) -> Result<(), SecretsRefused> {
        match &self.admission {
            Some(admission) if !self.values.is_empty() => admission.borrow().check_secrets(),
            _ => Ok(()),
        }
    }

    /// Waits until [`Self::check`] fails, which may be never.
    pub(crate) async fn wait_until_refused(self) -> SecretsRefused {
        if let Some(mut admission) = self.admission.clone() {
            loop {
                if let Err(refusal) = self.check() {
                    return refusal;
                }
                if admission.changed().await.is_err() {
                    break; // the node is stopping
                }
            }
        }
        std::future::pending().await
    }

    /// The environment variables for a stage that requests these secrets.
    pub(super) fn variables(
        &self,
        names: &[SecretName],
    ) -> Result<Vec<(EnvName, EnvValue)>, SecretUnavailable> {
        let variable = |name: &SecretName| {
            self.check()?;
            let value = self
                .values
                .get(name)
                .ok_or_else(|| SecretUnavailable::Missing(name.clone()))?;
            Ok((name.variable(), value.clone()))
        };
        names.iter().map(variable).collect()
    }
}

#[cfg(test)]
mod tests {
    use ed25519_dalek::SigningKey;

    use super::*;

    /// A task may be granted between a change of the node's role and the resulting shutdown.
    #[test]
    fn secrets_are_withheld_while_the_node_may_not_hold_them() {
        let names: [SecretName; 1] = ["TOKEN".parse().unwrap()];
        let values = BTreeMap::from([(names[0].clone(), EnvValue::from_static("value"))]);
        let open = watch::Sender::new(Arc::new(NodeAdmissionState::new(
            SigningKey::from_bytes(&[1; 32]),
            None,
        )));
        let secrets = NodeSecrets::new(values, Some(open.subscribe()));
        assert_eq!(
            secrets.variables(&names),
            Err(SecretsRefused::OpenSwarm.into())
        );
        assert_eq!(secrets.variables(&[]), Ok(Vec::new()));
    }
}
