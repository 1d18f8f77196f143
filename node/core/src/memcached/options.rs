//! Parser for the flags of memcached meta commands. Each flag is one letter, optionally followed directly by a token.

use super::{MemcachedError, MemcachedResult, number_of};
use dcache_keyspace::number::parse_integer;

/// Maximum number of words in a meta command, including its name and key.
const ARGS_MAX: usize = 20;

/// Maximum length of an opaque token, including the `O`, in bytes.
const OPAQUE_BYTES_MAX: usize = 32;

/// The parsed flags of a meta command.
#[derive(Default)]
pub(super) struct MetaOptions<'a> {
    pub is_quiet: bool,
    pub shows_value: bool,
    /// Whether the read leaves the item's access stats unchanged (`u`).
    pub is_untouched: bool,
    /// The flags to return in the reply, in request order.
    pub shown: Vec<&'a [u8]>,
    /// The key as the client sent it, if it was base64-encoded.
    pub key_as_sent: Option<&'a [u8]>,
    pub flags: u32,
    pub ttl: Option<i64>,
    pub vivify: Option<i64>,
    pub recache: Option<u64>,
    pub wanted_id: Option<u64>,
    pub new_id: Option<u64>,
    pub invalidates: bool,
    pub empties: bool,
    pub hides_miss: bool,
    pub mode: Option<u8>,
    pub initial: u64,
    pub delta: u64,
}

impl<'a> MetaOptions<'a> {
    /// Parses the flags in `args`. `shows` lists the return flags that this command supports; other return flags are
    /// accepted and ignored.
    pub fn parse(args: impl Iterator<Item = &'a [u8]>, shows: &[u8]) -> MemcachedResult<MetaOptions<'a>> {
        let mut options = MetaOptions { delta: 1, ..MetaOptions::default() };
        let bad = || MemcachedError::Client("CLIENT_ERROR bad token in command line format\r\n");
        let mut seen = 0_u128;

        for (count, arg) in args.enumerate() {
            let Some((&flag, token)) = arg.split_first() else { continue };
            if count + 2 >= ARGS_MAX {
                return Err(MemcachedError::Client("CLIENT_ERROR options flags are too long\r\n"));
            }
            if flag >= 128 || seen >> flag & 1 == 1 {
                return Err(MemcachedError::Client("CLIENT_ERROR duplicate flag\r\n"));
            }
            seen |= 1 << flag;

            let number = || number_of(token).ok_or_else(bad);
            let seconds = || parse_integer(token).ok_or_else(bad);
            match flag {
                b'q' => options.is_quiet = true,
                b'v' => options.shows_value = true,
                b'u' => options.is_untouched = true,
                b'O' if arg.len() > OPAQUE_BYTES_MAX => {
                    return Err(MemcachedError::Client("CLIENT_ERROR opaque token too long\r\n"));
                }
                b'O' => options.shown.push(arg),
                b'c' | b'f' | b'h' | b'k' | b'l' | b's' | b't' if shows.contains(&flag) => {
                    options.shown.push(&arg[..1]);
                }
                b'b' | b'c' | b'f' | b'h' | b'k' | b'l' | b's' | b't' => {}
                // The session adds this flag to pass along the original base64 key.
                b'K' => options.key_as_sent = Some(token),
                b'F' => options.flags = u32::try_from(number()?).map_err(|_| bad())?,
                b'T' => options.ttl = Some(seconds()?),
                b'N' => options.vivify = Some(seconds()?),
                b'R' => options.recache = Some(number()?),
                b'C' => options.wanted_id = Some(number()?),
                b'E' => options.new_id = Some(number()?),
                b'I' => options.invalidates = true,
                b'x' => options.empties = true,
                b'M' => options.mode = Some(*token.first().ok_or_else(bad)?),
                b'J' => options.initial = number()?,
                b'D' => options.delta = number()?,
                b'L' if arg == super::TOO_LARGE_HINT.as_bytes() => options.hides_miss = true,
                // These are hints for proxies and are ignored.
                b'P' | b'L' => {}
                _ => return Err(MemcachedError::Client("CLIENT_ERROR invalid flag\r\n")),
            }
        }
        Ok(options)
    }
}
