//! Converts the arguments and results of DataFusion's functions.
//!
//! Invariant: no conversion rounds. The `numeric` values of one argument get the greatest scale among them.

use crate::datums::{self, MAX_PRECISION};
use crate::read::function_error;
use crate::rows;
use arrow::array::{Array, ArrayRef};
use arrow::compute::{CastOptions, cast_with_options};
use arrow::datatypes::{DataType, Field, FieldRef};
use atoll_model::{Error, ErrorKind, Result, SqlType, Value, text};
use atoll_sql::algebra::Expr;
use atoll_sql::catalog::{Category, TypeId};
use atoll_sql::types::{Datum, Type};
use datafusion_common::ScalarValue;
use datafusion_expr::type_coercion::functions::{UDFCoercionExt, fields_with_udf};
use std::sync::Arc;

/// Returns the type in which values of `ty` are passed. All strings are passed as `text`.
pub(super) fn carrier(ty: TypeId) -> TypeId {
    let is_string = |ty: TypeId| {
        ty.info().category == Category::STRING || matches!(ty, TypeId::UUID | TypeId::JSON | TypeId::JSONB)
    };
    match ty.element() {
        Some(element) if is_string(element) => TypeId::TEXT_ARRAY,
        None if is_string(ty) => TypeId::TEXT,
        _ => ty,
    }
}

pub(super) fn arrow_type(ty: TypeId) -> Option<DataType> {
    datums::stored_type(&carrier(ty).into()).map(|ty| ty.arrow())
}

pub(super) fn type_id(ty: &DataType) -> Option<TypeId> {
    datums::type_of(&SqlType::of_arrow(ty)?).ok().map(|ty| ty.id)
}

pub(super) fn fields(types: impl IntoIterator<Item = DataType>) -> Vec<FieldRef> {
    types.into_iter().map(|ty| Arc::new(Field::new("argument", ty, true))).collect()
}

/// Returns the value of a string constant. The result type of some functions depends on one.
pub(super) fn text_constant(argument: &Expr) -> Option<ScalarValue> {
    argument.as_constant()?.try_get::<&str>().map(ScalarValue::from)
}

/// Converts the values of each argument to an array of the type that `udf` asks for.
pub(super) fn arguments<'a>(
    udf: &impl UDFCoercionExt,
    columns: impl Iterator<Item = &'a [Datum]>,
    types: &[TypeId],
) -> Result<(Vec<ArrayRef>, Vec<FieldRef>)> {
    let arrays = columns.zip(types).map(|(values, ty)| to_array(values, *ty)).collect::<Result<Vec<_>>>()?;
    let given = fields(arrays.iter().map(|array| array.data_type().clone()));
    let wanted = fields_with_udf(&given, udf).map_err(function_error)?;
    let options = CastOptions { safe: false, ..CastOptions::default() };
    let cast = |(array, field): (&ArrayRef, &FieldRef)| {
        cast_with_options(array, field.data_type(), &options).map_err(|error| function_error(error.into()))
    };
    Ok((arrays.iter().zip(&wanted).map(cast).collect::<Result<_>>()?, wanted))
}

fn to_array(values: &[Datum], id: TypeId) -> Result<ArrayRef> {
    let ty = match id.element().unwrap_or(id) {
        TypeId::NUMERIC => Type::from_arguments(id, &[MAX_PRECISION.into(), greatest_scale(values).into()])?,
        _ => id.into(),
    };
    let stored = stored_type(&ty)?;
    let converted = values.iter().map(|value| datums::to_stored(value, &stored)).collect::<Result<Vec<_>>>()?;
    if converted.iter().any(is_infinite) {
        let message = "this function does not accept infinite dates or timestamps";
        return Err(Error::new(ErrorKind::DatetimeOverflow, message));
    }
    rows::build(&stored, converted.len(), converted.iter())
}

fn is_infinite(value: &Value) -> bool {
    match value {
        Value::Date(days) => !text::DATES.contains(&i64::from(*days)),
        Value::Timestamp(micros) | Value::TimestampTz(micros) => !text::TIMESTAMPS.contains(micros),
        Value::Array(elements) => elements.iter().any(is_infinite),
        _ => false,
    }
}

fn greatest_scale(values: &[Datum]) -> u16 {
    let scale = |value: &Datum| match value {
        Datum::Numeric(number) => number.scale(),
        Datum::Array(array) => greatest_scale(array.elements()),
        _ => 0,
    };
    values.iter().map(scale).max().unwrap_or(0)
}

fn stored_type(ty: &Type) -> Result<SqlType> {
    datums::stored_type(ty).ok_or_else(|| Error::internal(format!("type {ty} has no Arrow representation")))
}

/// Converts the only value of `array` to the result type of its call.
pub(super) fn result(array: &ArrayRef, ty: &Type) -> Result<Datum> {
    if array.logical_null_count() > 0 {
        return Ok(Datum::Null);
    }
    // The array's own type has the scale of a `numeric`.
    let own = SqlType::of_arrow(array.data_type()).filter(|own| own.pg_oid() == ty.id.oid());
    let stored = own.map_or_else(|| stored_type(ty), Ok)?;
    datums::from_stored(rows::value_at(array, 0, &stored)?, &stored)
}
