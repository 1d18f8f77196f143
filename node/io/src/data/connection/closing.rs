//! The end of a connection: finishes the work that has been accepted, whether or not the client is still there.

use super::overflow::Overflow;
use super::{BUFFER_POLL_INTERVAL, Connection, ConnectionEvent, NextWait, OVERFLOW_AFTER, WRITE_STALL_OVER_BOUND};
use crate::event_loop::timeout;
use std::future::poll_fn;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

/// Time allowed for a client to read its remaining replies during shutdown.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);

impl Connection {
    /// Writes the ready replies. While the node sheds its clients, ends the connection with the last of them.
    #[inline]
    pub(super) fn write_replies(&mut self) -> io::Result<()> {
        if self.shared.is_shedding.load(Relaxed) && self.may_shed { self.write_and_close() } else { self.write() }
    }

    /// The reply and the end of the stream share one TCP segment. The client therefore finds the connection closed
    /// before it sends its next request, and reconnects without an error.
    #[cold]
    fn write_and_close(&mut self) -> io::Result<()> {
        let is_between_requests = self.outbox.ready_bytes() > 0
            && self.input.is_empty()
            && !self.session.has_unfinished_work()
            && !self.session.is_in_transaction();
        if !is_between_requests || self.stream.stream().set_cork(true).is_err() {
            return self.write();
        }
        self.write()?;
        let socket = self.stream.stream();
        self.outbox.is_cut |= self.outbox.is_empty();
        if self.outbox.is_empty() { socket.shut_down() } else { socket.set_cork(false) }
    }

    /// Runs the requests that were received from a client that has gone, and discards their replies.
    pub(super) async fn run_accepted(&mut self) {
        self.is_gone = true;
        // Nothing is written, so nothing can fail.
        let _ = self.drain().await;
    }

    /// Completes and writes the outstanding replies during shutdown, for at most `FINISH_TIMEOUT`.
    pub(super) async fn finish(&mut self) -> io::Result<()> {
        self.session.close();
        timeout(FINISH_TIMEOUT, self.drain()).await.unwrap_or(Ok(()))
    }

    /// Runs the buffered requests that the session still accepts, until all replies are written.
    async fn drain(&mut self) -> io::Result<()> {
        while !self.outbox.is_cut {
            if self.is_gone {
                self.abandon_blocking_command();
            }
            self.settle();
            self.abandon_blocking_command();

            self.waits = false;
            let next_wait = self.process_buffered();
            self.gathers_until = None;
            self.write()?;

            if next_wait != NextWait::Unblock && self.outbox.is_empty() {
                break;
            }
            self.pause(NextWait::Close).await?;
        }
        Ok(())
    }

    /// Ends a blocking command. The requests behind it never run.
    fn abandon_blocking_command(&mut self) {
        if self.outbox.is_waiting() {
            self.outbox.give_up_waiting();
            self.session.close();
        }
    }

    /// Waits briefly for the next event.
    async fn pause(&mut self, next_wait: NextWait) -> io::Result<ConnectionEvent> {
        self.update_account();
        self.outbox.give_up_unconfirmed(&self.shared.core);
        let event = poll_fn(|context| self.poll_event(next_wait, true, context));
        timeout(BUFFER_POLL_INTERVAL, event).await.unwrap_or(Ok(ConnectionEvent::Notified))
    }

    /// Fails the remaining requests of a client that has filled both of its buffers, and then closes the connection.
    pub(super) async fn reject_rest(&mut self) -> io::Result<()> {
        self.session.close();
        self.is_overflowing = true;
        let mut overflow = Overflow::new(self.listener_kind, &self.session, &self.input[self.input_start..]);

        loop {
            self.settle();
            self.waits = false;
            let is_discarding = !self.session.has_unfinished_work();
            if is_discarding {
                let length = overflow.discard(&self.input[self.input_start..]);
                self.consume_input(length);
            } else {
                self.process_buffered();
            }

            self.write()?;
            while is_discarding && self.outbox.is_empty() && !self.outbox.is_cut {
                if overflow.is_answered() {
                    // Closing a socket with unread input resets it, and the client would lose its last replies.
                    if self.expects_input() {
                        break;
                    }

                    self.cut(&self.shared.cut.stalled, "its pipeline exceeded the buffer limits");
                    return Ok(());
                }
                overflow.write_errors(self.outbox.tail(&self.worker.spares));
                self.write()?;
            }

            if (self.progress_at.elapsed() > WRITE_STALL_OVER_BOUND && self.is_waiting)
                || self.outbox.is_cut
                || self.session.is_killed()
            {
                self.cut(&self.shared.cut.stalled, "it did not read its replies in time");
                return Ok(());
            }

            let was_empty = self.input.is_empty();
            let reads = is_discarding && !self.is_at_end;
            let event = self.pause(if reads { NextWait::Read } else { NextWait::Close }).await?;
            if matches!(event, ConnectionEvent::Read(_)) {
                self.read_at = Instant::now();
            }

            match event {
                ConnectionEvent::Read(0) => self.is_at_end = true,
                ConnectionEvent::Read(length) if was_empty => {
                    self.input.extend_from_slice(&self.worker.scratch.borrow().input[..length])
                }
                _ => {}
            }
        }
    }

    /// Returns whether the socket has unread bytes, or the rest of a request is probably on its way.
    fn expects_input(&self) -> bool {
        let has_unread_bytes = self.stream.stream().unread_bytes().is_ok_and(|length| length > 0);
        let is_within_request = !self.input.is_empty() && self.read_at.elapsed() < OVERFLOW_AFTER;

        !self.is_at_end && (has_unread_bytes || is_within_request)
    }
}
