//! Encryption at rest, which keeps the data unreadable to anyone who has only the disk.
//!
//! ```text
//! master key (held by the operator) ─► decrypts `keys.json` ─► data key ─► per-file key, from its salt ─► frames
//! ```
//!
//! The master key encrypts only the 32-byte data key, so rotating it rewrites no data. Each frame's nonce holds its
//! index and a last-frame flag, and the file header is associated data. A frame that is missing, reordered or taken
//! from another file is therefore detected. This is the STREAM construction (Hoang, Reyhanitabar, Rogaway, Vizár,
//! "Online Authenticated-Encryption and its Nonce-Reuse Misuse-Resistance", 2015). `key.rs` obtains the master key.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, RandomizedNonceKey, UnboundKey};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use dcache_base::disk::Disk;
use dcache_protocol::encoding::{from_hex, to_hex};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs;
use std::io;
use std::path::Path;

/// Size of a key.
pub const KEY_BYTES: usize = 32;

/// A 256-bit master key or data key. `Debug` does not print it.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretKey([u8; KEY_BYTES]);

/// The file with the encrypted data key, in the data directory.
pub const KEYS_FILE: &str = "keys.json";

/// A data key that is encrypted with a master key: the contents of `keys.json` in the data directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeysFile {
    format: u32,
    /// Name of the master key that encrypts `data_key`.
    name: String,
    data_key: String,
}

const FORMAT: u32 = 1;

fn random() -> [u8; KEY_BYTES] {
    let mut bytes = [0; KEY_BYTES];
    rand::fill(&mut bytes);
    bytes
}

fn failed(_: Unspecified) -> io::Error {
    io::Error::other("encryption failed")
}

impl KeysFile {
    /// Encrypts the data key `key` with `master`.
    pub fn wrap(key: &SecretKey, master: &SecretKey) -> io::Result<KeysFile> {
        Ok(KeysFile { format: FORMAT, name: master.name(), data_key: to_hex(&master.seal(&key.0)?) })
    }

    /// Decrypts the data key with one of `masters`. The error has the names of keys, never their contents.
    pub fn unwrap_with(&self, masters: &[SecretKey]) -> Result<SecretKey, String> {
        let open = |master: &SecretKey| SecretKey::of(&master.open(&from_hex(&self.data_key)?)?);
        let given = masters.iter().map(SecretKey::name).collect::<Vec<_>>().join(", ");

        masters.iter().find_map(open).ok_or_else(|| match given.is_empty() {
            true => format!("the files are encrypted with key {}", self.name),
            false => format!("the files are encrypted with key {}, but the key provided is {given}", self.name),
        })
    }
}

impl SecretKey {
    /// Generates a new key.
    pub fn generate() -> SecretKey {
        SecretKey(random())
    }

    /// Returns the key with these bytes, or `None` if their length is wrong.
    pub fn of(bytes: &[u8]) -> Option<SecretKey> {
        bytes.try_into().ok().map(SecretKey)
    }

    fn derived(&self, salt: &[u8], purpose: &[u8]) -> io::Result<UnboundKey> {
        let secret = Salt::new(HKDF_SHA256, salt).extract(&self.0);
        Ok(UnboundKey::from(secret.expand(&[purpose], &AES_256_GCM).map_err(failed)?))
    }

    /// Returns a short identifier for use in messages and files. It reveals nothing about the key.
    pub fn name(&self) -> String {
        let mut name = [0; 4];
        let secret = Salt::new(HKDF_SHA256, b"").extract(&self.0);
        let filled = secret.expand(&[b"dcache name"], KeyLength(name.len())).and_then(|okm| okm.fill(&mut name));
        if filled.is_ok() { to_hex(&name) } else { String::new() }
    }

    /// Encrypts a standalone message. Returns a random nonce followed by the ciphertext.
    pub fn seal(&self, text: &[u8]) -> io::Result<Vec<u8>> {
        let mut sealed = text.to_vec();
        let key = RandomizedNonceKey::new(&AES_256_GCM, &self.0).map_err(failed)?;
        let nonce = key.seal_in_place_append_tag(Aad::empty(), &mut sealed).map_err(failed)?;
        Ok([&nonce.as_ref()[..], &sealed].concat())
    }

    /// Decrypts the output of [`SecretKey::seal`]. Returns `None` if it was encrypted with another key or has been
    /// modified.
    pub fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        let mut bytes = sealed.to_vec();
        let (nonce, sealed) = bytes.split_at_mut_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let key = RandomizedNonceKey::new(&AES_256_GCM, &self.0).ok()?;
        key.open_in_place(nonce, Aad::empty(), sealed).ok().map(|text| text.to_vec())
    }

    /// Generates a random salt for the header of a new file, as hex.
    pub fn salt() -> String {
        to_hex(&random())
    }

    /// Returns the cipher for the frames of the file that has this `salt` and the header bytes `head`.
    pub fn frames(&self, salt: &str, head: &[u8]) -> io::Result<SealedFrames> {
        let salt = from_hex(salt)
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "invalid salt in the file header"))?;
        let key = LessSafeKey::new(self.derived(&salt, b"dcache frames")?);
        Ok(SealedFrames { key, head: head.to_vec(), next: 0 })
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey")
    }
}

struct KeyLength(usize);

impl aws_lc_rs::hkdf::KeyType for KeyLength {
    fn len(&self) -> usize {
        self.0
    }
}

/// A cipher that encrypts or decrypts the frames of one file, in order.
pub struct SealedFrames {
    key: LessSafeKey,
    head: Vec<u8>,
    next: u32,
}

impl SealedFrames {
    /// Continues with the frame that has this index.
    pub fn seek(&mut self, index: u32) {
        self.next = index;
    }

    fn nonce(&mut self, is_last: bool) -> io::Result<Nonce> {
        let mut nonce = [0; NONCE_LEN];
        nonce[NONCE_LEN - 5..NONCE_LEN - 1].copy_from_slice(&self.next.to_be_bytes());
        nonce[NONCE_LEN - 1] = u8::from(is_last);
        self.next = self.next.checked_add(1).ok_or_else(|| io::Error::other("too many frames"))?;
        Ok(Nonce::assume_unique_for_key(nonce))
    }

    /// Encrypts the next frame.
    pub fn seal(&mut self, frame: &[u8], is_last: bool) -> io::Result<Vec<u8>> {
        let nonce = self.nonce(is_last)?;
        let mut sealed = frame.to_vec();
        self.key.seal_in_place_append_tag(nonce, Aad::from(&self.head), &mut sealed).map_err(failed)?;
        Ok(sealed)
    }

    /// Decrypts the next frame in place.
    pub fn open<'f>(&mut self, frame: &'f mut [u8], is_last: bool) -> io::Result<&'f [u8]> {
        let nonce = self.nonce(is_last)?;
        let opened = self.key.open_in_place(nonce, Aad::from(&self.head), frame);
        opened
            .map(|text| &*text)
            .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "decryption failed: the file has been modified"))
    }
}

/// Returns the data key of `data_dir`, generating one if necessary, or `None` if encryption at rest is not in use.
///
/// `masters` holds the current master key followed by earlier ones. A data key that is encrypted with an earlier one is
/// re-encrypted with the current one. `is_encrypted` means that encrypted files exist, which a new key could not open.
pub fn data_key(
    disk: &dyn Disk,
    data_dir: &Path,
    masters: &[SecretKey],
    is_encrypted: bool,
) -> Result<Option<SecretKey>, String> {
    let path = data_dir.join(KEYS_FILE);
    let failed = |error: io::Error| format!("{}: {error}", path.display());
    let before = match disk.read(&path).map_err(failed)? {
        Some(bytes) => Some(serde_json::from_slice::<KeysFile>(&bytes).map_err(|error| failed(error.into()))?),
        None if is_encrypted => return Err(format!("the files are encrypted, but {} is missing", path.display())),
        None => None,
    };

    let Some(current) = masters.first() else {
        let sealed =
            |file: KeysFile| format!("the files are encrypted with key {}; pass it with --persist-key", file.name);
        return before.map_or(Ok(None), |file| Err(sealed(file)));
    };

    let key = match &before {
        Some(file) => file.unwrap_with(masters)?,
        None => SecretKey::generate(),
    };

    if before.is_none_or(|file| file.name != current.name()) {
        let file = KeysFile::wrap(&key, current).map_err(failed)?;
        let text = serde_json::to_vec_pretty(&file).map_err(|error| failed(error.into()))?;
        disk.replace(&path, "tmp", &text).map_err(failed)?;
    }
    Ok(Some(key))
}

/// Returns the data key from the copy of `keys.json` in a snapshot of format 1. Returns `None` if there is no such file,
/// which means that the snapshot is unencrypted.
pub fn kept_key(dir: &Path, masters: &[SecretKey]) -> Result<Option<SecretKey>, String> {
    let path = dir.join(KEYS_FILE);
    let failed = |error: io::Error| format!("{}: {error}", path.display());
    let file = match fs::read(&path) {
        Ok(bytes) => serde_json::from_slice::<KeysFile>(&bytes).map_err(|error| failed(error.into()))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };

    file.unwrap_with(masters).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_base::disk::LocalDisk;

    #[test]
    fn frames_decrypt_only_in_original_order_and_file() {
        let (key, salt) = (SecretKey(random()), SecretKey::salt());
        let frames = || key.frames(&salt, b"head").expect("a salt");
        let mut sealing = frames();
        let first = sealing.seal(b"first", false).expect("sealed");
        let last = sealing.seal(b"last", true).expect("sealed");
        let mut opening = frames();
        assert_eq!(opening.open(&mut first.clone(), false).expect("whole"), b"first");
        assert_eq!(opening.open(&mut last.clone(), true).expect("whole"), b"last");
        assert!(frames().open(&mut last.clone(), true).is_err(), "the preceding frame is missing");
        assert!(frames().open(&mut first.clone(), true).is_err(), "this is not the last frame");
        assert!(key.frames(&salt, b"other").expect("a salt").open(&mut first.clone(), false).is_err());
        assert!(SecretKey(random()).frames(&salt, b"head").expect("a salt").open(&mut first.clone(), false).is_err());
    }

    #[test]
    fn master_key_rotation_preserves_data_key() {
        let dir = tempfile::tempdir().expect("a folder");
        let data_key = |dir: &Path, masters: &[SecretKey]| data_key(&LocalDisk, dir, masters, false);
        let [old, new] = [(); 2].map(|()| SecretKey(random()));
        assert_eq!(data_key(dir.path(), &[]), Ok(None));
        let key = data_key(dir.path(), std::slice::from_ref(&old)).expect("made").expect("there");
        assert_eq!(data_key(dir.path(), std::slice::from_ref(&old)), Ok(Some(key.clone())));
        let wrong = data_key(dir.path(), std::slice::from_ref(&new)).expect_err("wrong master key");
        assert!(wrong.contains(&old.name()) && wrong.contains(&new.name()), "{wrong}");
        assert!(data_key(dir.path(), &[]).expect_err("none").contains(&old.name()));
        assert_eq!(data_key(dir.path(), &[new.clone(), old.clone()]), Ok(Some(key.clone())));
        assert_eq!(data_key(dir.path(), &[new]), Ok(Some(key)));
        assert!(data_key(dir.path(), &[old]).is_err());
    }
}
