//! The functions and operators that return a changed copy of a JSON value.

use super::convert::Writer;
use super::errors::wrong_dimensions;
use crate::functions::Call;
use crate::functions::registry::{Registry, scalar_functions};
use crate::stack::grow;
use crate::types::json::edit::{self, Edit};
use crate::types::json::{Document, Escapes, Kind, Member, Node, pretty, resolve_index};
use crate::types::{Array, Datum, Jsonb};
use atoll_model::{Error, ErrorKind, Result};
use std::collections::HashSet;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "jsonb_concat" (left: &Jsonb, right: &Jsonb) => concatenate(left, right)?;
        "jsonb_delete" (json: &Jsonb, key: &str) => delete_keys(json, |candidate| candidate == key)?;
        "jsonb_delete_array" (json: &Jsonb, keys: &Array) => delete_all(json, keys)?;
        "jsonb_delete_idx" (json: &Jsonb, index: i32) => delete_element(json, index)?;
        "jsonb_delete_path" (json: &Jsonb, path: &Array) => edit_path(json, path, Edit::Delete)?;
        "jsonb_set" (json: &Jsonb, path: &Array, value: &Jsonb, create: bool) => set(json, path, value, create)?;
        "jsonb_set_lax" () => set_lax(call)?;
        "jsonb_insert" (json: &Jsonb, path: &Array, value: &Jsonb, after: bool) =>
            edit_path(json, path, Edit::Insert { value, after })?;
        "json_strip_nulls" (json: &str) => json_strip_nulls(json)?;
        "jsonb_strip_nulls" (json: &Jsonb) => jsonb_strip_nulls(json)?;
        "jsonb_pretty" (json: &Jsonb) => pretty(json)?;
    }
}

/// Merges two objects, or else concatenates the operands as arrays.
fn concatenate(left: &Jsonb, right: &Jsonb) -> Result<Jsonb> {
    if left.kind() == Kind::Object && right.kind() == Kind::Object {
        Jsonb::object([left.members(), right.members()].concat())
    } else {
        Jsonb::array(left.as_elements().iter().chain(right.as_elements()).cloned())
    }
}

fn delete_from_scalar() -> Error {
    Error::invalid_value("cannot delete from scalar")
}

/// Removes the matching keys of an object, or the matching strings of an array.
fn delete_keys(json: &Jsonb, matches: impl Fn(&str) -> bool) -> Result<Jsonb> {
    match json {
        Jsonb::Object(members) => Jsonb::object(members.iter().filter(|member| !matches(&member.0)).cloned().collect()),
        Jsonb::Array(elements) => {
            Jsonb::array(elements.iter().filter(|element| !element.as_str().is_some_and(&matches)).cloned())
        }
        _ => Err(delete_from_scalar()),
    }
}

fn delete_all(json: &Jsonb, keys: &Array) -> Result<Jsonb> {
    let keys: HashSet<&str> = one_dimension(keys)?.into_iter().flatten().collect();
    delete_keys(json, |candidate| keys.contains(candidate))
}

fn delete_element(json: &Jsonb, index: i32) -> Result<Jsonb> {
    match json {
        Jsonb::Array(elements) => {
            let mut elements = elements.to_vec();
            if let Some(position) = resolve_index(index, elements.len()) {
                elements.remove(position);
            }
            Jsonb::array(elements)
        }
        Jsonb::Object(_) => Err(Error::invalid_value("cannot delete from object using integer index")),
        _ => Err(delete_from_scalar()),
    }
}

/// Returns the elements of a `text[]` that may have at most one dimension.
fn one_dimension(array: &Array) -> Result<Vec<Option<&str>>> {
    if array.dimensions().len() > 1 {
        return Err(wrong_dimensions());
    }
    array.elements().iter().map(|element| element.get::<Option<&str>>()).collect()
}

fn edit_path(json: &Jsonb, path: &Array, change: Edit<'_>) -> Result<Jsonb> {
    let path = one_dimension(path)?;
    if json.kind().is_scalar() {
        let action = if matches!(change, Edit::Delete) { "delete" } else { "set" };
        return Err(Error::invalid_value(format!("cannot {action} path in scalar")));
    }
    // PostgreSQL does not validate the path if there is nothing to change.
    let is_empty = if json.kind() == Kind::Object { json.members().is_empty() } else { json.as_elements().is_empty() };
    if is_empty && matches!(change, Edit::Delete | Edit::Replace(_)) {
        return Ok(json.clone());
    }
    edit::apply(json, &path, change)
}

fn set(json: &Jsonb, path: &Array, value: &Jsonb, create: bool) -> Result<Jsonb> {
    edit_path(json, path, if create { Edit::Set(value) } else { Edit::Replace(value) })
}

fn set_lax(call: &Call<'_>) -> Result<Option<Jsonb>> {
    let required: (Option<&Jsonb>, Option<&Array>, Option<bool>) =
        (call.argument(0)?, call.argument(1)?, call.argument(3)?);
    let (Some(json), Some(path), Some(create)) = required else { return Ok(None) };
    let result = match (call.argument::<Option<&Jsonb>>(2)?, call.argument::<Option<&str>>(4)?) {
        (Some(value), Some(_)) => set(json, path, value, create),
        (None, Some("use_json_null")) => set(json, path, &Jsonb::Null, create),
        (None, Some("delete_key")) => edit_path(json, path, Edit::Delete),
        (None, Some("return_target")) => Ok(json.clone()),
        (None, Some("raise_exception")) => Err(null_replacement()),
        _ => Err(Error::invalid_value(
            "null_value_treatment must be \"delete_key\", \"return_target\", \"use_json_null\", or \"raise_exception\"",
        )),
    };
    result.map(Some)
}

fn null_replacement() -> Error {
    Error::new(ErrorKind::NullValueNotAllowed, "JSON value must not be null")
        .detail("Exception was raised because null_value_treatment is \"raise_exception\".")
        .hint("To avoid, either change the null_value_treatment argument or ensure that an SQL NULL is not passed.")
}

fn json_strip_nulls(json: &str) -> Result<Datum> {
    let document = Document::parse(json, Escapes::Representable)?;
    let mut writer = Writer::default();
    write_without_nulls(document.root(), &mut writer)?;
    Ok(writer.finish())
}

/// Writes a value without whitespace, and without the members whose value is null.
fn write_without_nulls(node: Node<'_>, writer: &mut Writer) -> Result<()> {
    match node.kind() {
        Kind::Array => {
            writer.raw("[")?;
            for (position, element) in node.children().enumerate() {
                writer.raw(if position > 0 { "," } else { "" })?;
                grow(|| write_without_nulls(element, writer))?;
            }
            writer.raw("]")
        }
        Kind::Object => {
            writer.raw("{")?;
            for (position, (key, value)) in node.members().filter(|member| member.1.kind() != Kind::Null).enumerate() {
                writer.raw(if position > 0 { "," } else { "" })?;
                writer.string(&key.unquoted()?)?;
                writer.raw(":")?;
                grow(|| write_without_nulls(value, writer))?;
            }
            writer.raw("}")
        }
        Kind::String => writer.string(&node.unquoted()?),
        _ => writer.raw(node.text()),
    }
}

fn jsonb_strip_nulls(json: &Jsonb) -> Result<Jsonb> {
    match json {
        Jsonb::Array(elements) => grow(|| Jsonb::try_array(elements.iter().map(jsonb_strip_nulls))),
        Jsonb::Object(members) => {
            let mut kept: Vec<Member> = Vec::new();
            for (key, value) in members.iter().filter(|member| member.1.kind() != Kind::Null) {
                kept.push((key.clone(), grow(|| jsonb_strip_nulls(value))?));
            }
            Jsonb::object(kept)
        }
        _ => Ok(json.clone()),
    }
}
