//! Finds the *run* at the front of a client's input: the consecutive units that can be forwarded together.
//!
//! A unit is a single-key command, a command that can be split by key, a complete `MULTI` block of such commands, or a
//! script whose declared keys are in one partition. Any other request ends the run, as does one that the ordinary path
//! would reject or serve from a replica.

use super::Session;
use super::batch::ParsedRequest;
use super::plain::Common;
use crate::node::Node;
use crate::round::pipeline::{BYTES_MAX, Needs};
use crate::round::plan::owner_of;
use crate::script::run::cached_script_of;
use crate::strategy::{Profile, is_strong};
use dcache_commands::{Categories, Command, InternalFlags, Routing, keys_of};
use dcache_protocol::level::ONE_SERVER;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::{NodeId, Slot};
use dcache_state::access::AccessChecks;
use dcache_state::access::permissions::{Permissions, Scope};
use dcache_state::view::View;
use std::sync::Arc;

/// A request that has been parsed ahead, with its arguments and its bytes.
type Pending<'a> = (&'a ParsedRequest, Args<'a>, &'a [u8]);

/// The requests that take effect at one instant.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unit {
    /// Number of requests, which for a transaction includes `MULTI` and `EXEC`.
    pub requests: usize,
    /// The node that could run the unit without a round, if there is one.
    pub owner: Option<NodeId>,
    /// Whether the unit is a transaction, a script or a command with several keys.
    pub is_compound: bool,
    pub is_strong: bool,
}

/// The way in which the requests at the front of the input run.
pub(super) enum Way {
    /// This number of requests, or at least one, runs in the ordinary way.
    Ordinary(usize),
    Batches(Vec<Unit>, Needs),
    Round(Vec<Unit>, Needs),
}

/// The units found so far, and their combined properties.
struct Survey<'a> {
    node: &'a Node,
    view: &'a View,
    database: u16,
    permissions: Option<Arc<Permissions>>,
    reads_replicas: bool,
    /// Whether a round may run this session's compound and strong units.
    admits_all_units: bool,
    hot_slot: Option<Slot>,
    units: Vec<Unit>,
    bytes: usize,
    writes: bool,
    needs: Needs,
    /// The slot of a strong key. A local one is preferred.
    strong: Option<Slot>,
    /// A slot of this node that the run uses.
    local: Option<Slot>,
}

/// The combined properties of the commands in a compound unit.
#[derive(Default)]
struct Compound {
    owner: Option<NodeId>,
    local: Option<Slot>,
    profile: Profile,
    may_grow: bool,
    uses_hot_slot: bool,
}

impl Unit {
    pub fn is_transaction(&self) -> bool {
        self.requests > 1
    }
}

impl Session {
    /// Decides how the current request and those behind it run. At most `units_max` are forwarded together.
    pub(super) fn survey(&self, common: &Common<'_>, input: &[u8], units_max: usize) -> Way {
        let state = &self.state;
        if matches!(state.access.limits, AccessChecks::Login) {
            return Way::Ordinary(0);
        }

        let mut survey = Survey {
            node: common.node,
            view: common.view,
            database: state.context.database,
            permissions: state.access.permissions(),
            reads_replicas: state.reads_replicas,
            // The node's own sessions need a reply even if the outcome of a transaction is unknown.
            admits_all_units: !state.is_own,
            hot_slot: common.node.rounds.hot_slot(|| common.node.now()),
            units: Vec::with_capacity(self.batch.count_remaining().min(units_max)),
            bytes: 0,
            writes: false,
            needs: Needs::default(),
            strong: None,
            local: None,
        };

        let mut requests = self.batch.remaining(input);
        while survey.units.len() < units_max
            && let Some(unit) = survey.next_unit(&mut requests)
        {
            survey.units.push(unit);
        }
        // Only a replicated partition stamps its strong writes, and only from this level.
        let has_stamps = common.view.has_replicas() && common.view.metadata.level >= ONE_SERVER;
        survey.into_way(has_stamps && self.pipelining.locked_runs == 0)
    }
}

impl Survey<'_> {
    /// Returns the next unit and adds its properties, or returns `None` if the run ends here.
    fn next_unit<'r>(&mut self, requests: &mut impl Iterator<Item = Pending<'r>>) -> Option<Unit> {
        let first @ (parsed, args, _) = requests.next()?;
        let command = self.admit(first)?;

        if command.is_plain() || has_one_of_many_keys(command, args) {
            return self.add_single(command, args, parsed.place?.slot);
        }
        if !self.admits_all_units {
            return None;
        }

        if command.routing == Routing::Script {
            return self.add_script(command, args, parsed.place?.slot);
        }

        let mut compound = Compound::default();
        if command.name != "multi" {
            self.extend(&mut compound, command, first)?;
            let is_replica_read = command.is_read() && keys_of(command, args).any(|key| self.may_read_replica(key));
            return (!is_replica_read).then(|| self.add_compound(&compound, 1));
        }

        for (request, count) in requests.zip(2..) {
            let command = self.admit(request)?;
            if command.internal_flags.has(InternalFlags::EXEC) {
                return compound.owner.map(|_| self.add_compound(&compound, count));
            }
            self.extend(&mut compound, command, request)?;
        }
        None
    }

    /// Returns a request's command if the client may run it and the run has room for it.
    #[inline(always)]
    fn admit(&mut self, (parsed, args, request): Pending<'_>) -> Option<&'static Command> {
        let command = parsed.command?;
        self.bytes += request.len();

        let scope = || Scope::new(self.view.by_key(), self.database);
        let is_denied = self.permissions.as_ref().is_some_and(|rules| rules.check(command, args, scope()).is_err());
        let is_outdated = parsed.place.is_some_and(|place| place.database != self.database);
        // A short request can create a huge string, and the owner could not foresee the size of its reads.
        let is_unbounded = self.needs.may_grow && !may_grow_string(command) && !command.is_absolute(args);

        // Only the ordinary path knows whether a lost read may be repeated and how to report its failure, and forwards a
        // renamed command under its original name.
        let is_ordinary = parsed.may_have_run || parsed.is_renamed || command.draws_with_repetition(args);
        let is_refused = is_ordinary || is_denied || is_outdated || is_unbounded || self.bytes > BYTES_MAX;
        (!is_refused).then_some(command)
    }

    #[inline]
    fn may_read_replica(&self, key: &[u8]) -> bool {
        let replication = self.node.replication();

        (replication.allows_replica_reads() || self.reads_replicas)
            && replication.may_read_replicas(self.view.namespace_of(self.database, key), self.reads_replicas)
    }

    #[inline]
    fn add_single(&mut self, command: &'static Command, args: Args<'_>, slot: Slot) -> Option<Unit> {
        let key = args.get(1)?;
        let owner = owner_of(self.view, slot).ok()?;
        let replication = self.node.replication();

        let is_in_strong_namespace =
            replication.has_strong() && replication.is_strong(self.view.namespace_of(self.database, key));
        if (is_in_strong_namespace && !self.admits_all_units) || (command.is_read() && self.may_read_replica(key)) {
            return None;
        }

        if is_in_strong_namespace && is_strong(self.node, self.view, self.database, key, slot) {
            self.add_strong(slot);
        }
        if owner == self.view.me {
            self.local = Some(slot);
        }
        if !command.is_read() {
            self.writes = true;
            self.needs.may_grow |= may_grow_string(command);
        }
        Some(Unit { requests: 1, owner: Some(owner), is_compound: false, is_strong: is_in_strong_namespace })
    }

    /// Adds a script whose first key is in `slot`. Returns `None` if it is unlikely to stay in that partition, or to be short.
    fn add_script(&mut self, command: &'static Command, args: Args<'_>, slot: Slot) -> Option<Unit> {
        let Survey { node, view, database, .. } = *self;

        let is_beside_first = |key| view.partition_of(view.slot_in(database, key)) == view.partition_of(slot);
        if command.internal_flags.has(InternalFlags::FUNCTION) || !keys_of(command, args).skip(1).all(is_beside_first) {
            return None;
        }

        let fits = match cached_script_of(node, command, args) {
            Some(script) => script.fits_rounds(),
            // An aborted round leaves its scripts cached, so a later `EVAL` could otherwise supply this one.
            None => !command.internal_flags.has(InternalFlags::BY_DIGEST),
        };
        let owner = owner_of(view, slot).ok().filter(|_| fits)?;

        self.needs.has_script = true;
        let compound = Compound {
            owner: Some(owner),
            local: (owner == view.me).then_some(slot),
            profile: Profile::of_script(node.strong_slot(view, command, args, database)),
            uses_hot_slot: self.hot_slot == Some(slot),
            may_grow: false,
        };
        Some(self.add_compound(&compound, 1))
    }

    /// Adds a command to a compound unit. Returns `None` if it cannot be part of a run.
    fn extend(
        &self,
        compound: &mut Compound,
        command: &'static Command,
        (_, args, request): Pending<'_>,
    ) -> Option<()> {
        let Survey { node, view, database, .. } = *self;
        if !command.is_plain() && !is_split(command) {
            return None;
        }

        for key in keys_of(command, args) {
            let slot = view.slot_in(database, key);
            let owner = owner_of(view, slot).ok()?;

            compound.profile.spans_nodes |= *compound.owner.get_or_insert(owner) != owner;
            compound.uses_hot_slot |= self.hot_slot == Some(slot);
            if owner == view.me {
                compound.local = Some(slot);
            }
        }

        compound.profile.add(node, view, command, args, database, request.len());
        compound.may_grow |= may_grow_string(command);
        Some(())
    }

    fn add_compound(&mut self, compound: &Compound, requests: usize) -> Unit {
        let Profile { writes, strong, .. } = compound.profile;
        let strategy = compound.profile.strategy();

        self.writes |= writes;
        self.local = compound.local.or(self.local);
        if let Some(slot) = strong {
            self.add_strong(slot);
        }

        self.needs.has_compound = true;
        self.needs.is_tentative |= strategy.is_tentative;
        self.needs.anchor = self.needs.anchor.or(strategy.anchor);
        self.needs.may_grow |= compound.may_grow;
        if compound.uses_hot_slot {
            self.needs.hot_slot = self.hot_slot;
        }

        let owner = compound.owner.filter(|_| !strategy.needs_round);
        Unit { requests, owner, is_compound: true, is_strong: strong.is_some() }
    }

    fn add_strong(&mut self, slot: Slot) {
        if !self.strong.is_some_and(|known| self.view.is_mine(known)) {
            self.strong = Some(slot);
        }
    }

    /// `may_skip_locks` is set if strong reads of several nodes may be sent as batches.
    fn into_way(mut self, may_skip_locks: bool) -> Way {
        let Some(first) = self.units.first().copied() else { return Way::Ordinary(0) };
        let needs_locks = self.writes || (self.needs.has_compound && self.units.iter().any(Unit::is_transaction));

        let is_spread = || self.units.iter().any(|unit| unit.owner.is_none() || unit.owner != first.owner);
        if !needs_locks && self.strong.is_some() && self.units.len() > 1 && is_spread() {
            let needs = self.final_needs();
            return if may_skip_locks { Way::Batches(self.units, needs) } else { Way::Round(self.units, needs) };
        }

        if needs_locks {
            // The ordinary path does not wait between requests for the same node, so two nodes take two round trips.
            let leading = self.units.iter().take_while(|unit| unit.owner == first.owner).count();
            let rest = &self.units[leading..];
            let is_scattered = rest.iter().any(|unit| unit.owner.is_none() || unit.owner != rest[0].owner);

            if first.owner.is_none() || is_scattered {
                let needs = self.final_needs();
                return Way::Round(self.units, needs);
            }
            self.units.truncate(leading);
        }

        // A batch waits for no replica, and takes no locks.
        let ends_batch = |unit: &Unit| unit.is_strong || (needs_locks && unit.is_compound);
        let count = self.units.iter().position(ends_batch).unwrap_or(self.units.len());
        if count < 2 || self.units[..count].iter().all(|unit| unit.owner == Some(self.view.me)) {
            return Way::Ordinary(self.units.iter().map(|unit| unit.requests).sum());
        }

        self.units.truncate(count);
        let has_compound = self.units.iter().any(|unit| unit.is_compound);
        Way::Batches(self.units, Needs { has_compound, ..Needs::default() })
    }

    fn final_needs(&self) -> Needs {
        // Any partition of the round can decide it, and a local one saves the commit a round trip.
        let local = self.local.filter(|slot| self.view.metadata.of_slot(*slot).in_sync.len() > 1);
        let eventual = self.needs.anchor.map(|anchor| local.unwrap_or(anchor));

        let anchor = self.strong.or(eventual).filter(|_| self.needs.is_tentative);
        Needs { anchor, is_strong: self.strong.is_some(), ..self.needs }
    }
}

fn is_split(command: &Command) -> bool {
    matches!(command.routing, Routing::Split(_))
}

/// Returns whether a request gives only one key to a command that takes a list of them, as `DEL key` or `PFCOUNT key` do.
#[inline]
fn has_one_of_many_keys(command: &Command, args: Args<'_>) -> bool {
    let is_combining_read = command.routing == Routing::SameSlot && command.is_read();
    args.len() == 2 && (is_split(command) || is_combining_read)
}

fn may_grow_string(command: &Command) -> bool {
    command.groups.has(Categories::BITMAP) || command.name == "setrange"
}
