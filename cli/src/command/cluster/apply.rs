//! `dcache apply`: makes namespaces, pin rules, users, settings and the snapshot schedule match a set of files.
//!
//! A node validates the declaration and computes the diff in a dry run. After any confirmation, a second request
//! commits that diff atomically.

mod documents;
mod kinds;

use super::layout::require_level;
use super::namespace::persistence::await_persistence;
use crate::args::apply::Apply;
use dcache_app::confirm::Danger;
use dcache_app::error::Result;
use dcache_app::exit::Exit;
use dcache_app::flags::Format;
use dcache_app::output::{Style, clean, paint};
use dcache_app::{App, is_describing};
use dcache_protocol::apply::{ApplyRequest, ApplyResult, ObjectAction, ObjectChange, ObjectKind};
use dcache_protocol::level::SAFE_DEFAULTS;
use std::collections::BTreeSet;

pub async fn run(app: &App, args: &Apply) -> Result<Exit> {
    if is_describing(app) {
        let fields =
            ["plan", "applied", "risks", "losses", "remarks", "changes", "each with object, name, action, fields"];
        app.out.describe(&[], "ApplyResult", &fields)?;
        return Ok(Exit::Ok);
    }

    let declared = documents::load(&args.files)?;
    let request = ApplyRequest { owner: args.owner.clone(), prune: args.prune, dry_run: true, ..declared };
    let control = app.control()?;

    let mut result = control.apply(&request).await?;
    if result.changes.iter().any(changes_pins) {
        require_level(&control.cluster().await?, SAFE_DEFAULTS)?;
    }
    result.risks.extend(result.losses.iter().map(ToString::to_string));

    result.changes.iter().try_for_each(|change| print_change(app, change))?;
    let warn = |text: &String| app.out.status(&format!("{} {}", paint(Style::Yellow, "▲"), clean(text)));
    for text in result.remarks.iter().chain(&result.risks) {
        warn(text);
    }

    let [created, updated, deleted] = [ObjectAction::Create, ObjectAction::Update, ObjectAction::Delete]
        .map(|action| result.changes.iter().filter(|change| change.action == action).count());
    let summary = format!("{created} to create, {updated} to update, {deleted} to delete");
    if result.changes.is_empty() {
        // An earlier run may have stored settings that are not in effect yet.
        if !args.trial.dry_run {
            await_persistence(app, &control, false).await?;
        }
        app.out.status("the cluster is up to date; nothing to do");
    } else if args.trial.dry_run {
        app.out.status(&format!("{summary}; no changes made"));
    } else {
        let target = app.target()?;
        if deleted > 0 || !result.risks.is_empty() || target.protected {
            let losing = losing_namespaces(&result);
            let danger = if losing.is_empty() { Danger::Moderate } else { Danger::Severe(&losing) };
            app.confirm(&format!("Apply these changes ({summary})?"), danger, &target)?;
        }

        let accept_loss = result.losses.iter().map(|loss| loss.protection).collect();
        let confirmed = ApplyRequest { dry_run: false, plan: Some(result.plan), accept_loss, ..request };
        let done = control.apply(&confirmed).await?;
        let new_remarks = Vec::from_iter(done.remarks.iter().filter(|remark| !result.remarks.contains(remark)));
        for remark in &new_remarks {
            warn(remark);
        }

        // The node has waited for the disks too, and has added a remark if they were late.
        await_persistence(app, &control, !new_remarks.is_empty()).await?;
        app.out
            .status(&format!("{} {created} created, {updated} updated, {deleted} deleted", paint(Style::Green, "✔")));
        result = ApplyResult { risks: result.risks, ..done };
    }

    if app.out.is_machine() {
        app.out.object("ApplyResult", &result)?;
    }
    Ok(if args.trial.exit_code && !result.changes.is_empty() { Exit::Changes } else { Exit::Ok })
}

/// Returns whether a change may affect where keys are stored.
fn changes_pins(change: &ObjectChange) -> bool {
    change.object == ObjectKind::Pin || change.fields.iter().any(|field| field.name == "placement")
}

/// Returns the names of the namespaces whose keys would lose a protection, separated by commas.
fn losing_namespaces(result: &ApplyResult) -> String {
    let names: BTreeSet<&str> = result.losses.iter().map(|loss| loss.from.as_str()).collect();

    Vec::from_iter(names).join(",")
}

fn print_change(app: &App, change: &ObjectChange) -> Result<()> {
    let name = format!("{}/{}", change.object.name(), clean(&change.name));
    if app.out.is_machine() {
        return Ok(());
    }
    if app.out.format == Format::Name {
        return app.out.line(&name);
    }

    let (style, sign) = match change.action {
        ObjectAction::Create => (Style::Green, '+'),
        ObjectAction::Update => (Style::Yellow, '~'),
        ObjectAction::Delete => (Style::Red, '-'),
    };
    app.out.line(&paint(style, &format!("{sign} {name}")))?;

    for field in &change.fields {
        let [before, after] = [&field.before, &field.after].map(|value| match value.as_deref() {
            None => "(default)".into(),
            Some("") => "(empty)".into(),
            Some(text) => clean(text),
        });
        let text = match change.action {
            ObjectAction::Create if field.before.is_none() => after,
            ObjectAction::Delete if field.after.is_none() => before,
            _ => format!("{before} -> {after}"),
        };
        app.out.line(&format!("    {}: {text}", clean(&field.name)))?;
    }
    Ok(())
}
