//! Client-side TLS: trusted CAs, the client certificate, and the reasons that a handshake can fail.

use crate::Error;
use dcache_base::pem;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{AlertDescription, CertificateError, ClientConfig, RootCertStore};
use rustls_platform_verifier::BuilderVerifierExt;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Paths of the PEM files for a TLS client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA certificates used to verify nodes. If `None`, the system's trust store is used.
    pub ca: Option<PathBuf>,
    /// The client certificate and its private key, for mutual TLS.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// A TLS client configuration. Clones share the loaded certificates.
#[derive(Clone, Debug)]
pub struct Tls(Arc<ClientConfig>);

impl Tls {
    /// Loads the certificates and the key named in `files`.
    pub fn new(files: &TlsFiles) -> Result<Tls, Error> {
        let failed = |path: Option<&Path>| {
            let path = path.map_or("the system's CA certificates".into(), |path| path.display().to_string());
            move |why: String| Error::TlsFile { path, why }
        };

        let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
        let builder = builder.with_safe_default_protocol_versions().map_err(|e| failed(None)(e.to_string()))?;

        let builder = match &files.ca {
            None => builder.with_platform_verifier().map_err(|error| failed(None)(error.to_string()))?,
            Some(path) => {
                let mut roots = RootCertStore::empty();
                for certificate in certificates(path).map_err(failed(Some(path)))? {
                    roots.add(certificate).map_err(|error| failed(Some(path))(error.to_string()))?;
                }
                builder.with_root_certificates(roots)
            }
        };

        let config = match &files.identity {
            None => builder.with_no_client_auth(),
            Some((cert, key)) => {
                let chain = certificates(cert).map_err(failed(Some(cert)))?;
                let text = pem::read(key).map_err(|error| failed(Some(key))(error.to_string()))?;
                let private = pem::private_key(&text).map_err(|why| failed(Some(key))(why.into()))?;
                let fits = builder.with_client_auth_cert(chain, private);
                fits.map_err(|error| {
                    failed(Some(cert))(match explain(&error) {
                        Some(why) => format!("the certificate {why}"),
                        None => format!("the certificate cannot be used with key {}: {error}", key.display()),
                    })
                })?
            }
        };

        Ok(Tls(Arc::new(config)))
    }

    /// Returns a placeholder for unencrypted connections. It reads no files and trusts no CA.
    pub(crate) fn unused() -> Result<Tls, rustls::Error> {
        let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
        let builder = builder.with_safe_default_protocol_versions()?;
        Ok(Tls(Arc::new(builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth())))
    }

    pub(crate) fn config(&self) -> ClientConfig {
        (*self.0).clone()
    }

    /// Performs the client handshake with the node at `address`. The node's certificate must be valid for that host.
    pub(crate) async fn connect(&self, address: &str, stream: TcpStream) -> io::Result<DataStream> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_string()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(self.0.clone()).connect(name, stream).await?;
        Ok(DataStream::Tls(Box::new(stream)))
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = pem::read(path).map_err(|error| error.to_string())?;
    Ok(pem::certificates(&text)?)
}

/// Describes the certificate errors that rustls reports only by their internal names, as a phrase that follows "the
/// certificate".
fn explain(error: &rustls::Error) -> Option<&'static str> {
    let text = format!("{error:?}");
    if text.contains("UnsupportedCertVersion") {
        return Some("is not X.509 version 3; issue it again with an extension, such as subjectAltName");
    }
    text.contains("CaUsedAsEndEntity").then_some(
        "is a CA certificate, which cannot identify a server; issue one with basicConstraints=CA:FALSE, which may be \
         self-signed",
    )
}

/// The reason that a TLS handshake failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandshakeError {
    /// The node's certificate was not signed by a trusted CA.
    UnknownAuthority,
    /// The node's certificate is not valid for the requested host. Contains the names for which it is valid, if they
    /// are known.
    OtherName(Vec<String>),
    /// The node's certificate has expired.
    Expired,
    /// The node's response is not TLS.
    NotTls,
    /// The node requires a client certificate, or rejected the one presented. Contains the name of the TLS alert.
    Refused(String),
    /// Any other TLS error, with its message.
    Other(String),
}

impl fmt::Display for HandshakeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HandshakeError::UnknownAuthority => f.write_str("the server's certificate was not signed by a trusted CA"),
            HandshakeError::OtherName(names) if names.is_empty() => {
                f.write_str("the server's certificate is not valid for this host name")
            }
            HandshakeError::OtherName(names) => {
                write!(f, "the server's certificate is valid only for {}", names.join(", "))
            }
            HandshakeError::Expired => f.write_str("the server's certificate has expired"),
            HandshakeError::NotTls => f.write_str("the server does not use TLS"),
            HandshakeError::Refused(alert) => {
                write!(f, "the server requires a client certificate, or rejected the one provided ({alert})")
            }
            HandshakeError::Other(why) => f.write_str(why),
        }
    }
}

impl HandshakeError {
    /// Searches the source chain of a connection error for a TLS failure.
    pub(crate) fn find_in(error: &(dyn std::error::Error + 'static)) -> Option<HandshakeError> {
        if let Some(error) = error.downcast_ref::<rustls::Error>() {
            return Some(HandshakeError::of(error));
        }
        // `io::Error::source` skips the error that it wraps, so inspect that error directly.
        let inner = error.downcast_ref::<io::Error>().and_then(|error| error.get_ref());
        let inner = inner.and_then(|inner| HandshakeError::find_in(inner));
        inner.or_else(|| HandshakeError::find_in(error.source()?))
    }

    fn of(error: &rustls::Error) -> HandshakeError {
        if let Some(why) = explain(error) {
            return HandshakeError::Other(format!("the server's certificate {why}"));
        }

        match error {
            rustls::Error::InvalidCertificate(error) => match error {
                CertificateError::UnknownIssuer => HandshakeError::UnknownAuthority,
                CertificateError::NotValidForName => HandshakeError::OtherName(Vec::new()),
                CertificateError::NotValidForNameContext { presented, .. } => {
                    // The names are formatted as `DnsName("a.internal")` or `IpAddress(10.0.0.1)`.
                    let plain = |name: &String| {
                        let inner = name.split_once('(').map_or(name.as_str(), |(_, rest)| rest.trim_end_matches(')'));
                        inner.trim_matches('"').to_string()
                    };
                    HandshakeError::OtherName(presented.iter().map(plain).collect())
                }
                CertificateError::Expired | CertificateError::ExpiredContext { .. } => HandshakeError::Expired,
                error => HandshakeError::Other(format!("the server's certificate is invalid: {error}")),
            },
            rustls::Error::InvalidMessage(_) => HandshakeError::NotTls,
            rustls::Error::AlertReceived(
                alert @ (AlertDescription::CertificateRequired
                | AlertDescription::BadCertificate
                | AlertDescription::UnknownCA
                | AlertDescription::CertificateExpired
                | AlertDescription::CertificateUnknown),
            ) => HandshakeError::Refused(format!("{alert:?}")),
            error => HandshakeError::Other(error.to_string()),
        }
    }
}

/// A RESP connection, with or without TLS.
#[derive(Debug)]
pub(crate) enum DataStream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl AsyncRead for DataStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut *self {
            DataStream::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            DataStream::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for DataStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &mut *self {
            DataStream::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            DataStream::Tls(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            DataStream::Plain(stream) => Pin::new(stream).poll_flush(context),
            DataStream::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            DataStream::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            DataStream::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
