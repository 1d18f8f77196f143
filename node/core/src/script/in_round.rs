//! Runs the scripts of a pipeline as tentative calls of a round, on the worker that serves the round's participant.
//!
//! A script borrows the participant, so its locks, undo data and events are those of the round. It is confined to the
//! partition of its declared keys, and has as much time as any script on a worker. If it needs more than that, or publishes
//! a message, the round aborts. The pipeline's session then runs the script as a job of its own.

use super::attempt::Attempt;
use super::machine::LuaVm;
use super::run::{ScriptOutcome, script_of};
use crate::job::{EncodedRequest, Job, Kind};
use crate::node::Node;
use crate::round::participant::Participant;
use crate::round::scripts::{ScriptCall, ScriptRunner, StepScripts};
use crate::round::tasks::{RemoteCall, RoundContext};
use dcache_commands::keys_of;
use dcache_protocol::PartitionId;
use dcache_protocol::peer::DataHeader;
use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

/// Time after which a step starts no further script, because the worker's other clients are waiting.
const STEP_TIMEOUT: Duration = Duration::from_millis(20);

/// The keys that a script in a pipeline's round may use.
#[derive(Clone, Copy, Debug)]
pub(super) struct Confinement {
    pub partition: PartitionId,
    /// Whether the round gives strong keys their guarantees.
    pub allows_strong: bool,
}

/// The job and the attempt that the scripts of one step share.
struct Step<'a> {
    machine: &'a RefCell<LuaVm>,
    job: Arc<Job>,
    /// `None` while a script runs.
    attempt: Option<Box<Attempt>>,
    /// Time at which the previous script ended.
    now: Duration,
}

impl LuaVm {
    /// Like [`Node::poll_rounds`], but runs the scripts of pipelines on the worker's `machine` instead of refusing them.
    pub fn poll_rounds(machine: &RefCell<LuaVm>, node: &Node, worker: usize) -> Vec<Arc<RemoteCall>> {
        node.poll_tasks(worker, Some(machine))
    }
}

impl ScriptRunner for RefCell<LuaVm> {
    fn begin_step(&self, cx: &RoundContext<'_>, header: DataHeader) -> Box<dyn StepScripts + '_> {
        let permissions = cx.view.users.of_scripts(header.context.user);
        let request = EncodedRequest { permissions, ..EncodedRequest::of_peer(header, &[]) };
        let job = Arc::new(Job::new(Kind::Thread, request, cx.now));
        let attempt = Attempt::for_step(cx, &job);

        Box::new(Step { machine: self, job, attempt: Some(attempt), now: cx.node.now() })
    }
}

impl StepScripts for Step<'_> {
    fn run(&mut self, cx: &RoundContext<'_>, participant: &mut Participant, call: ScriptCall<'_>) -> Option<Vec<u8>> {
        let ScriptCall { command, args, database, now_ms } = call;
        if self.now.saturating_sub(cx.now) >= STEP_TIMEOUT {
            return None;
        }

        // Only the ordinary path asks other nodes for an unknown script.
        let script = script_of(cx.node, command, args)?;
        let mut machine = self.machine.borrow_mut();
        let mut attempt = self.attempt.take()?;
        confine(cx, &mut attempt, participant, call)?;

        self.job.begin(self.now);
        self.job.set_written(false);
        machine.host.now_ms.set(now_ms);

        std::mem::swap(&mut attempt.round.local, participant);
        machine.host.attempt.replace(Some(attempt));
        let outcome = machine.run_script(cx.node, &self.job, Some(&script), database, command, args);
        let mut attempt = machine.host.attempt.take().expect("a script leaves its attempt in place");
        std::mem::swap(&mut attempt.round.local, participant);

        self.now = cx.node.now();
        let is_complete = attempt.round.abort_cause.is_none() && attempt.messages.is_empty();
        match outcome {
            ScriptOutcome::Replied(reply) if is_complete => {
                script.note_run(self.now.saturating_sub(self.job.began()));
                cx.node.stats().worker(cx.thread).scripts_in_rounds.add(1);
                self.attempt = Some(attempt);
                Some(reply)
            }
            _ => {
                script.note_misfit();
                None
            }
        }
    }
}

/// Limits the attempt to the partition of the script's declared keys. Returns `None` if they are in several, or in none.
fn confine(
    cx: &RoundContext<'_>,
    attempt: &mut Attempt,
    participant: &Participant,
    ScriptCall { command, args, database, .. }: ScriptCall<'_>,
) -> Option<()> {
    let mut partition = None;
    attempt.held.clear();

    for key in keys_of(command, args) {
        let slot = cx.view.slot_in(database, key);
        if *partition.get_or_insert(cx.view.partition_of(slot)) != cx.view.partition_of(slot) {
            return None;
        }
        attempt.held.push(slot.number());
    }
    attempt.held.sort_unstable();
    attempt.held.dedup();

    // The coordinator makes the round strong only for the keys that it can see.
    let declares_strong = cx.node.strong_slot(cx.view, command, args, database).is_some();
    let allows_strong = declares_strong && participant.is_anchored();

    attempt.confinement = Some(Confinement { partition: partition?, allows_strong });
    Some(())
}
