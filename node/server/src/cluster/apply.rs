//! Plans `dcache apply`: turns a declaration into one metadata command.
//!
//! The command is tried on a copy of the metadata. A dry run therefore fails in the same cases as a real run, and the
//! diff describes the command's actual effect.

mod diff;
mod users;

use crate::cluster::namespaces::preview;
use dcache_cluster::metadata::{ChangeRefused, ChangeSet, Command, Metadata, PinRuleChange};
use dcache_core::Node;
use dcache_protocol::apply::{ApplyRequest, ApplyResult, ObjectKind};
use dcache_protocol::encoding::to_hex;
use dcache_protocol::namespace::{is_name, merge};
use dcache_protocol::settings::Setting;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

/// A command that makes the metadata match a declaration.
pub struct Plan {
    pub command: Command,
    /// The metadata after the command.
    pub after: Metadata,
    /// A description of the command's effect.
    pub result: ApplyResult,
}

/// Plans the change that makes `metadata` match `request`. `by` is the caller.
pub fn plan(core: &Node, metadata: &Metadata, request: &ApplyRequest, by: &str) -> Result<Plan, ChangeRefused> {
    let settings = core.settings().items;
    let mut remarks = Vec::new();
    let set = change_set(core, metadata, request, &settings, &mut remarks).map_err(ChangeRefused::Invalid)?;
    let command = Command::Apply { set: Box::new(ChangeSet { by: by.into(), ..set }) };

    let after = preview(metadata, &command, core.config().id)?;
    let changes = diff::between(metadata, &after, &settings);

    // Plan IDs are compared only between a dry run and the request that follows it, so the hash need not be stable.
    let mut hasher = DefaultHasher::new();
    format!("{changes:?}").hash(&mut hasher);
    let plan = to_hex(&hasher.finish().to_be_bytes());
    let risks = users::risks(metadata, &after);
    let result = ApplyResult { plan, changes, risks, remarks, ..ApplyResult::default() };
    Ok(Plan { command, after, result })
}

/// Returns a warning for each stored number that the node has clamped to its setting's range.
pub fn clamped_settings(core: &Node, metadata: &Metadata) -> Vec<String> {
    let warning = |setting: &Setting| {
        let stored: i64 = metadata.settings.get(setting.key())?.parse().ok()?;
        let limit: i64 = setting.value.parse().ok()?;
        (stored != limit).then(|| format!("{} is limited to {limit}; {stored} is out of range", setting.name))
    };
    core.settings().items.iter().filter_map(warning).collect()
}

fn change_set(
    core: &Node,
    metadata: &Metadata,
    request: &ApplyRequest,
    settings: &[Setting],
    remarks: &mut Vec<String>,
) -> Result<ChangeSet, String> {
    if !is_name(&request.owner) {
        return Err(format!("invalid owner {:?}: must be 1 to 64 letters, digits, '-', '_' or '.'", request.owner));
    }

    let mut set = ChangeSet { owner: request.owner.clone(), ..ChangeSet::default() };
    let mut declared = BTreeSet::new();
    for declaration in &request.namespaces {
        let name = &declaration.spec.name;
        if !declared.insert((ObjectKind::Namespace, name)) {
            return Err(format!("namespace {name} is declared twice"));
        }
    }

    if let Some(patterns) = &request.pin_rules {
        set.pin_rules = PinRuleChange::between(&metadata.pin_rules, &patterns.iter().cloned().collect());
    }

    for (name, user) in &request.users {
        declared.insert((ObjectKind::User, name));
        users::plan(metadata, name, user, &mut set).map_err(|why| format!("user {name}: {why}"))?;
    }

    let typed = request.settings.iter().map(|(name, value)| (name.clone(), Some(value.clone()))).collect();
    let values = core.understood(&typed)?;
    for setting in settings {
        let Some((key, value)) = values.get_key_value(setting.key()) else { continue };
        declared.insert((ObjectKind::Setting, key));
        if value.as_deref() != Some(stored_value(metadata, setting)) {
            set.settings.insert(key.clone(), value.clone());
        }
    }

    for (kind, owners) in &metadata.owners {
        for (name, owner) in owners {
            match (declared.contains(&(*kind, name)), *owner == request.owner) {
                (true, false) => {
                    remarks.push(format!("{} {name} belongs to owner {owner}, which may prune it", kind.name()))
                }
                (false, true) if request.prune => match kind {
                    ObjectKind::Namespace => set.deleted_namespaces.push(name.clone()),
                    ObjectKind::User => set.deleted_users.push(name.clone()),
                    ObjectKind::Setting => _ = set.settings.insert(name.clone(), None),
                    ObjectKind::Pin => {}
                },
                _ => {}
            }
        }
    }

    let merged = merge(&metadata.namespaces, &request.namespaces, &set.deleted_namespaces, metadata.level);
    let specs = request.namespaces.iter().map(|declaration| &merged[&declaration.spec.name]);
    set.namespaces = specs.filter(|spec| metadata.namespaces.get(&spec.name) != Some(spec)).cloned().collect();

    Ok(set)
}

/// Returns a setting as it was written. The value in effect may be clamped or reordered, and would look like drift.
fn stored_value<'a>(metadata: &'a Metadata, setting: &'a Setting) -> &'a str {
    metadata.settings.get(setting.key()).unwrap_or(&setting.default)
}
