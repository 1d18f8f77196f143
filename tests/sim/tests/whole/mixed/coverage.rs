//! The coverage of a sweep: the events that happened, and the pairs of features that took effect in the same seed.

use super::features::{Feature, Features};
use super::layout::{self, PREFIXES};
use super::rare::RARE_EVENTS;
use dcache_protocol::compression::Compress;
use dcache_protocol::namespace::{Placement, Reads};
use dcache_protocol::{Consistency, Eviction as Policy, NamespaceSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The number of times that each event happened, by name.
type Counts = BTreeMap<String, u64>;

#[derive(Default)]
pub struct Coverage {
    counts: Counts,
    /// The features that any seed has enabled.
    enabled: BTreeSet<Feature>,
    /// The pairs that took effect together, with the earlier feature first.
    combined: BTreeSet<(Feature, Feature)>,
}

impl Coverage {
    /// Adds the run of one seed.
    pub fn add(&mut self, seed: u64, features: Features, counts: Counts) {
        self.enabled.extend(features.iter());
        self.combined.extend(pairs(&in_effect(seed, features, &counts)));

        for (event, count) in counts {
            *self.counts.entry(event).or_default() += count;
        }
    }

    /// Returns the rare events and the pairs that are missing, although the enabled features allow them.
    pub fn gaps(&self) -> Vec<String> {
        let is_possible = |needed: &[Feature]| needed.iter().all(|feature| self.enabled.contains(feature));
        let events = RARE_EVENTS.iter().filter(|(_, needed)| is_possible(needed)).map(|(event, _)| event.name());
        let mut gaps: Vec<String> = events.filter(|event| !self.counts.contains_key(event)).collect();

        let mut features: Vec<Feature> = self.enabled.iter().copied().collect();
        features.retain(|feature| *feature != Feature::MinInSync || self.enabled.contains(&Feature::Replicas));
        for (one, other) in pairs(&features).filter(|pair| !self.combined.contains(pair)) {
            gaps.push(format!("{one:?}+{other:?}"));
        }
        gaps
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut others = self.counts.clone();

        writeln!(f, "rare events:")?;
        for name in RARE_EVENTS.iter().map(|(event, _)| event.name()) {
            writeln!(f, "{:>10} {name}", others.remove(&name).unwrap_or(0))?;
        }

        writeln!(f, "other events:")?;
        for (name, count) in others {
            writeln!(f, "{count:>10} {name}")?;
        }

        let gaps = self.gaps();
        let pairs = self.combined.len();
        write!(
            f,
            "{pairs} pairs of features were combined; {} events or pairs are missing: {}",
            gaps.len(),
            gaps.join(" ")
        )
    }
}

fn pairs(features: &[Feature]) -> impl Iterator<Item = (Feature, Feature)> {
    features.iter().enumerate().flat_map(move |(at, one)| features[at + 1..].iter().map(move |other| (*one, *other)))
}

/// Returns the enabled features, except the settings that no namespace has and the incidents that never started.
fn in_effect(seed: u64, features: Features, counts: &Counts) -> Vec<Feature> {
    use Feature::*;

    let layout = layout::choose(seed, features);
    let any = |has: fn(&NamespaceSpec) -> bool| layout.namespaces[..PREFIXES.len()].iter().any(has);

    let is_in_effect = |feature: &Feature| match feature {
        Replicas => layout.replicas > 0,
        Strong => any(|spec| spec.consistency == Consistency::Strong),
        MinInSync => any(|spec| spec.min_in_sync.is_some()),
        Unreplicated => any(|spec| spec.replicas == Some(0)),
        ReplicaReads => any(|spec| spec.reads != Reads::Primary),
        Compression => any(|spec| spec.compress != Compress::Off),
        Pinning => any(|spec| spec.placement == Placement::Pinned),
        Eviction => any(|spec| spec.memory_max_bytes.is_some() && spec.eviction != Policy::None),
        MemoryLimit => any(|spec| spec.memory_max_bytes.is_some() && spec.eviction == Policy::None),

        Switchovers | Moves | Joins | ReplicaChanges | Restarts | FullStops | Crashes | FullCrashes | Pauses
        | Isolation | LinkCuts | PacketLoss | Concurrent | Memcached | Runs | SharedRounds | Users | Waiters
        | LongPipelines | Crowds | ImpatientConsumers | RacingReads => counts.contains_key(&feature.counter()),
        _ => true,
    };
    features.iter().filter(is_in_effect).collect()
}

#[test]
fn gaps_are_limited_to_enabled_features() {
    let features = Features::parse("Watches,Pauses");
    let mut coverage = Coverage::default();

    coverage.add(1, features, Counts::new());
    assert_eq!(coverage.gaps(), ["WatchAborted", "Watches+Pauses"]);

    coverage.add(2, features, [(Feature::Pauses.counter(), 1), ("WatchAborted".into(), 1)].into());
    assert!(coverage.gaps().is_empty());
}
