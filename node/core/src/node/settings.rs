//! Cluster-wide settings that can be changed at runtime: their names, parsing, and effect on a node.
//!
//! The metadata log stores the values as text ([`dcache_cluster::metadata::settings`]). Most settings have Redis's
//! names and can be changed with `CONFIG SET`. Bare numbers use the same units as in Redis, and a duration can also be
//! given with a unit, such as `10ms`.

use crate::node::Node;
use dcache_cluster::metadata::Metadata;
use dcache_engine::Limit as Block;
use dcache_keyspace::events::EventFilter;
use dcache_notifications::interests::EVENTS_SETTING;
use dcache_protocol::settings::{
    AUTO_REBALANCE, FAILBACK, FAILBACK_KEY, FAILURE_TIMEOUT, KEY_NAMES, REBUILD_AFTER, SENTINEL_NAMES,
    SENTINEL_NAMES_DEFAULT, SNAPSHOT_SCHEDULE, Setting, SettingValues, Settings, name_of,
};
use dcache_protocol::size::{format_duration_ms, parse_duration_ms, parse_size};
use dcache_protocol::snapshot::Schedule;
use dcache_state::clients::push::OutputLimit;
use dcache_state::monitoring::slow::{LENGTH_MAX, SlowLogKind};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

/// The highest value of `acllog-max-len`.
pub const ACL_LOG_LENGTH_MAX: u64 = dcache_state::access::acl_log::LENGTH_MAX;

/// The highest value of `slowlog-max-len`, and of the lengths of the other command logs.
pub const SLOW_LOG_LENGTH_MAX: u64 = LENGTH_MAX;

/// The definition of a runtime setting.
pub(crate) struct SettingRow {
    pub name: &'static str,
    /// Alternative names that `CONFIG` accepts.
    pub aliases: &'static [&'static str],
    pub default: &'static str,
    about: &'static str,
    unit: DefaultUnit,
    pub kind: SettingKind,
}

#[derive(Clone, Copy)]
pub(crate) enum SettingKind {
    /// A setting that each node applies. Holds the functions that read the current value and parse a new one.
    Node(fn(&Node) -> String, fn(&str) -> Result<New, String>),
    /// A size limit up to which a collection is stored as one compact block.
    Packing(Block),
    /// A setting that cluster management reads directly from the metadata.
    Cluster(fn(&Metadata) -> String),
}

/// The unit of a value that is given as a bare number.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DefaultUnit {
    None,
    Bytes,
    Microseconds,
    Milliseconds,
    Seconds,
}

/// A parsed setting value.
#[derive(Clone, Copy)]
pub(crate) enum New {
    Bound(SlowLogKind, i64),
    Length(SlowLogKind, u64),
    LatencyBound(u64),
    AclLog(u64),
    Events(EventFilter),
    Timeout(u64),
    BusyAfter(u64),
    ScriptTime(u64),
    /// A size limit up to which a collection is stored as one compact block.
    Packing(Block, i64),
    /// Output buffer limits for the `normal` and `pubsub` client classes.
    Outputs([Option<OutputLimit>; 2]),
}

/// Valid range for the time that a node may be down before its replicas are rebuilt elsewhere: 1 s to 7 days.
const REBUILD_AFTER_MS: std::ops::RangeInclusive<u64> = 1000..=7 * 24 * 3_600_000;

const fn of_node(
    name: &'static str,
    default: &'static str,
    unit: DefaultUnit,
    about: &'static str,
    read: fn(&Node) -> String,
    parse: fn(&str) -> Result<New, String>,
) -> SettingRow {
    SettingRow { name, aliases: &[], default, about, unit, kind: SettingKind::Node(read, parse) }
}

const fn packing(
    name: &'static str,
    aliases: &'static [&'static str],
    default: &'static str,
    about: &'static str,
    block: Block,
) -> SettingRow {
    SettingRow { name, aliases, default, about, unit: DefaultUnit::None, kind: SettingKind::Packing(block) }
}

const fn of_cluster(name: &'static str, about: &'static str, read: fn(&Metadata) -> String) -> SettingRow {
    SettingRow { name, aliases: &[], default: "", about, unit: DefaultUnit::None, kind: SettingKind::Cluster(read) }
}

const fn also(row: SettingRow, aliases: &'static [&'static str]) -> SettingRow {
    SettingRow { aliases, ..row }
}

/// All runtime settings, sorted by name.
pub(crate) const ROWS: &[SettingRow] = &[
    of_node(
        "acllog-max-len",
        "128",
        DefaultUnit::None,
        "maximum entries in the ACL log",
        |node| node.acl_log.length_max().to_string(),
        |text| Ok(New::AclLog(within(text, ACL_LOG_LENGTH_MAX)?)),
    ),
    of_cluster(AUTO_REBALANCE, "yes: assign partitions to new nodes automatically", |metadata| {
        yes(metadata.rebalances_itself())
    }),
    also(
        of_node(
            "busy-reply-threshold",
            "5000",
            DefaultUnit::Milliseconds,
            "script run time before clients get BUSY",
            |node| node.scripts.busy_ms().to_string(),
            |text| Ok(New::BusyAfter(within(text, i64::MAX as u64)?)),
        ),
        &["lua-time-limit"],
    ),
    of_node(
        "client-output-buffer-limit",
        "normal 67108864 0 0 slave 0 0 0 pubsub 33554432 8388608 60",
        DefaultUnit::None,
        "limits for slow normal and pubsub clients: class, hard, soft, seconds",
        |node| outputs(node, [None; 2]),
        parse_outputs,
    ),
    of_node(
        "commandlog-large-reply-max-len",
        "128",
        DefaultUnit::None,
        "maximum large-reply log entries per node",
        |node| node.slow.length_max(SlowLogKind::LargeReply).to_string(),
        |text| Ok(New::Length(SlowLogKind::LargeReply, within(text, LENGTH_MAX)?)),
    ),
    of_node(
        "commandlog-large-request-max-len",
        "128",
        DefaultUnit::None,
        "maximum large-request log entries per node",
        |node| node.slow.length_max(SlowLogKind::LargeRequest).to_string(),
        |text| Ok(New::Length(SlowLogKind::LargeRequest, within(text, LENGTH_MAX)?)),
    ),
    of_node(
        "commandlog-reply-larger-than",
        "1048576",
        DefaultUnit::Bytes,
        "size threshold for the large-reply log; -1: off",
        |node| node.slow.bound(SlowLogKind::LargeReply).to_string(),
        |text| Ok(New::Bound(SlowLogKind::LargeReply, signed(text)?)),
    ),
    of_node(
        "commandlog-request-larger-than",
        "1048576",
        DefaultUnit::Bytes,
        "size threshold for the large-request log; -1: off",
        |node| node.slow.bound(SlowLogKind::LargeRequest).to_string(),
        |text| Ok(New::Bound(SlowLogKind::LargeRequest, signed(text)?)),
    ),
    also(
        of_cluster(FAILBACK_KEY, "yes: return partitions to their preferred primary", |metadata| {
            yes(metadata.is_failback_enabled())
        }),
        &[FAILBACK],
    ),
    packing(
        "hash-max-listpack-entries",
        &["hash-max-ziplist-entries"],
        "128",
        "maximum fields in a compact hash",
        Block::HashElements,
    ),
    packing(
        "hash-max-listpack-value",
        &["hash-max-ziplist-value"],
        "64",
        "maximum field or value bytes in a compact hash",
        Block::HashBytes,
    ),
    of_cluster(KEY_NAMES, "plain: show key names; groups: mask them, as in user:*", |metadata| {
        if metadata.hides_key_names() { "groups" } else { "plain" }.into()
    }),
    of_node(
        "latency-monitor-threshold",
        "0",
        DefaultUnit::Milliseconds,
        "threshold for recording LATENCY events; 0: off",
        |node| node.slow.latency_bound_ms().to_string(),
        |text| Ok(New::LatencyBound(within(text, u64::MAX >> 1)?)),
    ),
    packing(
        "list-max-listpack-size",
        &["list-max-ziplist-size"],
        "-2",
        "items per list block; -1 to -5: 4 to 64 KiB",
        Block::List,
    ),
    of_node(
        EVENTS_SETTING,
        "",
        DefaultUnit::None,
        "keyspace events to publish, as Redis flags; empty: none",
        |node| node.keyspace.events.wanted().letters(),
        parse_events,
    ),
    of_cluster(REBUILD_AFTER, "node downtime before its replicas are rebuilt", |metadata| {
        format_duration_ms(metadata.rebuild_after().as_millis() as u64)
    }),
    of_node(
        "script-time-max",
        "30000",
        DefaultUnit::Milliseconds,
        "script run time before termination",
        |node| node.scripts.time_max_ms().to_string(),
        |text| match within(text, 60_000)? {
            0 => Err("the limit cannot be disabled: it must be between 1 and 60000 ms".into()),
            ms => Ok(New::ScriptTime(ms)),
        },
    ),
    of_cluster(SENTINEL_NAMES, "master names of the Sentinel port, separated by commas", |metadata| {
        metadata.settings.get(SENTINEL_NAMES).unwrap_or(SENTINEL_NAMES_DEFAULT).into()
    }),
    packing("set-max-intset-entries", &[], "512", "maximum members in a compact integer set", Block::SetIntegers),
    packing("set-max-listpack-entries", &[], "128", "maximum members in a compact set", Block::SetElements),
    packing("set-max-listpack-value", &[], "64", "maximum member bytes in a compact set", Block::SetBytes),
    also(
        of_node(
            "slowlog-log-slower-than",
            "10000",
            DefaultUnit::Microseconds,
            "duration threshold for the slow log; -1: off",
            |node| node.slow.bound(SlowLogKind::Slow).to_string(),
            |text| Ok(New::Bound(SlowLogKind::Slow, signed(text)?)),
        ),
        &["commandlog-execution-slower-than"],
    ),
    also(
        of_node(
            "slowlog-max-len",
            "128",
            DefaultUnit::None,
            "slow log entries kept per node",
            |node| node.slow.length_max(SlowLogKind::Slow).to_string(),
            |text| Ok(New::Length(SlowLogKind::Slow, within(text, u64::MAX >> 1)?.min(LENGTH_MAX))),
        ),
        &["commandlog-slow-execution-max-len"],
    ),
    of_cluster(SNAPSHOT_SCHEDULE, "snapshot interval, retention and directory; or off", |metadata| {
        metadata.snapshot_schedule().map_or_else(|| "off".into(), |schedule| schedule.to_string())
    }),
    packing("stream-node-max-entries", &[], "100", "entries per stream block", Block::NodeEntries),
    of_node(
        "timeout",
        "0",
        DefaultUnit::Seconds,
        "idle time before a client is closed; 0: never",
        |node| node.idle_seconds_max.load(Relaxed).to_string(),
        |text| Ok(New::Timeout(within(text, i32::MAX as u64)?)),
    ),
    packing(
        "zset-max-listpack-entries",
        &["zset-max-ziplist-entries"],
        "128",
        "maximum members in a compact sorted set",
        Block::SortedSetElements,
    ),
    packing(
        "zset-max-listpack-value",
        &["zset-max-ziplist-value"],
        "64",
        "maximum member bytes in a compact sorted set",
        Block::SortedSetBytes,
    ),
];

pub(crate) fn find(name: &str) -> Option<&'static SettingRow> {
    let is = |known: &&str| known.eq_ignore_ascii_case(name);
    ROWS.iter().find(|row| is(&row.name) || row.aliases.iter().any(is))
}

/// Validates a `redis.conf` directive that is a runtime setting, and returns the setting's name and default. Returns
/// `None` for any other directive.
pub fn check_directive(name: &str, value: &str) -> Option<Result<(&'static str, &'static str), String>> {
    let row = find(name)?;
    Some(row.parse(value).transpose()?.map(|_| (row.name, row.default)))
}

impl SettingRow {
    /// Returns the value in effect on this node.
    pub fn read(&self, node: &Node, metadata: &Metadata) -> String {
        match self.kind {
            SettingKind::Node(read, _) => read(node),
            SettingKind::Packing(block) => node.engine().limit(block).to_string(),
            SettingKind::Cluster(read) => read(metadata),
        }
    }

    /// Parses a value. Returns `Ok(None)` for a cluster setting, which nodes do not apply themselves.
    pub fn parse(&self, text: &str) -> Result<Option<New>, String> {
        match self.kind {
            SettingKind::Node(_, parse) => parse(text).map(Some),
            SettingKind::Packing(block) => Ok(Some(New::Packing(block, signed(text)?))),
            SettingKind::Cluster(_) => Ok(None),
        }
    }

    /// Validates a value entered by a user and converts it to the form stored in the metadata.
    fn text_of(&self, node: &Node, typed: &str) -> Result<String, String> {
        let typed = typed.trim();
        let text = match self.kind {
            SettingKind::Cluster(_) if self.name == REBUILD_AFTER => {
                let ms = parse_duration_ms(typed).ok().filter(|ms| REBUILD_AFTER_MS.contains(ms));
                format_duration_ms(ms.ok_or("expected a duration from 1s to 7d")?)
            }
            SettingKind::Cluster(_) if self.name == SNAPSHOT_SCHEDULE => match typed {
                "off" => "off".into(),
                _ => typed.parse::<Schedule>()?.to_string(),
            },
            SettingKind::Cluster(_) if self.name == SENTINEL_NAMES => {
                let names: Vec<&str> = typed.split([',', ' ']).filter(|name| !name.is_empty()).collect();
                let is_name = |name: &&str| name.len() <= 128 && name.bytes().all(|byte| byte.is_ascii_graphic());
                if !(1..=64).contains(&names.len()) || !names.iter().all(is_name) {
                    return Err("expected 1 to 64 names of up to 128 ASCII characters".into());
                }
                names.join(",")
            }
            SettingKind::Cluster(_) if self.name == KEY_NAMES => match typed.to_ascii_lowercase().as_str() {
                choice @ ("plain" | "groups") => choice.into(),
                _ => return Err("expected plain or groups".into()),
            },
            SettingKind::Cluster(_) => match typed.to_ascii_lowercase().as_str() {
                "yes" | "true" | "on" => "yes".into(),
                "no" | "false" | "off" => "no".into(),
                _ => return Err("expected yes or no".into()),
            },
            _ => self.unit.number_in(typed).unwrap_or_else(|| typed.to_owned()),
        };

        self.proposed_value(node, &text)
    }

    /// Returns the text to propose to the metadata log. A partial output buffer limit is completed with the current
    /// limits of the other classes.
    pub fn proposed_value(&self, node: &Node, text: &str) -> Result<String, String> {
        Ok(match self.parse(text)? {
            None => text.into(),
            Some(New::Outputs(limits)) => outputs(node, limits),
            // Store the text as given. As in Redis, the form shown by `CONFIG GET` can omit an event flag.
            Some(_) => text.trim().into(),
        })
    }
}

impl DefaultUnit {
    /// Converts a value with a unit suffix to a bare number in this unit. Returns `None` if `typed` has no valid suffix
    /// or cannot be converted exactly.
    fn number_in(self, typed: &str) -> Option<String> {
        let is_plain = typed.parse::<i64>().is_ok();
        let micros_each = match self {
            DefaultUnit::None => return None,
            _ if is_plain => return None,
            DefaultUnit::Bytes => return parse_size(typed).ok().map(|bytes| bytes.to_string()),
            DefaultUnit::Microseconds => 1,
            DefaultUnit::Milliseconds => 1000,
            DefaultUnit::Seconds => 1_000_000,
        };
        let micros = parse_duration_ms(typed).ok()?.checked_mul(1000)?;
        // Reject fractions of the unit, because rounding would change the requested duration.
        micros.is_multiple_of(micros_each).then(|| (micros / micros_each).to_string())
    }
}

impl Node {
    /// Makes `CONFIG GET` show the directives that the node was started with. Only the first call has an effect.
    pub fn show_directives(&self, directives: BTreeMap<String, String>) {
        let _ = self.directives.set(directives);
    }

    /// Returns all settings with the values in effect on this node.
    pub fn settings(&self) -> Settings {
        let view = self.view();
        let items = ROWS.iter().map(|row| Setting {
            name: name_of(row.name).into(),
            aliases: row
                .aliases
                .iter()
                .filter(|alias| **alias != name_of(row.name))
                .map(|alias| (*alias).into())
                .collect(),
            value: row.read(self, &view.metadata),
            default: row.default_of(&view.metadata),
            about: row.about.into(),
        });
        // The failure timeout is not in the table of runtime settings because it cannot be changed.
        let failure_timeout = Setting {
            name: FAILURE_TIMEOUT.into(),
            aliases: Vec::new(),
            value: self.failure_timeout().to_string(),
            default: self.failure_timeout().to_string(),
            about: "time before an unresponsive node is failed over; fixed at cluster init".into(),
        };
        let mut items: Vec<Setting> = items.collect();
        items.insert(items.partition_point(|setting| setting.name.as_str() < FAILURE_TIMEOUT), failure_timeout);
        Settings { revision: view.metadata.settings.revision(), items }
    }

    /// Validates values entered by a user and converts their names and values to the form stored in the metadata.
    pub fn understood(&self, typed: &SettingValues) -> Result<SettingValues, String> {
        let (fixed, typed): (Vec<_>, Vec<_>) =
            typed.iter().partition(|(name, _)| name.eq_ignore_ascii_case(FAILURE_TIMEOUT));

        // The list of settings shows the failure timeout, and must be accepted as it is.
        let current_ms = parse_duration_ms(&self.failure_timeout().to_string());
        if fixed.iter().any(|(_, value)| value.as_deref().is_none_or(|text| parse_duration_ms(text) != current_ms)) {
            return Err(format!("{FAILURE_TIMEOUT} is fixed at cluster init. To change it, create a new cluster"));
        }

        let understood = typed.iter().map(|(name, value)| {
            let row = find(name).ok_or_else(|| format!("unknown setting {name:?}"))?;
            let failed = |typed: &str, why: String| format!("{} cannot be {typed:?}: {why}", name_of(row.name));
            let text = |typed: &String| row.text_of(self, typed).map_err(|why| failed(typed, why));
            Ok((row.name.to_owned(), value.as_ref().map(text).transpose()?))
        });
        let values = understood.collect::<Result<SettingValues, String>>()?;
        match values.len() == typed.len() {
            true => Ok(values),
            false => Err("the same setting is given twice under different names".into()),
        }
    }

    /// Returns all settings as they would be after applying `values`.
    pub fn settings_with(&self, values: &SettingValues) -> Settings {
        let mut settings = self.settings();
        for setting in &mut settings.items {
            if let Some(value) = values.get(setting.key()) {
                setting.value = value.clone().unwrap_or_else(|| setting.default.clone());
            }
        }
        settings
    }

    /// Applies the committed settings that differ between `before` and `next`.
    pub(crate) fn act_on_settings(&self, before: &BTreeMap<String, String>, next: &BTreeMap<String, String>) {
        if before == next {
            return;
        }
        for row in ROWS {
            let now = next.get(row.name);
            if before.get(row.name) == now {
                continue;
            }
            // The proposing node validated the value, but a node that runs another release may not be able to parse it.
            if let Ok(Some(new)) = row.parse(now.map_or(row.default, String::as_str)) {
                self.set(new);
            }
        }
    }

    pub(crate) fn set(&self, new: New) {
        match new {
            New::Bound(log, bound) => self.slow.set_bound(log, bound),
            New::Length(log, length) => self.slow.set_length_max(log, length),
            New::AclLog(length) => self.acl_log.set_length_max(length),
            New::LatencyBound(bound) => self.slow.set_latency_bound_ms(bound),
            New::BusyAfter(ms) => self.scripts.set_busy_ms(ms),
            New::ScriptTime(ms) => self.scripts.set_time_max_ms(ms),
            New::Packing(limit, value) => self.engine().set_limit(limit, value),
            New::Timeout(seconds) => self.idle_seconds_max.store(seconds, Relaxed),
            New::Outputs(limits) => {
                for (limit, is_pubsub) in limits.into_iter().zip([false, true]) {
                    if let Some(limit) = limit {
                        self.interests.limits.set(is_pubsub, limit);
                    }
                }
            }
            New::Events(wanted) => _ = self.notifier().want_events(wanted),
        }
    }
}

impl SettingRow {
    fn default_of(&self, metadata: &Metadata) -> String {
        match self.name {
            REBUILD_AFTER => format_duration_ms(metadata.rebuild_after_at_first().as_millis() as u64),
            AUTO_REBALANCE => yes(metadata.rebalances_itself_at_first()),
            FAILBACK_KEY => yes(true),
            KEY_NAMES => "plain".into(),
            SENTINEL_NAMES => SENTINEL_NAMES_DEFAULT.into(),
            SNAPSHOT_SCHEDULE => "off".into(),
            _ => self.default.into(),
        }
    }
}

fn yes(is_so: bool) -> String {
    if is_so { "yes" } else { "no" }.into()
}

pub(crate) fn signed(value: &str) -> Result<i64, String> {
    value.parse().map_err(|_| "argument couldn't be parsed into an integer".into())
}

fn within(value: &str, most: u64) -> Result<u64, String> {
    let number = signed(value)?;
    let number = u64::try_from(number).ok().filter(|number| *number <= most);
    number.ok_or_else(|| format!("argument must be between 0 and {most} inclusive"))
}

fn parse_events(value: &str) -> Result<New, String> {
    let wanted = EventFilter::parse(value.as_bytes());
    wanted.map(New::Events).ok_or_else(|| "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.".into())
}

/// Formats the output buffer limits as Redis does, with `new` overriding the current limits. The `slave` class is
/// always zero because dcache has no such clients.
fn outputs(node: &Node, new: [Option<OutputLimit>; 2]) -> String {
    let class = |name: &str, limit: OutputLimit| {
        format!("{name} {} {} {}", limit.hard_bytes, limit.soft_bytes, limit.soft_seconds)
    };
    let limit = |is_pubsub| new[usize::from(is_pubsub)].unwrap_or_else(|| node.interests.limits.of(is_pubsub));
    format!("{} slave 0 0 0 {}", class("normal", limit(false)), class("pubsub", limit(true)))
}

/// Parses groups of class, hard limit, soft limit and seconds. Unlike Redis, dcache requires a hard limit for each
/// class.
fn parse_outputs(value: &str) -> Result<New, String> {
    let words: Vec<&str> = value.split_ascii_whitespace().collect();
    if words.is_empty() || !words.len().is_multiple_of(4) {
        return Err("Wrong number of arguments in buffer limit configuration.".into());
    }

    let mut limits = [None; 2];
    for group in words.chunks(4) {
        let number = |text: &str| {
            let wrong = "Error in hard, soft or soft_seconds setting in buffer limit configuration.";
            bytes_of(text).ok_or_else(|| wrong.to_string())
        };
        let hard_bytes = number(group[1])?;
        let soft_bytes = number(group[2])?;
        let limit = OutputLimit { hard_bytes, soft_bytes, soft_seconds: within(group[3], u64::MAX >> 1)? };

        let place = match group[0].to_ascii_lowercase().as_str() {
            "normal" => &mut limits[0],
            "pubsub" => &mut limits[1],
            "slave" | "replica" => continue,
            _ => return Err("Invalid client class specified in buffer limit configuration.".into()),
        };
        if hard_bytes == 0 || hard_bytes > 1 << 32 {
            return Err("the hard limit must be between 1 byte and 4 GiB, because unlimited client buffers are not \
                 supported"
                .into());
        }

        *place = Some(limit);
    }
    Ok(New::Outputs(limits))
}

/// Parses a size with Redis's units, where `1k` is 1000 and `1kb` is 1024.
pub fn bytes_of(text: &str) -> Option<u64> {
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let factor = match text[digits..].to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return None,
    };
    text[..digits].parse::<u64>().ok()?.checked_mul(factor)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::Cluster;

    #[test]
    fn rows_are_sorted_and_defaults_match_new_node() {
        assert!(ROWS.is_sorted_by_key(|row| row.name));
        let cluster = Cluster::new(1);
        for setting in cluster.nodes[0].settings().items {
            assert_eq!(setting.value, setting.default, "{}", setting.name);
        }
    }

    #[test]
    fn typed_values_are_normalized_or_rejected() {
        let cluster = Cluster::new(1);
        let text = |name: &str, typed: &str| {
            let values = cluster.nodes[0].understood(&SettingValues::from([(name.into(), Some(typed.into()))]))?;
            Ok::<_, String>(values.into_values().next().flatten().unwrap_or_default())
        };
        for (name, typed, kept) in [
            ("timeout", "5m", "300"),
            ("TIMEOUT", " 300 ", "300"),
            ("slowlog-log-slower-than", "10ms", "10000"),
            ("slowlog-log-slower-than", "-1", "-1"),
            ("commandlog-request-larger-than", "2MiB", "2097152"),
            ("rebuild-after", "10 min", "10m"),
            ("give-back", "Off", "no"),
            ("key-names", "Groups", "groups"),
            (
                "client-output-buffer-limit",
                "normal 2mb 0 0",
                "normal 2097152 0 0 slave 0 0 0 pubsub 33554432 8388608 60",
            ),
        ] {
            assert_eq!(text(name, typed).as_deref(), Ok(kept), "{name} {typed}");
        }
        for (name, typed, why) in [
            ("timeout", "1500ms", "timeout cannot be \"1500ms\": argument couldn't be parsed into an integer"),
            ("rebuild-after", "0", "rebuild-after cannot be \"0\": expected a duration from 1s to 7d"),
            ("failback", "2", "failback cannot be \"2\": expected yes or no"),
            ("maxmemory", "1gb", "unknown setting \"maxmemory\""),
        ] {
            assert_eq!(text(name, typed), Err(why.into()));
        }
        let twice = [("slowlog-max-len", "1"), ("commandlog-slow-execution-max-len", "2")];
        let twice = twice.map(|(name, value)| (name.into(), Some(value.into()))).into();
        assert!(cluster.nodes[0].understood(&twice).is_err());
    }
}
