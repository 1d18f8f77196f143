//! The files and paths that both the server and the CLI use.
//!
//! ```text
//! yaml           configuration files, with errors that point at the line
//! password, pem  password files, certificates and private keys
//! text           the one decoder of text files and request bodies
//! disk           the file system as a trait, and durable replacement of files
//! new_file       output files at a path that the user chose
//! account_token  the location of the tokens that an account's nodes save
//! paths, xdg     paths that an operator typed, and the base directories
//! error          configuration errors
//! ```

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

pub mod account_token;
pub mod disk;
pub mod error;
pub mod new_file;
pub mod password;
pub mod paths;
pub mod pem;
pub mod text;
pub mod xdg;
pub mod yaml;

use std::ffi::CStr;

/// The notice that identifies a dev build, or `None` in a release build. It is not part of the version, which nodes
/// compare and scripts parse.
pub const DEV_BUILD_NOTICE: Option<&str> = if cfg!(debug_assertions) {
    Some("dev build: unoptimised and slow; for real use and benchmarks, see dcache help install")
} else {
    None
};

/// Returns the host name, if known.
#[allow(unsafe_code)]
pub fn host_name() -> Option<String> {
    let mut name = [0u8; 256];
    // SAFETY: `name` is writable for the length that is passed.
    if unsafe { libc::gethostname(name.as_mut_ptr().cast(), name.len()) } != 0 {
        return None;
    }
    Some(CStr::from_bytes_until_nul(&name).ok()?.to_string_lossy().into_owned())
}
