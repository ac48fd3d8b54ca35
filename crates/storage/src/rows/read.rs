//! Point lookups, and range scans over the primary key or an index.
//!
//! Invariant: a scan reads rows and index entries from the same immutable view, so every entry points to an existing
//! row. A dangling entry indicates corruption.

use super::batch::{BatchBuilder, FIRST_ROWS, GROWTH, max_bytes};
use super::codec::TableCodec;
use super::collated::CollatedScan;
use super::entry::EntryDecoder;
use super::large::{LargeValues, SplitRow, inline_part};
use super::row::{RowReader, corrupt, encode_row};
use super::terms::TermScan;
use super::write::KEY_PREFIX_LEN;
use crate::kv::{KeySpan, Lookups, PREFETCH_KEYS, Scan, Space, StoredValue, Txn, View};
use arrow_array::RecordBatch;
use atoll_model::term_search::TermSearch;
use atoll_model::{Column, ColumnMask, Error, Result, Row, SqlType, Value, effort, probes};
use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

/// The size from which the effort of reading a row depends on the columns that are read.
const LARGE_ROW_BYTES: usize = 4 << 10;

/// The number of bytes of other columns that count like one byte that is copied.
const SKIPPED_BYTES_PER_COPIED: usize = 1024;

/// The rows and columns to read from a fragment.
#[derive(Clone, Debug)]
pub struct ScanPlan {
    /// Positions of the columns to return. If empty, only row counts are returned.
    pub columns: Vec<usize>,
    /// The index to scan, or 0 for the primary key.
    pub index: u16,
    /// Lower bound, as values for the leading columns of the index. For an index with terms, it can be a
    /// [`TermSearch`] instead.
    pub lower: Bound<Vec<Value>>,
    /// Upper bound.
    pub upper: Bound<Vec<Value>>,
    /// True to scan in descending order.
    pub reverse: bool,
    /// Maximum number of rows to return.
    pub limit: Option<usize>,
    /// Rows per batch.
    pub batch_size: usize,
}

impl ScanPlan {
    fn max_batch_rows(&self) -> usize {
        self.batch_size.min(self.limit.unwrap_or(usize::MAX)).clamp(1, 1 << 20)
    }

    /// Returns the values of the leading columns, if the range consists of the keys that start with them.
    fn fixed_values(&self) -> Option<&[Value]> {
        match (&self.lower, &self.upper) {
            (Bound::Included(lower), Bound::Included(upper)) if lower == upper => Some(lower.as_slice()),
            _ => None,
        }
    }
}

/// The keys and values of a range.
#[allow(clippy::large_enum_variant, reason = "most scans are bytewise, and need no allocation")]
enum Entries {
    Bytewise(Scan),
    Collated(Box<CollatedScan>),
    /// This yields rows instead of index entries.
    Terms(Box<TermScan>),
}

impl Entries {
    #[inline]
    fn next_entry(&mut self) -> Result<Option<(fjall::Slice, StoredValue)>> {
        match self {
            Entries::Bytewise(scan) => scan.next().transpose(),
            Entries::Collated(scan) => scan.next_entry(),
            Entries::Terms(scan) => scan.next_row(),
        }
    }
}

/// The encoded rows of a range.
struct StoredRows {
    codec: Arc<TableCodec>,
    fragment: u32,
    /// The lookups of the rows behind index entries, and the position of the index.
    rows: Option<(Lookups, usize)>,
    /// `None` if the range is one primary key.
    scan: Option<Entries>,
    /// The row with that key, until it is returned.
    only_row: Option<Result<StoredValue>>,
    /// The keys of the next rows, whose index entries have been read ahead.
    ahead: VecDeque<Vec<u8>>,
    /// The number of entries that may still be read.
    remaining: usize,
}

/// Batches decoded from stored rows.
pub struct RowBatches {
    source: StoredRows,
    builder: BatchBuilder,
    /// Present if the values are taken from the keys of an index, with the type of each column.
    entries: Option<(EntryDecoder, Vec<SqlType>)>,
    /// Present if a requested column can have large values.
    values: Option<LargeValues>,
    /// Present if a requested column is [derived](super::derived).
    deriving: Option<WholeRows>,
}

/// What a scan needs to decode whole rows, and to select its columns from them.
struct WholeRows {
    view: View,
    positions: Vec<usize>,
    types: Vec<SqlType>,
}

/// Lists of rows decoded from stored rows. They have the sizes and values of [`RowBatches`].
pub struct DecodedRows {
    source: StoredRows,
    /// The position of each column, and its value in the rows that predate it.
    columns: Vec<(usize, Value)>,
    missing_bytes: usize,
    /// Present if the keys of the index have all these columns. The rows are then not looked up.
    entries: Option<EntryDecoder>,
    /// Present if a requested column can have large values.
    values: Option<LargeValues>,
    needed: ColumnMask,
    /// The row limits of the next list and of all lists.
    row_limit: usize,
    max_rows: usize,
}

impl TableCodec {
    /// Returns the row with primary key `key` in the transaction's view. Large values at positions outside `needed` may
    /// be left [unread](atoll_model::UnreadValue).
    ///
    /// # Errors
    /// Returns `DataCorrupted` or `Io` if the read fails.
    pub fn get(
        &self,
        txn: &Txn,
        space: &Arc<Space>,
        fragment: u32,
        key: &[Value],
        needed: ColumnMask,
    ) -> Result<Option<Row>> {
        self.get_projected(txn, space, fragment, key, needed, ColumnMask::ALL)
    }

    /// Like [`TableCodec::get`], but may return NULL at the positions outside `projection` instead of decoding them.
    ///
    /// # Errors
    /// As [`TableCodec::get`].
    pub fn get_projected(
        &self,
        txn: &Txn,
        space: &Arc<Space>,
        fragment: u32,
        key: &[Value],
        needed: ColumnMask,
        projection: ColumnMask,
    ) -> Result<Option<Row>> {
        match txn.get(space, &self.row_key(fragment, key)?)? {
            None => self.check_key_coding(|| txn.view(space), fragment, 0, key).map(|()| None),
            Some(stored) if is_whole(&stored) => {
                count_row(&stored);
                self.decode_columns(stored.payload(), projection).map(Some)
            }
            found => self.read_row(found, needed, || txn.view(space)),
        }
    }

    /// Like [`TableCodec::get_projected`], in a view.
    ///
    /// # Errors
    /// As [`TableCodec::get`].
    pub fn get_in_view(
        &self,
        view: &View,
        fragment: u32,
        key: &[Value],
        needed: ColumnMask,
        projection: ColumnMask,
    ) -> Result<Option<Row>> {
        let Some(stored) = view.get(&self.row_key(fragment, key)?)? else {
            return self.check_key_coding(|| view.clone(), fragment, 0, key).map(|()| None);
        };
        count_row(&stored);
        if is_whole(&stored) {
            return self.decode_columns(stored.payload(), projection).map(Some);
        }
        self.decode_in(view, stored.payload(), needed).map(Some)
    }

    /// Decodes the column at a position from any row of a view.
    pub(crate) fn read_column(&self, view: &View, payload: &[u8], position: usize) -> Result<Value> {
        let column = self.table.columns.get(position).ok_or_else(|| {
            Error::internal(format!("table {} has no column at position {position}", self.table.name))
        })?;
        if self.is_derived(position) {
            return self.decode_in(view, payload, ColumnMask::NONE).map(|mut row| row.swap_remove(position));
        }
        let read = || {
            let mut inline = payload;
            if let Some(row) = SplitRow::of(payload)? {
                if let Some(value) = self.large_value(&mut LargeValues::new(view), row, position, ColumnMask::ALL)? {
                    return Ok(value);
                }
                inline = row.inline;
            }
            RowReader::new(inline)?.value(column.id.0, &column.ty, &missing_value(column)?)
        };
        read().map_err(|error| self.with_table_name(error))
    }

    /// Decodes the result of a lookup without a view, and counts it as read. A split row is read again in `view`,
    /// because it may have changed since.
    #[inline]
    pub(super) fn read_row(
        &self,
        found: Option<StoredValue>,
        needed: ColumnMask,
        view: impl FnOnce() -> View,
    ) -> Result<Option<Row>> {
        let Some(stored) = found else { return Ok(None) };
        count_row(&stored);
        let Some(row) = SplitRow::of(stored.payload())? else { return self.decode(stored.payload()).map(Some) };
        let view = view();
        view.get(row.key)?.map(|stored| self.decode_in(&view, stored.payload(), needed)).transpose()
    }

    fn large_values(&self, view: &View, columns: &[usize]) -> Option<LargeValues> {
        let has_large = self.large.iter().any(|position| columns.contains(position));
        // The inputs of a derived column can be large too.
        (has_large || self.derives_any(columns)).then(|| LargeValues::new(view))
    }

    fn batches(&self, view: &View, source: StoredRows, builder: BatchBuilder, columns: &[usize]) -> RowBatches {
        let deriving = self.derives_any(columns).then(|| WholeRows {
            view: view.clone(),
            positions: columns.to_vec(),
            types: columns.iter().map(|position| self.slots[*position].1.clone()).collect(),
        });
        RowBatches { source, builder, entries: None, values: self.large_values(view, columns), deriving }
    }

    /// Scans rows in the transaction's current view and returns them as batches.
    ///
    /// # Errors
    /// Returns `DatatypeMismatch` if a bound does not match the column types.
    pub fn scan(self: &Arc<Self>, txn: &Txn, space: &Arc<Space>, fragment: u32, plan: &ScanPlan) -> Result<RowBatches> {
        self.scan_view(&txn.view(space), fragment, plan)
    }

    /// Like [`TableCodec::scan`], in a view.
    ///
    /// # Errors
    /// As [`TableCodec::scan`].
    pub fn scan_view(self: &Arc<Self>, view: &View, fragment: u32, plan: &ScanPlan) -> Result<RowBatches> {
        let builder = BatchBuilder::new(self, &plan.columns, plan.max_batch_rows())?;
        Ok(self.batches(view, self.stored_rows(view, fragment, plan, false)?, builder, &plan.columns))
    }

    /// Like [`TableCodec::scan_view`], but looks up no rows if the keys of the index have all the columns.
    pub(crate) fn scan_for_query(self: &Arc<Self>, view: &View, fragment: u32, plan: &ScanPlan) -> Result<RowBatches> {
        let mut batches = self.scan_view(view, fragment, plan)?;
        if let Some(decoder) = batches.source.entry_decoder(&plan.columns) {
            let types = plan.columns.iter().map(|position| self.table.columns[*position].ty.clone()).collect();
            batches.entries = Some((decoder, types));
        }
        Ok(batches)
    }

    /// Scans rows in a view and returns them as values.
    ///
    /// # Errors
    /// As [`TableCodec::scan`].
    pub fn scan_rows(self: &Arc<Self>, view: &View, fragment: u32, plan: &ScanPlan) -> Result<DecodedRows> {
        self.decoded_rows(view, plan, self.stored_rows(view, fragment, plan, true)?)
    }

    /// Like [`TableCodec::scan_rows`] for each of these lower and upper bounds, which replace those of the plan. Returns
    /// `None` unless they can be read in one pass.
    ///
    /// # Errors
    /// As [`TableCodec::scan`].
    pub fn scan_ranges<'r>(
        self: &Arc<Self>,
        view: &View,
        fragment: u32,
        plan: &ScanPlan,
        ranges: impl Iterator<Item = [&'r Bound<Vec<Value>>; 2]>,
    ) -> Result<Option<DecodedRows>> {
        let index = self.indexes.iter().find(|index| index.id == plan.index);
        if plan.reverse || !view.is_plain() || index.is_some_and(|index| index.is_collated() || index.terms.is_some()) {
            return Ok(None);
        }
        let mut spans = Vec::with_capacity(ranges.size_hint().0);
        for [lower, upper] in ranges {
            // The row cache and the Bloom filters find a whole key faster.
            let is_whole_key = matches!(lower, Bound::Included(values) if values.len() == self.key.len());
            if plan.index == 0 && is_whole_key && lower == upper {
                return Ok(None);
            }
            self.check_bounds(view, fragment, plan.index, [lower, upper])?;
            let (Bound::Included(lower), Bound::Excluded(upper)) = self.range(fragment, plan.index, lower, upper)?
            else {
                return Ok(None);
            };
            spans.push(KeySpan { lower, upper });
        }
        let Some(scan) = view.scan_spans(spans) else { return Ok(None) };
        let source = self.rows_of_entries(view, fragment, plan, Some(Entries::Bytewise(scan)));
        self.decoded_rows(view, plan, source).map(Some)
    }

    fn decoded_rows(&self, view: &View, plan: &ScanPlan, source: StoredRows) -> Result<DecodedRows> {
        let mut columns = Vec::with_capacity(plan.columns.len());
        for position in &plan.columns {
            let column = self.table.columns.get(*position).ok_or_else(|| {
                Error::internal(format!("table {} has no column at position {position}", self.table.name))
            })?;
            columns.push((*position, missing_value(column)?));
        }
        let max_rows = plan.max_batch_rows();
        let entries = source.entry_decoder(&plan.columns);
        let values = self.large_values(view, &plan.columns);
        let row_limit = max_rows.min(probes::threshold("rows: rows in the first batch of a scan", 1, FIRST_ROWS));
        let missing_bytes = self.missing_bytes(&plan.columns);
        Ok(DecodedRows {
            source,
            columns,
            missing_bytes,
            entries,
            values,
            needed: ColumnMask::ALL,
            row_limit,
            max_rows,
        })
    }

    fn stored_rows(
        self: &Arc<Self>,
        view: &View,
        fragment: u32,
        plan: &ScanPlan,
        is_likely_short: bool,
    ) -> Result<StoredRows> {
        let remaining = plan.limit.unwrap_or(usize::MAX);
        if let Some(scan) = self.search_terms(view, fragment, plan)? {
            return Ok(StoredRows::new(self, fragment, Some(Entries::Terms(Box::new(scan))), remaining));
        }
        self.check_bounds(view, fragment, plan.index, [&plan.lower, &plan.upper])?;
        let (scan, only_row) = match plan.fixed_values() {
            Some(key) if plan.index == 0 && key.len() == self.key.len() => {
                (None, view.get(&self.row_key(fragment, key)?).transpose())
            }
            _ => (Some(self.entries(view, fragment, plan, is_likely_short)?), None),
        };
        Ok(StoredRows { only_row, ..self.rows_of_entries(view, fragment, plan, scan) })
    }

    /// Returns the rows of a scan in the plan's index. They are looked up unless the index covers the columns.
    fn rows_of_entries(
        self: &Arc<Self>,
        view: &View,
        fragment: u32,
        plan: &ScanPlan,
        scan: Option<Entries>,
    ) -> StoredRows {
        let index = self.indexes.iter().position(|index| index.id == plan.index);
        let needs_rows = |index: &usize| !plan.columns.iter().all(|at| self.indexes[*index].covered.contains(at));
        let rows = index.filter(needs_rows).map(|index| (Lookups::new(view.clone(), KEY_PREFIX_LEN), index));
        StoredRows { rows, ..StoredRows::new(self, fragment, scan, plan.limit.unwrap_or(usize::MAX)) }
    }

    /// Starts the search that a plan has in place of a range.
    fn search_terms(self: &Arc<Self>, view: &View, fragment: u32, plan: &ScanPlan) -> Result<Option<TermScan>> {
        let index = self.indexes.iter().find(|index| index.id == plan.index && index.terms.is_some());
        let Some(index) = index else { return Ok(None) };
        let Some(search) = TermSearch::from_bound(&plan.lower) else { return Ok(None) };
        TermScan::start(self, index, view, fragment, &search).map_err(|error| self.with_table_name(error))
    }

    fn entries(
        self: &Arc<Self>,
        view: &View,
        fragment: u32,
        plan: &ScanPlan,
        is_likely_short: bool,
    ) -> Result<Entries> {
        if let Some(index) = self.indexes.iter().find(|index| index.id == plan.index && index.is_collated()) {
            let range = index.collated_range(fragment, &plan.lower, &plan.upper)?;
            let scan = CollatedScan::new(self, view, fragment, plan.index, range, plan.reverse);
            return Ok(Entries::Collated(Box::new(scan)));
        }
        Ok(Entries::Bytewise(match plan.fixed_values() {
            Some(values) => view.scan_prefix(&self.prefix(fragment, plan.index, values)?, plan.reverse),
            None => {
                let (lower, upper) = self.range(fragment, plan.index, &plan.lower, &plan.upper)?;
                let scan = if is_likely_short { View::scan_cached } else { View::scan };
                scan(view, as_bytes(&lower), as_bytes(&upper), plan.reverse)
            }
        }))
    }

    /// Scans the rows whose storage keys are in `span`, in ascending order.
    pub(crate) fn scan_span(
        self: &Arc<Self>,
        view: &View,
        fragment: u32,
        span: &KeySpan,
        columns: &[usize],
        batch_size: usize,
    ) -> Result<RowBatches> {
        let builder = BatchBuilder::new(self, columns, batch_size)?;
        let scan = Some(Entries::Bytewise(view.scan_span(span)));
        Ok(self.batches(view, StoredRows::new(self, fragment, scan, usize::MAX), builder, columns))
    }
}

/// Returns true if a row holds all its values itself.
#[inline]
fn is_whole(stored: &StoredValue) -> bool {
    matches!(SplitRow::of(stored.payload()), Ok(None))
}

#[inline]
fn count_row(stored: &StoredValue) {
    effort::add_rows_read(1);
    effort::add_bytes(stored.payload().len());
}

/// Like [`count_row`], for some columns of a row. The large values of the others are not copied, and cost little.
#[inline]
fn count_projection(stored: &StoredValue, row: &[Value]) {
    let stored_bytes = stored.payload().len();
    if stored_bytes < LARGE_ROW_BYTES {
        return count_row(stored);
    }
    let copied_bytes: usize = row.iter().map(Value::size).sum();
    effort::add_rows_read(1);
    effort::add_bytes(copied_bytes.max(stored_bytes / SKIPPED_BYTES_PER_COPIED));
}

fn as_bytes(bound: &Bound<fjall::Slice>) -> Bound<&[u8]> {
    bound.as_ref().map(|slice| slice.as_ref())
}

/// Returns a column's value for older rows as if it had been stored, which gives a number the column's scale.
fn missing_value(column: &Column) -> Result<Value> {
    if column.missing.is_null() {
        return Ok(Value::Null);
    }
    let mut row = Vec::new();
    encode_row(&[(0, column.ty.clone())], std::slice::from_ref(&column.missing), &mut row)?;
    RowReader::new(&row)?.value(0, &column.ty, &Value::Null)
}

impl StoredRows {
    fn new(codec: &Arc<TableCodec>, fragment: u32, scan: Option<Entries>, remaining: usize) -> StoredRows {
        let ahead = VecDeque::new();
        StoredRows { codec: codec.clone(), fragment, rows: None, scan, only_row: None, ahead, remaining }
    }

    /// Returns the values of an index entry.
    #[inline]
    fn decode_entry(&mut self, decoder: &EntryDecoder, key: &[u8], payload: &[u8]) -> Result<Row> {
        match decoder.decode(&self.codec, key, payload)? {
            Some(values) => Ok(values),
            None => self.read_row_of_entry(decoder.positions(), key, payload),
        }
    }

    /// Reads key columns from the row to which an index entry points.
    #[cold]
    fn read_row_of_entry(&mut self, positions: &[usize], key: &[u8], payload: &[u8]) -> Result<Row> {
        let codec = &self.codec;
        let (rows, index) = self.rows.as_mut().expect("only the entries of a secondary index are decoded");
        let row_key = codec.row_key_of_entry(&codec.indexes[*index], self.fragment, key, payload)?;
        let row = rows.get(row_key)?.ok_or_else(|| corrupt("index entry without row"))?;
        let value = |position: &usize| {
            if codec.is_derived(*position) {
                return codec.read_column(rows.view(), row.payload(), *position);
            }
            let column = &codec.table.columns[*position];
            let reader = RowReader::new(inline_part(row.payload(), column.id.0)?)?;
            reader.value(column.id.0, &column.ty, &missing_value(column)?)
        };
        positions.iter().map(value).collect()
    }

    /// Returns a decoder if the scan would look up rows for columns that the keys of its index have.
    fn entry_decoder(&self, columns: &[usize]) -> Option<EntryDecoder> {
        let (_, index) = self.rows.as_ref()?;
        EntryDecoder::new(&self.codec, *index, columns)
    }

    /// Returns the next row. If the scan has no columns, the result may be an index entry, which must not be decoded.
    #[inline]
    fn next_row(&mut self) -> Result<Option<StoredValue>> {
        if self.scan.is_none() && self.remaining > 0 {
            self.remaining = 0;
            return self.only_row.take().transpose();
        }
        if self.rows.is_none() {
            return Ok(self.next_entry()?.map(|(_, stored)| stored));
        }
        let row_key = if self.ahead.is_empty() { self.next_row_key()? } else { self.ahead.pop_front() };
        let (Some(row_key), Some((rows, _))) = (row_key, &mut self.rows) else { return Ok(None) };
        rows.get(row_key)?.ok_or_else(|| corrupt("index entry without row")).map(Some)
    }

    /// Reads the next entry of an index whose rows are looked up, and returns the key of its row.
    #[inline]
    fn next_row_key(&mut self) -> Result<Option<Vec<u8>>> {
        let (Some((key, stored)), Some((_, index))) = (self.next_entry()?, &self.rows) else { return Ok(None) };
        self.codec.row_key_of_entry(&self.codec.indexes[*index], self.fragment, &key, stored.payload()).map(Some)
    }

    /// Prepares the lookups of some of the next `wanted` rows together.
    #[inline]
    fn read_ahead(&mut self, wanted: usize) -> Result<()> {
        if !self.ahead.is_empty() || self.rows.as_ref().is_none_or(|(rows, _)| rows.is_scanning()) {
            return Ok(());
        }
        while self.ahead.len() < wanted.min(PREFETCH_KEYS)
            && let Some(row_key) = self.next_row_key()?
        {
            self.ahead.push_back(row_key);
        }
        if let Some((rows, _)) = self.rows.as_ref().filter(|_| self.ahead.len() > 1) {
            rows.prefetch(self.ahead.iter().map(Vec::as_slice));
        }
        Ok(())
    }

    /// Returns the next key of the range, with its value.
    #[inline]
    fn next_entry(&mut self) -> Result<Option<(fjall::Slice, StoredValue)>> {
        let Some(scan) = self.scan.as_mut().filter(|_| self.remaining > 0) else { return Ok(None) };
        let entry = scan.next_entry()?;
        self.remaining = if entry.is_some() { self.remaining - 1 } else { 0 };
        Ok(entry)
    }

    /// See [`DecodedRows::skip_rows`].
    fn skip_rows(&mut self, count: usize) -> Result<usize> {
        let mut skipped = self.ahead.drain(..count.min(self.ahead.len())).len();
        if let Some(Entries::Bytewise(scan)) = &mut self.scan {
            let wanted = self.remaining.min(count - skipped);
            let passed = scan.skip_entries(wanted)?;
            self.remaining = if passed == wanted { self.remaining - passed } else { 0 };
            return Ok(skipped + passed);
        }
        while skipped < count {
            let found = if self.scan.is_some() { self.next_entry()?.is_some() } else { self.next_row()?.is_some() };
            if !found {
                break;
            }
            skipped += 1;
        }
        Ok(skipped)
    }

    /// Ends the scan, and adds the table's name to its error.
    fn fail(&mut self, error: Error) -> Error {
        self.remaining = 0;
        self.ahead.clear();
        self.codec.with_table_name(error)
    }
}

impl RowBatches {
    fn fill(&mut self) -> Result<()> {
        if let Some((decoder, types)) = &self.entries {
            while !self.builder.is_full()
                && let Some((key, stored)) = self.source.next_entry()?
            {
                count_row(&stored);
                let values = self.source.decode_entry(decoder, &key, stored.payload())?;
                self.builder.push_values(types, &values)?;
            }
            return Ok(());
        }
        while !self.builder.is_full()
            && let Some(row) = self.source.next_row()?
        {
            count_row(&row);
            if self.builder.is_count_only() {
                self.builder.count();
            } else if let Some(WholeRows { view, positions, types }) = &self.deriving {
                let needed = ColumnMask::of(positions.iter().copied());
                let whole = self.source.codec.decode_in(view, row.payload(), needed)?;
                let values: Row = positions.iter().map(|position| whole[*position].clone()).collect();
                self.builder.push_values(types, &values)?;
            } else if let Some(split) = SplitRow::of(row.payload())? {
                self.push_split(split, row.payload())?;
            } else {
                self.builder.push(row.payload())?;
            }
        }
        Ok(())
    }

    fn push_split(&mut self, row: SplitRow<'_>, payload: &[u8]) -> Result<()> {
        let Some(values) = &mut self.values else { return self.builder.push_inline(payload) };
        let whole = values.join(row, |slot| self.builder.has_slot(slot))?;
        self.builder.push(&whole)
    }
}

impl Iterator for RowBatches {
    type Item = Result<RecordBatch>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Err(error) = self.fill() {
            // Discard the partial batch, so that no rows are returned after the error.
            let _ = self.builder.finish();
            return Some(Err(self.source.fail(error)));
        }
        (!self.builder.is_empty()).then(|| self.builder.finish().map_err(|error| self.source.fail(error)))
    }
}

impl DecodedRows {
    /// Lets the scan leave the large values at other positions [unread](atoll_model::UnreadValue).
    pub fn set_needed(&mut self, needed: ColumnMask) {
        self.needed = needed;
    }

    /// Returns true if the scan is known to have no further rows.
    pub fn is_finished(&self) -> bool {
        self.source.remaining == 0 && self.source.ahead.is_empty()
    }

    /// Passes up to `count` rows without decoding them or looking them up. Returns fewer only at the end.
    ///
    /// # Errors
    /// Returns `DataCorrupted` or `Io` if the read fails.
    pub fn skip_rows(&mut self, count: usize) -> Result<usize> {
        let skipped = self.source.skip_rows(count).map_err(|error| self.source.fail(error))?;
        effort::add_rows_read(skipped as u64);
        Ok(skipped)
    }

    fn read(&mut self) -> Result<Vec<Row>> {
        let mut rows = Vec::with_capacity(self.row_limit.min(16));
        let mut bytes = 0;
        let byte_limit = max_bytes();
        while rows.len() < self.row_limit
            && bytes < byte_limit
            && let Some((row, size)) = self.next_row(self.row_limit - rows.len())?
        {
            bytes += size + self.missing_bytes;
            rows.push(row);
        }
        self.row_limit = (self.row_limit * GROWTH).min(self.max_rows);
        Ok(rows)
    }

    /// Returns the next row, with the number of bytes that it was decoded from. The list has room for `wanted` rows.
    #[inline]
    fn next_row(&mut self, wanted: usize) -> Result<Option<(Row, usize)>> {
        if let Some(decoder) = &self.entries {
            let Some((key, stored)) = self.source.next_entry()? else { return Ok(None) };
            count_row(&stored);
            let row = self.source.decode_entry(decoder, &key, stored.payload())?;
            return Ok(Some((row, key.len() + stored.payload().len())));
        }
        self.source.read_ahead(wanted)?;
        let Some(stored) = self.source.next_row()? else { return Ok(None) };
        if !self.columns.is_empty()
            && let Some(split) = SplitRow::of(stored.payload())?
        {
            let row = self.decode_split(split)?;
            count_row(&stored);
            let bytes = row.iter().map(Value::size).sum();
            return Ok(Some((row, bytes)));
        }
        let row = if self.columns.is_empty() { Vec::new() } else { self.decode(stored.payload())? };
        count_projection(&stored, &row);
        Ok(Some((row, stored.payload().len())))
    }

    fn decode(&self, payload: &[u8]) -> Result<Row> {
        let reader = RowReader::new(payload)?;
        let mut row = Vec::with_capacity(self.columns.len());
        for (position, missing) in &self.columns {
            let column = &self.source.codec.table.columns[*position];
            let value = reader.value(column.id.0, &column.ty, missing)?;
            check_not_null(column, &value)?;
            row.push(value);
        }
        let codec = &self.source.codec;
        codec.complete(&mut row, |place| self.columns[place].0, |input| codec.inline_column(payload, input))?;
        Ok(row)
    }

    fn decode_split(&mut self, split: SplitRow<'_>) -> Result<Row> {
        let codec = &self.source.codec;
        let reader = RowReader::new(split.inline)?;
        let mut row = Vec::with_capacity(self.columns.len());
        for (position, missing) in &self.columns {
            let column = &codec.table.columns[*position];
            let large = match &mut self.values {
                Some(values) => codec.large_value(values, split, *position, self.needed)?,
                None if split.reference(column.id.0).is_some() => return Err(corrupt("reference of a small type")),
                None => None,
            };
            let value = large.map_or_else(|| reader.value(column.id.0, &column.ty, missing), Ok)?;
            check_not_null(column, &value)?;
            row.push(value);
        }
        if let Some(values) = &mut self.values {
            let read = |input| codec.split_column(values, split, input);
            codec.complete(&mut row, |place| self.columns[place].0, read)?;
        }
        Ok(row)
    }
}

#[inline]
fn check_not_null(column: &Column, value: &Value) -> Result<()> {
    if column.not_null && value.is_null() { Err(corrupt("NULL in a NOT NULL column")) } else { Ok(()) }
}

impl Iterator for DecodedRows {
    type Item = Result<Vec<Row>>;

    fn next(&mut self) -> Option<Self::Item> {
        match self.read() {
            Ok(rows) if rows.is_empty() => None,
            result => Some(result.map_err(|error| self.source.fail(error))),
        }
    }
}
