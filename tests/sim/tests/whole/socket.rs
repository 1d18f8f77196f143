//! Simulated sockets. Each direction of a connection is a bounded pipe.
//!
//! ```text
//! write ─► unsent ─► in transit ─► arrived ─► read
//!                 └─ links.rs ──┘
//! ```
//!
//! A client's bytes arrive at once, so that the time of its request is the time that the cluster took.

use dcache_node_io::net::socket::{Socket, VirtualSocket};
use dcache_node_io::net::stream::Stream;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// The bytes that one direction buffers, in the sender and the receiver together.
const CAPACITY: usize = 256 << 10;

/// One end of a connection. Dropping it closes the connection.
pub struct SimSocket {
    pub incoming: Arc<Pipe>,
    pub outgoing: Arc<Pipe>,
}

/// One direction of a connection.
#[derive(Default)]
pub struct Pipe(Mutex<PipeState>);

#[derive(Default)]
struct PipeState {
    /// Whether the bytes cross the network. Otherwise they arrive as they are written.
    is_remote: bool,
    unsent: Vec<u8>,
    in_transit: usize,
    arrived: Vec<u8>,

    /// Whether the writer has ended the stream, and whether that end has arrived.
    is_shut_down: bool,
    has_ended: bool,
    discards_on_close: bool,
    is_reader_gone: bool,
    is_reset: bool,

    reader: Option<Waker>,
    writer: Option<Waker>,
    carrier: Option<Waker>,
}

impl SimSocket {
    /// Returns the ends of a connection between a client and its node.
    pub fn local_pair() -> [SimSocket; 2] {
        SimSocket::pair(false)
    }

    /// Returns the ends of a connection between two nodes. Each of its pipes needs a task that carries its segments.
    pub fn remote_pair() -> [SimSocket; 2] {
        SimSocket::pair(true)
    }

    pub fn into_stream(self) -> Stream {
        Stream::Plain(Socket::Virtual(Box::new(self)))
    }

    /// Returns whether the other end has closed the connection. Its last bytes may still be unread.
    pub fn is_closed(&self) -> bool {
        let incoming = self.incoming.0.lock();
        incoming.has_ended || incoming.is_reset
    }

    /// Appends the bytes that have arrived to `buffer`.
    pub fn read_arrived(&self, buffer: &mut Vec<u8>) {
        let mut incoming = self.incoming.0.lock();

        buffer.append(&mut incoming.arrived);
        wake(&mut incoming.writer);
    }

    fn pair(is_remote: bool) -> [SimSocket; 2] {
        let [one, other] = [(); 2].map(|()| Arc::new(Pipe(Mutex::new(PipeState { is_remote, ..Default::default() }))));

        [SimSocket { incoming: one.clone(), outgoing: other.clone() }, SimSocket { incoming: other, outgoing: one }]
    }
}

impl VirtualSocket for SimSocket {
    fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut pipe = self.incoming.0.lock();
        if !pipe.arrived.is_empty() || pipe.has_ended || pipe.is_reset {
            return Poll::Ready(());
        }

        pipe.reader = Some(context.waker().clone());
        Poll::Pending
    }

    fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut pipe = self.outgoing.0.lock();
        if pipe.space() > 0 || pipe.is_broken() {
            return Poll::Ready(());
        }

        pipe.writer = Some(context.waker().clone());
        Poll::Pending
    }

    fn try_read(&self, bytes: &mut [u8]) -> io::Result<usize> {
        let mut pipe = self.incoming.0.lock();
        if pipe.arrived.is_empty() && !pipe.has_ended {
            return Err(if pipe.is_reset { io::ErrorKind::ConnectionReset } else { io::ErrorKind::WouldBlock }.into());
        }

        let length = bytes.len().min(pipe.arrived.len());
        bytes[..length].copy_from_slice(&pipe.arrived[..length]);
        pipe.arrived.drain(..length);

        wake(&mut pipe.writer);
        Ok(length)
    }

    fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let pipe = &mut *self.outgoing.0.lock();
        if pipe.is_broken() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }

        let space = pipe.space();
        if space == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }

        let (buffer, receiver) = match pipe.is_remote {
            true => (&mut pipe.unsent, &mut pipe.carrier),
            false => (&mut pipe.arrived, &mut pipe.reader),
        };
        let mut written = 0;
        for slice in slices {
            let length = slice.len().min(space - written);
            buffer.extend_from_slice(&slice[..length]);
            written += length;
        }

        wake(receiver);
        Ok(written)
    }

    fn unread_bytes(&self) -> usize {
        self.incoming.0.lock().arrived.len()
    }

    fn shut_down(&self) {
        self.outgoing.shut_down();
    }

    fn discard_on_close(&self) {
        self.outgoing.0.lock().discards_on_close = true;
    }

    fn addresses(&self) -> [String; 2] {
        ["client:1".into(), "node:1".into()]
    }
}

impl Drop for SimSocket {
    fn drop(&mut self) {
        self.outgoing.shut_down();
        self.incoming.close_reader();
    }
}

impl Pipe {
    /// Waits until there are bytes to send, or the stream has no more.
    pub async fn until_sendable(&self) {
        poll_fn(|context| {
            let mut pipe = self.0.lock();
            if !pipe.unsent.is_empty() || pipe.is_broken() {
                return Poll::Ready(());
            }

            pipe.carrier = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Starts the transit of the unsent bytes, and returns them. No bytes stand for the end of the stream.
    pub fn take_segment(&self) -> Vec<u8> {
        let mut pipe = self.0.lock();
        assert_eq!(pipe.in_transit, 0, "one segment is in transit at a time");

        pipe.in_transit = pipe.unsent.len();
        std::mem::take(&mut pipe.unsent)
    }

    /// Ends the transit of `segment`. Returns `false` if no more segments can follow.
    pub fn deliver(&self, segment: &[u8]) -> bool {
        let mut pipe = self.0.lock();
        pipe.in_transit = 0;
        pipe.is_reset |= pipe.is_reader_gone;

        if !pipe.is_reset {
            pipe.arrived.extend_from_slice(segment);
            pipe.has_ended = segment.is_empty();
        }

        wake(&mut pipe.reader);
        wake(&mut pipe.writer);
        !pipe.is_reset && !pipe.has_ended
    }

    /// Returns whether the writer has closed its socket, and wants no lost bytes to be retransmitted.
    pub fn is_discarded(&self) -> bool {
        let pipe = self.0.lock();
        pipe.is_shut_down && pipe.discards_on_close
    }

    /// Ends the stream after the bytes that have been written.
    pub fn shut_down(&self) {
        let mut pipe = self.0.lock();
        pipe.is_shut_down = true;
        pipe.has_ended |= !pipe.is_remote;

        wake(&mut pipe.carrier);
        wake(&mut pipe.reader);
    }

    /// Makes the next bytes that arrive reset the pipe.
    pub fn close_reader(&self) {
        let mut pipe = self.0.lock();
        pipe.is_reader_gone = true;
        pipe.is_reset |= !pipe.is_remote;
        pipe.arrived.clear();

        wake(&mut pipe.writer);
    }

    /// Fails both ends, and drops the bytes that have not arrived.
    pub fn reset(&self) {
        let mut pipe = self.0.lock();
        pipe.is_reset = true;
        pipe.unsent.clear();

        wake(&mut pipe.carrier);
        wake(&mut pipe.reader);
        wake(&mut pipe.writer);
    }
}

impl PipeState {
    fn space(&self) -> usize {
        CAPACITY - self.unsent.len() - self.in_transit - self.arrived.len()
    }

    fn is_broken(&self) -> bool {
        self.is_shut_down || self.is_reset
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}
