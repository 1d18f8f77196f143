//! Authentication and permission checks for memcached clients.
//!
//! Authentication works as in memcached. In the text protocol, the value of the first `set` is `user password`, and its
//! key is ignored. The binary protocol uses SASL PLAIN.
//!
//! Each command needs the same permissions as the equivalent Redis command. A request is checked after it has been
//! parsed, so the check sees the same decoded keys as the store.

use super::read::MemcachedRequest;
use super::{RequestOutcome, Session};
use crate::gateway::PendingReply;
use crate::memcached::binary::split_at_byte;
use crate::memcached::row_of;
use crate::node::Node;
use crate::transaction::with_request;
use dcache_commands::Command;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::value::encode_request;
use dcache_state::access::acl_log::DenialContext;
use dcache_state::access::permissions::Scope;
use dcache_state::access::{AccessChecks, denied_text};
use dcache_state::monitoring::memcached::MemcachedCounter;
use dcache_state::view::View;
use std::time::Duration;

const NO_LOGIN: &str = "CLIENT_ERROR unauthenticated: log in with a set command whose value is the user name, a space and the \
         password\r\n";
const WRONG_PASSWORD: &str = "CLIENT_ERROR authentication failure\r\n";

/// Error for `flush_all` from a namespace-restricted user. The flush runs on every node, possibly after a delay, with
/// no user to restrict it.
const FLUSHES_ALL: &str =
    "CLIENT_ERROR this user is restricted to some namespaces, but flush_all deletes every key\r\n";

/// Error for `stats detail` from a namespace-restricted user. Its counters do not record namespaces.
const DETAILS_ALL: &str =
    "CLIENT_ERROR this user is restricted to some namespaces, but stats detail covers every key\r\n";

impl Session {
    /// Returns `true` if the client must log in before it can run commands.
    pub(super) fn needs_login(&self) -> bool {
        matches!(self.state.access.limits, AccessChecks::Login)
    }

    /// Handles a request from a client that must still log in. Returns `None` if the request may run.
    pub(super) fn require_login(
        &mut self,
        node: &Node,
        view: &View,
        request: &MemcachedRequest<'_>,
        begun: Duration,
        out: &mut Vec<u8>,
    ) -> Option<RequestOutcome> {
        if !self.needs_login() {
            return None;
        }
        let reply = match *request.args.first()? {
            b"version" | b"quit" | b"mn" => return None,
            b"set" => self.log_in_by_set(node, view, request.data.unwrap_or_default()),
            _ => NO_LOGIN,
        };
        Some(self.reply_to_login(view, reply, begun, out))
    }

    /// Sends `reply`, after a delay if logins are being throttled.
    pub(super) fn reply_to_login(
        &mut self,
        view: &View,
        reply: &str,
        begun: Duration,
        out: &mut Vec<u8>,
    ) -> RequestOutcome {
        let Some(delay) = self.state.access.login_delay.take() else {
            out.extend_from_slice(reply.as_bytes());
            return RequestOutcome::Done;
        };
        let origin = self.origin(row_of(b"get", std::iter::empty()), view, begun, false);
        RequestOutcome::Forward(PendingReply::late(origin, reply.as_bytes().to_vec().into(), delay.duration))
    }

    fn log_in_by_set(&mut self, node: &Node, view: &View, value: &[u8]) -> &'static str {
        let (name, password) = split_at_byte(value, b' ');
        if self.check_password(node, view, b"set", name, password) { "STORED\r\n" } else { WRONG_PASSWORD }
    }

    /// Handles a SASL PLAIN message: an authorization identity, a user name and a password, separated by NUL bytes. The
    /// identity is ignored, so the client always acts as the user whose password it has.
    pub(super) fn log_in_by_sasl(
        &mut self,
        node: &Node,
        view: &View,
        mechanism: &[u8],
        message: &[u8],
    ) -> &'static str {
        if mechanism != b"PLAIN" {
            return "CLIENT_ERROR unsupported SASL mechanism: use PLAIN\r\n";
        }
        let (name, password) = split_at_byte(split_at_byte(message, 0).1, 0);
        if self.check_password(node, view, b"sasl", name, password) { "OK Authenticated\r\n" } else { WRONG_PASSWORD }
    }

    /// Logs the client in if the password is correct, and counts the attempt.
    fn check_password(&mut self, node: &Node, view: &View, command: &[u8], name: &[u8], password: &[u8]) -> bool {
        node.memcached.count(MemcachedCounter::AuthCommands);
        let is_accepted = self.state.authenticate(node, view, command, name, password);
        if !is_accepted {
            node.memcached.count(MemcachedCounter::AuthErrors);
        }
        is_accepted
    }

    /// Returns the error line if the client may not run `verb` on all of `keys`, which must already be decoded.
    /// `is_read` is `true` if the request changes nothing.
    pub(super) fn deny_keys(
        &self,
        node: &Node,
        view: &View,
        verb: &[u8],
        is_read: bool,
        keys: &[&[u8]],
    ) -> Option<String> {
        if !matches!(self.state.access.limits, AccessChecks::Permissions(_)) && node.config.renames.is_empty() {
            return None;
        }

        keys.iter().find_map(|key| with_redis_request(verb, is_read, key, |request| self.deny(node, view, request)))
    }

    /// Returns whether [`Session::deny_keys`] would accept `key`. A denial is not logged.
    pub(super) fn may_use(&self, node: &Node, view: &View, verb: &[u8], is_read: bool, key: &[u8]) -> bool {
        with_redis_request(verb, is_read, key, |request| {
            if node.config.renames.hides(request[0]) {
                return false;
            }

            let AccessChecks::Permissions(user) = &self.state.access.limits else { return true };
            let mut encoded = Vec::new();
            encode_request(request, &mut encoded);

            let scope = Scope::new(view.by_key(), 0);
            with_request(&encoded, |command, args| user.check(command, args, scope).is_ok()) == Some(true)
        })
    }

    /// Returns the error line if the client may not run the server command `verb` with the arguments `rest`.
    pub(super) fn deny_server_command(&self, node: &Node, view: &View, verb: &[u8], rest: &[&[u8]]) -> Option<String> {
        let has_namespaces =
            matches!(&self.state.access.limits, AccessChecks::Permissions(user) if user.have_namespaces);
        let request: &[&[u8]] = match (verb, rest) {
            (b"flush_all", _) if has_namespaces => return Some(FLUSHES_ALL.into()),
            (b"stats", [b"detail", ..]) if has_namespaces => return Some(DETAILS_ALL.into()),
            (b"flush_all", _) => &[b"FLUSHALL"],
            (b"cache_memlimit", _) => &[b"CONFIG", b"SET", b"maxmemory", b"1"],
            (b"lru_crawler", _) | (b"stats", [b"cachedump" | b"detail", ..]) => &[b"KEYS", b"*"],
            (b"stats", [b"conns", ..]) => &[b"CLIENT", b"LIST"],
            _ => &[b"INFO"],
        };
        self.deny(node, view, request)
    }

    /// Checks the Redis request `request`. If it is denied, logs the denial and returns the error line.
    fn deny(&self, node: &Node, view: &View, request: &[&[u8]]) -> Option<String> {
        if node.config.renames.hides(request[0]) {
            return Some(format!("CLIENT_ERROR rename-command has disabled {}\r\n", request[0].escape_ascii()));
        }

        let AccessChecks::Permissions(user) = &self.state.access.limits else { return None };
        let mut encoded = Vec::new();
        encode_request(request, &mut encoded);
        let denial = |command: &'static Command, args: Args<'_>| {
            let denied = user.check(command, args, Scope::new(view.by_key(), 0)).err()?;
            node.note_denied(denied, DenialContext::TopLevel, user, command, args, Some(&self.client));
            Some(format!("CLIENT_ERROR {}\r\n", denied_text(denied, user, command)))
        };
        with_request(&encoded, denial).flatten()
    }
}

/// Calls `check` with the Redis request whose permissions `verb` needs for `key`.
fn with_redis_request<T>(verb: &[u8], is_read: bool, key: &[u8], check: impl FnOnce(&[&[u8]]) -> T) -> T {
    let request: &[&[u8]] = match verb {
        _ if is_read => &[b"GET", key],
        b"gat" | b"gats" | b"mg" => &[b"GETEX", key],
        b"set" | b"add" | b"replace" | b"cas" => &[b"SET", key, b"x"],
        b"append" | b"prepend" => &[b"APPEND", key, b"x"],
        b"incr" | b"decr" | b"ma" => &[b"INCRBY", key, b"1"],
        b"touch" => &[b"EXPIRE", key, b"1"],
        b"delete" | b"md" => &[b"DEL", key],
        // `ms` can return the item's metadata, so it needs both read and write access.
        _ => &[b"SET", key, b"x", b"GET"],
    };
    check(request)
}
