//! Reads the key ranges of a scan from their fragments.
//!
//! Invariant: a row that is read has the sort columns first, then the key if it is needed, then the requested columns.

use crate::row::reads::mixed_order::{self, Run, Runs, SortKey};
use crate::row::reads::row_source::RowSource;
use crate::row::tables::collated_keys;
use crate::row::tables::stored_table::StoredTable;
use crate::{row_id, rows};
use atoll_model::{ColumnMask, IndexId, Result, Row, SiteId, Value};
use atoll_ports::cluster::FragmentRef;
use atoll_ports::counters::Subject;
use atoll_ports::site::{KeyRange, RangeScan, RangeSequence, RowChunk, RowStream, ScanRequest, SkipScan};
use atoll_sql::eval::{RowId, StoredRow};
use futures::{FutureExt, TryStreamExt};
use std::collections::VecDeque;
use std::sync::Arc;

/// The greatest number of rows that are read at a time.
pub(super) const MAX_BATCH_ROWS: usize = 1024;
/// The least number of rows by which a batch in a mixed order exceeds the wanted ones.
const MIN_SPARE_ROWS: usize = 16;

/// Key ranges of one index. Either they are in one fragment and are read in turn, or they are a [`RangeSet`].
pub(super) struct Part {
    /// The position of the fragment of `rows`. In a set without positions, it can be that of any of its fragments.
    pub fragment: usize,
    /// `None` for the primary key.
    pub index: Option<IndexId>,
    /// The rows that have been read and not returned.
    pub rows: VecDeque<Row>,
    state: PartState,
    /// The rest of the current range, in a mixed order.
    runs: Runs,
    /// The further ranges.
    rest: VecDeque<KeyRange>,
    /// Present for a set with positions. These rows follow `rows`, and still end with the positions of their fragments.
    unplaced: Option<VecDeque<Row>>,
}

/// Ranges that one site reads in one request.
pub(super) struct RangeSet {
    pub site: SiteId,
    pub sequences: Vec<RangeSequence>,
    /// True if the site reports the fragment of each row.
    pub has_positions: bool,
    /// See [`RangeScan::skipped_rows`].
    pub skipped_rows: usize,
}

enum PartState {
    Unopened(KeyRange),
    UnopenedSet(RangeSet),
    Open(RowStream),
    Finished,
}

impl Part {
    pub fn new(fragment: usize, index: Option<IndexId>, range: KeyRange) -> Part {
        Part { state: PartState::Unopened(range), ..Part::of_ranges(fragment, index, VecDeque::new()) }
    }

    pub fn of_ranges(fragment: usize, index: Option<IndexId>, rest: VecDeque<KeyRange>) -> Part {
        Part {
            fragment,
            index,
            rows: VecDeque::new(),
            state: PartState::Finished,
            runs: Runs::default(),
            rest,
            unplaced: None,
        }
    }

    pub fn of_set(fragment: usize, index: Option<IndexId>, set: RangeSet) -> Part {
        let unplaced = set.has_positions.then(VecDeque::new);
        Part { state: PartState::UnopenedSet(set), unplaced, ..Part::of_ranges(fragment, index, VecDeque::new()) }
    }

    /// Returns the ranges of a part in one fragment that has not been opened.
    pub fn into_ranges(mut self) -> VecDeque<KeyRange> {
        if let PartState::Unopened(first) = self.state {
            self.rest.push_front(first);
        }
        self.rest
    }

    /// Returns true if rows are at hand. Moves on to those of the next fragment if necessary.
    pub fn has_rows(&mut self) -> bool {
        if self.rows.is_empty()
            && let Some(unplaced) = &mut self.unplaced
            && let Some(&Value::Int4(position)) = unplaced.front().and_then(|row| row.last())
        {
            self.fragment = position.cast_unsigned() as usize;
            let is_in_fragment = |row: &mut Row| matches!(row.last(), Some(Value::Int4(own)) if *own == position);
            while let Some(mut row) = unplaced.pop_front_if(is_in_fragment) {
                row.pop();
                self.rows.push_back(row);
            }
        }
        !self.rows.is_empty()
    }

    /// Returns true if the next rows need another request.
    pub fn is_unopened(&self) -> bool {
        match self.state {
            PartState::Unopened(_) | PartState::UnopenedSet(_) => true,
            PartState::Open(_) => false,
            PartState::Finished => self.rows.is_empty() && !self.rest.is_empty(),
        }
    }

    /// Returns true if the part is known to have no further rows.
    pub fn is_consumed(&self) -> bool {
        self.rows.is_empty()
            && matches!(self.state, PartState::Finished)
            && self.runs.is_empty()
            && self.rest.is_empty()
            && self.unplaced.as_ref().is_none_or(VecDeque::is_empty)
    }
}

/// What the parts of a scan have in common.
pub(super) struct Reader {
    pub source: RowSource,
    pub stored: Arc<StoredTable>,
    /// The positions that are read.
    pub positions: Vec<usize>,
    /// The positions whose contents are needed, apart from those in keys.
    pub needed: ColumnMask,
    /// The offset of the first requested column in a row that is read.
    pub first_value: usize,
    /// The indexes of the requested columns.
    pub requested: Vec<usize>,
    pub identifies_rows: bool,
    /// True if the scan uses the bounds or the order of a key.
    pub uses_key: bool,
    /// True if the scan searches a graph. The only sort column is then replaced by the distance.
    pub is_by_distance: bool,
    /// The sort columns in the rows that are read. Empty unless rows must be compared.
    pub order: Vec<SortKey>,
    /// The offsets of the sort columns that are collated keys, with their locales.
    pub collated: Vec<(usize, String)>,
    /// True for a single part in a mixed order, where only the rows that it must sort need their collation keys.
    pub defers_collation: bool,
    /// For a mixed order, the numbers of index columns and of sort keys that have only one value in each range.
    pub mixed: Option<(usize, usize)>,
    pub reverse: bool,
    /// See [`RangeScan::rows_per_range`].
    pub rows_per_range: Option<usize>,
    /// See [`RangeScan::skip_scan`].
    pub skip_scan: Option<Box<SkipScan>>,
    pub batch_size: usize,
    /// True if the first batch of each part will probably suffice.
    pub may_stop_early: bool,
}

impl Reader {
    /// Reads more rows of a part unless it still has some. Returns false if it has none left.
    pub async fn fill(&self, part: &mut Part) -> Result<bool> {
        while !part.has_rows() {
            match std::mem::replace(&mut part.state, PartState::Finished) {
                PartState::Unopened(range) => match (self.only_key(part.index, &range), self.mixed) {
                    (Some(key), _) => {
                        let row = self.get(part.fragment, key, &self.positions).await?;
                        self.source.txn.counters().add_scans(self.subject(None), 1, row.is_some().into());
                        part.rows.extend(row);
                    }
                    (None, Some((columns, keys))) => part.runs = Runs::new(range, columns, keys),
                    (None, None) => {
                        part.state = PartState::Open(self.open(part, range, self.reverse, self.rows_per_range)?)
                    }
                },
                PartState::UnopenedSet(set) => part.state = PartState::Open(self.open_set(part.index, set)?),
                PartState::Open(mut chunks) => {
                    let Some(chunk) = chunks.try_next().await? else { continue };
                    self.accept(part, chunk, chunks)?;
                }
                PartState::Finished => {
                    if let Some(run) = part.runs.next(&self.order) {
                        Box::pin(self.read_run(part, run)).await?;
                    } else if let Some(range) = part.rest.pop_front() {
                        part.state = PartState::Unopened(range);
                    } else {
                        return Ok(false);
                    }
                }
            }
        }
        Ok(true)
    }

    /// Like [`Reader::fill`], but returns `None` if that function must continue, because a read may have to wait.
    pub fn try_fill(&self, part: &mut Part) -> Result<Option<bool>> {
        while !part.has_rows() {
            match std::mem::replace(&mut part.state, PartState::Finished) {
                PartState::Unopened(range) if self.mixed.is_none() && self.only_key(part.index, &range).is_none() => {
                    part.state = PartState::Open(self.open(part, range, self.reverse, self.rows_per_range)?);
                }
                PartState::Open(mut chunks) => {
                    // A stream that is not ready keeps its progress, and gets its waker when `fill` polls it.
                    let Some(next) = chunks.try_next().now_or_never() else {
                        part.state = PartState::Open(chunks);
                        return Ok(None);
                    };
                    let Some(chunk) = next? else { continue };
                    self.accept(part, chunk, chunks)?;
                }
                PartState::Finished if part.runs.is_empty() => {
                    let Some(range) = part.rest.pop_front() else { return Ok(Some(false)) };
                    part.state = PartState::Unopened(range);
                }
                state => {
                    part.state = state;
                    return Ok(None);
                }
            }
        }
        Ok(Some(true))
    }

    /// Gives a part the rows of a chunk, and the stream that may have more.
    fn accept(&self, part: &mut Part, chunk: RowChunk, rest: RowStream) -> Result<()> {
        if !matches!(chunk, RowChunk::Decoded { is_last: true, .. }) {
            part.state = PartState::Open(rest);
        }
        let rows = self.sortable_rows(part.index, chunk)?.into();
        match &mut part.unplaced {
            Some(unplaced) => *unplaced = rows,
            None => part.rows = rows,
        }
        Ok(())
    }

    /// Returns the primary key of a range that has only that, because a lookup is cheaper than a scan.
    fn only_key<'r>(&self, index: Option<IndexId>, range: &'r KeyRange) -> Option<&'r [Value]> {
        // A lock reports a concurrent change only for a row that was scanned.
        let may_get = index.is_none() && !self.identifies_rows;
        if may_get { range.only_key(self.stored.key.len()) } else { None }
    }

    /// Returns some columns of the row with a primary key.
    pub async fn get(&self, fragment: usize, key: &[Value], positions: &[usize]) -> Result<Option<Row>> {
        let projection = ColumnMask::of(positions.iter().copied());
        let row = self.source.get(&self.stored.fragment(fragment), key, self.needed, projection).await?;
        Ok(row.map(|row| positions.iter().map(|position| row[*position].clone()).collect()))
    }

    fn open(&self, part: &Part, range: KeyRange, reverse: bool, limit: Option<usize>) -> Result<RowStream> {
        let columns = self.positions.clone();
        let request = ScanRequest { columns, index: part.index, range, reverse, limit, batch_size: self.batch_size };
        self.scan(&self.stored.fragment(part.fragment), request, self.needed)
    }

    /// Like [`Reader::scan`], for each range of a set.
    fn open_set(&self, index: Option<IndexId>, mut set: RangeSet) -> Result<RowStream> {
        let table = &self.stored.table;
        if let Some(order) = index.and_then(|id| table.index(id)?.collated.as_deref()) {
            let ranges = set.sequences.iter_mut().flat_map(|sequence| &mut sequence.ranges);
            ranges.for_each(|range| collated_keys::restore_strings(order, range));
        }
        let scan = RangeScan {
            columns: self.positions.clone(),
            index,
            reverse: self.reverse,
            sequences: set.sequences,
            order: self.order.iter().map(|(_, order)| mixed_order::sort_order(*order)).collect(),
            appends_position: set.has_positions,
            skipped_rows: set.skipped_rows,
            batch_size: self.batch_size,
            max_batch_size: MAX_BATCH_ROWS,
            may_stop_early: self.may_stop_early,
            rows_per_range: self.rows_per_range,
            skip_scan: self.skip_scan.as_deref().cloned(),
        };
        if let subject @ Subject::Index(..) = self.subject(index) {
            self.source.txn.counters().add_scans(subject, scan.range_count() as u64, 0);
        }
        self.source.scan_ranges(table, set.site, scan, self.needed)
    }

    /// Starts a scan, and counts it for its index.
    pub fn scan(&self, fragment: &FragmentRef, mut request: ScanRequest, needed: ColumnMask) -> Result<RowStream> {
        if let Some(order) = request.index.and_then(|id| fragment.table.index(id)?.collated.as_deref()) {
            collated_keys::restore_strings(order, &mut request.range);
        }
        if let subject @ Subject::Index(..) = self.subject(request.index) {
            self.source.txn.counters().add_scans(subject, 1, 0);
        }
        self.source.scan_rows(fragment, request, needed)
    }

    async fn read_run(&self, part: &mut Part, run: Run) -> Result<()> {
        // The rows that tie with the last one of a batch are read again.
        let spare_rows = (self.batch_size / 4).max(MIN_SPARE_ROWS);
        let limit = (!run.is_sorted(&self.order)).then_some(self.batch_size + spare_rows);
        let mut chunks = self.open(part, run.range.clone(), run.is_reversed(&self.order), limit)?;
        let Some(limit) = limit else {
            part.state = PartState::Open(chunks);
            return Ok(());
        };
        let mut rows = Vec::new();
        while let Some(chunk) = chunks.try_next().await? {
            rows.extend(self.sortable_rows(part.index, chunk)?);
        }
        let collate = |row: &mut Row| if self.defers_collation { self.collate(row) } else { Ok(()) };
        part.rows = part.runs.sort(&self.order, run, rows, limit, collate)?.into();
        Ok(())
    }

    pub fn subject(&self, index: Option<IndexId>) -> Subject {
        let table = &self.stored.table;
        Subject::of_scan(table.id, table.declared_index_id(index), self.uses_key)
    }

    /// Decodes a chunk of a part, with the collation keys of its rows unless they are deferred.
    fn sortable_rows(&self, index: Option<IndexId>, chunk: RowChunk) -> Result<Vec<Row>> {
        let mut rows = self.rows_of(index, chunk, &self.positions)?;
        if !self.defers_collation && !self.collated.is_empty() {
            rows.iter_mut().try_for_each(|row| self.collate(row))?;
        }
        Ok(rows)
    }

    /// Replaces the strings in the collated sort columns of a row with their keys.
    fn collate(&self, row: &mut Row) -> Result<()> {
        for (offset, locale) in &self.collated {
            row[*offset] = collated_keys::of_stored(locale, &row[*offset])?;
        }
        Ok(())
    }

    /// Decodes a chunk with the columns at these positions, and counts its rows for the table or an index.
    pub fn rows_of(&self, index: Option<IndexId>, chunk: RowChunk, positions: &[usize]) -> Result<Vec<Row>> {
        let rows = self.decode(chunk, positions)?;
        self.source.txn.counters().add_scans(self.subject(index), 0, rows.len() as u64);
        Ok(rows)
    }

    fn decode(&self, chunk: RowChunk, positions: &[usize]) -> Result<Vec<Row>> {
        let batch = match chunk {
            RowChunk::Decoded { rows, .. } => return Ok(rows),
            RowChunk::Batch(batch) => batch,
        };
        let mut rows: Vec<Row> = (0..batch.num_rows()).map(|_| Vec::with_capacity(positions.len())).collect();
        for (position, array) in positions.iter().zip(batch.columns()) {
            let ty = &self.stored.table.columns[*position].ty;
            let array = rows::cast_to_sql_type(array, ty)?;
            for (index, row) in rows.iter_mut().enumerate() {
                row.push(rows::read(&array, index, ty)?);
            }
        }
        Ok(rows)
    }

    /// Reads the key instead of the requested columns, and returns the positions of those. No row may have been read.
    pub fn defer_columns(&mut self) -> Vec<usize> {
        let deferred = self.positions.split_off(self.first_value);
        self.positions.truncate(self.order.len());
        self.positions.extend(&self.stored.key);
        self.first_value = self.positions.len();
        deferred
    }

    /// Returns the primary key of a row, if it has been read.
    pub fn key<'r>(&self, row: &'r Row) -> &'r [Value] {
        &row[self.order.len()..self.first_value]
    }

    pub fn id(&self, fragment: usize, row: &Row) -> Result<RowId> {
        row_id::encode(fragment, self.key(row))
    }

    /// Overwrites `converted` with the ID and the requested columns of a row.
    pub fn convert(&self, fragment: usize, row: Row, converted: &mut StoredRow) -> Result<()> {
        assert!(row.len() >= self.first_value + self.requested.len(), "a skipped row should not be returned");
        converted.id = self.identifies_rows.then(|| self.id(fragment, &row)).transpose()?;
        converted.values.clear();
        converted.values.reserve_exact(self.requested.len());
        for (value, index) in row.into_iter().skip(self.first_value).zip(&self.requested) {
            converted.values.push(self.stored.datum(*index, value)?);
        }
        Ok(())
    }
}
