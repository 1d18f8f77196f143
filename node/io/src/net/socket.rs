//! A socket that is driven by a worker's event loop, by tokio in the control plane, or by the simulator.

use crate::event_loop::LoopSocket;
use crate::sys::{os, sockets};
use dcache_protocol::FailureTimeout;
use socket2::SockRef;
use std::io::{self, IoSlice, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd};
use std::task::{Context, Poll, ready};
use std::time::Duration;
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
    /// A socket on a simulated network.
    Virtual(Box<dyn VirtualSocket>),
}

/// One end of a connection that the kernel does not carry. The methods are those of [`Socket`].
#[allow(missing_docs, reason = "see `Socket`")]
pub trait VirtualSocket: Send + Sync {
    fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<()>;
    fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<()>;
    fn try_read(&self, bytes: &mut [u8]) -> io::Result<usize>;
    fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize>;
    fn unread_bytes(&self) -> usize;
    fn shut_down(&self);
    fn discard_on_close(&self);
    fn addresses(&self) -> [String; 2];
}

/// The implementation of a socket's options.
enum Backend<'a> {
    Kernel(BorrowedFd<'a>),
    Virtual(&'a dyn VirtualSocket),
}

impl Socket {
    /// Polls until a read may succeed.
    #[inline]
    pub fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Socket::Worker(socket) => socket.poll_read_ready(context).map(Ok),
            Socket::Tokio(socket) => socket.poll_read_ready(context),
            Socket::Virtual(socket) => socket.poll_read_ready(context).map(Ok),
        }
    }

    /// Polls until a write may succeed.
    pub fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Socket::Worker(socket) => socket.poll_write_ready(context).map(Ok),
            Socket::Tokio(socket) => socket.poll_write_ready(context),
            Socket::Virtual(socket) => socket.poll_write_ready(context).map(Ok),
        }
    }

    /// Reads without blocking. Returns 0 at end of stream.
    #[inline]
    pub fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match self {
            Socket::Worker(socket) => socket.try_read(bytes),
            Socket::Tokio(socket) => socket.try_read(bytes),
            Socket::Virtual(socket) => socket.try_read(bytes),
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

    /// Returns the number of bytes that have arrived and have not been read.
    pub fn unread_bytes(&self) -> io::Result<usize> {
        match self.backend() {
            Backend::Kernel(socket) => Ok(rustix::io::ioctl_fionread(socket)? as usize),
            Backend::Virtual(socket) => Ok(socket.unread_bytes()),
        }
    }

    /// Ends the outgoing stream after the bytes that have been written.
    pub fn shut_down(&self) -> io::Result<()> {
        match self.backend() {
            Backend::Kernel(socket) => SockRef::from(&socket).shutdown(Shutdown::Write)?,
            Backend::Virtual(socket) => socket.shut_down(),
        }
        Ok(())
    }

    /// Drops unacknowledged data when the connection is closed, instead of retransmitting it.
    pub fn discard_on_close(&self) -> io::Result<()> {
        match self.backend() {
            Backend::Kernel(socket) => SockRef::from(&socket).set_linger(Some(Duration::ZERO))?,
            Backend::Virtual(socket) => socket.discard_on_close(),
        }
        Ok(())
    }

    /// Holds back partial TCP segments, or sends them.
    pub fn set_cork(&self, is_on: bool) -> io::Result<()> {
        match self.backend() {
            Backend::Kernel(socket) => os::set_cork(&SockRef::from(&socket), is_on),
            Backend::Virtual(_) => Ok(()),
        }
    }

    /// Sets the options of a peer connection ([`sockets::tune_link`]).
    pub fn tune_link(&self, timeout: FailureTimeout) -> io::Result<()> {
        match self.backend() {
            Backend::Kernel(socket) => sockets::tune_link(&socket, timeout),
            Backend::Virtual(_) => Ok(()),
        }
    }

    /// Returns the remote and the local address. As in Redis, both are `PATH:0` for a Unix socket.
    pub fn addresses(&self) -> [String; 2] {
        let descriptor = match self.backend() {
            Backend::Kernel(descriptor) => descriptor,
            Backend::Virtual(socket) => return socket.addresses(),
        };

        let socket = SockRef::from(&descriptor);
        let local = socket.local_addr().ok();
        let path = local.as_ref().and_then(|local| Some(format!("{}:0", local.as_pathname()?.display())));
        [socket.peer_addr().ok(), local]
            .map(|address| path.clone().or_else(|| Some(address?.as_socket()?.to_string())).unwrap_or_default())
    }

    /// Moves the socket from its tokio runtime to the running task of a worker.
    pub(super) fn move_to_worker(&mut self) -> io::Result<()> {
        if let Socket::Tokio(socket) = self {
            *self = Socket::Worker(LoopSocket::new(socket.as_fd().try_clone_to_owned()?.into())?);
        }
        Ok(())
    }

    fn backend(&self) -> Backend<'_> {
        match self {
            Socket::Worker(socket) => Backend::Kernel(socket.as_fd()),
            Socket::Tokio(socket) => Backend::Kernel(socket.as_fd()),
            Socket::Virtual(socket) => Backend::Virtual(socket.as_ref()),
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
            (Socket::Virtual(socket), _) => socket.try_write(slices),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
