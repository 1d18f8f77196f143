//! Blocked clients in a healthy cluster, which must be served exactly when one server would serve them.
//!
//! Several clients block one after the other. Another then sends a few units on their keys. One server serves the
//! oldest waiter that a unit has made ready before it runs the next unit, so there is only one right order.

use super::driver::{Checked, Client, Driver};
use super::features::Feature;
use super::model::Span;
use super::unit::{KeyId, Outcome, Unit};
use super::workload::LONG_BLOCK_TIMEOUT;
use crate::net::now;
use dcache_protocol::resp::value::Value;
use futures_util::future::join_all;
use std::time::Duration;
use tokio::time::sleep;

/// The time after which a blocking command in a healthy cluster has either returned or blocked.
pub const BLOCKED_AFTER: Duration = Duration::from_millis(60);

/// A unit that has run.
struct Finished<'a> {
    client: &'a Client,
    unit: &'a Unit,
    outcome: Outcome,
    span: Span,
}

impl Driver {
    /// Blocks a few new clients, and sends units on their keys through `writer`.
    pub async fn wake_waiters(&mut self, writer: &mut Client) -> Checked {
        let Some((waiting, units)) = self.workload.waiters_and_writes() else { return Ok(()) };
        let mut clients = Vec::new();
        for _ in &waiting {
            let Some(client) = Client::connect(&self.world, &[], self.version).await else { return Ok(()) };
            clients.push(client);
        }
        self.world.count_success(Feature::Waiters.counter());

        let world = &self.world.clone();
        let began = now();
        let waits = clients.iter_mut().zip(&waiting).zip(0..).map(|((client, unit), place)| async move {
            sleep(BLOCKED_AFTER * place).await;
            client.run(world, std::slice::from_ref(unit)).await
        });
        let pipeline_length = if world.random(0..2) == 0 { 1 } else { units.len() };
        let writes = async {
            sleep(BLOCKED_AFTER * waiting.len() as u32).await;

            let mut results = Vec::new();
            for pipeline in units.chunks(pipeline_length) {
                let (outcomes, span) = writer.run(world, pipeline).await;
                results.extend(outcomes.into_iter().map(|outcome| (outcome, span)));
            }
            (results, now() + BLOCKED_AFTER < began + LONG_BLOCK_TIMEOUT)
        };
        let (waited, (wrote, is_in_time)) = tokio::join!(join_all(waits), writes);

        if !is_in_time {
            self.oracle.give_up();
        }

        let waiters = clients.iter().zip(&waiting).zip(waited);
        let waiters = waiters.map(|((client, unit), (mut outcomes, span))| Finished {
            client,
            unit,
            outcome: outcomes.remove(0),
            span,
        });
        let writes =
            units.iter().zip(wrote).map(|(unit, (outcome, span))| Finished { client: writer, unit, outcome, span });

        let checked = self.check_service(waiters.collect(), writes.collect());
        checked.map_err(|violation| format!("waiters were served wrongly: {violation}"))
    }

    /// Checks the units in the order of one server.
    fn check_service(&mut self, waiters: Vec<Finished<'_>>, writes: Vec<Finished<'_>>) -> Checked {
        let mut blocked = Vec::new();
        for waiter in waiters {
            let arrival = Span { end: waiter.span.end.min(waiter.span.start + BLOCKED_AFTER), ..waiter.span };
            let has_blocked = waiter.span.end >= waiter.span.start + BLOCKED_AFTER;
            let has_failed = matches!(waiter.outcome, Outcome::Replied(Value::Error(_))) && !has_blocked;

            if has_failed {
                self.check_finished(&waiter)?;
            } else {
                let permits = self.permits();
                let context = self.context(waiter.client, waiter.unit, &waiter.outcome, arrival, &permits);
                self.oracle.admit_blocked_attempt(waiter.unit, context);

                blocked.push(waiter);
                self.serve_ready(&mut blocked, arrival, &[])?;
            }
        }

        for (at, write) in writes.iter().enumerate() {
            self.check_finished(write)?;
            self.serve_ready(&mut blocked, write.span, &writes[at + 1..])?;
        }

        blocked.iter().try_for_each(|waiter| self.check_finished(waiter))
    }

    /// Checks and removes the waiters that find data during `span`, oldest first. The `later` units follow.
    fn serve_ready(&mut self, blocked: &mut Vec<Finished<'_>>, span: Span, later: &[Finished<'_>]) -> Checked {
        let mut at = 0;
        while let Some(waiter) = blocked.get(at) {
            let permits = self.permits();
            let context = self.context(waiter.client, waiter.unit, &waiter.outcome, span, &permits);

            match self.oracle.finds_data(waiter.unit, context) {
                Some(true) => {
                    let waiter = blocked.remove(at);
                    if self.may_overtake_move(&waiter, blocked, later) || self.may_overtake_pop(&waiter, span, later) {
                        self.oracle.give_up();
                    }
                    self.check_finished(&Finished { span, ..waiter })?;

                    // A move may have made an older waiter ready.
                    at = 0;
                }
                Some(false) => at += 1,
                None => {
                    self.oracle.give_up();
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns whether `waiter` is a move, and one of the `later` units may have used its destination first. Only the source
    /// is held for it ("Blocking commands" in `clients.md`), and other `blocked` clients may pass the element on.
    fn may_overtake_move(&self, waiter: &Finished<'_>, blocked: &[Finished<'_>], later: &[Finished<'_>]) -> bool {
        let command = &waiter.unit.commands[0];
        if self.world.layout.nodes == 1 || !matches!(&*command[0], "BLMOVE" | "BRPOPLPUSH") {
            return false;
        }

        let uses = |unit: &Unit, name: &str| unit.keys.iter().any(|key| self.workload.keys[*key].name == name);
        let next = blocked.iter().filter(|other| uses(other.unit, &command[2]));
        let uses_destination_only = |unit: &Unit| uses(unit, &command[2]) && !uses(unit, &command[1]);
        let meets_next = |unit: &Unit| next.clone().any(|other| !other.unit.keys.is_disjoint(&unit.keys));

        let mut early = later.iter().filter(|write| write.span.start <= waiter.span.end);
        early.any(|write| uses_destination_only(write.unit) || meets_next(write.unit))
    }

    /// Returns whether `waiter` is a pop, and one of the `later` units may have filled an earlier key of it in the few round
    /// trips after the write that woke it at `woken` ("Blocking commands" in `clients.md`).
    fn may_overtake_pop(&self, waiter: &Finished<'_>, woken: Span, later: &[Finished<'_>]) -> bool {
        let is_pop = waiter.unit.commands[0][0].contains("POP") && waiter.unit.keys.len() > 1;
        let is_prompt = waiter.span.end < woken.end + BLOCKED_AFTER;
        let Outcome::Replied(Value::Array(reply)) = &waiter.outcome else { return false };

        let is_popped = |key: &KeyId| reply[0].as_bytes() == Some(self.workload.keys[*key].name.as_bytes());
        let mut early = later.iter().filter(|write| write.span.start <= waiter.span.end && write.unit.writes());
        let was_empty = |key: &KeyId| self.oracle.contents(*key) == Some(Value::Null);
        let is_filled_later = early.any(|write| write.unit.keys.iter().any(|key| is_popped(key) && was_empty(key)));

        self.world.layout.nodes > 1 && is_pop && is_prompt && is_filled_later
    }

    fn check_finished(&mut self, Finished { client, unit, outcome, span }: &Finished<'_>) -> Checked {
        self.note_outcome(client, unit, outcome)?;
        self.observers.expect_events(None, unit, &self.workload.keys);

        let permits = self.permits();
        self.oracle.check(unit, outcome, self.context(client, unit, outcome, *span, &permits))
    }
}
