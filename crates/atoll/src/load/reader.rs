//! Reads a file into batches: CSV records as they stand, JSON objects turned into CSV.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::mpsc;

use super::dates::{DateCheck, Doubt};
use super::json::{Objects, json_row, spans_lines};
use super::layout::{Given, Layout, TableColumn, separator_line};
use super::pipeline::{Batch, Counters, Reject};
use super::records::Records;
use super::rejects::RejectFile;
use super::text::{self, Buffered};
use super::{Format, LoadArgs};
use crate::client::{quote_ident, quote_literal};

/// Bytes of one batch, at most, but for its last row.
const BATCH_BYTES: usize = 32 << 20;

/// A file that is being read.
pub struct Reader {
    args: LoadArgs,
    columns: Vec<TableColumn>,
    source: Source,
    /// The first row of a CSV file, which was read to learn from it.
    first: Option<(u64, Vec<u8>)>,
    statement: Arc<str>,
    batch: Batch,
    dates: DateCheck,
    counters: Arc<Counters>,
    rejects: Arc<RejectFile>,
}

enum Source {
    Csv(Records<Buffered>, Layout),
    JsonLines(Records<Buffered>),
    JsonObjects(Objects<Buffered>),
}

impl Source {
    fn next(&mut self, out: &mut Vec<u8>) -> io::Result<Option<u64>> {
        match self {
            Self::Csv(records, _) | Self::JsonLines(records) => records.next(out),
            Self::JsonObjects(objects) => objects.next(out),
        }
    }
}

/// How reading ended.
#[derive(Debug, Default)]
pub struct Ended {
    /// The first line of which nothing was handed on, unless all was.
    pub rest: Option<u64>,
    /// What was wrong there.
    pub error: Option<io::Error>,
    /// The columns whose dates may be in another order than the server assumes.
    pub date_doubts: Vec<Doubt>,
}

impl Reader {
    /// Opens a file, and finds out how it is written. `read` follows its bytes.
    /// With `check_dates`, the reader looks for ambiguous dates.
    ///
    /// # Errors
    /// Why it cannot be read, or not without being told more.
    pub fn open(
        args: LoadArgs,
        columns: Vec<TableColumn>,
        file: &Path,
        check_dates: bool,
        read: Arc<AtomicU64>,
        counters: Arc<Counters>,
        rejects: Arc<RejectFile>,
    ) -> Result<Self, String> {
        let text = text::open(file, read).map_err(|e| e.to_string())?;
        let mut first = None;
        let source = match args.format.unwrap_or_else(|| Format::of(file)) {
            Format::Json if spans_lines(&text.head) => Source::JsonObjects(Objects::new(text.input)),
            Format::Json => Source::JsonLines(Records::new(text.input, None)),
            Format::Csv => {
                let mut records = Records::new(text.input, Some(b'"'));
                let layout = begin(&args, &columns, &mut records, &mut first)?;
                Source::Csv(records, layout)
            }
        };
        let (columns_read, delimiter, null) = match &source {
            Source::Csv(_, layout) => (layout.columns.as_slice(), char::from(layout.delimiter), args.null.as_str()),
            _ => (columns.as_slice(), ',', ""),
        };
        let dates = if check_dates { DateCheck::new(columns_read, delimiter as u8) } else { DateCheck::default() };
        let names: Vec<String> = columns_read.iter().map(|c| quote_ident(&c.name)).collect();
        let statement = format!(
            "COPY {} ({}) FROM STDIN WITH (FORMAT csv, DELIMITER {}, NULL {})",
            args.table.as_deref().unwrap_or_default(),
            names.join(", "),
            quote_literal(&delimiter.to_string()),
            quote_literal(null)
        );
        let (statement, batch) = (statement.into(), Batch::default());
        Ok(Self { args, columns, source, first, statement, batch, dates, counters, rejects })
    }

    /// What is counted: objects where lines are none.
    pub fn unit(&self) -> &'static str {
        if matches!(self.source, Source::JsonObjects(_)) { "object" } else { "line" }
    }

    /// The line that the next record begins on.
    fn line(&self) -> u64 {
        match (&self.first, &self.source) {
            (Some((line, _)), _) => *line,
            (None, Source::Csv(records, _) | Source::JsonLines(records)) => records.line,
            (None, Source::JsonObjects(objects)) => objects.number,
        }
    }

    /// Reads and sends until the end or a stop.
    pub fn pump(mut self, sender: &mpsc::Sender<Batch>) -> Ended {
        let mut record = Vec::new();
        loop {
            if self.counters.stop.load(Ordering::Acquire) {
                // What was read but not sent counts as not read.
                let unsent = self.batch.lines.first().copied();
                return Ended {
                    rest: Some(unsent.unwrap_or(self.line())),
                    error: None,
                    date_doubts: self.dates.doubts(),
                };
            }
            let before = self.line();
            match self.step(&mut record) {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    // The rows before are good.
                    self.send(sender);
                    return Ended { rest: Some(before), error: Some(error), date_doubts: self.dates.doubts() };
                }
            }
            if self.batch.len() >= self.args.batch_rows as usize || self.batch.data.len() >= BATCH_BYTES {
                self.send(sender);
            }
        }
        self.send(sender);
        Ended { date_doubts: self.dates.doubts(), ..Ended::default() }
    }

    /// Reads one record; false at the end.
    fn step(&mut self, record: &mut Vec<u8>) -> io::Result<bool> {
        record.clear();
        let line = match self.first.take() {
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
            self.take(line, record)?;
        }
        Ok(true)
    }

    fn take(&mut self, line: u64, record: &[u8]) -> io::Result<()> {
        if let Source::Csv(_, layout) = &self.source {
            let Some(row) = layout.row(record) else {
                return Ok(());
            };
            if row == b"\\." {
                // Servers before PostgreSQL 18 would take it for the end of the data.
                return self.refuse(line, record, "a line that is only \\. ends a COPY; quote it");
            }
            self.dates.observe(line, row);
            self.batch.data.extend_from_slice(row);
            self.batch.data.push(b'\n');
            self.batch.end_row(line);
            return Ok(());
        }
        if record.trim_ascii_start().is_empty() {
            return Ok(());
        }
        let before = self.batch.data.len();
        if let Err(bad) = json_row(record, &self.columns, &mut self.batch.data) {
            self.batch.data.truncate(before);
            return self.refuse(line, record, &bad.0);
        }
        self.dates.observe(line, &self.batch.data[before..]);
        self.batch.end_row(line);
        let (raw, ends) = self.batch.raw.get_or_insert_default();
        raw.extend_from_slice(record);
        ends.push(raw.len());
        Ok(())
    }

    fn refuse(&self, line: u64, row: &[u8], reason: &str) -> io::Result<()> {
        self.rejects.write(&Reject { line, sqlstate: "22P04", reason, row })?;
        if self.counters.rejected.fetch_add(1, Ordering::AcqRel) >= self.args.max_errors {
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

/// Reads what a CSV file begins with: its header, and the first row, which is left in `first`.
fn begin(
    args: &LoadArgs,
    columns: &[TableColumn],
    records: &mut Records<Buffered>,
    first: &mut Option<(u64, Vec<u8>)>,
) -> Result<Layout, String> {
    let mut next = |says: &dyn Fn(&[u8]) -> bool| loop {
        let mut record = Vec::new();
        match records.next(&mut record).map_err(|e| e.to_string())? {
            Some(line) if says(&record) => return Ok::<_, String>(Some((line, record))),
            Some(_) => {}
            None => return Ok(None),
        }
    };
    let mut delimiter = args.delimiter.map(|d| d as u8);
    let mut header = None;
    if !args.no_header {
        let is_text = |record: &[u8]| !record.trim_ascii_start().is_empty();
        header = next(&is_text)?;
        if let Some(named) = header.as_ref().and_then(|(_, record)| separator_line(record)) {
            delimiter = delimiter.or(Some(named));
            header = next(&is_text)?;
        }
        if header.is_none() {
            return Err("the file is empty; a header was expected".into());
        }
    }
    let given =
        Given { table: args.table.as_deref().unwrap_or_default(), delimiter, columns: &args.columns, null: &args.null };
    let mut layout = Layout::new(header.as_ref().map(|(_, record)| record.as_slice()), columns, &given)?;
    *first = next(&|record: &[u8]| layout.row(record).is_some())?;
    if let Some((_, row)) = first {
        let is_told = delimiter.is_some() || (header.is_some() && args.columns.is_empty());
        // Where bad rows are allowed, this may be one.
        if let Some(other) = layout.doubt(row).filter(|_| !is_told && args.max_errors == 0) {
            let n = layout.columns.len();
            return Err(format!(
                "the first row has no comma, and {n} columns are expected: is --delimiter '{other}' missing?"
            ));
        }
        layout.learn(row);
    }
    Ok(layout)
}
