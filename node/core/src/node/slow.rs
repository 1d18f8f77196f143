//! Reads the slow logs, and redacts requests for display.

use super::Node;
use crate::job::Job;
use dcache_commands::{self as command};
use dcache_protocol::resp::parse::{Limits, Parser, Progress};
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::usage::name_text;
use dcache_protocol::usage::{SlowLogReason, SlowRequest, SlowRequests};
use dcache_state::monitoring::slow::{SlowLogKind, length_of};
use dcache_state::monitoring::stages::Stages;
use dcache_state::monitoring::usage::groups;
use std::time::Duration;

/// Maximum number of bytes shown of each key in a request.
const KEY_BYTES: usize = 64;

impl Node {
    /// Returns the timing of a request that a script thread has just completed.
    pub fn stages_of(&self, job: &Job) -> Stages {
        job.stages(self.now())
    }

    /// Returns the duration at or above which a forwarded request's timing is reported to the node that sent it.
    pub fn report_threshold(&self) -> Duration {
        self.slow.report_threshold()
    }

    /// Returns the newest `count` entries of a slow log. Values are redacted, because operators need not have access to
    /// the data.
    pub fn slow_requests(&self, which: SlowLogReason, count: usize) -> SlowRequests {
        let log = match which {
            SlowLogReason::Slow => SlowLogKind::Slow,
            SlowLogReason::LargeRequest => SlowLogKind::LargeRequest,
            SlowLogReason::LargeReply => SlowLogKind::LargeReply,
            SlowLogReason::Waited => SlowLogKind::Waited,
        };
        let view = self.view();
        let entries = self.slow.entries(log, count).into_iter().map(|entry| SlowRequest {
            at_unix_ms: entry.unix_ms,
            node: String::new(),
            value: entry.value,
            stages: entry.stages.map(|stages| stages.shown()),
            slowest_replica: entry.slowest_replica.and_then(|node| Some(view.node(node)?.name.clone())),
            client: if entry.name.is_empty() { entry.remote.clone() } else { entry.name.clone() },
            request: without_values(&entry.args, view.metadata.hides_key_names()),
        });
        SlowRequests { items: entries.collect(), missing: Vec::new() }
    }
}

/// Formats a request as its command and keys, followed by the total size of its other arguments.
pub(crate) fn without_values(argv: &[Vec<u8>], hides_keys: bool) -> String {
    let mut request = Vec::new();
    encode_request(&argv.iter().map(Vec::as_slice).collect::<Vec<_>>(), &mut request);
    let mut parser = Parser::new(Limits::default());
    if !matches!(parser.parse(&request), Ok(Progress::Request { .. })) {
        return String::new();
    }

    let args = parser.args(&request);
    let command = command::find(args);
    let keys: Vec<usize> = command.map(|command| command::key_indexes(command, args).collect()).unwrap_or_default();
    let name = command.map_or_else(|| String::from_utf8_lossy(&argv[0]).to_uppercase(), |row| row.name.to_uppercase());

    let mut text = name.replace('|', " ");
    let mut bytes = 0;
    let first = 1 + usize::from(command.is_some_and(|command| command.container().is_some()));
    for (index, arg) in argv.iter().enumerate().skip(first) {
        if keys.contains(&index) {
            text.push(' ');
            let key = name_text(&arg[..arg.len().min(KEY_BYTES)]);
            text.push_str(&if hides_keys { groups::hidden(&key) } else { key.into() });
        } else {
            bytes += length_of(arg);
        }
    }

    if bytes > 0 {
        text.push_str(&format!(" <{bytes} B>"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_redacted() {
        let text =
            |args: &[&str]| without_values(&args.iter().map(|arg| arg.as_bytes().to_vec()).collect::<Vec<_>>(), false);
        assert_eq!(text(&["set", "cart:81", "secret", "PX", "600"]), "SET cart:81 <11 B>");
        assert_eq!(text(&["MGET", "a", "b"]), "MGET a b");
        assert_eq!(text(&["config", "get", "*"]), "CONFIG GET <1 B>");
        let long = format!("{}... (900 more bytes)", "x".repeat(128));
        assert_eq!(text(&["set", "k", &long]), "SET k <1028 B>");
        assert_eq!(text(&["nonsense", "secret"]), "NONSENSE <6 B>");
    }
}
