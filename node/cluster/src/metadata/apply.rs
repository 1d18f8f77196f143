//! Applies a command: checks its protocol level, dispatches it, then advances the epoch and records its events.

use super::events::Before;
use super::{ChangeRefused, Command, Metadata};
use crate::failover::Member;
use dcache_protocol::{Epoch, NodeRecord};

impl Metadata {
    /// Checks that every node can read `command`. Also call this before appending to the log, because an older node
    /// cannot parse the entry even if it would be refused.
    pub fn check_level(&self, command: &Command) -> Result<(), ChangeRefused> {
        // Before the cluster is formed, the levels come from the node records in the command.
        let Command::Form { nodes, .. } = command else { return self.require_level(command.level()) };
        let level = nodes.iter().map(|node| node.level).min().unwrap_or(self.level);
        require_level(command.level(), level, nodes.iter())
    }

    /// Checks that the cluster has reached the protocol level `needed`.
    pub(crate) fn require_level(&self, needed: u16) -> Result<(), ChangeRefused> {
        require_level(needed, self.level, self.nodes.values())
    }

    /// Applies a command that was proposed at `at_unix_ms`, and returns the new epoch. A refused command changes
    /// nothing, not even the epoch.
    pub fn apply(&mut self, command: &Command, at_unix_ms: u64) -> Result<Epoch, ChangeRefused> {
        self.check_level(command)?;

        let before = Before::of(self, command);
        let processes = command.may_change_nodes().then(|| self.processes_up());
        let generations = self.generations_before(command);
        let logged_keys = self.logged_keys();

        match command {
            Command::Form { cluster_id, spec, nodes, table, namespaces, users, pin_rules, authority } => {
                self.form(*cluster_id, spec, nodes, table, namespaces, pin_rules)?;
                self.users = users.clone();
                self.authority = authority.as_deref().cloned();
            }
            Command::Register { node } => self.register(node)?,
            Command::Expire { node, incarnation } => {
                self.expire(&[Member { node: *node, incarnation: *incarnation }])?;
            }
            Command::ExpireAll { members } => self.expire(members)?,
            Command::Change { from, changes } => self.change(*from, changes)?,
            Command::Place { replicas } => self.place(replicas)?,
            Command::RecoverFromDisk { recoveries } => self.recover_from_disk(recoveries)?,
            Command::SetNamespace { .. }
            | Command::DeleteNamespace { .. }
            | Command::ChangePinRules { .. }
            | Command::Apply { .. } => self.change_behind_fence(command, at_unix_ms)?,
            Command::AdoptDefaults { keep_data } => self.adopt_defaults(keep_data)?,
            Command::RaisePinFence { fence } => self.raise_pin_fence(fence)?,
            Command::LowerPinFence { node } => self.lower_pin_fence(*node)?,
            Command::SetLibrary { name, library, replaces } => self.set_library(name, library, *replaces)?,
            Command::DeleteLibrary { name } => self.delete_library(name)?,
            Command::RestoreLibraries { libraries, policy } => self.restore_libraries(libraries, *policy)?,
            Command::SetUsers { rules, roles } => self.set_users(rules, roles)?,
            Command::DeleteUsers { names } => self.delete_users(names)?,
            Command::AddToken { user, token } => self.add_token(user, token, at_unix_ms)?,
            Command::DeleteToken { id } => self.delete_token(id)?,
            Command::ChangeAuthority { change } => self.change_authority(change)?,
            Command::ChangeTokens { change } => self.change_tokens(change, at_unix_ms)?,
            Command::ChangeSettings { values, by, revision } => {
                self.change_settings(values, by, *revision, at_unix_ms)?;
            }
            Command::StartOperation { start } => self.start(start, at_unix_ms)?,
            Command::StepOperation { operation, step } => self.step_operation(*operation, step, at_unix_ms)?,
            Command::SetShare { node, share } => self.set_share(*node, *share)?,
            Command::SetZoneAndWeight { node, zone, weight } => self.set_zone_and_weight(*node, zone, *weight)?,
            Command::RecordIncident { node, .. } => {
                self.nodes.get(node).ok_or(ChangeRefused::NoSuchNode(*node))?;
            }
            Command::SetMaintenance { node, until_unix_ms } => self.set_maintenance(*node, *until_unix_ms)?,
            Command::SetStopping { node, incarnation } => self.set_stopping(*node, *incarnation)?,
            Command::RemoveNode { node, loses } => self.remove_node(*node, *loses)?,
            Command::ExtendInvalidationClock { end } => self.extend_invalidation_clock(*end)?,
            Command::ReleaseZone { node, zone } => self.release_zone(*node, zone)?,
            Command::ChangeSource { name, change } => self.change_source(name, change)?,
            Command::ReadyToSplit { from, attempt } => self.note_ready_to_split(*from, *attempt, at_unix_ms)?,
        }

        // The nodes have paused for the configuration that they knew.
        if !command.is_part_of_split() {
            self.pending_split = None;
        }

        self.drop_owners_of_deleted();
        self.drop_abandoned_pin_fence();
        self.epoch = Epoch(self.epoch.0 + 1);
        let lowest = self.nodes.values().map(|node| node.level).min().unwrap_or(self.level);
        self.level = self.level.max(lowest);
        self.note_logged_keys(logged_keys);

        if let Some(processes) = processes {
            self.follow_processes(command, &processes);
        }
        if before.is_of_topology(self, command) {
            self.topology = self.epoch;
        }

        for event in before.events(self, command) {
            self.events.record(at_unix_ms, event);
        }
        self.count_lost_partitions(command, generations, at_unix_ms);
        Ok(self.epoch)
    }
}

fn require_level<'a>(
    needed: u16,
    level: u16,
    nodes: impl Iterator<Item = &'a NodeRecord>,
) -> Result<(), ChangeRefused> {
    if needed <= level {
        return Ok(());
    }
    let old = nodes.filter(|node| node.level < needed).map(|node| format!("{} runs {}", node.name, node.version));
    Err(ChangeRefused::TooEarly(format!(
        "this change requires protocol level {needed}, but the cluster is at level {level} until all nodes are \
         upgraded: {}",
        old.collect::<Vec<_>>().join(", ")
    )))
}
