//! Operations on adopted tables: checking them against their definition, finding rows outside the fragment, and
//! TRUNCATE.
//!
//! Invariant: inspecting a table takes no locks and writes nothing, so adopting one needs no prepared transaction at
//! the site.

use super::branch::Inner;
use super::connection::Link;
use super::layout::Layout;
use super::predicate::{parameters, typed};
use super::types;
use super::values::{self, Raw};
use crate::site::predicate::Condition;
use crate::site::{definitions, drift};
use atoll_model::{Error, Result, SqlType, Value};
use atoll_ports::site::{Belonging, Drift, Misplaced};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio_postgres::types::Type;

/// Reads a table's columns from the site's catalog. A NOT VALID not-null constraint (PostgreSQL 18) does not count as
/// NOT NULL.
const COLUMNS: &str = "SELECT a.attname::text, a.atttypid, a.atttypmod, format_type(a.atttypid, a.atttypmod), \
     a.attnotnull AND NOT EXISTS (SELECT FROM pg_constraint n \
     WHERE n.conrelid = a.attrelid AND n.contype = 'n' AND n.conkey = ARRAY[a.attnum] AND NOT n.convalidated), \
     a.attgenerated <> '' OR a.attidentity = 'a', COALESCE(c.collisdeterministic, true) \
     FROM pg_attribute a LEFT JOIN pg_collation c ON c.oid = a.attcollation \
     WHERE a.attrelid = to_regclass($1) AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum";

/// A column of the site's table.
struct Found {
    name: String,
    ty: Option<SqlType>,
    shown: String,
    not_null: bool,
    /// True if the site generates the column's values and rejects explicit ones.
    computed: bool,
    /// True if the collation is deterministic, so that equal values have equal bytes.
    exact: bool,
}

/// Checks that the site's table matches its definition.
pub(super) async fn check(inner: &Inner, link: &Link, layout: &Layout) -> Result<()> {
    let Some(first) = differences(inner, link, layout).await?.into_iter().next() else { return Ok(()) };
    inner.noting_failure(Err(drift::refused(&layout.relation, &inner.site.name, &layout.table, first)))
}

/// Returns the differences between the site's table and its definition.
pub(super) async fn drift(inner: &Arc<Inner>, layout: &Layout) -> Result<Vec<Drift>> {
    let (link, ask) = inner.reader().await?;
    if ask {
        inner.saw(&link).await?;
    }
    differences(inner, &link, layout).await
}

/// Returns true if the columns of these tables use different collations at the site. PostgreSQL cannot compare such
/// columns without an explicit COLLATE.
pub(super) async fn have_different_collations(inner: &Inner, tables: &[Arc<Layout>]) -> Result<bool> {
    let sql = "SELECT DISTINCT attcollation FROM pg_attribute \
               WHERE attrelid = to_regclass($1) AND attnum > 0 AND attcollation <> 0";
    let mut all = BTreeSet::<u32>::new();
    for layout in tables {
        if let Some(known) = layout.collations.get() {
            all.extend(known);
            continue;
        }
        let link = Link::free(&inner.site.control).await?;
        let rows = inner.site.control.in_time(link.query(sql, &[(&layout.relation, Type::TEXT)])).await?;
        all.extend(layout.collations.get_or_init(|| rows.iter().filter_map(|row| row.try_get(0).ok()).collect()));
    }
    Ok(all.len() > 1)
}

async fn differences(inner: &Inner, link: &Link, layout: &Layout) -> Result<Vec<Drift>> {
    let rows = inner.noting_failure(link.query(COLUMNS, &[(&layout.relation, Type::TEXT)]).await)?;
    let read = |row: &tokio_postgres::Row| -> Result<Found, tokio_postgres::Error> {
        let (oid, modifier): (u32, i32) = (row.try_get(1)?, row.try_get(2)?);
        Ok(Found {
            name: row.try_get(0)?,
            ty: types::of_site(oid, modifier),
            shown: row.try_get(3)?,
            not_null: row.try_get(4)?,
            computed: row.try_get(5)?,
            exact: row.try_get(6)?,
        })
    };
    let found: Vec<Found> = rows
        .iter()
        .map(read)
        .collect::<Result<_, _>>()
        .map_err(|e| Error::internal(format!("could not decode column description from site: {e}")))?;
    if found.is_empty() {
        return Ok(vec![drift::of_table(&layout.relation)]);
    }
    let mut all = vec![];
    for (at, column) in layout.table.columns.iter().enumerate() {
        match found.iter().find(|f| f.name == column.name) {
            None => all.push(drift::of_missing_column(&column.name)),
            Some(at_site) => all.extend(of_column(layout, at, at_site)),
        }
    }
    let others = found.iter().filter(|f| layout.table.position_of(&f.name).is_none());
    all.extend(others.map(|other| drift::of_other_column(&other.name)));
    all.extend(of_indexes(inner, link, layout).await?);
    Ok(all)
}

/// Compares the column at position `at` with its definition.
fn of_column(layout: &Layout, at: usize, found: &Found) -> Option<Drift> {
    let column = &layout.table.columns[at];
    if !found.ty.as_ref().is_some_and(|ty| types::carries(ty, &column.ty)) {
        return Some(drift::of_type(column, &found.shown));
    }
    if column.not_null && !found.not_null {
        return Some(drift::of_column(&column.name, "may be NULL."));
    }
    if !layout.adopted && found.not_null && !column.not_null && !layout.key.contains(&at) {
        return Some(drift::of_column(&column.name, "does not allow NULL."));
    }
    if found.computed {
        return Some(drift::of_column(&column.name, "is generated by the site and cannot be written."));
    }
    (!found.exact)
        .then(|| drift::of_comparison(layout.key.contains(&at), &column.name, "has a nondeterministic collation."))
}

/// Reports indexes that are missing at the site. The key and unique indexes are always required. The others are
/// required only in tables that Atoll created.
async fn of_indexes(inner: &Inner, link: &Link, layout: &Layout) -> Result<Vec<Drift>> {
    let sql = "SELECT i.indisunique AND i.indimmediate, \
               ARRAY(SELECT a.attname::text FROM unnest(i.indkey) WITH ORDINALITY AS n(attnum, at) \
                     JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = n.attnum ORDER BY n.at) \
               FROM pg_index i WHERE i.indrelid = to_regclass($1) AND i.indisvalid \
               AND i.indpred IS NULL AND i.indexprs IS NULL AND i.indnkeyatts = i.indnatts";
    let rows = inner.noting_failure(link.query(sql, &[(&layout.relation, Type::TEXT)]).await)?;
    let read = |row: &tokio_postgres::Row| Some((row.try_get(0).ok()?, row.try_get(1).ok()?));
    drift::of_indexes(&layout.table, !layout.adopted, &rows.iter().filter_map(read).collect::<Vec<_>>(), |column| {
        column.name.clone()
    })
}

/// Checks that a table can be adopted and matches its definition.
pub(super) async fn inspect(inner: &Arc<Inner>, layout: &Layout) -> Result<()> {
    let (link, ask) = inner.reader().await?;
    if ask {
        inner.saw(&link).await?;
    }
    let sql = "SELECT relkind IN ('r', 'p') AND relpersistence <> 't' FROM pg_class WHERE oid = to_regclass($1)";
    let rows = inner.noting_failure(link.query(sql, &[(&layout.relation, Type::TEXT)]).await)?;
    let plain = rows.first().is_none_or(|row| row.try_get(0).unwrap_or(false));
    if layout.schema == inner.site.own_schema() || !plain {
        let why = if plain {
            "Its schema is reserved for the tables that Atoll creates."
        } else {
            "Only ordinary and partitioned tables that are not temporary can be adopted."
        };
        return inner.noting_failure(Err(definitions::not_adoptable(&layout.relation, &inner.site.name, why)));
    }
    check(inner, &link, layout).await
}

/// Counts the rows that do not belong to the fragment, and returns one as an example.
pub(super) async fn misplaced(inner: &Arc<Inner>, layout: &Layout) -> Result<Belonging> {
    let Some((belongs, values)) = Condition::of_fragment(layout, layout.fragment) else {
        return Ok(Belonging::Unknown);
    };
    let (link, ask) = inner.reader().await?;
    if ask {
        inner.saw(&link).await?;
    }
    let place = layout.table.fragmentation_positions();
    let shown: String = layout.key.iter().chain(&place).map(|at| format!(", {}", layout.column(*at))).collect();
    let sql = format!("SELECT count(*) OVER (){shown} FROM {} WHERE ({belongs}) IS NOT TRUE LIMIT 1", layout.relation);
    let rows = inner.noting_failure_of(layout, link.query(&sql, &typed(&parameters(&values))).await)?;
    let Some(row) = rows.first() else { return Ok(Belonging::All) };
    let unread = |e: tokio_postgres::Error| Error::internal(format!("could not decode row from site: {e}"));
    let count: i64 = row.try_get(0).map_err(unread)?;
    let read = |from: usize, columns: &[usize]| -> Result<Vec<Value>> {
        let columns = columns.iter().enumerate();
        columns
            .map(|(n, at)| match row.try_get::<_, Raw<'_>>(from + n).map_err(unread)? {
                Raw(Some(bytes)) => values::decode(layout.ty(*at), bytes),
                Raw(None) => Ok(Value::Null),
            })
            .collect()
    };
    Ok(Belonging::AllBut(Misplaced {
        rows: u64::try_from(count).unwrap_or_default(),
        key: read(1, &layout.key)?,
        place: read(1 + layout.key.len(), &place)?,
    }))
}

/// Deletes all rows. Unlike the server's TRUNCATE, this leaves the rows visible to older snapshots and does not wait
/// for readers.
pub(super) async fn clear(inner: &Arc<Inner>, layout: &Layout) -> Result<()> {
    let link = inner.writer().await?;
    inner.writes(&layout.table)?;
    let outcome = link.execute(&format!("DELETE FROM {}", layout.relation)).await;
    inner.noting_failure_of(layout, outcome)
}
