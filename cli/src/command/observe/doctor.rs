//! `dcache doctor`: reports cluster problems, their impact and their fixes, as text, JSON or a Nagios plugin result.

use crate::args::observe::Doctor;
use crate::command::cluster::status::finding_lines;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::{App, is_describing};
use dcache_protocol::checks::{CHECKS, Check, Checkup};
use dcache_protocol::control::{Finding, Severity};

const COLUMNS: &[Column] = &[
    Column::new("CHECK", "stable id of the check"),
    Column::new("LEVEL", "severity"),
    Column::new("PROBLEM", "problem that the check detects"),
    Column::new("IMPACT", "impact of the problem"),
];

fn level(level: Severity) -> &'static str {
    match level {
        Severity::Info => "info",
        Severity::Warning => "warning",
        Severity::Critical => "critical",
    }
}

/// Returns whether `only` selects the check `id`, by its full id or its prefix. An empty list selects every check.
fn is_selected(only: &[String], id: &str) -> bool {
    let fits = |requested: &String| {
        let kind = id.split('-').next().unwrap_or(id);
        id.eq_ignore_ascii_case(requested) || kind.eq_ignore_ascii_case(requested)
    };
    only.is_empty() || only.iter().any(fits)
}

pub async fn run(app: &App, args: &Doctor) -> Result<Exit> {
    if is_describing(app) {
        let fields = ["cluster", "findings", "each with level, check, message, hint, node", "checks", "missing"];
        app.out.describe(COLUMNS, "Checkup", &fields)?;
        return Ok(Exit::Ok);
    }

    let unknown =
        |requested: &&String| !CHECKS.iter().any(|check| is_selected(std::slice::from_ref(*requested), check.id));
    if let Some(unknown) = args.only.iter().find(unknown) {
        return Err(CliError::usage(format!("unknown check {unknown:?}")).hint("list all checks: dcache doctor --list"));
    }
    if args.list {
        return list(app, &args.only);
    }

    let checkup = app.control()?.checkup().await;
    let mut checkup = match checkup {
        Ok(checkup) => checkup,
        // For Nagios, an unreachable cluster is a critical result rather than a plugin error.
        Err(error) if args.nagios => {
            app.out.line(&format!("DCACHE CRITICAL - {}", clean(&error.to_string())))?;
            return Ok(nagios_exit(Some(Severity::Critical)));
        }
        Err(error) => return Err(error.into()),
    };

    checkup.findings.retain(|finding| is_selected(&args.only, &finding.check));
    let gravest = checkup.findings.iter().map(|finding| finding.level).max();
    if args.nagios {
        app.out.line(&nagios_line(&checkup, gravest))?;
        return Ok(nagios_exit(gravest));
    }

    if app.out.is_machine() {
        app.out.object("Checkup", &checkup)?;
    } else {
        print(app, args, &checkup)?;
    }

    let bound = if args.strict { Severity::Info } else { Severity::Warning };
    Ok(if gravest >= Some(bound) { Exit::Unhealthy } else { Exit::Ok })
}

fn list(app: &App, only: &[String]) -> Result<Exit> {
    let checks: Vec<&Check> = CHECKS.iter().filter(|check| is_selected(only, check.id)).collect();
    if app.out.is_machine() {
        let row = |check: &&Check| {
            serde_json::json!({
                "check": check.id, "level": level(check.level), "finds": check.finds, "why": check.why
            })
        };
        app.out.list("CheckList", &checks.iter().map(row).collect::<Vec<_>>())?;
        return Ok(Exit::Ok);
    }

    let mut table = Table::new(COLUMNS);
    for check in checks {
        table.row([check.id, level(check.level), check.finds, check.why].map(String::from).to_vec());
    }
    app.out.table(&table)?;
    Ok(Exit::Ok)
}

fn print(app: &App, args: &Doctor, checkup: &Checkup) -> Result<()> {
    let name = clean(&checkup.cluster);
    if checkup.findings.is_empty() {
        let made = CHECKS.iter().filter(|check| is_selected(&args.only, check.id)).count();
        app.out.line(&format!("{} {name}: all {made} checks passed", paint(Style::Green, "✔")))?;
    } else {
        app.out.line(&paint(Style::Bold, &name))?;
    }

    for finding in &checkup.findings {
        finding_lines(finding).iter().try_for_each(|line| app.out.line(line))?;
        if let Some(check) = CHECKS.iter().find(|check| check.id == finding.check) {
            app.out.line(&format!("      why: {}", check.why))?;
        }
    }

    if !checkup.missing.is_empty() {
        app.out.status(&format!("results are incomplete: no response from {}", clean(&checkup.missing.join(", "))));
    }
    Ok(())
}

/// Formats the result as a Nagios status line: the status, a summary, and performance data after a `|`.
fn nagios_line(checkup: &Checkup, gravest: Option<Severity>) -> String {
    let count = |level| checkup.findings.iter().filter(|finding| finding.level == level).count();
    let critical = count(Severity::Critical);
    let warnings = count(Severity::Warning);
    let word = match gravest {
        Some(Severity::Critical) => "CRITICAL",
        Some(Severity::Warning) => "WARNING",
        _ => "OK",
    };

    let describe = |finding: &Finding| {
        let text = format!("{} {}", finding.check, finding.message);
        // Nagios would parse anything after a `|` as performance data.
        clean(&text).replace('|', "/")
    };
    let what: Vec<String> = checkup.findings.iter().filter(|f| f.level > Severity::Info).map(describe).collect();
    let what = if what.is_empty() { format!("{} is healthy", clean(&checkup.cluster)) } else { what.join("; ") };
    format!("DCACHE {word} - {what} | critical={critical} warning={warnings}")
}

/// Returns the Nagios exit code: 0 for OK, 1 for warning and 2 for critical. The [`Exit`] variants are chosen only for
/// their numeric values.
fn nagios_exit(gravest: Option<Severity>) -> Exit {
    match gravest {
        Some(Severity::Critical) => Exit::Usage,
        Some(Severity::Warning) => Exit::Failed,
        _ => Exit::Ok,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nagios_output_is_one_line_with_exit_code() {
        let finding = |level, check: &str, message: &str| Finding {
            level,
            check: check.into(),
            message: message.into(),
            hint: None,
            node: None,
        };
        let checkup = |findings| Checkup { cluster: "prod".into(), findings, checks: 24, missing: Vec::new() };
        let line = |findings: Vec<Finding>| {
            let gravest = findings.iter().map(|finding| finding.level).max();
            (nagios_line(&checkup(findings), gravest), nagios_exit(gravest).code())
        };
        assert_eq!(line(Vec::new()), ("DCACHE OK - prod is healthy | critical=0 warning=0".into(), 0));
        let full = finding(Severity::Warning, "MEM-01", "n1 is full | refuses\nwrites");
        let describe = "DCACHE WARNING - MEM-01 n1 is full / refuses\\nwrites | critical=0 warning=1";
        assert_eq!(line(vec![full.clone()]), (describe.into(), 1));
        assert_eq!(line(vec![finding(Severity::Critical, "META-01", "no quorum"), full]).1, 2);
        assert_eq!(line(vec![finding(Severity::Info, "SEC-01", "open")]).1, 0);
    }

    #[test]
    fn checks_are_selected_by_id_or_prefix() {
        let requested =
            |words: &[&str], id| is_selected(&words.iter().map(|word| (*word).into()).collect::<Vec<_>>(), id);
        assert!(
            requested(&[], "MEM-01") && requested(&["mem"], "MEM-04") && requested(&["copy-01", "MEM-01"], "MEM-01")
        );
        assert!(!requested(&["mem-01"], "MEM-04") && !requested(&["me"], "MEM-04"));
    }
}
