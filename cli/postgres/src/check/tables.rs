//! Checks that the publication sends every change of the source's tables, with the old values that the templates need.

use super::{FoundTable, Problem, Server};
use crate::file::{Source, Table};
use crate::postgres::{Connection, escape_literal};
use dcache_app::error::{Result, nearest};
use serde::Deserialize;

/// The first version in which a publication can have whole schemas, row filters and column lists.
const FILTERS_VERSION: u32 = 15_0000;

/// The first version in which updates fail if the replica identity has a generated column that is not published.
const GENERATED_VERSION: u32 = 18_0000;

/// The catalog's entries for a source.
pub struct Catalog {
    /// The publication's name, quoted if necessary.
    publication_name: String,
    publication: Option<Publication>,
    /// Each table that exists, followed by its partitions and the tables that inherit from it.
    relations: Vec<Relation>,
}

#[derive(Deserialize)]
struct Publication {
    oid: u32,
    /// The versions of its catalog rows. They reveal a change even if it has been reverted.
    versions: String,
    has_all_operations: bool,
    is_via_root: bool,
}

#[derive(Deserialize)]
struct Relation {
    /// The index of the source's table that this is, or belongs to.
    table: usize,
    oid: u32,
    /// The qualified name, quoted if necessary.
    name: String,
    kind: RelationKind,
    /// Whether the publication includes a table of which this is a partition.
    has_published_parent: bool,
    has_full_identity: bool,
    /// Whether updates of the published table fail with `REPLICA IDENTITY FULL`, because a column is not sent.
    forbids_full_identity: bool,
    is_logged: bool,
    /// The number of its file, which `TRUNCATE` replaces.
    file: u32,
    columns: Vec<Column>,
    is_published: bool,
    has_row_filter: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
enum RelationKind {
    #[serde(rename = "r")]
    Plain,
    #[serde(rename = "p")]
    Partitioned,
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
struct Column {
    name: String,
    is_generated: bool,
    is_identity: bool,
    /// Whether the publication's column list omits it.
    is_left_out: bool,
}

impl Relation {
    /// Returns whether updates still work once the table is published, after the fixes that have statements.
    fn can_be_published(&self) -> bool {
        let has_usable_identity = !self.has_full_identity && self.columns.iter().any(|column| column.is_identity);

        match self.kind {
            RelationKind::Plain => has_usable_identity || !self.forbids_full_identity,
            RelationKind::Partitioned => true,
            RelationKind::Other => false,
        }
    }
}

impl Catalog {
    pub async fn read(source: &Source, connection: &mut Connection, server: &Server) -> Result<Catalog> {
        let name = escape_literal(&source.publication);

        Ok(Catalog {
            publication_name: connection.value(&format!("SELECT quote_ident({name})")).await?,
            publication: connection.rows(&publication_query(&name, server)).await?.pop(),
            relations: connection.rows(&relations_query(&name, &source.tables, server)).await?,
        })
    }

    /// Returns the publication's OID, or 0 if it does not exist.
    pub fn publication_oid(&self) -> u32 {
        self.publication.as_ref().map_or(0, |publication| publication.oid)
    }

    pub fn found(&self, table: usize) -> Option<FoundTable> {
        let family = self.family(table);
        let root = family.first()?;

        Some(FoundTable { oid: root.oid, has_children: root.kind == RelationKind::Partitioned || family.len() > 1 })
    }

    /// Returns the facts whose change can hide row changes.
    pub fn facts(&self) -> Vec<String> {
        let mut facts: Vec<String> = self.publication.iter().map(|publication| publication.versions.clone()).collect();

        for family in self.families() {
            facts.push(family[0].oid.to_string());

            // Such a publication leaves out the `TRUNCATE` of a single partition.
            if self.is_via_root(&family[0]) {
                facts.extend(family.iter().map(|relation| relation.file.to_string()));
            }
        }
        facts
    }

    /// Returns the problems, in the order in which their fixes are safe to apply.
    pub fn problems(&self, source: &Source) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (index, table) in source.tables.iter().enumerate() {
            problems.extend(self.check_table(table, self.family(index)));
        }

        let name = &self.publication_name;
        let tables = || self.families().filter(|family| family.iter().all(Relation::can_be_published));

        let Some(publication) = &self.publication else {
            let roots: Vec<&str> = tables().map(|family| family[0].name.as_str()).collect();
            let list = if roots.is_empty() { String::new() } else { format!(" FOR TABLE {}", roots.join(", ")) };

            let problem = Problem::fatal(format!("the publication {name} does not exist"));
            problems.push(problem.sql(format!("CREATE PUBLICATION {name}{list};")));
            return problems;
        };

        if !publication.has_all_operations {
            let fix = format!("ALTER PUBLICATION {name} SET (publish = 'insert, update, delete, truncate');");
            problems.push(Problem::error(format!("the publication {name} leaves out some operations")).sql(fix));
        }

        problems.extend(tables().filter_map(|family| self.check_published(&source.tables[family[0].table], family)));
        problems
    }

    fn families(&self) -> impl Iterator<Item = &[Relation]> {
        self.relations.chunk_by(|one, other| one.table == other.table)
    }

    fn family(&self, table: usize) -> &[Relation] {
        self.families().find(|family| family[0].table == table).unwrap_or_default()
    }

    /// Returns whether the changes of the partitions are sent as those of `root`.
    fn is_via_root(&self, root: &Relation) -> bool {
        root.kind == RelationKind::Partitioned && self.publication.as_ref().is_some_and(|it| it.is_via_root)
    }

    fn check_table(&self, table: &Table, family: &[Relation]) -> Vec<Problem> {
        let Some(root) = family.first() else {
            let name = &table.name;
            return vec![Problem::error(format!(
                "the table {name} does not exist; correct its name, or the URL's database"
            ))];
        };

        if let Some(Relation { name, .. }) = family.iter().find(|relation| relation.kind == RelationKind::Other) {
            let advice = "list the tables that it reads instead";
            return vec![Problem::error(format!("{name} is not an ordinary table, so it sends no changes; {advice}"))];
        }

        let mut problems: Vec<Problem> = table.columns.iter().filter_map(|column| check_column(root, column)).collect();

        for Column { name, .. } in &root.columns {
            if let Some((text, _)) = table.templates.iter().find(|(text, _)| is_escaped(name, text)) {
                problems.push(Problem::warning(format!(
                    "{text} has literal braces; for the column's value, write {{{name}}}"
                )));
            }
        }

        for Relation { name, .. } in family.iter().filter(|relation| !relation.is_logged) {
            let problem = Problem::error(format!("{name} is unlogged, so it sends no changes"));
            problems.push(problem.sql(format!("ALTER TABLE {name} SET LOGGED;")));
        }

        problems.extend(self.check_identity(table, family));
        problems
    }

    fn check_identity(&self, table: &Table, family: &[Relation]) -> Option<Problem> {
        let root = &family[0];
        let sends_rows =
            |it: &&Relation| it.kind == RelationKind::Plain || (it.oid == root.oid && self.is_via_root(root));
        let mut problem: Option<Problem> = None;

        for relation in family.iter().filter(sends_rows) {
            let is_unsent = |it: &&Column| !it.is_identity && !it.is_generated && table.columns.contains(&it.name);
            let name = &relation.name;

            let message = if !relation.columns.iter().any(|column| column.is_identity) {
                format!(
                    "{name} has no replica identity, so publishing it makes its updates fail; it needs a primary key that is not deferrable, or another identity"
                )
            } else if let Some(Column { name: column, .. }) = relation.columns.iter().find(is_unsent) {
                format!("the column {column} is outside the replica identity of {name}, so its old value is not sent")
            } else if !relation.can_be_published() {
                format!("publishing {name} makes its updates fail")
            } else {
                continue;
            };

            if relation.forbids_full_identity {
                return Some(Problem::error(format!(
                    "{message}; REPLICA IDENTITY FULL does not work with a column list or unpublished generated columns, \
                     so use REPLICA IDENTITY USING INDEX, with a unique index that has the templates' columns"
                )));
            }

            let first = problem.unwrap_or_else(|| Problem::error(message));
            problem = Some(first.sql(format!("ALTER TABLE {name} REPLICA IDENTITY FULL;")));
        }
        problem
    }

    fn check_published(&self, table: &Table, family: &[Relation]) -> Option<Problem> {
        let publication = &self.publication_name;
        let root = &family[0];
        let senders: Vec<&Relation> = match self.is_via_root(root) {
            true => vec![root],
            false => family.iter().filter(|relation| relation.kind == RelationKind::Plain).collect(),
        };

        if root.has_published_parent && self.publication.as_ref().is_some_and(|it| it.is_via_root) {
            let message = format!("the publication {publication} sends the changes of {} as its parent's", root.name);
            let fix = format!("ALTER PUBLICATION {publication} SET (publish_via_partition_root = false);");
            return Some(Problem::error(message).sql(fix));
        }

        if let Some(missing) = senders.iter().find(|relation| !relation.is_published) {
            let name = if root.kind == RelationKind::Partitioned { &root.name } else { &missing.name };
            let problem = Problem::error(format!("the publication {publication} does not include {name}"));
            return Some(problem.sql(format!("ALTER PUBLICATION {publication} ADD TABLE {name};")));
        }

        let is_lacking = |column: &Column| column.is_left_out && table.columns.contains(&column.name);
        let is_partial = |relation: &&Relation| relation.has_row_filter || relation.columns.iter().any(is_lacking);
        let name = &senders.into_iter().find(is_partial)?.name;

        let problem = Problem::error(format!("the publication {publication} leaves out rows or columns of {name}"));
        let [drop, add] = ["DROP", "ADD"].map(|verb| format!("ALTER PUBLICATION {publication} {verb} TABLE {name};"));
        Some(problem.sql(drop).sql(add))
    }
}

/// Returns whether `template` has `{{column}}`, which is how other tools write a placeholder.
fn is_escaped(column: &str, template: &str) -> bool {
    let unescaped = template.replace(&["{{{", column, "}}}"].concat(), "");
    unescaped.contains(&["{{", column, "}}"].concat())
}

fn check_column(root: &Relation, name: &str) -> Option<Problem> {
    let table = &root.name;

    let Some(column) = root.columns.iter().find(|column| column.name == name) else {
        let known: Vec<&str> = root.columns.iter().map(|column| column.name.as_str()).collect();
        let advice = match nearest(name, &known).first() {
            Some(near) => format!("did you mean {{{near}}}?"),
            None => format!("its columns are {}", known.join(", ")),
        };
        return Some(Problem::error(format!("a template uses {{{name}}}, but {table} has no such column; {advice}")));
    };

    let advice = "use the columns that it is computed from";
    column
        .is_generated
        .then(|| Problem::error(format!("the column {name} of {table} is generated, so it is not sent; {advice}")))
}

fn publication_query(name: &str, server: &Server) -> String {
    let schemas = match server.version >= FILTERS_VERSION {
        true => "UNION ALL SELECT oid, xmin FROM pg_publication_namespace WHERE pnpubid = p.oid",
        false => "",
    };

    format!(
        "SELECT oid::int8, pubinsert AND pubupdate AND pubdelete AND pubtruncate AS has_all_operations,
            pubviaroot AS is_via_root,
            (SELECT string_agg(id || ':' || version, ',' ORDER BY id) FROM (
                SELECT p.oid, p.xmin UNION ALL SELECT oid, xmin FROM pg_publication_rel WHERE prpubid = p.oid {schemas}
            ) member (id, version)) AS versions
        FROM pg_publication p WHERE pubname = {name}"
    )
}

fn relations_query(publication: &str, tables: &[Table], server: &Server) -> String {
    let mut wanted = Vec::new();
    for (index, table) in tables.iter().enumerate() {
        for (rank, [schema, name]) in table.name.spellings.iter().enumerate() {
            wanted.push(format!("({index}, {rank}, {}, {})", escape_literal(schema), escape_literal(name)));
        }
    }
    let wanted = wanted.join(", ");

    let [schemas, filter, list] = match server.version >= FILTERS_VERSION {
        true => ["SELECT pnnspid FROM pg_publication_namespace WHERE pnpubid = p.oid", "prqual", "prattrs::int2[]"],
        false => ["0", "NULL", "NULL::int2[]"],
    };
    let unsent_generated = match server.version >= GENERATED_VERSION {
        true => "attgenerated = 'v' OR (attgenerated = 's' AND p.pubgencols IS DISTINCT FROM 's')",
        false => "false",
    };

    // The view `pg_publication_tables` would wait for every exclusive lock on a published table.
    format!(
        "WITH RECURSIVE wanted (place, rank, schema, name) AS (VALUES {wanted}),
        family (place, oid, is_root) AS (
            (SELECT DISTINCT ON (place) place, c.oid, true FROM wanted
                JOIN pg_namespace n ON nspname = schema JOIN pg_class c ON relnamespace = n.oid AND relname = name
                ORDER BY place, rank)
            UNION SELECT place, inhrelid, false FROM family JOIN pg_inherits ON inhparent = family.oid
        )
        SELECT place AS table, c.oid::int8, format('%I.%I', nspname, relname) AS name, relkind AS kind,
            relpersistence = 'p' AS is_logged, relfilenode::int8 AS file, relreplident = 'f' AS has_full_identity,
            cardinality(published.line) > 0 AS is_published, c.oid <> ANY (published.line) AS has_published_parent,
            {filter} IS NOT NULL AS has_row_filter,
            EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = c.oid AND {list} IS NOT NULL)
                OR EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND NOT attisdropped AND ({unsent_generated}))
                AS forbids_full_identity,
            ARRAY(SELECT json_build_object('name', attname, 'is_generated', attgenerated <> '',
                    'is_left_out', coalesce(attnum <> ALL ({list}), false),
                    'is_identity', relreplident = 'f' OR EXISTS (
                        SELECT FROM pg_index WHERE indrelid = c.oid AND indisvalid AND indimmediate
                            AND CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END
                            AND attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1])))
                FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum) AS columns
        FROM family JOIN pg_class c USING (oid) JOIN pg_namespace n ON n.oid = relnamespace
            LEFT JOIN pg_publication p ON pubname = {publication}
            LEFT JOIN pg_publication_rel ON prpubid = p.oid AND prrelid = c.oid,
            LATERAL (SELECT ARRAY(SELECT a.oid FROM pg_class a
                WHERE a.oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(c.oid)) || c.oid)
                    AND (p.puballtables OR a.relnamespace IN ({schemas})
                        OR EXISTS (SELECT FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = a.oid))) AS line
            ) published
        ORDER BY place, is_root DESC, c.oid"
    )
}
