//! Waits until the nodes' disks follow a change of the namespaces.

use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{LiveLine, clean};
use dcache_client::{Control, Error};
use dcache_protocol::NodeState;
use dcache_protocol::control::{ErrorCode, Job, NodeReport};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Time for which a node that is up may fail to report. One that has crashed is normally marked down sooner.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until every node's disk follows the namespaces' persistence. Fails if some cannot.
///
/// If `needs_proof` is set, a node whose state is unknown counts as a failure too.
pub async fn await_persistence(app: &App, control: &Control, needs_proof: bool) -> Result<()> {
    let line = LiveLine::start(&app.out);
    let mut first_epoch = None;
    let mut complete_at = Instant::now();

    let failures = loop {
        let status = match control.cluster().await {
            Err(Error::Api(error)) if matches!(error.code, ErrorCode::Unauthenticated | ErrorCode::Forbidden) => {
                break Vec::from_iter(needs_proof.then(|| "you may no longer read the nodes' state".to_owned()));
            }
            result => result?,
        };

        let epoch = *first_epoch.get_or_insert(status.epoch);
        let running = || status.nodes.iter().filter(|node| node.state == NodeState::Up);
        if running().all(|node| node.report.is_some()) {
            complete_at = Instant::now();
        }

        let mut saving = Vec::new();
        let mut failures = Vec::new();
        for node in running() {
            let failure = match &node.report {
                Some(report) if report.epoch < epoch || is_pending(report) => disk_failure(report),
                None if needs_proof => (complete_at.elapsed() >= REPORT_TIMEOUT).then_some("it does not respond"),
                _ => continue,
            };

            match failure {
                Some(why) => failures.push(format!("{}: {why}", node.name)),
                None => saving.push(node.name.as_str()),
            }
        }
        if saving.is_empty() {
            break failures;
        }

        line.show(format!("waiting for the checkpoint of {}", clean(&saving.join(", "))));
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    line.finish();

    if failures.is_empty() {
        return Ok(());
    }
    Err(CliError::new(Exit::Partial, "the settings are stored, but not every node has confirmed their persistence")
        .why(clean(&failures.join("; ")))
        .hint("fix the cause; the nodes retry, and dcache doctor shows when they have succeeded"))
}

fn is_pending(report: &NodeReport) -> bool {
    report.disk.as_ref().is_some_and(|disk| disk.pending)
}

/// Returns the reason why a node cannot write to its disk, if it cannot.
fn disk_failure(report: &NodeReport) -> Option<&str> {
    let disk = report.disk.as_ref()?;
    let save = report.jobs.iter().find(|job| job.name == Job::Persist.name());

    disk.locked.as_deref().or(disk.log_failure.as_deref()).or_else(|| save?.error.as_deref())
}
