//! Client identity from a TLS certificate.

use super::Client;
use crate::access::permissions::{Permissions, UserPermissions};
use std::sync::Arc;

/// The TLS details of a client's connection.
#[derive(Debug)]
pub struct ByTls {
    /// The common name in the client's certificate, which a trusted CA has signed. `None` if the client presented no
    /// certificate.
    pub common_name: Option<String>,
}

impl Client {
    /// Returns `true` if the client connected over TLS.
    pub fn is_encrypted(&self) -> bool {
        self.tls.get().is_some()
    }

    /// Returns the user that the client's certificate authenticates. The user must be enabled, be named after the
    /// certificate's common name, have no passwords, and not be `nopass`.
    pub fn certified_user(&self, users: &UserPermissions) -> Option<Arc<Permissions>> {
        let user = users.find(self.certified_name()?)?;
        user.account.logs_in_by_certificate().then(|| Arc::clone(user))
    }

    /// Returns the common name in the client's certificate.
    pub(crate) fn certified_name(&self) -> Option<&str> {
        self.tls.get()?.common_name.as_deref()
    }
}
