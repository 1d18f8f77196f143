//! `dcache pin`: manages the rules that keep each group of related keys, such as a queue, in one partition.

use super::layout::require_level;
use super::namespace::placement::keys_lost_to_rules;
use crate::args::pin::PinVerb;
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::level::PIN_RULES;
use dcache_protocol::namespace::{DEFAULT_PIN_RULES, PinPattern, PinRule};

const COLUMNS: &[Column] = &[
    Column::new("PATTERN", "key prefix; keys share a slot if * matches the same text in them"),
    Column::new("LIBRARIES", "libraries whose default key names match the pattern"),
];

pub async fn run(app: &App, verb: PinVerb) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(COLUMNS, "PinRuleList, PinRule", &["items", "each with pattern"])?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    match verb {
        PinVerb::List => list(app, &control).await?,
        PinVerb::Add(args) => add(app, &control, &args.pattern, args.dry_run).await?,
        PinVerb::Delete(args) => delete(app, &control, &args.pattern, args.dry_run).await?,
    }
    Ok(Exit::Ok)
}

/// Returns the patterns of the cluster's pin rules.
pub(super) async fn patterns(control: &Control) -> Result<Vec<String>> {
    let rules = control.pin_rules().await.map_err(CliError::from);
    if rules.as_ref().is_err_and(|error| error.exit == Exit::NotFound) {
        require_level(&control.cluster().await?, PIN_RULES)?;
    }

    Ok(rules?.into_iter().map(|rule| rule.pattern).collect())
}

async fn list(app: &App, control: &Control) -> Result<()> {
    let patterns = patterns(control).await?;
    if app.out.is_machine() {
        let rules: Vec<PinRule> = patterns.into_iter().map(|pattern| PinRule { pattern }).collect();
        return app.out.list("PinRuleList", &rules);
    }

    let mut table = Table::new(COLUMNS);
    for pattern in &patterns {
        let known = DEFAULT_PIN_RULES.iter().find(|(default, _)| default == pattern);
        table.row(vec![clean(pattern), known.map_or("-", |(_, libraries)| libraries).into()]);
    }
    app.out.table(&table)
}

async fn add(app: &App, control: &Control, pattern: &str, is_dry_run: bool) -> Result<()> {
    let invalid = || CliError::usage(format!("invalid pattern {pattern:?}"));
    let parsed: PinPattern = pattern.parse().map_err(|why| invalid().why(why))?;

    let before = patterns(control).await?;
    if before.iter().any(|known| known == pattern) {
        app.out.status(&format!("pin rule {} already exists; nothing to do", clean(pattern)));
        return print_rule(app, pattern);
    }
    require_level(&control.cluster().await?, PIN_RULES)?;

    // The cluster checks this too, but neither for a dry run nor before the confirmation.
    let start = format!("{}*", parsed.prefix());
    if let Some(other) = before.iter().find(|known| known.starts_with(&start)) {
        return Err(invalid().why(format!("the rule {other:?} has the same text before `*`; keep only one")));
    }

    let after = [&before[..], &[pattern.to_owned()]].concat();
    let lost = keys_lost_to_rules(app, control, &before, &after).await?;
    if is_dry_run {
        print_dry_run(app, "add", pattern, lost);
        return Ok(());
    }

    confirm(app, "Add", pattern, lost)?;
    control.add_pin_rule(pattern).await?;
    app.out.status(&format!("{} pin rule {} added", paint(Style::Green, "✔"), clean(pattern)));
    print_rule(app, pattern)
}

async fn delete(app: &App, control: &Control, pattern: &str, is_dry_run: bool) -> Result<()> {
    let before = patterns(control).await?;
    let after: Vec<String> = before.iter().filter(|known| *known != pattern).cloned().collect();
    if after == before {
        return Err(CliError::no_such("pin rule", pattern, before.iter().map(String::as_str)));
    }

    let lost = keys_lost_to_rules(app, control, &before, &after).await?;
    if is_dry_run {
        print_dry_run(app, "delete", pattern, lost);
        return Ok(());
    }

    confirm(app, "Delete", pattern, lost)?;
    control.delete_pin_rule(pattern).await?;
    app.out.status(&format!("{} pin rule {} deleted", paint(Style::Green, "✔"), clean(pattern)));
    print_rule(app, pattern)
}

/// Asks for confirmation if keys would be `lost`, or if the context is protected.
fn confirm(app: &App, verb: &str, pattern: &str, lost: Option<String>) -> Result<()> {
    let question = format!("{verb} pin rule {}?", clean(pattern));
    match lost {
        Some(lost) => app.confirm(&format!("{question} {lost}"), Danger::Severe(pattern), &app.target()?),
        None => app.confirm_if_protected(&question),
    }
}

fn print_dry_run(app: &App, verb: &str, pattern: &str, lost: Option<String>) {
    let lost = lost.unwrap_or_else(|| "no keys would be lost".into());

    app.out.status(&format!("would {verb} pin rule {}; {lost}", clean(pattern)));
    app.out.status("no changes made");
}

fn print_rule(app: &App, pattern: &str) -> Result<()> {
    if app.out.is_machine() {
        app.out.object("PinRule", &PinRule { pattern: pattern.into() })?;
    }
    Ok(())
}
