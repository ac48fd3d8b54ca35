//! Which copies of a fragment a transaction reads, locks and writes: the one place that decides by a table's protocol.
//!
//! Invariant: whoever writes a row meets everybody who has locked it, at the copy that stands for all; of a leaderless table, at the copy where it writes.

use atoll_model::{Building, Error, ErrorKind, Fragment, Replication, Result, SiteId, Table};
use atoll_ports::site::Replica;
use std::collections::BTreeMap;
use std::sync::Arc;

static NONE: BTreeMap<SiteId, Building> = BTreeMap::new();

/// The copies of one fragment, by what a transaction does there.
#[derive(Clone, Copy)]
pub(crate) struct Route<'a> {
    /// Any one of these answers a read.
    pub(crate) reads: &'a [SiteId],
    /// Rows are locked at each of these, in this order. The first one's locks and unique entries stand for all.
    pub(crate) locks: &'a [SiteId],
    /// Changes go to each of these, and the commit waits for all of them.
    pub(crate) writes: &'a [SiteId],
    /// These are being built: they get row images after the others.
    pub(crate) images: &'a BTreeMap<SiteId, Building>,
    /// None of them has all rows.
    pub(crate) is_lost: bool,
}

impl<'a> Route<'a> {
    /// That of the fragment at a position, if the table has one there.
    pub(crate) fn of(table: &'a Table, at: usize) -> Option<Route<'a>> {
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
    pub(crate) fn at(self, site: SiteId) -> Route<'a> {
        let one = self.writes.iter().find(|copy| **copy == site).map_or(&[][..], std::slice::from_ref);
        Route { reads: one, locks: one, writes: one, ..self }
    }

    /// The copy that is all there is to write, if there is such a one.
    pub(crate) fn only(&self) -> Option<SiteId> {
        match self.writes {
            [only] if self.images.is_empty() => Some(*only),
            _ => None,
        }
    }
}

pub(crate) fn replica(table: &Arc<Table>, at: usize, site: SiteId) -> Result<Replica> {
    let fragment = table.fragments.get(at).ok_or_else(|| no_fragment(table, at))?;
    table.check_not_lost(fragment)?;
    Ok(Replica { site, fragment: fragment.id, table: table.clone() })
}

pub(crate) fn of_fragment(table: &Table, at: usize) -> Result<Route<'_>> {
    Route::of(table, at).ok_or_else(|| no_fragment(table, at))
}

/// The copy whose locks and unique entries stand for all copies.
pub(crate) fn first_replica(table: &Arc<Table>, at: usize) -> Result<Replica> {
    let site = of_fragment(table, at)?.locks.first().ok_or_else(|| no_fragment(table, at))?;
    replica(table, at, *site)
}

pub(crate) fn no_fragment(table: &Table, at: usize) -> Error {
    Error::new(ErrorKind::SerializationFailure, format!("table \"{}\" has no fragment {at} any more", table.name))
        .hint("Its definition has changed: run the transaction again.")
}
