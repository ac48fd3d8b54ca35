//! The functions that report the properties of indexes and of their access methods.
//!
//! Invariant: as in PostgreSQL, the result is NULL for an unknown object, column or property.

use super::context::{Call, CallContext, Code};
use super::objects;
use crate::system::members::{IndexEntry, TableEntry};
use crate::system::operator_classes::METHODS;
use crate::system::publications;
use atoll_model::{Error, IndexKey, Result};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::Datum;

/// Each property of access methods, with the methods that have it.
const METHOD_PROPERTIES: [(&str, &[&str]); 5] = [
    ("can_order", &["btree"]),
    ("can_unique", &["btree"]),
    ("can_multi_col", &["btree", "gist", "gin", "brin", "bloom"]),
    ("can_exclude", &["btree", "hash", "gist", "spgist"]),
    ("can_include", &["btree", "gist", "spgist"]),
];

/// Each property of whole indexes, with the methods that have it in PostgreSQL.
const INDEX_PROPERTIES: [(&str, &[&str]); 4] = [
    ("clusterable", &["btree", "gist"]),
    ("index_scan", &["btree", "hash", "gist", "spgist", "hnsw", "ivfflat"]),
    ("bitmap_scan", &["btree", "hash", "gist", "spgist", "gin", "brin", "bloom"]),
    ("backward_scan", &["btree", "hash"]),
];

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "_pg_index_position" => position,
        "pg_get_replica_identity_index" => replica_identity,
        "pg_index_column_has_property" => column_property,
        "pg_index_has_property" => index_property,
        "pg_indexam_has_property" => method_property,
        _ => return None,
    };
    Some(code)
}

/// Returns the position in an index of the table's column with the given number.
fn position(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let Some(index) = IndexEntry::find(cx.catalog, call.argument(0)?) else { return Ok(Datum::Null) };
    let definition = &index.definition;
    let number = call.argument::<i16>(1)?;
    let columns = definition.keys.iter().map(IndexKey::column).chain(definition.include.iter().map(Some));
    let mut numbers = columns.map(|column| column.and_then(|id| index.owner.attnum(*id))).zip(1_i32..);
    Ok(numbers.find(|(own, _)| *own == Some(number)).map(|(_, position)| position).into())
}

fn replica_identity(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let entry = TableEntry::find(cx.catalog, call.argument(0)?);
    let key = entry.and_then(|entry| publications::identity_index(cx.catalog, entry));
    Ok(key.map(|index| objects::named(cx, TypeId::REGCLASS, index.oid)).into())
}

fn column_property(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let Some(index) = IndexEntry::find(cx.catalog, call.argument(0)?) else { return Ok(Datum::Null) };
    let number = usize::try_from(call.argument::<i32>(1)?).unwrap_or(0);
    if number == 0 || number > index.column_names().len() {
        return Ok(Datum::Null);
    }
    // An included column has no key.
    let key = index.definition.keys.get(number - 1);
    let is_ordered = index.definition.method == "btree";
    let property = call.argument::<&str>(2)?.to_ascii_lowercase();
    let has_property = match property.as_str() {
        "orderable" => Some(is_ordered && key.is_some()),
        "asc" => key.map(|key| is_ordered && !key.descending),
        "desc" => key.map(|key| is_ordered && key.descending),
        "nulls_first" => key.map(|key| is_ordered && key.nulls_first),
        "nulls_last" => key.map(|key| is_ordered && !key.nulls_first),
        "distance_orderable" | "returnable" | "search_array" | "search_nulls" => {
            return Err(Error::unsupported(format!("index property \"{property}\" is not supported")));
        }
        _ => None,
    };
    Ok(has_property.into())
}

fn index_property(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let Some(index) = IndexEntry::find(cx.catalog, call.argument(0)?) else { return Ok(Datum::Null) };
    let name: &str = call.argument(1)?;
    let property = INDEX_PROPERTIES.into_iter().find(|(own, _)| own.eq_ignore_ascii_case(name));
    Ok(property.map(|(_, methods)| methods.contains(&index.definition.method.as_str())).into())
}

fn method_property(_: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let oid: u32 = call.argument(0)?;
    let name: &str = call.argument(1)?;
    let method = METHODS.into_iter().find(|(_, own)| *own == oid);
    let property = METHOD_PROPERTIES.into_iter().find(|(own, _)| own.eq_ignore_ascii_case(name));
    Ok(method.zip(property).map(|((method, _), (_, methods))| methods.contains(&method)).into())
}
