//! The state that all parts of a node share: its view of the cluster, its clients, its locks, its clocks and its stats.
//!
//! Each module owns one kind of state and the rules for changing it. None of them runs a command or sends a message.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

pub mod access;
pub mod clients;
pub mod config;
pub mod idle;
pub mod lease;
pub mod locks;
pub mod monitoring;
pub mod saves;
pub mod sub_request;
pub mod time;
pub mod view;
