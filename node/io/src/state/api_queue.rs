//! The bounded queue that carries data requests from the control API to a worker (`data/api_requests.rs`).

use dcache_protocol::resp::value::encode_request;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

/// Capacity of the queue. Further requests are rejected.
const WAITING_MAX: usize = 1024;

/// An encoded request and the channel for its reply.
pub(crate) struct ApiRequest {
    pub request: Vec<u8>,
    pub reply: oneshot::Sender<Vec<u8>>,
}

/// The queue of data requests from the control API to a worker.
pub struct ApiRequests {
    sender: mpsc::Sender<ApiRequest>,
    pub(crate) receiver: Mutex<Option<mpsc::Receiver<ApiRequest>>>,
}

impl Default for ApiRequests {
    fn default() -> ApiRequests {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        ApiRequests { sender, receiver: Mutex::new(Some(receiver)) }
    }
}

impl ApiRequests {
    /// Runs the command `args` in `database` and returns its RESP2 reply. Returns `None` if the queue is full or the
    /// node is stopping.
    pub async fn request(&self, database: &str, args: &[&[u8]]) -> Option<Vec<u8>> {
        let mut request = Vec::new();
        encode_request(&[b"SELECT", database.as_bytes()], &mut request);
        encode_request(args, &mut request);
        let (reply, receiver) = oneshot::channel();
        self.sender.try_send(ApiRequest { request, reply }).ok()?;
        let replies = receiver.await.ok()?;
        Some(replies.strip_prefix(b"+OK\r\n").map(<[u8]>::to_vec).unwrap_or(replies))
    }
}
