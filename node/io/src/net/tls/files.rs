//! Reads and validates the operator's certificate files, and builds a rustls configuration from them.
//!
//! Errors name the file at fault and, where possible, suggest a fix.

use crate::net::tls::TlsSettings;
use dcache_base::error::ConfigError;
use dcache_base::pem;
use dcache_protocol::encoding::to_hex;
use dcache_protocol::tls::{Certificate, TlsMode};
use rustls::client::verify_server_name;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::{NoClientAuth, ParsedCertificate, ProducesTickets, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

/// Size of the session cache, for clients that resume without a ticket, as TLS 1.2 clients may.
const SESSIONS_MAX: usize = 1024;

/// The explanation for a version 1 certificate, which OpenSSL issues if it is given no extensions.
const NOT_VERSION_3: &str = "is not X.509 version 3; issue it again with an extension, such as subjectAltName";

/// The unparsed contents of the certificate, key and CA files.
pub struct TlsFileContents {
    cert: String,
    key: String,
    /// The path and the contents of each file with CA certificates.
    ca: Vec<(PathBuf, String)>,
}

impl TlsFileContents {
    pub fn read(settings: &TlsSettings) -> Result<TlsFileContents, ConfigError> {
        let cert = read(&settings.cert)?;
        let key = read(&settings.key)?;

        let in_dir = settings.ca_dir.as_deref().map(hashed_files).transpose()?;
        let mut ca = Vec::new();
        for path in settings.ca.iter().chain(in_dir.iter().flatten()) {
            ca.push((path.clone(), read(path)?));
        }

        Ok(TlsFileContents { cert, key, ca })
    }

    /// Returns a hash of all the files, for detecting changes.
    pub fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (&self.cert, &self.key, &self.ca).hash(&mut hasher);
        hasher.finish()
    }

    /// Returns a hash of the client CA file only.
    pub fn ca_digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.ca.hash(&mut hasher);
        hasher.finish()
    }

    /// Builds the server configuration and returns it with a description and the encoding of its certificate. The
    /// caller must check the certificate's validity period.
    pub fn configure(
        &self,
        settings: &TlsSettings,
        tickets: Arc<dyn ProducesTickets>,
    ) -> Result<(ServerConfig, Certificate, CertificateDer<'static>), ConfigError> {
        let cert = settings.cert.display();
        let key = settings.key.display();

        let chain = certificates(&settings.cert, &self.cert)?;
        let certificate = describe(&chain[0]).map_err(|why| unusable(&settings.cert, why))?;
        check_names(settings, &chain[0])?;
        let leaf = chain[0].clone();

        let private = pem::private_key(&self.key).map_err(|why| {
            unusable(&settings.key, why)
                .hint(format!("if the key has a passphrase, remove it: openssl pkey -in {key} -out node.key"))
        })?;

        let provider = Arc::new(default_provider());
        let verifier = match settings.ca.as_ref().or(settings.ca_dir.as_ref()) {
            Some(path) if settings.client_certificates != TlsMode::Off => {
                let roots = Arc::new(authorities(&self.ca)?);
                let builder = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
                let builder = match settings.client_certificates {
                    TlsMode::Required => builder,
                    _ => builder.allow_unauthenticated(),
                };
                builder.build().map_err(|error| unusable(path, error.to_string()))?
            }
            _ => Arc::new(NoClientAuth),
        };

        let unfit = |error: rustls::Error| ConfigError::failed("cannot initialize TLS").why(error.to_string());
        let versions = if settings.refuses_tls12 { &[&rustls::version::TLS13] } else { rustls::DEFAULT_VERSIONS };
        let builder = ServerConfig::builder_with_provider(provider).with_protocol_versions(versions);
        let builder = builder.map_err(unfit)?.with_client_cert_verifier(verifier);
        let mut config = builder.with_single_cert(chain, private).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => ConfigError::usage(format!("{cert} and {key} do not match"))
                .why("the key belongs to a different certificate")
                .hint("put the node's certificate first in the file, followed by any intermediate certificates"),
            error => ConfigError::usage(format!("cannot use {cert} and {key}")).why(error.to_string()),
        })?;

        config.ticketer = tickets;
        config.session_storage = rustls::server::ServerSessionMemoryCache::new(SESSIONS_MAX);
        Ok((config, certificate, leaf))
    }
}

fn read(path: &Path) -> Result<String, ConfigError> {
    pem::read(path).map_err(|error| unusable(path, error.to_string()).hint("check the path and its permissions"))
}

fn unusable(path: &Path, why: impl Into<String>) -> ConfigError {
    ConfigError::usage(format!("cannot use {}", path.display())).why(why)
}

/// Parses all certificates in the `text` of the file at `path`. Fails if there are none.
fn certificates(path: &Path, text: &str) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
    pem::certificates(text).map_err(|why| unusable(path, why))
}

/// Returns the files in `dir` that OpenSSL would trust: those with a name such as `9d66eef0.0`.
fn hashed_files(dir: &Path) -> Result<Vec<PathBuf>, ConfigError> {
    let failed = |error: std::io::Error| unusable(dir, error.to_string());
    let mut paths = Vec::new();

    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name();
        let Some((hash, number)) = name.to_str().and_then(|name| name.split_once('.')) else { continue };

        let is_hash = hash.len() == 8 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_hash && number.parse::<u32>().is_ok() && entry.path().exists() {
            paths.push(entry.path());
        }
    }

    paths.sort();
    Ok(paths)
}

fn authorities(files: &[(PathBuf, String)]) -> Result<RootCertStore, ConfigError> {
    let mut roots = RootCertStore::empty();
    for (path, bytes) in files {
        for certificate in certificates(path, bytes)? {
            roots.add(certificate).map_err(|error| unusable(path, error.to_string()))?;
        }
    }
    Ok(roots)
}

fn describe(certificate: &CertificateDer<'_>) -> Result<Certificate, String> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|error| error.to_string())?;
    if parsed.version() != X509Version::V3 {
        return Err(format!("the certificate {NOT_VERSION_3}"));
    }

    let date = |time: ASN1Time| {
        let time = time.to_datetime();
        let month = time.month().to_string();
        let day = time.day();
        let year = time.year();
        format!("{month:.3} {day:>2} {:02}:{:02}:{:02} {year} GMT", time.hour(), time.minute(), time.second())
    };
    let validity = parsed.validity();
    Ok(Certificate {
        not_before: date(validity.not_before),
        not_after: date(validity.not_after),
        starts_at: validity.not_before.timestamp(),
        expires_at: validity.not_after.timestamp(),
        serial: to_hex(parsed.raw_serial()).to_uppercase(),
    })
}

/// Checks that the certificate is valid for every name in `--tls-names`.
fn check_names(settings: &TlsSettings, certificate: &CertificateDer<'_>) -> Result<(), ConfigError> {
    match settings.names.iter().find(|name| !is_good_for(certificate, name)) {
        None => Ok(()),
        Some(name) => Err(unusable(
            &settings.cert,
            format!("the certificate is not valid for {name}, which clients use to reach this node"),
        )
        .hint(format!("obtain a certificate with the subject alternative name {name}, or change --tls-names"))),
    }
}

/// Returns `true` if the certificate passes host name verification for `host`.
pub fn is_good_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(parsed) = ParsedCertificate::try_from(certificate) else { return false };
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_string());
    name.is_ok_and(|name| verify_server_name(&parsed, &name).is_ok())
}

/// Describes a failed handshake with a client. rustls reports some certificate errors only by their internal names.
pub fn explain_handshake_error(error: &std::io::Error) -> String {
    match error.to_string() {
        text if text.contains("UnsupportedCertVersion") => format!("the client's certificate {NOT_VERSION_3}"),
        text if text.contains("CaUsedAsEndEntity") => {
            "the client's certificate is a CA certificate; issue one with basicConstraints=CA:FALSE".into()
        }
        text => text,
    }
}

/// Returns the common name (CN) of a client certificate.
///
/// Returns `None` unless there is exactly one, and it is non-empty and has no control characters. A name that contains
/// a NUL or a newline could be mistaken for a different name.
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let mut names = parsed.subject().iter_common_name();
    let first = names.next()?;
    let second = names.next();

    let name = first.as_str().ok()?;
    let is_plain = !name.is_empty() && !name.chars().any(char::is_control);
    (is_plain && second.is_none()).then(|| name.to_string())
}
