//! Imports a Redis server's dump into a node of this process, before that node accepts clients.

use super::ledger::MISSING;
use super::{ImportFilter, ImportRun, ImportSource};
use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::gateway::GatewayClient;
use dcache_protocol::text::counted;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::pin::Pin;

/// Imports `file` over a connection that needs no login, and returns a summary. Like Redis, it fails if any key cannot
/// be loaded, but accepts evictions.
pub fn import_at_startup<'a>(
    app: &'a App,
    file: &'a Path,
    connection: UnixStream,
) -> Pin<Box<dyn Future<Output = Result<String>> + 'a>> {
    Box::pin(async {
        let all = ImportFilter { databases: Vec::new(), pattern: None, replaces: true, begun: None };
        let mut run =
            ImportRun::new(app, ImportSource::open(file, None)?, all, Some(GatewayClient::over(app, connection)?));
        let ended = run.once().await;
        run.shown.finish();
        ended?;

        let report = &run.report;
        let mut summary = counted(run.report.keys(), "key");
        for (reason, group) in report.skipped.iter().chain(&report.partly) {
            summary += &format!("; {}: {reason}", counted(group.keys, "key"));
        }

        match report.checksum {
            Some(false) => Err(CliError::failed("the checksum is wrong")),
            _ if report.skipped.keys().all(|reason| reason.starts_with(MISSING)) => Ok(summary),
            _ => Err(CliError::failed(format!("loaded only {summary}"))),
        }
    })
}
