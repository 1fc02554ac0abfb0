//! Bearer tokens, which authenticate clients that connect over TCP rather than the Unix socket.
//!
//! Another program may have taken over the node's port, so a client can ask the node to prove that
//! it knows a token before sending it. `GET /proof/NAME/NONCE` returns the SHA-256 of `KEY NONCE
//! HOST`. NAME and KEY are the two halves of the token's SHA-256, which only the client and the
//! node know, and HOST is the address that the client used. A program that relays the challenge to
//! the node gets a proof for the node's address, not for its own.
//!
//! Invariants:
//! - Only hashes of tokens are stored, in memory and on disk.
//! - A revoked or expired token is rejected from the next request on.
//! - Creating or revoking a token is acknowledged only after the change is on disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use swarm_api::view::{ApiTokenListEntry, CreateApiTokenRequest, CreatedApiToken};
use swarm_api::{ApiError, ErrorCode, replace_file_durably};

use crate::core::clock::{rfc3339, unix_ms};
use crate::network::random;

/// Name of the token file in the data directory.
pub(super) const FILE_NAME: &str = "tokens.json";
/// Maximum number of unexpired tokens per node.
const TOKENS_MAX: usize = 1000;
/// Length limit of a token's name.
pub(super) const NAME_BYTES_MAX: usize = 255;
/// The prefix by which people and secret scanners recognise a token.
pub(super) const TOKEN_PREFIX: &str = "swarm_";
/// The prefix of a one-time token, which must be exchanged for a regular one.
const ONE_TIME_TOKEN_PREFIX: &str = "swarm_once_";
/// Lifetime of a one-time token: long enough to copy a URL to another window.
const ONE_TIME_TOKEN_TTL: Duration = Duration::from_mins(10);
/// Number of leading hex digits of a token's hash that form its public id.
const ID_DIGITS: usize = 12;
/// The number of hex digits that identify a token in `GET /proof/NAME/NONCE`: NAME is the first
/// half of the token's SHA-256.
const PROOF_NAME_DIGITS: usize = 32;

/// A node's API tokens, persisted in its data directory. Cheap to clone.
#[derive(Clone)]
pub(super) struct TokenStore {
    path: PathBuf,
    // Held during a lookup, or during an update and its disk write, which runs on a blocking
    // thread.
    pub(super) records: Arc<Mutex<Vec<ApiTokenRecord>>>,
}

impl TokenStore {
    /// Loads the tokens from a data directory. Performs blocking I/O.
    pub(super) fn open(data: &Path) -> io::Result<Self> {
        let path = data.join(FILE_NAME);
        let records = match std::fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(error),
        };
        Ok(Self {
            path,
            records: Arc::new(Mutex::new(records)),
        })
    }

    /// Returns the record of the token that a client presented, if the token is valid.
    pub(super) fn find(&self, presented: &str) -> Option<ApiTokenRecord> {
        let presented_hash = blake3::hash(presented.as_bytes());
        // `blake3::Hash` compares in constant time.
        let is_match = |token: &&ApiTokenRecord| {
            blake3::Hash::from_hex(&token.hash).is_ok_and(|hash| hash == presented_hash)
        };
        self.records
            .lock()
            .iter()
            .find(is_match)
            .filter(|token| token.is_valid())
            .cloned()
    }

    /// Computes the proof that this node knows the token identified by `name`.
    ///
    /// A process that has taken this node's former port can relay a challenge just like a tunnel.
    /// So a forwarded challenge is answered only for a session that has begun through one.
    pub(super) fn prove(
        &self,
        name: &str,
        nonce: &str,
        host: &str,
        is_forwarded: bool,
    ) -> Option<String> {
        let records = self.records.lock();
        let is_provable =
            |token: &&ApiTokenRecord| !is_forwarded || token.once || token.is_forwarded;
        let valid = records
            .iter()
            .filter(|token| token.is_valid())
            .filter(is_provable);
        let mut halves = valid.filter_map(|token| token.proof.split_at_checked(PROOF_NAME_DIGITS));
        let (_, key) = halves.find(|(known, _)| *known == name)?;
        Some(sha256(&format!("{key} {nonce} {host}")))
    }

    /// Creates a token and returns the only plaintext copy of its secret. Performs blocking I/O.
    pub(super) fn create(
        &self,
        request: CreateApiTokenRequest,
        expires_unix_ms: Option<u64>,
    ) -> Result<CreatedApiToken, ApiError> {
        let plaintext = generate_secret(if request.once {
            ONE_TIME_TOKEN_PREFIX
        } else {
            TOKEN_PREFIX
        })?;
        let token = ApiTokenRecord {
            name: request.name,
            hash: hash(&plaintext),
            proof: sha256(&plaintext),
            read_only: request.read_only,
            created_unix_ms: unix_ms(),
            expires_unix_ms,
            once: request.once,
            user: request.user,
            local_only: request.local_only,
            is_forwarded: false,
        };
        let item = token.to_item();
        self.change(|tokens| {
            if tokens.len() >= TOKENS_MAX {
                let message = format!("this node has reached the limit of {TOKENS_MAX} tokens");
                return Err(ApiError::new(ErrorCode::Failed, message).hint(
                    "find an unused token with `swarm token ls`, then run `swarm token revoke ID`",
                ));
            }
            tokens.push(token);
            Ok(())
        })?;
        Ok(CreatedApiToken {
            item,
            token: plaintext,
        })
    }

    /// Turns a one-time token into a regular one by replacing its secret. Performs blocking I/O.
    pub(super) fn exchange(
        &self,
        old: &ApiTokenRecord,
        is_forwarded: bool,
    ) -> Result<CreatedApiToken, ApiError> {
        let plaintext = generate_secret(TOKEN_PREFIX)?;
        let item = self.change(|tokens| {
            let used = || {
                ApiError::new(
                    ErrorCode::NotAllowed,
                    "this token has already been exchanged",
                )
                .hint("run `swarm ui` to get a new link")
            };
            let token = tokens
                .iter_mut()
                .find(|token| token.once && token.hash == old.hash)
                .ok_or_else(used)?;
            (token.hash, token.proof, token.once) = (hash(&plaintext), sha256(&plaintext), false);
            token.is_forwarded = is_forwarded;
            Ok(token.to_item())
        })?;
        Ok(CreatedApiToken {
            item,
            token: plaintext,
        })
    }

    /// Revokes the token with this id. Performs blocking I/O.
    pub(super) fn revoke(&self, id: &str) -> Result<(), ApiError> {
        self.change(|tokens| {
            let index = tokens.iter().position(|token| token.id() == id);
            let not_found = || {
                ApiError::new(ErrorCode::NotFound, format!("there is no token `{id}`"))
                    .hint("run `swarm token ls` to list the tokens")
            };
            tokens.remove(index.ok_or_else(not_found)?);
            Ok(())
        })
    }

    /// Applies a change to the tokens. It takes effect only after it has been written to disk.
    fn change<T>(
        &self,
        change: impl FnOnce(&mut Vec<ApiTokenRecord>) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let mut records = self.records.lock();
        let mut tokens: Vec<ApiTokenRecord> = records
            .iter()
            .filter(|token| token.is_valid())
            .cloned()
            .collect();
        let changed = change(&mut tokens)?;
        self.write(&tokens).map_err(|error| {
            ApiError::with_cause(ErrorCode::Failed, "failed to write the token file", &error)
        })?;
        *records = tokens;
        Ok(changed)
    }

    /// Atomically replaces the token file. Only its owner can read it.
    fn write(&self, tokens: &[ApiTokenRecord]) -> io::Result<()> {
        replace_file_durably(&self.path, &serde_json::to_vec(tokens)?, 0o600)
    }
}

/// A token's stored metadata and hashes, without the secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ApiTokenRecord {
    name: String,
    /// The token's BLAKE3 hash, in hex.
    hash: String,
    /// The token's SHA-256 in hex, with which the node proves to a client that it knows the token.
    /// Browsers can compute this hash. Its first half identifies the token in the client's
    /// challenge, and its second half is the secret key of the response.
    proof: String,
    /// Whether the token allows only `GET` requests.
    pub(super) read_only: bool,
    created_unix_ms: u64,
    pub(super) expires_unix_ms: Option<u64>,
    /// Whether this is a short-lived token that can only be exchanged for a regular one.
    #[serde(default)]
    pub(super) once: bool,
    /// The uid of the only local user who may exchange the token.
    #[serde(default)]
    pub(super) user: Option<u32>,
    /// Whether that also rules out proxies and other machines.
    #[serde(default)]
    pub(super) local_only: bool,
    /// Whether the token was exchanged through a forwarded port.
    #[serde(default)]
    is_forwarded: bool,
}

impl ApiTokenRecord {
    /// Returns the token's public id, as listed by `swarm token ls`.
    pub(super) fn id(&self) -> &str {
        &self.hash[..ID_DIGITS.min(self.hash.len())]
    }

    pub(super) fn is_valid(&self) -> bool {
        let exchange_by = self
            .created_unix_ms
            .saturating_add(ONE_TIME_TOKEN_TTL.as_millis() as u64);
        let deadlines = self
            .expires_unix_ms
            .into_iter()
            .chain(self.once.then_some(exchange_by));
        deadlines.min().is_none_or(|deadline| unix_ms() < deadline)
    }

    pub(super) fn to_item(&self) -> ApiTokenListEntry {
        ApiTokenListEntry {
            id: self.id().into(),
            name: self.name.clone(),
            read_only: self.read_only,
            created: rfc3339(self.created_unix_ms),
            expires: self.expires_unix_ms.map(rfc3339),
        }
    }
}

/// Generates a random plaintext token with the given prefix.
fn generate_secret(prefix: &str) -> Result<String, ApiError> {
    let secret = random::<32>();
    let secret = secret.map_err(|error| {
        ApiError::with_cause(
            ErrorCode::Failed,
            "failed to generate random bytes for a token",
            &error,
        )
    });
    Ok(format!("{prefix}{}", hex::encode(secret?)))
}

fn hash(plaintext: &str) -> String {
    blake3::hash(plaintext.as_bytes()).to_hex().to_string()
}

fn sha256(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(name: &str) -> CreateApiTokenRequest {
        CreateApiTokenRequest {
            name: name.into(),
            ..CreateApiTokenRequest::default()
        }
    }

    #[test]
    fn token_revocation_and_expiry_survive_restart() {
        let data = tempfile::tempdir().unwrap();
        let tokens = TokenStore::open(data.path()).unwrap();
        let valid = tokens.create(request("a"), None).unwrap();
        let revoked = tokens.create(request("b"), None).unwrap();
        let expired = tokens.create(request("c"), Some(unix_ms())).unwrap();
        tokens.revoke(&revoked.item.id).unwrap();
        assert_eq!(
            tokens.revoke(&revoked.item.id).unwrap_err().code,
            ErrorCode::NotFound
        );
        for tokens in [tokens, TokenStore::open(data.path()).unwrap()] {
            assert_eq!(tokens.find(&valid.token).unwrap().name, "a");
            assert!(
                [&revoked.token, &expired.token, "", "swarm_"]
                    .iter()
                    .all(|token| tokens.find(token).is_none())
            );
        }
        let stored = std::fs::read_to_string(data.path().join(FILE_NAME)).unwrap();
        assert!(!stored.contains(&valid.token[TOKEN_PREFIX.len()..]));
    }

    #[test]
    fn revocation_of_the_last_token_survives_restart() {
        let data = tempfile::tempdir().unwrap();
        let tokens = TokenStore::open(data.path()).unwrap();
        let only = tokens.create(request("a"), None).unwrap();
        tokens.revoke(&only.item.id).unwrap();
        let reopened = TokenStore::open(data.path()).unwrap();
        assert!(reopened.find(&only.token).is_none());
    }

    #[test]
    fn one_time_token_can_be_exchanged_only_once() {
        let data = tempfile::tempdir().unwrap();
        let tokens = TokenStore::open(data.path()).unwrap();
        let once = tokens
            .create(
                CreateApiTokenRequest {
                    once: true,
                    ..request("ui")
                },
                None,
            )
            .unwrap();
        let found = tokens.find(&once.token).unwrap();
        let regular = tokens.exchange(&found, false).unwrap();
        assert_eq!(
            tokens.exchange(&found, false).unwrap_err().code,
            ErrorCode::NotAllowed
        );
        assert!(tokens.find(&once.token).is_none() && !tokens.find(&regular.token).unwrap().once);
        assert_eq!(tokens.records.lock().len(), 1);
    }
}
