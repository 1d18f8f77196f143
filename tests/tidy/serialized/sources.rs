//! Finds the serialized types by parsing the module tree of every production crate.

use proc_macro2::{Group, TokenStream, TokenTree};
use quote::ToTokens;
use std::path::{Path, PathBuf};
use syn::visit::{self, Visit};
use syn::{Attribute, DeriveInput, Item, ItemImpl, ItemMacro, ItemMod, Type};

/// The items that determine the serialized formats.
#[derive(Default)]
pub struct Sources {
    /// Types that derive `Serialize` or `Deserialize`, with the file of each.
    pub derives: Vec<(PathBuf, DeriveInput)>,
    /// Hand-written implementations of either trait.
    pub impls: Vec<ItemImpl>,
    /// Type aliases: file, name and target.
    pub aliases: Vec<(PathBuf, String, Type)>,
    /// Macros whose expansion mentions either trait.
    macros: Vec<ItemMacro>,
    /// File being read.
    file: PathBuf,
    /// Directory that holds the child modules of the module being read.
    module_dir: PathBuf,
}

/// Reads all crates below `root`, except those in `tests` directories.
pub fn read_workspace(root: &Path) -> Sources {
    let mut sources = Sources::default();
    sources.read_crates(root);
    sources
}

/// Reads a single module from a string.
pub fn read_text(text: &str) -> Sources {
    let mut sources = Sources::default();
    sources.visit_file(&syn::parse_file(text).unwrap());
    sources
}

/// Returns `false` if `attributes` restrict an item to test builds.
pub fn is_released(attributes: &[Attribute]) -> bool {
    !arguments(attributes, "cfg").any(|condition| condition.to_string() == "test")
}

/// Returns `serialize` and `deserialize` if `attributes` derive the trait of that name.
pub fn derived_traits(attributes: &[Attribute]) -> Vec<String> {
    let derives = arguments(attributes, "derive").chain(arguments(attributes, "cfg_attr"));
    derives.flat_map(identifiers).filter(|name| is_serde_trait(name)).map(|name| name.to_lowercase()).collect()
}

/// Returns all identifiers in `tokens`, at any depth.
pub fn identifiers(tokens: TokenStream) -> Vec<String> {
    let of_tree = |tree| match tree {
        TokenTree::Ident(ident) => vec![ident.to_string()],
        TokenTree::Group(group) => identifiers(group.stream()),
        _ => Vec::new(),
    };
    tokens.into_iter().flat_map(of_tree).collect()
}

impl Sources {
    fn read_crates(&mut self, dir: &Path) {
        for file in ["src/lib.rs", "src/main.rs"].map(|name| dir.join(name)) {
            if file.exists() {
                self.module_dir = dir.join("src");
                self.read_file(file);
            }
        }
        for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
            let name = entry.file_name().to_string_lossy().into_owned();
            if entry.path().is_dir() && !name.starts_with('.') && !["src", "target", "tests"].contains(&&*name) {
                self.read_crates(&entry.path());
            }
        }
    }

    fn read_file(&mut self, path: PathBuf) {
        let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        if !self.is_relevant(&text) {
            return;
        }
        let file = syn::parse_file(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let parent = std::mem::replace(&mut self.file, path);
        self.visit_file(&file);
        self.file = parent;
    }

    /// Returns `false` if `text` cannot contain an item of interest. Parsing every file would take several seconds.
    fn is_relevant(&self, text: &str) -> bool {
        let declares = |line: &str| {
            (line.contains("mod ") && line.ends_with(';')) || (line.contains("type ") && line.contains(" ="))
        };
        let mut macros = self.macros.iter().flat_map(|known| &known.ident);
        text.contains("erialize") || text.lines().any(declares) || macros.any(|name| text.contains(&format!("{name}!")))
    }

    fn read_module(&mut self, module: &ItemMod) {
        self.module_dir.push(module.ident.to_string());
        if module.content.is_some() {
            visit::visit_item_mod(self, module);
        } else {
            let file = self.module_dir.with_extension("rs");
            self.read_file(if file.exists() { file } else { self.module_dir.join("mod.rs") });
        }
        self.module_dir.pop();
    }

    fn read_macro(&mut self, item: &ItemMacro) {
        if item.ident.is_some() {
            if identifiers(item.mac.tokens.clone()).iter().any(|name| is_serde_trait(name)) {
                self.macros.push(item.clone());
            }
            return;
        }
        let name = &item.mac.path.segments.last().unwrap().ident;
        if let Some(definition) = self.macros.iter().rfind(|known| known.ident.as_ref() == Some(name)) {
            let file = expand(definition, item).and_then(|tokens| syn::parse2(tokens).ok());
            self.visit_file(&file.unwrap_or_else(|| panic!("cannot expand `{name}!`; extend `expand` in {}", file!())));
        }
    }
}

impl Visit<'_> for Sources {
    fn visit_item(&mut self, item: &Item) {
        match item {
            Item::Struct(item) if is_serialized(&item.attrs) => {
                self.derives.push((self.file.clone(), item.clone().into()));
            }
            Item::Enum(item) if is_serialized(&item.attrs) => {
                self.derives.push((self.file.clone(), item.clone().into()));
            }
            Item::Type(item) if is_released(&item.attrs) && item.generics.params.is_empty() => {
                self.aliases.push((self.file.clone(), item.ident.to_string(), (*item.ty).clone()));
            }
            Item::Impl(item) if is_released(&item.attrs) => {
                let implemented = item.trait_.as_ref().and_then(|(path, _)| path.segments.last());
                if implemented.is_some_and(|segment| is_serde_trait(&segment.ident.to_string())) {
                    self.impls.push(item.clone());
                }
                visit::visit_item_impl(self, item);
            }
            Item::Mod(item) if is_released(&item.attrs) => self.read_module(item),
            Item::Macro(item) if is_released(&item.attrs) => self.read_macro(item),
            Item::Fn(item) if is_released(&item.attrs) => visit::visit_item_fn(self, item),
            Item::Trait(item) if is_released(&item.attrs) => visit::visit_item_trait(self, item),
            Item::Const(item) if is_released(&item.attrs) => visit::visit_item_const(self, item),
            _ => {}
        }
    }
}

fn is_serde_trait(name: &str) -> bool {
    name == "Serialize" || name == "Deserialize"
}

fn is_serialized(attributes: &[Attribute]) -> bool {
    is_released(attributes) && !derived_traits(attributes).is_empty()
}

/// Returns the arguments of each `#[name(...)]` attribute.
fn arguments(attributes: &[Attribute], name: &str) -> impl Iterator<Item = TokenStream> {
    let lists = attributes.iter().filter_map(|attribute| attribute.meta.require_list().ok());
    lists.filter(move |list| list.path.is_ident(name)).map(|list| list.tokens.clone())
}

/// Expands a macro that has one rule with comma-separated parameters. Returns `None` for any other macro.
fn expand(definition: &ItemMacro, call: &ItemMacro) -> Option<TokenStream> {
    let rule = Vec::from_iter(definition.mac.tokens.clone());
    let ([TokenTree::Group(pattern), _, _, TokenTree::Group(body)]
    | [TokenTree::Group(pattern), _, _, TokenTree::Group(body), _]) = &rule[..]
    else {
        return None;
    };
    // The identifiers alternate between a parameter's name and its fragment specifier.
    let parameters = identifiers(pattern.stream()).into_iter().step_by(2);
    let tokens = Vec::from_iter(call.mac.tokens.clone());
    let values = tokens.split(|tree| matches!(tree, TokenTree::Punct(punct) if punct.as_char() == ','));
    substitute(body.stream(), &parameters.zip(values).collect::<Vec<_>>())
}

fn substitute(body: TokenStream, values: &[(String, &[TokenTree])]) -> Option<TokenStream> {
    let (mut trees, mut expanded) = (body.into_iter(), TokenStream::new());
    while let Some(tree) = trees.next() {
        match tree {
            TokenTree::Punct(punct) if punct.as_char() == '$' => {
                let name = trees.next()?.to_string();
                expanded.extend(values.iter().find(|(parameter, _)| *parameter == name)?.1.iter().cloned());
            }
            TokenTree::Group(group) => {
                Group::new(group.delimiter(), substitute(group.stream(), values)?).to_tokens(&mut expanded);
            }
            tree => tree.to_tokens(&mut expanded),
        }
    }
    Some(expanded)
}
