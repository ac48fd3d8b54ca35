//! The replicated log of a replica group. One *driver* orders batches, and the *members* store them.
//!
//! Members may be stock database servers, so they run no Atoll code. They are the acceptors of Multi-Paxos, and the
//! driver is the proposer. A group has n members and tolerates t failures. Quorums are flexible (Howard, Malkhi,
//! Spiegelman, *Flexible Paxos*, 2016): committing a batch requires t + 1 members, and starting a new driver requires n
//! − t. Logs are compared by the epochs of their batches, as in Raft (Ongaro, Ousterhout, 2014, section 5.4). An epoch
//! history identifies the point where two logs diverge (Kafka, KIP-101).
//!
//! | step of a new [`Driver`] | [`Request`] |
//! |---|---|
//! | members promise to reject older epochs | `Seal` |
//! | the driver adopts the latest log among n − t sealed voters, or among all members | |
//! | each member drops the batches that are not in that log | `Align` |
//! | each member receives its missing batches, then new ones | `Append` |
//! | t + 1 voters store the first batch of the new epoch, which also commits all earlier batches | |
//!
//! The [`QuorumConfig`] is changed as in Vertical Paxos (Lamport, Malkhi, Zhou, 2009). The configuration that the next
//! driver uses for sealing is stored outside the group. It is replaced during a joint phase, in which batches need a
//! quorum of both configurations.
//!
//! Invariants:
//! - A member accepts requests only from the epoch that it has promised. Test: `replaced_driver_is_fenced_on_postgres`.
//! - A committed batch is in every log that is adopted later. Test: `group::survives_all_faults`.
//! - Two logs that have a batch with the same index and epoch are identical up to that batch.
//!   Test: `group::survives_all_faults`.
//!
//! # Unsure members
//!
//! A member cannot always tell a write that a power failure has torn from an acknowledged one that its disk has damaged
//! (Alagappan et al., *Protocol-Aware Recovery for Consensus-Based Storage*, 2018). It then returns to an earlier
//! state, and reports that it is [unsure](MemberRole::Unsure). Any number of members may be unsure, but at most t have
//! really lost something. No committed batch is lost:
//!
//! - **A voter has every committed batch that it has acknowledged.** An unsure member is admitted only once it has the
//!   driver's whole log. That log has the batches that this driver proposed, and those that earlier ones committed.
//! - **n − t voters** include one of the t + 1 members that acknowledged a batch. Unsure members do not count.
//! - **All n members** include all of those t + 1, and at least one of them still has the batch. This rule does not
//!   apply if a member is known to have lost a batch that no log has.
//! - **A member that is being rebuilt** is no failure under that rule if the adopted log reaches the
//!   [bound](MemberLog::discarded_through) on the batches that it has discarded. It has acknowledged no later one.
//! - **A lost promise is never broken.** The member rejects all requests until it is sealed again, and a driver uses
//!   that seal only if no later driver has started (assumption 5). The new promise therefore implies the lost ones.
//!
//! # Assumptions
//!
//! 1. No two drivers have the same epoch, and a later driver has a greater one.
//! 2. A member executes a request atomically and responds when the result is durable. An abandoned request is executed
//!    before the next `Seal` or never.
//! 3. A member that loses all its data also loses its promises, so no earlier driver may be active while it is rebuilt.
//!    The caller reports a member that lost part of its data as blank, unless the member is unsure.
//! 4. An earlier driver never stores a configuration after a later driver has read it.
//! 5. After the seal of an unsure member, a learner or a member with a bound, the caller confirms that no later driver
//!    has started. Otherwise it reports the seal as failed.
//!
//! # Limitations
//!
//! A voter that is being rebuilt counts as one of the t tolerated failures. If the driver cannot commit without a voter
//! that needs trimmed batches, it rebuilds that voter even though t others are unreachable. If the driver stops during
//! that rebuild, the next driver must wait for all members. The same holds for an unsure member, which is rebuilt once
//! the driver has committed, even if too few members are sure.
//!
//! A member that has lost all its data has no bound until its rebuild starts. If too few others are sure meanwhile, the
//! group needs an operator: the last commit may have been only on that member and in the lost end of another's log.

mod driver;
mod history;
mod member;
mod quorum;
pub mod throttle;

pub use driver::{Driver, MemberResponse, Progress, Request};
pub use history::History;
pub use member::{MemberLog, MemberRole};
pub use quorum::QuorumConfig;

/// The position of a batch in the log, starting at 1.
pub type Index = u64;

/// The number that identifies a driver. Later drivers have greater epochs.
pub type Epoch = u64;
