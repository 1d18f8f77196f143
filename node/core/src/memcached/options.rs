//! The flags of meta commands: one letter each, some with a token right behind it.

use super::{MemcachedError, MemcachedResult, number_of};
use dcache_keyspace::number::parse_integer;

/// Most words of a meta command, its name and key included.
const ARGS_MAX: usize = 20;

/// Longest token that a client gets back as it sent it, its letter included.
const OPAQUE_BYTES_MAX: usize = 32;

/// What a meta command's flags say.
#[derive(Default)]
pub(super) struct MetaOptions<'a> {
    pub is_quiet: bool,
    pub shows_value: bool,
    /// The entry is looked at and does not count as used.
    pub is_untouched: bool,
    /// Flags that are shown in the reply, in the order they were given.
    pub shown: Vec<&'a [u8]>,
    /// The key as it was sent, when that was in base64.
    pub key_as_sent: Option<&'a [u8]>,
    pub flags: u32,
    pub ttl: Option<i64>,
    pub vivify: Option<i64>,
    pub recache: Option<u64>,
    pub wanted_id: Option<u64>,
    pub new_id: Option<u64>,
    pub invalidates: bool,
    pub empties: bool,
    pub mode: Option<u8>,
    pub initial: u64,
    pub delta: u64,
}

impl<'a> MetaOptions<'a> {
    /// `shows` are the letters that this command answers; the others are taken and not answered.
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
                // Put there by the session: the key before it was decoded.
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
                // For proxies on the way.
                b'P' | b'L' => {}
                _ => return Err(MemcachedError::Client("CLIENT_ERROR invalid flag\r\n")),
            }
        }
        Ok(options)
    }
}
