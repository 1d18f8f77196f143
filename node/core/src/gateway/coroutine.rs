//! Requests that wait several times, written as `async fn`.
//!
//! Such a function waits only through [`Peers`]. Each wait becomes a [`PendingReply`], and [`PendingReply::finish`]
//! resumes the function with its replies. The connection is thus the executor: there is no runtime and no waker, the
//! sub-requests keep their order on the client's channel, and a simulation stays deterministic.
//!
//! Dropping the pending reply cancels the function. Work that must outlive its connection is a job, which the function
//! only waits for. Take a new view after each wait, and hold no lock across one.

use super::admit::{Settled, admit_and_serve};
use super::{ForwardError, Origin, PendingReply, ReplyPlan, Served};
use crate::blocking::Blocked;
use crate::job::Job;
use crate::node::Node;
use crate::round::tasks::RoundContext;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::DataStatus;
use dcache_replication::commit_wait::CommitWait;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::clients::order::OrderedTarget;
use dcache_state::sub_request::SubRequest;
use dcache_state::view::View;
use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{fmt, mem};

/// The result of one sub-request.
pub(crate) type Response = Result<Vec<u8>, ForwardError>;

/// The state of a request after it has run as far as it can.
#[derive(Debug)]
pub(crate) enum Progress {
    Pending(PendingReply),
    Blocked(Blocked),
    Replied(ReplyBuffer),
}

/// The result of a coroutine.
pub(crate) enum Ending {
    Blocked(Blocked),
    Replied(Vec<u8>),
}

/// A suspended request.
pub(crate) struct Coroutine {
    future: Pin<Box<dyn Future<Output = Result<Ending, WireError>>>>,
    pub peers: Rc<Peers>,
    /// The job that the request is waiting for.
    pub job: Option<Arc<Job>>,
}

/// A request's access to its node and to the other nodes.
pub(crate) struct Peers {
    pub node: Arc<Node>,
    pub traits: Traits,
    origin: Cell<Origin>,
    wait: Cell<Option<Wait>>,
    responses: Cell<Vec<Response>>,
    /// The log entries that must be committed before the reply is sent.
    pub commit_waits: RefCell<Vec<CommitWait>>,
}

/// The properties of a request that its connection must know.
#[derive(Default)]
pub(crate) struct Traits {
    /// The destination behind which the client's later requests may queue, if there is one.
    pub target: Option<OrderedTarget>,
    /// Whether the client's later requests may run during the first wait.
    pub is_concurrent: bool,
    /// Whether the request waits for replicas, which can take indefinitely.
    pub waits_for_replicas: bool,
    /// The request, if the slow log shows its arguments.
    pub request: Option<Arc<[u8]>>,
}

#[derive(Default)]
struct Wait {
    delay: Duration,
    sub_requests: Vec<SubRequest>,
    job: Option<Arc<Job>>,
}

/// Polling delays that double up to a limit.
pub(crate) struct Backoff {
    pub next: Duration,
    pub max: Duration,
}

impl Backoff {
    pub fn next(&mut self) -> Duration {
        let doubled = (self.next * 2).min(self.max);

        mem::replace(&mut self.next, doubled)
    }
}

impl Coroutine {
    /// Runs `request` until it ends or first waits.
    pub fn start(
        node: &Node,
        origin: Origin,
        traits: Traits,
        request: impl AsyncFnOnce(&Peers) -> Result<Ending, WireError> + 'static,
    ) -> Result<Progress, WireError> {
        let barrier = !traits.is_concurrent;
        let peers = Rc::new(Peers {
            node: node.shared(),
            traits,
            origin: Cell::new(origin),
            wait: Cell::default(),
            responses: Cell::default(),
            commit_waits: RefCell::default(),
        });

        let own = Rc::clone(&peers);
        let future = Box::pin(async move { request(&own).await });
        match (Coroutine { future, peers, job: None }).resume(Vec::new())? {
            Progress::Pending(pending_reply) => Ok(Progress::Pending(PendingReply { barrier, ..pending_reply })),
            ended => Ok(ended),
        }
    }

    /// Like [`Coroutine::start`], for a request that never blocks. Returns `None` if its reply is already in `out`.
    pub fn reply(
        node: &Node,
        origin: Origin,
        traits: Traits,
        out: &mut Vec<u8>,
        request: impl AsyncFnOnce(&Peers) -> Result<Vec<u8>, WireError> + 'static,
    ) -> Result<Option<PendingReply>, WireError> {
        let request = async move |peers: &Peers| request(peers).await.map(Ending::Replied);

        match Coroutine::start(node, origin, traits, request)? {
            Progress::Pending(pending_reply) => Ok(Some(pending_reply)),
            Progress::Replied(reply) if reply.commit_waits.is_empty() => {
                out.extend_from_slice(&reply);
                Ok(None)
            }
            Progress::Replied(reply) => Ok(Some(PendingReply::late(origin, reply, Duration::ZERO))),
            Progress::Blocked(_) => unreachable!("the request can only reply"),
        }
    }

    /// Continues the request with the responses to its last wait.
    pub fn resume(mut self, responses: Vec<Response>) -> Result<Progress, WireError> {
        self.peers.responses.set(responses);

        match self.future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(ending) => Ok(match ending? {
                Ending::Blocked(blocked) => Progress::Blocked(blocked),
                Ending::Replied(bytes) => {
                    Progress::Replied(ReplyBuffer { bytes, commit_waits: self.peers.commit_waits.take() })
                }
            }),
            Poll::Pending => {
                let Wait { delay, sub_requests, job } =
                    self.peers.wait.take().expect("only `Peers` suspends a request");
                let origin = self.peers.origin();
                let plan = ReplyPlan::Coroutine(Box::new(Coroutine { job, ..self }));

                Ok(Progress::Pending(
                    PendingReply { sub_requests, ..PendingReply::new(origin, plan) }.with_barrier(delay),
                ))
            }
        }
    }
}

impl fmt::Debug for Coroutine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Coroutine").field("job", &self.job).finish_non_exhaustive()
    }
}

impl Peers {
    pub fn origin(&self) -> Origin {
        self.origin.get()
    }

    /// Changes what is known about the request, such as whether a part of it has run.
    pub fn note(&self, change: impl FnOnce(&mut Origin)) {
        let mut origin = self.origin();
        change(&mut origin);
        self.origin.set(origin);
    }

    /// Returns the current view, and makes it the one with which the request is planned.
    pub fn view(&self) -> Arc<View> {
        let view = self.node.view();
        self.origin.set(self.origin().planned_with(&view));
        view
    }

    /// Returns whether the retry window is still open.
    pub fn has_time(&self) -> bool {
        self.origin().has_time(&self.node)
    }

    /// Sends sub-requests, and returns their responses in the same order. One for this node is refused.
    pub async fn ask(&self, sub_requests: Vec<SubRequest>) -> Vec<Response> {
        if sub_requests.is_empty() {
            return Vec::new();
        }

        self.suspend(Wait { sub_requests, ..Wait::default() }).await
    }

    /// Like [`Peers::ask`], but serves the sub-requests for this node as another node would, before it sends the others.
    pub async fn ask_owners(&self, sub_requests: Vec<SubRequest>) -> Vec<Response> {
        let mut own = Vec::new();
        let mut others = Vec::new();
        for sub_request in sub_requests {
            if sub_request.to == self.node.config.id {
                own.push(Some(self.serve(&sub_request).await));
            } else {
                own.push(None);
                others.push(sub_request);
            }
        }

        let mut others = self.ask(others).await.into_iter();
        own.into_iter().filter_map(|own| own.or_else(|| others.next())).collect()
    }

    pub async fn sleep(&self, delay: Duration) {
        self.suspend(Wait { delay, ..Wait::default() }).await;
    }

    /// Starts `job`, and waits until it has a result.
    pub async fn run(&self, job: &Arc<Job>) {
        self.suspend(Wait { job: Some(Arc::clone(job)), ..Wait::default() }).await;
    }

    async fn serve(&self, sub_request: &SubRequest) -> Response {
        let worker = self.origin().worker;
        if self.node.locks.has_announcement(worker) {
            // The session has admitted the client's request. It must let go of those keys before others are locked.
            self.sleep(Duration::ZERO).await;
        }

        let mut reply = ReplyBuffer::default();
        let served = {
            let view = self.node.view();
            let cx = RoundContext::new(&self.node, &view, worker);
            admit_and_serve(&cx, (sub_request.header(0), true), &sub_request.request, &mut reply)
        };

        let mut settled = match served {
            Served::Now(status) => Settled::Replied(status, reply.bytes, reply.commit_waits),
            Served::Later(job) => Settled::Again(job),
        };
        loop {
            match settled {
                Settled::Again(job) => {
                    self.run(&job).await;
                    settled = self.node.settled(worker, &job);
                }
                Settled::Replied(DataStatus::NotOwner, ..) => return Err(ForwardError::NotOwner),
                Settled::Replied(DataStatus::Replied, reply, commit_waits) => {
                    self.commit_waits.borrow_mut().extend(commit_waits);
                    return Ok(reply);
                }
            }
        }
    }

    async fn suspend(&self, wait: Wait) -> Vec<Response> {
        let mut wait = Some(wait);

        std::future::poll_fn(|_| match wait.take() {
            Some(wait) => {
                self.wait.set(Some(wait));
                Poll::Pending
            }
            None => Poll::Ready(self.responses.take()),
        })
        .await
    }
}
