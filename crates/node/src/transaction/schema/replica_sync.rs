//! Synchronizes the replicas of leaderless tables before their definition or placement changes.
//!
//! Invariant: the table is locked exclusively and every replica's node is in the term, so no replica accepts writes.
//! Test: `both_sides_of_partition_accept_writes_and_converge`.

use crate::shared::context::NodeContext;
use crate::shared::damaged_sites;
use crate::transaction::locks::Locker;
use atoll_model::{
    Catalog, CatalogCommand, Error, Fragment, FragmentId, LayoutStep, RepartitionStep, Result, SiteId, Table,
    TableChange,
};
use atoll_ports::cluster::TableLock;
use futures::{StreamExt as _, TryStreamExt as _, stream};

/// Number of fragments whose replicas are synchronized concurrently.
const MAX_CONCURRENT_SYNCS: usize = 16;

/// Makes the replicas of a leaderless table identical.
pub(crate) struct ReplicaSync<'a> {
    pub(in crate::transaction) node: &'a NodeContext,
    pub(in crate::transaction) locks: Locker<'a>,
}

impl ReplicaSync<'_> {
    /// Synchronizes the replicas of the leaderless tables that a command changes. The tables must be locked.
    pub(super) async fn converge_for_command(
        &self,
        previous: &Catalog,
        next: &Catalog,
        command: &CatalogCommand,
    ) -> Result<()> {
        let is_unreachable = |fragment: &Fragment| {
            fragment.replicas.iter().all(|site| self.check_site_in_term(previous, *site).is_err())
        };
        let has_damaged_replica = |fragment: &Fragment| {
            fragment.written_replicas().any(|site| damaged_sites::is_damaged(self.node, previous, site))
        };
        for (_, table) in previous.tables().updated_since(next.tables()) {
            if table.leaderless().is_none() {
                continue;
            }
            match command {
                // These changes are safe even if a replica behind a network partition continues with the old
                // definition.
                CatalogCommand::BeginMove { .. }
                | CatalogCommand::CancelMove { .. }
                | CatalogCommand::MarkSiteStale { .. }
                | CatalogCommand::MarkSiteDataLost { .. }
                | CatalogCommand::Rejoin { .. }
                | CatalogCommand::Layout { step: LayoutStep::AddReplicas | LayoutStep::Cancel, .. }
                | CatalogCommand::Repartition { step: RepartitionStep::Abort, .. }
                | CatalogCommand::AlterTable { change: TableChange::SetLeaderless(_), .. } => {}
                // All replicas of some fragment are unreachable, so its rows are effectively lost. Allow the table to
                // be dropped without synchronization. Otherwise the nodes of those replicas could never be removed.
                CatalogCommand::DropTable { .. } if table.fragments.iter().any(is_unreachable) => {}
                // A damaged replica may never converge, and its node cannot reset while the table exists.
                CatalogCommand::DropTable { .. } if table.fragments.iter().any(has_damaged_replica) => {
                    let mut sites = table.fragments.iter().flat_map(Fragment::written_replicas);
                    sites.try_for_each(|site| self.check_site_in_term(previous, site))?;
                }
                CatalogCommand::PromoteReplica { fragment, .. } => {
                    self.converge_replicas(table, Some(fragment)).await?
                }
                CatalogCommand::Object(atoll_model::ObjectCommand::FinishRebuild { .. }) => {
                    self.converge_replicas(table, None).await?;
                    let committed = self.node.catalog.current.load_full();
                    if let Some((old, new)) = committed.tables().get(&table.id).zip(next.tables().get(&table.id)) {
                        let sources = (0..old.fragments.len()).collect();
                        self.node.replicator()?.copy_request_ids_to(old, sources, &new.fragments).await?;
                    }
                }
                _ => self.converge_replicas(table, None).await?,
            }
        }
        Ok(())
    }

    /// Locks a leaderless table against writers and synchronizes its replicas: those of the fragment `only`, or of all
    /// fragments.
    ///
    /// # Errors
    /// `SiteUnavailable` if a replica is unreachable, or its node is not a member of the term and may therefore be
    /// accepting writes.
    pub(crate) async fn converge_replicas(&self, table: &Table, only: Option<&str>) -> Result<()> {
        if table.leaderless().is_none() {
            return Ok(());
        }
        self.locks.acquire_table_lock(table.id, TableLock::Exclusive).await?;
        let replicator = self.node.replicator()?;
        let committed = self.node.catalog.current.load_full();
        let Some(table) = committed.tables().get(&table.id) else { return Ok(()) };
        let fragments = table.fragments.iter().filter(|fragment| only.is_none_or(|name| fragment.name == name));
        let replicas: Vec<(FragmentId, Vec<SiteId>)> =
            fragments.map(|f| (f.id, f.written_replicas().collect())).collect();
        let requires_all_error = |error: Error| {
            let message = format!("this operation requires all replicas of leaderless table \"{}\"", table.name);
            error
                .reworded(format!("{message}: {error}"))
                .detail("A partitioned replica may be accepting writes, and none can catch up on rows that this transaction has locked.")
                .hint("Retry when the replica is reachable or the move has finished, and before any write to the table. Use REMOVE NODE to remove a node permanently.")
        };
        let mut sites: Vec<SiteId> = replicas.iter().flat_map(|(_, sites)| sites).copied().collect();
        sites.sort_unstable();
        sites.dedup();
        for site in sites {
            self.check_site_in_term(&committed, site).map_err(requires_all_error)?;
            self.node
                .coordinator
                .wait_for_acknowledged_commits(self.node.sites.participant(site)?)
                .await
                .map_err(requires_all_error)?;
        }
        let convergences: Vec<_> =
            replicas.iter().map(|(fragment, sites)| replicator.converge(*fragment, sites)).collect();
        stream::iter(convergences)
            .buffer_unordered(MAX_CONCURRENT_SYNCS)
            .try_collect::<()>()
            .await
            .map_err(requires_all_error)
    }

    fn check_site_in_term(&self, catalog: &Catalog, site: SiteId) -> Result<()> {
        let (Some(term), Some(node)) = (&self.node.role.term, catalog.sites().get(&site).and_then(|site| site.node()))
        else {
            return Ok(());
        };
        if node == term.links().me() || term.other_members().iter().any(|member| member.node == node) {
            return Ok(());
        }
        Err(Error::site_outage(&catalog.sites().name_of(site), "is unavailable"))
    }
}
