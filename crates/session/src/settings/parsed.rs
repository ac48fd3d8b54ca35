//! The settings that every statement reads, in parsed form.
//!
//! Invariant: the values have been validated, so parsing cannot fail.

use super::builtin::DISABLED_ROUTES;
use super::values::{Forwarding, Relay, isolation, parse_duration};
use atoll_ports::site::{Isolation, ReadConsistency};
use atoll_query::read::DistributionMode;
use atoll_query::row::{RouteKind, RouteSet};
use atoll_sql::planner::Switches;
use std::collections::BTreeMap;
use std::time::Duration;

/// The parsed values of the settings that every statement reads. Recomputed when a setting changes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ParsedSettings {
    pub(super) lock_timeout: Duration,
    pub(super) statement_timeout: Duration,
    pub(super) transaction_timeout: Duration,
    pub(super) idle_timeout: Duration,
    pub(super) idle_in_transaction_timeout: Duration,
    pub(super) sender_timeout: Duration,
    pub(super) slow_statement_threshold: Option<Duration>,
    pub(super) isolation: Isolation,
    pub(super) read_only: bool,
    pub(super) synchronous_commit: bool,
    pub(super) read_consistency: ReadConsistency,
    pub(super) max_staleness: Duration,
    pub(super) forwarding: Forwarding,
    pub(super) relay: Relay,
    pub(super) cache_ttl: Option<Duration>,
    pub(super) small_plans: bool,
    pub(super) switches: Switches,
    pub(super) distribution: DistributionMode,
    pub(super) prefers_followers: bool,
    pub(super) disabled_routes: RouteSet,
    pub(super) has_request_id: bool,
    pub(super) reports_writes: bool,
    pub(super) tracks_procedural_functions: bool,
    pub(super) tracks_sql_functions: bool,
}

impl ParsedSettings {
    pub(super) fn of(values: &BTreeMap<&'static str, String>) -> Self {
        let time = |name: &str| parse_duration(&values[name].to_ascii_lowercase()).unwrap_or_default();
        let is_on = |name: &str| values[name] == "on";
        ParsedSettings {
            lock_timeout: time("lock_timeout"),
            statement_timeout: time("statement_timeout"),
            transaction_timeout: time("transaction_timeout"),
            idle_timeout: time("idle_session_timeout"),
            idle_in_transaction_timeout: time("idle_in_transaction_session_timeout"),
            sender_timeout: time("wal_sender_timeout"),
            slow_statement_threshold: parse_duration(&values["log_min_duration_statement"]),
            tracks_procedural_functions: values["track_functions"] != "none",
            tracks_sql_functions: values["track_functions"] == "all",
            isolation: isolation(&values["default_transaction_isolation"]).unwrap_or_default(),
            read_only: values["default_transaction_read_only"] == "on",
            synchronous_commit: values["synchronous_commit"] != "off",
            read_consistency: match values["atoll.read_consistency"].as_str() {
                "site" => ReadConsistency::Site,
                "follower" => ReadConsistency::Follower,
                _ => ReadConsistency::Cluster,
            },
            max_staleness: time("atoll.max_staleness"),
            has_request_id: !values["atoll.request_id"].is_empty(),
            reports_writes: values["atoll.report_writes"] == "on",
            forwarding: Forwarding::from_setting(&values["atoll.forwarding"]),
            relay: Relay::from_setting(&values["atoll.relay"]),
            small_plans: values["atoll.small_plans"] == "on",
            switches: Switches {
                seqscan: is_on("enable_seqscan"),
                indexscan: is_on("enable_indexscan"),
                indexonlyscan: is_on("enable_indexonlyscan"),
                bitmapscan: is_on("enable_bitmapscan"),
                nestloop: is_on("enable_nestloop"),
                hashjoin: is_on("enable_hashjoin"),
                mergejoin: is_on("enable_mergejoin"),
                sort: is_on("enable_sort"),
            },
            distribution: DistributionMode::from_setting(&values["atoll.distribute"]),
            prefers_followers: is_on("atoll.local_reads"),
            disabled_routes: disabled_routes(values),
            cache_ttl: parse_duration(&values["atoll.cache_ttl"]),
        }
    }
}

/// Returns the routes that are listed as disabled, or that a setting of their own turns off.
fn disabled_routes(values: &BTreeMap<&'static str, String>) -> RouteSet {
    let mut routes = RouteSet::parse(&values[DISABLED_ROUTES]).unwrap_or_default();
    if values["atoll.executor"] == "rows" {
        routes = routes.with(RouteKind::Batches);
    }
    if values["atoll.local_reads"] == "off" {
        routes = routes.with(RouteKind::FollowerRows);
    }
    if values["enable_indexscan"] == "off" {
        routes = routes.with(RouteKind::Lookup);
    }
    if values["atoll.small_plans"] == "off" {
        routes = routes.with(RouteKind::Call);
    }
    routes
}
