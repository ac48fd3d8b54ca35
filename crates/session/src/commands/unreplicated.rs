//! The NOTICE for a new table that has only one replica in a cluster.
//!
//! Invariant: the console's list of unreplicated tables (`front/console/findings.js`) uses the same rule.

use crate::statement::StatementContext;
use atoll_model::{BLOBS_TABLE, Catalog, CatalogCommand, Fragment, SiteEngine};
use atoll_ports::session::Notice;

/// Sends the notice if `command`, which was just applied, created a fragment whose rows exist on one node only.
pub(super) fn notify(cx: &StatementContext, command: &CatalogCommand) {
    let (name, fragment_name) = match command {
        CatalogCommand::CreateTable(new) => (&new.name, None),
        CatalogCommand::CreateFragment { table, fragment } => (table, Some(&fragment.name)),
        _ => return,
    };
    let catalog = cx.catalog();
    let Some(table) =
        catalog.table(name).filter(|_| name.as_str() != BLOBS_TABLE && !catalog.schemas().is_temporary(name.schema()))
    else {
        return;
    };
    let mut created = table
        .fragments
        .iter()
        .filter(|fragment| fragment_name.is_none_or(|fragment_name| fragment.name == *fragment_name));
    if !created.any(|fragment| is_unreplicated(&catalog, fragment)) || cx.shared.cluster.nodes().is_empty() {
        return;
    }
    let message = match fragment_name {
        Some(fragment) => format!("fragment \"{fragment}\" of table \"{name}\" is not replicated"),
        None => format!("table \"{name}\" is not replicated"),
    };
    let options = match catalog.sites().default_groups().next() {
        Some(_) => "SET (replication = 'default')",
        None => "SET (replicas = 3, replication = 'quorum') or SET (replicas = 2, replication = 'all')",
    };
    let hint =
        format!("Its rows are lost if a node loses its disk. To replicate a table, use ALTER TABLE … {options}.");
    cx.notice(Notice::new("NOTICE", "00000", message).hint(hint));
}

/// Returns true for a fragment whose only replica is at an embedded site. Replica groups and external databases may
/// replicate by themselves.
fn is_unreplicated(catalog: &Catalog, fragment: &Fragment) -> bool {
    let [site] = fragment.replicas.as_slice() else { return false };
    catalog.sites().get(site).is_some_and(|site| site.engine == SiteEngine::Embedded)
}
