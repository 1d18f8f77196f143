//! Splits a multi-key request by key owner, without making it atomic. This serves `INVALIDATE KEY` and
//! zone reads.

use super::{Destination, Fragment, FragmentReply, Origin, PendingReply, ReplyPlan, SubRequest};
use crate::node::Node;
use crate::route;
use dcache_commands::{self as command, Merge};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_replication::commit_wait::CommitWait;
use dcache_state::view::{Owner, View};

/// Plans a request whose keys are on several nodes, and runs the local fragment immediately.
pub(crate) fn split(
    node: &Node,
    view: &View,
    origin: Origin,
    merge: Merge,
    args: Args<'_>,
) -> Result<PendingReply, WireError> {
    let keys = command::key_indexes(origin.command, args).count();
    if !(args.len() - 1).is_multiple_of(keys.max(1)) {
        return Err(command::wrong_arity(origin.command.name));
    }
    let mut split =
        Split { origin, is_again: false, sub_requests: Vec::new(), fragments: Vec::new(), commit_waits: Vec::new() };
    split.add(node, view, args, &(0..keys).collect::<Vec<usize>>())?;
    Ok(split.into_pending_reply(merge))
}

/// Builder for the pending reply of a split request.
pub(super) struct Split {
    pub(super) origin: Origin,
    /// Whether this is a retry, so that some fragments have already been sent.
    pub(super) is_again: bool,
    pub(super) sub_requests: Vec<SubRequest>,
    pub(super) fragments: Vec<Fragment>,
    pub(super) commit_waits: Vec<CommitWait>,
}

impl Split {
    /// Groups the keys of `args` into one fragment per owner. `places` holds the keys' positions in the client's
    /// request.
    ///
    /// Fails before running anything if one of the slots is not served. Returns `true` if this node owns some keys but
    /// cannot serve them yet; they become a sub-request addressed to this node. On the first attempt, that case is an
    /// error instead.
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
            let target = match view.owner(view.slot_in(self.origin.context.database, key)) {
                Owner::Me => Destination::Local,
                Owner::Other(owner) => Destination::Remote(owner.id),
                Owner::Down(owner) => return Err(route::down(view, owner)),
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
                    let keys: Vec<&[u8]> = request[1..].iter().step_by(width).copied().collect();
                    let key_guard = node
                        .enter_keys(view, self.origin.worker, self.origin.context.database, &keys)
                        .ok_or(WireError::NotServing);
                    match key_guard
                        .and_then(|_key_guard| self.origin.run_here(node, view, &request, &mut self.commit_waits))
                    {
                        Ok(reply) => FragmentReply::Have(reply),
                        Err(WireError::NotServing | WireError::NoLease) if self.is_again => {
                            is_late = true;
                            self.sub_requests.push(self.origin.sub_request(view.me, &request));
                            FragmentReply::OfSubRequest(self.sub_requests.len() - 1)
                        }
                        Err(error) => return Err(error),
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

    pub(super) fn into_pending_reply(self, merge: Merge) -> PendingReply {
        let plan = ReplyPlan::Split { merge, fragments: self.fragments };
        PendingReply {
            sub_requests: self.sub_requests,
            commit_waits: self.commit_waits,
            ..PendingReply::new(self.origin, plan)
        }
    }
}
