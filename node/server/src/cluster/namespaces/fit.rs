//! Refuses a change of the namespaces after which keys that must not be evicted would not fit.

use super::key_moves::Census;
use crate::cluster::Cluster;
use crate::cluster::capacity::refusal;
use dcache_protocol::compression::Compress;
use dcache_protocol::control::{ApiError, NodeReport};
use dcache_protocol::namespace::{NamespaceChange, Transition};
use dcache_protocol::size::format_size;
use std::sync::Arc;

/// Checks `change` against the nodes' memory. `replicas` is the cluster's replica count.
pub(super) async fn check(
    cluster: &Arc<Cluster>,
    change: NamespaceChange<'_>,
    replicas: u8,
    census: &mut Census<'_>,
) -> Result<(), ApiError> {
    let mut transitions = change.transitions();
    transitions.retain(may_need_more_memory);
    if transitions.is_empty() {
        return Ok(());
    }

    let (_, reports) = cluster.memory_usage().await?;
    for transition in &transitions {
        let Transition { from, to, .. } = transition;
        if from.name == to.name {
            reports.iter().try_for_each(|report| to.check_memory(from, replicas, report)).map_err(refusal)?;
            continue;
        }

        // Counting visits every key, so it is skipped if even all of them would fit.
        let check = |share| reports.iter().try_for_each(|node| check_moved(change, transition, share, replicas, node));
        if check(1.0).is_err() {
            let share = census.complete().await.map_or(1.0, |moves| moves.share(&from.name, &to.name));
            check(share).map_err(refusal)?;
        }
    }
    Ok(())
}

fn may_need_more_memory(transition: &Transition<'_>) -> bool {
    let Transition { from, to, .. } = transition;
    let has_other_limit = to.memory_max_bytes.is_some() && from != to;
    let loses_compression = from.compress != Compress::Off && to.compress == Compress::Off;

    to.protects_keys() && (has_other_limit || loses_compression || transition.gains_replicas())
}

/// Checks that one node has room if `share` of the keys of a namespace take `transition`.
fn check_moved(
    change: NamespaceChange<'_>,
    transition: &Transition<'_>,
    share: f64,
    replicas: u8,
    node: &NodeReport,
) -> Result<(), String> {
    let Transition { from, to, .. } = *transition;
    let required = |name: &str, spec| {
        let stats = node.namespaces.iter().find(|stats| stats.name == name);
        stats.map_or(0, |stats| stats.required_bytes(spec))
    };
    let moved_part = |bytes: u64| (bytes as f64 * share) as u64;

    let factor = if transition.gains_replicas() { u64::from(replicas) + 1 } else { 1 };
    let moved = moved_part(required(&from.name, to)) * factor;
    if moved == 0 {
        return Ok(());
    }

    let refuse = |limit: &str, bytes: u64| {
        Err(format!(
            "the keys that move from {} to {} would need {} on {} and must not be evicted, but {limit} {}",
            from.name,
            to.name,
            format_size(moved),
            node.name,
            format_size(bytes)
        ))
    };

    let room_in_namespace = to.memory_max_bytes.map(|max| max.saturating_sub(required(&to.name, to)));
    if let Some(room) = room_in_namespace.filter(|room| moved > *room) {
        return refuse("its memory-max leaves room for", room);
    }

    let taken: u64 = change.before.iter().map(|(name, spec)| required(name, spec)).sum();
    let freed = moved_part(required(&from.name, from));
    let room = node.memory_limit_bytes.saturating_sub(taken - freed);
    if moved > freed && moved > room {
        return refuse("the node has room for", room);
    }
    Ok(())
}
