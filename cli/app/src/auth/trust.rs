//! Whom this program trusts when it speaks to nodes by TLS, and who it says it is: by flags, then the context, then the environment.

use crate::auth::profile::Context;
use crate::error::{CliError, Result};
use crate::flags::tls::TrustFlags;
use dcache_client::{Control, Tls, TlsFiles};
use dcache_protocol::control::NodeIdentity;
use dcache_protocol::tls::TlsMode;
use std::path::PathBuf;
use std::time::Duration;

/// Files in PEM form.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustFiles {
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub cert_key: Option<PathBuf>,
}

impl TrustFiles {
    pub fn of_flags(flags: &TrustFlags) -> TrustFiles {
        TrustFiles { cacert: flags.cacert.clone(), cert: flags.client_cert.clone(), cert_key: flags.client_key.clone() }
    }

    pub fn of_context(context: &Context) -> TrustFiles {
        TrustFiles { cacert: context.cacert.clone(), cert: context.cert.clone(), cert_key: context.cert_key.clone() }
    }

    pub fn of_environment() -> TrustFiles {
        let file = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        TrustFiles { cacert: file("DCACHE_CACERT"), cert: file("DCACHE_CERT"), cert_key: file("DCACHE_CERT_KEY") }
    }

    /// What `other` says where this says nothing. A certificate and its key come from one place.
    pub fn or(self, other: TrustFiles) -> TrustFiles {
        let cacert = self.cacert.or(other.cacert);
        match (self.cert, self.cert_key) {
            (None, None) => TrustFiles { cacert, ..other },
            (cert, cert_key) => TrustFiles { cacert, cert, cert_key },
        }
    }

    /// The same with whole paths, for a file that is read from other folders too.
    pub fn in_full(self) -> Result<TrustFiles> {
        let full = |path: Option<PathBuf>| path.map(std::path::absolute).transpose();
        let whole =
            || Ok(TrustFiles { cacert: full(self.cacert)?, cert: full(self.cert)?, cert_key: full(self.cert_key)? });
        whole().map_err(|error: std::io::Error| CliError::usage("a path is of no use").why(error))
    }

    /// The control API at these endpoints. The files are read only if one of them is https.
    pub fn control(&self, endpoints: &[String], timeout: Duration) -> Result<Control> {
        let is_any_https = endpoints.iter().any(|endpoint| is_https(endpoint));
        let tls = is_any_https.then(|| self.tls()).transpose()?;
        Ok(Control::new_by(endpoints, timeout, tls.as_ref())?)
    }

    /// How the gateway of the node that answered is reached: by TLS if the control API is and the gateway can, or if it must be.
    pub fn gateway(&self, control: &Control, node: &NodeIdentity) -> Result<Option<Tls>> {
        let is_encrypted = match node.tls.gateway {
            TlsMode::Off => false,
            TlsMode::Optional => is_https(&control.endpoint()),
            TlsMode::Required => true,
        };
        is_encrypted.then(|| self.tls()).transpose()
    }

    /// Reads the files.
    fn tls(&self) -> Result<Tls> {
        let identity = match (self.cert.clone(), self.cert_key.clone()) {
            (Some(cert), Some(key)) => Some((cert, key)),
            (None, None) => None,
            _ => {
                return Err(CliError::usage("a certificate and its key belong together")
                    .hint("give both: --cert FILE --cert-key FILE"));
            }
        };
        Ok(Tls::new(&TlsFiles { ca: self.cacert.clone(), identity })?)
    }
}

pub fn is_https(endpoint: &str) -> bool {
    endpoint.trim_start().starts_with("https://")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_place_adds_what_the_ones_before_do_not_say() {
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
        assert!(half.tls().is_err(), "a key of another place is not this certificate's");
    }
}
