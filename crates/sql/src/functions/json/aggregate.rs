//! The aggregates that collect rows into a JSON array or object.
//!
//! Invariant: the result is NULL if there were no rows, and the state never exceeds the size limit of a value.

use super::convert::{Writer, key_text, to_jsonb};
use super::validate::UniqueKeys;
use crate::catalog::TypeId;
use crate::functions::registry::Registry;
use crate::functions::{Accumulator, Call};
use crate::types::json::Member;
use crate::types::{Datum, Jsonb};
use atoll_model::{Error, Result, check_value_size};
use std::sync::Arc;

pub(super) fn register(registry: &mut Registry) {
    registry.aggregate_with_nulls(&["json_agg(anyelement)"], create::<JsonArray>);
    registry.aggregate_with_nulls(&["json_object_agg(any,any)"], create::<JsonObject>);
    registry.aggregate_with_nulls(&["jsonb_agg(anyelement)"], create::<JsonbArray>);
    registry.aggregate_with_nulls(&["jsonb_object_agg(any,any)"], create::<JsonbObject>);
    registry.aggregate_with_nulls(&["json_agg_strict"], create::<Strict<JsonArray>>);
    registry.aggregate_with_nulls(&["jsonb_agg_strict"], create::<Strict<JsonbArray>>);
    registry.aggregate_with_nulls(&["json_object_agg_strict"], create::<Strict<JsonObject>>);
    registry.aggregate_with_nulls(&["json_object_agg_unique"], create::<Unique<JsonObject>>);
    registry.aggregate_with_nulls(&["json_object_agg_unique_strict"], create::<Unique<Strict<JsonObject>>>);
    registry.aggregate_with_nulls(&["jsonb_object_agg_strict"], create::<Strict<JsonbObject>>);
    registry.aggregate_with_nulls(&["jsonb_object_agg_unique"], create::<Unique<JsonbObject>>);
    registry.aggregate_with_nulls(&["jsonb_object_agg_unique_strict"], create::<Unique<Strict<JsonbObject>>>);
}

fn create<T: Accumulator + Default + 'static>() -> Box<dyn Accumulator> {
    Box::<T>::default()
}

/// Returns the key in the first argument.
fn key(call: &Call<'_>) -> Result<String> {
    match call.argument::<&Datum>(0)? {
        Datum::Null => Err(Error::invalid_value("field name must not be null")),
        key => key_text(key, call.settings()),
    }
}

/// Returns the text so far, followed by `closing`.
fn close(writer: &Writer, closing: &str) -> Result<Datum> {
    if writer.is_empty() {
        return Ok(Datum::Null);
    }
    let mut writer = writer.clone();
    writer.raw(closing)?;
    Ok(writer.finish())
}

#[derive(Default)]
struct JsonArray(Writer);

impl Accumulator for JsonArray {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        let value: &Datum = call.argument(0)?;
        let prefix = match value {
            _ if self.0.is_empty() => "[",
            Datum::Array(_) | Datum::Record(_) => ", \n ",
            _ => ", ",
        };
        self.0.raw(prefix)?;
        self.0.value(value, call.settings())
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        close(&self.0, "]")
    }
}

#[derive(Default)]
struct JsonObject(Writer);

impl Accumulator for JsonObject {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        let prefix = if self.0.is_empty() { "{ " } else { ", " };
        self.0.raw(prefix)?;
        self.0.member(&key(call)?, call.argument::<&Datum>(1)?, call.settings())
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        close(&self.0, " }")
    }
}

#[derive(Default)]
struct JsonbArray {
    elements: Vec<Jsonb>,
    size: usize,
}

impl Accumulator for JsonbArray {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        let value = to_jsonb(call.argument::<&Datum>(0)?, call.settings())?;
        self.size += value.text_size() + ", ".len();
        check_value_size(self.size)?;
        self.elements.push(value);
        Ok(())
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        if self.elements.is_empty() {
            return Ok(Datum::Null);
        }
        Jsonb::array(self.elements.iter().cloned()).map(Datum::Jsonb)
    }
}

#[derive(Default)]
struct JsonbObject {
    members: Vec<Member>,
    size: usize,
}

impl Accumulator for JsonbObject {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        let key = key(call)?;
        let value = to_jsonb(call.argument::<&Datum>(1)?, call.settings())?;
        self.size += key.len() + value.text_size() + "\"\": , ".len();
        check_value_size(self.size)?;
        self.members.push((Arc::from(key), value));
        Ok(())
    }

    fn finish(&self, _: &Call<'_>) -> Result<Datum> {
        if self.members.is_empty() {
            return Ok(Datum::Null);
        }
        Jsonb::object(self.members.clone()).map(Datum::Jsonb)
    }
}

fn is_json_null(value: &Datum) -> bool {
    match value {
        Datum::Json(text) => text.trim() == "null",
        other => matches!(other, Datum::Jsonb(Jsonb::Null)),
    }
}

/// Skips the rows whose value is NULL. A `jsonb` object also omits the members whose value is JSON's `null`.
#[derive(Default)]
struct Strict<T> {
    inner: T,
    /// The result if all rows so far were skipped.
    empty: Option<&'static str>,
}

impl<T: Accumulator> Accumulator for Strict<T> {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        self.empty = Some(match call.arguments {
            [Datum::Null] => "[]",
            [_, Datum::Null] => key(call).map(|_| "{  }")?,
            [_, value] if call.result_type.id == TypeId::JSONB && is_json_null(value) => key(call).map(|_| "{}")?,
            _ => return self.inner.add(call),
        });
        Ok(())
    }

    fn finish(&self, call: &Call<'_>) -> Result<Datum> {
        match (self.inner.finish(call)?, self.empty) {
            (Datum::Null, Some(empty)) => Datum::parse(empty, call.result_type, call.settings()),
            (result, _) => Ok(result),
        }
    }
}

/// Rejects a repeated key.
#[derive(Default)]
struct Unique<T> {
    inner: T,
    keys: UniqueKeys,
    size: usize,
}

impl<T: Accumulator> Accumulator for Unique<T> {
    fn add(&mut self, call: &Call<'_>) -> Result<()> {
        let key = key(call)?;
        self.size += key.len();
        check_value_size(self.size)?;
        self.keys.add(key)?;
        self.inner.add(call)
    }

    fn finish(&self, call: &Call<'_>) -> Result<Datum> {
        self.inner.finish(call)
    }
}
