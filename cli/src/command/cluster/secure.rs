//! `dcache cluster secure` and `cluster token`: enables mutual TLS between nodes, and creates join tokens.
//!
//! Enabling mutual TLS is an operation, which `operation.rs` watches and controls.

use super::operation::{Confirmation, OperationStages};
use super::{operation, plan};
use crate::args::cluster::{ClusterSecure, JoinTokenCreate};
use crate::args::operation::WaitFlags;
use dcache_app::confirm::Danger;
use dcache_app::error::Result;
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Table, clean};
use dcache_app::{App, is_describing};
use dcache_protocol::operation::{OperationKind, Pace, Plan, PlanRequest, StartRequest};
use dcache_protocol::time::rfc3339_seconds;
use dcache_protocol::tls::{JoinTokenRequest, NEW_ROOT};

pub async fn run(app: &App, args: &ClusterSecure) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(&[], "Plan (with --dry-run) or Operation", plan::FIELDS)?;
        return Ok(Exit::Ok);
    }
    let control = app.control()?;
    let stages = OperationStages {
        wanted: PlanRequest::of(OperationKind::Secure),
        joins: true,
        what: "mutual TLS will be enabled between these nodes, without downtime",
        question: "Encrypt all peer connections?",
        is_done: "peer connections are already encrypted",
    };
    stages.run(app, &control, args.dry_run, &args.wait).await
}

/// Handles `cert rotate --root`, which runs the `secure` operation with a new CA on an already encrypted cluster.
pub async fn renew_root(app: &App, wait: &WaitFlags) -> Result<Exit> {
    let control = app.control()?;
    if let Some(running) = operation::in_progress(&control).await? {
        return Err(operation::in_progress_error(&running));
    }

    let wanted = PlanRequest { to: Some(NEW_ROOT.into()), ..PlanRequest::of(OperationKind::Secure) };
    let made = control.plan(&wanted).await?;

    let target = app.target()?;
    let confirm = |made: &Plan| {
        for line in plan::remarks(made) {
            app.out.status(&line);
        }
        let question =
            "Create a new CA and issue new certificates to all nodes? Existing join tokens will become invalid.";
        app.confirm(question, Danger::Moderate, &target)
    };

    let request = StartRequest { plan: made, pace: Pace::default(), force: Vec::new() };
    operation::start(app, &control, request, wait, Confirmation::new(wanted, &confirm)).await
}

/// Creates a join token. Only the token is written to stdout, so that it can be redirected to a file.
pub async fn create_token(app: &App, args: &JoinTokenCreate) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(&[], "JoinToken", &["token", "expiresUnixMs", "uses"])?;
        return Ok(Exit::Ok);
    }
    let request = JoinTokenRequest { lasts_ms: args.time.as_millis() as u64, uses: args.uses };
    let made = app.control()?.create_join_token(request).await?;
    if app.out.is_machine() {
        app.out.object("JoinToken", &made)?;
        return Ok(Exit::Ok);
    }
    app.out.line(&clean(&made.token))?;
    let nodes = if made.uses == 1 { "one node".into() } else { format!("{} nodes", made.uses) };
    app.out.status(&format!("valid for {nodes} until {}", rfc3339_seconds(made.expires_unix_ms)));
    app.out.next("save the token to FILE, then run: dcache node start --join HOST:PORT --join-token-file FILE");
    Ok(Exit::Ok)
}

pub async fn list_tokens(app: &App) -> Result<Exit> {
    const COLUMNS: &[Column] = &[
        Column::new("ID", "start of the hash of the token's secret"),
        Column::new("USED", "nodes that have used the token, out of the number allowed").number(),
        Column::new("EXPIRES", "expiry time"),
    ];

    if is_describing(app) {
        app.out.describe(COLUMNS, "JoinTokenList", &["items", "each with id, expiresUnixMs, uses, used"])?;
        return Ok(Exit::Ok);
    }

    let tokens = app.control()?.join_tokens().await?;
    if app.out.is_machine() {
        return app.out.list("JoinTokenList", &tokens).map(|()| Exit::Ok);
    }

    let mut table = Table::new(COLUMNS);
    for token in tokens {
        table.row(vec![
            clean(&token.id),
            format!("{}/{}", token.used, token.uses),
            rfc3339_seconds(token.expires_unix_ms),
        ]);
    }
    app.out.table(&table).map(|()| Exit::Ok)
}
