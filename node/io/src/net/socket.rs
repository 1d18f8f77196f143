//! A socket that is driven either by a worker's event loop or, in the control plane, by tokio.

use crate::event_loop::LoopSocket;
use std::io::{self, IoSlice, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::task::{Context, Poll, ready};
use tokio::io::ReadBuf;
use tokio::net::TcpStream;

/// Maximum number of bytes of an uninitialized buffer that are zeroed for one read.
pub(super) const ZEROED_BYTES_MAX: usize = 256 << 10;

/// A non-blocking TCP or Unix socket.
pub enum Socket {
    /// A socket of a worker.
    Worker(LoopSocket),
    /// A socket of a tokio runtime.
    Tokio(TcpStream),
}

impl Socket {
    /// Polls until a read may succeed.
    #[inline]
    pub fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Socket::Worker(socket) => socket.poll_read_ready(context).map(Ok),
            Socket::Tokio(socket) => socket.poll_read_ready(context),
        }
    }

    /// Polls until a write may succeed.
    pub fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Socket::Worker(socket) => socket.poll_write_ready(context).map(Ok),
            Socket::Tokio(socket) => socket.poll_write_ready(context),
        }
    }

    /// Reads without blocking. Returns 0 at end of stream.
    #[inline]
    pub fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match self {
            Socket::Worker(socket) => socket.try_read(bytes),
            Socket::Tokio(socket) => socket.try_read(bytes),
        }
    }

    /// Appends the next bytes to `buffer`, or none at end of stream.
    #[inline]
    pub fn poll_read(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            ready!(self.poll_read_ready(context))?;
            match self.try_read(buffer.initialize_unfilled_to(buffer.remaining().min(ZEROED_BYTES_MAX))) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read.map(|length| buffer.advance(length))),
            }
        }
    }
}

/// Writes fail with `WouldBlock` instead of waiting.
impl Write for Socket {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    #[inline]
    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match (self, slices) {
            (Socket::Worker(socket), _) => socket.try_write(slices),
            (Socket::Tokio(socket), [bytes]) => socket.try_write(bytes),
            (Socket::Tokio(socket), _) => socket.try_write_vectored(slices),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Socket::Worker(socket) => socket.as_fd(),
            Socket::Tokio(socket) => socket.as_fd(),
        }
    }
}
