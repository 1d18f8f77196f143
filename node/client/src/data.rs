//! A RESP client that uses one TCP connection to a gateway port, which serves any key regardless of which node owns it.
//!
//! Replies are read while requests are still being written, so a pipeline of any depth cannot deadlock. A connection
//! that fails during a call is never reused, because the next bytes on it would belong to that call.

use crate::tls::{DataStream, HandshakeError, Tls};
use crate::{Error, root};
pub use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::parse::ProtocolError;
pub use dcache_protocol::resp::value::Value;
use dcache_protocol::resp::value::{encode_request, parse_value, skip_value};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

/// Minimum free buffer space for each read.
const READ_BYTES: usize = 64 << 10;

/// A RESP connection to one node.
#[derive(Debug)]
pub struct Data {
    stream: DataStream,
    address: String,
    timeout: Duration,
    limits: Limits,
    /// Bytes that have been received but not parsed yet.
    received: Vec<u8>,
    is_broken: bool,
}

impl Data {
    /// Connects to the first of `addresses` (`host:port`, or the absolute path of a Unix socket) that
    /// accepts. `timeout` applies to connecting, and then to
    /// each call.
    pub async fn connect(addresses: &[String], timeout: Duration) -> Result<Data, Error> {
        Data::connect_by(addresses, timeout, None).await
    }

    /// Connects like [`Data::connect`], using TLS if `tls` is set.
    pub async fn connect_by(addresses: &[String], timeout: Duration, tls: Option<&Tls>) -> Result<Data, Error> {
        let begun = Instant::now();
        let mut tried = Vec::new();
        for (position, address) in addresses.iter().enumerate() {
            let left = timeout.saturating_sub(begun.elapsed());
            let share = if position + 1 < addresses.len() { left / 2 } else { left };
            match tokio::time::timeout(share, open(address, tls)).await {
                Ok(Ok(stream)) => {
                    let address = address.clone();
                    let limits = Limits::default();
                    return Ok(Data { stream, address, timeout, limits, received: Vec::new(), is_broken: false });
                }
                Ok(Err(error)) => match HandshakeError::find_in(&error) {
                    Some(why) => return Err(Error::TlsHandshake { endpoint: address.clone(), why }),
                    None => tried.push((address.clone(), root(&error))),
                },
                Err(_) => tried.push((address.clone(), format!("timed out after {} ms", share.as_millis()))),
            }
        }

        Err(Error::Unreachable { tried })
    }

    /// Wraps a connected Unix socket.
    pub fn over(socket: std::os::unix::net::UnixStream, timeout: Duration) -> std::io::Result<Data> {
        let stream = unix_stream(socket)?;
        let address = "this node".into();
        let limits = Limits::default();
        Ok(Data { stream, address, timeout, limits, received: Vec::new(), is_broken: false })
    }

    /// Returns the timeout of each call.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Sets the timeout of later calls.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Waits for a value that the node sends without a request, such as a message for a subscriber.
    pub async fn receive(&mut self) -> Result<Value, Error> {
        self.values(&[], 1).await?.pop().ok_or_else(|| self.malformed("no message".into()))
    }

    /// Returns the address of the connected gateway port.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the underlying stream and any unparsed bytes, for traffic that is not request and reply.
    pub fn into_stream(self) -> (impl AsyncRead + AsyncWrite + Send + Unpin, Vec<u8>) {
        (self.stream, self.received)
    }

    /// Sends one command and returns its reply. An error reply is returned as [`Value::Error`], not as `Err`.
    pub async fn call<A: AsRef<[u8]>>(&mut self, args: &[A]) -> Result<Value, Error> {
        let mut bytes = Vec::new();
        encode_request(args, &mut bytes);
        let mut values = self.values(&bytes, 1).await?;
        values.pop().ok_or_else(|| self.malformed("no reply".into()))
    }

    /// Sends `requests` as a pipeline and returns their replies in order.
    pub async fn pipeline<A: AsRef<[u8]>>(&mut self, requests: &[Vec<A>]) -> Result<Vec<Value>, Error> {
        let mut bytes = Vec::new();
        for args in requests {
            encode_request(args, &mut bytes);
        }
        self.values(&bytes, requests.len()).await
    }

    /// Sends a pipeline of already encoded requests, and passes the raw bytes of each complete reply to `take`.
    pub async fn pipeline_encoded(
        &mut self,
        bytes: &[u8],
        replies: usize,
        mut take: impl FnMut(&[u8]),
    ) -> Result<(), Error> {
        let next = |input: &[u8]| {
            let end = skip_value(input)?;
            if let Some(end) = end {
                take(&input[..end]);
            }
            Ok(end)
        };
        self.exchange(bytes, replies, next).await
    }

    async fn values(&mut self, bytes: &[u8], replies: usize) -> Result<Vec<Value>, Error> {
        let limits = self.limits;
        let mut values = Vec::new();
        let next = |input: &[u8]| {
            let parsed = parse_value(input, &limits)?;
            Ok(parsed.map(|(value, consumed)| {
                values.push(value);
                consumed
            }))
        };

        self.exchange(bytes, replies, next).await?;
        Ok(values)
    }

    /// Writes `bytes` and reads `replies` replies. `next` consumes one reply from the start of its input and returns
    /// the reply's length, or `None` if it is incomplete.
    async fn exchange(
        &mut self,
        bytes: &[u8],
        replies: usize,
        next: impl FnMut(&[u8]) -> Result<Option<usize>, ProtocolError>,
    ) -> Result<(), Error> {
        if self.is_broken {
            // Nothing was sent, so the outcome is known.
            let endpoint = self.address.clone();
            let why = "an earlier call failed".into();
            return Err(Error::Lost { endpoint, why, outcome_unknown: false });
        }

        self.is_broken = true;
        let result = match tokio::time::timeout(self.timeout, self.write_and_read(bytes, replies, next)).await {
            Ok(result) => result,
            Err(_) => {
                Err(Error::Timeout { endpoint: self.address.clone(), after: self.timeout, outcome_unknown: true })
            }
        };
        self.is_broken = result.is_err();
        result
    }

    async fn write_and_read(
        &mut self,
        bytes: &[u8],
        replies: usize,
        mut next: impl FnMut(&[u8]) -> Result<Option<usize>, ProtocolError>,
    ) -> Result<(), Error> {
        let (mut reader, mut writer) = tokio::io::split(&mut self.stream);
        let received = &mut self.received;
        let address = &self.address;
        let lost = |error: std::io::Error| match HandshakeError::find_in(&error) {
            // The node verifies the client certificate after the client considers the handshake complete, so a
            // rejection surfaces here.
            Some(why @ HandshakeError::Refused(_)) => Error::TlsHandshake { endpoint: address.clone(), why },
            _ => Error::Lost { endpoint: address.clone(), why: root(&error), outcome_unknown: true },
        };

        let read = async {
            let mut taken = 0;
            loop {
                let mut parsed = 0;
                while taken < replies {
                    match next(&received[parsed..]) {
                        Ok(Some(consumed)) => {
                            parsed += consumed;
                            taken += 1;
                        }
                        Ok(None) => break,
                        Err(error) => {
                            return Err(Error::Malformed { endpoint: address.clone(), why: error.to_string() });
                        }
                    }
                }

                received.drain(..parsed);
                if taken == replies {
                    return Ok(());
                }

                received.reserve(READ_BYTES.max(received.len() / 2));
                if reader.read_buf(received).await.map_err(lost)? == 0 {
                    let why = "closed by the server".into();
                    return Err(Error::Lost { endpoint: address.clone(), why, outcome_unknown: true });
                }
            }
        };

        let write = async {
            writer.write_all(bytes).await?;
            writer.flush().await
        };

        tokio::pin!(read, write);
        let mut is_written = false;
        loop {
            tokio::select! {
                result = &mut read => return result,
                // Ignore write errors and keep reading, because a server that rejects a client sends the reason before
                // it closes.
                _ = &mut write, if !is_written => is_written = true,
            }
        }
    }

    fn malformed(&self, why: String) -> Error {
        Error::Malformed { endpoint: self.address.clone(), why }
    }
}

async fn open(address: &str, tls: Option<&Tls>) -> std::io::Result<DataStream> {
    if address.starts_with('/') {
        return unix_stream(tokio::net::UnixStream::connect(address).await?.into_std()?);
    }

    let stream = TcpStream::connect(address).await?;
    // Disable Nagle's algorithm, which delays small requests. The connection still works if this fails.
    let _ = stream.set_nodelay(true);
    match tls {
        None => Ok(DataStream::Plain(stream)),
        Some(tls) => tls.connect(address, stream).await,
    }
}

fn unix_stream(socket: std::os::unix::net::UnixStream) -> std::io::Result<DataStream> {
    socket.set_nonblocking(true)?;
    // Reads and writes are the same system calls as for TCP.
    Ok(DataStream::Plain(TcpStream::from_std(std::os::fd::OwnedFd::from(socket).into())?))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    /// Starts a server that responds to each read with `reply(total bytes read)`, and closes when that returns `None`.
    async fn server(reply: fn(usize) -> Option<Vec<u8>>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut total = 0;
            let mut buffer = vec![0; 1 << 16];
            loop {
                let n = stream.read(&mut buffer).await.unwrap();
                total += n;
                match reply(total) {
                    Some(bytes) if n > 0 => stream.write_all(&bytes).await.unwrap(),
                    _ => return,
                }
            }
        });
        address
    }

    async fn connect(address: String) -> Data {
        Data::connect(&[address], Duration::from_secs(5)).await.unwrap()
    }

    #[tokio::test]
    async fn pipeline_returns_complete_replies_in_order() {
        let mut data = connect(server(|_| Some(b"+OK\r\n:7\r\n$3\r\na\r\n\r\n-ERR no\r\n".to_vec())).await).await;
        let requests = vec![vec!["A"], vec!["B"], vec!["C"], vec!["D"]];
        let values = data.pipeline(&requests).await.unwrap();
        let expected = [
            Value::Simple("OK".into()),
            Value::Integer(7),
            Value::Bulk(b"a\r\n".to_vec()),
            Value::Error("ERR no".into()),
        ];
        assert_eq!(values, expected);

        let mut bytes = Vec::new();
        for request in requests.iter() {
            encode_request(request, &mut bytes);
        }

        let mut replies = Vec::new();
        data.pipeline_encoded(&bytes, 4, |reply| replies.push(reply.to_vec())).await.unwrap();
        assert_eq!(replies, [&b"+OK\r\n"[..], b":7\r\n", b"$3\r\na\r\n\r\n", b"-ERR no\r\n"]);
    }

    #[tokio::test]
    async fn large_pipeline_does_not_deadlock() {
        const BIG: usize = 16 << 20;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut reply = format!("${BIG}\r\n").into_bytes();
            reply.resize(reply.len() + BIG, b'y');
            reply.extend_from_slice(b"\r\n");
            stream.write_all(&reply).await.unwrap();
            let mut request = vec![0; BIG];
            stream.read_exact(&mut request).await.unwrap();
            stream.write_all(b"+END\r\n").await.unwrap();
        });
        let mut data = connect(address).await;
        let values = data.pipeline(&[vec![vec![b'x'; BIG]], vec![b"END".to_vec()]]).await.unwrap();
        assert_eq!(values, [Value::Bulk(vec![b'y'; BIG]), Value::Simple("END".into())]);
    }

    #[tokio::test]
    async fn timed_out_connection_is_not_reused() {
        let mut data = connect(server(|_| Some(Vec::new())).await).await;
        data.timeout = Duration::from_millis(100);
        assert!(matches!(data.call(&["PING"]).await, Err(Error::Timeout { outcome_unknown: true, .. })));
        assert!(matches!(data.call(&["PING"]).await, Err(Error::Lost { .. })));
    }

    #[tokio::test]
    async fn closed_connection_differs_from_malformed_reply() {
        let mut data = connect(server(|_| None).await).await;
        assert!(matches!(data.call(&["GET", "k"]).await, Err(Error::Lost { .. })));
        let mut data = connect(server(|_| Some(b"HTTP/1.1 400 Bad Request\r\n".to_vec())).await).await;
        assert!(matches!(data.call(&["GET", "k"]).await, Err(Error::Malformed { .. })));
    }

    #[tokio::test]
    async fn connect_uses_first_reachable_address() {
        let gone = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
        let alive = server(|_| Some(b"+PONG\r\n".to_vec())).await;
        let mut data = Data::connect(&[gone.clone(), alive.clone()], Duration::from_secs(5)).await.unwrap();
        assert_eq!(data.address(), alive);
        assert_eq!(data.call(&["PING"]).await, Ok(Value::Simple("PONG".into())));
        let unreachable = Data::connect(&[gone], Duration::from_secs(5)).await;
        assert!(matches!(unreachable, Err(Error::Unreachable { tried }) if tried.len() == 1));
    }
}
