//! Keeps the IDs that a standby allocates apart from those of its primary.
//!
//! The standby allocates well above the primary's next ID, and simply continues there after a promotion. The former
//! primary then does the same, so the next ID of a cluster never decreases. A busy primary still reaches the IDs that
//! the standby has used earlier. Only entry tables and the OIDs of fragments share a namespace with its objects, and no
//! stored value refers to either, so they give way.
//!
//! Invariant: after a [`Follow`](crate::Follow), no entry table or undeclared fragment has the OID of a followed object.

use crate::catalog::apply::tables::global_indexes;
use crate::{Catalog, GlobalIndex, RelationId};

/// The distance between the next IDs of a primary and its standby. Each switchover skips that many of 2^30 IDs.
const ID_MARGIN: u32 = 100_000;

pub(super) fn next_own_id(own: &Catalog, source: &Catalog) -> u32 {
    own.next_id.max(source.next_id.saturating_add(ID_MARGIN))
}

/// Returns true if an object or a partition of the primary has this OID.
pub(super) fn is_taken(source: &Catalog, oid: u32) -> bool {
    let is_partition = || {
        let found = source.placement().fragment_by_oid(oid);
        found.is_some_and(|(table, _)| source.placement().has_declared_fragments(table))
    };
    oid < source.next_id && (source.objects().securable(RelationId(oid)).is_some() || is_partition())
}

/// Drops the entry tables whose IDs the primary has given to other objects. Their indexes get new ones.
pub(super) fn drop_overtaken_entry_tables(own: &mut Catalog, source: &Catalog) {
    for entries in own.global_indexes().all() {
        if is_taken(source, entries.stored.id.0) {
            let global = GlobalIndex { index: entries.index, entries: entries.stored.id };
            global_indexes::drop_global_index(own, entries.indexed.id, &global);
        }
    }
}
