//! All nodes carry out a delayed `flush_all` of memcached's clients (`node/delayed_flush.rs`).

use super::serve;
use crate::node::Node;
use crate::sub_request::flush_request;
use dcache_protocol::SLOTS;
use dcache_protocol::peer::{DataHeader, DataStatus};

impl Node {
    /// Carries out a delayed `flush_all` that is due; tries again at the next call when scripts run.
    pub(crate) fn flush_when_due(&self, worker: usize) {
        if !self.delayed_flush.is_due(self.now()) {
            return;
        }
        let view = self.view_of_worker(worker);
        let all: Vec<u16> = if self.scripts.queue.is_used() { (0..SLOTS).collect() } else { Vec::new() };
        let Some(_turn) = self.scripts.queue.enter_within(worker, &all) else { return };
        let (mut reply, mut commit_waits) = (Vec::new(), Vec::new());
        let header = DataHeader::new(0, 2);
        let status = serve(self, &view, worker, header, &flush_request(), &mut reply, &mut commit_waits);
        if status == DataStatus::Replied {
            self.delayed_flush.cancel();
            self.have_others_flush(&view);
        }
    }
}
