//! A socket behind TLS, of a client or of a link between nodes, for a worker that reads and writes it without waiting.
//!
//! rustls does no I/O of its own: what the socket brings is given to it in pieces, and what it makes of replies is taken from it.
//! Replies count as written only once the socket has taken all that was made of them. So what lies in rustls is unread reply to
//! whoever writes, as it is without TLS, and bounds for slow clients hold.

use rustls::Connection;
use std::cell::RefCell;
use std::io::{self, BufRead, IoSlice, Write};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::TcpStream;

/// Bytes read from a socket at once: two records of the largest size.
const READ_BYTES: usize = 32 << 10;

thread_local! {
    /// What a socket brought just now, on its way to rustls. Threads without encrypted clients never make it.
    static SEALED: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES]);
}

pub struct Encrypted {
    stream: TcpStream,
    session: Connection,
    /// Read from the socket, and not given to rustls yet, as the reader had no more room.
    ahead: Vec<u8>,
    /// The last reader went away with its buffer full: there may be more to read without the socket telling.
    may_have_more: bool,
    /// The client sends nothing more.
    is_over: bool,
    /// Bytes of the writer that rustls took, and the socket not wholly yet.
    taken: usize,
    /// The socket took something since this was asked last.
    has_moved: bool,
}

impl Encrypted {
    /// `session` has its handshake behind it.
    pub fn new(stream: TcpStream, session: Connection) -> Encrypted {
        // Bytes that came with the end of the handshake are in the session already.
        let may_have_more = true;
        Encrypted { stream, session, ahead: Vec::new(), may_have_more, is_over: false, taken: 0, has_moved: false }
    }

    pub fn stream(&self) -> &TcpStream {
        &self.stream
    }

    pub fn session(&self) -> &Connection {
        &self.session
    }

    pub fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.may_have_more || !self.ahead.is_empty() {
            true => Poll::Ready(Ok(())),
            false => self.stream.poll_read_ready(context),
        }
    }

    /// Takes what the socket has room for. After `WouldBlock` the next call has to begin with the same bytes; there may be more.
    pub fn try_write(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        if self.taken == 0 {
            self.taken = self.session.writer().write_vectored(slices)?;
        }
        self.flush()?;
        Ok(std::mem::take(&mut self.taken))
    }

    /// How many bytes of the next call the other side may have already: they began to go out, and the socket did not take all.
    pub fn begun(&self) -> usize {
        self.taken
    }

    /// As `AsyncRead`, without waiting.
    pub fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let mut buffer = ReadBuf::new(bytes);
        let read = self.read(&mut buffer, |stream, sealed| {
            match crate::net::stream::try_read(stream, sealed.initialize_unfilled()) {
                Ok(length) => {
                    sealed.advance(length);
                    Poll::Ready(Ok(()))
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
                Err(error) => Poll::Ready(Err(error)),
            }
        });
        match read {
            Poll::Ready(read) => read.map(|()| buffer.filled().len()),
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    /// Whether the client took any bytes since the last call.
    pub fn has_moved(&mut self) -> bool {
        std::mem::take(&mut self.has_moved)
    }

    fn flush(&mut self) -> io::Result<()> {
        while self.session.wants_write() {
            self.session.write_tls(&mut Socket(&self.stream))?;
            self.has_moved = true;
        }
        Ok(())
    }

    /// Moves plain bytes that rustls has into `buffer`.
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

    /// Has rustls open `sealed`, as far as there is room in `buffer`; the rest is kept.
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
                // rustls has an alert for the client that says why; whether it arrives changes nothing here.
                let _ = self.flush();
                return Err(io::Error::new(io::ErrorKind::InvalidData, error));
            }
            self.take_plain(buffer)?;
        }
        Ok(())
    }

    /// Fills `buffer` with what has come, which `receive` takes from the socket. Ready without new bytes: the other side sends nothing
    /// more. It may end without a word, as plain ones do: requests have their lengths, so none can be cut short unnoticed.
    fn read(
        &mut self,
        buffer: &mut ReadBuf<'_>,
        mut receive: impl FnMut(&mut TcpStream, &mut ReadBuf<'_>) -> Poll<io::Result<()>>,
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
        self.read(buffer, |stream, sealed| Pin::new(stream).poll_read(context, sealed))
    }
}

/// Says that nothing more comes, however the connection ends: a client that hears nothing takes its last reply for cut off.
impl Drop for Encrypted {
    fn drop(&mut self) {
        self.session.send_close_notify();
        // A client that takes no bytes any more does not get this either.
        let _ = self.flush();
    }
}

/// Writes without waiting.
struct Socket<'a>(&'a TcpStream);

impl Write for Socket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match slices {
            // `send` costs the kernel less than `writev`.
            [record] => self.0.try_write(record),
            _ => self.0.try_write_vectored(slices),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
