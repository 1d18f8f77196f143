//! Verifies that a peer's certificate was issued by the cluster CA.
//!
//! Host names are never checked: an address proves nothing, so a peer is identified by the node ID in its certificate.
//! A joining node does not have the root certificate yet and recognises it by its fingerprint. Nodes that share the
//! cluster secret recognise the key that is derived from it.

use super::authority::fingerprint_of;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use std::sync::Arc;

/// A certificate verifier that applies the same checks to both sides of a peer connection.
#[derive(Debug)]
pub struct LinkVerifier {
    roots: Roots,
    algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug)]
enum Roots {
    Known(RootCertStore),
    /// The root in the peer's chain that has this fingerprint.
    Pinned(String),
    /// No root: the peer must present this public key, in DER.
    Key(Vec<u8>),
}

/// Returns the client configuration for a joining node. It presents no certificate and trusts only the root with
/// `fingerprint`.
pub fn newcomer(fingerprint: &str) -> Result<Arc<ClientConfig>, Error> {
    let trust = LinkVerifier::of(Roots::Pinned(fingerprint.into()));
    let client = ClientConfig::builder_with_provider(Arc::new(default_provider())).with_protocol_versions(&[&TLS13])?;
    Ok(Arc::new(client.dangerous().with_custom_certificate_verifier(Arc::new(trust)).with_no_client_auth()))
}

impl LinkVerifier {
    /// Creates a verifier that trusts `roots`.
    pub fn new(roots: RootCertStore) -> LinkVerifier {
        LinkVerifier::of(Roots::Known(roots))
    }

    /// Creates a verifier that accepts only the holder of `public_key`, and requires a certificate from clients.
    pub(super) fn for_key(public_key: Vec<u8>) -> LinkVerifier {
        LinkVerifier::of(Roots::Key(public_key))
    }

    fn of(roots: Roots) -> LinkVerifier {
        LinkVerifier { roots, algorithms: default_provider().signature_verification_algorithms }
    }

    fn check(&self, shown: &CertificateDer<'_>, others: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(shown)?;
        let verify =
            |roots| verify_server_cert_signed_by_trust_anchor(&parsed, roots, others, now, self.algorithms.all);
        match &self.roots {
            Roots::Known(roots) => verify(roots),
            Roots::Key(key) if parsed.subject_public_key_info().as_ref() == key.as_slice() => Ok(()),
            Roots::Key(_) => Err(CertificateError::UnknownIssuer.into()),
            Roots::Pinned(fingerprint) => {
                let root = others.iter().find(|other| fingerprint_of(other) == *fingerprint);
                let mut roots = RootCertStore::empty();
                roots.add(root.ok_or(CertificateError::UnknownIssuer)?.clone())?;
                verify(&roots)
            }
        }
    }

    fn check_tls13(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }
}

/// Returns the error for TLS 1.2 signatures. It is unreachable in practice, because peer connections negotiate only TLS
/// 1.3.
fn only_tls13() -> Error {
    Error::General("peer connections require TLS 1.3".into())
}

impl ServerCertVerifier for LinkVerifier {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(shown, others, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(only_tls13())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for LinkVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    /// A joining node has no certificate yet, so the peer port requires a join token from it instead.
    fn client_auth_mandatory(&self) -> bool {
        matches!(self.roots, Roots::Key(_))
    }

    fn verify_client_cert(
        &self,
        shown: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(shown, others, now).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(only_tls13())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.check_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
