//! Reads the files of `dcache apply` into one request.
//!
//! Each document is parsed twice: once for its `kind`, and once as that kind, so that errors keep their positions.

use super::kinds::{
    DocumentHeader, DocumentKind, ListDocument, ScheduleDocument, SettingsDocument, Strings, UserDocument,
};
use crate::command::cluster::spec_files::{NamespaceFile, PrintedNamespace};
use dcache_app::auth::secret;
use dcache_app::error::{CliError, Result};
use dcache_base::yaml::{parse_yaml, read_config};
use dcache_protocol::apply::{ApplyRequest, DeclaredUser};
use dcache_protocol::control::API_VERSION;
use dcache_protocol::namespace::{PinPattern, PinRule};
use dcache_protocol::settings::SNAPSHOT_SCHEDULE;
use dcache_protocol::snapshot::Schedule;
use dcache_protocol::user::{check_user_name, hash_password};
use serde::de::DeserializeOwned;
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

    /// Parses the document as a list.
    fn items<T: DeserializeOwned>(&self) -> Result<Vec<T>> {
        let list: ListDocument<T> = self.parse()?;
        list.items.ok_or_else(|| self.error("`items` is missing; for an empty list, write `items: []`"))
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
            DocumentKind::Namespace if header.spec.is_some() => {
                self.add_namespace(document, document.parse::<PrintedNamespace>()?.spec)
            }
            DocumentKind::Namespace => self.add_namespace(document, document.parse()?),
            DocumentKind::NamespaceList => {
                let mut items = document.items::<PrintedNamespace>()?.into_iter();
                items.try_for_each(|item| self.add_namespace(document, item.spec))
            }
            DocumentKind::PinRuleList => self.add_pin_rules(document),
            DocumentKind::User => self.add_user(document, document.parse()?),
            DocumentKind::UserList => {
                let mut items = document.items()?.into_iter();
                items.try_for_each(|item| self.add_user(document, item))
            }
            DocumentKind::Settings => self.add_settings(document),
            DocumentKind::SnapshotSchedule => self.add_schedule(document),
        }
    }

    fn add_namespace(&mut self, document: &Document<'_>, file: NamespaceFile) -> Result<()> {
        let declaration = file.declaration(document.path)?;
        declaration.check().map_err(|why| document.error(why))?;

        self.declare(document, format!("namespace {}", declaration.spec.name))?;
        self.request.namespaces.push(declaration);
        Ok(())
    }

    fn add_pin_rules(&mut self, document: &Document<'_>) -> Result<()> {
        let rules = document.items::<PinRule>()?;
        for PinRule { pattern } in &rules {
            pattern.parse::<PinPattern>().map_err(|why| document.error(format!("{pattern:?}: {why}")))?;
        }

        self.declare(document, "the list of pin rules".into())?;
        self.request.pin_rules = Some(rules.into_iter().map(|rule| rule.pattern).collect());
        Ok(())
    }

    fn add_user(&mut self, document: &Document<'_>, user: UserDocument) -> Result<()> {
        let UserDocument { name, rules, role, enabled, password_file, password_hash, any_password, .. } = user;
        check_user_name(&name).map_err(|why| document.error(format!("invalid user name {name:?}: {why}")))?;

        let hashes = password_hash.into_iter().flat_map(Strings::into_vec);
        let mut password_hashes: Vec<String> = hashes.map(|hash| hash.to_ascii_lowercase()).collect();
        for file in password_file.into_iter().flat_map(Strings::into_vec) {
            password_hashes.push(hash_password(secret::from_file(&document.path.with_file_name(file))?.as_bytes()));
        }

        let enabled = enabled.unwrap_or(true);
        let mut rules = rules.into_vec().join(" ");
        if let Some(any_password) = any_password {
            rules = unprinted(&rules, enabled, any_password)
                .map_err(|why| document.error(format!("user {name}: {why}")))?;
        }

        let user = DeclaredUser { enabled, rules, role, password_hashes };
        user.check().map_err(|why| document.error(why))?;

        self.declare(document, format!("user {name}"))?;
        self.request.users.insert(name, user);
        Ok(())
    }

    fn add_settings(&mut self, document: &Document<'_>) -> Result<()> {
        let SettingsDocument { settings, items, .. } = document.parse()?;
        if settings.is_none() && items.is_none() {
            return Err(document.error("`settings` is missing; to declare none, write `settings: {}`"));
        }

        let printed = items.into_iter().flatten().map(|item| (item.name, item.value));
        for (name, value) in settings.into_iter().flatten().chain(printed) {
            self.add_setting(document, name, value)?;
        }
        Ok(())
    }

    fn add_schedule(&mut self, document: &Document<'_>) -> Result<()> {
        let ScheduleDocument { every, every_ms, keep, to, warnings, .. } = document.parse()?;
        if every.0.is_some() && every_ms.is_some() {
            return Err(document.error("`every` and `everyMs` are the same setting; remove one of them"));
        }

        let schedule = match (every.0.or(every_ms), keep, to) {
            (Some(every_ms), Some(keep), Some(to)) => Schedule { every_ms, keep, to },
            (None, None, None) if warnings.is_some() => {
                return self.add_setting(document, SNAPSHOT_SCHEDULE.into(), "off".into());
            }
            _ => return Err(document.error("a schedule needs `every`, `keep` and `to`")),
        };

        let text = schedule.to_string();
        if text.parse::<Schedule>().map_err(|why| document.error(why))?.every_ms != schedule.every_ms {
            return Err(document.error("`every` can combine only two adjacent units, as in 1h30m"));
        }
        self.add_setting(document, SNAPSHOT_SCHEDULE.into(), text)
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

/// Removes `on` or `off` from printed rules. Fails if an edit has made the rules contradict the fields that repeat them.
fn unprinted(rules: &str, enabled: bool, any_password: bool) -> std::result::Result<String, &'static str> {
    let (state, opposite) = if enabled { ("on", "off") } else { ("off", "on") };
    let words: Vec<&str> = rules.split_whitespace().filter(|word| *word != state).collect();

    if words.contains(&opposite) {
        return Err("`rules` contradicts `enabled`; remove `on` or `off` from the rules");
    }
    if words.contains(&"nopass") != any_password {
        return Err("`anyPassword` must be true exactly if `rules` has `nopass`");
    }
    Ok(words.join(" "))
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
