//! Configuration warnings: settings that this node accepted but that do not have the effect they suggest.
//!
//! Each warning is logged when it first applies. It is also part of the node's report for as long as it applies, and
//! `cluster status` and `doctor` show it as the finding `CONF-01`.
//!
//! `config.rs` collects the warnings that follow from the configuration alone. This module adds those that depend on
//! the cluster's metadata or on the certificate files, which can change while the node runs.

use crate::cluster::Cluster;
use crate::config::Config;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::metadata::users::find;
use dcache_protocol::NodeRecord;
use dcache_protocol::user::DEFAULT_USER;
use std::sync::atomic::Ordering::Acquire;

/// The inputs from which a node's warnings are derived.
#[derive(Debug, Default)]
pub struct ConfigWarnings {
    /// Warnings that apply until the process exits.
    permanent: Vec<String>,
    /// Hash of the password in `--password-file`.
    password: Option<String>,
    /// The value of `--weight`.
    pub(super) weight: Option<u32>,
    /// A `--join` address that belongs to another cluster.
    pub(super) foreign_join_address: Option<String>,
    /// The reason that this node, as the leader, cannot encrypt the peer connections.
    pub(super) unsecured: Option<String>,
    /// The warnings that applied when the log was last updated.
    logged: Vec<String>,
}

impl ConfigWarnings {
    /// Takes the warnings and the settings to watch from `config`.
    pub fn of(config: &Config) -> ConfigWarnings {
        ConfigWarnings {
            permanent: config.warnings.clone(),
            password: config.password.clone(),
            weight: config.weight,
            ..ConfigWarnings::default()
        }
    }

    /// Returns the warnings that apply to the node `me` under `metadata`.
    fn current(&self, me: &NodeRecord, metadata: &Metadata, has_pending_users: bool) -> Vec<String> {
        let mut warnings = self.permanent.clone();
        if let Some(address) = &self.foreign_join_address {
            warnings.push(format!(
                "--join {address} is ignored, because the data directory belongs to a different cluster"
            ));
        }

        if let Some(why) = &self.unsecured {
            warnings.push(format!("peer connections are still unencrypted, because {why}; see dcache help security"));
        }

        // The metadata lists this node once it has loaded its users.
        let Some(registered) = metadata.nodes.get(&me.id) else { return warnings };
        if let Some((hash, user)) = self.password.as_ref().zip(find(&metadata.users, DEFAULT_USER))
            && !has_pending_users
        {
            let ignored = "--password-file is not in effect until it changes";
            if user.rules.is_open {
                warnings.push(format!("{ignored}: no login is required. Set the password: dcache user passwd default"));
            } else if !user.rules.passwords.contains(hash) {
                warnings.push(format!(
                    "{ignored}: the user default has a different password. Change it with dcache user passwd default, \
                     or restart the node with the current password or without the flag"
                ));
            }
        }

        warnings.extend(metadata.zone_and_weight_warnings(me, self.weight));
        if metadata.nodes.values().any(|other| other.name == me.name && other.id != me.id) {
            warnings.push(format!(
                "--name {} belongs to another node. Restart this node as {}, or with an unused name",
                me.name, registered.name
            ));
        }
        warnings
    }
}

impl Cluster {
    /// Returns the warnings that apply to this node under `metadata`, and logs those that are new.
    pub fn config_warnings(&self, metadata: &Metadata) -> Vec<String> {
        let mut state = self.warnings.lock();
        let mut warnings = state.current(&self.me.read(), metadata, self.has_pending_users.load(Acquire));
        warnings.extend(self.shared.tls.as_ref().and_then(|tls| tls.validity_warning()));
        for warning in warnings.iter().filter(|warning| !state.logged.contains(warning)) {
            tracing::warn!("{warning}");
        }
        state.logged.clone_from(&warnings);
        warnings
    }

    /// Reports `warning` until the process exits.
    pub fn add_config_warning(&self, warning: String) {
        self.warnings.lock().permanent.push(warning);
        self.config_warnings(&self.metadata());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_cluster::metadata::users::{UserRules, changed};
    use dcache_protocol::user::hash_password;
    use dcache_protocol::{Epoch, Incarnation, NodeId};

    #[test]
    fn settings_that_differ_from_the_metadata_are_reported() {
        let me = NodeRecord::new(NodeId(1), Incarnation(1), "n1");
        let with_password = |password: &str| {
            let rules =
                UserRules::from([(DEFAULT_USER.into(), vec![format!("#{}", hash_password(password.as_bytes()))])]);
            let users = changed(&Default::default(), &rules, Epoch(1)).expect("valid rules");
            Metadata { users, ..Metadata::standalone(me.clone()) }
        };
        let warnings = ConfigWarnings { password: Some(hash_password(b"new")), ..ConfigWarnings::default() };
        let current = |metadata: Metadata| warnings.current(&me, &metadata, false).concat();
        assert!(current(Metadata::standalone(me.clone())).contains("no login is required"));
        assert!(current(with_password("old")).contains("a different password"));
        assert_eq!(current(with_password("new")) + &current(Metadata::empty()), "");

        let warnings = ConfigWarnings { weight: Some(200), ..ConfigWarnings::default() };
        let mixed = Metadata { level: 4, ..with_password("new") };
        assert!(warnings.current(&me, &mixed, false)[0].contains("--weight 200 is ignored"));
    }
}
