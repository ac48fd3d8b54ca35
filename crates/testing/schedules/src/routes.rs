//! The routes of Atoll's statements: the settings that force each one, and how often the subject has taken them.
//!
//! Invariant: the route of a schedule depends only on its seed and its layout.

use crate::history::Layout;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The start of each series of the metric that counts the routes.
const SERIES: &str = "atoll_statement_routes_total{route=\"";

/// A route of `docs/internals/statements.md`. If several can run a statement, Atoll prefers the earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Route {
    Scalar,
    PostponedInsert,
    Bulk,
    Cache,
    Call,
    SiteUpdate,
    Point,
    Lookup,
    FollowerRows,
    Batches,
    Rows,
}

/// Each route with its name in settings and metrics.
const ROUTES: &[(Route, &str)] = &[
    (Route::Scalar, "scalar"),
    (Route::PostponedInsert, "postponed_insert"),
    (Route::Bulk, "bulk"),
    (Route::Cache, "cache"),
    (Route::Call, "call"),
    (Route::SiteUpdate, "site_update"),
    (Route::Point, "point"),
    (Route::Lookup, "lookup"),
    (Route::FollowerRows, "follower_rows"),
    (Route::Batches, "batches"),
    (Route::Rows, "rows"),
];

/// Numbers of statements by their route.
pub type RouteCounts = BTreeMap<Route, u64>;

impl Route {
    fn all() -> impl Iterator<Item = Route> {
        ROUTES.iter().map(|(route, _)| *route)
    }

    /// Returns the routes that a layout has.
    pub fn of_layout(layout: Layout) -> Vec<Route> {
        let is_possible = |route: &Route| match route {
            // No layout has a site in PostgreSQL, and no schedule has a COPY.
            Route::SiteUpdate | Route::Bulk => false,
            Route::Call | Route::FollowerRows => layout != Layout::Standalone,
            _ => true,
        };
        Route::all().filter(is_possible).collect()
    }

    /// Returns the route that a seed forces. Consecutive seeds take turns, and one turn leaves the choice to Atoll.
    pub fn of_seed(seed: u64, layout: Layout) -> Option<Route> {
        let routes = Route::of_layout(layout);
        let turns = routes.len() as u64 + 1;
        routes.get((seed % turns) as usize).copied()
    }

    pub fn name(self) -> &'static str {
        ROUTES.iter().find(|(route, _)| *route == self).expect("each route should be listed").1
    }

    /// Returns true for a route that only an access by a unique key can take. A policy or a view can prevent it.
    pub fn needs_key(self) -> bool {
        matches!(self, Route::SiteUpdate | Route::Point | Route::Lookup)
    }

    /// Returns true if a session with this assignment would seldom or never take the route.
    pub fn is_prevented_by(self, setting: &str) -> bool {
        matches!((self, setting), (Route::Call, "atoll.distribute = on") | (Route::Lookup, "enable_indexscan = off"))
    }

    /// Returns true if forcing this route disables `other`.
    pub fn disables(self, other: Route) -> bool {
        // These run COPY and parts of routines, so they do not compete with the route of a query or a change.
        let is_separate = matches!(other, Route::Scalar | Route::PostponedInsert | Route::Bulk);
        other < self && (!is_separate || self == Route::Rows)
    }

    /// Returns the assignments with which a statement takes this route whenever it can.
    pub fn settings(self) -> Vec<String> {
        let disabled: Vec<&str> = Route::all().filter(|other| self.disables(*other)).map(Route::name).collect();
        let disabling = (!disabled.is_empty()).then(|| format!("atoll.disabled_routes = '{}'", disabled.join(", ")));
        let preference = match self {
            Route::Cache => Some("atoll.cache_ttl = '10min'"),
            Route::Call => Some("atoll.relay = on"),
            Route::FollowerRows => Some("atoll.local_reads = on"),
            Route::Batches => Some("atoll.small_plans = off"),
            _ => None,
        };
        disabling.into_iter().chain(preference.map(str::to_owned)).collect()
    }
}

/// Returns how often some nodes have taken each route. A node that does not respond is left out, because the
/// comparison reports its failure.
///
/// # Panics
/// If a node has a route that the search does not know.
pub fn read_counts(nodes: &[SocketAddr]) -> RouteCounts {
    let mut counts = RouteCounts::new();
    for node in nodes {
        let Ok(response) = atoll_e2e::http::request(*node, &["GET /metrics"], b"") else { continue };
        let metrics = response.text();
        for (name, value) in metrics.lines().filter_map(|line| line.strip_prefix(SERIES)?.split_once("\"} ")) {
            let route = Route::all().find(|route| route.name() == name);
            let route = route.unwrap_or_else(|| panic!("the search should know the route {name}"));
            *counts.entry(route).or_default() += value.parse::<u64>().expect("a counter should be an integer");
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_disables_those_that_would_take_its_statements() {
        assert_eq!(Route::PostponedInsert.settings(), Vec::<String>::new());
        assert_eq!(Route::Call.settings(), ["atoll.disabled_routes = 'cache'", "atoll.relay = on"]);
        assert!(Route::all().all(|other| Route::Rows.disables(other) == (other != Route::Rows)));
    }
}
