//! `dcache config`: shows, changes and rolls back cluster-wide settings.

use crate::args::config::{ConfigSet, ConfigVerb as Verb, DryRunFlag};
use crate::edit;
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::flags::Format;
use dcache_app::output::{Column, Style, Table, clean, paint, quoted};
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::glob::{self, Case};
use dcache_protocol::settings::{Setting, SettingValues, Settings, SettingsRequest, SettingsRevision, rolled_back};
use dcache_protocol::time::rfc3339_seconds;
use std::collections::BTreeMap;
use std::fmt::Write as _;

const COLUMNS: &[Column] = &[
    Column::new("NAME", "setting name; the same as in CONFIG SET if Redis has the setting"),
    Column::new("VALUE", "current value on all nodes; * marks a value that differs from the default"),
    Column::new("DEFAULT", "default value"),
    Column::new("DESCRIPTION", "description").wide(),
];

const HISTORY: &[Column] = &[
    Column::new("REVISION", "revision number, incremented by each change").number(),
    Column::new("TIME", "time of the change, by the metadata leader's clock"),
    Column::new("BY", "user who made the change"),
    Column::new("CHANGES", "old and new value of each changed setting"),
];

pub async fn run(app: &App, verb: Verb) -> Result<Exit> {
    if is_describing(app) {
        match verb {
            Verb::History => {
                let fields = ["items", "each with number, atUnixMs, by, changes: name, before, after"];
                app.out.describe(HISTORY, "SettingsRevisionList", &fields)?;
            }
            _ => app.out.describe(
                COLUMNS,
                "Settings",
                &["revision", "items", "each with name, value, default, about"],
            )?,
        }
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    match verb {
        Verb::Get(args) => get(app, &control.settings().await?, &args.names),
        Verb::Diff(args) => {
            let settings = control.settings().await?;
            let changed = settings.items.into_iter().filter(is_set).collect();
            let settings = Settings { revision: settings.revision, items: changed };
            show(app, &settings)?;
            Ok(if args.exit_code && !settings.items.is_empty() { Exit::Changes } else { Exit::Ok })
        }
        Verb::Set(args) => change(app, &control, typed(&args)?, None, args.trial).await,
        Verb::Unset(args) => {
            let values = args.names.iter().map(|name| (name.clone(), None)).collect();
            change(app, &control, values, None, args.trial).await
        }
        Verb::Edit => edit_all(app, &control).await,
        Verb::History => history(app, &control.settings_revisions().await?),
        Verb::Rollback(args) => {
            let revisions = control.settings_revisions().await?;
            let newest = revisions.last().map_or(0, |revision| revision.number);
            let Some(to) = args.revision.or(newest.checked_sub(1)) else {
                return Err(CliError::usage("nothing to roll back: the settings have never been changed"));
            };

            if args.revision.is_none() {
                warn_if_reapplying(app, &revisions);
            }

            let why = match rolled_back(&revisions, to) {
                Some(values) if to <= newest => {
                    return change(app, &control, values, Some(newest), args.trial).await;
                }
                Some(_) => format!("revision {to} does not exist; the latest is {newest}"),
                None => format!("revision {to} is no longer in the history"),
            };
            Err(CliError::usage(why).hint("list the revisions: dcache config history"))
        }
    }
}

fn is_set(setting: &Setting) -> bool {
    setting.value != setting.default
}

fn is_named(setting: &Setting, name: &str) -> bool {
    let mut names = [&setting.name].into_iter().chain(&setting.aliases);
    names.any(|known| known.eq_ignore_ascii_case(name))
}

/// Finds a setting by name or alias. If there is none, the error suggests similar names.
fn find<'a>(settings: &'a Settings, name: &str) -> Result<&'a Setting> {
    let found = settings.items.iter().find(|setting| is_named(setting, name));
    found.ok_or_else(|| {
        let error = CliError::no_such("setting", name, settings.items.iter().map(|setting| setting.name.as_str()));
        match equivalent(&name.to_ascii_lowercase()) {
            Some(hint) => CliError { hints: vec![hint.into()], ..error },
            None => error.hint("list all settings: dcache config get"),
        }
    })
}

/// Returns the replacement for a Redis setting that is not a cluster-wide setting in dcache.
fn equivalent(name: &str) -> Option<&'static str> {
    Some(match name {
        "maxmemory" => {
            "limit a namespace: dcache namespace set default --memory-max SIZE; or a node: \
             dcache node start --memory SIZE"
        }
        "maxmemory-policy" => "eviction is set per namespace: dcache namespace set default --eviction POLICY",
        "appendonly" | "appendfsync" | "save" => {
            "persistence is set per namespace: dcache namespace set default --persist log, or an interval such as 15m"
        }
        "requirepass" => "dcache user passwd default",
        "loglevel" => "dcache node log-level LEVEL",
        "port" | "bind" | "dir" => "this is set when a node starts: dcache node start --help",
        _ => return None,
    })
}

/// Warns if the latest revision reverted the one before it, so that rolling it back applies that change again.
fn warn_if_reapplying(app: &App, revisions: &[SettingsRevision]) {
    let [.., change, revert] = revisions else { return };
    let before = change.changes.iter().map(|each| (&each.name, &each.before));
    if before.eq(revert.changes.iter().map(|each| (&each.name, &each.after))) {
        let sign = paint(Style::Yellow, "▲");
        let change = change.number;
        let revert = revert.number;
        app.out.status(&format!(
            "{sign} revision {revert} undid revision {change}, so this applies revision {change} again"
        ));
        app.out.status("  to go further back, pass a revision from dcache config history");
    }
}

fn get(app: &App, settings: &Settings, names: &[String]) -> Result<Exit> {
    let is_pattern = |name: &&String| name.contains(['*', '?', '[']);
    for name in names.iter().filter(|name| !is_pattern(name)) {
        find(settings, name)?;
    }

    let is_requested = |setting: &&Setting| {
        let fits = |name: &String| {
            is_named(setting, name) || glob::matches(name.as_bytes(), setting.name.as_bytes(), Case::Insensitive)
        };
        names.is_empty() || names.iter().any(fits)
    };
    let items: Vec<Setting> = settings.items.iter().filter(is_requested).cloned().collect();

    // Print a single setting as a bare value, for use in scripts.
    match (names, &items[..]) {
        ([name], [setting]) if !is_pattern(&name) && app.out.format == Format::Table => {
            app.out.line(&clean(&setting.value))?;
        }
        _ => show(app, &Settings { revision: settings.revision, items })?,
    }

    Ok(Exit::Ok)
}

fn show(app: &App, settings: &Settings) -> Result<()> {
    if app.out.is_machine() {
        return app.out.object("Settings", settings);
    }
    let mut table = Table::new(COLUMNS);
    for setting in &settings.items {
        let value = if is_set(setting) {
            paint(Style::Bold, &format!("{} *", clean(&setting.value)))
        } else {
            clean(&setting.value)
        };
        table.row(vec![clean(&setting.name), value, clean(&setting.default), clean(&setting.about)]);
    }
    app.out.table(&table)
}

/// Parses the arguments of `config set`: either `NAME=VALUE` pairs, or a single `NAME VALUE`.
fn typed(args: &ConfigSet) -> Result<SettingValues> {
    if let [name, value] = &args.settings[..]
        && !name.contains('=')
    {
        return Ok(SettingValues::from([(name.clone(), Some(value.clone()))]));
    }
    let mut values = SettingValues::new();
    for arg in &args.settings {
        let Some((name, value)) = arg.split_once('=') else {
            return Err(
                CliError::usage(format!("missing value for {arg:?}")).hint(format!("use {}=VALUE", quoted(arg)))
            );
        };
        if values.insert(name.into(), Some(value.into())).is_some() {
            return Err(CliError::usage(format!("{name} is specified more than once")));
        }
    }
    Ok(values)
}

async fn change(
    app: &App,
    control: &Control,
    values: SettingValues,
    revision: Option<u64>,
    trial: DryRunFlag,
) -> Result<Exit> {
    let before = control.settings().await?;
    for name in values.keys() {
        find(&before, name)?;
    }

    let request = |dry_run| SettingsRequest { set: values.clone(), revision, dry_run };
    let planned = control.change_settings(&request(true)).await?;
    let lines = differences(&before, &planned);

    if trial.dry_run {
        match lines.is_empty() {
            true => app.out.status("nothing would change"),
            false => {
                for line in &lines {
                    app.out.status(line);
                }
            }
        }
        return Ok(if trial.exit_code && !lines.is_empty() { Exit::Changes } else { Exit::Ok });
    }

    if lines.is_empty() {
        app.out.status("the settings already have these values; nothing to do");
        if app.out.is_machine() {
            app.out.object("Settings", &before)?;
        }
        return Ok(Exit::Ok);
    }

    let target = app.target()?;
    if target.protected {
        app.confirm(&format!("change {}?", lines.join("; ")), Danger::Moderate, &target)?;
    }

    let after = control.change_settings(&request(false)).await?;
    for line in &lines {
        app.out.status(line);
    }
    for line in limited(&planned, &after) {
        app.out.status(&format!("{} {line}", paint(Style::Yellow, "▲")));
    }

    app.out.status(&format!("{} applied to all nodes as revision {}", paint(Style::Green, "✔"), after.revision));
    app.out.next(&format!("to undo: dcache config rollback {}", after.revision.saturating_sub(1)));

    if app.out.is_machine() {
        app.out.object("Settings", &after)?;
    }

    Ok(Exit::Ok)
}

/// Returns one line for each setting whose value differs between `before` and `after`.
fn differences(before: &Settings, after: &Settings) -> Vec<String> {
    let known: BTreeMap<&str, &str> =
        before.items.iter().map(|item| (item.name.as_str(), item.value.as_str())).collect();
    let was = |item: &Setting| known.get(item.name.as_str()).copied().unwrap_or_default().to_owned();
    let changed = after.items.iter().filter(|item| was(item) != item.value);
    changed
        .map(|item| format!("{}  {} -> {}", clean(&item.name), display_value(&was(item)), display_value(&item.value)))
        .collect()
}

/// Returns one line for each number in `planned` that the nodes have clamped to the setting's range, as Redis clients
/// expect of `CONFIG SET`.
fn limited(planned: &Settings, after: &Settings) -> Vec<String> {
    let line = |(wanted, actual): (&Setting, &Setting)| {
        let number = wanted.value.parse::<i64>().ok()?;
        let limit = actual.value.parse::<i64>().ok()?;
        (number != limit).then(|| format!("{} is limited to {limit}; {number} is out of range", clean(&actual.name)))
    };
    planned.items.iter().zip(&after.items).filter_map(line).collect()
}

fn display_value(value: &str) -> String {
    if value.is_empty() { "(empty)".into() } else { clean(value) }
}

fn history(app: &App, revisions: &[SettingsRevision]) -> Result<Exit> {
    let newest_first: Vec<SettingsRevision> = revisions.iter().rev().cloned().collect();
    if app.out.is_machine() {
        app.out.list("SettingsRevisionList", &newest_first)?;
        return Ok(Exit::Ok);
    }

    let mut table = Table::new(HISTORY);
    for revision in &newest_first {
        let text = |value: &Option<String>| value.as_deref().map_or_else(|| "(default)".into(), display_value);
        let changes = revision.changes.iter();
        let changes = changes
            .map(|change| format!("{} {} -> {}", clean(&change.name), text(&change.before), text(&change.after)));
        let by = if revision.by.is_empty() { "-".into() } else { clean(&revision.by) };
        let changes = changes.collect::<Vec<_>>().join(", ");
        table.row(vec![revision.number.to_string(), rfc3339_seconds(revision.at_unix_ms), by, changes]);
    }

    app.out.table(&table)?;
    Ok(Exit::Ok)
}

/// Opens all settings in the user's editor as commented YAML, then applies the changes.
async fn edit_all(app: &App, control: &Control) -> Result<Exit> {
    let before = control.settings().await?;
    let mut text = String::from(
        "# Cluster settings. Changes apply to all nodes when you save and exit.\n# Delete a line to reset that setting to its default.\n",
    );
    for setting in &before.items {
        let value = serde_json::Value::from(setting.value.as_str());
        let _ = write!(
            text,
            "\n# {}; default: {}\n{}: {value}\n",
            setting.about,
            display_value(&setting.default),
            setting.name
        );
    }

    let Some(edited) = edit::edit(&text, app.global.no_input)? else {
        app.out.status("nothing was changed");
        return Ok(Exit::Ok);
    };

    let result = async {
        let read: BTreeMap<String, EditedValue> = dcache_base::yaml::load_yaml(edited.path())?;
        let known = before.items.iter().map(|setting| (setting.name.clone(), None));
        let mut values: SettingValues = known.collect();
        values.extend(read.into_iter().map(|(name, value)| (name, Some(value.0))));

        // Skip unchanged settings, so that those left at their defaults do not become explicitly set.
        let is_as_before = |name: &String, value: &Option<String>| {
            let setting = before.items.iter().find(|setting| setting.name == *name);
            setting.is_some_and(|setting| match value {
                Some(value) => *value == setting.value,
                None => !is_set(setting),
            })
        };
        values.retain(|name, value| !is_as_before(name, value));

        change(app, control, values, Some(before.revision), DryRunFlag { dry_run: false, exit_code: false }).await
    };

    match result.await {
        Ok(exit) => Ok(exit),
        Err(error) => {
            let path = edited.keep()?;
            Err(error.hint(format!("nothing was changed; your edits are saved in {}", path.display())))
        }
    }
}

/// A setting's value in the edited YAML. Accepts bare scalars such as `300` and `yes` as well as quoted strings.
struct EditedValue(String);

impl<'de> serde::Deserialize<'de> for EditedValue {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> std::result::Result<EditedValue, D::Error> {
        match serde_json::Value::deserialize(deserializer)? {
            serde_json::Value::String(text) => Ok(EditedValue(text)),
            serde_json::Value::Bool(true) => Ok(EditedValue("yes".into())),
            serde_json::Value::Bool(false) => Ok(EditedValue("no".into())),
            serde_json::Value::Null => Ok(EditedValue(String::new())),
            value @ serde_json::Value::Number(_) => Ok(EditedValue(value.to_string())),
            _ => Err(serde::de::Error::custom("a setting must be a single value, not a list or mapping")),
        }
    }
}
