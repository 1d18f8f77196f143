//! Control API routes that invalidate keys, either by key, prefix or tag, or from a database's change events.

use super::error::{Failure, Json};
use super::routes::Routes;
use super::{ApiResult, ClusterState, wrap};
use crate::cluster::Cluster;
use axum::extract::{Query, State};
use dcache_protocol::Role;
use dcache_protocol::control::{ErrorCode, InvalidateRequest, Invalidation};
use dcache_protocol::sort::ColdSort;
use serde_json::Value;

/// Maximum number of names in one `INVALIDATE` command. Longer lists are split.
const NAMES_MAX: usize = 10_000;

/// Maximum number of templates in a query string.
const TEMPLATES_MAX: usize = 64;

pub fn routes() -> Routes {
    Routes::default().query(Role::Operate, "/v1/invalidate", invalidate).query(
        Role::Operate,
        "/v1/invalidate/change",
        invalidate_change,
    )
}

async fn invalidate(State(cluster): ClusterState, Json(request): Json<InvalidateRequest>) -> ApiResult<Invalidation> {
    wrap("Invalidation", carry_out(&cluster, &request).await?)
}

async fn carry_out(cluster: &Cluster, request: &InvalidateRequest) -> Result<Invalidation, Failure> {
    let shared = &cluster.shared;
    let id = request.id.as_deref().unwrap_or_default().as_bytes();
    if !id.is_empty() && shared.core.has_done(id) {
        return Ok(Invalidation { was_done: true, ..Invalidation::default() });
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
    let (tags, prefixes, keys) = (request.tags.len(), request.prefixes.len(), request.keys.len());
    Ok(Invalidation { tags, prefixes, keys, was_done: false })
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

/// Invalidates the keys affected by a change event, or by an array of events.
///
/// The row's values are substituted into the templates in the query string, such as `tag=product:{after.id}`. An event
/// that matches no template still succeeds, because an error would stop the stream that sends the events.
async fn invalidate_change(
    State(cluster): ClusterState,
    Query(query): Query<Vec<(String, String)>>,
    Json(body): Json<Value>,
) -> ApiResult<Invalidation> {
    let templates = templates_of(query)?;
    let events = match &body {
        Value::Array(events) => events.as_slice(),
        event => std::slice::from_ref(event),
    };
    let (database, soft) = (templates.database, templates.soft);
    let mut request = InvalidateRequest { database, soft, ..InvalidateRequest::default() };
    for event in events {
        let names = |templates: &[String]| templates.iter().filter_map(|t| filled(t, event)).collect::<Vec<_>>();
        request.tags.extend(names(&templates.tags));
        request.prefixes.extend(names(&templates.prefixes));
        request.keys.extend(names(&templates.keys));
    }
    for names in [&mut request.tags, &mut request.prefixes, &mut request.keys] {
        names.cold_sort();
        names.dedup();
    }
    wrap("Invalidation", carry_out(&cluster, &request).await?)
}

/// Parses the query string into an [`InvalidateRequest`] whose names are templates.
fn templates_of(query: Vec<(String, String)>) -> Result<InvalidateRequest, Failure> {
    let mut templates = InvalidateRequest::default();
    for (name, value) in query {
        match name.as_str() {
            "soft" => templates.soft = value != "false",
            "tag" => templates.tags.push(value),
            "prefix" => templates.prefixes.push(value),
            "key" => templates.keys.push(value),
            "database" => {
                let number = value.parse();
                templates.database = number.map_err(|_| Failure::invalid(format!("no such database: {value}")))?;
            }
            _ => {
                return Err(Failure::invalid(format!(
                    "unknown parameter {name:?}; expected tag, prefix, key, soft or database"
                )));
            }
        }
    }
    match templates.tags.len() + templates.prefixes.len() + templates.keys.len() {
        0 => Err(Failure::invalid("the URL has no tag, prefix or key to invalidate".into())
            .hint("/v1/invalidate/change?tag=product:{after.id}&tag=product:{before.id}".into())),
        1..=TEMPLATES_MAX => Ok(templates),
        _ => Err(Failure::invalid(format!("at most {TEMPLATES_MAX} templates are allowed"))),
    }
}

/// Substitutes the event's values into `template`. Returns `None` if a value is missing, such as `before` for an
/// inserted row.
fn filled(template: &str, event: &Value) -> Option<String> {
    let (mut text, mut rest) = (String::new(), template);
    while let Some((before, after)) = rest.split_once('{') {
        let (path, after) = after.split_once('}')?;
        text.push_str(before);
        text.push_str(&value_at(event, path)?);
        rest = after;
    }
    text.push_str(rest);
    Some(text)
}

/// Returns the scalar at the dotted `path` as a string. Looks in the event itself, then inside its `payload` and `data`
/// envelopes.
fn value_at(event: &Value, path: &str) -> Option<String> {
    let wraps = [&[][..], &["payload"], &["data"], &["data", "payload"]];
    let names = path.split('.');
    wraps.iter().find_map(|wrap| {
        let at = |value: Option<&'_ Value>, name: &str| value.and_then(|value| value.get(name)).cloned();
        let start = wrap.iter().try_fold(event.clone(), |value, name| at(Some(&value), name))?;
        match names.clone().try_fold(start, |value, name| at(Some(&value), name))? {
            Value::String(text) => Some(text),
            value @ (Value::Number(_) | Value::Bool(_)) => Some(value.to_string()),
            Value::Null | Value::Array(_) | Value::Object(_) => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn templates_resolve_inside_any_envelope() {
        let row = json!({"before": null, "after": {"id": 42, "shop": "é {x}", "open": true}});
        let wrapped = [row.clone(), json!({"schema": {}, "payload": row}), json!({"data": {"payload": row}})];
        for event in &wrapped {
            assert_eq!(filled("product:{after.id}", event).as_deref(), Some("product:42"));
            assert_eq!(filled("{after.shop}/{after.open}", event).as_deref(), Some("é {x}/true"));
            assert_eq!(filled("plain", event).as_deref(), Some("plain"));
            for missing in ["product:{before.id}", "{after}", "{after.id", "{}", "{after.id.more}"] {
                assert_eq!(filled(missing, event), None, "{missing}");
            }
        }
    }

    #[test]
    fn query_string_parses_into_templates() {
        let query = |text: &str| {
            let pairs = text.split('&').filter_map(|pair| pair.split_once('='));
            templates_of(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
        };
        let templates = query("tag=a:{after.id}&tag=b&key=k&prefix=p:&database=3").expect("valid query");
        let names = [templates.tags, templates.keys, templates.prefixes].concat();
        assert_eq!((names.join(" "), templates.database), ("a:{after.id} b k p:".into(), 3));
        for wrong in ["", "database=1", "tags=a", "tag=a&database=x"] {
            assert!(query(wrong).is_err(), "{wrong}");
        }
    }
}
