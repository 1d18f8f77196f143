//! Control API calls for API tokens.

use crate::{Control, Error};
use dcache_protocol::control::{List, NewToken, TokenRequest, TokenStatus};
use reqwest::Method;

impl Control {
    /// Lists the caller's unexpired tokens, or every user's if the caller is an admin.
    pub async fn tokens(&self) -> Result<Vec<TokenStatus>, Error> {
        Ok(self.read::<List<TokenStatus>>("/v1/tokens").await?.items)
    }

    /// Creates a token. The response contains its secret, which cannot be retrieved again.
    pub async fn make_token(&self, request: &TokenRequest) -> Result<NewToken, Error> {
        self.change(Method::POST, "/v1/tokens", Some(request)).await
    }

    /// Deletes a token and returns its last status.
    pub async fn delete_token(&self, id: &str) -> Result<TokenStatus, Error> {
        let id: String = id.chars().filter(char::is_ascii_alphanumeric).collect();
        self.change(Method::DELETE, &format!("/v1/tokens/{id}"), None::<&()>).await
    }
}
