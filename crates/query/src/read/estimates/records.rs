//! The planner's estimates for the scans, joins and aggregates of one part.
//!
//! An operator is recognized by what no later step changes: a scan by its name, a join by the columns of one of its
//! conditions, and an aggregate by those of its keys. These names are unique within a part.

use atoll_sql::planner::{HashJoin, PartEstimate};
use datafusion_common::{Column, TableReference};
use datafusion_expr::utils::split_conjunction;
use datafusion_expr::{Aggregate, Expr, Join, TableScan};
use std::collections::{BTreeSet, HashMap};

type Columns = BTreeSet<Column>;

/// The records of one part.
#[derive(Default)]
pub(crate) struct Estimates {
    records: Vec<Record>,
    scans: HashMap<TableReference, RecordId>,
    aggregates: HashMap<Columns, RecordId>,
    conditions: HashMap<Columns, Condition>,
}

/// Identifies an operator among the [`Estimates`].
#[derive(Clone, Copy)]
pub(crate) struct RecordId(usize);

/// The estimates of one operator.
#[derive(Clone, Copy)]
pub(super) struct Record {
    /// The number of its own rows.
    pub rows: f64,
    /// The estimate after the filters directly above it.
    pub filtered: PartEstimate,
}

/// A condition between the inputs of a join.
#[derive(Clone, Copy)]
pub(super) struct Condition {
    join: RecordId,
    /// True if the build side is the right input of the lowered join.
    pub builds_right: bool,
    /// The rows of the build side and of the probe side.
    pub input_rows: [f64; 2],
    /// The share of the probe side's rows for which a row of the build side satisfies the condition.
    pub matched_share: f64,
}

impl Estimates {
    /// Records a scan.
    pub(crate) fn add_scan(&mut self, name: TableReference, estimate: PartEstimate) -> RecordId {
        let id = self.add(estimate);
        self.scans.insert(name, id);
        id
    }

    /// Records an aggregate.
    pub(crate) fn add_aggregate(&mut self, keys: &[Expr], estimate: PartEstimate) -> RecordId {
        let id = self.add(estimate);
        self.aggregates.insert(columns(keys), id);
        id
    }

    /// Records a join of inputs with these rows. Each condition between them comes with its matched share.
    pub(crate) fn add_join(&mut self, plan: HashJoin, rows: [f64; 2], conditions: &[(Expr, f64)]) -> RecordId {
        let join = self.add(plan.estimate);
        let [left_rows, right_rows] = rows;
        let builds_right = plan.builds_right;
        let input_rows = if builds_right { [right_rows, left_rows] } else { rows };
        for (condition, matched_share) in conditions {
            let recorded = Condition { join, builds_right, input_rows, matched_share: *matched_share };
            self.conditions.insert(columns([condition]), recorded);
        }
        join
    }

    /// Records the estimate after a further filter above an operator.
    pub(crate) fn set_filtered(&mut self, id: RecordId, estimate: PartEstimate) {
        self.records[id.0].filtered = estimate;
    }

    fn add(&mut self, estimate: PartEstimate) -> RecordId {
        self.records.push(Record { rows: estimate.rows, filtered: estimate });
        RecordId(self.records.len() - 1)
    }

    pub(super) fn scan(&self, scan: &TableScan) -> Option<Record> {
        self.scans.get(&scan.table_name).map(|id| self.records[id.0])
    }

    pub(super) fn aggregate(&self, aggregate: &Aggregate) -> Option<Record> {
        self.aggregates.get(&columns(&aggregate.group_expr)).map(|id| self.records[id.0])
    }

    /// Returns the record of a join, with one of its conditions.
    pub(super) fn join(&self, join: &Join) -> Option<(Record, Condition)> {
        let keys = join.on.iter().filter_map(|(left, right)| self.key(left, right));
        let others = join.filter.iter().flat_map(split_conjunction);
        let condition = keys.chain(others.filter_map(|own| self.conditions.get(&columns([own])).copied())).next()?;
        Some((self.records[condition.join.0], condition))
    }

    pub(super) fn key(&self, left: &Expr, right: &Expr) -> Option<Condition> {
        self.conditions.get(&columns([left, right])).copied()
    }
}

fn columns<'e>(exprs: impl IntoIterator<Item = &'e Expr>) -> Columns {
    exprs.into_iter().flat_map(Expr::column_refs).cloned().collect()
}
