//! A pipeline whose requests are encoded as they are added, so that a request costs no allocation.

use dcache_app::error::CliError;
use dcache_node::snapshot::Class;
use dcache_protocol::resp::parse::{Args, Limits, Parser, Progress};
use dcache_protocol::resp::reply::push_integer;
use dcache_protocol::resp::value::encode_request;
use dcache_rdb::RdbKind;
use dcache_rdb::file::{LastUse, WholeKey, WholeValue};

/// A pipeline that selects each request's database first. It assumes nothing about the connection's state.
#[derive(Debug, Default)]
pub struct EncodedPipeline {
    bytes: Vec<u8>,
    /// For each request, the type of the key that it stores, if it was added by [`EncodedPipeline::push_key`].
    kinds: Vec<Option<RdbKind>>,
    selected: Option<u16>,
    /// Reusable buffers for the arguments of [`EncodedPipeline::push_key`].
    expiry: Vec<u8>,
    last_use: Vec<u8>,
    payload: Vec<u8>,
}

/// The errors among the replies to an [`EncodedPipeline`].
#[derive(Debug, Default)]
pub struct Replies {
    count: usize,
    /// The index of each failed request, with its error.
    errors: Vec<(usize, CliError)>,
}

impl EncodedPipeline {
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the number of requests.
    pub fn len(&self) -> usize {
        self.kinds.len()
    }

    pub fn is_empty(&self) -> bool {
        self.kinds.is_empty()
    }

    /// Removes all requests, and keeps the memory.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.kinds.clear();
        self.selected = None;
    }

    /// Appends a `SELECT`, unless `database` is already selected.
    pub fn select(&mut self, database: u16) {
        if self.selected.replace(database) != Some(database) {
            encode_request(&["SELECT", &database.to_string()], &mut self.bytes);
            self.kinds.push(None);
        }
    }

    pub fn push(&mut self, database: u16, args: &[Vec<u8>]) {
        self.select(database);
        encode_request(args, &mut self.bytes);
        self.kinds.push(None);
    }

    /// Appends one request that is already encoded.
    pub fn push_encoded(&mut self, database: u16, request: &[u8]) {
        self.select(database);
        self.bytes.extend_from_slice(request);
        self.kinds.push(None);
    }

    /// Appends a request that stores `key`, replacing any existing value.
    pub fn push_key(&mut self, database: u16, key: &WholeKey<'_>) {
        self.select(database);
        self.kinds.push(Some(key.kind));

        let number = |value: u64, text: &mut Vec<u8>| {
            text.clear();
            push_integer(i64::try_from(value).unwrap_or(i64::MAX), text);
        };
        number(key.expires_at_ms.unwrap_or(0), &mut self.expiry);

        // `SET` costs half as much as `RESTORE`, but cannot restore the time of the last use, and stores a cached value.
        if let WholeValue::Text { text, is_marked } = &key.value
            && key.used.is_none()
            && Class::of_loaded(text, *is_marked) == Class::Cached
        {
            let args: [&[u8]; 5] = [b"SET", &key.name, text, b"PXAT", &self.expiry];
            let count = if key.expires_at_ms.is_some() { 5 } else { 3 };
            return encode_request(&args[..count], &mut self.bytes);
        }

        let (option, value) = match key.used {
            Some(LastUse::Frequency(frequency)) => ("FREQ", frequency.into()),
            Some(LastUse::SecondsAgo(seconds)) => ("IDLETIME", seconds),
            None => ("", 0),
        };
        number(value, &mut self.last_use);
        key.value.write_payload(&mut self.payload);

        let args: [&[u8]; 8] = [
            b"RESTORE",
            &key.name,
            &self.expiry,
            &self.payload,
            b"ABSTTL",
            b"REPLACE",
            option.as_bytes(),
            &self.last_use,
        ];
        let count = if key.used.is_some() { 8 } else { 6 };
        encode_request(&args[..count], &mut self.bytes);
    }

    /// Returns the types of the keys that were stored.
    pub fn stored<'a>(&'a self, replies: &'a Replies) -> impl Iterator<Item = RdbKind> + 'a {
        let has_failed = |index: usize| replies.errors.binary_search_by_key(&index, |(failed, _)| *failed).is_ok();
        self.kinds.iter().enumerate().filter_map(move |(index, kind)| kind.filter(|_| !has_failed(index)))
    }

    /// Passes each request that failed to `visit`, with its error. A request without a reply ends the visit, and is passed
    /// without an error.
    pub fn for_each_failure(&self, replies: Replies, mut visit: impl FnMut(Args<'_>, Option<CliError>)) {
        if replies.errors.is_empty() && replies.count == self.len() {
            return;
        }

        let mut errors = replies.errors.into_iter().peekable();
        let mut parser = Parser::new(Limits::default());
        let mut rest = &self.bytes[..];

        for index in 0..self.len() {
            let Ok(Progress::Request { consumed }) = parser.parse(rest) else {
                // The node has stopped at this request too, because it exceeds the protocol's limits.
                return visit(Args::new(&[], &[]), None);
            };

            if index == replies.count {
                return visit(parser.args(rest), None);
            }
            if let Some((_, error)) = errors.next_if(|(failed, _)| *failed == index) {
                visit(parser.args(rest), Some(error));
            }
            rest = &rest[consumed..];
        }
    }
}

impl Replies {
    /// Records the next reply.
    pub fn add(&mut self, reply: &[u8]) {
        if let Some(text) = reply.strip_prefix(b"-") {
            let error = CliError::from_reply(&String::from_utf8_lossy(text.trim_ascii_end()));
            self.errors.push((self.count, error));
        }
        self.count += 1;
    }
}
