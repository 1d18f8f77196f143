//! Flags about encryption: those of every verb, which speaks to nodes, and those of a node that starts.

use clap::builder::PossibleValuesParser;
use clap::{Args, ValueHint};
use dcache_protocol::tls::TlsMode;
use std::path::PathBuf;

/// Whom this program trusts, and who it is.
#[derive(Clone, Debug, Default, Args)]
pub struct TrustFlags {
    /// Authorities that signed the nodes' certificates, instead of this machine's; endpoints are https then; environment: DCACHE_CACERT
    #[arg(long, global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub cacert: Option<PathBuf>,

    /// Certificate of yours, for nodes that want one; environment: DCACHE_CERT
    #[arg(long = "cert", global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub client_cert: Option<PathBuf>,

    /// Private key of that certificate; environment: DCACHE_CERT_KEY
    #[arg(long = "cert-key", global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub client_key: Option<PathBuf>,
}

fn modes() -> PossibleValuesParser {
    PossibleValuesParser::new(TlsMode::ALL.map(TlsMode::name))
}

/// What a node proves itself with, and where it takes TLS.
#[derive(Debug, Args)]
#[command(next_help_heading = "Encryption (dcache help tls)")]
pub struct NodeTls {
    /// The node's certificate in PEM form, authorities between behind it
    #[arg(long, env = "DCACHE_TLS_CERT", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub tls_cert: Option<PathBuf>,

    /// Private key of that certificate
    #[arg(long, env = "DCACHE_TLS_KEY", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub tls_key: Option<PathBuf>,

    /// Authorities of clients' certificates
    #[arg(long, env = "DCACHE_TLS_CA", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub tls_ca: Option<PathBuf>,

    /// Names that clients use for every node; the certificate must have them
    #[arg(long, env = "DCACHE_TLS_NAMES", value_name = "NAME", value_delimiter = ',')]
    pub tls_names: Vec<String>,

    /// Whether clients show a certificate [default: off]
    #[arg(long, env = "DCACHE_TLS_CLIENT_CERTIFICATES", value_name = "MODE", value_parser = modes())]
    pub tls_client_certificates: Option<String>,

    /// Whether doors take TLS on their ports [default: optional with a certificate]
    #[arg(long, env = "DCACHE_TLS_MODE", value_name = "MODE", value_parser = modes())]
    pub tls_mode: Option<String>,

    /// The same of the gateway alone
    #[arg(long, env = "DCACHE_TLS_GATEWAY", value_name = "MODE", value_parser = modes())]
    pub tls_gateway: Option<String>,

    /// The same of the door for cluster-aware clients
    #[arg(long, env = "DCACHE_TLS_LISTEN", value_name = "MODE", value_parser = modes())]
    pub tls_listen: Option<String>,

    /// The same of the control API
    #[arg(long, env = "DCACHE_TLS_CONTROL", value_name = "MODE", value_parser = modes())]
    pub tls_control: Option<String>,

    /// The same of memcached's door
    #[arg(long, env = "DCACHE_TLS_MEMCACHED", value_name = "MODE", value_parser = modes())]
    pub tls_memcached: Option<String>,
}
