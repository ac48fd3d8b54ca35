//! Where rows are kept in a cluster with regions, and which failure they survive.

use serde::{Deserialize, Serialize};

/// The setting that gives new tables without placement options a region.
pub const DEFAULT_REGION_SETTING: &str = "atoll.default_region";

/// The failure that the rows of a region must survive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Survival {
    /// All replicas are in the region.
    #[default]
    Zone,
    /// The leader is in the region, and no region has a majority of the replicas.
    Region,
}

impl Survival {
    /// Returns the value's name in SQL.
    pub fn name(self) -> &'static str {
        match self {
            Survival::Zone => "zone",
            Survival::Region => "region",
        }
    }

    /// Returns true for the default value.
    pub fn is_zone(&self) -> bool {
        *self == Survival::Zone
    }
}

/// The region of a group, and what the group survives. Fragments move freely among the groups of one locality.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Locality {
    /// The region of the leader.
    pub region: String,
    /// The failure that the group survives.
    pub survive: Survival,
}

impl Locality {
    /// Creates a locality.
    pub fn new(region: &str, survive: Survival) -> Self {
        Locality { region: region.to_owned(), survive }
    }
}
