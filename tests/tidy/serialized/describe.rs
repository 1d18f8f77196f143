//! Turns parsed types into shapes. Names and attributes come from the parser behind serde's own derive macros.

use super::shape::{Entry, Shape};
use super::sources::{Sources, derived_traits, identifiers, is_released};
use quote::{ToTokens, format_ident};
use serde_derive_internals::ast::{Container, Data, Field, Style};
use serde_derive_internals::attr::{self, Identifier, TagType};
use serde_derive_internals::name::{MultiName, Name};
use serde_derive_internals::{Ctxt, Derive};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use syn::{DeriveInput, GenericArgument, ItemImpl, PathArguments, Type};

const PRIMITIVES: &str = "bool char f32 f64 i8 i16 i32 i64 i128 isize u8 u16 u32 u64 u128 usize Duration SystemTime";

/// Returns the shape of every serialized type, sorted by label.
pub fn shapes(sources: &Sources) -> Vec<Shape> {
    let derived = sources.derives.iter().map(|(file, input)| Scope { sources, file }.derived(input));
    let mut shapes: Vec<Shape> = derived.chain(sources.impls.iter().map(hand_written)).collect();
    shapes.sort_by_cached_key(Shape::to_string);
    shapes
}

/// Describes a hand-written implementation by the parts of serde's data model that it uses.
fn hand_written(item: &ItemImpl) -> Shape {
    let names = identifiers(item.to_token_stream());
    let is_method = |name: &&String| {
        ["serialize_", "deserialize_", "collect_", "visit_"].iter().any(|prefix| name.starts_with(prefix))
    };
    let mut attributes: BTreeSet<String> = names.iter().filter(is_method).cloned().collect();
    let delegates = names.windows(2).filter(|pair| pair[1] == "deserialize");
    attributes.extend(delegates.filter_map(|pair| primitive(&pair[0])).map(|name| format!("from={name}")));
    let implemented = &item.trait_.as_ref().unwrap().0.segments.last().unwrap().ident;
    let label = identifiers(item.self_ty.to_token_stream()).remove(0);
    Shape { container: Entry { label, kind: format!("impl-{implemented}"), attributes }, members: BTreeMap::new() }
}

/// The file in which type names are resolved.
struct Scope<'a> {
    sources: &'a Sources,
    file: &'a Path,
}

impl Scope<'_> {
    fn derived(&self, input: &DeriveInput) -> Shape {
        let errors = Ctxt::new();
        let container = Container::from_ast(&errors, input, Derive::Serialize, &format_ident!("private"));
        errors.check().unwrap_or_else(|error| panic!("{}: {error}", input.ident));
        let Container { attrs, data, .. } = container.unwrap();

        let mut attributes = flags([
            ("transparent", attrs.transparent()),
            ("deny_unknown_fields", attrs.deny_unknown_fields()),
            ("identifier", !matches!(attrs.identifier(), Identifier::No)),
        ]);
        attributes.extend(derived_traits(&input.attrs));
        attributes.extend(default(attrs.default()));
        attributes.extend(match attrs.tag() {
            TagType::External => vec![],
            TagType::Internal { tag } => vec![format!("tag={tag}")],
            TagType::Adjacent { tag, content } => vec![format!("tag={tag}"), format!("content={content}")],
            TagType::None => vec!["untagged".to_owned()],
        });
        for (name, other) in [("from", attrs.type_from().or(attrs.type_try_from())), ("into", attrs.type_into())] {
            attributes.extend(other.map(|other| format!("{name}={}", self.value_type(other))));
        }

        let mut members = BTreeMap::new();
        let is_converted = attributes.iter().filter(|name| name.starts_with("from=") || name.starts_with("into="));
        let kind = match &data {
            // The type's own variants and fields are never serialized.
            _ if is_converted.count() == derived_traits(&input.attrs).len() => "converted",
            Data::Struct(style, fields) => {
                if matches!(attrs.tag(), TagType::Internal { .. }) {
                    attributes.insert(format!("name={}", attrs.name().serialize_name()));
                }
                members.extend(self.fields(fields, attrs.transparent()));
                style_name(if attrs.transparent() { Style::Newtype } else { *style })
            }
            Data::Enum(variants) => {
                let variants = variants.iter().filter(|variant| is_released(&variant.original.attrs));
                let mut untagged = 0..;
                for variant in variants.filter(|v| !(v.attrs.skip_serializing() && v.attrs.skip_deserializing())) {
                    let mut attributes = flags([
                        ("skip_serializing", variant.attrs.skip_serializing()),
                        ("skip_deserializing", variant.attrs.skip_deserializing()),
                        ("serialize_with", variant.attrs.serialize_with().is_some()),
                        ("deserialize_with", variant.attrs.deserialize_with().is_some()),
                        ("other", variant.attrs.other()),
                    ]);
                    // Untagged variants have no name, but serde tries them in order.
                    let name = if variant.attrs.untagged() || matches!(attrs.tag(), TagType::None) {
                        format!("({})", untagged.next().unwrap())
                    } else {
                        serialized_name(variant.attrs.name(), variant.attrs.aliases(), &mut attributes)
                    };
                    for (field, entry) in self.fields(&variant.fields, false) {
                        let label = format!("{}.{}", variant.ident, entry.label);
                        members.insert(format!("{name}.{field}"), Entry { label, ..entry });
                    }
                    let kind = style_name(variant.style).to_owned();
                    members.insert(name, Entry { label: variant.ident.to_string(), kind, attributes });
                }
                "enum"
            }
        };
        Shape { container: Entry { label: input.ident.to_string(), kind: kind.to_owned(), attributes }, members }
    }

    fn fields(&self, fields: &[Field<'_>], is_transparent: bool) -> Vec<(String, Entry)> {
        let is_skipped = |field: &Field<'_>| field.attrs.skip_serializing() && field.attrs.skip_deserializing();
        let (mut entries, mut flattened) = (Vec::new(), Vec::new());
        for field in fields.iter().filter(|field| is_released(&field.original.attrs) && !is_skipped(field)) {
            let attrs = &field.attrs;
            let mut attributes = flags([
                ("skip_serializing", attrs.skip_serializing()),
                ("skip_serializing_if", attrs.skip_serializing_if().is_some()),
                ("skip_deserializing", attrs.skip_deserializing()),
                ("serialize_with", attrs.serialize_with().is_some()),
                ("deserialize_with", attrs.deserialize_with().is_some()),
            ]);
            attributes.extend(default(attrs.default()));
            let (label, kind) = (field.member.to_token_stream().to_string(), self.value_type(field.ty));
            if attrs.flatten() {
                flattened.push(Entry { label, kind, attributes });
            } else if is_transparent {
                entries.push(("0".to_owned(), Entry { label, kind, attributes }));
            } else {
                let name = serialized_name(attrs.name(), attrs.aliases(), &mut attributes);
                entries.push((name, Entry { label, kind, attributes }));
            }
        }
        flattened.sort_by_key(Entry::format);
        // Flattened fields have no name to swap, and a label would make reordering them look like a swap.
        let flattened = flattened.into_iter().map(|entry| Entry { label: "flatten".to_owned(), ..entry });
        entries.extend(flattened.enumerate().map(|(index, entry)| (format!("..{index}"), entry)));
        entries
    }

    /// Describes a type as it appears in JSON, looking through pointers, aliases and newtypes.
    fn value_type(&self, rust_type: &Type) -> String {
        let segment = match rust_type {
            Type::Reference(inner) => return self.value_type(&inner.elem),
            Type::Slice(inner) => return format!("[{}]", self.value_type(&inner.elem)),
            Type::Array(inner) => return format!("[{}]", self.value_type(&inner.elem)),
            Type::Tuple(inner) => return format!("({})", self.value_types(inner.elems.iter())),
            Type::Path(inner) => inner.path.segments.last().unwrap(),
            _ => return "_".to_owned(),
        };
        let arguments = match &segment.arguments {
            PathArguments::AngleBracketed(list) => self.value_types(list.args.iter().filter_map(|item| match item {
                GenericArgument::Type(argument) => Some(argument),
                _ => None,
            })),
            _ => String::new(),
        };
        match segment.ident.to_string().as_str() {
            "Box" | "Arc" | "Rc" | "Cow" => arguments,
            "Option" => format!("{arguments}?"),
            "Vec" | "VecDeque" | "BTreeSet" | "HashSet" => format!("[{arguments}]"),
            "BTreeMap" | "HashMap" => format!("{{{arguments}}}"),
            "Result" => format!("Result<{arguments}>"),
            name => primitive(name).map(str::to_owned).or_else(|| self.resolve(name)).unwrap_or_else(|| "_".to_owned()),
        }
    }

    fn value_types<'a>(&self, types: impl Iterator<Item = &'a Type>) -> String {
        types.map(|item| self.value_type(item)).collect::<Vec<_>>().join(",")
    }

    /// Describes the target of the alias or newtype `name`. If the name is ambiguous, the nearest file wins.
    fn resolve(&self, name: &str) -> Option<String> {
        let aliases = self.sources.aliases.iter().filter(|(_, alias, _)| alias == name);
        let derives = self.sources.derives.iter().filter(|(_, input)| input.ident == name);
        let (file, target) = aliases
            .map(|(file, _, target)| (file, Some(target)))
            .chain(derives.map(|(file, input)| (file, newtype_field(input))))
            .max_by_key(|(file, _)| file.iter().zip(self.file).take_while(|(a, b)| a == b).count())?;
        let target = target.filter(|target| !identifiers(target.to_token_stream()).iter().any(|part| part == name))?;
        Some(Scope { sources: self.sources, file }.value_type(target))
    }
}

fn newtype_field(input: &DeriveInput) -> Option<&Type> {
    match &input.data {
        syn::Data::Struct(syn::DataStruct { fields: syn::Fields::Unnamed(fields), .. })
            if fields.unnamed.len() == 1 =>
        {
            Some(&fields.unnamed[0].ty)
        }
        _ => None,
    }
}

fn primitive(name: &str) -> Option<&str> {
    match name {
        "String" | "str" | "PathBuf" | "Path" => Some("string"),
        _ => PRIMITIVES.split(' ').find(|primitive| *primitive == name),
    }
}

/// Returns the name that serde writes, and adds the other names that it accepts to `attributes`.
fn serialized_name(names: &MultiName, aliases: &BTreeSet<Name>, attributes: &mut BTreeSet<String>) -> String {
    let (written, read) = (names.serialize_name(), names.deserialize_name());
    attributes.extend((written != read).then(|| format!("deserialize_name={read}")));
    attributes.extend(aliases.iter().filter(|alias| *alias != read).map(|alias| format!("alias={alias}")));
    written.to_string()
}

fn flags<const N: usize>(flags: [(&str, bool); N]) -> BTreeSet<String> {
    flags.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name.to_owned()).collect()
}

fn default(default: &attr::Default) -> Option<String> {
    match default {
        attr::Default::None => None,
        attr::Default::Default => Some("default".to_owned()),
        attr::Default::Path(_) => Some("default=custom".to_owned()),
    }
}

fn style_name(style: Style) -> &'static str {
    match style {
        Style::Struct => "struct",
        Style::Tuple => "tuple",
        Style::Newtype => "newtype",
        Style::Unit => "unit",
    }
}
