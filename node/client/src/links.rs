//! Control API calls for peer certificates and join tokens.

use crate::{Control, Error};
use dcache_protocol::control::List;
use dcache_protocol::tls::{CertificateStatus, JoinToken, JoinTokenRequest, JoinTokenStatus};
use reqwest::Method;

impl Control {
    /// Returns the peer certificate of each node.
    pub async fn certificates(&self) -> Result<Vec<CertificateStatus>, Error> {
        Ok(self.read::<List<CertificateStatus>>("/v1/certificates").await?.items)
    }

    /// Creates a token with which new nodes can join the cluster.
    pub async fn create_join_token(&self, request: JoinTokenRequest) -> Result<JoinToken, Error> {
        self.change(Method::POST, "/v1/join-tokens", Some(&request)).await
    }

    /// Lists the join tokens that can still admit a node.
    pub async fn join_tokens(&self) -> Result<Vec<JoinTokenStatus>, Error> {
        Ok(self.read::<List<JoinTokenStatus>>("/v1/join-tokens").await?.items)
    }

    /// Makes every node issue itself a new peer certificate.
    pub async fn rotate_certificates(&self) -> Result<Vec<CertificateStatus>, Error> {
        let response = self.change::<_, List<CertificateStatus>>(Method::POST, "/v1/certificates/rotate", None::<&()>);
        Ok(response.await?.items)
    }
}
