//! Non-blocking I/O on an established TLS connection to a client or peer.
//!
//! rustls performs no I/O itself, so this module moves data between it and the socket. A write succeeds only once the
//! socket has accepted all of the resulting ciphertext. Data buffered in rustls therefore still counts as unwritten for
//! the caller, and the limits for slow clients work as they do without TLS.

use crate::net::socket::Socket;
use rustls::Connection;
use std::cell::RefCell;
use std::io::{self, BufRead, IoSlice, Write};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, ReadBuf};

/// Maximum number of bytes per socket read, about two maximum-size TLS records.
const READ_BYTES: usize = 32 << 10;

thread_local! {
    /// Buffer for ciphertext on its way from a socket to rustls. It is allocated only on threads that serve TLS
    /// connections.
    static SEALED: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES]);
}

/// A TCP socket and its established TLS session.
pub struct Encrypted {
    pub(in crate::net) stream: Socket,
    session: Connection,
    /// Ciphertext that was read from the socket but not yet passed to rustls, because the caller's buffer was full.
    ahead: Vec<u8>,
    /// Whether the last read filled the caller's buffer. If so, rustls may hold more plaintext even though the socket
    /// is not readable.
    may_have_more: bool,
    /// Whether the end of the stream has been reached.
    is_over: bool,
    /// Number of plaintext bytes that rustls has accepted but whose ciphertext has not been fully written.
    taken: usize,
    /// Whether the socket has accepted data since the last call to `has_moved`.
    has_moved: bool,
}

impl Encrypted {
    /// Wraps a socket and a session whose handshake is complete.
    pub fn new(stream: Socket, session: Connection) -> Encrypted {
        // The session may already hold data that arrived with the end of the handshake.
        let may_have_more = true;
        Encrypted { stream, session, ahead: Vec::new(), may_have_more, is_over: false, taken: 0, has_moved: false }
    }

    /// Returns the underlying socket.
    pub fn stream(&self) -> &Socket {
        &self.stream
    }

    /// Returns the TLS session.
    pub fn session(&self) -> &Connection {
        &self.session
    }

    /// Polls for read readiness. Returns `Ready` immediately if data may already be buffered.
    pub fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.may_have_more || !self.ahead.is_empty() {
            true => Poll::Ready(Ok(())),
            false => self.stream.poll_read_ready(context),
        }
    }

    /// Encrypts and writes without blocking. After `WouldBlock`, the next call must start with the same bytes, though
    /// it may append more.
    pub fn try_write(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        if self.taken == 0 {
            self.taken = self.session.writer().write_vectored(slices)?;
        }
        self.flush()?;
        Ok(std::mem::take(&mut self.taken))
    }

    /// Returns the number of bytes at the start of the next write that the peer may already have received, because the
    /// previous write was only partly sent.
    pub fn begun(&self) -> usize {
        self.taken
    }

    /// Reads plaintext without blocking. Returns 0 at end of stream, or `WouldBlock` if no data is available.
    pub fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let mut buffer = ReadBuf::new(bytes);
        let read = self.read(&mut buffer, |stream, sealed| match stream.try_read(sealed.initialize_unfilled()) {
            Ok(length) => {
                sealed.advance(length);
                Poll::Ready(Ok(()))
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
            Err(error) => Poll::Ready(Err(error)),
        });
        match read {
            Poll::Ready(read) => read.map(|()| buffer.filled().len()),
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    /// Returns `true` if the socket has accepted any bytes since the last call.
    pub fn has_moved(&mut self) -> bool {
        std::mem::take(&mut self.has_moved)
    }

    fn flush(&mut self) -> io::Result<()> {
        while self.session.wants_write() {
            self.session.write_tls(&mut self.stream)?;
            self.has_moved = true;
        }
        Ok(())
    }

    /// Moves decrypted bytes from rustls into `buffer`.
    fn take_plain(&mut self, buffer: &mut ReadBuf<'_>) -> io::Result<()> {
        let mut reader = self.session.reader();
        while buffer.remaining() > 0 {
            let length = match reader.fill_buf() {
                Ok([]) => {
                    self.is_over = true;
                    break;
                }
                Ok(plain) => {
                    let length = plain.len().min(buffer.remaining());
                    buffer.put_slice(&plain[..length]);
                    length
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            };
            reader.consume(length);
        }
        self.may_have_more = buffer.remaining() == 0;
        Ok(())
    }

    /// Decrypts `sealed` into `buffer` until the buffer is full, and saves the remaining ciphertext in `ahead`.
    fn open(&mut self, mut sealed: &[u8], buffer: &mut ReadBuf<'_>) -> io::Result<()> {
        while !sealed.is_empty() && !self.is_over {
            if buffer.remaining() == 0 {
                self.ahead.extend_from_slice(sealed);
                return Ok(());
            }
            if self.session.read_tls(&mut sealed)? == 0 {
                return Ok(());
            }
            if let Err(error) = self.session.process_new_packets() {
                // Try to send the alert that rustls has queued. The connection fails either way.
                let _ = self.flush();
                return Err(io::Error::new(io::ErrorKind::InvalidData, error));
            }
            self.take_plain(buffer)?;
        }
        Ok(())
    }

    /// Fills `buffer` with plaintext, calling `receive` to read ciphertext from the socket. `Ready` with no new bytes
    /// means end of stream.
    ///
    /// A close without `close_notify` is accepted. Requests carry their own lengths, so truncation cannot go unnoticed.
    fn read(
        &mut self,
        buffer: &mut ReadBuf<'_>,
        mut receive: impl FnMut(&mut Socket, &mut ReadBuf<'_>) -> Poll<io::Result<()>>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        self.take_plain(buffer)?;
        let ahead = std::mem::take(&mut self.ahead);
        self.open(&ahead, buffer)?;
        while buffer.filled().len() == before && !self.is_over {
            let read = SEALED.with_borrow_mut(|sealed| {
                let mut sealed = ReadBuf::new(sealed);
                std::task::ready!(receive(&mut self.stream, &mut sealed))?;
                match sealed.filled() {
                    [] => self.is_over = true,
                    sealed => self.open(sealed, buffer)?,
                }
                Poll::Ready(io::Result::Ok(()))
            });
            std::task::ready!(read)?;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Encrypted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.read(buffer, |stream, sealed| stream.poll_read(context, sealed))
    }
}

/// Sends `close_notify` however the connection ends. Without it, a client would treat its last reply as truncated.
impl Drop for Encrypted {
    fn drop(&mut self) {
        self.session.send_close_notify();
        // Best effort: the alert is lost if the client has stopped reading.
        let _ = self.flush();
    }
}
