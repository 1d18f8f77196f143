//! Which connections of a node are encrypted, as its configuration and the control API say it: those of clients by door, and the links
//! to other nodes.

use serde::{Deserialize, Serialize};
use std::fmt;

/// How a door takes TLS, or how a node takes certificates of clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// Plain connections only.
    #[default]
    Off,
    /// Plain and encrypted ones on one port.
    Optional,
    /// Encrypted ones only.
    Required,
}

impl TlsMode {
    pub const ALL: [TlsMode; 3] = [TlsMode::Off, TlsMode::Optional, TlsMode::Required];

    pub fn name(self) -> &'static str {
        match self {
            TlsMode::Off => "off",
            TlsMode::Optional => "optional",
            TlsMode::Required => "required",
        }
    }

    pub fn parse(text: &str) -> Option<TlsMode> {
        TlsMode::ALL.into_iter().find(|mode| mode.name() == text)
    }
}

impl fmt::Display for TlsMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The mode of each door that clients and operators use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListenerModes {
    pub gateway: TlsMode,
    pub cluster: TlsMode,
    pub control: TlsMode,
    pub memcached: TlsMode,
}

impl fmt::Display for ListenerModes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ListenerModes { gateway, cluster, control, memcached } = self;
        write!(f, "gateway {gateway}, cluster {cluster}, control {control}, memcached {memcached}")
    }
}

/// What operators are told of the certificate that a node shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// As OpenSSL prints them: `Mar 20 23:27:07 2027 GMT`.
    pub not_before: String,
    pub not_after: String,
    /// `not_after` in seconds since 1970.
    pub expires_at: i64,
    /// In hexadecimal digits.
    pub serial: String,
}

/// What an operation to secure links is to bring, in its plan's `to`, where they are encrypted already.
pub const NEW_ROOT: &str = "new-root";

/// How one node's links to others are protected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LinkStats {
    /// `off`: it opens plain links. `optional`: it opens encrypted ones and takes both. `required`: it takes encrypted ones only.
    pub mode: TlsMode,
    /// Open links that it opened itself.
    pub plain: u64,
    pub encrypted: u64,
    /// Connections of others that it refused since its start: plain ones, and those with a certificate that does not count.
    pub refused: u64,
    /// By which it proves to other nodes who it is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<NodeCertificate>,
}

/// A node's certificate of the cluster's own authority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeCertificate {
    /// In hexadecimal digits.
    pub serial: String,
    /// SHA-256 of the root's certificate, in hexadecimal digits.
    pub root: String,
    /// Host names and addresses.
    pub hosts: Vec<String>,
    pub issued_unix_ms: u64,
    pub expires_unix_ms: u64,
    /// The node makes itself a new one then.
    pub renews_unix_ms: u64,
}

/// How links between all nodes are protected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LinkStatus {
    /// As [`LinkStats::mode`], as is agreed on.
    pub mode: TlsMode,
    /// Open links, as far as nodes answer.
    pub plain: u64,
    pub encrypted: u64,
}

/// With which new nodes join; kind `JoinToken`. Only whoever made it is told.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct JoinToken {
    pub token: String,
    pub expires_unix_ms: u64,
    /// How many nodes it lets in.
    pub uses: u16,
}

/// What a new one is to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinTokenRequest {
    pub lasts_ms: u64,
    pub uses: u16,
}

/// One node's certificate; kind `Certificate`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CertificateStatus {
    pub node: String,
    /// None: it has none, or does not answer.
    pub certificate: Option<NodeCertificate>,
    /// Why it does not answer, or has not made a new one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}
