//! The physical plans of a statement, and the cache that keeps them.
//!
//! Invariant: any program of a statement is correct for any of its runs, so a wrong key costs only time.

use super::statistics_stamp::StatisticsStamp;
use atoll_model::effort;
use atoll_sql::algebra::{self, ColumnId, Estimate, Expr, Path, Plan, Scan};
use atoll_sql::planner::{Sensitivity, Switches, Target};
use parking_lot::RwLock;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Maximum number of programs for one statement.
const MAX_PROGRAMS: usize = 24;
/// The number of operators and expressions in all programs of a statement beyond which it keeps only a few.
const MAX_NODES: usize = 8192;
const MIN_PROGRAMS: usize = 3;

/// The factor by which a run must exceed an estimate to disprove it.
const OVERRUN_FACTOR: f64 = 8.0;
/// The time in microseconds below which an overrun does not matter.
const MIN_OVERRUN: f64 = 10_000.0;

/// One physical plan of a statement. It does not move, so its operators can be identified by their addresses.
pub(crate) struct Program {
    pub(crate) algebra: Arc<Plan>,
    /// The estimate of the root.
    pub(crate) estimate: Estimate,
    /// What the program was planned for.
    pub(crate) target: Target,
    /// True if the plan has parts for the batch executor.
    pub(crate) uses_batches: bool,
    /// The microseconds for which the batch executor runs the statement instead, after the estimate has proved wrong.
    suspension: AtomicU64,
}

impl Program {
    pub(crate) fn new(algebra: Arc<Plan>, estimate: Estimate, target: Target, uses_batches: bool) -> Arc<Program> {
        let suspension = AtomicU64::new(0);
        Arc::new(Program { algebra, estimate, target, uses_batches, suspension })
    }

    /// Compares the [`effort`] of a run on the row executor with the estimate. Returns false if it was far greater.
    pub(crate) fn check_estimate(&self, steps: u64) -> bool {
        let time = steps as f64 * 1000.0 / effort::MILLISECOND as f64;
        let is_overrun = !self.uses_batches && time > self.overrun_time();
        if is_overrun {
            self.suspend(time);
        }
        !is_overrun
    }

    /// Returns the microseconds from which a run disproves the estimate.
    pub(crate) fn overrun_time(&self) -> f64 {
        MIN_OVERRUN.max(OVERRUN_FACTOR * self.estimate.cost.total)
    }

    /// Returns the microseconds that a disproved program must have taken before this one replaces it.
    pub(crate) fn break_even_time(&self) -> f64 {
        let is_safe = self.uses_batches && !algebra::scans(&self.algebra.root).iter().any(becomes_nested_loop);
        if is_safe { 2.0 * self.estimate.cost.total } else { f64::INFINITY }
    }

    /// Records a run that has taken this many microseconds.
    pub(crate) fn suspend(&self, time: f64) {
        self.suspension.store(time as u64, Ordering::Relaxed);
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.suspension.load(Ordering::Relaxed) > 0
    }

    /// Returns true if a run should take `substitute` instead of this suspended program. The substitute runs until it
    /// has cost as much as the overrun, so the statement loses about the same time whether that recurs or not.
    pub(crate) fn yields_to(&self, substitute: &Program) -> bool {
        let remaining = self.suspension.load(Ordering::Relaxed) as f64;
        let cost = substitute.estimate.cost.total;
        let is_better = substitute.break_even_time() < remaining;
        self.suspension.store(if is_better { (remaining - cost) as u64 } else { 0 }, Ordering::Relaxed);
        is_better
    }
}

/// Returns true for a scan that searches an index for each outer row, but not by an equality. A part would compare all
/// pairs of rows, and suffer far more from an underestimate.
fn becomes_nested_loop((scan, conditions): &(&Scan, Vec<&Expr>)) -> bool {
    let is_outer = |column: ColumnId| column != scan.row_id && !scan.columns.contains(&column);
    let conjuncts = conditions.iter().copied().flat_map(Expr::conjuncts);
    let varying: Vec<&Expr> = conjuncts.filter(|condition| condition.reads(is_outer)).collect();
    scan.paths.first().is_some_and(Path::is_bounded)
        && !varying.is_empty()
        && varying.iter().all(|condition| condition.as_equality().is_none())
}

/// What a program is planned for, apart from the values of the parameters.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Request {
    pub(crate) target: Target,
    pub(crate) switches: Switches,
    /// True if the program runs on a node that lacks some of its tables.
    pub(crate) is_remote: bool,
    /// The partial indexes whose predicates the values imply.
    pub(crate) proofs: u64,
}

/// The programs of one statement.
#[derive(Default)]
pub(crate) struct Programs {
    /// The program of a statement that leaves the planner no choice.
    pub(crate) only: OnceLock<Arc<Program>>,
    pub(crate) current: RwLock<Option<Generation>>,
}

impl Programs {
    /// Returns the program that was planned last.
    pub(crate) fn latest(&self) -> Option<Arc<Program>> {
        let current = self.current.read();
        let newest = current.as_ref().and_then(|generation| generation.entries.back());
        newest.map(|(.., program)| program).or(self.only.get()).cloned()
    }
}

/// The programs that were planned with the same statistics. They expire together.
pub(crate) struct Generation {
    pub(crate) stamp: StatisticsStamp,
    pub(crate) sensitivity: Sensitivity,
    /// The programs with their [buckets](Sensitivity::bucket), oldest first.
    entries: VecDeque<(Request, u64, Arc<Program>)>,
    capacity: usize,
}

impl Generation {
    pub(crate) fn new(statement: &Plan, stamp: StatisticsStamp, sensitivity: Sensitivity) -> Self {
        let mut nodes = 0;
        for operator in statement.root.operators() {
            nodes += 1;
            operator.for_each_expr(&mut |expr| expr.walk(&mut |_| nodes += 1));
        }
        let capacity = (MAX_NODES / nodes).clamp(MIN_PROGRAMS, MAX_PROGRAMS);
        Generation { stamp, sensitivity, entries: VecDeque::new(), capacity }
    }

    pub(crate) fn find(&self, request: Request, bucket: u64) -> Option<Arc<Program>> {
        let entry = self.entries.iter().find(|(own, own_bucket, _)| *own_bucket == bucket && *own == request);
        entry.map(|(.., program)| program.clone())
    }

    pub(crate) fn insert(&mut self, request: Request, bucket: u64, program: Arc<Program>) {
        self.entries.retain(|(own, own_bucket, _)| *own_bucket != bucket || *own != request);
        if self.entries.len() == self.capacity {
            self.entries.pop_front();
        }
        self.entries.push_back((request, bucket, program));
    }
}
