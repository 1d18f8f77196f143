//! The steps of an `EXEC` that remain after its atomic part has run.
//!
//! The remaining requests run one at a time, and their replies are interleaved with those of the atomic part to form
//! one array.

use super::{RequestPlace, with_request};
use crate::handlers::{ClientState, Replies};
use dcache_commands::Routing;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::skip_value;
use dcache_replication::commit_wait::CommitWait;
use dcache_replication::reply_buffer::ReplyBuffer;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// A shared cell that receives a reply and the log entries that it waits for. The session later embeds that reply in a
/// larger one.
pub(crate) type PartialReply = Arc<Mutex<Option<ReplyBuffer>>>;

/// An `EXEC` that still has steps to run.
#[derive(Debug)]
pub(crate) struct UnfinishedExec {
    together: Option<AtomicPart>,
    steps: VecDeque<ExecStep>,
    /// The client's reply mode at the time of `EXEC`.
    pub replies: Replies,
}

/// The atomic part of a transaction, on this node or another, together with all the transaction's requests and where
/// each runs.
#[derive(Debug)]
struct AtomicPart {
    reply: PartialReply,
    requests: Vec<(Vec<u8>, RequestPlace)>,
}

#[derive(Debug)]
pub(crate) enum ExecStep {
    /// A finished part of the reply, with its commit waits.
    Replied(ReplyBuffer),
    /// A request to run on its own.
    Run(Vec<u8>),
    /// Invalidates the client's whole cache, because the atomic part has read keys before tracking was turned on.
    InvalidateCache,
}

impl UnfinishedExec {
    /// Removes and returns the next step, or `None` if the `EXEC` is complete.
    pub fn next_step(&mut self, version: Version) -> Option<ExecStep> {
        if let Some(together) = self.together.take() {
            self.steps = together.steps(version);
        }
        self.steps.pop_front()
    }

    /// Returns a step that could not run yet to the front of the queue.
    pub fn put_back(&mut self, step: ExecStep) {
        self.steps.push_front(step);
    }

    /// Creates the steps that follow an atomic part. The atomic part's reply must be stored in `reply`.
    pub fn behind(
        reply: &PartialReply,
        requests: Vec<Vec<u8>>,
        request_places: Vec<RequestPlace>,
        state: &ClientState,
    ) -> Box<UnfinishedExec> {
        let requests = requests.into_iter().zip(request_places).collect();
        let together = Some(AtomicPart { reply: PartialReply::clone(reply), requests });
        Box::new(UnfinishedExec { together, steps: VecDeque::new(), replies: state.replies })
    }
}

fn header(length: usize, version: Version) -> Vec<u8> {
    let mut header = Vec::new();
    Reply::new(&mut header, version).array(length);
    header
}

impl AtomicPart {
    /// Builds the remaining steps from the atomic part's reply. If that reply is not the expected array, nothing ran
    /// and it becomes the whole reply.
    fn steps(self, version: Version) -> VecDeque<ExecStep> {
        // The connection only resumes after the reply has been stored.
        let reply = self.reply.lock().take().unwrap_or_default();
        let count = self.requests.iter().filter(|(_, request_place)| *request_place != RequestPlace::Apart).count();
        let Some(elements) = elements_of(&reply, count, version) else {
            return VecDeque::from([ExecStep::Replied(reply)]);
        };

        let has_untracked_reads = self.has_untracked_reads();
        let mut elements = elements.into_iter();
        let mut steps = VecDeque::from([ExecStep::Replied(header(self.requests.len(), version).into())]);
        for (request, request_place) in self.requests {
            let completed = if request_place == RequestPlace::Apart { None } else { elements.next() };
            steps.push_back(match (request_place, completed) {
                (RequestPlace::Together, Some(reply)) => ExecStep::Replied(reply),
                _ => ExecStep::Run(request),
            });
        }

        if has_untracked_reads {
            steps.push_back(ExecStep::InvalidateCache);
        }
        steps
    }

    /// Returns whether a read in the atomic part is queued after a `CLIENT TRACKING` that runs later.
    fn has_untracked_reads(&self) -> bool {
        let mut follows_tracking = false;

        for (request, place) in &self.requests {
            let Some(command) = with_request(request, |command, _| command) else { continue };
            let may_read = command.is_read() || command.routing == Routing::Script;

            match place {
                RequestPlace::Together if follows_tracking && may_read => return true,
                RequestPlace::Apart if command.name == "client|tracking" => follows_tracking = true,
                _ => {}
            }
        }
        false
    }
}

/// Splits an array reply into its `count` elements, each with its own commit waits. Returns `None` if the reply is not
/// an array of that length.
fn elements_of(reply: &ReplyBuffer, count: usize, version: Version) -> Option<Vec<ReplyBuffer>> {
    let header = header(count, version);
    let mut at = reply.starts_with(&header).then_some(header.len())?;
    let mut elements = Vec::with_capacity(count);
    for _ in 0..count {
        let end = at + skip_value(&reply[at..]).ok()??;
        let of_element = reply.commit_waits.iter().filter(|wait| wait.start < end && wait.end > at);
        let within =
            |wait: &CommitWait| CommitWait { start: wait.start.max(at) - at, end: wait.end.min(end) - at, ..*wait };
        elements
            .push(ReplyBuffer { bytes: reply.get(at..end)?.to_vec(), commit_waits: of_element.map(within).collect() });
        at = end;
    }
    Some(elements)
}
