//! Per-test certificates, and TLS clients that use them.

use super::Home;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;

/// A CA that exists for one test.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The path of the CA's certificate.
    pub file: PathBuf,
}

/// The files of a certificate and its private key.
#[derive(Clone, Debug)]
pub struct Pair {
    /// The path of the PEM certificate.
    pub cert: PathBuf,
    /// The path of the PEM private key.
    pub key: PathBuf,
}

/// Certificate properties other than the host names.
#[derive(Clone, Copy, Default)]
pub struct About<'a> {
    /// The subject's common name.
    pub common_name: &'a str,
    /// Whether the certificate has already expired.
    pub is_expired: bool,
    /// Whether the certificate's validity period starts in the future.
    pub is_not_yet_valid: bool,
}

impl Authority {
    /// Creates a self-signed CA and writes its certificate to `NAME.crt` in `home`.
    pub fn new(home: &Home, name: &str) -> Authority {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        let file = home.file(&format!("{name}.crt"), params.self_signed(&key).unwrap().pem());
        Authority { issuer: Issuer::new(params, key), file }
    }

    /// Issues a certificate for `hosts` and writes it to `FILE.crt` and `FILE.key` in `home`, replacing existing files.
    pub fn sign(&self, home: &Home, file: &str, hosts: &[&str], about: About<'_>) -> Pair {
        let mut params = CertificateParams::new(hosts.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
        params.distinguished_name.push(DnType::CommonName, about.common_name);
        if about.is_expired {
            params.not_after = rcgen::date_time_ymd(2020, 1, 1);
        }
        if about.is_not_yet_valid {
            params.not_before = rcgen::date_time_ymd(4000, 1, 1);
        }
        let key = KeyPair::generate().unwrap();
        let cert = params.signed_by(&key, &self.issuer).unwrap();
        Pair {
            cert: home.file(&format!("{file}.crt"), cert.pem()),
            key: home.file(&format!("{file}.key"), key.serialize_pem()),
        }
    }

    /// Issues a certificate for a node on this machine.
    pub fn sign_node(&self, home: &Home, file: &str) -> Pair {
        self.sign(home, file, &["localhost", "127.0.0.1", home.host()], About::default())
    }

    /// Returns a client configuration that trusts this CA and presents the certificate `shows`, if given.
    pub fn client(&self, shows: Option<&Pair>) -> Arc<ClientConfig> {
        self.client_with(shows, rustls::DEFAULT_VERSIONS)
    }

    /// Like [`Authority::client`], for a client that supports only TLS 1.2.
    pub fn tls12_client(&self, shows: Option<&Pair>) -> Arc<ClientConfig> {
        self.client_with(shows, &[&rustls::version::TLS12])
    }

    fn client_with(
        &self,
        shows: Option<&Pair>,
        versions: &[&'static rustls::SupportedProtocolVersion],
    ) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(&self.file).unwrap()).unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
        let builder = builder.with_protocol_versions(versions).unwrap().with_root_certificates(roots);
        Arc::new(match shows {
            None => builder.with_no_client_auth(),
            Some(pair) => {
                let chain = vec![CertificateDer::from_pem_file(&pair.cert).unwrap()];
                builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(&pair.key).unwrap()).unwrap()
            }
        })
    }
}

impl Pair {
    /// Returns the flags that make a node use this certificate.
    pub fn flags(&self) -> [String; 4] {
        let text = |path: &PathBuf| path.display().to_string();
        ["--tls-cert".into(), text(&self.cert), "--tls-key".into(), text(&self.key)]
    }
}

/// A client TLS stream. The handshake happens on the first read or write.
pub type Encrypted = StreamOwned<ClientConnection, TcpStream>;

/// Opens a TLS connection that verifies the certificate against the host in `address`.
pub fn connect(address: &str, config: &Arc<ClientConfig>) -> Encrypted {
    let host = address.rsplit_once(':').unwrap().0.to_string();
    let session = ClientConnection::new(config.clone(), ServerName::try_from(host).unwrap()).unwrap();
    StreamOwned::new(session, TcpStream::connect(address).unwrap())
}
