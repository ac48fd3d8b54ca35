//! Passes the fragments of a table or partition to another one, for ATTACH PARTITION and DETACH PARTITION. No row
//! moves, because stored keys name the fragment and not the table.
//!
//! Invariants:
//! - A fragment has one owner. The source gets new, empty fragments in place of those that it gives away.
//! - The target [reads the stored rows](Table::indexes_missing_in) as the source did, and never takes a number that
//!   they may still use.

use super::numbering::{carried_name, unusable_number};
use crate::catalog::objects::{limits, names};
use crate::{
    Allocation, Catalog, ColumnId, Error, Fragment, FragmentBounds, FragmentId, Fragmentation, Index, IndexId,
    RelationName, Result, SkippedNumbers, Table, Transfer,
};
use std::sync::Arc;

/// The fragments that store the rows of a table or partition without declared partitions.
struct Storage {
    /// The columns whose hash selects one of several fragments.
    shard_key: Vec<ColumnId>,
    fragments: Vec<Fragment>,
}

/// A table, or one of its partitions.
struct Relation {
    table: Table,
    partition: Option<usize>,
    is_partitioned: bool,
}

impl Relation {
    fn find(catalog: &Catalog, name: &RelationName) -> Result<Relation> {
        let (table, partition) = catalog.relation(name).ok_or_else(|| names::no_relation(name))?;
        let is_partitioned = catalog.placement().has_declared_fragments(table);
        Ok(Relation { table: Table::clone(table), partition, is_partitioned })
    }

    /// Returns the partitions that have no declared partitions, in descending order. `None` stands for the table.
    fn leaves(&self) -> Vec<Option<usize>> {
        if !self.is_partitioned {
            return vec![None];
        }
        let fragments = &self.table.fragments;
        let within = self.partition.map_or(0..fragments.len(), |position| fragments.subtree(position));
        let is_leaf = |bounds: &FragmentBounds| !bounds.is_shard() && bounds.declared_key().is_none();
        within.rev().filter(|position| is_leaf(&fragments[*position].bounds)).map(Some).collect()
    }

    /// Returns true if an index has entries only in the rows of another partition.
    fn is_foreign(&self, index: &Index) -> bool {
        let Some((own, other)) = self.partition.zip(self.table.partition_of_index(index)) else { return false };
        let fragments = &self.table.fragments;
        !self.table.is_within(Some(own), other)
            && !self.table.is_within(fragments.position_of(other), &fragments[own].name)
    }

    /// Returns true if an index has entries only in the rows of this partition.
    fn is_own(&self, index: &Index) -> bool {
        let Some((own, other)) = self.partition.zip(self.table.partition_of_index(index)) else { return false };
        self.table.is_within(self.table.fragments.position_of(other), &self.table.fragments[own].name)
    }
}

pub(crate) fn transfer(catalog: &mut Catalog, transfer: &Transfer) -> Result<()> {
    let mut source = Relation::find(catalog, &transfer.source)?;
    let mut target = Relation::find(catalog, &transfer.target)?;
    let source_leaves = source.leaves();
    let target_leaves = target.leaves();
    let parent = target.partition.and_then(|position| target.table.fragments.parent(position));
    if source.table.id == target.table.id
        || source_leaves.len() != target_leaves.len()
        || target.table.indexes_missing_in(&source.table, parent).is_none_or(|missing| !missing.is_empty())
    {
        let message = format!("\"{}\" cannot take the fragments of \"{}\"", transfer.target, transfer.source);
        return Err(Error::internal(message));
    }
    for name in &transfer.indexes {
        carry_index(&source.table, &mut target.table, name)?;
    }
    merge_numbers(&source, &mut target.table);
    let own: Vec<Index> = source.table.indexes.iter().filter(|index| source.is_own(index)).cloned().collect();
    // The rows that remain have nothing of these indexes, so the partition can bring them back.
    own.iter().for_each(|index| source.table.skipped.add(index));
    // In descending order, the shards that come or go do not shift the leaves that are still to be done.
    for (from, to) in source_leaves.into_iter().zip(target_leaves) {
        let storage = take(catalog, &mut source.table, from)?;
        if to.is_none() && storage.fragments.len() > 1 {
            inherit_allocation(catalog, &source.table, &target.table, &storage);
        }
        put(&mut target.table, to, storage);
    }
    limits::check("fragments in a table", target.table.fragments.len(), limits::MAX_FRAGMENTS + 1)?;
    catalog.tables.insert(source.table.id, Arc::new(source.table));
    catalog.tables.insert(target.table.id, Arc::new(target.table));
    Ok(())
}

/// Adds an index of the source to the target. It has a temporary name and is invalid until it is declared there.
fn carry_index(source: &Table, target: &mut Table, name: &str) -> Result<()> {
    let declared =
        source.declared_indexes().find(|index| index.name == name).ok_or_else(|| names::no_relation(name))?;
    for index in source.with_order(declared) {
        if !target.has_room_for(index) {
            return Err(unusable_number(target, index.id));
        }
        let name = if index.collated.is_some() { String::new() } else { carried_name(name) };
        target.take_numbers_of(Index { name, invalid: true, ..index.clone() }, source);
    }
    Ok(())
}

/// Makes the target treat as dropped each number that has left something in the source's rows, unless it has it too.
fn merge_numbers(source: &Relation, target: &mut Table) {
    let mut absent = SkippedNumbers::default();
    source.table.indexes.iter().filter(|index| source.is_foreign(index)).for_each(|index| absent.add(index));
    let next_column = target.next_column.max(source.table.next_column);
    let next_index = target.next_index.max(source.table.next_index);
    let columns = (1..next_column).map(ColumnId).filter(|id| target.has_never_used_column(*id));
    let indexes = (1..next_index).map(IndexId).filter(|id| target.has_never_used_index(*id));
    target.skipped = SkippedNumbers {
        columns: columns.filter(|id| source.table.has_never_used_column(*id) || absent.columns.contains(id)).collect(),
        indexes: indexes.filter(|id| source.table.has_never_used_index(*id) || absent.indexes.contains(id)).collect(),
    };
    target.next_column = next_column;
    target.next_index = next_index;
}

/// Removes the storage of a leaf, which is then empty.
fn take(catalog: &mut Catalog, table: &mut Table, leaf: Option<usize>) -> Result<Storage> {
    let shard_key = table.partition_key(leaf).columns().to_vec();
    let mut fragments = leaf.map(|position| table.remove_shards(position)).unwrap_or_default();
    let remaining = leaf.map_or(0..table.fragments.len(), |position| position..position + 1);
    if fragments.is_empty() {
        fragments = table.fragments[remaining.clone()].to_vec();
    }
    for fragment in &mut table.fragments[remaining] {
        fragment.id = FragmentId(catalog.fresh_id()?);
    }
    Ok(Storage { shard_key, fragments })
}

/// Replaces the only fragment of a leaf, which is empty.
fn put(table: &mut Table, leaf: Option<usize>, Storage { shard_key, fragments }: Storage) {
    if let [only] = fragments.as_slice() {
        let fragment = &mut table.fragments[leaf.unwrap_or(0)];
        fragment.id = only.id;
        fragment.replicas.clone_from(&only.replicas);
        return;
    }
    let shards =
        fragments.into_iter().map(|own| Fragment { bounds: own.bounds.own().clone(), original_id: None, ..own });
    match leaf {
        Some(position) => table.insert_shards(position, shard_key, shards.collect()),
        None => {
            let prefix = table.name.to_string();
            let named = shards.enumerate().map(|(nth, own)| Fragment { name: format!("{prefix}_{nth}"), ..own });
            table.fragments = named.collect();
            table.fragmentation = Fragmentation::Hash(shard_key);
        }
    }
}

/// Places a table that gets the shards of a partition like the table that had them, and lets them split again.
fn inherit_allocation(catalog: &mut Catalog, source: &Table, target: &Table, storage: &Storage) {
    let locality = storage.fragments.first().and_then(|shard| catalog.placement().locality_of(shard));
    let in_region = locality.map(|own| Allocation::in_locality(Some(own)));
    let Some(allocation) = in_region.or_else(|| catalog.allocations.get(&source.id).cloned()) else { return };
    let is_default = allocation.on_default_groups && storage.shard_key == target.key;
    catalog.allocations.insert(target.id, Allocation { family: is_default.then_some(target.id), ..allocation });
}
