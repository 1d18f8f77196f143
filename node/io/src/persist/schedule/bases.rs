//! The checkpoints of a cluster member with a write log. Each partition needs a *base*: a file that the log continues.

use super::{ATTEMPTS_MAX, WrittenFiles};
use crate::persist::Store;
use crate::persist::checkpoint::{Checkpoint, Kind, interrupted};
use crate::persist::rules::DiskRules;
use dcache_cluster::metadata::Metadata;
use dcache_protocol::PartitionId;
use dcache_replication::saving::Savable;
use std::collections::BTreeSet;
use std::io;

/// Number of consecutive interrupted checkpoints that count as a failure.
const INTERRUPTIONS_MAX: u32 = 20;

impl Store {
    /// Returns the partitions of a cluster member that its write log does not protect yet.
    pub(in crate::persist) fn lacking_bases(&self) -> Vec<Savable> {
        let replicator = self.core.replicator();
        let mut due = if self.write_log().is_of_member() { replicator.savable_with_lossy() } else { Vec::new() };

        due.retain(|held| !replicator.is_based(held.partition));
        due
    }

    /// Takes the checkpoints that a cluster member with a write log needs.
    pub(super) fn save_bases(
        &self,
        metadata: &Metadata,
        rules: &DiskRules,
        written: &mut WrittenFiles,
    ) -> io::Result<()> {
        // This notices a gap, which ends the chain.
        self.append_to_log();
        self.write_log().clear_base_request();

        let chain = self.live_chain();
        let needs_new_log = chain.as_ref().is_none_or(|chain| chain.rules != rules.sum) || self.needs_new_log();

        if let Some(chain) = chain {
            let mut due = self.lacking_bases();
            if !needs_new_log {
                let mut based = self.core.replicator().savable_with_lossy();
                based.retain(|held| self.core.replicator().is_based(held.partition));
                due.extend(self.due((metadata, rules), written, based, rules.every_ms));
            }

            if !due.is_empty() {
                Checkpoint::begin(self, (metadata, rules), written, Kind::Bases(chain.id), None)?.save(&due)?;
            }

            // A save is abandoned if a long script keeps the partition locked.
            if !due.is_empty() && !self.lacking_bases().is_empty() {
                written.retry_soon();
            }
        }

        if !needs_new_log {
            return Ok(());
        }

        match self.rewrite_log(|| self.attempt_all_bases(metadata, rules, written)) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {
                self.core.saves().request_rewrite();
                written.interruptions += 1;
                if written.interruptions >= INTERRUPTIONS_MAX { Err(error) } else { Ok(()) }
            }
            result => result,
        }
    }

    /// Saves every partition that needs the older segments.
    fn attempt_all_bases(&self, metadata: &Metadata, rules: &DiskRules, written: &mut WrittenFiles) -> io::Result<()> {
        let replicator = self.core.replicator();
        let held =
            || -> BTreeSet<PartitionId> { replicator.savable_with_lossy().iter().map(|it| it.partition).collect() };
        self.require_needed(&held())?;

        let kind = if self.live_chain().is_some() { Kind::Rotation } else { Kind::Start };
        let mut checkpoint = Checkpoint::begin(self, (metadata, rules), written, kind, None)?;

        for _ in 0..ATTEMPTS_MAX {
            let mut due = replicator.savable_with_lossy();
            due.retain(|held| !checkpoint.saved().contains(&held.partition));
            checkpoint.save(&due)?;
        }

        if !checkpoint.should_continue() {
            return Err(interrupted("the node is stopping".into()));
        }
        if !self.core.replication().has_partitions(metadata.partitions) {
            return Err(interrupted("the partitions were split during the save".into()));
        }
        self.require_needed(checkpoint.saved())?;

        // A learner that has a base may be admitted at any moment, unless it is incomplete.
        let held = held();
        let unsaved = (0..metadata.partitions).map(PartitionId).filter(|it| !checkpoint.saved().contains(it));
        for partition in unsaved.filter(|partition| replicator.is_based(*partition)) {
            if held.contains(&partition) {
                return Err(interrupted(format!("partition {} is locked", partition.0)));
            }
            replicator.give_up_base(partition);
        }

        checkpoint.finish()
    }

    /// Fails if a partition other than those in `covered` may have to be recovered from this node's log.
    fn require_needed(&self, covered: &BTreeSet<PartitionId>) -> io::Result<()> {
        let me = self.core.config().member();
        let view = self.core.view();

        for (partition, config) in (0..).map(PartitionId).zip(view.metadata.table.iter()) {
            let is_listed = config.up_to_date().any(|member| *member == me);
            if !covered.contains(&partition) && (is_listed || self.core.replicator().has_recovered(partition)) {
                return Err(interrupted(format!("partition {} is locked or incomplete", partition.0)));
            }
        }
        Ok(())
    }
}
