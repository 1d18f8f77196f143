//! Plans of requests whose keys several nodes have: split by their owners. Left out: requests for every node (`everywhere.rs`).

use super::{Destination, Fanout, FanoutPlan, Fragment, FragmentReply, Origin, SubRequest, brief};
use crate::command::{self, Merge};
use crate::node::Node;
use crate::replication::commit_wait::CommitWait;
use crate::route;
use crate::view::{Owner, View};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::slot_in;

/// Plans a request whose keys live on several nodes; this node's share runs at once.
pub(crate) fn split(
    node: &Node,
    view: &View,
    origin: Origin,
    merge: Merge,
    args: Args<'_>,
) -> Result<Fanout, WireError> {
    let keys = command::key_indexes(origin.command, args).count();
    if !(args.len() - 1).is_multiple_of(keys.max(1)) {
        return Err(command::wrong_arity(origin.command.name));
    }
    let mut split =
        Split { origin, is_again: false, sub_requests: Vec::new(), fragments: Vec::new(), commit_waits: Vec::new() };
    split.add(node, view, args, &(0..keys).collect::<Vec<usize>>())?;
    Ok(split.into_fanout(merge))
}

/// A split request while it is being planned.
pub(super) struct Split {
    pub(super) origin: Origin,
    /// Some of it was asked already.
    pub(super) is_again: bool,
    pub(super) sub_requests: Vec<SubRequest>,
    pub(super) fragments: Vec<Fragment>,
    pub(super) commit_waits: Vec<CommitWait>,
}

impl Split {
    /// Adds a request's keys, each in the piece of its owner. `places` are the keys' places in the client's request. Refused
    /// as a whole, before anything runs, when nobody serves one of them. Whether some are this node's, which does not serve them
    /// at this moment: then they are parts for itself, unless nothing was asked yet.
    pub(super) fn add(
        &mut self,
        node: &Node,
        view: &View,
        args: Args<'_>,
        places: &[usize],
    ) -> Result<bool, WireError> {
        let mut is_late = false;
        let width = (args.len() - 1) / places.len().max(1);
        let mut groups: Vec<(Destination, Vec<usize>)> = Vec::new();
        for index in 0..places.len() {
            let key = args.get(1 + index * width).unwrap_or_default();
            let target = match view.owner(slot_in(self.origin.database, key)) {
                Owner::Me => Destination::Local,
                Owner::Other(owner) => Destination::Remote(owner.id),
                Owner::Down(owner) => return Err(route::down(owner)),
                Owner::Unassigned => return Err(route::unassigned_slot()),
            };
            match groups.iter_mut().find(|(known, _)| *known == target) {
                Some((_, indexes)) => indexes.push(index),
                None => groups.push((target, vec![index])),
            }
        }
        for (target, indexes) in groups {
            let name = std::iter::once(args.get(0).unwrap_or_default());
            let of_key = |index: &usize| (1 + index * width..1 + (index + 1) * width).filter_map(|i| args.get(i));
            let request: Vec<&[u8]> = name.chain(indexes.iter().flat_map(of_key)).collect();
            let reply = match target {
                Destination::Local => {
                    let is_first = self.fragments.iter().all(|fragment| fragment.completed_reply().is_none());
                    match self.origin.run_here(node, view, &request, &mut self.commit_waits) {
                        Ok(reply) => FragmentReply::Have(reply),
                        Err(WireError::NotServing | WireError::NoLease) if self.is_again => {
                            is_late = true;
                            self.sub_requests.push(self.origin.sub_request(view.me, &request));
                            FragmentReply::OfSubRequest(self.sub_requests.len() - 1)
                        }
                        Err(error) if is_first && !self.origin.is_shared => return Err(error),
                        Err(error) => {
                            let reason = format!("{}; other nodes may have run their share", brief(&error));
                            return Err(WireError::TryAgain { reason });
                        }
                    }
                }
                Destination::Remote(id) => {
                    self.sub_requests.push(self.origin.sub_request(id, &request));
                    FragmentReply::OfSubRequest(self.sub_requests.len() - 1)
                }
            };
            self.fragments.push(Fragment { places: indexes.iter().map(|&index| places[index]).collect(), reply });
        }
        Ok(is_late)
    }

    pub(super) fn into_fanout(self, merge: Merge) -> Fanout {
        let plan = FanoutPlan::Split { merge, fragments: self.fragments };
        Fanout { sub_requests: self.sub_requests, commit_waits: self.commit_waits, ..Fanout::new(self.origin, plan) }
    }
}
