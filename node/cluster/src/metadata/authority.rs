//! The cluster CA, with which nodes authenticate each other, and the TLS mode of peer connections.
//!
//! Read access to the metadata does not give control of the CA. The root's private key is stored encrypted with the
//! cluster key, which each node keeps in a separate file. Decryption happens outside this crate.

use super::{ChangeRefused, Metadata};
use dcache_protocol::NodeId;
use dcache_protocol::operation::OperationKind;
use dcache_protocol::tls::{NEW_ROOT, TlsMode};
use serde::{Deserialize, Serialize};

/// Maximum size of a certificate or encrypted key. With P-256, each takes a few hundred bytes.
const TEXT_BYTES_MAX: usize = 8 << 10;

/// The cluster CA and the state of its rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Authority {
    /// The root certificate in PEM format.
    pub root: String,
    /// The root's private key, encrypted with the cluster key and hex-encoded.
    pub sealed_key: String,
    /// The TLS mode of peer connections:
    ///
    /// - `off`: connections are unencrypted while nodes obtain their certificates.
    /// - `optional`: nodes open encrypted connections and accept both kinds.
    /// - `required`: nodes accept only encrypted connections.
    #[serde(default)]
    pub links: TlsMode,
    /// The CA rotation in progress, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewal: Option<Renewal>,
}

/// The stage of a CA rotation. Every node trusts a root before any node presents a certificate from it, and for as long
/// as any node might.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Renewal {
    /// A new root has been requested but not created yet.
    Wanted,
    /// Nodes trust both roots, and obtain the key for the new one.
    Next {
        /// The new root certificate in PEM format.
        root: String,
        /// The new root's encrypted private key.
        sealed_key: String,
    },
    /// The new root is active, and nodes issue themselves certificates from it. The previous root is still trusted.
    Before {
        /// The previous root certificate in PEM format.
        root: String,
    },
}

impl Authority {
    /// Returns the newest encrypted root key, which every node must be able to decrypt.
    pub fn newest_key(&self) -> &str {
        match &self.renewal {
            Some(Renewal::Next { sealed_key, .. }) => sealed_key,
            _ => &self.sealed_key,
        }
    }

    /// Returns the trusted root certificates.
    pub fn roots(&self) -> impl Iterator<Item = &str> {
        let other = match &self.renewal {
            Some(Renewal::Next { root, .. } | Renewal::Before { root }) => Some(&**root),
            Some(Renewal::Wanted) | None => None,
        };
        [&*self.root].into_iter().chain(other)
    }
}

/// One step in enabling TLS between nodes or rotating the CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum AuthorityChange {
    /// Sets the first root, or the next root during a rotation. Replaces an existing root only if nothing depends on it
    /// yet.
    Make {
        /// The root certificate in PEM format.
        root: String,
        /// The root's encrypted private key.
        sealed_key: String,
    },
    /// Advances the TLS mode from `off` to `optional`, or from `optional` to `required`.
    Links {
        /// The new TLS mode.
        mode: TlsMode,
        /// The nodes that have certificates. Must include every member.
        nodes: Vec<NodeId>,
    },
    /// Activates the next root.
    UseNext {
        /// The nodes that have the next root's key. Must include every member.
        nodes: Vec<NodeId>,
    },
    /// Stops trusting the previous root.
    DropBefore {
        /// The nodes that have certificates from the new root. Must include every member.
        nodes: Vec<NodeId>,
    },
}

impl Metadata {
    /// Returns the TLS mode of peer connections.
    pub fn links(&self) -> TlsMode {
        self.authority.as_ref().map_or(TlsMode::Off, |authority| authority.links)
    }

    /// Handles the start of a `Secure` operation. If `to` is `NEW_ROOT`, requests a CA rotation, which requires TLS to
    /// be enforced already.
    pub(super) fn want_root(&mut self, to: Option<&str>) -> Result<(), ChangeRefused> {
        match &mut self.authority {
            Some(authority) if to == Some(NEW_ROOT) && authority.links == TlsMode::Required => {
                authority.renewal.get_or_insert(Renewal::Wanted);
                Ok(())
            }
            _ if to.is_some() => Err(ChangeRefused::Invalid("peer connections are not encrypted yet".into())),
            _ => Ok(()),
        }
    }

    /// Rolls back a `Secure` operation. A pending CA rotation is abandoned; otherwise the TLS mode returns to `off`, in
    /// which nodes open unencrypted connections but still accept encrypted ones. Fails if the operation has already
    /// activated the new root or made TLS required.
    pub(super) fn leave_links(&mut self) -> Result<(), ChangeRefused> {
        let Some(authority) = &mut self.authority else { return Ok(()) };
        match (authority.links, &authority.renewal) {
            (TlsMode::Required, Some(Renewal::Wanted | Renewal::Next { .. })) => authority.renewal = None,
            (TlsMode::Required, Some(Renewal::Before { .. })) => {
                return Err(ChangeRefused::Invalid("nodes already use certificates from the new CA".into()));
            }
            (TlsMode::Required, None) => {
                return Err(ChangeRefused::Invalid("all peer connections are already encrypted".into()));
            }
            (TlsMode::Off | TlsMode::Optional, _) => authority.links = TlsMode::Off,
        }
        Ok(())
    }

    pub(super) fn change_authority(&mut self, change: &AuthorityChange) -> Result<(), ChangeRefused> {
        let runs = self.operation().is_some_and(|operation| operation.kind == OperationKind::Secure);
        if !runs {
            return Err(ChangeRefused::Invalid(
                "the CA and peer encryption can only be changed by an operation: dcache cluster secure".into(),
            ));
        }
        if let AuthorityChange::Links { nodes, .. }
        | AuthorityChange::UseNext { nodes }
        | AuthorityChange::DropBefore { nodes } = change
            && let Some(node) = self.nodes.values().find(|node| !nodes.contains(&node.id))
        {
            return Err(ChangeRefused::Invalid(format!("{} has no certificate yet", node.name)));
        }

        match change {
            AuthorityChange::Make { root, sealed_key } => {
                if root.len().max(sealed_key.len()) > TEXT_BYTES_MAX {
                    return Err(ChangeRefused::Invalid(format!(
                        "a root certificate or key can be at most {TEXT_BYTES_MAX} bytes"
                    )));
                }

                let root = root.clone();
                let sealed_key = sealed_key.clone();
                match &mut self.authority {
                    Some(Authority { renewal: renewal @ Some(Renewal::Wanted | Renewal::Next { .. }), .. }) => {
                        *renewal = Some(Renewal::Next { root, sealed_key });
                    }
                    Some(authority) if authority.links != TlsMode::Off => {
                        return Err(ChangeRefused::Invalid("the current CA is in use by peer connections".into()));
                    }
                    authority => *authority = Some(Authority { root, sealed_key, links: TlsMode::Off, renewal: None }),
                }
                Ok(())
            }
            AuthorityChange::UseNext { .. } => {
                let Some(authority) = &mut self.authority else { return Err(ChangeRefused::NoChange) };
                let Some(Renewal::Next { root, sealed_key }) = &mut authority.renewal else {
                    return Err(ChangeRefused::NoChange);
                };

                let before = std::mem::replace(&mut authority.root, std::mem::take(root));
                authority.sealed_key = std::mem::take(sealed_key);
                authority.renewal = Some(Renewal::Before { root: before });
                // Revoke all join tokens, because they refer to the previous root.
                self.tokens.clear();
                Ok(())
            }
            AuthorityChange::DropBefore { .. } => {
                let renewal = self.authority.as_mut().map(|authority| &mut authority.renewal);
                match renewal {
                    Some(renewal @ Some(Renewal::Before { .. })) => *renewal = None,
                    _ => return Err(ChangeRefused::NoChange),
                }
                Ok(())
            }
            AuthorityChange::Links { mode, .. } => {
                let Some(authority) = &mut self.authority else {
                    return Err(ChangeRefused::Invalid("the cluster has no CA yet".into()));
                };
                match (authority.links, *mode) {
                    (now, mode) if now == mode => return Err(ChangeRefused::NoChange),
                    // `optional` cannot be skipped, or some nodes would open unencrypted connections that others
                    // reject.
                    (TlsMode::Off, TlsMode::Optional) | (TlsMode::Optional, TlsMode::Required) => {
                        authority.links = *mode
                    }
                    _ => {
                        return Err(ChangeRefused::Invalid(
                            "the peer TLS mode must advance from off to optional to required".into(),
                        ));
                    }
                }
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::join_tokens::JoinTokenChange;
    use super::super::tests::cluster;
    use super::super::{Command, OperationStep, Start};
    use super::*;

    fn start(metadata: &mut Metadata, to: Option<&str>) -> Result<(), ChangeRefused> {
        let start = Start {
            kind: OperationKind::Secure,
            nodes: metadata.nodes.keys().copied().collect(),
            plan: "0badcafe".into(),
            topology: metadata.topology,
            pace: Default::default(),
            moves: Vec::new(),
            to: to.map(Into::into),
        };
        metadata.apply(&Command::StartOperation { start }, 0).map(drop)
    }

    fn change(metadata: &mut Metadata, change: AuthorityChange) -> Result<(), ChangeRefused> {
        metadata.apply(&Command::ChangeAuthority { change }, 0).map(drop)
    }

    fn make() -> AuthorityChange {
        AuthorityChange::Make { root: "root".into(), sealed_key: "key".into() }
    }

    fn links(mode: TlsMode, nodes: &[u64]) -> AuthorityChange {
        AuthorityChange::Links { mode, nodes: nodes.iter().copied().map(NodeId).collect() }
    }

    #[test]
    fn peer_tls_rollout_is_staged_and_reversible() {
        let mut metadata = cluster(3);
        assert!(change(&mut metadata, make()).is_err(), "no operation is in progress");
        assert!(start(&mut metadata, Some(NEW_ROOT)).is_err(), "there is no CA to rotate");
        start(&mut metadata, None).expect("no operation is in progress");
        assert!(change(&mut metadata, links(TlsMode::Optional, &[1, 2, 3])).is_err(), "there is no root");
        change(&mut metadata, make()).expect("a root");
        assert!(change(&mut metadata, links(TlsMode::Optional, &[1, 2])).is_err(), "one node has no certificate");
        assert!(change(&mut metadata, links(TlsMode::Required, &[1, 2, 3])).is_err(), "a stage is skipped");
        change(&mut metadata, links(TlsMode::Optional, &[1, 2, 3])).expect("all have certificates");
        assert!(change(&mut metadata, make()).is_err(), "the root is in use");
        let cancel = |metadata: &mut Metadata| {
            let operation = metadata.operation().expect("in progress").id;
            metadata.apply(&Command::StepOperation { operation, step: OperationStep::Cancel }, 0).map(drop)
        };
        cancel(&mut metadata).expect("the operation can be rolled back");
        assert_eq!(metadata.links(), TlsMode::Off);
        let end = |metadata: &mut Metadata| {
            let operation = metadata.operation().expect("in progress").id;
            let step = OperationStep::End { state: dcache_protocol::operation::OperationState::Cancelled, why: None };
            metadata.apply(&Command::StepOperation { operation, step }, 0).expect("over");
        };
        end(&mut metadata);

        start(&mut metadata, None).expect("no operation is in progress");
        for mode in [TlsMode::Optional, TlsMode::Required] {
            change(&mut metadata, links(mode, &[1, 2, 3])).expect("next");
        }
        assert!(cancel(&mut metadata).is_err(), "nodes already reject unencrypted connections");
        assert_eq!(metadata.links(), TlsMode::Required);
        end(&mut metadata);

        start(&mut metadata, Some(NEW_ROOT)).expect("no operation is in progress");
        let all: Vec<NodeId> = metadata.nodes.keys().copied().collect();
        let (root, sealed_key) = ("new root".to_string(), "new key".to_string());
        change(&mut metadata, AuthorityChange::Make { root, sealed_key }).expect("another root");
        let roots = |metadata: &Metadata| {
            let authority = metadata.authority.as_ref().expect("a CA exists");
            authority.roots().map(Into::into).collect::<Vec<String>>()
        };
        assert_eq!(roots(&metadata), ["root", "new root"]);
        assert!(
            change(&mut metadata, AuthorityChange::UseNext { nodes: vec![NodeId(1)] }).is_err(),
            "two nodes lack the new key"
        );
        change(&mut metadata, AuthorityChange::UseNext { nodes: all.clone() }).expect("all nodes have the new key");
        assert_eq!(roots(&metadata), ["new root", "root"]);
        assert!(cancel(&mut metadata).is_err(), "the new root is in use");
        change(&mut metadata, AuthorityChange::DropBefore { nodes: all.clone() }).expect("all have certificates");
        assert_eq!(roots(&metadata), ["new root"]);
        let again = change(&mut metadata, AuthorityChange::DropBefore { nodes: all });
        assert_eq!(again, Err(ChangeRefused::NoChange));
    }

    #[test]
    fn join_token_is_limited_by_uses_and_expiry() {
        let mut metadata = cluster(1);
        let at =
            |metadata: &mut Metadata, now, change| metadata.apply(&Command::ChangeTokens { change }, now).map(drop);
        let create = |digit: &str| JoinTokenChange::Create { hash: digit.repeat(64), expires_unix_ms: 100, uses: 1 };
        let using = |digit: &str, node| JoinTokenChange::Use { hash: digit.repeat(64), node: NodeId(node) };
        assert!(at(&mut metadata, 0, create("a")).is_err(), "peer connections are unencrypted");
        let (root, sealed_key) = ("r".into(), "k".into());
        metadata.authority = Some(Authority { root, sealed_key, links: TlsMode::Required, renewal: None });
        for digit in ["a", "b"] {
            at(&mut metadata, 0, create(digit)).expect("a token");
        }
        assert!(!metadata.admits(NodeId(7)));
        at(&mut metadata, 50, using("a", 7)).expect("not expired");
        assert!(metadata.admits(NodeId(7)));
        assert_eq!(at(&mut metadata, 500, using("a", 7)), Err(ChangeRefused::NoChange), "the same node retries");
        let describe = |refused: Result<(), ChangeRefused>| refused.expect_err("refused").to_string();
        assert_eq!(describe(at(&mut metadata, 50, using("a", 8))), "the join token has no uses left");
        assert_eq!(describe(at(&mut metadata, 100, using("b", 8))), "the join token has expired");
        assert_eq!(describe(at(&mut metadata, 50, using("c", 8))), "unknown join token");
        // A removed member is not readmitted by the token that it joined with.
        metadata.apply(&Command::Register { node: super::super::tests::node(7, 1) }, 0).expect("it joins");
        assert!(metadata.tokens.iter().all(|token| token.awaited.is_empty()) && metadata.admits(NodeId(7)));
        metadata.nodes.remove(&NodeId(7));
        assert!(!metadata.admits(NodeId(7)));
    }
}
