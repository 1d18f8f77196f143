//! Describes a route as an OpenAPI operation, from its handler's doc comment, extractors and return type.

use super::schema::{Direction, Schemas, doc, flatten, reference, split};
use dcache_node::HttpRoute;
use dcache_protocol::control::API_VERSION;
use quote::ToTokens;
use serde_json::{Map, Value, json};
use syn::{FnArg, Item, ItemFn, ReturnType};

/// The groups of routes, each with the first path segments that belong to it.
pub const TAGS: [(&str, &str); 7] = [
    ("Cluster", "cluster partitions events openapi.json"),
    ("Nodes", "node nodes reload"),
    ("Operations", "plan operations snapshots"),
    ("Configuration", "namespaces pins settings apply"),
    ("Keys", "locate keys invalidate sources"),
    ("Access", "whoami users user-log user-export tokens join-tokens certificates"),
    (
        "Monitoring",
        "healthz readyz metrics report doctor clients misses history errors advice slowlog trace log log-filter",
    ),
];

/// A route and the source of its handler.
pub struct Handler {
    pub route: HttpRoute,
    function: ItemFn,
    /// All functions in the handler's file.
    siblings: Vec<ItemFn>,
}

impl Handler {
    pub fn read(route: HttpRoute) -> Handler {
        let (module, name) = route.handler.strip_prefix("dcache_node::").unwrap().rsplit_once("::").unwrap();
        let path = crate::root().join(format!("node/server/src/{}.rs", module.replace("::", "/")));
        let items = syn::parse_file(&std::fs::read_to_string(path).unwrap()).unwrap().items;
        let siblings: Vec<_> = items
            .into_iter()
            .filter_map(|item| if let Item::Fn(function) = item { Some(function) } else { None })
            .collect();
        let function = siblings.iter().find(|function| function.sig.ident == name).unwrap().clone();
        Handler { route, function, siblings }
    }

    /// Returns the operation without its responses.
    pub fn request(&self, schemas: &mut Schemas<'_>) -> Value {
        let HttpRoute { method, path, needs, event, handler } = self.route;
        let description = doc(&self.function.attrs);
        assert!(!description.is_empty(), "{handler} needs a doc comment for the API reference");
        let segments: Vec<_> = path.trim_start_matches("/v1").split('/').skip(1).collect();
        let tag = TAGS.iter().find(|(_, members)| members.split(' ').any(|member| member == segments[0]));
        // The ID depends only on the route, so that renaming a handler does not break generated clients.
        let id = segments.join("_").replace('{', "by_").replace('}', "").replace(['-', '.'], "_");
        let mut operation = json!({
            "operationId": format!("{}_{id}", method.to_lowercase()),
            "tags": [tag.unwrap_or_else(|| panic!("add {path} to TAGS in {}", file!())).0],
            "summary": description.split(". ").next().unwrap().trim_end_matches('.'),
            "description": description,
        });
        match needs {
            Some(role) => operation["x-role"] = role.name().into(),
            None => operation["security"] = json!([]),
        }
        if let Some(event) = event {
            operation["x-audit-event"] = event.into();
        }
        let names = segments.iter().filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
        let mut parameters: Vec<_> = names.map(path_parameter).collect();
        let body = |schema| json!({"required": true, "content": {"application/json": {"schema": schema}}});
        for input in &self.function.sig.inputs {
            let FnArg::Typed(input) = input else { continue };
            let (extractor, arguments) = split(&input.ty);
            match (extractor.as_str(), path) {
                ("Query", "/v1/invalidate/change") => parameters.extend(query_parameters(&change_event_query())),
                ("Request", "/v1/invalidate/change") => operation["requestBody"] = body(json!({})),
                ("Query", _) => parameters.extend(query_parameters(&schemas.inline(arguments[0], Direction::Request))),
                ("Json", _) => operation["requestBody"] = body(schemas.of(arguments[0], Direction::Request)),
                ("ClusterState" | "State" | "Extension" | "Path", _) => {}
                _ => panic!("cannot describe the extractor {extractor} of {handler}"),
            }
        }
        if !parameters.is_empty() {
            operation["parameters"] = parameters.into();
        }
        operation
    }

    /// Returns the operation's responses by status.
    pub fn responses(&self, schemas: &mut Schemas<'_>, errors: &Map<String, Value>) -> Value {
        let text = json!({"text/plain": {"schema": {"type": "string"}}});
        let content = match self.route.path {
            "/healthz" | "/readyz" | "/metrics" => text.clone(),
            "/v1/openapi.json" => json!({"application/json": {"schema": {"type": "object"}}}),
            _ => json!({"application/json": {"schema": self.envelope(schemas)}}),
        };
        let mut responses = json!({"200": {"description": "Success.", "content": content}});
        if self.route.needs.is_none() {
            responses["503"] = json!({"description": "The reason why the probe failed.", "content": text});
            return responses;
        }
        // All handlers share one error type, so a signature does not narrow down the codes.
        for (code, error) in errors {
            responses[error["x-status"].as_str().unwrap()] = json!({"$ref": format!("#/components/responses/{code}")});
        }
        responses
    }

    /// Returns the schema of the handler's `ApiResult`.
    fn envelope(&self, schemas: &mut Schemas<'_>) -> Value {
        let handler = self.route.handler;
        let ReturnType::Type(_, result) = &self.function.sig.output else { panic!("{handler} returns nothing") };
        let (result, arguments) = split(result);
        assert_eq!(result, "ApiResult", "cannot describe the response of {handler}");
        let kind = self.kind(&self.function).unwrap_or_else(|| panic!("cannot find the kind that {handler} returns"));
        let mut envelope = json!({
            "type": "object",
            "properties": {
                "apiVersion": {"type": "string", "const": API_VERSION},
                "kind": {"type": "string", "const": kind},
                "warnings": {"type": "array", "items": {"type": "string"}},
            },
            "required": ["apiVersion", "kind", "warnings"],
        });
        flatten(&mut envelope, &schemas.inline(arguments[0], Direction::Response));
        let body = split(arguments[0]).0;
        let name = format!("{}Response", if body == "List" { kind } else { body });
        let previous = schemas.components.insert(name.clone(), envelope.clone());
        assert!(previous.is_none_or(|previous| previous == envelope), "{name} has two definitions");
        reference(&name)
    }

    /// Returns the kind that `function`, or a sibling that it calls, puts in the envelope.
    fn kind(&self, function: &ItemFn) -> Option<String> {
        let code = function.block.to_token_stream().to_string();
        if let Some((_, rest)) = code.split_once("wrap (\"").or_else(|| code.split_once("Envelope :: new (\"")) {
            return rest.split('"').next().map(str::to_owned);
        }
        let others = self.siblings.iter().filter(|other| other.sig.ident != function.sig.ident);
        others.filter(|other| code.contains(&format!(" {} (", other.sig.ident))).find_map(|other| self.kind(other))
    }
}

fn path_parameter(name: &str) -> Value {
    let schema = match name {
        "verb" => json!({"type": "string", "enum": ["pause", "resume", "cancel"]}),
        _ => json!({"type": "string", "minLength": 1}),
    };
    json!({"name": name, "in": "path", "required": true, "schema": schema})
}

fn query_parameters(object: &Value) -> Vec<Value> {
    let parameter = |(name, field): (&String, &Value)| {
        // A query string has no null: an optional parameter is omitted instead.
        let mut schema = field.pointer("/anyOf/0").unwrap_or(field).clone();
        schema.as_object_mut().unwrap().remove("description");
        let description = field.get("description").unwrap_or_else(|| panic!("parameter {name} needs a doc comment"));
        let required = object["required"].as_array().unwrap().contains(&json!(name));
        json!({"name": name, "in": "query", "required": required, "description": description, "schema": schema})
    };
    object["properties"].as_object().unwrap().iter().map(parameter).collect()
}

/// Returns the parameters of `Templates::parse`, which has no serde type because they may be repeated.
fn change_event_query() -> Value {
    let templates = |text| json!({"type": "array", "items": {"type": "string"}, "description": text});
    json!({"required": [], "properties": {
        "tag": templates("Tag templates, such as `product:{after.id}`. At least one tag, prefix or key is required."),
        "prefix": templates("Prefix templates."),
        "key": templates("Key templates."),
        "soft": {"type": "boolean", "description": "Whether to mark the values as stale instead of deleting them."},
        "database": {"type": "integer", "minimum": 0, "description": "The database number. Defaults to 0."},
        "token": {"type": "string", "description": "An API token, for senders that cannot set a header."},
    }})
}
