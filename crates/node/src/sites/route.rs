//! Determines which replicas of a fragment a transaction reads, locks and writes. This is the only place that depends
//! on a table's replication protocol.
//!
//! Invariant: a writer conflicts with every holder of the row's lock on the first replica. For a leaderless table, this
//! holds only on the replica to which it writes. A foreign key locks only one copy of a global table, which may be any.

use atoll_model::{Error, ErrorKind, Fragment, PendingReplica, Replication, Result, SiteId, Table};
use atoll_ports::site::Replica;
use std::collections::BTreeMap;
use std::sync::Arc;

static NO_REPLICAS: BTreeMap<SiteId, PendingReplica> = BTreeMap::new();

/// The replicas of one fragment, grouped by how a transaction uses them.
#[derive(Clone, Copy)]
pub(crate) struct Route<'a> {
    /// Any one of these can serve a read.
    pub(crate) reads: &'a [SiteId],
    /// Rows are locked on each of these, in this order. The row locks and unique index entries on the first replica are
    /// authoritative for all replicas.
    pub(crate) locks: &'a [SiteId],
    /// Changes are applied to each of these, and the commit waits for all of them.
    pub(crate) writes: &'a [SiteId],
    /// Replicas under backfill, which receive row images after the others are written.
    pub(crate) backfill_targets: &'a BTreeMap<SiteId, PendingReplica>,
    /// True if no replica has all rows.
    pub(crate) is_lost: bool,
}

impl<'a> Route<'a> {
    /// Returns the route for the fragment at `fragment_index`, if it exists.
    pub(crate) fn for_fragment(table: &'a Table, fragment_index: usize) -> Option<Route<'a>> {
        let Fragment { replicas, joining, lost, .. } = table.fragments.get(fragment_index)?;
        let backfill_targets = match table.replication {
            // A replica group counts as one replica, because its site handles the quorum.
            Replication::All | Replication::Quorum | Replication::Global => joining,
            // Joining replicas catch up through replication. Rows are written to one replica (see
            // `Route::restrict_to`), and DDL is applied to all.
            Replication::Leaderless(_) => &NO_REPLICAS,
        };
        Some(Route { reads: replicas, locks: replicas, writes: replicas, backfill_targets, is_lost: *lost })
    }

    /// Restricts the route to a single replica.
    pub(crate) fn restrict_to(self, site: SiteId) -> Route<'a> {
        let one = self.writes.iter().find(|replica_site| **replica_site == site).map_or(&[][..], std::slice::from_ref);
        Route { reads: one, locks: one, writes: one, ..self }
    }

    /// Returns the replica to write if there is exactly one and no backfill is in progress.
    pub(crate) fn single_write_site(&self) -> Option<SiteId> {
        match self.writes {
            [only] if self.backfill_targets.is_empty() => Some(*only),
            _ => None,
        }
    }
}

pub(crate) fn replica(table: &Arc<Table>, fragment_index: usize, site: SiteId) -> Result<Replica> {
    let fragment = table.fragments.get(fragment_index).ok_or_else(|| missing_fragment_error(table, fragment_index))?;
    table.check_not_lost(fragment)?;
    Ok(Replica::new(site, fragment.id, table.clone()))
}

pub(crate) fn of_fragment(table: &Table, fragment_index: usize) -> Result<Route<'_>> {
    Route::for_fragment(table, fragment_index).ok_or_else(|| missing_fragment_error(table, fragment_index))
}

/// Returns the replica whose row locks and unique index entries are authoritative for all replicas of the fragment.
pub(crate) fn first_replica(table: &Arc<Table>, fragment_index: usize) -> Result<Replica> {
    let site = of_fragment(table, fragment_index)?
        .locks
        .first()
        .ok_or_else(|| missing_fragment_error(table, fragment_index))?;
    replica(table, fragment_index, *site)
}

pub(crate) fn missing_fragment_error(table: &Table, fragment_index: usize) -> Error {
    Error::new(
        ErrorKind::SerializationFailure,
        format!("table \"{}\" no longer has fragment {fragment_index}", table.name),
    )
    .hint("The table's definition has changed. Retry the transaction.")
}
