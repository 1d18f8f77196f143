//! The replication invariants I1 to I7 and I9, checked after every event.
//!
//! The checks inspect the replicas' state instead of the clients' replies, because a client would not observe some
//! violations in time.

use dcache_cluster::failover::{Configuration, Member};
use dcache_cluster::replication::{EffectBytes, Entry, Position, Replica};
use std::collections::BTreeMap;
use std::time::Duration;

/// The number of recent acknowledged entries that are checked after each event. After a configuration change, the last
/// `REMEMBERED` entries are checked.
const RECENT: usize = 6;
const REMEMBERED: usize = 200;

/// The current state of one replica.
pub struct ReplicaView<'a> {
    pub member: Member,
    pub replica: &'a Replica,
    /// The node's local clock.
    pub clock: Duration,
    pub store: &'a BTreeMap<u64, u64>,
}

/// I9: replicas that have applied the same entries have the same store, however they received them. Lossy replicas are
/// exempt.
fn alike(one: &ReplicaView, other: &ReplicaView) -> Result<(), String> {
    let made_of = |replica: &ReplicaView| (replica.replica.configuration().generation, replica.replica.applied());
    let is_sound = |replica: &ReplicaView| replica.replica.has_data() && !replica.replica.is_lossy();
    if is_sound(one) && is_sound(other) && made_of(one) == made_of(other) && one.store != other.store {
        let what = format!("{:?} and {:?}", one.store, other.store);
        return Err(format!("I9: {:?} and {:?} at {:?} hold {what}", one.member, other.member, made_of(one)));
    }
    Ok(())
}

#[derive(Debug, Default)]
pub struct Invariants {
    /// Every entry seen so far, by generation and position.
    entries: BTreeMap<(u64, Position), EffectBytes>,
    /// The acknowledged entries, each with its generation.
    acknowledged: Vec<(u64, Entry)>,
    /// The last version, term and commit index seen, by member and generation.
    progress: BTreeMap<(Member, u64), (u64, u64, u64)>,
    checked_version: u64,
    /// Whether an entry was acknowledged since the last check.
    has_changed: bool,
    /// The last log position seen for each member.
    seen: BTreeMap<Member, Position>,
    /// The end of each member's latest lease, on the world clock.
    leases: BTreeMap<Member, u64>,
}

impl Invariants {
    pub fn acknowledge(&mut self, generation: u64, entry: Entry) {
        self.acknowledged.push((generation, entry));
        self.has_changed = true;
    }

    pub fn grant(&mut self, member: Member, end: u64) {
        let known = self.leases.entry(member).or_insert(end);
        *known = end.max(*known);
    }

    /// I7: a member is expired only after every lease granted to it has ended.
    pub fn expire(&self, member: Member, now: u64) -> Result<(), String> {
        match self.leases.get(&member) {
            Some(end) if now < *end => Err(format!("I7: {member:?} expires at {now} and has a lease until {end}")),
            _ => Ok(()),
        }
    }

    /// Forgets a member that no longer holds the partition. If it gets a replica again, that replica starts from
    /// scratch.
    pub fn forget(&mut self, member: Member) {
        self.seen.remove(&member);
        self.progress.retain(|(of, _), _| *of != member);
    }

    /// Checks the invariants after an event. `touched` is the member that handled the event.
    pub fn check(
        &mut self,
        config: &Configuration,
        replicas: &[ReplicaView],
        touched: Option<Member>,
    ) -> Result<(), String> {
        let serving: Vec<Member> = replicas
            .iter()
            .filter(|replica| replica.replica.serves(replica.clock))
            .map(|replica| replica.member)
            .collect();
        if serving.len() > 1 {
            return Err(format!("I1: {serving:?} serve at the same time"));
        }
        if self.checked_version != config.version {
            self.checked_version = config.version;
            config.check().map_err(|wrong| format!("I6: {wrong}"))?;
            replicas.iter().try_for_each(|replica| self.held(config, replica, REMEMBERED))?;
        } else if std::mem::take(&mut self.has_changed) {
            replicas.iter().try_for_each(|replica| self.held(config, replica, RECENT))?;
        }
        let Some(replica) = replicas.iter().find(|replica| Some(replica.member) == touched) else { return Ok(()) };
        self.held(config, replica, RECENT)?;
        replicas.iter().try_for_each(|other| alike(replica, other))?;
        self.touched(replica)
    }

    /// I2: every live in-sync member has every acknowledged entry. Checks the newest `last` entries.
    fn held(&self, config: &Configuration, replica: &ReplicaView, last: usize) -> Result<(), String> {
        let generation = config.generation;
        if !config.in_sync.contains(&replica.member) || replica.replica.configuration().generation != generation {
            return Ok(());
        }
        for (_, entry) in self.acknowledged.iter().rev().take(last).filter(|(of, _)| *of == generation) {
            let seq = entry.position.seq;
            let has = replica.replica.entry(seq).map_or(seq <= replica.replica.base().seq, |held| held == entry);
            if !has || !replica.replica.has_data() {
                return Err(format!("I2: {:?} is in sync but lacks {entry:?}", replica.member));
            }
        }
        Ok(())
    }

    fn touched(&mut self, replica: &ReplicaView) -> Result<(), String> {
        let Configuration { generation, term, version, .. } = *replica.replica.configuration();
        let (before, last) = (self.seen.insert(replica.member, replica.replica.last()), replica.replica.last());
        // Skip the entries that were already checked in the same term.
        let known = before.filter(|before| before.term == last.term).map_or(0, |before| before.seq);
        for seq in (replica.replica.base().seq.max(known) + 1)..=last.seq {
            let Some(entry) = replica.replica.entry(seq) else { continue };
            // I3: each position has only one entry.
            let known = self.entries.entry((generation, entry.position)).or_insert_with(|| entry.effect.clone());
            if *known != entry.effect {
                return Err(format!("I3: {:?} has a different entry at {:?}", replica.member, entry.position));
            }
        }
        let commit = replica.replica.commit();
        if replica.replica.has_data() && commit > replica.replica.last().seq {
            return Err(format!("I4: {:?} has committed {commit} of {:?}", replica.member, replica.replica.last()));
        }
        let now = (version, term, commit);
        let before = self.progress.insert((replica.member, generation), now).unwrap_or_default();
        if before.0 > now.0 || before.1 > now.1 || before.2 > now.2 {
            return Err(format!("I5: {:?} went back from {before:?} to {now:?}", replica.member));
        }
        Ok(())
    }
}
