//! Node 3 is partitioned from the other nodes, both sides write, and the partition heals.

mod conflicts;
mod merges;
mod promises;

use super::Bed;
use super::stories::{Story, tell};
use atoll_e2e::network::Network;

const CUT: &str = "partitioned";
const HEALING: &str = "healed";

const STORIES: &[Story] = &[
    ("conflicts by lww", |bed, cue| conflicts::story(bed, cue, &conflicts::LWW)),
    ("conflicts by vector", |bed, cue| conflicts::story(bed, cue, &conflicts::VECTOR)),
    ("conflicts by crdt", |bed, cue| conflicts::story(bed, cue, &conflicts::CRDT)),
    ("counters", merges::counters),
    ("sets", merges::sets),
    ("requests", merges::requests),
    ("indexes and cached results", merges::indexes),
    ("quorums", promises::quorums),
    ("sessions", promises::sessions),
    ("tombstones", promises::deletions),
    ("definitions", promises::definitions),
    ("topologies", promises::topologies),
];

#[test]
fn both_sides_go_on_and_end_up_the_same() {
    let Some(bed) = Bed::apart() else { return };
    let cut = || {
        bed.cut_off(3);
        bed.await_island(3);
    };
    let heal = || {
        bed.ways(3, Network::heal);
        bed.await_all();
    };
    tell(&bed, STORIES, &[(CUT, &cut), (HEALING, &heal)]);
}
