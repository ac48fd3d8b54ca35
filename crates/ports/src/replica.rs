//! Identifies one fragment's rows on one site, and describes their size.

use std::sync::Arc;

use atoll_model::{ColumnMask, FragmentId, SiteId, Table};
use serde::{Deserialize, Serialize};

/// A replica of a fragment, with the table definition used to interpret its rows.
#[derive(Clone, Debug)]
pub struct Replica {
    /// The replica's site.
    pub site: SiteId,
    /// The ID under which the site [stores](Table::stored_id) the replica's fragment.
    pub fragment: FragmentId,
    /// The table definition from the transaction's catalog.
    pub table: Arc<Table>,
    /// The positions whose contents the caller needs. At any other, a request that returns rows (not batches) may
    /// return an [`UnreadValue`](atoll_model::UnreadValue) for a large value.
    pub needed: ColumnMask,
    /// The positions that the caller of a lookup by key reads. At any other, the lookup may return NULL.
    pub projection: ColumnMask,
}

impl Replica {
    /// Returns a replica whose rows are read with all their values.
    pub fn new(site: SiteId, fragment: FragmentId, table: Arc<Table>) -> Replica {
        let fragment = table.stored_id(fragment, site);
        Replica { site, fragment, table, needed: ColumnMask::ALL, projection: ColumnMask::ALL }
    }

    /// Sets [`Replica::needed`].
    #[must_use]
    pub fn needing(self, needed: ColumnMask) -> Replica {
        Replica { needed, ..self }
    }

    /// Sets [`Replica::projection`].
    #[must_use]
    pub fn projecting(self, projection: ColumnMask) -> Replica {
        Replica { projection, ..self }
    }
}

/// A site-local version of a fragment's contents.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FragmentVersion {
    /// The site.
    pub site: SiteId,
    /// The version number on that site.
    pub number: u64,
}

/// The approximate size of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FragmentStatistics {
    /// The number of rows.
    pub rows: u64,
    /// The size of the rows in bytes, excluding index entries.
    pub bytes: u64,
    /// A number that increases with every commit that writes to the fragment. Equal values imply equal contents.
    pub change_version: u64,
}
