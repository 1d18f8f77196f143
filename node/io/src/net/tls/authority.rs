//! The cluster CA: creates the root certificate and issues node certificates.
//!
//! ```text
//! metadata          root certificate, encrypted root key ──┐
//! tls/cluster.key   the cluster key, on every node ────────┴──► the root key, decrypted only to sign a certificate
//! ```
//!
//! Each node issues and renews its own certificate without contacting another node. The root key never appears
//! unencrypted in logs, snapshots or bug reports. Anyone with one node's files and the metadata can recover it. If a
//! node is compromised, remove it and run `cert rotate --root`.

use crate::sys::process;
use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use dcache_cluster::metadata::authority::Authority;
use dcache_protocol::NodeId;
use dcache_protocol::encoding::{from_hex, to_hex};
use dcache_protocol::tls::NodeCertificate;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, date_time_ymd,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest, Sha256};
use std::fmt;
use std::time::Duration;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Validity period of the root certificate. The root is rotated only at an operator's request.
const ROOT_LASTS: Duration = DAY.saturating_mul(3652);

/// Validity period of a node certificate.
const CERTIFICATE_LASTS: Duration = DAY.saturating_mul(90);

/// The part of a certificate's lifetime in which it is renewed. The point is random, so that nodes do not all renew at
/// once.
const RENEWAL_WINDOW: std::ops::Range<f64> = 0.5..0.8;

/// Tolerated clock skew between nodes. Certificates are backdated by this amount.
const CLOCKS_DIFFER: Duration = DAY;

/// Prefix of the URI subject alternative name that holds the node ID.
const NODE_URI: &str = "urn:dcache:node:";

/// The AES-256 key that encrypts the root certificate's private key. `Debug` does not print it.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterKey([u8; ClusterKey::BYTES]);

impl ClusterKey {
    /// Length of the key in bytes.
    pub const BYTES: usize = 32;

    /// Generates a random key.
    pub fn random() -> ClusterKey {
        let mut bytes = [0; ClusterKey::BYTES];
        rand::fill(&mut bytes);
        ClusterKey(bytes)
    }

    /// Creates a key from `bytes`. Returns `None` if the length is wrong.
    pub fn of(bytes: &[u8]) -> Option<ClusterKey> {
        bytes.try_into().ok().map(ClusterKey)
    }

    /// Returns the raw key bytes.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Encrypts `secret` and returns the nonce and ciphertext as hex. `cluster` is associated data: it is not stored,
    /// but is required for decryption.
    pub fn seal(&self, secret: &str, cluster: NodeId) -> Result<String, String> {
        let failed = |_| "cannot encrypt the CA's private key".to_string();
        let mut bytes = secret.as_bytes().to_vec();
        let key = RandomizedNonceKey::new(&AES_256_GCM, &self.0).map_err(failed)?;
        let about = Aad::from(cluster.0.to_le_bytes());
        let nonce = key.seal_in_place_append_tag(about, &mut bytes).map_err(failed)?;
        Ok(to_hex(nonce.as_ref()) + &to_hex(&bytes))
    }

    /// Decrypts the output of [`ClusterKey::seal`]. Returns `None` if it was encrypted with another key or for another
    /// cluster.
    pub fn open(&self, sealed: &str, cluster: NodeId) -> Option<String> {
        let mut bytes = from_hex(sealed)?;
        let (nonce, sealed) = bytes.split_at_mut_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let key = RandomizedNonceKey::new(&AES_256_GCM, &self.0).ok()?;
        let opened = key.open_in_place(nonce, Aad::from(cluster.0.to_le_bytes()), sealed).ok()?;
        String::from_utf8(opened.to_vec()).ok()
    }

    /// Returns `true` if this key can decrypt `sealed_key`.
    pub fn opens(&self, sealed_key: &str, cluster: NodeId) -> bool {
        self.open(sealed_key, cluster).is_some()
    }
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterKey")
    }
}

/// Serializes the key as hex, for sending to another node.
impl Serialize for ClusterKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&to_hex(&self.0))
    }
}

impl<'de> Deserialize<'de> for ClusterKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ClusterKey, D::Error> {
        let key = from_hex(&String::deserialize(deserializer)?).and_then(|bytes| ClusterKey::of(&bytes));
        key.ok_or_else(|| D::Error::custom("invalid cluster key"))
    }
}

/// Creates a root CA. Returns its PEM certificate, and its private key encrypted with the cluster key.
pub fn make_root(cluster: NodeId, key: &ClusterKey) -> Result<(String, String), String> {
    let failed = |error: rcgen::Error| format!("cannot create a root certificate: {error}");
    let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
    let certificate = root_params(cluster).self_signed(&pair).map_err(failed)?;
    Ok((certificate.pem(), key.seal(&pair.serialize_pem(), cluster)?))
}

/// Returns the parameters of a root certificate. Every root of a cluster has the same subject, which node certificates
/// use as their issuer name.
fn root_params(cluster: NodeId) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = named(&format!("dcache cluster {cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    lasts(&mut params, ROOT_LASTS);
    params
}

fn named(name: &str) -> DistinguishedName {
    let mut names = DistinguishedName::new();
    names.push(DnType::CommonName, name);
    names
}

/// Makes the certificate valid until `time` from now, and backdates its start to allow for clock skew.
fn lasts(params: &mut CertificateParams, time: Duration) {
    let now = date_time_ymd(1970, 1, 1) + Duration::from_millis(process::unix_ms());
    params.not_before = now - CLOCKS_DIFFER;
    params.not_after = now + time;
}

/// A node's certificate and private key, as stored on disk.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificatePair {
    /// The certificate in PEM format.
    pub certificate: String,
    /// The private key in PEM format.
    pub key: String,
    /// The certificate's serial number, issuer, hosts and validity period.
    pub about: NodeCertificate,
}

/// Issues a certificate for `node` that is valid for `hosts`, with a new private key.
pub fn certify(
    authority: &Authority,
    key: &ClusterKey,
    cluster: NodeId,
    node: NodeId,
    hosts: &[String],
) -> Result<CertificatePair, String> {
    let failed = |error: rcgen::Error| format!("cannot create a certificate: {error}");
    let root_key =
        key.open(&authority.sealed_key, cluster).ok_or("the cluster key cannot decrypt the CA's private key")?;
    let issuer = Issuer::new(root_params(cluster), KeyPair::from_pem(&root_key).map_err(failed)?);

    let mut params = CertificateParams::new(hosts).map_err(failed)?;
    let uri = format!("{NODE_URI}{node}").try_into().map_err(failed)?;
    params.subject_alt_names.push(SanType::URI(uri));
    params.distinguished_name = named(&format!("dcache node {node}"));
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    lasts(&mut params, CERTIFICATE_LASTS);

    let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
    let certificate = params.signed_by(&pair, &issuer).map_err(failed)?;

    let now = process::unix_ms();
    let life = CERTIFICATE_LASTS.as_millis() as f64;
    let about = NodeCertificate {
        serial: serial_of(certificate.der()),
        root: fingerprint(&authority.root),
        hosts: hosts.to_vec(),
        issued_unix_ms: now,
        expires_unix_ms: now + life as u64,
        renews_unix_ms: now + (life * rand::random_range(RENEWAL_WINDOW)) as u64,
    };
    Ok(CertificatePair { certificate: certificate.pem(), key: pair.serialize_pem(), about })
}

fn serial_of(certificate: &CertificateDer<'_>) -> String {
    X509Certificate::from_der(certificate).map(|(_, parsed)| to_hex(parsed.raw_serial())).unwrap_or_default()
}

/// Returns the SHA-256 fingerprint of a PEM certificate as hex, or an empty string if the PEM is invalid. The hash
/// covers the DER encoding.
pub fn fingerprint(pem: &str) -> String {
    CertificateDer::from_pem_slice(pem.as_bytes()).map(|der| fingerprint_of(&der)).unwrap_or_default()
}

/// Returns the SHA-256 fingerprint of a DER certificate as hex.
pub fn fingerprint_of(certificate: &CertificateDer<'_>) -> String {
    to_hex(&Sha256::digest(certificate))
}

/// Returns the node ID in a certificate's subject alternative names.
pub fn node_of(certificate: &CertificateDer<'_>) -> Option<NodeId> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let names = parsed.subject_alternative_name().ok()??;
    names.value.general_names.iter().find_map(|name| match name {
        GeneralName::URI(uri) => uri.strip_prefix(NODE_URI)?.parse().ok(),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: NodeId = NodeId(7);

    fn authority(key: &ClusterKey) -> Authority {
        let (root, sealed_key) = make_root(CLUSTER, key).expect("a root");
        Authority { root, sealed_key, links: Default::default(), renewal: None }
    }

    #[test]
    fn only_cluster_key_decrypts_ca_key() {
        let key = ClusterKey::random();
        let authority = authority(&key);
        let sealed = &authority.sealed_key;
        assert!(key.opens(sealed, CLUSTER) && !key.opens(sealed, NodeId(8)));
        assert!(!ClusterKey::random().opens(sealed, CLUSTER));
        assert!(!key.opens(&sealed[..20], CLUSTER));
        assert!(!format!("{authority:?}").contains("PRIVATE KEY"));
    }

    #[test]
    fn certificate_names_node_and_renews_before_expiry() {
        let key = ClusterKey::random();
        let hosts = ["cache-a1".to_string(), "10.0.1.7".to_string()];
        let pair = certify(&authority(&key), &key, CLUSTER, NodeId(0xabc), &hosts).expect("a certificate");
        let der = CertificateDer::from_pem_slice(pair.certificate.as_bytes()).expect("PEM");
        assert_eq!(node_of(&der), Some(NodeId(0xabc)));
        for host in &hosts {
            assert!(crate::net::tls::is_good_for(&der, host), "{host}");
        }
        let NodeCertificate { issued_unix_ms, expires_unix_ms, renews_unix_ms, .. } = pair.about;
        let days = |from: u64, to: u64| (to - from) / (24 * 3_600_000);
        assert_eq!(days(issued_unix_ms, expires_unix_ms), 90);
        assert!((45..=72).contains(&days(issued_unix_ms, renews_unix_ms)));
    }

    #[test]
    fn hex_round_trips() {
        assert_eq!(from_hex(to_hex(&[0, 0x7f, 0xff])), Some(vec![0, 0x7f, 0xff]));
        assert!(from_hex("abc").is_none() && from_hex("zz").is_none());
    }
}
