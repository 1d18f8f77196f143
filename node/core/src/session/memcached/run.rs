//! Forwards a memcached write and the single-key requests behind it as one run ([`crate::round::pipeline`]), if they are
//! scattered over the nodes. Each would otherwise wait for the reply to the previous one.
//!
//! As in `session/pipeline.rs`, the requests stay in the input until their replies have arrived. Those that the round
//! has left over then run in the ordinary way.

use super::read::{self, MemcachedRequest, NextInInput};
use super::{KeyCommand, Session, Step, binary, with_key_command};
use crate::gateway::{self, PendingReply};
use crate::job::{Job, JobState};
use crate::memcached::{READ_END, READ_IN_RUN, TOO_LARGE_HINT, VALUE_BYTES_MAX, error_line, row_of};
use crate::node::Node;
use crate::round::coordinator::Part;
use crate::round::pipeline::{BYTES_MAX, Needs, PipelineReplies, Run, UNITS_MAX};
use crate::round::plan::{Unread, owner_of};
use crate::round::tasks::RoundContext;
use crate::strategy::is_strong;
use dcache_protocol::NodeId;
use dcache_protocol::error::WireError;
use dcache_protocol::level::ONE_SERVER;
use dcache_protocol::peer::RequestContext;
use dcache_protocol::resp::value::encode_request;
use dcache_replication::commit::message::{Call, unit_index};
use dcache_state::monitoring::stages::Stages;
use dcache_state::sub_request::ForwardError;
use dcache_state::view::View;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// Minimum number of stretches of requests for one node that make a run. The ordinary path takes one round trip for each.
const STRETCHES_MIN: usize = 3;

/// A session's progress with runs.
#[derive(Debug, Default)]
pub(super) struct Runs {
    /// The job of the run in progress, and its requests.
    sent: Option<(Arc<Job>, Vec<Unit>)>,
    /// Time at which the latest run was sent.
    since: Duration,
    /// The replies to the next requests in the input.
    replies: VecDeque<Vec<u8>>,
    /// Number of requests that run in the ordinary way before the next survey.
    ordinary: usize,
}

/// One request of a run.
#[derive(Clone, Copy, Debug)]
struct Unit {
    owner: NodeId,
    is_write: bool,
}

/// The requests at the front of the input.
#[derive(Default)]
struct Survey {
    units: Vec<Unit>,
    parts: Vec<Part>,
    is_strong: bool,
}

impl Runs {
    /// Returns whether requests may have run whose replies are not in the output yet.
    pub fn is_active(&self) -> bool {
        self.sent.is_some() || !self.replies.is_empty()
    }
}

impl Survey {
    /// Adds a request. Returns `false` if the run ends before it.
    fn add(&mut self, node: &Node, view: &View, command: &KeyCommand<'_>) -> bool {
        let key = command.keys[0];
        let slot = view.slot_in(0, key);
        let Ok(owner) = owner_of(view, slot) else { return false };

        let mut request = Vec::new();
        let args: Vec<&[u8]> = command.args.iter().copied().filter(|arg| !is_quiet_flag(command, arg)).collect();
        let mut frame = KeyCommand { args: &args, ..*command }.frame();
        if command.row().is_read() {
            frame[0] = READ_IN_RUN;
        }
        encode_request(&frame, &mut request);

        let call = Call { index: unit_index(self.units.len(), false), database: 0, request: &request };
        call.encode(&mut Part::with_capacity(&mut self.parts, owner, || request.len()).work.calls);

        self.units.push(Unit { owner, is_write: !command.row().is_read() });
        self.is_strong |= is_strong(node, view, 0, key, slot);
        true
    }
}

impl Session {
    /// Sends the requests at the start of `input` as a run. Returns `None` if the first, which has `first_bytes`, has
    /// a reply already or must run in the ordinary way.
    pub(super) fn start_run(&mut self, node: &Node, view: &View, input: &[u8], first_bytes: usize) -> Option<Step> {
        if self.reading.has_run() {
            return None;
        }
        if let Some(left) = self.reading.runs.ordinary.checked_sub(1) {
            self.reading.runs.ordinary = left;
            return None;
        }

        let may_forward = !view.owns_everything() && view.level() >= ONE_SERVER;
        if !may_forward || input.len() == first_bytes || self.needs_login() || self.paused_since.is_some() {
            return None;
        }

        let Survey { units, parts, is_strong } = self.survey_run(node, view, input);
        if units.chunk_by(|one, next| one.owner == next.owner).count() < STRETCHES_MIN {
            self.reading.runs.ordinary = units.len().saturating_sub(1);
            return None;
        }
        if self.state.has_open_requests() {
            return Some(Step::Waiting);
        }

        let origin = self.origin(row_of(b"set", std::iter::empty()), view, node.now(), false);
        let job = Job::signal(origin.started);
        let run = Run {
            job: Arc::clone(&job),
            // The survey has checked the permissions, so the run can share a round with those of other users.
            context: RequestContext { client: 0, user: 0, ..origin.context },
            parts,
            units: units.len(),
            needs: Needs { is_strong, ..Needs::default() },
            epoch: view.epoch(),
        };
        node.rounds.gather(&RoundContext::new(node, view, self.worker), run);

        self.reading.runs.sent = Some((Arc::clone(&job), units));
        self.reading.runs.since = origin.started;
        Some(Step::Forward(Box::new(PendingReply::pipeline(origin, job))))
    }

    /// Takes the replies of the run in progress, if there is one. Returns `false` if they have not arrived.
    pub(super) fn receive_run(&mut self, view: &View) -> bool {
        let runs = &mut self.reading.runs;
        let Some((job, units)) = runs.sent.take_if(|(job, _)| job.reply.is_settled()) else {
            return runs.sent.is_none();
        };
        let JobState::Pipelined(PipelineReplies { parts, attempted, unconfirmed }) = job.reply.take() else {
            unreachable!("a run ends with its replies");
        };

        let mut unread = Unread::new(&parts);
        for (position, &Unit { owner, is_write }) in units.iter().enumerate() {
            let reply = match unread.locate_next(owner).map(|(part, at)| &parts[part].replies()[at]) {
                Some([b'-', error @ ..]) => {
                    error_line(&WireError::Other(String::from_utf8_lossy(error).trim_end().into())).into_bytes()
                }
                Some(reply) => reply.to_vec(),
                None if position < attempted => {
                    let lost = gateway::explain(view, Some(owner), ForwardError::LinkLost, is_write);
                    error_line(unconfirmed.as_ref().filter(|_| is_write).unwrap_or(&lost)).into_bytes()
                }
                None => break,
            };
            runs.replies.push_back(reply);
        }

        // The request at which the round was cut runs alone, and queues for its key.
        runs.ordinary = usize::from(runs.replies.len() < units.len());
        self.pipelining.adapt_window(runs.replies.len(), units.len());
        true
    }

    /// Appends the reply to `request` if it was part of a run. Returns `false` if it has not run.
    pub(super) fn reply_from_run(
        &mut self,
        node: &Node,
        view: &View,
        request: &MemcachedRequest<'_>,
        out: &mut Vec<u8>,
    ) -> bool {
        let Some(reply) = self.reading.runs.replies.pop_front() else { return false };
        let stages = Stages { node: node.now().saturating_sub(self.reading.runs.since), ..Stages::default() };

        let start = out.len();
        let finished = with_key_command(request, |command| {
            let is_success = reply.starts_with(b"HD") || reply.starts_with(b"VA");
            match reply.strip_suffix(READ_END) {
                Some(found) => out.extend(found.iter().chain(command.tail.as_bytes())),
                None if is_success && command.args.iter().any(|arg| is_quiet_flag(command, arg)) => {}
                None => out.extend_from_slice(&reply),
            }

            if node.replication().allows_replica_reads() {
                node.replication().note_forwarded_write(&[view.slot_in(0, command.keys[0]).number()]);
            }
            self.finish_key_command(node, view, command, stages, start, out);
        });

        debug_assert!(finished.is_ok(), "the input has not changed since the survey");
        true
    }

    fn survey_run(&self, node: &Node, view: &View, input: &[u8]) -> Survey {
        let mut survey = Survey::default();
        let mut surveyed = 0;

        while survey.units.len() < self.pipelining.window.unwrap_or(UNITS_MAX) {
            let next = match self.reading.is_binary() {
                true => binary::next(&input[surveyed..], VALUE_BYTES_MAX, false),
                false => read::next(&input[surveyed..], VALUE_BYTES_MAX, &mut 0),
            };
            let NextInInput::Request(request, length) = next else { break };

            surveyed += length;
            let add = |command: &KeyCommand<'_>| {
                // Reads need not wait for each other, so none starts a run.
                let may_be_next = !survey.units.is_empty() || !command.row().is_read();
                may_be_next && self.may_join_run(node, view, command) && survey.add(node, view, command)
            };
            if surveyed > BYTES_MAX || request.excess > 0 || !with_key_command(&request, add).unwrap_or(false) {
                break;
            }
        }
        survey
    }

    /// Returns whether a command is permitted, has one key, and always has a reply in a run.
    fn may_join_run(&self, node: &Node, view: &View, command: &KeyCommand<'_>) -> bool {
        let is_read = command.row().is_read();
        let fits = match command.verb {
            _ if is_read => command.keys.len() == 1 && !node.replication().allows_replica_reads(),
            b"gat" | b"gats" | b"mg" => false,
            _ if command.args.contains(&TOO_LARGE_HINT.as_bytes()) => false,
            _ => command.args.iter().filter(|arg| is_quiet_flag(command, arg)).count() <= 1,
        };
        fits && self.may_use(node, view, command.name, is_read, command.keys[0])
    }
}

/// Returns whether `arg` is the flag that hides the success of a meta command. In a run, the client's node applies it.
fn is_quiet_flag(command: &KeyCommand<'_>, arg: &[u8]) -> bool {
    matches!(command.verb, b"ms" | b"md" | b"ma") && arg.starts_with(b"q")
}
