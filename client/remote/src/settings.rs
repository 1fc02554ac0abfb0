//! The environment variables and limits that a [`RemoteClient`](crate::RemoteClient) obeys.

use std::collections::BTreeMap;
use std::env;
use std::path::PathBuf;
use std::time::Duration;

/// The size beyond which the least recently used downloads are deleted.
const CACHE_BYTES_MAX: u64 = 20 << 30;
/// Long enough for a server to restart, and well within the 15 minutes for which S3 accepts a signature.
const RETRY_WAIT_MAX: Duration = Duration::from_secs(3 * 60);

/// The configuration of a [`RemoteClient`](crate::RemoteClient).
// Not `Debug`, because the variables contain credentials.
#[derive(Clone)]
pub struct RemoteSettings {
    /// Environment variables, such as `HOME`, `DOCKER_CONFIG`, `SSL_CERT_FILE` and `AWS_*`. Proxies
    /// are always taken from the process's own environment.
    pub variables: BTreeMap<String, String>,
    /// The cache's size limit. Files that were used in the last few hours are kept regardless.
    pub cache_bytes_max: u64,
    /// How long the pauses between the attempts at one transfer may take in total.
    pub retry_wait_max: Duration,
}

impl RemoteSettings {
    /// The process's environment variables, and the default limits.
    pub fn from_environment() -> Self {
        let variables = env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        Self {
            variables: variables.collect(),
            cache_bytes_max: CACHE_BYTES_MAX,
            retry_wait_max: RETRY_WAIT_MAX,
        }
    }

    /// A variable's value. An empty variable counts as unset.
    pub(crate) fn variable(&self, name: &str) -> Option<&str> {
        let value = self.variables.get(name)?;
        (!value.is_empty()).then_some(value)
    }

    pub(crate) fn path(&self, variable: &str) -> Option<PathBuf> {
        self.variable(variable).map(PathBuf::from)
    }

    pub(crate) fn in_home(&self, relative: &str) -> Option<PathBuf> {
        Some(self.path("HOME")?.join(relative))
    }
}
