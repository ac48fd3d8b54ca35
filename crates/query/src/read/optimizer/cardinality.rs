//! Estimates the rows of the join of any subset of a graph's inputs.
//!
//! Invariant: the estimate for a set does not depend on the order in which its inputs are joined.

use super::estimate::{Estimate, MAX_ROWS, Values};
use super::graph::{Attachment, InputSet, JoinGraph, is_subset, positions};
use super::selectivity::guess;
use datafusion::common::JoinType;
use datafusion::logical_expr::{Expr, Operator};

/// The least share of rows that an antijoin is assumed to keep. Queries rarely search for what cannot exist.
const MIN_UNMATCHED_SHARE: f64 = 0.1;
/// The least selectivity of OR over several inputs. The conditions that it implies for each have already been applied.
const MIN_DISJUNCTION_SHARE: f64 = 0.2;

pub(super) struct Cardinalities {
    pub inputs: Vec<Estimate>,
    /// The columns of all inputs.
    combined: Estimate,
    /// The factor by which each input multiplies the rows of a join.
    factors: Vec<f64>,
    /// The input and the values of each member of each class.
    classes: Vec<Vec<(InputSet, Values)>>,
    /// For each input, the earlier inputs with which it shares a composite key, and the factor by which treating the
    /// columns of that key as independent underestimates their join.
    corrections: Vec<Vec<(InputSet, f64)>>,
    /// The inputs and the selectivity of each condition.
    conditions: Vec<(InputSet, f64)>,
}

impl Cardinalities {
    pub fn new(graph: &JoinGraph<'_>, inputs: Vec<Estimate>) -> Cardinalities {
        let mut combined = Estimate::of_rows(1.0);
        for (input, estimate) in graph.inputs.iter().zip(&inputs) {
            for column in input.plan.schema().columns() {
                let values = estimate.column(&column);
                combined.columns.insert(column, values);
            }
        }
        let factors = graph.inputs.iter().zip(&inputs).map(|(input, own)| match &input.attachment {
            Some(attachment) => attachment_factor(attachment, &combined, inputs[0].rows, own.rows),
            None => own.rows,
        });
        let classes = graph.classes.iter().map(|class| {
            class.members.iter().map(|member| (member.reads, combined.values(member.expr))).collect::<Vec<_>>()
        });
        let correction = |earlier: usize, later: usize| {
            let keys: Vec<_> = graph.keys(1 << earlier, 1 << later).collect();
            let (independent, joint) = pairs_per_match(&keys, &combined);
            (keys.len() > 1).then_some((1 << earlier, independent / joint))
        };
        let corrections = (0..inputs.len()).map(|own| (0..own).filter_map(|other| correction(other, own)).collect());
        let conditions = graph.conditions.iter().map(|own| (own.reads(), selectivity(&own.to_expr(), &combined)));
        Cardinalities {
            factors: factors.collect(),
            classes: classes.collect(),
            corrections: corrections.collect(),
            conditions: conditions.collect(),
            combined,
            inputs,
        }
    }

    /// Returns the rows of the join of several inputs.
    pub fn rows(&self, set: InputSet) -> f64 {
        // The product of many sizes would overflow before it is divided.
        let mut logarithm = 0.0;
        for position in positions(set) {
            let corrections = self.corrections[position].iter().filter(|(other, _)| other & set != 0);
            logarithm += (self.factors[position] * corrections.map(|(_, factor)| *factor).fold(1.0, f64::max)).ln();
        }
        for class in &self.classes {
            let members = || class.iter().filter(|(input, _)| input & set != 0).map(|(_, values)| values);
            let domain = members().map(|values| values.domain).fold(MAX_ROWS, f64::min);
            let sizes = || members().map(|values| values.distinct.max(domain).ln());
            logarithm -= sizes().sum::<f64>() - sizes().reduce(f64::min).unwrap_or(0.0);
        }
        let applied = self.conditions.iter().filter(|(reads, _)| is_subset(*reads, set));
        f64::exp(logarithm + applied.map(|(_, share)| share.ln()).sum::<f64>()).clamp(1.0, MAX_ROWS)
    }

    /// Returns the share of pairs of rows that have equal keys.
    pub fn key_selectivity(&self, keys: &[(&Expr, &Expr)]) -> f64 {
        1.0 / pairs_per_match(keys, &self.combined).1
    }

    pub fn is_filterable(&self, key: &Expr) -> bool {
        key.try_as_col().is_some_and(|column| self.combined.column(column).is_filterable)
    }

    /// Describes the join of all inputs.
    pub fn result(self, all: InputSet) -> Estimate {
        let mut result = Estimate::of_rows(self.rows(all));
        for input in self.inputs {
            result.work += input.work + input.rows;
            result.columns.extend(input.resize(result.rows).columns);
        }
        result
    }
}

/// Returns the number of pairs of rows for each pair with equal keys, first as if the keys were independent. The second
/// number treats them as one foreign key, which has no more values than the smaller table has rows.
fn pairs_per_match(keys: &[(&Expr, &Expr)], columns: &Estimate) -> (f64, f64) {
    let mut independent = 1.0_f64;
    let mut limit = 1.0_f64;
    for (left, right) in keys {
        let left = columns.values(left);
        let right = columns.values(right);
        independent = (independent * left.pairs_per_match(right)).min(MAX_ROWS);
        limit = limit.max(left.pairs_per_match(right)).max(left.source_rows.min(right.source_rows));
    }
    (independent, independent.min(limit))
}

/// Returns the rows that the join with an attached input returns for each row of its other input.
fn attachment_factor(attachment: &Attachment<'_>, columns: &Estimate, first_input_rows: f64, rows: f64) -> f64 {
    let candidates = rows / pairs_per_match(&attachment.keys, columns).1;
    let present = attachment.keys.iter().map(|(outer, own)| {
        let own = columns.values(own);
        own.distinct / own.pairs_per_match(columns.values(outer))
    });
    let with_candidate = present.fold(candidates.min(1.0), f64::min);
    let passing = attachment.join.filter.as_ref().map_or(1.0, |filter| selectivity(filter, columns));
    let matched = with_candidate * (1.0 - (1.0 - passing).powf(candidates / with_candidate));
    let pairs = candidates * passing;
    let unmatched = 1.0 - matched;
    match attachment.kind {
        JoinType::Inner => pairs,
        JoinType::Left => pairs + unmatched,
        JoinType::LeftSemi => matched,
        JoinType::LeftAnti => unmatched.max(MIN_UNMATCHED_SHARE),
        JoinType::LeftMark => 1.0,
        // The remaining types occur only in graphs of two inputs.
        JoinType::Full | JoinType::Right => (pairs + unmatched).max(rows / first_input_rows),
        JoinType::RightSemi | JoinType::RightAnti | JoinType::RightMark => rows / first_input_rows,
    }
}

fn selectivity(condition: &Expr, columns: &Estimate) -> f64 {
    let is_disjunction = matches!(condition, Expr::BinaryExpr(binary) if binary.op == Operator::Or);
    guess(condition, &|expr| columns.values(expr)).max(if is_disjunction { MIN_DISJUNCTION_SHARE } else { 0.0 })
}
