//! TLS support for sessions: marks a connection as encrypted and authenticates the client by its certificate.

use super::Session;
use crate::node::Node;
use dcache_protocol::tls::Certificate;
use dcache_state::clients::tls::ByTls;

impl Session {
    /// Marks the connection as encrypted, and logs in the user that the client certificate names, if any. Call once,
    /// before the first request.
    pub fn came_by_tls(&mut self, common_name: Option<String>) {
        // This is the only place that sets the value.
        let _ = self.client.tls.set(ByTls { common_name });
        if let Some(user) = self.client.certified_user(&self.node.view().users) {
            self.state.log_in(&user);
        }
    }
}

impl Node {
    /// Records the certificate that is now presented to new TLS clients.
    pub fn set_certificate(&self, certificate: Certificate) {
        *self.certificate.lock() = Some(certificate);
    }
}
