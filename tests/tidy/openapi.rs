//! Generates the OpenAPI description of the control API and its reference page, and checks that both are up to date.
//!
//! Paths, roles and audit events come from the router. Everything else is read from the sources of the handlers and
//! their types, so the build needs no schema derives. `tests/api/run` checks the result against running nodes.

mod operation;
mod page;
mod schema;

use crate::root;
use crate::serialized::sources::read_workspace;
use schema::{Direction, Schemas};
use serde_json::{Map, Value, json};

const DESCRIPTION: &str = "node/server/src/http/openapi.json";
const PAGE: &str = "cli/docs/api.md";

/// The line that ends the introduction of the page.
const MARKER: &str = "<!-- The rest of this page is generated: UPDATE=1 cargo test --workspace --test tidy -->\n";

#[test]
fn api_description_and_page_are_fresh() {
    let read = |path| std::fs::read_to_string(root().join(path)).unwrap();
    let description = describe();
    let page = format!("{}{MARKER}{}", read(PAGE).split_once(MARKER).unwrap().0, page::render(&description));
    for (path, text) in [(DESCRIPTION, format!("{description:#}\n")), (PAGE, page)] {
        // Both files are compiled into the binary, so a needless write would cause a rebuild.
        if read(path) != text {
            let is_updating = std::env::var_os("UPDATE").is_some();
            assert!(is_updating, "{path} is out of date. Run: UPDATE=1 cargo test --workspace --test tidy");
            std::fs::write(root().join(path), text).unwrap();
        }
    }
}

fn describe() -> Value {
    let sources = read_workspace(&root().join("node"));
    let mut schemas = Schemas::new(&sources);
    let errors = error_responses(&mut schemas);
    let handlers: Vec<_> = dcache_node::control_routes().into_iter().map(operation::Handler::read).collect();
    // Describe all requests first, so that a type used in both directions requires only the fields that a request must
    // have.
    let operations: Vec<_> = handlers.iter().map(|handler| handler.request(&mut schemas)).collect();
    let mut paths = json!({});
    for (handler, mut operation) in handlers.iter().zip(operations) {
        operation["responses"] = handler.responses(&mut schemas, &errors);
        paths[handler.route.path][handler.route.method.to_lowercase()] = operation;
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "dcache control API",
            "version": dcache_protocol::control::API_VERSION,
            "description": "`x-role` is an operation's minimum role: none, view, operate or admin. \
                            Credentials are required once the user `default` has a password.",
            "license": {"name": env!("CARGO_PKG_LICENSE"), "identifier": env!("CARGO_PKG_LICENSE")},
        },
        "security": [{"password": []}, {"token": []}, {"certificate": []}],
        "paths": paths,
        "components": {
            "schemas": schemas.components,
            "responses": errors,
            "securitySchemes": {
                "password": {"type": "http", "scheme": "basic"},
                "token": {"type": "http", "scheme": "bearer"},
                "certificate": {"type": "mutualTLS"},
            },
        },
    })
}

/// Returns a response for each `ErrorCode` whose doc comment ends with an HTTP status.
fn error_responses(schemas: &mut Schemas<'_>) -> Map<String, Value> {
    let body = schemas.of(&syn::parse_quote!(ErrorBody), Direction::Response);
    let codes = schemas.components["ErrorCode"]["x-enumDescriptions"].as_object().unwrap();
    let response = |(code, text): (&String, &Value)| {
        let (meaning, status) = text.as_str()?.strip_suffix('.')?.rsplit_once(" HTTP ")?;
        let content = json!({"application/json": {"schema": body}});
        Some((code.clone(), json!({"description": meaning, "x-status": status, "content": content})))
    };
    codes.iter().filter_map(response).collect()
}
