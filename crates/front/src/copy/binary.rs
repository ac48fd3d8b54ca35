//! The binary COPY format: a header, rows of length-prefixed values, and a trailer.
//!
//! Invariant: as in the other formats, a row is decoded only once it is complete.

use super::decode::{CopyError, Decoder, MAX_RECORD};
use crate::cells::Cell;
use crate::encode::{Format, write_field};
use crate::params;
use arrow_array::RecordBatch;
use atoll_model::{Error, ErrorKind, Result, Zone, round_seconds};
use atoll_ports::session::ResultColumn;
use std::borrow::Cow;

/// The signature at the start of binary data.
const SIGNATURE: &[u8; 11] = b"PGCOPY\n\xff\r\n\0";
/// The size of the fixed header: the signature, the flags and the length of the header extension.
const HEADER_BYTES: usize = SIGNATURE.len() + 8;
/// The flag bits that a reader must understand. None is supported; the only one ever defined meant that rows have OIDs.
const CRITICAL_FLAGS: u32 = 0xffff_0000;
/// The trailer, which takes the place of a row's field count.
const TRAILER: i16 = -1;

/// Writes the header.
pub(crate) fn write_header(out: &mut Vec<u8>) {
    out.extend_from_slice(SIGNATURE);
    out.extend_from_slice(&[0; 8]);
}

/// Writes one row.
///
/// # Errors
/// The errors of [`write_field`].
pub(crate) fn write_row<'a>(
    columns: &[ResultColumn],
    cells: impl Iterator<Item = Cell<'a>>,
    zone: &Zone,
    out: &mut Vec<u8>,
) -> Result<()> {
    out.extend_from_slice(&(columns.len() as u16).to_be_bytes());
    for (column, cell) in columns.iter().zip(cells) {
        write_field(column, cell, Format::Binary, zone, out)?;
    }
    Ok(())
}

/// Writes the trailer.
pub(crate) fn write_trailer(out: &mut Vec<u8>) {
    out.extend_from_slice(&TRAILER.to_be_bytes());
}

fn bad_format(message: impl Into<Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::BadCopyFormat, message)
}

/// Takes the first `N` bytes from `rest`, or returns `None` if there are fewer.
fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (head, tail) = rest.split_first_chunk::<N>()?;
    *rest = tail;
    Some(*head)
}

/// Returns the length of the first row in `data`, or `None` if it is incomplete.
fn row_length(data: &[u8], column_count: usize) -> Result<Option<usize>> {
    let mut rest = data;
    let Some(fields) = take(&mut rest).map(i16::from_be_bytes) else { return Ok(None) };
    if fields == TRAILER {
        return Ok(Some(2));
    }
    if usize::try_from(fields) != Ok(column_count) {
        return Err(bad_format(format!("row field count is {fields}, expected {column_count}")));
    }
    for _ in 0..column_count {
        let Some(length) = take(&mut rest).map(i32::from_be_bytes) else { return Ok(None) };
        match usize::try_from(length) {
            Ok(length) => match rest.get(length..) {
                Some(remaining) => rest = remaining,
                None => return Ok(None),
            },
            Err(_) if length == -1 => {}
            Err(_) => return Err(bad_format("invalid field size")),
        }
    }
    Ok(Some(data.len() - rest.len()))
}

impl Decoder {
    /// Implements [`Decoder::decode`] for the binary format. Consumes all input and buffers the bytes that cannot be
    /// decoded yet.
    pub(super) fn decode_binary(&mut self, input: &mut &[u8]) -> Result<Option<RecordBatch>, CopyError> {
        let mut data = std::mem::take(&mut self.carry);
        data.extend_from_slice(std::mem::take(input));
        let mut offset = 0;
        let decoded = self.decode_binary_rows(&data, &mut offset);
        data.drain(..offset);
        self.carry = data;
        match decoded {
            Ok(true) => self.finish_batch().map(Some),
            Ok(false) if self.carry.len() > MAX_RECORD => {
                let error = Error::new(ErrorKind::ProgramLimit, format!("COPY row is longer than {MAX_RECORD} bytes"));
                Err(self.add_context(error, None, None))
            }
            Ok(false) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Decodes complete rows starting at `offset`, and advances it. Returns true if a batch is full.
    fn decode_binary_rows(&mut self, data: &[u8], offset: &mut usize) -> Result<bool, CopyError> {
        if self.skip_header {
            let prefix_len = data.len().min(SIGNATURE.len());
            if data[..prefix_len] != SIGNATURE[..prefix_len] {
                return Err(self.add_context(bad_format("COPY file signature not recognized"), None, None));
            }
            let Some(header) = data.get(SIGNATURE.len()..HEADER_BYTES) else { return Ok(false) };
            let mut rest = header;
            let flags = take(&mut rest).map(u32::from_be_bytes);
            let extension = take(&mut rest).map(i32::from_be_bytes);
            if flags.is_none_or(|flags| flags & CRITICAL_FLAGS != 0) {
                return Err(self.add_context(
                    bad_format("unrecognized critical flags in COPY file header"),
                    None,
                    None,
                ));
            }
            let Some(extension) = extension.and_then(|length| usize::try_from(length).ok()) else {
                return Err(self.add_context(bad_format("invalid COPY file header (wrong length)"), None, None));
            };
            if data.len() < HEADER_BYTES + extension {
                return Ok(false);
            }
            *offset = HEADER_BYTES + extension;
            self.skip_header = false;
        }
        while *offset < data.len() {
            if self.ended {
                return Err(self.add_context(bad_format("received copy data after EOF marker"), None, None));
            }
            let rest = &data[*offset..];
            let length = row_length(rest, self.columns.len()).map_err(|e| self.add_context(e, None, None))?;
            let Some(length) = length else { break };
            *offset += length;
            if rest.starts_with(&TRAILER.to_be_bytes()) {
                self.ended = true;
                continue;
            }
            self.decode_binary_fields(&rest[2..length])?;
            if self.count_row(length) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Decodes the fields of one row, whose lengths have been validated.
    fn decode_binary_fields(&mut self, mut fields: &[u8]) -> Result<(), CopyError> {
        for column in 0..self.columns.len() {
            let length = take(&mut fields).map_or(-1, i32::from_be_bytes);
            let Ok(length) = usize::try_from(length) else {
                self.push_null(column, None)?;
                continue;
            };
            let (field, rest) = fields.split_at(length);
            fields = rest;
            let ResultColumn { ty, codec, .. } = &self.columns[column];
            let value = match codec {
                Some(codec) => codec.read_binary(field).and_then(|text| codec.to_stored(&text, ty, &Zone::UTC)),
                None => params::decode(ty, Format::Binary, Some(field), &self.zone),
            };
            let pushed = value.and_then(|value| self.builders[column].push_value(round_seconds(ty, value)?));
            pushed.map_err(|e| self.add_context(e, Some(column), None))?;
        }
        Ok(())
    }

    /// Implements [`Decoder::finish`] for the binary format.
    pub(super) fn finish_binary(&mut self) -> Result<Option<RecordBatch>, CopyError> {
        if self.skip_header {
            return Err(self.add_context(bad_format("COPY file signature not recognized"), None, None));
        }
        if !self.carry.is_empty() {
            return Err(self.add_context(bad_format("unexpected EOF in COPY data"), None, None));
        }
        if self.rows == 0 { Ok(None) } else { self.finish_batch().map(Some) }
    }
}
