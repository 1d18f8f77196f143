//! Balancing by partition count: every node gets its share of primaries and of replicas.
//!
//! Primaries are placed first, in runs and with as few changes as possible ([`crate::placement`]). They are then
//! exchanged where that avoids a data transfer ([`super::roles`]). Finally the replicas are placed, with as few new
//! holders as these primaries allow ([`crate::placement::place_replicas`]). If choosing the holders first needs fewer
//! transfers, that result is used instead. Partitions that cannot move count towards their nodes' shares.

use super::NodeId;
use super::roles;
use super::situation::Situation;
use crate::placement::{
    Assignment, Candidate, held, place_holders, place_replicas_around, quotas, replica_shares, settle,
};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of times that placement is repeated when the shares cannot be met.
const ROUNDS: usize = 4;

/// Returns the new holders of each partition, primary first.
///
/// Zone limits can keep a node from reaching its share, for example if nodes in its zone are down but keep their
/// replicas. The shortfall goes to other nodes, which changes their shares. Placement is then repeated on its own
/// result, so that a subsequent plan would move nothing.
pub(super) fn place(situation: &Situation) -> Vec<Vec<NodeId>> {
    let mut placed = place_once(situation);
    for _ in 0..ROUNDS {
        if !placed.is_short {
            break;
        }
        let next = place_once(&Situation { today: placed.after.clone(), ..situation.clone() });
        if next.after == placed.after {
            break;
        }
        placed = next;
    }
    placed.after
}

struct Placed {
    after: Vec<Vec<NodeId>>,
    /// Whether some replicas could be placed only by ignoring the nodes' shares or the zone limit.
    is_short: bool,
}

fn place_once(situation: &Situation) -> Placed {
    let today: Vec<Assignment> = situation.today.iter().map(|holders| assignment(holders)).collect();
    let Primaries { mut placed, shares } = primaries(situation, &today);
    let table = table(situation, &today, &placed);
    let replicas = place_replicas_around(&table, &situation.nodes, situation.replicas, &today, &situation.around);

    let backups = |number: usize| replicas[number].backups.clone();
    let mut after: Vec<Vec<NodeId>> =
        (0..today.len()).map(|number| holders(situation, number, placed[number], backups(number))).collect();
    let is_short = complete(situation, &mut after);

    if made(situation, &after) > least(situation, &shares)
        && let Some(better) = holders_first(situation, &today, &shares, &mut placed)
        && made(situation, &better.after) < made(situation, &after)
    {
        return better;
    }
    Placed { after, is_short }
}

/// Chooses the holders first, to minimise transfers, and then picks a primary among them. Returns `None` if the
/// primaries cannot be balanced among these holders.
///
/// This is only the fallback, because it changes more primaries and fragments their slot ranges.
fn holders_first(
    situation: &Situation,
    today: &[Assignment],
    shares: &BTreeMap<NodeId, u64>,
    placed: &mut [Option<NodeId>],
) -> Option<Placed> {
    let all = place_holders(&situation.nodes, situation.replicas, today, &situation.around, shares);
    if !roles::confine(situation, &all, placed) {
        return None;
    }
    let others = |number: usize| all[number].iter().copied().filter(|node| Some(*node) != placed[number]).collect();
    let mut after: Vec<Vec<NodeId>> =
        (0..today.len()).map(|number| holders(situation, number, placed[number], others(number))).collect();
    let is_short = complete(situation, &mut after);
    Some(Placed { after, is_short })
}

/// Counts the new holders in `after`, each of which needs a transfer.
fn made(situation: &Situation, after: &[Vec<NodeId>]) -> u64 {
    let new =
        |(before, after): (&Vec<NodeId>, &Vec<NodeId>)| after.iter().filter(|node| !before.contains(node)).count();
    situation.today.iter().zip(after).map(|all| new(all) as u64).sum()
}

/// Returns a lower bound on the number of transfers: the sum of the nodes' deficits against their shares.
fn least(situation: &Situation, shares: &BTreeMap<NodeId, u64>) -> u64 {
    let mut held: BTreeMap<NodeId, u64> = BTreeMap::new();
    for node in situation.today.iter().flatten() {
        *held.entry(*node).or_default() += 1;
    }

    shares.iter().map(|(node, share)| share.saturating_sub(held.get(node).copied().unwrap_or_default())).sum()
}

fn assignment(holders: &[NodeId]) -> Assignment {
    Assignment { primary: holders.first().copied(), backups: holders.iter().skip(1).copied().collect() }
}

/// Orders a partition's holders: the primary, then existing holders in their current promotion order, then new ones.
pub(super) fn holders(
    situation: &Situation,
    number: usize,
    primary: Option<NodeId>,
    mut others: Vec<NodeId>,
) -> Vec<NodeId> {
    if situation.is_fixed(number) {
        return situation.today[number].clone();
    }
    others.extend(situation.down.get(&number).into_iter().flatten());
    let place = |node: &NodeId| situation.today[number].iter().position(|other| other == node).unwrap_or(usize::MAX);
    others.sort_by_key(place);
    primary.into_iter().chain(others).collect()
}

struct Primaries {
    /// The new primary of each partition. Entries for partitions that must not move are placeholders.
    placed: Vec<Option<NodeId>>,
    /// The number of partitions that each node should hold, as primary or replica.
    shares: BTreeMap<NodeId, u64>,
}

/// Returns a table that contains only the primaries.
fn table(situation: &Situation, today: &[Assignment], placed: &[Option<NodeId>]) -> Vec<Assignment> {
    let primary = |number: usize| if situation.is_fixed(number) { today[number].primary } else { placed[number] };
    (0..placed.len()).map(|number| Assignment { primary: primary(number), backups: Vec::new() }).collect()
}

fn primaries(situation: &Situation, today: &[Assignment]) -> Primaries {
    let known: BTreeSet<NodeId> = situation.nodes.iter().map(|node| node.id).collect();
    let today_of = |number: usize| today[number].primary.filter(|node| known.contains(node));
    let of_fixed: Vec<Option<NodeId>> = situation.around.fixed.iter().map(|number| today_of(*number)).collect();
    let fixed = held(&of_fixed);
    let now: Vec<Option<NodeId>> = (0..today.len()).map(today_of).collect();
    let total = (today.len() - of_fixed.len() + of_fixed.iter().flatten().count()) as u16;
    let quotas = quotas_around(total, &situation.nodes, &held(&now), &fixed);

    // Assign partitions that must not move to a placeholder node, so that `settle` leaves them alone.
    let placeholder = (0..=u64::MAX).rev().map(NodeId).find(|node| !known.contains(node));
    let mut placed: Vec<Option<NodeId>> = (0..today.len())
        .map(|number| if situation.is_fixed(number) { placeholder } else { today_of(number) })
        .collect();
    let free: BTreeMap<NodeId, u16> =
        quotas.iter().map(|(node, quota)| (*node, quota - fixed.get(node).copied().unwrap_or_default())).collect();
    settle(&mut placed, &situation.nodes, &free);
    let shares = replica_shares(&situation.nodes, situation.replicas, today, &situation.around, &quotas);
    roles::exchange(situation, &shares, &mut placed);
    Primaries { placed, shares }
}

/// Returns each node's quota of primaries, raised if necessary to the number that cannot move off it (`floors`). The
/// other nodes share the remainder.
fn quotas_around(
    partitions: u16,
    nodes: &[Candidate],
    held: &BTreeMap<NodeId, u16>,
    floors: &BTreeMap<NodeId, u16>,
) -> BTreeMap<NodeId, u16> {
    let mut bound: BTreeMap<NodeId, u16> = BTreeMap::new();
    loop {
        let open: Vec<Candidate> = nodes.iter().filter(|node| !bound.contains_key(&node.id)).cloned().collect();
        if open.is_empty() {
            return bound;
        }

        let mut shared = quotas(partitions - bound.values().sum::<u16>(), &open, held);
        let low: Vec<(NodeId, u16)> = floors
            .iter()
            .filter(|(node, floor)| shared.get(node).is_some_and(|quota| quota < floor))
            .map(|(node, floor)| (*node, *floor))
            .collect();
        if low.is_empty() {
            shared.append(&mut bound);
            return shared;
        }
        bound.extend(low);
    }
}

/// Adds holders to under-replicated partitions, ignoring zone limits because a replica in a full zone is better than
/// none. Returns whether any were added.
fn complete(situation: &Situation, after: &mut [Vec<NodeId>]) -> bool {
    let mut is_short = false;
    let mut count: BTreeMap<NodeId, usize> = situation.nodes.iter().map(|node| (node.id, 0)).collect();
    for node in after.iter().flatten() {
        count.entry(*node).and_modify(|count| *count += 1);
    }

    for number in (0..after.len()).filter(|number| !situation.is_fixed(*number)) {
        while after[number].len() < situation.replicas {
            let free = count.keys().filter(|node| !after[number].contains(node));
            let best = free.min_by_key(|node| (!situation.today[number].contains(node), count[node], **node)).copied();
            let Some(best) = best else { break };
            after[number].push(best);
            is_short = true;
            count.entry(best).and_modify(|count| *count += 1);
        }
    }
    is_short
}
