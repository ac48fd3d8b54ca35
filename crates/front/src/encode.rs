//! Encodes result values in PostgreSQL's text and binary formats.
//!
//! Invariant: the text format is that of [`atoll_model::text`]. The binary format matches PostgreSQL's `*_send`
//! functions (`src/backend/utils/adt`), which use the epoch 2000-01-01 and big-endian integers.

use crate::cells::{Cell, List, item_type};
use atoll_model::text::{self, Inet};
use atoll_model::{Error, ErrorKind, OutputFormats, Result, SqlType, Zone};
use atoll_ports::session::ResultColumn;
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Datum, Numeric, Settings, result_text};

/// The wire format of a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Format {
    Text,
    Binary,
}

/// Returns true if every value of a column can be written in a format.
pub(crate) fn cannot_fail(column: &ResultColumn, format: Format) -> bool {
    use SqlType::{Bool, Bytea, Char, Date, Float4, Float8, Int2, Int4, Int8, Json, Jsonb, Text, Uuid, Varchar};
    let is_simple = matches!(column.ty, Bool | Int2 | Int4 | Int8 | Float4 | Float8 | Bytea | Uuid | Json | Jsonb)
        || matches!(column.ty, Text | Varchar(_) | Char(_) | Date | SqlType::Timestamp(_) | SqlType::TimestampTz(_));
    format == Format::Text || (is_simple && !column.is_oid && column.codec.is_none())
}

/// Writes a value in text format, formatting timestamps in `zone`. Writes nothing for NULL.
pub(crate) fn write_text(ty: &SqlType, cell: Cell<'_>, zone: &Zone, out: &mut Vec<u8>) {
    if zone.formats() != OutputFormats::DEFAULT
        && let Some(text) = reformat(ty, cell, zone.formats())
    {
        return out.extend_from_slice(text.as_bytes());
    }
    match cell {
        Cell::Null => {}
        Cell::Bool(v) => out.push(if v { b't' } else { b'f' }),
        Cell::Int(v) => text::write_int(v, out),
        Cell::Float4(v) => text::float::write_f32(v, 1, out),
        Cell::Float8(v) => text::float::write_f64(v, 1, out),
        Cell::Numeric(v, scale) => {
            let digits = match ty {
                SqlType::Numeric(Some((_, s))) => Some(*s),
                _ => None,
            };
            text::write_numeric(v, scale, digits, out);
        }
        Cell::Text(v) => {
            out.extend_from_slice(result_text::displayed(v).as_bytes());
            if let SqlType::Char(n) = ty {
                text::pad(v, *n, out);
            }
        }
        Cell::Bytes(v) => text::write_bytea(v, out),
        Cell::Date(v) => text::write_date(v, zone, out),
        Cell::Time(v) => text::write_time(v, out),
        Cell::Timestamp(v) if matches!(ty, SqlType::TimestampTz(_)) => text::write_timestamptz(v, zone, out),
        Cell::Timestamp(v) => text::write_timestamp(v, zone, out),
        Cell::Interval(v) => text::write_interval(v, out),
        Cell::List(items) => write_text_list(item_type(ty), items, zone, write_text, out),
    }
}

/// Like [`write_text`], but prefers the text from which the binary format can be derived.
fn write_exact_text(ty: &SqlType, cell: Cell<'_>, zone: &Zone, out: &mut Vec<u8>) {
    match cell {
        Cell::Text(v) => write_text(ty, Cell::Text(result_text::exact(v)), zone, out),
        Cell::List(items) => write_text_list(item_type(ty), items, zone, write_exact_text, out),
        _ => write_text(ty, cell, zone, out),
    }
}

/// Returns the text of a value whose type has several formats.
fn reformat(ty: &SqlType, cell: Cell<'_>, formats: OutputFormats) -> Option<String> {
    let settings = || Settings::with_formats(formats);
    let interval = |text: &str| Datum::parse(text, &TypeId::INTERVAL.into(), &settings()).ok();
    let value = match cell {
        Cell::Float4(v) => Datum::from(v),
        Cell::Float8(v) => Datum::from(v),
        Cell::Bytes(v) => Datum::from(v),
        Cell::Interval(v) => interval(&v.to_string())?,
        Cell::Text(v) if *ty == SqlType::Interval => interval(result_text::exact(v))?,
        _ => return None,
    };
    Some(value.to_text(&settings()))
}

fn write_text_list(
    item: &SqlType,
    items: List<'_>,
    zone: &Zone,
    write_item: fn(&SqlType, Cell<'_>, &Zone, &mut Vec<u8>),
    out: &mut Vec<u8>,
) {
    let mut scratch = Vec::new();
    let Ok(()) = text::write_list(items.iter(), out, |cell, out: &mut Vec<u8>| {
        match cell {
            Cell::Null => out.extend_from_slice(b"NULL"),
            Cell::List(inner) => write_text_list(item_type(item), inner, zone, write_item, out),
            cell => {
                scratch.clear();
                write_item(item, cell, zone, &mut scratch);
                text::write_quoted_element(&scratch, out);
            }
        }
        Ok::<(), !>(())
    });
}

fn mismatch(ty: &SqlType, cell: Cell<'_>) -> Error {
    Error::internal(format!("result column of type {ty} contains unexpected value {cell:?}"))
}

/// Writes a value in binary format. Writes nothing for NULL.
///
/// # Errors
/// 22003 if the value is out of range for `ty`, and `Internal` if it has a different type.
pub(crate) fn write_binary(ty: &SqlType, cell: Cell<'_>, zone: &Zone, out: &mut Vec<u8>) -> Result<()> {
    let out_of_range = || Error::new(ErrorKind::NumericOutOfRange, format!("{ty} out of range"));
    match (ty, cell) {
        (_, Cell::Null) => {}
        (SqlType::Bool, Cell::Bool(v)) => out.push(u8::from(v)),
        (SqlType::Int2, Cell::Int(v)) => {
            out.extend_from_slice(&i16::try_from(v).map_err(|_| out_of_range())?.to_be_bytes());
        }
        (SqlType::Int4, Cell::Int(v)) => {
            out.extend_from_slice(&i32::try_from(v).map_err(|_| out_of_range())?.to_be_bytes());
        }
        (SqlType::Int8, Cell::Int(v)) => out.extend_from_slice(&v.to_be_bytes()),
        (SqlType::Float4, Cell::Float4(v)) => out.extend_from_slice(&v.to_be_bytes()),
        (SqlType::Float8, Cell::Float8(v)) => out.extend_from_slice(&v.to_be_bytes()),
        (SqlType::Float8, Cell::Float4(v)) => out.extend_from_slice(&f64::from(v).to_be_bytes()),
        (SqlType::Numeric(limits), Cell::Numeric(v, scale)) => {
            let (v, scale) = match limits {
                Some((_, s)) if *s != scale => (text::rescale(v, scale, *s).ok_or_else(out_of_range)?, *s),
                Some(_) => (v, scale),
                None => trim_trailing_zeros(v, scale),
            };
            Numeric::from_decimal(v, scale).encode(out);
        }
        (SqlType::Numeric(_), Cell::Int(v)) => Numeric::from_scaled(i128::from(v), 0).encode(out),
        (SqlType::Bytea, Cell::Bytes(v)) => out.extend_from_slice(v),
        (SqlType::Date, Cell::Date(v)) => out.extend_from_slice(&text::date_to_postgres(v).to_be_bytes()),
        (SqlType::Time(_), Cell::Time(v)) => out.extend_from_slice(&v.to_be_bytes()),
        (SqlType::Timestamp(_) | SqlType::TimestampTz(_), Cell::Timestamp(v)) => {
            out.extend_from_slice(&text::timestamp_to_postgres(v).to_be_bytes());
        }
        (SqlType::Interval, Cell::Interval(v)) => v.encode(out),
        (SqlType::Interval, Cell::Text(v)) if zone.formats() == OutputFormats::DEFAULT => {
            text::parse_interval(result_text::exact(v))?.encode(out);
        }
        (SqlType::Uuid, Cell::Text(v)) => {
            out.extend_from_slice(&text::uuid_bytes(v).ok_or_else(|| mismatch(ty, cell))?);
        }
        (SqlType::Inet, Cell::Text(v)) => out.extend_from_slice(&Inet::parse(v)?.to_bytes()),
        (SqlType::Jsonb, Cell::Text(v)) => {
            out.push(1);
            out.extend_from_slice(v.as_bytes());
        }
        (SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_) | SqlType::Json, cell) => {
            write_text(ty, cell, &Zone::UTC, out);
        }
        (SqlType::Array(_), Cell::List(items)) => write_binary_array(ty, items, zone, out)?,
        (_, Cell::Text(v)) => write_binary_from_text(ty.pg_oid(), result_text::exact(v), zone, out)?,
        _ => return Err(mismatch(ty, cell)),
    }
    Ok(())
}

/// Writes the binary format of a value that is given in its text format.
///
/// # Errors
/// The input errors of the type.
fn write_binary_from_text(oid: u32, text: &str, zone: &Zone, out: &mut Vec<u8>) -> Result<()> {
    let ty = TypeId::from_oid(oid).ok_or_else(|| Error::internal(format!("result column has unknown type {oid}")))?;
    Datum::parse(text, &ty.into(), &Settings::with_zone(zone))?.encode(out);
    Ok(())
}

/// Removes trailing zeros after the decimal point.
fn trim_trailing_zeros(mut v: i128, mut scale: i8) -> (i128, i8) {
    while scale > 0 && v % 10 == 0 {
        (v, scale) = (v / 10, scale - 1);
    }
    (v, scale)
}

fn write_binary_array(ty: &SqlType, items: List<'_>, zone: &Zone, out: &mut Vec<u8>) -> Result<()> {
    let mut dimensions = Vec::new();
    let mut leaf = item_type(ty);
    let mut level = items;
    if items.len() > 0 {
        loop {
            dimensions.push(level.len());
            match (leaf, level.iter().next()) {
                (_, Some(Cell::List(next))) => (leaf, level) = (item_type(leaf), next),
                (SqlType::Array(_), _) => {
                    return Err(Error::unsupported(
                        "nested arrays with NULL or empty elements are not supported in binary format",
                    ));
                }
                _ => break,
            }
        }
    } else {
        while let SqlType::Array(inner) = leaf {
            leaf = inner;
        }
    }
    put_i32(dimensions.len(), out);
    let null_flag_offset = out.len();
    out.extend_from_slice(&0i32.to_be_bytes());
    out.extend_from_slice(&leaf.pg_oid().to_be_bytes());
    for len in &dimensions {
        put_i32(*len, out);
        out.extend_from_slice(&1i32.to_be_bytes());
    }
    let mut nulls = false;
    if !dimensions.is_empty() {
        write_elements(leaf, items, &dimensions, &mut nulls, zone, out)?;
    }
    out[null_flag_offset + 3] = u8::from(nulls);
    Ok(())
}

fn write_elements(
    leaf: &SqlType,
    items: List<'_>,
    shape: &[usize],
    nulls: &mut bool,
    zone: &Zone,
    out: &mut Vec<u8>,
) -> Result<()> {
    if shape.first() != Some(&items.len()) {
        return Err(Error::unsupported("nested arrays of different lengths are not supported in binary format"));
    }
    for cell in items.iter() {
        match cell {
            Cell::List(inner) => write_elements(leaf, inner, &shape[1..], nulls, zone, out)?,
            _ if shape.len() > 1 => {
                return Err(Error::unsupported("nested arrays with NULL elements are not supported in binary format"));
            }
            Cell::Null => {
                *nulls = true;
                out.extend_from_slice(&(-1i32).to_be_bytes());
            }
            cell => write_length_prefixed(out, |out| write_binary(leaf, cell, zone, out))?,
        }
    }
    Ok(())
}

/// Writes an `oid` or `oid[]` field in binary format, with four bytes per OID.
///
/// # Errors
/// 22003 if a value is out of range for an OID.
fn write_oids(cell: Cell<'_>, out: &mut Vec<u8>) -> Result<()> {
    let items = match cell {
        Cell::List(items) => items,
        scalar => return write_oid(scalar, out),
    };
    write_length_prefixed(out, |out| {
        put_i32(usize::from(items.len() > 0), out);
        out.extend_from_slice(&i32::from(items.iter().any(|c| matches!(c, Cell::Null))).to_be_bytes());
        out.extend_from_slice(&26u32.to_be_bytes());
        if items.len() > 0 {
            put_i32(items.len(), out);
            out.extend_from_slice(&1i32.to_be_bytes());
        }
        for cell in items.iter() {
            write_oid(cell, out)?;
        }
        Ok(())
    })
}

fn write_oid(cell: Cell<'_>, out: &mut Vec<u8>) -> Result<()> {
    let Cell::Int(v) = cell else {
        out.extend_from_slice(&(-1i32).to_be_bytes());
        return Ok(());
    };
    let oid = u32::try_from(v).map_err(|_| Error::new(ErrorKind::NumericOutOfRange, "OID out of range"))?;
    out.extend_from_slice(&4i32.to_be_bytes());
    out.extend_from_slice(&oid.to_be_bytes());
    Ok(())
}

/// Writes a length as a big-endian `i32`. Saturates, since the message size limit rejects larger values.
fn put_i32(n: usize, out: &mut Vec<u8>) {
    out.extend_from_slice(&i32::try_from(n).unwrap_or(i32::MAX).to_be_bytes());
}

/// Writes the output of `body`, prefixed with its length.
fn write_length_prefixed(out: &mut Vec<u8>, body: impl FnOnce(&mut Vec<u8>) -> Result<()>) -> Result<()> {
    let length_offset = out.len();
    out.extend_from_slice(&[0; 4]);
    body(out)?;
    let len = i32::try_from(out.len() - length_offset - 4)
        .map_err(|_| Error::new(ErrorKind::ProgramLimit, "value is too large for a protocol message"))?;
    out[length_offset..length_offset + 4].copy_from_slice(&len.to_be_bytes());
    Ok(())
}

/// Writes a field of a DataRow or of binary COPY: the length followed by the value, or a length of -1 for NULL.
///
/// # Errors
/// See [`write_binary`].
#[inline]
pub(crate) fn write_field(
    column: &ResultColumn,
    cell: Cell<'_>,
    format: Format,
    zone: &Zone,
    out: &mut Vec<u8>,
) -> Result<()> {
    if let Cell::Null = cell {
        out.extend_from_slice(&(-1i32).to_be_bytes());
        return Ok(());
    }
    if column.is_oid && format == Format::Binary {
        return write_oids(cell, out);
    }
    write_length_prefixed(out, |out| match (format, &column.codec) {
        (Format::Text, ..) => {
            write_text(&column.ty, cell, zone, out);
            Ok(())
        }
        (Format::Binary, Some(codec)) => {
            let mut text = Vec::new();
            write_exact_text(&column.ty, cell, &Zone::UTC, &mut text);
            codec.write_binary(&String::from_utf8_lossy(&text), zone, out)
        }
        (Format::Binary, ..) => write_binary(&column.ty, cell, zone, out),
    })
}
