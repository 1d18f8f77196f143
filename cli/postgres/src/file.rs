//! Reads and validates the YAML file of a source.

mod masking;
mod table_name;

pub use table_name::TableName;

use super::postgres::Settings;
use dcache_app::error::{CliError, Result};
use dcache_base::yaml::{parse_yaml, read_config};
use dcache_protocol::control::ClusterStatus;
use dcache_protocol::names::{Filled, NameKind, NameTemplate};
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::source::check_source_name;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The publication if the file names none.
const DEFAULT_PUBLICATION: &str = "dcache";

/// PostgreSQL's limit on the length of a name.
const IDENTIFIER_BYTES_MAX: usize = 63;

/// Maximum number of templates of one table, and of names in its `all`.
const NAMES_MAX: usize = 64;

/// Maximum number of standbys to wait for.
const REPLICAS_MAX: usize = 32;

/// A validated source.
pub struct Source {
    pub name: String,
    /// The server that has the slot. It is usually the primary.
    pub server: Settings,
    /// The standbys that the application reads. Each has one host.
    pub replicas: Vec<Settings>,
    pub publication: String,
    /// The cache's database of the keys and prefixes.
    pub database: u16,
    pub tables: Vec<Table>,
}

/// A table, and the values that are cached from it.
#[derive(Debug)]
pub struct Table {
    pub name: TableName,
    /// The columns that the templates use, by their index in a template.
    pub columns: Vec<String>,
    /// The templates for one row, each with its text. Without any, every change invalidates `all`.
    pub templates: Vec<(String, NameTemplate)>,
    /// The names that cover every value.
    pub all: Vec<(NameKind, String)>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SourceDocument {
    name: String,
    #[serde(default)]
    postgres: PostgresDocument,
    #[serde(default, deserialize_with = "one_or_many")]
    read_replicas: Vec<String>,
    #[serde(default)]
    database: u16,
    tables: BTreeMap<String, TableDocument>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PostgresDocument {
    #[serde(default)]
    url: String,
    password_file: Option<PathBuf>,
    publication: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TableDocument {
    #[serde(default, deserialize_with = "one_or_many")]
    tags: Vec<String>,
    #[serde(default, deserialize_with = "one_or_many")]
    keys: Vec<String>,
    #[serde(default)]
    all: AllDocument,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct AllDocument {
    #[serde(default, deserialize_with = "one_or_many")]
    tags: Vec<String>,
    #[serde(default, deserialize_with = "one_or_many")]
    prefixes: Vec<String>,
    #[serde(default, deserialize_with = "one_or_many")]
    keys: Vec<String>,
}

impl Source {
    /// Reads the file at `path`, or stdin for `-`. Relative paths in it start at its directory.
    pub fn load(path: &Path) -> Result<Source> {
        let file = path.display().to_string();
        let text = match file.as_str() {
            "-" => read_config(Ok(std::io::stdin().lock()), "stdin")?,
            _ => read_config(std::fs::File::open(path), &file)?,
        };

        // An error quotes the file, so it is taken from a copy without passwords.
        let document = parse_yaml(&text, &file).map_err(|_| {
            let masked = parse_yaml::<SourceDocument>(&masking::without_passwords(&text), &file);
            let in_password = || CliError::usage(format!("{file}: a password is not valid YAML")).hint("quote the URL");
            masked.err().map_or_else(in_password, |error| with_yaml_hint(error.into()))
        })?;

        let in_file = |error: CliError| CliError { message: format!("{file}: {}", error.message), ..error };
        Source::from_document(document, path.parent().unwrap_or(Path::new(""))).map_err(in_file)
    }

    fn from_document(document: SourceDocument, base: &Path) -> Result<Source> {
        let SourceDocument { name, postgres, read_replicas, database, tables } = document;
        check_source_name(&name).map_err(CliError::usage)?;

        let publication = postgres.publication.unwrap_or(DEFAULT_PUBLICATION.into());
        if !(1..=IDENTIFIER_BYTES_MAX).contains(&publication.len()) || publication.contains(['\0', '\\']) {
            let rule = format!("`publication` must have 1 to {IDENTIFIER_BYTES_MAX} bytes, and no backslash");
            return Err(CliError::usage(rule));
        }
        if database >= DATABASES {
            return Err(CliError::usage(format!("`database` is the cache's, and must be below {DATABASES}")));
        }
        if read_replicas.len() > REPLICAS_MAX {
            return Err(CliError::usage(format!("`readReplicas` is limited to {REPLICAS_MAX} entries")));
        }
        if tables.is_empty() {
            return Err(CliError::usage("`tables` is empty").hint("for an example, see dcache help postgres"));
        }

        let password_file = postgres.password_file.map(|path| base.join(path));
        let server = Settings::new(&postgres.url, password_file, base, &format!("dcache-{name}"))?;
        let replicas = read_replicas.iter().map(|url| server.for_standby(url)).collect::<Result<_>>()?;
        let tables = tables.into_iter().map(|(name, table)| Table::new(&name, table)).collect::<Result<_>>()?;

        Ok(Source { name, server, replicas, publication, database, tables })
    }

    /// Returns the start of the names of this source's slots.
    pub fn slot_prefix(&self) -> String {
        format!("dcache_{}_", self.name.replace('-', "_"))
    }

    /// Returns the name of the slot. It includes the cluster's ID, because two clusters that shared a slot would each
    /// miss changes.
    pub fn slot(&self, cluster: &ClusterStatus) -> String {
        let id = match cluster.nodes.first() {
            Some(standalone) if !cluster.formed => standalone.id.to_string(),
            _ => cluster.id.clone(),
        };
        format!("{}{id}", self.slot_prefix())
    }
}

impl Table {
    fn new(name: &str, document: TableDocument) -> Result<Table> {
        let invalid = |why: String| CliError::usage(format!("table {name}: {why}"));
        let TableDocument { tags, keys, all } = document;
        let mut table = Table { name: name.parse().map_err(invalid)?, columns: vec![], templates: vec![], all: vec![] };

        for (kind, texts) in [(NameKind::Tag, tags), (NameKind::Key, keys)] {
            for text in texts {
                table.add_template(kind, &text).map_err(|why| invalid(format!("invalid template {text:?}: {why}")))?;
            }
        }

        for (kind, texts) in [(NameKind::Tag, all.tags), (NameKind::Prefix, all.prefixes), (NameKind::Key, all.keys)] {
            for text in texts {
                let name = fixed_name(kind, &text).map_err(|why| invalid(format!("{text:?} in `all`: {why}")))?;
                table.all.push((kind, name));
            }
        }

        if table.all.is_empty() {
            return Err(invalid("`all` is missing or empty".into())
                .why("it is invalidated after a TRUNCATE, and whenever changes may have been missed")
                .hint("name a tag or a prefix of everything that is cached from the table: all: { prefixes: [\"product:\"] }"));
        }
        if table.templates.len().max(table.all.len()) > NAMES_MAX {
            return Err(invalid(format!("at most {NAMES_MAX} templates and {NAMES_MAX} names in `all` are allowed")));
        }
        Ok(table)
    }

    pub(super) fn add_template(&mut self, kind: NameKind, text: &str) -> std::result::Result<(), String> {
        check_literal(text)?;

        let index_of = |field: &str| {
            let column = field.strip_prefix('"').and_then(|field| field.strip_suffix('"')).unwrap_or(field);
            if column.is_empty() {
                return Err("braces must contain the name of a column".to_string());
            }

            if !self.columns.iter().any(|known| known == column) {
                self.columns.push(column.into());
            }
            Ok(self.columns.iter().take_while(|known| *known != column).count())
        };

        let template = NameTemplate::parse(kind, text, index_of)?;
        if template.fill(|_| Some("1")) == Filled::Unusable {
            return Err(format!("it must have 1 to {} bytes", kind.bytes_max()));
        }

        self.templates.push((text.into(), template));
        Ok(())
    }
}

fn with_yaml_hint(error: CliError) -> CliError {
    let is_brace = ["may not precede", "must be a string"].iter().any(|text| error.message.contains(text));

    match is_brace {
        true => error.hint("put each template in quotes: tags: [\"product:{id}\"]"),
        false => error.hint("for an example and the fields, see dcache help postgres"),
    }
}

/// Rejects the syntax of other tools, which would be taken literally and so never match a value.
fn check_literal(text: &str) -> std::result::Result<(), String> {
    if text.contains("${") {
        return Err("write a column as {name}, without $".into());
    }
    if text.ends_with('*') {
        return Err(
            "it is not a pattern, so remove the *; to cover several keys, use a tag rule or a prefix in `all`".into()
        );
    }
    Ok(())
}

/// Returns the name that a template without placeholders stands for.
fn fixed_name(kind: NameKind, text: &str) -> std::result::Result<String, String> {
    let no_columns = |_: &str| Err("it cannot use a column; write a literal brace as {{".to_string());
    check_literal(text)?;

    match NameTemplate::parse(kind, text, no_columns)?.fill(|_| None) {
        Filled::Name(name) => Ok(name),
        Filled::Missing | Filled::Unusable => Err(format!("it must have 1 to {} bytes", kind.bytes_max())),
    }
}

/// Deserializes a list of strings that may also be written as one string.
fn one_or_many<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Vec<String>, D::Error> {
    struct OneOrMany;

    impl<'de> Visitor<'de> for OneOrMany {
        type Value = Vec<String>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a list of quoted strings")
        }

        fn visit_str<E: serde::de::Error>(self, text: &str) -> std::result::Result<Vec<String>, E> {
            match text.contains(", ") {
                true => Err(E::custom("write a list in brackets, with each item in quotes")),
                false => Ok(vec![text.into()]),
            }
        }

        fn visit_unit<E>(self) -> std::result::Result<Vec<String>, E> {
            Ok(Vec::new())
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> std::result::Result<Vec<String>, A::Error> {
            std::iter::from_fn(|| items.next_element().transpose()).collect()
        }
    }

    deserializer.deserialize_any(OneOrMany)
}
