//! A connection as whoever serves it reads and writes it, be it a client's or a link between nodes: the socket itself, or TLS on it.
//! A plain one pays one comparison a call.

use crate::net::tls::common_name;
use crate::net::tls::encrypted::Encrypted;
use crate::net::tls::links::peer_of;
use dcache_protocol::NodeId;
use rustls::Connection;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf, Ready};
use tokio::net::TcpStream;

pub enum Stream {
    Plain(TcpStream),
    Tls(Box<Encrypted>),
}

/// A connection on its way to another thread: with TLS, its handshake is done.
pub struct Incoming {
    pub stream: std::net::TcpStream,
    pub session: Option<Box<Connection>>,
}

impl Incoming {
    pub fn plain(stream: std::net::TcpStream) -> Incoming {
        Incoming { stream, session: None }
    }

    /// Says a last word and ends the connection. A client that does not take it at once is closed without.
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
    /// Of the runtime that calls this.
    pub fn new(incoming: Incoming) -> io::Result<Stream> {
        let stream = TcpStream::from_std(incoming.stream)?;
        Ok(match incoming.session {
            None => Stream::Plain(stream),
            Some(session) => Stream::Tls(Box::new(Encrypted::new(stream, *session))),
        })
    }

    pub fn stream(&self) -> &TcpStream {
        match self {
            Stream::Plain(stream) => stream,
            Stream::Tls(encrypted) => encrypted.stream(),
        }
    }

    pub fn is_encrypted(&self) -> bool {
        matches!(self, Stream::Tls(_))
    }

    /// The name in the certificate by which the client proved who it is.
    pub fn common_name(&self) -> Option<String> {
        let Stream::Tls(encrypted) = self else { return None };
        common_name(encrypted.session().peer_certificates()?.first()?)
    }

    /// The node that the other side of a link has proved to be.
    pub fn node(&self) -> Option<NodeId> {
        let Stream::Tls(encrypted) = self else { return None };
        peer_of(encrypted.session())
    }

    pub fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Stream::Plain(stream) => stream.poll_read_ready(context),
            Stream::Tls(encrypted) => encrypted.poll_read_ready(context),
        }
    }

    /// For what it is ready now, of what interests. One task at a time may ask.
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

    pub async fn ready(&self, interest: Interest) -> io::Result<Ready> {
        poll_fn(|context| self.poll_ready(interest, context)).await
    }

    /// 0: the other side sends nothing more.
    pub fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Plain(stream) => try_read(stream, bytes),
            Stream::Tls(encrypted) => encrypted.try_read(bytes),
        }
    }

    /// After `WouldBlock` the next write has to begin with the same bytes.
    pub fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Plain(stream) => stream.try_write(bytes),
            Stream::Tls(encrypted) => encrypted.try_write(&[IoSlice::new(bytes)]),
        }
    }

    /// As [`Stream::try_write`].
    pub fn try_write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Stream::Plain(stream) => stream.try_write_vectored(slices),
            Stream::Tls(encrypted) => encrypted.try_write(slices),
        }
    }

    /// How many bytes that the next write begins with the other side may have already.
    pub fn begun(&self) -> usize {
        match self {
            Stream::Plain(_) => 0,
            Stream::Tls(encrypted) => encrypted.begun(),
        }
    }

    /// Whether the client took bytes of a write that is not done: with TLS a write is done only as a whole.
    pub fn has_moved(&mut self) -> bool {
        match self {
            Stream::Plain(_) => false,
            Stream::Tls(encrypted) => encrypted.has_moved(),
        }
    }
}

/// A read that did not fill its buffer took all there was. Saying so to the runtime saves the system call that would find nothing; what
/// comes later is a new event, and the end of the stream stays one.
pub fn try_read(stream: &TcpStream, bytes: &mut [u8]) -> io::Result<usize> {
    let mut length = 0;
    let read = stream.try_io(Interest::READABLE, || {
        length = stream.try_read(bytes)?;
        if (1..bytes.len()).contains(&length) { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(length) }
    });
    if length > 0 { Ok(length) } else { read }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut *self {
            Stream::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Stream::Tls(encrypted) => Pin::new(&mut **encrypted).poll_read(context, buffer),
        }
    }
}

/// What is written is on its way at once; there is nothing to flush.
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

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Stream::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            // The end is told when it drops.
            Stream::Tls(_) => Poll::Ready(Ok(())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[tokio::test]
    async fn a_short_read_waits_for_the_next_bytes_and_misses_neither_them_nor_the_end() -> io::Result<()> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let mut other = std::net::TcpStream::connect(listener.local_addr()?)?;
        let mut stream = Stream::Plain(listener.accept().await?.0);
        let is_ready =
            |stream: &Stream| stream.poll_read_ready(&mut Context::from_waker(std::task::Waker::noop())).is_ready();
        other.write_all(b"abcdef")?;
        stream.ready(Interest::READABLE).await?;
        assert_eq!((stream.try_read(&mut [0; 4])?, is_ready(&stream)), (4, true));
        assert_eq!((stream.try_read(&mut [0; 4])?, is_ready(&stream)), (2, false));
        other.write_all(b"g")?;
        drop(other);
        for length in [1, 0] {
            tokio::time::timeout(std::time::Duration::from_secs(30), stream.ready(Interest::READABLE)).await??;
            assert_eq!(stream.try_read(&mut [0; 4])?, length);
        }
        Ok(())
    }
}
