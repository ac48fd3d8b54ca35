//! Reduces the changes of a transaction to one for each row, from its first version to its last.
//!
//! The log has only a marker for a large value that a statement did not read. If the statement has also removed that
//! value, the caller supplies the row's earlier versions.
//!
//! Invariant: the sort is stable, so the changes of a row keep their order, and so do its earlier versions.

use super::chunks::{Changes, into_versions, last_version, versions};
use super::definitions::is_assignable;
use crate::row::nested::is_same_row;
use atoll_model::{ColumnId, RelationId, Result, Row, Table, Value, hash_values};
use atoll_ports::site::RowChange;
use atoll_ports::spool::{self, Codec, Merge, Rows, SortedRuns, SpillSpace, Spool};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The number of values to which the keys of incomplete rows are hashed. A collision only costs spill space.
const MAX_KEY_HASHES: u64 = 1 << 18;

/// What a transaction has done to a table.
pub struct ChangedTable {
    /// The definition at that time.
    pub logged: Arc<Table>,
    /// True if it has inserted rows.
    pub has_inserts: bool,
    /// True if it has deleted rows.
    pub has_deletes: bool,
    /// The columns whose values its updates have changed.
    pub updated: BTreeSet<ColumnId>,
    /// The hashes of the keys whose old values the log lacks.
    incomplete: BTreeSet<u64>,
    earlier: Spool<Rows>,
}

impl ChangedTable {
    /// Returns true if the reversal needs [earlier rows](NetChanges::add_earlier_row).
    pub fn lacks_values(&self) -> bool {
        !self.incomplete.is_empty()
    }

    fn key_hash(&self, row: &[Value]) -> u64 {
        hash_values(&self.logged.key_of(row).iter().collect::<Vec<_>>()) % MAX_KEY_HASHES
    }

    fn record(&mut self, change: &RowChange) {
        let (old, new) = versions(change);
        self.has_inserts |= old.is_none();
        self.has_deletes |= new.is_none();
        let Some(old) = old else { return };
        let mut lacks_values = false;
        for (position, column) in self.logged.columns.iter().enumerate() {
            if is_assignable(column) && new.is_none_or(|new| !new[position].is_same_as(&old[position])) {
                lacks_values |= old[position].is_unread();
                self.updated.extend(new.map(|_| column.id));
            }
        }
        if lacks_values {
            let hash = self.key_hash(old);
            self.incomplete.insert(hash);
        }
    }
}

/// Collects the changes of a transaction.
pub struct NetChanges {
    tables: BTreeMap<RelationId, ChangedTable>,
    entries: SortedRuns<Entries>,
}

impl NetChanges {
    /// Creates an empty collection.
    ///
    /// # Errors
    /// Those of a spill file. This also applies to the other methods.
    pub fn new(space: &dyn SpillSpace) -> Result<Self> {
        Ok(NetChanges { tables: BTreeMap::new(), entries: SortedRuns::new(space)? })
    }

    /// Adds the next changes, which have the columns of `logged`.
    pub fn add(&mut self, logged: &Arc<Table>, changes: Vec<RowChange>, space: &dyn SpillSpace) -> Result<()> {
        let table = self.tables.entry(logged.id).or_insert_with(|| ChangedTable {
            logged: logged.clone(),
            has_inserts: false,
            has_deletes: false,
            updated: BTreeSet::new(),
            incomplete: BTreeSet::new(),
            earlier: Spool::default(),
        });
        for change in changes {
            table.record(&change);
            let key = logged.key_of(last_version(&change));
            self.entries.push(Entry { table: logged.id, key, is_earlier: false, change }, space)?;
        }
        Ok(())
    }

    /// Returns the tables that have changes.
    pub fn tables(&self) -> impl Iterator<Item = &ChangedTable> {
        self.tables.values()
    }

    /// Adds a version that a row had before the transaction. Call it after the last change, from old to new versions.
    pub fn add_earlier_row(&mut self, table: RelationId, row: Row, space: &dyn SpillSpace) -> Result<()> {
        match self.tables.get_mut(&table) {
            Some(table) if table.incomplete.contains(&table.key_hash(&row)) => table.earlier.push(row, space),
            _ => Ok(()),
        }
    }

    /// Discards the earlier versions of a table's rows.
    pub fn clear_earlier_rows(&mut self, table: RelationId) {
        if let Some(table) = self.tables.get_mut(&table) {
            table.earlier = Spool::default();
        }
    }

    /// Returns the net changes, ordered by table and key.
    pub(super) fn into_reader(mut self, space: &dyn SpillSpace) -> Result<NetReader> {
        for (id, table) in self.tables {
            for row in table.earlier {
                let row = row?;
                let key = table.logged.key_of(&row);
                self.entries.push(Entry { table: id, key, is_earlier: true, change: RowChange::Insert(row) }, space)?;
            }
        }
        let mut entries = self.entries.read(space)?;
        let next = entries.next().transpose()?;
        Ok(NetReader { entries, next })
    }
}

/// Reads net changes, table by table.
pub(super) struct NetReader {
    entries: Merge<Entries>,
    next: Option<Entry>,
}

impl NetReader {
    /// Returns the next change of a table, or `None` after its last one.
    pub(super) fn next_of(&mut self, table: &Table) -> Result<Option<RowChange>> {
        while let Some(key) = self.next.as_ref().filter(|next| next.table == table.id).map(|next| next.key.clone()) {
            let mut history = RowHistory::default();
            while let Some(entry) = self.next.take_if(|next| next.table == table.id && compare(&next.key, &key).is_eq())
            {
                history.add(entry);
                self.next = self.entries.next().transpose()?;
            }
            if let Some(change) = history.into_change(table) {
                return Ok(Some(change));
            }
        }
        Ok(None)
    }
}

/// The versions of one row.
#[derive(Default)]
struct RowHistory {
    /// The last of the earlier versions.
    earlier: Option<Row>,
    has_changes: bool,
    before: Option<Row>,
    after: Option<Row>,
}

impl RowHistory {
    fn add(&mut self, entry: Entry) {
        let (old, mut new) = into_versions(entry.change);
        if entry.is_earlier {
            take_unread_values(new.as_mut(), self.earlier.take());
            self.earlier = new;
            return;
        }
        if !self.has_changes {
            self.before = old;
        } else if let (Some(before), Some(after), Some(old)) = (&mut self.before, &self.after, old) {
            // This change may have read a value that the earlier ones have kept.
            for ((first, kept), read) in before.iter_mut().zip(after).zip(old) {
                if first.is_unread() && *first == *kept {
                    *first = read;
                }
            }
        }
        take_unread_values(new.as_mut(), self.after.take());
        self.after = new;
        self.has_changes = true;
    }

    /// Returns `None` if the row ends as it began. The old row keeps the markers of the values that were not found.
    fn into_change(mut self, table: &Table) -> Option<RowChange> {
        if let Some((before, earlier)) = self.before.as_mut().zip(self.earlier) {
            for (position, (value, found)) in before.iter_mut().zip(earlier).enumerate() {
                if value.is_unread() && self.after.as_ref().is_none_or(|after| after[position] != *value) {
                    let mut found = vec![found];
                    if is_same_row(Some(&vec![value.clone()]), Some(&found)) {
                        *value = found.remove(0);
                    }
                }
            }
        }
        match (self.before, self.after) {
            (None, None) => None,
            (None, Some(new)) => Some(RowChange::Insert(new)),
            (Some(old), None) => Some(RowChange::Delete(old)),
            (Some(old), Some(new)) => {
                let differs = |at: usize| is_assignable(&table.columns[at]) && !old[at].is_same_as(&new[at]);
                let has_changed = (0..old.len()).any(differs);
                has_changed.then_some(RowChange::Update { old, new })
            }
        }
    }
}

fn take_unread_values(row: Option<&mut Row>, previous: Option<Row>) {
    for (value, kept) in row.into_iter().flatten().zip(previous.into_iter().flatten()) {
        if value.is_unread() {
            *value = kept;
        }
    }
}

/// A change or an earlier version. Entries are equal if they concern the same row.
struct Entry {
    table: RelationId,
    key: Vec<Value>,
    is_earlier: bool,
    change: RowChange,
}

/// Orders keys as SQL does. An array in a key can contain NULL.
fn compare(a: &[Value], b: &[Value]) -> Ordering {
    let mut orders = a.iter().zip(b).map(|pair| match pair {
        (Value::Array(a), Value::Array(b)) => compare(a, b),
        (a, b) => a.compare(b).unwrap_or_else(|| a.is_null().cmp(&b.is_null())),
    });
    orders.find(|order| order.is_ne()).unwrap_or(a.len().cmp(&b.len()))
}

impl Ord for Entry {
    fn cmp(&self, other: &Entry) -> Ordering {
        self.table.cmp(&other.table).then_with(|| compare(&self.key, &other.key))
    }
}

impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Entry) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Entry) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Entry {}

/// The codec of an [`Entry`].
#[derive(Clone, Default)]
struct Entries;

impl Codec for Entries {
    type Item = Entry;

    fn size(entry: &Entry) -> usize {
        size_of::<Entry>() + Rows::size(&entry.key) + Changes::size(&entry.change)
    }

    fn encode(&mut self, entry: &Entry, out: &mut Vec<u8>) -> Result<()> {
        spool::encode(&(entry.table, &entry.key, entry.is_earlier, &entry.change), out)
    }

    fn decode(&self, mut bytes: &[u8]) -> Result<Entry> {
        let (table, key, is_earlier, change) = spool::decode(&mut bytes)?;
        Ok(Entry { table, key, is_earlier, change })
    }
}
