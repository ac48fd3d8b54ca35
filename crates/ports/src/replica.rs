//! Identifies one fragment's rows on one site, and describes their size.

use std::sync::Arc;

use atoll_model::{FragmentId, SiteId, Table};
use serde::{Deserialize, Serialize};

/// A replica of a fragment, with the table definition used to interpret its rows.
#[derive(Clone, Debug)]
pub struct Replica {
    /// The replica's site.
    pub site: SiteId,
    /// The replica's fragment.
    pub fragment: FragmentId,
    /// The table definition from the transaction's catalog.
    pub table: Arc<Table>,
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
