//! `satisfies_hash_partition`.
//!
//! Invariant: it hashes the stored form of a key, as the placement of a row does.

use super::context::{Call, CallContext, Code};
use super::objects;
use crate::system::members::TableEntry;
use crate::{datums, user_types};
use atoll_model::{Column, Error, Fragmentation, Result, Value, hash_values};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::Datum;
use std::mem::discriminant;

pub(super) fn lookup(name: &str) -> Option<Code> {
    (name == "satisfies_hash_partition").then_some(satisfies_hash as Code)
}

fn satisfies_hash(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    if call.arguments.iter().take(3).any(Datum::is_null) {
        return Ok(false.into());
    }
    let oid: u32 = call.argument(0)?;
    let modulus: i32 = call.argument(1)?;
    let remainder: i32 = call.argument(2)?;
    if modulus <= 0 {
        return Err(Error::invalid_value("modulus for hash partition must be an integer value greater than zero"));
    }
    if !(0..modulus).contains(&remainder) {
        return Err(Error::invalid_value("remainder for hash partition must be at least zero and less than modulus"));
    }
    let Some(columns) = TableEntry::find(cx.catalog, oid).and_then(hashed_columns) else {
        let name = objects::named(cx, TypeId::REGCLASS, oid).to_text(cx.settings);
        return Err(Error::invalid_value(format!("\"{name}\" is not a hash partitioned table")));
    };
    let takes_array =
        matches!(columns[..], [only] if user_types::column_type(cx.catalog, only)?.id.element().is_some());
    let values = match &call.arguments[3..] {
        [Datum::Array(variadic)] if !takes_array => variadic.elements(),
        values => values,
    };
    if values.len() != columns.len() {
        return Err(Error::invalid_value(format!(
            "number of partitioning columns ({}) does not match number of partition keys provided ({})",
            columns.len(),
            values.len()
        )));
    }
    let key = columns.iter().zip(values).enumerate().map(|(index, (column, value))| stored(cx, index, column, value));
    let key = key.collect::<Result<Vec<_>>>()?;
    let hash = hash_values(&key.iter().collect::<Vec<_>>());
    Ok(Datum::Bool(hash % u64::from(modulus.unsigned_abs()) == u64::from(remainder.unsigned_abs())))
}

fn hashed_columns(entry: TableEntry<'_>) -> Option<Vec<&Column>> {
    let table = entry.table;
    let scheme = table.partition_key(entry.position());
    let columns = table.key_positions_of(scheme).into_iter().map(|position| &table.columns[position]);
    (entry.is_partitioned() && matches!(scheme, Fragmentation::Hash(_))).then(|| columns.collect())
}

/// Converts a value of the key. A call lacks the types of its arguments, so the column's type must read the value back.
fn stored(cx: &CallContext<'_>, index: usize, column: &Column, value: &Datum) -> Result<Value> {
    let ty = user_types::column_type(cx.catalog, column)?;
    let typed = match value {
        Datum::Null => return Ok(Value::Null),
        Datum::NamedOid(..) if ty.id.info().name.starts_with("reg") => Some(value.clone()),
        _ => Datum::parse(&value.try_to_text(&datums::STORED_FORM)?, &ty, &datums::STORED_FORM).ok(),
    };
    let typed = typed.filter(|own| discriminant(own) == discriminant(value)).ok_or_else(|| {
        Error::invalid_value(format!(
            "column {} of the partition key has type {ty}, but the supplied value does not",
            index + 1
        ))
    })?;
    datums::to_stored(&typed, &column.ty)
}
