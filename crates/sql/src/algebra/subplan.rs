//! The input of an operator, with what the planner expects of it.
//!
//! Invariant: an estimate never changes a result.

use super::Relation;
use crate::stack::Child;
use std::ops::{Add, Deref, DerefMut};

/// A relation with its estimate, which is all zeros until the relation has been planned.
#[derive(Clone, Debug, Default)]
pub struct Subplan(Child<Node>);

#[derive(Clone, Debug, Default)]
struct Node {
    relation: Relation,
    estimate: Estimate,
}

/// What the planner expects of one run of a relation.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Estimate {
    /// The number of rows, if all are read.
    pub rows: f64,
    /// The cost, including that of the inputs.
    pub cost: Cost,
    /// The number of leading keys of the requested order by which the rows are sorted.
    pub sorted_keys: usize,
    /// The executor that computes the relation.
    pub executor: Executor,
}

/// The time that a relation takes, in microseconds on a typical processor.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Cost {
    /// The time until the first row.
    pub startup: f64,
    /// The time until the last row.
    pub total: f64,
}

/// A way to compute a relation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Executor {
    /// The evaluator, one row at a time.
    #[default]
    Row,
    /// The backend, in batches of columns.
    Batch,
}

impl Subplan {
    /// Combines a relation with its estimate.
    pub fn new(relation: Relation, estimate: Estimate) -> Self {
        Subplan(Node { relation, estimate }.into())
    }

    /// Returns the estimate.
    pub fn estimate(&self) -> Estimate {
        self.0.estimate
    }

    /// Returns the estimate for a change.
    pub fn estimate_mut(&mut self) -> &mut Estimate {
        &mut self.0.estimate
    }

    /// Returns the relation without its estimate.
    pub fn into_relation(mut self) -> Relation {
        std::mem::take(&mut self.0.relation)
    }
}

impl From<Relation> for Subplan {
    fn from(relation: Relation) -> Self {
        Subplan::new(relation, Estimate::default())
    }
}

impl Deref for Subplan {
    type Target = Relation;

    fn deref(&self) -> &Relation {
        &self.0.relation
    }
}

impl DerefMut for Subplan {
    fn deref_mut(&mut self) -> &mut Relation {
        &mut self.0.relation
    }
}

impl Estimate {
    /// Returns the estimate of rows in no particular order.
    pub fn new(rows: f64, cost: Cost) -> Self {
        Estimate { rows, cost, ..Estimate::default() }
    }

    /// Returns the cost of reading the first `rows` rows.
    pub fn cost_of_first(&self, rows: f64) -> f64 {
        let share = if rows < self.rows { rows / self.rows } else { 1.0 };
        self.cost.startup + (self.cost.total - self.cost.startup) * share
    }
}

impl Cost {
    /// Returns the cost of work that precedes the first row.
    pub fn before_rows(time: f64) -> Self {
        Cost { startup: time, total: time }
    }

    /// Returns the cost of work that is spread over the rows.
    pub fn during_rows(time: f64) -> Self {
        Cost { startup: 0.0, total: time }
    }
}

impl Add for Cost {
    type Output = Cost;

    fn add(self, other: Cost) -> Cost {
        Cost { startup: self.startup + other.startup, total: self.total + other.total }
    }
}
