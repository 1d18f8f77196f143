//! The cluster secret, with which nodes authenticate each other before they have certificates.
//!
//! Every node derives the same Ed25519 key from the secret. Both ends of a TLS handshake present that key and accept no
//! other, so each proves that it has the secret without sending it.
//!
//! The secret only introduces nodes to each other. The cluster CA is independent of it, so a node that joins with a
//! token learns nothing about the secret.

use super::links::Proof;
use super::trust::LinkVerifier;
use dcache_base::error::ConfigError;
use dcache_base::paths::check_writable;
use dcache_base::paths::parent_of;
use dcache_base::xdg;
use dcache_protocol::encoding::to_hex;
use rcgen::{CertificateParams, KeyPair, PKCS_ED25519, PublicKeyData};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ClientConfig, ServerConfig};
use sha2::{Digest, Sha256};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

/// The TLS server name with which a peer asks to be authenticated by the secret instead of a certificate.
pub const SERVER_NAME: &str = "secret.dcache.invalid";

/// Minimum length of a secret. Anyone who can reach the peer port can test guesses offline.
const BYTES_MIN: usize = 16;

/// Maximum size of a secret's file.
const FILE_BYTES_MAX: usize = 4 << 10;

/// The PKCS #8 encoding of an Ed25519 private key, without its 32-byte seed (RFC 8410).
const PKCS8_PREFIX: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// The TLS configurations that are derived from a cluster secret.
pub struct ClusterSecret(Proof);

impl ClusterSecret {
    /// Reads the secret in `path`. Creates the file with a random secret if it does not exist.
    pub fn open(path: &Path) -> Result<ClusterSecret, ConfigError> {
        let contents = match read(path) {
            Ok(Some(contents)) => Ok(contents),
            Ok(None) => create(path),
            Err(error) => Err(error),
        };
        let contents = contents.map_err(|error| unusable(path, error.to_string()))?;

        ClusterSecret::parse(&contents).map_err(|why| unusable(path, why))
    }

    /// Fails if [`ClusterSecret::open`] would fail. Writes nothing.
    pub fn check(path: &Path) -> Result<(), ConfigError> {
        let checked = match read(path) {
            Ok(Some(contents)) => ClusterSecret::parse(&contents).map(drop),
            Ok(None) => check_writable(parent_of(path)).map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };

        checked.map_err(|why| unusable(path, why))
    }

    /// Opens the secret that all nodes of this account share on this machine.
    pub fn of_account() -> Result<ClusterSecret, ConfigError> {
        let dir = xdg::state_dir().ok_or_else(|| ConfigError::failed("this account has no home directory"))?;
        let path = dir.join("dcache/cluster.secret");
        let secret = ClusterSecret::open(&path)?;

        // The home directory may be shared, as /tmp is, so another account could have planted the file.
        let file = fs::metadata(&path).map_err(|error| unusable(&path, error.to_string()))?;
        if file.uid() != rustix::process::geteuid().as_raw() || file.mode() & 0o007 != 0 {
            return Err(unusable(&path, "other accounts have access to the file".into()));
        }
        Ok(secret)
    }

    /// Generates a secret that no other node has.
    pub fn random() -> Result<ClusterSecret, ConfigError> {
        ClusterSecret::parse(random_text().as_bytes()).map_err(ConfigError::failed)
    }

    /// Returns the configuration for outgoing connections, which must ask for [`SERVER_NAME`].
    pub fn client(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.0.client)
    }

    /// Returns the configuration for incoming connections that ask for [`SERVER_NAME`].
    pub fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.0.server)
    }

    fn parse(contents: &[u8]) -> Result<ClusterSecret, String> {
        let text =
            dcache_base::text::decode(contents).map_err(|why| format!("a cluster secret must be text: {why}"))?;
        let secret = text.trim();
        if secret.len() < BYTES_MIN || contents.len() > FILE_BYTES_MAX {
            return Err(format!("a cluster secret must have {BYTES_MIN} to {FILE_BYTES_MAX} bytes"));
        }

        let seed = Sha256::new().chain_update("dcache cluster secret").chain_update(secret).finalize();
        let key = PrivatePkcs8KeyDer::from([&PKCS8_PREFIX[..], &seed[..]].concat());

        let failed = |error: rcgen::Error| format!("cannot derive a key from the secret: {error}");
        let pair = KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ED25519).map_err(failed)?;
        let certificate = CertificateParams::default().self_signed(&pair).map_err(failed)?;
        let trust = LinkVerifier::for_key(pair.subject_public_key_info());

        Proof::with_chain(vec![certificate.der().clone()], key.into(), trust).map(ClusterSecret)
    }
}

/// Reads a secret's file. Returns `None` if it is missing, or empty because another node is creating it.
fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };

    let mut contents = Vec::new();
    file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut contents)?;
    Ok(Some(contents).filter(|contents| !contents.is_empty()))
}

/// Writes a random secret to `path`, unless another node does so first. Returns the contents of the file.
fn create(path: &Path) -> io::Result<Vec<u8>> {
    DirBuilder::new().recursive(true).mode(0o700).create(parent_of(path))?;
    let mut file = File::options().append(true).create(true).mode(0o600).open(path)?;

    // Nodes that start together must end up with the same secret.
    file.lock()?;
    if let Some(contents) = read(path)? {
        return Ok(contents);
    }

    let text = random_text();
    file.write_all(text.as_bytes())?;
    file.sync_all()?;

    tracing::info!("created the secret for forming and joining clusters: {}", path.display());
    Ok(text.into_bytes())
}

fn random_text() -> String {
    let mut bytes = [0; 32];
    rand::fill(&mut bytes);
    to_hex(&bytes) + "\n"
}

fn unusable(path: &Path, why: String) -> ConfigError {
    ConfigError::usage(format!("cannot use the cluster secret in {}", path.display()))
        .why(why)
        .hint("give every node a copy of one private file with a random secret: --cluster-secret-file FILE")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::{ClientConnection, Connection, ServerConnection};

    /// Returns whether a handshake succeeds on both sides.
    fn shakes_hands(client: Arc<ClientConfig>, server: Arc<ServerConfig>) -> bool {
        let name = SERVER_NAME.try_into().expect("a valid name");
        let mut sender = Connection::from(ClientConnection::new(client, name).expect("a client"));
        let mut receiver = Connection::from(ServerConnection::new(server).expect("a server"));

        while sender.is_handshaking() || receiver.is_handshaking() {
            let mut flight = Vec::new();
            while sender.wants_write() {
                sender.write_tls(&mut flight).expect("written");
            }

            let mut unread = &flight[..];
            while !unread.is_empty() {
                receiver.read_tls(&mut unread).expect("read");
                if receiver.process_new_packets().is_err() {
                    return false;
                }
            }
            std::mem::swap(&mut sender, &mut receiver);
        }
        true
    }

    #[test]
    fn only_the_same_secret_completes_a_handshake() {
        let parse = |text: &str| ClusterSecret::parse(text.as_bytes()).expect("a valid secret");
        let secret = parse("0123456789abcdef");

        assert!(shakes_hands(secret.client(), parse("0123456789abcdef\n").server()));
        assert!(shakes_hands(secret.client(), parse("\u{feff}0123456789abcdef\r\n").server()));
        assert!(!shakes_hands(secret.client(), parse("0123456789abcdeF").server()));
    }

    #[test]
    fn concurrent_nodes_create_one_private_secret() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("new/cluster.secret");
        assert!(ClusterSecret::check(&path).is_ok() && !path.exists());

        let secrets = std::thread::scope(|scope| {
            let threads = [(); 4].map(|()| scope.spawn(|| ClusterSecret::open(&path).expect("opened")));
            threads.map(|thread| thread.join().expect("no panic"))
        });

        assert!(secrets.iter().all(|secret| shakes_hands(secret.client(), secrets[0].server())));
        assert_eq!(fs::metadata(&path).expect("created").mode() & 0o777, 0o600);
    }

    #[test]
    fn short_and_oversized_secrets_are_refused() {
        assert!(ClusterSecret::parse(b"too short\n\n\n\n\n\n\n\n").is_err());
        assert!(ClusterSecret::parse(&[b'a'; FILE_BYTES_MAX + 1]).is_err());
    }
}
