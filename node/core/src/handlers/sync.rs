//! SYNC and REPLCONF, as far as `redis-cli --rdb` needs them: a file of all keys, after which the connection ends. The connection writes it;
//! here it is only asked for.
//!
//! Left out: what changes afterwards. So no Redis server can be a replica, and one that tries is refused before it is sent everything again
//! and again.

use super::Context;
use crate::clients::listener_kind::ListenerKind;
use dcache_protocol::error::WireError;

fn is(arg: &[u8], argument: &str) -> bool {
    arg.eq_ignore_ascii_case(argument.as_bytes())
}

/// What a client said of the file that it wants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileRequest {
    /// It finds the file's end by a mark: the length is not known before.
    supports_eof_marker: bool,
    /// It is a server that would follow.
    is_server: bool,
    /// It is waiting for the file.
    pub(crate) is_made: bool,
}

/// `REPLCONF option value ...`
pub fn replconf(context: &mut Context<'_>) -> Result<(), WireError> {
    let args: Vec<&[u8]> = context.args.iter().skip(1).collect();
    let (pairs, rest) = args.as_chunks::<2>();
    if !rest.is_empty() || pairs.is_empty() {
        return Err(WireError::Syntax);
    }
    let file = &mut context.client.file;
    for [option, value] in pairs {
        match () {
            // Whatever else a client can do is of no use here.
            () if is(option, "capa") => file.supports_eof_marker |= is(value, "eof"),
            () if is(option, "rdb-only") => {}
            () if is(option, "listening-port") => {
                file.is_server = true;
                return Err(no_replica());
            }
            () => {
                let option = String::from_utf8_lossy(option);
                return Err(WireError::Other(format!("ERR Unrecognized REPLCONF option: {option}")));
            }
        }
    }
    context.reply.ok();
    Ok(())
}

/// Asks for the file, which is the reply.
pub fn sync(context: &mut Context<'_>) -> Result<(), WireError> {
    if context.client.file.is_server {
        return Err(no_replica());
    }
    if context.listener_kind != ListenerKind::Gateway || context.client.client.is_none() {
        return Err(WireError::Other("ERR only the gateway door has the keys of all nodes: ask there".into()));
    }
    if !context.client.file.supports_eof_marker {
        let text = "ERR the file's length is not known before its end: send REPLCONF capa eof first";
        return Err(WireError::Other(text.into()));
    }
    context.client.file.is_made = true;
    context.client.closing = true;
    Ok(())
}

fn no_replica() -> WireError {
    WireError::Other("ERR no Redis can be a replica of dcache: bring the data over with redis-cli --rdb".into())
}
