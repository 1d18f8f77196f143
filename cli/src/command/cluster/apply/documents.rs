//! Reads the files of `dcache apply` into one request.
//!
//! Each document is parsed twice: once for its `kind`, and once as that kind, so that errors keep their positions.

use crate::command::cluster::spec_files::NamespaceFile;
use dcache_app::auth::secret;
use dcache_app::error::{CliError, Result};
use dcache_base::yaml::{parse_yaml, read_config};
use dcache_protocol::Role;
use dcache_protocol::apply::{ApplyRequest, DeclaredUser};
use dcache_protocol::control::API_VERSION;
use dcache_protocol::namespace::{PinPattern, PinRule};
use dcache_protocol::settings::SNAPSHOT_SCHEDULE;
use dcache_protocol::snapshot::Schedule;
use dcache_protocol::user::{check_user_name, hash_password};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Maximum combined size of the files.
const TOTAL_BYTES_MAX: usize = 2 << 20;

/// Reads files, directories and stdin (`-`), and returns the objects that they declare.
pub fn load(paths: &[PathBuf]) -> Result<ApplyRequest> {
    let mut loader = Loader::default();
    let mut bytes = 0;

    for given in paths {
        let mut count = 0;
        for path in files_in(given)? {
            let text = match path.as_os_str() == "-" {
                true => read_config(Ok(std::io::stdin().lock()), &name_of(&path))?,
                false => read_config(std::fs::File::open(&path), &name_of(&path))?,
            };
            bytes += text.len();
            if bytes > TOTAL_BYTES_MAX {
                return Err(CliError::usage(format!("the files are limited to {TOTAL_BYTES_MAX} bytes in total")));
            }

            for document in split(&path, &text) {
                loader.add(&document)?;
                count += 1;
            }
        }

        // With `--prune`, the empty output of a failed generator would otherwise delete everything.
        if count == 0 {
            return Err(CliError::usage(format!("no documents found in {}", name_of(given)))
                .hint("for the format, see dcache help namespaces"));
        }
    }

    Ok(loader.request)
}

#[derive(Deserialize)]
struct DocumentHeader {
    #[serde(rename = "apiVersion")]
    api_version: String,
    kind: DocumentKind,
}

#[derive(Deserialize)]
enum DocumentKind {
    Namespace,
    PinRuleList,
    User,
    Settings,
    SnapshotSchedule,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct UserDocument {
    #[serde(rename = "apiVersion")]
    _api_version: IgnoredAny,
    #[serde(rename = "kind")]
    _kind: IgnoredAny,
    name: String,
    rules: Strings,
    role: Option<Role>,
    enabled: Option<bool>,
    password_file: Option<Strings>,
    password_hash: Option<Strings>,
}

/// The output of `dcache pin list -o yaml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PinRulesDocument {
    #[serde(rename = "apiVersion")]
    _api_version: IgnoredAny,
    #[serde(rename = "kind")]
    _kind: IgnoredAny,
    /// Must be written even if it is empty, so that a truncated file does not remove every rule.
    items: Option<Vec<PinRule>>,
    #[serde(default, rename = "warnings")]
    _warnings: IgnoredAny,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SettingsDocument {
    #[serde(rename = "apiVersion")]
    _api_version: IgnoredAny,
    #[serde(rename = "kind")]
    _kind: IgnoredAny,
    settings: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ScheduleDocument {
    #[serde(rename = "apiVersion")]
    _api_version: IgnoredAny,
    #[serde(rename = "kind")]
    _kind: IgnoredAny,
    every: String,
    keep: u16,
    to: String,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "`rules`, `password-file` and `password-hash` take a string or a list of strings")]
enum Strings {
    One(String),
    Many(Vec<String>),
}

impl Strings {
    fn into_vec(self) -> Vec<String> {
        match self {
            Strings::One(text) => vec![text],
            Strings::Many(all) => all,
        }
    }
}

/// One YAML document of a file.
struct Document<'a> {
    path: &'a Path,
    lines_before: usize,
    text: String,
}

impl Document<'_> {
    fn place(&self) -> String {
        format!("{}:{}", name_of(self.path), self.lines_before + 1)
    }

    fn error(&self, why: impl std::fmt::Display) -> CliError {
        CliError::usage(format!("{}: {why}", self.place()))
    }

    /// Parses the document. An error gives the position but no excerpt, which could contain a password.
    fn parse<T: DeserializeOwned>(&self) -> Result<T> {
        let file = name_of(self.path);
        let with_line_numbers = |_| parse_yaml(&("\n".repeat(self.lines_before) + &self.text), &file);
        parse_yaml(&self.text, &file).or_else(with_line_numbers).map_err(|error| {
            let error = CliError::from(error);
            let position =
                error.why.iter().flat_map(|why| why.lines()).find_map(|line| line.trim().strip_prefix("--> "));
            CliError { why: Some(format!("at {}", position.unwrap_or(&self.place()))), ..error }
        })
    }
}

#[derive(Default)]
struct Loader {
    request: ApplyRequest,
    /// The position at which each object is declared.
    places: BTreeMap<String, String>,
}

impl Loader {
    fn add(&mut self, document: &Document<'_>) -> Result<()> {
        let header: DocumentHeader = document.parse()?;
        if header.api_version != API_VERSION {
            return Err(document.error(format!("apiVersion must be {API_VERSION}")));
        }
        match header.kind {
            DocumentKind::Namespace => {
                let declaration = document.parse::<NamespaceFile>()?.declaration(document.path)?;
                declaration.check().map_err(|why| document.error(why))?;
                self.declare(document, format!("namespace {}", declaration.spec.name))?;
                self.request.namespaces.push(declaration);
                Ok(())
            }
            DocumentKind::PinRuleList => self.add_pin_rules(document),
            DocumentKind::User => self.add_user(document),
            DocumentKind::Settings => {
                let SettingsDocument { settings, .. } = document.parse()?;
                settings.into_iter().try_for_each(|(name, value)| self.add_setting(document, name, value))
            }
            DocumentKind::SnapshotSchedule => {
                let ScheduleDocument { every, keep, to, .. } = document.parse()?;
                let every_ms = dcache_protocol::size::parse_duration_ms(&every).map_err(|why| document.error(why))?;
                let text = Schedule { every_ms, keep, to }.to_string();
                if text.parse::<Schedule>().map_err(|why| document.error(why))?.every_ms != every_ms {
                    return Err(document.error("`every` can combine only two adjacent units, as in 1h30m"));
                }
                self.add_setting(document, SNAPSHOT_SCHEDULE.into(), text)
            }
        }
    }

    fn add_pin_rules(&mut self, document: &Document<'_>) -> Result<()> {
        let PinRulesDocument { items, .. } = document.parse()?;
        let rules =
            items.ok_or_else(|| document.error("`items` is missing; to remove all rules, write `items: []`"))?;
        for PinRule { pattern } in &rules {
            pattern.parse::<PinPattern>().map_err(|why| document.error(format!("{pattern:?}: {why}")))?;
        }

        self.declare(document, "the list of pin rules".into())?;
        self.request.pin_rules = Some(rules.into_iter().map(|rule| rule.pattern).collect());
        Ok(())
    }

    fn add_user(&mut self, document: &Document<'_>) -> Result<()> {
        let UserDocument { name, rules, role, enabled, password_file, password_hash, .. } = document.parse()?;
        check_user_name(&name).map_err(|why| document.error(format!("invalid user name {name:?}: {why}")))?;

        let hashes = password_hash.into_iter().flat_map(Strings::into_vec);
        let mut password_hashes: Vec<String> = hashes.map(|hash| hash.to_ascii_lowercase()).collect();
        for file in password_file.into_iter().flat_map(Strings::into_vec) {
            password_hashes.push(hash_password(secret::from_file(&document.path.with_file_name(file))?.as_bytes()));
        }
        let user =
            DeclaredUser { enabled: enabled.unwrap_or(true), rules: rules.into_vec().join(" "), role, password_hashes };
        user.check().map_err(|why| document.error(why))?;
        self.declare(document, format!("user {name}"))?;
        self.request.users.insert(name, user);
        Ok(())
    }

    fn add_setting(&mut self, document: &Document<'_>, name: String, value: String) -> Result<()> {
        self.declare(document, format!("setting {name}"))?;
        self.request.settings.insert(name, value);
        Ok(())
    }

    fn declare(&mut self, document: &Document<'_>, object: String) -> Result<()> {
        let first = self.places.insert(object.clone(), document.place());
        first.map_or(Ok(()), |first| Err(document.error(format!("{object} is already declared at {first}"))))
    }
}

fn name_of(path: &Path) -> String {
    if path.as_os_str() == "-" { "stdin".into() } else { path.display().to_string() }
}

/// Returns the visible YAML and JSON files of a directory, or `path` itself if it is not a directory.
fn files_in(path: &Path) -> Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.into()]);
    }
    let failed = |error| CliError::usage(format!("cannot read {}", path.display())).why(error);
    let mut files = Vec::new();
    for entry in std::fs::read_dir(path).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name().to_string_lossy().to_lowercase();
        if !name.starts_with('.') && [".yaml", ".yml", ".json"].iter().any(|extension| name.ends_with(extension)) {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

/// Splits `text` at its document markers, which YAML forbids inside any value. Omits documents without content.
fn split<'a>(path: &'a Path, text: &str) -> Vec<Document<'a>> {
    let mut documents = Vec::new();
    let mut current = None;

    for (lines_before, line) in text.lines().flat_map(|line| line.split('\r')).enumerate() {
        let rest = line.strip_prefix("---").or(line.strip_prefix("..."));
        let rest = rest.filter(|rest| rest.is_empty() || rest.starts_with([' ', '\t']));
        documents.extend(current.take_if(|_| rest.is_some()));

        let line = rest.unwrap_or(line);
        let is_blank =
            line.trim().is_empty() || ["#", "%YAML", "```"].iter().any(|start| line.trim().starts_with(start));
        if current.is_some() || !is_blank {
            let document = current.get_or_insert(Document { path, lines_before, text: String::new() });
            document.text.extend([line, "\n"]);
        }
    }

    documents.extend(current);
    documents
}
