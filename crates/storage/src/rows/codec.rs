//! Encoding of a table's rows, keys and index entries. The layout is computed once per version of the table definition.
//!
//! The key of an index entry consists of the indexed values, each preceded by a NULL marker. If the index is unique and
//! no value is NULL, the payload is `FF FF` followed by the row key. Otherwise the row key is appended to the entry key
//! to make it distinct, and the payload is the offset of the row key (`u16`).
//!
//! A partial index has no entry for a row whose first value is NULL. An inverted index has one entry for each of the
//! packed terms in its only column. The index of an exclusion constraint can have such entries before those of its
//! B-tree. No index has an entry for a row that is [pending](Index::is_pending).
//!
//! In a covering index, the payload is instead the row, with NULL in the columns that the index does not cover.
//!
//! Invariant: a transaction that adds or removes an entry holds the exclusive lock on the entry's unique values, unless
//! it has locked the table for a build. Test: `enforces_primary_key_and_unique_indexes`.

use super::derived_index::{DerivedColumn, DerivedIndex};
use super::key::{PRESENT, describe, key_prefix, write_escaped};
use super::key_type::{KeyType, byte_range, extend_prefix};
use super::row::{RowReader, corrupt, encode_row};
use atoll_model::derived_values::{self, BindDerivation};
use atoll_model::{
    ColumnId, ColumnMask, Error, ErrorKind, HiddenValue, Index, Result, Row, SqlType, Table, Value, invariant, packed,
};
use fjall::Slice;
use std::ops::Bound;
use std::sync::Arc;

/// Payload prefix that indicates that the row key follows in the payload.
pub(super) const ROW_KEY_IN_PAYLOAD: [u8; 2] = [0xff; 2];

/// Precedes the terms in an index that also has a B-tree. No key of that B-tree starts with it.
const TERMS_BESIDE_BTREE: u8 = 0;

/// Encoder and decoder for one table's rows, keys and index entries.
pub struct TableCodec {
    pub(crate) table: Arc<Table>,
    /// Slot (the column ID, which is the column's index in a stored row) and type of each live column.
    pub(crate) slots: Vec<(u16, SqlType)>,
    /// Position and type of each key column.
    pub(crate) key: Vec<(usize, KeyType)>,
    pub(crate) indexes: Vec<IndexCodec>,
    /// The positions at which a stored row can have a reference to a large value.
    pub(super) large: Vec<usize>,
    /// Those of them at which a write creates one.
    pub(super) separable: Vec<usize>,
    pub(super) derived: Vec<DerivedColumn>,
}

pub(crate) struct IndexCodec {
    pub(crate) id: u16,
    pub(crate) name: String,
    pub(crate) unique: bool,
    is_partial: bool,
    /// True if the index has only terms.
    is_inverted: bool,
    /// The position of the packed terms.
    pub(super) terms: Option<usize>,
    /// Present if the hidden values can be [derived](derived_values).
    pub(super) derived: Option<DerivedIndex>,
    pub(crate) columns: Vec<(usize, KeyType)>,
    /// The definition, if rows can be [pending](Index::is_pending).
    pub(super) invalid: Option<Index>,
    /// See [`Index::removals`].
    pub(super) removals: Option<u16>,
    /// The positions of the values in the payload of a covering index. Empty for other indexes.
    pub(crate) covered: Vec<usize>,
    /// The locale of each column of a collated order. Empty for other indexes.
    pub(super) locales: Vec<Option<String>>,
}

impl IndexCodec {
    /// Returns true if the entries of a row can depend on the value at `position`.
    pub(crate) fn reads(&self, position: usize) -> bool {
        self.invalid.is_some()
            || self.covered.contains(&position)
            || self.term_positions().any(|own| own == position)
            || self.columns.iter().any(|(indexed, _)| *indexed == position)
    }

    /// Returns the bytes that precede the term in the key of its entry.
    pub(super) fn term_prefix(&self, fragment: u32) -> Vec<u8> {
        let mut prefix = key_prefix(fragment, self.id);
        prefix.push(if self.is_inverted { PRESENT } else { TERMS_BESIDE_BTREE });
        prefix
    }
}

/// An encoded index entry.
pub(crate) struct IndexEntry {
    pub(crate) key: Vec<u8>,
    pub(crate) payload: Vec<u8>,
    /// True if no other row may have the same values. The key then consists of the values only.
    pub(crate) exclusive: bool,
}

impl TableCodec {
    /// Like [`TableCodec::deriving`], but fails for a row whose hidden values must be derived.
    ///
    /// # Errors
    /// As `deriving`.
    pub fn new(table: Arc<Table>) -> Result<Self> {
        Self::deriving(table, derived_values::unavailable)
    }

    /// Computes the layout of `table`.
    ///
    /// # Errors
    /// Returns `Internal` if the key or an index refers to a column that does not exist.
    pub fn deriving(table: Arc<Table>, bind: BindDerivation) -> Result<Self> {
        let column = |id: &ColumnId| -> Result<(usize, KeyType)> {
            let position = table
                .position(*id)
                .ok_or_else(|| Error::internal(format!("table \"{}\" has no column {id}", table.name)))?;
            Ok((position, KeyType::of(&table.columns[position])))
        };
        let index = |index: &Index| -> Result<IndexCodec> {
            let terms = index.hidden_column(HiddenValue::Terms);
            let only_terms = terms.filter(|_| !index.is_btree());
            Ok(IndexCodec {
                id: index.id.0,
                name: index.name.clone(),
                unique: index.unique,
                is_partial: index.hidden_column(HiddenValue::Member).is_some(),
                is_inverted: only_terms.is_some(),
                terms: terms.and_then(|id| table.position(id)),
                derived: None,
                invalid: (index.invalid && index.removals.is_none()).then(|| index.clone()),
                removals: index.removals.map(|id| id.0),
                covered: table.payload_positions(index),
                locales: Vec::new(),
                columns: index.columns.iter().chain(&only_terms).map(column).collect::<Result<_>>()?,
            })
        };
        let entries = |own: &Index| -> Result<IndexCodec> {
            let Some(order) = &own.collated else { return index(own) };
            let owner = index(order.owner.and_then(|id| table.index(id)).unwrap_or(own))?;
            Ok(IndexCodec {
                id: own.id.0,
                name: table.declared_index_name(order.owner).unwrap_or_default().to_owned(),
                unique: false,
                terms: None,
                columns: order.columns.iter().map(|(id, _)| column(id)).collect::<Result<_>>()?,
                locales: order.columns.iter().map(|(_, locale)| locale.clone()).collect(),
                // A concurrent build of the owner also fills its order.
                invalid: owner.invalid.clone().or_else(|| (own.invalid && own.removals.is_none()).then(|| own.clone())),
                removals: own.removals.map(|id| id.0),
                ..owner
            })
        };
        let indexes = table.indexes.iter().filter(|own| own.is_maintained()).map(entries).collect::<Result<_>>()?;
        let mut codec = TableCodec {
            slots: table.columns.iter().map(|c| (c.id.0, c.ty.clone())).collect(),
            key: table.key.iter().map(column).collect::<Result<_>>()?,
            indexes,
            large: (0..table.columns.len()).filter(|position| table.columns[*position].ty.may_be_large()).collect(),
            separable: table.separable_positions(),
            derived: Vec::new(),
            table,
        };
        codec.bind_derivations(bind);
        Ok(codec)
    }

    /// Returns the table definition that the layout was computed from.
    pub fn table(&self) -> &Arc<Table> {
        &self.table
    }

    /// Returns false for the slot of a dropped column.
    pub(super) fn has_slot(&self, slot: u16) -> bool {
        self.slots.iter().any(|(own, _)| *own == slot)
    }

    pub(crate) fn index(&self, id: u16) -> Result<&IndexCodec> {
        self.indexes
            .iter()
            .find(|index| index.id == id)
            .ok_or_else(|| Error::internal(format!("table \"{}\" has no index {id}", self.table.name)))
    }

    /// Returns the lock namespace for the keys of `index` (0 is the primary key). All fragments and sites of the table
    /// use the same namespace.
    pub(crate) fn lock_namespace(&self, index: u16) -> u64 {
        u64::from(self.table.id.0) << 16 | u64::from(index)
    }

    /// Encodes primary key values as a storage key. Row locks are taken on the part after the 6-byte prefix.
    pub(crate) fn row_key(&self, fragment: u32, values: &[Value]) -> Result<Vec<u8>> {
        if values.len() != self.key.len() {
            return Err(Error::internal(format!(
                "wrong number of key values: got {}, expected {}",
                values.len(),
                self.key.len()
            )));
        }
        let mut key = key_prefix(fragment, 0);
        for ((_, ty), value) in self.key.iter().zip(values) {
            ty.encode(value, false, &mut key)?;
        }
        Ok(key)
    }

    /// Returns the storage key of `row`.
    pub(crate) fn key_of(&self, fragment: u32, row: &[Value]) -> Result<Vec<u8>> {
        self.check_column_count(row)?;
        let mut key = key_prefix(fragment, 0);
        for (position, ty) in &self.key {
            ty.encode(&row[*position], false, &mut key)?;
        }
        Ok(key)
    }

    fn check_column_count(&self, row: &[Value]) -> Result<()> {
        if row.len() == self.slots.len() {
            return Ok(());
        }
        Err(Error::internal(format!(
            "row has {} values, but table \"{}\" has {} columns",
            row.len(),
            self.table.name,
            self.slots.len()
        )))
    }

    /// Decodes a stored row that has all its values. See [`large`](super::large) for the others.
    ///
    /// # Errors
    /// Returns `DataCorrupted`, with the table name, if the payload is invalid.
    pub fn decode(&self, payload: &[u8]) -> Result<Row> {
        self.decode_columns(payload, ColumnMask::ALL)
    }

    /// Like [`TableCodec::decode`], with NULL at the positions outside `projection`.
    pub(super) fn decode_columns(&self, payload: &[u8], projection: ColumnMask) -> Result<Row> {
        let mut row = self.decode_stored(payload, projection)?;
        self.complete(&mut row, |position| position, |position| self.inline_column(payload, position))?;
        Ok(row)
    }

    /// Decodes one column of a row that has all its values.
    pub(super) fn inline_column(&self, payload: &[u8], position: usize) -> Result<Value> {
        let (slot, ty) = &self.slots[position];
        RowReader::new(payload)?.value(*slot, ty, &self.table.columns[position].missing)
    }

    /// Like [`TableCodec::decode_columns`], but leaves the markers of [derived](super::derived) values.
    pub(crate) fn decode_stored(&self, payload: &[u8], projection: ColumnMask) -> Result<Row> {
        atoll_scheduler::step();
        let decode = || -> Result<Row> {
            let reader = RowReader::new(payload)?;
            let mut row = Vec::with_capacity(self.slots.len());
            for ((slot, ty), column) in self.slots.iter().zip(&self.table.columns) {
                let is_read = projection.contains(row.len());
                row.push(if is_read { reader.value(*slot, ty, &column.missing)? } else { Value::Null });
            }
            Ok(row)
        };
        decode().map_err(|e| self.with_table_name(e))
    }

    /// Adds the table name to a decoding error.
    pub(crate) fn with_table_name(&self, error: Error) -> Error {
        error.reworded(format!("table {}: {}", self.table.name, error.message())).table(&self.table.name)
    }

    /// Returns true if a concurrent build has yet to index a row.
    fn is_pending(&self, index: &IndexCodec, row: &[Value]) -> bool {
        index.invalid.as_ref().is_some_and(|index| index.is_pending(&self.table, row))
    }

    /// Returns true if two versions of a row with the same key can have different keys in an index. A new payload
    /// counts too while sorted entries are merged, because it makes one of them outdated.
    pub(crate) fn entry_keys_differ(&self, index: &IndexCodec, old: &[Value], new: &[Value]) -> bool {
        let differs = |position: usize| old.get(position) != new.get(position);
        index.columns.iter().any(|(position, _)| differs(*position))
            || index.terms_differ(old, new)
            || (index.removals.is_some() && index.covered.iter().any(|at| !old[*at].is_same_as(&new[*at])))
            || self.is_pending(index, old) != self.is_pending(index, new)
    }

    /// Encodes the payload of an entry in a covering index.
    pub(crate) fn covered_values(&self, index: &IndexCodec, row: &[Value]) -> Result<Vec<u8>> {
        let mut values = vec![Value::Null; row.len()];
        let mut payload = Vec::new();
        index.covered.iter().for_each(|position| values[*position] = row[*position].clone());
        encode_row(&self.slots, &values, &mut payload).map(|()| payload)
    }

    /// Encodes the index entries of the row whose storage key is `row_key`.
    pub(crate) fn index_entries(
        &self,
        index: &IndexCodec,
        fragment: u32,
        row: &[Value],
        row_key: &[u8],
    ) -> Result<impl Iterator<Item = IndexEntry> + use<>> {
        self.check_column_count(row)?;
        let values = || index.columns.iter().map(|(position, _)| &row[*position]);
        let is_pending = self.is_pending(index, row);
        invariant!(!index.has_marker(row), "index \"{}\" has no entry for a marker", index.name);
        let in_btree = match values().next() {
            _ if is_pending || index.is_inverted => None,
            Some(first) if !(index.is_partial && first.is_null()) => {
                let mut entry = if index.is_collated() {
                    self.collated_entry(index, fragment, row, row_key)?
                } else {
                    self.index_entry(index, fragment, values(), row_key)?
                };
                if !index.covered.is_empty() {
                    entry.payload = self.covered_values(index, row)?;
                }
                Some(entry)
            }
            _ => None,
        };
        let mut of_terms = Vec::new();
        if index.terms.is_some() && !is_pending {
            let terms = index.terms_of(row)?;
            let row_key = &row_key[key_prefix(fragment, 0).len()..];
            for term in packed::items(&terms) {
                let mut key = index.term_prefix(fragment);
                write_escaped(term, &mut key);
                of_terms.push(self.shared_entry(index, key, row_key)?);
            }
        }
        Ok(in_btree.into_iter().chain(of_terms))
    }

    fn index_entry<'v>(
        &self,
        index: &IndexCodec,
        fragment: u32,
        values: impl IntoIterator<Item = &'v Value>,
        row_key: &[u8],
    ) -> Result<IndexEntry> {
        let mut key = key_prefix(fragment, index.id);
        let prefix = key.len();
        let mut null = false;
        for ((_, ty), value) in index.columns.iter().zip(values) {
            null |= value.is_null();
            ty.encode(value, true, &mut key)?;
        }
        // Omit the row key's prefix, which can be reconstructed from the entry's.
        let row_key = &row_key[prefix..];
        if index.unique && !null {
            return Ok(IndexEntry { key, payload: [&ROW_KEY_IN_PAYLOAD, row_key].concat(), exclusive: true });
        }
        self.shared_entry(index, key, row_key)
    }

    /// Completes an entry whose values other rows can have too. `row_key` lacks its prefix.
    fn shared_entry(&self, index: &IndexCodec, mut key: Vec<u8>, row_key: &[u8]) -> Result<IndexEntry> {
        let position = u16::try_from(key.len())
            .ok()
            .filter(|position| position.to_le_bytes() != ROW_KEY_IN_PAYLOAD)
            .ok_or_else(|| self.entry_too_long_error(index))?;
        key.extend_from_slice(row_key);
        Ok(IndexEntry { key, payload: position.to_le_bytes().to_vec(), exclusive: false })
    }

    pub(super) fn entry_too_long_error(&self, index: &IndexCodec) -> Error {
        Error::new(ErrorKind::ProgramLimit, format!("values are too long for index {:?}", index.name))
            .table(&self.table.name)
    }

    /// Returns the storage key of the row that an index entry points to.
    pub(crate) fn row_key_of_entry(
        &self,
        index: &IndexCodec,
        fragment: u32,
        key: &[u8],
        payload: &[u8],
    ) -> Result<Vec<u8>> {
        if !index.covered.is_empty() {
            let values = self.decode_stored(payload, ColumnMask::ALL)?;
            self.check_covered_key(payload, &values)?;
            return self.key_of(fragment, &values);
        }
        let tail = row_key_in_entry(key, payload).map_err(|error| self.with_table_name(error))?;
        let mut row_key = key_prefix(fragment, 0);
        row_key.extend_from_slice(tail);
        Ok(row_key)
    }

    /// Returns the storage key of the unique index entry for `values`. Returns `None` if a value is NULL, because NULL
    /// equals no value.
    pub(crate) fn unique_entry_key(
        &self,
        index: &IndexCodec,
        fragment: u32,
        values: &[Value],
    ) -> Result<Option<Vec<u8>>> {
        if values.len() != index.columns.len() {
            return Err(Error::internal(format!(
                "wrong number of values ({}) for index {:?}",
                values.len(),
                index.name
            )));
        }
        if values.iter().any(Value::is_null) {
            return Ok(None);
        }
        let mut key = key_prefix(fragment, index.id);
        for ((_, ty), value) in index.columns.iter().zip(values) {
            ty.encode(value, true, &mut key)?;
        }
        Ok(Some(key))
    }

    /// Returns the prefix of the storage keys in `index` (0 is the primary key) that have these leading values.
    pub(super) fn prefix(&self, fragment: u32, index: u16, values: &[Value]) -> Result<Vec<u8>> {
        let types = if index == 0 { &self.key } else { &self.index(index)?.columns };
        extend_prefix(key_prefix(fragment, index), types, index != 0, values)
    }

    /// Converts a key range of `index` (0 is the primary key) to a range of storage keys. The bounds of a collated order
    /// need [`IndexCodec::collated_range`] instead.
    pub(crate) fn range(
        &self,
        fragment: u32,
        index: u16,
        lower: &Bound<Vec<Value>>,
        upper: &Bound<Vec<Value>>,
    ) -> Result<(Bound<Slice>, Bound<Slice>)> {
        let types = if index == 0 { &self.key } else { &self.index(index)?.columns };
        let (from, to) = byte_range(&key_prefix(fragment, index), types, index != 0, lower, upper)?;
        Ok((Bound::Included(Slice::from(from)), to.map_or(Bound::Unbounded, |to| Bound::Excluded(Slice::from(to)))))
    }

    /// Builds the unique violation error for `row`.
    pub(crate) fn unique_violation(&self, index: Option<&IndexCodec>, row: &[Value]) -> Error {
        let (name, columns) = match index {
            Some(index) => (index.name.as_str(), &index.columns),
            None => (self.table.primary_key.as_deref().unwrap_or("row id"), &self.key),
        };
        let columns =
            columns.iter().map(|(position, ty)| (self.table.columns[*position].name.as_str(), ty, &row[*position]));
        Error::new(ErrorKind::UniqueViolation, format!("duplicate key value violates unique constraint \"{name}\""))
            .detail(format!("Key {} already exists.", describe(columns)))
            .constraint(name)
            .table(&self.table.name)
    }
}

/// Returns the row key, without its prefix, in an entry of an index that is not covering.
pub(super) fn row_key_in_entry<'e>(key: &'e [u8], payload: &'e [u8]) -> Result<&'e [u8]> {
    let row_key = payload.split_first_chunk::<2>().and_then(|(head, rest)| match *head {
        ROW_KEY_IN_PAYLOAD => Some(rest),
        offset => key.get(usize::from(u16::from_le_bytes(offset))..),
    });
    row_key.ok_or_else(|| corrupt("index entry"))
}
