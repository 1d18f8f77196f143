//! The control API about certificates by which nodes know each other.

use crate::{Control, Error};
use dcache_protocol::control::List;
use dcache_protocol::tls::{CertificateStatus, JoinToken, JoinTokenRequest};
use reqwest::Method;

impl Control {
    pub async fn certificates(&self) -> Result<Vec<CertificateStatus>, Error> {
        Ok(self.read::<List<CertificateStatus>>("/v1/certificates").await?.items)
    }

    /// Makes a token with which new nodes join.
    pub async fn create_join_token(&self, request: JoinTokenRequest) -> Result<JoinToken, Error> {
        self.change(Method::POST, "/v1/join-tokens", Some(&request)).await
    }

    /// Has every node make itself a new one.
    pub async fn rotate_certificates(&self) -> Result<Vec<CertificateStatus>, Error> {
        let response = self.change::<_, List<CertificateStatus>>(Method::POST, "/v1/certificates/rotate", None::<&()>);
        Ok(response.await?.items)
    }
}
