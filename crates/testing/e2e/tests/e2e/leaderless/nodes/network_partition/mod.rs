//! Node 3 is partitioned from the other nodes, both sides write, and the partition heals.

mod conflicts;
mod guarantees;
mod merges;

use super::SharedCluster;
use super::scenarios::{Scenario, run_scenarios};
use atoll_e2e::network::Network;
use atoll_e2e::prerequisite::NAMESPACES;
use atoll_e2e::require;

const PARTITIONED: &str = "partitioned";
const HEALED: &str = "healed";

const SCENARIOS: &[Scenario] = &[
    ("conflicts by lww", |bed, cue| conflicts::check_policy(bed, cue, &conflicts::LWW)),
    ("conflicts by vector", |bed, cue| conflicts::check_policy(bed, cue, &conflicts::VECTOR)),
    ("conflicts by crdt", |bed, cue| conflicts::check_policy(bed, cue, &conflicts::CRDT)),
    ("counters", merges::counters),
    ("sets", merges::sets),
    ("requests", merges::requests),
    ("indexes and cached results", merges::indexes),
    ("quorums", guarantees::quorums),
    ("sessions", guarantees::sessions),
    ("tombstones", guarantees::deletions),
    ("definitions", guarantees::schema_changes),
    ("topologies", guarantees::topologies),
];

#[test]
fn both_sides_of_partition_accept_writes_and_converge() {
    let cluster = require!(SharedCluster::start_partitionable(), NAMESPACES);
    let partition = || {
        cluster.isolate_node(3);
        cluster.await_minority_mode(3);
    };
    let heal = || {
        cluster.for_each_link(3, Network::heal);
        cluster.await_full_connectivity();
    };
    run_scenarios(&cluster, SCENARIOS, &[(PARTITIONED, &partition), (HEALED, &heal)]);
}
