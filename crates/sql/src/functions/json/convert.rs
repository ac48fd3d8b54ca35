//! Conversions between SQL values and JSON.
//!
//! Invariant: dates and timestamps use ISO 8601, whatever `DateStyle` is. NaN and the infinities become strings.

use crate::functions::Call;
use crate::functions::registry::{Registry, scalar_functions};
use crate::stack::grow;
use crate::types::json::{Kind, Member, quoted_size, write_quoted};
use crate::types::{Datum, Dimension, Extended, Jsonb, Numeric, Record, Settings};
use atoll_model::{Error, Result, check_value_size};
use std::slice::Chunks;
use std::sync::Arc;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "to_json" | "array_to_json" | "row_to_json" (value: &Datum) => to_json(call, value, false)?;
        "array_to_json_pretty" | "row_to_json_pretty" (value: &Datum, pretty: bool) => to_json(call, value, pretty)?;
        "to_jsonb" (value: &Datum) => to_jsonb(value, call.settings())?;
        "jsonb_bool" (json: &Jsonb) => boolean(json)?;
        "jsonb_numeric" (json: &Jsonb) => number(json, "numeric")?.clone();
        "jsonb_int2" (json: &Jsonb) => number(json, "smallint")?.to_i16()?;
        "jsonb_int4" (json: &Jsonb) => number(json, "integer")?.to_i32()?;
        "jsonb_int8" (json: &Jsonb) => number(json, "bigint")?.to_i64()?;
        "jsonb_float4" (json: &Jsonb) => number(json, "real")?.to_f32()?;
        "jsonb_float8" (json: &Jsonb) => number(json, "double precision")?.to_f64()?;
    }
}

fn boolean(json: &Jsonb) -> Result<bool> {
    if let Jsonb::Bool(value) = json { Ok(*value) } else { Err(cannot_cast(json, "boolean")) }
}

fn number<'a>(json: &'a Jsonb, target: &str) -> Result<&'a Numeric> {
    if let Jsonb::Number(value) = json { Ok(value) } else { Err(cannot_cast(json, target)) }
}

fn cannot_cast(json: &Jsonb, target: &str) -> Error {
    let kind = if json.kind() == Kind::Number { "numeric" } else { json.kind().name() };
    Error::invalid_value(format!("cannot cast jsonb {kind} to type {target}"))
}

fn is_number(value: &Datum) -> bool {
    match value {
        Datum::Int2(_) | Datum::Int4(_) | Datum::Int8(_) => true,
        Datum::Float4(value) => value.is_finite(),
        Datum::Float8(value) => value.is_finite(),
        Datum::Numeric(value) => value.is_finite(),
        _ => false,
    }
}

/// Returns the text of a scalar as it appears in JSON, without quotes.
pub(crate) fn scalar_text(value: &Datum, settings: &Settings) -> String {
    let mut out = String::new();
    match value {
        Datum::Bool(value) => out.push_str(if *value { "true" } else { "false" }),
        Datum::Date(date) => date.write_json(settings, &mut out),
        Datum::Timestamp(timestamp) => timestamp.write_json(settings, &mut out),
        Datum::TimestampTz(timestamp) => timestamp.write_json(settings, &mut out),
        _ => value.write_text(settings, &mut out),
    }
    out
}

/// Returns the key of an object for a value that is not NULL.
///
/// # Errors
/// 22023 if the value is not a scalar.
pub(super) fn key_text(key: &Datum, settings: &Settings) -> Result<String> {
    if matches!(key, Datum::Array(_) | Datum::Record(_) | Datum::Json(_) | Datum::Jsonb(_)) {
        return Err(Error::invalid_value("key value must be scalar, not array, composite, or json"));
    }
    Ok(scalar_text(key, settings))
}

/// Splits the elements of an array into one non-empty part for each index of the first dimension.
fn split_array<'a>(dimensions: &[Dimension], elements: &'a [Datum]) -> Chunks<'a, Datum> {
    let part_length: usize = dimensions.iter().skip(1).map(|dimension| dimension.length as usize).product();
    elements.chunks(part_length.max(1))
}

/// Converts any value to `jsonb`.
///
/// # Errors
/// 54000 or 54001 if the result exceeds a limit, and those of [`Jsonb::parse`] for a `json` value.
pub fn to_jsonb(value: &Datum, settings: &Settings) -> Result<Jsonb> {
    match value {
        Datum::Null => Ok(Jsonb::Null),
        Datum::Bool(value) => Ok(Jsonb::Bool(*value)),
        Datum::Json(text) => Jsonb::parse(text),
        Datum::Extended(Extended::Hstore(map)) => Jsonb::parse(&map.to_json(|_| None)?),
        Datum::Jsonb(value) => Ok(value.clone()),
        Datum::Array(array) => grow(|| array_to_jsonb(array.dimensions(), array.elements(), settings)),
        Datum::Record(record) => {
            let fields = record.row_type().fields.iter().zip(record.values());
            grow(|| jsonb_object(fields.map(|(field, value)| (field.name.as_str(), value)), settings))
        }
        Datum::Numeric(number) if number.is_finite() => Ok(Jsonb::Number(number.clone())),
        _ if is_number(value) => Numeric::parse(&scalar_text(value, settings)).map(Jsonb::Number),
        _ => {
            let text = scalar_text(value, settings);
            check_value_size(quoted_size(&text))?;
            Ok(Jsonb::String(Arc::from(text)))
        }
    }
}

fn array_to_jsonb(dimensions: &[Dimension], elements: &[Datum], settings: &Settings) -> Result<Jsonb> {
    Jsonb::try_array(split_array(dimensions, elements).map(|part| match dimensions {
        [] | [_] => to_jsonb(&part[0], settings),
        [_, inner @ ..] => array_to_jsonb(inner, part, settings),
    }))
}

/// Creates a `jsonb` object from keys and SQL values.
///
/// # Errors
/// Those of [`to_jsonb`].
pub(super) fn jsonb_object<'a>(
    pairs: impl Iterator<Item = (&'a str, &'a Datum)>,
    settings: &Settings,
) -> Result<Jsonb> {
    let mut members: Vec<Member> = Vec::new();
    let mut size = 0;
    for (key, value) in pairs {
        let value = to_jsonb(value, settings)?;
        size += key.len() + value.text_size();
        check_value_size(size)?;
        members.push((Arc::from(key), value));
    }
    Jsonb::object(members)
}

fn to_json(call: &Call<'_>, value: &Datum, pretty: bool) -> Result<Datum> {
    let mut writer = Writer::default();
    writer.separated_value(value, if pretty { ",\n " } else { "," }, call.settings())?;
    Ok(writer.finish())
}

/// The text of a `json` value under construction. Each method fails with 54000 if the text becomes too large.
#[derive(Clone, Default)]
pub(super) struct Writer {
    text: String,
}

impl Writer {
    pub(super) fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    pub(super) fn finish(self) -> Datum {
        Datum::Json(self.text.into())
    }

    /// Appends text that needs no quoting.
    pub(super) fn raw(&mut self, text: &str) -> Result<()> {
        check_value_size(self.text.len() + text.len())?;
        self.text.push_str(text);
        Ok(())
    }

    pub(super) fn string(&mut self, text: &str) -> Result<()> {
        check_value_size(self.text.len() + quoted_size(text))?;
        write_quoted(text, &mut self.text);
        Ok(())
    }

    /// Appends any SQL value.
    pub(super) fn value(&mut self, value: &Datum, settings: &Settings) -> Result<()> {
        self.separated_value(value, ",", settings)
    }

    /// Appends a member in the style of `json_build_object`.
    pub(super) fn member(&mut self, key: &str, value: &Datum, settings: &Settings) -> Result<()> {
        self.string(key)?;
        self.raw(" : ")?;
        self.value(value, settings)
    }

    /// Appends a value with `separator` between its top-level elements or fields.
    fn separated_value(&mut self, value: &Datum, separator: &str, settings: &Settings) -> Result<()> {
        match value {
            Datum::Null => self.raw("null"),
            Datum::Json(text) => self.raw(text),
            Datum::Extended(Extended::Hstore(map)) => self.raw(&map.to_json(|_| None)?),
            Datum::Array(array) => grow(|| self.array(array.dimensions(), array.elements(), separator, settings)),
            Datum::Record(record) => grow(|| self.record(record, separator, settings)),
            Datum::Bool(_) | Datum::Jsonb(_) => self.raw(&scalar_text(value, settings)),
            _ if is_number(value) => self.raw(&scalar_text(value, settings)),
            _ => self.string(&scalar_text(value, settings)),
        }
    }

    fn array(&mut self, shape: &[Dimension], elements: &[Datum], separator: &str, settings: &Settings) -> Result<()> {
        self.raw("[")?;
        for (position, part) in split_array(shape, elements).enumerate() {
            self.raw(if position > 0 { separator } else { "" })?;
            match shape {
                [] | [_] => self.value(&part[0], settings)?,
                [_, inner @ ..] => self.array(inner, part, ",", settings)?,
            }
        }
        self.raw("]")
    }

    fn record(&mut self, record: &Record, separator: &str, settings: &Settings) -> Result<()> {
        self.raw("{")?;
        for (position, (field, value)) in record.row_type().fields.iter().zip(record.values()).enumerate() {
            self.raw(if position > 0 { separator } else { "" })?;
            self.string(&field.name)?;
            self.raw(":")?;
            self.value(value, settings)?;
        }
        self.raw("}")
    }
}
