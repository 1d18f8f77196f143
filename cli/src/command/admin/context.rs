//! `dcache context`: manages the named clusters in the config file. Only `context test` contacts a node.

use crate::args::context::{ContextAdd, ContextVerb as Verb};
use dcache_app::auth::profile::{Context, Profiles, Target, check_name};
use dcache_app::auth::trust::TrustFiles;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::flags::Format;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::{App, is_describing};
use serde::Serialize;
use std::path::{Path, PathBuf};

const COLUMNS: &[Column] = &[
    Column::new("NAME", "context name; * marks the selected one"),
    Column::new("ENDPOINTS", "control API addresses"),
    Column::new("PROTECTED", "whether dangerous commands require the context's name as confirmation"),
];

/// A context in machine-readable output.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ContextRow<'a> {
    name: Option<&'a str>,
    endpoints: &'a [String],
    protected: bool,
    selected: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    source: Option<&'a str>,
    /// Path of the CA certificates for verifying nodes, if the context has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    cacert: Option<&'a Path>,
}

pub async fn run(app: &App, verb: Verb) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(
            COLUMNS,
            "ContextList, Context",
            &["items", "each with name", "endpoints", "protected", "selected"],
        )?;
        return Ok(Exit::Ok);
    }
    let mut profiles = Profiles::load()?;
    match verb {
        Verb::List => list(app, &profiles),
        Verb::Show(args) => show(app, &profiles, args.name.as_deref()),
        Verb::Add(args) => add(app, &mut profiles, args),
        Verb::Use(args) => {
            profiles.context(&args.name)?;
            profiles.current = Some(args.name.clone());
            profiles.save()?;
            app.out.status(&format!("context {} selected", args.name));
            Ok(Exit::Ok)
        }
        Verb::Rename(args) => rename(app, &mut profiles, &args.name, &args.new_name),
        Verb::Remove(args) => remove(app, &mut profiles, &args.name),
        Verb::Test(args) => test(app, &profiles, args.name.as_deref()).await,
    }
}

fn list(app: &App, profiles: &Profiles) -> Result<Exit> {
    let is_selected = |name: &String| profiles.current.as_ref() == Some(name);
    if app.out.is_machine() {
        let row = |(name, context)| row(Some(name), context, is_selected(name));
        let rows: Vec<ContextRow<'_>> = profiles.contexts.iter().map(row).collect();
        app.out.list("ContextList", &rows)?;
        return Ok(Exit::Ok);
    }

    let mut table = Table::new(COLUMNS);
    for (name, context) in &profiles.contexts {
        let star = match (app.out.format, is_selected(name)) {
            (Format::Name, _) => String::new(),
            (_, true) => "* ".into(),
            (_, false) => "  ".into(),
        };
        let protected = if context.protected { paint(Style::Red, "yes") } else { "no".into() };
        table.row(vec![format!("{star}{}", clean(name)), clean(&context.endpoints.join(",")), protected]);
    }
    app.out.table(&table)?;

    if profiles.contexts.is_empty() {
        app.out.status("no contexts are defined; commands connect to the node on this machine by default");
    }
    Ok(Exit::Ok)
}

fn row<'a>(name: Option<&'a String>, context: &'a Context, selected: bool) -> ContextRow<'a> {
    let name = name.map(String::as_str);
    let cacert = context.cacert.as_deref();
    ContextRow { name, endpoints: &context.endpoints, protected: context.protected, selected, source: None, cacert }
}

/// Resolves the context `name`, or the cluster that this command would use if `name` is `None`.
fn target(app: &App, profiles: &Profiles, name: Option<&str>) -> Result<Target> {
    match name {
        None => profiles.target(&app.global),
        Some(name) => profiles.target_named(name, &app.global),
    }
}

fn show(app: &App, profiles: &Profiles, name: Option<&str>) -> Result<Exit> {
    let target = target(app, profiles, name)?;
    if app.out.is_machine() {
        let row = ContextRow {
            name: target.context.as_deref(),
            endpoints: &target.endpoints,
            protected: target.protected,
            selected: target.context.is_some() && target.context == profiles.current,
            source: Some(target.source),
            cacert: target.trust.cacert.as_deref(),
        };
        app.out.object("Context", &row)?;
        return Ok(Exit::Ok);
    }

    let shown = target.context.as_deref().map_or_else(|| "(no context)".into(), clean);
    if app.out.format == Format::Name {
        app.out.line(&shown)?;
        return Ok(Exit::Ok);
    }

    app.out.line(&paint(Style::Bold, &shown))?;
    app.out.line(&format!("  endpoints  {}", clean(&target.endpoints.join(", "))))?;
    app.out.line(&format!("  protected  {}", if target.protected { "yes" } else { "no" }))?;
    if let Some(path) = &target.trust.cacert {
        app.out.line(&format!("  cacert     {}", clean(&path.display().to_string())))?;
    }
    app.out.line(&format!("  from       {}", target.source))?;
    Ok(Exit::Ok)
}

fn add(app: &App, profiles: &mut Profiles, args: ContextAdd) -> Result<Exit> {
    check_name(&args.name)?;

    // Endpoints are only validated here. `context test` checks whether they are reachable.
    let TrustFiles { cacert, cert, cert_key } = TrustFiles::of_flags(&app.global.trust).in_full()?;
    let whole = |path: &Option<PathBuf>, what: &str| {
        let path = path.as_ref().map(std::path::absolute).transpose();
        path.map_err(|error| CliError::usage(format!("invalid path for the {what} file")).why(error))
    };
    let context = Context {
        endpoints: args.endpoints,
        protected: args.protected,
        complete_keys: args.complete_keys,
        cacert,
        cert,
        cert_key,
        user: app.global.user.clone(),
        password_file: whole(&app.global.password_file, "password")?,
        token_file: whole(&app.global.token_file, "token")?,
        token_command: args.token_command,
    };

    TrustFiles::of_context(&context).control(&context.endpoints, app.global.timeout)?;
    match profiles.contexts.get(&args.name) {
        Some(existing) if *existing != context => {
            return Err(CliError::new(
                Exit::Conflict,
                format!("context {} already exists with different settings", args.name),
            )
            .why(format!("its endpoints are {}", existing.endpoints.join(", ")))
            .hint(format!("remove it first: dcache context remove {}", args.name)));
        }
        Some(_) => app.out.status(&format!("context {} already exists with these settings", args.name)),
        None => app.out.status(&format!("context {} added", args.name)),
    }

    profiles.contexts.insert(args.name.clone(), context);
    // If this is the only context, select it automatically.
    if args.select || profiles.contexts.len() == 1 {
        app.out.status(&format!("context {} selected", args.name));
        profiles.current = Some(args.name);
    }

    profiles.save()?;
    Ok(Exit::Ok)
}

fn rename(app: &App, profiles: &mut Profiles, name: &str, new_name: &str) -> Result<Exit> {
    check_name(new_name)?;
    let context = profiles.context(name)?.clone();
    if name != new_name && profiles.contexts.contains_key(new_name) {
        return Err(CliError::new(Exit::Conflict, format!("a context named {new_name} already exists")));
    }
    profiles.contexts.remove(name);
    profiles.contexts.insert(new_name.into(), context);
    if profiles.current.as_deref() == Some(name) {
        profiles.current = Some(new_name.into());
    }
    profiles.save()?;
    app.out.status(&format!("context {name} renamed to {new_name}"));
    Ok(Exit::Ok)
}

fn remove(app: &App, profiles: &mut Profiles, name: &str) -> Result<Exit> {
    profiles.context(name)?;
    profiles.contexts.remove(name);
    if profiles.current.as_deref() == Some(name) {
        profiles.current = None;
        app.out.status("this context was selected; no context is selected now");
    }
    profiles.save()?;
    app.out.status(&format!("context {name} removed"));
    Ok(Exit::Ok)
}

const TEST_COLUMNS: &[Column] = &[
    Column::new("ENDPOINT", "control API address"),
    Column::new("NODE", "name of the responding node"),
    Column::new("CLUSTER", "name of the node's cluster"),
    Column::new("VERSION", "version of the node"),
    Column::new("ERROR", "reason why the request failed"),
];

async fn test(app: &App, profiles: &Profiles, name: Option<&str>) -> Result<Exit> {
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct Tested {
        endpoint: String,
        node: Option<String>,
        cluster: Option<String>,
        version: Option<String>,
        error: Option<String>,
    }

    let target = target(app, profiles, name)?;

    let mut table = Table::new(TEST_COLUMNS);
    let mut rows = Vec::new();
    let mut failures = Vec::new();
    for endpoint in &target.endpoints {
        let response = app.control_of(&target, std::slice::from_ref(endpoint), app.global.timeout)?.node().await;
        let (node, error) = match response {
            Ok(node) => (Some(node), None),
            Err(error) => {
                let text = error.to_string();
                failures.push(CliError::from(error));
                (None, Some(text))
            }
        };

        let row = Tested {
            endpoint: endpoint.clone(),
            node: node.as_ref().map(|node| node.name.clone()),
            cluster: node.as_ref().map(|node| node.cluster_name.clone()),
            version: node.map(|node| node.version),
            error,
        };

        let cell = |text: &Option<String>| text.as_deref().filter(|t| !t.is_empty()).map_or_else(|| "-".into(), clean);
        table.row(vec![
            clean(&row.endpoint),
            cell(&row.node),
            cell(&row.cluster),
            cell(&row.version),
            cell(&row.error),
        ]);
        rows.push(row);
    }

    match app.out.is_machine() {
        true => app.out.list("ContextTest", &rows)?,
        false => app.out.table(&table)?,
    }

    let failed = failures.len();
    let all = rows.len();
    match failures.into_iter().next() {
        None => Ok(Exit::Ok),
        Some(first) if failed == all => Ok(first.exit),
        Some(_) => Ok(Exit::Partial),
    }
}
