//! Faults that need root, on real processes in network namespaces of their own. `cargo test --workspace` leaves them out, as not
//! everybody is root: `unshare --net cargo test --offline -p dcache --test faults`, as `.ci/run` does.
//!
//! | file | faults |
//! |---|---|
//! | `cuts.rs` | packets that go nowhere: to and from peers, to and from clients |
//! | `links.rs` | between nodes: late, silent, lost or broken connections |
//! | `ends.rs` | leaders and several nodes at once killed or stopped |
//! | `clock.rs` | wall clocks that jump; needs Debian's package `faketime` |
//! | `disk.rs` | disks that are full |
//! | `first_process.rs` | signals to process 1 of a container |
//! | `frozen.rs` | single threads that stand still; needs `python3` |
//! | `names.rs` | a slow name service, and a name with several addresses; needs a C compiler |
//! | `storm.rs` | all of these together |
//! | `protected_mode.rs` | none: clients and nodes of another machine, which a fresh node refuses |
//! | `tags.rs` | cuts while something is invalidated |
//!
//! Faults that need no root are in `tests/e2e/cluster/replication.rs`, seeded ones without real time in `tests/sim`.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod clock;
mod cuts;
mod disk;
mod ends;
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
