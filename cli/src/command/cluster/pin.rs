//! `dcache pin`: manages the rules that keep each group of related keys, such as a queue, in one partition.

use super::layout::require_level;
use super::namespace::change::try_on_server;
use crate::args::pin::PinVerb;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::apply::ApplyRequest;
use dcache_protocol::level::SAFE_DEFAULTS;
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
async fn patterns(control: &Control) -> Result<Vec<String>> {
    Ok(control.pin_rules().await?.into_iter().map(|rule| rule.pattern).collect())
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

    // The cluster checks this too, but not before the confirmation.
    let start = format!("{}*", parsed.prefix());
    if let Some(other) = before.iter().find(|known| known.starts_with(&start)) {
        return Err(invalid().why(format!("the rule {other:?} has the same text before `*`; keep only one")));
    }

    let after = [&before[..], &[pattern.to_owned()]].concat();
    require_level(&control.cluster().await?, SAFE_DEFAULTS)?;
    if is_dry_run {
        return dry_run(app, control, "add", pattern, after).await;
    }

    app.confirm_if_protected(&format!("Add pin rule {}?", clean(pattern)))?;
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

    require_level(&control.cluster().await?, SAFE_DEFAULTS)?;
    if is_dry_run {
        return dry_run(app, control, "delete", pattern, after).await;
    }

    app.confirm_if_protected(&format!("Delete pin rule {}?", clean(pattern)))?;
    control.delete_pin_rule(pattern).await?;
    app.out.status(&format!("{} pin rule {} deleted", paint(Style::Green, "✔"), clean(pattern)));
    print_rule(app, pattern)
}

/// Fails if the change to the `rules` would be refused.
async fn dry_run(app: &App, control: &Control, verb: &str, pattern: &str, rules: Vec<String>) -> Result<()> {
    try_on_server(control, ApplyRequest { pin_rules: Some(rules), ..ApplyRequest::default() }).await?;

    app.out.status(&format!("would {verb} pin rule {}", clean(pattern)));
    app.out.status("no changes made");
    Ok(())
}

fn print_rule(app: &App, pattern: &str) -> Result<()> {
    if app.out.is_machine() {
        app.out.object("PinRule", &PinRule { pattern: pattern.into() })?;
    }
    Ok(())
}
