//! A minimal RESP client for protocol-level tests. It sends exact bytes and returns complete replies unparsed.

use super::DEADLINE;
use super::tls::{self, Encrypted};
use rustls::ClientConfig;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

/// A blocking RESP connection, with or without TLS.
pub struct RespClient {
    /// The `host:port` that the client is connected to.
    pub address: String,
    stream: Stream,
    buffer: Vec<u8>,
}

enum Stream {
    Plain(TcpStream),
    Tls(Box<Encrypted>),
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Plain(stream) => stream.read(buffer),
            Stream::Tls(stream) => stream.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Plain(stream) => stream.write(bytes),
            Stream::Tls(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Stream::Plain(stream) => stream.flush(),
            Stream::Tls(stream) => stream.flush(),
        }
    }
}

impl RespClient {
    /// Connects without TLS. Panics on failure.
    pub fn connect(address: &str) -> RespClient {
        let stream = TcpStream::connect(address).unwrap_or_else(|error| panic!("{address}: {error}"));
        let client = RespClient { address: address.into(), stream: Stream::Plain(stream), buffer: Vec::new() };
        client.be_patient_for(DEADLINE);
        client
    }

    /// Connects with TLS. The handshake happens on the first request.
    pub fn connect_tls(address: &str, config: &Arc<ClientConfig>) -> RespClient {
        let stream = Stream::Tls(Box::new(tls::connect(address, config)));
        let client = RespClient { address: address.into(), stream, buffer: Vec::new() };
        client.be_patient_for(DEADLINE);
        client
    }

    /// Connects to a node that may be down or unresponsive. `timeout` applies to connecting, reading and writing.
    pub fn try_connect(address: &str, timeout: std::time::Duration) -> Option<RespClient> {
        let stream = TcpStream::connect_timeout(&address.parse().unwrap(), timeout).ok()?;
        let client = RespClient { address: address.into(), stream: Stream::Plain(stream), buffer: Vec::new() };
        client.be_patient_for(timeout);
        Some(client)
    }

    /// Sets the read and write timeouts.
    pub fn be_patient_for(&self, time: std::time::Duration) {
        self.stream().set_read_timeout(Some(time)).unwrap();
        self.stream().set_write_timeout(Some(time)).unwrap();
    }

    /// Returns the underlying socket.
    pub fn stream(&self) -> &TcpStream {
        match &self.stream {
            Stream::Plain(stream) => stream,
            Stream::Tls(stream) => &stream.sock,
        }
    }

    /// Reads until the server closes the connection.
    pub fn rest(&mut self) -> io::Result<Vec<u8>> {
        let mut rest = std::mem::take(&mut self.buffer);
        self.stream.read_to_end(&mut rest).map(|_| rest)
    }

    /// Sends raw bytes.
    pub fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).unwrap();
        self.stream.flush().unwrap();
    }

    /// Sends one request as an array of bulk strings, and returns the raw reply.
    pub fn request(&mut self, args: &[&str]) -> String {
        self.send(&request(args));
        String::from_utf8_lossy(&self.reply()).into_owned()
    }

    /// Reads one complete reply.
    pub fn reply(&mut self) -> Vec<u8> {
        self.try_reply().unwrap()
    }

    /// Sends a request like [`RespClient::request`], but returns I/O errors instead of panicking.
    pub fn try_request(&mut self, args: &[&str]) -> std::io::Result<String> {
        self.stream.write_all(&request(args))?;
        self.stream.flush()?;
        Ok(String::from_utf8_lossy(&self.try_reply()?).into_owned())
    }

    fn try_reply(&mut self) -> std::io::Result<Vec<u8>> {
        loop {
            if let Some(length) = dcache_protocol::resp::value::skip_value(&self.buffer).unwrap() {
                let frame = self.buffer[..length].to_vec();
                self.buffer.drain(..length);
                return Ok(frame);
            }
            let mut bytes = [0; 64 << 10];
            let length = self.stream.read(&mut bytes)?;
            if length == 0 {
                return Err(std::io::Error::other("the node closed the connection"));
            }
            self.buffer.extend_from_slice(&bytes[..length]);
        }
    }
}

/// Encodes a request as an array of bulk strings.
pub fn request(args: &[&str]) -> Vec<u8> {
    let mut bytes = Vec::new();
    dcache_protocol::resp::value::encode_request(args, &mut bytes);
    bytes
}
