//! What the planner knows about a statement, and what an operator wants from its input.

use super::cost;
use super::estimate::Estimator;
use super::statistics::Statistics;
use super::switches::Switches;
use crate::algebra::{ColumnId, Estimate, Executor, Expr, Index, Plan, SortKey, Table};
use crate::functions::Environment;
use crate::types::{Datum, Type};

/// The [effort](Planner::effort) from which the rest of a statement is planned as it is written.
const MAX_EFFORT: usize = 10_000;

/// The number of matches, and their share of the table, from which a search is [wide](Placement::is_wide_search).
const MIN_WIDE_ROWS: f64 = 4096.0;
const MIN_WIDE_SHARE: f64 = 0.02;

/// Everything besides the statement that steers the planner.
#[derive(Clone, Copy)]
pub struct Inputs<'a> {
    /// The sizes and the samples of the tables.
    pub statistics: &'a dyn Statistics,
    /// The places of the tables.
    pub placements: &'a dyn Placements,
    /// The paths and methods that are switched on.
    pub switches: Switches,
    /// The values of the parameters in the run that plans, or none if they are unknown.
    pub parameters: &'a [Datum],
    /// The settings and the clock, for the values of stable functions.
    pub environment: &'a dyn Environment,
}

/// Tells where tables are stored.
pub trait Placements {
    /// Returns the placement of a table that the statement scans.
    fn placement(&self, table: &Table) -> Placement;

    /// Returns the number of leading keys of an index whose values a global index can locate, if it has one.
    fn global_keys(&self, table: &Table, index: &Index) -> Option<usize>;

    /// Returns true if the sites of a table can skip from one value of an index's first key to the next.
    fn supports_skip_scan(&self, table: &Table) -> bool;
}

/// Where the rows of a table are, as seen from the node that runs the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The most distant place of a fragment.
    pub location: Location,
    /// The number of fragments, which is at least 1.
    pub fragments: usize,
}

/// The place of a table's rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Location {
    /// Not on a site. The rows of a system view, a broker or the statement's input are produced for each statement.
    Generated,
    /// On embedded sites of this node.
    Local,
    /// On embedded sites of other nodes.
    Remote,
    /// In PostgreSQL or MySQL.
    External,
}

/// Gives all tables the same placement.
impl Placements for Placement {
    fn placement(&self, _table: &Table) -> Placement {
        *self
    }

    fn global_keys(&self, _table: &Table, _index: &Index) -> Option<usize> {
        None
    }

    fn supports_skip_scan(&self, _table: &Table) -> bool {
        matches!(self.location, Location::Local | Location::Remote)
    }
}

impl Placement {
    /// A table in one piece on this node.
    pub const LOCAL: Placement = Placement { location: Location::Local, fragments: 1 };

    /// Returns the cost that a request has in addition to reading its rows.
    pub fn request_cost(self) -> f64 {
        if self.location >= Location::Remote { cost::ROUND_TRIP } else { 0.0 }
    }

    /// Returns true if an equality finds so many rows on other nodes that a part should be computed there, instead of
    /// fetching them through an index.
    pub(super) fn is_wide_search(self, matches: f64, table_rows: f64) -> bool {
        self.location == Location::Remote && matches >= MIN_WIDE_ROWS.max(MIN_WIDE_SHARE * table_rows)
    }

    /// Returns the cost of bringing one row to this node.
    pub fn transfer_cost(self) -> f64 {
        if self.location >= Location::Remote { cost::TRANSFERRED_ROW } else { 0.0 }
    }
}

/// The state of planning one statement.
pub(super) struct Planner<'a> {
    pub bound: &'a Plan,
    pub inputs: Inputs<'a>,
    pub estimator: Estimator<'a>,
    /// The executor that will compute the relation being planned. Lowering has its own rewrites, so the batch executor
    /// must get the subqueries and aggregates as they were bound.
    pub executor: Executor,
    pub column_types: Vec<Type>,
    /// The number of operators and joins that have been costed so far.
    pub effort: usize,
}

impl<'a> Planner<'a> {
    pub fn new(bound: &'a Plan, inputs: Inputs<'a>) -> Self {
        Planner {
            bound,
            inputs,
            estimator: Estimator::new(bound, inputs.statistics, inputs.parameters, inputs.environment),
            executor: Executor::Row,
            column_types: bound.column_types.clone(),
            effort: 0,
        }
    }

    /// Returns true once no further alternatives may be tried. Their number is exponential in the depth of a query.
    pub fn is_hurried(&self) -> bool {
        self.effort > MAX_EFFORT
    }

    /// Adds a column to the plan.
    pub fn new_column(&mut self, ty: Type) -> ColumnId {
        self.column_types.push(ty);
        ColumnId(self.column_types.len() as u32 - 1)
    }

    /// Returns the cost by which the alternatives for a relation are compared: that of the wanted rows in their order.
    pub fn cost_for(&self, goal: &Goal, estimate: Estimate) -> f64 {
        self.sorted(goal, estimate).cost_of_first(goal.rows.unwrap_or(f64::INFINITY))
    }

    /// Returns the estimate of a relation after it has been put in the wanted order.
    pub fn sorted(&self, goal: &Goal, estimate: Estimate) -> Estimate {
        if estimate.sorted_keys >= goal.order.len() {
            return estimate;
        }
        // Rows that are sorted by the first keys are sorted by the others one group at a time.
        let leading: Vec<&Expr> = goal.order[..estimate.sorted_keys].iter().map(|key| &key.expr).collect();
        let groups = match leading.first() {
            None => 1.0,
            // Most rows can be equally far away, but the first groups are small.
            Some(key) if self.estimator.is_distance(key) => estimate.rows,
            Some(_) => self.estimator.groups(&leading, estimate.rows),
        };
        let penalty = cost::penalty(self.inputs.switches.sort || !leading.is_empty());
        let cost = cost::sort(estimate, groups, goal.rows) + penalty;
        Estimate { cost, sorted_keys: goal.order.len(), ..estimate }
    }

    /// Returns a goal without conditions. Its rows then include those that the conditions reject.
    pub fn without_conditions(&self, goal: &Goal) -> Goal {
        let rows = goal.rows.map(|rows| rows / self.estimator.selectivity(&goal.conjuncts()).max(f64::EPSILON));
        let is_limited = goal.is_limited && (goal.conditions.is_empty() || !goal.order.is_empty());
        Goal { conditions: Vec::new(), order: goal.order.clone(), rows, is_limited, runs: goal.runs }
    }

    /// Returns the goal for the input of an operator that computes these columns.
    pub fn below_map(&self, goal: &Goal, columns: &[(ColumnId, Expr)]) -> Goal {
        let mut goal = goal.clone();
        for (column, expr) in columns.iter().rev() {
            for key in &mut goal.order {
                if key.expr.as_column() == Some(*column) {
                    key.expr = expr.clone();
                } else if let Some(inlined) = key.expr.inline_collated_column(|own| (own == *column).then_some(expr)) {
                    key.expr = inlined;
                }
            }
            for condition in goal.conditions.iter_mut().filter(|_| expr.as_column().is_some()) {
                condition.walk_mut(&mut |part| {
                    if part.as_column() == Some(*column) {
                        part.kind = expr.kind.clone();
                    }
                });
            }
        }
        let is_computed = |read: ColumnId| columns.iter().any(|(column, _)| *column == read);
        let (conditions, kept) = goal.conditions.into_iter().partition(|condition| condition.reads(is_computed));
        Goal { conditions: kept, ..self.without_conditions(&Goal { conditions, ..goal }) }
    }
}

/// What the operators above a relation will do with its rows. A relation may ignore it.
#[derive(Clone, Debug)]
pub(super) struct Goal {
    /// The bound conjuncts by which the rows will be filtered. They can read outer columns, and only narrow scans.
    pub conditions: Vec<Expr>,
    /// The order into which the rows will be sorted, as expressions over the relation's columns.
    pub order: Vec<SortKey>,
    /// The number of rows that satisfy the conditions after which the reader is likely to stop, in that order.
    pub rows: Option<f64>,
    /// True if a LIMIT directly above the relation, or directly above the sort into `order`, bounds the rows.
    pub is_limited: bool,
    /// The number of times that the statement is likely to open the relation.
    pub runs: f64,
}

impl Goal {
    /// Returns the goal of a reader that needs all rows in any order.
    pub fn all(runs: f64) -> Self {
        Goal { conditions: Vec::new(), order: Vec::new(), rows: None, is_limited: false, runs }
    }

    /// Returns the conditions in the form that the estimator takes.
    pub fn conjuncts(&self) -> Vec<&Expr> {
        self.conditions.iter().collect()
    }
}
