//! The forms in which Arrow arrays hold SQL values.
//!
//! Invariant: decoding returns the values that were encoded. Encoding fails if the form cannot hold a value.

use crate::read::{numbers, numeric};
use crate::{datums, rows};
use arrow::array::{
    ArrayRef, AsArray, BinaryBuilder, BooleanArray, Decimal128Array, Float64Array, Int32Array, Int64Array, StringArray,
};
use arrow::datatypes::{DataType, Decimal128Type, Int32Type};
use atoll_model::{Error, ErrorKind, ExactType, Result, SqlType, UNCONSTRAINED_SCALE, text};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Datum, FromDatum, Numeric, Settings, Type};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// What a function returns for each value of its expression.
#[derive(PartialEq)]
pub(super) enum Output {
    Value(Codec),
    /// The comparison key.
    Key,
}

/// An SQL type and the form of its values.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Codec {
    pub(super) ty: TypeId,
    pub(super) form: Form,
}

#[derive(Clone, PartialEq, Debug)]
pub(super) enum Form {
    /// The form in which a scan returns a column of this type. A `jsonb` string is [not always text](super::jsonb).
    Stored(SqlType),
    /// A finite `numeric` as a `Decimal128`.
    Decimal(Digits, DisplayScale),
    /// The text in which a column stores a type that sites do not know.
    Printed(Type),
    /// PostgreSQL's binary format, which holds every value. A small `numeric` is [packed](numbers) instead.
    Encoded,
}

/// The size of a `Decimal128`.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Digits {
    pub precision: u8,
    pub scale: i8,
}

/// How many fractional digits the values of a `Decimal128` have in SQL, where `1.0` and `1.00` print differently.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(super) enum DisplayScale {
    /// As many as the array has.
    Fixed,
    /// As few as possible. A column without a declared scale does not store trailing zeros.
    Minimal,
    /// The number in a second array.
    Computed {
        /// True if that number depends on a [`DisplayScale::Minimal`].
        from_minimal: bool,
    },
}

impl Form {
    /// The form that holds every `numeric`.
    pub const EXACT_NUMERIC: Form = Form::Stored(numeric::TYPE);

    /// Returns the form of a table's column.
    pub fn of_column(ty: &SqlType) -> Form {
        match *ty {
            SqlType::Numeric(Some((precision, scale @ 0..))) => {
                Form::Decimal(Digits { precision, scale }, DisplayScale::Fixed)
            }
            SqlType::Numeric(None) => Form::Decimal(Digits::widest(UNCONSTRAINED_SCALE), DisplayScale::Minimal),
            _ if numeric::is_exact(ty) => Form::EXACT_NUMERIC,
            SqlType::Varchar(_) => Form::Stored(SqlType::Text),
            _ => Form::Stored(ty.without_second_digits()),
        }
    }

    /// Returns the form of a table's column whose type in SQL is `ty`.
    pub fn of_declared(stored: &SqlType, ty: &Type) -> Option<Form> {
        match (stored, ty.id) {
            (_, TypeId::OID) => None,
            _ if ty.reference().holds_object_ids() => None,
            (_, id) if id.is_pgvector() => Some(Form::Encoded),
            (SqlType::Text, id) if !matches!(id, TypeId::TEXT | TypeId::NAME) => Some(Form::Printed(ty.base().clone())),
            _ => Some(Form::of_column(stored)),
        }
    }

    /// Returns true for text that is equal exactly if the values are, although it has another order.
    pub fn has_only_equality(&self) -> bool {
        matches!(self, Form::Printed(ty) if datums::has_text_equality(ty))
    }

    /// Returns true if Arrow compares the values as SQL does.
    pub fn is_ordered(&self) -> bool {
        use SqlType::{Array, Exact, Inet, Interval, Json, Jsonb, Numeric};
        !matches!(
            self,
            Form::Encoded
                | Form::Printed(_)
                | Form::Stored(Array(_) | Exact(_) | Inet | Interval | Json | Jsonb | Numeric(_))
        )
    }

    pub fn arrow(&self) -> DataType {
        match self {
            Form::Stored(ty) => ty.arrow(),
            Form::Decimal(digits, _) => DataType::Decimal128(digits.precision, digits.scale),
            Form::Printed(_) => DataType::Utf8,
            Form::Encoded => DataType::Binary,
        }
    }
}

impl Codec {
    /// Returns the codec for computed values of a type.
    pub(super) fn of(ty: &Type) -> Option<Codec> {
        let form = match datums::stored_type(ty) {
            None if ty.user.is_some() && needs_definition(ty.id) && datums::is_readable(ty) => {
                return Some(Codec { ty: ty.id, form: Form::Printed(ty.base().clone()) });
            }
            None if matches!(ty.id, TypeId::NAME | TypeId::UNKNOWN) => Form::Stored(SqlType::Text),
            None | Some(SqlType::Numeric(None)) => Form::Encoded,
            Some(stored) => Form::of_column(&stored),
        };
        if form.is_ordered() { Some(Codec { ty: ty.id, form }) } else { Codec::encoded(ty.id) }
    }

    /// Returns the codec that holds every value of a type.
    pub(super) fn encoded(ty: TypeId) -> Option<Codec> {
        // The binary format lacks the name that an object ID displays.
        let element = ty.element().unwrap_or(ty);
        (!needs_definition(ty) && !element.info().name.starts_with("reg")).then_some(Codec { ty, form: Form::Encoded })
    }

    /// Returns true if the arrays hold the text format that a client receives, whatever its settings.
    pub(crate) fn is_result_text(&self) -> bool {
        matches!(self.form, Form::Stored(SqlType::Exact(ExactType::Jsonb | ExactType::Numeric(_))))
    }

    /// Returns true if the arrays are those of a result column of type `ty`.
    pub(crate) fn is_result_form(&self, ty: &SqlType) -> bool {
        *datums::element_type(ty) != SqlType::Numeric(None) && self.form == Form::of_column(ty)
    }

    /// Returns true for the forms that hold every `numeric`.
    pub(super) fn is_any_numeric(&self) -> bool {
        self.ty == TypeId::NUMERIC && (self.form == Form::Encoded || self.form == Form::EXACT_NUMERIC)
    }

    /// Returns the number of arrays that hold a column.
    pub(super) fn array_count(&self) -> usize {
        if matches!(self.form, Form::Decimal(_, DisplayScale::Computed { .. })) { 2 } else { 1 }
    }

    /// Reads the values of one column from the next array, and their scales from the one after it.
    pub(crate) fn decode(
        &self,
        arrays: &mut dyn Iterator<Item = &ArrayRef>,
        settings: &Settings,
    ) -> Result<Vec<Datum>> {
        let mismatch = || Error::internal(format!("an array does not have the form {:?}", self.form));
        let array = arrays.next().ok_or_else(mismatch)?;
        match &self.form {
            _ if self.is_any_numeric() && *array.data_type() == self.form.arrow() => {
                if let Some(small) = numbers::Numbers::read(&**array) {
                    return Ok(datums::with_nulls(array, small.values.iter().map(|own| Datum::Numeric((*own).into()))));
                }
                let mut values = Vec::with_capacity(array.len());
                numbers::for_each(&**array, |_, number| {
                    values.push(number.map_or(Datum::Null, Datum::Numeric));
                    Ok(())
                })?;
                Ok(values)
            }
            Form::Stored(ty) => datums::from_array(array, ty),
            Form::Printed(ty) => {
                let parse = |text: &str| Datum::parse(text, ty, &datums::STORED_FORM);
                let texts = rows::cast_to_sql_type(array, &SqlType::Text)?;
                datums::collect_column(texts.as_string::<i32>().iter().map(|text| text.map_or(Ok(Datum::Null), parse)))
            }
            Form::Encoded => {
                let ty: Type = self.ty.into();
                let decode = |bytes| Datum::decode(bytes, &ty, settings);
                let values = array.as_binary_opt::<i32>().ok_or_else(mismatch)?;
                datums::collect_column(values.iter().map(|bytes| bytes.map_or(Ok(Datum::Null), decode)))
            }
            Form::Decimal(Digits { scale, .. }, display) => {
                let values = array.as_primitive_opt::<Decimal128Type>().filter(|values| values.scale() == *scale);
                let scales = matches!(display, DisplayScale::Computed { .. })
                    .then(|| arrays.next().and_then(|array| array.as_primitive_opt::<Int32Type>()).ok_or_else(mismatch))
                    .transpose()?;
                let number = |row, value: i128| {
                    let shown = match (display, scales) {
                        (_, Some(scales)) => scales.value(row) as i8,
                        (DisplayScale::Minimal, _) => datums::minimal_scale(value, *scale),
                        _ => *scale,
                    };
                    let hidden = u32::from(scale.abs_diff(shown));
                    Numeric::from_scaled(if hidden == 0 { value } else { value / 10_i128.pow(hidden) }, shown as u16)
                };
                let values = values.ok_or_else(mismatch)?.iter().enumerate();
                Ok(values.map(|(row, value)| value.map(|value| number(row, value)).into()).collect())
            }
        }
    }

    /// Builds an array. For a decimal, it has the numbers without their display scales.
    pub(super) fn encode(&self, values: &[Datum]) -> Result<ArrayRef> {
        match &self.form {
            Form::Stored(ty) if let Some(array) = plain_array(ty, values) => Ok(array),
            Form::Stored(ty) => {
                let stored = values.iter().map(|value| match value {
                    // Arrow orders a NaN by its sign.
                    Datum::Float4(value) if value.is_nan() => datums::to_stored(&f32::NAN.into(), ty),
                    Datum::Float8(value) if value.is_nan() => datums::to_stored(&f64::NAN.into(), ty),
                    value => datums::to_stored(value, ty),
                });
                rows::build(ty, values.len(), stored.collect::<Result<Vec<_>>>()?.iter())
            }
            Form::Decimal(digits, _) => {
                let scaled = values.iter().map(|value| {
                    let overflow = || Error::new(ErrorKind::NumericOutOfRange, "value overflows numeric format");
                    value
                        .get::<Option<&Numeric>>()?
                        .map(|value| unscaled(value, *digits).ok_or_else(overflow))
                        .transpose()
                });
                Ok(Arc::new(scaled.collect::<Result<Decimal128Array>>()?.with_data_type(self.form.arrow())))
            }
            Form::Printed(_) => Codec { ty: TypeId::TEXT, form: Form::Stored(SqlType::Text) }.encode(values),
            Form::Encoded => binary_array(values, |value, bytes| {
                match value {
                    Datum::Numeric(number) => numbers::encode(number, bytes),
                    other => other.encode(bytes),
                }
                Ok(())
            }),
        }
    }
}

/// Builds an array of one of the most common types, unless a value needs a conversion.
fn plain_array(ty: &SqlType, values: &[Datum]) -> Option<ArrayRef> {
    fn read<'a, T: FromDatum<'a>>(values: &'a [Datum]) -> impl Iterator<Item = Option<T>> {
        values.iter().map(T::from_datum)
    }
    let all = |is_plain: fn(&Datum) -> bool| values.iter().all(|value| value.is_null() || is_plain(value));
    let array: ArrayRef = match ty {
        SqlType::Bool if all(|value| matches!(value, Datum::Bool(_))) => {
            Arc::new(read::<bool>(values).collect::<BooleanArray>())
        }
        SqlType::Int4 if all(|value| matches!(value, Datum::Int4(_))) => {
            Arc::new(read::<i32>(values).collect::<Int32Array>())
        }
        SqlType::Int8 if all(|value| matches!(value, Datum::Int8(_))) => {
            Arc::new(read::<i64>(values).collect::<Int64Array>())
        }
        SqlType::Float8 if all(|value| matches!(value, Datum::Float8(value) if !value.is_nan())) => {
            Arc::new(read::<f64>(values).collect::<Float64Array>())
        }
        SqlType::Text if all(|value| matches!(value, Datum::Text(_))) => {
            Arc::new(read::<&str>(values).collect::<StringArray>())
        }
        _ => return None,
    };
    Some(array)
}

/// Returns true if the ID of a type does not suffice to read its values.
fn needs_definition(ty: TypeId) -> bool {
    matches!(ty.element().unwrap_or(ty), TypeId::RECORD | TypeId::ENUM | TypeId::RANGE | TypeId::MULTIRANGE)
}

/// Returns the digits of a number, if they fit without rounding.
fn unscaled(value: &Numeric, digits: Digits) -> Option<i128> {
    let scale = digits.scale as u16;
    let unscaled = value.to_scaled(scale).filter(|unscaled| text::fits_precision(*unscaled, digits.precision))?;
    (value.scale() <= scale || Numeric::from_scaled(unscaled, scale).compare(value).is_eq()).then_some(unscaled)
}

/// Builds an array of the bytes that `write` appends for each value. NULL stays NULL.
pub(super) fn binary_array(values: &[Datum], write: fn(&Datum, &mut Vec<u8>) -> Result<()>) -> Result<ArrayRef> {
    let mut array = BinaryBuilder::new();
    let mut bytes = Vec::new();
    for value in values {
        bytes.clear();
        write(value, &mut bytes)?;
        if i32::try_from(array.values_slice().len() + bytes.len()).is_err() {
            return Err(Error::new(ErrorKind::ProgramLimit, "the values of one batch exceed the limit of 2 GiB"));
        }
        array.append_option((!value.is_null()).then_some(&bytes));
    }
    Ok(Arc::new(array.finish()))
}
