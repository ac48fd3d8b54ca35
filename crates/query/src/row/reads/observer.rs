//! Records what a statement does under EXPLAIN ANALYZE.
//!
//! Invariant: a statement can start again, also on the other executor. The record has only its last attempt.

use crate::explain::{Actual, SiteReads};
use crate::node_address::address;
use crate::read::PlannedPart;
use crate::row::bound::plan::RowPlan;
use crate::row::bound::program::Program;
use crate::row::route_kind::RouteKind;
use atoll_model::{Row, SiteId, Value};
use atoll_ports::cluster::FragmentRef;
use atoll_ports::site::RowChunk;
use atoll_sql::algebra::{ColumnId, Relation};
use atoll_sql::eval::Meter;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// What EXPLAIN needs of a part, also after it has run.
pub(crate) struct PartSummary {
    pub(crate) plan: PlannedPart,
    /// The position of each column among those of the plan.
    pub(crate) columns: Vec<(ColumnId, usize)>,
}

/// Watches the execution of one plan.
pub struct Observer {
    /// The address of the plan's root. Triggers and constraints run other plans in the same context.
    pub(crate) root: usize,
    record: Mutex<Record>,
}

/// How a statement runs. Relations are identified by their addresses.
#[derive(Default)]
pub(crate) struct Record {
    /// `None` if the statement has run as a point plan, or not at all.
    pub(crate) program: Option<Arc<Program>>,
    /// `None` if the statement has not run.
    pub(crate) route: Option<RouteKind>,
    /// The relations that the batch executor computes.
    pub(crate) parts: HashMap<usize, PartSummary>,
    /// The time that planning them took.
    pub(crate) planning: Duration,
    /// The replica group whose host runs the statement.
    pub(crate) shipped_to: Option<SiteId>,
    /// The result of a point plan, which records no reads.
    pub(crate) point_reads: Option<SiteReads>,
    /// The operators that the row evaluator has opened on this node.
    pub(crate) actuals: HashMap<usize, Actual>,
    /// What these operators have read.
    pub(crate) sites: BTreeMap<SiteId, SiteReads>,
}

impl Observer {
    pub(crate) fn new(plan: &RowPlan) -> Self {
        Observer { root: address(&plan.algebra.root), record: Mutex::default() }
    }

    pub(crate) fn watches(&self, plan: &RowPlan) -> bool {
        self.root == address(&plan.algebra.root)
    }

    pub(crate) fn take_record(&self) -> Record {
        std::mem::take(&mut *self.record.lock())
    }

    /// Records the parts of an attempt, which have not been started.
    pub(crate) fn record_parts(&self, parts: HashMap<usize, PartSummary>, planning: Duration) {
        let mut record = self.record.lock();
        record.parts = parts;
        record.planning = planning;
    }

    /// Begins an attempt with operators.
    pub(crate) fn record_attempt(&self, program: Arc<Program>, route: RouteKind) {
        *self.record.lock() = Record { program: Some(program), route: Some(route), ..Record::default() };
    }

    /// Records that the statement has run without operators.
    pub(crate) fn record_point(&self, route: RouteKind) {
        self.record.lock().route = Some(route);
    }

    pub(crate) fn record_rows(&self, site: SiteId, fragment: &FragmentRef, rows: &[Row]) {
        self.record_read(site, fragment, rows.len(), rows.iter().flatten().map(Value::size).sum());
    }

    pub(crate) fn record_chunk(&self, site: SiteId, fragment: &FragmentRef, chunk: &RowChunk) {
        match chunk {
            RowChunk::Decoded { rows, .. } => self.record_rows(site, fragment, rows),
            RowChunk::Batch(batch) => self.record_read(site, fragment, batch.num_rows(), batch.get_array_memory_size()),
        }
    }

    fn record_read(&self, site: SiteId, fragment: &FragmentRef, rows: usize, bytes: usize) {
        let mut record = self.record.lock();
        let reads = record.sites.entry(site).or_default();
        reads.add_fragment(&fragment.table.fragments[fragment.position].name);
        reads.rows += rows;
        reads.bytes += bytes;
    }

    /// Returns the meter for one loop of an operator.
    pub(crate) fn meter(self: &Arc<Self>, relation: &Relation) -> Box<dyn Meter> {
        let actual = Actual { loops: 1, ..Actual::default() };
        Box::new(Loop { observer: self.clone(), relation: address(relation), resumed_at: Instant::now(), actual })
    }
}

struct Loop {
    observer: Arc<Observer>,
    relation: usize,
    resumed_at: Instant,
    actual: Actual,
}

impl Meter for Loop {
    fn resume(&mut self) {
        self.resumed_at = Instant::now();
    }

    fn pause(&mut self, has_row: bool) {
        self.actual.total += self.resumed_at.elapsed();
        if self.actual.rows == 0 {
            self.actual.startup = self.actual.total;
        }
        self.actual.rows += u64::from(has_row);
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        self.observer.record.lock().actuals.entry(self.relation).or_default().add_loops(self.actual);
    }
}
