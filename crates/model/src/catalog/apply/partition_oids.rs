//! The OIDs of partitions. TRUNCATE, a rewrite and some moves give a fragment a new ID, because the ID names its storage.
//!
//! Invariant: while a column stores object IDs, a partition keeps its OID. Release 0.3.0 cannot read such a catalog, so
//! it never discards an [original ID](crate::Fragment::original_id) that is needed.

use crate::FragmentId;
use crate::catalog::{Catalog, Column};
use std::sync::Arc;

pub(super) fn are_needed(catalog: &Catalog) -> bool {
    catalog.tables.values().flat_map(|table| &table.columns).any(Column::holds_object_ids)
}

/// Gives each new fragment the OID of the partition that it replaces.
pub(super) fn preserve(next: &mut Catalog, previous: &Catalog) {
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
    if replaced.is_empty() || !are_needed(next) {
        return;
    }
    for (id, position, original) in replaced {
        if let Some(table) = next.tables.get_mut(&id) {
            Arc::make_mut(table).fragments[position].original_id = Some(original);
        }
    }
}
