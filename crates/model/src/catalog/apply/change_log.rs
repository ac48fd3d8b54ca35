//! Turns the change log on and off, and allocates its outboxes.
//!
//! Invariants:
//! - While the log is on, every site that receives writes of a logged table has an outbox.
//! - An outbox remains until its site is dropped or the log is turned off, because it may hold changes of fragments
//!   that have moved away.

use crate::{Catalog, ChangeLog, FragmentId, RelationId, Result, SiteId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Makes the change log match the repositories, sites and tables.
pub(super) fn update(catalog: &mut Catalog) -> Result<()> {
    let existing = catalog.change_log.take();
    let Some(repository) = catalog.repositories.logged().map(|repository| repository.id) else { return Ok(()) };
    let mut log = match existing.filter(|log| log.repository == repository) {
        Some(log) => Arc::unwrap_or_clone(log),
        None => ChangeLog { id: RelationId(catalog.fresh_id()?), repository, outboxes: BTreeMap::new() },
    };
    log.outboxes.retain(|site, _| catalog.sites.contains_key(site));
    let tables = catalog.tables.values().filter(|table| catalog.logging().is_logged(table));
    let written = tables.flat_map(|table| &table.fragments).flat_map(|fragment| fragment.written_replicas());
    let missing: BTreeSet<SiteId> = written.filter(|site| !log.outboxes.contains_key(site)).collect();
    for site in missing {
        log.outboxes.insert(site, FragmentId(catalog.fresh_id()?));
    }
    catalog.change_log = Some(Arc::new(log));
    Ok(())
}
