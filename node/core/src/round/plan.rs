//! Splits commands into calls for the owners of their keys, and merges the replies.

use super::coordinator::Part;
use super::tasks::RoundContext;
use crate::gateway::merge;
use crate::node::Node;
use crate::route::{self, Route};
use crate::transaction::with_call;
use dcache_commands::{Command, Gather, Merge, Routing, keys_of};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::{NodeId, Slot};
use dcache_replication::commit::message::{Call, Work, calls_in, take_bytes};
use dcache_state::view::{View, ViewNode};
use std::ops::Range;

/// The work that `KEYS` is allowed before its node counts as silent, in keys of a split command.
const LISTED_KEYS: usize = 40_000;

/// The work of each node for a sequence of commands.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub parts: Vec<Part>,
    /// The index of the calls that are added next.
    pub index: u32,
    commands: Vec<(&'static Command, Sources)>,
}

/// The nodes whose next replies make up the reply to a command.
#[derive(Debug)]
enum Sources {
    /// The command needs no node, and its reply is `OK`.
    None,
    One(NodeId),
    /// Each node has the keys at these positions.
    Split(Merge, Vec<(NodeId, Vec<usize>)>),
    All(Gather, Vec<NodeId>),
}

/// A cursor over the replies of each part.
pub(crate) struct Unread<'a> {
    parts: &'a [Part],
    /// The remaining replies of each part.
    rests: Vec<&'a [u8]>,
}

impl<'a> Unread<'a> {
    pub fn new(parts: &'a [Part]) -> Unread<'a> {
        Unread { parts, rests: parts.iter().map(Part::replies).collect() }
    }

    /// Passes over the next reply of `node`, and returns the index of its part and its place among that part's replies.
    /// Returns `None` if the reply is missing.
    #[inline]
    pub fn locate_next(&mut self, node: NodeId) -> Option<(usize, Range<usize>)> {
        let number = self.parts.iter().position(|part| part.node == node)?;
        let rest = &mut self.rests[number];
        let length = take_bytes(rest)?.len();

        let end = self.parts[number].replies().len() - rest.len();
        (length > 0).then_some((number, end - length..end))
    }

    fn take_next(&mut self, node: NodeId) -> Option<&'a [u8]> {
        self.locate_next(node).map(|(number, at)| &self.parts[number].replies()[at])
    }

    /// Passes over the next reply of each node, even if some are missing.
    fn take_each(&mut self, nodes: impl Iterator<Item = NodeId>) -> Option<Vec<&'a [u8]>> {
        let mut is_complete = true;
        let mut replies = Vec::new();
        for node in nodes {
            let reply = self.take_next(node);
            is_complete &= reply.is_some();
            replies.extend(reply);
        }
        is_complete.then_some(replies)
    }
}

/// Returns the node that serves `slot`.
pub(crate) fn owner_of(view: &View, slot: Slot) -> Result<NodeId, WireError> {
    Ok(if let Route::Remote(node) = route::to_owner(view, slot)? { node.id } else { view.me })
}

/// Returns the nodes that own slots. Fails if one of them is not serving.
pub(crate) fn all_owners(view: &View) -> Result<Vec<&ViewNode>, WireError> {
    let owners = view.owners_by_tag();

    match owners.iter().find(|owner| !view.is_reachable(owner) || owner.is_waited_for) {
        Some(owner) => Err(route::down(view, owner)),
        None => Ok(owners),
    }
}

impl Plan {
    /// Returns the work of the node that serves `slot`.
    pub fn work_for(&mut self, view: &View, slot: Slot) -> Result<&mut Work<Vec<u8>>, WireError> {
        Ok(Part::work_of(&mut self.parts, owner_of(view, slot)?))
    }

    /// Adds a command. `request` is its encoded form. Fails with `CrossSlot` if it has keys on several nodes and cannot
    /// be split.
    pub fn add(
        &mut self,
        view: &View,
        database: u16,
        command: &'static Command,
        args: Args<'_>,
        request: &[u8],
    ) -> Result<(), WireError> {
        let index = self.index;
        let mut call = |node, request: &[u8]| {
            Call { index, database, request }.encode(&mut Part::work_of(&mut self.parts, node).calls)
        };

        let sources = match (command.routing, route::implied_slot(command, database)) {
            (Routing::Local, _) => Sources::None,
            (Routing::Everywhere(gather), None) => {
                let owners = match gather {
                    Gather::Cursor => vec![route::scanned_slot(args).map_or(Ok(view.me), |slot| owner_of(view, slot))?],
                    _ => all_owners(view)?.iter().map(|owner| owner.id).collect(),
                };
                for owner in &owners {
                    call(*owner, request);
                }

                if gather == Gather::Concat {
                    for part in &mut self.parts {
                        part.split_keys += LISTED_KEYS;
                    }
                }
                Sources::All(gather, owners)
            }
            (Routing::Split(merge), _) => {
                let groups = by_owner(view, database, command, args)?;
                let width = usize::from(command.keys[0].step);
                let mut fragment = Vec::with_capacity(args.len());
                let mut encoded = Vec::with_capacity(request.len());

                for (node, places) in &groups {
                    let indexes = places.iter().flat_map(|place| 1 + place * width..1 + (place + 1) * width);
                    fragment.extend(std::iter::once(0).chain(indexes).filter_map(|index| args.get(index)));
                    encode_request(&fragment, &mut encoded);
                    call(*node, &encoded);
                    fragment.clear();
                    encoded.clear();
                }

                for part in &mut self.parts {
                    let group = groups.iter().find(|(node, _)| *node == part.node);
                    part.split_keys += group.map_or(0, |(_, places)| places.len());
                }
                Sources::Split(merge, groups)
            }
            (_, implied) => {
                let slots = implied.into_iter().chain(keys_of(command, args).map(|key| view.slot_in(database, key)));
                let mut owners = slots.map(|slot| owner_of(view, slot));
                let node = owners.next().unwrap_or(Ok(view.me))?;
                if !owners.all(|other| other == Ok(node)) {
                    return Err(WireError::CrossSlot);
                }
                call(node, request);
                Sources::One(node)
            }
        };

        self.commands.push((command, sources));
        Ok(())
    }

    /// Returns a part for each of the plan's nodes that takes the slots of its keys there, and runs nothing.
    pub fn locking_parts(&self, view: &View) -> Vec<Part> {
        let mut parts = Vec::new();
        for part in &self.parts {
            let work = Part::work_of(&mut parts, part.node);
            for (database, key, _) in part.work.borrow().watched() {
                work.add_slot(view.slot_in(database, key).number());
            }

            for call in calls_in(&part.work.calls) {
                let slots =
                    with_call(call.request, |command, args| route::slots_of(view, command, args, call.database));
                let slots = slots.into_iter().flatten().filter_map(Slot::new);
                for slot in slots.filter(|slot| owner_of(view, *slot) == Ok(part.node)) {
                    work.add_slot(slot.number());
                }
            }
        }
        parts
    }

    pub fn len(&self) -> usize {
        self.commands.len()
    }

    pub fn writes(&self) -> bool {
        self.commands.iter().any(|(command, _)| command.is_write())
    }

    /// Returns whether a command covers all of each node's slots, so that the nodes must agree on who has which.
    pub fn covers_nodes(&self) -> bool {
        self.commands.iter().any(|(_, sources)| matches!(sources, Sources::All(..)))
    }

    /// Appends the reply to each command, and passes it to `merged`. Returns `None` if a node's reply is missing.
    pub fn merge(
        &self,
        cx: &RoundContext<'_>,
        version: Version,
        out: &mut Vec<u8>,
        mut merged: impl FnMut(&'static Command, &[u8]),
    ) -> Option<()> {
        let mut unread = Unread::new(&self.parts);
        out.reserve(self.parts.iter().map(|part| part.replies().len()).sum());

        for number in 0..self.commands.len() {
            let start = out.len();
            let command = self.merge_command(cx.node, number, &mut unread, version, out)?;
            merged(command, &out[start..]);
        }
        Some(())
    }

    /// Appends the reply to the command with this number, and returns the command. Returns `None` if a node's reply is
    /// missing, in which case `unread` has still passed over those of the other nodes.
    pub fn merge_command(
        &self,
        node: &Node,
        number: usize,
        unread: &mut Unread<'_>,
        version: Version,
        out: &mut Vec<u8>,
    ) -> Option<&'static Command> {
        let (command, sources) = &self.commands[number];
        match sources {
            Sources::None => Reply::new(out, version).ok(),
            Sources::One(owner) => out.extend_from_slice(unread.take_next(*owner)?),
            Sources::Split(rule, groups) => {
                let replies = unread.take_each(groups.iter().map(|(owner, _)| *owner))?;
                let fragments: Vec<_> = groups.iter().map(|(_, places)| &places[..]).zip(replies).collect();
                merge::merged(*rule, &fragments, version, out).ok()?;
            }
            Sources::All(rule, owners) => {
                let replies = unread.take_each(owners.iter().copied())?;
                let replies: Vec<_> = replies.into_iter().map(<[u8]>::to_vec).collect();
                merge::gathered(node, *rule, &replies, version, out).ok()?;
            }
        }
        Some(command)
    }
}

/// Groups the positions of a command's keys by owner.
pub(crate) fn by_owner(
    view: &View,
    database: u16,
    command: &'static Command,
    args: Args<'_>,
) -> Result<Vec<(NodeId, Vec<usize>)>, WireError> {
    let mut groups: Vec<(NodeId, Vec<usize>)> = Vec::new();
    for (place, key) in keys_of(command, args).enumerate() {
        let owner = owner_of(view, view.slot_in(database, key))?;
        match groups.iter_mut().find(|(node, _)| *node == owner) {
            Some((_, places)) => places.push(place),
            None => groups.push((owner, vec![place])),
        }
    }
    Ok(groups)
}
