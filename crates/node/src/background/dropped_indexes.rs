//! Deletes the entries of dropped indexes and the large values of dropped columns from this node's store. A table never
//! reuses the number of either, so the gaps in its numbers are the dropped ones, and no list needs to be stored.
//!
//! Invariant: a part is deleted only after all transactions have ended, on all nodes, that began with it.

use crate::cluster::term::NodeRequest;
use crate::shared::context::NodeContext;
use atoll_model::{Catalog, CatalogVersion, ColumnId, FragmentId, IndexId, NodeId, Result, SiteId, Table, probes};
use atoll_ports::cluster::TransactionInfo;
use atoll_ports::site::Site;
use atoll_ports::supervisor::JobHandle;
use atoll_ports::ticks;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between visits to all tables. A member of a group that was behind can receive entries after their purge.
const FULL_SWEEP_INTERVAL: Duration = Duration::from_secs(3600);

type Transactions = BTreeSet<(NodeId, u64)>;

/// A part of a table that has keys of its own in the store.
#[derive(Clone, Copy)]
enum Part {
    Index(IndexId),
    Column(ColumnId),
}

/// The parts that are missing from one catalog.
struct Sweep {
    catalog: Arc<Catalog>,
    parts: Vec<(SiteId, FragmentId, Part)>,
    /// The transactions that must end first. They are listed once all nodes have the catalog.
    readers: Option<Transactions>,
}

/// Runs the job until the node is dropped.
pub(crate) async fn run(node: Weak<NodeContext>, job: JobHandle) {
    let mut sweep = Sweep { catalog: Arc::new(Catalog::initial()), parts: vec![], readers: None };
    let interval = probes::threshold("dropped indexes: interval of checks", Duration::from_millis(200), POLL_INTERVAL);
    let mut delay = interval;
    let mut began_at = Instant::now();
    loop {
        ticks::pause(delay).await;
        let Some(node) = node.upgrade().filter(|node| node.role.minority.is_none() && !node.coordinator.has_ended())
        else {
            return;
        };
        if sweep.parts.is_empty() {
            if began_at.elapsed() >= FULL_SWEEP_INTERVAL {
                (sweep.catalog, began_at) = (Arc::new(Catalog::initial()), Instant::now());
            }
            sweep = Sweep::after(&sweep.catalog, node.catalog.latest());
        }
        delay = job.record_round(sweep.step(node).await, interval);
    }
}

fn is_dropped(table: &Table, part: Part) -> bool {
    match part {
        Part::Index(index) => !table.has_never_used_index(index) && !table.uses_index_number(index),
        Part::Column(column) => !table.has_never_used_column(column) && table.position(column).is_none(),
    }
}

impl Sweep {
    fn after(swept: &Catalog, catalog: Arc<Catalog>) -> Sweep {
        let mut parts = vec![];
        for (_, table) in catalog.tables().updated_since(swept.tables()) {
            // A fragment that has come from another table may have more dropped parts here.
            let owners = table.fragments.iter().map(|own| swept.placement().fragment_by_id(own.id));
            let owners: Vec<Option<&Arc<Table>>> = owners.map(|found| found.map(|(owner, _)| owner)).collect();
            let indexes = (1..table.next_index).map(IndexId).map(Part::Index);
            let columns = (1..table.next_column).map(ColumnId).map(Part::Column);
            for part in indexes.chain(columns).filter(|own| is_dropped(table, *own)) {
                for (fragment, owner) in table.fragments.iter().zip(&owners) {
                    let was_dropped = |earlier: &Arc<Table>| is_dropped(earlier, part);
                    if owner.is_some_and(was_dropped) {
                        continue;
                    }
                    for replica in fragment.all_replicas() {
                        let stored_id = table.stored_id(fragment.id, replica);
                        let sites = catalog.sites().storage_sites(replica);
                        parts.extend(sites.into_iter().map(|site| (site, stored_id, part)));
                    }
                }
            }
        }
        Sweep { catalog, parts, readers: None }
    }

    async fn step(&mut self, node: Arc<NodeContext>) -> Result<()> {
        // A node that does not respond may still read, until it has left the term.
        if self.parts.is_empty() || self.has_readers(&node).await.unwrap_or(true) {
            return Ok(());
        }
        let weak = Arc::downgrade(&node);
        drop(node);
        while let Some(&(site, fragment, part)) = self.parts.last() {
            let site: Option<Arc<dyn Site>> = weak.upgrade().and_then(|node| Some(node.sites.get(site).ok()?.site));
            if let Some(site) = &site
                && let Some(store) = site.local_store()
            {
                match part {
                    Part::Index(index) => store.purge_index(fragment, index).await?,
                    Part::Column(column) => store.purge_column(fragment, column).await?,
                }
            }
            self.parts.pop();
        }
        Ok(())
    }

    /// A transaction that has switched to a newer catalog counts too, because it may still run an older plan.
    async fn has_readers(&mut self, node: &NodeContext) -> Result<bool> {
        let me = node.coordinator.me().node;
        let version = self.catalog.version();
        if node.active.oldest_catalog(version) < version {
            return Ok(true);
        }
        let mut open: Transactions = node.active.all().iter().map(|txn| (me, txn.number())).collect();
        if let Some(term) = &node.role.term {
            for peer in term.other_members() {
                if term.call::<CatalogVersion>(peer.node, &NodeRequest::OldestCatalog).await? < version {
                    return Ok(true);
                }
                let theirs = term.call::<Vec<TransactionInfo>>(peer.node, &NodeRequest::Transactions).await?;
                open.extend(theirs.iter().filter_map(|txn| Some((peer.node, txn.id?))));
            }
        }
        Ok(!self.readers.get_or_insert_with(|| open.clone()).is_disjoint(&open))
    }
}
