//! Authentication and permission checks for memcached clients.
//!
//! Authentication works as in memcached's text protocol: the value of the first `set` is `user password`, and its key
//! is ignored. Each command needs the same permissions as the equivalent Redis command.

use super::Session;
use super::read::MemcachedRequest;
use crate::access::acl_log::{DenialContext, DenialReason};
use crate::access::permissions::{Denied, Scope};
use crate::access::{AccessChecks, denied_text};
use crate::command::Command;
use crate::node::Node;
use crate::transaction::with_request;
use crate::view::View;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::value::encode_request;

const NO_LOGIN: &str = "CLIENT_ERROR unauthenticated: log in with a set command whose value is the user name, a space and the \
         password\r\n";
pub(super) const WRONG_PASSWORD: &str = "CLIENT_ERROR authentication failure\r\n";

/// Error for `flush_all` from a namespace-restricted user. The flush runs on every node, possibly after a delay, with
/// no user to restrict it.
const FLUSHES_ALL: &str =
    "CLIENT_ERROR this user is restricted to some namespaces, but flush_all deletes every key\r\n";

impl Session {
    /// Returns the reply to send instead of running the request, or `None` if the request may run. Also handles login.
    pub(super) fn refuse_memcached(
        &mut self,
        node: &Node,
        view: &View,
        request: &MemcachedRequest<'_>,
    ) -> Option<String> {
        let (verb, rest) = request.args.split_first()?;
        match &self.state.access.limits {
            AccessChecks::None => None,
            _ if matches!(*verb, b"version" | b"quit" | b"mn") => None,
            AccessChecks::Login if *verb == b"set" => {
                Some(self.log_in_by_set(node, view, request.data.unwrap_or_default()).into())
            }
            AccessChecks::Login => Some(NO_LOGIN.into()),
            AccessChecks::Permissions(permissions) => {
                let permissions = permissions.clone();
                if *verb == b"flush_all" && permissions.have_namespaces {
                    return Some(FLUSHES_ALL.into());
                }
                let refused = |command: &'static Command, args: Args<'_>| {
                    let denied: Denied = permissions.check(command, args, Scope::new(view.by_key(), 0)).err()?;
                    node.note_denied(denied, DenialContext::TopLevel, &permissions, command, args, Some(&self.client));
                    Some(format!("CLIENT_ERROR {}\r\n", denied_text(denied, &permissions, command)))
                };
                let mut requests = requests_like(verb, rest).into_iter();
                requests.find_map(|request| with_request(&request, refused).flatten())
            }
        }
    }

    fn log_in_by_set(&mut self, node: &Node, view: &View, value: &[u8]) -> &'static str {
        let mut args = value.splitn(2, |byte| *byte == b' ');
        let (name, password) = (args.next().unwrap_or_default(), args.next().unwrap_or_default());
        let name = String::from_utf8_lossy(name);
        match view.users.find(&name).filter(|user| user.account.accepts(password, node.unix_ms())) {
            Some(user) => {
                self.state.log_in(user);
                "STORED\r\n"
            }
            None => {
                node.note_refused_user(DenialReason::Auth, DenialContext::TopLevel, &name, b"set", Some(&self.client));
                WRONG_PASSWORD
            }
        }
    }
}

/// Returns the Redis requests that need the same permissions as a memcached command.
fn requests_like(verb: &[u8], rest: &[&[u8]]) -> Vec<Vec<u8>> {
    let encoded = |args: &[&[u8]]| {
        let mut request = Vec::new();
        encode_request(args, &mut request);
        request
    };
    let key = rest.first().copied().unwrap_or_default();
    let on_keys = |name: &[u8], keys: &[&[u8]]| keys.iter().map(|key| encoded(&[name, key])).collect();
    match verb {
        b"get" | b"gets" | b"me" => on_keys(b"GET", rest),
        b"gat" | b"gats" => on_keys(b"GETEX", rest.get(1..).unwrap_or_default()),
        b"mg" => vec![encoded(&[b"GETEX", key])],
        b"set" | b"add" | b"replace" | b"cas" => vec![encoded(&[b"SET", key, b"x"])],
        b"ms" => vec![encoded(&[b"SET", key, b"x", b"GET"])],
        b"append" | b"prepend" => vec![encoded(&[b"APPEND", key, b"x"])],
        b"incr" | b"decr" | b"ma" => vec![encoded(&[b"INCRBY", key, b"1"])],
        b"touch" => vec![encoded(&[b"EXPIRE", key, b"1"])],
        b"delete" | b"md" => vec![encoded(&[b"DEL", key])],
        b"flush_all" => vec![encoded(&[b"FLUSHALL"])],
        b"cache_memlimit" => vec![encoded(&[b"CONFIG", b"SET", b"maxmemory", b"1"])],
        b"lru_crawler" => vec![encoded(&[b"KEYS", b"*"])],
        b"stats" if matches!(key, b"cachedump" | b"detail") => vec![encoded(&[b"KEYS", b"*"])],
        b"stats" if key == b"conns" => vec![encoded(&[b"CLIENT", b"LIST"])],
        _ => vec![encoded(&[b"INFO"])],
    }
}
