//! Reduces the logged changes of a table to the last image of each key. Intermediate states are never loaded, because
//! they need not satisfy the table's final constraints. An image takes its unread values from the one before it.
//!
//! Invariant: memory is bounded. If the images do not fit, the backup's rows and the changes are partitioned by a hash
//! of the key, recursively, as in a Grace hash join. Partitioning preserves the order of each key's changes.

use super::history::{History, Origin, Part, Rekeyed};
use super::spool::{Spool, SpoolFile};
use atoll_model::{ColumnId, Error, ErrorKind, RelationId, Result, Row, Table, Value, hash_values, probes};
use atoll_ports::change_log::{LoggedAction, LoggedChange, LoggedRows, Removal};
use atoll_ports::site::RowChange;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// Maximum size of the changes that wait to be written to a file.
const BUFFER_BYTES: usize = 4 << 20;
/// The number of bits of a key's hash that select its partition at one level.
const PARTITION_BITS: u32 = 6;

/// The changes of a table since a backup.
pub(super) struct TableChanges {
    /// Pairs of column IDs and row changes, since the table was last emptied.
    pub(super) rows: Spool,
    /// True if the rows of the backup no longer count.
    pub(super) is_emptied: bool,
    /// The reason why the rows are unknown.
    pub(super) gap: Option<String>,
    /// The parts of the [`History`] that come before `rows`. There are none unless rows have left or joined the table.
    pub(super) parts: BTreeSet<usize>,
    /// The epoch of `rows`. It is zero unless the table has taken part in a removal.
    epoch: usize,
}

/// Groups the changes of a log by table.
pub(super) struct LogSpool {
    tables: BTreeMap<RelationId, TableChanges>,
    history: History,
    file: Arc<SpoolFile>,
    buffered: usize,
}

impl LogSpool {
    pub(super) fn new(file: Arc<SpoolFile>) -> Self {
        LogSpool { tables: BTreeMap::new(), history: History::default(), file, buffered: 0 }
    }

    fn changes(&mut self, table: RelationId) -> &mut TableChanges {
        self.tables.entry(table).or_insert_with(|| TableChanges {
            rows: Spool::new(&self.file),
            is_emptied: false,
            gap: None,
            parts: BTreeSet::new(),
            epoch: 0,
        })
    }

    pub(super) fn add(&mut self, LoggedChange { table, action }: LoggedChange) -> Result<()> {
        match action {
            LoggedAction::Rows(rows) => {
                let bytes = self.changes(table).rows.push(&(rows.columns, rows.changes))?;
                self.buffered += bytes;
            }
            LoggedAction::Truncate | LoggedAction::Rewrite => {
                // Earlier parts can return with a partition that had left the table. Its other rows must not.
                if self.tables.remove(&table).is_some_and(|earlier| earlier.epoch > 0) {
                    self.history.removals.push((table, Removal::default()));
                    let epoch = self.history.removals.len();
                    self.changes(table).epoch = epoch;
                }
                self.changes(table).is_emptied = true;
            }
            LoggedAction::Gap(cause) => self.changes(table).gap = Some(cause.to_string()),
            LoggedAction::Rekey(definition) => self.rekey(table, &definition)?,
            LoggedAction::Definition(_)
            | LoggedAction::FilledColumns
            | LoggedAction::StagedRows(..)
            | LoggedAction::StagedChange(_) => {}
            LoggedAction::Remove(removal) => {
                let target = removal.target;
                self.history.removals.push((table, *removal));
                self.end_part(table);
                if let Some(target) = target {
                    self.end_part(target);
                    let source = self.changes(table);
                    let parts = source.parts.clone();
                    let gap = source.gap.clone();
                    let target = self.changes(target);
                    target.parts.extend(parts);
                    target.gap = target.gap.take().or(gap);
                }
            }
        }
        Ok(())
    }

    /// Replaces the history of a table with one part, which has its result.
    fn rekey(&mut self, id: RelationId, definition: &str) -> Result<()> {
        let table = Table::from_json(definition).map_err(|error| {
            Error::new(ErrorKind::DataCorrupted, format!("invalid definition of a table in the change log: {error}"))
        })?;
        self.end_part(id);
        let end = self.history.removals.len();
        // As after a truncation, the earlier parts can return with a partition.
        self.history.removals.push((id, Removal::default()));
        let origin = Origin { table: id, epoch: end + 1 };
        let number = self.history.parts.len();
        let changes = self.changes(id);
        changes.epoch = origin.epoch;
        let parts = std::mem::replace(&mut changes.parts, BTreeSet::from([number]));
        self.history.parts.push(Part { origin, log: None, rekeyed: Some(Box::new(Rekeyed { table, parts, end })) });
        Ok(())
    }

    /// Moves what a table has so far to the history.
    fn end_part(&mut self, table: RelationId) {
        let first = self.history.parts.len();
        let next_epoch = self.history.removals.len();
        let empty = Spool::new(&self.file);
        let changes = self.changes(table);
        let mut parts = vec![];
        if !std::mem::replace(&mut changes.is_emptied, true) {
            parts.push(Part { origin: Origin { table, epoch: 0 }, log: None, rekeyed: None });
        }
        let origin = Origin { table, epoch: std::mem::replace(&mut changes.epoch, next_epoch) };
        parts.push(Part { origin, log: Some(std::mem::replace(&mut changes.rows, empty)), rekeyed: None });
        changes.parts.extend(first..first + parts.len());
        self.history.parts.extend(parts);
    }

    /// Returns the changes of each table. Those of a table that has parts are all in the history.
    pub(super) fn finish(mut self) -> (BTreeMap<RelationId, TableChanges>, History) {
        let with_parts = self.tables.iter().filter(|(_, changes)| !changes.parts.is_empty());
        for table in with_parts.map(|(table, _)| *table).collect::<Vec<_>>() {
            self.end_part(table);
        }
        (self.tables, self.history)
    }

    pub(super) fn is_full(&self) -> bool {
        self.buffered > probes::threshold("restore: buffered bytes", 1024, BUFFER_BYTES)
    }

    pub(super) fn flush(&mut self) -> Result<()> {
        self.buffered = 0;
        let ended = self.history.parts.iter_mut().filter_map(|part| part.log.as_mut());
        self.tables.values_mut().map(|table| &mut table.rows).chain(ended).try_for_each(|rows| rows.flush_above(0))
    }
}

/// A row, and whether it exists after a change.
pub(super) type Image = (Row, bool);

/// Visits the images in [`TableChanges::rows`] until `visit` returns false. Returns true if it never did.
pub(super) fn visit_log(table: &Table, log: &Spool, mut visit: impl FnMut(Image) -> Result<bool>) -> Result<bool> {
    log.visit(|(columns, changes): (Vec<ColumnId>, Vec<RowChange>)| {
        for change in (LoggedRows { columns, changes, is_copy: false }).into_changes(table) {
            let image = match change {
                RowChange::Insert(row) | RowChange::Update { new: row, .. } => (row, true),
                RowChange::Delete(row) => (row, false),
            };
            if !visit(image)? {
                return Ok(false);
            }
        }
        Ok(true)
    })
}

/// A key that is compared as in SQL, so `1.0` equals `1.00`.
pub(crate) struct Key(pub(crate) Vec<Value>);

impl Key {
    pub(crate) fn hash_code(&self) -> u64 {
        hash_values(&self.0.iter().collect::<Vec<_>>())
    }
}

/// Orders the values of keys. An array in a key can contain NULL.
fn compare(a: &[Value], b: &[Value]) -> Ordering {
    let mut orders = a.iter().zip(b).map(|pair| match pair {
        (Value::Array(a), Value::Array(b)) => compare(a, b),
        (a, b) => a.compare(b).unwrap_or_else(|| a.is_null().cmp(&b.is_null())),
    });
    orders.find(|order| order.is_ne()).unwrap_or(a.len().cmp(&b.len()))
}

impl PartialEq for Key {
    fn eq(&self, other: &Key) -> bool {
        compare(&self.0, &other.0).is_eq()
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Key) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Key) -> Ordering {
        compare(&self.0, &other.0)
    }
}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hash_code());
    }
}

/// The last image of each changed key, or `None` if its row was deleted.
#[derive(Default)]
pub(super) struct LastImages {
    rows: HashMap<Key, Option<Row>>,
    bytes: usize,
}

impl LastImages {
    /// Reduces the changes of a table. Returns `None` if the images need more than `limit` bytes, or values that only
    /// the backup has.
    pub(super) fn of_log(table: &Table, log: &Spool, limit: usize) -> Result<Option<Self>> {
        let mut images = LastImages::default();
        let fits = visit_log(table, log, |image| Ok(images.put(table, image) <= limit))?;
        Ok((fits && images.are_whole()).then_some(images))
    }

    fn are_whole(&self) -> bool {
        self.rows.values().flatten().all(|row| !row.iter().any(Value::is_unread))
    }

    /// Records an image, and returns the size of all.
    fn put(&mut self, table: &Table, (mut row, exists): Image) -> usize {
        let key = Key(table.key_of(&row));
        if exists
            && row.iter().any(Value::is_unread)
            && let Some(Some(previous)) = self.rows.get_mut(&key)
        {
            self.bytes -= row_bytes(previous);
            take_unread_values(&mut row, std::mem::take(previous));
        }
        let row = exists.then_some(row);
        let entry_bytes = size_of::<(Key, Row)>() + row_bytes(&key.0);
        self.bytes += row.as_deref().map_or(0, row_bytes);
        match self.rows.insert(key, row) {
            Some(old) => self.bytes -= old.as_deref().map_or(0, row_bytes),
            None => self.bytes += entry_bytes,
        }
        self.bytes
    }

    /// Returns true if a row of the backup was changed or deleted.
    pub(super) fn supersedes(&self, table: &Table, row: &[Value]) -> bool {
        !self.rows.is_empty() && self.rows.contains_key(&Key(table.key_of(row)))
    }

    /// Removes the rows that exist and returns them in key order. Their keys remain.
    pub(super) fn take_rows(&mut self) -> Vec<Row> {
        let mut rows: Vec<_> = self.rows.iter_mut().filter_map(|(key, row)| Some((key, row.take()?))).collect();
        rows.sort_unstable_by(|(a, _), (b, _)| compare(&a.0, &b.0));
        rows.into_iter().map(|(_, row)| row).collect()
    }
}

pub(crate) fn row_bytes(row: &[Value]) -> usize {
    row.iter().map(Value::size).sum()
}

/// Completes an image with the values of the one before it.
pub(crate) fn take_unread_values(row: &mut [Value], previous: Row) {
    for (value, kept) in row.iter_mut().zip(previous) {
        if value.is_unread() {
            *value = kept;
        }
    }
}

/// A way to turn the images of some keys into the final rows of a table.
pub(super) trait Reduction {
    type Image: Serialize + DeserializeOwned;

    /// Returns the table whose columns the images have.
    fn table(&self) -> &Table;

    fn row(image: &Self::Image) -> &Row;

    /// Returns the rows in key order, or `None` if that takes more than `limit` bytes.
    fn reduce(&self, images: &Spool, limit: usize) -> Result<Option<Vec<Row>>>;
}

/// The last image of each key counts.
impl Reduction for Table {
    type Image = Image;

    fn table(&self) -> &Table {
        self
    }

    fn row((row, _): &Image) -> &Row {
        row
    }

    fn reduce(&self, images: &Spool, limit: usize) -> Result<Option<Vec<Row>>> {
        let mut last = LastImages::default();
        let fits = images.visit(|image: Image| Ok(last.put(self, image) <= limit))?;
        Ok(fits.then(|| last.take_rows()))
    }
}

/// The images of a table's rows, partitioned by key.
pub(super) struct Partitions<R> {
    reduction: Arc<R>,
    /// The partitions, each with the number of hash bits that its keys have in common.
    spools: Vec<(Spool, u32)>,
    /// The number of hash bits that all keys have in common.
    shift: u32,
}

impl Partitions<Table> {
    /// Adds rows of the backup, which must precede the log.
    pub(super) fn add_rows(&mut self, rows: Vec<Row>) -> Result<()> {
        rows.into_iter().try_for_each(|row| self.add(&(row, true)))
    }

    pub(super) fn add_log(&mut self, log: &Spool) -> Result<()> {
        visit_log(&self.reduction.clone(), log, |image| self.add(&image).map(|()| true)).map(drop)
    }
}

impl<R: Reduction> Partitions<R> {
    pub(super) fn new(reduction: Arc<R>, file: &Arc<SpoolFile>, shift: u32) -> Self {
        let spools = (0..1_usize << PARTITION_BITS).map(|_| (Spool::new(file), shift + PARTITION_BITS)).collect();
        Partitions { reduction, spools, shift }
    }

    pub(super) fn add(&mut self, image: &R::Image) -> Result<()> {
        let key = Key(self.reduction.table().key_of(R::row(image)));
        let position = (key.hash_code() >> self.shift) as usize % self.spools.len();
        let (spool, _) = &mut self.spools[position];
        spool.push(image)?;
        spool.flush_above(BUFFER_BYTES >> PARTITION_BITS)
    }

    /// Removes and returns about `limit` bytes of final rows. Nothing may be added afterwards.
    pub(super) fn next_rows(&mut self, limit: usize) -> Result<Option<Vec<Row>>> {
        while let Some((spool, shift)) = self.spools.pop() {
            // A single row can exceed the limit.
            if let Some(rows) = self.reduction.reduce(&spool, if shift < u64::BITS { limit } else { usize::MAX })? {
                if rows.iter().flatten().any(Value::is_unread) {
                    let message = format!("the backup lacks a logged row of table \"{}\"", self.reduction.table().name);
                    return Err(Error::new(ErrorKind::DataCorrupted, message));
                }
                return Ok(Some(rows));
            }
            let mut parts = Partitions::new(self.reduction.clone(), &spool.new_file()?, shift);
            spool.visit(|image: R::Image| parts.add(&image).map(|()| true))?;
            self.spools.extend(parts.spools);
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_model::{Column, SqlType, UnreadValue};
    use rand::{RngExt as _, SeedableRng as _};

    #[test]
    fn reduction_equals_replay_under_any_memory_limit() -> Result<()> {
        let ids = vec![ColumnId(1), ColumnId(2)];
        let columns = ids.iter().map(|id| Column::new(*id, "c", SqlType::Int4)).collect();
        let table = Arc::new(Table { key: vec![ids[0]], ..Table::new(RelationId(1), "t".into(), columns) });
        let row = |key: i32, value: i32| vec![Value::Int4(key), Value::Int4(value)];
        let backup: Vec<Row> = (0..1000).map(|key| row(key, -1)).collect();
        let mut replayed: BTreeMap<i32, Row> = (0..).zip(backup.clone()).collect();
        let file = SpoolFile::create(std::env::temp_dir())?;
        let mut rng = rand::rngs::StdRng::seed_from_u64(1);
        let mut log = Spool::new(&file);
        for value in 0..3000 {
            let key = rng.random_range(0..1500);
            let change = match replayed.insert(key, row(key, value)) {
                None => RowChange::Insert(row(key, value)),
                Some(old) if rng.random() => RowChange::Update { old, new: row(key, value) },
                Some(old) => {
                    replayed.remove(&key);
                    RowChange::Delete(old)
                }
            };
            log.push(&(&ids, vec![change]))?;
            log.flush_above(500)?;
        }
        let check = |mut rows: Vec<Row>| {
            rows.sort_by(|a, b| compare(a, b));
            assert!(rows.iter().eq(replayed.values()));
        };
        let mut images = LastImages::of_log(&table, &log, usize::MAX)?.expect("the images should fit");
        let mut rows = images.take_rows();
        rows.extend(backup.iter().filter(|row| !images.supersedes(&table, row)).cloned());
        check(rows);
        for limit in [500, 20_000] {
            assert!(LastImages::of_log(&table, &log, limit)?.is_none());
            let mut partitions = Partitions::new(table.clone(), &file, 0);
            let mut all = vec![];
            partitions.add_rows(backup.clone())?;
            partitions.add_log(&log)?;
            while let Some(rows) = partitions.next_rows(limit)? {
                assert!(rows.iter().map(|row| row_bytes(row)).sum::<usize>() <= limit);
                all.extend(rows);
            }
            check(all);
        }
        Ok(())
    }

    #[test]
    fn unread_value_comes_from_the_previous_image() -> Result<()> {
        let ids = vec![ColumnId(1), ColumnId(2), ColumnId(3)];
        let types = [SqlType::Int4, SqlType::Int4, SqlType::Text];
        let columns = ids.iter().zip(types).map(|(id, ty)| Column::new(*id, "c", ty)).collect();
        let table = Arc::new(Table { key: vec![ids[0]], ..Table::new(RelationId(1), "t".into(), columns) });
        let whole =
            |key: i32, count: i32| vec![Value::Int4(key), Value::Int4(count), Value::Text(format!("body {key}"))];
        let unread = Value::Unread(UnreadValue { bytes: 6, characters: 6, checksum: 0 });
        let partial = |key: i32, count: i32| vec![Value::Int4(key), Value::Int4(count), unread.clone()];
        let increment = |key: i32, to: i32| RowChange::Update { old: partial(key, to - 1), new: partial(key, to) };
        let file = SpoolFile::create(std::env::temp_dir())?;
        let mut log = Spool::new(&file);
        log.push(&(&ids, vec![RowChange::Insert(whole(1, 0)), increment(1, 1), increment(1, 2)]))?;
        log.push(&(&ids, vec![increment(3, 1), RowChange::Delete(partial(3, 1))]))?;
        let mut images = LastImages::of_log(&table, &log, usize::MAX)?.expect("the log should have all values");
        assert_eq!(images.take_rows(), [whole(1, 2)]);

        log.push(&(&ids, vec![increment(2, 1), increment(2, 2)]))?;
        assert!(LastImages::of_log(&table, &log, usize::MAX)?.is_none());
        let restore = |backup: Vec<Row>| -> Result<Vec<Row>> {
            let mut partitions = Partitions::new(table.clone(), &file, 0);
            partitions.add_rows(backup)?;
            partitions.add_log(&log)?;
            let mut all: Vec<Row> = vec![];
            while let Some(rows) = partitions.next_rows(usize::MAX)? {
                all.extend(rows);
            }
            all.sort_by(|a, b| compare(&a[..1], &b[..1]));
            Ok(all)
        };
        assert_eq!(restore(vec![whole(2, 0), whole(3, 0)])?, [whole(1, 2), whole(2, 2)]);
        assert_eq!(restore(vec![whole(3, 0)]).map_err(|error| error.kind()), Err(ErrorKind::DataCorrupted));
        Ok(())
    }
}
