//! A pipelining client for a server that may die at any time.

use crate::unit::{Unit, args};
use dcache_harness::DEADLINE;
use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::reply::Version;
use dcache_protocol::resp::value::{Value, encode_request, parse_value};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

pub struct Connection {
    pub address: String,
    stream: TcpStream,
    buffer: Vec<u8>,
}

impl Connection {
    /// Connects. Returns `None` if the server is down or not ready.
    pub fn open(address: &str, version: Version) -> Option<Connection> {
        let stream = TcpStream::connect(address).ok()?;
        stream.set_nodelay(true).ok()?;
        stream.set_read_timeout(Some(DEADLINE)).ok()?;

        let mut connection = Connection { address: address.into(), stream, buffer: Vec::new() };
        let replies = connection.call(&[args(&["HELLO", &version.number().to_string()]), args(&["PING"])])?;
        replies.iter().all(|reply| !matches!(reply, Value::Error(_))).then_some(connection)
    }

    /// Returns whether an idle connection is still open.
    pub fn is_open(&self) -> bool {
        self.stream.set_nonblocking(true).expect("the socket is valid");
        let peeked = self.stream.peek(&mut [0]);
        self.stream.set_nonblocking(false).expect("the socket is valid");

        peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    /// Sends requests at once. Returns `None` if the connection closes before all have a reply.
    pub fn call<A: AsRef<[u8]>>(&mut self, requests: &[Vec<A>]) -> Option<Vec<Value>> {
        self.send(requests);
        requests.iter().map(|_| self.receive()).collect()
    }

    /// Sends units as one pipeline, without waiting for their replies.
    pub fn start(&mut self, units: &[Unit]) {
        let requests: Vec<_> = units.iter().flat_map(|unit| unit.requests.clone()).collect();
        self.send(&requests);
    }

    /// Returns the reply to the oldest unit that was started, or `None` if the connection has closed.
    pub fn finish(&mut self, unit: &Unit) -> Option<Value> {
        for _ in 1..unit.requests.len() {
            self.receive()?;
        }
        self.receive()
    }

    fn send<A: AsRef<[u8]>>(&mut self, requests: &[Vec<A>]) {
        let mut bytes = Vec::new();
        for request in requests {
            encode_request(request, &mut bytes);
        }

        // If the connection has closed, the next read reports that.
        let _ = self.stream.write_all(&bytes);
    }

    fn receive(&mut self) -> Option<Value> {
        loop {
            if let Some((reply, length)) = parse_value(&self.buffer, &Limits::default()).expect("a well-formed reply") {
                self.buffer.drain(..length);
                return Some(reply);
            }

            let mut bytes = [0; 16 << 10];
            match self.stream.read(&mut bytes).map_err(|error| error.kind()) {
                Err(ErrorKind::WouldBlock) => panic!("{} has not replied for {DEADLINE:?}", self.address),
                Err(ErrorKind::Interrupted) => {}
                Ok(0) | Err(_) => return None,
                Ok(length) => self.buffer.extend_from_slice(&bytes[..length]),
            }
        }
    }
}
