//! A session learns that its client came by TLS, and logs it in by its certificate.

use super::Session;
use crate::clients::tls::ByTls;
use crate::node::Node;
use dcache_protocol::tls::Certificate;

impl Session {
    /// The connection is encrypted. Called once, before the client's first request.
    pub fn came_by_tls(&mut self, common_name: Option<String>) {
        // Nobody else sets it.
        let _ = self.client.tls.set(ByTls { common_name });
        if let Some(user) = self.client.certified_user(&self.node.view().users) {
            self.state.log_in(&user);
        }
    }
}

impl Node {
    /// New clients by TLS see this certificate from now on.
    pub fn set_certificate(&self, certificate: Certificate) {
        *self.certificate.lock() = Some(certificate);
    }
}
