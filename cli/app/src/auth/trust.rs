//! TLS settings for connections to nodes: the trusted CAs and the client certificate.
//!
//! The order of precedence is flags, the context, and environment variables.

use crate::auth::profile::Context;
use crate::error::{CliError, Result};
use crate::flags::tls::TrustFlags;
use dcache_client::{Control, Tls, TlsFiles};
use dcache_protocol::control::NodeIdentity;
use dcache_protocol::tls::TlsMode;
use std::path::PathBuf;
use std::time::Duration;

/// Paths of the PEM files for TLS connections to nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustFiles {
    /// The CA certificates for verifying nodes. If `None`, the system's CAs are used.
    pub cacert: Option<PathBuf>,
    /// The client certificate.
    pub cert: Option<PathBuf>,
    /// The client certificate's private key.
    pub cert_key: Option<PathBuf>,
}

impl TrustFiles {
    /// Returns the paths from `--cacert`, `--cert` and `--cert-key`.
    pub fn of_flags(flags: &TrustFlags) -> TrustFiles {
        TrustFiles { cacert: flags.cacert.clone(), cert: flags.client_cert.clone(), cert_key: flags.client_key.clone() }
    }

    /// Returns the paths stored in `context`.
    pub fn of_context(context: &Context) -> TrustFiles {
        TrustFiles { cacert: context.cacert.clone(), cert: context.cert.clone(), cert_key: context.cert_key.clone() }
    }

    /// Returns the paths from `DCACHE_CACERT`, `DCACHE_CERT` and `DCACHE_CERT_KEY`.
    pub fn of_environment() -> TrustFiles {
        let file = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        TrustFiles { cacert: file("DCACHE_CACERT"), cert: file("DCACHE_CERT"), cert_key: file("DCACHE_CERT_KEY") }
    }

    /// Fills unset paths from `other`. The certificate and its key are always taken from the same source.
    pub fn or(self, other: TrustFiles) -> TrustFiles {
        let cacert = self.cacert.or(other.cacert);
        match (self.cert, self.cert_key) {
            (None, None) => TrustFiles { cacert, ..other },
            (cert, cert_key) => TrustFiles { cacert, cert, cert_key },
        }
    }

    /// Makes the paths absolute, so that they can be saved in a context and used from any directory.
    pub fn in_full(self) -> Result<TrustFiles> {
        let full = |path: Option<PathBuf>| path.map(std::path::absolute).transpose();
        let whole =
            || Ok(TrustFiles { cacert: full(self.cacert)?, cert: full(self.cert)?, cert_key: full(self.cert_key)? });
        whole().map_err(|error: std::io::Error| CliError::usage("invalid certificate or key path").why(error))
    }

    /// Returns a control API client for `endpoints`. The files are read only if an endpoint uses `https`.
    pub fn control(&self, endpoints: &[String], timeout: Duration) -> Result<Control> {
        let is_any_https = endpoints.iter().any(|endpoint| is_https(endpoint));
        let tls = is_any_https.then(|| self.tls()).transpose()?;
        Ok(Control::new_by(endpoints, timeout, tls.as_ref())?)
    }

    /// Returns the TLS settings for connecting to the gateway of `node`, or `None` for an unencrypted connection. If
    /// TLS is optional on the gateway, it is used only if the control API connection uses it.
    pub fn gateway(&self, control: &Control, node: &NodeIdentity) -> Result<Option<Tls>> {
        let is_encrypted = match node.tls.gateway {
            TlsMode::Off => false,
            TlsMode::Optional => is_https(&control.endpoint()),
            TlsMode::Required => true,
        };
        is_encrypted.then(|| self.tls()).transpose()
    }

    /// Loads the files into a TLS client configuration.
    fn tls(&self) -> Result<Tls> {
        let identity = match (self.cert.clone(), self.cert_key.clone()) {
            (Some(cert), Some(key)) => Some((cert, key)),
            (None, None) => None,
            _ => {
                return Err(CliError::usage("a client certificate and its private key must be specified together")
                    .hint("pass both: --cert FILE --cert-key FILE"));
            }
        };
        Ok(Tls::new(&TlsFiles { ca: self.cacert.clone(), identity })?)
    }
}

/// Returns whether `endpoint` has the `https` scheme.
pub fn is_https(endpoint: &str) -> bool {
    endpoint.trim_start().starts_with("https://")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_sources_fill_only_unset_paths() {
        let trust = |cacert: Option<&str>, cert: Option<&str>, key: Option<&str>| TrustFiles {
            cacert: cacert.map(PathBuf::from),
            cert: cert.map(PathBuf::from),
            cert_key: key.map(PathBuf::from),
        };
        let own = trust(None, Some("a.crt"), Some("a.key"));
        let other = trust(Some("ca.crt"), Some("b.crt"), Some("b.key"));
        assert_eq!(own.clone().or(other.clone()), trust(Some("ca.crt"), Some("a.crt"), Some("a.key")));
        assert_eq!(TrustFiles::default().or(other.clone()), other);
        let half = trust(None, Some("a.crt"), None).or(other);
        assert!(half.tls().is_err(), "a certificate must not be paired with a key from another source");
    }
}
