//! Decodes `COPY … FROM STDIN` data into Arrow batches.
//!
//! Invariant: a record is decoded only once it is complete, so the result does not depend on message boundaries. At
//! most one incomplete record is buffered, bounded by [`MAX_RECORD`].

use super::builder::Builder;
use super::partitions::Partition;
use crate::params::utf8;
use arrow_array::{ArrayRef, BooleanArray, RecordBatch, RecordBatchOptions};
use arrow_schema::SchemaRef;
use atoll_model::{Error, ErrorKind, Result, Zone};
use atoll_ports::session::{CopyFormat, CopyInput, CopyOptions, ResultColumn};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Rows per batch. Large enough to amortize the per-batch overhead and to let the engine work in parallel.
const BATCH_ROWS: usize = 8192;
/// Bytes of input or decoded text after which a batch is closed early. Bounds memory use for wide rows.
const BATCH_BYTES: usize = 16 << 20;
/// Maximum length of a record, in bytes.
pub(super) const MAX_RECORD: usize = 256 << 20;
/// The number of bytes to scan for a line feed before treating carriage returns as line endings.
const LINE_ENDING_SCAN_BYTES: usize = 64 << 10;
/// Maximum number of input characters quoted in an error's context.
const MAX_EXCERPT_CHARS: usize = 100;

/// Maximum number of skipped rows that are reported individually.
const MAX_REPORTED_ROWS: usize = 1000;

/// An error and its location in the data, such as `COPY users, line 7, column age: "x"`.
#[derive(Debug)]
pub struct CopyError {
    /// The underlying error.
    pub error: Error,
    /// The location, formatted like PostgreSQL's CONTEXT field.
    pub context: String,
}

/// Decodes the data of one COPY into batches.
pub struct Decoder {
    options: CopyOptions,
    input: CopyInput,
    /// The builders on which a row is tried first, if invalid rows are skipped. Their contents are discarded.
    trial: Vec<Builder>,
    /// For each of the input's `defaulted_columns`, the rows of the batch that have the marker, up to the last one.
    markers: Vec<Vec<bool>>,
    skipped_rows: u64,
    notices: Vec<String>,
    table: String,
    /// The name of the file at a site, or empty for the client's data.
    file: String,
    pub(super) columns: Vec<ResultColumn>,
    /// The values of the columns that the file omits, by their position. `None` is NULL.
    pub(super) path_values: BTreeMap<usize, Option<Arc<str>>>,
    schema: SchemaRef,
    pub(super) builders: Vec<Builder>,
    pub(super) zone: Zone,
    /// Buffered start of an incomplete record.
    pub(super) carry: Vec<u8>,
    /// CSV quoting state at the end of `carry`.
    scan: CsvScan,
    /// The 1-based line number on which the current record starts.
    line: u64,
    pub(super) rows: usize,
    bytes: usize,
    /// The line terminator detected so far.
    line_ending: LineEnding,
    /// True if lines end with CR LF. Determined from the first line.
    crlf: Option<bool>,
    pub(super) skip_header: bool,
    /// Present while the header line is decoded for HEADER MATCH.
    header: Option<Header>,
    /// True once the end-of-data marker `\.` has been read. Further input is ignored.
    pub(super) ended: bool,
}

/// The fields of a header line.
#[derive(Default)]
struct Header {
    /// One field for each column. Further ones are only counted.
    names: Vec<Option<String>>,
    count: usize,
}

/// The line terminator: a line feed, unless the start of the data has carriage returns and no line feed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LineEnding {
    /// No line feed has been found yet. `cr` is true if a carriage return that could end a record has been found.
    Undetermined {
        cr: bool,
    },
    Lf,
    Cr,
}

#[derive(Clone, Copy, Default)]
struct CsvScan {
    quoted: bool,
    escaped: bool,
}

impl Decoder {
    /// Creates a decoder. `columns` is in input order, and `schema` is the schema of the output batches.
    ///
    /// # Errors
    /// 0A000 for a column type that tables cannot store.
    pub fn new(options: CopyOptions, table: String, columns: Vec<ResultColumn>, schema: SchemaRef) -> Result<Self> {
        let builders = columns.iter().map(|c| Builder::new(&c.ty)).collect();
        Ok(Decoder {
            skip_header: options.header || options.format == CopyFormat::Binary,
            options,
            input: CopyInput::default(),
            trial: Vec::new(),
            markers: Vec::new(),
            skipped_rows: 0,
            notices: Vec::new(),
            table,
            file: String::new(),
            columns,
            path_values: BTreeMap::new(),
            schema,
            builders,
            zone: Zone::UTC,
            carry: Vec::new(),
            scan: CsvScan::default(),
            line: 1,
            rows: 0,
            bytes: 0,
            line_ending: LineEnding::Undetermined { cr: false },
            crlf: None,
            header: None,
            ended: false,
        })
    }

    /// Sets the session time zone used to parse values. The default is UTC.
    #[must_use]
    pub fn with_time_zone(self, zone: Zone) -> Self {
        Decoder { zone, ..self }
    }

    /// Sets the options that only COPY FROM has.
    #[must_use]
    pub fn with_input(self, input: CopyInput) -> Self {
        Decoder { markers: vec![Vec::new(); input.defaulted_columns.len()], input, ..self }
    }

    /// Prepares for the data of a file. The previous file, if any, must have been finished.
    pub(super) fn start_file(&mut self, name: String) {
        (self.file, self.line, self.ended) = (name, 1, false);
        (self.line_ending, self.crlf) = (LineEnding::Undetermined { cr: false }, None);
        (self.carry, self.scan) = (Vec::new(), CsvScan::default());
        self.skip_header = self.options.header || self.options.format == CopyFormat::Binary;
        self.path_values.clear();
    }

    /// Takes a column's value from a folder in the file's path. A later folder overrides an earlier one.
    pub(super) fn add_partition(&mut self, Partition { key, value }: Partition) {
        let exact = self.columns.iter().position(|column| column.name == key);
        let similar = || self.columns.iter().position(|column| column.name.eq_ignore_ascii_case(&key));
        if let Some(position) = exact.or_else(similar) {
            self.path_values.insert(position, value);
            return;
        }
        let notice = format!("skipping partition key \"{key}\", which is not a column to copy");
        if self.input.reports_count && self.notices.len() < MAX_REPORTED_ROWS && !self.notices.contains(&notice) {
            self.notices.push(notice);
        }
    }

    /// Returns the messages about the rows and the partition keys that were skipped.
    pub fn into_notices(mut self) -> Vec<String> {
        if self.skipped_rows > 0 && self.input.reports_count {
            let rows = if self.skipped_rows == 1 { "row was" } else { "rows were" };
            self.notices.push(format!("{} {rows} skipped due to data type incompatibility", self.skipped_rows));
        }
        self.notices
    }

    /// Consumes input until a batch is full or the input is exhausted. Unconsumed bytes remain in `input`.
    ///
    /// # Errors
    /// 22P04 for malformed data, or the parse error of an invalid value.
    pub fn decode(&mut self, input: &mut &[u8]) -> Result<Option<RecordBatch>, CopyError> {
        if self.options.format == CopyFormat::Binary {
            return self.decode_binary(input);
        }
        while !input.is_empty() && !self.ended {
            if let LineEnding::Undetermined { .. } = self.line_ending {
                self.detect_line_ending(input)?;
                continue;
            }
            let Some(end) = self.record_end(input) else {
                if self.carry.len() + input.len() > MAX_RECORD {
                    let error =
                        Error::new(ErrorKind::ProgramLimit, format!("COPY row is longer than {MAX_RECORD} bytes"));
                    return Err(self.add_context(error, None, None));
                }
                self.carry.extend_from_slice(input);
                *input = &[];
                return Ok(None);
            };
            let (head, tail) = input.split_at(end + 1);
            *input = tail;
            if self.carry.is_empty() {
                self.decode_record(&head[..end])?;
            } else {
                let mut whole = std::mem::take(&mut self.carry);
                whole.extend_from_slice(&head[..end]);
                let done = self.decode_record(&whole);
                whole.clear();
                self.carry = whole;
                done?;
            }
            if self.is_full() {
                return self.finish_batch().map(Some);
            }
        }
        if self.ended {
            *input = &[];
        }
        Ok(None)
    }

    /// Returns true if the current batch has reached its row or byte limit.
    fn is_full(&self) -> bool {
        self.rows >= BATCH_ROWS || self.bytes.max(self.builders.iter().map(Builder::text_bytes).sum()) >= BATCH_BYTES
    }

    /// Counts a row of `bytes` bytes. Returns true if the batch is now full.
    pub(super) fn count_row(&mut self, bytes: usize) -> bool {
        self.line += 1;
        self.rows += 1;
        self.bytes += bytes;
        self.is_full()
    }

    /// Ends the input and returns the remaining rows, if any. The last record does not need a trailing newline.
    ///
    /// # Errors
    /// See [`Decoder::decode`].
    pub fn finish(&mut self) -> Result<Option<RecordBatch>, CopyError> {
        if self.options.format == CopyFormat::Binary {
            return self.finish_binary();
        }
        if let LineEnding::Undetermined { cr } = self.line_ending {
            self.resolve_line_ending(cr)?;
        }
        if !self.ended && !self.carry.is_empty() {
            if self.scan.quoted {
                let error = Error::new(ErrorKind::BadCopyFormat, "unterminated CSV quoted field");
                return Err(self.add_context(error, None, None));
            }
            let last = std::mem::take(&mut self.carry);
            self.decode_record(&last)?;
        }
        if self.skip_header && self.input.matches_header {
            self.check_header(b"")?;
        }
        self.ended = true;
        if self.rows == 0 { Ok(None) } else { self.finish_batch().map(Some) }
    }

    /// Buffers input until the line terminator is determined. The result does not depend on how the input is chunked.
    fn detect_line_ending(&mut self, input: &mut &[u8]) -> Result<(), CopyError> {
        let LineEnding::Undetermined { cr } = self.line_ending else {
            return Ok(());
        };
        let (head, tail) = input.split_at(input.len().min(LINE_ENDING_SCAN_BYTES - self.carry.len()));
        let before = self.scan;
        if self.record_end(head).is_some() {
            // Restore the scan state, because the caller scans this input again.
            self.scan = before;
            self.line_ending = LineEnding::Lf;
            return Ok(());
        }
        let cr = cr || self.find_terminator(b'\r', before, head).0.is_some();
        self.carry.extend_from_slice(head);
        *input = tail;
        self.line_ending = LineEnding::Undetermined { cr };
        if self.carry.len() == LINE_ENDING_SCAN_BYTES { self.resolve_line_ending(cr) } else { Ok(()) }
    }

    /// Chooses the line terminator when no line feed was found. If `cr` is true, also decodes the complete buffered
    /// records.
    fn resolve_line_ending(&mut self, cr: bool) -> Result<(), CopyError> {
        self.line_ending = if cr { LineEnding::Cr } else { LineEnding::Lf };
        if !cr {
            return Ok(());
        }
        self.scan = CsvScan::default();
        let buffered = std::mem::take(&mut self.carry);
        let mut rest = buffered.as_slice();
        while let Some(end) = self.record_end(rest).filter(|_| !self.ended) {
            self.decode_record(&rest[..end])?;
            rest = &rest[end + 1..];
        }
        self.carry = rest.to_vec();
        Ok(())
    }

    /// Returns the offset in `input` of the newline that ends the current record, and updates the scan state.
    fn record_end(&mut self, input: &[u8]) -> Option<usize> {
        let newline = if self.line_ending == LineEnding::Cr { b'\r' } else { b'\n' };
        let (end, scan) = self.find_terminator(newline, self.scan, input);
        self.scan = scan;
        end
    }

    /// Returns the offset of the first `newline` byte that is neither quoted nor escaped, and the resulting scan state.
    fn find_terminator(&self, newline: u8, mut state: CsvScan, input: &[u8]) -> (Option<usize>, CsvScan) {
        match self.options.format {
            // The rows of a Parquet file arrive as text.
            CopyFormat::Text | CopyFormat::Parquet => {
                for offset in memchr::memchr_iter(newline, input) {
                    let mut backslashes = input[..offset].iter().rev().take_while(|b| **b == b'\\').count();
                    if backslashes == offset {
                        backslashes += self.carry.iter().rev().take_while(|b| **b == b'\\').count();
                    }
                    // An odd number of backslashes escapes the newline.
                    if backslashes % 2 == 0 {
                        return (Some(offset), state);
                    }
                }
                (None, state)
            }
            CopyFormat::Csv => {
                let quote = self.options.quote;
                let escape = self.options.escape;
                let mut from = 0;
                while let Some(offset) = memchr::memchr3(newline, quote, escape, &input[from..]).map(|i| i + from) {
                    if state.escaped && offset > from {
                        state.escaped = false;
                    }
                    let byte = input[offset];
                    from = offset + 1;
                    if state.escaped {
                        state.escaped = false;
                    } else if state.quoted && byte == escape && escape != quote {
                        state.escaped = true;
                    } else if byte == quote {
                        state.quoted = !state.quoted;
                    } else if byte == newline && !state.quoted {
                        return (Some(offset), CsvScan::default());
                    }
                }
                if from < input.len() {
                    state.escaped = false;
                }
                (None, state)
            }
            // The binary format has no lines. See `decode_binary`.
            CopyFormat::Binary => (None, state),
        }
    }

    /// Decodes one complete record, which is passed without its newline.
    fn decode_record(&mut self, record: &[u8]) -> Result<(), CopyError> {
        let crlf = *self.crlf.get_or_insert(record.last() == Some(&b'\r'));
        let body = match record {
            [rest @ .., b'\r'] if crlf => rest,
            all => all,
        };
        let newline = if self.line_ending == LineEnding::Cr { b'\r' } else { b'\n' };
        let newlines = 1 + memchr::memchr_iter(newline, body).count() as u64;
        if self.line == 1 && is_utf16(body) {
            let error = Error::new(ErrorKind::InvalidEncoding, "COPY data must be encoded in UTF-8, not UTF-16");
            let hint = "Save the file as UTF-8, or convert it with iconv -f UTF-16 -t UTF-8.";
            return Err(self.add_context(error.hint(hint), None, None));
        }
        if self.line == 1 && !self.path_values.is_empty() && self.has_all_columns(body)? {
            self.path_values.clear();
        }
        if std::mem::take(&mut self.skip_header) {
            if self.input.matches_header {
                self.check_header(body)?;
            }
            self.line += newlines;
            return Ok(());
        }
        if body == b"\\." {
            self.ended = true;
            return Ok(());
        }
        self.check_line_ending(body)?;
        let text = utf8(body).map_err(|e| self.add_context(e, None, None))?;
        if memchr::memchr(0, body).is_some() {
            let error = Error::new(ErrorKind::InvalidEncoding, "invalid byte sequence for encoding \"UTF8\": 0x00");
            return Err(self.add_context(error, None, None));
        }
        if self.input.reject_limit == 0 || self.try_fields(text)? {
            self.decode_fields(text)?;
            self.rows += 1;
            self.bytes += body.len();
        }
        self.line += newlines;
        Ok(())
    }

    /// Returns true if the first line of a text or CSV file has a field for each column, so that none is in the path.
    fn has_all_columns(&mut self, body: &[u8]) -> Result<bool, CopyError> {
        if self.options.format == CopyFormat::Parquet {
            return Ok(false);
        }
        let line = utf8(body).map_err(|e| self.add_context(e, None, None))?;
        Ok(self.split_header(line)?.count == self.columns.len())
    }

    fn split_header(&mut self, line: &str) -> Result<Header, CopyError> {
        use std::mem::take;
        self.header = Some(Header { names: vec![None; self.columns.len()], count: 0 });
        // Without columns and their options, every field goes to the header.
        let saved = (take(&mut self.columns), take(&mut self.builders), take(&mut self.input));
        let path_values = take(&mut self.path_values);
        let decoded = self.decode_fields(line);
        (self.columns, self.builders, self.input) = saved;
        self.path_values = path_values;
        let header = self.header.take().unwrap_or_default();
        decoded.map(|()| header)
    }

    /// Checks that the header line names the columns of the file.
    fn check_header(&mut self, body: &[u8]) -> Result<(), CopyError> {
        let line = utf8(body).map_err(|e| self.add_context(e, None, None))?;
        let Header { names, count } = self.split_header(line)?;
        let own = self.columns.iter().enumerate().filter(|(position, _)| !self.path_values.contains_key(position));
        let columns: Vec<&ResultColumn> = own.map(|(_, column)| column).collect();
        let differs = |index: &usize| names[*index].as_ref() != Some(&columns[*index].name);
        let message = if count != columns.len() {
            format!("wrong number of fields in header line: got {count}, expected {}", columns.len())
        } else if let Some(index) = (0..count).find(differs) {
            let found = match &names[index] {
                Some(name) => format!("\"{name}\""),
                None => format!("null value (\"{}\")", self.options.null),
            };
            let expected = &columns[index].name;
            format!("column name mismatch in header line field {}: got {found}, expected \"{expected}\"", index + 1)
        } else {
            return Ok(());
        };
        Err(self.add_context(Error::new(ErrorKind::BadCopyFormat, message), None, Some(line)))
    }

    fn decode_fields(&mut self, line: &str) -> Result<(), CopyError> {
        if self.options.format == CopyFormat::Csv {
            self.decode_csv_fields(line)
        } else {
            self.decode_text_fields(line)
        }
    }

    /// Returns false if a row must be skipped. A builder cannot take back the values that precede an invalid one.
    fn try_fields(&mut self, line: &str) -> Result<bool, CopyError> {
        if self.trial.is_empty() || self.rows == 0 {
            self.trial = self.columns.iter().map(|column| Builder::new(&column.ty)).collect();
        }
        std::mem::swap(&mut self.builders, &mut self.trial);
        let decoded = self.decode_fields(line);
        std::mem::swap(&mut self.builders, &mut self.trial);
        let Err(failure) = decoded else { return Ok(true) };
        self.trial.clear();
        for markers in &mut self.markers {
            markers.truncate(self.rows);
        }
        let kind = failure.error.kind();
        let limit = self.input.reject_limit;
        if !kind.sqlstate().starts_with("22") || matches!(kind, ErrorKind::BadCopyFormat | ErrorKind::InvalidEncoding) {
            return Err(failure);
        }
        if self.skipped_rows == limit {
            let message = format!("skipped more than REJECT_LIMIT ({limit}) rows due to data type incompatibility");
            return Err(CopyError { error: Error::new(ErrorKind::InvalidText, message), ..failure });
        }
        self.skipped_rows += 1;
        if self.input.reports_rows && self.notices.len() < MAX_REPORTED_ROWS {
            self.notices.push(format!("skipping row due to data type incompatibility at {}", failure.context));
        }
        Ok(false)
    }

    /// Returns true if a raw field is the default marker, and records that for the current row.
    #[inline]
    fn mark_default(&mut self, column: usize, field: &str, line: &str) -> Result<bool, CopyError> {
        if self.input.default_marker.as_deref() != Some(field) || column >= self.columns.len() {
            return Ok(false);
        }
        let Ok(index) = self.input.defaulted_columns.binary_search(&column) else {
            let error = Error::new(ErrorKind::BadCopyFormat, "unexpected default marker in COPY data")
                .detail(format!("Column \"{}\" has no default value.", self.columns[column].name));
            return Err(self.add_context(error, None, Some(line)));
        };
        self.markers[index].resize(self.rows, false);
        self.markers[index].push(true);
        Ok(true)
    }

    /// Returns a CSV field, unless it stands for NULL.
    fn csv_value<'f>(&self, column: usize, field: &'f str, is_quoted: bool) -> Option<&'f str> {
        let CopyInput { force_null, force_not_null, .. } = &self.input;
        let is_null = field == self.options.null
            && if is_quoted { force_null.contains(&column) } else { !force_not_null.contains(&column) };
        (!is_null).then_some(field)
    }

    /// Rejects a line ending that differs from the first line's, because it would become part of a value.
    fn check_line_ending(&self, body: &[u8]) -> Result<(), CopyError> {
        let csv = self.options.format == CopyFormat::Csv;
        let (name, escape) = match (self.line_ending, body) {
            (LineEnding::Cr, _) if self.find_terminator(b'\n', CsvScan::default(), body).0.is_some() => {
                ("newline", "\\n")
            }
            // A CSV record ends outside quotes, so its final carriage return is unquoted. In text format, an odd number
            // of backslashes escapes the carriage return.
            (LineEnding::Lf, [rest @ .., b'\r'])
                if csv || rest.iter().rev().take_while(|b| **b == b'\\').count().is_multiple_of(2) =>
            {
                ("carriage return", "\\r")
            }
            _ => return Ok(()),
        };
        let (quoting, hint) = if csv {
            ("unquoted", format!("Use quoted CSV field to represent {name}."))
        } else {
            ("literal", format!("Use \"{escape}\" to represent {name}."))
        };
        let error = Error::new(ErrorKind::BadCopyFormat, format!("{quoting} {name} found in data")).hint(hint);
        Err(self.add_context(error, None, None))
    }

    fn decode_text_fields(&mut self, line: &str) -> Result<(), CopyError> {
        let delimiter = self.options.delimiter;
        let mut column = self.push_path_values(0, line)?;
        // The line is empty if all columns come from the path.
        let mut rest = (column == 0 || column < self.columns.len() || !line.is_empty()).then_some(line);
        while let Some(from) = rest {
            let bytes = from.as_bytes();
            let mut escaped = false;
            let mut end = 0;
            let end = loop {
                match memchr::memchr2(delimiter, b'\\', &bytes[end..]).map(|i| i + end) {
                    None => break None,
                    Some(offset) if bytes[offset] == delimiter => break Some(offset),
                    Some(offset) => {
                        escaped = true;
                        // The character after a backslash is data; it may be the delimiter.
                        end = offset + 2;
                        if end >= bytes.len() {
                            break None;
                        }
                    }
                }
            };
            let (field, next) = match end {
                Some(offset) => (&from[..offset], Some(&from[offset + 1..])),
                None => (from, None),
            };
            rest = next;
            let value = if field == self.options.null || self.mark_default(column, field, line)? {
                None
            } else if escaped {
                Some(unescape(field).map_err(|e| self.add_context(e, None, Some(line)))?)
            } else {
                Some(Cow::Borrowed(field))
            };
            self.push(column, value.as_deref(), line)?;
            column = self.push_path_values(column + 1, line)?;
        }
        self.check_row_complete(column, line)
    }

    fn decode_csv_fields(&mut self, line: &str) -> Result<(), CopyError> {
        let delimiter = self.options.delimiter;
        let quote = self.options.quote;
        let escape = self.options.escape;
        let bytes = line.as_bytes();
        let mut column = self.push_path_values(0, line)?;
        let mut from = 0;
        loop {
            let next;
            let end = memchr::memchr2(delimiter, quote, &bytes[from..]).map(|i| i + from);
            if end.is_none_or(|end| bytes[end] != quote) {
                let field = &line[from..end.unwrap_or(bytes.len())];
                let is_default = self.mark_default(column, field, line)?;
                let value = if is_default { None } else { self.csv_value(column, field, false) };
                self.push(column, value, line)?;
                next = end;
            } else if end == Some(from)
                && let Some(close) = memchr::memchr2(quote, escape, &bytes[from + 1..]).map(|i| i + from + 1)
                && bytes[close] == quote
                && bytes.get(close + 1).is_none_or(|after| *after == delimiter && delimiter != quote)
            {
                // The whole field is quoted and has no escapes, so it needs no copy.
                let value = self.csv_value(column, &line[from + 1..close], true);
                self.push(column, value, line)?;
                next = Some(close + 1).filter(|after| *after < bytes.len());
            } else {
                let mut field = Vec::new();
                let mut quoted = false;
                let mut any_quotes = false;
                let mut offset = from;
                let end = loop {
                    let Some(&b) = bytes.get(offset) else { break None };
                    offset += 1;
                    if quoted && b == escape && bytes.get(offset).is_some_and(|n| *n == quote || *n == escape) {
                        field.push(bytes[offset]);
                        offset += 1;
                    } else if b == quote {
                        quoted = !quoted;
                        any_quotes = true;
                    } else if b == delimiter && !quoted {
                        break Some(offset - 1);
                    } else {
                        field.push(b);
                    }
                };
                if quoted {
                    let error = Error::new(ErrorKind::BadCopyFormat, "unterminated CSV quoted field");
                    return Err(self.add_context(error, None, Some(line)));
                }
                // The field is still valid UTF-8, because only ASCII bytes were removed.
                let field = utf8(&field).map_err(|e| self.add_context(e, None, Some(line)))?;
                let value = self.csv_value(column, field, any_quotes);
                self.push(column, value, line)?;
                next = end;
            }
            column = self.push_path_values(column + 1, line)?;
            match next {
                Some(offset) => from = offset + 1,
                None => return self.check_row_complete(column, line),
            }
        }
    }

    /// Fills the consecutive columns from `column` on that come from the path. Returns the column of the next field.
    #[inline]
    fn push_path_values(&mut self, mut column: usize, line: &str) -> Result<usize, CopyError> {
        while !self.path_values.is_empty()
            && let Some(value) = self.path_values.get(&column).cloned()
        {
            self.push(column, value.as_deref(), line)?;
            column += 1;
        }
        Ok(column)
    }

    #[inline]
    fn push(&mut self, column: usize, value: Option<&str>, line: &str) -> Result<(), CopyError> {
        let Some(builder) = self.builders.get_mut(column) else { return self.push_without_column(value, line) };
        match value {
            None => self.push_null(column, Some(line)),
            Some(text) => {
                let ResultColumn { ty, codec, .. } = &self.columns[column];
                let pushed = match codec {
                    Some(codec) => codec.to_stored(text, ty, &self.zone).and_then(|value| builder.push_value(value)),
                    None => builder.push_text(text, &self.zone),
                };
                pushed.map_err(|e| self.add_context(e, Some(column), Some(text)))
            }
        }
    }

    /// Handles a field that no column takes, which is an error outside the header.
    #[cold]
    fn push_without_column(&mut self, value: Option<&str>, line: &str) -> Result<(), CopyError> {
        let Some(header) = &mut self.header else {
            let error = Error::new(ErrorKind::BadCopyFormat, "extra data after last expected column");
            return Err(self.add_context(error, None, Some(line)));
        };
        if let Some(name) = header.names.get_mut(header.count) {
            *name = value.map(str::to_owned);
        }
        header.count += 1;
        Ok(())
    }

    /// Appends NULL to `column`, which must be a valid index. Fails if the column is NOT NULL.
    pub(super) fn push_null(&mut self, column: usize, line: Option<&str>) -> Result<(), CopyError> {
        if !self.schema.field(column).is_nullable() {
            let name = &self.columns[column].name;
            let message =
                format!("null value in column \"{name}\" of relation \"{}\" violates not-null constraint", self.table);
            let error = Error::new(ErrorKind::NotNullViolation, message).table(self.table.clone());
            return Err(self.add_context(error, None, line));
        }
        self.builders[column].push_null();
        Ok(())
    }

    fn check_row_complete(&self, columns: usize, line: &str) -> Result<(), CopyError> {
        match self.columns.get(columns) {
            None => Ok(()),
            Some(missing) => {
                let message = format!("missing data for column \"{}\"", missing.name);
                Err(self.add_context(Error::new(ErrorKind::BadCopyFormat, message), None, Some(line)))
            }
        }
    }

    /// Returns the current table and line as an error context, for errors raised after decoding.
    pub fn context(&self) -> String {
        let unit = if self.options.format == CopyFormat::Parquet { "row" } else { "line" };
        let file = if self.file.is_empty() { String::new() } else { format!(", file \"{}\"", self.file) };
        format!("COPY {}{file}, {unit} {}", self.table, self.line)
    }

    pub(super) fn add_context(&self, mut error: Error, column: Option<usize>, text: Option<&str>) -> CopyError {
        if self.line == 1 && text.is_some_and(|t| t.starts_with('\u{feff}')) {
            error = error.hint("The data begins with a byte order mark. Save the file without it.");
        }
        let mut context = self.context();
        if let Some(column) = column.and_then(|i| self.columns.get(i)) {
            context.push_str(&format!(", column {}", column.name));
        }
        if let Some(text) = text {
            let truncate_at = text.char_indices().nth(MAX_EXCERPT_CHARS).map(|(end, _)| end);
            context.push_str(&format!(
                ": \"{}{}\"",
                &text[..truncate_at.unwrap_or(text.len())],
                if truncate_at.is_some() { "..." } else { "" }
            ));
        }
        CopyError { error, context }
    }

    /// Finishes the current batch and returns it.
    pub(super) fn finish_batch(&mut self) -> Result<RecordBatch, CopyError> {
        let rows = std::mem::take(&mut self.rows);
        self.bytes = 0;
        let mut arrays: Vec<ArrayRef> = self.builders.iter_mut().map(Builder::finish).collect();
        for markers in &mut self.markers {
            markers.resize(rows, false);
            arrays.push(Arc::new(BooleanArray::from(std::mem::take(markers))));
        }
        let cast_arrays = arrays.into_iter().zip(self.schema.fields()).map(|(array, field)| {
            if array.data_type() == field.data_type() { Ok(array) } else { arrow_cast::cast(&array, field.data_type()) }
        });
        cast_arrays
            .collect::<Result<Vec<_>, _>>()
            .and_then(|arrays| {
                let options = RecordBatchOptions::new().with_row_count(Some(rows));
                RecordBatch::try_new_with_options(self.schema.clone(), arrays, &options)
            })
            .map_err(|e| {
                self.add_context(Error::internal(format!("could not build a record batch for COPY: {e}")), None, None)
            })
    }
}

/// Returns true if the first line looks like UTF-16: it has a byte order mark, or every second byte is zero. Valid COPY
/// text contains no zero bytes.
fn is_utf16(line: &[u8]) -> bool {
    let zeros = |from: usize| line.len() > 1 && line.iter().skip(from).step_by(2).all(|b| *b == 0);
    let has_bom = line.starts_with(&[0xff, 0xfe]) || line.starts_with(&[0xfe, 0xff]);
    has_bom || zeros(0) || (zeros(1) && line.len().is_multiple_of(2))
}

/// Resolves the backslash escapes in a text-format field.
fn unescape(field: &str) -> Result<Cow<'static, str>> {
    let bytes = field.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut offset = 0;
    while let Some(&b) = bytes.get(offset) {
        offset += 1;
        if b != b'\\' {
            out.push(b);
            continue;
        }
        let Some(&c) = bytes.get(offset) else {
            out.push(b'\\');
            break;
        };
        offset += 1;
        let digits = |radix: u32, from: usize, max_digits: usize| {
            bytes[from..].iter().take(max_digits).take_while(|d| (**d as char).is_digit(radix)).count()
        };
        out.push(match c {
            b'b' => 8,
            b'f' => 12,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'v' => 11,
            b'0'..=b'7' => {
                let count = digits(8, offset, 2);
                let code =
                    bytes[offset..offset + count].iter().fold(u32::from(c - b'0'), |n, d| n * 8 + u32::from(d - b'0'));
                offset += count;
                // Three octal digits can exceed a byte. As in PostgreSQL, keep the low eight bits.
                (code & 0xff) as u8
            }
            b'x' => match digits(16, offset, 2) {
                0 => b'x',
                count => {
                    let code = bytes[offset..offset + count]
                        .iter()
                        .filter_map(|d| (*d as char).to_digit(16))
                        .fold(0, |n, d| n * 16 + d);
                    offset += count;
                    code as u8
                }
            },
            // Any other escaped character stands for itself. Later iterations copy the rest of a multi-byte character.
            other => other,
        });
    }
    let text = utf8(&out)?;
    atoll_model::text::check_text(text)?;
    Ok(Cow::Owned(text.to_string()))
}
