//! TLS for a PostgreSQL connection, with libpq's levels of verification.

use super::PgError;
use aws_lc_rs::digest;
use dcache_base::pem;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_platform_verifier::BuilderVerifierExt;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The values of `sslmode`, weakest first. `allow` counts as `prefer`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SslMode {
    Disable,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

#[derive(Clone, Debug)]
pub struct TlsSettings {
    pub mode: SslMode,
    /// The trusted CAs. With `verify-full`, the system's are used if this is `None`.
    pub root: Option<PathBuf>,
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// Whether SCRAM may, and whether it must, be bound to the server's certificate.
    pub allows_binding: bool,
    pub requires_binding: bool,
}

/// Checks as much of a certificate as the mode asks for. The handshake's signature is always checked.
#[derive(Debug)]
struct Verifier {
    /// The trusted certificates, or none to accept any server.
    trusted: Vec<CertificateDer<'static>>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TlsSettings {
    /// Performs the handshake with the server `name`.
    pub async fn handshake(&self, name: &str, stream: TcpStream) -> Result<TlsStream<TcpStream>, PgError> {
        let name = ServerName::try_from(name.to_owned()).map_err(|error| PgError::Security(error.to_string()))?;
        let connected = TlsConnector::from(Arc::new(self.config()?)).connect(name, stream).await;

        connected.map_err(|error| match error.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()) {
            true => PgError::Security(format!("the TLS handshake failed: {error}")),
            false => error.into(),
        })
    }

    fn config(&self) -> Result<ClientConfig, PgError> {
        let failed = |error: rustls::Error| PgError::Security(format!("cannot set up TLS: {error}"));
        let provider = default_provider();
        let algorithms = provider.signature_verification_algorithms;
        let builder = ClientConfig::builder_with_provider(Arc::new(provider));
        let builder = builder.with_safe_default_protocol_versions().map_err(failed)?;

        let builder = match (&self.root, self.mode) {
            (None, SslMode::VerifyFull) => builder.with_platform_verifier().map_err(failed)?,
            (None, SslMode::VerifyCa) => {
                return Err(PgError::Security("sslmode=verify-ca requires sslrootcert".into()));
            }
            (root, mode) => {
                let trusted = root.as_deref().map(read_certificates).transpose()?.unwrap_or_default();
                let verifier = Verifier { trusted, checks_name: mode == SslMode::VerifyFull, algorithms };
                builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
            }
        };

        let Some(certificate) = &self.certificate else { return Ok(builder.with_no_client_auth()) };
        let path = self.key.as_ref().ok_or_else(|| PgError::Security("sslcert requires sslkey".into()))?;
        let text = pem::read(path).map_err(|error| unreadable(path, error))?;
        let key = pem::private_key(&text).map_err(|why| unreadable(path, why))?;

        builder.with_client_auth_cert(read_certificates(certificate)?, key).map_err(failed)
    }
}

/// Returns the `tls-server-end-point` binding of RFC 5929, or `None` if the certificate's algorithm has none.
pub fn channel_binding(stream: &TlsStream<TcpStream>) -> Option<Vec<u8>> {
    let certificate = stream.get_ref().1.peer_certificates()?.first()?;
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;

    // Each line has the identifiers for RSA and ECDSA. SHA-256 also stands in for SHA-1.
    let algorithm = match parsed.signature_algorithm.algorithm.to_id_string().as_str() {
        "1.2.840.113549.1.1.5" | "1.2.840.10045.4.1" => &digest::SHA256,
        "1.2.840.113549.1.1.11" | "1.2.840.10045.4.3.2" => &digest::SHA256,
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" => &digest::SHA384,
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" => &digest::SHA512,
        _ => return None,
    };
    Some(digest::digest(algorithm, certificate).as_ref().to_vec())
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, PgError> {
    let text = pem::read(path).map_err(|error| unreadable(path, error))?;
    pem::certificates(&text).map_err(|why| unreadable(path, why))
}

fn unreadable(path: &Path, why: impl Display) -> PgError {
    PgError::Security(format!("cannot read {}: {why}", path.display()))
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        // PostgreSQL's manual creates a self-signed CA certificate for the server, which is no valid end of a chain.
        if self.trusted.contains(certificate) {
            if !parse(certificate)?.validity().is_valid() {
                return Err(CertificateError::Expired.into());
            }
        } else if !self.trusted.is_empty() {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(self.trusted.iter().cloned());

            let parsed = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, self.algorithms.all)?;
        }

        if self.checks_name {
            debug_assert!(!self.trusted.is_empty(), "a name proves nothing without a trusted chain");
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        // Using only the key also admits the X.509 version 1 certificates that older `openssl` commands create.
        let parsed = parse(certificate)?;
        verify_tls13_signature_with_raw_key(message, &parsed.public_key().raw.into(), signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse(certificate: &[u8]) -> Result<x509_parser::certificate::X509Certificate<'_>, CertificateError> {
    x509_parser::parse_x509_certificate(certificate)
        .map(|(_, parsed)| parsed)
        .map_err(|_| CertificateError::BadEncoding)
}
