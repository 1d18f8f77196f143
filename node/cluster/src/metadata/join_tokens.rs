//! Join tokens, which admit new nodes to a cluster with encrypted peer connections.
//!
//! A token is identified by the hash of its secret, and is valid for a limited time and number of nodes. Expired and
//! exhausted tokens are kept for a while, so that errors can distinguish them from unknown tokens.

use super::{ChangeRefused, Metadata};
use dcache_protocol::NodeId;
use dcache_protocol::tls::TlsMode;
use serde::{Deserialize, Serialize};

/// Maximum number of stored join tokens. At the limit, a new token replaces the oldest expired or exhausted one.
pub const TOKENS_MAX: usize = 100;

/// Maximum number of nodes that one token can admit.
pub const USES_MAX: u16 = 1000;

/// Length of a hash in hexadecimal digits.
const HASH_DIGITS: usize = 64;

/// A join token as stored in the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinTokenRecord {
    /// The hex-encoded SHA-256 hash of the token's secret.
    pub hash: String,
    /// The expiry time, as a Unix time in milliseconds.
    pub expires_unix_ms: u64,
    /// The number of nodes that the token can admit.
    pub uses: u16,
    /// The number of nodes that have used the token.
    pub used: u16,
    /// Nodes that obtained a certificate with this token but are not members yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub awaited: Vec<NodeId>,
}

impl JoinTokenRecord {
    /// Returns whether the token has expired or has no uses left.
    pub fn is_over(&self, now_unix_ms: u64) -> bool {
        self.used >= self.uses || self.expires_unix_ms <= now_unix_ms
    }
}

/// A change to the cluster's join tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum JoinTokenChange {
    /// Creates a token.
    Create {
        /// The hex-encoded SHA-256 hash of the token's secret.
        hash: String,
        /// The expiry time, as a Unix time in milliseconds.
        expires_unix_ms: u64,
        /// The number of nodes that the token can admit.
        uses: u16,
    },
    /// Redeems a token for one node.
    Use {
        /// The hex-encoded SHA-256 hash of the presented secret.
        hash: String,
        /// The joining node.
        node: NodeId,
    },
}

impl Metadata {
    /// Returns whether certificates of `node` are accepted: it is a member, or has redeemed a join token.
    pub fn admits(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node) || self.tokens.iter().any(|token| token.awaited.contains(&node))
    }

    pub(super) fn change_tokens(&mut self, change: &JoinTokenChange, now_unix_ms: u64) -> Result<(), ChangeRefused> {
        let invalid = |why: &str| Err(ChangeRefused::Invalid(why.into()));
        match change {
            JoinTokenChange::Create { .. } if self.links() != TlsMode::Required => {
                invalid("peer encryption is not required yet, so nodes join without a token")
            }
            JoinTokenChange::Create { hash, expires_unix_ms, uses } => {
                if hash.len() != HASH_DIGITS || !(1..=USES_MAX).contains(uses) {
                    return Err(ChangeRefused::Invalid(format!(
                        "a join token must allow between 1 and {USES_MAX} nodes"
                    )));
                }

                if self.tokens.len() >= TOKENS_MAX {
                    let over = self.tokens.iter().position(|token| token.is_over(now_unix_ms));
                    let Some(over) = over else { return invalid("too many join tokens are still valid") };
                    self.tokens.remove(over);
                }

                self.tokens.push(JoinTokenRecord {
                    hash: hash.clone(),
                    expires_unix_ms: *expires_unix_ms,
                    uses: *uses,
                    used: 0,
                    awaited: Vec::new(),
                });
                Ok(())
            }
            JoinTokenChange::Use { hash, node } => {
                let is_member = self.nodes.contains_key(node);
                let Some(token) = self.tokens.iter_mut().find(|token| token.hash == *hash) else {
                    return invalid("unknown join token");
                };
                if is_member || token.awaited.contains(node) {
                    return Err(ChangeRefused::NoChange);
                }
                if token.used >= token.uses {
                    return invalid("the join token has no uses left");
                }
                if token.expires_unix_ms <= now_unix_ms {
                    return invalid("the join token has expired");
                }

                token.used += 1;
                token.awaited.push(*node);
                Ok(())
            }
        }
    }

    /// Removes `node` from the tokens' pending lists. From now on it is admitted only while it is a member.
    pub(super) fn note_joined(&mut self, node: NodeId) {
        for token in &mut self.tokens {
            token.awaited.retain(|awaited| *awaited != node);
        }
    }
}
