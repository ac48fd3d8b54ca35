//! The functions and operators that read parts of a JSON value or search it.
//!
//! Invariant: where several parts of a `json` value match a path, the last one is the result.

use super::errors::cannot_call;
use super::value::{Input, Output, Value};
use crate::functions::registry::{Registry, scalar_functions, set_functions, single_column};
use crate::functions::{Call, Rows};
use crate::types::json::{Cursor, Document, Escapes, Kind, Node, order, parse_index, resolve_index};
use crate::types::{Array, Datum, Jsonb};
use atoll_model::{Error, Result};
use smol_str::SmolStr;
use std::borrow::Cow;
use std::cell::Cell;
use std::collections::HashSet;

/// The maximum number of keys for each of which `?|` and `?&` search an array. More keys use a hash set.
const MAX_ARRAY_SEARCHES: usize = 8;
/// The number of elements that `@>` searches for before it checks for interrupts. A check counts as long work.
const UNCHECKED_SEARCHES: usize = 4;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "json_object_field" (json: &str, key: &str) => select(json, &[Step::key(key)], Output::Json)?;
        "json_object_field_text" (json: &str, key: &str) => select(json, &[Step::key(key)], Output::Text)?;
        "json_array_element" (json: &str, index: i32) => select(json, &[Step::index(index)], Output::Json)?;
        "json_array_element_text" (json: &str, index: i32) => select(json, &[Step::index(index)], Output::Text)?;
        "json_extract_path" (json: &str, path: &Array) => json_path(json, path, Output::Json)?;
        "json_extract_path_text" (json: &str, path: &Array) => json_path(json, path, Output::Text)?;
        "jsonb_object_field" (json: &Jsonb, key: &str) => as_jsonb(Cursor::new(json).field(key)?)?;
        "jsonb_object_field_text" (json: &Jsonb, key: &str) => as_text(Cursor::new(json).field(key)?)?;
        "jsonb_array_element" (json: &Jsonb, index: i32) => as_jsonb(jsonb_element(Cursor::new(json), index)?)?;
        "jsonb_array_element_text" (json: &Jsonb, index: i32) => as_text(jsonb_element(Cursor::new(json), index)?)?;
        "jsonb_extract_path" (json: &Jsonb, path: &Array) => as_jsonb(Cursor::new(json).follow(strings(path))?)?;
        "jsonb_extract_path_text" (json: &Jsonb, path: &Array) => as_text(Cursor::new(json).follow(strings(path))?)?;
        "json_typeof" | "jsonb_typeof" (json: &Datum) => type_name(json)?;
        "json_array_length" (json: &str) => json_length(Document::parse(json, Escapes::Any)?.root())?;
        "jsonb_array_length" (json: &Jsonb) => jsonb_length(Cursor::new(json))?;
        "jsonb_contains" (outer: &Jsonb, inner: &Jsonb) => contains(call, outer, inner)?;
        "jsonb_contained" (inner: &Jsonb, outer: &Jsonb) => contains(call, outer, inner)?;
        "jsonb_exists" (json: &Jsonb, key: &str) => has_key(Cursor::new(json), key)?;
        "jsonb_exists_any" (json: &Jsonb, keys: &Array) => has_keys(Cursor::new(json), keys, Quantifier::Any)?;
        "jsonb_exists_all" (json: &Jsonb, keys: &Array) => has_keys(Cursor::new(json), keys, Quantifier::All)?;
    }
    set_functions! { registry, call;
        "json_each" | "jsonb_each" (json: &Datum) => each(json, Output::Json)?;
        "json_each_text" | "jsonb_each_text" (json: &Datum) => each(json, Output::Text)?;
        "json_array_elements" | "jsonb_array_elements" (json: &Datum) => elements(json, Output::Json)?;
        "json_array_elements_text" | "jsonb_array_elements_text" (json: &Datum) => elements(json, Output::Text)?;
        "json_object_keys" (json: &Datum) => keys("json_object_keys", json)?;
        "jsonb_object_keys" (json: &Datum) => keys("jsonb_object_keys", json)?;
    }
}

/// One step into a `json` value: the key that it selects in an object, and the index that it selects in an array.
struct Step<'a> {
    key: Option<&'a str>,
    index: Option<i32>,
}

impl<'a> Step<'a> {
    fn key(key: &'a str) -> Self {
        Step { key: Some(key), index: None }
    }

    fn index(index: i32) -> Self {
        Step { key: None, index: Some(index) }
    }

    /// Appends the children of `node` that match.
    fn find<'d>(&self, node: Node<'d>, matches: &mut Vec<Node<'d>>) -> Result<()> {
        match (node.kind(), self.key, self.index) {
            (Kind::Object, Some(wanted), _) => {
                for (key, value) in node.members() {
                    if key.unquoted()? == wanted {
                        matches.push(value);
                    }
                }
            }
            (Kind::Array, _, Some(index)) => {
                let position = resolve_index(index, node.children().count());
                matches.extend(position.and_then(|position| node.children().nth(position)));
            }
            _ => {}
        }
        Ok(())
    }
}

fn select(json: &str, path: &[Step<'_>], output: Output) -> Result<Datum> {
    let document = Document::parse(json, Escapes::Representable)?;
    let mut nodes = vec![document.root()];
    for step in path {
        for node in std::mem::take(&mut nodes) {
            step.find(node, &mut nodes)?;
        }
    }
    let Some(&node) = nodes.last() else { return Ok(Datum::Null) };
    if path.is_empty() {
        // PostgreSQL keeps the whitespace before a top-level scalar.
        match (output, node.kind()) {
            (Output::Json, kind) if kind.is_scalar() => return Ok(Datum::Json(SmolStr::new(json.trim_end()))),
            (Output::Text, Kind::Number | Kind::Bool) => return Ok(Datum::from(json.trim_end())),
            _ => {}
        }
    }
    Value::Json(node).to_datum(output)
}

/// Returns the elements of a `text[]`, with `None` for NULL.
pub(crate) fn strings(array: &Array) -> impl Iterator<Item = Option<&str>> {
    array.elements().iter().map(|element| element.try_get::<&str>())
}

fn json_path(json: &str, path: &Array, output: Output) -> Result<Datum> {
    let steps: Option<Vec<Step<'_>>> =
        strings(path).map(|step| step.map(|step| Step { key: Some(step), index: parse_index(step) })).collect();
    steps.map_or(Ok(Datum::Null), |steps| select(json, &steps, output))
}

/// As in PostgreSQL, a scalar counts as an array with one element.
pub(crate) fn jsonb_element(value: Cursor<'_>, index: i32) -> Result<Option<Cursor<'_>>> {
    if value.kind().is_scalar() { Ok(resolve_index(index, 1).map(|_| value)) } else { value.element(index) }
}

fn as_jsonb(value: Option<Cursor<'_>>) -> Result<Option<Jsonb>> {
    value.map(Cursor::to_jsonb).transpose()
}

fn as_text(value: Option<Cursor<'_>>) -> Result<Datum> {
    Ok(value.map_or(Ok(None), Cursor::to_text)?.map_or(Datum::Null, |text| Datum::from(&*text)))
}

fn type_name(json: &Datum) -> Result<&'static str> {
    Input::new(json, Escapes::Any).map(|input| input.root().kind().name())
}

fn json_length(value: Node<'_>) -> Result<i32> {
    array_length(value.kind(), value.children().count())
}

pub(crate) fn jsonb_length(value: Cursor<'_>) -> Result<i32> {
    array_length(value.kind(), value.item_count()?)
}

fn array_length(kind: Kind, items: usize) -> Result<i32> {
    match kind {
        Kind::Array => Ok(items as i32),
        Kind::Object => Err(Error::invalid_value("cannot get array length of a non-array")),
        _ => Err(Error::invalid_value("cannot get array length of a scalar")),
    }
}

fn contains(call: &Call<'_>, outer: &Jsonb, inner: &Jsonb) -> Result<bool> {
    let searches = Cell::new(0);
    let check_interrupt = || {
        searches.set(searches.get() + 1);
        if searches.get() > UNCHECKED_SEARCHES { call.environment.check_interrupt() } else { Ok(()) }
    };
    order::contains(Cursor::new(outer), inner, &check_interrupt)
}

/// Returns true if `key` is a key of an object, a string in an array, or the string itself.
pub(crate) fn has_key(value: Cursor<'_>, key: &str) -> Result<bool> {
    match value.kind() {
        Kind::Object => Ok(value.field(key)?.is_some()),
        Kind::Array => value.any_item(|element| element.is_string(key)),
        _ => value.is_string(key),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Quantifier {
    Any,
    All,
}

/// Combines [`has_key`] for the keys that are not NULL.
pub(crate) fn has_keys(value: Cursor<'_>, keys: &Array, quantifier: Quantifier) -> Result<bool> {
    let needs_set = value.kind() == Kind::Array && keys.elements().len() > MAX_ARRAY_SEARCHES;
    let set = needs_set.then(|| string_elements(value)).transpose()?;
    let decisive = quantifier == Quantifier::Any;
    for key in strings(keys).flatten() {
        if set.as_ref().map_or_else(|| has_key(value, key), |set| Ok(set.contains(key)))? == decisive {
            return Ok(decisive);
        }
    }
    Ok(!decisive)
}

fn string_elements(array: Cursor<'_>) -> Result<HashSet<Cow<'_, str>>> {
    let mut set = HashSet::new();
    for position in 0..array.item_count()? {
        let element = array.item(position)?;
        if element.kind() == Kind::String {
            set.insert(element.unquoted()?);
        }
    }
    Ok(set)
}

fn each(json: &Datum, output: Output) -> Result<Rows> {
    let input = Input::new(json, Escapes::Representable)?;
    let root = input.root();
    match (root.kind(), root) {
        (Kind::Object, _) => {}
        (kind, Value::Jsonb(_)) => check_has_members(kind, output)?,
        (Kind::Array, _) => return Err(Error::invalid_value("cannot deconstruct an array as an object")),
        _ => return Err(Error::invalid_value("cannot deconstruct a scalar")),
    }
    let mut rows: Vec<Result<Vec<Datum>>> = Vec::new();
    for (key, value) in root.members()? {
        rows.push(Ok(vec![Datum::from(&*key), value.to_datum(output)?]));
    }
    Ok(Box::new(rows.into_iter()))
}

fn elements(json: &Datum, output: Output) -> Result<Rows> {
    let input = Input::new(json, if output == Output::Text { Escapes::Representable } else { Escapes::Any })?;
    let root = input.root();
    let function = || format!("json_array_elements{}", output.suffix());
    match (root.kind(), root) {
        (Kind::Array, _) => {}
        (Kind::Object, Value::Json(_)) => return Err(cannot_call(&function(), "a non-array")),
        (_, Value::Json(_)) => return Err(cannot_call(&function(), "a scalar")),
        (kind, Value::Jsonb(_)) => check_has_elements(kind)?,
    }
    let values = root.elements().into_iter().map(|element| element.to_datum(output)).collect::<Result<Vec<_>>>()?;
    Ok(single_column(values.into_iter()))
}

pub(crate) fn check_has_elements(kind: Kind) -> Result<()> {
    match kind {
        Kind::Array => Ok(()),
        Kind::Object => Err(Error::invalid_value("cannot extract elements from an object")),
        _ => Err(Error::invalid_value("cannot extract elements from a scalar")),
    }
}

pub(crate) fn check_has_members(kind: Kind, output: Output) -> Result<()> {
    match kind {
        Kind::Object => Ok(()),
        _ => Err(cannot_call(&format!("jsonb_each{}", output.suffix()), "a non-object")),
    }
}

pub(crate) fn check_has_keys(function: &str, kind: Kind) -> Result<()> {
    match kind {
        Kind::Object => Ok(()),
        Kind::Array => Err(cannot_call(function, "an array")),
        _ => Err(cannot_call(function, "a scalar")),
    }
}

fn keys(function: &str, json: &Datum) -> Result<Rows> {
    let input = Input::new(json, Escapes::Representable)?;
    let root = input.root();
    check_has_keys(function, root.kind())?;
    let keys: Vec<Datum> = root.members()?.into_iter().map(|(key, _)| Datum::from(&*key)).collect();
    Ok(single_column(keys.into_iter()))
}
