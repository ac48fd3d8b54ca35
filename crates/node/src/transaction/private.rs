//! The IDs and the commit of a session's private temporary objects.
//!
//! Invariants:
//!
//! - Their IDs come from a range that the committed catalog has skipped. They are therefore unique in the cluster, also
//!   after a crash, and an object keeps its ID and its rows when it becomes shared. Checked in `allocate_ids`.
//! - Their rows commit only if the rest of the transaction does. They need not be durable, because a crash ends the
//!   session.

use super::Txn;
use super::branches::BranchList;
use super::catalog::CatalogView;
use super::locks::Locker;
use super::pending_catalog::CatalogOverlay;
use crate::shared::context::NodeContext;
use crate::shared::private_storage;
use atoll_model::{Catalog, RelationId, Result, costly_invariant};
use atoll_ports::cluster::{CommitControl as _, PrivateObjects};
use atoll_ports::site::{Branch, BranchOptions, Isolation};
use std::sync::Arc;

/// Allocates consecutive IDs, and returns the first. Returns `None` if the node needs a new range, which it cannot
/// commit while the transaction holds the catalog lock.
pub(super) async fn allocate_ids(node: &Arc<NodeContext>, locks: &Locker<'_>, count: u32) -> Result<Option<u32>> {
    loop {
        let first = node.catalog.take_private_ids(count);
        if first.is_some() || locks.branches.catalog.holds_catalog_lock() {
            return Ok(first);
        }
        let lock = locks.acquire_catalog_lock(locks.lock_set.timeout.get()).await?;
        node.table_locks.forget_catalog_holder(locks.id);
        if let Some(first) = node.catalog.take_private_ids(count) {
            return Ok(Some(first));
        }
        let range = node.catalog.allocate_private_range(count);
        let txn = Txn::begin(node, BranchOptions::default());
        txn.catalog_state.lock().overlay().skip_ids(range.end, lock);
        txn.commit().await?;
        costly_invariant!(node.catalog.latest().next_id() >= range.end, "the catalog has skipped the private IDs");
        node.catalog.set_private_range(range);
    }
}

/// The part of a commit that only its session sees.
pub(super) struct PrivateCommit {
    objects: Arc<PrivateObjects>,
    /// The catalog without and with the objects, if the transaction has run DDL.
    catalogs: Option<(Arc<Catalog>, Arc<Catalog>)>,
    /// The branch on this node's store, if it takes no part in the commit decision.
    branch: Option<Arc<dyn Branch>>,
    /// True if the transaction has written to shared tables.
    has_shared_writes: bool,
}

impl PrivateCommit {
    /// Separates the private part of a transaction that has ended.
    pub(super) fn split_off(
        view: &CatalogView<'_>,
        isolation: Isolation,
        branches: &mut BranchList,
        ddl: Option<&CatalogOverlay>,
    ) -> Option<PrivateCommit> {
        let objects = view.private_objects.get()?.clone();
        let ddl = ddl?;
        let catalogs = ddl.has_run_ddl().then(|| (ddl.shared.catalog.clone(), ddl.current.catalog.clone()));
        let position = private_branch(view, branches, ddl);
        if let Some(position) = position
            && let Some(writes) = branches[position].1.embedded_writes()
        {
            writes.skip_sync();
        }
        // A serializable branch must validate its reads before the decision.
        let branch = position.filter(|_| isolation != Isolation::Serializable).map(|at| branches.remove(at).1);
        let has_shared_writes = branches.iter().any(|(_, branch)| branch.has_writes());
        Some(PrivateCommit { objects, catalogs, branch, has_shared_writes })
    }

    /// Commits the private part, after the rest has committed.
    pub(super) async fn complete(self) -> Result<()> {
        if let Some(branch) = self.branch
            && let Err(error) = branch.commit().await
        {
            if !self.has_shared_writes {
                return Err(error);
            }
            // The transaction has committed, so the session must not see its tables without these rows.
            tracing::warn!(%error, "could not write to a session's temporary tables; ending the session");
            self.objects.mark_lost();
        } else if let Some((shared, own)) = self.catalogs {
            self.objects.replace(shared, own);
        }
        Ok(())
    }
}

/// Returns the position of the branch on this node's store, if it has written and locked only private rows.
fn private_branch(view: &CatalogView<'_>, branches: &BranchList, ddl: &CatalogOverlay) -> Option<usize> {
    let sites = &view.node.sites;
    let catalog = &ddl.shared;
    let local = sites.participant(private_storage::site(view.node, catalog)?).ok()?;
    let position = branches.iter().position(|(participant, branch)| *participant == local && branch.has_writes())?;
    let locked = view.lock_set.locked_tables();
    let is_stored_locally = |id: RelationId| {
        catalog.tables().get(&id).is_some_and(|table| {
            let mut replicas =
                table.fragments.iter().chain(table.target_fragments()).flat_map(|own| own.all_replicas());
            replicas.any(|site| sites.participant(site).ok().is_none_or(|participant| participant == local))
        })
    };
    // A write also locks the parent rows of its foreign keys.
    let has_shared_rows = (locked.iter().filter_map(|id| catalog.tables().get(id)))
        .any(|table| is_stored_locally(table.id) || table.foreign_keys.iter().any(|key| is_stored_locally(key.parent)));
    let has_private_rows = ddl.has_run_ddl() || locked.iter().any(|id| ddl.is_private(*id));
    (has_private_rows && !has_shared_rows && !ddl.has_changes()).then_some(position)
}
