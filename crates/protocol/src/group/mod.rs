//! The replicated log of a replica group: one *driver* orders batches, and *members* store them.
//!
//! Members run no code of ours, as they may be stock database servers: they are the acceptors of Multi-Paxos, and the driver is its proposer. Quorums
//! are flexible (Howard, Malkhi, Spiegelman, *Flexible Paxos*, 2016): t + 1 members commit a batch, n − t let a new driver begin. Logs are compared by
//! the epochs of their batches, as in Raft (Ongaro, Ousterhout, 2014, section 5.4), and where they part is told by a history of epochs (Kafka, KIP-101).
//!
//! | step of a new [`Driver`] | [`Request`] |
//! |---|---|
//! | members promise to refuse older epochs | `Seal` |
//! | of n − t sealed voters, the latest log is adopted | |
//! | each member drops what is not part of that log | `Align` |
//! | and gets what it lacks, then new batches | `Append` |
//! | the first batch of the new epoch is at t + 1 voters: all before it is committed as well | |
//!
//! A change of the [`Rule`] is that of Vertical Paxos (Lamport, Malkhi, Zhou, 2009): the rule by which the next driver seals is stored outside of the group,
//! and is replaced while batches are committed by both.
//!
//! Invariants: a member takes nothing from an epoch but the one that it has promised; a committed batch is in every log that is adopted later; two logs that
//! have a batch of the same index and epoch are the same up to it.
//!
//! # What is relied on
//!
//! 1. No two drivers have the same epoch, and a later driver has a greater one.
//! 2. A member carries a request out atomically, and answers when that is durable. One that is given up is carried out before the next `Seal`, or never.
//! 3. A member that loses its data loses all of it, and no earlier driver is at work when it is built anew: it has forgotten its promises.
//!    The caller reports a member that lost only part of its data as blank.
//! 4. An earlier driver stores no rule after a later one has read it.
//!
//! # What it does not give
//!
//! A voter that is built anew counts as one of the t that may be lost. Where the driver cannot commit without one that lacks trimmed batches, it builds that
//! one although t others are out of reach: if the driver ends meanwhile, the next one waits for these.

mod driver;
mod history;
mod member;
mod rule;

pub use driver::{Answer, Driver, Progress, Request};
pub use history::History;
pub use member::{MemberLog, Standing};
pub use rule::Rule;

/// The place of a batch in the log, from 1.
pub type Index = u64;

/// The number of a driver.
pub type Epoch = u64;
