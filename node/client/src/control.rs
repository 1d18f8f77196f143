//! The HTTP client of the control API: endpoint choice, hedging and deadlines. `calls` has one method for each route.
//!
//! Any node can serve a request. The client tries the endpoint that responded last, then the configured ones, then those
//! learned from [`Control::cluster`]. A read with no response within [`HEDGE_DELAY`] also goes to the others, because a hung
//! node still accepts connections; the first response wins. A change is sent once, to a responsive endpoint, and is retried
//! elsewhere only if it certainly did not arrive. All attempts of one call share one deadline, which can
//! scale with the cluster's failure timeout ([`Control::scale_timeout`]).

mod calls;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use crate::endpoint::{base_url, is_https, short};
use crate::login::Login;
use crate::tls::{HandshakeError, Tls};
use crate::{Error, root};
use dcache_protocol::FailureTimeout;
use dcache_protocol::control::{API_VERSION, ErrorBody, NodeIdentity};
use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep_until;

/// Maximum size of a response body: about ten times the status of a 1000-node cluster.
const BODY_BYTES_MAX: usize = 64 << 20;

/// Maximum number of learned endpoints, in addition to the configured ones.
const LEARNED_MAX: usize = 64;

/// Delay before a read is also sent to other endpoints, capped at a third of the timeout. A healthy node responds
/// within 0.8 s even if another node in its cluster hangs.
const HEDGE_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of endpoints added in each round of hedging.
const MAX_CONCURRENT_ATTEMPTS: usize = 8;

/// Time for which an endpoint is considered responsive after its last response.
const RESPONSIVE_PERIOD: Duration = Duration::from_secs(1);

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A client of a cluster's control API. Clones share the list of known endpoints.
#[derive(Clone, Debug)]
pub struct Control {
    http: reqwest::Client,
    timeout: Duration,
    scales_timeout: bool,
    known: Arc<Mutex<KnownEndpoints>>,
    watcher: Option<Watcher>,
    login: Option<Login>,
    /// Returns the token for an endpoint, given as `HOST:PORT`, if there is no login.
    token_for: fn(&str) -> Option<String>,
}

/// One attempt of one request, as passed to the callback of [`Control::watched`].
#[derive(Clone, Copy, Debug)]
pub struct Exchange<'a> {
    /// The HTTP method.
    pub method: &'a str,
    /// The full request URL.
    pub url: &'a str,
    /// The request body.
    pub sent: &'a [u8],
    /// The HTTP status and body, or the reason that there was no response.
    pub response: Result<(u16, &'a [u8]), &'a str>,
    /// Duration of the attempt.
    pub took: Duration,
}

type ExchangeWatcher = dyn Fn(&Exchange<'_>) + Send + Sync;

#[derive(Clone)]
struct Watcher(Arc<ExchangeWatcher>);

impl std::fmt::Debug for Watcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Watcher")
    }
}

#[derive(Debug)]
struct KnownEndpoints {
    /// Base URLs: the configured endpoints first, then the learned ones.
    endpoints: Vec<String>,
    given: usize,
    /// Index of the endpoint that responded last.
    last: usize,
    /// Time of the last response, if there has been one.
    responded_at: Option<Instant>,
    /// The cluster's failure timeout, once a response has reported it.
    failure_timeout: Option<FailureTimeout>,
}

/// An endpoint's base URL, the HTTP status and the body.
type HttpResponse = (String, u16, Vec<u8>);

/// The outcome of one attempt: the endpoint's base URL, and either the HTTP status and body or the error.
type Tried = (String, Result<(u16, Vec<u8>), reqwest::Error>);

impl Control {
    /// Creates a client without connecting. `endpoints` must have at least one `host:port` or `http://host:port`.
    /// `timeout` covers all attempts of one call.
    pub fn new(endpoints: &[String], timeout: Duration) -> Result<Control, Error> {
        Control::new_by(endpoints, timeout, None)
    }

    /// Creates a client like [`Control::new`], but also accepts `https://host:port` endpoints, which require `tls`.
    pub fn new_by(endpoints: &[String], timeout: Duration, tls: Option<&Tls>) -> Result<Control, Error> {
        let mut urls = Vec::new();
        for endpoint in endpoints {
            let url = base_url(endpoint)?;
            if !urls.contains(&url) {
                urls.push(url);
            }
        }

        if urls.is_empty() {
            return Err(Error::Endpoint { endpoint: String::new(), why: "no endpoint was specified".into() });
        }
        if tls.is_none()
            && let Some(url) = urls.iter().find(|url| is_https(url))
        {
            return Err(Error::Endpoint {
                endpoint: url.clone(),
                why: "an https endpoint requires a TLS configuration".into(),
            });
        }

        let failed = |error: &dyn std::error::Error| Error::Malformed { endpoint: urls[0].clone(), why: root(error) };
        // Without TLS, use an empty root store to avoid loading the system's CA certificates.
        let tls = tls.cloned().map_or_else(Tls::unused, Ok).map_err(|error| failed(&error))?;
        let http = reqwest::Client::builder()
            .no_proxy()
            .connect_timeout(CONNECT_TIMEOUT.min(timeout))
            .tls_backend_preconfigured(tls.config())
            .build()
            .map_err(|error| failed(&error))?;

        let given = urls.len();
        let known = Arc::new(Mutex::new(KnownEndpoints {
            endpoints: urls,
            given,
            last: 0,
            responded_at: None,
            failure_timeout: None,
        }));
        Ok(Control { http, timeout, scales_timeout: false, known, watcher: None, login: None, token_for: |_| None })
    }

    /// Sets a callback that is invoked for every attempt.
    pub fn watched(self, watch: impl Fn(&Exchange<'_>) + Send + Sync + 'static) -> Control {
        Control { watcher: Some(Watcher(Arc::new(watch))), ..self }
    }

    /// Sets the credentials. They are sent to every endpoint, including those learned later.
    pub fn logged_in(self, login: Option<Login>) -> Control {
        Control { login, ..self }
    }

    /// Sets a function that finds a token for a single endpoint, given as `HOST:PORT`. It applies if there is no login.
    pub fn with_endpoint_tokens(self, token_for: fn(&str) -> Option<String>) -> Control {
        Control { token_for, ..self }
    }

    /// Sets the timeout. The known endpoints remain shared with other clones.
    pub fn with_timeout(self, timeout: Duration) -> Control {
        Control { timeout, ..self }
    }

    /// Sets whether the timeout grows with the cluster's failure timeout, as the nodes' own limits do. Off by default.
    pub fn scale_timeout(self, scales_timeout: bool) -> Control {
        Control { scales_timeout, ..self }
    }

    /// Returns the timeout of one call, scaled if that is enabled and the cluster's failure timeout is known.
    pub fn timeout(&self) -> Duration {
        let failure_timeout = self.known().failure_timeout.filter(|_| self.scales_timeout);
        failure_timeout.map_or(self.timeout, |failure_timeout| failure_timeout.scale(self.timeout))
    }

    /// Returns the base URL of the endpoint that responded last, or of the first endpoint if none has responded yet.
    pub fn endpoint(&self) -> String {
        let known = self.known();
        known.endpoints[known.last].clone()
    }

    /// Converts another node's control API `host:port` into an endpoint with the same scheme as the current one.
    pub fn beside(&self, address: &str) -> String {
        match is_https(&self.endpoint()) {
            true => format!("https://{address}"),
            false => address.to_string(),
        }
    }

    pub(crate) async fn read<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        let (endpoint, status, body) = self.send(Method::GET, path, None, true).await?;
        decode(endpoint, status, &body)
    }

    pub(crate) async fn change<B: Serialize, T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&B>,
    ) -> Result<T, Error> {
        let body = body.map(serde_json::to_vec).transpose().map_err(|error| Error::Malformed {
            endpoint: self.endpoint(),
            why: format!("cannot serialize the request as JSON: {error}"),
        })?;
        let (endpoint, status, body) = self.send(method, path, body, false).await?;
        decode(endpoint, status, &body)
    }

    /// Sends a request. A read is hedged across endpoints; a change is delivered at most once.
    ///
    /// The future is boxed, because an `async fn` would be compiled again in every crate that awaits it.
    fn send<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        body: Option<Vec<u8>>,
        is_read: bool,
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, Error>> + Send + 'a>> {
        Box::pin(async move {
            let deadline = Instant::now() + self.timeout;
            let mut expired = pin!(self.expire(deadline));
            if is_read {
                return self.hedged_get(path, deadline, expired).await;
            }
            if !self.responded_recently() {
                // Find a responsive endpoint first, using a request that has no side effects.
                self.hedged_get("/healthz", deadline, expired.as_mut()).await?;
            }
            self.change_once(method, path, body.unwrap_or_default(), deadline, expired).await
        })
    }

    /// Completes when a call with this unscaled deadline has timed out.
    ///
    /// If the timeout scales and the failure timeout is still unknown halfway to the deadline, requests it from the
    /// nodes. Calls that complete quickly therefore cost no extra request.
    async fn expire(&self, deadline: Instant) {
        if self.scales_timeout {
            sleep_until((deadline - self.timeout / 2).into()).await;
            if self.known().failure_timeout.is_none()
                && let Ok((endpoint, status, body)) =
                    self.hedged_get("/v1/node", deadline, sleep_until(deadline.into())).await
                && let Ok(node) = decode(endpoint, status, &body)
            {
                self.learn_failure_timeout(&node);
            }
        }
        sleep_until((deadline + self.timeout().saturating_sub(self.timeout)).into()).await;
    }

    fn learn_failure_timeout(&self, node: &NodeIdentity) {
        if !node.cluster_id.is_empty() {
            self.known().failure_timeout = Some(node.failure_timeout);
        }
    }

    /// Sends a `GET` to the endpoint that responded last, and to the others if it is slow or fails. Returns the first
    /// response.
    async fn hedged_get(
        &self,
        path: &str,
        deadline: Instant,
        expired: impl Future<Output = ()>,
    ) -> Result<HttpResponse, Error> {
        let mut expired = pin!(expired);
        let begun = Instant::now();
        let hedge_delay = HEDGE_DELAY.min(deadline.saturating_duration_since(begun) / 3);
        let mut waiting = self.order().into_iter();
        let mut others_at = begun + hedge_delay;
        let mut tries: JoinSet<Tried> = JoinSet::new();
        let mut silent: Vec<String> = Vec::new();
        let mut refused: Vec<(String, String)> = Vec::new();
        let mut handshake_error = None;

        let mut start_attempt = |tries: &mut JoinSet<Tried>, silent: &mut Vec<String>, count: usize| {
            for endpoint in waiting.by_ref().take(count) {
                silent.push(endpoint.clone());
                let control = self.clone();
                let path = path.to_string();
                tries.spawn(async move {
                    let result = control.exchange(Method::GET, &endpoint, &path, Vec::new(), deadline).await;
                    (endpoint, result)
                });
            }
            waiting.len() > 0
        };

        let mut are_others_left = start_attempt(&mut tries, &mut silent, 1);
        loop {
            tokio::select! {
                tried = tries.join_next() => match tried {
                    Some(Ok((endpoint, Ok((status, body))))) => {
                        self.record_success(&endpoint);
                        return Ok((endpoint, status, body));
                    }
                    Some(Ok((endpoint, Err(error)))) => {
                        silent.retain(|other| *other != endpoint);
                        refused.push((short(&endpoint), root(&error)));
                        let why = HandshakeError::find_in(&error);
                        handshake_error = handshake_error.or(why.map(|why| Error::TlsHandshake { endpoint: short(&endpoint), why }));
                        are_others_left = start_attempt(&mut tries, &mut silent, 1);
                    }
                    // Treat an attempt that panicked as one with no response.
                    Some(Err(_)) => {}
                    None => break,
                },
                () = sleep_until(others_at.into()), if are_others_left => {
                    others_at = Instant::now() + hedge_delay;
                    are_others_left = start_attempt(&mut tries, &mut silent, MAX_CONCURRENT_ATTEMPTS);
                }
                () = &mut expired => break,
            }
        }

        match silent.first() {
            Some(endpoint) => {
                Err(Error::Timeout { endpoint: short(endpoint), after: begun.elapsed(), outcome_unknown: false })
            }
            None => Err(handshake_error.unwrap_or(Error::Unreachable { tried: refused })),
        }
    }

    /// Sends a change to each endpoint in turn, and stops as soon as the request may have been delivered.
    async fn change_once(
        &self,
        method: Method,
        path: &str,
        body: Vec<u8>,
        deadline: Instant,
        expired: impl Future<Output = ()>,
    ) -> Result<HttpResponse, Error> {
        let mut expired = pin!(expired);
        let begun = Instant::now();
        let mut tried = Vec::new();

        for endpoint in self.order() {
            let exchange = self.exchange(method.clone(), &endpoint, path, body.clone(), deadline);
            let result = tokio::select! {
                biased;
                result = exchange => Some(result),
                () = &mut expired => None,
            };

            match result {
                Some(Ok((status, body))) => {
                    self.record_success(&endpoint);
                    return Ok((endpoint, status, body));
                }
                Some(Err(error)) if error.is_connect() => match HandshakeError::find_in(&error) {
                    Some(why) => return Err(Error::TlsHandshake { endpoint: short(&endpoint), why }),
                    None => tried.push((short(&endpoint), root(&error))),
                },
                Some(Err(error)) => {
                    let endpoint = short(&endpoint);
                    let why = root(&error);
                    return Err(Error::Lost { endpoint, why, outcome_unknown: true });
                }
                None => {
                    let endpoint = short(&endpoint);
                    let after = begun.elapsed();
                    return Err(Error::Timeout { endpoint, after, outcome_unknown: true });
                }
            }
        }

        Err(Error::Unreachable { tried })
    }

    /// Makes one attempt and reports it to the watcher, even if the attempt is cancelled.
    async fn exchange(
        &self,
        method: Method,
        endpoint: &str,
        path: &str,
        body: Vec<u8>,
        deadline: Instant,
    ) -> Result<(u16, Vec<u8>), reqwest::Error> {
        let url = format!("{endpoint}{path}");
        let mut request = self.http.request(method.clone(), &url);
        if let Some(login) = &self.login {
            request = login.show(request);
        } else if let Some(token) = (self.token_for)(&short(endpoint)) {
            request = Login::Token(token).show(request);
        }
        if !body.is_empty() {
            request = request.header("content-type", "application/json").body(body.clone());
        }

        let Some(Watcher(watch)) = &self.watcher else { return exchange(request).await };
        let mut report = ExchangeReport {
            watch: watch.as_ref(),
            method,
            url,
            sent: body,
            begun: Instant::now(),
            deadline,
            is_reported: false,
        };

        let result = exchange(request).await;
        match &result {
            Ok((status, body)) => report.report(Ok((*status, body))),
            Err(error) => report.report(Err(&root(error))),
        }

        result
    }

    fn responded_recently(&self) -> bool {
        let known = self.known();
        known.endpoints.len() == 1 || known.responded_at.is_some_and(|at| at.elapsed() < RESPONSIVE_PERIOD)
    }

    /// Returns the endpoints in the order to try: the one that responded last, then the rest in their original order.
    fn order(&self) -> Vec<String> {
        let known = self.known();
        let mut order = known.endpoints.clone();
        order[..=known.last].rotate_right(1);
        order
    }

    fn record_success(&self, endpoint: &str) {
        let mut known = self.known();
        if let Some(index) = known.endpoints.iter().position(|known| known == endpoint) {
            known.last = index;
            known.responded_at = Some(Instant::now());
        }
    }

    fn known(&self) -> MutexGuard<'_, KnownEndpoints> {
        // Ignore poisoning, because a panic cannot leave the endpoint list inconsistent.
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reports one attempt to the watcher. An attempt that is cancelled is reported on drop.
struct ExchangeReport<'a> {
    watch: &'a ExchangeWatcher,
    method: Method,
    url: String,
    sent: Vec<u8>,
    begun: Instant,
    deadline: Instant,
    is_reported: bool,
}

impl ExchangeReport<'_> {
    fn report(&mut self, response: Result<(u16, &[u8]), &str>) {
        let method = self.method.as_str();
        let took = self.begun.elapsed();
        (self.watch)(&Exchange { method, url: &self.url, sent: &self.sent, response, took });
        self.is_reported = true;
    }
}

impl Drop for ExchangeReport<'_> {
    fn drop(&mut self) {
        if !self.is_reported {
            let is_late = Instant::now() >= self.deadline;
            self.report(Err(if is_late { "timed out" } else { "cancelled; another endpoint responded first" }));
        }
    }
}

/// Sends the request and reads the response. Stops reading once the body exceeds [`BODY_BYTES_MAX`].
async fn exchange(request: reqwest::RequestBuilder) -> Result<(u16, Vec<u8>), reqwest::Error> {
    let mut response = request.send().await?;
    let status = response.status().as_u16();
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        if body.len() > BODY_BYTES_MAX {
            // The truncated body fails to parse as JSON, and is reported as malformed.
            break;
        }
    }
    Ok((status, body))
}

fn decode<T: DeserializeOwned>(endpoint: String, status: u16, response: &[u8]) -> Result<T, Error> {
    let endpoint = short(&endpoint);
    let body = remove_envelope(&endpoint, status, response)?;

    match serde_json::from_slice(&body) {
        Ok(body) => Ok(body),
        Err(error) => Err(Error::Malformed { endpoint, why: error.to_string() }),
    }
}

/// Returns the JSON of a successful response without the envelope's fields. Deserializing an `Envelope<T>` instead would
/// compile a second deserializer for every type in `T`.
fn remove_envelope(endpoint: &str, status: u16, response: &[u8]) -> Result<Vec<u8>, Error> {
    let malformed = |why: String| Error::Malformed { endpoint: endpoint.into(), why };
    if status >= 400 {
        return Err(match serde_json::from_slice::<ErrorBody>(response) {
            Ok(body) => Error::Api(body.error),
            Err(_) => malformed(format!("HTTP status {status} without a dcache error body")),
        });
    }

    let foreign = || malformed("not a dcache control API response".into());
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_slice(response).map_err(|_| foreign())?;
    let version = fields.remove("apiVersion").ok_or_else(foreign)?;
    let version: String = serde_json::from_str(version.get()).map_err(|_| foreign())?;
    if version != API_VERSION {
        return Err(Error::Version { endpoint: endpoint.into(), theirs: version, ours: API_VERSION.into() });
    }

    fields.remove("kind").ok_or_else(foreign)?;
    fields.remove("warnings");
    serde_json::to_vec(&fields).map_err(|error| malformed(error.to_string()))
}
