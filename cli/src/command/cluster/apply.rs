//! `dcache apply`: makes namespaces, pin rules, users, settings and the snapshot schedule match a set of files.
//!
//! A node validates the declaration and computes the diff in a dry run. After any confirmation, a second request
//! commits that diff atomically.

mod documents;

use super::layout::require_level;
use super::namespace::placement::{keys_lost_to_rules, lost_keys};
use super::pin;
use crate::args::apply::Apply;
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::flags::Format;
use dcache_app::output::{Style, clean, paint};
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::apply::{ApplyRequest, ApplyResult, ObjectAction, ObjectChange, ObjectKind};
use dcache_protocol::level::{APPLY, PIN_RULES};

pub async fn run(app: &App, args: &Apply) -> Result<Exit> {
    if is_describing(app) {
        let fields = ["plan", "applied", "risks", "remarks", "changes", "each with object, name, action, fields"];
        app.out.describe(&[], "ApplyResult", &fields)?;
        return Ok(Exit::Ok);
    }

    let declared = documents::load(&args.files)?;
    let request = ApplyRequest { owner: args.owner.clone(), prune: args.prune, dry_run: true, ..declared };
    let control = app.control()?;

    let planned = control.apply(&request).await.map_err(CliError::from);
    if planned.as_ref().is_err_and(|error| error.exit == Exit::NotFound) {
        require_level(&control.cluster().await?, APPLY)?;
    }
    if planned.is_err()
        && request.pin_rules.is_some()
        && let Ok(status) = control.cluster().await
    {
        require_level(&status, PIN_RULES)?;
    }
    let mut result = planned?;
    let losing = find_lost_keys(app, &control, &request, &mut result).await?;

    result.changes.iter().try_for_each(|change| print_change(app, change))?;
    let warn = |text: &String| app.out.status(&format!("{} {}", paint(Style::Yellow, "▲"), clean(text)));
    for text in result.remarks.iter().chain(&result.risks) {
        warn(text);
    }

    let [created, updated, deleted] = [ObjectAction::Create, ObjectAction::Update, ObjectAction::Delete]
        .map(|action| result.changes.iter().filter(|change| change.action == action).count());
    let summary = format!("{created} to create, {updated} to update, {deleted} to delete");
    if result.changes.is_empty() {
        app.out.status("the cluster is up to date; nothing to do");
    } else if args.trial.dry_run {
        app.out.status(&format!("{summary}; no changes made"));
    } else {
        let target = app.target()?;
        if deleted > 0 || !result.risks.is_empty() || target.protected {
            let danger = if losing.is_empty() { Danger::Moderate } else { Danger::Severe(&losing) };
            app.confirm(&format!("Apply these changes ({summary})?"), danger, &target)?;
        }

        let done = control.apply(&ApplyRequest { dry_run: false, plan: Some(result.plan), ..request }).await?;
        for remark in &done.remarks {
            if !result.remarks.contains(remark) {
                warn(remark);
            }
        }
        app.out
            .status(&format!("{} {created} created, {updated} updated, {deleted} deleted", paint(Style::Green, "✔")));
        result = ApplyResult { risks: result.risks, ..done };
    }

    if app.out.is_machine() {
        app.out.object("ApplyResult", &result)?;
    }
    Ok(if args.trial.exit_code && !result.changes.is_empty() { Exit::Changes } else { Exit::Ok })
}

/// Adds a risk for each change that would lose keys. Returns the names of those namespaces, and `pins` for the pin
/// rules, separated by commas.
async fn find_lost_keys(
    app: &App,
    control: &Control,
    request: &ApplyRequest,
    result: &mut ApplyResult,
) -> Result<String> {
    let current = control.namespaces().await?;
    let mut names = Vec::new();

    for ObjectChange { name, .. } in result.changes.iter().filter(|change| change.object == ObjectKind::Namespace) {
        let before = current.iter().map(|namespace| &namespace.spec).find(|spec| spec.name == *name);
        let after = request.namespaces.iter().find(|spec| spec.name == *name);
        if let Some(lost) = lost_keys(app, before, after).await? {
            result.risks.push(format!("namespace {name}: {lost}"));
            names.push(name.as_str());
        }
    }

    if let Some(after) = &request.pin_rules
        && result.changes.iter().any(|change| change.object == ObjectKind::Pin)
        && let Some(lost) = keys_lost_to_rules(app, control, &pin::patterns(control).await?, after).await?
    {
        result.risks.push(format!("pin rules: {lost}"));
        names.push("pins");
    }

    Ok(names.join(","))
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
