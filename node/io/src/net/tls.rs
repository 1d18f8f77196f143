//! TLS for client connections, including certificate reloading while the node runs.
//!
//! The operator's certificate files are loaded into one `ServerConfig`, which is replaced atomically. Existing
//! connections keep the configuration that they started with. The files are checked once per minute and on SIGHUP. If
//! the new files are unusable, the problem is logged and the previous certificate stays in use.
//!
//! ```text
//! files.rs      reads and validates the certificate files
//! encrypted.rs  non-blocking I/O on an established TLS connection
//! links.rs      certificates and TLS configuration for peer connections
//! authority.rs  the cluster CA, and the node certificates that it issues
//! handover.rs   encrypts the cluster key for one node
//! secret.rs     the cluster secret, which authenticates nodes that have no certificate yet
//! token.rs      join tokens, with which a new node obtains a certificate
//! trust.rs      verifies certificates against the cluster CA
//! ```

pub mod authority;
pub mod encrypted;
mod files;
pub mod handover;
pub mod links;
pub mod secret;
pub mod token;
pub mod trust;

pub use files::{common_name, explain_handshake_error, is_good_for};

use dcache_base::error::ConfigError;
use dcache_core::ListenerKind;
use dcache_protocol::control::Job;
use dcache_protocol::text::counted;
use dcache_protocol::tls::{ListenerModes, TlsMode};
use std::path::PathBuf;

use crate::sys::process;
use dcache_protocol::tls::Certificate;
use files::TlsFileContents;
use parking_lot::{Mutex, RwLock};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::pki_types::CertificateDer;
use rustls::server::ProducesTickets;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;

/// Interval between checks of the certificate files.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Time before certificate expiry at which the node starts to warn, in seconds.
const RUNS_OUT_SOON_S: i64 = 14 * 24 * 3600;

/// The reloadable TLS state of the client and control API ports.
pub struct ListenerTls {
    /// The certificate paths and TLS modes that the node was started with.
    pub settings: TlsSettings,
    serving: RwLock<Serving>,
    seen: Mutex<LastFiles>,
    /// Signalled to check the certificate files immediately, as on SIGHUP.
    hangup: Notify,
}

/// The TLS configuration for new connections.
struct Serving {
    config: Arc<ServerConfig>,
    certificate: Certificate,
    /// The encoded form of `certificate`.
    leaf: CertificateDer<'static>,
    /// Issuer of session tickets. It is kept across certificate reloads, so that clients can still resume their
    /// sessions.
    tickets: Arc<dyn ProducesTickets>,
    /// Hash of the client CA file under which the tickets were issued.
    ca_digest: u64,
}

/// The result of the last check of the certificate files.
struct LastFiles {
    digest: u64,
    /// The reason why the files were rejected, if they were.
    refused: Option<ConfigError>,
}

impl LastFiles {
    fn is_in_use(&self, files: &TlsFileContents) -> bool {
        self.refused.is_none() && self.digest == files.digest()
    }
}

/// The outcome of checking the certificate files.
#[derive(Debug, PartialEq, Eq)]
enum FileCheck {
    Unchanged,
    Renewed,
    Refused(ConfigError),
}

impl ListenerTls {
    /// Loads and validates the certificate files named in `settings`.
    pub fn open(settings: TlsSettings) -> Result<ListenerTls, ConfigError> {
        let files = TlsFileContents::read(&settings)?;
        let serving = Serving::new(&files, &settings, None)?;
        let seen = Mutex::new(LastFiles { digest: files.digest(), refused: None });
        Ok(ListenerTls { settings, serving: RwLock::new(serving), seen, hangup: Notify::new() })
    }

    /// Returns the configuration to use for a new connection.
    pub fn config(&self) -> Arc<ServerConfig> {
        self.serving.read().config.clone()
    }

    /// Returns the validity period and serial number of the current certificate.
    pub fn certificate(&self) -> Certificate {
        self.serving.read().certificate.clone()
    }

    /// Returns `true` if the current certificate is valid for `host`.
    pub fn covers(&self, host: &str) -> bool {
        is_good_for(&self.serving.read().leaf, host)
    }

    /// Returns a warning if the current certificate is not valid for the `announced` host, unless clients use shared
    /// names instead. It does not affect the node's health, because clients may only connect through a load balancer.
    pub fn name_warning(&self, announced: Option<&str>) -> Option<String> {
        let host = announced.filter(|host| self.settings.names.is_empty() && !self.covers(host))?;
        let path = self.settings.cert.display();
        Some(format!("the certificate {path} is not valid for {host}: clients that use this name will reject the node"))
    }

    /// Returns a warning if the current certificate is outside its validity period.
    pub fn validity_warning(&self) -> Option<String> {
        let path = self.settings.cert.display();
        let why = invalidity(&self.certificate())?;
        Some(format!("the certificate {path} {why}: clients that verify it will reject this node"))
    }

    /// Returns a warning if the current certificate expires soon. It does not affect the node's health, because it is
    /// always true of short-lived certificates.
    pub fn expiry_warning(&self) -> Option<String> {
        let left = self.certificate().expires_at - process::unix_seconds();
        let path = self.settings.cert.display();
        (0..RUNS_OUT_SOON_S)
            .contains(&left)
            .then(|| format!("the certificate {path} expires in {}", counted(left / (24 * 3600), "day")))
    }

    /// Requests an immediate check of the certificate files by the [`watch`] task.
    pub fn schedule_check(&self) {
        self.hangup.notify_one();
    }

    /// Loads the certificate files if they have changed and are valid. An error that was already reported is returned
    /// again only if `is_requested` is set.
    fn reload_if_changed(&self, is_requested: bool) -> FileCheck {
        let (digest, serving) = match TlsFileContents::read(&self.settings) {
            // Rejected files are loaded again even if they are unchanged, because a certificate can become valid.
            Ok(files) if self.seen.lock().is_in_use(&files) => return FileCheck::Unchanged,
            Ok(files) => (files.digest(), Serving::new(&files, &self.settings, Some(&self.serving.read()))),
            Err(error) => (0, Err(error)),
        };
        let serving = serving.and_then(|serving| match invalidity(&serving.certificate) {
            Some(why) => Err(ConfigError::usage(format!("the new certificate {why}"))),
            None => Ok(serving),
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
    /// Builds the configuration from `files`.
    ///
    /// Session tickets issued by `before` stay valid unless the client CA has changed, because a resumed session skips
    /// client certificate verification.
    fn new(files: &TlsFileContents, settings: &TlsSettings, before: Option<&Serving>) -> Result<Serving, ConfigError> {
        let ca_digest = files.ca_digest();
        let tickets = match before.filter(|before| before.ca_digest == ca_digest) {
            Some(before) => before.tickets.clone(),
            None => Ticketer::new().map_err(|error| {
                ConfigError::failed("TLS setup failed: no random numbers are available").why(error.to_string())
            })?,
        };
        let (config, certificate, leaf) = files.configure(settings, tickets.clone())?;
        Ok(Serving { config: Arc::new(config), certificate, leaf, tickets, ca_digest })
    }
}

/// Returns the reason that `certificate` is not valid now, as a phrase that follows its name.
fn invalidity(certificate: &Certificate) -> Option<String> {
    let now = process::unix_seconds();
    if now < certificate.starts_at {
        return Some(format!("is not valid until {}", certificate.not_before));
    }
    (certificate.expires_at < now).then(|| "has expired".into())
}

/// Reloads the certificate files when they change, and logs expiry warnings. Runs until the node stops.
pub async fn watch(tls: Arc<ListenerTls>, core: Arc<dcache_core::Node>) {
    let mut timer = tokio::time::interval_at((std::time::Instant::now() + POLL_INTERVAL).into(), POLL_INTERVAL);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut warned = tls.expiry_warning().or_else(|| tls.validity_warning());

    loop {
        let is_requested = tokio::select! {
            () = tls.hangup.notified() => true,
            _ = timer.tick() => false,
        };

        match tls.reload_if_changed(is_requested) {
            FileCheck::Renewed => {
                core.set_certificate(tls.certificate());
                tracing::info!(certificate = %tls.settings.cert.display(), "reloaded the TLS certificate");
            }
            FileCheck::Refused(error) => {
                let cert = tls.settings.cert.display();
                let key = tls.settings.key.display();
                let why = error.why.map(|why| format!(": {why}")).unwrap_or_default();
                tracing::warn!(%cert, %key, "{}{why}; keeping the previous certificate", error.message);
            }
            FileCheck::Unchanged if is_requested => tracing::info!("the certificate files are unchanged"),
            FileCheck::Unchanged => {}
        }

        let refused = tls.seen.lock().refused.clone();
        core.jobs().record(Job::TlsReload, process::unix_ms(), refused.map_or(Ok(()), |error| Err(error.message)));

        let warning = tls.expiry_warning().or_else(|| tls.validity_warning());
        if let Some(text) = warning.as_ref().filter(|_| warning != warned) {
            tracing::warn!("{text}");
        }
        warned = warning;
    }
}

/// The validated TLS configuration of the client and control ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsSettings {
    /// Path of the certificate chain: the node's certificate first, then any intermediates.
    pub cert: PathBuf,
    /// Path of the private key.
    pub key: PathBuf,
    /// Path of the CA certificates used to verify client certificates.
    pub ca: Option<PathBuf>,
    /// Directory with further CA certificates, under the names that `openssl rehash` gives them.
    pub ca_dir: Option<PathBuf>,
    /// Whether clients must use TLS 1.3.
    pub refuses_tls12: bool,
    /// Host names that clients use for all nodes. The certificate must be valid for each of them.
    pub names: Vec<String>,
    /// Whether client certificates are ignored, optional or required.
    pub client_certificates: TlsMode,
    /// The TLS mode of each listener.
    pub listeners: ListenerModes,
}

/// Returns the TLS mode of a client listener. Returns `Off` for the peer port, whose encryption is configured
/// separately.
pub fn mode_of(listeners: &ListenerModes, listener: ListenerKind) -> TlsMode {
    match listener {
        ListenerKind::Gateway => listeners.gateway,
        ListenerKind::Cluster => listeners.cluster,
        ListenerKind::Memcached => listeners.memcached,
        ListenerKind::Peer => TlsMode::Off,
    }
}
