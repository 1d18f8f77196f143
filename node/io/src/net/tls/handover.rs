//! Encrypts the cluster key for one node, with a secret from an X25519 key exchange.
//!
//! The exchange authenticates neither side, so it must run inside an authenticated connection.

use super::authority::ClusterKey;
use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use dcache_protocol::NodeId;
use dcache_protocol::encoding::{from_hex, to_hex};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The receiving side of a key transfer. Its private key exists only in this process's memory.
pub struct Receiver(PrivateKey);

/// A cluster key encrypted for one [`Receiver`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SealedKey {
    /// The sender's public key, as hex.
    from: String,
    sealed: String,
}

impl Receiver {
    /// Generates a new X25519 key pair.
    pub fn new() -> Result<Receiver, String> {
        PrivateKey::generate(&X25519).map(Receiver).map_err(|_| "cannot generate a key for the key exchange".into())
    }

    /// Returns the public key as hex.
    pub fn public(&self) -> Result<String, String> {
        public_of(&self.0)
    }

    /// Decrypts a cluster key. Returns `None` if it was encrypted for another process or another cluster.
    pub fn open(&self, sealed: &SealedKey, cluster: NodeId) -> Option<ClusterKey> {
        let common = common_key(&self.0, &sealed.from, &self.public().ok()?, &sealed.from)?;
        ClusterKey::of(&from_hex(&common.open(&sealed.sealed, cluster)?)?)
    }
}

/// Encrypts `key` for the receiver whose hex-encoded public key is `public`.
pub fn seal_for(public: &str, key: &ClusterKey, cluster: NodeId) -> Result<SealedKey, String> {
    let mine = Receiver::new()?.0;
    let from = public_of(&mine)?;
    let common = common_key(&mine, public, public, &from).ok_or("the other node sent an invalid public key")?;
    Ok(SealedKey { sealed: common.seal(&to_hex(key.bytes()), cluster)?, from })
}

fn public_of(key: &PrivateKey) -> Result<String, String> {
    let public = key.compute_public_key().map_err(|_| "cannot compute the public key".to_string())?;
    Ok(to_hex(public.as_ref()))
}

/// Derives the shared encryption key. Both public keys are hashed into it, which binds it to this exchange.
fn common_key(mine: &PrivateKey, other: &str, receiver: &str, sender: &str) -> Option<ClusterKey> {
    let other = UnparsedPublicKey::new(&X25519, from_hex(other)?);
    let digest = |secret: &[u8]| {
        let parts = [b"dcache cluster key", secret, receiver.as_bytes(), sender.as_bytes()];
        Ok(parts.iter().fold(Sha256::new(), |hash, part| hash.chain_update(part)).finalize())
    };
    agree(mine, other, (), digest).ok().and_then(|digest| ClusterKey::of(&digest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_intended_receiver_decrypts_key() {
        let (cluster, key) = (NodeId(7), ClusterKey::random());
        let [receiver, other] = [(); 2].map(|()| Receiver::new().expect("a receiver"));
        let sealed = seal_for(&receiver.public().expect("a key"), &key, cluster).expect("sealed");
        assert!(receiver.open(&sealed, cluster) == Some(key.clone()));
        assert!(receiver.open(&sealed, NodeId(8)).is_none() && other.open(&sealed, cluster).is_none());
        assert!(!format!("{sealed:?}").contains(&to_hex(key.bytes())));
        assert!(seal_for("no key", &key, cluster).is_err());
    }
}
