//! Manages the certificate that authenticates this node to its peers: issues it, renews it, and receives the cluster
//! key needed to sign it.
//!
//! In `node/io`, `net/tls/authority.rs` builds the certificates and `net/tls/links.rs` uses them for peer connections.

use crate::cluster::rpc::{Call, Response};
use crate::cluster::{Cluster, internal, unavailable};
use dcache_cluster::metadata::Metadata;
use dcache_node_io::net::tls::authority::ClusterKey;
use dcache_node_io::net::tls::handover::SealedKey;
use dcache_node_io::net::tls::token::Enrollment;
use dcache_node_io::sys::process;
use dcache_node_io::sys::tasks::join_all;
use dcache_node_io::telemetry::audit::AuditEvent;
use dcache_protocol::Addresses;
use dcache_protocol::control::{ApiError, ErrorCode, Job};
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::time::rfc3339_seconds;
use dcache_protocol::tls::{CertificateStatus, TlsMode};
use std::sync::Arc;
use std::time::Duration;

/// Interval between checks for whether the certificate needs renewal.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

impl Cluster {
    /// Applies the committed peer TLS settings and renews the certificate before it expires. Runs until the process
    /// exits.
    pub async fn tend_certificate(self: Arc<Cluster>) {
        let mut acting = self.watch_metadata();
        loop {
            let metadata = acting.borrow_and_update().clone();
            if metadata.authority.is_some() || self.shared.links.stats().certificate.is_some() {
                let result = self.follow_links_unblocked().await;
                if self.shared.core.jobs().record(Job::PeerCertificate, process::unix_ms(), result.clone()) {
                    tracing::error!("peer connections may fail soon: {}", result.err().unwrap_or_default());
                }
            }
            // Check again after a metadata change or the timeout. The sender lives as long as the process.
            let _ = tokio::time::timeout(POLL_INTERVAL, acting.changed()).await;
        }
    }

    /// Runs [`Cluster::follow_links`], which writes files, on a blocking thread.
    pub(crate) async fn follow_links_unblocked(self: &Arc<Cluster>) -> Result<(), String> {
        let cluster = self.clone();
        self.unblock(move || cluster.follow_links()).await.map_err(|error| error.message)?
    }

    /// Applies the committed peer TLS settings, and issues a certificate for this node if it needs one.
    fn follow_links(&self) -> Result<(), String> {
        // Read the metadata under the lock, so that concurrent calls cannot store an older state last.
        let _in_order = self.following_links.lock();
        let links = &self.shared.links;
        let metadata = self.metadata();
        if let Some(cluster) = metadata.cluster_id
            && let Some(authority) = &metadata.authority
        {
            links.follow(cluster, authority).map_err(|error| format!("cannot save the peer TLS settings: {error}"))?;
        }

        let hosts = hosts_of(&self.me.read().addresses);
        if !links.needs_certificate(&hosts) {
            return Ok(());
        }

        links.renew(&hosts)?;
        self.note_renewed();
        tracing::info!("issued a new certificate for peer connections");
        Ok(())
    }

    /// Stores the CA and key of the cluster that this node is about to join, and issues this node's certificate.
    pub(super) async fn enter_with(self: &Arc<Cluster>, enrollment: Enrollment) -> Result<(), ApiError> {
        if self.cluster_id().is_some_and(|own| own != enrollment.cluster) {
            return Err(unavailable("this node has become a member of another cluster".into()));
        }

        // Until the metadata arrives, the address book decides which certificates are accepted.
        for (id, addresses) in enrollment.known.iter().filter(|(id, _)| **id != self.shared.id) {
            self.shared.book.learn(*id, addresses);
        }

        let cluster = Arc::clone(self);
        let enter = move || {
            let _in_order = cluster.following_links.lock();
            let hosts = hosts_of(&cluster.me.read().addresses);
            cluster.shared.links.enter_with(&enrollment, &hosts)
        };
        self.unblock(enter).await?.map_err(internal)
    }

    /// Handles [`Call::TakeKey`]: decrypts and stores the cluster key that another node sent.
    pub fn take_key(&self, sealed: &SealedKey) -> Response {
        let metadata = self.metadata();
        if needs_secret_for_key(&metadata) {
            return Response::Failed(unavailable("the sender of the cluster key must have the cluster secret".into()));
        }

        let key = metadata.cluster_id.and_then(|cluster| self.shared.links.open_sealed(sealed, cluster));
        let Some(key) = key else {
            return Response::Failed(unavailable("this node restarted during the key exchange".into()));
        };
        self.store_key(key).map_or_else(Response::Failed, |()| Response::HoldsKey)
    }

    /// Stores the key of the committed CA, and issues a certificate for this node if it needs one.
    pub(super) fn store_key(&self, key: ClusterKey) -> Result<(), ApiError> {
        let metadata = self.metadata();
        let committed = metadata.cluster_id.zip(metadata.authority.as_ref());
        if !committed.is_some_and(|(cluster, authority)| key.opens(authority.newest_key(), cluster)) {
            return Err(unavailable("this node has not received the cluster CA yet".into()));
        }

        self.shared.links.take_key(key).map_err(|error| internal(format!("cannot write cluster.key: {error}")))?;
        self.follow_links().map_err(internal)
    }

    /// Returns the certificate of each node (`GET /v1/certificates`).
    pub async fn certificates(self: &Arc<Cluster>) -> Vec<CertificateStatus> {
        let metadata = self.metadata();
        let calls = metadata.nodes.values().map(|node| async move {
            let (certificate, server_certificate, error) = match self.report_of(node).await {
                Ok(report) => (report.links.certificate, report.server_certificate, None),
                Err(why) => (None, None, Some(why)),
            };
            CertificateStatus { node: node.name.clone(), certificate, server_certificate, error }
        });
        sorted(join_all(calls).await)
    }

    /// Makes every node issue itself a new certificate immediately (`POST /v1/certificates/rotate`).
    pub async fn rotate_certificates(self: &Arc<Cluster>) -> Result<Vec<CertificateStatus>, ApiError> {
        let metadata = self.metadata();
        if metadata.links() == TlsMode::Off {
            return Err(not_encrypted());
        }
        let calls = metadata.nodes.values().map(|node| async move {
            let response = match node.id == self.shared.id {
                true => self.respond_blocking(Cluster::renew_certificate).await,
                false => self
                    .call(node.id, &Call::Renew, self.shared.failure_timeout().request())
                    .await
                    .unwrap_or_else(|error| Response::Failed(error.to_api())),
            };
            let (certificate, error) = match response {
                Response::Renewed { certificate } => (Some(certificate), None),
                Response::Failed(error) => (None, Some(error.message)),
                _ => (None, Some("unexpected response".into())),
            };
            CertificateStatus { node: node.name.clone(), certificate, server_certificate: None, error }
        });
        Ok(sorted(join_all(calls).await))
    }

    fn note_renewed(&self) {
        let certificate = self.shared.links.stats().certificate;
        let until =
            certificate.map(|certificate| format!("valid until {}", rfc3339_seconds(certificate.expires_unix_ms)));
        let event =
            AuditEvent { event: "certificate.renewed".into(), result: "ok", reason: until, ..AuditEvent::default() };
        self.shared.audit.record(event);
    }

    pub fn renew_certificate(&self) -> Response {
        let links = &self.shared.links;
        let renewed = links.renew(&hosts_of(&self.me.read().addresses)).inspect(|()| self.note_renewed());
        match (renewed, links.stats().certificate) {
            (Ok(()), Some(certificate)) => Response::Renewed { certificate },
            (Err(why), _) => Response::Failed(unavailable(why)),
            (Ok(()), None) => Response::Failed(internal("this node has no certificate".into())),
        }
    }
}

/// Returns whether the cluster key must travel in an introduction, because ordinary links are not authenticated yet.
/// Nodes of the previous release have no cluster secret.
pub(super) fn needs_secret_for_key(metadata: &Metadata) -> bool {
    metadata.links() != TlsMode::Required && metadata.level >= SAFE_DEFAULTS
}

pub(crate) fn not_encrypted() -> ApiError {
    ApiError {
        code: ErrorCode::Conflict,
        message: "peer connections are not encrypted, so nodes have no certificates".into(),
        why: None,
        hints: vec!["enable encryption: dcache cluster secure".into()],
    }
}

fn sorted(mut all: Vec<CertificateStatus>) -> Vec<CertificateStatus> {
    all.sort_by(|a, b| a.node.cmp(&b.node));
    all
}

/// Returns the host names and IP addresses that clients and peers may use to reach this node.
pub fn hosts_of(addresses: &Addresses) -> Vec<String> {
    let host = |address: &String| {
        address.rsplit_once(':').map_or(&**address, |(host, _)| host).trim_matches(['[', ']']).to_string()
    };
    let advertised = [&addresses.gateway, &addresses.cluster, &addresses.control, &addresses.peers].map(host);
    let mut hosts: Vec<String> =
        advertised.into_iter().chain(["localhost", "127.0.0.1", "::1"].map(Into::into)).collect();
    hosts.sort();
    hosts.dedup();
    hosts
}
