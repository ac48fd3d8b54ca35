//! Gives global tables a copy in each new default group, and removes their copies from the groups that are retiring.
//!
//! Invariant: copies change only through a replica change, which drops none before the remaining ones serve.

use super::change_catalog;
use super::move_plan::Trigger;
use crate::shared::context::NodeContext;
use atoll_model::{Catalog, CatalogCommand, LayoutRequest, LayoutStep, Replication, Result, SiteId, Table, Tag};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Starts the next change of a global table's copies. Returns false if there is none.
///
/// # Errors
/// The last error, if no change can start.
pub(super) async fn follow_groups(node: &Arc<NodeContext>) -> Result<bool> {
    let catalog = node.catalog.latest();
    let outdated: Vec<_> = catalog
        .tags()
        .tables(Tag::Global)
        .filter(|table| next_command(&catalog, table).is_some())
        .map(|table| table.id)
        .collect();
    let mut outcome = Ok(false);
    for id in outdated {
        let plan = |latest: &Catalog| {
            let table = latest.tables().get(&id).filter(|table| table.is_global());
            Ok(Vec::from_iter(table.and_then(|table| next_command(latest, table))))
        };
        match change_catalog(node, Trigger::Automatic, plan).await {
            Ok(()) => return Ok(true),
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}

fn next_command(catalog: &Catalog, table: &Table) -> Option<CatalogCommand> {
    let wanted: BTreeSet<SiteId> = catalog.global_tables().groups().ok()?.into_iter().collect();
    // A staging table of a restore gets further copies once it is visible.
    if catalog.schemas().is_temporary(table.name.schema()) {
        return None;
    }
    let fragment = table.fragments.first().filter(|fragment| !fragment.lost)?;
    let step = if let Some(change) = &table.repartitioning.replica_change {
        // The change would wait forever for a copy in a group that is gone for good.
        change.sites.iter().flatten().any(|site| !wanted.contains(site)).then_some(LayoutStep::Cancel)?
    } else {
        let present: BTreeSet<SiteId> = fragment.all_replicas().collect();
        // An invalid index can stay forever. So can a schema change, because a stale copy prevents all DDL.
        let may_finish = table.preparation.is_some() && !fragment.has_stale_replicas();
        let waits_for_ddl = may_finish || (table.has_unfinished_parts() && present.is_subset(&wanted));
        if table.change_id().is_some() || waits_for_ddl || present == wanted {
            return None;
        }
        let request = LayoutRequest { replication: Some(Replication::Global), ..LayoutRequest::default() };
        LayoutStep::Begin(Box::new(request))
    };
    Some(CatalogCommand::Layout { table: table.name.clone(), step })
}
