//! Runs whole nodes on simulated machines ([`world`]), in virtual time. Covers the whole program except its client
//! listeners. The [`search`] draws random scenarios, and the other simulations have fixed ones.
//!
//! Invariant: a test program and a seed determine a run, down to the bytes and the time of each message ([`child`]).

mod backups;
mod cancelled_moves;
mod child;
mod client;
mod console;
mod costs;
mod dead_nodes;
mod determinism;
mod disks;
mod distance;
mod early_builds;
mod early_resets;
mod entries;
mod failed_writes;
mod fixture;
mod idle;
mod large_commits;
mod late_commits;
mod late_errors;
mod late_purges;
mod late_rewrites;
mod late_switches;
mod lost_calls;
mod lost_commits;
mod maintenance;
mod new_terms;
mod node;
mod operator;
mod partial_commits;
mod prepared;
mod recorder;
mod regions;
mod replica_order;
mod round_trips;
mod scale;
mod search;
mod tails;
mod unlogged_outcomes;
mod world;
