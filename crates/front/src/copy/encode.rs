//! Encodes rows for `COPY … TO STDOUT` in text, CSV or binary format.

use super::binary;
use crate::cells::Cell;
use crate::encode::write_text;
use atoll_model::{Result, SqlType, Zone};
use atoll_ports::session::{CopyFormat, CopyOptions, ResultColumn};

/// Writes the binary header, or the header line if one was requested.
pub(crate) fn write_header(options: &CopyOptions, columns: &[ResultColumn], out: &mut Vec<u8>) {
    if options.format == CopyFormat::Binary {
        return binary::write_header(out);
    }
    if !options.header {
        return;
    }
    let cells = columns.iter().map(|c| Cell::Text(&c.name));
    write_fields(options, &[], cells.map(|cell| (&SqlType::Text, cell)), &Zone::UTC, out);
}

/// Writes the binary trailer. The other formats have none.
pub(crate) fn write_trailer(options: &CopyOptions, out: &mut Vec<u8>) {
    if options.format == CopyFormat::Binary {
        binary::write_trailer(out);
    }
}

/// Writes one row, formatting timestamps in `zone`.
///
/// # Errors
/// Only in binary format. See [`binary::write_row`].
pub(crate) fn write_row<'a>(
    options: &CopyOptions,
    columns: &'a [ResultColumn],
    cells: impl Iterator<Item = Cell<'a>>,
    zone: &Zone,
    out: &mut Vec<u8>,
) -> Result<()> {
    if options.format == CopyFormat::Binary {
        return binary::write_row(columns, cells, zone, out);
    }
    write_fields(options, &options.force_quote, columns.iter().map(|c| &c.ty).zip(cells), zone, out);
    Ok(())
}

fn write_fields<'a>(
    options: &CopyOptions,
    force_quote: &[usize],
    cells: impl Iterator<Item = (&'a SqlType, Cell<'a>)>,
    zone: &Zone,
    out: &mut Vec<u8>,
) {
    let line_start = out.len();
    for (i, (ty, cell)) in cells.enumerate() {
        if i > 0 {
            out.push(options.delimiter);
        }
        if let Cell::Null = cell {
            out.extend_from_slice(options.null.as_bytes());
            continue;
        }
        let field_start = out.len();
        write_text(ty, cell, zone, out);
        match options.format {
            CopyFormat::Text => escape_text(options.delimiter, field_start, out),
            CopyFormat::Csv => quote_csv(options, force_quote.binary_search(&i).is_ok(), field_start, out),
            CopyFormat::Binary | CopyFormat::Parquet => {}
        }
    }
    // Quote `\.` when it is alone on a line, or it would be read as the end-of-data marker.
    if options.format == CopyFormat::Csv && out[line_start..] == *b"\\." {
        out.splice(line_start.., [options.quote, b'\\', b'.', options.quote]);
    }
    out.push(b'\n');
}

/// Escapes `out[field_start..]` for the text format. Does not copy if nothing needs escaping.
pub(super) fn escape_text(delimiter: u8, field_start: usize, out: &mut Vec<u8>) {
    let special = |b: u8| b == b'\\' || b == delimiter || (8..=13).contains(&b);
    if !out[field_start..].iter().any(|b| special(*b)) {
        return;
    }
    let raw = out.split_off(field_start);
    for b in raw {
        let letter = match b {
            8 => b'b',
            9 => b't',
            10 => b'n',
            11 => b'v',
            12 => b'f',
            13 => b'r',
            b if special(b) => b,
            b => {
                out.push(b);
                continue;
            }
        };
        out.extend_from_slice(&[b'\\', letter]);
    }
}

fn quote_csv(options: &CopyOptions, is_forced: bool, field_start: usize, out: &mut Vec<u8>) {
    let field = &out[field_start..];
    let special = |b: u8| b == options.delimiter || b == options.quote || b == b'\n' || b == b'\r';
    if !is_forced && field != options.null.as_bytes() && !field.iter().any(|b| special(*b)) {
        return;
    }
    let raw = out.split_off(field_start);
    out.push(options.quote);
    for b in raw {
        if b == options.quote || b == options.escape {
            out.push(options.escape);
        }
        out.push(b);
    }
    out.push(options.quote);
}
