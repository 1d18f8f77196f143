//! Requests of a script that use no keys of other nodes: the search for a script's source, and subscriber counts.

use super::cache::{self, Script};
use super::execute::Execution;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::{PeerCommand, RequestContext};
use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::value::{Value, encode_request, parse_value};
use dcache_state::sub_request::{ForwardError, SubRequest};

impl Execution<'_> {
    /// Adds the script with the digest `sum` to this node's cache, if it is not there but another node has it.
    pub(super) fn fetch_script(&mut self, sum: &[u8]) -> Result<(), WireError> {
        let cache = &self.host.node.scripts.cache;
        let Some(sum) = cache::parse_sum(sum).filter(|sum| !cache.lock().has(sum)) else { return Ok(()) };

        let mut request = Vec::new();
        encode_request(&[PeerCommand::Script.word(), &sum], &mut request);
        let nodes = self.view.nodes().iter().filter(|node| node.is_up);
        let sub_requests: Vec<_> =
            nodes.map(|node| SubRequest::new(node.id, RequestContext::default(), request.clone())).collect();

        for reply in self.carry(&sub_requests)?.iter().flatten() {
            if let Ok(Some((Value::Bulk(text), _))) = parse_value(reply, &Limits::default()) {
                cache.lock().add_evaluated(&Script::new(cache::sum_of(&text), &text));
                break;
            }
        }
        Ok(())
    }

    /// Sends requests and waits for all replies. One for this node is refused.
    pub(super) fn carry(
        &mut self,
        sub_requests: &[SubRequest],
    ) -> Result<Vec<Result<Vec<u8>, ForwardError>>, WireError> {
        let calls: Vec<_> = self.block_on(|_, cx| {
            Some(
                sub_requests
                    .iter()
                    .map(|request| (request.to != cx.view.me).then(|| cx.call(request.clone())))
                    .collect(),
            )
        })?;
        let refused = || Some(Err(ForwardError::NotOwner));
        calls
            .iter()
            .map(|call| self.block_on(|_, _| call.as_ref().map_or_else(refused, |call| call.take_reply())))
            .collect()
    }
}
