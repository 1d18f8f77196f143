//! Bounds the memory that request bodies take, both for one request and for all together.

use super::error::Failure;
use axum::body::{Bytes, HttpBody};
use axum::extract::{FromRequest, Request};
use axum::middleware::Next;
use axum::response::Response;
use dcache_base::text;
use dcache_protocol::control::ErrorCode;
use std::borrow::Cow;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Maximum size of a request body. Large enough for a plan that moves 16384 partitions with three holders each.
pub const BYTES_MAX: usize = 4 << 20;

/// Default maximum number of JSON values in a body. A parsed value takes tens of bytes even if its text takes three, so
/// the size of a body alone does not bound its memory.
pub const VALUES_MAX: usize = 65_536;

/// Maximum number of JSON values in a body that is mostly a list of moves or names.
pub const LIST_VALUES_MAX: usize = 400_000;

/// Size up to which a body does not wait for [`IN_FLIGHT`]. The connection limit bounds the total of such bodies.
const SMALL_BYTES: usize = 16 << 10;

/// Timeout for receiving a body, so that a stalled sender cannot block other large requests.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// One permit for each byte of the large bodies that are being received or handled.
static IN_FLIGHT: Semaphore = Semaphore::const_new(BYTES_MAX);

/// Middleware that delays a request with a large body while other large bodies are in memory.
pub async fn admit(request: Request, next: Next) -> Response {
    let bytes = request.body().size_hint().upper().map_or(BYTES_MAX, |bytes| bytes.min(BYTES_MAX as u64) as usize);
    // The semaphore is never closed.
    let _permit = if bytes > SMALL_BYTES { IN_FLIGHT.acquire_many(bytes as u32).await.ok() } else { None };
    next.run(request).await
}

/// Receives the body of `request`, and decodes it to UTF-8.
pub async fn receive(request: Request) -> Result<Bytes, Failure> {
    let received = tokio::time::timeout(RECEIVE_TIMEOUT, Bytes::from_request(request, &())).await;
    let received = received.map_err(|_| Failure::new(ErrorCode::Timeout, "the request body is incomplete".into()))?;
    let body = received.map_err(|rejection| Failure::invalid(rejection.body_text()))?;

    match text::decode(&body) {
        Ok(Cow::Borrowed(text)) => Ok(body.slice_ref(text.as_bytes())),
        Ok(Cow::Owned(text)) => Ok(text.into()),
        Err(error) => Err(Failure::invalid(format!("cannot decode the request body: {error}"))),
    }
}

/// Returns an upper bound of the number of values in `json`, without parsing it.
pub fn count_values(json: &[u8]) -> usize {
    let mut values = 1;
    let mut is_in_string = false;
    let mut is_escaped = false;
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => is_in_string = !is_in_string,
            b',' | b'[' | b'{' if !is_in_string => values += 1,
            _ => {}
        }
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn punctuation_in_strings_is_not_counted() {
        assert_eq!(count_values(br#"{"a":["x,\"[{\\",2],"b":3}"#), 5);
    }
}
