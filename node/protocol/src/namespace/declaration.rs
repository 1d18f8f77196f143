//! Namespace declarations: the form in which a request or a file describes a namespace.
//!
//! A declaration has the fields of a [`NamespaceSpec`], and inherits the inheritable settings that it omits. A spec that
//! the API has returned is therefore a declaration too, and changes nothing if it is sent back.

use super::inheritance::{Inheritable, NamespaceSpecs, resolve, source_of};
use super::{DEFAULT, NamespaceSpec};
use crate::level::SAFE_DEFAULTS;
use crate::size::{format_exact_duration_ms, format_exact_size};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::{Map, Value};
use std::collections::BTreeSet;

/// A function that formats a number with its unit.
type WithUnit = fn(u64) -> String;

/// The fields whose name in a file differs from that in JSON. A file uses the names and units of the flags.
const FILE_FIELDS: [(&str, &str, Option<WithUnit>); 14] = [
    ("memoryMaxBytes", "memory-max", Some(format_exact_size)),
    ("memoryMinBytes", "memory-min", Some(format_exact_size)),
    ("defaultTtlMs", "default-ttl", Some(format_exact_duration_ms)),
    ("maxTtlMs", "max-ttl", Some(format_exact_duration_ms)),
    ("ttlJitterPercent", "ttl-jitter", Some(|percent| format!("{percent}%"))),
    ("graceMs", "stale-while-revalidate", Some(format_exact_duration_ms)),
    ("leaseMs", "lease", Some(format_exact_duration_ms)),
    ("aheadMs", "refresh-ahead", Some(format_exact_duration_ms)),
    ("fillsMs", "fill-guard", Some(format_exact_duration_ms)),
    ("settleMs", "source-lag", Some(format_exact_duration_ms)),
    ("maxStalenessMs", "max-staleness", Some(format_exact_duration_ms)),
    ("minInSync", "min-in-sync", None),
    ("strongRead", "strong-read", None),
    ("minorityWrites", "minority-writes", None),
];

/// The settings that an operator wants a namespace to have.
#[derive(Clone, Debug, Eq)]
pub struct NamespaceDeclaration {
    /// The settings. The values of those in `omitted` are ignored.
    pub spec: NamespaceSpec,
    /// The inheritable settings that are not stated.
    pub omitted: BTreeSet<Inheritable>,
}

impl NamespaceDeclaration {
    /// Returns the declaration of a new namespace that states nothing but its name.
    pub fn new(name: &str) -> NamespaceDeclaration {
        let spec = NamespaceSpec { name: name.into(), ..NamespaceSpec::default_namespace() };

        NamespaceDeclaration { spec, omitted: Inheritable::ALL.into() }
    }

    /// Returns the declaration that states the namespace's own settings.
    pub fn from_spec(spec: &NamespaceSpec) -> NamespaceDeclaration {
        let omitted = Inheritable::ALL.into_iter().filter(|setting| spec.inherits(*setting)).collect();

        NamespaceDeclaration { spec: NamespaceSpec { inherited: None, ..spec.clone() }, omitted }
    }

    /// Validates the stated settings. The error is a message for the operator.
    pub fn check(&self) -> Result<(), String> {
        merge(&NamespaceSpecs::new(), std::slice::from_ref(self), &[], SAFE_DEFAULTS)[&self.spec.name].check()
    }

    /// Returns the stated fields as an operator writes them in a file.
    pub fn to_file_fields(&self) -> serde_json::Result<Map<String, Value>> {
        let mut fields = self.to_fields()?;

        for (json_name, name, with_unit) in FILE_FIELDS {
            let Some(value) = fields.remove(json_name) else { continue };
            let text = with_unit.zip(value.as_u64()).map(|(with_unit, number)| with_unit(number));
            fields.insert(name.into(), text.map_or(value, Value::String));
        }
        Ok(fields)
    }

    /// Returns the stated fields.
    fn to_fields(&self) -> serde_json::Result<Map<String, Value>> {
        let mut fields: Map<String, Value> = serde_json::from_value(serde_json::to_value(&self.spec)?)?;
        for setting in &self.omitted {
            fields.remove(setting.name());
        }
        Ok(fields)
    }
}

/// Compares the values, and not whether they are stated. Earlier releases stored a declaration with its default values.
impl PartialEq for NamespaceDeclaration {
    fn eq(&self, other: &NamespaceDeclaration) -> bool {
        self.spec == other.spec
    }
}

impl Serialize for NamespaceDeclaration {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_fields().map_err(ser::Error::custom)?.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for NamespaceDeclaration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<NamespaceDeclaration, D::Error> {
        let fields = Map::deserialize(deserializer)?;
        let is_omitted = |setting: &Inheritable| fields.get(setting.name()).is_none_or(Value::is_null);
        let omitted = Inheritable::ALL.into_iter().filter(is_omitted).collect();

        let spec = serde_path_to_error::deserialize(Value::Object(fields)).map_err(de::Error::custom)?;
        Ok(NamespaceDeclaration { spec, omitted })
    }
}

/// Returns the namespaces of a cluster at protocol `level` after `declarations` are applied to `current`, and those named
/// in `deleted` are removed. The result has not been validated.
pub fn merge(
    current: &NamespaceSpecs,
    declarations: &[NamespaceDeclaration],
    deleted: &[String],
    level: u16,
) -> NamespaceSpecs {
    let mut specs = current.clone();
    specs.retain(|name, _| !deleted.contains(name));

    for NamespaceDeclaration { spec, omitted } in declarations {
        let mut inherited = omitted | &spec.inherited.clone().unwrap_or_default();

        // A request cannot state the persistence that Redis's `save ""` gives.
        if current.get(&spec.name).is_some_and(|it| it.persist.is_none() && !it.inherits(Inheritable::Persist)) {
            inherited.remove(&Inheritable::Persist);
        }
        specs.insert(spec.name.clone(), NamespaceSpec { inherited: Some(inherited), ..spec.clone() });
    }

    let is_stated = |name: &str, setting| {
        declarations.iter().any(|declared| declared.spec.name == name && !declared.omitted.contains(&setting))
    };
    if level >= SAFE_DEFAULTS {
        resolve(&mut specs, &NamespaceSpec::initial(), is_stated);
        return specs;
    }

    // The previous release has no inheritance, apart from the persistence of `default`, so the values are copied once.
    resolve(&mut specs, &NamespaceSpec::default_namespace(), is_stated);
    let resolved = specs.clone();

    for spec in specs.values_mut().filter(|spec| spec.inherited.is_some()) {
        let source = source_of(&resolved, spec, Inheritable::Persist);
        if spec.inherits(Inheritable::Persist) && source.is_none_or(|source| source.name == DEFAULT) {
            spec.persist = None;
        }
        spec.inherited = None;
    }
    specs
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::{Consistency, Eviction, LEVEL};
    use serde_json::json;

    /// Returns the namespaces of a new cluster with the declarations in `json`.
    pub fn declared(json: Value) -> NamespaceSpecs {
        changed(&[(DEFAULT.into(), NamespaceSpec::initial())].into(), json)
    }

    pub fn changed(specs: &NamespaceSpecs, json: Value) -> NamespaceSpecs {
        merge(specs, &serde_json::from_value::<Vec<_>>(json).expect("valid"), &[], LEVEL)
    }

    /// Returns namespaces as an earlier release stored them.
    pub fn stored(json: Value) -> NamespaceSpecs {
        let specs: Vec<NamespaceSpec> = serde_json::from_value(json).expect("valid");
        specs.into_iter().map(|spec| (spec.name.clone(), spec)).collect()
    }

    fn shop() -> NamespaceSpecs {
        declared(json!([
            {"name": "default", "eviction": "none", "evict": "expiring", "tags": ["a:*=a"]},
            {"name": "shop", "match": {"prefix": "shop:"}, "evict": "all", "tags": [], "reads": "any"},
        ]))
    }

    #[test]
    fn returned_spec_changes_nothing() {
        let specs = shop();
        assert_eq!(changed(&specs, json!(specs.values().collect::<Vec<_>>())), specs);

        let own: Vec<_> = specs.values().map(NamespaceDeclaration::from_spec).collect();
        assert_eq!(changed(&specs, json!(own)), specs);
    }

    #[test]
    fn returned_spec_keeps_having_no_persistence() {
        let mut default = NamespaceSpec { persist: None, ..NamespaceSpec::initial() };
        default.make_own(Inheritable::Persist);
        let specs = [(DEFAULT.into(), default.clone())].into();

        assert_eq!(changed(&specs, json!([default])), specs);
    }

    #[test]
    fn edited_inherited_value_takes_effect() {
        let specs = shop();
        let edited = NamespaceSpec { eviction: Eviction::Lfu, ..specs["shop"].clone() };

        let after = &changed(&specs, json!([edited]))["shop"];
        assert_eq!((after.eviction, after.inherits(Inheritable::Eviction)), (Eviction::Lfu, false));
    }

    #[test]
    fn mixed_cluster_gets_specs_without_inheritance() {
        let specs = stored(json!([{"name": "default", "eviction": "none", "persist": "15m"}]));
        let declaration = serde_json::from_value(json!({"name": "a", "match": {"prefix": "a:"}})).expect("valid");

        let after = &merge(&specs, &[declaration], &[], SAFE_DEFAULTS - 1)["a"];
        assert_eq!((after.eviction, after.consistency, after.persist), (Eviction::None, Consistency::Eventual, None));
        assert!(after.level() < SAFE_DEFAULTS);
    }

    #[test]
    fn invalid_field_is_named() {
        let error = serde_json::from_value::<NamespaceDeclaration>(json!({"name": "a", "maxTtlMs": "1h"}));
        assert!(error.expect_err("not a number").to_string().starts_with("maxTtlMs: invalid type"));
    }
}
