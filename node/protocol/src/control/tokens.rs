//! Control API bodies for API tokens (see [`crate::token`]). A token's secret appears only in the response that creates
//! it.

use serde::{Deserialize, Serialize};

/// The body of `POST /v1/tokens`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TokenRequest {
    /// A label that describes the token's purpose.
    pub name: String,
    /// The user that the token authenticates as. Defaults to the caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The token's lifetime in milliseconds. Defaults to 90 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub life_ms: Option<u64>,
}

/// A token without its secret, as listed by `GET /v1/tokens`. Kind `Token`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TokenStatus {
    /// The token's public ID.
    pub id: String,
    /// A label that describes the token's purpose.
    pub name: String,
    /// The user that the token authenticates as.
    pub user: String,
    /// Creation time, in Unix milliseconds.
    pub made_unix_ms: u64,
    /// Expiry time, in Unix milliseconds.
    pub ends_unix_ms: u64,
}

/// A newly created token, including its secret. Kind `NewToken`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NewToken {
    /// The token's public details.
    #[serde(flatten)]
    pub status: TokenStatus,
    /// The full token, including the secret.
    pub token: String,
}
