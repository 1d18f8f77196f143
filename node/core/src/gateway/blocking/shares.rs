//! Splits a pop or a stream read into one request per owner, and merges the replies to stream reads.
//!
//! The keys of these commands are consecutive arguments. A stream read follows them with as many IDs.

use crate::gateway::merge::{malformed, read_length};
use crate::round::plan::by_owner;
use crate::transaction::with_request;
use dcache_commands::{Command, Find, key_indexes};
use dcache_protocol::NodeId;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::{encode_request, skip_value};
use dcache_state::view::View;
use std::ops::Range;

/// The keys of a request that one node owns.
#[derive(Debug)]
pub(crate) struct Share {
    pub owner: NodeId,
    /// The positions of these keys among the request's keys, in ascending order.
    pub places: Vec<usize>,
}

/// Returns each owner's keys, in the order of their first ones.
pub(crate) fn shares_of(
    view: &View,
    database: u16,
    command: &'static Command,
    args: Args<'_>,
) -> Result<Vec<Share>, WireError> {
    let groups = by_owner(view, database, command, args)?;

    Ok(groups.into_iter().map(|(owner, places)| Share { owner, places }).collect())
}

/// Returns whether the command is `XREAD` or `XREADGROUP`.
pub(crate) fn reads_streams(command: &Command) -> bool {
    command.keys.iter().any(|spec| spec.find == Find::Streams)
}

impl Share {
    /// Returns the request, restricted to these keys.
    pub fn request(&self, command: &'static Command, args: Args<'_>) -> Vec<u8> {
        let keys = keys_at(command, args);
        let count = self.places.len().to_string();
        let own = |first: usize| self.places.iter().map(move |place| args.get(first + place).unwrap_or_default());

        let mut argv: Vec<&[u8]> = args.iter().take(keys.start).collect();
        if let Some(spec) = command.keys.iter().find(|spec| spec.find == Find::Count) {
            argv[usize::from(spec.first)] = count.as_bytes();
        }

        argv.extend(own(keys.start));
        match reads_streams(command) {
            true => argv.extend(own(keys.end)),
            false => argv.extend(args.iter().skip(keys.end)),
        }

        let mut request = Vec::new();
        encode_request(&argv, &mut request);
        request
    }

    /// Returns a stream read with the IDs of these keys taken from `resolved`, in which their owner has replaced `$`.
    pub(super) fn with_ids_of(&self, request: &[u8], resolved: &[u8]) -> Vec<u8> {
        let ids = with_request(resolved, |command, args| {
            Vec::from_iter(args.iter().skip(keys_at(command, args).end).map(<[u8]>::to_vec))
        });
        let ids = ids.unwrap_or_default();

        let rewritten = with_request(request, |command, args| {
            let first_id = keys_at(command, args).end;
            let mut argv: Vec<&[u8]> = args.iter().collect();
            for (place, id) in self.places.iter().zip(&ids) {
                argv[first_id + place] = id;
            }

            let mut bytes = Vec::new();
            encode_request(&argv, &mut bytes);
            bytes
        });
        rewritten.expect("this node has encoded the request")
    }
}

/// Appends one reply with the streams of all `replies`, in the order of the request's keys. That is the first error,
/// if there is one, or a null if no stream has entries.
pub(crate) fn join_streams(
    command: &'static Command,
    args: Args<'_>,
    replies: &[(&Share, impl AsRef<[u8]>)],
    version: Version,
    out: &mut Vec<u8>,
) -> Result<(), WireError> {
    let first_key = keys_at(command, args).start;

    let mut streams = Vec::new();
    for (share, reply) in replies {
        let reply = reply.as_ref();
        if reply.starts_with(b"-") {
            out.extend_from_slice(reply);
            return Ok(());
        }
        if matches!(reply, b"*-1\r\n" | b"_\r\n") {
            continue;
        }

        let (count, header) =
            read_length(reply, if version == Version::Resp3 { b'%' } else { b'*' }).ok_or_else(malformed)?;
        let mut rest = &reply[header..];
        let mut places = share.places.iter();

        for _ in 0..count {
            let (key, length) = next_stream(rest, version).ok_or_else(malformed)?;
            let place = places.find(|place| args[first_key + **place] == *key).ok_or_else(malformed)?;
            streams.push((place, &rest[..length]));
            rest = &rest[length..];
        }
    }
    streams.sort_unstable_by_key(|(place, _)| *place);

    let mut reply = Reply::new(out, version);
    match version {
        _ if streams.is_empty() => reply.null_array(),
        Version::Resp2 => reply.array(streams.len()),
        Version::Resp3 => reply.map(streams.len()),
    }
    for (_, stream) in streams {
        reply.raw(stream);
    }
    Ok(())
}

/// Returns the key of the stream at the start of `bytes`, and the length of the key and its entries.
fn next_stream(bytes: &[u8], version: Version) -> Option<(&[u8], usize)> {
    let pair = if version == Version::Resp2 { bytes.strip_prefix(b"*2\r\n")? } else { bytes };
    let (length, header) = read_length(pair, b'$')?;
    let key = pair.get(header..header + length)?;

    let entries = pair.get(header + length + 2..)?;
    Some((key, bytes.len() - entries.len() + skip_value(entries).ok()??))
}

/// Returns the indexes of a request's keys.
fn keys_at(command: &'static Command, args: Args<'_>) -> Range<usize> {
    let mut indexes = key_indexes(command, args);
    let first = indexes.next().unwrap_or(args.len());

    first..indexes.last().unwrap_or(first) + 1
}
