//! The functions of the extension `hstore`.
//!
//! Invariant: NULL in an array of keys to look up matches nothing, and NULL as a new key is an error.

use crate::catalog::TypeId;
use crate::functions::Call;
use crate::functions::registry::{Registry, Rows, scalar_functions, set_functions};
use crate::functions::string::build::text_array;
use crate::types::{Array, Datum, Dimension, Field, Hstore, Jsonb, Record, json};
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use std::collections::HashSet;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "hstore_fetchval" (map: &Hstore, key: &str) => map.value(key);
        "hstore_slice_to_array" (map: &Hstore, keys: &Array) =>
            keys.map(TypeId::TEXT, |key| Ok(key.get::<Option<&str>>()?.and_then(|key| map.value(key)).into()))?;
        "hstore_slice_to_hstore" (map: &Hstore, keys: &Array) =>
            Hstore::new(strings(keys).flatten().filter_map(|key| map.pair(key)))?;
        "hstore_exists" (map: &Hstore, key: &str) => map.pair(key).is_some();
        "hstore_exists_any" (map: &Hstore, keys: &Array) => strings(keys).flatten().any(|key| map.pair(key).is_some());
        "hstore_exists_all" (map: &Hstore, keys: &Array) => strings(keys).flatten().all(|key| map.pair(key).is_some());
        "hstore_defined" (map: &Hstore, key: &str) => map.value(key).is_some();
        "hstore_delete" (map: &Hstore, key: &str) => Hstore::new(map.pairs().filter(|pair| pair.0 != key))?;
        "hstore_delete_array" (map: &Hstore, keys: &Array) => {
            let deleted: HashSet<&str> = strings(keys).flatten().collect();
            Hstore::new(map.pairs().filter(|pair| !deleted.contains(pair.0)))?
        };
        "hstore_delete_hstore" (a: &Hstore, b: &Hstore) => Hstore::new(a.pairs().filter(|pair| !has(b, *pair)))?;
        "hstore_concat" (a: &Hstore, b: &Hstore) => Hstore::new(b.pairs().chain(a.pairs()))?;
        "hstore_contains" (a: &Hstore, b: &Hstore) => b.pairs().all(|pair| has(a, pair));
        "hstore_contained" (a: &Hstore, b: &Hstore) => a.pairs().all(|pair| has(b, pair));
        "hstore_from_text" (key: Option<&str>, value: Option<&str>) =>
            key.map(|key| Hstore::new([(key, value)])).transpose()?;
        "hstore_from_arrays" (keys: Option<&Array>, values: Option<&Array>) =>
            keys.map(|keys| from_arrays(keys, values)).transpose()?;
        "hstore_from_array" (array: &Array) => from_array(array)?;
        "hstore_from_record" (record: Option<&Record>) => record.map(|record| from_record(call, record)).transpose()?;
        "hstore_populate_record" (record: &Datum, map: Option<&Hstore>) =>
            map.map_or_else(|| Ok(record.clone()), |map| populate(call, record, map))?;
        "hstore_to_json" (map: &Hstore) => Datum::Json(map.to_json(|_| None)?.into());
        "hstore_to_json_loose" (map: &Hstore) => Datum::Json(map.to_json(literal)?.into());
        "hstore_to_jsonb" (map: &Hstore) => Jsonb::parse(&map.to_json(|_| None)?)?;
        "hstore_to_jsonb_loose" (map: &Hstore) => Jsonb::parse(&map.to_json(literal)?)?;
        "hstore_to_array" (map: &Hstore) => Array::from_elements(TypeId::TEXT, flattened(map));
        "hstore_to_matrix" (map: &Hstore) => {
            let dimensions = [map.pairs().count(), 2].map(|length| Dimension::with_length(1, length));
            Array::new(TypeId::TEXT, dimensions.into(), flattened(map))?
        };
        "hstore_akeys" (map: &Hstore) => text_array(map.pairs().map(|(key, _)| key))?;
        "hstore_avals" (map: &Hstore) => text_array(map.pairs().map(|(_, value)| value))?;
    }
    set_functions! { registry, call;
        "hstore_skeys" (map: &Hstore) => rows(map, |key, _| vec![key]);
        "hstore_svals" (map: &Hstore) => rows(map, |_, value| vec![value]);
        "hstore_each" (map: &Hstore) => rows(map, |key, value| vec![key, value]);
    }
}

fn strings(array: &Array) -> impl Iterator<Item = Option<&str>> {
    array.elements().iter().map(|element| element.try_get())
}

fn has(map: &Hstore, pair: (&str, Option<&str>)) -> bool {
    map.pair(pair.0) == Some(pair)
}

fn flattened(map: &Hstore) -> Vec<Datum> {
    map.pairs().flat_map(|(key, value)| [Datum::from(key), Datum::from(value)]).collect()
}

fn rows(map: &Hstore, row: fn(Datum, Datum) -> Vec<Datum>) -> Rows {
    let rows: Vec<_> = map.pairs().map(|(key, value)| row(key.into(), value.into())).collect();
    Box::new(rows.into_iter().map(Ok))
}

fn from_pairs<'a>(pairs: impl Iterator<Item = (Option<&'a str>, Option<&'a str>)>) -> Result<Hstore> {
    Hstore::try_new(pairs.map(|(key, value)| Ok((key.ok_or_else(Hstore::null_key)?, value))))
}

fn from_arrays(keys: &Array, values: Option<&Array>) -> Result<Hstore> {
    if values.into_iter().chain([keys]).any(|array| array.dimensions().len() > 1) {
        return Err(Error::new(ErrorKind::ArraySubscript, "wrong number of array subscripts"));
    }
    if values.is_some_and(|values| values.dimensions() != keys.dimensions()) {
        return Err(Error::new(ErrorKind::ArraySubscript, "arrays must have same bounds"));
    }
    from_pairs(strings(keys).zip(values.into_iter().flat_map(strings).chain(std::iter::repeat(None))))
}

fn from_array(array: &Array) -> Result<Hstore> {
    let message = match array.dimensions() {
        [only] if only.length % 2 != 0 => "array must have even number of elements",
        [_, columns] if columns.length != 2 => "array must have two columns",
        [_, _, _, ..] => "wrong number of array subscripts",
        _ => return from_pairs(strings(array).step_by(2).zip(strings(array).skip(1).step_by(2))),
    };
    Err(Error::new(ErrorKind::ArraySubscript, message))
}

fn from_record(call: &Call<'_>, record: &Record) -> Result<Hstore> {
    Hstore::try_new(record.row_type().fields.iter().zip(record.values()).map(|(field, value)| {
        Ok((field.name.to_string(), (!value.is_null()).then(|| value.try_to_text(call.settings())).transpose()?))
    }))
}

fn populate(call: &Call<'_>, record: &Datum, map: &Hstore) -> Result<Datum> {
    let record = record.try_get::<&Record>();
    let row = record.map(Record::row_type).or(call.result_type.row.as_ref());
    let row = row.filter(|_| call.result_type.id == TypeId::RECORD);
    let row = row.ok_or_else(|| Error::new(ErrorKind::DatatypeMismatch, "first argument must be a rowtype"))?;
    let value = |(index, field): (usize, &Field)| match map.pair(&field.name) {
        Some((_, Some(text))) => Datum::parse(text, &field.ty, call.settings()),
        Some((_, None)) => Ok(Datum::Null),
        None => Ok(record.map(|record| record.values()[index].clone()).into()),
    };
    let result =
        Datum::from(Record::new(row.clone(), row.fields.iter().enumerate().map(value).collect::<Result<_>>()?));
    check_value_size(result.size()).map(|()| result)
}

/// Returns the JSON literal for a value that looks like a Boolean or a number.
fn literal(value: &str) -> Option<&str> {
    match value.as_bytes() {
        b"t" => Some("true"),
        b"f" => Some("false"),
        [b'0'..=b'9'] | [b'-' | b'0'..=b'9', .., b'0'..=b'9'] => json::validate(value).is_ok().then_some(value),
        _ => None,
    }
}
