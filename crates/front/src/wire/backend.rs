//! Encodes backend messages into an output buffer, which is sent in as few writes as possible.
//!
//! Invariant: every message has a correct length field. A message that exceeds the protocol's maximum length is removed
//! from the buffer and reported as an error.

use super::frontend::Formats;
use crate::cells::Cell;
use crate::encode::{Format, write_field};
use atoll_model::{Error, ErrorKind, Result, SqlType, Zone};
use atoll_ports::mailbox::Notification;
use atoll_ports::session::{CopyFormat, Notice, ResultColumn, TransactionStatus};
use std::borrow::Cow;

/// Writes one message: the tag, the length and the body.
fn message(out: &mut Vec<u8>, tag: u8, body: impl FnOnce(&mut Vec<u8>)) {
    let length_offset = begin_message(out, tag);
    body(out);
    // Only rows can exceed the maximum length, and the functions that write rows check this result.
    let _ = finish_message(out, length_offset);
}

fn begin_message(out: &mut Vec<u8>, tag: u8) -> usize {
    out.extend_from_slice(&[tag, 0, 0, 0, 0]);
    out.len() - 4
}

fn finish_message(out: &mut Vec<u8>, length_offset: usize) -> Result<()> {
    match i32::try_from(out.len() - length_offset) {
        Ok(len) => {
            out[length_offset..length_offset + 4].copy_from_slice(&len.to_be_bytes());
            Ok(())
        }
        Err(_) => {
            out.truncate(length_offset - 1);
            Err(Error::new(ErrorKind::ProgramLimit, "row is too large for a protocol message"))
        }
    }
}

fn write_cstring(out: &mut Vec<u8>, s: &str) {
    // An embedded NUL would terminate the string early and misalign the following fields.
    out.extend(s.bytes().map(|b| if b == 0 { b' ' } else { b }));
    out.push(0);
}

pub(super) fn authentication(out: &mut Vec<u8>, code: i32, data: &[u8]) {
    message(out, b'R', |o| {
        o.extend_from_slice(&code.to_be_bytes());
        o.extend_from_slice(data);
    });
}

pub(super) fn parameter_status(out: &mut Vec<u8>, name: &str, value: &str) {
    message(out, b'S', |o| {
        write_cstring(o, name);
        write_cstring(o, value);
    });
}

pub(super) fn notification(out: &mut Vec<u8>, notification: &Notification) {
    message(out, b'A', |o| {
        o.extend_from_slice(&notification.sender.to_be_bytes());
        write_cstring(o, &notification.channel.name);
        write_cstring(o, &notification.payload);
    });
}

pub(super) fn backend_key(out: &mut Vec<u8>, process_id: i32, secret: i32) {
    message(out, b'K', |o| {
        o.extend_from_slice(&process_id.to_be_bytes());
        o.extend_from_slice(&secret.to_be_bytes());
    });
}

/// Writes NegotiateProtocolVersion for a client that requested a newer minor version or unknown options. The supported
/// version, 3.0, is encoded as in a startup packet.
pub(super) fn negotiate_version(out: &mut Vec<u8>, unknown: &[&str]) {
    message(out, b'v', |o| {
        o.extend_from_slice(&(3i32 << 16).to_be_bytes());
        o.extend_from_slice(&(unknown.len() as i32).to_be_bytes());
        for name in unknown {
            write_cstring(o, name);
        }
    });
}

pub(super) fn ready(out: &mut Vec<u8>, status: TransactionStatus) {
    let state = match status {
        TransactionStatus::Idle => b'I',
        TransactionStatus::InTransaction => b'T',
        TransactionStatus::Failed => b'E',
    };
    out.extend_from_slice(&[b'Z', 0, 0, 0, 5, state]);
}

/// Writes a message that has no body.
pub(super) fn bodyless_message(out: &mut Vec<u8>, tag: u8) {
    out.extend_from_slice(&[tag, 0, 0, 0, 4]);
}

pub(super) const PARSE_COMPLETE: u8 = b'1';
pub(super) const BIND_COMPLETE: u8 = b'2';
pub(super) const CLOSE_COMPLETE: u8 = b'3';
pub(super) const NO_DATA: u8 = b'n';
pub(super) const EMPTY_QUERY: u8 = b'I';
pub(super) const PORTAL_SUSPENDED: u8 = b's';
pub(super) const COPY_DONE: u8 = b'c';

pub(super) fn command_complete(out: &mut Vec<u8>, tag: &str, rows: Option<u64>) {
    message(out, b'C', |o| {
        o.extend_from_slice(wire_tag(tag).as_bytes());
        if let Some(rows) = rows {
            o.push(b' ');
            atoll_model::text::write_int(rows, o);
        }
        o.push(0);
    });
}

/// Joins a tag into one word, such as `MOVE_FRAGMENT`, if its first word is normally followed by a row count. libpq
/// reports an error if it finds a word in place of the count.
fn wire_tag(tag: &str) -> Cow<'_, str> {
    match tag.split_once(' ') {
        Some(("SELECT" | "INSERT" | "UPDATE" | "DELETE" | "MERGE" | "MOVE" | "FETCH" | "COPY", rest))
            if !rest.starts_with(|c: char| c.is_ascii_digit()) =>
        {
            Cow::Owned(tag.replace(' ', "_"))
        }
        _ => Cow::Borrowed(tag),
    }
}

/// Returns the `typlen` and `atttypmod` of a type, as in `pg_type` and `pg_attribute`.
fn size_and_modifier(ty: &SqlType) -> (i16, i32) {
    match ty {
        SqlType::Bool => (1, -1),
        SqlType::Int2 => (2, -1),
        SqlType::Int4 | SqlType::Float4 | SqlType::Date => (4, -1),
        SqlType::Int8 | SqlType::Float8 => (8, -1),
        SqlType::Time(digits) | SqlType::Timestamp(digits) | SqlType::TimestampTz(digits) => {
            (8, digits.map_or(-1, i32::from))
        }
        SqlType::Interval | SqlType::Uuid => (16, -1),
        // The scale is stored in eleven bits and may be negative.
        SqlType::Numeric(Some((p, s))) => (-1, ((i32::from(*p) << 16) | (i32::from(*s) & 0x7ff)) + 4),
        SqlType::Varchar(Some(n)) | SqlType::Char(n) => (-1, i32::try_from(*n).map_or(-1, |n| n.saturating_add(4))),
        // An array has the modifier of its element type.
        SqlType::Array(item) => (-1, size_and_modifier(item).1),
        _ => (-1, -1),
    }
}

pub(super) fn row_description(out: &mut Vec<u8>, columns: &[ResultColumn], formats: &Formats) {
    message(out, b'T', |o| {
        // The engine limits the number of columns to far fewer than 65,536.
        o.extend_from_slice(&(columns.len() as u16).to_be_bytes());
        for (i, column) in columns.iter().enumerate() {
            write_cstring(o, &column.name);
            let (relation, number) = column.origin.map_or((0, 0), |origin| (origin.relation, origin.number));
            o.extend_from_slice(&relation.to_be_bytes());
            o.extend_from_slice(&number.to_be_bytes());
            let oid = match &column.ty {
                SqlType::Array(_) if column.is_oid => OID_ARRAY,
                _ if column.is_oid => OID,
                ty => column.codec.as_ref().map_or_else(|| ty.pg_oid(), |codec| codec.oid()),
            };
            o.extend_from_slice(&oid.to_be_bytes());
            let (size, modifier) = match &column.codec {
                Some(codec) => codec.length_and_modifier(),
                None if oid == OID => (4, -1),
                None => size_and_modifier(&column.ty),
            };
            o.extend_from_slice(&size.to_be_bytes());
            o.extend_from_slice(&modifier.to_be_bytes());
            o.extend_from_slice(&format_code(formats.of(i)).to_be_bytes());
        }
    });
}

fn format_code(format: Format) -> u16 {
    match format {
        Format::Text => 0,
        Format::Binary => 1,
    }
}

/// The type OID of `oid`.
const OID: u32 = 26;

/// The type OID of `oid[]`.
const OID_ARRAY: u32 = 1028;

/// Writes ParameterDescription.
pub(super) fn parameter_description(out: &mut Vec<u8>, types: &[u32]) {
    message(out, b't', |o| {
        o.extend_from_slice(&(types.len() as u16).to_be_bytes());
        for oid in types {
            o.extend_from_slice(&oid.to_be_bytes());
        }
    });
}

/// Writes a DataRow, formatting timestamps in `zone`.
///
/// # Errors
/// Any error from encoding a value. The partial row is removed from `out`.
pub(super) fn data_row<'a>(
    out: &mut Vec<u8>,
    columns: &[ResultColumn],
    formats: &Formats,
    cells: impl Iterator<Item = Cell<'a>>,
    zone: &Zone,
) -> Result<()> {
    let length_offset = begin_message(out, b'D');
    out.extend_from_slice(&(columns.len() as u16).to_be_bytes());
    for (i, (cell, column)) in cells.zip(columns).enumerate() {
        if let Err(error) = write_field(column, cell, formats.of(i), zone, out) {
            out.truncate(length_offset - 1);
            return Err(error);
        }
    }
    finish_message(out, length_offset)
}

/// Writes FunctionCallResponse.
pub(super) fn function_result(
    out: &mut Vec<u8>,
    column: &ResultColumn,
    cell: Cell<'_>,
    format: Format,
    zone: &Zone,
) -> Result<()> {
    let length_offset = begin_message(out, b'V');
    write_field(column, cell, format, zone, out).inspect_err(|_| out.truncate(length_offset - 1))?;
    finish_message(out, length_offset)
}

/// Writes `CopyInResponse` (`G`), `CopyOutResponse` (`H`) or `CopyBothResponse` (`W`). All columns use the same format.
pub(super) fn copy_response(out: &mut Vec<u8>, tag: u8, columns: usize, format: CopyFormat) {
    let code = u8::from(format == CopyFormat::Binary);
    message(out, tag, |o| {
        o.push(code);
        o.extend_from_slice(&(columns as u16).to_be_bytes());
        (0..columns).for_each(|_| o.extend_from_slice(&[0, code]));
    });
}

/// Writes a `CopyData` message with one row. Returns the size of its data.
///
/// # Errors
/// 54000 if the row is too large, or any error from encoding it. The partial message is removed from `out`.
pub(super) fn copy_data(out: &mut Vec<u8>, row: impl FnOnce(&mut Vec<u8>) -> Result<()>) -> Result<u64> {
    let length_offset = begin_message(out, b'd');
    if let Err(error) = row(out) {
        out.truncate(length_offset - 1);
        return Err(error);
    }
    finish_message(out, length_offset)?;
    Ok((out.len() - length_offset - 4) as u64)
}

/// The severity of an error response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Severity {
    /// Aborts the current statement.
    Error,
    /// Terminates the connection.
    Fatal,
}

/// Writes an ErrorResponse. `context` is the last line of the CONTEXT field, such as `COPY t, line 3`.
pub(super) fn error(out: &mut Vec<u8>, severity: Severity, error: &Error, context: Option<&str>) {
    message(out, b'E', |o| {
        let severity = match severity {
            Severity::Error => "ERROR",
            Severity::Fatal => "FATAL",
        };
        let mut field = |tag: u8, value: &str| {
            o.push(tag);
            write_cstring(o, value);
        };
        field(b'S', severity);
        field(b'V', severity);
        field(b'C', error.sqlstate());
        field(b'M', error.message());
        if let Some(detail) = error.detail_text() {
            field(b'D', detail);
        }
        if let Some(hint) = error.hint_text() {
            field(b'H', hint);
        }
        if let Some(position) = error.position_in_statement() {
            field(b'P', &position.to_string());
        }
        // A client keeps only one field of each kind.
        let lines: Vec<&str> = error.context_text().into_iter().chain(context).collect();
        if !lines.is_empty() {
            field(b'W', &lines.join("\n"));
        }
        for (tag, value) in [
            (b's', error.schema_name()),
            (b't', error.table_name()),
            (b'c', error.column_name()),
            (b'd', error.data_type_name()),
            (b'n', error.constraint_name()),
            (b'R', error.routine_name()),
        ] {
            value.into_iter().for_each(|value| field(tag, value));
        }
        o.push(0);
    });
}

pub(super) fn notice(out: &mut Vec<u8>, notice: &Notice) {
    message(out, b'N', |o| {
        for (tag, value) in [
            (b'S', notice.severity),
            (b'V', notice.severity),
            (b'C', notice.sqlstate.as_str()),
            (b'M', notice.message.as_str()),
        ] {
            o.push(tag);
            write_cstring(o, value);
        }
        if let Some(detail) = &notice.detail {
            o.push(b'D');
            write_cstring(o, detail);
        }
        if let Some(hint) = &notice.hint {
            o.push(b'H');
            write_cstring(o, hint);
        }
        o.push(0);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_do_not_look_like_row_counts() {
        assert_eq!(wire_tag("MOVE FRAGMENT"), "MOVE_FRAGMENT");
        assert_eq!(wire_tag("MERGE FRAGMENTS"), "MERGE_FRAGMENTS");
        for unchanged in ["INSERT 0", "SELECT", "CANCEL MOVE", "SPLIT FRAGMENT"] {
            assert_eq!(wire_tag(unchanged), unchanged);
        }
    }

    #[test]
    fn context_lines_share_one_field() {
        let mut out = Vec::new();
        error(&mut out, Severity::Error, &Error::internal("failed").within("a trigger"), Some("COPY t, line 3"));
        assert!(out.ends_with(b"\0Mfailed\0Wa trigger\nCOPY t, line 3\0\0"), "{}", out.escape_ascii());
    }

    #[test]
    fn type_modifiers_match_pg_attribute() {
        let array_of = |ty: SqlType| SqlType::Array(Box::new(ty));
        for (ty, expected) in [
            (SqlType::Int8, (8, -1)),
            (SqlType::Varchar(Some(20)), (-1, 24)),
            (SqlType::Numeric(Some((10, 2))), (-1, (10 << 16 | 2) + 4)),
            (SqlType::Timestamp(None), (8, -1)),
            (SqlType::Timestamp(Some(0)), (8, 0)),
            (SqlType::TimestampTz(Some(3)), (8, 3)),
            (array_of(SqlType::Time(Some(2))), (-1, 2)),
            (array_of(SqlType::Text), (-1, -1)),
        ] {
            assert_eq!(size_and_modifier(&ty), expected, "{ty}");
        }
    }
}
