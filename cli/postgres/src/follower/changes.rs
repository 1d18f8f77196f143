//! Collects the tags and keys of changed rows. Whenever that is impossible or too costly, it notes the whole table.
//!
//! Memory is bounded whatever the size of a transaction: tags by the budget, and keys by the size of a batch.

use super::budget::TagBudget;
use crate::file::Table;
use crate::postgres::pgoutput::{Change, Relation, Value};
use dcache_protocol::names::{Filled, NameBatch, NameKind};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Instant;

/// The reason why a table's `all` is invalidated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The table has no templates.
    Configured,
    Truncated,
    TooManyTags,
    UnusableName,
    MissingValue,
    CacheFull,
}

/// The work that a stretch of the stream requires.
#[derive(Debug, Default)]
pub struct Work {
    pub batches: Vec<NameBatch>,
    /// The tables that have names in `batches`.
    pub changed: BTreeSet<usize>,
    /// The tables whose `all` must be invalidated.
    pub whole: BTreeMap<usize, Cause>,
}

pub struct Changes<'a> {
    tables: &'a [Table],
    /// The tables that each relation is or belongs to, by its OID.
    relations: HashMap<u32, Vec<Layout>>,
    budget: TagBudget,
    /// The collected tags of each table, and how many of them the budget has not counted yet.
    tags: BTreeMap<usize, (HashSet<String>, usize)>,
    uncounted_tags: usize,
    keys: NameBatch,
    work: Work,
}

/// The place of a table's columns in the rows of a relation.
struct Layout {
    table: usize,
    /// The position of each column that the templates use, or `None` if their old values are not all sent.
    positions: Option<Vec<usize>>,
}

impl Cause {
    pub fn describe(self) -> &'static str {
        match self {
            Cause::Configured => "it has no templates",
            Cause::Truncated => "it was truncated",
            Cause::TooManyTags => "the source has too many tags a minute; `keys` has no such limit",
            Cause::UnusableName => "a row's name is empty, too long or not UTF-8",
            Cause::MissingValue => "PostgreSQL does not send a value that a template needs",
            Cause::CacheFull => "the cache has no spare room for tags",
        }
    }
}

impl Work {
    pub fn is_empty(&self) -> bool {
        self.batches.is_empty() && self.whole.is_empty()
    }
}

impl<'a> Changes<'a> {
    pub fn new(tables: &'a [Table]) -> Changes<'a> {
        Changes {
            tables,
            relations: HashMap::new(),
            budget: TagBudget::default(),
            tags: BTreeMap::new(),
            uncounted_tags: 0,
            keys: NameBatch::default(),
            work: Work::default(),
        }
    }

    /// Records the layout of a relation that is, or belongs to, the `tables` with these indexes.
    pub fn define(&mut self, relation: &Relation, tables: &[usize]) {
        let position = |name: &String| relation.columns.iter().position(|it| it.name == *name && it.is_identity);
        let layout =
            |&table: &usize| Layout { table, positions: self.tables[table].columns.iter().map(position).collect() };

        let layouts: Vec<Layout> = tables.iter().map(layout).collect();
        match layouts.is_empty() {
            true => self.relations.remove(&relation.oid),
            false => self.relations.insert(relation.oid, layouts),
        };
    }

    /// Adds the names of the old and the new row. Returns whether the change belongs to one of the tables.
    pub fn add(&mut self, change: &Change<'_>) -> bool {
        let Some(layouts) = self.relations.get(&change.relation) else { return false };

        let wanted = layouts.iter().filter(|layout| !self.work.whole.contains_key(&layout.table));
        let names: Vec<_> = wanted.map(|layout| (layout.table, layout.names(self.tables, change))).collect();

        for (table, names) in names {
            if let Err(cause) = names.and_then(|names| self.add_names(table, names)) {
                self.add_whole(table, cause);
            }
        }
        true
    }

    pub fn truncate(&mut self, relation: u32) {
        let tables: Vec<usize> = self.relations.get(&relation).into_iter().flatten().map(|it| it.table).collect();

        for table in tables {
            self.add_whole(table, Cause::Truncated);
        }
    }

    /// Returns whether the names must be taken before the transaction has ended.
    pub fn is_full(&self) -> bool {
        self.keys.is_full()
    }

    /// Takes the collected names, and counts their tags against the budget.
    pub fn take(&mut self, now: Instant) -> Work {
        let mut work = std::mem::take(&mut self.work);
        let mut batch = std::mem::take(&mut self.keys);

        self.budget.expire(now);
        self.uncounted_tags = 0;

        for tag in std::mem::take(&mut self.tags).into_values().flat_map(|(tags, _)| tags) {
            if batch.is_full() {
                work.batches.push(std::mem::take(&mut batch));
            }
            self.budget.spend(&tag, now);
            batch.add(NameKind::Tag, tag);
        }

        work.batches.extend(Some(batch).filter(|batch| !batch.is_empty()));
        work
    }

    fn add_names(&mut self, table: usize, names: Vec<(NameKind, String)>) -> Result<(), Cause> {
        self.work.changed.insert(table);

        for (kind, name) in names {
            if kind != NameKind::Tag {
                self.keys.add(kind, name);
                continue;
            }

            let (tags, uncounted) = self.tags.entry(table).or_default();
            let is_counted = self.budget.has(&name);

            if tags.insert(name) && !is_counted {
                *uncounted += 1;
                self.uncounted_tags += 1;
            }
            if !is_counted && self.uncounted_tags > self.budget.left() {
                return Err(Cause::TooManyTags);
            }
        }
        Ok(())
    }

    fn add_whole(&mut self, table: usize, cause: Cause) {
        self.uncounted_tags -= self.tags.remove(&table).map_or(0, |(_, uncounted)| uncounted);
        self.work.whole.entry(table).or_insert(cause);
    }
}

impl Layout {
    /// Fills the templates from the old and the new row. A template with a NULL does not apply to that row.
    fn names(&self, tables: &[Table], change: &Change<'_>) -> Result<Vec<(NameKind, String)>, Cause> {
        let templates = &tables[self.table].templates;
        let positions = self.positions.as_ref().ok_or(Cause::MissingValue)?;
        if templates.is_empty() {
            return Err(Cause::Configured);
        }

        let mut names = Vec::new();
        for row in change.old.iter().chain(&change.new) {
            let text_of = |position: &usize| text_at(*position, row, change.old.as_deref());
            let values = positions.iter().map(text_of).collect::<Result<Vec<_>, _>>()?;

            for (_, template) in templates {
                match template.fill(|index| values[index]) {
                    Filled::Name(name) => names.push((template.kind(), name)),
                    Filled::Missing => {}
                    Filled::Unusable => return Err(Cause::UnusableName),
                }
            }
        }
        Ok(names)
    }
}

/// Returns a column's text, or `None` for NULL. An unchanged value is taken from the `old` row.
fn text_at<'a>(position: usize, row: &[Value<'a>], old: Option<&[Value<'a>]>) -> Result<Option<&'a str>, Cause> {
    let value = match row.get(position) {
        Some(Value::Unchanged) => old.and_then(|old| old.get(position)).filter(|value| **value != Value::Null),
        value => value,
    };

    match value {
        Some(Value::Text(bytes)) => std::str::from_utf8(bytes).map(Some).map_err(|_| Cause::UnusableName),
        Some(Value::Null) => Ok(None),
        Some(Value::Unchanged) | None => Err(Cause::MissingValue),
    }
}

#[cfg(test)]
mod tests {
    use super::super::budget::TAGS_PER_WINDOW;
    use super::*;
    use crate::postgres::pgoutput::Column;
    use dcache_protocol::control::InvalidateRequest;
    use std::time::Duration;

    fn tables() -> [Table; 1] {
        let mut table = Table { name: "t".parse().expect("valid"), columns: vec![], templates: vec![], all: vec![] };
        table.add_template(NameKind::Tag, "t:{a}").expect("valid");
        table.add_template(NameKind::Key, "{b}").expect("valid");
        [table]
    }

    fn changes(tables: &[Table], is_identity: bool) -> Changes<'_> {
        let columns = ["a", "b"].map(|name| Column { name: name.into(), is_identity }).into();
        let mut changes = Changes::new(tables);

        changes.define(&Relation { oid: 7, schema: "public".into(), name: "t".into(), columns }, &[0]);
        changes
    }

    /// Returns the names of one change, or the reason why it needs `all`.
    fn names(old: Option<[Value<'_>; 2]>, new: [Value<'_>; 2]) -> Result<String, Cause> {
        let tables = tables();
        let mut changes = changes(&tables, true);
        changes.add(&Change { relation: 7, old: old.map(Vec::from), new: Some(new.into()) });

        let mut work = changes.take(Instant::now());
        if let Some(cause) = work.whole.remove(&0) {
            return Err(cause);
        }
        let request = work.batches[0].take(&InvalidateRequest::default());
        Ok([request.tags, request.keys].concat().join(" "))
    }

    fn insert_rows(changes: &mut Changes<'_>, ids: std::ops::Range<usize>) {
        for id in ids.map(|id| id.to_string()) {
            changes.add(&Change { relation: 7, old: None, new: Some(vec![Value::Text(id.as_bytes()), Value::Null]) });
        }
    }

    #[test]
    fn old_and_new_rows_are_invalidated() {
        use Value::{Null, Text, Unchanged};

        assert_eq!(names(Some([Text(b"1"), Text(b"x")]), [Text(b"2"), Unchanged]), Ok("t:1 t:2 x".into()));
        assert_eq!(names(Some([Null, Null]), [Text(b"2"), Null]), Ok("t:2".into()));
        assert_eq!(names(None, [Text(b"2"), Unchanged]), Err(Cause::MissingValue));
        assert_eq!(names(None, [Text(b"2"), Text(b"")]), Err(Cause::UnusableName));
        assert_eq!(names(None, [Text(b"\xff"), Null]), Err(Cause::UnusableName));
    }

    #[test]
    fn column_outside_the_identity_invalidates_the_table() {
        let tables = tables();
        let mut changes = changes(&tables, false);

        insert_rows(&mut changes, 0..1);
        assert_eq!(changes.take(Instant::now()).whole, [(0, Cause::MissingValue)].into());
    }

    #[test]
    fn bulk_change_spends_no_budget() {
        let tables = tables();
        let mut changes = changes(&tables, true);
        let now = Instant::now();

        insert_rows(&mut changes, 0..TAGS_PER_WINDOW + 1);
        let work = changes.take(now);
        assert!(work.batches.is_empty() && work.whole[&0] == Cause::TooManyTags);

        insert_rows(&mut changes, 0..TAGS_PER_WINDOW);
        assert!(changes.take(now).whole.is_empty());
    }

    #[test]
    fn budget_counts_distinct_tags_for_a_minute() {
        let tables = tables();
        let mut changes = changes(&tables, true);
        let start = Instant::now();

        let mut needs_all = |ids, seconds| {
            insert_rows(&mut changes, ids);
            !changes.take(start + Duration::from_secs(seconds)).whole.is_empty()
        };
        assert!(!needs_all(0..TAGS_PER_WINDOW, 0));
        assert!(!needs_all(0..10, 30));
        assert!(needs_all(TAGS_PER_WINDOW..TAGS_PER_WINDOW + 1, 60));
        assert!(!needs_all(TAGS_PER_WINDOW..TAGS_PER_WINDOW + 1, 61));
    }
}
