//! The keys that a transaction uses, and the kind of execution that they call for.

use super::place::samples_cluster;
use super::try_each;
use crate::node::Node;
use crate::route::{self, Route};
use crate::strategy::Profile;
use dcache_commands::{Gather, Routing};
use dcache_protocol::Slot;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::locks::Lock;
use dcache_state::view::View;
use std::time::Duration;

#[derive(Debug, Default)]
pub(crate) struct Footprint {
    pub locks: Vec<Lock>,
    pub profile: Profile,
    /// Whether a request writes, or is a script that may.
    pub may_write: bool,
    /// Whether a request is a script, needs values from several nodes, or is a cluster-wide `SCAN` or `RANDOMKEY`.
    pub needs_thread: bool,
    uses_all_slots: bool,
}

impl Footprint {
    /// `is_one_slot` is set on the cluster port, where every request concerns this node alone.
    pub fn of<'a>(
        node: &Node,
        view: &View,
        (database, is_one_slot): (u16, bool),
        watched: impl Iterator<Item = (u16, &'a [u8], u64)>,
        requests: impl Iterator<Item = &'a [u8]>,
    ) -> Footprint {
        let mut all = Footprint::default();
        for (database, key, _) in watched {
            all.locks.push(node.lock_on(view, database, key, true));
            all.profile.watch(node, view, database, key);
        }

        // A request that cannot be parsed fails when it runs.
        let _ = try_each(view, database, requests, |queued| {
            let command = queued.command;
            let args = queued.args;
            let database = queued.database;

            let uses_all_slots = command.uses_all_slots() && route::implied_slot(command, database).is_none();
            all.uses_all_slots |= uses_all_slots;
            all.profile.writes |= uses_all_slots && command.is_write();
            all.may_write |= command.may_write();
            if command.routing != Routing::Broadcast && !uses_all_slots {
                all.locks.extend(node.locks_of(view, command, args, database));
                all.profile.add(node, view, command, args, database, queued.bytes.len());
            }

            let route = || route::route(view, ListenerKind::Gateway, command, args, (database, None), Duration::ZERO);
            match command.routing {
                Routing::Script => all.needs_thread = true,
                _ if is_one_slot => {}
                Routing::SameSlot | Routing::Sequential => {
                    all.needs_thread |= matches!(route(), Ok(Route::Together | Route::Sequential))
                }
                Routing::Everywhere(Gather::Sum | Gather::Ok | Gather::Concat) => {
                    all.profile.covers_nodes |= route::is_everywhere(view, command, database);
                }
                _ => all.needs_thread |= samples_cluster(view, command, database),
            }
            Ok(())
        });

        all
    }

    /// Returns, for each key, whether this node owns it.
    pub fn ownership(&self, view: &View) -> impl Iterator<Item = bool> {
        self.locks.iter().map(|lock| Slot::new(lock.slot).is_some_and(|slot| view.is_mine(slot)))
    }

    /// Returns whether the transaction can run at once on a worker of this node, given its locks.
    pub fn is_inline(&self, view: &View) -> bool {
        !self.needs_thread && !self.profile.strategy().needs_round && self.ownership(view).all(|is_mine| is_mine)
    }

    /// Returns the locks for running inline.
    pub fn into_locks(self) -> Vec<Lock> {
        if self.uses_all_slots { Slot::all().map(|slot| Lock::on_slot(slot.number())).collect() } else { self.locks }
    }
}
