//! Runs memcached's delayed `flush_all` on all nodes. The timer is in `node/delayed_flush.rs`.

use super::serve;
use crate::node::Node;
use dcache_protocol::peer::{DataHeader, DataStatus};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::sub_request::flush_request;

impl Node {
    /// Runs a delayed `flush_all` if one is due. If a request holds locks, the flush is left for the next call.
    pub(crate) fn flush_when_due(&self, worker: usize) {
        if !self.delayed_flush.is_due(self.now()) {
            return;
        }
        let view = self.view_of_worker(worker);
        let Some(_key_guard) = self.enter_all(worker) else { return };
        let header = DataHeader::default();
        let status = serve(self, &view, worker, header, &flush_request(), &mut ReplyBuffer::default());
        if status == DataStatus::Replied {
            self.delayed_flush.cancel();
            self.notifier().have_others_flush(&view);
        }
    }
}
