//! The control API, one method per call, over reqwest.
//!
//! Any node will do: the endpoint that answered last is asked first, then the others given, then the control doors learned
//! from [`ClusterStatus`]. A read that is not answered within [`HEDGE_DELAY`] goes to the others as well, and the first answer
//! counts: a node that hangs takes its connections and says nothing. A change is sent once, to an endpoint that answers;
//! only one that certainly did not arrive is tried elsewhere. All tries of one call share one deadline, which can
//! scale with the cluster's failure timeout ([`Control::scale_timeout`]).

use crate::endpoint::{base_url, is_https, short};
use crate::login::Login;
use crate::tls::{Distrust, Tls};
use crate::{Error, root};
use dcache_protocol::FailureTimeout;
use dcache_protocol::NamespaceSpec;
use dcache_protocol::advice::Advice;
use dcache_protocol::checks::Checkup;
use dcache_protocol::client_errors::ClientErrors;
use dcache_protocol::control::{
    API_VERSION, ApiError, CallerStatus, ClusterEvent, ClusterStatus, Envelope, ErrorBody, ErrorCode, FailoverResult,
    InitRequest, InitResult, List, Location, MaintenanceRequest, NamespaceStatus, NodeIdentity, NodeName, NodeReport,
    PartitionTable, RecoverResult, Reloads,
};
use dcache_protocol::encoding::to_base64_url;
use dcache_protocol::log::{LogFilterChange, LogFilters, LogLines, LogQuery};
use dcache_protocol::misses::Misses;
use dcache_protocol::namespace::is_name;
use dcache_protocol::operation::{OperationId, OperationStatus, Pace, Plan, PlanRequest, StartRequest};
use dcache_protocol::settings::{Settings, SettingsRequest, SettingsRevision};
use dcache_protocol::snapshot::SnapshotRequest;
use dcache_protocol::trace::{TraceFilter, TracedRequests};
use dcache_protocol::usage::{KeySample, LargestKeys, SlowLogReason, SlowRequests, Usage};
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

    /// The cluster as the answering node sees it. Remembers every node's control door to fall back on.
    pub async fn cluster(&self) -> Result<ClusterStatus, Error> {
        let status: ClusterStatus = self.read("/v1/cluster").await?;
        let addresses: Vec<String> = status.nodes.iter().map(|node| self.beside(&node.addresses.control)).collect();
        let mut known = self.known();
        known.failure_timeout = status.formed.then_some(status.failure_timeout);
        for address in addresses {
            if let Ok(url) = base_url(&address)
                && !known.endpoints.contains(&url)
                && known.endpoints.len() < known.given + LEARNED_MAX
            {
                known.endpoints.push(url);
            }
        }
        drop(known);
        Ok(status)
    }

    /// Has the node that answers go on after most of the metadata's voters are gone for good.
    pub async fn recover(&self) -> Result<RecoverResult, Error> {
        self.change(Method::POST, "/v1/cluster/recover", None::<&()>).await
    }

    /// Has other nodes take over what a node serves.
    pub async fn failover(&self, node: &str) -> Result<FailoverResult, Error> {
        let path = self.node_path(node)?;
        self.change(Method::POST, &format!("{path}/failover"), None::<&()>).await
    }

    /// Lets a drained node hold its share again; nothing moves by that.
    pub async fn undrain(&self, node: &str) -> Result<NodeName, Error> {
        let path = self.node_path(node)?;
        self.change(Method::POST, &format!("{path}/undrain"), None::<&()>).await
    }

    /// A node is being worked on until then, milliseconds since 1970; 0: no more.
    pub async fn maintenance(&self, node: &str, until_unix_ms: u64) -> Result<NodeName, Error> {
        let path = self.node_path(node)?;
        self.change(Method::PUT, &format!("{path}/maintenance"), Some(&MaintenanceRequest { until_unix_ms })).await
    }

    /// Takes a node out of the cluster that holds nothing, or one that is down. `loses`: with the only copies it has.
    pub async fn forget(&self, node: &str, loses: bool) -> Result<NodeName, Error> {
        let path = self.node_path(node)?;
        self.change(Method::DELETE, &format!("{path}?loses={loses}"), None::<&()>).await
    }

    /// What an operation would do now. Changes nothing.
    pub async fn plan(&self, request: &PlanRequest) -> Result<Plan, Error> {
        self.change(Method::POST, "/v1/plan", Some(request)).await
    }

    pub async fn start_operation(&self, request: &StartRequest) -> Result<OperationStatus, Error> {
        self.change(Method::POST, "/v1/operations", Some(request)).await
    }

    /// Begins to write all keys into a folder.
    pub async fn create_snapshot(&self, request: &SnapshotRequest) -> Result<OperationStatus, Error> {
        self.change(Method::POST, "/v1/snapshots", Some(request)).await
    }

    /// The newest first.
    pub async fn operations(&self) -> Result<Vec<OperationStatus>, Error> {
        Ok(self.read::<List<OperationStatus>>("/v1/operations").await?.items)
    }

    /// `moves`: with all its moves, as long as it is under way.
    pub async fn operation(&self, id: OperationId, moves: bool) -> Result<OperationStatus, Error> {
        self.read(&format!("/v1/operations/{id}?moves={moves}")).await
    }

    pub async fn pause_operation(&self, id: OperationId) -> Result<OperationStatus, Error> {
        self.change(Method::POST, &format!("/v1/operations/{id}/pause"), None::<&()>).await
    }

    pub async fn resume_operation(&self, id: OperationId) -> Result<OperationStatus, Error> {
        self.change(Method::POST, &format!("/v1/operations/{id}/resume"), None::<&()>).await
    }

    pub async fn cancel_operation(&self, id: OperationId) -> Result<OperationStatus, Error> {
        self.change(Method::POST, &format!("/v1/operations/{id}/cancel"), None::<&()>).await
    }

    pub async fn pace_operation(&self, id: OperationId, pace: &Pace) -> Result<OperationStatus, Error> {
        self.change(Method::PUT, &format!("/v1/operations/{id}/pace"), Some(pace)).await
    }

    fn node_path(&self, node: &str) -> Result<String, Error> {
        if !is_name(node) {
            return Err(Error::Malformed { endpoint: self.endpoint(), why: format!("{node:?} is no node's name") });
        }
        Ok(format!("/v1/nodes/{node}"))
    }

    /// All that is wrong, after a closer look than the status takes.
    pub async fn checkup(&self) -> Result<Checkup, Error> {
        self.read("/v1/doctor").await
    }

    /// Why reads miss, by namespace.
    pub async fn misses(&self) -> Result<Misses, Error> {
        self.read("/v1/misses").await
    }

    /// Errors that clients were answered, by kind, command and client.
    pub async fn client_errors(&self, limit: u16) -> Result<ClientErrors, Error> {
        self.read(&format!("/v1/errors?limit={limit}")).await
    }

    /// What more memory, less memory or longer times to live would bring.
    pub async fn advice(&self) -> Result<Advice, Error> {
        self.read("/v1/advice").await
    }

    /// The keys that clients asked for most in the last minute.
    pub async fn hot_keys(&self, limit: u16, namespace: Option<&str>) -> Result<Usage, Error> {
        self.read(&keys_path("hot", limit, namespace)?).await
    }

    /// The same of groups of keys, with what they take.
    pub async fn key_groups(&self, limit: u16, namespace: Option<&str>) -> Result<Usage, Error> {
        self.read(&keys_path("groups", limit, namespace)?).await
    }

    pub async fn largest_keys(&self, limit: u16, namespace: Option<&str>) -> Result<LargestKeys, Error> {
        self.read(&keys_path("largest", limit, namespace)?).await
    }

    /// Requests of all nodes that stood out.
    pub async fn slow_requests(&self, which: SlowLogReason, limit: u16) -> Result<SlowRequests, Error> {
        let which = match which {
            SlowLogReason::Slow => "slow",
            SlowLogReason::LargeRequest => "large-request",
            SlowLogReason::LargeReply => "large-reply",
            SlowLogReason::Waited => "waited",
        };
        self.read(&format!("/v1/slowlog?which={which}&limit={limit}")).await
    }

    /// Begins a trace, or goes on with it: requests that were answered since it was asked for last. `id` is chosen by the caller.
    pub async fn traced(&self, id: u64, filter: &TraceFilter) -> Result<TracedRequests, Error> {
        let TraceFilter { client, key, group, slower_us } = filter;
        let words = [("client", client), ("key", key), ("group", group)];
        let words = words.into_iter().filter_map(|(name, word)| Some(format!("&{name}={}", escaped(word.as_ref()?))));
        self.read(&format!("/v1/trace?id={id}&slowerUs={slower_us}{}", words.collect::<String>())).await
    }

    /// The newest lines of the logs of one node, or of all.
    pub async fn log_lines(&self, node: Option<&str>, query: LogQuery) -> Result<LogLines, Error> {
        let LogQuery { age_ms, level, limit } = query;
        let age = age_ms.map(|age| format!("&ageMs={age}")).unwrap_or_default();
        // A name that can be one needs no escapes.
        let node = node.map(|name| format!("&node={name}")).unwrap_or_default();
        self.read(&format!("/v1/log?limit={limit}&level={}{age}{node}", level.as_str())).await
    }

    /// What the nodes' logs take.
    pub async fn log_filters(&self) -> Result<LogFilters, Error> {
        self.read("/v1/log-filter").await
    }

    pub async fn change_log_filter(&self, change: &LogFilterChange) -> Result<LogFilters, Error> {
        self.change(Method::PUT, "/v1/log-filter", Some(change)).await
    }

    /// What keys are like, by namespace.
    pub async fn key_sample(&self) -> Result<KeySample, Error> {
        self.read("/v1/keys/sample").await
    }

    /// Who asked most in the last minute.
    pub async fn client_traffic(&self, limit: u16) -> Result<Usage, Error> {
        self.read(&format!("/v1/clients/traffic?limit={limit}")).await
    }

    pub async fn partitions(&self) -> Result<PartitionTable, Error> {
        self.read("/v1/partitions").await
    }

    /// Who the answering node is.
    pub async fn node(&self) -> Result<NodeIdentity, Error> {
        let node = self.read("/v1/node").await?;
        self.learn_failure_timeout(&node);
        Ok(node)
    }

    /// Who the answering node takes this caller for.
    pub async fn whoami(&self) -> Result<CallerStatus, Error> {
        self.read("/v1/whoami").await
    }

    /// The answering node's own figures.
    pub async fn report(&self) -> Result<NodeReport, Error> {
        self.read("/v1/report").await
    }

    /// What happened to the cluster after an event, oldest first.
    pub async fn events(&self, after: u64) -> Result<Vec<ClusterEvent>, Error> {
        Ok(self.read::<List<ClusterEvent>>(&format!("/v1/events?after={after}")).await?.items)
    }

    pub async fn namespaces(&self) -> Result<Vec<NamespaceStatus>, Error> {
        Ok(self.read::<List<NamespaceStatus>>("/v1/namespaces").await?.items)
    }

    pub async fn namespace(&self, name: &str) -> Result<NamespaceStatus, Error> {
        self.read(&namespace_path(name)?).await
    }

    /// Creates or replaces a namespace.
    pub async fn set_namespace(&self, spec: &NamespaceSpec) -> Result<NamespaceStatus, Error> {
        self.change(Method::PUT, &namespace_path(&spec.name)?, Some(spec)).await
    }

    /// Answers what the namespace was.
    pub async fn delete_namespace(&self, name: &str) -> Result<NamespaceStatus, Error> {
        self.change(Method::DELETE, &namespace_path(name)?, None::<&()>).await
    }

    /// Has one node look at its certificate files again, or all.
    pub async fn reload(&self, node: Option<&str>) -> Result<Reloads, Error> {
        // A name that can be one needs no escapes.
        let of = node.map(|name| format!("?node={name}")).unwrap_or_default();
        self.change(Method::POST, &format!("/v1/reload{of}"), None::<&()>).await
    }

    pub async fn settings(&self) -> Result<Settings, Error> {
        self.read("/v1/settings").await
    }

    /// The last changes of settings, the newest last.
    pub async fn settings_revisions(&self) -> Result<Vec<SettingsRevision>, Error> {
        self.read::<List<SettingsRevision>>("/v1/settings/revisions").await.map(|list| list.items)
    }

    /// Answers what all settings are since, or would be.
    pub async fn change_settings(&self, request: &SettingsRequest) -> Result<Settings, Error> {
        self.change(Method::PUT, "/v1/settings", Some(request)).await
    }

    /// Forms a cluster, or plans to (`dry_run`). Asked of the first endpoint that can be reached.
    pub async fn init(&self, request: &InitRequest) -> Result<InitResult, Error> {
        self.change(Method::POST, "/v1/cluster/init", Some(request)).await
    }

    /// Where a key of a numbered database lives.
    pub async fn locate(&self, database: u16, key: &[u8]) -> Result<Location, Error> {
        self.read(&format!("/v1/locate?keyBase64={}&database={database}", to_base64_url(key))).await
    }

    /// Whether the answering node is ready to serve: `GET /readyz`.
    pub async fn is_ready(&self) -> Result<bool, Error> {
        let (_, status, _) = self.send(Method::GET, "/readyz", None, true).await?;
        Ok(status == 200)
    }

    /// The answering node's figures as the text Prometheus reads: `GET /metrics`.
    pub async fn metrics(&self) -> Result<String, Error> {
        let (endpoint, status, body) = self.send(Method::GET, "/metrics", None, true).await?;
        match (status, String::from_utf8(body)) {
            (200, Ok(text)) => Ok(text),
            (status, _) => Err(Error::Malformed { endpoint: short(&endpoint), why: format!("HTTP status {status}") }),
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

/// Any text as a value of a query.
fn escaped(text: &str) -> String {
    let byte = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' => char::from(byte).to_string(),
        other => format!("%{other:02X}"),
    };
    text.bytes().map(byte).collect()
}

fn keys_path(what: &str, limit: u16, namespace: Option<&str>) -> Result<String, Error> {
    // A name that can be one needs no escapes.
    let namespace = namespace.map(|name| namespace_path(name).map(|_| format!("&namespace={name}"))).transpose()?;
    Ok(format!("/v1/keys/{what}?limit={limit}{}", namespace.unwrap_or_default()))
}

fn namespace_path(name: &str) -> Result<String, Error> {
    if !dcache_protocol::namespace::is_name(name) || name.bytes().all(|b| b == b'.') {
        return Err(Error::Api(ApiError {
            code: ErrorCode::Invalid,
            message: format!("{name:?} cannot be a namespace's name"),
            why: Some("a name has 1 to 64 letters, digits, '-', '_' or '.', and not dots alone".into()),
            hints: Vec::new(),
        }));
    }
    Ok(format!("/v1/namespaces/{name}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    /// A door that gives each connection the next of `responses`, and the address it listens on.
    async fn mock_listener(responses: Vec<(u16, &'static str)>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            for (status, body) in responses {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 4096];
                let _ = stream.read(&mut request).await.unwrap();
                let head =
                    format!("HTTP/1.1 {status} x\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len());
                stream.write_all((head + body).as_bytes()).await.unwrap();
            }
        });
        address
    }

    async fn closed_port() -> String {
        TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string()
    }

    const EMPTY_LIST: &str = r#"{"apiVersion":"dcache/v1","kind":"NamespaceList","items":[],"warnings":[]}"#;

    fn control(endpoints: &[String]) -> Control {
        Control::new(endpoints, Duration::from_secs(5)).unwrap()
    }

    #[tokio::test]
    async fn the_next_endpoint_answers_for_one_that_is_gone_and_is_asked_first_from_then_on() {
        let (gone, alive) = (closed_port().await, mock_listener(vec![(200, EMPTY_LIST), (200, EMPTY_LIST)]).await);
        let control = control(&[gone.clone(), alive.clone()]);
        assert_eq!(control.namespaces().await, Ok(vec![]));
        assert_eq!(control.endpoint(), format!("http://{alive}"));
        assert_eq!(control.order()[0], format!("http://{alive}"));
        assert_eq!(control.namespaces().await, Ok(vec![]));
    }

    #[tokio::test]
    async fn nobody_there_names_everybody_tried() {
        let (a, b) = (closed_port().await, closed_port().await);
        let Err(Error::Unreachable { tried }) = control(&[a.clone(), b.clone()]).node().await else {
            panic!("reached")
        };
        assert_eq!(tried.iter().map(|(endpoint, _)| endpoint.clone()).collect::<Vec<_>>(), [a, b]);
        assert!(tried[0].1.contains("connection refused"), "{tried:?}");
    }

    #[tokio::test]
    async fn another_version_is_told_apart_from_garbage() {
        let responses = vec![
            (200, r#"{"apiVersion":"dcache/v9","kind":"Node"}"#),
            (200, "<html>"),
            (200, r#"{"apiVersion":"dcache/v1","kind":"Node"}"#),
            (500, "oops"),
            (404, r#"{"error":{"code":"NOT_FOUND","message":"no namespace named \"x\""}}"#),
        ];
        let control = control(&[mock_listener(responses).await]);
        assert!(matches!(control.node().await, Err(Error::Version { theirs, .. }) if theirs == "dcache/v9"));
        for _ in 0..3 {
            assert!(matches!(control.node().await, Err(Error::Malformed { .. })));
        }
        assert!(matches!(control.node().await, Err(Error::Api(ApiError { code: ErrorCode::NotFound, .. }))));
    }

    #[tokio::test]
    async fn a_door_that_says_nothing_is_a_timeout_and_a_change_may_have_happened() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let control = Control::new(&[address], Duration::from_millis(100)).unwrap();
        assert!(matches!(control.node().await, Err(Error::Timeout { outcome_unknown: false, .. })));
        let change = control.delete_namespace("x").await;
        assert!(matches!(change, Err(Error::Timeout { outcome_unknown: true, .. })), "{change:?}");
    }

    /// Takes connections and never says a word, as the doors of a stopped process do.
    async fn silent_listener() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        (listener, address)
    }

    #[tokio::test]
    async fn others_answer_for_endpoints_that_hang_and_the_one_that_did_is_asked_first_from_then_on() {
        let ((_first, first), (_second, second)) = (silent_listener().await, silent_listener().await);
        let alive = mock_listener(vec![(200, EMPTY_LIST), (200, EMPTY_LIST)]).await;
        let control = control(&[first, second, alive.clone()]);
        assert_eq!(control.namespaces().await, Ok(vec![]));
        assert_eq!(control.order()[0], format!("http://{alive}"));
        assert_eq!(control.namespaces().await, Ok(vec![]));
    }

    #[tokio::test]
    async fn a_change_goes_to_an_endpoint_that_answers() {
        let (_hangs, silent) = silent_listener().await;
        const GONE: &str = r#"{"error":{"code":"NOT_FOUND","message":"no namespace named \"x\""}}"#;
        let alive = mock_listener(vec![(200, "ok"), (404, GONE)]).await;
        let changed = control(&[silent, alive]).delete_namespace("x").await;
        assert!(matches!(changed, Err(Error::Api(ApiError { code: ErrorCode::NotFound, .. }))), "{changed:?}");
    }

    #[tokio::test]
    async fn a_change_that_finds_nobody_was_not_made() {
        let ((_first, first), (_second, second)) = (silent_listener().await, silent_listener().await);
        let control = Control::new(&[first, second], Duration::from_millis(100)).unwrap();
        let change = control.delete_namespace("x").await;
        assert!(matches!(change, Err(Error::Timeout { outcome_unknown: false, .. })), "{change:?}");
    }

    #[test]
    fn endpoints_as_people_write_them() {
        assert_eq!(base_url("127.0.0.1:7401").unwrap(), "http://127.0.0.1:7401");
        assert_eq!(base_url("http://[::1]:7401/").unwrap(), "http://[::1]:7401");
        assert_eq!(base_url("https://cache-a1:7401").unwrap(), "https://cache-a1:7401");
        assert_eq!(base_url("::1:7401").unwrap(), "http://[::1]:7401");
        for wrong in ["", "7401", "host:", "host:0", "host:70000", "ftp://host:1", "a b:1", "host/path:1"] {
            assert!(base_url(wrong).is_err(), "{wrong}");
        }
        assert!(Control::new(&[], Duration::from_secs(1)).is_err());
        let untrusted = Control::new(&["https://host:1".into()], Duration::from_secs(1));
        assert!(untrusted.is_err(), "nothing says whom to trust");
    }
}
