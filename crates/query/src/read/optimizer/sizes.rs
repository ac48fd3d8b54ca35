//! The estimates by which a plan is distributed over nodes.
//!
//! Invariant: a wrong estimate affects only performance.

use super::estimator::Estimator;
use super::placement::below_row_operators;
use super::tables::Tables;
use crate::read::sites::{self, MAX_SEMIJOIN_VALUES};
use datafusion::common::{JoinType, NullEquality};
use datafusion::logical_expr::{Expr, Join, LogicalPlan};

/// The estimated size of an operator.
#[derive(Clone, Copy)]
pub(in crate::read) struct Size {
    pub rows: f64,
    /// The cost of the operator and its inputs, in the unit of [`super::search`].
    pub work: f64,
}

/// A key of a join whose result does not depend on probe rows without an equal build key.
pub(in crate::read) struct KeyReduction<'p> {
    pub build_key: &'p Expr,
    pub probe_key: &'p Expr,
    /// The estimated share of the probe rows that have an equal build key.
    pub share: f64,
}

/// Estimates the operators of localized plans.
pub(in crate::read) struct Sizes<'p>(Estimator<'p>);

impl<'p> Sizes<'p> {
    pub fn new(tables: Tables<'p>) -> Self {
        Sizes(Estimator::new(tables))
    }

    pub fn of(&mut self, plan: &'p LogicalPlan) -> Size {
        let estimate = self.0.estimate(plan);
        Size { rows: estimate.rows, work: estimate.work }
    }

    /// Returns the most selective key by which a join's probe side can be reduced.
    pub fn key_reduction(&mut self, join: &'p Join) -> Option<KeyReduction<'p>> {
        let keeps_unmatched =
            matches!(join.join_type, JoinType::Right | JoinType::RightAnti | JoinType::RightMark | JoinType::Full);
        if keeps_unmatched || join.null_aware || join.null_equality == NullEquality::NullEqualsNull {
            return None;
        }
        let build = self.0.estimate(&join.left);
        let probe = self.0.estimate(&join.right);
        let reductions = join.on.iter().map(|(build_key, probe_key)| {
            let values = build.values(build_key);
            let share = values.distinct / values.pairs_per_match(probe.values(probe_key));
            KeyReduction { build_key, probe_key, share }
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
}
