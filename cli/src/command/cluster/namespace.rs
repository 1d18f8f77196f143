//! `dcache namespace`: manages groups of keys that have their own policy. Changes apply to all nodes.

pub(super) mod placement;

use super::spec_files;
use crate::args::namespace::{NamespaceSet, NamespaceVerb};
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::flags::Format;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::control::{ClusterStatus, KeyCounts, NamespaceStatus, PolicyChoice};
use dcache_protocol::namespace::{ClusterShape, DEFAULT, Match, Reads};
use dcache_protocol::size::{format_count, format_duration_ms, format_size};
use dcache_protocol::text::{counted, counted_as};
use dcache_protocol::time::rfc3339;
use dcache_protocol::{Consistency, NamespaceSpec, Placement};
use placement::lost_keys;

pub async fn run(app: &App, verb: NamespaceVerb) -> Result<Exit> {
    if is_describing(app) {
        let fields = ["items", "each with spec", "figures", "missing (nodes that did not respond)"];
        app.out.describe(COLUMNS, "NamespaceList, Namespace", &fields)?;
        return Ok(Exit::Ok);
    }
    let control = app.control()?;
    match verb {
        NamespaceVerb::List => list(app, &control).await,
        NamespaceVerb::Show(args) => show(app, &control, &args.name).await,
        NamespaceVerb::Set(args) => set(app, &control, &args).await,
        NamespaceVerb::Edit(args) => edit(app, &control, &args.name).await,
        NamespaceVerb::Delete(args) => delete(app, &control, &args.name, args.dry_run).await,
    }
}

const COLUMNS: &[Column] = &[
    Column::new("NAMESPACE", "namespace name"),
    Column::new("MATCH", "key prefix or database that the namespace matches"),
    Column::new("EVICTION", "eviction policy"),
    Column::new("CONSISTENCY", "consistency level"),
    Column::new("READS", "read mode, which sets the nodes that serve reads and their freshness guarantee").wide(),
    Column::new("REPLICAS", "number of replicas, or - for the cluster's replica count").number().wide(),
    Column::new("KEYS", "number of keys, excluding replicas; approximate while replicas are syncing")
        .alias("ITEMS")
        .number(),
    Column::new("STORED", "size of keys and values, including replicas").number().wide(),
    Column::new("MEM", "memory used on all nodes, including replicas").number(),
    Column::new("MAX", "memory limit per node").number(),
    Column::new("MIN", "memory per node that other namespaces cannot take").number().wide(),
    Column::new("TTL", "TTL for writes that do not specify one").number(),
    Column::new("MAX-TTL", "maximum TTL").number(),
    Column::new("JITTER", "maximum random reduction of a TTL").number().wide(),
    Column::new(
        "GRACE",
        "stale-while-revalidate window: time that an expired value is served while one client refreshes it",
    )
    .number()
    .wide(),
    Column::new("LEASE", "time that a client has to refresh a value").number().wide(),
    Column::new("AHEAD", "refresh-ahead time: how long before expiry a refresh starts").number().wide(),
    Column::new("FILLS", "fill guard window: the longest time from a miss to its write").number().wide(),
    Column::new("SETTLE", "source lag window: the maximum lag of the data source after an invalidation")
        .number()
        .wide(),
    Column::new("TAGS", "rules that derive tags from key names").wide(),
    Column::new("PERSIST", "schedule for writing keys to disk").wide(),
    Column::new("HIT", "hit ratio since the nodes started").number(),
    Column::new("EVICTED", "number of keys evicted").number(),
    Column::new("EXPIRED", "number of keys expired").number().wide(),
    Column::new("REFUSED", "number of writes rejected for lack of memory").number().wide(),
];

/// Formats a namespace as a table row.
fn cells(namespace: &NamespaceStatus, keys: u64) -> Vec<String> {
    let spec = &namespace.spec;
    let stats = &namespace.stats;
    let none = || "-".to_string();
    let lookups = stats.hits + stats.misses;
    let hit = match lookups {
        0 => none(),
        _ => format!("{:.1}%", stats.hits as f64 * 100.0 / lookups as f64),
    };

    vec![
        clean(&spec.name),
        spec.matches.as_ref().map_or_else(|| "everything else".into(), |matches| clean(&matches.to_string())),
        spec.eviction.to_string(),
        spec.consistency.to_string(),
        reads(spec),
        spec.replicas.map_or_else(none, |replicas| replicas.to_string()),
        format_count(keys as f64),
        format_size(stats.stored_bytes),
        format_size(stats.memory_used_bytes),
        spec.memory_max_bytes.map_or_else(none, a_node),
        spec.memory_min_bytes.map_or_else(none, a_node),
        spec.default_ttl_ms.map_or_else(none, format_duration_ms),
        spec.max_ttl_ms.map_or_else(none, format_duration_ms),
        spec.ttl_jitter_percent.map_or_else(none, format_percent),
        spec.grace_ms.map_or_else(none, format_duration_ms),
        spec.lease().map_or_else(none, format_duration_ms),
        spec.ahead_ms.map_or_else(none, format_duration_ms),
        spec.fills_ms.map_or_else(none, format_duration_ms),
        spec.settle_ms.map_or_else(none, format_duration_ms),
        if spec.tags.is_empty() { none() } else { clean(&spec.tags.join(" ")) },
        spec.persist.map_or_else(none, |persist| persist.to_string()),
        hit,
        format_count(stats.evictions as f64),
        format_count(stats.expirations as f64),
        format_count(stats.refused as f64),
    ]
}

async fn count_keys(control: &Control, name: &str) -> Result<u64> {
    let (status, namespaces) = tokio::try_join!(control.cluster(), control.namespaces())?;
    Ok(KeyCounts::new(&status, &namespaces).get(name))
}

/// Formats a per-node limit, labeled to distinguish it from the cluster-wide memory usage next to it.
fn a_node(bytes: u64) -> String {
    format!("{} per node", format_size(bytes))
}

fn reads(spec: &NamespaceSpec) -> String {
    match (spec.consistency, spec.reads) {
        (Consistency::Strong, _) => spec.strong_read.to_string(),
        (Consistency::Eventual, Reads::Primary) => spec.reads.to_string(),
        (Consistency::Eventual, Reads::Any | Reads::Zone) => {
            format!("{}, at most {} stale", spec.reads, format_duration_ms(spec.max_staleness().as_millis() as u64))
        }
    }
}

async fn list(app: &App, control: &Control) -> Result<Exit> {
    let namespaces = control.namespaces().await?;
    if app.out.is_machine() {
        app.out.list("NamespaceList", &namespaces)?;
    } else {
        let keys = KeyCounts::new(&control.cluster().await?, &namespaces);
        let mut table = Table::new(COLUMNS);
        for namespace in &namespaces {
            table.row(cells(namespace, keys.get(&namespace.spec.name)));
        }
        app.out.table(&table)?;
    }
    Ok(namespaces.first().map_or(Exit::Ok, |first| warn_missing_nodes(app, first)))
}

/// Prints a warning and returns [`Exit::Partial`] if the statistics of any node are missing.
fn warn_missing_nodes(app: &App, namespace: &NamespaceStatus) -> Exit {
    if namespace.missing.is_empty() {
        return Exit::Ok;
    }
    app.out.status(&format!("statistics are incomplete: no response from {}", clean(&namespace.missing.join(", "))));
    Exit::Partial
}

async fn show(app: &App, control: &Control, name: &str) -> Result<Exit> {
    let namespace = find(control, name).await?;
    if app.out.is_machine() {
        app.out.object("Namespace", &namespace)?;
    } else if app.out.format == Format::Name {
        app.out.line(&clean(name))?;
    } else {
        app.out.line(&paint(Style::Bold, &clean(name)))?;
        let keys = count_keys(control, name).await?;
        for (column, value) in COLUMNS.iter().zip(cells(&namespace, keys)).skip(1) {
            app.out.line(&format!("  {:11}  {value}", column.name.to_lowercase()))?;
        }
        if namespace.spec.evict == dcache_protocol::EvictionScope::Expiring {
            let policy = namespace.spec.maxmemory_policy();
            let bytes = format_size(namespace.stats.protected_bytes);
            app.out.line(&format!("  {:11}  expiring ({policy}); keys without a TTL take about {bytes}", "evict"))?;
        }
        if namespace.spec.placement != Placement::default() {
            app.out.line(&format!("  {:11}  {}", "placement", namespace.spec.placement))?;
        }
        for line in compression(&namespace).into_iter().chain(chosen(&namespace.stats.chosen)) {
            app.out.line(&line)?;
        }
    }

    Ok(warn_missing_nodes(app, &namespace))
}

/// Describes the compression mode, and its effect and cost on all nodes.
fn compression(namespace: &NamespaceStatus) -> Vec<String> {
    let mode = format!("  {:11}  {}", "compress", namespace.spec.compress.name());
    let Some(stats) = &namespace.stats.compression else { return vec![mode] };

    let [original, stored, dictionaries] =
        [stats.original_bytes, namespace.stats.stored_bytes, stats.dictionary_bytes].map(format_size);
    let [compressed, items] = [stats.compressed_items, namespace.stats.items].map(|count| format_count(count as f64));
    let [compress, decompress, train] =
        [stats.compress_cpu_us, stats.decompress_cpu_us, stats.train_cpu_us].map(|us| us as f64 / 1e6);

    vec![
        format!("{mode}, ratio {:.2}: {original} stored in {stored}", stats.ratio),
        format!(
            "  {:11}  {compressed} of {}, including replicas; {dictionaries} of dictionaries",
            "",
            counted_as(items, "entry", "entries")
        ),
        format!("  {:11}  CPU: {compress:.2}s to compress, {decompress:.2}s to decompress, {train:.2}s to train", ""),
    ]
}

/// Describes the policy that `auto` eviction selected on each node, with the time and the reason.
fn chosen(choices: &[PolicyChoice]) -> Vec<String> {
    let mut lines = Vec::new();
    for choice in choices {
        let since = match choice.since_ms {
            None => "since startup".to_string(),
            Some(at_ms) => format!("since {}", rfc3339(at_ms)),
        };
        lines.push(format!("  {:11}  {} on {} {since}", "auto", choice.policy, clean(&choice.node)));
        lines.push(format!("  {:11}  {}", "", clean(&choice.reason)));
    }
    lines
}

/// Fetches the namespace `name`. If there is none, the error suggests similar names.
async fn find(control: &Control, name: &str) -> Result<NamespaceStatus> {
    let mut all = control.namespaces().await?;
    match all.iter().position(|namespace| namespace.spec.name == name) {
        Some(index) => Ok(all.swap_remove(index)),
        None => Err(CliError::no_such("namespace", name, all.iter().map(|namespace| namespace.spec.name.as_str()))),
    }
}

async fn set(app: &App, control: &Control, args: &NamespaceSet) -> Result<Exit> {
    let given = match &args.file {
        Some(path) => Some(spec_files::load_namespace(path)?),
        None => None,
    };
    let name = match (&args.name, &given) {
        (Some(name), Some(spec)) if *name != spec.name => {
            return Err(CliError::usage(format!(
                "the namespace is named {:?} in the file but {name:?} on the command line",
                spec.name
            )));
        }
        (Some(name), _) => name.clone(),
        (None, Some(spec)) => spec.name.clone(),
        (None, None) => return Err(CliError::usage("no namespace specified").hint("pass a name, or a file with -f")),
    };

    let before = control.namespaces().await?.into_iter().map(|n| n.spec).find(|spec| spec.name == name);
    let after = match given {
        Some(spec) => spec,
        None => changed(before.as_ref(), &name, args)?,
    };
    check(app, control, before.as_ref(), &after).await?;

    if args.dry_run {
        let differences = differences(before.as_ref(), &after);
        match differences.is_empty() {
            true => app.out.status("nothing would change"),
            false => app.out.status(&format!("would {}: {}", verb(&before), differences.join("; "))),
        }
        let is_change = !differences.is_empty();
        return Ok(if args.exit_code && is_change { Exit::Changes } else { Exit::Ok });
    }

    carry_out(app, control, before, after).await
}

/// Validates the change from `before` to `spec`, and prints its warnings.
async fn check(app: &App, control: &Control, before: Option<&NamespaceSpec>, spec: &NamespaceSpec) -> Result<()> {
    spec.check().map_err(|why| CliError::usage(format!("invalid settings for namespace {}", spec.name)).why(why))?;
    // The node repeats this check, so it can be skipped if the caller may not read the status.
    let Ok(status) = control.cluster().await else { return Ok(()) };
    let shape = ClusterShape::of(&status);
    spec.check_fit(before, shape).map_err(CliError::usage)?;

    if let Some(before) = before {
        for report in status.nodes.iter().filter_map(|node| node.report.as_ref()) {
            spec.check_memory(before, status.replicas, report).map_err(|why| {
                CliError::new(Exit::Conflict, why)
                    .hint("first raise the limit, delete keys, or add a node: dcache cluster add")
            })?;
        }
    }

    for warning in spec.warnings(before, shape) {
        app.out.status(&format!("{} {}", paint(Style::Yellow, "▲"), clean(&warning)));
    }

    let moves_keys = before.is_none_or(|before| before.matches != spec.matches);
    if moves_keys && shape.replicas.is_some_and(|count| count > 0) {
        for other in control.namespaces().await? {
            if other.stats.items > 0 && may_gain_replicas(&other.spec, spec) {
                warn_of_rebuild(app, &other.spec.name);
                warn_if_replicas_may_not_fit(app, &status, &other.spec, spec);
            }
        }
    }
    Ok(())
}

/// Returns whether unreplicated keys of `source` may move to a replicated namespace when `changed` gets its new match.
fn may_gain_replicas(source: &NamespaceSpec, changed: &NamespaceSpec) -> bool {
    if source.replicas != Some(0) {
        return false;
    }
    if source.name == changed.name {
        return changed.replicas == Some(0);
    }

    let may_overlap = match (&source.matches, &changed.matches) {
        (Some(Match::Prefix(source)), Some(Match::Prefix(changed))) => changed.starts_with(source),
        _ => true,
    };
    may_overlap && changed.replicas != Some(0)
}

fn warn_of_rebuild(app: &App, unreplicated: &str) {
    app.out.status(&format!(
        "{} if keys of {} move to a replicated namespace, all replicas are rebuilt; stop no node until they are in sync",
        paint(Style::Yellow, "▲"),
        clean(unreplicated)
    ));
}

/// Warns if the nodes could not hold the replicas, should all keys of `source` move to `changed`.
///
/// This is not a refusal, because the nodes do not know how many keys will move.
fn warn_if_replicas_may_not_fit(app: &App, status: &ClusterStatus, source: &NamespaceSpec, changed: &NamespaceSpec) {
    let with_all_keys = NamespaceSpec { name: source.name.clone(), ..changed.clone() };
    let mut reports = status.nodes.iter().filter_map(|node| node.report.as_ref());
    let fits = reports.all(|report| with_all_keys.check_memory(source, status.replicas, report).is_ok());
    if fits {
        return;
    }

    app.out.status(&format!(
        "{} the replicas of these keys may not fit, which would leave other namespaces without replicas too; if \
         dcache doctor then reports COPY-04, run: dcache namespace set {} --replicas 0",
        paint(Style::Yellow, "▲"),
        clean(&changed.name)
    ));
}

/// Opens the namespace in the user's editor, in the format of `namespace set -f`, then applies the changes.
async fn edit(app: &App, control: &Control, name: &str) -> Result<Exit> {
    let before = find(control, name).await?.spec;
    let text = dcache_app::output::to_yaml(&before).map_err(|error| CliError::failed(error.to_string()))?;
    let text = format!("# Namespace {name}. For the available fields, see dcache help config\n{text}");
    let Some(edited) = crate::edit::edit(&text, app.global.no_input)? else {
        app.out.status("nothing was changed");
        return Ok(Exit::Ok);
    };

    let changed = async {
        let after = spec_files::load_namespace(edited.path())?;
        if after.name != name {
            return Err(CliError::usage(format!(
                "cannot rename the namespace to {:?}: namespace names cannot be changed",
                after.name
            )));
        }
        check(app, control, Some(&before), &after).await?;
        carry_out(app, control, Some(before), after).await
    };

    match changed.await {
        Ok(exit) => Ok(exit),
        Err(error) => Err(error.hint(format!("your edits are saved in {}", edited.keep()?.display()))),
    }
}

async fn carry_out(app: &App, control: &Control, before: Option<NamespaceSpec>, after: NamespaceSpec) -> Result<Exit> {
    let name = after.name.clone();
    let differences = differences(before.as_ref(), &after);
    let lost = lost_keys(app, before.as_ref(), Some(&after)).await?;

    if differences.is_empty() {
        app.out.status(&format!("{name} is already up to date; nothing to do"));
    } else if let Some(lost) = lost {
        app.confirm(
            &format!("{} {name} ({})? {lost}", verb(&before), differences.join("; ")),
            Danger::Severe(&name),
            &app.target()?,
        )?;
    } else {
        let target = app.target()?;
        if target.protected {
            let question = format!("{} {name} ({})?", verb(&before), differences.join("; "));
            app.confirm(&question, Danger::Moderate, &target)?;
        }
    }

    let status = control.set_namespace(&after).await?;
    if !differences.is_empty() {
        app.out.status(&format!("{} {name}: {}", paint(Style::Green, "✔"), differences.join("; ")));
    }
    if app.out.is_machine() {
        app.out.object("Namespace", &status)?;
    }
    Ok(Exit::Ok)
}

fn format_percent(percent: u64) -> String {
    format!("{percent}%")
}

fn verb(before: &Option<NamespaceSpec>) -> &'static str {
    if before.is_some() { "change" } else { "create" }
}

/// Applies the flags to the existing namespace `before`, or to a new one, and returns the result.
fn changed(before: Option<&NamespaceSpec>, name: &str, args: &NamespaceSet) -> Result<NamespaceSpec> {
    let mut spec = match before {
        Some(spec) => spec.clone(),
        None => NamespaceSpec { name: name.into(), ..NamespaceSpec::default_namespace() },
    };

    if let Some(prefix) = &args.prefix {
        spec.matches = Some(Match::Prefix(prefix.clone()));
    }
    if let Some(number) = args.database {
        spec.matches = Some(Match::Database(number));
    }
    if spec.matches.is_none() && name != DEFAULT {
        return Err(CliError::usage(format!("the new namespace {name} needs a rule that selects its keys"))
            .hint("pass --prefix TEXT or --database N"));
    }

    if let Some(name) = &args.eviction {
        match dcache_protocol::Eviction::ALL.into_iter().find(|policy| policy.name() == name) {
            Some(policy) => spec.eviction = policy,
            None => spec.set_maxmemory_policy(name).map_err(CliError::usage)?,
        }
    }

    spec.evict = args.evict.unwrap_or(spec.evict);
    spec.compress = args.compress.unwrap_or(spec.compress);
    spec.consistency = args.consistency.unwrap_or(spec.consistency);
    spec.strong_read = args.strong_read.unwrap_or(spec.strong_read);
    spec.reads = args.reads.unwrap_or(spec.reads);
    spec.minority_writes = args.minority_writes.unwrap_or(spec.minority_writes);
    spec.placement = args.placement.unwrap_or(spec.placement);
    spec.persist = args.persist.map_or(spec.persist, |persist| persist.0);
    if !args.tags.is_empty() {
        spec.tags = args.tags.iter().filter(|rule| *rule != "none").cloned().collect();
    }

    for (replicas, given) in [(&mut spec.replicas, args.replicas), (&mut spec.min_in_sync, args.min_in_sync)] {
        if let Some(given) = given {
            // The flag's parser guarantees that the number fits in a `u8`.
            *replicas = given.0.and_then(|number| u8::try_from(number).ok());
        }
    }

    let limits = [
        (&mut spec.memory_max_bytes, args.memory_max),
        (&mut spec.memory_min_bytes, args.memory_min),
        (&mut spec.default_ttl_ms, args.default_ttl),
        (&mut spec.max_ttl_ms, args.max_ttl),
        (&mut spec.ttl_jitter_percent, args.ttl_jitter),
        (&mut spec.max_staleness_ms, args.max_staleness),
        (&mut spec.grace_ms, args.grace),
        (&mut spec.lease_ms, args.lease),
        (&mut spec.ahead_ms, args.ahead),
        (&mut spec.fills_ms, args.fills),
        (&mut spec.settle_ms, args.settle),
    ];
    for (limit, given) in limits {
        if let Some(given) = given {
            *limit = given.0;
        }
    }

    if args.grace.is_some_and(|grace| grace.0.is_none()) {
        // Disabling stale-while-revalidate also clears the lease and refresh-ahead times, unless their flags are given.
        spec.lease_ms = args.lease.and_then(|lease| lease.0);
        spec.ahead_ms = args.ahead.and_then(|ahead| ahead.0);
    }

    Ok(spec)
}

/// Describes each field that differs between `before` and `after`.
fn differences(before: Option<&NamespaceSpec>, after: &NamespaceSpec) -> Vec<String> {
    let described = |spec: &NamespaceSpec| {
        let maybe = |value: Option<u64>, format: fn(u64) -> String| value.map_or_else(|| "none".into(), format);
        [
            ("match", spec.matches.as_ref().map_or_else(|| "everything else".into(), ToString::to_string)),
            ("eviction", spec.eviction.to_string()),
            ("evict", spec.evict.name().into()),
            ("compress", spec.compress.name().into()),
            ("memory maximum", maybe(spec.memory_max_bytes, format_size)),
            ("memory minimum", maybe(spec.memory_min_bytes, format_size)),
            ("default TTL", maybe(spec.default_ttl_ms, format_duration_ms)),
            ("maximum TTL", maybe(spec.max_ttl_ms, format_duration_ms)),
            ("TTL jitter", maybe(spec.ttl_jitter_percent, format_percent)),
            ("stale-while-revalidate", maybe(spec.grace_ms, format_duration_ms)),
            ("lease", maybe(spec.lease_ms, format_duration_ms)),
            ("refresh-ahead", maybe(spec.ahead_ms, format_duration_ms)),
            ("fill guard", maybe(spec.fills_ms, format_duration_ms)),
            ("source lag", maybe(spec.settle_ms, format_duration_ms)),
            ("tags", if spec.tags.is_empty() { "none".into() } else { spec.tags.join(" ") }),
            ("consistency", spec.consistency.to_string()),
            ("replicas", spec.replicas.map_or_else(|| "cluster default".into(), |replicas| replicas.to_string())),
            ("minimum in sync", maybe(spec.min_in_sync.map(u64::from), |least| least.to_string())),
            ("strong read mode", spec.strong_read.to_string()),
            ("read mode", spec.reads.to_string()),
            ("maximum staleness", maybe(spec.max_staleness_ms, format_duration_ms)),
            ("minority writes", if spec.minority_writes { "yes" } else { "no" }.into()),
            ("placement", spec.placement.to_string()),
            ("persistence", spec.persist.map_or_else(|| "inherited".into(), |persist| persist.to_string())),
        ]
    };

    let after = described(after);
    let Some(before) = before.map(described) else {
        // For a new namespace, list the main fields and any others that differ from their defaults.
        let usual = described(&NamespaceSpec::default_namespace());
        let is_shown = |what: &str| ["match", "eviction", "consistency"].contains(&what);
        let changed = after.iter().zip(&usual).filter(|((what, value), (_, usual))| is_shown(what) || value != usual);
        return changed.map(|((what, value), _)| format!("{what} {}", clean(value))).collect();
    };

    let changed = before.iter().zip(&after).filter(|(old, new)| old != new);
    changed.map(|((what, old), (_, new))| format!("{what} {} -> {}", clean(old), clean(new))).collect()
}

async fn delete(app: &App, control: &Control, name: &str, is_dry_run: bool) -> Result<Exit> {
    let namespace = find(control, name).await?;
    let keys = count_keys(control, name).await?;
    let size = format_size(namespace.stats.memory_used_bytes);
    let what = format!("namespace {} with {} ({size})", clean(name), counted(keys, "key"));

    if name == DEFAULT {
        return Err(CliError::usage("namespace `default` cannot be deleted")
            .why("every key must belong to a namespace, and this one holds the keys that match no other"));
    }

    let lost = lost_keys(app, Some(&namespace.spec), None).await?;
    if namespace.spec.replicas == Some(0) && keys > 0 && lost.is_none() {
        warn_of_rebuild(app, name);
    }

    if is_dry_run {
        let keys = lost.unwrap_or_else(|| "its keys would move to the next matching namespace".into());
        app.out.status(&format!("would delete {what}; {keys}"));
        app.out.status("no changes made");
        return Ok(Exit::Ok);
    }

    match lost {
        Some(lost) => app.confirm(&format!("Delete {what}? {lost}"), Danger::Severe(name), &app.target()?)?,
        None => {
            let question = format!("Delete {what}? Its keys will move to the next matching namespace.");
            app.confirm(&question, Danger::Moderate, &app.target()?)?;
        }
    }

    let status = control.delete_namespace(name).await?;
    app.out.status(&format!("{} namespace {} deleted", paint(Style::Green, "✔"), clean(name)));
    if app.out.is_machine() {
        app.out.object("Namespace", &status)?;
    }
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, Verb};
    use clap::{CommandFactory, FromArgMatches};
    use dcache_protocol::Eviction;

    fn args(words: &[&str]) -> NamespaceSet {
        let command = dcache_app::flags::without_environment(Cli::command());
        let matches = command.try_get_matches_from([&["dcache", "namespace", "set"], words].concat()).expect("valid");
        let cli = Cli::from_arg_matches(&matches).expect("valid");
        match cli.verb {
            Some(Verb::Namespace(NamespaceVerb::Set(args))) => *args,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn omitted_flags_leave_fields_unchanged() {
        let given = args(&["s", "--prefix", "s:", "--eviction", "lfu", "--memory-max", "1MiB", "--default-ttl", "1m"]);
        let first = changed(None, "s", &given).expect("valid");
        assert_eq!(first.matches, Some(Match::Prefix("s:".into())));
        assert_eq!((first.eviction, first.memory_max_bytes), (Eviction::Lfu, Some(1 << 20)));
        let second = changed(Some(&first), "s", &args(&["s", "--memory-max", "none"])).expect("valid");
        assert_eq!(second, NamespaceSpec { memory_max_bytes: None, ..first.clone() });
        assert_eq!(differences(Some(&first), &second), ["memory maximum 1.00 MiB -> none"]);
        assert!(differences(Some(&first), &first).is_empty());
        let third =
            changed(Some(&first), "s", &args(&["s", "--eviction", "s3-fifo", "--ttl-jitter", "10%"])).expect("valid");
        assert_eq!((third.eviction, third.ttl_jitter_percent), (Eviction::S3Fifo, Some(10)));
        assert_eq!(differences(Some(&first), &third), ["eviction lfu -> s3-fifo", "TTL jitter none -> 10%"]);
        let fourth = args(&["s", "--grace", "5m", "--lease", "5s", "--ahead", "2s"]);
        let fourth = changed(Some(&third), "s", &fourth).expect("valid");
        assert_eq!(
            differences(Some(&third), &fourth),
            ["stale-while-revalidate none -> 5m", "lease none -> 5s", "refresh-ahead none -> 2s"]
        );
        assert_eq!(changed(Some(&fourth), "s", &args(&["s", "--grace", "none"])).expect("valid"), third);
        assert_eq!(changed(None, "s", &args(&["s"])).expect_err("no match").exit, Exit::Usage);
        assert_eq!(changed(None, DEFAULT, &args(&["default"])).expect("no match needed").matches, None);
    }
    #[test]
    fn auto_eviction_choice_is_reported_per_node() {
        let choice = |node: &str, since_ms| PolicyChoice {
            node: node.into(),
            policy: Eviction::Lhd,
            since_ms,
            reason: "it misses 0.2, lru 0.3".into(),
            ..PolicyChoice::default()
        };
        assert_eq!(
            chosen(&[choice("n1", None), choice("n2", Some(1_000))]),
            [
                "  auto         lhd on n1 since startup",
                "               it misses 0.2, lru 0.3",
                "  auto         lhd on n2 since 1970-01-01T00:00:01.000Z",
                "               it misses 0.2, lru 0.3",
            ]
        );
    }
}
