//! Extends `rename-command` to the control API: a route is refused if the Redis command that does the same is renamed.

use crate::http::routes::HttpRoute;
use dcache_commands::Renames;

/// The method, the start of the path, and the equivalent command of each route that has one. `*` is any method.
const EQUIVALENTS: [(&str, &str, &str); 16] = [
    ("*", "/v1/user", "ACL"),
    ("*", "/v1/apply", "ACL"),
    ("*", "/v1/apply", "CONFIG"),
    ("*", "/v1/settings", "CONFIG"),
    ("PUT", "/v1/namespaces", "CONFIG"),
    ("DELETE", "/v1/namespaces", "CONFIG"),
    ("PUT", "/v1/log-filter", "CONFIG"),
    ("*", "/v1/keys/hot", "KEYS"),
    ("*", "/v1/keys/largest", "KEYS"),
    ("POST", "/v1/snapshots", "BGSAVE"),
    ("*", "/v1/snapshots/file", "SYNC"),
    ("*", "/v1/invalidate", "INVALIDATE"),
    ("*", "/v1/invalidate", "DEL"),
    ("*", "/v1/slowlog", "SLOWLOG"),
    ("*", "/v1/trace", "MONITOR"),
    ("*", "/v1/clients", "CLIENT"),
];

/// Returns a command that is equivalent to `route` and has been renamed or disabled, if there is one.
pub fn renamed_equivalent(route: HttpRoute, renames: &Renames) -> Option<&'static str> {
    let equivalents = EQUIVALENTS.into_iter().filter(|(method, path, _)| matches(route, method, path));
    equivalents.map(|(.., command)| command).find(|command| renames.hides(command.as_bytes()))
}

fn matches(route: HttpRoute, method: &str, path: &str) -> bool {
    (method == "*" || method == route.method) && route.path.starts_with(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    /// Returns the routes of the OpenAPI description. `control_routes` would compile every handler into this test.
    fn described_routes() -> Vec<HttpRoute> {
        let description: Value = serde_json::from_str(include_str!("../openapi.json")).expect("valid JSON");
        let mut routes = Vec::new();

        for (path, operations) in description["paths"].as_object().expect("paths") {
            for method in operations.as_object().expect("operations").keys() {
                let (method, path) = (method.to_uppercase().leak(), path.clone().leak());
                routes.push(HttpRoute { method, path, needs: None, event: None, handler: "" });
            }
        }
        routes
    }

    #[test]
    fn every_row_names_a_route_and_a_command() {
        let routes = described_routes();

        for (method, path, command) in EQUIVALENTS {
            let mut renames = Renames::default();
            renames.rename(command, "").expect("a command");

            let route = routes.iter().find(|route| matches(**route, method, path)).expect("a route");
            assert_eq!(renamed_equivalent(*route, &renames), Some(command));
            assert_eq!(renamed_equivalent(*route, &Renames::default()), None);
        }
    }
}
