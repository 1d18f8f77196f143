//! Renders the OpenAPI description as the generated part of the manual's API reference.

use super::operation::TAGS;
use serde_json::Value;

const JSON_SCHEMA: &str = "/content/application~1json/schema";

/// Returns the table of errors and a section for each route, in Markdown.
pub fn render(api: &Value) -> String {
    let row = |(code, error): (&String, &Value)| {
        format!("| {} `{code}` | {} |\n", text(&error["x-status"]), text(&error["description"]))
    };
    let mut errors: Vec<_> = entries(&api["components"]["responses"]).map(row).collect();
    errors.sort();
    let mut page = format!("| status and code | meaning |\n|---|---|\n{}", errors.concat());
    for (tag, _) in TAGS {
        page += &format!("\n## {tag}\n");
        for (path, methods) in entries(&api["paths"]) {
            for (method, operation) in entries(methods).filter(|(_, operation)| operation["tags"][0] == tag) {
                page += &format!("\n**{} {path}**\n\n{}", method.to_uppercase(), section(api, operation));
            }
        }
    }
    page
}

fn section(api: &Value, operation: &Value) -> String {
    let role = operation["x-role"].as_str().map_or("Needs no login".into(), |role| format!("Role: `{role}`"));
    let mut section = format!("{} {role}.\n", text(&operation["description"]));
    let row = |name: &str, schema: &Value, is_required, meaning: &Value| {
        let required = if is_required { ", required" } else { "" };
        format!("| `{name}` | ({}{required}) {} |\n", type_name(api, schema), text(meaning))
    };
    let query = items(&operation["parameters"]).filter(|item| item["in"] == "query");
    let query =
        query.map(|item| row(text(&item["name"]), &item["schema"], item["required"] == true, &item["description"]));
    let schema_of = |message: &Value| resolve(api, message.pointer(JSON_SCHEMA).unwrap_or(&Value::Null)).clone();
    let body = schema_of(&operation["requestBody"]);
    let fields = entries(&body["properties"]).map(|(name, field)| {
        row(name, field, items(&body["required"]).any(|item| item == name), &field["description"])
    });
    for (title, rows) in [("query parameter", query.collect::<String>()), ("body field", fields.collect())] {
        if !rows.is_empty() {
            section += &format!("\n| {title} | meaning |\n|---|---|\n{rows}");
        }
    }
    let response = schema_of(&operation["responses"]["200"]);
    if let Some(kind) = response["properties"]["kind"]["const"].as_str() {
        let names = |object: &Value, omitted: &[&str]| {
            let shown = entries(&object["properties"]).filter(|(name, _)| !omitted.contains(&name.as_str()));
            shown.map(|(name, _)| format!("`{name}`")).collect::<Vec<_>>().join(", ")
        };
        section += &format!("\nResponse `{kind}`: {}.", names(&response, &["apiVersion", "kind", "warnings"]));

        let fields = response.pointer("/properties/items/items").map(|item| names(resolve(api, item), &[]));
        if let Some(fields) = fields.filter(|fields| !fields.is_empty()) {
            section += &format!(" Each item has {fields}.");
        }
        section.push('\n');
    }
    section
}

fn type_name(api: &Value, schema: &Value) -> String {
    let schema = schema.pointer("/anyOf/0").unwrap_or(schema);
    let target = resolve(api, schema);
    match (text(&target["type"]), text(&schema["$ref"]).rsplit_once('/')) {
        _ if target["enum"].is_array() => {
            items(&target["enum"]).map(|name| format!("`{}`", text(name))).collect::<Vec<_>>().join(", ")
        }
        ("object" | "", Some((_, name))) => name.into(),
        ("array", _) => format!("array of {}", type_name(api, &target["items"])),
        ("object", None) => format!("map of {}", type_name(api, &target["additionalProperties"])),
        (name, _) => name.into(),
    }
}

fn resolve<'a>(api: &'a Value, schema: &'a Value) -> &'a Value {
    schema["$ref"].as_str().map_or(schema, |target| api.pointer(&target[1..]).unwrap())
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn text(string: &Value) -> &str {
    string.as_str().unwrap_or_default()
}
