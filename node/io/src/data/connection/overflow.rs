//! Rejects the rest of a pipeline that exceeds the buffer limits.
//!
//! Such a client does not read until it has written everything. The remaining requests are therefore read and counted
//! without running, and each gets an error once the client reads. A memcached client gets one error, for the first of
//! them.

use dcache_core::{ListenerKind, Session};
use dcache_protocol::resp::parse::{Limits, Parser, Progress};

const ERROR: &str =
    "the pipeline is too large, and this request did not run: read replies sooner, or send fewer requests at once";

/// Number of errors that are queued at a time.
const ERRORS_PER_WRITE: u64 = 512;

/// The requests of one client that will not run.
pub struct Overflow {
    /// `None` if the request boundaries are unknown, in which case they share one error.
    parser: Option<Parser>,
    error: Vec<u8>,
    unanswered: u64,
}

impl Overflow {
    /// Prepares to reject the requests that start at `input`.
    pub fn new(listener_kind: ListenerKind, session: &Session, input: &[u8]) -> Overflow {
        match listener_kind {
            ListenerKind::Memcached => {
                Overflow { parser: None, error: session.memcached_format(input).error(ERROR.as_bytes()), unanswered: 1 }
            }
            _ => Overflow {
                parser: Some(Parser::new(Limits::default())),
                error: format!("-ERR {ERROR}\r\n").into_bytes(),
                unanswered: 0,
            },
        }
    }

    /// Counts the complete requests in `input`, and returns their length.
    pub fn discard(&mut self, input: &[u8]) -> usize {
        let mut at = 0;
        while let Some(parser) = &mut self.parser {
            match parser.parse(&input[at..]) {
                Ok(Progress::Request { consumed }) => {
                    at += consumed;
                    self.unanswered += 1;
                }
                Ok(Progress::Empty { consumed }) => at += consumed,
                Ok(Progress::Incomplete { .. }) => return at,
                Err(_) => {
                    self.parser = None;
                    self.unanswered += 1;
                }
            }
        }
        input.len()
    }

    /// Returns whether every counted request has had its error.
    pub fn is_answered(&self) -> bool {
        self.unanswered == 0
    }

    /// Appends the next errors.
    pub fn write_errors(&mut self, out: &mut Vec<u8>) {
        let count = self.unanswered.min(ERRORS_PER_WRITE);
        self.unanswered -= count;
        out.extend(self.error.repeat(count as usize));
    }
}
