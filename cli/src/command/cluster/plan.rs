//! Formats operation plans for display, and reads and writes plan files.
//!
//! Every command that starts an operation uses this module. The cluster computes the plans, and `operation/start.rs`
//! submits them.

use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Output, Style, Table, clean, paint};
use dcache_protocol::control::{API_VERSION, Envelope};
use dcache_protocol::operation::{OperationKind, Pace, Plan, PlannedMove, PlannedShare};
use dcache_protocol::size::{format_duration_ms, format_size};
use dcache_protocol::text::{counted, counted_as};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

pub const COLUMNS: &[Column] = &[
    Column::new("FROM", "node that gives up a replica or the primary role, or - if a missing replica is being added"),
    Column::new("TO", "node that receives it, or - if a surplus replica is being dropped"),
    Column::new("PARTITIONS", "number of partitions whose data moves from FROM to TO").number(),
    Column::new("PRIM", "number of partitions whose primary changes from FROM to TO").number(),
    Column::new("BYTES", "bytes to transfer to the target").number(),
    Column::new(
        "MEMORY OF TARGET AFTER",
        "percentage of the target's memory limit, assuming that partition sizes stay the same",
    )
    .number(),
];

pub const FIELDS: &[&str] = &[
    "id",
    "cluster",
    "epoch",
    "operation",
    "nodes",
    "by",
    "imbalanceBefore",
    "imbalanceAfter",
    "bytes",
    "to",
    "moves",
    "shares",
    "remarks",
];

const PLAN_FILE_BYTES_MAX: u64 = 16 << 20;

/// The totals that a plan moves from one node to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Transfer {
    replicas: u64,
    primaries: u64,
    bytes: u64,
}

/// Groups a plan's moves by source and target node.
fn flows(plan: &Plan) -> BTreeMap<(&str, &str), Transfer> {
    let mut flows: BTreeMap<(&str, &str), Transfer> = BTreeMap::new();
    for each in &plan.moves {
        let gets = new_holders(each);
        let gives = without(&each.from, &each.to);
        for place in 0..gets.len().max(gives.len()) {
            let pair = (gives.get(place).copied().unwrap_or("-"), gets.get(place).copied().unwrap_or("-"));
            let flow = flows.entry(pair).or_default();
            flow.replicas += 1;
            if place < gets.len() {
                flow.bytes += each.bytes / gets.len() as u64;
            }
        }

        if let Some(before) = each.from.first()
            && let Some(after) = each.to.first()
            && before != after
        {
            flows.entry((before, after)).or_default().primaries += 1;
        }
    }
    flows
}

fn new_holders(each: &PlannedMove) -> Vec<&str> {
    without(&each.to, &each.from)
}

fn without<'a>(all: &'a [String], others: &[String]) -> Vec<&'a str> {
    all.iter().filter(|name| !others.contains(name)).map(String::as_str).collect()
}

/// Returns a lower bound for the plan's duration in milliseconds, or `None` if the rate is unlimited.
///
/// Each primary sends its outgoing partitions at the rate limit, and every move that a node takes part in counts as at
/// least [`Pace::cost`] bytes. The busiest node determines the result.
fn copying_ms(plan: &Plan, pace: &Pace) -> Option<u64> {
    let mut sent: BTreeMap<&str, u64> = BTreeMap::new();
    let mut turns: BTreeMap<&str, u64> = BTreeMap::new();
    for each in &plan.moves {
        let primary = each.from.first().map(String::as_str);
        let drop = without(&each.from, &each.to);
        let parts: BTreeSet<&str> = primary.into_iter().chain(new_holders(each)).chain(drop).collect();
        for node in parts {
            *turns.entry(node).or_default() += pace.cost(each.bytes);
        }
        if let Some(primary) = primary {
            *sent.entry(primary).or_default() += each.bytes;
        }
    }

    let [most, turns] = [sent, turns].map(|by_node| by_node.into_values().max().unwrap_or_default());
    let most = most.max(turns);
    (pace.rate_bytes > 0).then(|| (most as f64 / pace.rate_bytes as f64 * 1000.0) as u64)
}

/// Summarizes a plan's size and duration, such as `256 partitions   2.30 GiB   about 2m at 32 MiB/s per node (limit), 2
/// at a time`.
pub fn amount(plan: &Plan, pace: &Pace) -> String {
    let concurrency = pace.moves_at_once;
    let speed = match copying_ms(plan, pace) {
        Some(ms) => {
            format!(
                "about {} at {}/s per node (limit), {concurrency} at a time",
                about(ms),
                format_size(pace.rate_bytes)
            )
        }
        None => format!("no rate limit, {concurrency} at a time"),
    };
    format!("{}   {}   {speed}", partitions(plan.moves.len() as u64), format_size(plan.bytes))
}

fn about(ms: u64) -> String {
    if ms < 1000 { "1s".into() } else { format_duration_ms(ms) }
}

pub fn partitions(count: u64) -> String {
    if count == 1 { "1 partition".into() } else { format!("{count} partitions") }
}

/// Formats a rebalance plan for a confirmation prompt or for `--plan` output.
pub fn rebalance_text(out: &Output, plan: &Plan, pace: &Pace) -> Result<String> {
    let mut text = format!(
        "cluster {}   plan {}   imbalance by {} {:.1} % -> {:.1} %\n",
        paint(Style::Bold, &clean(&plan.cluster)),
        clean(&plan.id),
        plan.by,
        plan.imbalance_before,
        plan.imbalance_after
    );

    if let Some(count) = plan.split_target() {
        text.push_str(&format!("split   into {count} partitions; all requests pause briefly\n"));
    }

    if plan.moves.is_empty() {
        text.push_str("nothing to move\n");
    } else {
        text.push_str(&format!("moves   {}\n", amount(plan, pace)));
        text.push_str(&out.table_text(&table(plan))?);
    }

    for line in remarks(plan) {
        text.push_str(&line);
        text.push('\n');
    }
    Ok(text)
}

fn table(plan: &Plan) -> Table {
    let mut table = Table::new(COLUMNS);
    for ((from, to), flow) in flows(plan) {
        let after = plan.shares.iter().find(|share| share.node == to).and_then(memory_percent_after);
        table.row(vec![
            clean(from),
            clean(to),
            flow.replicas.to_string(),
            flow.primaries.to_string(),
            format_size(flow.bytes),
            after.map_or_else(|| "-".into(), |percent| format!("{percent} %")),
        ]);
    }
    table
}

fn memory_percent_after(share: &PlannedShare) -> Option<u64> {
    percent(share.used_bytes_after, share.memory_bytes)
}

fn percent(part: u64, whole: u64) -> Option<u64> {
    (whole > 0).then(|| (u128::from(part) * 100 / u128::from(whole)) as u64)
}

pub fn remarks(plan: &Plan) -> Vec<String> {
    plan.warnings.iter().map(|warning| format!("  {} {}", paint(Style::Yellow, "▲"), clean(warning))).collect()
}

/// Summarizes a plan other than a rebalance. The first line starts with `begins`, which is `Plan:` or `would`.
pub fn nodes_lines(plan: &Plan, pace: &Pace, begins: &str) -> Vec<String> {
    let share = |name: &String| plan.shares.iter().find(|share| share.node == *name);
    let describe = |name: &String| match share(name) {
        Some(share) if plan.kind == OperationKind::Add && !share.zone.is_empty() => {
            format!("{} (zone {}, {})", clean(name), clean(&share.zone), format_size(share.memory_bytes))
        }
        Some(share) if plan.kind == OperationKind::Add => {
            format!("{} ({})", clean(name), format_size(share.memory_bytes))
        }
        _ => clean(name),
    };

    let nodes: Vec<String> = plan.nodes.iter().map(describe).collect();
    let nodes = nodes.join(", ");
    let to = clean(plan.to.as_deref().unwrap_or_default());
    let mut lines = vec![match plan.kind {
        OperationKind::Replicas => format!("{begins} set the replica count to {to}"),
        OperationKind::Zone => format!("{begins} move {nodes} to zone {to}"),
        kind => format!("{begins} {kind} {nodes}"),
    }];

    if plan.moves.is_empty() {
        lines.push("  moves   nothing".into());
    } else {
        lines.push(format!("  moves   {}", amount(plan, pace)));
    }

    if matches!(plan.kind, OperationKind::Drain | OperationKind::Remove) {
        let held: Vec<&PlannedShare> = plan.nodes.iter().filter_map(share).collect();
        let primaries: u64 = held.iter().map(|share| u64::from(share.primaries_before)).sum();
        let replicas: u64 = held.iter().map(|share| u64::from(share.replicas_before)).sum();
        let targets: BTreeSet<&str> = plan.moves.iter().flat_map(new_holders).collect();
        let further = replicas.saturating_sub(primaries);
        lines.push(format!(
            "  holds   {} and {}, moving to {}",
            counted_as(primaries, "primary", "primaries"),
            counted(further, "replica"),
            counted(targets.len(), "node")
        ));
    }

    lines.extend(after(plan));
    lines.extend(remarks(plan));
    lines
}

/// Describes the cluster after the plan, such as `after   8 nodes, 128 primaries each, memory 78 % -> 58 %`.
fn after(plan: &Plan) -> Option<String> {
    let holding: Vec<&PlannedShare> = plan.shares.iter().filter(|share| share.replicas_after > 0).collect();
    let primaries = || holding.iter().map(|share| share.primaries_after);
    let each = match (primaries().min()?, primaries().max()?) {
        (least, most) if least == most => format!("{} each", counted_as(most, "primary", "primaries")),
        (least, most) => format!("{least} to {most} primaries each"),
    };

    let sum = |of: fn(&PlannedShare) -> (u64, u64), is_counted: fn(&PlannedShare) -> bool| {
        let counted = plan.shares.iter().filter(|share| is_counted(share)).map(of);
        let (used, limit) = counted.fold((0, 0), |(used, limit), (u, l)| (used + u, limit + l));
        percent(used, limit)
    };
    let before = sum(|share| (share.used_bytes_before, share.memory_bytes), |share| share.replicas_before > 0);
    let then = sum(|share| (share.used_bytes_after, share.memory_bytes), |share| share.replicas_after > 0);
    let memory = match (before, then) {
        (Some(before), Some(then)) => format!(", memory {before} % -> {then} %"),
        _ => String::new(),
    };

    Some(format!("  after   {}, {each}{memory}", counted(holding.len(), "node")))
}

/// Writes a plan to `path` as YAML, for `rebalance apply`.
pub fn save(app: &App, plan: &Plan, path: &Path) -> Result<()> {
    let failed = |why: String| CliError::failed(format!("cannot write {}", path.display())).why(why);
    let text = dcache_app::output::to_yaml(&Envelope::new("Plan", plan)).map_err(|error| failed(error.to_string()))?;
    std::fs::write(path, text).map_err(|error| failed(error.to_string()))?;
    app.out.status(&format!("plan {} written to {}", clean(&plan.id), clean(&path.display().to_string())));
    Ok(())
}

/// Reads a plan written by [`save`], or printed with `-o json` or `-o yaml`.
pub fn load(path: &Path) -> Result<Plan> {
    let shown = path.display();
    let text = std::fs::File::open(path).and_then(|file| dcache_base::text::read(file, PLAN_FILE_BYTES_MAX));
    let text = text.map_err(|error| CliError::usage(format!("cannot read {shown}")).why(error))?;

    parse(&text).map_err(|why| {
        CliError::usage(format!("{shown} is not a valid plan"))
            .why(why)
            .hint("create one: dcache rebalance --plan --out plan.yaml")
    })
}

fn parse(text: &str) -> std::result::Result<Plan, String> {
    dcache_base::yaml::check_unquoted(text)?;

    // Allow only as many YAML nodes as the largest plan needs. Plans do not use aliases.
    let options = serde_yaml::options! {
        budget: serde_yaml::budget! { max_nodes: 1_000_000, max_events: 2_000_000 },
        coerce_quoted_scalars: true,
    };
    let mut fields: serde_json::Map<String, serde_json::Value> =
        serde_yaml::from_str_with_options(text, options).map_err(|error| error.to_string())?;
    for (name, wanted) in [("apiVersion", API_VERSION), ("kind", "Plan")] {
        let given = fields.remove(name);
        if given.as_ref().is_some_and(|given| given != wanted) {
            return Err(format!("{name} must be {wanted}"));
        }
    }
    // `warnings` belongs to the envelope. Any other unknown field is a mistake and is rejected.
    fields.remove("warnings");
    serde_json::from_value(serde_json::Value::Object(fields)).map_err(|error| error.to_string())
}

/// Returns the error for a plan that was computed for a different cluster epoch.
pub fn stale(plan: &Plan, now: dcache_protocol::Epoch) -> CliError {
    let id = clean(&plan.id);
    CliError::new(Exit::Conflict, format!("plan {id} is out of date: the topology changed at epoch {now}"))
        .why("the nodes, their roles or the partition placement have changed since the plan was made")
        .hint("create a new plan: dcache rebalance --plan --out plan.yaml")
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::operation::Balance;
    use dcache_protocol::{Epoch, PartitionId};

    fn plan(moves: &[(&[&str], &[&str], u64)]) -> Plan {
        let names = |names: &[&str]| names.iter().map(ToString::to_string).collect();
        let planned = |(number, (from, to, bytes)): (usize, &(&[&str], &[&str], u64))| PlannedMove {
            partition: PartitionId(number as u16),
            from: names(from),
            to: names(to),
            bytes: *bytes,
        };
        Plan {
            // YAML parses this id as a number unless it is quoted.
            id: "6e343001".into(),
            cluster: "prod".into(),
            epoch: Epoch(415),
            kind: OperationKind::Rebalance,
            nodes: Vec::new(),
            by: Balance::Count,
            imbalance_before: 33.0,
            imbalance_after: 0.9,
            bytes: moves.iter().map(|(_, _, bytes)| bytes).sum(),
            to: None,
            moves: moves.iter().enumerate().map(planned).collect(),
            shares: Vec::new(),
            warnings: vec!["n3 is down: it gets nothing".into()],
        }
    }

    #[test]
    fn moves_are_grouped_by_source_and_target() {
        let plan = plan(&[
            (&["a", "b"], &["d", "b"], 100),
            (&["a", "b"], &["b", "a"], 7),
            (&["a", "b"], &["a", "d"], 100),
            (&["a"], &["a", "d"], 50),
        ]);
        let flow = |replicas, primaries, bytes| Transfer { replicas, primaries, bytes };
        let found: Vec<_> = flows(&plan).into_iter().collect();
        let expected = [
            (("-", "d"), flow(1, 0, 50)),
            (("a", "b"), flow(0, 1, 0)),
            (("a", "d"), flow(1, 1, 100)),
            (("b", "d"), flow(1, 0, 100)),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn busiest_sender_determines_duration() {
        let plan = plan(&[(&["a"], &["d"], 64 << 20), (&["a"], &["c"], 64 << 20), (&["b"], &["d"], 32 << 20)]);
        assert_eq!(copying_ms(&plan, &Pace::default()), Some(4000));
        assert_eq!(copying_ms(&plan, &Pace { rate_bytes: 0, ..Pace::default() }), None);
        let small: Vec<(&[&str], &[&str], u64)> = vec![(&["a"], &["d"], 100); 32];
        assert_eq!(copying_ms(&self::plan(&small), &Pace::default()), Some(250), "one round of two batches");
        let expected = "3 partitions   160 MiB   about 4s at 32.0 MiB/s per node (limit), 2 at a time";
        assert_eq!(amount(&plan, &Pace::default()), expected);
    }

    #[test]
    fn plan_file_round_trips_and_rejects_typos() {
        let plan = plan(&[(&["a"], &["d"], 1)]);
        let text = serde_yaml::to_string(&Envelope::new("Plan", &plan)).expect("written");
        assert_eq!(parse(&text).as_ref(), Ok(&plan), "{text}");
        assert!(
            parse(&text.replace("remarks:", "remark:")).expect_err("a misspelled field").contains("remark"),
            "{text}"
        );
        assert!(parse(&text.replace("kind: Plan", "kind: Node")).is_err(), "{text}");
        let json = serde_json::to_string(&Envelope::new("Plan", &plan)).expect("written");
        assert_eq!(parse(&json), Ok(plan), "JSON is YAML");
    }
}
