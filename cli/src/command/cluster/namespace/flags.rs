//! Turns the flags of `dcache namespace set` into a declaration, and describes how two namespaces differ.

use super::format_percent;
use crate::args::namespace::NamespaceSet;
use dcache_app::error::{CliError, Result};
use dcache_app::flags::value::{INHERIT, OrInherit};
use dcache_app::output::clean;
use dcache_protocol::namespace::{DEFAULT, Inheritable, Match, NamespaceDeclaration, Protection};
use dcache_protocol::size::{format_exact_duration_ms, format_exact_size};
use dcache_protocol::{Eviction, NamespaceSpec};
use std::fmt::Display;

/// Applies the flags to the existing namespace `before`, or to a new one.
pub fn declaration(before: Option<&NamespaceSpec>, name: &str, args: &NamespaceSet) -> Result<NamespaceDeclaration> {
    let mut declaration = before.map_or_else(|| NamespaceDeclaration::new(name), NamespaceDeclaration::from_spec);
    set_inheritable(&mut declaration, args)?;
    let spec = &mut declaration.spec;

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

    spec.compress = args.compress.unwrap_or(spec.compress);
    spec.strong_read = args.strong_read.unwrap_or(spec.strong_read);
    spec.reads = args.reads.unwrap_or(spec.reads);
    spec.minority_writes = args.minority_writes.unwrap_or(spec.minority_writes);
    spec.placement = args.placement.unwrap_or(spec.placement);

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

    Ok(declaration)
}

/// Returns the protections that the flags reset. A declaration cannot name these, because it only omits them.
pub fn reset_protections(args: &NamespaceSet) -> Vec<Protection> {
    let resets = [
        (Protection::Consistency, args.consistency == Some(OrInherit(None))),
        (Protection::StrongRead, args.strong_read.is_some()),
        (Protection::MinInSync, args.min_in_sync.is_some()),
        (Protection::Eviction, args.eviction.as_deref() == Some(INHERIT) || args.evict == Some(OrInherit(None))),
        (Protection::Persist, args.persist == Some(OrInherit(None))),
        (Protection::Tags, args.tags == [INHERIT]),
    ];

    resets.into_iter().filter_map(|(protection, is_reset)| is_reset.then_some(protection)).collect()
}

fn set_inheritable(declaration: &mut NamespaceDeclaration, args: &NamespaceSet) -> Result<()> {
    let NamespaceDeclaration { spec, omitted } = declaration;
    let mut state = |setting, is_stated| match is_stated {
        true => omitted.remove(&setting),
        false => omitted.insert(setting),
    };

    if let Some(name) = &args.eviction {
        state(Inheritable::Eviction, name != INHERIT);

        if let Some(policy) = Eviction::ALL.into_iter().find(|policy| policy.name() == name) {
            spec.eviction = policy;
        } else if name != INHERIT {
            spec.set_maxmemory_policy(name).map_err(CliError::usage)?;
            state(Inheritable::Evict, true);
        }
    }
    if let Some(OrInherit(scope)) = args.evict {
        state(Inheritable::Evict, scope.is_some());
        spec.evict = scope.unwrap_or(spec.evict);
    }
    if let Some(OrInherit(consistency)) = args.consistency {
        state(Inheritable::Consistency, consistency.is_some());
        spec.consistency = consistency.unwrap_or(spec.consistency);
    }
    if let Some(OrInherit(persist)) = args.persist {
        state(Inheritable::Persist, persist.is_some());
        spec.persist = persist;
    }

    if args.tags.len() > 1 && args.tags.iter().any(|rule| rule == INHERIT) {
        return Err(CliError::usage("`--tags default` cannot be combined with other rules")
            .hint("a namespace's own rules replace the inherited ones, so repeat those that it needs"));
    }
    if !args.tags.is_empty() {
        state(Inheritable::Tags, args.tags != [INHERIT]);
        spec.tags = args.tags.iter().filter(|rule| *rule != "none" && *rule != INHERIT).cloned().collect();
    }
    Ok(())
}

/// Describes each setting that differs between `before` and `after`, under the name of its flag.
pub fn differences(before: Option<&NamespaceSpec>, after: &NamespaceSpec) -> Vec<String> {
    let described = |spec: &NamespaceSpec| {
        let maybe = |value: Option<u64>, format: fn(u64) -> String| value.map_or_else(|| "none".into(), format);
        let tags = if spec.tags.is_empty() { "none".into() } else { spec.tags.join(" ") };
        let persist = spec.persist.map_or_else(|| "default".into(), |persist| persist.to_string());

        [
            ("match", spec.matches.as_ref().map_or_else(|| "everything else".into(), ToString::to_string)),
            ("eviction", marked(spec, Inheritable::Eviction, spec.eviction)),
            ("evict", marked(spec, Inheritable::Evict, spec.evict.name())),
            ("compress", spec.compress.name().into()),
            ("memory-max", maybe(spec.memory_max_bytes, format_exact_size)),
            ("memory-min", maybe(spec.memory_min_bytes, format_exact_size)),
            ("default-ttl", maybe(spec.default_ttl_ms, format_exact_duration_ms)),
            ("max-ttl", maybe(spec.max_ttl_ms, format_exact_duration_ms)),
            ("ttl-jitter", maybe(spec.ttl_jitter_percent, format_percent)),
            ("stale-while-revalidate", maybe(spec.grace_ms, format_exact_duration_ms)),
            ("lease", maybe(spec.lease_ms, format_exact_duration_ms)),
            ("refresh-ahead", maybe(spec.ahead_ms, format_exact_duration_ms)),
            ("fill-guard", maybe(spec.fills_ms, format_exact_duration_ms)),
            ("source-lag", maybe(spec.settle_ms, format_exact_duration_ms)),
            ("tags", marked(spec, Inheritable::Tags, tags)),
            ("consistency", marked(spec, Inheritable::Consistency, spec.consistency)),
            ("replicas", spec.replicas.map_or_else(|| "cluster default".into(), |replicas| replicas.to_string())),
            ("min-in-sync", maybe(spec.min_in_sync.map(u64::from), |least| least.to_string())),
            ("strong-read", spec.strong_read.to_string()),
            ("reads", spec.reads.to_string()),
            ("max-staleness", maybe(spec.max_staleness_ms, format_exact_duration_ms)),
            ("minority-writes", spec.minority_writes.to_string()),
            ("placement", spec.placement.to_string()),
            ("persist", marked(spec, Inheritable::Persist, persist)),
        ]
    };

    let after = described(after);
    let Some(before) = before.map(described) else {
        // For a new namespace, list the main fields and any others that differ from their defaults.
        let usual = described(&NamespaceSpec::initial());
        let is_shown = |what: &str| ["match", "eviction", "consistency"].contains(&what);
        let changed = after.iter().zip(&usual).filter(|((what, value), (_, usual))| is_shown(what) || value != usual);
        return changed.map(|((what, value), _)| format!("{what} {}", clean(value))).collect();
    };

    let changed = before.iter().zip(&after).filter(|(old, new)| old != new);
    changed.map(|((what, old), (_, new))| format!("{what} {} -> {}", clean(old), clean(new))).collect()
}

/// Formats the value of `setting`, and says if it is inherited.
fn marked(spec: &NamespaceSpec, setting: Inheritable, value: impl Display) -> String {
    let is_required = setting == Inheritable::Consistency && spec.required_consistency().is_some();

    if spec.inherits(setting) && !is_required { format!("{value} (inherited)") } else { value.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::namespace::NamespaceVerb;
    use crate::args::{Cli, Verb};
    use clap::{CommandFactory, FromArgMatches};
    use dcache_app::exit::Exit;
    use dcache_protocol::LEVEL;
    use dcache_protocol::namespace::merge;

    /// Returns the namespace that the flags make of `before`, in a new cluster.
    fn changed(before: Option<&NamespaceSpec>, name: &str, args: &NamespaceSet) -> Result<NamespaceSpec> {
        let specs = [(DEFAULT.into(), NamespaceSpec::initial())].into();

        Ok(merge(&specs, &[declaration(before, name, args)?], &[], LEVEL)[name].clone())
    }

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
        assert_eq!(differences(Some(&first), &second), ["memory-max 1.00 MiB -> none"]);
        assert!(differences(Some(&first), &first).is_empty());
        let third =
            changed(Some(&first), "s", &args(&["s", "--eviction", "s3-fifo", "--ttl-jitter", "10%"])).expect("valid");
        assert_eq!((third.eviction, third.ttl_jitter_percent), (Eviction::S3Fifo, Some(10)));
        assert_eq!(differences(Some(&first), &third), ["eviction lfu -> s3-fifo", "ttl-jitter none -> 10%"]);
        let fourth = args(&["s", "--stale-while-revalidate", "5m", "--lease", "5s", "--refresh-ahead", "2s"]);
        let fourth = changed(Some(&third), "s", &fourth).expect("valid");
        assert_eq!(
            differences(Some(&third), &fourth),
            [
                "stale-while-revalidate none -> 5m",
                "lease none -> 5s",
                "refresh-ahead none -> 2s",
                "consistency strong (inherited) -> eventual"
            ]
        );
        assert_eq!(
            changed(Some(&fourth), "s", &args(&["s", "--stale-while-revalidate", "none"])).expect("valid"),
            third
        );
        assert_eq!(changed(None, "s", &args(&["s"])).expect_err("no match").exit, Exit::Usage);
        assert_eq!(changed(None, DEFAULT, &args(&["default"])).expect("no match needed").matches, None);
    }

    #[test]
    fn default_makes_a_setting_inherited_again() {
        let own = ["s", "--prefix", "s:", "--consistency", "eventual", "--eviction", "noeviction", "--tags", "s:*=s"];
        let own = changed(None, "s", &args(&own)).expect("valid");

        let reset = args(&[
            "s",
            "--consistency",
            "default",
            "--eviction",
            "default",
            "--evict",
            "default",
            "--tags",
            "default",
        ]);
        let plain = changed(None, "s", &args(&["s", "--prefix", "s:"])).expect("valid");
        assert_eq!(changed(Some(&own), "s", &reset).expect("valid"), plain);
        assert_eq!(reset_protections(&reset), [Protection::Consistency, Protection::Eviction, Protection::Tags]);
    }
}
