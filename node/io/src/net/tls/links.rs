//! What a node proves itself with on links to other nodes, and how it opens and takes them.
//!
//! ```text
//! DATA-DIR/tls/cluster.key   32 bytes that open the cluster's authority; while another root takes its place, 32 more for that one
//! DATA-DIR/tls/links.json    the authority as it was agreed on last, and the node's own certificate with its key
//! ```
//!
//! Both are there before the node has heard of any other one, so it finds its cluster again by encrypted links. A link keeps what it was
//! opened with: a new certificate, or another root, matters to new links only.

use super::authority::{CertificatePair, ClusterKey, certify, fingerprint, fingerprint_of, node_of};
use super::handover::{Receiver, SealedKey};
use super::trust::LinkVerifier;
use crate::error::ConfigError;
use crate::net::tls::token::Enrollment;
use crate::sys::process;
use dcache_cluster::metadata::authority::Authority;
use dcache_protocol::NodeId;
use dcache_protocol::tls::{LinkStats, TlsMode};
use parking_lot::{Mutex, RwLock};
use rustls::client::Resumption;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::version::TLS13;
use rustls::{ClientConfig, CommonState, RootCertStore, ServerConfig};
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use tokio::sync::watch;

/// One per process, in [`crate::state::Shared`].
pub struct LinkTls {
    /// `tls` in the data directory; there once the node has something to keep in it.
    dir: PathBuf,
    me: NodeId,
    receiver: Receiver,
    /// Held while files are written. LOCK: before `state`, which workers read, and which is never held meanwhile.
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
    /// The newest is the last.
    keys: Vec<ClusterKey>,
    proof: Option<Proof>,
}

impl LinksState {
    fn key_of(&self, cluster: NodeId, sealed_key: &str) -> Option<ClusterKey> {
        self.keys.iter().find(|key| key.opens(sealed_key, cluster)).cloned()
    }
}

/// How links are opened and taken.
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

/// Content of `links.json`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct LinksFile {
    cluster: NodeId,
    authority: Option<Authority>,
    pair: Option<CertificatePair>,
}

/// Whether a node with this data directory takes encrypted links only, from its start on.
pub fn are_required(data_dir: &Path) -> bool {
    let stored = read(&data_dir.join("tls/links.json")).ok().flatten();
    let stored: Option<LinksFile> = stored.and_then(|bytes| serde_json::from_slice(&bytes).ok());
    stored.is_some_and(|stored| LinkMode::of(&stored).mode == TlsMode::Required)
}

/// With which new links are opened and taken.
#[derive(Clone)]
struct Proof {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

impl LinkTls {
    pub fn open(data_dir: &Path, me: NodeId) -> Result<LinkTls, ConfigError> {
        let dir = data_dir.join("tls");
        let unusable = |name: &str, why: String| {
            ConfigError::failed(format!("{} cannot be used", dir.join(name).display()))
                .why(why)
                .hint("restore the file; or join as a new node, with an empty data directory")
        };
        let key = read(&dir.join("cluster.key")).map_err(|error| unusable("cluster.key", error.to_string()))?;
        let key = key.unwrap_or_default();
        let keys: Option<Vec<ClusterKey>> = key.chunks(ClusterKey::BYTES).map(ClusterKey::of).collect();
        let keys = keys.ok_or_else(|| unusable("cluster.key", "it is cut off".into()))?;
        let stored = read(&dir.join("links.json")).map_err(|error| unusable("links.json", error.to_string()))?;
        let stored = stored.map(|bytes| serde_json::from_slice(&bytes)).transpose();
        let stored: LinksFile = stored.map_err(|error| unusable("links.json", error.to_string()))?.unwrap_or_default();
        let proof = stored.proof().map_err(|why| unusable("links.json", why))?;
        let mode = LinkMode::of(&stored);
        let receiver = Receiver::new().map_err(ConfigError::failed)?;
        Ok(LinkTls {
            dir,
            me,
            receiver,
            writing: Mutex::new(()),
            state: RwLock::new(LinksState { stored, keys, proof }),
            mode: watch::channel(mode).0,
            plain: AtomicU64::new(0),
            encrypted: AtomicU64::new(0),
            refused: AtomicU64::new(0),
        })
    }

    pub fn mode(&self) -> TlsMode {
        self.mode.borrow().mode
    }

    /// What is agreed on now.
    pub fn follow(&self, cluster: NodeId, authority: &Authority) -> io::Result<()> {
        let _writing = self.writing.lock();
        let before = self.state.read().stored.clone();
        if before.cluster == cluster && before.authority.as_ref() == Some(authority) {
            return Ok(());
        }
        let counts = |pair: &CertificatePair| authority.roots().any(|root| fingerprint(root) == pair.about.root);
        self.keep(LinksFile { cluster, authority: Some(authority.clone()), pair: before.pair.filter(counts) })
    }

    /// With which certificates of the authority with this sealed key are made; none: this node does not have it.
    pub fn key_of(&self, cluster: NodeId, sealed_key: &str) -> Option<ClusterKey> {
        self.state.read().key_of(cluster, sealed_key)
    }

    /// With which others seal the cluster key for this node.
    pub fn receiver(&self) -> Result<String, String> {
        self.receiver.public()
    }

    /// None: it was not sealed for this process.
    pub fn open_sealed(&self, sealed: &SealedKey, cluster: NodeId) -> Option<ClusterKey> {
        self.receiver.open(sealed, cluster)
    }

    /// From now on it is this node's, also after a restart.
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
        // That one is needed until all nodes have this one.
        let keys: Vec<ClusterKey> = used.into_iter().chain([key]).collect();
        let bytes: Vec<u8> = keys.iter().flat_map(|key| key.bytes()).copied().collect();
        write(&self.dir, "cluster.key", &bytes)?;
        self.state.write().keys = keys;
        Ok(())
    }

    /// What a new node got by its token.
    pub fn enter_with(&self, enrollment: &Enrollment, hosts: &[String]) -> Result<(), String> {
        let written = self.take_key(enrollment.key.clone());
        let written = written.and_then(|()| self.follow(enrollment.cluster, &enrollment.authority));
        written.map_err(|error| format!("{} cannot be written: {error}", self.dir.display()))?;
        self.renew(hosts)
    }

    /// Whether the node needs a certificate, or another one: it has none, it is time, or others call it by hosts that are not in it.
    pub fn needs_certificate(&self, hosts: &[String]) -> bool {
        let state = self.state.read();
        let Some(authority) = &state.stored.authority else { return false };
        let is_good = state.stored.pair.as_ref().is_some_and(|CertificatePair { about, .. }| {
            let is_of_root = about.root == fingerprint(&authority.root);
            about.renews_unix_ms > process::unix_ms() && about.hosts == hosts && is_of_root
        });
        !is_good && state.key_of(state.stored.cluster, &authority.sealed_key).is_some()
    }

    /// Makes the node a certificate for these hosts. Links that are open keep the one before.
    pub fn renew(&self, hosts: &[String]) -> Result<(), String> {
        let _writing = self.writing.lock();
        let before = self.state.read().stored.clone();
        let Some(authority) = &before.authority else {
            return Err("links of this cluster are not encrypted".into());
        };
        let key = self.key_of(before.cluster, &authority.sealed_key);
        let key = key.ok_or("this node does not have the key of the cluster's authority")?;
        let pair = certify(authority, &key, before.cluster, self.me, hosts)?;
        self.keep(LinksFile { pair: Some(pair), ..before })
            .map_err(|error| format!("{} cannot be written: {error}", self.dir.display()))
    }

    /// Written before anything is done by it: what others count on is so after a restart too.
    fn keep(&self, stored: LinksFile) -> io::Result<()> {
        let proof = stored.proof().map_err(io::Error::other)?;
        write(&self.dir, "links.json", &serde_json::to_vec_pretty(&stored)?)?;
        let mode = LinkMode::of(&stored);
        {
            let mut state = self.state.write();
            (state.stored, state.proof) = (stored, proof);
        }
        self.mode.send_if_modified(|before| std::mem::replace(before, mode) != mode);
        Ok(())
    }

    /// For a connection to another node's door that is made now.
    pub fn open_link(self: &Arc<LinkTls>) -> OpenLink {
        // Counted first: who sees that there are no plain links sees this one.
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

    /// With which others are taken; none: the node has no certificate yet.
    pub fn server(&self) -> Option<Arc<ServerConfig>> {
        self.state.read().proof.as_ref().map(|proof| proof.server.clone())
    }

    pub fn note_refused(&self) {
        self.refused.fetch_add(1, SeqCst);
    }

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

/// A link that this node opened, among its figures until it drops.
pub struct OpenLink {
    links: Arc<LinkTls>,
    /// None: it is plain.
    pub config: Option<Arc<ClientConfig>>,
}

impl OpenLink {
    /// Another one is to take its place: by now links are encrypted.
    pub fn is_outdated(&self) -> bool {
        self.config.is_none() && self.links.mode.borrow().opens_encrypted()
    }

    /// Returns once it is.
    pub async fn outdated(&self) {
        match self.config {
            Some(_) => std::future::pending().await,
            None => {
                // The sender lives as long as the link.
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
        let (Some(authority), Some(pair)) = (&self.authority, &self.pair) else { return Ok(None) };
        let describe = |error: &dyn std::fmt::Display| error.to_string();
        let own = CertificateDer::from_pem_slice(pair.certificate.as_bytes()).map_err(|error| describe(&error))?;
        let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).map_err(|error| describe(&error))?;
        let mut roots = RootCertStore::empty();
        // The root goes with it, for newcomers that know only its fingerprint.
        let mut chain = vec![own];
        for text in authority.roots() {
            let root = CertificateDer::from_pem_slice(text.as_bytes()).map_err(|error| describe(&error))?;
            roots.add(root.clone()).map_err(|error| describe(&error))?;
            if fingerprint_of(&root) == pair.about.root {
                chain.push(root);
            }
        }
        let trust = Arc::new(LinkVerifier::new(roots));
        let provider = Arc::new(default_provider());
        let client = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13]);
        let client =
            client.map_err(|error| describe(&error))?.dangerous().with_custom_certificate_verifier(trust.clone());
        let mut client =
            client.with_client_auth_cert(chain.clone(), key.clone_key()).map_err(|error| describe(&error))?;
        let server = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
        let server = server.map_err(|error| describe(&error))?.with_client_cert_verifier(trust);
        let mut server = server.with_single_cert(chain, key).map_err(|error| describe(&error))?;
        // Links last, and each shows who it is of.
        client.resumption = Resumption::disabled();
        server.send_tls13_tickets = 0;
        Ok(Some(Proof { client: Arc::new(client), server: Arc::new(server) }))
    }
}

/// The node that the other side has proved to be.
pub fn peer_of(session: &CommonState) -> Option<NodeId> {
    node_of(session.peer_certificates()?.first()?)
}

/// None: there is no such file.
fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// A crash leaves the old file or the new one, and nobody else may read either.
fn write(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let temporary = dir.join(format!("{name}.tmp"));
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, dir.join(name))?;
    File::open(dir)?.sync_all()
}
