//! The binary formats of arrays and records.
//!
//! Invariant: each element or field is preceded by its length, which is -1 for NULL.

use crate::catalog::TypeId;
use crate::types::binary_reader::Reader;
use crate::types::{Array, Datum, Dimension, Record, Settings, Type};
use atoll_model::{Error, ErrorKind, Result};

const NULL_LENGTH: i32 = -1;

/// Object IDs from this one on differ between databases, so they cannot be checked against the expected type.
const FIRST_UNSTABLE_OID: u32 = 10_000;

pub(super) fn decode_array(bytes: &[u8], element_type: &Type, settings: &Settings) -> Result<Array> {
    let mut reader = Reader::new(bytes);
    let count = reader.i32()?;
    let count = usize::try_from(count).map_err(|_| invalid(format!("invalid number of dimensions: {count}")))?;
    Array::check_dimension_count(count)?;
    if !matches!(reader.i32()?, 0 | 1) {
        return Err(invalid("invalid array flags".to_string()));
    }
    if let Some(mismatch) = type_mismatch(&mut reader, element_type)? {
        return Err(Error::new(ErrorKind::DatatypeMismatch, format!("binary data has array element type {mismatch}")));
    }
    let mut dimensions = Vec::new();
    for _ in 0..count {
        let length = reader.i32()?;
        let lower = reader.i32()?;
        dimensions.push(Dimension { lower, length });
    }
    let elements = (0..Array::element_count(&dimensions)?).map(|_| decode_item(&mut reader, element_type, settings));
    let elements = Datum::collect_within_limit(elements)?;
    reader.finish()?;
    Array::new(element_type.id, dimensions, elements)
}

pub(super) fn decode_record(bytes: &[u8], ty: &Type, settings: &Settings) -> Result<Record> {
    let row_type = ty.input_row()?;
    let mut reader = Reader::new(bytes);
    let count = reader.i32()?;
    let expected = row_type.fields.len();
    if usize::try_from(count) != Ok(expected) {
        let message = format!("wrong number of columns: {count}, expected {expected}");
        return Err(Error::new(ErrorKind::DatatypeMismatch, message));
    }
    let values = Datum::collect_within_limit(row_type.fields.iter().enumerate().map(|(index, field)| {
        if let Some(mismatch) = type_mismatch(&mut reader, &field.ty)? {
            let message = format!("binary data has type {mismatch} in record column {}", index + 1);
            return Err(Error::new(ErrorKind::DatatypeMismatch, message));
        }
        decode_item(&mut reader, &field.ty, settings)
    }))?;
    reader.finish()?;
    Ok(Record::new(row_type, values))
}

/// Reads the object ID of a type. Returns a description of both types if it is not the expected one.
fn type_mismatch(reader: &mut Reader<'_>, expected: &Type) -> Result<Option<String>> {
    let oid = reader.i32()?.cast_unsigned();
    if oid == expected.oid() || oid.max(expected.oid()) >= FIRST_UNSTABLE_OID {
        return Ok(None);
    }
    let name = TypeId::from_oid(oid).map_or("???", |id| id.info().sql_name);
    Ok(Some(format!("{oid} ({name}) instead of expected {} ({})", expected.oid(), expected.name())))
}

pub(super) fn decode_item(reader: &mut Reader<'_>, ty: &Type, settings: &Settings) -> Result<Datum> {
    let length = reader.i32()?;
    if length == NULL_LENGTH {
        return Ok(Datum::Null);
    }
    let bytes = usize::try_from(length).ok().and_then(|length| reader.take(length).ok());
    Datum::decode(bytes.ok_or_else(|| invalid("insufficient data left in message".to_string()))?, ty, settings)
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::InvalidBinary, message)
}

pub(super) fn encode_array(array: &Array, element_oid: u32, out: &mut Vec<u8>) {
    let has_nulls = array.elements().iter().any(Datum::is_null);
    for word in [array.dimensions().len() as u32, u32::from(has_nulls), element_oid] {
        out.extend_from_slice(&word.to_be_bytes());
    }
    for dimension in array.dimensions() {
        out.extend_from_slice(&dimension.length.to_be_bytes());
        out.extend_from_slice(&dimension.lower.to_be_bytes());
    }
    for element in array.elements() {
        encode_item(element, None, out);
    }
}

pub(super) fn encode_record(record: &Record, out: &mut Vec<u8>) {
    out.extend_from_slice(&(record.values().len() as u32).to_be_bytes());
    for (field, value) in record.row_type().fields.iter().zip(record.values()) {
        out.extend_from_slice(&field.ty.oid().to_be_bytes());
        encode_item(value, Some(&field.ty), out);
    }
}

pub(super) fn encode_item(value: &Datum, ty: Option<&Type>, out: &mut Vec<u8>) {
    out.extend_from_slice(&NULL_LENGTH.to_be_bytes());
    if !value.is_null() {
        let start = out.len();
        match ty {
            Some(ty) => value.encode_as(ty, out),
            None => value.encode(out),
        }
        let length = (out.len() - start) as u32;
        out[start - 4..start].copy_from_slice(&length.to_be_bytes());
    }
}
