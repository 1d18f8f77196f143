//! Enrollment: how a new node obtains a certificate for a cluster whose peer connections are encrypted.
//!
//! This module implements both sides. The node then joins over an encrypted connection, like any other traffic between
//! members (`join.rs`).
//!
//! ```text
//! new node                                    any member
//! TLS, no client certificate      ─────────►
//! checks the CA against the token ◄─────────  its certificate and the CA certificate
//! token secret and node id        ─────────►  commits the token's use; the log holds the secret's hash
//! saves them                      ◄─────────  CA certificate, cluster key and member addresses
//! ```
//!
//! The new node writes nothing before the last step, so a rejected node leaves no state behind.

use crate::cluster::Cluster;
use crate::cluster::join_failures::JoinFailures;
use crate::cluster::rpc::{CONTROL_FRAME_BYTES_MAX, Call, Response, read_frame, write_frame};
use dcache_base::error::ConfigError;
use dcache_cluster::metadata::join_tokens::JoinTokenChange;
use dcache_cluster::metadata::{ChangeRefused, Command, Metadata};
use dcache_node_io::data::dial;
use dcache_node_io::net::tls::token::Enrollment;
use dcache_node_io::net::tls::token::{JoinSecret, hash_of};
use dcache_node_io::net::tls::trust::newcomer;
use dcache_node_io::telemetry::audit::AuditEvent;
use dcache_protocol::FailureTimeout;
use dcache_protocol::NodeId;
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::peer::{Hello, LinkKind};
use dcache_protocol::tls::{JoinToken, TlsMode};
use rustls::{CertificateError, ClientConfig};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_rustls::TlsConnector;

/// Timeout for enrolling through one address, including the commit to the metadata log.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum time to wait for a token that was created on another node to reach this one.
const TOKEN_PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Validity period of a token that is used at once. The leader checks it against its own clock, which may differ.
const ADMISSION_TTL: Duration = Duration::from_secs(24 * 3600);

/// Delay before retrying the `--join` addresses.
const AGAIN_AFTER: Duration = Duration::from_millis(500);

/// Maximum size of an enrollment request.
const QUESTION_BYTES_MAX: usize = 4 << 10;

const QUESTION_ID: u64 = 1;

enum Failed {
    /// A permanent failure. Retrying would not help.
    Refused(ConfigError),
    /// A temporary failure. A later attempt may succeed.
    NotYet(String),
}

/// Tries `addresses` until one of them enrolls this node. Returns an error for the operator if the cluster rejects the
/// node.
pub fn enroll(addresses: &[String], token: &JoinSecret, node: NodeId) -> Result<Enrollment, ConfigError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| ConfigError::failed("cannot contact the cluster").why(error.to_string()))?;
    let config = newcomer(&token.fingerprint).map_err(|error| ConfigError::failed(error.to_string()))?;
    runtime.block_on(async {
        let mut failures = JoinFailures::default();
        loop {
            for address in addresses {
                let call = tokio::time::timeout(RESPONSE_TIMEOUT, request(address, &config, token, node)).await;
                match call.unwrap_or_else(|_| Err(Failed::NotYet("request timed out".into()))) {
                    Ok(enrollment) => return Ok(enrollment),
                    Err(Failed::Refused(error)) => return Err(error),
                    Err(Failed::NotYet(why)) => failures.log(address, &why, false),
                }
            }
            tokio::time::sleep(AGAIN_AFTER).await;
        }
    })
}

async fn request(
    address: &str,
    config: &Arc<ClientConfig>,
    token: &JoinSecret,
    node: NodeId,
) -> Result<Enrollment, Failed> {
    let later = |error: io::Error| Failed::NotYet(error.to_string());
    // A node learns the cluster's failure timeout only when it joins.
    let stream = dial::connect(address, FailureTimeout::DEFAULT).await.map_err(later)?;
    let nameless = stream.peer_addr().map_err(later)?.ip().into();
    let handshake = TlsConnector::from(config.clone()).connect(nameless, stream).await;
    let mut stream = handshake.map_err(|error| {
        let cause = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
        match cause {
            Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => Failed::Refused(
                ConfigError::failed(format!("the join token does not match the cluster at {address}"))
                    .why("that cluster's CA is not the one named in the token")
                    .hint("check that --join is the peer port, which is 7402 by default")
                    .hint("or create a token on a node of that cluster: dcache cluster token create"),
            ),
            _ => Failed::NotYet(format!("TLS handshake failed: {error}")),
        }
    })?;

    let question = Call::Enroll { secret: token.secret.clone(), node };
    let respond = async {
        stream.write_all(&Hello { kind: LinkKind::Control, is_addressed: false }.encode()).await?;
        write_frame(&mut stream, QUESTION_ID, &serde_json::to_vec(&question)?).await?;
        let (_, body) = read_frame(&mut stream, CONTROL_FRAME_BYTES_MAX).await?;
        Ok(serde_json::from_slice(&body)?)
    };

    match respond.await.map_err(later)? {
        Response::Enrolled(enrollment) => Ok(*enrollment),
        Response::Failed(error) if error.code == ErrorCode::Forbidden => {
            let refused = ConfigError::failed(format!("the cluster rejected this node: {}", error.message));
            Err(Failed::Refused(
                refused.hint("create a new token on a node of the cluster: dcache cluster token create"),
            ))
        }
        Response::Failed(error) => Err(Failed::NotYet(error.message)),
        _ => Err(Failed::NotYet("unexpected response".into())),
    }
}

/// Handles an enrollment request, which is the only request allowed from a node without a certificate.
pub async fn respond(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    remote: SocketAddr,
    cluster: &Arc<Cluster>,
) -> io::Result<()> {
    let (id, body) = read_frame(stream, QUESTION_BYTES_MAX).await?;
    let response = match serde_json::from_slice(&body)? {
        Call::Enroll { secret, node } => match cluster.let_in(&secret, node).await {
            Ok(enrollment) => Response::Enrolled(Box::new(enrollment)),
            Err(error) => {
                if error.code == ErrorCode::Forbidden {
                    let event = AuditEvent::failed_login("peers", remote, true);
                    cluster
                        .shared
                        .audit
                        .record_counted(AuditEvent { reason: Some("invalid join token".into()), ..event });
                }
                Response::Failed(error)
            }
        },
        _ => return Err(io::Error::other("a peer without a certificate sent a request other than enrollment")),
    };
    write_frame(stream, id, &serde_json::to_vec(&response)?).await?;
    stream.shutdown().await
}

impl Cluster {
    /// Creates a join token that is valid for `lasts` and can be used `uses` times (`POST /v1/join-tokens`).
    pub async fn create_token(&self, lasts: Duration, uses: u16) -> Result<JoinToken, ApiError> {
        let metadata = self.metadata();
        let Some(authority) = metadata.authority.as_ref().filter(|authority| authority.links == TlsMode::Required)
        else {
            let (message, hint) = match metadata.is_formed() {
                true => (
                    "peer connections do not require encryption, so nodes join without a token",
                    "enable encryption: dcache cluster secure",
                ),
                false => ("this node is not in a cluster", "create a cluster: dcache cluster init"),
            };
            return Err(ApiError {
                code: ErrorCode::Conflict,
                message: message.into(),
                why: None,
                hints: vec![hint.into()],
            });
        };

        let token = JoinSecret::new(&authority.root);
        let expires_unix_ms = dcache_node_io::sys::process::unix_ms() + lasts.as_millis() as u64;
        let change = JoinTokenChange::Create { hash: hash_of(&token.secret), expires_unix_ms, uses };
        match self.propose(Command::ChangeTokens { change }).await? {
            Ok(_) => Ok(JoinToken { token: token.text(), expires_unix_ms, uses }),
            Err(refusal) => Err(forbidden_or(ErrorCode::Invalid, &refusal)),
        }
    }

    /// Admits a node that has proved that it has the cluster secret, by using a join token on its behalf.
    pub(super) async fn admit(&self, node: NodeId) -> Result<Enrollment, ApiError> {
        if self.metadata().admits(node) {
            return self.enrollment_of(node);
        }

        let created = self.create_token(ADMISSION_TTL, 1).await?;
        let token = JoinSecret::parse(&created.token).map_err(crate::cluster::internal)?;
        self.let_in(&token.secret, node).await
    }

    async fn let_in(&self, secret: &str, node: NodeId) -> Result<Enrollment, ApiError> {
        let hash = hash_of(secret);
        let is_known = |metadata: &Arc<Metadata>| metadata.tokens.iter().any(|token| token.hash == hash);
        // Check the token before proposing, so that guessed tokens cause no writes to the metadata log.
        if tokio::time::timeout(TOKEN_PROPAGATION_TIMEOUT, self.watch_metadata().wait_for(is_known)).await.is_err() {
            let message = "unknown join token".into();
            return Err(ApiError { code: ErrorCode::Forbidden, message, why: None, hints: Vec::new() });
        }

        let change = JoinTokenChange::Use { hash, node };
        match self.propose(Command::ChangeTokens { change }).await? {
            Ok(_) | Err(ChangeRefused::NoChange) => {}
            Err(refusal) => return Err(forbidden_or(ErrorCode::Forbidden, &refusal)),
        }

        // The node opens a link to this one next. If the wait times out, it is rejected and tries again.
        let mut acting = self.watch_metadata();
        let _ = tokio::time::timeout(TOKEN_PROPAGATION_TIMEOUT, acting.wait_for(|it| it.admits(node))).await;

        self.enrollment_of(node)
    }

    fn enrollment_of(&self, node: NodeId) -> Result<Enrollment, ApiError> {
        let metadata = self.metadata();
        let unavailable = || crate::cluster::unavailable("this node has no certificate yet".into());
        let authority = metadata.authority.clone().ok_or_else(unavailable)?;
        let cluster = metadata.cluster_id.ok_or_else(unavailable)?;
        let key = self.shared.links.key_of(cluster, &authority.sealed_key).ok_or_else(unavailable)?;
        tracing::info!(%node, "sent the cluster key to a new node so that it can issue its certificate");
        Ok(Enrollment { cluster, authority, key, known: self.known() })
    }
}

fn forbidden_or(code: ErrorCode, refusal: &ChangeRefused) -> ApiError {
    ApiError { code, message: refusal.to_string(), why: None, hints: Vec::new() }
}
