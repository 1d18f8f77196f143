//! The client's side of the `SNAPSHOT` command, which reads all keys of a cluster as of one instant.
//!
//! ```text
//! BEGIN id ─► the nodes ─► READ id node 0, READ id node 1, … until null, for each node in turn ─► END id, after a failure
//! ```
//!
//! [`Cursor`] does no I/O. It takes turns between the nodes, because each buffers the old values of the keys that are
//! written meanwhile.

use super::chunk::is_continued;
use dcache_protocol::NodeId;
use dcache_protocol::resp::value::{Value, owned_args};
use std::collections::VecDeque;

/// The progress of reading one snapshot.
#[derive(Debug)]
pub struct Cursor {
    id: u64,
    /// The nodes that have further chunks, and the number of the next one.
    nodes: VecDeque<(NodeId, u64)>,
    /// The approximate number of keys on all nodes.
    pub keys: u64,
}

impl Cursor {
    /// Returns the request that begins the snapshot `id`, which must be a random number.
    pub fn begin_request(id: u64) -> Vec<Vec<u8>> {
        owned_args(&[b"SNAPSHOT", b"BEGIN", id.to_string().as_bytes()])
    }

    /// Returns the request that releases the snapshot `id` before all of it has been read.
    pub fn end_request(id: u64) -> Vec<Vec<u8>> {
        owned_args(&[b"SNAPSHOT", b"END", id.to_string().as_bytes()])
    }

    /// Creates a cursor from the reply to [`Cursor::begin_request`].
    pub fn new(id: u64, reply: &Value) -> Result<Cursor, String> {
        let mut cursor = Cursor { id, nodes: VecDeque::new(), keys: 0 };

        for share in reply.as_slice().ok_or_else(|| unexpected(reply))? {
            let Some([Value::Bulk(node), Value::Integer(keys)]) = share.as_slice() else {
                return Err(unexpected(share));
            };
            let node = str::from_utf8(node).ok().and_then(|node| node.parse().ok()).ok_or_else(|| unexpected(share))?;

            cursor.nodes.push_back((node, 0));
            cursor.keys += keys.unsigned_abs();
        }
        Ok(cursor)
    }

    /// Returns the nodes that have further chunks.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().map(|(node, _)| *node)
    }

    /// Returns the request for the next chunk, or `None` if all have been read.
    pub fn next_request(&self) -> Option<Vec<Vec<u8>>> {
        let (node, number) = self.nodes.front()?;
        let words = ["SNAPSHOT".into(), "READ".into(), self.id.to_string(), node.to_string(), number.to_string()];

        Some(words.map(String::into_bytes).into())
    }

    /// Returns the chunk in the reply to [`Cursor::next_request`]. It may be empty.
    pub fn take_reply(&mut self, reply: Value) -> Result<Vec<u8>, String> {
        let (node, number) = self.nodes.pop_front().expect("a reply follows its request");

        match reply {
            Value::Null => Ok(Vec::new()),
            Value::Bulk(chunk) if is_continued(&chunk) => {
                self.nodes.push_front((node, number + 1));
                Ok(chunk)
            }
            Value::Bulk(chunk) => {
                self.nodes.push_back((node, number + 1));
                Ok(chunk)
            }
            other => Err(unexpected(&other)),
        }
    }
}

fn unexpected(reply: &Value) -> String {
    match reply {
        Value::Error(text) => text.clone(),
        _ => "ERR unexpected reply from a node".into(),
    }
}
