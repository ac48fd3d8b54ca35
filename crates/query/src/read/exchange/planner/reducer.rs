//! Semijoin reduction across stages.
//!
//! A join passes its build keys to the scans of its probe side, but not through an exchange. A reducer computes those
//! keys a second time, and broadcasts them to a semijoin below the exchange. That semijoin then filters the scans.
//!
//! Invariant: a reducer removes only rows that the join would discard, so both computations must return the same keys.

use super::partitioning::unaliased;
use super::placed::Placed;
use super::policy::{DistributionMode, Policy};
use crate::read::estimates::{KeyReduction, Size};
use crate::read::rewriting::columns;
use crate::read::sites::{has_volatile_call, partial_phase};
use datafusion_common::{JoinConstraint, JoinType, NullEquality, Result};
use datafusion_expr::{Expr, Join, LogicalPlan};

/// The costs of exchanging one row and of starting one stage, in the unit of [`Size::work`].
const ROW_COST: f64 = 0.02;
const STAGE_COST: f64 = 500.0;
/// The share of a plan's work that a key filter can save.
const AVOIDABLE_WORK: f64 = 0.5;
/// Maximum number of stages that one reducer repeats.
const MAX_REPEATED_STAGES: usize = 4;
/// The factor by which a reducer may send more keys in order not to repeat a join.
const MAX_KEY_GROWTH: f64 = 4.0;

pub(super) struct Reducer {
    /// A superset of the build keys, as the only column.
    keys: Placed,
    probe_key: Expr,
    /// The estimated share of the probe rows that have one of the keys.
    share: f64,
    /// The cost of computing the keys.
    cost: f64,
}

impl Reducer {
    /// Returns `None` if the build side cannot be computed twice.
    pub fn new(build: &Placed, reduction: &KeyReduction<'_>, policy: Policy) -> Option<Reducer> {
        let rows = build.size.rows;
        let (build, key) = key_source(build, reduction.build_key.clone());
        let share = (reduction.share * (build.size.rows / rows).max(1.0)).min(1.0);
        (build.stages() <= MAX_REPEATED_STAGES && is_repeatable(build)).then_some(())?;
        let keys = build.clone().project(vec![key.alias("#reducer key")]).ok()?;
        let stages = if policy.mode == DistributionMode::Auto { build.stages() + 1 } else { 0 };
        let cost = build.size.work + stages as f64 * STAGE_COST;
        Some(Reducer { keys, probe_key: reduction.probe_key.clone(), share, cost })
    }

    /// Adds the semijoin below the lowest exchange of the probe side at which it saves work, if there is one.
    pub fn apply(&self, probe: &mut Placed) -> Result<()> {
        self.push(probe, &self.probe_key).map(drop)
    }

    /// Returns true if the semijoin was added.
    fn push(&self, placed: &mut Placed, column: &Expr) -> Result<bool> {
        let Some((position, column)) = source(placed, column) else { return Ok(false) };
        let input = &mut placed.inputs[position];
        let mut is_reduced = self.push(input, &column)?;
        if !is_reduced && placed.exchange.is_some() && !input.is_in_session && self.saves_work(input) {
            *input = self.semijoin(input.clone(), column)?;
            is_reduced = true;
        }
        if is_reduced {
            placed.size = self.reduced(placed.size);
        }
        Ok(is_reduced)
    }

    fn saves_work(&self, input: &Placed) -> bool {
        let saved = (1.0 - self.share) * (input.size.rows * ROW_COST + input.size.work * AVOIDABLE_WORK);
        saved > self.cost + self.keys.size.rows * input.nodes.len() as f64 * ROW_COST
    }

    fn reduced(&self, size: Size) -> Size {
        Size { rows: (size.rows * self.share).max(1.0), work: size.work * self.share }
    }

    fn semijoin(&self, input: Placed, column: Expr) -> Result<Placed> {
        let keys = self.keys.clone().broadcast(&input);
        let size = self.reduced(input.size);
        let join = Join::try_new(
            keys.plan.clone(),
            input.plan.clone(),
            columns(&keys.plan).into_iter().zip([column]).collect(),
            None,
            JoinType::RightSemi,
            JoinConstraint::On,
            NullEquality::NullEqualsNothing,
            false,
        )?;
        Ok(Placed::operator(LogicalPlan::Join(join), vec![keys, input], size))
    }
}

/// Returns the lowest join input that has all keys of a build side and not many more rows, or the build side itself.
fn key_source(build: &Placed, mut key: Expr) -> (&Placed, Expr) {
    let mut best = (build, key.clone());
    let mut current = build;
    while let Some((position, column)) = source(current, &key) {
        let input = &current.inputs[position];
        if current.inputs.len() > 1 && input.size.rows <= build.size.rows * MAX_KEY_GROWTH {
            best = (if input.exchange.is_some() { &input.inputs[0] } else { input }, column.clone());
        }
        (current, key) = (input, column);
    }
    best
}

/// Returns the input and the column from which a column of the operator takes all its values. A filter on either column
/// has the same effect.
fn source(placed: &Placed, column: &Expr) -> Option<(usize, Expr)> {
    let position = columns(&placed.plan).iter().position(|own| own == column)?;
    let (candidates, column) = match &*placed.plan {
        _ if placed.exchange.is_some() => (0..1, column.clone()),
        LogicalPlan::Filter(_) => (0..1, column.clone()),
        LogicalPlan::Projection(own) => (0..1, unaliased(&own.expr).into_iter().nth(position)?),
        LogicalPlan::Aggregate(own) => (0..1, unaliased(&own.group_expr).into_iter().nth(position)?),
        LogicalPlan::Join(join) => match join.join_type {
            JoinType::Inner => (0..2, column.clone()),
            JoinType::Left | JoinType::LeftSemi | JoinType::LeftAnti => (0..1, column.clone()),
            JoinType::Right | JoinType::RightSemi | JoinType::RightAnti => (1..2, column.clone()),
            _ => return None,
        },
        _ => return None,
    };
    let input = candidates.into_iter().find(|input: &usize| columns(&placed.inputs[*input].plan).contains(&column))?;
    Some((input, column))
}

/// Returns true if a plan returns the same rows each time, whatever the order in which its operators get their input.
fn is_repeatable(placed: &Placed) -> bool {
    let is_deterministic = match &*placed.plan {
        _ if placed.exchange.is_some() => true,
        plan if has_volatile_call(plan) => false,
        LogicalPlan::TableScan(scan) => scan.fetch.is_none() && !placed.is_in_session,
        LogicalPlan::Filter(_) | LogicalPlan::Projection(_) | LogicalPlan::Join(_) | LogicalPlan::Union(_) => true,
        LogicalPlan::Aggregate(own) => {
            let mut results = own.schema.fields().iter().skip(own.group_expr.len()).map(|field| field.data_type());
            results.all(|ty| ty.is_primitive() && !ty.is_floating()) && matches!(partial_phase(own), Ok(Some(_)))
        }
        _ => false,
    };
    is_deterministic && placed.inputs.iter().all(is_repeatable)
}
