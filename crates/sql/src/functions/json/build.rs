//! The functions that build arrays and objects from their arguments.
//!
//! Invariant: the `json` variants use PostgreSQL's spacing, and keep duplicate keys in order.

use super::convert::{Writer, jsonb_object, key_text, to_jsonb};
use super::errors::wrong_dimensions;
use super::validate::UniqueKeys;
use crate::functions::Call;
use crate::functions::registry::{Registry, scalar_functions};
use crate::types::{Array, Datum, Jsonb, Settings};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "json_build_array" | "json_build_array_noargs" () => build_array(call, Target::Json)?;
        "jsonb_build_array" | "jsonb_build_array_noargs" () => build_array(call, Target::Jsonb)?;
        "json_build_object" | "json_build_object_noargs" () => build_object(call, Target::Json)?;
        "jsonb_build_object" | "jsonb_build_object_noargs" () => build_object(call, Target::Jsonb)?;
        "sql_json_array" (skips_nulls: bool) =>
            json_array(call.variadic_arguments(1).unwrap_or_default(), skips_nulls, call.settings())?;
        "sql_json_elements" (rows: &Array) =>
            (!rows.elements().is_empty()).then(|| json_array(rows.elements(), true, call.settings())).transpose()?;
        "sql_json_object" (skips_nulls: bool, unique_keys: bool) => standard_object(call, skips_nulls, unique_keys)?;
        "json_object" (pairs: &Array) => from_pairs(call, pairs, Target::Json)?;
        "jsonb_object" (pairs: &Array) => from_pairs(call, pairs, Target::Jsonb)?;
        "json_object_two_arg" (keys: &Array, values: &Array) => from_arrays(call, keys, values, Target::Json)?;
        "jsonb_object_two_arg" (keys: &Array, values: &Array) => from_arrays(call, keys, values, Target::Jsonb)?;
    }
}

/// The result type.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    Json,
    Jsonb,
}

fn build_array(call: &Call<'_>, target: Target) -> Result<Datum> {
    let Some(values) = call.variadic_arguments(0) else { return Ok(Datum::Null) };
    if target == Target::Jsonb {
        return Jsonb::try_array(values.iter().map(|value| to_jsonb(value, call.settings()))).map(Datum::Jsonb);
    }
    json_array(values, false, call.settings())
}

fn json_array(values: &[Datum], skips_nulls: bool, settings: &Settings) -> Result<Datum> {
    let mut writer = Writer::default();
    writer.raw("[")?;
    for (position, value) in values.iter().filter(|value| !(skips_nulls && value.is_null())).enumerate() {
        writer.raw(if position > 0 { ", " } else { "" })?;
        writer.value(value, settings)?;
    }
    writer.raw("]")?;
    Ok(writer.finish())
}

fn build_object(call: &Call<'_>, target: Target) -> Result<Datum> {
    let Some(arguments) = call.variadic_arguments(0) else { return Ok(Datum::Null) };
    let (pairs, []) = arguments.as_chunks::<2>() else {
        let function = if target == Target::Json { "json_build_object" } else { "jsonb_build_object" };
        return Err(Error::invalid_value("argument list must have even number of elements")
            .hint(format!("The arguments of {function}() must consist of alternating keys and values.")));
    };
    let mut members = Vec::new();
    for (index, [key, value]) in pairs.iter().enumerate() {
        if key.is_null() {
            return Err(null_key_argument(2 * index + 1, target));
        }
        members.push((key_text(key, call.settings())?, value));
    }
    let members: Vec<(&str, &Datum)> = members.iter().map(|(key, value)| (key.as_str(), *value)).collect();
    object(members, target, call.settings())
}

/// Builds the result of `JSON_OBJECT`. Even the key of a skipped member must be unique.
fn standard_object(call: &Call<'_>, skips_nulls: bool, unique_keys: bool) -> Result<Datum> {
    let mut keys = UniqueKeys::default();
    let mut members = Vec::new();
    for [key, value] in call.variadic_arguments(2).unwrap_or_default().as_chunks::<2>().0 {
        if key.is_null() {
            return Err(null_key());
        }
        let key = key_text(key, call.settings())?;
        if unique_keys {
            keys.add(key.clone())?;
        }
        if !(skips_nulls && value.is_null()) {
            members.push((key, value));
        }
    }
    object(members.iter().map(|(key, value)| (key.as_str(), *value)).collect(), Target::Json, call.settings())
}

fn null_key() -> Error {
    Error::new(ErrorKind::NullValueNotAllowed, "null value not allowed for object key")
}

fn null_key_argument(position: usize, target: Target) -> Error {
    match target {
        Target::Json => {
            Error::invalid_value(format!("argument {position} cannot be null")).hint("Object keys should be text.")
        }
        Target::Jsonb => Error::invalid_value(format!("argument {position}: key must not be null")),
    }
}

fn from_pairs(call: &Call<'_>, array: &Array, target: Target) -> Result<Datum> {
    let (pairs, remainder) = array.elements().as_chunks::<2>();
    match array.dimensions() {
        [_] if !remainder.is_empty() => Err(shape_error("array must have even number of elements")),
        [_, columns] if columns.length != 2 => Err(shape_error("array must have two columns")),
        [] | [_] | [_, _] => text_object(call, pairs.iter().map(|[key, value]| (key, value)), target),
        _ => Err(wrong_dimensions()),
    }
}

fn from_arrays(call: &Call<'_>, keys: &Array, values: &Array, target: Target) -> Result<Datum> {
    if keys.dimensions().len() > 1 || keys.dimensions().len() != values.dimensions().len() {
        return Err(wrong_dimensions());
    }
    if keys.elements().len() != values.elements().len() {
        return Err(shape_error("mismatched array dimensions"));
    }
    text_object(call, keys.elements().iter().zip(values.elements()), target)
}

fn shape_error(message: &'static str) -> Error {
    Error::new(ErrorKind::ArraySubscript, message)
}

/// Creates an object from elements of `text[]` arguments.
fn text_object<'a>(call: &Call<'_>, pairs: impl Iterator<Item = (&'a Datum, &'a Datum)>, to: Target) -> Result<Datum> {
    let mut members = Vec::new();
    for (key, value) in pairs {
        members.push((key.get::<Option<&str>>()?.ok_or_else(null_key)?, value));
    }
    object(members, to, call.settings())
}

fn object<'a>(members: Vec<(&'a str, &'a Datum)>, target: Target, settings: &Settings) -> Result<Datum> {
    if target == Target::Jsonb {
        return jsonb_object(members.into_iter(), settings).map(Datum::Jsonb);
    }
    let mut writer = Writer::default();
    writer.raw("{")?;
    for (position, (key, value)) in members.into_iter().enumerate() {
        writer.raw(if position > 0 { ", " } else { "" })?;
        writer.member(key, value, settings)?;
    }
    writer.raw("}")?;
    Ok(writer.finish())
}
