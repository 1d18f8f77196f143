//! TLS flags: the client flags that every command accepts, and the server flags of `dcache node start`.

use clap::builder::PossibleValuesParser;
use clap::{Args, ValueHint};
use dcache_protocol::tls::TlsMode;
use std::path::PathBuf;

/// The TLS flags for the CLI's connections to nodes.
#[derive(Clone, Debug, Default, Args)]
pub struct TrustFlags {
    /// CA certificates for verifying nodes, instead of the system's CAs; endpoints then default to https; environment:
    /// DCACHE_CACERT
    #[arg(long, global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub cacert: Option<PathBuf>,

    /// Client certificate, for nodes that require one; environment: DCACHE_CERT
    #[arg(long = "cert", global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub client_cert: Option<PathBuf>,

    /// Private key of the client certificate; environment: DCACHE_CERT_KEY
    #[arg(long = "cert-key", global = true, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub client_key: Option<PathBuf>,
}

fn modes() -> PossibleValuesParser {
    PossibleValuesParser::new(TlsMode::ALL.map(TlsMode::name))
}

/// The flags that set a node's certificate and the TLS mode of each port.
#[derive(Debug, Args)]
#[command(next_help_heading = "Encryption (dcache help security)")]
pub struct NodeTls {
    /// PEM certificate chain: server certificate first, then intermediates
    #[arg(long, env = "DCACHE_TLS_CERT", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub tls_cert: Option<PathBuf>,

    /// Private key of the server certificate
    #[arg(long, env = "DCACHE_TLS_KEY", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub tls_key: Option<PathBuf>,

    /// CA certificates for verifying client certificates
    #[arg(long, env = "DCACHE_TLS_CA", value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub tls_ca: Option<PathBuf>,

    /// Hostnames that clients use to reach any node; the certificate must include them
    #[arg(long, env = "DCACHE_TLS_NAMES", value_name = "NAME", value_delimiter = ',')]
    pub tls_names: Vec<String>,

    /// Whether clients must present a certificate [default: off]
    #[arg(long, env = "DCACHE_TLS_CLIENT_CERTIFICATES", value_name = "MODE", value_parser = modes())]
    pub tls_client_certificates: Option<String>,

    /// TLS mode of the gateway, cluster, control API and memcached ports [default: optional if a certificate is set]
    #[arg(long, env = "DCACHE_TLS_MODE", value_name = "MODE", value_parser = modes())]
    pub tls_mode: Option<String>,

    /// TLS mode of the gateway port; overrides --tls-mode
    #[arg(long, env = "DCACHE_TLS_GATEWAY", value_name = "MODE", value_parser = modes())]
    pub tls_gateway: Option<String>,

    /// TLS mode of the cluster port; overrides --tls-mode
    #[arg(long, env = "DCACHE_TLS_LISTEN", value_name = "MODE", value_parser = modes())]
    pub tls_listen: Option<String>,

    /// TLS mode of the control API port; overrides --tls-mode
    #[arg(long, env = "DCACHE_TLS_CONTROL", value_name = "MODE", value_parser = modes())]
    pub tls_control: Option<String>,

    /// TLS mode of the memcached port; overrides --tls-mode
    #[arg(long, env = "DCACHE_TLS_MEMCACHED", value_name = "MODE", value_parser = modes())]
    pub tls_memcached: Option<String>,
}
