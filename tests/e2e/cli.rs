//! The command line: flags, output, exit codes and operator workflows.

mod apply;
mod bench;
mod bundle;
mod cluster;
mod completion;
mod config;
mod context;
mod data;
mod exec;
mod exit_codes;
mod guesses;
mod local_nodes;
mod namespace;
mod operations;
mod output;
mod pin;
mod redis_server;
mod stale_plan;
mod top;
