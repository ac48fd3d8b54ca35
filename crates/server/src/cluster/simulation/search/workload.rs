//! The contract between a scenario and its workloads.
//!
//! Invariant: a workload's records live outside the nodes. A kill stops a client at any await, and runs no destructor,
//! so a workload records an operation as unknown before it sends the operation. It holds no lock across an await.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

pub use atoll_e2e::list_append::Outcome;
use atoll_macros::dyn_async;
use atoll_model::Error;
use atoll_sim::Rng;

use super::roster::Roster;
use crate::cluster::process::ThisNode;
use crate::cluster::simulation::client::Client;
use crate::cluster::simulation::world;

/// The SQLSTATEs that conflicts and faults may cause in any statement.
const TRANSIENT_SQLSTATES: [&str; 9] =
    ["40001", "40003", "40P01", "55P03", "57014", "08006", "57R01", "57P01", "57P03"];

/// The further SQLSTATEs that a full or failing disk may cause.
const DISK_SQLSTATES: [&str; 2] = ["53100", "58030"];

/// Each run has its own process.
static EXPECTS_DISK_ERRORS: AtomicBool = AtomicBool::new(false);
static HAS_SHORT_RETENTION: AtomicBool = AtomicBool::new(false);
static CLOCK_STEP_MICROS: AtomicU64 = AtomicU64::new(0);
static HAS_CLOCK_DRIFT: AtomicBool = AtomicBool::new(false);

/// Clients that use some tables, and a checker for what they have seen.
#[dyn_async]
pub trait Workload: Send + Sync {
    /// Returns the number of steps that may run at a time in the whole cluster. An application can have twice as many
    /// if some of them are blocked.
    fn clients(&self) -> usize;

    /// Returns the tables that other workloads may move, index and capture. They exist from the setup to the end, keep
    /// their columns, and have a primary key.
    fn tables(&self) -> Vec<SharedTable>;

    /// Creates the workload's objects. It runs once, before any fault, and after the setup of the earlier workloads.
    async fn set_up(&self, cx: &mut Context) -> Verdict;

    /// Runs one operation, such as a transaction, on a random node. The session is new after a failure.
    async fn step(&self, cx: &mut Context) -> Verdict;

    /// Reads what the latest steps have written, and checks it at once. It runs on another node right after a step, and
    /// on nodes that resume after a pause, because these reads are the most likely to be stale.
    async fn read_latest(&self, _cx: &mut Context) -> Verdict {
        Ok(())
    }

    /// Ends what only a client can end, such as a prepared transaction. It runs after the last step, with retries, and
    /// also earlier if a step is slow to return after the faults.
    async fn conclude(&self, _cx: &mut Context) -> Verdict {
        Ok(())
    }

    /// Compares the data with the records. It runs on some nodes in turn, after the faults and the steps have ended and
    /// no transaction is in doubt. It is repeated after a transient error or [`Failure::Pending`], for a limited time.
    async fn check(&self, cx: &mut Context) -> Verdict;
}

/// A table that several workloads use.
#[derive(Clone, Debug)]
pub struct SharedTable {
    pub name: String,
    /// The only column of the primary key, which is an integer.
    pub key: &'static str,
    /// The other columns whose values are small enough for an index.
    pub indexable: Vec<&'static str>,
}

/// The size of the database that a scenario starts with.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub nodes: u16,
    /// True for a single server that is not a cluster.
    pub is_standalone: bool,
    /// True if a node may die for good. All tables must then survive that.
    pub may_lose_node: bool,
    /// The number of regions, to which the nodes are dealt out in turn, or 0.
    pub regions: u16,
}

/// What a workload can use on one node.
pub struct Context {
    pub node: u16,
    pub client: Client,
    pub process: Weak<ThisNode>,
    pub rng: Rng,
    pub roster: Arc<Roster>,
    /// The shared tables of all workloads.
    pub tables: Arc<[SharedTable]>,
}

pub type Verdict<T = ()> = Result<T, Failure>;

/// The reason why an operation or a check has not succeeded.
#[derive(Debug)]
pub enum Failure {
    /// A statement has failed. Unless the error [is transient](is_transient), the run fails.
    Statement(Error),
    /// The database has not reached the awaited state yet.
    Pending(String),
    /// The database has broken a guarantee.
    Violation(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Statement(error) => {
                write!(f, "error {}: {error}", error.sqlstate())?;
                [error.detail_text(), error.context_text()]
                    .into_iter()
                    .flatten()
                    .try_for_each(|text| write!(f, " ({text})"))
            }
            Failure::Pending(reason) | Failure::Violation(reason) => f.write_str(reason),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Failure::Statement(error)
    }
}

/// Returns a violation with this message, unless the condition holds.
pub fn ensure(condition: bool, message: impl FnOnce() -> String) -> Verdict {
    if condition { Ok(()) } else { Err(Failure::Violation(message())) }
}

/// Returns true if a conflict or a fault explains the error.
pub fn is_transient(error: &Error) -> bool {
    let is_disk_error = expects_disk_errors() && DISK_SQLSTATES.contains(&error.sqlstate());
    // A commit keeps no version of a row that it cannot read, so earlier snapshots of that fragment end.
    let is_damage = ["XX001", "72000"].contains(&error.sqlstate()) && world::has_failed_reads();
    // A fault can keep a node from reporting its open snapshots to the others.
    let has_expired = error.sqlstate() == "72000" && HAS_SHORT_RETENTION.load(Ordering::Relaxed);
    is_disk_error || is_damage || has_expired || TRANSIENT_SQLSTATES.contains(&error.sqlstate())
}

/// Makes the errors of full and failing disks transient for the rest of the run.
pub fn expect_disk_errors() {
    EXPECTS_DISK_ERRORS.store(true, Ordering::Relaxed);
}

/// Returns true after [`expect_disk_errors`].
pub fn expects_disk_errors() -> bool {
    EXPECTS_DISK_ERRORS.load(Ordering::Relaxed)
}

/// Makes the expiry of any snapshot transient for the rest of the run.
pub fn record_short_retention() {
    HAS_SHORT_RETENTION.store(true, Ordering::Relaxed);
}

/// Returns an upper bound on how far any node's wall clock has been from true time so far.
pub fn clock_error() -> Duration {
    let drift = if HAS_CLOCK_DRIFT.load(Ordering::Relaxed) { world::now() / 100 } else { Duration::ZERO };
    Duration::from_micros(CLOCK_STEP_MICROS.load(Ordering::Relaxed)) + drift
}

pub fn record_clock_step(micros: i64) {
    CLOCK_STEP_MICROS.fetch_add(micros.unsigned_abs(), Ordering::Relaxed);
}

pub fn record_clock_drift() {
    HAS_CLOCK_DRIFT.store(true, Ordering::Relaxed);
}

/// Returns what the response to a request for a commit tells the client.
pub fn outcome_of<T>(result: &atoll_model::Result<T>) -> Outcome {
    match result {
        Ok(_) => Outcome::Committed,
        // A client sees only the SQLSTATE, and the manual promises that no other one follows a commit.
        Err(error) if matches!(error.sqlstate(), "40003" | "57P01") => Outcome::Unknown,
        Err(_) => Outcome::Aborted,
    }
}
