//! Applies the users of a node's configuration: `--password-file`, and `requirepass`, `user` and `aclfile`.
//!
//! Users belong to the cluster and can change at run time, so a start must not simply overwrite them. `node.json` records
//! a digest of each configured user instead, and a start applies only the differences.
//!
//! | the configuration of a user | effect |
//! |---|---|
//! | is new or has changed since the last start | replaces the user's rules |
//! | is unchanged | none |
//! | has been removed | deletes the user. `default` keeps its password |
//! | has no record in this cluster, because the node has just joined | applies only if the cluster lacks the user, or a password for `default` |

use crate::cluster::Cluster;
use crate::config::Config;
use crate::config::data_dir::{AppliedUsers, Identity, IdentityFile};
use dcache_base::error::ConfigError;
use dcache_cluster::metadata::users::{UserRules, Users, changed, find};
use dcache_cluster::metadata::{ChangeRefused, Command, Metadata};
use dcache_node_io::telemetry::audit::AuditEvent;
use dcache_protocol::Epoch;
use dcache_protocol::user::{DEFAULT_USER, User, any_command, hash_password};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Release;
use std::time::Duration;

/// Delay before a change that failed to commit is proposed again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The users that a node's configuration defines.
pub struct ConfiguredUsers {
    rules: UserRules,
    /// Whether the configuration could define any user, so that an absent one has been removed.
    is_complete: bool,
}

/// The differences between the configured users and those in effect.
#[derive(Debug, Default, PartialEq)]
struct Changes {
    rules: UserRules,
    deleted: Vec<String>,
}

impl ConfiguredUsers {
    pub fn of(config: &Config) -> ConfiguredUsers {
        let mut rules = config.redis.users.clone();
        if let Some(hash) = &config.password {
            rules.entry(DEFAULT_USER.into()).or_insert_with(|| vec!["resetpass".into(), format!("#{hash}")]);
        }

        ConfiguredUsers { rules, is_complete: config.redis.is_given() }
    }

    /// Applies the configuration to the first `metadata` of a node that is not a member, and saves the result.
    pub fn apply_alone(&self, identity: &mut Identity, metadata: &mut Metadata) -> Result<(), ConfigError> {
        if identity.state.cluster.is_some() {
            return Ok(());
        }

        let before = identity.state.clone();
        let changes = self.changes(&before, &metadata.users);
        if changes != Changes::default() {
            metadata.users = changed(&metadata.users, &changes.rules, Epoch(1)).map_err(ConfigError::failed)?;
            metadata.users.retain(|name, _| !changes.deleted.contains(name));

            match &mut identity.state.standalone {
                Some(standalone) => standalone.users = metadata.users.clone(),
                None => identity.state.users = Some(metadata.users.clone()),
            }
        }

        identity.state.applied_users = Some(self.record(&before));
        if identity.state == before {
            return Ok(());
        }
        identity.save().map_err(|error| ConfigError::failed("cannot write node.json").why(error.to_string()))
    }

    /// Returns whether the cluster that the node belongs to, or is about to join, may still need a change.
    pub fn may_be_pending(&self, state: &IdentityFile, is_joining: bool) -> bool {
        match (&state.cluster, &state.applied_users) {
            (None, _) => is_joining && !self.rules.is_empty(),
            (Some(_), None) => !self.rules.is_empty(),
            (Some(_), Some(applied)) => applied.digests != self.digests(),
        }
    }

    /// Waits until the node is registered in a cluster, and applies the configuration to that cluster.
    pub async fn apply_to_cluster(self, cluster: Arc<Cluster>) {
        // The metadata that lists this process has every change from before its start.
        let mut acting = cluster.watch_metadata();
        let is_current = |metadata: &Arc<Metadata>| {
            let me = metadata.nodes.get(&cluster.shared.id);
            metadata.is_formed() && me.is_some_and(|me| me.incarnation == cluster.shared.core.config().incarnation)
        };
        if acting.wait_for(is_current).await.is_err() {
            return;
        }

        let state = cluster.identity.lock().state.clone();
        let Changes { rules, deleted } = self.changes(&state, &cluster.metadata().users);

        let mut is_applied = true;
        if !rules.is_empty() {
            let names = rules.keys().cloned().collect();
            is_applied &=
                commit(&cluster, Command::SetUsers { rules, roles: BTreeMap::new() }, "user.set", names).await;
        }
        if !deleted.is_empty() {
            is_applied &=
                commit(&cluster, Command::DeleteUsers { names: deleted.clone() }, "user.delete", deleted).await;
        }

        if is_applied {
            cluster.identity.lock().state.applied_users = Some(self.record(&state));
            if let Err(error) = cluster.save_identity().await {
                tracing::warn!("{}; the next start applies the configured users again", error.message);
            }
        }

        cluster.has_pending_users.store(false, Release);
        cluster.config_warnings(&cluster.metadata());
    }

    /// Returns the changes to `users` that are due, given the record in `state`.
    fn changes(&self, state: &IdentityFile, users: &Users) -> Changes {
        let cluster = state.cluster.as_ref().map(|cluster| cluster.cluster_id);
        let last = state.applied_users.as_ref().filter(|applied| applied.cluster == cluster);

        let mut changes = Changes::default();
        for (name, rules) in &self.rules {
            let is_due = match last {
                Some(last) => last.digests.get(name) != Some(&digest(rules)),
                None => is_lacking(users, name, rules) || is_changed_since_older_release(state, name, rules),
            };

            // Setting a password again would revoke the user's API tokens.
            let current = find(users, name).map(|account| account.rules.clone());
            if is_due && current.is_none_or(|current| with_rules(&current, rules) != Some(current)) {
                changes.rules.insert(name.clone(), rules.clone());
            }
        }

        for name in last.filter(|_| self.is_complete).into_iter().flat_map(|last| last.digests.keys()) {
            if name != DEFAULT_USER && !self.rules.contains_key(name) && users.contains_key(name) {
                changes.deleted.push(name.clone());
            }
        }
        changes
    }

    fn record(&self, state: &IdentityFile) -> AppliedUsers {
        AppliedUsers { cluster: state.cluster.as_ref().map(|cluster| cluster.cluster_id), digests: self.digests() }
    }

    fn digests(&self) -> BTreeMap<String, String> {
        self.rules.iter().map(|(name, rules)| (name.clone(), digest(rules))).collect()
    }
}

/// Commits `command` and waits until it is in effect on this node. Returns `false` if the cluster refuses it.
async fn commit(cluster: &Cluster, command: Command, event: &str, names: Vec<String>) -> bool {
    let names = names.join(" ");

    loop {
        match cluster.propose(command.clone()).await {
            Ok(Ok(epoch)) => {
                cluster.metadata_at(epoch).await;
                break;
            }
            Ok(Err(ChangeRefused::NoChange)) => break,
            // The own log of a node that has just joined is still at the first protocol level.
            Ok(Err(ChangeRefused::TooEarly(_))) | Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            Ok(Err(refusal)) => {
                cluster.add_config_warning(format!("the configuration of the users {names} is not applied: {refusal}"));
                return false;
            }
        }
    }

    tracing::info!("applied this node's configuration to the cluster's users: {names}");
    let reason = Some("the node's configuration".into());
    let event = AuditEvent { event: event.into(), target: Some(names), result: "ok", reason, ..AuditEvent::default() };
    cluster.shared.audit.record(event);
    true
}

/// Returns whether `users` lacks the user `name`, or lacks a password that `rules` give to `default`.
fn is_lacking(users: &Users, name: &str, rules: &[String]) -> bool {
    let Some(account) = users.get(name) else { return true };

    let adds_password = || with_rules(&account.rules, rules).is_some_and(|after| !after.is_open);
    name == DEFAULT_USER && account.rules.is_open && adds_password()
}

/// Returns whether `rules` replace the password of the first start, which is all that older releases recorded.
fn is_changed_since_older_release(state: &IdentityFile, name: &str, rules: &[String]) -> bool {
    let first = state.users.as_ref().and_then(|users| users.get(name)).filter(|_| state.applied_users.is_none());

    first.is_some_and(|first| {
        with_rules(&first.rules, rules).is_some_and(|after| after.passwords != first.rules.passwords)
    })
}

fn with_rules(user: &User, rules: &[String]) -> Option<User> {
    let mut after = user.clone();
    after.apply_all(rules, &any_command).ok()?;
    Some(after)
}

fn digest(rules: &[String]) -> String {
    hash_password(rules.join("\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn password(text: &str) -> UserRules {
        let rules = vec!["resetpass".into(), format!("#{}", hash_password(text.as_bytes()))];
        UserRules::from([(DEFAULT_USER.into(), rules)])
    }

    fn users(rules: &UserRules) -> Users {
        changed(&Users::new(), rules, Epoch(1)).expect("valid rules")
    }

    #[test]
    fn upgrade_applies_only_a_password_that_has_changed() {
        let mut state: IdentityFile =
            serde_json::from_str(r#"{"format": 1, "id": "0000000000000001"}"#).expect("valid");
        state.users = Some(users(&password("first")));

        let in_effect = users(&password("set at run time"));
        let changes = |text| ConfiguredUsers { rules: password(text), is_complete: false }.changes(&state, &in_effect);

        assert_eq!(changes("first"), Changes::default());
        assert_eq!(changes("set at run time"), Changes::default());
        assert_eq!(changes("second").rules, password("second"));
    }
}
