//! Audit events: requests that change shared state, and denied requests.
//!
//! The audit listener is called on the node that the client is connected to. Events never contain keys or values.

use crate::clients::Client;
use dcache_commands::Command;
use dcache_protocol::resp::parse::Args;
use std::fmt;
use std::sync::{Arc, OnceLock};

/// An audit event.
#[derive(Clone, Debug)]
pub struct Audited<'a> {
    /// The event name, such as `config.set` or `login.failed`.
    pub event: &'a str,
    /// The name of the user who made the request.
    pub user: &'a str,
    /// The client, if it is connected to this node.
    pub client: Option<&'a Client>,
    /// The command name, or the user or setting that the command changes.
    pub target: &'a str,
    /// The outcome: `ok`, `failed`, `refused` or `unknown`.
    pub result: &'static str,
    /// For a request denied by ACL rules, the kind of object that was denied: `command`, `key` or `channel`.
    pub reason: Option<&'static str>,
}

type AuditCallback = Box<dyn Fn(&Audited<'_>) + Send + Sync>;

/// The receiver of audit events, if one is registered.
#[derive(Clone, Default)]
pub struct AuditListener(Arc<OnceLock<AuditCallback>>);

impl fmt::Debug for AuditListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.get().is_some() { "set" } else { "not set" })
    }
}

impl AuditListener {
    /// Sets the listener. Later calls are ignored, because a node has only one audit log.
    pub fn set(&self, listener: impl Fn(&Audited<'_>) + Send + Sync + 'static) {
        let _ = self.0.set(Box::new(listener));
    }

    /// Passes an event to the receiver.
    pub fn emit(&self, event: &Audited<'_>) {
        if let Some(listener) = self.0.get() {
            listener(event);
        }
    }
}

/// An audited request in progress. Dropping it emits the audit event.
#[derive(Debug)]
pub struct AuditedRequest {
    listener: AuditListener,
    event: String,
    target: String,
    user: String,
    client: Option<Arc<Client>>,
    result: &'static str,
}

impl AuditedRequest {
    /// Starts the audit event of a request.
    pub fn new(
        listener: &AuditListener,
        command: &Command,
        args: Args<'_>,
        user: &str,
        client: Option<Arc<Client>>,
    ) -> AuditedRequest {
        let (event, target) = described(command, args);
        // The result stays `unknown` if the client disconnects before the reply, because the request continues to run.
        AuditedRequest { listener: listener.clone(), event, target, user: user.into(), client, result: "unknown" }
    }

    /// Emits the audit event with the request's outcome.
    pub fn end(mut self, has_failed: bool) {
        self.result = if has_failed { "failed" } else { "ok" };
    }
}

impl Drop for AuditedRequest {
    fn drop(&mut self) {
        let event = &*self.event;
        let user = &*self.user;
        let client = self.client.as_deref();
        self.listener.emit(&Audited { event, user, client, target: &self.target, result: self.result, reason: None });
    }
}

/// Returns the event name and target for a command that has the [`dcache_commands::InternalFlags::AUDITED`] flag.
fn described(command: &Command, args: Args<'_>) -> (String, String) {
    let event = match command.name {
        "flushall" | "flushdb" => "flush".into(),
        "acl|setuser" => "user.set".into(),
        "acl|deluser" => "user.delete".into(),
        name => name.split_once('|').map_or(name.into(), |(container, verb)| match container {
            "debug" => "debug".into(),
            _ => format!("{container}.{verb}"),
        }),
    };
    let target = match command.name {
        // Log only the name, because the arguments after it may include a password.
        "acl|setuser" | "acl|deluser" | "config|set" => String::from_utf8_lossy(args.get(2).unwrap_or_default()).into(),
        name => name.replace('|', " "),
    };
    (event, target)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_commands::lookup;
    use dcache_protocol::resp::parse::{Limits, Parser};
    use dcache_protocol::resp::value::encode_request;

    #[test]
    fn events_name_target_without_secrets() {
        for (args, event, target) in [
            (&["CONFIG", "SET", "requirepass", "secret"][..], "config.set", "requirepass"),
            (&["ACL", "SETUSER", "ana", ">secret"], "user.set", "ana"),
            (&["FLUSHDB"], "flush", "flushdb"),
            (&["DEBUG", "SLEEP", "1"], "debug", "debug sleep"),
            (&["CLIENT", "KILL", "ID", "7"], "client.kill", "client kill"),
            (&["FUNCTION", "LOAD", "#!lua"], "function.load", "function load"),
        ] {
            let mut request = Vec::new();
            encode_request(args, &mut request);

            let mut parser = Parser::new(Limits::default());
            parser.parse(&request).expect("valid");
            let request = parser.args(&request);
            let described = described(dcache_commands::find(request).expect("a command"), request);
            assert_eq!(described, (event.to_owned(), target.to_owned()), "{args:?}");
        }
        assert!(
            lookup(b"get").is_some_and(|command| !command.internal_flags.has(dcache_commands::InternalFlags::AUDITED))
        );
    }
}
