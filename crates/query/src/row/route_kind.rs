//! The names of the routes, as `atoll.disabled_routes`, EXPLAIN and the metric of routes use them.
//!
//! Invariant: [`RouteKind::Rows`] can run every statement, and cannot be disabled.

use metrics::{Counter, counter, describe_counter};
use std::sync::OnceLock;

/// One way to run a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteKind {
    /// A routine evaluates one expression directly on its variables.
    Scalar,
    /// A routine's INSERT computes its row, which is written later with others.
    PostponedInsert,
    /// COPY FROM writes its rows without operators.
    Bulk,
    /// The result cache answers a query, or keeps its result.
    Cache,
    /// The host of a replica group runs the statement.
    Call,
    /// A read or a change by primary key, or an insert of a few rows, runs without operators.
    Point,
    /// A read by a unique index, or a lock by primary key, runs without operators.
    Lookup,
    /// A point plan sends the formulas of an UPDATE to the PostgreSQL site that has the row.
    SiteUpdate,
    /// The row executor reads this node's members of the groups that other nodes lead.
    FollowerRows,
    /// The batch executor computes the statement or parts of it.
    Batches,
    /// The row executor runs the whole statement.
    Rows,
}

impl RouteKind {
    /// All routes, in the order of their declaration.
    pub const ALL: &[RouteKind] = &[
        RouteKind::Scalar,
        RouteKind::PostponedInsert,
        RouteKind::Bulk,
        RouteKind::Cache,
        RouteKind::Call,
        RouteKind::Point,
        RouteKind::Lookup,
        RouteKind::SiteUpdate,
        RouteKind::FollowerRows,
        RouteKind::Batches,
        RouteKind::Rows,
    ];

    /// Returns the name that users see.
    pub fn name(self) -> &'static str {
        match self {
            RouteKind::Scalar => "scalar",
            RouteKind::PostponedInsert => "postponed_insert",
            RouteKind::Bulk => "bulk",
            RouteKind::Cache => "cache",
            RouteKind::Call => "call",
            RouteKind::Point => "point",
            RouteKind::Lookup => "lookup",
            RouteKind::SiteUpdate => "site_update",
            RouteKind::FollowerRows => "follower_rows",
            RouteKind::Batches => "batches",
            RouteKind::Rows => "rows",
        }
    }

    /// Returns the routes that a session can disable.
    pub fn optional() -> impl Iterator<Item = RouteKind> {
        RouteKind::ALL.iter().copied().filter(|kind| *kind != RouteKind::Rows)
    }

    /// Counts a statement that has taken this route.
    pub fn count(self) {
        const NAME: &str = "atoll_statement_routes_total";
        static COUNTERS: OnceLock<Vec<Counter>> = OnceLock::new();
        let counters = COUNTERS.get_or_init(|| {
            describe_counter!(NAME, "Statements of sessions, routines and shipped calls, by the route that they took");
            RouteKind::ALL.iter().map(|kind| counter!(NAME, "route" => kind.name())).collect()
        });
        counters[self as usize].increment(1);
    }
}

/// A set of routes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouteSet(u16);

impl RouteSet {
    /// Parses a list of names with commas between them. Returns `None` unless all name [optional](RouteKind::optional)
    /// routes.
    pub fn parse(list: &str) -> Option<RouteSet> {
        let mut set = RouteSet::default();
        for name in list.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            set = set.with(RouteKind::optional().find(|kind| kind.name().eq_ignore_ascii_case(name))?);
        }
        Some(set)
    }

    /// Returns the set of one route.
    pub fn of(kind: RouteKind) -> RouteSet {
        RouteSet::default().with(kind)
    }

    /// Returns true if the set has a route.
    #[inline]
    pub fn contains(self, kind: RouteKind) -> bool {
        self.0 & (1 << kind as u16) != 0
    }

    /// Returns the set with one more route.
    #[inline]
    #[must_use]
    pub fn with(self, kind: RouteKind) -> RouteSet {
        RouteSet(self.0 | (1 << kind as u16))
    }

    /// Returns the routes that are in either set.
    #[inline]
    pub(crate) fn union(self, other: RouteSet) -> RouteSet {
        RouteSet(self.0 | other.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_are_listed_in_the_order_of_their_counters() {
        let positions: Vec<usize> = RouteKind::ALL.iter().map(|kind| *kind as usize).collect();
        assert_eq!(positions, (0..=RouteKind::Rows as usize).collect::<Vec<_>>());
    }

    #[test]
    fn list_names_only_optional_routes() {
        let expected = RouteSet::of(RouteKind::Point).with(RouteKind::Batches);
        assert_eq!(RouteSet::parse(" Batches,point "), Some(expected));
        assert_eq!(RouteSet::parse(""), Some(RouteSet::default()));
        assert_eq!(RouteSet::parse("point, rows"), None);
        assert_eq!(RouteSet::parse("points"), None);
    }
}
