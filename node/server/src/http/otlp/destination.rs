//! Sends OTLP requests to one URL, with the specification's rules for retries, throttling and partial success.

use super::proto::{ExportTracePartialSuccess, ExportTraceServiceResponse};
use prost::Message;
use reqwest::header::{CONTENT_TYPE, RETRY_AFTER};
use reqwest::{StatusCode, Url};
use std::time::{Duration, Instant, SystemTime};

const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Delay after the first retryable failure. It doubles with each further failure, up to [`BACKOFF_MAX`].
const BACKOFF_FIRST: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Upper limit for the delay that a collector requests.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);

/// The URL for one signal (spans or metrics), and the outcome of recent exports to it.
pub struct Destination {
    signal: &'static str,
    url: Url,
    /// The reason that the last export failed, if it did.
    pub error: Option<String>,
    was_partial: bool,
    backoff: Duration,
    retry_at: Instant,
    /// Whether the collector asked for the delay until `retry_at`.
    is_throttled: bool,
}

/// The way in which an export failed.
pub enum SendFailure {
    /// A temporary failure. The same request may succeed later, after the delay that the collector asked for, if any.
    Later(Option<Duration>),
    /// A permanent failure. The request must not be repeated.
    Refused,
}

impl Destination {
    /// Creates a destination. `signal` names its data in log messages.
    pub fn new(signal: &'static str, url: Url) -> Destination {
        Destination {
            signal,
            url,
            error: None,
            was_partial: false,
            backoff: BACKOFF_FIRST,
            retry_at: Instant::now(),
            is_throttled: false,
        }
    }

    /// Returns `true` if a request may be sent now. The final export waits only for a delay that the collector asked
    /// for.
    pub fn is_ready(&self, is_final: bool) -> bool {
        Instant::now() >= self.retry_at || (is_final && !self.is_throttled)
    }

    /// Posts a message and returns the number of spans or data points that the collector rejected. Logs once when
    /// exports start failing, and once when they recover.
    pub async fn send(&mut self, http: &reqwest::Client, message: Vec<u8>) -> Result<u64, SendFailure> {
        let signal = self.signal;
        let url = self.url.as_str();
        let (why, failure) = match post(http, &self.url, message).await {
            Ok(partial) => {
                self.backoff = BACKOFF_FIRST;
                if self.error.take().is_some() {
                    tracing::info!(url, "the OpenTelemetry collector is accepting {signal} again");
                }

                let rejected = u64::try_from(partial.rejected_spans).unwrap_or(0);
                let why = partial.error_message;
                let is_partial = rejected > 0 || !why.is_empty();
                if !std::mem::replace(&mut self.was_partial, is_partial) && is_partial {
                    tracing::warn!(url, rejected, why, "the OpenTelemetry collector rejected part of the {signal}");
                }
                return Ok(rejected);
            }
            Err(failed) => failed,
        };

        if self.error.replace(why.clone()).is_none() {
            tracing::warn!(url, why, "cannot export {signal} to the OpenTelemetry collector; clients are not affected");
        }
        if let SendFailure::Later(requested) = failure {
            // Jitter keeps the nodes of a cluster from retrying together.
            let backoff = self.backoff.mul_f64(0.8 + 0.4 * rand::random::<f64>());
            self.retry_at = Instant::now() + backoff.max(requested.unwrap_or_default());
            self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
            self.is_throttled = requested.is_some();
        }
        Err(failure)
    }
}

async fn post(
    http: &reqwest::Client,
    url: &Url,
    message: Vec<u8>,
) -> Result<ExportTracePartialSuccess, (String, SendFailure)> {
    let request = http.post(url.clone()).header(CONTENT_TYPE, "application/x-protobuf").body(message);
    let mut response = request.send().await.map_err(|error| (root(&error), SendFailure::Later(None)))?;

    let status = response.status();
    // The specification names only 200, but gateways in front of a collector also respond with 202 or 204.
    if !status.is_success() {
        let failure = match status {
            StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT => {
                let header = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
                SendFailure::Later(header.and_then(|text| retry_after(text, SystemTime::now())))
            }
            _ => SendFailure::Refused,
        };
        return Err((format!("the collector responded with {status}"), failure));
    }

    let mut body = Vec::new();
    while let Ok(Some(bytes)) = response.chunk().await {
        body.extend_from_slice(&bytes);
        if body.len() > RESPONSE_BYTES_MAX {
            return Ok(ExportTracePartialSuccess::default());
        }
    }

    // The response to a metrics export has the same fields, so one type decodes both.
    let response = ExportTraceServiceResponse::decode(&body[..]).ok();
    Ok(response.and_then(|response| response.partial_success).unwrap_or_default())
}

/// Parses a `Retry-After` header, which is a number of seconds or a date.
fn retry_after(text: &str, now: SystemTime) -> Option<Duration> {
    let delay = match text.trim().parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => httpdate::parse_http_date(text).ok()?.duration_since(now).ok()?,
    };
    Some(delay.min(RETRY_AFTER_MAX))
}

/// Returns the message of the root cause of `error`, which is the most specific.
fn root(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let seconds = |text| retry_after(text, SystemTime::UNIX_EPOCH).map(|delay| delay.as_secs());
        let delays = ["30", "Thu, 01 Jan 1970 00:01:00 GMT", "99999999999", "soon"].map(seconds);
        assert_eq!(delays, [Some(30), Some(60), Some(3600), None]);
    }
}
