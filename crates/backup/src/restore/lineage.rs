//! Restores a table that has lost or gained partitions since the backup. Its rows may then come from the chunks and the
//! changes of other tables.
//!
//! A row keeps its key and the numbers of its columns when it changes its table. The history of each key can therefore
//! be replayed by itself, with the [removals](History::removals) between its images.
//!
//! Invariant: the parts are replayed in the order of their epochs. No removal that concerns a table lies within one of
//! that table's parts.

use super::changes::{Image, Key, Reduction, row_bytes, take_unread_values};
use super::history::{History, Origin, Part};
use super::spool::Spool;
use atoll_model::{Column, ColumnId, RelationId, Result, Row, SqlType, Table, Value};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// The history of one table's rows.
pub(super) struct Lineage {
    history: Arc<History>,
    parts: Vec<usize>,
    /// The table to restore, followed by the columns of partition keys that it no longer has.
    pub(super) wide: Arc<Table>,
    width: usize,
    /// The number of removals that count.
    end: usize,
}

/// A row in one table. A key can be in several tables at once.
struct Place {
    origin: Origin,
    row: Row,
}

impl Lineage {
    pub(super) fn new(history: Arc<History>, parts: &BTreeSet<usize>, table: &Table, end: usize) -> Self {
        let mut parts = Vec::from_iter(parts.iter().copied());
        parts.sort_by_key(|part| history.parts[*part].origin.epoch);
        let sources: BTreeSet<RelationId> = parts.iter().map(|part| history.parts[*part].origin.table).collect();
        let mut wide = table.clone();
        for (_, removal) in history.removals.iter().filter(|(source, _)| sources.contains(source)) {
            for (id, missing) in removal.bounds.columns() {
                if wide.position(*id).is_none() {
                    // Its values are only compared with bounds, so the type does not matter.
                    wide.columns.push(Column { missing: missing.clone(), ..Column::new(*id, "", SqlType::Bytea) });
                }
            }
        }
        Lineage { history, parts, wide: Arc::new(wide), width: table.columns.len(), end }
    }

    /// Returns the parts in the order in which they must be added.
    pub(super) fn parts(&self) -> impl Iterator<Item = (usize, &Part)> {
        self.parts.iter().map(|number| (*number, &self.history.parts[*number]))
    }

    pub(super) fn part(&self, number: usize) -> &Part {
        &self.history.parts[number]
    }

    /// Applies the removals before `epoch` to the rows of one key. Returns the size of those that they drop.
    fn advance(&self, places: &mut Vec<Place>, epoch: usize) -> usize {
        let mut dropped = 0;
        places.retain_mut(|Place { origin, row }| {
            for (source, removal) in self.history.removals.get(origin.epoch..epoch).unwrap_or_default() {
                let value = |id: ColumnId| self.wide.position(id).map_or(&Value::Null, |position| &row[position]);
                if *source == origin.table && removal.bounds.contains(value) {
                    let Some(target) = removal.target else {
                        dropped += row_bytes(row);
                        return false;
                    };
                    origin.table = target;
                }
            }
            origin.epoch = origin.epoch.max(epoch);
            true
        });
        dropped
    }
}

impl Reduction for Lineage {
    type Image = (Origin, Image);

    fn table(&self) -> &Table {
        &self.wide
    }

    fn row((_, (row, _)): &Self::Image) -> &Row {
        row
    }

    fn reduce(&self, images: &Spool, limit: usize) -> Result<Option<Vec<Row>>> {
        let mut keys: HashMap<Key, Vec<Place>> = HashMap::new();
        let mut bytes = 0;
        let fits = images.visit(|(origin, (mut row, exists)): Self::Image| {
            let places = keys.entry(Key(self.wide.key_of(&row))).or_insert_with_key(|key| {
                bytes += size_of::<(Key, Vec<Place>, Place)>() + row_bytes(&key.0);
                Vec::with_capacity(1)
            });
            bytes -= self.advance(places, origin.epoch);
            if let Some(position) = places.iter().position(|place| place.origin.table == origin.table) {
                let previous = places.swap_remove(position).row;
                bytes -= row_bytes(&previous);
                take_unread_values(&mut row, previous);
            }
            if exists {
                bytes += row_bytes(&row);
                places.push(Place { origin, row });
            }
            Ok(bytes <= limit)
        })?;
        if !fits {
            return Ok(None);
        }
        let mut rows = vec![];
        for mut places in keys.into_values() {
            self.advance(&mut places, self.end);
            for Place { mut row, .. } in places.into_iter().filter(|place| place.origin.table == self.wide.id) {
                row.truncate(self.width);
                rows.push(row);
            }
        }
        let key = self.wide.key_positions();
        rows.sort_by_cached_key(|row| Key(key.iter().map(|position| row[*position].clone()).collect()));
        Ok(Some(rows))
    }
}
