//! Materialized views: tables that hold what a query gave.
//!
//! Invariant: their rows are those of one run of the query, and change in one commit.

use super::Catalog;
use crate::{RelationId, Zone};
use serde::{Deserialize, Serialize};

/// What a materialized view has beside what every table has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Materialized {
    /// Its query, as SQL.
    pub query: String,
    /// Relations that the query reads: they cannot be dropped while it stands.
    pub depends_on: Vec<RelationId>,
    /// After how many seconds it is refreshed; `None`: when it is asked for.
    pub refresh: Option<u64>,
    /// When its query was last run, in microseconds since 1970; `None`: it has not been, so there is nothing to read.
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
    /// The settings of a session with this time zone and date style.
    pub fn of(zone: &Zone) -> Self {
        RefreshSettings { time_zone: zone.name().to_owned(), date_style: zone.dates().to_string() }
    }
}

impl Catalog {
    /// What a table is as a materialized view, if it is one.
    pub fn materialized(&self, name: &str) -> Option<&Materialized> {
        self.materialized.get(&self.table(name)?.id).map(|view| &**view)
    }
}
