//! Data and replication links on the simulated network, which behave like TCP connections.
//!
//! Lost bytes are retransmitted, and hold back those behind them. If they cannot be delivered for long, the connection
//! is reset. Acknowledgements are not simulated, so an open link keeps working while the other direction is cut.

use crate::net::{MS, now};
use crate::process::Process;
use crate::socket::{Pipe, SimSocket};
use crate::taps::Tap;
use crate::world::World;
use dcache_node_io::data::dial::Dial;
use dcache_node_io::net::stream::Stream;
use dcache_node_io::net::tls::links::OpenLink;
use dcache_protocol::NodeId;
use dcache_protocol::peer::LinkKind;
use futures_util::future::LocalBoxFuture;
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The time after which a lost segment is sent again.
const RETRANSMIT_AFTER: Duration = MS.saturating_mul(200);

/// Opens the links of one node.
pub struct SimDialer {
    pub world: Weak<World>,
    pub from: usize,
}

/// One direction of a link.
struct Direction {
    sender: Rc<Process>,
    to: usize,
    pipe: Arc<Pipe>,
    reverse: Arc<Pipe>,
    /// Whether the direction carries forwarded requests.
    has_requests: bool,
    tap: Option<Tap>,
}

impl Dial for SimDialer {
    fn open(&self, to: NodeId, _: &str, kind: LinkKind) -> LocalBoxFuture<'_, io::Result<(Stream, OpenLink)>> {
        Box::pin(async move {
            let world = self.world.upgrade().ok_or(io::ErrorKind::NetworkDown)?;
            let index = world.index_of(to).ok_or(io::ErrorKind::ConnectionRefused)?;
            timeout(world.setting.failure_timeout.connect(), shake_hands(&world, self.from, index)).await?;

            let here = world.process(self.from).ok_or(io::ErrorKind::NetworkDown)?;
            let there = world.process(index).filter(|there| there.record.id == to);
            let there = there.ok_or(io::ErrorKind::ConnectionRefused)?;

            let link = here.shared.links.open_link();
            Ok((connect(&world, here, there, kind), link))
        })
    }
}

async fn shake_hands(world: &World, from: usize, to: usize) {
    while !(world.net.carry(from, to).await && world.net.carry(to, from).await) {
        sleep(RETRANSMIT_AFTER).await;
    }
}

/// Has `there` serve a new link, and returns the end of `here`.
fn connect(world: &Rc<World>, here: Rc<Process>, there: Rc<Process>, kind: LinkKind) -> Stream {
    let [near, far] = SimSocket::remote_pair();
    let [outward_tap, return_tap] = Tap::pair(world, &here, there.index, kind);

    let outward = Direction {
        to: there.index,
        sender: here.clone(),
        pipe: near.outgoing.clone(),
        reverse: near.incoming.clone(),
        has_requests: kind == LinkKind::Data,
        tap: outward_tap,
    };
    let back = Direction {
        to: here.index,
        sender: there.clone(),
        pipe: far.outgoing.clone(),
        reverse: far.incoming.clone(),
        has_requests: false,
        tap: return_tap,
    };
    for direction in [outward, back] {
        tokio::task::spawn_local(direction.carry(world.clone()));
    }

    there.worker.serve_link(far.into_stream(), kind);
    near.into_stream()
}

impl Direction {
    /// Carries the segments until the stream ends. The last ones can arrive after their sender has died.
    async fn carry(mut self, world: Rc<World>) {
        loop {
            if self.sender.while_alive(self.pipe.until_sendable()).await.is_none() {
                self.pipe.shut_down();
                self.reverse.close_reader();
            }

            if self.sender.is_host_offline.get() {
                return self.reset_after_keepalive(&world).await;
            }

            let segment = self.pipe.take_segment();
            if let Some(tap) = &mut self.tap {
                tap.observe(&world, &segment).await;
            }

            if !self.transmit(&world).await {
                return self.reset();
            }
            if !self.pipe.deliver(&segment) {
                return;
            }
        }
    }

    /// Waits until a segment has arrived. Returns `false` if the connection is reset instead.
    async fn transmit(&self, world: &World) -> bool {
        let from = self.sender.index;
        let congested_until = world.net.congested_until[from].get();
        if self.has_requests && now() < congested_until {
            sleep(congested_until - now()).await;
        }

        if let Some((sender, receiver, delay)) = world.net.late_request.get()
            && self.has_requests
            && (sender, receiver) == (from, self.to)
        {
            world.net.late_request.set(None);
            sleep(delay).await;
        }

        let deadline = now() + world.setting.failure_timeout.tcp_user_timeout();
        let mut is_discarded = false;
        while !world.net.carry(from, self.to).await {
            if now() >= deadline {
                return false;
            }

            sleep(RETRANSMIT_AFTER).await;
            if self.sender.is_host_offline.get() {
                sleep(deadline.saturating_sub(now())).await;
                return false;
            }
            is_discarded = self.pipe.is_discarded();
        }
        !is_discarded
    }

    async fn reset_after_keepalive(&self, world: &World) {
        sleep(world.setting.failure_timeout.tcp_user_timeout()).await;
        self.reset();
    }

    fn reset(&self) {
        self.pipe.reset();
        self.reverse.reset();
    }
}
