//! Who a client's certificate says it is.

use super::Client;
use crate::access::permissions::{Permissions, UserPermissions};
use std::sync::Arc;

/// How a client came that is encrypted.
#[derive(Debug)]
pub(crate) struct ByTls {
    /// The common name in its certificate, which an authority signed that the operator trusts; none: it showed no certificate.
    pub common_name: Option<String>,
}

impl Client {
    pub fn is_encrypted(&self) -> bool {
        self.tls.get().is_some()
    }

    /// The user that it need not log in as, by its certificate: one of that very name that has no password, and is not open to all.
    pub(crate) fn certified_user(&self, users: &UserPermissions) -> Option<Arc<Permissions>> {
        let user = users.find(self.certified_name()?)?;
        let rules = &user.account.rules;
        (rules.is_on && !rules.is_open && rules.passwords.is_empty()).then(|| Arc::clone(user))
    }

    /// What its certificate calls it.
    pub(crate) fn certified_name(&self) -> Option<&str> {
        self.tls.get()?.common_name.as_deref()
    }
}
