//! Predicts what the evaluator will ask of its backend, without running a statement.
//!
//! Invariant: hints pass through each operator as they do when it is opened.

use super::backend::ScanRequest;
use super::evaluator::evaluate_constant;
use super::operators::Hints;
use super::{join, scan};
use crate::algebra::{self, Bound, BoundKind, Disjunction, Expr, Join, JoinKind, Relation, Scan, SubqueryKind};
use crate::functions::Environment;
use crate::types::Datum;

/// How a scan will be requested.
pub struct ScanPreview<'a> {
    /// The scan.
    pub scan: &'a Scan,
    /// The request, with the restrictions of the `known` bounds.
    pub request: ScanRequest<'a>,
    /// The conjuncts of the filters and of the join directly above the scan.
    pub conditions: Vec<&'a Expr>,
    /// The bounds whose values are constant.
    pub known: Vec<Bound<'a>>,
    /// The bounds whose values come from other rows, from a subquery or from the session.
    pub deferred: Vec<Bound<'a>>,
    /// The OR from which a run computes [`ScanRequest::alternatives`].
    pub disjunction: Option<Disjunction<'a>>,
}

/// Returns the left and the right operands of the equalities by which a join hashes its rows.
pub fn hash_keys(join: &Join) -> (Vec<&Expr>, Vec<&Expr>) {
    join::equalities(join, &join.right.columns())
}

/// Returns the value that an expression has throughout a statement, unless computing it fails.
pub fn constant_value(expr: &Expr, parameters: &[Datum], environment: &dyn Environment) -> Option<Datum> {
    expr.is_constant().then(|| evaluate_constant(expr, parameters, environment))?.ok()
}

/// Returns a preview of each scan of a relation, including those in subqueries.
pub fn preview_scans<'a>(
    root: &'a Relation,
    parameters: &[Datum],
    environment: &dyn Environment,
) -> Vec<ScanPreview<'a>> {
    let mut previews = Vec::new();
    // The last item is the value that a join looks up in the column of `Hints::keys`.
    let mut pending: Vec<(&'a Relation, Hints<'a>, Option<&'a Expr>)> = vec![(root, Hints::default(), None)];
    while let Some((relation, mut hints, key)) = pending.pop() {
        relation.for_each_subquery(&mut |subquery| {
            let expected_rows = (subquery.kind == SubqueryKind::Exists).then_some(1);
            pending.push((&*subquery.relation, Hints { expected_rows, ..Hints::default() }, None));
        });
        let (input, hints) = match relation {
            Relation::Scan(scan) => {
                previews.push(preview(scan, &hints, key, parameters, environment));
                continue;
            }
            Relation::Filter(input, condition) => {
                hints.conditions.push(condition);
                (input, hints)
            }
            Relation::Map(input, columns) => (input, hints.below_map(columns)),
            Relation::Project(input, _) => (input, hints.below_map(&[])),
            Relation::Join(join) => {
                let (right_hints, right_key) = hints_of_right(join);
                pending.push((&*join.right, right_hints, right_key));
                let keeps_order = matches!(join.kind, JoinKind::Inner | JoinKind::Left);
                (&join.left, if keeps_order { hints.approximate() } else { Hints::default() })
            }
            Relation::Aggregate(input, aggregate) => {
                let keys = if aggregate.sets.len() == 1 { hints.keys } else { Vec::new() };
                (input, Hints { keys, ..Hints::default() }.below_map(&aggregate.keys))
            }
            Relation::Sort(input, keys) => {
                let order: Option<Vec<_>> = keys.iter().map(|key| Some((key.expr.as_column()?, key.order))).collect();
                let expected_rows = hints.expected_rows.filter(|_| order.is_some());
                (input, Hints { order: order.unwrap_or_default(), expected_rows, ..Hints::default() })
            }
            Relation::Limit(input, limit) => {
                let expected_rows = limit.count.as_ref().and_then(|count| {
                    let Some(count) = constant_value(count, parameters, environment) else { return Some(1) };
                    usize::try_from(count.get::<Option<i64>>().ok()??).ok()
                });
                (input, Hints { expected_rows, ..Hints::default() })
            }
            Relation::Lock(input, _) => (input, Hints { expected_rows: hints.expected_rows, ..Hints::default() }),
            _ => {
                relation.for_each_input(&mut |input| pending.push((input, Hints::default(), None)));
                continue;
            }
        };
        pending.push((&**input, hints, key));
    }
    previews
}

fn hints_of_right(join: &Join) -> (Hints<'_>, Option<&Expr>) {
    if !join.lateral && !join.lookup {
        return (Hints::default(), None);
    }
    let is_indirect = join.lookup && algebra::filtered_scan(&join.right).is_none();
    let key = algebra::lookup_key(join).filter(|_| is_indirect);
    let keys = key.iter().map(|(_, column, _)| (*column, Vec::new())).collect();
    (Hints { conditions: vec![&join.condition], keys, ..Hints::default() }, key.map(|(.., value)| value))
}

fn preview<'a>(
    scan: &'a Scan,
    hints: &Hints<'a>,
    key: Option<&'a Expr>,
    parameters: &[Datum],
    environment: &dyn Environment,
) -> ScanPreview<'a> {
    let scan::ScanBounds { bounds, disjunction } = scan::ScanBounds::new(scan, hints, parameters);
    let (order, expected_rows) = scan::requested_order(scan, &bounds, hints, parameters);
    let mut restrictions = Vec::new();
    let mut known = Vec::new();
    let mut deferred = Vec::new();
    for bound in bounds {
        let values: Option<Vec<Datum>> =
            bound.kind.values().iter().map(|value| constant_value(value, parameters, environment)).collect();
        match values {
            Some(values) if !matches!(bound.kind, BoundKind::InSubquery(..)) => {
                restrictions.push((bound.column, scan::restriction(&bound.kind, values, environment)));
                known.push(bound);
            }
            _ => deferred.push(bound),
        }
    }
    let key_column = hints.keys.first().and_then(|(column, _)| scan.columns.iter().position(|own| own == column));
    deferred.extend(key_column.zip(key).map(|(column, value)| Bound { column, kind: BoundKind::OneOf(vec![value]) }));
    let table = &*scan.table;
    let columns = scan.read.as_slice();
    let identifies_rows = scan.identifies_rows;
    let request =
        ScanRequest { table, columns, identifies_rows, restrictions, alternatives: Vec::new(), order, expected_rows };
    let conditions = hints.conditions.iter().copied().flat_map(Expr::conjuncts).collect();
    ScanPreview { scan, request, conditions, known, deferred, disjunction }
}
