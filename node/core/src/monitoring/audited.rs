//! What is worth a line in an audit log: what clients change for others, and what users are refused. Whoever keeps such a log is told of it
//! at the door that the client came by, and never of keys and values.

use crate::clients::Client;
use crate::command::Command;
use dcache_protocol::resp::parse::Args;
use std::fmt;
use std::sync::{Arc, OnceLock};

/// One event.
#[derive(Clone, Debug)]
pub struct Audited<'a> {
    pub event: &'a str,
    pub user: &'a str,
    pub client: Option<&'a Client>,
    /// The command, or whom it is about.
    pub target: &'a str,
    pub result: &'static str,
    pub reason: Option<&'static str>,
}

type AuditCallback = Box<dyn Fn(&Audited<'_>) + Send + Sync>;

#[derive(Clone, Default)]
pub(crate) struct AuditListener(Arc<OnceLock<AuditCallback>>);

impl fmt::Debug for AuditListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.get().is_some() { "listens" } else { "nobody listens" })
    }
}

impl AuditListener {
    /// Only the first listener is taken: a node has one log.
    pub fn set(&self, listener: impl Fn(&Audited<'_>) + Send + Sync + 'static) {
        let _ = self.0.set(Box::new(listener));
    }

    pub fn emit(&self, event: &Audited<'_>) {
        if let Some(listener) = self.0.get() {
            listener(event);
        }
    }
}

/// A request that changes something for others, until it is told what came of it.
#[derive(Debug)]
pub(crate) struct AuditedRequest {
    listener: AuditListener,
    event: String,
    target: String,
    user: String,
    client: Option<Arc<Client>>,
    result: &'static str,
}

impl AuditedRequest {
    pub fn new(
        listener: &AuditListener,
        command: &Command,
        args: Args<'_>,
        user: &str,
        client: Option<Arc<Client>>,
    ) -> AuditedRequest {
        let (event, target) = described(command, args);
        // A client that leaves is not there to be answered, and the request goes on.
        AuditedRequest { listener: listener.clone(), event, target, user: user.into(), client, result: "unknown" }
    }

    /// It was answered so.
    pub fn end(mut self, has_failed: bool) {
        self.result = if has_failed { "failed" } else { "ok" };
    }
}

impl Drop for AuditedRequest {
    fn drop(&mut self) {
        let (event, user, client) = (&*self.event, &*self.user, self.client.as_deref());
        self.listener.emit(&Audited { event, user, client, target: &self.target, result: self.result, reason: None });
    }
}

/// What a command that has [`crate::command::InternalFlags::AUDITED`] is called, and what it is about.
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
        // Behind the name of a setting stands its value, which may be a password.
        "acl|setuser" | "acl|deluser" | "config|set" => String::from_utf8_lossy(args.get(2).unwrap_or_default()).into(),
        name => name.replace('|', " "),
    };
    (event, target)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::lookup;
    use crate::transaction::with_request;
    use dcache_protocol::resp::value::encode_request;

    #[test]
    fn events_name_what_was_changed_and_no_secret() {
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
            let described = with_request(&request, described).expect("a command");
            assert_eq!(described, (event.to_owned(), target.to_owned()), "{args:?}");
        }
        assert!(
            lookup(b"get").is_some_and(|command| !command.internal_flags.has(crate::command::InternalFlags::AUDITED))
        );
    }
}
