//! Translates Rust types into JSON Schema, following their serde attributes. Panics on a form that it does not know.

use crate::serialized::sources::Sources;
use dcache_protocol::{namespace, tls};
use quote::{ToTokens, format_ident};
use serde_derive_internals::ast::{Container, Data, Field, Style, Variant};
use serde_derive_internals::attr::{self, TagType};
use serde_derive_internals::{Ctxt, Derive};
use serde_json::{Map, Value, json};
use std::path::Path;
use syn::{Attribute, Expr, ExprLit, GenericArgument, Lit, PathArguments, Type};

/// The use of a type, which determines its required fields: those without a default, or those that are always sent.
#[derive(Clone, Copy, PartialEq)]
pub enum Direction {
    Request,
    Response,
}

/// A translator that collects the schemas of named types.
pub struct Schemas<'a> {
    sources: &'a Sources,
    pub components: Map<String, Value>,
}

/// Returns a doc comment as one line, with values in place of the Rust names that an API user cannot look up.
pub fn doc(attributes: &[Attribute]) -> String {
    let line = |attribute: &Attribute| match &attribute.meta.require_name_value().ok()?.value {
        Expr::Lit(ExprLit { lit: Lit::Str(text), .. }) => Some(text.value()),
        _ => None,
    };
    let text: String = attributes.iter().filter(|item| item.path().is_ident("doc")).filter_map(line).collect();
    let values = [
        ("None", Value::Null),
        ("LEASE_MS_DEFAULT", namespace::LEASE_MS_DEFAULT.into()),
        ("MAX_STALENESS_MS_DEFAULT", namespace::MAX_STALENESS_MS_DEFAULT.into()),
        ("REPLICAS_MAX", namespace::REPLICAS_MAX.into()),
        ("crate::tls::NEW_ROOT", tls::NEW_ROOT.into()),
    ];
    let text = text.split(" See [`crate::").next().unwrap().trim().replace("[`", "`").replace("`]", "`");
    values.iter().fold(text, |text, (name, value)| text.replace(&format!("`{name}`"), &format!("`{value}`")))
}

/// Returns the name of a type and its type arguments. The name is empty if the type is not a path.
pub fn split(rust_type: &Type) -> (String, Vec<&Type>) {
    let Type::Path(path) = rust_type else { return Default::default() };
    let segment = path.path.segments.last().unwrap();
    let PathArguments::AngleBracketed(list) = &segment.arguments else { return (segment.ident.to_string(), vec![]) };
    let types = list.args.iter().filter_map(|argument| match argument {
        GenericArgument::Type(inner) => Some(inner),
        _ => None,
    });
    (segment.ident.to_string(), types.collect())
}

/// Returns a reference to the named schema.
pub fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

/// Adds the fields of the object schema `other` to `object`.
pub fn flatten(object: &mut Value, other: &Value) {
    object["properties"].as_object_mut().unwrap().extend(other["properties"].as_object().unwrap().clone());
    object["required"].as_array_mut().unwrap().extend(other["required"].as_array().unwrap().clone());
}

impl<'a> Schemas<'a> {
    pub fn new(sources: &'a Sources) -> Self {
        Schemas { sources, components: Map::new() }
    }

    /// Returns the schema of a type, which is a reference if the type is one of dcache's.
    pub fn of(&mut self, rust_type: &Type, direction: Direction) -> Value {
        match rust_type {
            Type::Array(array) => return json!({"type": "array", "items": self.of(&array.elem, direction)}),
            Type::Tuple(tuple) => {
                let items: Vec<_> = tuple.elems.iter().map(|item| self.of(item, direction)).collect();
                return json!({"type": "array", "prefixItems": items, "minItems": items.len(), "maxItems": items.len()});
            }
            _ => {}
        }
        let unsigned = |maximum: u32| json!({"type": "integer", "minimum": 0, "maximum": maximum});
        let (name, arguments) = split(rust_type);
        match name.as_str() {
            "" => panic!("cannot describe {}", rust_type.to_token_stream()),
            "bool" => json!({"type": "boolean"}),
            "String" | "str" | "PathBuf" => json!({"type": "string"}),
            "u8" => unsigned(u8::MAX.into()),
            "u16" => unsigned(u16::MAX.into()),
            "u32" => unsigned(u32::MAX),
            "u64" | "usize" => json!({"type": "integer", "format": "uint64", "minimum": 0}),
            "i32" | "i64" => json!({"type": "integer", "format": name.replace('i', "int")}),
            "f32" | "f64" => json!({"type": "number"}),
            // These types implement `Serialize` by hand.
            "NodeId" | "Incarnation" | "OperationId" => json!({"type": "string", "pattern": "^[0-9a-f]{1,16}$"}),
            "NamespaceDeclaration" => self.of(&syn::parse_quote!(NamespaceSpec), direction),
            "Box" | "Arc" => self.of(arguments[0], direction),
            "Option" => json!({"anyOf": [self.of(arguments[0], direction), {"type": "null"}]}),
            "Vec" | "BTreeSet" => json!({"type": "array", "items": self.of(arguments[0], direction)}),
            "BTreeMap" => json!({"type": "object", "additionalProperties": self.of(arguments[1], direction)}),
            _ => {
                if !self.components.contains_key(&name) {
                    let schema = self.inline(rust_type, direction);
                    self.components.insert(name.clone(), schema);
                }
                reference(&name)
            }
        }
    }

    /// Returns the definition of one of dcache's types.
    pub fn inline(&mut self, rust_type: &Type, direction: Direction) -> Value {
        let (name, arguments) = split(rust_type);
        if name == "List" {
            let items = json!({"type": "array", "items": self.of(arguments[0], direction)});
            return json!({"type": "object", "properties": {"items": items}, "required": ["items"]});
        }
        let sources = self.sources;
        if let Some((.., target)) = sources.aliases.iter().find(|(file, alias, _)| *alias == name && is_api(file)) {
            return self.of(target, direction);
        }
        let found: Vec<_> = sources.derives.iter().filter(|(file, item)| item.ident == name && is_api(file)).collect();
        let [(_, input)] = found[..] else { panic!("expected one serialized type {name}, found {}", found.len()) };
        let errors = Ctxt::new();
        let container = Container::from_ast(&errors, input, Derive::Serialize, &format_ident!("private"));
        errors.check().unwrap();
        let Container { attrs, data, .. } = container.unwrap();
        assert!(matches!(attrs.tag(), TagType::External), "cannot describe the tagging of {name}");
        let schema = match (attrs.type_into(), &data) {
            (Some(other), _) => self.of(other, direction),
            (None, Data::Struct(style, fields)) => self.fields(*style, fields, &attrs, direction),
            (None, Data::Enum(variants)) => self.variants(variants, &attrs, direction),
        };
        documented(schema, &input.attrs)
    }

    fn fields(&mut self, style: Style, fields: &[Field<'_>], parent: &attr::Container, direction: Direction) -> Value {
        if matches!(style, Style::Newtype) || parent.transparent() {
            return self.of(fields[0].ty, direction);
        }
        assert!(matches!(style, Style::Struct), "cannot describe {}", parent.name().serialize_name());
        let mut object = json!({"type": "object", "properties": {}, "required": []});
        for Field { attrs, ty, original, .. } in fields.iter().filter(|field| !field.attrs.skip_serializing()) {
            let name = attrs.name().serialize_name().to_string();
            assert!(attrs.serialize_with().is_none(), "cannot describe the custom serializer of {name}");
            if attrs.flatten() {
                flatten(&mut object, &self.inline(ty, direction));
                continue;
            }
            object["properties"][&name] = documented(self.of(ty, direction), &original.attrs);
            let has_default = !attrs.default().is_none() || !parent.default().is_none() || split(ty).0 == "Option";
            if attrs.skip_serializing_if().is_none() && (direction == Direction::Response || !has_default) {
                object["required"].as_array_mut().unwrap().push(name.into());
            }
        }
        if parent.deny_unknown_fields() {
            object["additionalProperties"] = false.into();
        }
        object
    }

    fn variants(&mut self, variants: &[Variant<'_>], parent: &attr::Container, direction: Direction) -> Value {
        let (mut choices, mut names, mut meanings) = (Vec::new(), Vec::new(), json!({}));
        for Variant { attrs, style, fields, original, .. } in variants {
            let name = attrs.name().serialize_name().to_string();
            if matches!(style, Style::Unit) {
                meanings[&name] = doc(&original.attrs).into();
                names.push(name);
            } else {
                let mut object = json!({"type": "object", "required": [name], "additionalProperties": false});
                object["properties"][&name] = self.fields(*style, fields, parent, direction);
                choices.push(documented(object, &original.attrs));
            }
        }
        if !names.is_empty() {
            choices.push(json!({"type": "string", "enum": names, "x-enumDescriptions": meanings}));
        }
        if choices.len() == 1 { choices.remove(0) } else { json!({"oneOf": choices}) }
    }
}

fn is_api(file: &Path) -> bool {
    ["node/protocol/", "node/server/src/http"].iter().any(|part| file.to_string_lossy().contains(part))
}

fn documented(mut schema: Value, attributes: &[Attribute]) -> Value {
    let text = doc(attributes);
    if !text.is_empty() {
        schema["description"] = text.into();
    }
    schema
}
