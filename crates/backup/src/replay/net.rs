//! Reduces the logged changes of a table to one for each key. The states in between are never written, because they
//! need not satisfy the table's unique indexes.
//!
//! Invariant: memory is bounded. Changes that do not fit are partitioned by a hash of the key, recursively, which
//! preserves the order of each key's changes.

use crate::blocking;
use crate::restore::changes::{Key, row_bytes, take_unread_values};
use crate::restore::spool::Spool;
use atoll_model::{ColumnId, Result, Row, Table, Value, probes};
use atoll_ports::change_log::LoggedRows;
use atoll_ports::site::RowChange;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

/// Maximum size of the reduced changes in memory.
const MAX_NET_BYTES: usize = 48 << 20;
/// The number of bits of a key's hash that select its partition at one level.
const PARTITION_BITS: u32 = 5;
/// Maximum size of the changes that wait to be written to one partition.
const PARTITION_BUFFER_BYTES: usize = 128 << 10;

/// What some changes together do to one key.
#[derive(Debug, PartialEq)]
pub(super) struct NetChange {
    /// The row before the first change, if there was one.
    pub(super) old: Option<Row>,
    /// The last image. Its unread values are those of the stored row.
    pub(super) row: Row,
    /// False if the last change has deleted the row.
    pub(super) exists: bool,
}

impl NetChange {
    /// Returns changes that reduce to this one.
    pub(super) fn into_changes(self) -> Vec<RowChange> {
        match (self.old, self.exists) {
            (Some(old), true) => vec![RowChange::Update { old, new: self.row }],
            (Some(old), false) => vec![RowChange::Delete(old)],
            (None, true) => vec![RowChange::Insert(self.row)],
            // A later image of the key must not pass for the first.
            (None, false) => vec![RowChange::Insert(self.row.clone()), RowChange::Delete(self.row)],
        }
    }
}

/// The reduced changes of a table. Its spools hold pairs of column IDs and row changes.
pub(crate) struct NetChanges {
    table: Arc<Table>,
    /// The partitions, each with its consecutive spools and the number of hash bits that its keys have in common.
    pending: Vec<(Vec<Spool>, u32)>,
    limit: usize,
}

impl NetChanges {
    /// Reduces consecutive spools. The rows get the columns of `table`.
    pub(crate) fn new(table: Arc<Table>, spools: Vec<Spool>) -> Self {
        let limit = probes::threshold("standby: bytes of reduced changes", 1024, MAX_NET_BYTES);
        NetChanges { table, pending: vec![(spools, 0)], limit }
    }

    /// Returns the changes of some more keys, in key order.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<NetChange>>> {
        if self.pending.is_empty() {
            return Ok(None);
        }
        let pending = std::mem::take(&mut self.pending);
        let mut moved = NetChanges { table: self.table.clone(), pending, limit: self.limit };
        let (changes, rest) = blocking(move || Ok((moved.reduce_next()?, moved))).await?;
        *self = rest;
        Ok(changes)
    }

    /// Returns some more of the rows that exist in the end. The order of all rows depends only on their keys, and not
    /// on the memory limit. This does blocking I/O.
    pub(crate) fn next_rows(&mut self) -> Result<Option<Vec<Row>>> {
        let Some(changes) = self.reduce_next()? else { return Ok(None) };
        let mut rows: Vec<Row> = changes.into_iter().filter(|own| own.exists).map(|own| own.row).collect();
        rows.sort_by_cached_key(|row| Reverse(partition_path(Key(self.table.key_of(row)).hash_code())));
        Ok(Some(rows))
    }

    fn reduce_next(&mut self) -> Result<Option<Vec<NetChange>>> {
        while let Some((spools, shift)) = self.pending.pop() {
            // A single row can exceed the limit.
            let limit = if shift < u64::BITS { self.limit } else { usize::MAX };
            let mut net = BTreeMap::new();
            let mut bytes = 0;
            let fits = self.visit(&spools, |change| {
                bytes = add(&self.table, &mut net, change, bytes);
                Ok(bytes <= limit || net.len() == 1)
            })?;
            if fits {
                return Ok(Some(net.into_values().collect()));
            }
            drop(net);
            let parts = self.partition(&spools, shift)?;
            self.pending.extend(parts.into_iter().map(|part| (vec![part], shift + PARTITION_BITS)));
        }
        Ok(None)
    }

    fn partition(&self, spools: &[Spool], shift: u32) -> Result<Vec<Spool>> {
        let Some(first) = spools.first() else { return Ok(vec![]) };
        let file = first.new_file()?;
        let columns = column_ids(&self.table);
        let mut parts: Vec<Spool> = (0..1_usize << PARTITION_BITS).map(|_| Spool::new(&file)).collect();
        self.visit(spools, |change| {
            let (RowChange::Insert(row) | RowChange::Update { new: row, .. } | RowChange::Delete(row)) = &change;
            let position = (Key(self.table.key_of(row)).hash_code() >> shift) as usize % parts.len();
            parts[position].push(&(&columns, vec![change]))?;
            parts[position].flush_above(PARTITION_BUFFER_BYTES).map(|()| true)
        })?;
        Ok(parts)
    }

    /// Visits changes until `visit` returns false. Returns true if it never did.
    fn visit(&self, spools: &[Spool], mut visit: impl FnMut(RowChange) -> Result<bool>) -> Result<bool> {
        for spool in spools {
            let is_complete = spool.visit(|(columns, changes): (Vec<ColumnId>, Vec<RowChange>)| {
                for change in (LoggedRows { columns, changes, is_copy: false }).into_changes(&self.table) {
                    if !visit(change)? {
                        return Ok(false);
                    }
                }
                Ok(true)
            })?;
            if !is_complete {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Concatenates the positions of a hash at all levels of partitioning. The greatest path is reduced first.
fn partition_path(hash: u64) -> u128 {
    let shifts = (0..u64::BITS).step_by(PARTITION_BITS as usize);
    let positions = shifts.map(|shift| (hash >> shift) % (1_u64 << PARTITION_BITS));
    positions.fold(0_u128, |path, position| (path << PARTITION_BITS) | u128::from(position))
}

pub(crate) fn column_ids(table: &Table) -> Vec<ColumnId> {
    table.columns.iter().map(|column| column.id).collect()
}

/// Adds a change to those that have the size `bytes`, and returns the new size.
fn add(table: &Table, net: &mut BTreeMap<Key, NetChange>, change: RowChange, bytes: usize) -> usize {
    let (old, mut row, exists) = match change {
        RowChange::Insert(new) => (None, new, true),
        RowChange::Update { old, new } => (Some(old), new, true),
        RowChange::Delete(old) => (Some(old.clone()), old, false),
    };
    match net.entry(Key(table.key_of(&row))) {
        Entry::Vacant(entry) => {
            let images = row_bytes(&row) + old.as_deref().map_or(0, row_bytes);
            let added = size_of::<(Key, NetChange)>() + row_bytes(&entry.key().0) + images;
            entry.insert(NetChange { old, row, exists });
            bytes + added
        }
        Entry::Occupied(entry) => {
            let last = entry.into_mut();
            let others = bytes - row_bytes(&last.row);
            if row.iter().any(Value::is_unread) {
                take_unread_values(&mut row, std::mem::take(&mut last.row));
            }
            last.row = row;
            last.exists = exists;
            others + row_bytes(&last.row)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::spool::SpoolFile;
    use atoll_model::{Column, RelationId, SqlType};
    use rand::{RngExt as _, SeedableRng as _};

    #[test]
    fn net_changes_lead_from_the_first_state_to_the_last_under_any_memory_limit() -> Result<()> {
        let ids = vec![ColumnId(1), ColumnId(2)];
        let columns = ids.iter().map(|id| Column::new(*id, "c", SqlType::Int4)).collect();
        let table = Arc::new(Table { key: vec![ids[0]], ..Table::new(RelationId(1), "t".into(), columns) });
        let row = |key: i64, value: i32| vec![Value::Int4(key as i32), Value::Int4(value)];
        for limit in [500, 20_000, usize::MAX] {
            let mut standby: BTreeMap<i64, Row> = (0..500).map(|key| (key, row(key, -1))).collect();
            let mut primary = standby.clone();
            let mut rng = rand::rngs::StdRng::seed_from_u64(1);
            let mut log = Spool::new(&SpoolFile::create(std::env::temp_dir())?);
            for value in 0..2000 {
                let key = rng.random_range(0..800);
                let change = match primary.insert(key, row(key, value)) {
                    None => RowChange::Insert(row(key, value)),
                    Some(old) if rng.random() => RowChange::Update { old, new: row(key, value) },
                    Some(old) => {
                        primary.remove(&key);
                        RowChange::Delete(old)
                    }
                };
                log.push(&(&ids, vec![change]))?;
                log.flush_above(500)?;
            }
            let mut net = NetChanges { limit, ..NetChanges::new(table.clone(), vec![log]) };
            while let Some(changes) = net.reduce_next()? {
                assert!(changes.len() * size_of::<NetChange>() <= limit);
                for NetChange { old, row, exists } in changes {
                    let key = row[0].as_i64().expect("the key should be an integer");
                    assert_eq!(if exists { standby.insert(key, row) } else { standby.remove(&key) }, old);
                }
            }
            assert_eq!(standby, primary);
        }
        Ok(())
    }

    #[test]
    fn order_of_rows_does_not_depend_on_the_memory_limit() -> Result<()> {
        let ids = vec![ColumnId(1)];
        let columns = vec![Column::new(ids[0], "k", SqlType::Int4)];
        let table = Arc::new(Table { key: ids.clone(), ..Table::new(RelationId(1), "t".into(), columns) });
        let mut orders: Vec<Vec<Row>> = vec![];
        for limit in [1_000, 20_000, usize::MAX] {
            let mut log = Spool::new(&SpoolFile::create(std::env::temp_dir())?);
            let inserts: Vec<RowChange> = (0..1000).map(|key| RowChange::Insert(vec![Value::Int4(key)])).collect();
            log.push(&(&ids, inserts))?;
            let mut net = NetChanges { limit, ..NetChanges::new(table.clone(), vec![log]) };
            let mut order = vec![];
            while let Some(rows) = net.next_rows()? {
                order.extend(rows);
            }
            assert_eq!(order.len(), 1000);
            orders.push(order);
        }
        assert_eq!(orders[0], orders[2]);
        assert_eq!(orders[1], orders[2]);
        Ok(())
    }
}
