//! The binary formats of arrays and records.
//!
//! Invariant: each element or field is preceded by its length, which is -1 for NULL.

use crate::catalog::TypeId;
use crate::types::{Array, Datum, Dimension, Record, Settings, Type};
use atoll_model::binary::{NULL_LENGTH, Reader};
use atoll_model::{Error, ErrorKind, Result};

/// Object IDs from this one on differ between databases, so they cannot be checked against the expected type.
const FIRST_UNSTABLE_OID: u32 = 10_000;

pub(super) fn decode_array(bytes: &[u8], element_type: &Type, settings: &Settings) -> Result<Array> {
    let mut reader = Reader::new(bytes);
    let header = reader.array_header()?;
    if !matches!(header.flags, 0 | 1) {
        return Err(Error::new(ErrorKind::InvalidBinary, "invalid array flags"));
    }
    if let Some(mismatch) = type_mismatch(header.element_oid, element_type) {
        return Err(Error::new(ErrorKind::DatatypeMismatch, format!("binary data has array element type {mismatch}")));
    }
    let dimensions: Vec<_> =
        reader.dimensions(header)?.into_iter().map(|(lower, length)| Dimension { lower, length }).collect();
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
        if let Some(mismatch) = type_mismatch(reader.i32()?.cast_unsigned(), &field.ty) {
            let message = format!("binary data has type {mismatch} in record column {}", index + 1);
            return Err(Error::new(ErrorKind::DatatypeMismatch, message));
        }
        decode_item(&mut reader, &field.ty, settings)
    }))?;
    reader.finish()?;
    Ok(Record::new(row_type, values))
}

/// Returns a description of both types if an object ID is not that of the expected type.
fn type_mismatch(oid: u32, expected: &Type) -> Option<String> {
    if oid == expected.oid() || oid.max(expected.oid()) >= FIRST_UNSTABLE_OID {
        return None;
    }
    let name = TypeId::from_oid(oid).map_or("???", |id| id.info().sql_name);
    Some(format!("{oid} ({name}) instead of expected {} ({})", expected.oid(), expected.name()))
}

pub(super) fn decode_item(reader: &mut Reader<'_>, ty: &Type, settings: &Settings) -> Result<Datum> {
    reader.item()?.map_or(Ok(Datum::Null), |bytes| Datum::decode(bytes, ty, settings))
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
