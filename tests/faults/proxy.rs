//! A fault-injecting TCP proxy between nodes, for faults that a packet filter cannot produce. `netem` is not available
//! in the test kernel.
//!
//! Each direction between two nodes can be delayed, slowed, stalled, silently dropped or reset, which also affects bytes
//! already in flight. Nodes announce the proxy's address instead of their own, and the proxy identifies the caller by
//! the connection's source address. Each direction of a connection has a queue of chunks with their delivery times.

use dcache_harness::Rng;
use dcache_protocol::peer::{Hello, LinkKind};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

/// The fault applied to bytes sent from one node to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fault {
    #[default]
    None,
    /// Delays bytes by `by`, plus a random duration of at most `up_to`.
    Late { by: Duration, up_to: Duration },
    /// Delays only the links that carry forwarded requests.
    LateRequests(Duration),
    /// Limits each connection to this many bytes per second.
    Slow(u32),
    /// Holds bytes until the fault is lifted, as repeated packet loss would.
    Stall,
    /// Accepts bytes and silently discards them, like a half-dead connection. Connections that lost bytes are closed
    /// after the fault is lifted.
    Swallow,
    /// Resets existing and new connections immediately.
    Break,
}

/// A source and a destination node, identified by their namespace numbers.
pub type Direction = (u8, u8);

type Faults = BTreeMap<Direction, Fault>;

/// Maximum number of queued chunks in each direction of a connection.
const MAX_IN_FLIGHT: usize = 256;

pub struct Proxy {
    runtime: tokio::runtime::Handle,
    faults: watch::Sender<Faults>,
    rng: Arc<Mutex<Rng>>,
    /// Stops the proxy thread when dropped.
    _stop: mpsc::Sender<()>,
}

impl Proxy {
    /// Starts a proxy that runs until it is dropped. `seed` determines the random delays.
    pub fn start(seed: u64) -> Proxy {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (stop, mut stopped) = mpsc::channel(1);
        let handle = runtime.handle().clone();
        std::thread::spawn(move || runtime.block_on(stopped.recv()));
        let rng = Arc::new(Mutex::new(Rng(seed)));
        Proxy { runtime: handle, faults: watch::channel(Faults::new()).0, rng, _stop: stop }
    }

    /// Listens on `address` and forwards connections to `target`, the peer port of node `to`. The third octet of a
    /// connection's source address is the caller's number.
    pub fn open(&self, to: u8, address: &str, target: &str) {
        let listener = std::net::TcpListener::bind(address).unwrap_or_else(|error| panic!("{address}: {error}"));
        listener.set_nonblocking(true).unwrap();
        let (target, faults, rng) = (target.to_string(), self.faults.subscribe(), self.rng.clone());
        self.runtime.spawn(async move {
            let listener = TcpListener::from_std(listener).unwrap();
            while let Ok((stream, remote)) = listener.accept().await {
                let std::net::IpAddr::V4(host) = remote.ip() else { continue };
                let link = Link { there: (host.octets()[2], to), faults: faults.clone(), rng: rng.clone() };
                let target = target.clone();
                tokio::spawn(async move {
                    // Connection errors are expected, and nodes reconnect.
                    let _ = link.carry(stream, &target).await;
                });
            }
        });
    }

    pub fn set(&self, direction: Direction, fault: Fault) {
        self.faults.send_modify(|faults| {
            faults.insert(direction, fault);
        });
    }

    pub fn heal(&self) {
        self.faults.send_modify(Faults::clear);
    }
}

/// One proxied connection.
struct Link {
    there: Direction,
    faults: watch::Receiver<Faults>,
    rng: Arc<Mutex<Rng>>,
}

impl Link {
    async fn carry(self, near: TcpStream, target: &str) -> io::Result<()> {
        let far = TcpStream::connect(target).await?;
        for stream in [&near, &far] {
            stream.set_nodelay(true)?;
            // Reset on close, so that the other side notices immediately.
            stream.set_zero_linger()?;
        }
        let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
        let back = (self.there.1, self.there.0);
        tokio::select! {
            result = self.pass(self.there, near_in, far_out) => result,
            result = self.pass(back, far_in, near_out) => result,
        }
    }

    /// Forwards bytes in one direction until the connection closes or breaks.
    async fn pass(&self, direction: Direction, mut from: OwnedReadHalf, mut to: OwnedWriteHalf) -> io::Result<()> {
        let fault_now = |faults: &Faults| faults.get(&direction).copied().unwrap_or_default();
        let (in_progress, mut due) = mpsc::channel::<(Instant, Vec<u8>)>(MAX_IN_FLIGHT);
        let reading = async {
            let faults = self.faults.clone();
            let (mut last, mut is_data_link) = (Instant::now(), None);
            loop {
                let mut bytes = vec![0; 64 << 10];
                let length = from.read(&mut bytes).await?;
                if length == 0 {
                    return io::Result::Ok(());
                }
                bytes.truncate(length);
                let is_data_link = *is_data_link.get_or_insert_with(|| opens_data_link(&bytes));
                let fault = fault_now(&faults.borrow());
                // Delivery times never decrease, so bytes stay in order.
                last = last.max(Instant::now() + self.delay(fault, is_data_link));
                if let Fault::Slow(bytes_per_second) = fault {
                    last += Duration::from_secs(length as u64) / bytes_per_second;
                }
                in_progress.send((last, bytes)).await.map_err(io::Error::other)?;
            }
        };
        let writing = async {
            let mut faults = self.faults.clone();
            let mut has_lost = false;
            while let Some((at, bytes)) = due.recv().await {
                sleep_until(at).await;
                let is_over = |faults: &Faults| fault_now(faults) != Fault::Stall;
                let fault = fault_now(&*faults.wait_for(is_over).await.map_err(io::Error::other)?);
                has_lost |= fault == Fault::Swallow;
                match has_lost {
                    false => to.write_all(&bytes).await?,
                    true if fault == Fault::Swallow => {}
                    true => break,
                }
            }
            io::Result::Ok(())
        };
        let mut faults = self.faults.clone();
        let breaking = async {
            let _broken = faults.wait_for(|faults| fault_now(faults) == Fault::Break).await;
            io::Result::Ok(())
        };
        tokio::select! { result = reading => result, result = writing => result, result = breaking => result }
    }

    fn delay(&self, fault: Fault, is_data_link: bool) -> Duration {
        match fault {
            Fault::Late { by, up_to } => by + up_to.mul_f64(self.rng.lock().unwrap().fraction()),
            Fault::LateRequests(by) if is_data_link => by,
            _ => Duration::ZERO,
        }
    }
}

/// Returns `true` if `first_bytes` start an unencrypted link for forwarded requests.
fn opens_data_link(first_bytes: &[u8]) -> bool {
    first_bytes.first_chunk().is_some_and(|hello| Hello::decode(*hello).is_ok_and(|hello| hello.kind == LinkKind::Data))
}
