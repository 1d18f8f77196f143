//! Encrypted connections: the certificate the node proves itself with, and its renewal while the node runs.
//!
//! The operator's files become one `ServerConfig`, which is replaced whole. Who is connected keeps the one it came with. The
//! files are looked at once a minute and at SIGHUP; new ones that cannot serve are reported, and what is served stays.
//!
//! ```text
//! files.rs      the files: read, checked, made into a configuration
//! encrypted.rs  a connection from then on, read and written by its worker
//! links.rs      links to other nodes: how they are opened and taken, and with what
//! authority.rs  the cluster's own authority, and certificates that name a node
//! handover.rs   the authority's key on its way to a node that has no certificate yet
//! token.rs      with which a new node gets one
//! trust.rs      whether a certificate is of that authority
//! ```

pub mod authority;
pub mod encrypted;
mod files;
pub mod handover;
pub mod links;
pub mod token;
pub mod trust;

pub use files::common_name;
#[cfg(test)]
pub use files::is_good_for;

use crate::error::ConfigError;
use dcache_core::ListenerKind;
use dcache_protocol::tls::{ListenerModes, TlsMode};
use std::path::PathBuf;

use crate::sys::process;
use dcache_protocol::tls::Certificate;
use files::TlsFileContents;
use parking_lot::{Mutex, RwLock};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::server::ProducesTickets;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;

/// How often the files are looked at.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// An operator is warned this long before the certificate runs out.
const RUNS_OUT_SOON_S: i64 = 14 * 24 * 3600;

pub struct ListenerTls {
    pub settings: TlsSettings,
    serving: RwLock<Serving>,
    seen: Mutex<LastFiles>,
    /// The operator asks for the files to be looked at now.
    hangup: Notify,
}

/// What new connections are served with.
struct Serving {
    config: Arc<ServerConfig>,
    certificate: Certificate,
    /// Clients come back by these without a whole handshake, also after the certificate was renewed.
    tickets: Arc<dyn ProducesTickets>,
    /// Of the authorities of clients' certificates that the tickets were given out under.
    ca_digest: u64,
}

/// The files as they were looked at last.
struct LastFiles {
    digest: u64,
    /// Why they could not serve.
    refused: Option<ConfigError>,
}

/// What came of looking at the files.
#[derive(Debug, PartialEq, Eq)]
enum FileCheck {
    Unchanged,
    Renewed,
    Refused(ConfigError),
}

impl ListenerTls {
    pub fn open(settings: TlsSettings) -> Result<ListenerTls, ConfigError> {
        let files = TlsFileContents::read(&settings)?;
        let serving = Serving::new(&files, &settings, None)?;
        let seen = Mutex::new(LastFiles { digest: files.digest(), refused: None });
        Ok(ListenerTls { settings, serving: RwLock::new(serving), seen, hangup: Notify::new() })
    }

    /// For one new connection.
    pub fn config(&self) -> Arc<ServerConfig> {
        self.serving.read().config.clone()
    }

    pub fn certificate(&self) -> Certificate {
        self.serving.read().certificate.clone()
    }

    /// What an operator should know of the certificate that is served.
    pub fn warning(&self) -> Option<String> {
        let certificate = self.certificate();
        let left = certificate.expires_at - process::unix_seconds();
        let path = self.settings.cert.display();
        match left {
            ..0 => Some(format!("the certificate {path} has expired: clients that check it refuse this node")),
            0..RUNS_OUT_SOON_S => Some(format!("the certificate {path} expires in {} days", left / (24 * 3600))),
            _ => None,
        }
    }

    /// Has the files looked at soon.
    pub fn schedule_check(&self) {
        self.hangup.notify_one();
    }

    /// Takes the files over if they changed and can serve. An operator who asks is told again what is wrong with them.
    fn reload_if_changed(&self, is_requested: bool) -> FileCheck {
        let (digest, serving) = match TlsFileContents::read(&self.settings) {
            Ok(files) if self.seen.lock().digest == files.digest() => {
                let refused = self.seen.lock().refused.clone();
                return refused.filter(|_| is_requested).map_or(FileCheck::Unchanged, FileCheck::Refused);
            }
            Ok(files) => (files.digest(), Serving::new(&files, &self.settings, Some(&self.serving.read()))),
            Err(error) => (0, Err(error)),
        };
        let serving = serving.and_then(|serving| match serving.certificate.expires_at < process::unix_seconds() {
            true => Err(ConfigError::usage("the new certificate has expired")),
            false => Ok(serving),
        });
        let refused = serving.as_ref().err().cloned();
        let before = std::mem::replace(&mut *self.seen.lock(), LastFiles { digest, refused: refused.clone() });
        match serving {
            Ok(serving) => {
                *self.serving.write() = serving;
                FileCheck::Renewed
            }
            Err(error) if is_requested || before.refused != refused => FileCheck::Refused(error),
            Err(_) => FileCheck::Unchanged,
        }
    }
}

impl Serving {
    /// Tickets of `before` stay good, unless other clients may come now: a ticket spares them to show their certificates.
    fn new(files: &TlsFileContents, settings: &TlsSettings, before: Option<&Serving>) -> Result<Serving, ConfigError> {
        let ca_digest = files.ca_digest();
        let tickets = match before.filter(|before| before.ca_digest == ca_digest) {
            Some(before) => before.tickets.clone(),
            None => Ticketer::new()
                .map_err(|error| ConfigError::failed("TLS has no random numbers").why(error.to_string()))?,
        };
        let (config, certificate) = files.configure(settings, tickets.clone())?;
        Ok(Serving { config: Arc::new(config), certificate, tickets, ca_digest })
    }
}

/// Looks at the files for as long as the node runs.
pub async fn watch(tls: Arc<ListenerTls>, core: Arc<dcache_core::Node>) {
    let mut timer = tokio::time::interval_at((std::time::Instant::now() + POLL_INTERVAL).into(), POLL_INTERVAL);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut warned = tls.warning();
    loop {
        let is_requested = tokio::select! {
            () = tls.hangup.notified() => true,
            _ = timer.tick() => false,
        };
        match tls.reload_if_changed(is_requested) {
            FileCheck::Renewed => {
                core.set_certificate(tls.certificate());
                tracing::info!(certificate = %tls.settings.cert.display(), "new connections have the new certificate");
            }
            FileCheck::Refused(error) => {
                let (cert, key) = (tls.settings.cert.display(), tls.settings.key.display());
                let why = error.why.map(|why| format!(": {why}")).unwrap_or_default();
                tracing::warn!(%cert, %key, "{}{why}; the certificate from before stays", error.message);
            }
            FileCheck::Unchanged if is_requested => tracing::info!("the certificate's files are as they were"),
            FileCheck::Unchanged => {}
        }
        let warning = tls.warning();
        if let Some(text) = warning.as_ref().filter(|_| warning != warned) {
            tracing::warn!("{text}");
        }
        warned = warning;
    }
}

/// The validated TLS configuration of the client and control ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsSettings {
    /// The node's certificate, with those that lead to its authority behind it.
    pub cert: PathBuf,
    pub key: PathBuf,
    /// Authorities of clients' certificates.
    pub ca: Option<PathBuf>,
    /// Names that clients use for every node; the certificate has to be good for each.
    pub names: Vec<String>,
    pub client_certificates: TlsMode,
    pub listeners: ListenerModes,
}

/// How a client door takes connections. Links of other nodes have a port of their own.
pub fn mode_of(listeners: &ListenerModes, listener: ListenerKind) -> TlsMode {
    match listener {
        ListenerKind::Gateway => listeners.gateway,
        ListenerKind::Cluster => listeners.cluster,
        ListenerKind::Memcached => listeners.memcached,
        ListenerKind::Peer => TlsMode::Off,
    }
}
