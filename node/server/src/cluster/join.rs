//! Joins a new node to an existing cluster, and reconnects a member whose peers have changed their addresses.
//!
//! A new node first needs a certificate. It gets the cluster key for a join token before it starts (`enroll.rs`), or for
//! the cluster secret once it finds a formed cluster (`introduction.rs`). It then asks the leader to register it.

use crate::cluster::Cluster;
use crate::cluster::bootstrap::{Adoption, address_conflict, conflict};
use crate::cluster::introduction::{IntroductionReply, IntroductionRequest};
use crate::cluster::join_failures::JoinFailures;
use crate::cluster::rpc::{Call, CallError, PeerIdentity, Response};
use crate::config::data_dir::KnownMembership;
use dcache_cluster::metadata::{ChangeRefused, Command};
use dcache_node_io::data::dial;
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::tls::TlsMode;
use dcache_protocol::{LEVEL, NodeRecord, NodeState, Share};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Delay before retrying the `--join` addresses.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl Cluster {
    /// Contacts the `--join` addresses until this node is a member and knows a leader.
    ///
    /// One response is not enough for an existing member: if every node has changed address, the first node to respond
    /// knows only the old addresses of the others.
    pub async fn find_cluster(self: &Arc<Cluster>, endpoints: Vec<String>) {
        let mut failures = JoinFailures::default();
        loop {
            for address in &endpoints {
                let calls = match dial::resolve(address).await {
                    // A host name may resolve to every node, including this one.
                    Ok(addresses) => self.try_each(&addresses).await,
                    Err(error) => Err(format!("cannot resolve {address}: {error}")),
                };
                match calls {
                    Ok(()) if self.is_member() && self.lead().leader.is_some() => {
                        self.warnings.lock().foreign_join_address = None;
                        return;
                    }
                    Ok(()) => {}
                    Err(error) => failures.log(address, &error, self.is_member()),
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Tries to join through each of `addresses`. An existing member learns node addresses from every one that
    /// responds.
    async fn try_each(self: &Arc<Cluster>, addresses: &[SocketAddr]) -> Result<(), String> {
        let mut result = Err("the address resolves only to this node".into());
        for address in addresses {
            match self.try_join(*address).await {
                Ok(Contact::Myself) => {}
                Ok(Contact::Other) => result = Ok(()),
                Err(why) if result.is_err() => result = Err(why),
                Err(_) => {}
            }
        }
        result
    }

    async fn try_join(self: &Arc<Cluster>, socket: SocketAddr) -> Result<Contact, String> {
        let address = &socket.to_string();
        let timeout = self.shared.failure_timeout();
        let Contacted { identity, needs_certificate } = self.contact(socket).await?;
        if identity.node.id == self.shared.id {
            return Ok(Contact::Myself);
        }

        let mine = self.identity.lock().state.cluster.clone();
        if let Some(mine) = mine {
            // This node is already a member, so it only needs the current addresses of the other nodes.
            if identity.cluster_id != Some(mine.cluster_id) {
                if identity.formed {
                    self.warnings.lock().foreign_join_address.get_or_insert_with(|| address.clone());
                    self.config_warnings(&self.metadata());
                }
                return Err(format!("{address} belongs to a different cluster"));
            }
            for (id, addresses) in identity.known.iter().filter(|(id, _)| **id != self.shared.id) {
                self.shared.book.learn(*id, addresses);
            }
            self.shared.book.meet(identity.node.id, &identity.node.addresses);
            return Ok(Contact::Other);
        }
        if !identity.formed {
            return Err(format!(
                "{} at {address} is not in a cluster yet; run: dcache cluster init",
                identity.node.name
            ));
        }

        if needs_certificate {
            self.enroll_by_secret(address).await?;
        }

        // The cluster may have been unreachable when this node started.
        if identity.node.level < LEVEL {
            self.stop_beside_older_release(vec![address.to_owned()]).await.map_err(|error| error.message)?;
        }

        let node = self.me.read().clone();
        let mut target = address.to_string();
        for _ in 0..5 {
            match self.peers.call(&target, &Call::Join { node: node.clone() }, timeout.proposal()).await {
                Ok(Response::Joined { cluster_id, cluster_name, known, failure_timeout }) => {
                    let membership = KnownMembership { cluster_id, cluster_name, failure_timeout };
                    let adopted = self.adopt(Adoption { membership, known, drop_keys: false, enrollment: None }).await;
                    return adopted.map(|()| Contact::Other).map_err(|error| error.message);
                }
                Ok(Response::NotLeader { leader: Some(leader) }) => {
                    let addresses = identity.known.get(&leader).ok_or("the leader's address is unknown")?;
                    target = addresses.peers.clone();
                }
                Ok(Response::Failed(error)) => {
                    return Err([vec![error.message], error.hints].concat().join("; "));
                }
                Ok(_) => return Err("the cluster has no leader".into()),
                Err(error) => return Err(error.to_string()),
            }
        }
        Err("the cluster's leader keeps changing".into())
    }

    /// Identifies the node at a `--join` address. Fails if it cannot be trusted, or does not trust this node.
    async fn contact(&self, socket: SocketAddr) -> Result<Contacted, String> {
        let address = &socket.to_string();
        let timeout = self.shared.failure_timeout();

        // An ordinary link is enough for a node that has a certificate, or that needs none.
        let mut link_error = None;
        if self.is_member() || self.shared.is_insecure || self.shared.links.mode() == TlsMode::Required {
            match self.identify_at(address, timeout).await {
                Ok(identity) => return Ok(Contacted { identity, needs_certificate: false }),
                Err(error) => link_error = Some(error),
            }
        }

        let introduced = match (self.meet(address, timeout).await, link_error) {
            (Ok(introduced), _) => introduced,
            (Err(_), Some(error)) => return Err(error.to_string()),
            (Err(error @ CallError::Unreachable { .. }), None) => return self.contact_older(socket, error).await,
            (Err(error), None) => return Err(error.to_string()),
        };

        let is_encrypted = introduced.links == TlsMode::Required;
        let would_join = introduced.identity.formed && !self.is_member();
        if would_join && !is_encrypted && !self.shared.tolerates_unencrypted_cluster {
            return Err("the cluster's peer connections are unencrypted; run `dcache cluster secure` first, or start \
                        this node with --insecure"
                .into());
        }
        Ok(Contacted { identity: introduced.identity, needs_certificate: is_encrypted })
    }

    /// Identifies a node of the previous release, which has no cluster secret. Fails with `error` for any other node.
    ///
    /// Such a node proves nothing. It is trusted only if it is on this machine and this node has no password, because
    /// this node then serves every local process anyway.
    async fn contact_older(&self, socket: SocketAddr, error: CallError) -> Result<Contacted, String> {
        let identity = match self.identify_at(&socket.to_string(), self.shared.failure_timeout()).await {
            Ok(identity) if identity.node.level < SAFE_DEFAULTS => identity,
            Err(error @ CallError::TooOld { .. }) => return Err(error.to_string()),
            _ => return Err(error.to_string()),
        };

        let is_local = socket.ip().is_loopback() && self.shared.tolerates_unencrypted_cluster;
        if !is_local || self.default_passwords().is_some() {
            let NodeRecord { name, version, .. } = identity.node;
            return Err(format!(
                "{name} runs {version}, which has no cluster secret; upgrade it first, or start this node with \
                 --insecure"
            ));
        }
        Ok(Contacted { identity, needs_certificate: false })
    }

    /// Asks the member at `address` to admit this node, and issues this node's certificate.
    async fn enroll_by_secret(self: &Arc<Cluster>, address: &str) -> Result<(), String> {
        let request = IntroductionRequest::Admit { node: self.shared.id };
        let reply = self.introduce(address, &request, self.shared.failure_timeout()).await;

        let enrollment = match reply.map_err(|error| error.to_string())? {
            IntroductionReply::Credentials(Some(enrollment)) => *enrollment,
            IntroductionReply::Failed(error) => return Err(error.message),
            _ => return Err("unexpected response".into()),
        };
        self.enter_with(enrollment).await.map_err(|error| error.message)
    }

    /// Handles [`Call::Join`] on the leader. Registers `node` as a member with no partitions.
    pub async fn take_in(self: &Arc<Cluster>, node: NodeRecord) -> Response {
        let lead = self.lead();
        let metadata = self.metadata();
        let Some(cluster_id) = metadata.cluster_id.filter(|_| self.log().is_some()) else {
            return Response::Failed(conflict("this node is not in a cluster".into()));
        };
        if lead.leader != Some(self.shared.id) {
            return Response::NotLeader { leader: lead.leader };
        }

        // A node that is down may have lost its addresses, and a namesake is being replaced.
        let mut others = metadata.nodes.values().filter(|other| other.state == NodeState::Up && other.id != node.id);
        if let Some(error) = others.find_map(|other| address_conflict(other, &node).filter(|_| other.name != node.name))
        {
            return Response::Failed(error);
        }

        self.shared.book.learn(node.id, &node.addresses);
        // The node gets no partitions until an `Add` operation assigns them.
        let node = NodeRecord { share: Share::Joined, ..node };
        match self.propose(Command::Register { node }).await {
            Ok(Ok(_) | Err(ChangeRefused::NoChange)) => Response::Joined {
                cluster_id,
                cluster_name: metadata.name.clone(),
                known: self.known(),
                failure_timeout: metadata.failure_timeout(),
            },
            Ok(Err(refusal)) => Response::Failed(conflict(refusal.to_string())),
            Err(error) => Response::Failed(error),
        }
    }
}

/// A trusted node at a `--join` address.
struct Contacted {
    identity: PeerIdentity,
    /// Whether this node must get a certificate before it can open links to that node.
    needs_certificate: bool,
}

/// The node that responded at a `--join` address.
enum Contact {
    Myself,
    Other,
}
