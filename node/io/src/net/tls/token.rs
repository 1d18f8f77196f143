//! Join tokens, which let a node join a cluster that uses TLS between nodes.
//!
//! A token has the form `dcj1-FINGERPRINT-SECRET`, with both parts in hex. The fingerprint lets the new node verify the
//! cluster's root certificate. The secret proves to the cluster that the node was invited.

use super::authority::ClusterKey;
use super::authority::fingerprint;
use dcache_base::error::ConfigError;
use dcache_base::paths::expand_dir;
use dcache_cluster::metadata::authority::Authority;
use dcache_protocol::encoding::to_hex;
use dcache_protocol::{Addresses, NodeId};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::path::PathBuf;

const KIND: &str = "dcj1";

/// Length of the random secret in bytes.
const SECRET_BYTES: usize = 16;

/// Maximum number of bytes read from a token file. It leaves room for whitespace that an editor may add.
const FILE_BYTES_MAX: u64 = 1 << 10;

/// A parsed join token. The token is shown only once, to the operator who created it.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinSecret {
    /// SHA-256 fingerprint of the root certificate, as hex.
    pub fingerprint: String,
    /// The random secret, as hex.
    pub secret: String,
}

impl JoinSecret {
    /// Generates a token for the cluster whose PEM root certificate is `root`.
    pub fn new(root: &str) -> JoinSecret {
        let mut secret = [0; SECRET_BYTES];
        rand::fill(&mut secret);
        JoinSecret { fingerprint: fingerprint(root), secret: to_hex(&secret) }
    }

    /// Formats the token as `dcj1-FINGERPRINT-SECRET`.
    pub fn text(&self) -> String {
        format!("{KIND}-{}-{}", self.fingerprint, self.secret)
    }

    /// Parses a token, ignoring surrounding whitespace.
    pub fn parse(text: &str) -> Result<JoinSecret, String> {
        let is_hex = |text: &str, bytes: usize| text.len() == 2 * bytes && text.bytes().all(|b| b.is_ascii_hexdigit());
        match text.trim().split('-').collect::<Vec<_>>()[..] {
            [KIND, fingerprint, secret] if is_hex(fingerprint, 32) && is_hex(secret, SECRET_BYTES) => {
                Ok(JoinSecret { fingerprint: fingerprint.to_lowercase(), secret: secret.to_lowercase() })
            }
            [KIND, ..] => Err("the token is truncated or corrupt".into()),
            _ => Err(format!("a join token must start with {KIND}-")),
        }
    }

    /// Reads a token from a file, expanding a leading `~` in the path.
    pub fn from_file(path: PathBuf) -> Result<JoinSecret, ConfigError> {
        let path = expand_dir(path)?;
        let wrong = |why: String| {
            ConfigError::usage(format!("cannot read a join token from {}", path.display()))
                .why(why)
                .hint("create one on a cluster node: dcache cluster token create > FILE")
        };
        let file = std::fs::File::open(&path).map_err(|error| wrong(error.to_string()))?;
        let text = dcache_base::text::read(file, FILE_BYTES_MAX).map_err(|error| wrong(error.to_string()))?;
        JoinSecret::parse(&text).map_err(wrong)
    }
}

/// Returns the SHA-256 hash under which the cluster stores a token's secret, as hex.
pub fn hash_of(secret: &str) -> String {
    to_hex(&Sha256::digest(secret.as_bytes()))
}

/// The cluster identity and CA that a new node receives in exchange for its token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Enrollment {
    /// The cluster's ID.
    pub cluster: NodeId,
    /// The cluster CA.
    pub authority: Authority,
    /// The cluster key, which decrypts the CA's private key.
    pub key: ClusterKey,
    /// The known addresses of the cluster's nodes.
    pub known: BTreeMap<NodeId, Addresses>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trips_and_rejects_truncated_input() {
        let token = JoinSecret { fingerprint: "ab".repeat(32), secret: "01".repeat(16) };
        assert!(JoinSecret::parse(&format!("{}\n", token.text())) == Ok(token.clone()));
        for wrong in ["", "secret", "dcj1-ab-01", &token.text()[..90]] {
            assert!(JoinSecret::parse(wrong).is_err(), "{wrong}");
        }
    }
}
