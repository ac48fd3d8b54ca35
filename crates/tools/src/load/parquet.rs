//! Reads a Parquet file as rows of COPY's text format.
//!
//! Invariant: values are converted by the code that `COPY … (FORMAT parquet)` uses.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use atoll_front::copy::{ColumnKind, ParquetFile, ParquetRows};
use atoll_model::{Error, ErrorKind};

use super::args::LoadArgs;
use super::layout::{JSON_ARRAY, Layout, LayoutOptions, TEXT_ARRAY, TableColumn};
use super::text::Input;

/// The magic number, and the first byte of the page header or footer that follows it.
pub const SIGNATURE: [u8; 5] = *b"PAR1\x15";

/// The rows of a file.
pub struct NumberedRows {
    rows: Box<ParquetRows>,
    /// The number of the next row.
    pub number: u64,
}

impl NumberedRows {
    /// Appends the next row, and returns its number.
    pub fn next(&mut self, out: &mut Vec<u8>) -> io::Result<Option<u64>> {
        if !self.rows.write_next(out).map_err(|error| io::Error::other(error.message().to_owned()))? {
            return Ok(None);
        }
        self.number += 1;
        Ok(Some(self.number - 1))
    }
}

/// Opens the file at `path`, whose uncompressed content is `input`, and matches its columns to those of the table.
pub fn open(
    args: &LoadArgs,
    table: &[TableColumn],
    path: &Path,
    input: Input,
    bytes_read: Arc<AtomicU64>,
) -> Result<(NumberedRows, Layout), String> {
    let csv_flags = [("--delimiter", args.delimiter.is_some()), ("--null", !args.null.is_empty())];
    args.reject_text_flags(&csv_flags, "a Parquet file")?;
    let file = seekable(path, input).map_err(|error| error.to_string())?;
    let length = file.metadata().map_err(|error| error.to_string())?.len();
    let file = ParquetFile::open(length, move |offset, length| {
        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, offset).map_err(|error| Error::new(ErrorKind::Io, error.to_string()))?;
        bytes_read.fetch_add(length as u64, Ordering::Relaxed);
        Ok(bytes)
    });
    let file = file.map_err(|error| error.message().to_owned())?;
    let layout = match_columns(args, table, &file.names())?;
    let indexes = (0..layout.loaded.len()).filter(|index| layout.loaded[*index]);
    let selected: Vec<(usize, ColumnKind)> = indexes.zip(layout.columns.iter().map(kind)).collect();
    let rows = Box::new(file.into_rows(&selected).map_err(|error| error.message().to_owned())?);
    Ok((NumberedRows { rows, number: 1 }, layout))
}

/// Returns the file itself, or a temporary copy of a pipe or of a compressed file.
fn seekable(path: &Path, mut input: Input) -> io::Result<File> {
    if path.as_os_str() != "-" && path.is_file() {
        let file = File::open(path)?;
        let mut head = [0; SIGNATURE.len()];
        if file.read_exact_at(&mut head, 0).is_ok() && head == SIGNATURE {
            return Ok(file);
        }
    }
    let mut copy = tempfile::tempfile()?;
    io::copy(&mut input, &mut copy)?;
    Ok(copy)
}

fn match_columns(args: &LoadArgs, table: &[TableColumn], own_names: &[String]) -> Result<Layout, String> {
    let names = if args.columns.is_empty() { own_names } else { args.columns.as_slice() };
    if names.len() != own_names.len() {
        return Err(format!("--columns needs a name for each of the file's columns: {}", own_names.join(", ")));
    }
    let name = args.table.as_deref().unwrap_or_default();
    let options = LayoutOptions { table: name, delimiter: None, columns: names, null: "", ignore_extra: true };
    let layout = Layout::new(None, table, &options).ok().filter(|_| !names.is_empty());
    let layout = layout.ok_or_else(|| format!("table {name} has none of the file's columns: {}", names.join(", ")))?;
    if let Some(extra) = layout.skipped.first().filter(|_| !args.ignore_extra) {
        return Err(format!(
            "table {name} has no column \"{extra}\". Skip extra columns with --ignore-extra, or name the file's \
             columns with --columns"
        ));
    }
    Ok(layout)
}

fn kind(column: &TableColumn) -> ColumnKind {
    match column.data_type.as_str() {
        "ARRAY" | JSON_ARRAY => ColumnKind::Array,
        TEXT_ARRAY => ColumnKind::TextArray,
        "bytea" => ColumnKind::Bytea,
        "text" | "character varying" | "character" => ColumnKind::Text,
        _ => ColumnKind::Other,
    }
}
