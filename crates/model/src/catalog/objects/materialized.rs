//! Materialized views: tables that store the result of a query.
//!
//! Invariant: all rows of a view come from one execution of its query and are replaced in a single commit.

use crate::{RelationId, Zone};
use serde::{Deserialize, Serialize};

/// The metadata that a materialized view has in addition to its table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaterializedView {
    /// The defining query, as SQL.
    pub query: String,
    /// The relations that the query reads. They cannot be dropped while the view exists.
    pub depends_on: Vec<RelationId>,
    /// The automatic refresh interval in seconds, or `None` if the view is only refreshed manually.
    pub refresh: Option<u64>,
    /// The time of the last refresh in microseconds since the Unix epoch, or `None` if the view has not been populated.
    pub as_of: Option<i64>,
    /// The settings of the session that created the view. `None` if an older release created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<RefreshSettings>,
}

/// The session settings that affect the result of a materialized view's query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefreshSettings {
    /// The value of `TimeZone`.
    pub time_zone: String,
    /// The value of `DateStyle`.
    pub date_style: String,
}

impl RefreshSettings {
    /// Returns the settings of a session with this time zone and date style.
    pub fn from_zone(zone: &Zone) -> Self {
        RefreshSettings { time_zone: zone.name().to_owned(), date_style: zone.dates().to_string() }
    }
}
