//! Decides when TRUNCATE of a partition leaves the table's other partitions open to writers.
//!
//! Invariant: a writer of another partition gets the same result under the definitions before and after the command,
//! because no constraint and no background task relates its rows to those of the emptied partition.

use atoll_model::{Catalog, ColumnId, Fragment, FragmentId, Fragmentation, Index, Table};

/// Returns true if the writers of a table pass [the gates of its partitions](super::partition_locks). Every write asks.
pub(super) fn has_partition_gates(table: &Table) -> bool {
    let may_have_partitions = match table.fragmentation {
        Fragmentation::List(_) | Fragmentation::Range(_) | Fragmentation::Nested { .. } => true,
        // This spares the tables that have spread.
        Fragmentation::Hash(_) => table.repartitioning.generation == 0,
        _ => false,
    };
    may_have_partitions && table.fragments.len() > 1 && table.global_indexes.is_empty() && table.leaderless().is_none()
}

/// Returns true if each partition of a table can be truncated while the others are written.
pub(super) fn has_independent_partitions(catalog: &Catalog, table: &Table) -> bool {
    let is_settled =
        |own: &Fragment| !own.lost && own.adopted.is_empty() && own.joining.is_empty() && own.stale_replicas.is_empty();
    has_partition_gates(table)
        && !table.fragments.are_salted()
        && table.fragments.iter().all(is_settled)
        && table.target_fragments().is_empty()
        && table.preparation.is_none()
        && table.shadows.is_none()
        && table.indexes.iter().all(|index| !index.invalid)
        && catalog.tags().references_to(table.id).next().is_none()
        && catalog.placement().co_located(table.id).len() == 1
        && !catalog.topics().contains_key(&table.id)
        && has_local_keys(table)
}

/// Returns true if no unique or exclusion constraint compares the rows of two partitions.
fn has_local_keys(table: &Table) -> bool {
    let declared = table.without_shards();
    let separates = |columns: &[ColumnId]| declared.fragmentation.columns().iter().all(|own| columns.contains(own));
    let is_local = |index: &Index| {
        let definition = index.declared();
        let keys = definition.keys.iter().filter(|key| key.collation.is_none());
        let equal = keys.filter(|key| key.operator.as_deref().is_none_or(|operator| operator == "="));
        let columns: Vec<ColumnId> = equal.filter_map(|key| key.column().copied()).collect();
        let member = table.partition_member(&index.name).and_then(|own| declared.fragments.position_of(&own.fragment));
        separates(&columns) || member.is_some_and(|position| declared.fragments.subtree(position).len() == 1)
    };
    (table.has_hidden_key() || separates(&table.key)) && table.indexes.iter().filter(|own| own.unique).all(is_local)
}

/// Returns true if some partitions have new fragments in `new`, and nothing else has changed.
pub(super) fn has_only_truncated(old: &Table, new: &Table) -> bool {
    let outline = |table: &Table| {
        let mut outline = table.without_shards();
        for fragment in &mut outline.fragments {
            fragment.id = FragmentId(fragment.oid());
            fragment.original_id = None;
        }
        outline
    };
    let has_same_ids = old.fragments.iter().map(|own| own.id).eq(new.fragments.iter().map(|own| own.id));
    !has_same_ids && outline(old) == outline(new)
}
