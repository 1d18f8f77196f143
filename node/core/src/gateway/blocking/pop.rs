//! Pops from the first key with data, among keys of several nodes.
//!
//! ```text
//! the first key's owner ─► all other owners ─► the owners of earlier keys, again ─► the candidate's owner
//!   may pop                  find a candidate    confirm that these are empty         pops
//! ```
//!
//! The earlier keys are confirmed after the candidate was seen. Otherwise a producer could fill both meanwhile, and its
//! less urgent element would be popped first. An owner's signal of the client's turn counts as having seen its key.
//!
//! If an earlier key has more elements than its older waiters will take, the client leaves the candidate and waits for them.

use super::{Answer, Attempt, Question, RETRY_INTERVAL, Setback, Share};
use dcache_protocol::level::ONE_SERVER;
use dcache_protocol::resp::parse::Args;

/// The earliest positions that owners have reported in one pass.
#[derive(Default)]
struct Found {
    /// The first key with data for this client.
    key: Option<usize>,
    /// The first key that will have data for it after older waiters.
    surplus: Option<usize>,
}

impl Attempt<'_> {
    pub(super) async fn pop(&mut self, shares: &[Share], args: Args<'_>) -> Result<Option<Vec<u8>>, Setback> {
        if self.peers.node.view().metadata.level < ONE_SERVER {
            return self.pop_in_runs(shares, args).await;
        }

        let all = Vec::from_iter(shares);
        let mut signalled = self.blocked.as_ref().map(|blocked| blocked.take_signals()).unwrap_or_default();

        loop {
            // The first key usually has the data, unless another owner has signalled.
            let asks_first_alone = signalled.is_empty() || signalled.contains(&shares[0].owner);
            let (first, others) = all.split_at(if asks_first_alone { 1 } else { all.len() });

            let mut found = Found::default();
            for owners in [first, others] {
                if let Some(reply) = self.find(owners, shares, args, &mut found).await? {
                    return Ok(Some(reply));
                }
            }
            let Some(mut candidate) = found.key else { return Ok(None) };

            let mut is_confirmed = !asks_first_alone && signalled.contains(&share_with(shares, candidate).owner);
            while !is_confirmed {
                let owner = share_with(shares, candidate).owner;
                let earlier = shares.iter().filter(|share| share.places[0] < candidate && share.owner != owner);

                if let Some(reply) = self.find(&Vec::from_iter(earlier), shares, args, &mut found).await? {
                    return Ok(Some(reply));
                }
                is_confirmed = found.key == Some(candidate);
                candidate = found.key.unwrap_or(candidate);
            }

            // The candidate's owner has not registered the client, so nothing would wake it if the surplus vanished.
            if found.surplus.is_some_and(|place| place < candidate)
                && let Some(blocked) = &mut self.blocked
            {
                blocked.retry_at = Some(self.peers.node.now() + RETRY_INTERVAL);
                return Ok(None);
            }

            if let Some(reply) = self.take(share_with(shares, candidate), candidate, args).await? {
                return Ok(Some(reply));
            }

            // Another client was faster, or an earlier key has been filled.
            signalled.clear();
        }
    }

    /// Asks `owners` for their first key with data, and adds their answers to `found`. The first key's owner pops if no
    /// other node has an earlier key, and its reply is returned.
    async fn find(
        &mut self,
        owners: &[&Share],
        shares: &[Share],
        args: Args<'_>,
        found: &mut Found,
    ) -> Result<Option<Vec<u8>>, Setback> {
        let command = self.peers.origin().command;
        let leading = shares[1].places[0];
        let questions = owners.iter().map(|share| {
            let takes = 0..if share.places[0] == 0 { leading } else { 0 };
            Question { share, request: share.request(command, args), consumes: !takes.is_empty(), takes: Some(takes) }
        });

        // Only the first answer can hold an element, so no setback of another hides one.
        for answer in self.ask(questions.collect()).await {
            let (earliest, place) = match answer? {
                Answer::Data(reply) => return Ok(Some(reply)),
                Answer::Ready(place) => (&mut found.key, place),
                Answer::Surplus(place) => (&mut found.surplus, place),
                Answer::Empty => continue,
            };
            *earliest = Some(earliest.map_or(place, |known| known.min(place)));
        }
        Ok(None)
    }

    /// Pops from the key at `place`, if it is still the first of its owner that has data.
    async fn take(&mut self, share: &Share, place: usize, args: Args<'_>) -> Result<Option<Vec<u8>>, Setback> {
        let at = share.places.partition_point(|other| *other < place);
        let request = share.request(self.peers.origin().command, args);

        match self.ask(vec![Question { share, request, takes: Some(at..at + 1), consumes: true }]).await.remove(0)? {
            Answer::Data(reply) => Ok(Some(reply)),
            Answer::Ready(_) | Answer::Surplus(_) | Answer::Empty => Ok(None),
        }
    }

    /// Tries each run of consecutive keys with one owner in turn, during an upgrade from nodes that cannot be polled.
    async fn pop_in_runs(&mut self, shares: &[Share], args: Args<'_>) -> Result<Option<Vec<u8>>, Setback> {
        let mut runs = Vec::new();
        for Share { owner, places } in shares {
            let consecutive = places.chunk_by(|one, next| one + 1 == *next);
            runs.extend(consecutive.map(|run| Share { owner: *owner, places: run.to_vec() }));
        }
        runs.sort_by_key(|run| run.places[0]);

        for share in &runs {
            let request = share.request(self.peers.origin().command, args);
            let question = Question { share, request, takes: None, consumes: true };

            if let Answer::Data(reply) = self.ask(vec![question]).await.remove(0)? {
                return Ok(Some(reply));
            }
        }
        Ok(None)
    }
}

fn share_with(shares: &[Share], place: usize) -> &Share {
    shares.iter().find(|share| share.places.binary_search(&place).is_ok()).expect("every key has an owner")
}
