//! TLS modes and status for client ports and peer connections, as used in the configuration and the control API.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The TLS mode of a port. Also used for a node's policy on client certificates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// Only unencrypted connections are accepted.
    #[default]
    Off,
    /// Both unencrypted and TLS connections are accepted on the same port.
    Optional,
    /// Only TLS connections are accepted.
    Required,
}

impl TlsMode {
    /// All TLS modes.
    pub const ALL: [TlsMode; 3] = [TlsMode::Off, TlsMode::Optional, TlsMode::Required];

    /// Returns the mode's lowercase name.
    pub fn name(self) -> &'static str {
        match self {
            TlsMode::Off => "off",
            TlsMode::Optional => "optional",
            TlsMode::Required => "required",
        }
    }

    /// Parses a mode from its name. Returns `None` if the name is unknown.
    pub fn parse(text: &str) -> Option<TlsMode> {
        TlsMode::ALL.into_iter().find(|mode| mode.name() == text)
    }
}

impl fmt::Display for TlsMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The TLS mode of each port that clients and operators use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListenerModes {
    /// The mode of the gateway port.
    pub gateway: TlsMode,
    /// The mode of the cluster port.
    pub cluster: TlsMode,
    /// The mode of the control API port.
    pub control: TlsMode,
    /// The mode of the memcached port.
    pub memcached: TlsMode,
}

impl fmt::Display for ListenerModes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ListenerModes { gateway, cluster, control, memcached } = self;
        write!(f, "gateway {gateway}, cluster {cluster}, control {control}, memcached {memcached}")
    }
}

/// A summary of the certificate that a node presents, for display to operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The start of the validity period in OpenSSL's format, such as `Mar 20 23:27:07 2027 GMT`.
    pub not_before: String,
    /// The end of the validity period, in the same format as `not_before`.
    pub not_after: String,
    /// The start of the validity period, in Unix seconds.
    pub starts_at: i64,
    /// The end of the validity period, in Unix seconds.
    pub expires_at: i64,
    /// The serial number in hex.
    pub serial: String,
}

/// The `to` value of a `Secure` plan that rotates the CA of a cluster whose peer connections are already encrypted.
pub const NEW_ROOT: &str = "new-root";

/// The encryption state of one node's peer connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LinkStats {
    /// The peer TLS mode. With `off`, the node opens unencrypted connections. With `optional`, it opens TLS connections
    /// and accepts both kinds. With `required`, it accepts only TLS.
    pub mode: TlsMode,
    /// The number of open outgoing connections that are unencrypted.
    pub plain: u64,
    /// The number of open outgoing connections that use TLS.
    pub encrypted: u64,
    /// Incoming connections rejected since the node started, because they were unencrypted or had an invalid
    /// certificate.
    pub refused: u64,
    /// The certificate with which the node authenticates to its peers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<NodeCertificate>,
}

/// A node certificate issued by the cluster's CA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeCertificate {
    /// The serial number in hex.
    pub serial: String,
    /// The SHA-256 fingerprint of the CA certificate, in hex.
    pub root: String,
    /// The host names and IP addresses that the certificate covers.
    pub hosts: Vec<String>,
    /// Issue time, in Unix milliseconds.
    pub issued_unix_ms: u64,
    /// Expiry time, in Unix milliseconds.
    pub expires_unix_ms: u64,
    /// Time at which the node renews the certificate automatically, in Unix milliseconds.
    pub renews_unix_ms: u64,
}

/// The certificate that a node presents to clients, from `--tls-cert`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ServerCertificate {
    /// The serial number in hex.
    pub serial: String,
    /// The start of the validity period, in Unix milliseconds.
    pub issued_unix_ms: u64,
    /// Expiry time, in Unix milliseconds.
    pub expires_unix_ms: u64,
}

impl From<&Certificate> for ServerCertificate {
    fn from(certificate: &Certificate) -> ServerCertificate {
        let ms = |seconds: i64| u64::try_from(seconds).unwrap_or_default().saturating_mul(1000);
        let Certificate { serial, starts_at, expires_at, .. } = certificate;
        ServerCertificate { serial: serial.clone(), issued_unix_ms: ms(*starts_at), expires_unix_ms: ms(*expires_at) }
    }
}

/// The encryption state of all peer connections in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LinkStatus {
    /// The peer TLS mode in the committed metadata. See [`LinkStats::mode`].
    pub mode: TlsMode,
    /// The number of open unencrypted connections, summed over the nodes that responded.
    pub plain: u64,
    /// The number of open TLS connections, summed over the nodes that responded.
    pub encrypted: u64,
}

/// A token that lets new nodes join the cluster. It is returned only to its creator. Kind `JoinToken`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct JoinToken {
    /// The secret token.
    pub token: String,
    /// Expiry time, in Unix milliseconds.
    pub expires_unix_ms: u64,
    /// The number of nodes that may join with the token.
    pub uses: u16,
}

/// A join token that can still admit a node, without its secret. An item of kind `JoinTokenList`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct JoinTokenStatus {
    /// The first hex digits of the secret's SHA-256 hash.
    pub id: String,
    /// Expiry time, in Unix milliseconds.
    pub expires_unix_ms: u64,
    /// The number of nodes that may join with the token.
    pub uses: u16,
    /// The number of nodes that have used the token.
    pub used: u16,
}

/// A request to create a [`JoinToken`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinTokenRequest {
    /// The token's lifetime in milliseconds.
    pub lasts_ms: u64,
    /// The number of nodes that may join with the token.
    pub uses: u16,
}

/// The status of one node's certificate. Kind `Certificate`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CertificateStatus {
    /// The node's name.
    pub node: String,
    /// The certificate, or `None` if the node has none or did not respond.
    pub certificate: Option<NodeCertificate>,
    /// The certificate that the node presents to clients. Absent from the response to a rotation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_certificate: Option<ServerCertificate>,
    /// The reason why the node did not respond or did not renew its certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
