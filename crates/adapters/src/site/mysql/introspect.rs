//! Lists the tables of a database from the server's catalog, so that many can be adopted (used as Atoll tables) at
//! once.
//!
//! Invariant: a table's description is sufficient to adopt it, or states why it cannot be adopted.

use super::connection::Flavor;
use super::defaults::{SiteDefault, Translation};
use super::layout::{literal, quote};
use super::site_connection::SiteConnection;
use super::types::{self, DeclaredType};
use super::values::{column_string, column_u64};
use atoll_model::{NewSequence, Result, SqlType};
use atoll_ports::site::{SiteColumn, SiteTable};
use mysql_async::{Row, Value};
use std::collections::BTreeMap;

/// The `information_schema.COLUMNS` fields that [`parse_declared_type`] reads. They must come first in the select list.
pub(super) const COLUMN_FIELDS: &str = "COLUMN_NAME, DATA_TYPE, COLUMN_TYPE, CHARACTER_MAXIMUM_LENGTH, NUMERIC_PRECISION, \
     NUMERIC_SCALE, CHARACTER_SET_NAME, IS_NULLABLE, COLLATION_NAME, DATETIME_PRECISION, EXTRA";

/// Parses a column's declared type from a catalog row.
pub(super) fn parse_declared_type(row: &Row) -> DeclaredType {
    DeclaredType {
        base: column_string(row, 1).to_lowercase(),
        full: column_string(row, 2).to_lowercase(),
        length: column_u64(row, 3),
        precision: column_u64(row, 4),
        scale: column_u64(row, 5),
        fractional_digits: column_u64(row, 9),
        charset: column_string(row, 6),
    }
}

/// Returns true if the server generates or updates the column's values.
pub(super) fn is_server_generated(extra: &str) -> bool {
    let extra = extra.to_lowercase();
    // MySQL reports `DEFAULT_GENERATED` for an ordinary expression default.
    extra.replace("default_generated", "").contains("generated") || extra.contains("on update")
}

/// Returns the tables of a database, or `None` if it does not exist. `own_schema` is the database of Atoll's tables.
pub(super) async fn tables(conn: &SiteConnection, schema: &str, own_schema: &str) -> Result<Option<Vec<SiteTable>>> {
    let name = literal(schema);
    let exists_sql = format!("SELECT 1 FROM information_schema.SCHEMATA WHERE SCHEMA_NAME = {name}");
    if conn.query_text(&exists_sql).await?.is_empty() {
        return Ok(None);
    }
    let condition = format!("TABLE_SCHEMA = {name} AND TABLE_TYPE = 'BASE TABLE' AND ENGINE = 'InnoDB'");
    let sql = format!(
        "SELECT {COLUMN_FIELDS}, c.COLUMN_DEFAULT, t.AUTO_INCREMENT, t.TABLE_NAME \
         FROM (SELECT TABLE_NAME, TABLE_SCHEMA, AUTO_INCREMENT FROM information_schema.TABLES WHERE {condition}) t \
         JOIN information_schema.COLUMNS c USING (TABLE_SCHEMA, TABLE_NAME) ORDER BY t.TABLE_NAME, c.ORDINAL_POSITION"
    );
    let mut tables: BTreeMap<String, SiteTable> = BTreeMap::new();
    for row in conn.query_text(&sql).await? {
        let name = column_string(&row, 13);
        let mut column = parse_column(&row);
        if let (Some(Value::Bytes(_)), Some(ty), None) = (row.as_ref(11), &column.ty, &column.sequence) {
            let relation = format!("{}.{}", quote(schema), quote(&name));
            let shown = column_string(&row, 11);
            let is_expression = conn.flavor == Flavor::MariaDb || column_string(&row, 10).contains("DEFAULT_GENERATED");
            let default = SiteDefault { relation: &relation, column: &column.name, ty, shown: &shown, is_expression };
            match default.translate(conn, own_schema).await? {
                Translation::Null => {}
                Translation::Expression(expr) => column.default = Some(expr),
                Translation::Unsupported => column.problem = Some("its default is not supported"),
            }
        }
        let new_table = || SiteTable { name: name.clone(), ..SiteTable::default() };
        tables.entry(name.clone()).or_insert_with(new_table).columns.push(column);
    }
    let sql = format!(
        "SELECT TABLE_NAME, INDEX_NAME, COLUMN_NAME, SUB_PART IS NULL AND COLUMN_NAME IS NOT NULL \
         FROM information_schema.STATISTICS WHERE TABLE_SCHEMA = {name} AND NON_UNIQUE = 0 \
         ORDER BY TABLE_NAME, INDEX_NAME, SEQ_IN_INDEX"
    );
    let mut indexes: BTreeMap<(String, String), Option<Vec<String>>> = BTreeMap::new();
    for row in conn.query_text(&sql).await? {
        let columns = indexes.entry((column_string(&row, 0), column_string(&row, 1))).or_insert_with(|| Some(vec![]));
        match columns {
            // Skip indexes on a prefix or an expression.
            _ if column_u64(&row, 3) == 0 => *columns = None,
            Some(columns) => columns.push(column_string(&row, 2)),
            None => {}
        }
    }
    for ((table, index), columns) in indexes {
        let (Some(table), Some(columns)) = (tables.get_mut(&table), columns) else { continue };
        if index == "PRIMARY" {
            table.key = Some(columns);
        } else {
            table.unique.push(columns);
        }
    }
    Ok(Some(tables.into_values().chain(other_relations(conn, schema).await?).collect()))
}

/// Returns the views of a database, and the tables that are not ordinary InnoDB tables.
async fn other_relations(conn: &SiteConnection, schema: &str) -> Result<Vec<SiteTable>> {
    let sql = format!(
        "SELECT TABLE_NAME, TABLE_TYPE, COALESCE(ENGINE, 'unknown') FROM information_schema.TABLES \
         WHERE TABLE_SCHEMA = {} AND NOT (TABLE_TYPE = 'BASE TABLE' AND ENGINE <=> 'InnoDB') ORDER BY TABLE_NAME",
        literal(schema)
    );
    let describe = |row: &Row| {
        let problem = match column_string(row, 1).as_str() {
            "BASE TABLE" => format!("its storage engine is {}, not InnoDB", column_string(row, 2)),
            kind => format!("its type is {kind}, not BASE TABLE"),
        };
        SiteTable { name: column_string(row, 0), problem: Some(problem), ..SiteTable::default() }
    };
    Ok(conn.query_text(&sql).await?.iter().map(describe).collect())
}

fn parse_column(row: &Row) -> SiteColumn {
    let declared = parse_declared_type(row);
    let extra = column_string(row, 10);
    let ty = types::from_site_type(&declared);
    let is_auto_increment = extra.to_lowercase().contains("auto_increment");
    // The next AUTO_INCREMENT value, or 1 if the table has none yet.
    let start = i64::try_from(column_u64(row, 12)).unwrap_or(i64::MAX).max(1);
    let sequence = is_auto_increment.then(|| NewSequence {
        name: "".into(),
        start,
        increment: 1,
        min: 1,
        max: match ty {
            Some(SqlType::Int2) => i64::from(i16::MAX),
            Some(SqlType::Int4) => i64::from(i32::MAX),
            _ => i64::MAX,
        },
        cycle: false,
        traits: atoll_model::SequenceTraits::default(),
    });
    SiteColumn {
        name: column_string(row, 0),
        ty,
        declared_type: declared.full,
        not_null: column_string(row, 7) == "NO",
        default: None,
        sequence,
        problem: is_server_generated(&extra).then_some("the site generates or updates its values"),
    }
}
