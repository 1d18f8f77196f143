//! The cluster changes that the dashboard can request, with their names, previews and equivalent CLI commands.
//!
//! `keymap.rs` binds them to keys, `app/prompt.rs` confirms them, and `fetch.rs` sends them.

use crate::query::KeyRef;
use crate::theme::Meaning;
use crate::value::{escaped, preview};
use dcache_client::Value;
use dcache_protocol::control::{ClusterStatus, FailoverResult, NamespaceStatus, NodeStatus};
use dcache_protocol::operation::{OperationId, OperationKind, OperationState, OperationStatus, Pace, Plan};
use dcache_protocol::size::{format_duration_ms, format_size};
use dcache_protocol::text::{counted, counted_as, quoted};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterChange {
    Drain {
        node: String,
    },
    Failover {
        node: String,
    },
    Pause {
        id: OperationId,
    },
    Resume {
        id: OperationId,
    },
    Cancel {
        id: OperationId,
    },
    /// Sets or removes a namespace's memory limit per node.
    Limit {
        namespace: String,
        bytes: Option<u64>,
    },
    Delete {
        key: KeyRef,
    },
    /// Sets or removes a key's TTL.
    Expire {
        key: KeyRef,
        ttl_ms: Option<u64>,
    },
    Disconnect {
        id: String,
        address: String,
    },
    /// A Redis command from the prompt.
    Command {
        name: String,
        database: u16,
        args: Vec<Vec<u8>>,
    },
}

/// The cluster's response to a change that it accepted.
#[derive(Clone, Debug, PartialEq)]
pub enum Accepted {
    Operation(Box<OperationStatus>),
    Failover(FailoverResult),
    Limit(Option<u64>),
    Reply(Value),
}

/// Lines of text, each with its severity.
pub type Notice = Vec<(Meaning, String)>;

impl ClusterChange {
    /// Returns the equivalent CLI command.
    pub fn command(&self) -> String {
        match self {
            ClusterChange::Drain { node } => format!("dcache cluster drain {node}"),
            ClusterChange::Failover { node } => format!("dcache cluster failover {node}"),
            ClusterChange::Pause { id } => format!("dcache op pause {id}"),
            ClusterChange::Resume { id } => format!("dcache op resume {id}"),
            ClusterChange::Cancel { id } => format!("dcache op cancel {id}"),
            ClusterChange::Limit { namespace, bytes } => {
                let exact = |bytes: u64| {
                    if bytes.is_multiple_of(1 << 20) { format!("{}MiB", bytes >> 20) } else { bytes.to_string() }
                };
                format!("dcache namespace set {namespace} --memory-max {}", bytes.map_or("none".into(), exact))
            }
            _ => {
                let (database, args) = self.request().unwrap_or_default();
                let mut flag = if database == 0 { String::new() } else { format!("--db {database} ") };
                if args.iter().any(|arg| arg.starts_with(b"-")) {
                    flag.push_str("-- ");
                }
                format!("dcache exec {flag}{}", args.iter().map(|arg| shell_word(arg)).collect::<Vec<_>>().join(" "))
            }
        }
    }

    /// Returns the database and the Redis command of a change that is sent to a gateway.
    pub fn request(&self) -> Option<(u16, Vec<Vec<u8>>)> {
        Some(match self.clone() {
            ClusterChange::Delete { key } => (key.database, vec!["UNLINK".into(), key.name]),
            ClusterChange::Expire { key, ttl_ms: None } => (key.database, vec!["PERSIST".into(), key.name]),
            ClusterChange::Expire { key, ttl_ms: Some(ms) } => {
                (key.database, vec!["PEXPIRE".into(), key.name, ms.to_string().into()])
            }
            ClusterChange::Disconnect { id, .. } => (0, ["CLIENT", "KILL", "ID", &id].map(Vec::from).into()),
            ClusterChange::Command { database, args, .. } => (database, args),
            _ => return None,
        })
    }

    /// Returns a short description, such as `drain cache-b2`.
    pub fn name(&self) -> String {
        match self {
            ClusterChange::Drain { node } => format!("drain {node}"),
            ClusterChange::Failover { node } => format!("failover of {node}"),
            ClusterChange::Pause { id } => format!("pause operation {id}"),
            ClusterChange::Resume { id } => format!("resume operation {id}"),
            ClusterChange::Cancel { id } => format!("cancel operation {id}"),
            ClusterChange::Limit { namespace, .. } => format!("change the limit of {namespace}"),
            ClusterChange::Delete { .. } => "delete the key".into(),
            ClusterChange::Expire { ttl_ms: None, .. } => "remove the TTL".into(),
            ClusterChange::Expire { ttl_ms: Some(ms), .. } => format!("expire in {}", format_duration_ms(*ms)),
            ClusterChange::Disconnect { address, .. } => format!("disconnect {address}"),
            ClusterChange::Command { name, .. } => format!("run {name}"),
        }
    }
}

/// Quotes an argument for a shell. Bytes that cannot be displayed become escapes that bash and zsh understand.
fn shell_word(bytes: &[u8]) -> String {
    let text = escaped(bytes);
    if text.as_bytes() == bytes { quoted(&text) } else { format!("$'{}'", bytes.escape_ascii()) }
}

pub fn key_notice(key: &KeyRef) -> Notice {
    vec![(Meaning::Plain, format!("key     {} in database {}", preview(&key.name), key.database))]
}

pub fn limit_notice(status: &ClusterStatus, namespace: &NamespaceStatus, bytes: Option<u64>) -> Notice {
    let reports = || status.nodes.iter().filter_map(|node| node.report.as_ref());
    let stats = reports().flat_map(|report| &report.namespaces).filter(|stats| stats.name == namespace.spec.name);
    let used = stats.map(|stats| stats.memory_used_bytes).max().unwrap_or_default();
    let free = reports().map(|report| report.memory_limit_bytes.saturating_sub(report.memory_used_bytes)).min();
    let mut notice = vec![
        (Meaning::Plain, format!("limit   {} -> {} per node", limit(namespace.spec.memory_max_bytes), limit(bytes))),
        (Meaning::Plain, format!("in use  up to {} per node", format_size(used))),
    ];
    if bytes.is_some_and(|bytes| bytes < used) {
        notice.push((Meaning::Warning, "keys above the limit are evicted, or writes are rejected".into()));
    } else if let Some(free) = free.filter(|free| bytes.is_none_or(|bytes| bytes - used > *free)) {
        notice.push((Meaning::Warning, format!("the fullest node has only {} free", format_size(free))));
    }
    notice
}

fn limit(bytes: Option<u64>) -> String {
    bytes.map_or("none".into(), format_size)
}

/// Returns the preview of a drain plan. The most important lines come first, because a small terminal truncates the
/// rest.
pub fn plan_notice(plan: &Plan) -> Notice {
    let pace = Pace::default();
    let of_those = |text| (Meaning::Plain, text);
    let mut notice = vec![of_those(format!(
        "moves   {}, {} to copy",
        counted(plan.moves.len(), "partition"),
        format_size(plan.bytes)
    ))];

    let fullness = |used: u64, of: u64| used as f64 / of as f64 * 100.0;
    let fullest = plan
        .shares
        .iter()
        .filter(|share| share.memory_bytes > 0 && !plan.nodes.contains(&share.node))
        .max_by(|a, b| {
            let of =
                |share: &dcache_protocol::operation::PlannedShare| fullness(share.used_bytes_after, share.memory_bytes);
            of(a).total_cmp(&of(b))
        });
    notice.extend(fullest.map(|share| {
        let [before, after] =
            [share.used_bytes_before, share.used_bytes_after].map(|used| fullness(used, share.memory_bytes));
        of_those(format!("memory  fullest node: {}, {before:.0} % -> {after:.0} %", share.node))
    }));

    notice.extend(plan.warnings.iter().map(|warning| (Meaning::Warning, warning.clone())));
    notice.push(of_those(format!(
        "limit   {}/s per node, {} concurrent moves",
        format_size(pace.rate_bytes),
        pace.moves_at_once
    )));
    notice.push(of_those("after   the node is empty and only proxies until it is removed".into()));
    notice
}

pub fn failover_notice(status: &ClusterStatus, node: &NodeStatus) -> Notice {
    let mut notice = vec![
        (
            Meaning::Plain,
            format!("moves   {} from {} to their replicas", counted(node.partitions, "partition"), node.name),
        ),
        (Meaning::Plain, "after   it stays in the cluster as a replica".into()),
    ];

    if status.replicas == 0 {
        notice.push((Meaning::Warning, "this cluster has no replicas, so failover is not possible".into()));
    } else if status.partitions_in_sync < status.partitions {
        let late = status.partitions - status.partitions_in_sync;
        notice.push((
            Meaning::Warning,
            format!(
                "{} not fully in sync; those on {} may not move",
                counted_as(late, "partition is", "partitions are"),
                node.name
            ),
        ));
    }
    notice
}

/// Returns the preview for pausing, resuming or cancelling `operation`.
pub fn steering_notice(change: &ClusterChange, operation: &OperationStatus) -> Notice {
    let plain = |text: String| (Meaning::Plain, text);
    let moving = operation.moving.len();
    let mut notice = vec![plain(format!(
        "{}  {} of {} done, {moving} in progress",
        named(operation),
        operation.moves_done,
        counted(operation.moves_total, "move")
    ))];

    match change {
        ClusterChange::Pause { .. } => notice.push(plain("no new moves start; running moves will finish".into())),
        ClusterChange::Resume { .. } => notice.push(plain("moves resume at the configured rate".into())),
        _ => {
            notice.push(plain("finished moves stay; running moves are rolled back; no more start".into()));
            if matches!(operation.kind, OperationKind::Drain | OperationKind::Remove) {
                notice.push(plain(format!("{} can hold data again", operation.nodes.join(", "))));
            }
        }
    }
    notice
}

/// Returns a short description of an operation, such as `drain 0b57 of cache-b2`.
pub fn named(operation: &OperationStatus) -> String {
    let of = if operation.nodes.is_empty() { String::new() } else { format!(" of {}", operation.nodes.join(", ")) };
    format!("{} {}{of}", operation.kind, operation.id)
}

/// Returns the message that reports the result of an accepted change.
pub fn result_notice(change: &ClusterChange, done: &Accepted) -> Notice {
    match (change, done) {
        (_, Accepted::Limit(bytes)) => vec![(Meaning::Good, format!("the limit per node is now {}", limit(*bytes)))],
        (_, Accepted::Reply(reply)) => {
            let (done, not_done) = match change {
                ClusterChange::Delete { .. } => ("the key was deleted", "the key no longer exists"),
                ClusterChange::Expire { ttl_ms: None, .. } => ("the TTL was removed", "the key has no TTL to remove"),
                ClusterChange::Expire { .. } => ("the TTL was set", "the key no longer exists"),
                ClusterChange::Disconnect { .. } => ("the connection was closed", "the connection no longer exists"),
                _ => return vec![(Meaning::Plain, "the command ran".into())],
            };

            vec![if *reply == Value::Integer(0) {
                (Meaning::Warning, not_done.into())
            } else {
                (Meaning::Good, done.into())
            }]
        }
        (_, Accepted::Failover(FailoverResult { node, moved, kept, took_ms })) => {
            let mut notice = Vec::new();
            let seconds = *took_ms as f64 / 1000.0;

            if *moved > 0 || *kept == 0 {
                notice.push((
                    Meaning::Good,
                    format!("{} moved off {node} in {seconds:.2} s", counted(moved, "partition")),
                ));
            }

            if *kept > 0 {
                notice
                    .push((Meaning::Warning, format!("{} not moved: no in-sync replica", counted(kept, "partition"))));
            }

            notice
        }
        (ClusterChange::Drain { .. }, Accepted::Operation(operation)) => {
            vec![(Meaning::Good, format!("{} began", named(operation)))]
        }
        (_, Accepted::Operation(operation)) => {
            // Report the actual state, because the operation may have ended before the request arrived.
            let meaning = if operation.state == OperationState::Failed { Meaning::Critical } else { Meaning::Good };
            vec![(meaning, format!("{} is now {}", named(operation), operation.state))]
        }
    }
}
