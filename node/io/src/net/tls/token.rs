//! The token with which a node joins a cluster whose links are encrypted: `dcj1-FINGERPRINT-SECRET`, in hexadecimal digits. By the first part
//! the newcomer knows the cluster's root, by the second the cluster knows that somebody asked the newcomer in.

use super::authority::ClusterKey;
use super::authority::fingerprint;
use crate::error::ConfigError;
use crate::sys::paths::expand_dir;
use dcache_cluster::metadata::authority::Authority;
use dcache_protocol::encoding::to_hex;
use dcache_protocol::{Addresses, NodeId};
use rand::RngCore;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::io::Read;
use std::path::PathBuf;

const KIND: &str = "dcj1";

/// Random bytes of a secret.
const SECRET_BYTES: usize = 16;

/// More than any token with what editors add to it.
const FILE_BYTES_MAX: u64 = 1 << 10;

/// It is never shown but once, to whoever made it.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinSecret {
    /// Of the root's certificate.
    pub fingerprint: String,
    pub secret: String,
}

impl JoinSecret {
    /// A new one for the cluster with this root.
    pub fn new(root: &str) -> JoinSecret {
        let mut secret = [0; SECRET_BYTES];
        rand::thread_rng().fill_bytes(&mut secret);
        JoinSecret { fingerprint: fingerprint(root), secret: to_hex(&secret) }
    }

    pub fn text(&self) -> String {
        format!("{KIND}-{}-{}", self.fingerprint, self.secret)
    }

    pub fn parse(text: &str) -> Result<JoinSecret, String> {
        let is_hex = |text: &str, bytes: usize| text.len() == 2 * bytes && text.bytes().all(|b| b.is_ascii_hexdigit());
        match text.trim().split('-').collect::<Vec<_>>()[..] {
            [KIND, fingerprint, secret] if is_hex(fingerprint, 32) && is_hex(secret, SECRET_BYTES) => {
                Ok(JoinSecret { fingerprint: fingerprint.to_lowercase(), secret: secret.to_lowercase() })
            }
            [KIND, ..] => Err("the token is cut off or changed".into()),
            _ => Err(format!("a token to join with begins with {KIND}-")),
        }
    }

    pub fn from_file(path: PathBuf) -> Result<JoinSecret, ConfigError> {
        let path = expand_dir(path)?;
        let wrong = |why: String| {
            ConfigError::usage(format!("no token in {}", path.display()))
                .why(why)
                .hint("make one at a node of the cluster: dcache cluster token create > FILE")
        };
        let mut text = String::new();
        let file = std::fs::File::open(&path).map_err(|error| wrong(error.to_string()))?;
        file.take(FILE_BYTES_MAX).read_to_string(&mut text).map_err(|error| wrong(error.to_string()))?;
        JoinSecret::parse(&text).map_err(wrong)
    }
}

/// By which the cluster knows a secret.
pub fn hash_of(secret: &str) -> String {
    to_hex(&Sha256::digest(secret.as_bytes()))
}

/// The cluster identity and CA that a new node receives in exchange for its token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Enrollment {
    pub cluster: NodeId,
    pub authority: Authority,
    pub key: ClusterKey,
    pub known: BTreeMap<NodeId, Addresses>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_reads_back_and_one_that_is_cut_off_is_none() {
        let token = JoinSecret { fingerprint: "ab".repeat(32), secret: "01".repeat(16) };
        assert!(JoinSecret::parse(&format!("{}\n", token.text())) == Ok(token.clone()));
        for wrong in ["", "secret", "dcj1-ab-01", &token.text()[..90]] {
            assert!(JoinSecret::parse(wrong).is_err(), "{wrong}");
        }
    }
}
