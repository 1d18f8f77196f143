//! Control API routes that invalidate keys by key, prefix or tag. `change_events.rs` derives the names from a
//! database's change events.

use super::body::LIST_VALUES_MAX;
use super::error::{Failure, Json};
use super::routes::Routes;
use super::{ApiResult, ClusterState, change_events, wrap};
use crate::cluster::Cluster;
use axum::extract::State;
use dcache_protocol::Role;
use dcache_protocol::control::{ErrorCode, InvalidateRequest, Invalidation};

/// Maximum number of names in one `INVALIDATE` command. Longer lists are split.
const NAMES_MAX: usize = 10_000;

pub fn routes() -> Routes {
    Routes::default().query(Role::Operate, "/v1/invalidate", invalidate).query(
        Role::Operate,
        change_events::PATH,
        change_events::invalidate,
    )
}

/// Invalidates keys by name, prefix or tag.
async fn invalidate(
    State(cluster): ClusterState,
    Json(request): Json<InvalidateRequest, LIST_VALUES_MAX>,
) -> ApiResult<Invalidation> {
    wrap("Invalidation", carry_out(&cluster, &request).await?)
}

/// Runs the `INVALIDATE` commands for `request`.
pub(super) async fn carry_out(cluster: &Cluster, request: &InvalidateRequest) -> Result<Invalidation, Failure> {
    let shared = &cluster.shared;
    let id = request.id.as_deref().unwrap_or_default().as_bytes();
    if !id.is_empty() && shared.core.invalidator().has_done(id) {
        return Ok(Invalidation { was_done: true, ..Invalidation::default() });
    }

    if request.leave_room && !shared.core.invalidator().has_spare_room(request) {
        let message = "too many tags or prefixes were invalidated in the last minute; try again in a minute";
        return Err(Failure::new(ErrorCode::Limit, message.into()));
    }

    let database = request.database.to_string();
    for (kind, names) in [("KEY", &request.keys), ("PREFIX", &request.prefixes), ("TAG", &request.tags)] {
        for names in names.chunks(NAMES_MAX) {
            let mut args: Vec<&[u8]> = vec![b"INVALIDATE"];
            args.extend(request.soft.then_some(&b"SOFT"[..]));
            args.push(kind.as_bytes());
            args.extend(names.iter().map(String::as_bytes));
            execute(cluster, &database, &args).await?;
        }
    }
    if !id.is_empty() {
        execute(cluster, &database, &[b"INVALIDATE", b"ID", id]).await?;
    }

    Ok(Invalidation {
        tags: request.tags.len(),
        prefixes: request.prefixes.len(),
        keys: request.keys.len(),
        was_done: false,
    })
}

async fn execute(cluster: &Cluster, database: &str, args: &[&[u8]]) -> Result<(), Failure> {
    let reply = cluster.shared.requests.request(database, args).await;
    let reply = reply.ok_or_else(|| Failure::new(ErrorCode::Unavailable, "too many pending invalidations".into()))?;
    let Some(error) = reply.strip_prefix(b"-") else { return Ok(()) };

    let text = String::from_utf8_lossy(error).trim_end().to_owned();
    let (code, message) = text.split_once(' ').unwrap_or((&text, &text));
    let code = match code {
        "TIMEOUT" => ErrorCode::Timeout,
        "BUSY" => ErrorCode::Limit,
        "CLUSTERDOWN" | "TRYAGAIN" => ErrorCode::Unavailable,
        _ => ErrorCode::Invalid,
    };
    Err(Failure::new(code, message.to_owned()))
}
