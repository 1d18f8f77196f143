//! Clusters of real nodes: routing, replication, restarts and membership.

mod address_change;
mod bootstrap;
mod failure_timeout;
mod full_nodes;
mod invalidation;
mod joined_under_load;
mod joining;
mod large_values;
mod long_commands;
mod node_flags;
mod partition_count;
mod replica_count;
mod replication;
mod restarts;
mod routing;
mod shutdown;
mod systemd;
#[cfg(feature = "slow")]
mod zone_reads;
mod zones;
