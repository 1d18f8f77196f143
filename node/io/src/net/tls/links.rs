//! The certificates, keys and TLS configuration that a node uses for peer connections.
//!
//! ```text
//! DATA-DIR/tls/cluster.key   the 32-byte cluster key; during a CA rotation, followed by the key for the new CA
//! DATA-DIR/tls/links.json    the last committed CA, and this node's certificate and private key
//! ```
//!
//! Both files are loaded before the node contacts any peer, so it can rejoin its cluster over TLS after a restart. An
//! open connection keeps the configuration that it started with: a new certificate or CA affects only new connections.

use super::authority::{CertificatePair, ClusterKey, certify, fingerprint, fingerprint_of, node_of};
use super::handover::{Receiver, SealedKey};
use super::trust::LinkVerifier;
use crate::net::tls::token::Enrollment;
use crate::sys::process;
use dcache_base::disk::{Disk, LocalDisk};
use dcache_base::error::ConfigError;
use dcache_cluster::metadata::authority::Authority;
use dcache_protocol::tls::{LinkStats, TlsMode};
use dcache_protocol::{Addresses, NodeId};
use parking_lot::{Mutex, RwLock};
use rustls::client::Resumption;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::version::TLS13;
use rustls::{ClientConfig, CommonState, RootCertStore, ServerConfig};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use tokio::sync::watch;

/// The TLS state for peer connections. There is one per process, in [`crate::state::Shared`].
pub struct LinkTls {
    /// The `tls` subdirectory of the data directory, which is created on the first write.
    dir: PathBuf,
    me: NodeId,
    receiver: Receiver,
    /// Held while files are written. LOCK: taken before `state`. Workers read `state`, so it is never held during a
    /// write.
    writing: Mutex<()>,
    state: RwLock<LinksState>,
    mode: watch::Sender<LinkMode>,
    plain: AtomicU64,
    encrypted: AtomicU64,
    refused: AtomicU64,
}

#[derive(Default)]
struct LinksState {
    stored: LinksFile,
    /// The known cluster keys, oldest first.
    keys: Vec<ClusterKey>,
    proof: Option<Proof>,
}

impl LinksState {
    fn key_of(&self, cluster: NodeId, sealed_key: &str) -> Option<ClusterKey> {
        self.keys.iter().find(|key| key.opens(sealed_key, cluster)).cloned()
    }
}

/// The settings that decide whether peer connections use TLS.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LinkMode {
    mode: TlsMode,
    has_certificate: bool,
}

impl LinkMode {
    fn of(stored: &LinksFile) -> LinkMode {
        let mode = stored.authority.as_ref().map_or(TlsMode::Off, |authority| authority.links);
        LinkMode { mode, has_certificate: stored.pair.is_some() }
    }

    fn opens_encrypted(self) -> bool {
        self.mode != TlsMode::Off && self.has_certificate
    }
}

/// The contents of `links.json`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct LinksFile {
    cluster: NodeId,
    authority: Option<Authority>,
    pair: Option<CertificatePair>,
}

/// Returns `true` if the state stored in `data_dir` requires TLS on peer connections from startup.
pub fn are_required(data_dir: &Path) -> bool {
    let stored = LocalDisk.read(&data_dir.join("tls/links.json")).ok().flatten();
    let stored: Option<LinksFile> = stored.and_then(|bytes| serde_json::from_slice(&bytes).ok());
    stored.is_some_and(|stored| LinkMode::of(&stored).mode == TlsMode::Required)
}

/// The rustls configurations for outgoing and incoming peer connections.
#[derive(Clone)]
pub(super) struct Proof {
    pub client: Arc<ClientConfig>,
    pub server: Arc<ServerConfig>,
}

impl LinkTls {
    /// Loads the cluster keys and the node certificate from `data_dir`, if they exist.
    pub fn open(data_dir: &Path, me: NodeId) -> Result<LinkTls, ConfigError> {
        let dir = data_dir.join("tls");
        let unusable = |name: &str, why: String| {
            ConfigError::failed(format!("cannot use {}", dir.join(name).display()))
                .why(why)
                .hint("restore the file, or join as a new node with an empty data directory")
        };

        let key =
            LocalDisk.read(&dir.join("cluster.key")).map_err(|error| unusable("cluster.key", error.to_string()))?;
        let key = key.unwrap_or_default();
        let keys: Option<Vec<ClusterKey>> = key.chunks(ClusterKey::BYTES).map(ClusterKey::of).collect();
        let keys = keys.ok_or_else(|| unusable("cluster.key", "the file is truncated".into()))?;

        let stored =
            LocalDisk.read(&dir.join("links.json")).map_err(|error| unusable("links.json", error.to_string()))?;
        let stored = stored.map(|bytes| serde_json::from_slice(&bytes)).transpose();
        let stored: LinksFile = stored.map_err(|error| unusable("links.json", error.to_string()))?.unwrap_or_default();
        let proof = stored.proof().map_err(|why| unusable("links.json", why))?;

        LinkTls::with_state(dir, me, LinksState { stored, keys, proof })
    }

    /// Creates the state of a node that has no keys yet, without reading `data_dir`.
    pub fn new(data_dir: &Path, me: NodeId) -> Result<LinkTls, ConfigError> {
        LinkTls::with_state(data_dir.join("tls"), me, LinksState::default())
    }

    fn with_state(dir: PathBuf, me: NodeId, state: LinksState) -> Result<LinkTls, ConfigError> {
        let mode = LinkMode::of(&state.stored);
        let receiver = Receiver::new().map_err(ConfigError::failed)?;
        Ok(LinkTls {
            dir,
            me,
            receiver,
            writing: Mutex::new(()),
            state: RwLock::new(state),
            mode: watch::channel(mode).0,
            plain: AtomicU64::new(0),
            encrypted: AtomicU64::new(0),
            refused: AtomicU64::new(0),
        })
    }

    /// Returns the TLS mode for peer connections.
    pub fn mode(&self) -> TlsMode {
        self.mode.borrow().mode
    }

    /// Stores the committed CA state. Drops this node's certificate if its issuer is no longer trusted.
    pub fn follow(&self, cluster: NodeId, authority: &Authority) -> io::Result<()> {
        let _writing = self.writing.lock();
        let before = self.state.read().stored.clone();
        if before.cluster == cluster && before.authority.as_ref() == Some(authority) {
            return Ok(());
        }
        let counts = |pair: &CertificatePair| authority.roots().any(|root| fingerprint(root) == pair.about.root);
        self.keep(LinksFile { cluster, authority: Some(authority.clone()), pair: before.pair.filter(counts) })
    }

    /// Returns the cluster key that decrypts the CA key `sealed_key`, or `None` if this node does not have it.
    pub fn key_of(&self, cluster: NodeId, sealed_key: &str) -> Option<ClusterKey> {
        self.state.read().key_of(cluster, sealed_key)
    }

    /// Returns the public key that other nodes use to encrypt the cluster key for this node.
    pub fn receiver(&self) -> Result<String, String> {
        self.receiver.public()
    }

    /// Decrypts a cluster key sent by another node. Returns `None` if it was not encrypted for this process.
    pub fn open_sealed(&self, sealed: &SealedKey, cluster: NodeId) -> Option<ClusterKey> {
        self.receiver.open(sealed, cluster)
    }

    /// Adds a cluster key and persists it, so that it survives a restart.
    pub fn take_key(&self, key: ClusterKey) -> io::Result<()> {
        let _writing = self.writing.lock();
        let used = {
            let state = self.state.read();
            if state.keys.contains(&key) {
                return Ok(());
            }
            let authority = state.stored.authority.as_ref();
            authority.and_then(|authority| state.key_of(state.stored.cluster, &authority.sealed_key))
        };

        // Keep the current CA's key, which is needed until every node has the new one.
        let keys: Vec<ClusterKey> = used.into_iter().chain([key]).collect();
        let bytes: Vec<u8> = keys.iter().flat_map(|key| key.bytes()).copied().collect();
        write(&self.dir, "cluster.key", &bytes)?;
        self.state.write().keys = keys;
        Ok(())
    }

    /// Returns what another node needs to issue its certificate, or `None` if this node does not have it.
    pub fn enrollment(&self, known: BTreeMap<NodeId, Addresses>) -> Option<Enrollment> {
        let state = self.state.read();
        let cluster = state.stored.cluster;
        let authority = state.stored.authority.clone()?;
        let key = state.key_of(cluster, &authority.sealed_key)?;

        Some(Enrollment { cluster, authority, key, known })
    }

    /// Stores the CA and cluster key that a new node has received, and issues the node's certificate.
    pub fn enter_with(&self, enrollment: &Enrollment, hosts: &[String]) -> Result<(), String> {
        let written = self.take_key(enrollment.key.clone());
        let written = written.and_then(|()| self.follow(enrollment.cluster, &enrollment.authority));
        written.map_err(|error| format!("cannot write to {}: {error}", self.dir.display()))?;
        self.renew(hosts)
    }

    /// Returns `true` if the node needs a new certificate and has the key to issue one.
    ///
    /// A certificate is needed if there is none, if renewal is due, or if `hosts` or the root has changed.
    pub fn needs_certificate(&self, hosts: &[String]) -> bool {
        let state = self.state.read();
        let Some(authority) = &state.stored.authority else { return false };
        let is_good = state.stored.pair.as_ref().is_some_and(|CertificatePair { about, .. }| {
            let is_of_root = about.root == fingerprint(&authority.root);
            about.renews_unix_ms > process::unix_ms() && about.hosts == hosts && is_of_root
        });
        !is_good && state.key_of(state.stored.cluster, &authority.sealed_key).is_some()
    }

    /// Issues a new certificate for `hosts` to this node. Open connections keep the previous one.
    pub fn renew(&self, hosts: &[String]) -> Result<(), String> {
        let _writing = self.writing.lock();
        let before = self.state.read().stored.clone();
        let Some(authority) = &before.authority else {
            return Err("TLS between nodes is not enabled in this cluster".into());
        };
        let key = self.key_of(before.cluster, &authority.sealed_key);
        let key = key.ok_or("this node does not have the key of the cluster CA")?;
        let pair = certify(authority, &key, before.cluster, self.me, hosts)?;
        self.keep(LinksFile { pair: Some(pair), ..before })
            .map_err(|error| format!("cannot write to {}: {error}", self.dir.display()))
    }

    /// Writes `stored` to disk and then applies it. In this order, any state that peers rely on survives a restart.
    fn keep(&self, stored: LinksFile) -> io::Result<()> {
        let proof = stored.proof().map_err(io::Error::other)?;
        write(&self.dir, "links.json", &serde_json::to_vec_pretty(&stored)?)?;

        let mode = LinkMode::of(&stored);
        {
            let mut state = self.state.write();
            state.stored = stored;
            state.proof = proof;
        }
        self.mode.send_if_modified(|before| std::mem::replace(before, mode) != mode);
        Ok(())
    }

    /// Registers a new outgoing peer connection and selects its TLS configuration.
    pub fn open_link(self: &Arc<LinkTls>) -> OpenLink {
        // Count the link as unencrypted before reading the mode, so that a concurrent check for unencrypted links
        // cannot miss it.
        self.plain.fetch_add(1, SeqCst);
        let proof = match self.mode.borrow().opens_encrypted() {
            true => self.state.read().proof.clone(),
            false => None,
        };
        if proof.is_some() {
            self.encrypted.fetch_add(1, SeqCst);
            self.plain.fetch_sub(1, SeqCst);
        }
        OpenLink { links: self.clone(), config: proof.map(|proof| proof.client) }
    }

    /// Returns the configuration for incoming peer connections, or `None` if the node has no certificate yet.
    pub fn server(&self) -> Option<Arc<ServerConfig>> {
        self.state.read().proof.as_ref().map(|proof| proof.server.clone())
    }

    /// Counts a rejected peer connection.
    pub fn note_refused(&self) {
        self.refused.fetch_add(1, SeqCst);
    }

    /// Returns the TLS mode, the connection counts and the details of this node's certificate.
    pub fn stats(&self) -> LinkStats {
        LinkStats {
            mode: self.mode(),
            plain: self.plain.load(SeqCst),
            encrypted: self.encrypted.load(SeqCst),
            refused: self.refused.load(SeqCst),
            certificate: self.state.read().stored.pair.as_ref().map(|pair| pair.about.clone()),
        }
    }
}

/// A guard for an outgoing peer connection, which is counted in [`LinkTls::stats`] until the guard is dropped.
pub struct OpenLink {
    links: Arc<LinkTls>,
    /// The TLS configuration to connect with, or `None` for an unencrypted connection.
    pub config: Option<Arc<ClientConfig>>,
}

impl OpenLink {
    /// Returns `true` if this connection is unencrypted and must be replaced, because new connections now use TLS.
    pub fn is_outdated(&self) -> bool {
        self.config.is_none() && self.links.mode.borrow().opens_encrypted()
    }

    /// Waits until [`OpenLink::is_outdated`] is true. Never returns for a TLS connection.
    pub async fn outdated(&self) {
        match self.config {
            Some(_) => std::future::pending().await,
            None => {
                // Waiting cannot fail, because the sender lives at least as long as this link.
                let _ = self.links.mode.subscribe().wait_for(|mode| mode.opens_encrypted()).await;
            }
        }
    }
}

impl Drop for OpenLink {
    fn drop(&mut self) {
        let count = if self.config.is_some() { &self.links.encrypted } else { &self.links.plain };
        count.fetch_sub(1, SeqCst);
    }
}

impl LinksFile {
    fn proof(&self) -> Result<Option<Proof>, String> {
        let Some(authority) = &self.authority else { return Ok(None) };
        let Some(pair) = &self.pair else { return Ok(None) };

        Proof::new(authority, pair).map(Some)
    }
}

impl Proof {
    /// Builds configurations that present `pair` and trust only the roots of `authority`.
    fn new(authority: &Authority, pair: &CertificatePair) -> Result<Proof, String> {
        let describe = |error: &dyn std::fmt::Display| error.to_string();
        let own = CertificateDer::from_pem_slice(pair.certificate.as_bytes()).map_err(|error| describe(&error))?;
        let key = dcache_base::pem::private_key(&pair.key)?;

        let mut roots = RootCertStore::empty();
        // Include the root in the chain for joining nodes, which know only its fingerprint.
        let mut chain = vec![own];
        for text in authority.roots() {
            let root = CertificateDer::from_pem_slice(text.as_bytes()).map_err(|error| describe(&error))?;
            roots.add(root.clone()).map_err(|error| describe(&error))?;
            if fingerprint_of(&root) == pair.about.root {
                chain.push(root);
            }
        }

        Proof::with_chain(chain, key, LinkVerifier::new(roots))
    }

    /// Builds configurations that present `chain` and accept the peers that `trust` accepts.
    pub(super) fn with_chain(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        trust: LinkVerifier,
    ) -> Result<Proof, String> {
        let describe = |error: &dyn std::fmt::Display| error.to_string();
        let trust = Arc::new(trust);
        let provider = Arc::new(default_provider());
        let client = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13]);
        let client =
            client.map_err(|error| describe(&error))?.dangerous().with_custom_certificate_verifier(trust.clone());
        let mut client =
            client.with_client_auth_cert(chain.clone(), key.clone_key()).map_err(|error| describe(&error))?;

        let server = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
        let server = server.map_err(|error| describe(&error))?.with_client_cert_verifier(trust);
        let mut server = server.with_single_cert(chain, key).map_err(|error| describe(&error))?;

        // Disable resumption: peer connections are long-lived, and each one must present its certificate.
        client.resumption = Resumption::disabled();
        server.send_tls13_tickets = 0;
        Ok(Proof { client: Arc::new(client), server: Arc::new(server) })
    }
}

/// Returns a client configuration with a certificate for `node` that exists only in memory.
pub fn temporary_tls(node: NodeId, enrollment: &Enrollment) -> Result<Arc<ClientConfig>, String> {
    let pair = certify(&enrollment.authority, &enrollment.key, enrollment.cluster, node, &[])?;
    let proof = Proof::new(&enrollment.authority, &pair)?;

    Ok(proof.client)
}

/// Returns the node ID in the peer's certificate, if it presented one.
pub fn peer_of(session: &CommonState) -> Option<NodeId> {
    node_of(session.peer_certificates()?.first()?)
}

/// Atomically replaces a file with one that only its owner can read. A crash leaves either the old or the new contents.
fn write(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    LocalDisk.replace(&dir.join(name), "tmp", bytes)
}
