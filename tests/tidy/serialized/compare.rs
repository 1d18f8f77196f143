//! Compares the golden shapes with the current ones, following types across renames.

use super::shape::{Entry, Shape};

/// Differences from the golden file, one message each.
#[derive(Debug, Default, PartialEq)]
pub struct Changes {
    /// Names that were removed or whose format changed.
    pub breaking: Vec<String>,
    /// New types, names and compatible attributes.
    pub added: Vec<String>,
}

/// Pairs each golden shape with a current one and returns their differences.
pub fn compare(golden: &[Shape], current: &[Shape]) -> Changes {
    let is_gone = |old: &Shape| !current.iter().any(|new| same_label(old, new));
    let is_new = |new: &Shape| !golden.iter().any(|old| same_label(old, new));
    // From the most to the least certain. Two types that exchange their shapes do not count as renamed.
    let rules: [Rule<'_>; 5] = [
        &|old, new| same_label(old, new) && diff(old, new).breaking.is_empty(),
        &|old, new| old.members.keys().eq(new.members.keys()) && is_same(old, new) && (is_gone(old) || is_new(new)),
        &same_label,
        &|old, new| is_new(new) && diff(old, new).breaking.is_empty(),
        &|old, new| is_new(new) && old.members.keys().any(|name| new.members.contains_key(name)),
    ];

    let mut changes = Changes::default();
    let (mut golden, mut current) = (Vec::from_iter(golden), Vec::from_iter(current));
    for rule in rules {
        golden.retain(|old| {
            let candidates = current.iter().enumerate().filter(|(_, new)| rule(old, new));
            let closest = candidates
                .map(|(index, new)| (index, diff(old, new)))
                .min_by_key(|(_, diff)| diff.breaking.len() + diff.added.len());
            let Some((index, diff)) = closest else { return true };
            current.remove(index);
            changes.breaking.extend(diff.breaking);
            changes.added.extend(diff.added);
            false
        });
    }
    changes.breaking.extend(golden.iter().map(|old| format!("{}: no type has this shape now", old.container.label)));
    changes.added.extend(current.iter().map(|new| format!("{}: new type", new.container.label)));
    changes
}

/// A test of whether a golden shape and a current shape describe the same type.
type Rule<'a> = &'a dyn Fn(&Shape, &Shape) -> bool;

fn same_label(old: &Shape, new: &Shape) -> bool {
    old.container.label == new.container.label
}

fn is_same(old: &Shape, new: &Shape) -> bool {
    diff(old, new) == Changes::default()
}

/// Returns the differences between two versions of one type.
fn diff(old: &Shape, new: &Shape) -> Changes {
    let mut changes = Changes::default();
    let mut title = new.container.label.clone();
    if !same_label(old, new) {
        title += &format!(" (was {})", old.container.label);
    }
    diff_entry(&title, &old.container, &new.container, &mut changes);

    let has_label = |shape: &Shape, label: &str| shape.members.values().any(|entry| entry.label == label);
    for (name, before) in &old.members {
        let Some(after) = new.members.get(name) else {
            changes.breaking.push(format!("{title}: `{name}` ({}) is no longer serialized", before.label));
            continue;
        };
        diff_entry(&format!("{title}: `{name}`"), before, after, &mut changes);
        // Swapping two names leaves the shape intact, so only the labels reveal it.
        if before.label != after.label && has_label(old, &after.label) && has_label(new, &before.label) {
            changes.breaking.push(format!("{title}: `{name}` moved from {} to {}", before.label, after.label));
        }
    }
    let added = new.members.keys().filter(|name| !old.members.contains_key(*name));
    changes.added.extend(added.map(|name| format!("{title}: `{name}` is new")));
    changes
}

fn diff_entry(title: &str, old: &Entry, new: &Entry, changes: &mut Changes) {
    if old.kind == new.kind && old.attributes == new.attributes {
        return;
    }
    // These attributes neither change the output nor reject input that was valid before.
    let is_harmless = |attribute: &String| {
        attribute.starts_with("alias=")
            || ["default", "default=custom", "serialize", "deserialize"].contains(&attribute.as_str())
    };
    let is_compatible = old.kind == new.kind
        && old.attributes.is_subset(&new.attributes)
        && new.attributes.difference(&old.attributes).all(is_harmless);
    let list = if is_compatible { &mut changes.added } else { &mut changes.breaking };
    list.push(format!("{title} changed from `{}` to `{}`", old.format(), new.format()));
}
