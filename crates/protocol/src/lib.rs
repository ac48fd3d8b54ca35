//! The distributed protocols, implemented as state machines without I/O. Each takes inputs, including the current time,
//! and returns effects.
//!
//! * [`commit`]: coordinates one transaction across several participants. It implements two-phase commit (Gray, *Notes
//!   on Data Base Operating Systems*, 1978) with *presumed abort* and the read-only optimization (Mohan, Lindsay,
//!   Obermarck, *Transaction Management in the R\* Distributed Database Management System*, TODS 11(4), 1986), and with
//!   the one-phase and *last agent* optimizations (Samaras, Britton, Citron, Mohan, *Two-Phase Commit Optimizations and
//!   Tradeoffs in the Commercial Environment*, ICDE 1993).
//! * [`parallel`]: commit timestamps in replica groups, and commits across groups in one round of replication.
//! * [`recovery`]: finds and resolves in-doubt transactions after a failure of the coordinator, a participant or the
//!   network.
//! * [`snapshot`]: ensures that a read across several sites sees either all or none of each commit.
//! * [`group`]: the replicated log of a replica group, whose members are passive storage.
//! * [`affinity`]: decides when the leadership of a group follows its clients.
//! * [`reset`]: decides when a node with a damaged store may discard it.
//! * [`timestamp`]: unique timestamps in real-time order, issued by servers without a leader or under a lease.
//! * [`membership`]: tracks the nodes and their liveness with heartbeats, a phi-accrual failure detector and gossip.
//! * [`view`]: agreement on the set of nodes that run transactions together.
//! * [`lease`]: the leases of those nodes, which a majority of the [`voters`] grants.
//! * [`locks`]: exclusive and shared locks among those nodes.
//! * [`election`]: nominates a node for a singleton role by one of three policies, and protects the role with an epoch,
//!   a lease and a fence. The node that has the role is its *holder*.
//!
//! This crate never reads a clock, spawns a task, logs or generates random numbers, so every execution is reproducible.
//! `tests/scripts` documents the state machines as input and output transcripts.
//! `tests/{exploration,membership,election}.rs` run them under message loss, duplication, delay, process suspension and
//! crashes.
//!
//! # Drivers
//!
//! A driver owns the state machines, passes events to them and executes their effects in order. It starts all effects
//! of one step without waiting for their responses. It sends `Tick` to each state machine at the time returned by
//! [`commit::Commit::wake_at`] or its equivalent. It also routes effects between the state machines:
//!
//! * `Enter`, `Applied` and `Withdraw` from a commit go to the snapshot state machine, and its `Admit` goes back to the
//!   commit.
//! * If the response to the client lists participants that have not applied the commit yet, the driver sends `Overdue`
//!   to the snapshot state machine.
//! * `Sweep` goes to recovery, and recovery's `Resolved` goes to the snapshot state machine.
//!
//! # Assumptions
//!
//! 1. `Prepared`, `Committed` and `Logged` are reported only when they are *durable*. On MySQL this requires
//!    `innodb_flush_log_at_trx_commit = 1`. PostgreSQL flushes `PREPARE TRANSACTION` and `COMMIT PREPARED` regardless
//!    of `synchronous_commit`.
//! 2. `Committed` is reported only when the transaction is visible to every later snapshot.
//! 3. `Rejected` means that the branch is certainly rolled back. If the outcome is unknown, as after a broken
//!    connection, the driver must report `Lost`.
//! 4. `Missing` means that no prepared branch has that name, not that the branch is temporarily unavailable. PostgreSQL
//!    returns 42704 for the former and 55000 ("is busy") for the latter. MySQL and MariaDB return `XAER_NOTA` for both
//!    while the preparing session is still connected, so the adapter checks `XA RECOVER` and reports `Lost` if the name
//!    is listed.
//! 5. A list of prepared branches is complete, or else `ListFailed` is reported. (MySQL returns an error to a user
//!    without `XA_RECOVER_ADMIN`.)
//! 6. Only one incarnation of a node uses its data directory at a time. The incarnation number is durable before it is
//!    used in a transaction name.
//! 7. A transaction is in the driver's set of active transactions from before its first effect until `Done` has been
//!    executed, even if a panic occurs.
//! 8. When a decision log or a *ledger* (a table of commit decisions at a participant) reports that a decision is not
//!    recorded, that result is final.
//! 9. The clock behind [`Time`] keeps running while the process or machine is suspended (`CLOCK_BOOTTIME`). Its rate is
//!    within [`election::holder::Options::skew`] of real time.
//! 10. The register that names a role's holder is replicated by applying proposals with
//!     [`election::holder::Register::compare_and_set`] in the same order on every node. Every resource that a holder
//!     changes checks an [`election::Fence`] that is stored with it. Before a new holder reads or changes a resource,
//!     it registers its epoch there as a fencing token, so that the resource rejects earlier holders.
//!
//! On external databases, the effects correspond to these statements:
//!
//! | | PostgreSQL | MySQL, MariaDB |
//! |---|---|---|
//! | `Prepare` | `PREPARE TRANSACTION 'gid'` | `XA END`, `XA PREPARE 'gtrid','bqual'` |
//! | `Commit` | `COMMIT PREPARED 'gid'` | `XA COMMIT 'gtrid','bqual'` |
//! | `Abort` | `ROLLBACK`, or `ROLLBACK PREPARED 'gid'` | `XA ROLLBACK 'gtrid','bqual'` |
//! | `List` | `pg_prepared_xacts` of this database | `XA RECOVER` |
//!
//! A ledger works the same way on all of them:
//!
//! * To record a decision, the branch whose commit decides the transaction first inserts a row keyed by the transaction
//!   name.
//! * To query a decision, the driver inserts an "aborted" row under that key. This insert waits for a branch that is
//!   committing, and makes a branch that tries to record the decision later fail.
//!
//! # Limitations
//!
//! Participants commit at different times, and each releases its locks when it commits. A snapshot read alone may
//! therefore observe the state between two of these commits. A check that spans participants, such as a foreign key or
//! a unique key across fragments, must hold locks at each participant that it reads and wait for the commits that are
//! in their second phase there ([`snapshot`]).
//!
//! Two-phase commit is a blocking protocol: while a coordinator and its log are unavailable, its prepared branches stay
//! in doubt. Storing the log in a replicated state machine avoids this (Gray, Lamport, *Consensus on Transaction
//! Commit*, TODS 31(1), 2006). That requires no change to this crate, because [`recovery::Input::Died`] hands the
//! transactions over to another node.

pub mod affinity;
mod attempt;
pub mod commit;
mod decision;
pub mod election;
mod gid;
pub mod group;
pub mod hosts;
pub mod leaderless;
pub mod lease;
pub mod locks;
pub mod marks;
pub mod membership;
mod names;
pub mod parallel;
pub mod recovery;
pub mod reset;
pub mod snapshot;
mod time;
pub mod timestamp;
pub mod view;
pub mod voters;

pub use decision::Decision;
pub use gid::{ForeignName, Gid, Incarnation, TransactionId};
pub use names::ParticipantNames;
pub use time::{Backoff, Time};
