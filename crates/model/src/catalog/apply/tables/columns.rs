//! Adds columns to tables, and checks their types.

use super::leaderless;
use crate::catalog::apply::sequences;
use crate::catalog::objects::{limits, names};
use crate::{
    Catalog, Column, ColumnId, Error, ErrorKind, ExactType, Generated, NewColumn, ROW_ID_COLUMN, Result, SqlType,
    Table, Value,
};

/// Appends a column to the table and creates its identity sequence, if it has one.
pub(super) fn add_column(catalog: &mut Catalog, table: &mut Table, new: &NewColumn) -> Result<()> {
    names::check(&new.name)?;
    if new.name == ROW_ID_COLUMN {
        return Err(Error::new(ErrorKind::DuplicateColumn, format!("column name \"{}\" is reserved", new.name)));
    }
    limits::check("columns in a table", table.columns.len(), limits::MAX_COLUMNS)?;
    check_type(&new.name, &new.ty)?;
    if !value_has_type(&new.ty, &new.missing) {
        return Err(Error::new(
            ErrorKind::DatatypeMismatch,
            format!("column \"{}\" is of type {} but its default value is of a different type", new.name, new.ty),
        ));
    }
    let id = ColumnId(table.next_column);
    table.next_column = table
        .next_column
        .checked_add(1)
        .ok_or_else(|| Error::new(ErrorKind::ProgramLimit, "all column numbers of this table have been used"))?;
    let generated = match &new.identity {
        None => None,
        Some((always, sequence)) => {
            if !matches!(new.ty, SqlType::Int2 | SqlType::Int4 | SqlType::Int8) {
                return Err(Error::new(
                    ErrorKind::InvalidParameterValue,
                    "identity column type must be smallint, integer, or bigint",
                ));
            }
            let mut sequence = sequence.clone();
            if catalog.names.contains_key(&sequence.name) {
                sequence.name = table.name.sibling(&catalog.names.choose(&table.name, &new.name, "seq"));
            }
            let sequence = sequences::create_sequence(catalog, &sequence, Some((table.id, id)))?;
            Some(if *always { Generated::Always(sequence) } else { Generated::ByDefault(sequence) })
        }
    };
    table.columns.push(Column {
        id,
        name: new.name.clone(),
        ty: new.ty.clone(),
        declared: new.declared,
        collation: new.collation.clone(),
        not_null: new.not_null || generated.is_some(),
        not_null_name: None,
        default: new.default.clone(),
        expression: new.expression.clone(),
        missing: new.missing.clone(),
        generated,
        hidden: new.hidden,
        is_backfilled: false,
        lifetime: None,
        widened_from: new.widened_from.clone().filter(|narrow| narrow.is_narrower_integer_than(&new.ty)),
    });
    new.merge.map_or(Ok(()), |merge| leaderless::set_merge_function(table, id, merge))
}

/// Checks that a table column can have type `ty`.
fn check_type(column: &str, ty: &SqlType) -> Result<()> {
    match ty {
        SqlType::Numeric(Some((precision, scale))) => {
            if !(1..=38).contains(precision) {
                return Err(Error::new(
                    if *precision == 0 { ErrorKind::InvalidParameterValue } else { ErrorKind::NotSupported },
                    format!("NUMERIC precision {precision} must be between 1 and 38"),
                ));
            }
            if *scale < 0 || *scale as u8 > *precision {
                return Err(Error::new(
                    ErrorKind::InvalidParameterValue,
                    format!("NUMERIC scale {scale} must be between 0 and precision {precision}"),
                ));
            }
            Ok(())
        }
        SqlType::Varchar(Some(0)) | SqlType::Char(0) => {
            Err(Error::new(ErrorKind::InvalidParameterValue, "length for type character must be at least 1"))
        }
        SqlType::Array(item) | SqlType::Exact(ExactType::Array(item)) => match item.as_ref() {
            SqlType::Array(_) | SqlType::Exact(ExactType::Array(_)) => {
                Err(Error::unsupported(format!("column \"{column}\": arrays of arrays are not supported")))
            }
            item => check_type(column, item),
        },
        _ => Ok(()),
    }
}

/// Checks that a column's type has a sort order, which keys, indexes and fragmentation require.
pub(super) fn check_indexable(table: &Table, id: ColumnId) -> Result<()> {
    let Some(column) = table.columns.iter().find(|c| c.id == id) else { return Ok(()) };
    let mut ty = &column.ty;
    if let SqlType::Array(item) | SqlType::Exact(ExactType::Array(item)) = ty {
        ty = item;
    }
    if matches!(ty, SqlType::Json | SqlType::Interval) {
        return Err(Error::new(
            ErrorKind::UndefinedObject,
            format!("data type {ty} has no default operator class for access method \"btree\""),
        ));
    }
    Ok(())
}

/// Returns the type in which a derived table stores the column that references its parent, if the types are compatible.
/// The column is exact only if the parent's is, because both must order and hash their values alike.
pub(super) fn derived_column_type(declared: SqlType, parent: SqlType) -> Option<SqlType> {
    if declared.to_string() == parent.to_string() {
        return Some(parent);
    }
    let is_jsonb = |ty: &SqlType| [SqlType::Jsonb, SqlType::Array(Box::new(SqlType::Jsonb))].contains(&ty.base());
    match parent {
        _ if declared.base().arrow() != parent.base().arrow() => None,
        // Exact `jsonb` values are not ordered by their text.
        SqlType::Exact(_) => (is_jsonb(&declared) == is_jsonb(&parent)).then_some(declared),
        _ => Some(declared.base()).filter(|base| base.to_string() == declared.to_string()),
    }
}

/// Returns true if equal values of two types have the same hash.
pub(crate) fn hashes_alike(own: &SqlType, parent: &SqlType) -> bool {
    [own, parent].iter().all(|ty| matches!(ty, SqlType::Int2 | SqlType::Int4 | SqlType::Int8))
        || derived_column_type(own.clone(), parent.clone()).as_ref() == Some(own)
}

/// Returns true if `value` is NULL or has type `ty`.
pub(crate) fn value_has_type(ty: &SqlType, value: &Value) -> bool {
    match (ty, value) {
        (_, Value::Null) => true,
        (SqlType::Array(item), Value::Array(items)) => items.iter().all(|value| value_has_type(item, value)),
        (SqlType::Exact(_), Value::Exact(value)) => SqlType::Exact(value.ty().clone()).pg_oid() == ty.pg_oid(),
        (ty, Value::Text(_)) => ty.has_text_values(),
        pair => matches!(
            pair,
            (SqlType::Bool, Value::Bool(_))
                | (SqlType::Int2, Value::Int2(_))
                | (SqlType::Int4, Value::Int4(_))
                | (SqlType::Int8, Value::Int8(_))
                | (SqlType::Float4, Value::Float4(_))
                | (SqlType::Float8, Value::Float8(_))
                | (SqlType::Numeric(_), Value::Numeric(..))
                | (SqlType::Bytea, Value::Bytea(_))
                | (SqlType::Date, Value::Date(_))
                | (SqlType::Time(_), Value::Time(_))
                | (SqlType::Timestamp(_), Value::Timestamp(_))
                | (SqlType::TimestampTz(_), Value::TimestampTz(_))
        ),
    }
}
