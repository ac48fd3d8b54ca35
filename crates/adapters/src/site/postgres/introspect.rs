//! Lists the tables of a schema from the server's catalog, for adopting many at once.
//!
//! Invariant: all descriptions come from one snapshot. A partitioned table is listed without its partitions. Views,
//! temporary tables and extensions' tables are omitted.

use super::connection::SiteConnection;
use super::types;
use atoll_model::{Error, NewSequence, Result};
use atoll_ports::site::{SiteColumn, SiteTable};
use std::collections::BTreeMap;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

/// Selects the tables to list.
const TABLES: &str = "pg_class c WHERE c.relnamespace = $1::text::regnamespace AND c.relkind IN ('r', 'p') \
     AND NOT c.relispartition AND c.relpersistence <> 't' \
     AND NOT EXISTS (SELECT FROM pg_depend e WHERE e.classid = 'pg_class'::regclass AND e.objid = c.oid AND e.deptype = 'e')";

fn columns_sql() -> String {
    format!(
        "SELECT t.relname::text, a.attname::text, a.atttypid, a.atttypmod, format_type(a.atttypid, a.atttypmod), \
         a.attnotnull AND NOT EXISTS (SELECT FROM pg_constraint n \
         WHERE n.conrelid = t.oid AND n.contype = 'n' AND n.conkey = ARRAY[a.attnum] AND NOT n.convalidated), \
         a.attgenerated <> '', a.attidentity = 'a', COALESCE(k.collisdeterministic, true), \
         pg_get_expr(d.adbin, d.adrelid), \
         COALESCE(pg_sequence_last_value(s.seqrelid) + s.seqincrement, s.seqstart), \
         s.seqincrement, s.seqmin, s.seqmax, s.seqcycle, \
         CASE WHEN pg_sequence_last_value(s.seqrelid) IS NULL AND has_sequence_privilege(s.seqrelid, 'SELECT') \
         THEN s.seqrelid::regclass::text END \
         FROM (SELECT c.oid, c.relname FROM {TABLES}) t \
         JOIN pg_attribute a ON a.attrelid = t.oid AND a.attnum > 0 AND NOT a.attisdropped \
         LEFT JOIN pg_collation k ON k.oid = a.attcollation \
         LEFT JOIN pg_attrdef d ON d.adrelid = t.oid AND d.adnum = a.attnum \
         LEFT JOIN pg_sequence s ON s.seqrelid = to_regclass(pg_get_serial_sequence(t.oid::regclass::text, a.attname)) \
         ORDER BY t.relname, a.attnum"
    )
}

fn indexes_sql() -> String {
    format!(
        "SELECT t.relname::text, i.indisprimary, \
         ARRAY(SELECT a.attname::text FROM unnest(i.indkey) WITH ORDINALITY AS n(attnum, at) \
               JOIN pg_attribute a ON a.attrelid = t.oid AND a.attnum = n.attnum ORDER BY n.at) \
         FROM (SELECT c.oid, c.relname FROM {TABLES}) t JOIN pg_index i ON i.indrelid = t.oid \
         WHERE i.indisunique AND i.indisvalid AND i.indimmediate AND i.indpred IS NULL AND i.indexprs IS NULL \
         AND i.indnkeyatts = i.indnatts ORDER BY t.relname, i.indexrelid"
    )
}

/// Returns the tables of an existing schema. The transaction must use a single snapshot.
pub(super) async fn tables(conn: &SiteConnection, schema: &str) -> Result<Vec<SiteTable>> {
    let mut tables: BTreeMap<String, SiteTable> = BTreeMap::new();
    for row in conn.query(&columns_sql(), &[(&schema, Type::TEXT)]).await? {
        let (name, mut column) = parse_column(&row).map_err(decode_error)?;
        // After RESTART or `setval(…, false)`, only the sequence itself shows its next value.
        let uncalled: Option<String> = row.try_get(15).map_err(decode_error)?;
        if let Some((sequence, relation)) = column.sequence.as_mut().zip(uncalled) {
            let sql = format!("SELECT last_value FROM {relation}");
            let positions = conn.query(&sql, &[]).await?;
            if let Some(position) = positions.first() {
                sequence.start = position.try_get(0).map_err(decode_error)?;
            }
        }
        let new_table = || SiteTable { name: name.clone(), ..SiteTable::default() };
        tables.entry(name.clone()).or_insert_with(new_table).columns.push(column);
    }
    for row in conn.query(&indexes_sql(), &[(&schema, Type::TEXT)]).await? {
        let read = || Ok::<_, tokio_postgres::Error>((row.try_get(0)?, row.try_get(1)?, row.try_get(2)?));
        let (name, is_primary, columns): (String, bool, Vec<String>) = read().map_err(decode_error)?;
        let Some(table) = tables.get_mut(&name) else { continue };
        if is_primary {
            table.key = Some(columns);
        } else {
            table.unique.push(columns);
        }
    }
    Ok(tables.into_values().collect())
}

fn parse_column(row: &Row) -> Result<(String, SiteColumn), tokio_postgres::Error> {
    let oid: u32 = row.try_get(2)?;
    let modifier: i32 = row.try_get(3)?;
    let is_generated: bool = row.try_get(6)?;
    let is_identity_always: bool = row.try_get(7)?;
    let is_deterministic: bool = row.try_get(8)?;
    let problem = match (is_generated || is_identity_always, is_deterministic) {
        (true, _) => Some("the site generates its values"),
        (_, false) => Some("its collation is nondeterministic"),
        _ => None,
    };
    let sequence = match row.try_get::<_, Option<i64>>(10)? {
        None => None,
        Some(start) => Some(NewSequence {
            name: "".into(),
            start,
            increment: row.try_get(11)?,
            min: row.try_get(12)?,
            max: row.try_get(13)?,
            cycle: row.try_get(14)?,
            traits: atoll_model::SequenceTraits::default(),
        }),
    };
    let column = SiteColumn {
        name: row.try_get(1)?,
        ty: types::from_site_type(oid, modifier),
        declared_type: row.try_get(4)?,
        not_null: row.try_get(5)?,
        default: row.try_get::<_, Option<String>>(9)?.filter(|_| sequence.is_none()),
        sequence,
        problem,
    };
    Ok((row.try_get(0)?, column))
}

fn decode_error(error: tokio_postgres::Error) -> Error {
    Error::internal(format!("could not decode table description from site: {error}"))
}
