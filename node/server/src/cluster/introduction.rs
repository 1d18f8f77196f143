//! Introductions: requests between nodes that share the cluster secret, but not necessarily a CA.
//!
//! Each request has a TLS connection of its own, in which both ends prove that they have the secret
//! (`net/tls/secret.rs` in `node/io`). Introductions only hand out the cluster key. All other traffic uses the
//! certificates that nodes then issue themselves.
//!
//! | request | sent by |
//! |---|---|
//! | `Identify` | all of the below, first |
//! | `Adopt`, `Credentials` | the node that coordinates `cluster init` (`bootstrap.rs`) |
//! | `Admit` | a node that joins (`join.rs`) |
//! | `TakeKey` | the leader of an unencrypted cluster that is being secured (`operations/secure.rs`) |

use crate::cluster::bootstrap::{Adoption, conflict};
use crate::cluster::rpc::{CONTROL_FRAME_BYTES_MAX, CallError, PeerIdentity, read_frame, write_frame};
use crate::cluster::{Cluster, needs_login};
use dcache_cluster::metadata::users::find;
use dcache_node_io::data::dial;
use dcache_node_io::net::tls::authority::ClusterKey;
use dcache_node_io::net::tls::secret::SERVER_NAME;
use dcache_node_io::net::tls::token::Enrollment;
use dcache_protocol::control::ApiError;
use dcache_protocol::tls::TlsMode;
use dcache_protocol::user::{DEFAULT_USER, hash_password};
use dcache_protocol::{FailureTimeout, NodeId};
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_rustls::TlsConnector;

/// The reason that a node with another secret cannot be contacted.
const DIFFERENT_SECRET: &str = "the two nodes have different cluster secrets. Start both with the same --cluster-secret-file, \
     or join with a token from `dcache cluster token create`";

const REQUEST_ID: u64 = 1;

/// A request from a node that has the cluster secret.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum IntroductionRequest {
    Identify,
    /// Makes the receiver, which must be `node`, a member of a new cluster.
    Adopt {
        node: NodeId,
        adoption: Box<Adoption>,
    },
    /// Requests the CA and key that the receiver got from an interrupted `cluster init`.
    Credentials,
    /// Asks a member to let the sender, `node`, join its cluster.
    Admit {
        node: NodeId,
    },
    /// Delivers the cluster key to the receiver, which must be `node`.
    TakeKey {
        node: NodeId,
        key: ClusterKey,
    },
}

/// The reply to an [`IntroductionRequest`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum IntroductionReply {
    Identity(Box<Introduced>),
    Credentials(Option<Box<Enrollment>>),
    Done,
    Failed(ApiError),
}

/// A node's description of itself, for another node that has the cluster secret.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Introduced {
    pub identity: PeerIdentity,
    /// The TLS mode of the node's peer connections.
    pub links: TlsMode,
    /// The password hashes of the `default` user, or `None` if the node needs no login.
    pub passwords: Option<Vec<String>>,
}

impl Cluster {
    /// Identifies the node at `address`, which must have the cluster secret.
    pub(super) async fn meet(&self, address: &str, timeout: FailureTimeout) -> Result<Introduced, CallError> {
        match self.introduce(address, &IntroductionRequest::Identify, timeout).await? {
            IntroductionReply::Identity(introduced) => Ok(*introduced),
            _ => Err(CallError::Unreachable { address: address.into(), why: "it did not identify itself".into() }),
        }
    }

    /// Sends `request` to the peer port at `address`. Sends nothing unless that node has the cluster secret.
    pub(super) async fn introduce(
        &self,
        address: &str,
        request: &IntroductionRequest,
        timeout: FailureTimeout,
    ) -> Result<IntroductionReply, CallError> {
        let exchange = async {
            let stream = dial::connect(address, timeout).await?;
            let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
            let mut stream = TlsConnector::from(self.shared.secret.client()).connect(name, stream).await?;

            write_frame(&mut stream, REQUEST_ID, &serde_json::to_vec(request)?).await?;
            stream.flush().await?;

            let (_, body) = read_frame(&mut stream, CONTROL_FRAME_BYTES_MAX).await?;
            io::Result::Ok(serde_json::from_slice(&body)?)
        };

        let deadline = timeout.disk_request();
        let address = address.to_owned();
        match tokio::time::timeout(deadline, exchange).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(error)) if is_other_key(&error) => Err(CallError::Refused { address, why: DIFFERENT_SECRET.into() }),
            Ok(Err(error)) => Err(CallError::Unreachable { address, why: error.to_string() }),
            Err(_) => Err(CallError::TimedOut { address, deadline }),
        }
    }

    /// Handles the request of a peer that has proved that it has the cluster secret.
    pub(super) async fn serve_introduction(
        self: &Arc<Cluster>,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> io::Result<()> {
        let timeout = self.shared.failure_timeout().bootstrap();
        let (id, body) = tokio::time::timeout(timeout, read_frame(stream, CONTROL_FRAME_BYTES_MAX)).await??;

        let reply = self.handle_introduction(serde_json::from_slice(&body)?).await;
        let reply = reply.unwrap_or_else(IntroductionReply::Failed);

        write_frame(stream, id, &serde_json::to_vec(&reply)?).await?;
        stream.shutdown().await
    }

    async fn handle_introduction(
        self: &Arc<Cluster>,
        request: IntroductionRequest,
    ) -> Result<IntroductionReply, ApiError> {
        if let IntroductionRequest::Adopt { node, .. } | IntroductionRequest::TakeKey { node, .. } = &request
            && *node != self.shared.id
        {
            return Err(conflict(format!("the address now belongs to a different node, {}", self.me.read().name)));
        }

        match request {
            IntroductionRequest::Identify => Ok(IntroductionReply::Identity(Box::new(Introduced {
                identity: self.identify_fully().await,
                links: self.shared.links.mode(),
                passwords: self.default_passwords(),
            }))),
            IntroductionRequest::Adopt { adoption, .. } => {
                self.adopt(*adoption).await?;
                Ok(IntroductionReply::Done)
            }
            IntroductionRequest::Credentials => {
                let enrollment = self.shared.links.enrollment(self.known());
                Ok(IntroductionReply::Credentials(enrollment.map(Box::new)))
            }
            IntroductionRequest::Admit { node } => {
                let enrollment = self.admit(node).await?;
                Ok(IntroductionReply::Credentials(Some(Box::new(enrollment))))
            }
            IntroductionRequest::TakeKey { key, .. } => {
                let cluster = Arc::clone(self);
                self.unblock(move || cluster.store_key(key)).await??;
                Ok(IntroductionReply::Done)
            }
        }
    }

    /// Returns the password hashes that the `default` user had before this node became a member, or `None` if the node
    /// needed no login. If that user cannot log in, returns one hash of all users instead.
    pub(super) fn default_passwords(&self) -> Option<Vec<String>> {
        let users = self.identity.lock().state.own_users();
        let default = find(&users, DEFAULT_USER).filter(|_| needs_login(&users))?;

        if default.rules.is_on && !default.rules.passwords.is_empty() {
            return Some(default.rules.passwords.to_vec());
        }

        let rules = users.iter().map(|(name, user)| format!("{name} {}\n", String::from(user.rules.clone())));
        Some(vec![hash_password(rules.collect::<String>().as_bytes())])
    }
}

/// Returns `true` if a handshake failed because the peer presented a key other than the secret's.
fn is_other_key(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    matches!(cause, Some(rustls::Error::InvalidCertificate(_)))
}
