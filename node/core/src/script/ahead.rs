//! Sends the consecutive plain commands of a transaction in one round trip.
//!
//! A transaction runs on a script thread if any of its commands needs one. Unlike a script, it is known in advance, so
//! its other commands need not wait for each other's replies.

use super::execute::Execution;
use crate::route::Route;
use crate::transaction::{QueuedRequest, with_request};
use dcache_commands::{Command, Routing};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use std::collections::VecDeque;

/// Maximum number of commands in one round trip.
const BATCH_MAX: usize = 256;

/// Size in bytes from which no further command joins a round trip.
const BATCH_BYTES: usize = 256 << 10;

impl Execution<'_> {
    /// If `first` needs a round trip, runs it with the plain commands that follow it. Returns their replies in order,
    /// or nothing if `first` must run on its own.
    pub(super) fn run_ahead(&mut self, first: &QueuedRequest<'_>) -> Result<VecDeque<Vec<u8>>, WireError> {
        if matches!(self.plain_route(first.command, first.args), None | Some(Route::Local)) {
            return Ok(VecDeque::new());
        }

        let mut requests = vec![first.bytes.to_vec()];
        let mut bytes = first.bytes.len();
        for next in first.following.iter().take(BATCH_MAX - 1) {
            let is_plain = with_request(next, |command, args| self.plain_route(command, args).is_some());
            if is_plain != Some(true) || bytes >= BATCH_BYTES {
                break;
            }

            bytes += next.len();
            requests.push(next.to_vec());
        }

        if requests.len() == 1 {
            return Ok(VecDeque::new());
        }
        self.check_may_leave()?;
        self.run_all(first.database, &requests).map(VecDeque::from)
    }

    /// Returns the route of a command that only needs the owners of its keys, or `None` for any other.
    fn plain_route(&self, command: &'static Command, args: Args<'_>) -> Option<Route<'_>> {
        if !matches!(command.routing, Routing::Single | Routing::Split(_)) || command.first_key(args).is_none() {
            return None;
        }

        let route = self.target(command, args).ok()?.route;
        matches!(route, Route::Local | Route::Remote(_) | Route::Split(_)).then_some(route)
    }
}
