//! Tracks the fragments and sequences of private temporary objects, which no catalog lists, and purges them.
//!
//! Invariant: a fragment's record is written to the node's own store by the commit that creates the fragment, and is
//! deleted after its rows. A crash loses only the latest commits, so it leaves no rows without a record.

use super::context::NodeContext;
use crate::metadata::persist;
use atoll_model::{Catalog, FragmentId, RelationId, Result, Site, SiteEngine, SiteId};
use atoll_ports::site::{Branch, BranchOptions};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const PREFIX: &[u8] = b"temporary/";
const FORMAT: u32 = 1;

/// A fragment or a sequence.
#[derive(Serialize, Deserialize)]
struct Record {
    id: u32,
    /// The site of a fragment.
    site: Option<SiteId>,
    /// The session that uses it, or `None` once it is dropped.
    session: Option<u64>,
}

fn key(id: u32) -> Vec<u8> {
    [PREFIX, id.to_be_bytes().as_slice()].concat()
}

/// Returns the site that stores this node's private tables.
pub(crate) fn site(node: &NodeContext, catalog: &Catalog) -> Option<SiteId> {
    let me = node.role.term.as_ref().map(|term| term.links().me());
    let is_local = |site: &Site| site.engine == SiteEngine::Embedded && site.node() == me;
    catalog.sites().values().find(|site| is_local(site)).map(|site| site.id)
}

/// Records the fragments and sequences that a session's command creates and drops.
pub(crate) fn record_change(branch: &dyn Branch, session: u64, previous: &Catalog, next: &Catalog) -> Result<()> {
    let stored = |own: &Catalog, other: &Catalog| -> BTreeSet<(u32, Option<SiteId>)> {
        let fragments = own.tables().updated_since(other.tables()).flat_map(|(_, table)| &table.fragments);
        let sequences = own.sequences().added_since(other.sequences()).map(|(id, _)| (id.0, None));
        fragments.map(|fragment| (fragment.id.0, fragment.replicas.first().copied())).chain(sequences).collect()
    };
    let old = stored(previous, next);
    let new = stored(next, previous);
    for &(id, site) in old.symmetric_difference(&new) {
        let session = new.contains(&(id, site)).then_some(session);
        persist::write(branch, &key(id), FORMAT, &Record { id, site, session })?;
    }
    Ok(())
}

/// Purges what was dropped, and what belongs to sessions that are no longer open.
pub(crate) async fn purge(node: &NodeContext, is_open: &(dyn Fn(u64) -> bool + Sync)) -> Result<()> {
    let store = site(node, &node.catalog.latest()).and_then(|id| node.sites.get(id).ok());
    let Some(store) = store.map(|open| open.site).filter(|store| !store.is_down()) else { return Ok(()) };
    let branch = store.begin(BranchOptions { synchronous_commit: false, ..BranchOptions::default() }).await?;
    let mut records: Vec<Record> = persist::list(&*branch, "temporary object", PREFIX, FORMAT)?;
    records.retain(|record| !record.session.is_some_and(is_open));
    if records.is_empty() {
        return Ok(());
    }
    let catalog = node.catalog.latest();
    for Record { id, site, .. } in records {
        match site {
            Some(site) if catalog.placement().fragment_by_id(FragmentId(id)).is_none() => {
                node.sites.get_or_open_dropped(site)?.purge(FragmentId(id)).await?;
            }
            None if !catalog.sequences().contains_key(&RelationId(id)) => node.sequences.remove_counter(RelationId(id)),
            // The session has moved the object to the catalog, from which it is dropped like any other.
            _ => {}
        }
        persist::remove(&*branch, &key(id))?;
    }
    branch.commit().await.map(drop)
}
