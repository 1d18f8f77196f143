//! Fault tests that need root. They run real processes in separate network namespaces.
//!
//! `cargo test --workspace` skips them. Run them as `.ci/run` does:
//!
//! ```sh
//! unshare --net cargo test --offline --workspace --test faults
//! ```
//!
//! | file | faults |
//! |---|---|
//! | `cuts.rs` | dropped packets to and from peers or clients |
//! | `links.rs` | delayed, stalled, lossy or reset peer connections |
//! | `ends.rs` | kills and pauses of the leader, or of several nodes at once |
//! | `clock.rs` | wall clock jumps; needs Debian's `faketime` package |
//! | `disk.rs` | full disks |
//! | `fallbacks.rs` | late requests, slow links and a rejecting firewall, in both consistencies |
//! | `first_process.rs` | signals to PID 1 of a container |
//! | `frozen.rs` | single stalled threads; needs `python3` |
//! | `names.rs` | slow DNS, and a name with several addresses; needs a C compiler |
//! | `storm.rs` | several kinds of fault at once |
//! | `protected_mode.rs` | none: remote clients and nodes, which a new node rejects |
//! | `tags.rs` | network partitions during invalidations |
//!
//! Faults that need no root are in `tests/e2e/cluster/replication.rs`. Seeded faults in simulated time are in
//! `tests/sim`.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod clock;
mod cuts;
mod disk;
mod ends;
mod fallbacks;
mod first_process;
mod frozen;
mod lab;
mod links;
mod names;
mod net;
mod protected_mode;
mod proxy;
mod storm;
mod tags;
