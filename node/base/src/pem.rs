//! Reads certificates and private keys in PEM format.
//!
//! The parser's own errors quote the offending line, which may be a whole private key, so they are never shown.

use crate::text;
use rustls_pki_types::pem::{Error, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Maximum size of a certificate or key file. A bundle of all public CAs is about a fifth of this.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads a PEM file. The text around its blocks may be in any encoding.
pub fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;

    if bytes.len() as u64 > FILE_BYTES_MAX {
        let why = format!("the file is larger than {FILE_BYTES_MAX} bytes, so it cannot be a certificate or key");
        return Err(io::Error::other(why));
    }
    Ok(text::decode_lossy(&bytes).into_owned())
}

/// Parses all certificates in `pem`. Fails if there are none.
pub fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(unindented(pem).as_bytes()).collect();

    match found.map_err(describe)? {
        found if found.is_empty() => Err("the file contains no PEM certificate (-----BEGIN CERTIFICATE-----)"),
        found => Ok(found),
    }
}

/// Parses the first private key in `pem`.
pub fn private_key(pem: &str) -> Result<PrivateKeyDer<'static>, &'static str> {
    PrivateKeyDer::from_pem_slice(unindented(pem).as_bytes()).map_err(|error| match error {
        Error::NoItemsFound => "the file contains no unencrypted PEM private key",
        error => describe(error),
    })
}

/// Removes the indentation that a block keeps if it is copied from YAML.
fn unindented(pem: &str) -> String {
    pem.lines().flat_map(|line| [line.trim(), "\n"]).collect()
}

fn describe(error: Error) -> &'static str {
    match error {
        Error::IllegalSectionStart { .. } | Error::MissingSectionEnd { .. } => {
            "a PEM block is cut off or has lost its line breaks; -----BEGIN and -----END each need a line of their own"
        }
        _ => "a PEM block is not valid base64",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0\n-----END PRIVATE KEY-----\n";

    #[test]
    fn indented_blocks_are_read() {
        let indented = format!("key: |\n  {}", KEY.replace('\n', "\n  "));
        assert_eq!(private_key(&indented).expect("valid").secret_der(), b"secret");
    }

    #[test]
    fn missing_line_breaks_are_named() {
        for separator in ["", " ", "\\n"] {
            let why = private_key(&KEY.replace('\n', separator)).expect_err("one line");
            assert!(why.contains("line breaks"), "{why}");
        }
    }
}
