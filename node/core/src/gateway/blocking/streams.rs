//! `XREAD` and `XREADGROUP` on streams of several nodes.
//!
//! `XREAD` asks all owners at once. `XREADGROUP` first runs as a round, which consumes from all streams or from none.
//! If that finds no entry and the client may block, each owner is sent a *probe*, which registers the waiter but changes
//! nothing. A blocked client retries with probes too, so an idle consumer takes no locks. It then reads from the owners
//! that have entries, which hold those streams for it.

use super::{Answer, Attempt, Question, Setback, Share, join_streams, reads_streams};
use crate::job::{EncodedRequest, Job, JobState};
use crate::transaction::with_args;
use dcache_commands::Command;
use dcache_keyspace::internal::XPROBE;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::value::encode_request;

/// Returns whether the command is `XREADGROUP`.
pub(crate) fn is_probed(command: &Command) -> bool {
    reads_streams(command) && command.is_write()
}

/// Returns the probe for an encoded `XREADGROUP` request.
pub(crate) fn probe_of(request: &[u8]) -> Vec<u8> {
    let mut probe = Vec::new();
    with_args(request, |args| {
        let argv: Vec<&[u8]> = std::iter::once(XPROBE.as_bytes()).chain(args.iter().skip(1)).collect();
        encode_request(&argv, &mut probe);
    });
    probe
}

impl Attempt<'_> {
    /// Reads from the given owners, and merges their entries.
    pub(super) async fn read_streams(&mut self, shares: &[&Share], args: Args<'_>) -> Result<Option<Vec<u8>>, Setback> {
        let origin = self.peers.origin();
        let consumes = origin.command.is_write();
        let questions = shares.iter().map(|share| Question {
            share,
            request: share.request(origin.command, args),
            takes: None,
            consumes,
        });

        let mut found = Vec::new();
        let mut setback = None;
        for (share, answer) in shares.iter().zip(self.ask(questions.collect()).await) {
            match answer {
                Ok(Answer::Data(reply)) => found.push((*share, reply)),
                Ok(Answer::Ready(_) | Answer::Surplus(_) | Answer::Empty) => {}
                Err(unknown @ Setback::Unknown(_)) => return Err(unknown),
                Err(other) => setback = setback.or(Some(other)),
            }
        }

        // Consumed entries cannot be put back, so an error must not hide them. The next read reports it.
        if let Some(setback) = setback.filter(|_| !consumes || found.is_empty()) {
            return Err(setback);
        }
        if found.is_empty() {
            return Ok(None);
        }

        let mut out = Vec::new();
        join_streams(origin.command, args, &found, origin.context.version, &mut out).map_err(Setback::Failed)?;
        Ok(Some(out))
    }

    pub(super) async fn read_group(&mut self, shares: &[Share], args: Args<'_>) -> Result<Option<Vec<u8>>, Setback> {
        if !self.has_waited() {
            let reply = self.read_in_round(args).await?;
            if self.blocked.is_none() || !matches!(&reply[..], b"*-1\r\n" | b"_\r\n") {
                return Ok(Some(reply));
            }
        }

        let command = self.peers.origin().command;
        let probes = shares.iter().map(|share| {
            let request = probe_of(&share.request(command, args));
            Question { share, request, takes: None, consumes: false }
        });

        let mut ready = Vec::new();
        for (share, answer) in shares.iter().zip(self.ask(probes.collect()).await) {
            if let Answer::Data(_) = answer? {
                ready.push(share);
            }
        }
        self.read_streams(&ready, args).await
    }

    async fn read_in_round(&mut self, args: Args<'_>) -> Result<Vec<u8>, Setback> {
        use WireError::{ClusterDown, NoLease, NotConfirmed, NotServing, TryAgain};

        let view = self.peers.view();
        let origin = self.peers.origin();
        let request = EncodedRequest::new(origin.header().context, self.request.to_vec());
        let job = Job::of(&self.peers.node, &view, request, origin.command, args);

        self.peers.run(&job).await;
        match job.reply.take() {
            JobState::Finished(reply) => {
                self.peers.commit_waits.borrow_mut().extend(reply.commit_waits);
                Ok(reply.bytes)
            }
            JobState::Refused(error @ NotConfirmed { .. }) => Err(Setback::Unknown(error)),
            JobState::Refused(error @ (NotServing | NoLease | ClusterDown { .. } | TryAgain { .. })) => {
                Err(Setback::Unavailable(error))
            }
            JobState::Refused(error) => Err(Setback::Failed(error)),
            JobState::Waiting | JobState::Pipelined(_) | JobState::OutOfOrder => Err(Setback::Unavailable(NotServing)),
        }
    }
}
