//! A client or peer connection, with or without TLS, behind one interface.
//!
//! The overhead for an unencrypted connection is one branch per call. A Unix socket is held in a `TcpStream` too,
//! because it needs the same system calls. Only its addresses and TCP options differ.

use crate::event_loop::LoopSocket;
use crate::net::socket::{Socket, ZEROED_BYTES_MAX};
use crate::net::tls::common_name;
use crate::net::tls::encrypted::Encrypted;
use crate::net::tls::links::peer_of;
use dcache_protocol::NodeId;
use rustls::Connection;
use std::future::poll_fn;
use std::io::{self, IoSlice, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf, Ready};
use tokio::net::TcpStream;

/// A connection that is either unencrypted or protected by TLS.
pub enum Stream {
    /// An unencrypted connection.
    Plain(Socket),
    /// A TLS connection.
    Tls(Box<Encrypted>),
}

/// An accepted connection that is being moved to another thread. Its TLS handshake, if any, is complete.
pub struct Incoming {
    /// The socket, which is not registered with any runtime.
    pub stream: std::net::TcpStream,
    /// The TLS session, or `None` if the connection is unencrypted.
    pub session: Option<Box<Connection>>,
}

impl Incoming {
    /// Wraps an unencrypted connection.
    pub fn plain(stream: std::net::TcpStream) -> Incoming {
        Incoming { stream, session: None }
    }

    /// Sends a final message and closes the connection. The message is lost if the socket does not accept it
    /// immediately.
    pub fn refuse(mut self, words: &[u8]) {
        let _ = match self.session {
            None => io::Write::write_all(&mut self.stream, words),
            Some(mut session) => {
                let result = io::Write::write_all(&mut session.writer(), words);
                session.send_close_notify();
                result.and_then(|()| session.write_tls(&mut self.stream).map(drop))
            }
        };
    }
}

impl Stream {
    /// Registers the connection with the current tokio runtime.
    pub fn new(incoming: Incoming) -> io::Result<Stream> {
        Ok(Stream::of(Socket::Tokio(TcpStream::from_std(incoming.stream)?), incoming.session))
    }

    /// Registers the connection for the running task of a worker.
    pub(crate) fn on_worker(incoming: Incoming) -> io::Result<Stream> {
        Ok(Stream::of(Socket::Worker(LoopSocket::new(incoming.stream)?), incoming.session))
    }

    /// Moves the connection from its tokio runtime to the running task of a worker.
    pub(crate) fn move_to_worker(&mut self) -> io::Result<()> {
        match self {
            Stream::Plain(socket) => socket.move_to_worker(),
            Stream::Tls(encrypted) => encrypted.stream.move_to_worker(),
        }
    }

    fn of(socket: Socket, session: Option<Box<Connection>>) -> Stream {
        match session {
            None => Stream::Plain(socket),
            Some(session) => Stream::Tls(Box::new(Encrypted::new(socket, *session))),
        }
    }

    /// Returns the underlying socket.
    pub fn stream(&self) -> &Socket {
        match self {
            Stream::Plain(stream) => stream,
            Stream::Tls(encrypted) => encrypted.stream(),
        }
    }

    /// See [`Socket::addresses`].
    pub fn addresses(&self) -> [String; 2] {
        self.stream().addresses()
    }

    /// Returns `true` if the connection uses TLS.
    pub fn is_encrypted(&self) -> bool {
        matches!(self, Stream::Tls(_))
    }

    /// Returns the common name in the client's certificate, if it presented one.
    pub fn common_name(&self) -> Option<String> {
        let Stream::Tls(encrypted) = self else { return None };
        common_name(encrypted.session().peer_certificates()?.first()?)
    }

    /// Returns the node ID in the peer's certificate, if it presented one.
    pub fn node(&self) -> Option<NodeId> {
        let Stream::Tls(encrypted) = self else { return None };
        peer_of(encrypted.session())
    }

    /// Polls for read readiness, including data that the TLS layer has already buffered.
    pub fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Stream::Plain(stream) => stream.poll_read_ready(context),
            Stream::Tls(encrypted) => encrypted.poll_read_ready(context),
        }
    }

    /// Polls for the readiness states in `interest`. Only one task at a time may call this.
    pub fn poll_ready(&self, interest: Interest, context: &mut Context<'_>) -> Poll<io::Result<Ready>> {
        let mut is_ready = Ready::EMPTY;
        if interest.is_readable() && self.poll_read_ready(context)?.is_ready() {
            is_ready |= Ready::READABLE;
        }
        if interest.is_writable() && self.stream().poll_write_ready(context)?.is_ready() {
            is_ready |= Ready::WRITABLE;
        }
        if is_ready.is_empty() { Poll::Pending } else { Poll::Ready(Ok(is_ready)) }
    }

    /// Waits for any of the readiness states in `interest`.
    pub async fn ready(&self, interest: Interest) -> io::Result<Ready> {
        poll_fn(|context| self.poll_ready(interest, context)).await
    }

    /// Reads without blocking. Returns 0 at end of stream.
    pub fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Plain(stream) => stream.try_read(bytes),
            Stream::Tls(encrypted) => encrypted.try_read(bytes),
        }
    }

    /// Appends to the spare capacity of `bytes` without blocking. Returns 0 at end of stream.
    pub fn try_append(&mut self, bytes: &mut Vec<u8>) -> io::Result<usize> {
        if let Stream::Plain(Socket::Worker(socket)) = self {
            return socket.try_append(bytes);
        }

        let start = bytes.len();
        bytes.resize(bytes.capacity().min(start + ZEROED_BYTES_MAX), 0);
        let read = self.try_read(&mut bytes[start..]);
        bytes.truncate(start + read.as_ref().map_or(0, |length| *length));
        read
    }

    /// Writes without blocking. After `WouldBlock`, the next write must start with the same bytes.
    pub fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Plain(stream) => stream.write(bytes),
            Stream::Tls(encrypted) => encrypted.try_write(&[IoSlice::new(bytes)]),
        }
    }

    /// Makes the next write on a worker ask the kernel, even if no event has arrived.
    pub(crate) fn assume_writable(&mut self) {
        let socket = match self {
            Stream::Plain(socket) => socket,
            Stream::Tls(encrypted) => &mut encrypted.stream,
        };
        if let Socket::Worker(socket) = socket {
            socket.assume_writable();
        }
    }

    /// Writes several buffers without blocking. The retry rule of [`Stream::try_write`] applies.
    pub fn try_write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Stream::Plain(stream) => stream.write_vectored(slices),
            Stream::Tls(encrypted) => encrypted.try_write(slices),
        }
    }

    /// Returns the number of bytes at the start of the next write that the peer may already have received. It is
    /// nonzero only after a TLS write returned `WouldBlock`.
    pub fn begun(&self) -> usize {
        match self {
            Stream::Plain(_) => 0,
            Stream::Tls(encrypted) => encrypted.begun(),
        }
    }

    /// Returns `true` if the socket has accepted TLS data since the last call. A TLS write can make progress and still
    /// return `WouldBlock`.
    pub fn has_moved(&mut self) -> bool {
        match self {
            Stream::Plain(_) => false,
            Stream::Tls(encrypted) => encrypted.has_moved(),
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut *self {
            Stream::Plain(stream) => stream.poll_read(context, buffer),
            Stream::Tls(encrypted) => Pin::new(&mut **encrypted).poll_read(context, buffer),
        }
    }
}

/// Writes go directly to the socket, so flushing does nothing.
impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.stream().poll_write_ready(context))?;
            match self.try_write(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Stream::Plain(stream) => Poll::Ready(stream.shut_down()),
            // `close_notify` is sent when the stream is dropped.
            Stream::Tls(_) => Poll::Ready(Ok(())),
        }
    }
}
