//! `atoll.layout_advice`: the global indexes and co-locations that would let statements involve fewer groups.
//!
//! The advice follows from the catalog and the counts of index scans. Those do not tell equalities from ranges, so
//! indexes on times and indexes whose scans return many rows are left out.

use super::table::{Context, Declaration, async_table, t};
use crate::rows::number;
use crate::system::counters::total;
use atoll_model::{Catalog, ColumnId, ForeignKey, Fragmentation, IndexId, Row, Table};
use atoll_ports::counters::{Counts, Event, Subject};
use atoll_sql::syntax::{build, quote_identifier};
use futures::FutureExt as _;

/// The number of lookups or writes from which a table's use is considered known.
const MIN_USES: u64 = 20;

/// The mean number of rows above which a lookup needs most groups anyway.
const MAX_ROWS_PER_LOOKUP: u64 = 20;

/// A change that would help a table.
#[derive(Clone, Copy)]
enum Advice<'a> {
    /// `None` stands for the primary key.
    GlobalIndex {
        index: Option<IndexId>,
        is_unique: bool,
    },
    CoLocation {
        parent: &'a Table,
        column: ColumnId,
    },
}

/// How an index has been used.
struct IndexUse {
    lookups: u64,
    rows: u64,
}

/// How a table has been used.
struct TableUse<'a> {
    /// The inserted and deleted rows, each of which would also change a global index.
    writes: u64,
    index: &'a dyn Fn(Option<IndexId>) -> IndexUse,
}

pub(super) fn definition() -> Declaration {
    async_table("layout_advice", "table_name:text reason:text lookups:int8 command:text", |cx| rows(cx).boxed())
}

async fn rows(cx: Context<'_>) -> Vec<Row> {
    let monitor = cx.cluster.monitor();
    let reports = monitor.counters().await;
    let counts = |subject: Subject| total(&reports, subject).map(|sum| sum.counts).unwrap_or_default();
    let mut rows = Vec::new();
    for table in cx.tables() {
        let index = |index: Option<IndexId>| index_use(table, index, &counts(Subject::Index(table.id, index)));
        let written = counts(Subject::Table(table.id));
        let usage = TableUse { writes: written.get(Event::Insert) + written.get(Event::Delete), index: &index };
        for (advice, lookups) in advise(cx.catalog, table, &usage) {
            let [reason, command] = describe(&cx, table, advice);
            rows.push(vec![t(cx.catalog.display_name(&table.name)), t(reason), number(lookups), t(command)]);
        }
    }
    rows
}

/// A lookup in a secondary index counts as a scan of each fragment.
fn index_use(table: &Table, index: Option<IndexId>, counts: &Counts) -> IndexUse {
    let scans_per_lookup = if index.is_some() { table.fragments.len().max(1) as u64 } else { 1 };
    IndexUse { lookups: counts.get(Event::Scan) / scans_per_lookup, rows: counts.get(Event::Fetch) }
}

/// Returns the advice for a table, each with the number of lookups that it would have helped.
fn advise<'a>(catalog: &'a Catalog, table: &Table, usage: &TableUse<'_>) -> Vec<(Advice<'a>, u64)> {
    let co_locations = table.foreign_keys.iter().filter_map(|key| co_location(catalog, table, key, usage));
    // It changes the shard key, and thus the indexes that lack it.
    if let Some(best) = co_locations.max_by_key(|(_, lookups)| *lookups) {
        return vec![best];
    }
    let indexes = table.declared_indexes().filter(|index| index.global_parameter() != Some(false));
    let indexes = indexes.map(|index| (Some(index.id), index.unique, index.columns.first()));
    let mut advice = vec![];
    for (index, is_unique, first_column) in std::iter::once((None, true, None)).chain(indexes) {
        let IndexUse { lookups, rows } = (usage.index)(index);
        let is_worthwhile = if is_unique {
            lookups + usage.writes >= MIN_USES
        } else {
            lookups >= MIN_USES.max(usage.writes)
                && rows <= lookups * MAX_ROWS_PER_LOOKUP
                && !first_column.is_some_and(|column| is_time(table, *column))
        };
        if is_worthwhile && catalog.lacks_global_index(table, index) {
            advice.push((Advice::GlobalIndex { index, is_unique }, lookups));
        }
    }
    advice
}

/// Advises to store a table with the sharded parent of a foreign key that has more lookups than the primary key.
fn co_location<'a>(
    catalog: &'a Catalog,
    table: &Table,
    key: &ForeignKey,
    usage: &TableUse<'_>,
) -> Option<(Advice<'a>, u64)> {
    let [column] = key.columns[..] else { return None };
    let parent: &Table = catalog.tables().get(&key.parent)?;
    let placement = catalog.placement();
    let is_parent_suitable = parent.id != table.id
        && parent.name.schema() == table.name.schema()
        && parent.fragments.len() > 1
        && parent.fragmentation == Fragmentation::Hash(key.parent_columns.clone())
        && placement.is_default_table(parent);
    let is_table_free = matches!(&table.fragmentation, Fragmentation::Hash(own) if *own == table.key && *own != [column])
        && !placement.has_declared_fragments(table)
        && placement.is_default_table(table);
    let indexes = table.declared_indexes().filter(|index| index.columns.first() == Some(&column));
    let lookups: u64 = indexes.map(|index| (usage.index)(Some(index.id)).lookups).sum();
    let is_worthwhile = lookups >= MIN_USES && lookups > (usage.index)(None).lookups;
    (is_parent_suitable && is_table_free && is_worthwhile).then_some((Advice::CoLocation { parent, column }, lookups))
}

fn is_time(table: &Table, column: ColumnId) -> bool {
    table.position(column).is_some_and(|position| table.columns[position].ty.is_date_or_timestamp())
}

/// Returns the reason and the command.
fn describe(cx: &Context<'_>, table: &Table, advice: Advice<'_>) -> [String; 2] {
    match advice {
        Advice::GlobalIndex { index, is_unique } => {
            let name = table.declared_index_name(index).unwrap_or_default();
            let users = if is_unique { "lookups and uniqueness checks" } else { "lookups" };
            [
                format!("{users} in index \"{name}\" involve all groups"),
                format!("ALTER INDEX {} SET (global = true)", cx.reader.relation(&table.name.sibling(name))),
            ]
        }
        Advice::CoLocation { parent, column } => {
            let column = table.column_names(&[column]).concat();
            let name = cx.reader.relation(&table.name);
            let with = build::string(&quote_identifier(parent.name.as_str()));
            let on = build::string(&quote_identifier(&column));
            [
                format!("most lookups are by \"{column}\", but the rows are not stored with \"{}\"", parent.name),
                format!("ALTER TABLE {name} SET (colocate_with = {with}, colocate_on = {on})"),
            ]
        }
    }
}
