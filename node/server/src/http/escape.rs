//! Escapes JSON responses, which contain key names and are often printed to a terminal with `curl`.

use super::error::Failure;
use axum::body::{Body, to_bytes};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use dcache_protocol::control::ErrorCode;
use dcache_protocol::text::escape_json;
use std::borrow::Cow;

/// Escapes the characters of a JSON response that are unsafe to display.
pub async fn json_response(response: Response) -> Response {
    if response.headers().get(CONTENT_TYPE).is_none_or(|kind| kind != "application/json") {
        return response;
    }

    let (mut head, body) = response.into_parts();
    let mut json = match to_bytes(body, usize::MAX).await {
        Ok(json) => json,
        Err(error) => return Failure::new(ErrorCode::Internal, error.to_string()).into_response(),
    };

    if let Cow::Owned(escaped) = escape_json(&json) {
        head.headers.remove(CONTENT_LENGTH);
        json = escaped.into();
    }
    Response::from_parts(head, Body::from(json))
}
