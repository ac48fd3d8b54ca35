//! Lets ATTACH PARTITION in a large transaction lock the partitioned table only after the commit has been built.
//!
//! The transaction may have loaded, copied or indexed the attached table, or logged its rows for a changefeed, and the
//! build takes as long as that did. The table's writers meanwhile use the old definition, so their rows are like those
//! that it already had.
//!
//! Invariants:
//! - Until it has the lock, the transaction neither defines, indexes, locks nor writes the table's earlier fragments. A
//!   request for any lock on the table takes the exclusive one. Checked in `storage::check_owner_is_locked`,
//!   `storage::build_index`.
//! - The default partitions are checked again under the lock. Test: `large_attach_locks_its_table_only_at_the_commit`.

use super::SchemaChange;
use crate::shared::orphans::settle_group;
use atoll_model::{Catalog, RelationId, Result, SiteId, probes};
use atoll_ports::cluster::Release;
use atoll_ports::site::Isolation;
use atoll_ports::task::delay_point;
use std::collections::BTreeSet;

impl SchemaChange<'_> {
    /// Returns the table that a command from `previous` to `next` can change without its lock, if there is one.
    pub(super) async fn postpone_lock(&self, previous: &Catalog, next: &Catalog) -> Result<Option<RelationId>> {
        let lock_set = self.locks.lock_set;
        let Some(attaching) = lock_set.attaching.if_used(|attaching| *attaching).flatten() else { return Ok(None) };
        let id = attaching.table;
        let Some((old, new)) = previous.tables().get(&id).zip(next.tables().get(&id)) else { return Ok(None) };
        let builds_index = new.valid_indexes().any(|index| old.index(index.id).is_none());
        if builds_index || lock_set.mode(id).is_some() {
            return Ok(None);
        }
        if lock_set.is_postponed(id) {
            return Ok(Some(id));
        }
        let min_large_branches = probes::threshold("partition: large branches that postpone a lock", 0, 1_usize);
        let is_large = usize::from(self.storage.branches.branch_set.has_large_branch()) >= min_large_branches;
        // A fixed snapshot cannot be validated without the lock.
        let may_postpone = self.options.isolation == Isolation::ReadCommitted
            && (is_large || attaching.logs_many_rows)
            && self.node.role.all_nodes_run(Release::V0_6)
            && !self.locks.has_created(id)
            && !previous.schemas().is_temporary(old.name.schema())
            && old.global_indexes.is_empty()
            && previous.sites().has_only_embedded_replicas(old);
        if !may_postpone {
            return Ok(None);
        }
        for site in sites_of(previous, id) {
            if previous.sites().is_group(site) && !self.storage.defines_on_first_write(previous, site).await? {
                return Ok(None);
            }
        }
        probes::rare("partition: ATTACH postpones the lock of its table");
        lock_set.postponed.lock().push(id);
        Ok(Some(id))
    }

    /// Takes the postponed locks, and repeats the checks that needed them. It uses none of the transaction's branches.
    pub(in crate::transaction) async fn take_postponed_locks(&self) -> Result<()> {
        let ddl = self.catalog_state.lock().ddl.clone();
        let Some(ddl) = ddl else { return Ok(()) };
        let mut tables: Vec<RelationId> = self.locks.lock_set.postponed.lock().clone();
        tables.retain(|id| ddl.has_changed(*id));
        delay_point("partition: before the postponed lock").await;
        self.locks.acquire_exclusive_locks(&tables).await?;
        for id in tables {
            // No definition has waited for the commits that failed nodes have left.
            for site in sites_of(&ddl.base, id) {
                settle_group(self.node, site).await?;
            }
        }
        for partition in &ddl.unchecked_defaults {
            partition.check_committed(&self.storage).await?;
        }
        Ok(())
    }
}

fn sites_of(catalog: &Catalog, table: RelationId) -> BTreeSet<SiteId> {
    let mut sites = BTreeSet::new();
    if let Some(table) = catalog.tables().get(&table) {
        table.fragments.iter().for_each(|fragment| sites.extend(fragment.written_replicas()));
    }
    sites
}
