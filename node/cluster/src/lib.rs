//! Cluster coordination as state machines.
//!
//! This crate contains the replicated state ([`metadata`]), failure detection ([`membership`]), partition placement
//! ([`ring`], [`placement`]) and the planning of moves ([`plan`]). All of it is pure: it uses no I/O, clocks,
//! randomness or async code, and only deterministic containers.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

pub mod capacity;
pub mod control;
pub mod disk_recovery;
pub mod events;
pub mod failover;
pub mod health;
pub mod heartbeat;
pub mod lease;
pub mod membership;
pub mod metadata;
pub mod mutant;
pub mod operation;
pub mod placement;
pub mod plan;
pub mod repair;
pub mod replication;
pub mod ring;
pub mod snapshot;
