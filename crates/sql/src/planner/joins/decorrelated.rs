//! Estimates the join that a condition with a subquery becomes in a part, before that join exists.

use super::semijoins::take_conditions;
use crate::algebra::{self, ColumnId, Expr, ExprKind, JoinKind, Relation, Subquery, SubqueryKind};
use crate::planner::parts::{Keys, PartEstimate, PartPlanner};

/// The subquery of a condition, as the right input of a join.
#[derive(Clone, Copy)]
pub(super) struct Decorrelated {
    /// The rows for all values of the enclosing query.
    pub estimate: PartEstimate,
    pub kind: JoinKind,
    pub keys: Option<Keys>,
    /// The share of the left rows that satisfy the condition.
    pub share: f64,
}

impl Decorrelated {
    /// Estimates a condition from its costliest subquery.
    pub fn new(p: &PartPlanner<'_>, condition: &Expr) -> Decorrelated {
        let mut subqueries = Vec::new();
        condition.walk(&mut |part| {
            if let ExprKind::Subquery(subquery) = &part.kind {
                subqueries.push(all_rows(p, subquery));
            }
        });
        let costliest = subqueries.into_iter().max_by(|(a, _), (b, _)| a.cost.total_cmp(&b.cost));
        let (estimate, keys) = costliest.unwrap_or((PartEstimate::computed(1.0, 0.0), None));
        let is_semijoin = matches!(&condition.kind, ExprKind::Subquery(own) if own.kind != SubqueryKind::All);
        let kind = if is_semijoin { JoinKind::Inner } else { JoinKind::Left };
        Decorrelated { estimate, kind, keys, share: p.estimator.selectivity(&[condition]) }
    }
}

/// Returns the rows of a subquery without its conditions on the enclosing query, and the keys among those.
fn all_rows(p: &PartPlanner<'_>, subquery: &Subquery) -> (PartEstimate, Option<Keys>) {
    let written: &Relation = &subquery.relation;
    let mut relation = Relation::clone(if subquery.correlated { filtered_rows(written) } else { written });
    let mut conditions = Vec::new();
    take_conditions(&mut relation, &|column| subquery.outer_columns.contains(&column), &mut conditions);
    if matches!(subquery.kind, SubqueryKind::Any | SubqueryKind::All) {
        conditions.push(subquery.value.clone());
    }
    let columns = [relation.columns(), subquery.relation.columns()].concat();
    let is_inner = |column: ColumnId| columns.contains(&column);
    let keys = p.keys(&conditions.iter().collect::<Vec<_>>(), &is_inner);
    let cost = algebra::scans(&relation).into_iter().map(|(scan, _)| p.scan(scan).cost).sum();
    let rows = PartEstimate::computed(p.estimator.rows(&relation), cost);
    if subquery.kind != SubqueryKind::Single {
        return (rows.taking_keys(), keys);
    }
    let pairs = conditions.iter().filter_map(|own| own.as_join_key(&|column| !is_inner(column), &is_inner));
    let group_keys: Vec<&Expr> = pairs.map(|(_, inner)| inner).collect();
    (rows.grouped(p.estimator.groups(&group_keys, rows.rows)), keys)
}

/// Skips the operators that a correlated subquery applies after its conditions.
fn filtered_rows(mut relation: &Relation) -> &Relation {
    use Relation::{Aggregate, Limit, Map, Project, Sort};
    while let Project(input, _) | Map(input, _) | Sort(input, _) | Limit(input, _) | Aggregate(input, _) = relation {
        relation = input;
    }
    relation
}
