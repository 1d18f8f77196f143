//! A client's connection to a node, which separates replies from push messages as a client library does.

use crate::net::{MS, now};
use crate::process::Process;
use crate::socket::SimSocket;
use crate::world::World;
use dcache_core::ListenerKind;
use dcache_node_io::net::socket::VirtualSocket;
use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::value::{Value, encode_request, parse_value};
use dcache_sim::random::Random;
use std::future::poll_fn;
use std::io::IoSlice;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// A memcached request that does nothing, and its response, which marks the end of the previous one.
const MEMCACHED_NOOP: &[u8] = b"mn\r\n";
const MEMCACHED_NOOP_RESPONSE: &[u8] = b"MN\r\n";

/// The most pieces in which one exchange is written.
const FRAGMENTS_MAX: u64 = 6;

pub struct Connection {
    pub process: Rc<Process>,
    /// `None` once the client has closed the connection.
    socket: Option<SimSocket>,
    /// The bytes that have not been parsed yet.
    received: Vec<u8>,
    /// The push messages that preceded the last reply.
    pub early_pushes: Vec<Value>,
    /// If set, requests are written in pieces of random length.
    pub fragmenter: Option<Random>,
}

impl Connection {
    /// Opens a connection that gets `-TIMEOUT` for every unknown outcome, so that a missing reply always means a fault.
    pub fn open(process: Rc<Process>) -> Connection {
        Connection::new(process, None)
    }

    /// Opens a connection to one of the ports for clients.
    pub fn open_port(process: Rc<Process>, kind: ListenerKind) -> Connection {
        Connection::new(process, Some(kind))
    }

    /// Sends a request and returns the encoded reply, or `None` if none arrived. The connection is then closed.
    pub async fn request(&mut self, args: &[&str], time_limit: Duration) -> Option<String> {
        let mut input = Vec::new();
        encode_request(args, &mut input);

        let take_reply = |connection: &mut Connection| {
            let (_, length) = parse(&connection.received)?;
            Some(connection.received.drain(..length).collect::<Vec<u8>>())
        };
        let reply = self.exchange(&input, time_limit, take_reply).await?;
        Some(String::from_utf8_lossy(&reply).into_owned())
    }

    /// Like [`Connection::send`], and adds the requests to the trace.
    pub async fn pipeline(
        &mut self,
        world: &World,
        requests: &[Vec<&str>],
        time_limit: Duration,
    ) -> Option<Vec<Value>> {
        let began = now();
        let replies = self.send(requests, time_limit).await;

        world.note(&format!("at node {} since {began:?}: {requests:?} {replies:?}", self.process.index));
        replies
    }

    /// Sends requests at once. Returns `None` unless all have a reply.
    pub async fn send<A: AsRef<[u8]>>(&mut self, requests: &[Vec<A>], time_limit: Duration) -> Option<Vec<Value>> {
        let mut input = Vec::new();
        for request in requests {
            encode_request(request, &mut input);
        }

        let count = requests.iter().map(|request| reply_count(request)).sum();
        self.receive(&input, count, time_limit).await
    }

    /// Like [`Connection::send`], but waits for `pace` after each request. The requests must fit in the socket.
    pub async fn send_paced(
        &mut self,
        requests: &[Vec<&str>],
        pace: Duration,
        time_limit: Duration,
    ) -> Option<Vec<Value>> {
        for request in requests {
            let mut input = Vec::new();
            encode_request(request, &mut input);

            let written = self.socket.as_ref()?.try_write(&[IoSlice::new(&input)]).ok()?;
            assert_eq!(written, input.len(), "the socket is full");
            sleep(pace).await;
        }

        self.receive(&[], requests.len(), time_limit).await
    }

    /// Sends a request in memcached's text protocol, and returns the response.
    pub async fn send_memcached(&mut self, request: &[u8], time_limit: Duration) -> Option<Vec<u8>> {
        let take_response = |connection: &mut Connection| {
            let response = connection.received.strip_suffix(MEMCACHED_NOOP_RESPONSE)?.to_vec();
            connection.received.clear();
            Some(response)
        };

        self.exchange(&[request, MEMCACHED_NOOP].concat(), time_limit, take_response).await
    }

    /// Returns the push messages that have arrived since the last call.
    pub fn take_pushes(&mut self) -> Vec<Value> {
        if let Some(socket) = &self.socket {
            socket.read_arrived(&mut self.received);
        }

        let mut pushes = std::mem::take(&mut self.early_pushes);
        while let Some(push) = self.take_value() {
            assert!(is_unsolicited(&push), "a reply without a request: {push:?}");
            pushes.push(push);
        }
        pushes
    }

    pub fn close(&mut self) {
        self.socket = None;
    }

    pub fn is_closed(&self) -> bool {
        self.socket.as_ref().is_none_or(SimSocket::is_closed)
    }

    fn new(process: Rc<Process>, port: Option<ListenerKind>) -> Connection {
        let socket = Some(process.worker.serve_client(port));
        Connection { process, socket, received: Vec::new(), early_pushes: Vec::new(), fragmenter: None }
    }

    /// Writes `input`, and reads `count` replies.
    async fn receive(&mut self, input: &[u8], count: usize, time_limit: Duration) -> Option<Vec<Value>> {
        let mut replies = Vec::new();
        let take_replies = |connection: &mut Connection| {
            while replies.len() < count {
                match connection.take_value()? {
                    push if is_unsolicited(&push) => connection.early_pushes.push(push),
                    reply => replies.push(reply),
                }
            }
            Some(())
        };

        self.exchange(input, time_limit, take_replies).await?;
        Some(replies)
    }

    /// Writes `input`, and reads until `take` returns a result. Closes the connection if there is none in time.
    async fn exchange<T>(
        &mut self,
        input: &[u8],
        time_limit: Duration,
        mut take: impl FnMut(&mut Connection) -> Option<T>,
    ) -> Option<T> {
        let transfer = async {
            let mut rest = self.write_fragments(input).await;

            poll_fn(|context| {
                let is_open = self.transfer(&mut rest, context);
                match take(self) {
                    None if is_open => Poll::Pending,
                    result => Poll::Ready(result),
                }
            })
            .await
        };

        let result = timeout(time_limit, transfer).await.ok().flatten();
        if result.is_none() {
            self.close();
        }
        result
    }

    /// Writes all but the last piece of `input`, if the connection fragments its requests. Returns the rest.
    async fn write_fragments<'a>(&mut self, mut input: &'a [u8]) -> &'a [u8] {
        let (Some(random), Some(socket)) = (&mut self.fragmenter, &self.socket) else { return input };

        for pieces_left in (2..=random.within(1..FRAGMENTS_MAX + 1)).rev() {
            let length = random.within(0..(2 * input.len() as u64 / pieces_left).max(1)) as usize;
            // Whatever the socket does not accept is written with the last piece.
            let written = socket.try_write(&[IoSlice::new(&input[..length])]).unwrap_or(0);
            input = &input[written..];

            match random.chance(300) {
                true => sleep(MS).await,
                false => tokio::task::yield_now().await,
            }
        }
        input
    }

    /// Writes and reads as much as the socket allows. Returns `false` if the connection has ended.
    fn transfer(&mut self, input: &mut &[u8], context: &mut Context<'_>) -> bool {
        let Some(socket) = &self.socket else { return false };

        while !input.is_empty() && socket.poll_write_ready(context).is_ready() {
            // After a failed write, the replies to earlier requests can still be read.
            let written = socket.try_write(&[IoSlice::new(input)]).unwrap_or(input.len());
            *input = &input[written..];
        }

        socket.read_arrived(&mut self.received);
        socket.poll_read_ready(context).is_pending()
    }

    fn take_value(&mut self) -> Option<Value> {
        let (value, length) = parse(&self.received)?;

        self.received.drain(..length);
        Some(value)
    }
}

/// Returns the first value in `bytes` and its length, if it is complete.
fn parse(bytes: &[u8]) -> Option<(Value, usize)> {
    // A line of `MONITOR` holds a whole request.
    let limits = Limits { inline_bytes_max: 1 << 30, ..Limits::default() };
    parse_value(bytes, &limits).expect("a well-formed reply")
}

/// Returns the number of replies to a request. A subscription is confirmed for each of its channels.
fn reply_count<A: AsRef<[u8]>>(request: &[A]) -> usize {
    if request[0].as_ref().ends_with(b"SUBSCRIBE") { request.len() - 1 } else { 1 }
}

/// Returns whether `value` is a push message other than the confirmation of a subscription.
fn is_unsolicited(value: &Value) -> bool {
    if let Value::Simple(line) = value {
        // A line of `MONITOR` starts with its time.
        return line.starts_with(|first: char| first.is_ascii_digit());
    }

    let Value::Push(parts) = value else { return false };
    !parts[0].as_bytes().is_some_and(|kind| kind.ends_with(b"subscribe"))
}
