//! Candidates for shell completion that come from the config file or from the cluster.
//!
//! A lookup sends its requests to one node, has a short timeout and fails silently: completion must never hang or
//! print over the user's line.

use crate::auth::login::spoken;
use crate::auth::profile::{Profiles, Target, state_dir};
use crate::flags::Global;
use clap_complete::engine::CompletionCandidate;
use dcache_base::new_file::write_private;
use dcache_client::{Data, Value};
use dcache_protocol::operation::OperationStatus;
use dcache_protocol::size::parse_duration_ms;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

/// The variable that replaces [`DEFAULT_TIMEOUT`], for distant clusters.
pub const TIMEOUT_VARIABLE: &str = "DCACHE_COMPLETION_TIMEOUT";

const DEFAULT_TIMEOUT: Duration = Duration::from_millis(150);

/// Maximum duration of one lookup.
static TIMEOUT: LazyLock<Duration> = LazyLock::new(configured_timeout);

/// Maximum age of the cached node and namespace names.
const CACHE_AGE_MAX: Duration = Duration::from_secs(5);

/// Maximum number of key names to offer.
const KEYS_MAX: usize = 100;

/// Returns the names of the contexts in the config file.
pub fn contexts() -> Vec<CompletionCandidate> {
    let profiles = Profiles::load();
    profiles.into_iter().flat_map(|profiles| profiles.contexts.into_keys()).map(CompletionCandidate::new).collect()
}

/// Returns the name of the context that applies to the line being completed.
pub fn selected_context() -> Option<String> {
    target()?.0.context
}

/// Returns the names of the cluster's nodes.
pub fn nodes() -> Vec<CompletionCandidate> {
    names().nodes.into_iter().map(CompletionCandidate::new).collect()
}

/// Returns the names of the cluster's namespaces.
pub fn namespaces() -> Vec<CompletionCandidate> {
    names().namespaces.into_iter().map(CompletionCandidate::new).collect()
}

/// Returns the patterns of the cluster's pin rules.
pub fn pin_rules() -> Vec<CompletionCandidate> {
    let fetched = target().and_then(|(target, _)| {
        within_timeout(async move { target.control(&target.endpoints, *TIMEOUT).ok()?.pin_rules().await.ok() })
    });
    fetched.unwrap_or_default().into_iter().map(|rule| CompletionCandidate::new(rule.pattern)).collect()
}

/// Returns the names of the cluster's sources.
pub fn sources() -> Vec<CompletionCandidate> {
    let fetched = target().and_then(|(target, _)| {
        within_timeout(async move { target.control(&target.endpoints, *TIMEOUT).ok()?.cluster().await.ok() })
    });
    fetched.into_iter().flat_map(|status| status.sources).map(|source| CompletionCandidate::new(source.name)).collect()
}

/// Returns the names of the cluster's users.
pub fn users() -> Vec<CompletionCandidate> {
    let fetched = target().and_then(|(target, _)| {
        within_timeout(async move { target.control(&target.endpoints, *TIMEOUT).ok()?.users().await.ok() })
    });
    fetched.unwrap_or_default().into_iter().map(|user| CompletionCandidate::new(user.name)).collect()
}

/// Returns the names of the cluster's settings, with their descriptions.
pub fn settings() -> Vec<CompletionCandidate> {
    let fetched = target().and_then(|(target, _)| {
        within_timeout(async move { target.control(&target.endpoints, *TIMEOUT).ok()?.settings().await.ok() })
    });
    let settings = fetched.map(|settings| settings.items).unwrap_or_default();
    settings
        .into_iter()
        .map(|setting| CompletionCandidate::new(setting.name).help(Some(setting.about.into())))
        .collect()
}

/// Returns the ids of the cluster's operations, each described by its kind, nodes and state.
pub fn operations() -> Vec<CompletionCandidate> {
    // Operations are not cached, because there are few of them and their state changes quickly.
    let fetched = target().and_then(|(target, _)| {
        within_timeout(async move { target.control(&target.endpoints, *TIMEOUT).ok()?.operations().await.ok() })
    });
    let about = |operation: &OperationStatus| {
        let of = if operation.nodes.is_empty() { String::new() } else { format!(" of {}", operation.nodes.join(", ")) };
        format!("{}{of}, {}", operation.kind, operation.state)
    };
    let candidate = |operation: OperationStatus| {
        CompletionCandidate::new(operation.id.to_string()).help(Some(about(&operation).into()))
    };
    fetched.unwrap_or_default().into_iter().map(candidate).collect()
}

/// Returns keys that start with `current`, if the context enables key completion.
pub fn keys(current: &OsStr) -> Vec<CompletionCandidate> {
    let Some(typed) = current.to_str() else { return Vec::new() };
    let Some((target, profiles)) = target() else { return Vec::new() };

    let context = target.context.as_ref().and_then(|name| profiles.contexts.get(name));
    let allowed = context.is_some_and(|context| context.complete_keys);
    if !allowed {
        return Vec::new();
    }

    let found = within_timeout(scan_keys(&target, typed)).unwrap_or_default();
    found.into_iter().map(CompletionCandidate::new).collect()
}

async fn scan_keys(target: &Target, typed: &str) -> Option<Vec<String>> {
    let control = target.control(&target.endpoints, *TIMEOUT).ok()?;
    let node = control.node().await.ok()?;
    let tls = target.trust.gateway(&control, &node).ok()?;
    let mut data = Data::connect_by(&[node.addresses.gateway], *TIMEOUT, tls.as_ref()).await.ok()?;
    if let Some(login) = target.logins.find().ok()? {
        let (user, password) = spoken(&control, login).await.ok()?;
        data.call(&["AUTH", &user, &password]).await.ok()?;
    }

    let mut pattern: Vec<u8> = Vec::new();
    for byte in typed.bytes() {
        if b"*?[]\\".contains(&byte) {
            pattern.push(b'\\');
        }
        pattern.push(byte);
    }
    pattern.push(b'*');

    let mut cursor = b"0".to_vec();
    let mut keys = Vec::new();
    // If a request fails, offer the keys found so far.
    while keys.len() < KEYS_MAX {
        let args: [&[u8]; 6] = [b"SCAN", &cursor, b"MATCH", &pattern, b"COUNT", b"1000"];
        let Ok(Value::Array(parts)) = data.call(&args).await else { break };
        let [next, Value::Array(found)] = &parts[..] else { break };
        let texts = found.iter().filter_map(Value::as_bytes).filter_map(|key| String::from_utf8(key.to_vec()).ok());
        keys.extend(texts.filter(|key| !key.chars().any(char::is_control)));

        cursor = next.as_bytes()?.to_vec();
        if cursor == b"0" {
            break;
        }
    }

    keys.sort_unstable();
    keys.dedup();
    keys.truncate(KEYS_MAX);
    Some(keys)
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct CompletionNames {
    nodes: Vec<String>,
    namespaces: Vec<String>,
}

/// Returns the node and namespace names, from the cache file if it is younger than [`CACHE_AGE_MAX`].
fn names() -> CompletionNames {
    let Some((target, _)) = target() else { return CompletionNames::default() };
    let cache = cache_path(&target);
    if let Some(names) = cache.as_deref().and_then(read_fresh) {
        return names;
    }

    let fetched = within_timeout(async {
        let control = target.control(&target.endpoints, *TIMEOUT).ok()?;
        let namespaces = control.namespaces().await.ok()?;
        let status = control.cluster().await.ok()?;
        let nodes = status.nodes.into_iter().map(|node| node.name).collect();
        Some(CompletionNames { nodes, namespaces: namespaces.into_iter().map(|n| n.spec.name).collect() })
    });

    if let Some(names) = &fetched
        && let Some(path) = &cache
        && let Ok(text) = serde_json::to_vec(names)
    {
        // Ignore errors. Without the cache file, the next completion queries the cluster again.
        let _ = write_private(path, &text);
    }

    fetched.unwrap_or_default()
}

fn cache_path(target: &Target) -> Option<PathBuf> {
    // Each target has its own cache file, named after its sanitized endpoints.
    let name: String =
        target.endpoints.join("-").chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
    let short: String = name.chars().take(100).collect();
    let dir = dcache_base::xdg::cache_dir().map(|dir| dir.join("dcache")).or_else(|| state_dir().ok())?;
    Some(dir.join(format!("names-{short}.json")))
}

fn read_fresh<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let age = std::fs::metadata(path).ok()?.modified().ok()?.elapsed().ok()?;
    (age < CACHE_AGE_MAX)
        .then(|| std::fs::read(path).ok())
        .flatten()
        .and_then(|bytes| serde_json::from_slice(&bytes).ok())
}

/// Returns the cluster selected by the line being completed, the environment or the config file.
fn target() -> Option<(Target, Profiles)> {
    let profiles = Profiles::load().ok()?;
    // clap does not pass the line to a completer. It is in the process arguments, after `-- dcache`.
    let words: Vec<String> = std::env::args_os().filter_map(|word| word.into_string().ok()).collect();
    // Bash and zsh pass the words as typed, with their quotes.
    let words: Vec<String> = words.iter().map(|word| word.replace(['"', '\''], "")).collect();
    let line = words.iter().map(String::as_str).skip_while(|word| *word != "--").skip(1);
    let global = Global::parse_from(&connection_flags(line))?;
    let target = profiles.target(&global).ok()?;
    Some((Target { logins: target.logins.clone().without_command(), ..target }, profiles))
}

/// Returns the flags in `line` that determine the cluster and the login, with their values.
fn connection_flags<'a>(line: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    const FLAGS: [&str; 9] = [
        "-c",
        "--context",
        "--endpoint",
        "--user",
        "--password-file",
        "--token-file",
        "--cacert",
        "--cert",
        "--cert-key",
    ];

    let mut line = line.take_while(|word| *word != "--");
    let mut flags = Vec::new();
    while let Some(word) = line.next() {
        if FLAGS.contains(&word) {
            flags.extend(line.next().into_iter().flat_map(|value| [word, value]));
        } else if word.starts_with("-c") || word.split_once('=').is_some_and(|(flag, _)| FLAGS.contains(&flag)) {
            flags.push(word);
        }
    }

    flags
}

fn within_timeout<T>(work: impl Future<Output = Option<T>>) -> Option<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    runtime.block_on(async { tokio::time::timeout(*TIMEOUT, work).await.ok().flatten() })
}

fn configured_timeout() -> Duration {
    let value = std::env::var_os(TIMEOUT_VARIABLE).unwrap_or_default();
    if value.is_empty() {
        return DEFAULT_TIMEOUT;
    }

    match parse_duration_ms(&value.to_string_lossy()) {
        Ok(milliseconds) => Duration::from_millis(milliseconds),
        Err(error) => {
            // The only message that completion prints, because no other command reads the variable.
            let _ = writeln!(std::io::stderr(), "\nwarning: {TIMEOUT_VARIABLE}: {error}");
            DEFAULT_TIMEOUT
        }
    }
}
