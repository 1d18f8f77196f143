//! The HTTP control API: its routes and core handlers.
//!
//! Request and response bodies are defined in `dcache_protocol::control`, and `http/error.rs` maps errors to HTTP
//! responses. The API runs on its own thread, so that a slow scrape cannot delay heartbeats or clients.
//!
//! `tests/tidy/openapi.rs` generates `http/openapi.json` from the handlers' signatures, so their doc comments are
//! written for users of the API.

mod access;
mod apply;
mod body;
mod change_events;
mod error;
mod escape;
mod invalidate;
mod links;
mod logs;
pub mod metrics;
mod namespaces;
mod origin;
pub mod otlp;
mod pins;
mod routes;
mod serve;
mod settings;
mod sources;
mod tokens;
mod usage;
mod users;

pub use self::routes::HttpRoute;

use self::access::Operator;
use self::routes::Routes;
use crate::cluster::Cluster;
use axum::Router;
use axum::extract::{Extension, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use dcache_cluster::metadata::{ChangeRefused, Command, OperationStep};
use dcache_node_io::sys::process;
use dcache_node_io::sys::tasks::{self, join_all};
use dcache_protocol::checks::Checkup;
use dcache_protocol::control::{
    ApiError, CallerStatus, ClusterEvent, ClusterStatus, Envelope, ErrorCode, FailoverResult, InitRequest, InitResult,
    List, Location, MaintenanceRequest, NodeIdentity, NodeName, NodeReport, PartitionTable, RecoverResult, Reloads,
};
use dcache_protocol::encoding::from_base64;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::operation::{OperationStatus, Pace, Plan, PlanRequest, StartRequest};
use dcache_protocol::snapshot::{FileQuery, FileRange, SnapshotRequest, SnapshotSummary};
use dcache_protocol::{Epoch, Role};
use error::{Failure, Json, Path, Query};
use flate2::read::DeflateDecoder;
use futures_util::future::BoxFuture;
use serde::Deserialize;
use std::sync::{Arc, LazyLock};
use tokio::runtime::Handle;

type ApiResult<T> = Result<axum::Json<Envelope<T>>, Failure>;
type ClusterState = State<Arc<Cluster>>;

fn routes() -> Routes {
    Routes::default()
        .open("/healthz", healthy)
        .open("/readyz", ready)
        // Any authenticated user may read what a client needs to locate its keys.
        .get(Role::None, "/v1/whoami", whoami)
        .get(Role::None, "/v1/openapi.json", openapi)
        .get(Role::None, "/v1/node", node)
        .get(Role::None, "/v1/locate", locate)
        .get(Role::View, "/v1/cluster", cluster_status)
        .get(Role::View, "/v1/report", report)
        .get(Role::View, "/v1/partitions", partitions)
        .get(Role::View, "/v1/doctor", doctor)
        .get(Role::View, "/v1/events", events)
        .get(Role::View, "/v1/operations", operation_list)
        .get(Role::View, "/v1/operations/{id}", operation_show)
        .get(Role::View, "/metrics", metrics::metrics)
        .query(Role::View, "/v1/plan", plan)
        .post(Role::Operate, "/v1/operations", "operation.start", operation_start)
        .get(Role::View, "/v1/snapshots", snapshot_list)
        .get(Role::Admin, "/v1/snapshots/file", snapshot_file)
        .post(Role::Operate, "/v1/snapshots", "snapshot.create", snapshot_create)
        .put(Role::Operate, "/v1/operations/{id}/pace", "operation.pace", operation_pace)
        .post(Role::Operate, "/v1/operations/{id}/{verb}", "operation.steer", operation_steer)
        .post(Role::Operate, "/v1/nodes/{name}/failover", "node.failover", node_failover)
        .post(Role::Operate, "/v1/nodes/{name}/undrain", "node.undrain", node_undrain)
        .post(Role::Operate, "/v1/reload", "node.reload", reload)
        .put(Role::Operate, "/v1/nodes/{name}/maintenance", "node.maintenance", node_maintenance)
        // These routes can lose data, so they require the admin role.
        .delete(Role::Admin, "/v1/nodes/{name}", "node.forget", node_forget)
        .post(Role::Admin, "/v1/nodes/{name}/discard-files", "node.discard-files", node_discard_files)
        .post(Role::Admin, access::FORMS_A_CLUSTER, "cluster.init", cluster_init)
        .post(Role::Admin, "/v1/cluster/recover", "cluster.recover", cluster_recover)
        .merge(users::routes())
        .merge(apply::routes())
        .merge(namespaces::routes())
        .merge(pins::routes())
        .merge(tokens::routes())
        .merge(links::routes())
        .merge(invalidate::routes())
        .merge(sources::routes())
        .merge(usage::routes())
        .merge(logs::routes())
        .merge(settings::routes())
}

/// Returns every route of the control API, so that tests can exercise all of them.
pub fn control_routes() -> Vec<HttpRoute> {
    routes().list()
}

fn router(cluster: Arc<Cluster>) -> Router {
    let router = routes().router();
    router
        .fallback(error::no_such_path)
        .method_not_allowed_fallback(error::no_such_method)
        .layer(axum::extract::DefaultBodyLimit::max(body::BYTES_MAX))
        .layer(axum::middleware::map_response(escape::json_response))
        .with_state(cluster)
}

/// Serves the control API until the node stops. `host_names` are the node's own names.
pub async fn serve(listeners: Vec<std::net::TcpListener>, cluster: Arc<Cluster>, host_names: Arc<[String]>) {
    let mut stop = cluster.shared.stop.clone();
    let stopped = async move {
        // This cannot fail, because the sender lives as long as the process.
        let _ = stop.wait_for(|stop| *stop >= dcache_node_io::state::StopPhase::Orderly).await;
    };
    let served = async {
        let listeners = listeners.into_iter().map(tokio::net::TcpListener::from_std);
        let listeners = listeners.collect::<std::io::Result<Vec<_>>>()?;
        let serve = |listener| serve::serve(listener, router(cluster.clone()), cluster.clone(), host_names.clone());
        join_all(listeners.into_iter().map(serve)).await;
        std::io::Result::Ok(())
    };
    tokio::select! {
        result = served => if let Err(error) = result {
            tracing::error!("cannot serve the control API: {error}");
        },
        () = stopped => {}
    }
}

fn wrap<T>(kind: &str, body: T) -> ApiResult<T> {
    Ok(axum::Json(Envelope::new(kind, body)))
}

/// Runs `work` as a task of its own, so that a client disconnect does not cancel it halfway.
async fn run_to_completion<T: Send + 'static>(work: BoxFuture<'static, Result<T, ApiError>>) -> Result<T, ApiError> {
    let finished = tasks::run_on(&Handle::current(), work).await;
    finished.map_err(|error| crate::cluster::internal(error.to_string()))?
}

/// Returns the OpenAPI description of this API.
async fn openapi() -> impl IntoResponse {
    static DESCRIPTION: LazyLock<String> = LazyLock::new(|| {
        let compressed = include_bytes!(concat!(env!("OUT_DIR"), "/openapi.deflate"));
        std::io::read_to_string(DeflateDecoder::new(&compressed[..])).expect("the build script wrote it")
    });

    ([(header::CONTENT_TYPE, "application/json")], DESCRIPTION.as_str())
}

/// Returns the caller's user and role.
async fn whoami(State(cluster): ClusterState, Extension(operator): Extension<Operator>) -> ApiResult<CallerStatus> {
    let needs_login = !cluster.shared.core.view().users().have_no_password();
    let user = operator.user.map(|name| name.to_string());
    wrap("Caller", CallerStatus { user, role: operator.role, needs_login })
}

/// Returns the cluster's health, nodes and findings.
async fn cluster_status(State(cluster): ClusterState) -> ApiResult<ClusterStatus> {
    wrap("ClusterStatus", cluster.status().await)
}

/// Runs the health checks of `dcache doctor`.
async fn doctor(State(cluster): ClusterState) -> ApiResult<Checkup> {
    wrap("Checkup", cluster.checkup().await)
}

/// Forms a cluster from running nodes. Repeating the request changes nothing.
async fn cluster_init(State(cluster): ClusterState, Json(request): Json<InitRequest>) -> ApiResult<InitResult> {
    let result = run_to_completion(Box::pin(async move { cluster.init(request).await })).await?;
    wrap("InitResult", result)
}

/// Recovers from permanent loss of quorum, using the surviving nodes.
async fn cluster_recover(State(cluster): ClusterState) -> ApiResult<RecoverResult> {
    let result = run_to_completion(Box::pin(async move { cluster.recover().await })).await?;
    wrap("RecoverResult", result)
}

/// Returns this node's identity and addresses.
async fn node(State(cluster): ClusterState) -> ApiResult<NodeIdentity> {
    wrap("Node", cluster.with_engine(Cluster::node_identity).await)
}

/// Switches a node's partitions over to their replicas.
async fn node_failover(State(cluster): ClusterState, Path(name): Path<String>) -> ApiResult<FailoverResult> {
    let result = run_to_completion(Box::pin(async move { cluster.failover(&name).await })).await?;
    wrap("FailoverResult", result)
}

#[derive(Deserialize)]
struct ForgetQuery {
    /// Whether to remove the node even if no other node holds some of its keys.
    #[serde(default)]
    loses: bool,
}

/// Removes a permanently failed node from the cluster.
async fn node_forget(
    State(cluster): ClusterState,
    Path(name): Path<String>,
    Query(query): Query<ForgetQuery>,
) -> ApiResult<NodeName> {
    cluster.forget(&name, query.loses).await?;
    wrap("Node", NodeName { name })
}

/// Discards the partition files that a node cannot read.
async fn node_discard_files(State(cluster): ClusterState, Path(name): Path<String>) -> ApiResult<NodeName> {
    cluster.discard_files(&name).await?;
    wrap("Node", NodeName { name })
}

/// Allows a drained node to hold partitions again.
async fn node_undrain(State(cluster): ClusterState, Path(name): Path<String>) -> ApiResult<NodeName> {
    cluster.undrain(&name).await?;
    wrap("Node", NodeName { name })
}

/// Starts or ends a node's maintenance window.
async fn node_maintenance(
    State(cluster): ClusterState,
    Path(name): Path<String>,
    Json(request): Json<MaintenanceRequest>,
) -> ApiResult<NodeName> {
    cluster.maintain(&name, request.until_unix_ms).await?;
    wrap("Node", NodeName { name })
}

/// Plans an operation without starting it.
async fn plan(State(cluster): ClusterState, Json(request): Json<PlanRequest>) -> ApiResult<Plan> {
    wrap("Plan", cluster.plan(&request).await?)
}

/// Lists the current and recent operations.
async fn operation_list(State(cluster): ClusterState) -> ApiResult<List<OperationStatus>> {
    wrap("OperationList", List { items: cluster.operations().await })
}

/// Starts an operation. The plan is a response of `POST /v1/plan` without `apiVersion`, `kind` and `warnings`. `force`
/// requires the `admin` role.
async fn operation_start(
    State(cluster): ClusterState,
    Extension(operator): Extension<Operator>,
    Json(request): Json<StartRequest, { body::LIST_VALUES_MAX }>,
) -> ApiResult<OperationStatus> {
    if !request.force.is_empty() && operator.role < Role::Admin {
        let message = format!("overriding a safety check requires the admin role, but your role is {}", operator.role);
        return Err(Failure::new(ErrorCode::Forbidden, message).hint("omit --force".into()));
    }
    let result = run_to_completion(Box::pin(async move { cluster.start_operation(request).await })).await?;
    wrap("Operation", result)
}

/// Lists the complete snapshots in the destinations of the schedule and of recent snapshots, newest first.
async fn snapshot_list(State(cluster): ClusterState) -> ApiResult<List<SnapshotSummary>> {
    wrap("SnapshotList", List { items: cluster.snapshots().await? })
}

/// Returns a part of a snapshot's file from the node that has it on its disk.
async fn snapshot_file(State(cluster): ClusterState, Query(query): Query<FileQuery>) -> ApiResult<FileRange> {
    wrap("FileRange", cluster.snapshot_file(query).await?)
}

/// Starts a snapshot.
async fn snapshot_create(
    State(cluster): ClusterState,
    Json(request): Json<SnapshotRequest>,
) -> ApiResult<OperationStatus> {
    let result = run_to_completion(Box::pin(async move { cluster.start_snapshot(request).await })).await?;
    wrap("Operation", result)
}

#[derive(Deserialize)]
struct OperationQuery {
    /// Whether to list all of the operation's moves.
    #[serde(default)]
    moves: bool,
}

/// Returns an operation's progress.
async fn operation_show(
    State(cluster): ClusterState,
    Path(id): Path<String>,
    Query(query): Query<OperationQuery>,
) -> ApiResult<OperationStatus> {
    wrap("Operation", cluster.operation(&id, query.moves).await?)
}

/// Pauses, resumes or cancels an operation. `verb` is `pause`, `resume` or `cancel`.
async fn operation_steer(
    State(cluster): ClusterState,
    Path((id, verb)): Path<(String, String)>,
) -> ApiResult<OperationStatus> {
    let step = match verb.as_str() {
        "pause" => OperationStep::Pause,
        "resume" => OperationStep::Resume,
        "cancel" => OperationStep::Cancel,
        _ => {
            return Err(Failure::new(
                ErrorCode::NotFound,
                format!("unknown action {verb:?}; expected pause, resume or cancel"),
            ));
        }
    };
    wrap("Operation", cluster.steer_operation(&id, step).await?)
}

/// Changes an operation's rate and concurrency limits.
async fn operation_pace(
    State(cluster): ClusterState,
    Path(id): Path<String>,
    Json(pace): Json<Pace>,
) -> ApiResult<OperationStatus> {
    wrap("Operation", cluster.steer_operation(&id, OperationStep::Pace(pace)).await?)
}

/// Returns this node's statistics.
async fn report(State(cluster): ClusterState) -> ApiResult<NodeReport> {
    wrap("NodeReport", cluster.with_engine(Cluster::report).await)
}

/// Returns the primary and replicas of every partition.
async fn partitions(State(cluster): ClusterState) -> ApiResult<PartitionTable> {
    wrap("PartitionTable", cluster.partition_table().await)
}

#[derive(Deserialize)]
struct EventsQuery {
    /// The sequence number after which to start.
    #[serde(default)]
    after: u64,
}

/// Lists recent cluster events.
async fn events(State(cluster): ClusterState, Query(query): Query<EventsQuery>) -> ApiResult<List<ClusterEvent>> {
    wrap("EventList", List { items: cluster.metadata().events.after(query.after).cloned().collect() })
}

#[derive(Deserialize)]
struct ReloadQuery {
    /// The name of one node. Defaults to all nodes.
    node: Option<String>,
}

/// Reloads the nodes' TLS certificate files.
async fn reload(State(cluster): ClusterState, Query(query): Query<ReloadQuery>) -> ApiResult<Reloads> {
    wrap("ReloadList", cluster.reload(query.node.as_deref()).await?)
}

/// Commits `command` and waits for this node to apply it.
async fn commit(cluster: &Arc<Cluster>, command: Command) -> Result<(), Failure> {
    until_applied(cluster, cluster.propose(command).await?).await
}

/// Waits for this node to apply a proposal with this `outcome`, unless it was refused.
async fn until_applied(cluster: &Arc<Cluster>, outcome: Result<Epoch, ChangeRefused>) -> Result<(), Failure> {
    let epoch = match outcome {
        Err(ChangeRefused::NoChange) => return Ok(()),
        outcome => outcome?,
    };

    let mut acting = cluster.watch_metadata();
    let caught_up = acting.wait_for(|metadata| metadata.epoch >= epoch);
    // A timeout is harmless: the change is committed, and this node will apply it later.
    let _ = tokio::time::timeout(cluster.shared.failure_timeout().apply(), caught_up).await;
    Ok(())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LocateQuery {
    /// The key as text. Exactly one of `key` and `keyBase64` is required.
    key: Option<String>,
    /// The key in base64.
    key_base64: Option<String>,
    /// The database number. Defaults to 0.
    database: Option<u16>,
}

/// Returns a key's slot, namespace and nodes.
async fn locate(State(cluster): ClusterState, Query(query): Query<LocateQuery>) -> ApiResult<Location> {
    let key = match (query.key, query.key_base64) {
        (Some(key), None) => key.into_bytes(),
        (None, Some(text)) => {
            from_base64(text.as_bytes()).ok_or_else(|| Failure::invalid("keyBase64 is not valid base64".into()))?
        }
        _ => return Err(Failure::invalid("specify exactly one of key=TEXT and keyBase64=BASE64".into())),
    };
    let database = query.database.unwrap_or(0);
    if database >= DATABASES {
        return Err(Failure::invalid(format!("invalid database {database}: must be from 0 to {}", DATABASES - 1)));
    }
    wrap("Location", cluster.locate(database, &key))
}

/// Liveness probe. Returns 200 unless a thread has stalled, which only a restart can fix.
async fn healthy(State(cluster): ClusterState) -> Response {
    match cluster.shared.watchdog.longest_stall(process::monotonic(), cluster.shared.failure_timeout()) {
        None => "ok\n".into_response(),
        Some((thread, pause)) => {
            let why = format!("unhealthy: thread {thread} has been stalled for {} s\n", pause.as_secs());
            (StatusCode::SERVICE_UNAVAILABLE, why).into_response()
        }
    }
}

/// Readiness probe. Returns 200 once the node serves its partitions and its replicas are in sync, so that
/// the next node can be restarted.
async fn ready(State(cluster): ClusterState) -> Response {
    match cluster.unready() {
        None => "ready\n".into_response(),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {why}\n")).into_response(),
    }
}
