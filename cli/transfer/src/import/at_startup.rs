//! The import of a Redis server's dump when a node first starts in its place.
//!
//! The keys are sent without being decoded where possible. No client is connected yet, so the node's count of evictions
//! replaces the check that `dcache import` makes at the end.

use super::ledger::MISSING;
use super::report::REWRITE_HINT;
use super::{ImportFilter, ImportSource, Importer};
use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::gateway::GatewayClient;
use dcache_commands::Renames;
use dcache_node::ImportRequest;
use dcache_node::config::redis::RedisConfig;
use dcache_protocol::text::counted;
use std::pin::Pin;

/// The directives that affect how Redis would load its files.
#[derive(Clone, Debug)]
pub(super) struct StartupRules {
    /// Whether the file is the append-only file, whatever its first bytes are.
    pub is_append_only: bool,
    /// Whether an incomplete command or transaction at the end is left out with a warning.
    pub loads_truncated: bool,
    pub renames: Renames,
}

/// Imports a file into the node in this process, and returns a summary. Fails unless every key was read
/// and accepted. Keys may have been evicted afterwards.
pub fn import_at_startup<'a>(
    app: &'a App,
    redis: &RedisConfig,
    request: ImportRequest<'a>,
) -> Pin<Box<dyn Future<Output = Result<String>> + 'a>> {
    let rules = StartupRules {
        is_append_only: redis.value("appendonly") == "yes" && redis.path("dbfilename").as_deref() != Some(request.file),
        loads_truncated: redis.value("aof-load-truncated") == "yes",
        renames: redis.renames.clone(),
    };

    Box::pin(import(app, rules, request))
}

async fn import(app: &App, rules: StartupRules, request: ImportRequest<'_>) -> Result<String> {
    let ImportRequest { file, connection, is_excluded } = request;
    let all = ImportFilter { replaces: true, is_excluded, ..ImportFilter::default() };
    let source = ImportSource::at_startup(file, rules)?;
    let mut gateway = GatewayClient::over(app, connection)?;
    let evicted_before = evicted_keys(&mut gateway).await?;

    let mut importer = Importer::new(app, source, all, Some(gateway));
    let ended = importer.once().await;
    importer.shown.finish();
    ended?;

    let evicted = match &mut importer.gateway {
        Some(gateway) => evicted_keys(gateway).await?.saturating_sub(evicted_before),
        None => 0,
    };

    let report = &importer.report;
    let mut summary = counted(report.keys().saturating_sub(evicted), "key");
    if evicted > 0 {
        summary += &format!("; {}: {MISSING}", counted(evicted, "key"));
    }
    if report.left_out > 0 {
        summary +=
            &format!("; {}: left out, because their namespace has its own files", counted(report.left_out, "key"));
    }
    for (reason, group) in report.skipped.iter().chain(&report.partly) {
        summary += &format!("; {}: {reason}", counted(group.keys, "key"));
    }

    match report.checksum {
        Some(false) => Err(CliError::failed("the checksum is wrong")),
        _ if report.skipped.is_empty() => Ok(summary),
        _ if report.has_skipped_commands => Err(CliError::failed(format!("loaded only {summary}; {REWRITE_HINT}"))),
        _ => Err(CliError::failed(format!("loaded only {summary}"))),
    }
}

async fn evicted_keys(gateway: &mut GatewayClient) -> Result<u64> {
    let info = gateway.call(&["INFO", "stats"]).await?;
    let text = String::from_utf8_lossy(info.as_bytes().unwrap_or_default());
    let count = text.lines().find_map(|line| line.strip_prefix("evicted_keys:")?.parse().ok());

    count.ok_or_else(|| CliError::failed("the node does not report its evictions"))
}
