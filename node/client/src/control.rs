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
use crate::tls::{Distrust, Tls};
use crate::{Error, root};
use dcache_protocol::FailureTimeout;
use dcache_protocol::control::{API_VERSION, Envelope, ErrorBody, NodeIdentity};
use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep_until;

/// Largest answer that is read: the status of a thousand nodes is a tenth of it.
const BODY_BYTES_MAX: usize = 64 << 20;

/// Control doors remembered beside those given.
const LEARNED_MAX: usize = 64;

/// How long the endpoint asked first may take before others are asked as well; a third of a shorter deadline. A healthy node
/// answers for a cluster in which another one hangs within 0.8 s.
const HEDGE_DELAY: Duration = Duration::from_secs(1);

/// Endpoints that are asked as well at one time.
const MAX_CONCURRENT_ATTEMPTS: usize = 8;

/// For how long an endpoint that answered is taken to be one that answers.
const RESPONSIVE_PERIOD: Duration = Duration::from_secs(1);

/// How long one connection may take to come about.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A handle to the control API of a cluster. Clones share what they learn.
#[derive(Clone, Debug)]
pub struct Control {
    http: reqwest::Client,
    timeout: Duration,
    scales_timeout: bool,
    known: Arc<Mutex<KnownEndpoints>>,
    watcher: Option<Watcher>,
    login: Option<Login>,
}

/// One try of one request, for whoever wants to see it.
#[derive(Clone, Copy, Debug)]
pub struct Exchange<'a> {
    pub method: &'a str,
    pub url: &'a str,
    pub sent: &'a [u8],
    /// HTTP status and body, or why there is none.
    pub response: Result<(u16, &'a [u8]), &'a str>,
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
    /// Base URLs: those given, then those learned.
    endpoints: Vec<String>,
    given: usize,
    /// Index of the one that answered last.
    last: usize,
    /// When that was; none: no answer yet.
    responded_at: Option<Instant>,
    /// The cluster's failure timeout, once a response has reported it.
    failure_timeout: Option<FailureTimeout>,
}

/// An endpoint's base URL, the HTTP status and the body.
type HttpResponse = (String, u16, Vec<u8>);

/// How one try went: the endpoint's base URL, and the HTTP status with the body or why there is none.
type Tried = (String, Result<(u16, Vec<u8>), reqwest::Error>);

impl Control {
    /// `endpoints` are `host:port` or `http://host:port`, at least one. `timeout` is for a whole call, all tries together.
    /// Nothing is connected yet.
    pub fn new(endpoints: &[String], timeout: Duration) -> Result<Control, Error> {
        Control::new_by(endpoints, timeout, None)
    }

    /// The same, for endpoints that may be `https://host:port`: those need `tls`.
    pub fn new_by(endpoints: &[String], timeout: Duration, tls: Option<&Tls>) -> Result<Control, Error> {
        let mut urls = Vec::new();
        for endpoint in endpoints {
            let url = base_url(endpoint)?;
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
        if urls.is_empty() {
            return Err(Error::Endpoint { endpoint: String::new(), why: "none was given".into() });
        }
        if let (None, Some(url)) = (tls, urls.iter().find(|url| is_https(url))) {
            return Err(Error::Endpoint { endpoint: url.clone(), why: "nothing says whom to trust".into() });
        }
        let failed = |error: &dyn std::error::Error| Error::Malformed { endpoint: urls[0].clone(), why: root(error) };
        // Without this the machine's authorities would be read, which a plain connection has no use for.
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
        Ok(Control { http, timeout, scales_timeout: false, known, watcher: None, login: None })
    }

    /// The same, with every try told to `watch`.
    pub fn watched(self, watch: impl Fn(&Exchange<'_>) + Send + Sync + 'static) -> Control {
        Control { watcher: Some(Watcher(Arc::new(watch))), ..self }
    }

    /// The same, as somebody. All endpoints are told, those too that are learned later.
    pub fn logged_in(self, login: Option<Login>) -> Control {
        Control { login, ..self }
    }

    /// The same with another deadline, sharing what is learned.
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

    /// The base URL that answered last; before any answer, the first given.
    pub fn endpoint(&self) -> String {
        let known = self.known();
        known.endpoints[known.last].clone()
    }

    /// The control door of another node, `host:port`, as an endpoint that is spoken to as the one that answered last.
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
            why: format!("the request cannot be written as JSON: {error}"),
        })?;
        let (endpoint, status, body) = self.send(method, path, body, false).await?;
        decode(endpoint, status, &body)
    }

    /// One request to the first endpoint that takes it.
    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<Vec<u8>>,
        is_read: bool,
    ) -> Result<HttpResponse, Error> {
        let deadline = Instant::now() + self.timeout;
        let mut expired = pin!(self.expire(deadline));
        if is_read {
            return self.hedged_get(path, deadline, expired).await;
        }
        if !self.responded_recently() {
            // Finds an endpoint that answers, without anything being changed.
            self.hedged_get("/healthz", deadline, expired.as_mut()).await?;
        }
        self.change_once(method, path, body.unwrap_or_default(), deadline, expired).await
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

    /// A read: of the endpoint that answered last, and of the others while it is silent.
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
        let (mut silent, mut refused): (Vec<String>, Vec<(String, String)>) = (Vec::new(), Vec::new());
        let mut distrusted = None;
        let mut start_attempt = |tries: &mut JoinSet<Tried>, silent: &mut Vec<String>, count: usize| {
            for endpoint in waiting.by_ref().take(count) {
                silent.push(endpoint.clone());
                let (control, path) = (self.clone(), path.to_string());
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
                        let why = Distrust::behind(&error);
                        distrusted = distrusted.or(why.map(|why| Error::Distrusted { endpoint: short(&endpoint), why }));
                        are_others_left = start_attempt(&mut tries, &mut silent, 1);
                    }
                    // A try that panicked has no answer either.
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
                let (endpoint, after) = (short(endpoint), begun.elapsed());
                Err(Error::Timeout { endpoint, after, outcome_unknown: false })
            }
            None => Err(distrusted.unwrap_or(Error::Unreachable { tried: refused })),
        }
    }

    /// A change: one endpoint after the other, until it may have arrived.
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
                Some(Err(error)) if error.is_connect() => match Distrust::behind(&error) {
                    Some(why) => return Err(Error::Distrusted { endpoint: short(&endpoint), why }),
                    None => tried.push((short(&endpoint), root(&error))),
                },
                Some(Err(error)) => {
                    let (endpoint, why) = (short(&endpoint), root(&error));
                    return Err(Error::Lost { endpoint, why, outcome_unknown: true });
                }
                None => {
                    let (endpoint, after) = (short(&endpoint), begun.elapsed());
                    return Err(Error::Timeout { endpoint, after, outcome_unknown: true });
                }
            }
        }
        Err(Error::Unreachable { tried })
    }

    /// One try of one request, told to whoever watches, also when nobody waits for it any more.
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

    /// Endpoints in the order to ask: last answered, then as known.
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
        // A panic elsewhere cannot leave a list of addresses half-made.
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Tells a watcher of one try, at the latest when it is given up.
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
        let (method, took) = (self.method.as_str(), self.begun.elapsed());
        (self.watch)(&Exchange { method, url: &self.url, sent: &self.sent, response, took });
        self.is_reported = true;
    }
}

impl Drop for ExchangeReport<'_> {
    fn drop(&mut self) {
        if !self.is_reported {
            let is_late = Instant::now() >= self.deadline;
            self.report(Err(if is_late { "no answer in time" } else { "silent; another endpoint answered" }));
        }
    }
}

/// Sends and reads the whole answer, at most [`BODY_BYTES_MAX`] of it.
async fn exchange(request: reqwest::RequestBuilder) -> Result<(u16, Vec<u8>), reqwest::Error> {
    let mut response = request.send().await?;
    let status = response.status().as_u16();
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        if body.len() > BODY_BYTES_MAX {
            // Cut short, it is no JSON any more and is reported as such.
            break;
        }
    }
    Ok((status, body))
}

fn decode<T: DeserializeOwned>(endpoint: String, status: u16, body: &[u8]) -> Result<T, Error> {
    let endpoint = short(&endpoint);
    if status >= 400 {
        return Err(match serde_json::from_slice::<ErrorBody>(body) {
            Ok(body) => Error::Api(body.error),
            Err(_) => Error::Malformed { endpoint, why: format!("HTTP status {status} without an error of dcache") },
        });
    }
    // The version first: a body of another version need not fit our types.
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Header {
        api_version: String,
    }
    match serde_json::from_slice::<Header>(body) {
        Ok(header) if header.api_version != API_VERSION => {
            return Err(Error::Version { endpoint, theirs: header.api_version, ours: API_VERSION.into() });
        }
        Ok(_) => {}
        Err(_) => return Err(Error::Malformed { endpoint, why: "not an answer of a dcache control door".into() }),
    }
    match serde_json::from_slice::<Envelope<T>>(body) {
        Ok(envelope) => Ok(envelope.body),
        Err(error) => Err(Error::Malformed { endpoint, why: error.to_string() }),
    }
}
