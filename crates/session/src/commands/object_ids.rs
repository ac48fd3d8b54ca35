//! Updates stored `regclass` values when a statement has given a partition, an index or a sequence a new OID.
//!
//! Invariant: each table is changed as its owner and without triggers. No error shows its rows to the caller.

use super::data_steps;
use crate::ddl;
use crate::statement::StatementContext;
use atoll_model::{Catalog, Column, Result, Table};
use atoll_query::access::Identity;
use atoll_query::row::{self, Principal};
use atoll_query::{names, object_names};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::Dml;
use atoll_sql::syntax::{parse_query, quote_identifier};
use std::collections::BTreeMap;

/// Replaces the OIDs that relations had in the catalog `before` with their current ones.
pub(super) async fn update_stored(cx: &StatementContext, before: &Catalog) -> Result<()> {
    let catalog = cx.catalog();
    let mut by_owner: BTreeMap<&str, Vec<&Table>> = BTreeMap::new();
    for table in catalog.tables().values().filter(|table| !regclass_columns(table).is_empty()) {
        by_owner.entry(catalog.security().owner_of(table.id)).or_default().push(table);
    }
    if by_owner.is_empty() {
        return Ok(());
    }
    let replaced = object_names::replaced_oids(before, &catalog);
    if replaced.is_empty() {
        return Ok(());
    }
    let oids = Replacement { old: oid_array(replaced.keys()), new: oid_array(replaced.values()) };
    for (owner, tables) in by_owner {
        update_tables(cx, owner, &tables, &oids)
            .await
            .map_err(|error| error.reworded(error.message().to_owned()).within("updating stored regclass values"))?;
    }
    Ok(())
}

/// Updates the tables of one owner in a single statement, because foreign keys can connect them.
async fn update_tables(cx: &StatementContext, owner: &str, tables: &[&Table], oids: &Replacement) -> Result<()> {
    let catalog = cx.catalog();
    let as_owner = cx.restricted_to(owner);
    let identity = Identity { current_user: owner.into(), ..ddl::stored_path(cx.identity()) };
    let bind = |text: String| data_steps::bind(cx, &Dml::from(parse_query(&text)?), &identity, true);
    let mut updates = Vec::new();
    for table in tables {
        if !can_update(&catalog, &identity, table) {
            continue;
        }
        let (schema, name) = names::qualified(&catalog, &table.name);
        let name = format!("{}.{}", quote_identifier(schema), quote_identifier(name));
        let (conditions, assignments): (Vec<_>, Vec<_>) =
            regclass_columns(table).into_iter().map(|column| oids.clauses(column)).unzip();
        let filter = conditions.join(" OR ");
        let set = assignments.join(", ");
        let search = bind(format!("SELECT 1 FROM {name} t WHERE {filter} LIMIT 1"))?;
        let search = row::authorize(&search, Principal::Server)?;
        if !as_owner.rows(search, &[]).await?.is_empty() {
            updates.push(format!("u{} AS (UPDATE {name} t SET {set} WHERE {filter})", table.id.0));
        }
    }
    if !updates.is_empty() {
        let plan = bind(format!("WITH {} SELECT 1", updates.join(", ")))?;
        as_owner.execute(row::authorize(&plan, Principal::Server)?, vec![]).await?;
    }
    Ok(())
}

fn can_update(catalog: &Catalog, owner: &Identity, table: &Table) -> bool {
    let schema = table.name.schema();
    let path = names::SearchPath::new(catalog, owner);
    path.schema(catalog, catalog.schemas().name_of(schema)).is_ok_and(|found| found == Some(schema))
        && catalog.materialized().get(&table.id).is_none_or(|view| view.as_of.is_some())
}

/// Returns the columns of type `regclass` or `regclass[]` that can take any value.
fn regclass_columns(table: &Table) -> Vec<&Column> {
    let columns = table.columns.iter().filter(|column| {
        column.declared.is_some_and(|declared| declared.ty.oid == TypeId::REGCLASS.oid()) && column.expression.is_none()
    });
    columns.collect()
}

fn oid_array<'a>(oids: impl Iterator<Item = &'a u32>) -> String {
    format!("('{{{}}}'::pg_catalog.oid[])", oids.map(u32::to_string).collect::<Vec<_>>().join(","))
}

/// The old OIDs and the corresponding new ones, as arrays in SQL.
struct Replacement {
    old: String,
    new: String,
}

impl Replacement {
    /// Returns the condition that a column of the table `t` has an old OID, and the assignment that replaces it.
    fn clauses(&self, column: &Column) -> (String, String) {
        let Replacement { old, new } = self;
        let name = quote_identifier(&column.name);
        let replace = |id: &str| format!("coalesce({new}[array_position({old}, {id})], {id})::pg_catalog.regclass");
        let (condition, value) = if column.declared.is_some_and(|declared| declared.ty.array) {
            let ids = format!("t.{name}::pg_catalog.oid[]");
            (
                format!("{ids} && {old} AND array_ndims({ids}) = 1 AND array_lower({ids}, 1) = 1"),
                format!("ARRAY(SELECT {} FROM unnest({ids}) e (id))", replace("e.id")),
            )
        } else {
            let id = format!("t.{name}::pg_catalog.oid");
            (format!("{id} = ANY {old}"), replace(&id))
        };
        let assignment = format!("{name} = CASE WHEN {condition} THEN {value} ELSE t.{name} END");
        (condition, assignment)
    }
}
