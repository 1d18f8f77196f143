//! Merges the encoded replies of several nodes into one encoded reply. Elements are copied without being decoded.
//!
//! If any reply is an error, the first error is returned. Peers are trusted, but their replies may be malformed: an
//! unexpected reply causes an error, never a panic.

use crate::node::Node;
use dcache_commands::{Gather, Merge};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::skip_value;

/// Merges the replies to a split request. Each fragment is paired with the positions of its keys in the client's
/// request.
pub(crate) fn merged(
    merge: Merge,
    fragments: &[(&[usize], &[u8])],
    version: Version,
    out: &mut Vec<u8>,
) -> Result<(), WireError> {
    let replies = fragments.iter().map(|(_, reply)| *reply);
    if let Some(error) = replies.clone().find(|reply| reply.first() == Some(&b'-')) {
        out.extend_from_slice(error);
        return Ok(());
    }

    match merge {
        Merge::Sum => write_sum(replies, version, out),
        Merge::Ok => {
            Reply::new(out, version).ok();
            Ok(())
        }
        Merge::InOrder => {
            let total = fragments.iter().map(|(places, _)| places.len()).sum();
            let mut elements: Vec<&[u8]> = vec![&[]; total];
            for (places, reply) in fragments {
                let mut rest = elements_of(reply, places.len()).ok_or_else(malformed)?;
                for &place in *places {
                    let length = skip_value(rest).ok().flatten().ok_or_else(malformed)?;
                    let (element, after) = rest.split_at_checked(length).ok_or_else(malformed)?;
                    *elements.get_mut(place).ok_or_else(malformed)? = element;
                    rest = after;
                }
            }

            Reply::new(out, version).array(total);
            for element in &elements {
                out.extend_from_slice(element);
            }
            Ok(())
        }
    }
}

/// Merges the replies of all nodes as specified by `gather`.
pub(crate) fn gathered(
    node: &Node,
    gather: Gather,
    replies: &[Vec<u8>],
    version: Version,
    out: &mut Vec<u8>,
) -> Result<(), WireError> {
    if gather == Gather::AnyOk {
        let is_ok = |reply: &&Vec<u8>| reply.starts_with(b"+");
        let is_most_specific = |reply: &&Vec<u8>| reply.starts_with(b"-UNKILLABLE");
        let found = replies.iter().find(is_ok).or_else(|| replies.iter().find(is_most_specific)).or(replies.first());
        out.extend_from_slice(found.ok_or_else(malformed)?);
        return Ok(());
    }

    if let Some(error) = replies.iter().find(|reply| reply.first() == Some(&b'-')) {
        out.extend_from_slice(error);
        return Ok(());
    }

    match gather {
        Gather::Sum => write_sum(replies.iter().map(Vec::as_slice), version, out),
        Gather::Ok => {
            Reply::new(out, version).ok();
            Ok(())
        }
        Gather::Concat => {
            let is_whole = |reply: &[u8]| skip_value(reply) == Ok(Some(reply.len()));
            let counted = |reply: &Vec<u8>| read_length(reply, b'*').filter(|_| is_whole(reply));
            let counts: Option<Vec<(usize, usize)>> = replies.iter().map(counted).collect();
            let counts = counts.ok_or_else(malformed)?;

            Reply::new(out, version).array(counts.iter().map(|(count, _)| count).sum());
            for (reply, (_, header)) in replies.iter().zip(counts) {
                out.extend_from_slice(&reply[header..]);
            }
            Ok(())
        }
        Gather::Any => {
            let found: Vec<&Vec<u8>> = replies.iter().filter(|reply| !is_null(reply)).collect();
            match found.len() {
                0 => Reply::new(out, version).null(),
                count => out.extend_from_slice(found[(node.random() % count as u64) as usize]),
            }
            Ok(())
        }
        Gather::Most => {
            let of = |reply: &Vec<u8>| -> Option<Vec<usize>> {
                let (count, header) = read_length(reply, b'*')?;
                let mut rest = reply.get(header..)?;
                let mut numbers = Vec::new();
                for _ in 0..count {
                    let (number, length) = read_length(rest, b':')?;
                    numbers.push(number);
                    rest = rest.get(length..)?;
                }
                Some(numbers)
            };
            let columns: Option<Vec<Vec<usize>>> = replies.iter().map(of).collect();
            let columns = columns.ok_or_else(malformed)?;

            let count = columns.first().map_or(0, Vec::len);
            let mut reply = Reply::new(out, version);
            reply.array(count);
            for place in 0..count {
                let most = columns.iter().filter_map(|column| column.get(place)).max().copied().unwrap_or(0);
                reply.integer(i64::try_from(most).unwrap_or(i64::MAX));
            }
            Ok(())
        }
        // Each step of a `SCAN` has one node.
        Gather::Cursor if replies.len() == 1 => {
            out.extend_from_slice(&replies[0]);
            Ok(())
        }
        Gather::Cursor | Gather::AnyOk => Err(malformed()),
    }
}

fn write_sum<'a>(
    replies: impl Iterator<Item = &'a [u8]>,
    version: Version,
    out: &mut Vec<u8>,
) -> Result<(), WireError> {
    let numbers: Option<Vec<usize>> = replies.map(|reply| Some(read_length(reply, b':')?.0)).collect();
    let sum: usize = numbers.ok_or_else(malformed)?.iter().sum();
    Reply::new(out, version).integer(i64::try_from(sum).unwrap_or(i64::MAX));
    Ok(())
}

/// Returns the bytes after the array header, or `None` unless the array has `count` elements.
fn elements_of(reply: &[u8], count: usize) -> Option<&[u8]> {
    let (length, header) = read_length(reply, b'*')?;
    (length == count).then(|| &reply[header..])
}

/// Parses a header line such as `*3` or `:7`. Returns its number and its length, including the CRLF.
pub(super) fn read_length(reply: &[u8], kind: u8) -> Option<(usize, usize)> {
    let end = reply.iter().position(|&b| b == b'\r')?;
    let (&first, digits) = reply[..end].split_first()?;
    let number = std::str::from_utf8(digits).ok()?.parse().ok()?;
    (first == kind && reply.get(end + 1) == Some(&b'\n')).then_some((number, end + 2))
}

pub(super) fn is_null(reply: &[u8]) -> bool {
    reply.starts_with(b"_") || reply.starts_with(b"$-1")
}

/// Returns the error for a malformed peer reply, which only a different build of dcache could send.
pub(crate) fn malformed() -> WireError {
    WireError::Other("ERR malformed reply from another node; check that both nodes run the same version".into())
}
