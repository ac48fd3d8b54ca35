//! Gives the primary's tables the fragments of a standby.
//!
//! Partitions, declared shard keys and co-location are part of a definition, so the standby follows them. It decides by
//! itself how many hash fragments a table has, and where fragments are stored.
//!
//! Invariant: a fragment keeps its ID only if it has the same rows as before, and the new definition can read them.

use super::identifiers;
use super::sites::SiteChooser;
use crate::catalog::apply::errors::check_all_serve;
use crate::catalog::apply::tables::fragments::derived_fragment;
use crate::{
    Allocation, Catalog, Column, ColumnId, Follow, Fragment, FragmentId, Fragmentation, Index, RepartitionState,
    Result, ShardKey, Table, derived_values,
};
use std::sync::Arc;

/// A table with the standby's fragments.
struct Placed {
    table: Table,
    /// For each fragment, the position of the one that had its bounds and sites before.
    origins: Vec<Option<usize>>,
    allocation: Allocation,
}

/// Replaces the tables of `next`, which are the primary's.
pub(super) struct Layouts<'a> {
    pub(super) own: &'a Catalog,
    pub(super) follow: &'a Follow,
    pub(super) next: &'a mut Catalog,
}

impl<'a> Layouts<'a> {
    pub(super) fn place_all(mut self) -> Result<()> {
        let follow = self.follow;
        for root in follow.source.tables.values().filter(|table| !is_derived(table)) {
            let ordinary = SiteChooser { own: self.own, follow, source: root }.without_regions();
            let mut pending = vec![self.place_root(ordinary.as_ref().unwrap_or(root))?];
            while let Some(placed) = pending.pop() {
                for child in follow.source.tags().derived_from(placed.table.id) {
                    pending.push(self.place_child(&child, &placed)?);
                }
                self.next.allocations.insert(placed.table.id, placed.allocation);
                self.next.tables.insert(placed.table.id, Arc::new(placed.table));
            }
        }
        Ok(())
    }

    /// Returns the standby's version of a table, unless its rows are replicated in another way.
    fn earlier(&self, source: &Table) -> Option<&'a Table> {
        let conflict = |table: &Table| table.leaderless().map(|options| options.conflict);
        let chooser = SiteChooser { own: self.own, follow: self.follow, source };
        let own: &'a Table = self.own.tables.get(&source.id)?;
        (conflict(own) == conflict(source) && own.is_global() == chooser.is_global()).then_some(own)
    }

    fn place_root(&mut self, source: &Table) -> Result<Placed> {
        let chooser = SiteChooser { own: self.own, follow: self.follow, source };
        let is_partitioned = self.follow.source.placement().has_declared_fragments(source);
        let fresh = chooser.allocation();
        let stored = self.own.allocations.get(&source.id);
        let earlier = self.earlier(source).filter(|own| {
            !is_derived(own)
                && self.own.placement().has_declared_fragments(own) == is_partitioned
                && (is_partitioned || self.keeps_sharding(own, source))
                && (fresh.region.is_none() || stored.is_some_and(|own| own.region == fresh.region))
        });
        let allocation = earlier.and(stored).cloned().unwrap_or(fresh);
        let mut table = source.without_shards();
        let mut origins: Vec<Option<usize>>;
        if let Some(own) = earlier.filter(|_| !is_partitioned) {
            table.fragmentation = own.fragmentation.clone();
            table.fragments =
                own.fragments.iter().map(|old| self.continued(own, source, old)).collect::<Result<_>>()?;
            origins = (0..own.fragments.len()).map(Some).collect();
        } else {
            table.fragments.retain(|fragment| fragment.bounds.salted_key().is_none());
            let stays = |at: &usize, theirs: &Fragment| {
                earlier.is_some_and(|own| chooser.keeps_region(theirs, &own.fragments[*at]))
            };
            let matches = matching_partitions(&table, earlier).into_iter().zip(&table.fragments);
            origins = matches.map(|(origin, theirs)| origin.filter(|at| stays(at, theirs))).collect();
            table.fragments = self.mirror(&table, earlier, &origins, &chooser, &allocation)?.into();
            if let Some(own) = earlier {
                self.keep_shards(&mut table, own, &mut origins);
            }
        }
        self.finish(&mut table, source, earlier);
        Ok(Placed { table, origins, allocation })
    }

    /// Returns true if a table without partitions can keep the standby's shard key and fragments.
    fn keeps_sharding(&self, own: &Table, source: &Table) -> bool {
        let primary = &self.follow.source;
        if own.fragments.is_empty() || source.fragments.is_empty() {
            return false;
        }
        // The bounds of a salted key are values, whose type a rewrite can change.
        let is_rewritten = own.fragments.iter().any(|fragment| self.follow.replaced.contains(&fragment.id));
        if own.fragments.are_salted() && (is_rewritten || !reads_rows_of(source, own)) {
            return false;
        }
        let columns = own.fragmentation.columns();
        if let Some(region_column) = own.region_column() {
            let is_hashable = |column: &ColumnId| *column == region_column || source.key.contains(column);
            let has_regions = match source.region_column() {
                Some(theirs) => theirs == region_column && own.regions().is_superset(&source.regions()),
                // A former primary keeps the regions that the new one lacks.
                None => primary.sites.regions().is_empty() && has_automatic_key(primary, source),
            };
            return has_regions && source.position(region_column).is_some() && columns.iter().all(is_hashable);
        }
        if own.fragmentation == source.fragmentation {
            return true;
        }
        let suits_definition = columns == source.key
            || (columns.iter().all(|column| source.position(*column).is_some())
                && primary.shard_keys().is_usable(ShardKey { table: source, columns })
                && (source.has_hidden_key() || source.key.starts_with(columns)));
        suits_definition
            && has_automatic_key(self.own, own)
            && has_automatic_key(primary, source)
            && primary.tags().derived_from(source.id).is_empty()
    }

    /// Returns the standby's counterparts of the fragments of `table`, which are the primary's.
    fn mirror(
        &mut self,
        table: &Table,
        earlier: Option<&Table>,
        origins: &[Option<usize>],
        chooser: &SiteChooser<'_>,
        allocation: &Allocation,
    ) -> Result<Vec<Fragment>> {
        let is_partitioned = self.follow.source.placement().has_declared_fragments(table);
        let mut fragments = Vec::with_capacity(origins.len());
        for (position, (theirs, origin)) in table.fragments.iter().zip(origins).enumerate() {
            let name = theirs.name.clone();
            let bounds = theirs.bounds.clone();
            let mut fragment = match earlier.zip(*origin) {
                Some((own, at)) => Fragment { name, bounds, ..self.continued(own, table, &own.fragments[at])? },
                None => {
                    let replicas = chooser.replicas(allocation, position, theirs)?;
                    Fragment::serving(FragmentId(self.next.fresh_id()?), name, bounds, replicas)
                }
            };
            if is_partitioned {
                fragment.original_id = Some(FragmentId(theirs.oid())).filter(|oid| *oid != fragment.id);
            }
            fragments.push(fragment);
        }
        Ok(fragments)
    }

    /// Gives the partitions that have kept their storage the shards that they had.
    fn keep_shards(&self, table: &mut Table, own: &Table, origins: &mut Vec<Option<usize>>) {
        for position in (0..origins.len()).rev() {
            let Some(origin) = origins[position].filter(|at| own.fragments[*at].id == table.fragments[position].id)
            else {
                continue;
            };
            let below = own.fragments[own.fragments.descendants(Some(origin))].iter();
            let shards = below.take_while(|fragment| fragment.bounds.is_shard());
            let shards: Vec<Fragment> =
                shards.map(|shard| Fragment { bounds: shard.bounds.own().clone(), ..shard.clone() }).collect();
            let key = own.partition_key(Some(origin)).columns();
            let is_intact = shards.iter().all(|shard| !self.follow.replaced.contains(&shard.id))
                && key.iter().all(|column| table.position(*column).is_some());
            if !shards.is_empty() && is_intact {
                let next = position + 1;
                origins.splice(next..next, (1..=shards.len()).map(|offset| Some(origin + offset)));
                table.insert_shards(position, key.to_vec(), shards);
            }
        }
    }

    /// Gives a co-located table one fragment beside each of its parent's.
    fn place_child(&mut self, source: &Table, parent: &Placed) -> Result<Placed> {
        let is_direct = matches!(source.fragmentation, Fragmentation::Derived { direct: true, .. });
        let earlier = self.earlier(source).filter(|own| own.fragmentation == source.fragmentation);
        let origins: Vec<Option<usize>> = parent.origins.iter().map(|origin| earlier.and(*origin)).collect();
        let mut fragments = Vec::with_capacity(origins.len());
        for (position, (beside, origin)) in parent.table.fragments.iter().zip(&origins).enumerate() {
            let derived =
                derived_fragment(&source.name, &parent.table.name, FragmentId(0), beside, is_direct, position);
            fragments.push(match earlier.zip(*origin) {
                Some((own, at)) => {
                    Fragment { bounds: derived.bounds, ..self.continued(own, source, &own.fragments[at])? }
                }
                None => {
                    check_all_serve(&parent.table)?;
                    Fragment { id: FragmentId(self.next.fresh_id()?), ..derived }
                }
            });
        }
        let mut table = Table { fragments: fragments.into(), ..source.clone() };
        self.finish(&mut table, source, earlier);
        table.on_replica_down = parent.table.on_replica_down;
        let allocation = earlier.and_then(|own| self.own.allocations.get(&own.id).cloned());
        Ok(Placed { table, origins, allocation: allocation.unwrap_or(Allocation::new(vec![], 1)) })
    }

    /// Returns a fragment of `own` for the definition `source`. It has a new ID if it cannot keep its rows.
    fn continued(&mut self, own: &Table, source: &Table, old: &Fragment) -> Result<Fragment> {
        let mut fragment = old.clone();
        let primary = &self.follow.source;
        let lacks_values =
            derived_values::adds_derived_columns(own, source) && !self.own.sites.has_only_embedded_replicas(own);
        if self.follow.replaced.contains(&old.id) || !reads_rows_of(source, own) || lacks_values {
            fragment.id = FragmentId(self.next.fresh_id()?);
            fragment.original_id = None;
            fragment.adopted.clear();
            fragment.lost = false;
        } else if identifiers::is_taken(primary, old.oid()) && !primary.placement().has_declared_fragments(source) {
            fragment.original_id = Some(FragmentId(self.next.fresh_id()?));
        }
        Ok(fragment)
    }

    /// Replaces the remaining fields that describe the primary's placement.
    fn finish(&self, table: &mut Table, source: &Table, earlier: Option<&Table>) {
        table.replication = SiteChooser { own: self.own, follow: self.follow, source }.replication(table, earlier);
        table.on_replica_down = earlier.unwrap_or(source).on_replica_down;
        let stored = self.own.tables.get(&source.id);
        table.global_indexes = stored.map(|own| own.global_indexes.clone()).unwrap_or_default();
        // An unchanged generation tells the global indexes that replaced fragments have taken their rows with them.
        let generation = stored.map_or(0, |own| own.repartitioning.generation);
        let state = earlier.map(|own| own.repartitioning.clone()).unwrap_or_default();
        table.repartitioning = RepartitionState { auto: source.repartitioning.auto, generation, ..state };
    }
}

fn is_derived(table: &Table) -> bool {
    matches!(table.fragmentation, Fragmentation::Derived { .. })
}

/// Returns true if a table is sharded by its storage key, or by columns that Atoll has chosen.
fn has_automatic_key(catalog: &Catalog, table: &Table) -> bool {
    let is_chosen = catalog.allocations.get(&table.id).is_some_and(|allocation| allocation.family.is_some());
    matches!(&table.fragmentation, Fragmentation::Hash(columns) if is_chosen || *columns == table.key)
}

/// Returns true if the stored rows and index entries of `own` are valid under the definition `source`. The primary logs
/// every other change of stored values.
fn reads_rows_of(source: &Table, own: &Table) -> bool {
    let keeps_coding = |new: &Column| {
        let Some(old) = own.position(new.id).map(|position| &own.columns[position]) else { return true };
        new.widened_from == old.widened_from || (new.is_widened_version_of(old) && !own.widening_changes_keys(old))
    };
    // A former primary can have some entries of an unfinished index, which its build would not remove.
    let is_half_built = |index: &Index| index.invalid && index.is_ready() && source.index(index.id).is_some();
    source.key == own.key && source.columns.iter().all(keeps_coding) && !own.indexes.iter().any(is_half_built)
}

/// Returns for each partition of `table` the position of the partition of `earlier` that has the same rows.
fn matching_partitions(table: &Table, earlier: Option<&Table>) -> Vec<Option<usize>> {
    let positions = 0..table.fragments.len();
    // The bounds of a partition do not tell whether its salted keys are stored elsewhere.
    let Some(own) = earlier.filter(|own| !own.fragments.are_salted()) else { return vec![None; positions.len()] };
    let bounds: Vec<_> = (0..own.fragments.len()).map(|position| own.partition_bounds(Some(position))).collect();
    let mut start = 0;
    let origin = |position: usize| {
        let wanted = table.partition_bounds(Some(position));
        let key = table.declared_key(Some(position));
        let is_same = |at: &usize| {
            bounds[*at] == wanted && own.fragments[*at].bounds.is_partition() && own.declared_key(Some(*at)) == key
        };
        // Both lists are mostly in the same order.
        let found = (start..bounds.len()).chain(0..start).find(is_same)?;
        start = found + 1;
        Some(found)
    };
    positions.map(origin).collect()
}
