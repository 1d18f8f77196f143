//! What is left of an EXEC once its requests with keys have run together: the others, one after the other, and the one reply that all of
//! them make. Also a transaction on keys of several nodes, of which nothing runs together.

use super::RequestPlace;
use crate::handlers::{ClientState, Replies};
use crate::replication::commit_wait::CommitWait;
use dcache_protocol::NodeId;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::skip_value;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// A reply that a session makes a part of another one, and what it waits for.
pub(crate) type PartialReply = Arc<Mutex<Option<(Vec<u8>, Vec<CommitWait>)>>>;

/// What the one node has answered that was asked before all others, and what that waits for.
#[derive(Clone, Debug)]
pub(crate) struct FirstReply {
    pub from: NodeId,
    pub reply: Vec<u8>,
    pub commit_waits: Vec<CommitWait>,
}

/// An EXEC that is not through.
#[derive(Debug)]
pub(crate) struct UnfinishedExec {
    together: Option<AtomicRun>,
    steps: VecDeque<ExecStep>,
    /// Which replies the client wanted when it said EXEC.
    pub replies: Replies,
}

/// Requests that run together, here or at another node, and all requests of the transaction with where each runs.
#[derive(Debug)]
struct AtomicRun {
    reply: PartialReply,
    node: NodeId,
    requests: Vec<(Vec<u8>, RequestPlace)>,
}

#[derive(Debug)]
pub(crate) enum ExecStep {
    /// A piece of the reply, and what it waits for.
    Replied(Vec<u8>, Vec<CommitWait>),
    /// A request by itself, and what one node has answered to it already, where it is for all nodes.
    Run(Vec<u8>, Option<FirstReply>),
}

impl UnfinishedExec {
    /// Takes the next step; none: the EXEC is through.
    pub fn next_step(&mut self, version: Version) -> Option<ExecStep> {
        if let Some(together) = self.together.take() {
            self.steps = together.steps(version);
        }
        self.steps.pop_front()
    }

    /// A step could not be done yet, and is the next one again.
    pub fn put_back(&mut self, step: ExecStep) {
        self.steps.push_front(step);
    }

    /// Every request by itself.
    pub fn of_requests(requests: Vec<Vec<u8>>, state: &ClientState) -> Box<UnfinishedExec> {
        let header = ExecStep::Replied(header(requests.len(), state.version), Vec::new());
        let steps = std::iter::once(header).chain(requests.into_iter().map(|request| ExecStep::Run(request, None)));
        Box::new(UnfinishedExec { together: None, steps: steps.collect(), replies: state.replies })
    }

    /// What is to follow the requests that run together at `node`, whose reply will be in `reply`.
    pub fn behind(
        reply: &PartialReply,
        node: NodeId,
        requests: Vec<Vec<u8>>,
        shares: Vec<RequestPlace>,
        state: &ClientState,
    ) -> Box<UnfinishedExec> {
        let requests = requests.into_iter().zip(shares).collect();
        let together = Some(AtomicRun { reply: PartialReply::clone(reply), node, requests });
        Box::new(UnfinishedExec { together, steps: VecDeque::new(), replies: state.replies })
    }
}

fn header(length: usize, version: Version) -> Vec<u8> {
    let mut header = Vec::new();
    Reply::new(&mut header, version).array(length);
    header
}

impl AtomicRun {
    /// What is left to do. A reply that is no array says that nothing has run, and is the whole reply.
    fn steps(self, version: Version) -> VecDeque<ExecStep> {
        // The connection goes on once it is answered.
        let (reply, commit_waits) = self.reply.lock().take().unwrap_or_default();
        let count = self.requests.iter().filter(|(_, share)| *share != RequestPlace::Apart).count();
        let Some(elements) = elements_of(&reply, &commit_waits, count, version) else {
            return VecDeque::from([ExecStep::Replied(reply, commit_waits)]);
        };
        let mut elements = elements.into_iter();
        let mut steps = VecDeque::from([ExecStep::Replied(header(self.requests.len(), version), Vec::new())]);
        for (request, share) in self.requests {
            let completed = if share == RequestPlace::Apart { None } else { elements.next() };
            steps.push_back(match (share, completed) {
                (RequestPlace::Together, Some((reply, commit_waits))) => ExecStep::Replied(reply, commit_waits),
                (RequestPlace::Everywhere, Some((reply, commit_waits))) => {
                    ExecStep::Run(request, Some(FirstReply { from: self.node, reply, commit_waits }))
                }
                _ => ExecStep::Run(request, None),
            });
        }
        steps
    }
}

/// The elements of an array of this length, each with what it waits for.
fn elements_of(
    reply: &[u8],
    commit_waits: &[CommitWait],
    count: usize,
    version: Version,
) -> Option<Vec<(Vec<u8>, Vec<CommitWait>)>> {
    let header = header(count, version);
    let mut at = reply.starts_with(&header).then_some(header.len())?;
    let mut elements = Vec::with_capacity(count);
    for _ in 0..count {
        let end = at + skip_value(&reply[at..]).ok()??;
        let of_element = commit_waits.iter().filter(|wait| wait.start < end && wait.end > at);
        let within =
            |wait: &CommitWait| CommitWait { start: wait.start.max(at) - at, end: wait.end.min(end) - at, ..*wait };
        elements.push((reply.get(at..end)?.to_vec(), of_element.map(within).collect()));
        at = end;
    }
    Some(elements)
}
