//! The cluster's own certificate authority, by which nodes know each other, and how links between them are protected.
//!
//! Who reads the metadata does not have the authority: the root's private key is in it only sealed, with a key that each node keeps in
//! a file of its own. What is sealed here is opened by the node crate.

use super::{ChangeRefused, Metadata};
use dcache_protocol::NodeId;
use dcache_protocol::operation::OperationKind;
use dcache_protocol::tls::{NEW_ROOT, TlsMode};
use serde::{Deserialize, Serialize};

/// Largest certificate or sealed key; those of P-256 take some hundred bytes.
const TEXT_BYTES_MAX: usize = 8 << 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Authority {
    /// The root's certificate, as PEM.
    pub root: String,
    /// Its private key, sealed with the cluster key; in hexadecimal digits.
    pub sealed_key: String,
    /// `off`: links are plain, while nodes get their certificates. `optional`: nodes open encrypted ones, and take both. `required`: they
    /// take encrypted ones only.
    #[serde(default)]
    pub links: TlsMode,
    /// Another root takes the place of this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewal: Option<Renewal>,
}

/// How far another root is. A certificate counts at every node before anybody shows it, and for as long as anybody may.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Renewal {
    /// It is to be made.
    Wanted,
    /// Nodes take certificates of both, and get this one's key.
    Next { root: String, sealed_key: String },
    /// It is the authority's own now, and nodes make themselves certificates of it. Those of the one before, which this is, count still.
    Before { root: String },
}

impl Authority {
    /// The sealed key that nodes are to be able to open.
    pub fn newest_key(&self) -> &str {
        match &self.renewal {
            Some(Renewal::Next { sealed_key, .. }) => sealed_key,
            _ => &self.sealed_key,
        }
    }

    /// Whose certificates count.
    pub fn roots(&self) -> impl Iterator<Item = &str> {
        let other = match &self.renewal {
            Some(Renewal::Next { root, .. } | Renewal::Before { root }) => Some(&**root),
            Some(Renewal::Wanted) | None => None,
        };
        [&*self.root].into_iter().chain(other)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum AuthorityChange {
    /// A root, or another one in its place as long as nothing relies on it.
    Make { root: String, sealed_key: String },
    /// From `off` by `optional` to `required`, with these nodes, which have certificates, and no others.
    Links { mode: TlsMode, nodes: Vec<NodeId> },
    /// The next root is used from now on; these nodes have its key.
    UseNext { nodes: Vec<NodeId> },
    /// The root before counts no more; these nodes have certificates of the new one.
    DropBefore { nodes: Vec<NodeId> },
}

impl Metadata {
    /// How nodes are to protect what they say to each other.
    pub fn links(&self) -> TlsMode {
        self.authority.as_ref().map_or(TlsMode::Off, |authority| authority.links)
    }

    /// An operation to secure links begins; where they are secured already, it is for another root.
    pub(super) fn want_root(&mut self, to: Option<&str>) -> Result<(), ChangeRefused> {
        match &mut self.authority {
            Some(authority) if to == Some(NEW_ROOT) && authority.links == TlsMode::Required => {
                authority.renewal.get_or_insert(Renewal::Wanted);
                Ok(())
            }
            _ if to.is_some() => Err(ChangeRefused::Invalid("links between nodes are not encrypted yet".into())),
            _ => Ok(()),
        }
    }

    /// Takes back what an operation to secure links has begun: nodes open plain links again, and still take both.
    pub(super) fn leave_links(&mut self) -> Result<(), ChangeRefused> {
        let Some(authority) = &mut self.authority else { return Ok(()) };
        match (authority.links, &authority.renewal) {
            (TlsMode::Required, Some(Renewal::Wanted | Renewal::Next { .. })) => authority.renewal = None,
            (TlsMode::Required, Some(Renewal::Before { .. })) => {
                return Err(ChangeRefused::Invalid("nodes use certificates of the new authority already".into()));
            }
            (TlsMode::Required, None) => {
                return Err(ChangeRefused::Invalid("every link is encrypted already".into()));
            }
            (TlsMode::Off | TlsMode::Optional, _) => authority.links = TlsMode::Off,
        }
        Ok(())
    }

    pub(super) fn change_authority(&mut self, change: &AuthorityChange) -> Result<(), ChangeRefused> {
        let runs = self.operation().is_some_and(|operation| operation.kind == OperationKind::Secure);
        if !runs {
            return Err(ChangeRefused::Invalid(
                "links are switched over by an operation: dcache cluster secure".into(),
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
                    return Err(ChangeRefused::Invalid(format!("a root has at most {TEXT_BYTES_MAX} bytes")));
                }
                let (root, sealed_key) = (root.clone(), sealed_key.clone());
                match &mut self.authority {
                    Some(Authority { renewal: renewal @ Some(Renewal::Wanted | Renewal::Next { .. }), .. }) => {
                        *renewal = Some(Renewal::Next { root, sealed_key });
                    }
                    Some(authority) if authority.links != TlsMode::Off => {
                        return Err(ChangeRefused::Invalid("links rely on the root that there is".into()));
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
                // They name the root before.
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
                    return Err(ChangeRefused::Invalid("there is no root yet".into()));
                };
                match (authority.links, *mode) {
                    (now, mode) if now == mode => return Err(ChangeRefused::NoChange),
                    // Some nodes would open plain links that others refuse.
                    (TlsMode::Off, TlsMode::Optional) | (TlsMode::Optional, TlsMode::Required) => {
                        authority.links = *mode
                    }
                    _ => return Err(ChangeRefused::Invalid("links go from off by optional to required".into())),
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
    fn links_are_switched_over_step_by_step_and_back_until_they_are_all_encrypted() {
        let mut metadata = cluster(3);
        assert!(change(&mut metadata, make()).is_err(), "there is no operation");
        assert!(start(&mut metadata, Some(NEW_ROOT)).is_err(), "there is nothing to renew");
        start(&mut metadata, None).expect("nothing is under way");
        assert!(change(&mut metadata, links(TlsMode::Optional, &[1, 2, 3])).is_err(), "there is no root");
        change(&mut metadata, make()).expect("a root");
        assert!(change(&mut metadata, links(TlsMode::Optional, &[1, 2])).is_err(), "one has no certificate");
        assert!(change(&mut metadata, links(TlsMode::Required, &[1, 2, 3])).is_err(), "one step is left out");
        change(&mut metadata, links(TlsMode::Optional, &[1, 2, 3])).expect("all have certificates");
        assert!(change(&mut metadata, make()).is_err(), "links rely on the root");
        let cancel = |metadata: &mut Metadata| {
            let operation = metadata.operation().expect("under way").id;
            metadata.apply(&Command::StepOperation { operation, step: OperationStep::Cancel }, 0).map(drop)
        };
        cancel(&mut metadata).expect("it can be taken back");
        assert_eq!(metadata.links(), TlsMode::Off);
        let end = |metadata: &mut Metadata| {
            let operation = metadata.operation().expect("under way").id;
            let step = OperationStep::End { state: dcache_protocol::operation::OperationState::Cancelled, why: None };
            metadata.apply(&Command::StepOperation { operation, step }, 0).expect("over");
        };
        end(&mut metadata);

        start(&mut metadata, None).expect("nothing is under way");
        for mode in [TlsMode::Optional, TlsMode::Required] {
            change(&mut metadata, links(mode, &[1, 2, 3])).expect("next");
        }
        assert!(cancel(&mut metadata).is_err(), "nodes refuse plain links by now");
        assert_eq!(metadata.links(), TlsMode::Required);
        end(&mut metadata);

        start(&mut metadata, Some(NEW_ROOT)).expect("nothing is under way");
        let all: Vec<NodeId> = metadata.nodes.keys().copied().collect();
        let (root, sealed_key) = ("new root".to_string(), "new key".to_string());
        change(&mut metadata, AuthorityChange::Make { root, sealed_key }).expect("another root");
        let roots = |metadata: &Metadata| {
            let authority = metadata.authority.as_ref().expect("there is one");
            authority.roots().map(Into::into).collect::<Vec<String>>()
        };
        assert_eq!(roots(&metadata), ["root", "new root"]);
        assert!(
            change(&mut metadata, AuthorityChange::UseNext { nodes: vec![NodeId(1)] }).is_err(),
            "two lack its key"
        );
        change(&mut metadata, AuthorityChange::UseNext { nodes: all.clone() }).expect("all have its key");
        assert_eq!(roots(&metadata), ["new root", "root"]);
        assert!(cancel(&mut metadata).is_err(), "it is in use");
        change(&mut metadata, AuthorityChange::DropBefore { nodes: all.clone() }).expect("all have certificates");
        assert_eq!(roots(&metadata), ["new root"]);
        let again = change(&mut metadata, AuthorityChange::DropBefore { nodes: all });
        assert_eq!(again, Err(ChangeRefused::NoChange));
    }

    #[test]
    fn a_token_admits_as_many_nodes_as_it_is_for_until_it_runs_out() {
        let mut metadata = cluster(1);
        let at =
            |metadata: &mut Metadata, now, change| metadata.apply(&Command::ChangeTokens { change }, now).map(drop);
        let create = |digit: &str| JoinTokenChange::Create { hash: digit.repeat(64), expires_unix_ms: 100, uses: 1 };
        let using = |digit: &str, node| JoinTokenChange::Use { hash: digit.repeat(64), node: NodeId(node) };
        assert!(at(&mut metadata, 0, create("a")).is_err(), "links are plain");
        let (root, sealed_key) = ("r".into(), "k".into());
        metadata.authority = Some(Authority { root, sealed_key, links: TlsMode::Required, renewal: None });
        for digit in ["a", "b"] {
            at(&mut metadata, 0, create(digit)).expect("a token");
        }
        assert!(!metadata.admits(NodeId(7)));
        at(&mut metadata, 50, using("a", 7)).expect("in time");
        assert!(metadata.admits(NodeId(7)));
        assert_eq!(at(&mut metadata, 500, using("a", 7)), Err(ChangeRefused::NoChange), "the same node asks again");
        let describe = |refused: Result<(), ChangeRefused>| refused.expect_err("refused").to_string();
        assert_eq!(describe(at(&mut metadata, 50, using("a", 8))), "the token is used up");
        assert_eq!(describe(at(&mut metadata, 100, using("b", 8))), "the token has run out");
        assert_eq!(describe(at(&mut metadata, 50, using("c", 8))), "the cluster knows no such token");
        // A member that is removed does not come back by the token it came with.
        metadata.apply(&Command::Register { node: super::super::tests::node(7, 1) }, 0).expect("it joins");
        assert!(metadata.tokens.iter().all(|token| token.awaited.is_empty()) && metadata.admits(NodeId(7)));
        metadata.nodes.remove(&NodeId(7));
        assert!(!metadata.admits(NodeId(7)));
    }
}
