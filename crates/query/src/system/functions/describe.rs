//! The functions that describe an object of the catalog, such as `pg_get_indexdef`.
//!
//! Invariant: as in PostgreSQL, an unknown OID is not an error.

use super::{Call, CallContext, Code, objects};
use crate::names::PUBLIC;
use crate::system::definitions;
use atoll_model::{Catalog, FragmentId, RelationId, Result, Table};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::quote_identifier;
use atoll_sql::types::{Array, Datum};

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "pg_get_constraintdef" => constraint,
        "pg_get_indexdef" => index,
        "pg_get_partkeydef" => partition_key,
        "pg_get_serial_sequence" => serial_sequence,
        "pg_get_userbyid" => role_name,
        "pg_get_viewdef" => view,
        "pg_partition_ancestors" => partition_ancestors,
        "pg_partition_root" => |cx, call| Ok(ancestors(cx, call.argument(0)?).pop().into()),
        "pg_partition_tree" => partition_tree,
        _ => return None,
    };
    Some(code)
}

fn constraint(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let Some((table, constraint)) = definitions::constraint_by_oid(cx.catalog, call.argument(0)?) else {
        return Ok(Datum::Null);
    };
    Ok(definitions::constraint_definition(cx.catalog, table, &constraint, call.flag(1)).into())
}

/// Returns the definition of an index, or the name of the column with the given number.
fn index(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let Some((table, index)) = definitions::index_by_oid(cx.catalog, call.argument(0)?) else { return Ok(Datum::Null) };
    let Some(number @ 1..) = call.argument::<Option<i32>>(1)? else {
        return Ok(definitions::index_definition(table, index, call.flag(2)).into());
    };
    let columns = index.map_or(&table.key, |index| &index.columns);
    let position = columns.get(number as usize - 1).and_then(|id| table.position(*id));
    Ok(position.map(|position| quote_identifier(&table.columns[position].name).into_owned()).unwrap_or_default().into())
}

/// As in `pg_class.relkind`, a table is partitioned only if its fragments were declared explicitly.
fn partitioned_table(catalog: &Catalog, oid: u32) -> Option<&Table> {
    let table: &Table = catalog.tables.get(&RelationId(oid))?;
    definitions::has_declared_fragments(catalog, table).then_some(table)
}

fn partition_key(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    Ok(partitioned_table(cx.catalog, call.argument(0)?).and_then(definitions::partition_key).into())
}

/// Returns a fragment followed by its table, or only a partitioned table, as `regclass` values.
fn ancestors(cx: &CallContext<'_>, oid: u32) -> Vec<Datum> {
    let oids = match cx.catalog.fragment_by_id(FragmentId(oid)) {
        Some((table, _)) => vec![oid, table.id.0],
        None => partitioned_table(cx.catalog, oid).map(|_| oid).into_iter().collect(),
    };
    oids.into_iter().map(|oid| objects::named(cx, TypeId::REGCLASS, oid)).collect()
}

fn partition_ancestors(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    Ok(Array::from_elements(TypeId::REGCLASS, ancestors(cx, call.argument(0)?)).into())
}

fn partition_tree(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let oid = call.argument(0)?;
    let regclass = |oid: u32| objects::named(cx, TypeId::REGCLASS, oid);
    // Only a fragment has a parent, and it is always a leaf.
    let row = |oid: u32, parent: Option<u32>, level: i32| -> Vec<Datum> {
        vec![regclass(oid), parent.map(regclass).into(), parent.is_some().into(), level.into()]
    };
    let mut rows = Vec::new();
    if let Some(table) = partitioned_table(cx.catalog, oid) {
        rows.push(row(oid, None, 0));
        rows.extend(table.fragments.iter().map(|fragment| row(fragment.id.0, Some(oid), 1)));
    } else if let Some((table, _)) = cx.catalog.fragment_by_id(FragmentId(oid)) {
        rows.push(row(oid, Some(table.id.0), 0));
    }
    Ok(call.records(rows))
}

fn serial_sequence(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let (id, name) = (RelationId(objects::relation(cx, call.argument(0)?)?), call.argument::<&str>(1)?);
    let sequence = cx.catalog.tables.get(&id).and_then(|table| {
        let column = table.columns.iter().find(|column| column.name == name)?;
        cx.catalog.sequences.values().find(|sequence| sequence.owned_by == Some((id, column.id)))
    });
    Ok(sequence.map(|sequence| format!("{PUBLIC}.{}", quote_identifier(&sequence.name))).into())
}

fn role_name(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let oid: u32 = call.argument(0)?;
    Ok(definitions::role_by_oid(cx.catalog, oid).map_or_else(|| format!("unknown (OID={oid})").into(), Datum::from))
}

fn view(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let id = RelationId(objects::relation(cx, call.argument(0)?)?);
    let materialized = cx.catalog.materialized.get(&id).map(|view| &view.query);
    let query = cx.catalog.views.get(&id).map(|view| &view.query).or(materialized);
    Ok(query.map(|query| format!(" {query};")).into())
}
