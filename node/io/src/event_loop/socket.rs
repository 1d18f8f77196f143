//! A socket in the event loop.
//!
//! Events are edge-triggered and counted per task. An operation that would block remembers the count from before its
//! system call, and the socket is ready again once the count differs. No event can be lost in between, even if another
//! thread writes.
//!
//! `recv` and `send` bypass libc, whose wrappers spend two atomic operations per call on thread cancellation.

use super::{TaskHandle, poll_budget, with_current};
use mio::event::Event;
use mio::unix::SourceFd;
use mio::{Interest, Token};
use rustix::buffer::spare_capacity;
use rustix::net::{RecvFlags, SendFlags, recv, send};
use std::io::{self, IoSlice, Write};
use std::net::TcpStream;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::{Context, Poll};

/// A non-blocking socket. Any thread may write to it, but only the task that registered it may read from it or wait for
/// it, and that task reads no older socket afterwards.
pub struct LoopSocket {
    stream: TcpStream,
    task: Arc<TaskHandle>,
    /// The event counts at which the socket was last drained, and last full.
    drained_at: Option<u64>,
    full_at: Option<u64>,
}

/// The events of one task's sockets. Only the loop's thread changes them.
#[derive(Default)]
pub(super) struct Readiness {
    readable: AtomicU64,
    writable: AtomicU64,
    is_closed: AtomicBool,
}

impl Readiness {
    #[inline]
    pub fn record(&self, event: &Event) {
        let is_closed = event.is_read_closed() || event.is_write_closed() || event.is_error();
        if is_closed {
            self.is_closed.store(true, Relaxed);
        }
        for (count, is_ready) in [(&self.readable, event.is_readable()), (&self.writable, event.is_writable())] {
            count.store(count.load(Relaxed) + u64::from(is_ready || is_closed), Release);
        }
    }
}

impl LoopSocket {
    /// Registers a non-blocking socket for the running task. Closing the socket ends the registration.
    pub fn new(stream: TcpStream) -> io::Result<LoopSocket> {
        with_current(|event_loop| {
            let task = event_loop.tasks.borrow().slab[event_loop.running.get()].handle.clone();
            task.readiness.is_closed.store(false, Relaxed);
            let interest = Interest::READABLE | Interest::WRITABLE;
            let registry = event_loop.registry.as_ref().ok_or(io::ErrorKind::Unsupported)?;
            registry.register(&mut SourceFd(&stream.as_raw_fd()), Token(task.index), interest)?;
            Ok(LoopSocket { stream, task, drained_at: None, full_at: None })
        })
    }

    /// Polls until a read may succeed.
    #[inline]
    pub fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<()> {
        poll_event(&self.task.readiness.readable, self.drained_at, context)
    }

    /// Polls until a write may succeed.
    pub fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<()> {
        poll_event(&self.task.readiness.writable, self.full_at, context)
    }

    /// Reads without blocking. A read that does not fill its buffer has drained the socket, which saves the system call
    /// that would find nothing. The exception is an end of stream whose event has already arrived.
    #[inline]
    pub fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.read_with(bytes.len(), |stream| Ok(recv(stream, bytes, RecvFlags::empty())?.0))
    }

    /// Like [`LoopSocket::try_read`], but appends to `bytes` without zeroing its spare capacity first.
    pub fn try_append(&mut self, bytes: &mut Vec<u8>) -> io::Result<usize> {
        let spare = bytes.capacity() - bytes.len();
        debug_assert!(spare > 0, "an empty read would look like the end of the stream");

        self.read_with(spare, |stream| Ok(recv(stream, spare_capacity(bytes), RecvFlags::empty())?.0))
    }

    #[inline(always)]
    fn read_with(&mut self, capacity: usize, read: impl FnOnce(&TcpStream) -> io::Result<usize>) -> io::Result<usize> {
        let readiness = &self.task.readiness;
        let length = attempt(&readiness.readable, &mut self.drained_at, || read(&self.stream))?;
        if (1..capacity).contains(&length) && !readiness.is_closed.load(Relaxed) {
            self.drained_at = Some(readiness.readable.load(Relaxed));
        }
        super::count_received(length);
        Ok(length)
    }

    /// Makes the next write ask the kernel, even if no event has arrived.
    pub fn assume_writable(&mut self) {
        self.full_at = None;
    }

    /// Writes without blocking.
    #[inline]
    pub fn try_write(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        attempt(&self.task.readiness.writable, &mut self.full_at, || match slices {
            // `send` costs the kernel less than `writev`.
            [bytes] => Ok(send(&self.stream, bytes, SendFlags::empty())?),
            _ => self.stream.write_vectored(slices),
        })
    }
}

impl AsFd for LoopSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

#[inline]
fn poll_event(events: &AtomicU64, blocked_at: Option<u64>, context: &mut Context<'_>) -> Poll<()> {
    if blocked_at == Some(events.load(Relaxed)) { Poll::Pending } else { poll_budget(context) }
}

#[inline]
fn attempt(
    events: &AtomicU64,
    blocked_at: &mut Option<u64>,
    call: impl FnOnce() -> io::Result<usize>,
) -> io::Result<usize> {
    let count = Some(events.load(Acquire));
    if *blocked_at == count {
        return Err(io::ErrorKind::WouldBlock.into());
    }
    call().inspect_err(|error| *blocked_at = count.filter(|_| error.kind() == io::ErrorKind::WouldBlock))
}
