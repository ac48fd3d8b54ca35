//! Conversion between the types and values of stored rows and those of `atoll_sql`.
//!
//! Invariant: no conversion changes a value. A value that a column cannot hold is rejected, and a result that has no
//! stored form is passed to the client in its text format.

mod printed;

pub(crate) use printed::from_stored_as;
pub use printed::{
    codec, column_codec, from_column, has_text_equality, is_bpchar, is_readable, result_column, to_partition_key,
};

use arrow::array::{Array as _, ArrayRef, AsArray};
use arrow::datatypes::{Date32Type, Float64Type, Int16Type, Int32Type, Int64Type, TimestampMicrosecondType};
use atoll_model::datetime::XmlInput;
use atoll_model::{Error, ErrorKind, ExactType, Result, SqlType, Table, TypeRef, UNCONSTRAINED_SCALE, Value, text};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{
    Array, Date, Datum, Jsonb, NO_MODIFIER, Numeric, Settings, Time, Timestamp, TimestampTz, Type, result_text,
    unpadded,
};
use std::sync::LazyLock;

/// What PostgreSQL adds to the modifiers of `character`, `character varying` and `numeric`.
const MODIFIER_OFFSET: i32 = 4;
/// The greatest precision of a stored `numeric`.
pub const MAX_PRECISION: u8 = 38;

/// The settings with which stored text is written and read.
pub(crate) static STORED_FORM: LazyLock<Settings> =
    LazyLock::new(|| Settings { stored_form: true, xml_input: XmlInput::Unchecked, ..Settings::default() });

/// Returns the binder's form of a type.
pub fn type_of(ty: &SqlType) -> Result<Type> {
    let id = TypeId::from_oid(ty.pg_oid()).ok_or_else(|| Error::internal(format!("type {ty} has no object ID")))?;
    let arguments = match element_type(ty) {
        SqlType::Array(_) => return Err(Error::unsupported(format!("type {ty} is not supported here"))),
        SqlType::Numeric(Some((precision, scale))) => vec![i32::from(*precision), i32::from(*scale)],
        SqlType::Exact(ExactType::Numeric(Some((precision, scale)))) => vec![i32::from(*precision), i32::from(*scale)],
        SqlType::Varchar(Some(length)) | SqlType::Char(length) => vec![i32::try_from(*length).unwrap_or(i32::MAX)],
        other => other.second_digits().map(i32::from).into_iter().collect(),
    };
    Type::from_arguments(id, &arguments)
}

/// Returns the positions of the columns that statements can name. The binder numbers only these.
pub fn visible_positions(table: &Table) -> Vec<usize> {
    (0..table.columns.len()).filter(|position| !table.columns[*position].hidden).collect()
}

/// Returns the type of an array's elements, or the type itself if it is no array.
pub fn element_type(ty: &SqlType) -> &SqlType {
    match ty {
        SqlType::Array(element) | SqlType::Exact(ExactType::Array(element)) => element,
        other => other,
    }
}

/// Returns true if storage compares the values of a type as SQL does, so that an index can find them.
pub fn is_searchable(ty: &SqlType) -> bool {
    use SqlType::{Array, Exact, Float4, Float8, Inet, Interval, Json, Jsonb};
    !matches!(
        ty,
        Float4 | Float8 | Interval | Json | Jsonb | Inet | Array(_) | Exact(ExactType::Jsonb | ExactType::Array(_))
    )
}

/// Returns the stored type with the same object ID, with the modifier if that has a stored form too.
pub fn stored_type(ty: &Type) -> Option<SqlType> {
    if let Some(id) = array_element(ty.id) {
        return Some(SqlType::Array(Box::new(stored_type(&Type::with_modifier(id, ty.modifier))?)));
    }
    let base = SqlType::from_pg_oid(ty.id.oid()).filter(|base| base.pg_oid() == ty.id.oid())?;
    let digits = u8::try_from(ty.modifier).ok();
    let declared = u32::try_from(ty.modifier - MODIFIER_OFFSET).ok();
    Some(match base {
        SqlType::Char(_) => SqlType::Char(declared?),
        SqlType::Varchar(_) => SqlType::Varchar(declared),
        SqlType::Time(_) => SqlType::Time(digits),
        SqlType::Timestamp(_) => SqlType::Timestamp(digits),
        SqlType::TimestampTz(_) => SqlType::TimestampTz(digits),
        SqlType::Numeric(_) => SqlType::Numeric(declared.and_then(|packed| {
            let precision = u8::try_from(packed >> 16).ok()?;
            let scale = u8::try_from(packed & 0xffff).ok()?;
            (precision <= MAX_PRECISION && scale <= precision).then_some((precision, scale.cast_signed()))
        })),
        other => other,
    })
}

/// Returns the element type of an array. `int2vector` and `oidvector` are no arrays to a client. Nor is `box[]`,
/// whose delimiter only its own text format has.
fn array_element(ty: TypeId) -> Option<TypeId> {
    ty.element().filter(|element| element.array() == Some(ty) && *element != TypeId::BOX)
}

/// Returns true for `oid` and `oid[]`, whose values are carried as `bigint`.
pub fn is_oid(ty: &Type) -> bool {
    array_element(ty.id).unwrap_or(ty.id) == TypeId::OID
}

/// Returns the type that carries the values of a type that has no stored form.
fn carrier(ty: &Type) -> SqlType {
    let scalar = if is_oid(ty) { SqlType::Int8 } else { SqlType::Text };
    if array_element(ty.id).is_some() { SqlType::Array(Box::new(scalar)) } else { scalar }
}

/// Returns the type in which a client sends a parameter.
pub fn parameter_type(ty: &Type) -> SqlType {
    stored_type(&Type::with_modifier(ty.id, NO_MODIFIER)).unwrap_or_else(|| carrier(ty))
}

/// Converts a parameter that was sent with the type `from`.
pub fn parameter(value: Value, from: &SqlType, to: &Type, settings: &Settings) -> Result<Datum> {
    let value = match value {
        // A value that may have no stored form arrives in its text format.
        Value::Text(text) if !matches!(from, SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_)) => {
            Datum::parse(&text, &type_of(from)?, settings)?
        }
        value => datum(value, from, false)?,
    };
    if value.is_null() || from.pg_oid() == to.id.oid() {
        return Ok(value);
    }
    Datum::parse(&value.try_to_text(settings)?, to, settings)
}

/// Converts a value of a stored row.
pub fn from_stored(value: Value, ty: &SqlType) -> Result<Datum> {
    datum(value, ty, true)
}

/// Converts the values of a scanned column.
pub(crate) fn from_array(array: &ArrayRef, ty: &SqlType) -> Result<Vec<Datum>> {
    let array = crate::rows::cast_to_sql_type(array, ty)?;
    Ok(match ty {
        SqlType::Bool => array.as_boolean().iter().map(Datum::from).collect(),
        SqlType::Date => {
            let days = array.as_primitive::<Date32Type>().iter();
            collect_column(days.map(|days| from_stored(days.map_or(Value::Null, Value::Date), ty)))?
        }
        SqlType::Int2 => {
            with_nulls(&array, array.as_primitive::<Int16Type>().values().iter().copied().map(Datum::Int2))
        }
        SqlType::Int4 => {
            with_nulls(&array, array.as_primitive::<Int32Type>().values().iter().copied().map(Datum::Int4))
        }
        SqlType::Int8 => {
            with_nulls(&array, array.as_primitive::<Int64Type>().values().iter().copied().map(Datum::Int8))
        }
        SqlType::Float8 => {
            with_nulls(&array, array.as_primitive::<Float64Type>().values().iter().copied().map(Datum::Float8))
        }
        SqlType::TimestampTz(_) if let Some(instants) = near_instants(&array) => {
            with_nulls(&array, instants.map(Datum::TimestampTz))
        }
        SqlType::Timestamp(_) if let Some(instants) = near_instants(&array) => {
            with_nulls(&array, instants.map(|instant| Datum::Timestamp(instant.without_zone())))
        }
        SqlType::Text | SqlType::Varchar(_) => array.as_string::<i32>().iter().map(Datum::from).collect(),
        SqlType::Exact(ExactType::Numeric(_)) => {
            let parse = |text: Option<&str>| text.map_or(Ok(Datum::Null), |text| Numeric::parse(text).map(Datum::from));
            collect_column(array.as_string::<i32>().iter().map(parse))?
        }
        SqlType::Exact(_) | SqlType::Jsonb => {
            let ty = type_of(ty)?;
            let settings = Settings::default();
            let parse = |text: Option<&str>| text.map_or(Ok(Datum::Null), |text| Datum::parse(text, &ty, &settings));
            collect_column(array.as_string::<i32>().iter().map(parse))?
        }
        _ => collect_column((0..array.len()).map(|row| from_stored(crate::rows::read(&array, row, ty)?, ty)))?,
    })
}

/// Returns the timestamps of an array if all are within 4,500 years of 1970, so that none needs a check.
fn near_instants(array: &ArrayRef) -> Option<impl Iterator<Item = TimestampTz>> {
    let values = array.as_primitive::<TimestampMicrosecondType>().values().iter().copied();
    values.clone().all(|micros| micros.unsigned_abs() < 1 << 57).then(|| values.map(TimestampTz::from_unix_micros))
}

/// Collects a value for each row, and then replaces those that are NULL. Values of one variant are written in place.
#[inline]
pub(crate) fn with_nulls(array: &ArrayRef, values: impl Iterator<Item = Datum>) -> Vec<Datum> {
    let mut values: Vec<Datum> = values.collect();
    if let Some(nulls) = array.nulls() {
        (!nulls.inner()).set_indices().for_each(|row| values[row] = Datum::Null);
    }
    values
}

/// Collects values with one allocation. `collect` loses the length of an iterator over results.
pub(crate) fn collect_column(values: impl Iterator<Item = Result<Datum>>) -> Result<Vec<Datum>> {
    let mut column = Vec::with_capacity(values.size_hint().0);
    for value in values {
        column.push(value?);
    }
    Ok(column)
}

/// Returns the scale that a number has without its trailing zeros.
pub(crate) fn minimal_scale(unscaled: i128, scale: i8) -> i8 {
    // A division of 128 bits is slow, so only the last 18 digits are examined.
    let mut digits = i64::try_from(unscaled).unwrap_or_else(|_| (unscaled % 10_i128.pow(18)) as i64);
    let mut minimal = scale;
    while minimal > 0 && scale - minimal < 18 && digits % 10 == 0 {
        (digits, minimal) = (digits / 10, minimal - 1);
    }
    minimal
}

fn datum(value: Value, ty: &SqlType, is_stored: bool) -> Result<Datum> {
    Ok(match (value, ty) {
        (Value::Null, _) => Datum::Null,
        (Value::Unread(unread), _) => return Err(unread.error()),
        (Value::Bool(value), _) => value.into(),
        (Value::Int2(value), _) => value.into(),
        (Value::Int4(value), _) => value.into(),
        (Value::Int8(value), _) => value.into(),
        (Value::Float4(value), _) => value.into(),
        (Value::Float8(value), _) => value.into(),
        (Value::Bytea(value), _) => value.into(),
        (Value::Numeric(mut unscaled, mut scale), _) => {
            // A column without a declared scale does not store the scale of each value.
            if is_stored && *ty == SqlType::Numeric(None) {
                let minimal = minimal_scale(unscaled, scale);
                (unscaled, scale) = (unscaled / 10_i128.pow(scale.abs_diff(minimal).into()), minimal);
            }
            Numeric::from_decimal(unscaled, scale).into()
        }
        (Value::Exact(value), SqlType::Exact(ExactType::Numeric(_))) => Numeric::parse(value.text())?.into(),
        (Value::Exact(value), SqlType::Exact(ExactType::Jsonb)) => Jsonb::parse(value.text())?.into(),
        (Value::Exact(value), _) => Datum::parse(value.text(), &type_of(ty)?, &Settings::default())?,
        (Value::Date(i32::MIN), _) => Date::NEG_INFINITY.into(),
        (Value::Date(i32::MAX), _) => Date::INFINITY.into(),
        (Value::Date(days), _) => Date::from_unix_days(days)?.into(),
        (Value::Time(micros), _) => Time::from_micros(micros)?.into(),
        (Value::Timestamp(micros) | Value::TimestampTz(micros), _) => timestamp_datum(micros, ty)?,
        (Value::Text(value), SqlType::Text | SqlType::Varchar(_)) => value.into(),
        (Value::Text(value), SqlType::Char(length))
            if is_stored && value.len() <= *length as usize && is_plain_ascii(&value) =>
        {
            Datum::Bpchar(pad_ascii(value, *length as usize).into())
        }
        (Value::Text(value), SqlType::Char(length))
            if is_stored && value.len() <= *length as usize && !value.contains('\0') =>
        {
            Datum::padded(&value, *length as usize)
        }
        (Value::Text(value), _) => {
            let ty = type_of(ty)?;
            Datum::parse(&value, &ty, &Settings::default())?.with_modifier(&ty, false)?
        }
        (Value::Array(values), _) => {
            let ty = element_type(ty);
            let elements = values.into_iter().map(|value| datum(value, ty, is_stored)).collect::<Result<Vec<_>>>()?;
            if elements.iter().any(|element| matches!(element, Datum::Array(_))) {
                Array::stack(type_of(ty)?.id, &elements)?.into()
            } else {
                Array::from_elements(type_of(ty)?.id, elements).into()
            }
        }
    })
}

/// Returns true if a text is ASCII and has no NUL. Without an early exit, the loop is vectorized.
fn is_plain_ascii(text: &str) -> bool {
    text.bytes().fold(true, |is_plain, byte| is_plain & (byte.cast_signed() > 0))
}

/// Appends spaces up to `length` bytes, in the text's own buffer.
fn pad_ascii(mut text: String, length: usize) -> String {
    const SPACES: &str = "                                ";
    text.reserve_exact(length - text.len());
    while text.len() < length {
        let count = SPACES.len().min(length - text.len());
        text.push_str(&SPACES[..count]);
    }
    text
}

fn timestamp_datum(micros: i64, ty: &SqlType) -> Result<Datum> {
    Ok(match (micros, ty) {
        (i64::MIN, SqlType::Timestamp(_)) => Timestamp::NEG_INFINITY.into(),
        (i64::MAX, SqlType::Timestamp(_)) => Timestamp::INFINITY.into(),
        (_, SqlType::Timestamp(_)) => Timestamp::try_from_unix_micros(micros)?.into(),
        (i64::MIN, _) => TimestampTz::NEG_INFINITY.into(),
        (i64::MAX, _) => TimestampTz::INFINITY.into(),
        _ => TimestampTz::try_from_unix_micros(micros)?.into(),
    })
}

/// Rejects a user-defined text search configuration or dictionary. Its name could not be read without the catalog.
fn check_search_objects(value: &Datum) -> Result<()> {
    match value {
        Datum::NamedOid(oid, name) if *oid >= atoll_model::FIRST_USER_OID => {
            Err(Error::unsupported(format!("cannot store a reference to text search object {name}"))
                .hint("Store its name as text, and cast that where it is used."))
        }
        Datum::Array(array) if matches!(array.element_type(), TypeId::REGCONFIG | TypeId::REGDICTIONARY) => {
            array.elements().iter().try_for_each(check_search_objects)
        }
        _ => Ok(()),
    }
}

/// Returns a value that is no array in its stored form, unless that would need its text format.
fn plain_value(value: &Datum, ty: &SqlType) -> Option<Value> {
    let timestamp = |micros: Option<i64>| micros.filter(|micros| text::TIMESTAMPS.contains(micros));
    Some(match (value, ty) {
        (Datum::Null, _) => Value::Null,
        (Datum::Text(value), SqlType::Text | SqlType::Varchar(_)) => Value::Text(value.as_str().to_owned()),
        (Datum::Bpchar(value), SqlType::Char(_)) => Value::Text(unpadded(value).to_owned()),
        (_, SqlType::Text | SqlType::Exact(_)) => return None,
        (Datum::Bool(value), _) => Value::Bool(*value),
        (Datum::Int2(value), _) => Value::Int2(*value),
        (Datum::Int4(value), _) => Value::Int4(*value),
        (Datum::Int8(value), _) => Value::Int8(*value),
        (Datum::Oid(value), _) | (Datum::NamedOid(value, _), SqlType::Int8) => Value::Int8(i64::from(*value)),
        (Datum::Float4(value), _) => Value::Float4(*value),
        (Datum::Float8(value), _) => Value::Float8(*value),
        (Datum::Bytea(value), _) => Value::Bytea(value.to_vec()),
        (Datum::Extended(_), SqlType::Bytea) => {
            let mut bytes = Vec::new();
            value.encode(&mut bytes);
            Value::Bytea(bytes)
        }
        (Datum::Numeric(value), SqlType::Numeric(Some((precision, scale)))) => {
            let digits = u16::try_from(*scale).ok().filter(|digits| value.scale() <= *digits)?;
            Value::Numeric(value.to_scaled(digits).filter(|value| text::fits_precision(*value, *precision))?, *scale)
        }
        (Datum::Date(value), _) => {
            Value::Date(value.to_unix_days().filter(|days| text::DATES.contains(&i64::from(*days)))?)
        }
        (Datum::Time(value), _) => Value::Time(value.micros()),
        (Datum::Timestamp(value), _) => Value::Timestamp(timestamp(value.to_unix_micros())?),
        (Datum::TimestampTz(value), _) => Value::TimestampTz(timestamp(value.to_unix_micros())?),
        _ => return None,
    })
}

/// Converts a value for a column of type `ty`.
///
/// # Errors
/// The errors of the column's type for a value that it cannot hold, such as NaN.
pub fn to_stored(value: &Datum, ty: &SqlType) -> Result<Value> {
    if let (Datum::Array(array), SqlType::Array(_)) = (value, ty) {
        if !matches!(array.dimensions(), [] | [atoll_sql::types::Dimension { lower: 1, .. }]) {
            return Err(Error::unsupported("this column can only hold arrays with one dimension that starts at 1"));
        }
        let elements = array.elements().iter().map(|element| to_stored(element, element_type(ty)));
        return elements.collect::<Result<_>>().map(Value::Array);
    }
    if let Some(value) = plain_value(value, ty) {
        return Ok(value);
    }
    if let (Datum::Numeric(value), SqlType::Numeric(None)) = (value, ty)
        && let Some(value) = unconstrained_numeric(value)?
    {
        return Ok(value);
    }
    check_search_objects(value)?;
    let text = match value {
        Datum::Array(array) if TypeRef::new(array.element_type().oid()).holds_object_ids() => {
            Datum::from(array.map(TypeId::OID, |id| Ok(id.clone().relabel(TypeId::OID)))?).try_to_text(&STORED_FORM)?
        }
        _ => value.try_to_text(&STORED_FORM)?,
    };
    match (value, ty) {
        (Datum::Numeric(_), SqlType::Exact(exact @ ExactType::Numeric(None))) => Ok(Value::exact(exact, text)),
        (Datum::Jsonb(value), SqlType::Exact(exact @ ExactType::Jsonb))
            if value.depth() <= text::MAX_STORED_JSONB_DEPTH =>
        {
            Ok(Value::exact(exact, text))
        }
        (Datum::Uuid(_), SqlType::Uuid) => Ok(Value::Text(text)),
        (_, SqlType::Char(length)) => Ok(Value::Text(text::fit_char(&text, *length)?.trim_end_matches(' ').to_owned())),
        (_, SqlType::Interval) => atoll_ports::rows::interval(&text).and_then(|_| text::parse(ty, &text)),
        _ => text::parse(ty, &text),
    }
}

/// Converts a value for a `numeric` column without a declared scale. Returns `None` if it is too large or not finite.
fn unconstrained_numeric(value: &Numeric) -> Result<Option<Value>> {
    let scale = UNCONSTRAINED_SCALE as u16;
    if value.scale() > scale && value.round(scale.into())?.compare(value).is_ne() {
        let message = format!("unconstrained numeric supports at most {scale} digits after the decimal point");
        return Err(Error::new(ErrorKind::NumericOutOfRange, message)
            .hint("Declare the column as numeric(precision, scale), or round the value."));
    }
    let unscaled = value.to_scaled(scale).filter(|unscaled| text::fits_precision(*unscaled, MAX_PRECISION));
    Ok(unscaled.map(|unscaled| Value::Numeric(unscaled, UNCONSTRAINED_SCALE)))
}

/// Returns the value of a column of type `ty` that equals `value`, or `None` if the column cannot hold one.
pub fn equal_stored(value: &Datum, ty: &SqlType) -> Option<Value> {
    let is_integer = matches!(ty, SqlType::Int2 | SqlType::Int4 | SqlType::Int8);
    match (is_integer.then(|| value.try_get::<i64>()).flatten(), ty) {
        _ if value.is_null() => None,
        (Some(integer), SqlType::Int2) => integer.try_into().ok().map(Value::Int2),
        (Some(integer), SqlType::Int4) => integer.try_into().ok().map(Value::Int4),
        (Some(integer), _) => Some(Value::Int8(integer)),
        (None, SqlType::Int8) if let Datum::Oid(oid) | Datum::NamedOid(oid, _) = value => {
            Some(Value::Int8((*oid).into()))
        }
        (None, SqlType::Text | SqlType::Varchar(_) | SqlType::Uuid) => to_stored(value, ty).ok(),
        (None, _) => {
            let stored = to_stored(value, ty).ok()?;
            from_stored(stored.clone(), ty).and_then(|back| back.equals(value)).ok()?.then_some(stored)
        }
    }
}

/// Converts a value of a stored row for a result column of type `to`.
pub(crate) fn stored_to_result(value: Value, from: &SqlType, to: &SqlType, settings: &Settings) -> Result<Value> {
    match (value, to) {
        (Value::Exact(value), SqlType::Numeric(None) | SqlType::Jsonb) => Ok(Value::Text(value.into_text())),
        (value @ Value::Exact(_), _) => to_result(&from_stored(value, from)?, to, settings),
        (value, _) => Ok(value),
    }
}

/// Converts a value for a result column of type `ty`. Text in the result must be read through [`result_text`].
pub fn to_result(value: &Datum, ty: &SqlType, settings: &Settings) -> Result<Value> {
    let as_text = |value: &Datum| {
        if value.is_null() { Ok(Value::Null) } else { result_text::print(value, settings).map(Value::Text) }
    };
    match (value, ty) {
        (Datum::Array(array), SqlType::Array(element)) if array.dimensions().iter().all(|range| range.lower == 1) => {
            let mut values = match array.elements().iter().map(|value| plain_value(value, element)).collect() {
                Some(values) => values,
                None => array.elements().iter().map(as_text).collect::<Result<Vec<_>>>()?,
            };
            for dimension in array.dimensions().iter().skip(1).rev() {
                let length = usize::try_from(dimension.length).unwrap_or(1);
                values = values.chunks(length).map(|part| Value::Array(part.to_vec())).collect();
            }
            Ok(Value::Array(values))
        }
        _ => plain_value(value, ty).map_or_else(|| as_text(value), Ok),
    }
}
