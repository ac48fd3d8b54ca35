//! Which copies of a fragment a transaction reads, locks and writes: the one place that decides by a table's protocol.
//!
//! Invariant: whoever writes a row meets everybody who has locked it, at the copy that stands for all; of a leaderless table, at the copy where it writes.

use atoll_model::{Building, Fragment, Replication, SiteId, Table};
use std::collections::BTreeMap;

static NONE: BTreeMap<SiteId, Building> = BTreeMap::new();

/// The copies of one fragment, by what a transaction does there.
#[derive(Clone, Copy)]
pub(super) struct Route<'a> {
    /// Any one of these answers a read.
    pub(super) reads: &'a [SiteId],
    /// Rows are locked at each of these, in this order. The first one's locks and unique entries stand for all.
    pub(super) locks: &'a [SiteId],
    /// Changes go to each of these, and the commit waits for all of them.
    pub(super) writes: &'a [SiteId],
    /// These are being built: they get row images after the others.
    pub(super) images: &'a BTreeMap<SiteId, Building>,
    /// None of them has all rows.
    pub(super) is_lost: bool,
}

impl<'a> Route<'a> {
    /// That of the fragment at a position, if the table has one there.
    pub(super) fn of(table: &'a Table, at: usize) -> Option<Route<'a>> {
        let Fragment { replicas, joining, lost, .. } = table.fragments.get(at)?;
        let images = match table.replication {
            // A replica group is one copy: its quorums are behind the port.
            Replication::All | Replication::Quorum => joining,
            // Joining copies follow by themselves. Rows go to [one](Route::at) copy, definitions to all.
            Replication::Leaderless(_) => &NONE,
        };
        Some(Route { reads: replicas, locks: replicas, writes: replicas, images, is_lost: *lost })
    }

    /// The route by one of the copies alone.
    pub(super) fn at(self, site: SiteId) -> Route<'a> {
        let one = self.writes.iter().find(|copy| **copy == site).map_or(&[][..], std::slice::from_ref);
        Route { reads: one, locks: one, writes: one, ..self }
    }

    /// The copy that is all there is to write, if there is such a one.
    pub(super) fn only(&self) -> Option<SiteId> {
        match self.writes {
            [only] if self.images.is_empty() => Some(*only),
            _ => None,
        }
    }
}
