//! Handlers for `SYNC` and `REPLCONF`, limited to the subset that `redis-cli --rdb` uses.
//!
//! `SYNC` sends an RDB file of all keys, or of this node's on the cluster port, and then closes the connection. The handler only records the request, and the
//! connection writes the file.
//!
//! No replication stream follows the file, so a Redis server cannot be a replica. One that tries is rejected early,
//! because it would otherwise request the full file over and over.

use super::CommandContext;
use dcache_protocol::error::WireError;
use dcache_state::clients::listener_kind::ListenerKind;

fn is(arg: &[u8], argument: &str) -> bool {
    arg.eq_ignore_ascii_case(argument.as_bytes())
}

/// A client's `REPLCONF` options and the state of its `SYNC` request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileRequest {
    /// Whether the client accepts a file that ends with an EOF marker, instead of starting with its length.
    pub supports_eof_marker: bool,
    /// Whether the file has only the keys of this node's slots.
    pub is_of_node: bool,
    /// Whether the client is a Redis server that is trying to replicate.
    is_server: bool,
    /// Whether the client has sent `SYNC` and is waiting for the file.
    pub(crate) is_made: bool,
}

/// Handles `REPLCONF option value ...`.
pub fn replconf(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let args: Vec<&[u8]> = context.args.iter().skip(1).collect();
    let (pairs, rest) = args.as_chunks::<2>();
    if !rest.is_empty() || pairs.is_empty() {
        return Err(WireError::Syntax);
    }
    let file = &mut context.client.file;
    for [option, value] in pairs {
        match () {
            // Capabilities other than `eof` are ignored.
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

/// Handles `SYNC` by recording the request. The RDB file takes the place of a reply.
pub fn sync(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    if context.client.file.is_server {
        return Err(no_replica());
    }
    if context.client.client.is_none() {
        return Err(WireError::Other("ERR SYNC is only available to clients".into()));
    }

    context.client.file.is_of_node = context.listener_kind == ListenerKind::Cluster;
    context.client.file.is_made = true;
    context.client.closing = true;
    Ok(())
}

fn no_replica() -> WireError {
    WireError::Other("ERR Redis cannot be a replica of dcache; export the data with redis-cli --rdb".into())
}
