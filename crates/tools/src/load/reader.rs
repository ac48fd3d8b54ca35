//! Reads a file into batches, converting CSV records and JSON objects to CSV for COPY, and Parquet rows to text.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::mpsc;

use super::args::{Format, LoadArgs};
use super::csv_rows::CsvRows;
use super::dates::DateCheck;
use super::encoding::check_utf8;
use super::inputs::InputFile;
use super::json::{JsonRows, Objects, spans_lines};
use super::layout::{Layout, LayoutOptions, TableColumn, find_header, separator_line};
use super::numbers::NumberFormat;
use super::parquet::{self, NumberedRows};
use super::path_columns::PathColumns;
use super::pipeline::{Batch, Counters, Reject};
use super::records::{Records, split_fields};
use super::rejects::RejectFile;
use super::text::{self, Buffered};
use super::values::{BadRow, ValueRules};
use atoll_cli::client::{quote_ident, quote_literal};

/// The size at which a batch is sent. Its last row may exceed it.
const BATCH_BYTES: usize = 32 << 20;

/// A file that is being read.
pub struct Reader {
    args: LoadArgs,
    source: Source,
    converter: Converter,
    /// The first row of a CSV file, which was read ahead to detect the layout.
    first_row: Option<(u64, Vec<u8>)>,
    /// The fields that the file's path adds to each row.
    path_fields: String,
    path_warning: Option<String>,
    statement: Arc<str>,
    batch: Batch,
    dates: DateCheck,
    counters: Arc<Counters>,
    rejects: Arc<RejectFile>,
    /// The line of the row that exceeded the error limit, if the reader rejected it.
    stop_line: Option<u64>,
}

enum Source {
    /// CSV records or JSON lines.
    Records(Records<Buffered>),
    JsonObjects(Objects<Buffered>),
    Parquet(NumberedRows),
}

impl Source {
    fn next(&mut self, out: &mut Vec<u8>) -> io::Result<Option<u64>> {
        match self {
            Self::Records(records) => records.next(out),
            Self::JsonObjects(objects) => objects.next(out),
            Self::Parquet(rows) => rows.next(out),
        }
    }
}

enum Converter {
    Csv(CsvRows),
    Json(JsonRows),
    /// The rows are already in the text format of COPY.
    Parquet(Layout),
}

impl Converter {
    fn warnings(&self) -> Vec<String> {
        let quote = |name: &String| format!("\"{name}\"");
        let (skipped, others): (Vec<String>, Vec<String>) = match self {
            Self::Csv(rows) => (rows.layout.skipped.iter().map(quote).collect(), rows.warnings()),
            Self::Json(rows) => (rows.skipped.iter().map(quote).collect(), Vec::new()),
            Self::Parquet(layout) => (layout.skipped.iter().map(quote).collect(), Vec::new()),
        };
        // Listing the skipped fields reveals a misspelled name. Otherwise the intended column would stay empty
        // unnoticed.
        let skipped = (!skipped.is_empty()).then(|| format!("skipped extra columns: {}", skipped.join(", ")));
        skipped.into_iter().chain(others).collect()
    }
}

/// The result of reading a file.
#[derive(Debug, Default)]
pub struct ReadResult {
    /// The first line that was not sent, or `None` if all were.
    pub resume_line: Option<u64>,
    /// The read error at that line.
    pub error: Option<io::Error>,
    /// Warnings about values that were skipped or may have been misread.
    pub warnings: Vec<String>,
}

impl Reader {
    /// Opens a file and detects its format. `bytes_read` counts the bytes read. With `check_dates`, the reader looks
    /// for ambiguous dates.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or needs more flags to be read.
    pub fn open(
        args: LoadArgs,
        columns: &[TableColumn],
        input_file: &InputFile,
        check_dates: bool,
        bytes_read: Arc<AtomicU64>,
        counters: Arc<Counters>,
        rejects: Arc<RejectFile>,
    ) -> Result<Self, String> {
        let file = input_file.path.as_path();
        let mut path = PathColumns::new(input_file, columns);
        let numbers = NumberFormat::new(args.decimal, args.thousands)?;
        let rules = ValueRules { numbers, null: args.null.clone(), trim: args.trim };
        let (head, input) = text::open(file, bytes_read.clone()).map_err(|e| e.to_string())?;
        let detected = if head.starts_with(&parquet::SIGNATURE) { Format::Parquet } else { Format::of(file) };
        let mut first_row = None;
        let (source, converter, text_head) = match args.format.unwrap_or(detected) {
            Format::Parquet => {
                let (rows, layout) = parquet::open(&args, columns, file, input, bytes_read)?;
                (Source::Parquet(rows), Converter::Parquet(layout), Vec::new())
            }
            Format::Json => {
                let text = text::read(input, args.encoding).map_err(|e| e.to_string())?;
                let source = if spans_lines(&text.head) {
                    Source::JsonObjects(Objects::new(text.input))
                } else {
                    Source::Records(Records::new(text.input, None))
                };
                // Each object decides for itself which columns it has.
                path.exclude(&[])?;
                let mut rows = JsonRows::new(columns.to_vec(), rules, args.ignore_extra);
                rows.path_values = path.by_position();
                (source, Converter::Json(rows), text.head)
            }
            Format::Csv => {
                let text = text::read(input, args.encoding).map_err(|e| e.to_string())?;
                let mut records = Records::new(text.input, Some(b'"'));
                let layout = read_csv_layout(&args, columns, &path, &text.head, &mut records, &mut first_row)?;
                (Source::Records(records), Converter::Csv(CsvRows::new(layout, rules)), text.head)
            }
        };
        let (columns_read, format, delimiter, null) = match &converter {
            Converter::Csv(rows) => {
                (rows.layout.columns.as_slice(), "csv", char::from(rows.layout.delimiter), args.null.as_str())
            }
            Converter::Json(rows) => (rows.columns.as_slice(), "csv", ',', ""),
            Converter::Parquet(layout) => (layout.columns.as_slice(), "text", '\t', "\\N"),
        };
        let dates = if check_dates { DateCheck::new(columns_read, delimiter as u8) } else { DateCheck::default() };
        path.exclude(columns_read)?;
        let is_text = matches!(converter, Converter::Parquet(_));
        let path_fields = if is_text { path.text_fields() } else { path.csv_fields(delimiter, null) };
        let names: Vec<String> = columns_read.iter().chain(path.columns()).map(|c| quote_ident(&c.name)).collect();
        let statement = format!(
            "COPY {} ({}) FROM STDIN WITH (FORMAT {format}, DELIMITER {}, NULL {})",
            args.table.as_deref().unwrap_or_default(),
            names.join(", "),
            quote_literal(&delimiter.to_string()),
            quote_literal(null)
        );
        let statement = statement.into();
        let batch = Batch::default();
        let must_load_all = args.max_errors == 0 && args.from_line <= 1 && args.to_line.is_none();
        let reader = Self {
            args,
            source,
            converter,
            first_row,
            path_fields,
            path_warning: path.warning(),
            statement,
            batch,
            dates,
            counters,
            rejects,
            stop_line: None,
        };
        if must_load_all {
            // Failing before the first row is loaded lets the user repeat the command with --encoding.
            check_utf8(&text_head, reader.line())?;
        }
        Ok(reader)
    }

    /// Returns the unit of positions: objects for multi-line JSON, rows for Parquet, otherwise lines.
    pub fn unit(&self) -> &'static str {
        match self.source {
            Source::Records(_) => "line",
            Source::JsonObjects(_) => "object",
            Source::Parquet(_) => "row",
        }
    }

    /// Returns the line on which the next record starts.
    fn line(&self) -> u64 {
        match (&self.first_row, &self.source) {
            (Some((line, _)), _) => *line,
            (None, Source::Records(records)) => records.line,
            (None, Source::JsonObjects(objects)) => objects.number,
            (None, Source::Parquet(rows)) => rows.number,
        }
    }

    /// Reads and sends batches until the file ends or the load is stopped.
    pub fn pump(mut self, sender: &mpsc::Sender<Batch>) -> ReadResult {
        let mut record = Vec::new();
        loop {
            if self.counters.stop.load(Ordering::Acquire) {
                // Rows that were read but not sent count as unread, and so does the row that stopped the load.
                let resume_line = self.batch.lines.first().copied().or(self.stop_line).unwrap_or(self.line());
                return self.finish(Some(resume_line), None);
            }
            let before = self.line();
            match self.step(&mut record) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    // The rows before the error are valid.
                    self.send(sender);
                    return self.finish(Some(before), Some(error));
                }
            }
            // The source rows may be much larger than the converted ones, if columns are skipped.
            let bytes = self.batch.data.len().max(self.batch.raw.as_ref().map_or(0, |(raw, _)| raw.len()));
            if self.batch.len() >= self.args.batch_rows as usize || bytes >= BATCH_BYTES {
                self.send(sender);
            }
        }
        self.send(sender);
        self.finish(None, None)
    }

    fn finish(self, resume_line: Option<u64>, error: Option<io::Error>) -> ReadResult {
        let unit = self.unit();
        let mut warnings = self.converter.warnings();
        warnings.extend(self.path_warning);
        warnings.extend(self.dates.ambiguities().iter().map(|ambiguity| ambiguity.warning(unit)));
        ReadResult { resume_line, error, warnings }
    }

    /// Reads one record. Returns false at the end of the input.
    fn step(&mut self, record: &mut Vec<u8>) -> io::Result<bool> {
        record.clear();
        let line = match self.first_row.take() {
            Some((line, first)) => {
                *record = first;
                line
            }
            None => match self.source.next(record)? {
                Some(line) => line,
                None => return Ok(false),
            },
        };
        if self.args.to_line.is_some_and(|last| line > last) {
            return Ok(false);
        }
        if line >= self.args.from_line {
            self.add_record(line, record)?;
        }
        Ok(true)
    }

    fn add_record(&mut self, line: u64, record: &[u8]) -> io::Result<()> {
        let start = self.batch.data.len();
        let (source, converted) = match &mut self.converter {
            Converter::Csv(rows) => {
                let Some(row) = rows.layout.row(record) else {
                    return Ok(());
                };
                (row, rows.convert(line, row, &mut self.batch.data))
            }
            Converter::Parquet(_) => {
                let row = record.strip_suffix(b"\n").unwrap_or(record);
                self.batch.data.extend_from_slice(row);
                (row, Ok(()))
            }
            Converter::Json(_) if record.trim_ascii_start().is_empty() => return Ok(()),
            Converter::Json(rows) => {
                (record.strip_suffix(b"\n").unwrap_or(record), rows.convert(record, &mut self.batch.data))
            }
        };
        let batch = &mut self.batch;
        if let Err(bad) = converted {
            batch.data.truncate(start);
            return self.reject(line, record, &bad);
        }
        self.dates.observe(line, &batch.data[start..]);
        batch.data.extend_from_slice(self.path_fields.as_bytes());
        // The reject file shows source rows. A batch stores them separately only after conversion has changed one of
        // its rows.
        if batch.raw.is_none() && batch.data[start..] != *source {
            batch.raw = Some((batch.data[..start].to_vec(), batch.ends.clone()));
        }
        if let Some((raw, ends)) = &mut batch.raw {
            raw.extend_from_slice(source);
            raw.push(b'\n');
            ends.push(raw.len());
        }
        batch.data.push(b'\n');
        batch.end_row(line);
        Ok(())
    }

    fn reject(&mut self, line: u64, row: &[u8], bad: &BadRow) -> io::Result<()> {
        self.rejects.write(&Reject { line, sqlstate: bad.sqlstate, reason: &bad.reason, row })?;
        if self.counters.rejected.fetch_add(1, Ordering::AcqRel) >= self.args.max_errors {
            self.stop_line = Some(line);
            self.counters.stop.store(true, Ordering::Release);
        }
        Ok(())
    }

    fn send(&mut self, sender: &mpsc::Sender<Batch>) {
        if self.batch.is_empty() {
            return;
        }
        let mut batch = std::mem::take(&mut self.batch);
        batch.statement = self.statement.clone();
        // The loaders receive until the sender is dropped, even after a stop.
        let _ = sender.blocking_send(batch);
    }
}

/// Reads a CSV file's header and first row, and returns its layout. The row is stored in `first`.
fn read_csv_layout(
    args: &LoadArgs,
    columns: &[TableColumn],
    path: &PathColumns<'_>,
    head: &[u8],
    records: &mut Records<Buffered>,
    first: &mut Option<(u64, Vec<u8>)>,
) -> Result<Layout, String> {
    records.skip_lines(args.skip_lines).map_err(|e| e.to_string())?;
    let mut next = |accepts: &dyn Fn(&[u8]) -> bool| loop {
        let mut record = Vec::new();
        match records.next(&mut record).map_err(|e| e.to_string())? {
            Some(line) if accepts(&record) => return Ok::<_, String>(Some((line, record))),
            Some(_) => {}
            None => return Ok(None),
        }
    };
    let mut delimiter = args.delimiter.map(|d| d as u8);
    let mut header = None;
    if !args.no_header {
        let is_text = |record: &[u8]| !record.trim_ascii_start().is_empty();
        header = next(&is_text)?;
        if let Some(declared_delimiter) = header.as_ref().and_then(|(_, record)| separator_line(record)) {
            delimiter = delimiter.or(Some(declared_delimiter));
            header = next(&is_text)?;
        }
        if header.is_none() {
            return Err("the file is empty; a header was expected".into());
        }
    }
    let options = LayoutOptions {
        table: args.table.as_deref().unwrap_or_default(),
        delimiter,
        columns: &args.columns,
        null: &args.null,
        ignore_extra: args.ignore_extra,
    };
    let header_text = header.as_ref().map(|(_, record)| record.as_slice());
    let layout = Layout::new(header_text, columns, &options);
    // With --ignore-extra, a title such as `Name,Sales report` could be mistaken for a header.
    if (layout.is_err() || args.ignore_extra)
        && args.columns.is_empty()
        && let Some((line, text)) = &header
        && !text.trim_ascii_end().contains(&b'\n')
        && let Some(header_line) =
            find_header(head, *line, columns, delimiter).filter(|header_line| *header_line > *line)
    {
        let above = header_line - 1;
        return Err(format!(
            "the header seems to be in line {header_line}; skip the lines above it with --skip-lines {above}"
        ));
    }
    let mut layout = layout?;
    *first = next(&|record: &[u8]| layout.row(record).is_some())?;
    if let Some((_, row)) = first {
        // Without names, only the number of fields shows whether the file omits the columns of its path.
        let is_short = split_fields(row, layout.delimiter).count() < columns.len();
        if args.no_header && args.columns.is_empty() && is_short {
            layout = Layout::new(None, &path.other_columns(), &options)?;
        }
        let is_specified = delimiter.is_some() || (header.is_some() && args.columns.is_empty());
        // Suggest another delimiter only if no rejected rows are allowed. Otherwise a first row without the delimiter
        // may just be a bad row.
        if let Some(other) = layout.suggest_delimiter(row).filter(|_| !is_specified && args.max_errors == 0) {
            let n = layout.loaded.len();
            return Err(format!("the first row has no comma, but {n} columns are expected; try --delimiter '{other}'"));
        }
        layout.inspect_first_row(row);
    }
    Ok(layout)
}
