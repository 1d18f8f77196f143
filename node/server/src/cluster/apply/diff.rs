//! Describes how the declarable objects of two versions of the metadata differ, without any secrets.

use super::stored_value;
use dcache_cluster::metadata::Metadata;
use dcache_cluster::metadata::users::{Account, find};
use dcache_protocol::NamespaceSpec;
use dcache_protocol::apply::{FieldChange, ObjectAction, ObjectChange, ObjectKind};
use dcache_protocol::namespace::NamespaceDeclaration;
use dcache_protocol::settings::{Setting, name_of};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// An object's formatted values, by field name.
type Fields = BTreeMap<String, String>;

/// Returns the objects that differ. `settings` supplies the names and defaults of all settings.
pub fn between(before: &Metadata, after: &Metadata, settings: &[Setting]) -> Vec<ObjectChange> {
    let mut changes = Vec::new();
    let mut compare = |object, name: &str, [old, new]: [Fields; 2]| {
        let action = match [before, after].map(|metadata| metadata.has_object(object, name)) {
            [false, true] => ObjectAction::Create,
            [true, false] => ObjectAction::Delete,
            _ if old == new => return,
            _ => ObjectAction::Update,
        };

        let field = |name: &String| FieldChange {
            name: name.clone(),
            before: old.get(name).cloned(),
            after: new.get(name).cloned(),
        };
        let fields = names(&old, &new).into_iter().map(field).filter(|field| field.before != field.after).collect();
        let name = if object == ObjectKind::Setting { name_of(name) } else { name };
        changes.push(ObjectChange { object, name: name.into(), action, fields });
    };

    for name in names(&before.namespaces, &after.namespaces) {
        let fields = |of: &Metadata| of.namespaces.get(name).map(namespace_fields).unwrap_or_default();
        compare(ObjectKind::Namespace, name, [before, after].map(fields));
    }

    for pattern in before.pin_rules.symmetric_difference(&after.pin_rules) {
        compare(ObjectKind::Pin, pattern, Default::default());
    }

    for name in names(&before.users, &after.users) {
        let old = find(&before.users, name);
        let known = old.as_ref().map(|account| &account.rules.passwords[..]).unwrap_or_default();
        let fields = |of: &Metadata| find(&of.users, name).map(|user| user_fields(&user, known)).unwrap_or_default();
        compare(ObjectKind::User, name, [before, after].map(fields));
    }

    for setting in settings {
        let fields = |of: &Metadata| Fields::from([("value".into(), stored_value(of, setting).into())]);
        compare(ObjectKind::Setting, setting.key(), [before, after].map(fields));
    }

    changes
}

fn names<'a, T>(old: &'a BTreeMap<String, T>, new: &'a BTreeMap<String, T>) -> BTreeSet<&'a String> {
    old.keys().chain(new.keys()).collect()
}

/// Formats a user. Passwords are only counted, and those that are not in `known` count as new.
fn user_fields(account: &Account, known: &[String]) -> Fields {
    let user = &account.rules;
    let passwords = match user.passwords.iter().filter(|hash| !known.contains(hash)).count() {
        0 => user.passwords.len().to_string(),
        new => format!("{} ({new} new)", user.passwords.len()),
    };
    let shown = user.shown();
    let rules = shown.split(' ').filter(|rule| !["on", "off", "sanitize-payload", "resetchannels"].contains(rule));
    Fields::from([
        ("enabled".into(), user.is_on.to_string()),
        ("passwords".into(), passwords),
        ("role".into(), account.role().to_string()),
        ("rules".into(), rules.collect::<Vec<_>>().join(" ")),
    ])
}

/// Formats a namespace's own settings as in its file.
fn namespace_fields(spec: &NamespaceSpec) -> Fields {
    let fields = NamespaceDeclaration::from_spec(spec).to_file_fields().unwrap_or_default();
    let text = |value: Value| value.as_str().map_or_else(|| value.to_string(), String::from);

    fields.into_iter().filter(|(name, _)| name != "name").map(|(name, value)| (name, text(value))).collect()
}
