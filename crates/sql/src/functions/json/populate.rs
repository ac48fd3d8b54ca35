//! The functions that convert JSON objects into rows.
//!
//! Invariant: a field whose name is not a key of the object keeps its value from the base row, or else is NULL.

use super::convert::Writer;
use super::errors::cannot_call;
use super::value::{Input, Value};
use crate::catalog::TypeId;
use crate::functions::registry::{Registry, scalar_functions, set_functions};
use crate::functions::{Call, Rows};
use crate::stack::grow;
use crate::types::json::{Escapes, Kind};
use crate::types::{Array, Datum, Dimension, Jsonb, MAX_DIMENSIONS, Record, RowType, Settings, Type};
use atoll_model::{Error, ErrorKind, Result};
use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "json_to_record" (json: &Datum) => Target::new(call, "json_to_record", None)?.record(json)?;
        "jsonb_to_record" (json: &Datum) => Target::new(call, "jsonb_to_record", None)?.record(json)?;
        "json_populate_record" (base: &Datum, json: &Datum) =>
            Target::new(call, "json_populate_record", Some(base))?.record(json)?;
        "jsonb_populate_record" (base: &Datum, json: &Datum) =>
            Target::new(call, "jsonb_populate_record", Some(base))?.record(json)?;
    }
    set_functions! { registry, call;
        "json_to_recordset" (json: &Datum) => Target::new(call, "json_to_recordset", None)?.rows(json)?;
        "jsonb_to_recordset" (json: &Datum) => Target::new(call, "jsonb_to_recordset", None)?.rows(json)?;
        "json_populate_recordset" (base: &Datum, json: &Datum) =>
            Target::new(call, "json_populate_recordset", Some(base))?.rows(json)?;
        "jsonb_populate_recordset" (base: &Datum, json: &Datum) =>
            Target::new(call, "jsonb_populate_recordset", Some(base))?.rows(json)?;
    }
}

/// The rows that a call produces.
struct Target<'a> {
    function: &'static str,
    /// The fields of the result.
    result: &'a Arc<RowType>,
    /// The fields whose names are looked up. The names of the base row take precedence over a column definition list.
    lookup: &'a RowType,
    base: Option<&'a Record>,
    settings: &'a Settings,
}

impl<'a> Target<'a> {
    /// `base` is the first argument, for the functions that have a base row.
    fn new(call: &Call<'a>, function: &'static str, base: Option<&'a Datum>) -> Result<Self> {
        if base.is_some() && call.argument_types.first() != Some(&TypeId::RECORD) {
            let message = format!("first argument of {function} must be a row type");
            return Err(Error::new(ErrorKind::DatatypeMismatch, message));
        }
        let base = base.and_then(as_record);
        let base_type = base.map(Record::row_type);
        let result = call.result_type.row.as_ref().or(base_type).ok_or_else(|| unknown_row_type(function))?;
        let lookup: &RowType = base_type.unwrap_or(result);
        check_row_type(lookup, result)?;
        Ok(Target { function, result, lookup, base, settings: call.settings() })
    }

    fn record(&self, json: &Datum) -> Result<Option<Record>> {
        if json.is_null() {
            return Ok(self.base.map(|base| Record::new(self.result.clone(), base.values().to_vec())));
        }
        let input = Input::new(json, Escapes::Representable)?;
        let values = convert_fields(input.root(), self.lookup, self.base, self.settings)?;
        Ok(Some(Record::new(self.result.clone(), values)))
    }

    fn rows(&self, json: &Datum) -> Result<Rows> {
        if json.is_null() {
            return Ok(Box::new(std::iter::empty()));
        }
        let input = Input::new(json, Escapes::Representable)?;
        let root = input.root();
        match (root.kind(), root) {
            (Kind::Array, _) => {}
            (_, Value::Jsonb(_)) => return Err(cannot_call(self.function, "a non-array")),
            (Kind::Object, _) => return Err(cannot_call(self.function, "an object")),
            _ => return Err(cannot_call(self.function, "a scalar")),
        }
        let mut rows: Vec<Result<Vec<Datum>>> = Vec::new();
        for element in root.elements() {
            if element.kind() != Kind::Object {
                return Err(Error::invalid_value(format!("argument of {} must be an array of objects", self.function)));
            }
            rows.push(Ok(convert_fields(element, self.lookup, self.base, self.settings)?));
        }
        Ok(Box::new(rows.into_iter()))
    }
}

fn as_record(value: &Datum) -> Option<&Record> {
    if let Datum::Record(record) = value { Some(record) } else { None }
}

fn unknown_row_type(function: &str) -> Error {
    Error::unsupported(format!("could not determine row type for result of {function}")).hint(
        "Provide a non-null record argument, or call the function in the FROM clause using a column definition list.",
    )
}

fn check_row_type(actual: &RowType, expected: &RowType) -> Result<()> {
    let mismatch = |detail: String| {
        Error::new(ErrorKind::DatatypeMismatch, "function return row and query-specified return row do not match")
            .detail(detail)
    };
    let count = actual.fields.len();
    let wanted = expected.fields.len();
    if count != wanted {
        let noun = if count == 1 { "attribute" } else { "attributes" };
        return Err(mismatch(format!("Returned row contains {count} {noun}, but query expects {wanted}.")));
    }
    for (index, (actual, expected)) in actual.fields.iter().zip(&expected.fields).enumerate() {
        let actual = actual.ty.id;
        let expected = expected.ty.id;
        let position = index + 1;
        if actual != expected {
            let detail =
                format!("Returned type {actual} at ordinal position {position}, but query expects {expected}.");
            return Err(mismatch(detail));
        }
    }
    Ok(())
}

/// Returns a value for each field of `row_type`.
fn convert_fields(
    json: Value<'_>,
    row_type: &RowType,
    base: Option<&Record>,
    settings: &Settings,
) -> Result<Vec<Datum>> {
    match json.kind() {
        Kind::Object => {}
        Kind::Array => return Err(cannot_call("populate_composite", "an array")),
        _ => return Err(cannot_call("populate_composite", "a scalar")),
    }
    let members: HashMap<Cow<'_, str>, Value<'_>> = json.members()?.into_iter().collect();
    let mut values = Vec::with_capacity(row_type.fields.len());
    for (index, field) in row_type.fields.iter().enumerate() {
        let previous = base.and_then(|base| base.values().get(index));
        values.push(match members.get(field.name.as_str()) {
            Some(&member) => grow(|| convert(member, &field.ty, &field.name, previous.and_then(as_record), settings))?,
            None => previous.cloned().unwrap_or_default(),
        });
    }
    Ok(values)
}

/// Converts the value of `key`, or an array element within it, to the type `ty`.
pub(super) fn convert(
    json: Value<'_>,
    ty: &Type,
    key: &str,
    base: Option<&Record>,
    settings: &Settings,
) -> Result<Datum> {
    match (json.kind(), json, ty.id) {
        (Kind::Null, ..) => Ok(Datum::Null),
        (_, Value::Jsonb(value), TypeId::JSONB) => Ok(Datum::Jsonb(value.clone())),
        (Kind::String, _, TypeId::JSONB) => Ok(Datum::Jsonb(Jsonb::String(Arc::from(json.unquoted()?)))),
        (Kind::String, _, TypeId::JSON) => {
            let mut writer = Writer::default();
            writer.string(&json.unquoted()?)?;
            Ok(writer.finish())
        }
        (Kind::String, ..) => Datum::parse(&json.unquoted()?, ty, settings),
        (_, _, TypeId::RECORD) => {
            let unknown = || Error::new(ErrorKind::WrongObjectType, "record type has not been registered");
            let row_type = ty.row.as_ref().ok_or_else(unknown)?;
            Ok(Datum::Record(Record::new(row_type.clone(), convert_fields(json, row_type, base, settings)?)))
        }
        _ => match ty.element() {
            Some(element) => convert_array(json, element, key, settings),
            None => Datum::parse(&json.unquoted()?, ty, settings),
        },
    }
}

fn convert_array(json: Value<'_>, element_type: Type, key: &str, settings: &Settings) -> Result<Datum> {
    // The first element at each level determines the shape.
    let mut lengths = Vec::new();
    let mut first = Some(json);
    while let Some(array) = first.filter(|value| value.kind() == Kind::Array) {
        let elements = array.elements();
        lengths.push(elements.len());
        first = elements.first().copied();
    }
    if lengths.len() > MAX_DIMENSIONS {
        let count = lengths.len();
        let message = format!("number of array dimensions ({count}) exceeds the maximum allowed ({MAX_DIMENSIONS})");
        return Err(Error::new(ErrorKind::ProgramLimit, message));
    }
    let mut reader = ArrayReader { element_type, key, settings, lengths, indexes: Vec::new(), elements: Vec::new() };
    reader.read(json)?;
    let ArrayReader { element_type, lengths, elements, .. } = reader;
    if elements.is_empty() {
        return Ok(Datum::Array(Array::from_elements(element_type.id, elements)));
    }
    let dimensions = lengths.into_iter().map(|length| Dimension { lower: 1, length: length as i32 }).collect();
    Array::new(element_type.id, dimensions, elements).map(Datum::Array)
}

/// Collects the elements of nested JSON arrays that must have a given shape.
struct ArrayReader<'a> {
    element_type: Type,
    key: &'a str,
    settings: &'a Settings,
    lengths: Vec<usize>,
    /// The position of the current sub-array.
    indexes: Vec<usize>,
    elements: Vec<Datum>,
}

impl ArrayReader<'_> {
    fn read(&mut self, json: Value<'_>) -> Result<()> {
        if json.kind() != Kind::Array {
            return Err(self.expected_array());
        }
        let level = self.indexes.len();
        let items = json.elements();
        for (index, &item) in items.iter().enumerate() {
            if level + 1 == self.lengths.len() {
                let element = convert(item, &self.element_type, self.key, None, self.settings)?;
                self.elements.push(element);
            } else {
                self.indexes.push(index);
                self.read(item)?;
                self.indexes.pop();
            }
        }
        if items.len() != self.lengths[level] {
            return Err(Error::new(ErrorKind::InvalidText, "malformed JSON array")
                .detail("Multidimensional arrays must have sub-arrays with matching dimensions."));
        }
        Ok(())
    }

    fn expected_array(&self) -> Error {
        let position: Vec<String> = self.indexes.iter().map(|index| format!("[{index}]")).collect();
        let part =
            if position.is_empty() { "value".to_owned() } else { format!("array element {}", position.concat()) };
        Error::new(ErrorKind::InvalidText, "expected JSON array")
            .hint(format!("See the {part} of key \"{}\".", self.key))
    }
}
