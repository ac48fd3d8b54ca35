//! Commit timestamps in replica groups, and commits across groups in one round of replication (Taft et al.,
//! *CockroachDB: The Resilient Geo-Distributed SQL Database*, SIGMOD 2020).
//!
//! 1. After its last read and lock, the coordinator takes a value of the timestamp service, the *floor*. It may
//!    leave that to the leader of a sole participant, which tends to hold the [lease](crate::timestamp::lease). An
//!    autocommit statement may take an *early floor* instead, if it afterwards reads only the rows that it has locked.
//! 2. It asks each participant to vote. The leader passes the request through its [`VoteGate`], validates the branch,
//!    takes a proposal from its [`GroupClock`], and logs a prepare. A sole participant logs a commit instead.
//! 3. The transaction has committed once all prepares are replicated, at the highest proposal ([`Tally`]).
//! 4. The coordinator sends the verdict. Each leader raises its clock, queues the outcome for its log, applies the
//!    rows and releases the locks. The group keeps the record in its [`Outcomes`]. The client need not wait for
//!    this step, because reads and locks do.
//!
//! A coordinator that has lost a response, and a leader that has a prepare without a verdict, *inquire* of the
//! participants and tally the responses. A leader that is asked closes its gate to the transaction and commits a
//! barrier. It then reports its outcome, or else its prepare, or else an abort.
//!
//! A new leader needs no clock from its predecessor. It takes a value of the timestamp service before its first vote,
//! and raises all floors to it. They thus exceed every timestamp at which an earlier leader has served a read.

mod clock;
mod gate;
mod outcomes;
mod tally;

pub use clock::{GroupClock, Ticket};
pub use gate::VoteGate;
pub use outcomes::{OUTCOME_RETENTION, Outcomes};
pub use tally::{Tally, VERDICT_DELAY, Verdict};
