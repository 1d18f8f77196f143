//! Parses `cluster.yaml` and namespace files.
//!
//! Fields are named after the flags. A namespace may also use the JSON names, because `-o yaml` prints them. Sizes and
//! durations take the same units as on the command line.

use dcache_app::error::{CliError, Result};
use dcache_base::yaml::{load_yaml, parse_yaml, read_config};
use dcache_protocol::address::parse_address;
use dcache_protocol::compression::Compress;
use dcache_protocol::control::{
    API_VERSION, ClusterSpec, ClusterSpecNode, default_replicas, partitions_for, rebuild_after_default,
};
use dcache_protocol::namespace::{Inheritable, NamespaceDeclaration, Reads, StrongRead};
use dcache_protocol::size::{parse_duration_ms, parse_size};
use dcache_protocol::{Consistency, Eviction, EvictionScope, FailureTimeout, Match, NamespaceSpec, Persist, Placement};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error as _, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::path::Path;

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct ClusterFile {
    #[serde(rename = "apiVersion", default)]
    api_version: Option<String>,
    #[serde(default)]
    kind: Option<String>,
    name: String,
    #[serde(default)]
    partitions: Option<u16>,
    #[serde(default = "default_replicas")]
    replicas: u8,
    #[serde(default)]
    rebuild_after: DurationMs,
    #[serde(default)]
    failure_timeout: DurationMs,
    #[serde(default)]
    auto_rebalance: bool,
    nodes: Vec<NodeItem>,
    #[serde(default)]
    namespaces: Vec<NamespaceFile>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) struct NamespaceFile {
    #[serde(rename = "apiVersion", default)]
    api_version: Option<String>,
    #[serde(default)]
    kind: Option<String>,
    name: String,
    #[serde(default, rename = "match")]
    matches: Option<Match>,
    #[serde(default)]
    eviction: Option<Eviction>,
    #[serde(default)]
    evict: Option<EvictionScope>,
    #[serde(default)]
    compress: Compress,
    #[serde(default, alias = "memoryMaxBytes")]
    memory_max: ByteSize,
    #[serde(default, alias = "memoryMinBytes")]
    memory_min: ByteSize,
    #[serde(default)]
    default_ttl: DurationMs,
    #[serde(default, rename = "defaultTtlMs")]
    default_ttl_ms: Milliseconds,
    #[serde(default)]
    max_ttl: DurationMs,
    #[serde(default, rename = "maxTtlMs")]
    max_ttl_ms: Milliseconds,
    #[serde(default, alias = "ttlJitterPercent")]
    ttl_jitter: Percent,
    #[serde(default)]
    tags: Option<Vec<String>>,
    #[serde(default)]
    stale_while_revalidate: DurationMs,
    #[serde(default, rename = "graceMs")]
    grace_ms: Milliseconds,
    #[serde(default)]
    lease: DurationMs,
    #[serde(default, rename = "leaseMs")]
    lease_ms: Milliseconds,
    #[serde(default)]
    refresh_ahead: DurationMs,
    #[serde(default, rename = "aheadMs")]
    ahead_ms: Milliseconds,
    #[serde(default)]
    fill_guard: DurationMs,
    #[serde(default, rename = "fillsMs")]
    fills_ms: Milliseconds,
    #[serde(default)]
    source_lag: DurationMs,
    #[serde(default, rename = "settleMs")]
    settle_ms: Milliseconds,
    #[serde(default)]
    consistency: Option<Consistency>,
    #[serde(default)]
    replicas: Option<u8>,
    #[serde(default, alias = "minInSync")]
    min_in_sync: Option<u8>,
    #[serde(default, alias = "strongRead")]
    strong_read: StrongRead,
    #[serde(default)]
    reads: Reads,
    #[serde(default)]
    max_staleness: DurationMs,
    #[serde(default, rename = "maxStalenessMs")]
    max_staleness_ms: Milliseconds,
    #[serde(default, alias = "minorityWrites")]
    minority_writes: bool,
    #[serde(default)]
    placement: Placement,
    #[serde(default)]
    persist: Option<Persist>,
    #[serde(default)]
    inherited: Option<BTreeSet<Inheritable>>,
}

/// A namespace as `-o yaml` prints it. Its stats are ignored.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PrintedNamespace {
    #[serde(rename = "apiVersion")]
    api_version: Option<String>,
    kind: Option<String>,
    pub spec: NamespaceFile,
    #[serde(default, rename = "figures")]
    _stats: IgnoredAny,
    #[serde(default, rename = "missing")]
    _missing: IgnoredAny,
    #[serde(default, rename = "warnings")]
    _warnings: IgnoredAny,
}

pub fn load_cluster(path: &Path) -> Result<ClusterSpec> {
    let file: ClusterFile = load_yaml(path)?;
    check_header(path, &file.api_version, &file.kind, "Cluster")?;
    let failure_timeout = file
        .failure_timeout
        .0
        .map_or(Ok(FailureTimeout::DEFAULT), FailureTimeout::try_from)
        .map_err(|error| CliError::usage(format!("{}: {error}", path.display())))?;

    Ok(ClusterSpec {
        name: file.name,
        partitions: file.partitions.unwrap_or_else(|| partitions_for(file.nodes.len())),
        replicas: file.replicas,
        rebuild_after_ms: file.rebuild_after.0.unwrap_or_else(rebuild_after_default),
        failure_timeout,
        auto_rebalance: file.auto_rebalance,
        nodes: file.nodes.into_iter().map(|NodeItem(node)| node).collect(),
        namespaces: file.namespaces.into_iter().map(|namespace| namespace.declaration(path)).collect::<Result<_>>()?,
    })
}

pub fn load_namespace(path: &Path) -> Result<NamespaceDeclaration> {
    #[derive(Deserialize)]
    struct Shape {
        spec: Option<IgnoredAny>,
    }

    let name = path.display().to_string();
    let text = read_config(File::open(path), &name)?;

    let file = match parse_yaml::<Shape>(&text, &name)?.spec {
        Some(_) => {
            let PrintedNamespace { api_version, kind, spec, .. } = parse_yaml(&text, &name)?;
            NamespaceFile { api_version, kind, ..spec }
        }
        None => parse_yaml(&text, &name)?,
    };

    check_header(path, &file.api_version, &file.kind, "Namespace")?;
    file.declaration(path)
}

fn check_header(path: &Path, api_version: &Option<String>, kind: &Option<String>, wanted: &str) -> Result<()> {
    for (what, given, wanted) in [("apiVersion", api_version, API_VERSION), ("kind", kind, wanted)] {
        if given.as_ref().is_some_and(|given| !given.eq_ignore_ascii_case(wanted)) {
            return Err(CliError::usage(format!("{}: {what} must be {wanted}", path.display())));
        }
    }
    Ok(())
}

impl NamespaceFile {
    pub(super) fn declaration(self, path: &Path) -> Result<NamespaceDeclaration> {
        let is_omitted = |setting: &Inheritable| match setting {
            Inheritable::Consistency => self.consistency.is_none(),
            Inheritable::Eviction => self.eviction.is_none(),
            Inheritable::Evict => self.evict.is_none(),
            Inheritable::Persist => self.persist.is_none(),
            Inheritable::Tags => self.tags.is_none(),
        };
        let omitted = Inheritable::ALL.into_iter().filter(is_omitted).collect();

        let spec = NamespaceSpec {
            name: self.name,
            matches: self.matches,
            eviction: self.eviction.unwrap_or_default(),
            evict: self.evict.unwrap_or_default(),
            compress: self.compress,
            memory_max_bytes: self.memory_max.0,
            memory_min_bytes: self.memory_min.0,
            default_ttl_ms: either(path, ["default-ttl", "defaultTtlMs"], self.default_ttl, self.default_ttl_ms)?,
            max_ttl_ms: either(path, ["max-ttl", "maxTtlMs"], self.max_ttl, self.max_ttl_ms)?,
            ttl_jitter_percent: self.ttl_jitter.0,
            tags: self.tags.unwrap_or_default(),
            grace_ms: either(path, ["stale-while-revalidate", "graceMs"], self.stale_while_revalidate, self.grace_ms)?,
            lease_ms: either(path, ["lease", "leaseMs"], self.lease, self.lease_ms)?,
            ahead_ms: either(path, ["refresh-ahead", "aheadMs"], self.refresh_ahead, self.ahead_ms)?,
            fills_ms: either(path, ["fill-guard", "fillsMs"], self.fill_guard, self.fills_ms)?,
            settle_ms: either(path, ["source-lag", "settleMs"], self.source_lag, self.settle_ms)?,
            consistency: self.consistency.unwrap_or_default(),
            replicas: self.replicas,
            min_in_sync: self.min_in_sync,
            strong_read: self.strong_read,
            reads: self.reads,
            max_staleness_ms: either(
                path,
                ["max-staleness", "maxStalenessMs"],
                self.max_staleness,
                self.max_staleness_ms,
            )?,
            minority_writes: self.minority_writes,
            placement: self.placement,
            persist: self.persist,
            inherited: self.inherited,
        };
        Ok(NamespaceDeclaration { spec, omitted })
    }
}

/// Returns a duration in milliseconds from either the field `name` or its JSON form. Fails if both are set.
fn either(path: &Path, [name, json_name]: [&str; 2], time: DurationMs, ms: Milliseconds) -> Result<Option<u64>> {
    match (time.0, ms.0) {
        (Some(_), Some(_)) => Err(CliError::usage(format!(
            "{}: `{name}` and `{json_name}` are the same setting; remove one of them",
            path.display()
        ))),
        (time, ms) => Ok(time.or(ms)),
    }
}

/// A size in bytes, written as a number with an optional unit.
#[derive(Default)]
struct ByteSize(Option<u64>);

/// A duration in milliseconds, written with a unit or as a bare number of seconds.
#[derive(Default)]
pub(super) struct DurationMs(pub Option<u64>);

/// A duration in milliseconds, written with a unit or as a bare number of milliseconds.
#[derive(Default)]
struct Milliseconds(Option<u64>);

/// A percentage, written as `10` or `10%`.
#[derive(Default)]
struct Percent(Option<u64>);

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<ByteSize, D::Error> {
        measure(deserializer, parse_size).map(ByteSize)
    }
}

impl<'de> Deserialize<'de> for DurationMs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<DurationMs, D::Error> {
        measure(deserializer, parse_duration_ms).map(DurationMs)
    }
}

impl<'de> Deserialize<'de> for Milliseconds {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Milliseconds, D::Error> {
        measure(deserializer, |text| text.parse().or_else(|_| parse_duration_ms(text))).map(Milliseconds)
    }
}

impl<'de> Deserialize<'de> for Percent {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Percent, D::Error> {
        let parse = |text: &str| {
            let number = text.strip_suffix('%').unwrap_or(text).trim();
            number.parse().map_err(|_| format!("{text:?} is not a percentage; use a value such as 10%"))
        };
        measure(deserializer, parse).map(Percent)
    }
}

/// Deserializes a scalar with `parse`. Returns `None` for an empty value or `none`, as on the command line.
fn measure<'de, D: Deserializer<'de>>(
    deserializer: D,
    parse: impl Fn(&str) -> std::result::Result<u64, String>,
) -> std::result::Result<Option<u64>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    match text.as_deref().map(str::trim) {
        None | Some("" | "none") => Ok(None),
        Some(text) => parse(text).map(Some).map_err(D::Error::custom),
    }
}

/// An entry in the `nodes` list: either a peer address, or a mapping with `peers: host:port` and optional properties.
struct NodeItem(ClusterSpecNode);

impl<'de> Deserialize<'de> for NodeItem {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<NodeItem, D::Error> {
        struct AddressOrFields;

        impl<'de> Visitor<'de> for AddressOrFields {
            type Value = ClusterSpecNode;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a peer address (HOST:PORT), or a mapping with a `peers` field")
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> std::result::Result<ClusterSpecNode, E> {
                Ok(ClusterSpecNode { peers: text.into(), name: None, weight: None, zone: None })
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> std::result::Result<ClusterSpecNode, A::Error> {
                ClusterSpecNode::deserialize(MapAccessDeserializer::new(map))
            }
        }

        let node = deserializer.deserialize_any(AddressOrFields)?;
        let peers = parse_address(&node.peers, "127.0.0.1", 7402).map_err(D::Error::custom)?;
        Ok(NodeItem(ClusterSpecNode { peers, ..node }))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn cluster(text: &str) -> Result<ClusterSpec> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.yaml");
        std::fs::write(&path, text).unwrap();
        load_cluster(&path)
    }

    #[test]
    fn flag_and_api_spellings_are_equivalent() {
        let plain = "name: c\nrebuild-after: 10 min\nauto-rebalance: true\nnodes: [a:7402, '[::1]:7402']\nnamespaces:\n  - name: s\n    match: {prefix: \"s:\"}\n    memory-max: 256MiB\n    default-ttl: 1h 30m\n    max-ttl: 2w\n    ttl-jitter: 10%\n    stale-while-revalidate: 5m\n    lease: 5s\n    refresh-ahead: 2s\n    fill-guard: 30s\n    source-lag: 2s\n    max-staleness: 500ms\n    minority-writes: true\n    persist: 15m\n";
        let api = "name: c\nrebuild-after: 600\nauto-rebalance: true\nnodes:\n  - peers: a:7402\n  - peers: [::1]:7402\nnamespaces:\n  - name: s\n    match: {prefix: \"s:\"}\n    memoryMaxBytes: 268435456\n    defaultTtlMs: 5400000\n    maxTtlMs: 1209600000\n    ttlJitterPercent: 10\n    graceMs: 300000\n    leaseMs: 5000\n    aheadMs: 2000\n    fillsMs: 30000\n    settleMs: 2000\n    maxStalenessMs: 500\n    minorityWrites: true\n    persist: 900s\n";
        let spec = cluster(plain).unwrap();
        assert_eq!(spec, cluster(api).unwrap());
        assert_eq!((spec.rebuild_after_ms, spec.partitions, spec.replicas), (600_000, 64, 1));
        assert_eq!(spec.nodes.iter().map(|node| node.peers.as_str()).collect::<Vec<_>>(), ["a:7402", "[::1]:7402"]);
        let namespace = &spec.namespaces[0].spec;
        assert_eq!((namespace.memory_max_bytes, namespace.default_ttl_ms), (Some(256 << 20), Some(5_400_000)));
        assert_eq!(namespace.check(), Ok(()));
    }

    #[test]
    fn edited_namespaces_use_the_flags_names() {
        let fields = r#"name: s, match: {prefix: "s:"}, memory-max: 1000001, memory-min: 1MiB, default-ttl: 5500ms,
            max-ttl: 2w, ttl-jitter: 10%, stale-while-revalidate: 5m, lease: 5s, refresh-ahead: 2s, fill-guard: 30s,
            source-lag: 2s, max-staleness: 500ms, minority-writes: true, min-in-sync: 2, strong-read: confirm"#;
        let read = |text: &str| parse_yaml::<NamespaceFile>(text, "s").unwrap().declaration(Path::new("s")).unwrap();
        let declaration = read(&format!("{{{fields}}}"));

        let edited = declaration.to_file_fields().unwrap();
        assert!(edited.keys().all(|name| fields.contains(&format!("{name}: "))), "{edited:?}");
        assert_eq!(read(&dcache_app::output::to_yaml(&edited).unwrap()), declaration);
    }

    #[test]
    fn bare_numbers_are_seconds_except_in_ms_fields() {
        let spec =
            cluster("name: c\nrebuild-after: 60\nnodes: [a]\nnamespaces: [{name: default, defaultTtlMs: 1500}]\n");
        let spec = spec.unwrap();
        assert_eq!((spec.rebuild_after_ms, spec.namespaces[0].spec.default_ttl_ms), (60_000, Some(1500)));
        assert_eq!(spec.nodes[0].peers, "a:7402");
    }

    #[test]
    fn invalid_fields_are_rejected_with_specific_errors() {
        for (text, expected) in [
            ("name: c\nnodes: [a]\nfailure-timeout: 1s\n", "between 1500ms and 1m"),
            ("name: c\nnodes: [a]\nrebuild-after: soon\n", "invalid duration"),
            ("name: c\nnodes: [a]\nnamespaces: [{name: default, lease: 1m, leaseMs: 5}]\n", "`lease` and `leaseMs`"),
            ("name:\nnodes: [a]\n", "`name` is empty"),
            ("nodes: [a]\n", "`name` is missing"),
            ("name: c\nnodes: [a b]\n", "invalid character ' ' in host name"),
            ("name: c\nnodes: [a]\nkind: Node\n", "kind must be Cluster"),
        ] {
            let error = cluster(text).unwrap_err();
            assert!(error.message.contains(expected), "{text}: {error:?}");
        }
    }

    #[test]
    fn removed_field_names_point_to_their_replacements() {
        for (fields, replacement) in [
            ("copies: 2", "replicas"),
            ("autoRebalance: true", "auto-rebalance"),
            ("namespaces: [{name: default, grace: 5m}]", "stale-while-revalidate"),
            ("namespaces: [{name: default, defaultTtl: 5m}]", "default-ttl"),
            ("namespaces: [{name: default, fills-ms: 500}]", "fill-guard"),
        ] {
            let error = cluster(&format!("name: c\nnodes: [a]\n{fields}\n")).unwrap_err();
            assert_eq!(error.hints, [format!("did you mean `{replacement}`?")]);
        }
    }

    #[test]
    fn config_docs_have_valid_examples_and_all_fields() {
        let page = include_str!("../../../docs/production.md");
        let example = |begin: &str| {
            let (_, text) = page.split_once(&format!("```yaml\n{begin}")).unwrap();
            format!("{begin}{}", text.split("```").next().unwrap())
        };
        assert_eq!(cluster(&example("name: prod-eu")).unwrap().nodes[2].weight, Some(200));
        let node = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(node.path(), example("apiVersion: dcache/v1\nkind: Node")).unwrap();
        let options = dcache_node::StartOptions { file: Some(node.path().into()), ..Default::default() };
        assert_eq!(dcache_node::check(&options).unwrap().warnings, Vec::<String>::new());
        // The error for an unknown field lists all known fields.
        for wrong in ["nosuch: 1\n", "name: c\nnodes: [a]\nnamespaces: [{nosuch: 1}]\n"] {
            let known = cluster(wrong).unwrap_err().message;
            let fields = known.split('`').skip(3).step_by(2);
            for field in fields.filter(|name| !["apiVersion", "kind"].contains(name)) {
                assert!(page.contains(&format!("`{field}`")), "{field} is not documented; known fields: {known}");
            }
        }
    }
}
