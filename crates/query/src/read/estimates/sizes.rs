//! The sizes of the operators in a logical plan.
//!
//! An operator that localization has split gets its share of the planner's estimate. One without a record, as in a
//! query from another node, gets a size from those of its inputs.
//!
//! Invariant: each operator is sized once. The plan is borrowed, so its address identifies it.

use super::records::{Estimates, Record};
use crate::explain::UNKNOWN_SELECTIVITY;
use crate::read::placement::below_row_operators;
use crate::read::sites::{self, MAX_SEMIJOIN_VALUES};
use crate::read::table::table_of;
use crate::read::transport::input::StageInput;
use datafusion_common::{JoinType, NullEquality};
use datafusion_expr::utils::split_conjunction;
use datafusion_expr::{Aggregate, Expr, FetchType, Filter, Join, LogicalPlan, Operator, TableScan};
use std::collections::HashMap;

/// The assumed size of a table about which nothing is known.
const UNKNOWN_ROWS: f64 = 1000.0;
/// The assumed selectivity of an equality without a record.
const UNKNOWN_EQUALITY: f64 = 0.01;

/// The estimated size of an operator.
#[derive(Clone, Copy)]
pub(in crate::read) struct Size {
    pub rows: f64,
    /// The cost of the operator and its inputs, in microseconds.
    pub work: f64,
}

/// A key of a join whose result does not depend on probe rows without an equal build key.
pub(in crate::read) struct KeyReduction<'p> {
    pub build_key: &'p Expr,
    pub probe_key: &'p Expr,
    /// The estimated share of the probe rows that have an equal build key.
    pub share: f64,
}

/// The size of an operator, with what the planner expects of the filters above it.
#[derive(Clone, Copy)]
struct Known {
    size: Size,
    /// The selectivity of those filters, and the number of their conditions.
    filters: Option<(f64, usize)>,
}

impl Known {
    fn assumed(rows: f64, work: f64) -> Known {
        Known { size: Size { rows: rows.max(1.0), work }, filters: None }
    }

    /// Describes a share of a recorded operator, which has this many conditions above it.
    fn recorded(record: Record, share: f64, conditions: usize) -> Known {
        let size = Size { rows: (record.rows * share).max(1.0), work: record.filtered.cost * share };
        Known { size, filters: Some((record.filtered.rows / record.rows, conditions)) }
    }

    fn limited(self, limit: Option<usize>) -> Known {
        let rows = limit.map_or(self.size.rows, |limit| self.size.rows.min(limit.max(1) as f64));
        Known { size: Size { rows, ..self.size }, ..self }
    }
}

/// Sizes the operators of one part.
pub(in crate::read) struct Sizes<'p> {
    estimates: &'p Estimates,
    known: HashMap<*const LogicalPlan, Known>,
}

impl<'p> Sizes<'p> {
    pub fn new(estimates: &'p Estimates) -> Self {
        Sizes { estimates, known: HashMap::new() }
    }

    pub fn of(&mut self, plan: &'p LogicalPlan) -> Size {
        self.known(plan).size
    }

    /// Estimates the rows within the key ranges of a scan.
    pub fn read_rows(&self, scan: &TableScan) -> f64 {
        let recorded = self.estimates.scan(scan).map(|record| record.filtered.read_rows * fragment_share(scan));
        recorded.or_else(|| StageInput::of(scan).map(|input| input.rows as f64)).unwrap_or(UNKNOWN_ROWS).max(1.0)
    }

    /// Returns true if a join whose inputs are still in their lowered order builds the second.
    pub(super) fn builds_right(&mut self, join: &'p Join) -> bool {
        match self.estimates.join(join) {
            Some((_, condition)) => condition.builds_right,
            None => self.of(&join.right).rows < self.of(&join.left).rows,
        }
    }

    /// Returns the most selective key by which a join's probe side can be reduced.
    pub fn key_reduction(&self, join: &'p Join) -> Option<KeyReduction<'p>> {
        let keeps_unmatched =
            matches!(join.join_type, JoinType::Right | JoinType::RightAnti | JoinType::RightMark | JoinType::Full);
        if keeps_unmatched || join.null_aware || join.null_equality == NullEquality::NullEqualsNull {
            return None;
        }
        let reductions = join.on.iter().filter_map(|(build_key, probe_key)| {
            let share = self.estimates.key(build_key, probe_key)?.matched_share;
            Some(KeyReduction { build_key, probe_key, share })
        });
        reductions.min_by(|a, b| a.share.total_cmp(&b.share))
    }

    /// Estimates the rows that a plan's site queries return.
    pub fn shipped_rows(&mut self, plan: &'p LogicalPlan) -> f64 {
        self.shipped(plan, 1.0)
    }

    /// `share` is the selectivity of the keys that the joins above send to the sites.
    fn shipped(&mut self, plan: &'p LogicalPlan, share: f64) -> f64 {
        match plan {
            LogicalPlan::TableScan(scan) => match sites::pushed_down_plan(scan) {
                Some((query, _)) if matches!(below_row_operators(query), LogicalPlan::Aggregate(_)) => {
                    self.of(plan).rows
                }
                Some(_) => self.of(plan).rows * share,
                None => 0.0,
            },
            LogicalPlan::Join(join) => {
                let sends_keys = self.of(&join.left).rows <= MAX_SEMIJOIN_VALUES as f64;
                let own = self.key_reduction(join).filter(|_| sends_keys).map_or(1.0, |reduction| reduction.share);
                self.shipped(&join.left, share) + self.shipped(&join.right, share.min(own))
            }
            _ => plan.inputs().into_iter().map(|input| self.shipped(input, share)).sum(),
        }
    }

    fn known(&mut self, plan: &'p LogicalPlan) -> Known {
        let address = std::ptr::from_ref(plan);
        if let Some(known) = self.known.get(&address) {
            return *known;
        }
        let known = self.operator(plan);
        self.known.insert(address, known);
        known
    }

    fn operator(&mut self, plan: &'p LogicalPlan) -> Known {
        match plan {
            LogicalPlan::TableScan(scan) => self.scan(scan),
            LogicalPlan::Filter(filter) => self.filter(filter),
            LogicalPlan::Projection(projection) => self.known(&projection.input),
            LogicalPlan::Join(join) => self.join(join),
            LogicalPlan::Aggregate(aggregate) => self.aggregate(aggregate),
            LogicalPlan::Sort(sort) => self.known(&sort.input).limited(sort.fetch),
            LogicalPlan::Limit(limit) if let Ok(FetchType::Literal(fetch)) = limit.get_fetch_type() => {
                Known { filters: None, ..self.known(&limit.input).limited(fetch) }
            }
            _ => {
                let inputs: Vec<Known> = plan.inputs().into_iter().map(|input| self.known(input)).collect();
                let rows = inputs.iter().map(|input| input.size.rows).sum();
                let work = inputs.iter().map(|input| input.size.work).sum();
                let first = inputs.first().filter(|_| matches!(plan, LogicalPlan::Union(_)));
                Known { filters: first.and_then(|input| input.filters), ..Known::assumed(rows, work) }
            }
        }
    }

    fn scan(&mut self, scan: &'p TableScan) -> Known {
        if let Some((plan, limit)) = sites::pushed_down_plan(scan) {
            return self.known(plan).limited(limit);
        }
        let known = match (StageInput::of(scan), self.estimates.scan(scan)) {
            (Some(input), _) => Known::assumed(input.rows as f64, 0.0),
            (_, Some(record)) => Known::recorded(record, fragment_share(scan), scan.filters.len()),
            _ => Known::assumed(stored_rows(scan), 0.0),
        };
        known.limited(scan.fetch)
    }

    fn filter(&mut self, filter: &'p Filter) -> Known {
        let input = self.known(&filter.input);
        let conditions = split_conjunction(&filter.predicate);
        let Some((all, count)) = input.filters else {
            let rows = input.size.rows * conditions.into_iter().map(assumed_share).product::<f64>();
            return Known::assumed(rows, input.size.work);
        };
        // A site may test only some of the conditions. They are taken to be equally selective.
        let share = all.powf((conditions.len() as f64 / count.max(1) as f64).min(1.0));
        let size = Size { rows: (input.size.rows * share).max(1.0), ..input.size };
        Known { size, filters: Some((all / share, count.saturating_sub(conditions.len()))) }
    }

    fn join(&mut self, join: &'p Join) -> Known {
        let left = self.of(&join.left);
        let right = self.of(&join.right);
        if let Some((record, condition)) = self.estimates.join(join) {
            let [build_rows, probe_rows] = condition.input_rows;
            let share = (left.rows / build_rows).min(right.rows / probe_rows).min(1.0);
            // The filters above a join often become its conditions.
            return Known::recorded(Record { rows: record.filtered.rows, ..record }, share, 0);
        }
        // Each key is taken for a foreign key of the smaller table.
        let keys = join.on.iter().map(|(own, other)| source_rows(&join.left, own).min(source_rows(&join.right, other)));
        let share: f64 = join.filter.iter().flat_map(split_conjunction).map(assumed_share).product();
        let pairs = left.rows * right.rows * share / keys.fold(1.0, f64::max);
        let rows = match join.join_type {
            JoinType::Inner => pairs,
            JoinType::Left => pairs.max(left.rows),
            JoinType::Right => pairs.max(right.rows),
            JoinType::Full => pairs.max(left.rows).max(right.rows),
            JoinType::LeftSemi | JoinType::LeftAnti | JoinType::LeftMark => left.rows,
            JoinType::RightSemi | JoinType::RightAnti | JoinType::RightMark => right.rows,
        };
        Known::assumed(rows, left.work + right.work)
    }

    fn aggregate(&mut self, aggregate: &'p Aggregate) -> Known {
        let input = self.of(&aggregate.input);
        match self.estimates.aggregate(aggregate) {
            _ if aggregate.group_expr.is_empty() => Known::assumed(1.0, input.work),
            Some(record) => Known::recorded(record, (input.rows / record.rows).min(1.0), 1),
            None => Known::assumed(input.rows, input.work),
        }
    }
}

/// Returns the share of a table's estimated rows that a localized scan reads. The estimate already accounts for the
/// fragments that the conditions exclude.
fn fragment_share(scan: &TableScan) -> f64 {
    let Some((stored, binding)) = table_of(scan).and_then(|own| Some((own, own.bound.as_ref()?))) else { return 1.0 };
    let table = &stored.table;
    let rows_of = |position: &usize| binding.cluster.sites().statistics(table, table.fragments[*position].id).rows + 1;
    let size = |fragments: &[usize]| fragments.iter().map(rows_of).sum::<u64>() as f64;
    (size(&binding.fragments) / size(&stored.reduce(&scan.filters))).min(1.0)
}

fn stored_rows(scan: &TableScan) -> f64 {
    sites::received_rows(scan).map_or(UNKNOWN_ROWS, |rows| rows.max(1) as f64)
}

/// Returns the size of the largest table below a plan whose columns an expression reads.
fn source_rows(plan: &LogicalPlan, expr: &Expr) -> f64 {
    let LogicalPlan::TableScan(scan) = plan else {
        return plan.inputs().into_iter().map(|input| source_rows(input, expr)).fold(1.0, f64::max);
    };
    let is_read = expr.column_refs().iter().any(|column| column.relation.as_ref() == Some(&scan.table_name));
    if is_read { stored_rows(scan) } else { 1.0 }
}

fn assumed_share(condition: &Expr) -> f64 {
    match condition {
        Expr::BinaryExpr(binary) if binary.op == Operator::Eq => UNKNOWN_EQUALITY,
        _ => UNKNOWN_SELECTIVITY,
    }
}
