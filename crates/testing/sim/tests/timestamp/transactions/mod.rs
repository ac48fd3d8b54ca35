//! Runs transactions over three replica groups and an external database, with the state machines of
//! [`atoll_protocol::parallel`] and [`atoll_protocol::snapshot`].
//!
//! Messages are lost and reordered, clients pause and crash, leaders change, and members lose unflushed writes. Every
//! [`Invariant`] must hold, and must break under a [`Mutation`] of the protocol.
//!
//! The timestamp service, elections and log replication have their own simulations, and are assumed to be correct.

mod client;
mod group;
mod history;
mod world;

use atoll_sim::{Campaign, Run, Trace, explore};
use history::Invariant;
use world::World;

const GROUPS: usize = 3;
/// A key is in the group `key % GROUPS`.
const KEYS: usize = 6;

/// The keys of a foreign key's rows.
const PARENT: usize = 0;
const CHILD: usize = 1;
/// The keys of two rows that have the same value in a unique column.
const RIVALS: [usize; 2] = [2, 3];
/// The key whose lock protects that value.
const UNIQUE_LOCK: usize = 4;

/// A deliberate error in the use of the state machines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mutation {
    NoFloor,
    FloorBeforeReads,
    ReadLeavesClock,
    CommitLeavesClock,
    SnapshotReadDoesNotWait,
    LatestReadDoesNotWait,
    FollowerIgnoresClosedTimestamp,
    LateVoteIsAccepted,
    /// A leader accepts a floor that may precede the reads at its predecessor.
    VoteAtLaterLeader,
    OutcomeIsNotKept,
    UnloggedOutcomeSettles,
    OutcomeIsAppliedTwice,
    NoRecovery,
    TimestampBeforeWindow,
}

#[test]
fn invariants_hold_through_all_faults() -> Result<(), String> {
    let campaign = Campaign { seconds: 0, ..crate::campaign("transactions::invariants_hold_through_all_faults") };
    let run = |run: Run| {
        let history = World::run(run, None);
        if history.violations.is_empty() {
            Ok(history.commits().len())
        } else {
            Err(format!("{:#?}", history.violations))
        }
    };
    explore(campaign, |commits: &usize| *commits >= 20_000, run).map(drop)
}

#[test]
fn each_mutation_breaks_an_invariant() {
    for (mutation, invariant) in [
        (Mutation::NoFloor, Invariant::RealTimeOrder),
        (Mutation::FloorBeforeReads, Invariant::NoLaterCommit),
        (Mutation::ReadLeavesClock, Invariant::NoCommitBelowRead),
        (Mutation::CommitLeavesClock, Invariant::SerialOrder),
        (Mutation::SnapshotReadDoesNotWait, Invariant::ExactSnapshot),
        (Mutation::LatestReadDoesNotWait, Invariant::RealTimeOrder),
        (Mutation::LatestReadDoesNotWait, Invariant::Constraints),
        (Mutation::FollowerIgnoresClosedTimestamp, Invariant::ExactSnapshot),
        (Mutation::LateVoteIsAccepted, Invariant::OneOutcome),
        (Mutation::VoteAtLaterLeader, Invariant::NoCommitBelowRead),
        (Mutation::OutcomeIsNotKept, Invariant::OneOutcome),
        (Mutation::UnloggedOutcomeSettles, Invariant::OneOutcome),
        (Mutation::OutcomeIsAppliedTwice, Invariant::IdenticalMembers),
        (Mutation::NoRecovery, Invariant::NothingRemains),
        (Mutation::TimestampBeforeWindow, Invariant::AtomicExternalRead),
    ] {
        let breaks =
            |seed| World::run(Run { seed, trace: Trace::Off }, Some(mutation)).violations.contains_key(&invariant);
        let runs = (0..100_000).position(breaks).unwrap_or_else(|| panic!("{mutation:?} does not break {invariant:?}"));
        println!("{mutation:?} breaks {invariant:?} after {runs} runs");
    }
}
