//! Removes passwords from the command line that other users of the machine can read with `ps`.
//!
//! Each secret is overwritten in place, so the remaining arguments still identify the process. Afterwards,
//! [`std::env::args_os`] returns the masked text, and [`original_args`] the real arguments.

use crate::os;
use std::ffi::{CStr, OsString};
use std::ops::Range;
use std::sync::LazyLock;

const MASK: u8 = b'*';

/// Endings of the names of the Redis directives whose values can contain a password or the secret name of a command.
const SECRET_DIRECTIVES: [&[u8]; 4] = [b"pass", b"auth", b"--user", b"--rename-command"];

/// Returns the arguments that the process was started with, including the program name.
pub fn original_args() -> &'static [OsString] {
    static ARGS: LazyLock<Vec<OsString>> = LazyLock::new(|| std::env::args_os().collect());
    &ARGS
}

/// Masks the passwords in URLs and, if `has_directives` is set, in the arguments of `redis-server`.
///
/// # Safety
///
/// No other thread may be running, because it could be reading the arguments.
#[allow(unsafe_code)]
pub unsafe fn hide_passwords(has_directives: bool) {
    let args: Vec<&[u8]> = original_args().iter().map(|arg| arg.as_encoded_bytes()).collect();
    let masked = masked(&args, has_directives);
    if masked == args {
        return;
    }

    let mut next = os::first_arg();
    for (arg, masked) in args.iter().zip(&masked) {
        assert_eq!(arg.len(), masked.len());
        // SAFETY: the kernel stores the arguments as consecutive C strings in writable memory. Each is compared with
        // the expected text, and then replaced by as many bytes.
        unsafe {
            if CStr::from_ptr(next).to_bytes() != *arg {
                return;
            }
            next.copy_from_nonoverlapping(masked.as_ptr().cast(), masked.len());
            next = next.add(masked.len() + 1);
        }
    }
}

fn masked(args: &[&[u8]], has_directives: bool) -> Vec<Vec<u8>> {
    let mut args: Vec<Vec<u8>> = args.iter().map(|arg| arg.to_vec()).collect();
    if has_directives {
        mask_directives(&mut args);
    }

    for arg in &mut args {
        if let Some(login) = url_login(arg) {
            arg[login].fill(MASK);
        }
    }
    args
}

fn mask_directives(args: &mut [Vec<u8>]) {
    let mut args = args.iter_mut().peekable();
    while let Some(arg) = args.next() {
        let name_end = arg.iter().position(u8::is_ascii_whitespace).unwrap_or(arg.len());
        let name = arg[..name_end].to_ascii_lowercase();
        if !name.starts_with(b"--") || !SECRET_DIRECTIVES.iter().any(|ending| name.ends_with(ending)) {
            continue;
        }

        // The first value shares the name's argument, or is the next one even if that starts with two dashes.
        if !arg[name_end..].trim_ascii().is_empty() {
            arg[name_end + 1..].fill(MASK);
        } else if let Some(value) = args.next() {
            value.fill(MASK);
        }

        while let Some(value) = args.next_if(|arg| !arg.starts_with(b"--")) {
            value.fill(MASK);
        }
    }
}

/// Returns the position of `USER:PASSWORD` in a URL. The user is included, because some services put a token there.
fn url_login(arg: &[u8]) -> Option<Range<usize>> {
    let start = arg.windows(3).position(|bytes| bytes == b"://")? + 3;
    let end = arg.iter().rposition(|byte| *byte == b'@')?;
    (start < end).then_some(start..end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_secrets_are_masked() {
        for (line, has_directives, expected) in [
            ("a.conf|--requirepass|--x|--port|1", true, "a.conf|--requirepass|***|--port|1"),
            ("--MasterAuth pw|--port|1", true, "--MasterAuth **|--port|1"),
            ("--user|ana|on|>pw|--save|", true, "--user|***|**|***|--save|"),
            ("--rename-command|KEYS|k1|--port|1", true, "--rename-command|****|**|--port|1"),
            ("import|redis://a:p@w@host|--user|ana", false, "import|redis://*****@host|--user|ana"),
            ("--otlp-endpoint=http://a:b@host|a@b://c", false, "--otlp-endpoint=http://***@host|a@b://c"),
        ] {
            let args: Vec<&[u8]> = line.split('|').map(str::as_bytes).collect();
            assert_eq!(masked(&args, has_directives).join(&b'|'), expected.as_bytes(), "{line}");
        }
    }
}
