//! The OIDs of partitions. TRUNCATE, a rewrite and some moves give a fragment a new ID, because the ID names its
//! storage.
//!
//! Invariant: a partition keeps its OID, as its [original ID](crate::Fragment::original_id).

use crate::{Catalog, Column, Error, FragmentId, Fragmentation, Result, Table, Tables};
use std::sync::Arc;

/// Returns true if a column stores object IDs.
pub(crate) fn are_needed(tables: &Tables) -> bool {
    tables.values().flat_map(|table| &table.columns).any(Column::holds_object_ids)
}

impl Table {
    /// Returns true if stored object IDs in the named column could be replaced when their objects get new ones.
    pub fn can_hold_object_ids(&self, catalog: &Catalog, column: &str) -> bool {
        let has_bounds = |key: &Fragmentation| {
            matches!(key, Fragmentation::List(_) | Fragmentation::Range(_))
                && self.key_positions_of(key).iter().any(|position| self.columns[*position].name == column)
        };
        self.leaderless().is_none() && !catalog.topics.contains_key(&self.id) && !self.partition_keys().any(has_bounds)
    }

    /// Checks that every column of object IDs [can hold them](Table::can_hold_object_ids).
    ///
    /// # Errors
    /// 0A000 for the first column that cannot.
    pub fn check_object_ids(&self, catalog: &Catalog) -> Result<()> {
        let mut columns = self.columns.iter().filter(|column| column.holds_object_ids() && !column.hidden);
        let Some(column) = columns.find(|column| !self.can_hold_object_ids(catalog, &column.name)) else {
            return Ok(());
        };
        Err(Error::unsupported(format!("column \"{}\" cannot store object IDs in this layout", column.name))
            .detail("Topics, leaderless tables and the keys of list or range partitions can store only names.")
            .hint("Change the type of the column to text first."))
    }
}

pub(crate) fn check(next: &Catalog, previous: &Catalog) -> Result<()> {
    for (_, table) in next.tables.updated_since(&previous.tables) {
        table.check_object_ids(next)?;
    }
    Ok(())
}

/// Gives each new fragment the OID of the partition that it replaces.
pub(crate) fn preserve(next: &mut Catalog, previous: &Catalog) {
    let mut replaced = Vec::new();
    for (id, table) in next.tables.updated_since(&previous.tables) {
        let Some(old) = previous.tables.get(id) else { continue };
        for (position, new) in table.fragments.iter().enumerate() {
            if old.fragments.get(position).is_none_or(|old| old.id != new.id)
                && let Some((owner, at)) = previous.fragment(table.name.sibling(&new.name))
                && owner.id == *id
                && owner.fragments[at].oid() != new.oid()
            {
                replaced.push((*id, position, FragmentId(owner.fragments[at].oid())));
            }
        }
    }
    for (id, position, original) in replaced {
        if let Some(table) = next.tables.get_mut(&id) {
            Arc::make_mut(table).fragments[position].original_id = Some(original);
        }
    }
}
