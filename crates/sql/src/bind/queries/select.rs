//! SELECT: binds the clauses in PostgreSQL's order, and stacks their operators in the order of evaluation.

use super::from;
use super::grouping::{self, GroupBy, Grouping};
use super::ordering::Ordering;
use super::query::{Output, Target};
use crate::algebra::{Expr, Relation};
use crate::bind::binder::{Binder, error_at};
use crate::bind::calls::set_calls::{self, Stages};
use crate::bind::calls::window;
use crate::bind::clause::{self, Clause};
use crate::bind::expressions::constructor;
use crate::bind::lenient;
use crate::syntax::tree;
use atoll_model::{ErrorKind, Result};
use std::mem;

pub(super) fn bind(b: &mut Binder<'_>, query: &tree::Query, select: &tree::Select) -> Result<Output> {
    if let Some(into) = &select.into {
        if b.scopes.level() == 1 {
            let error = error_at(into.table.position, ErrorKind::NotSupported, "SELECT ... INTO is not supported");
            return Err(error.hint("Use CREATE TABLE AS instead."));
        }
        return Err(error_at(into.table.position, ErrorKind::Syntax, "SELECT ... INTO is not allowed here"));
    }
    b.scopes.current().matches_expressions = !select.group_by.is_empty() || select.distinct.is_some();
    let (relation, locks) = from::list(b, None, &select.from)?;
    window::declare(b, &select.windows)?;
    let mut targets = clause::within(b, Clause::SelectList, |b| constructor::target_list(b, &select.targets))?;
    let visible = targets.len();
    lenient::declare_outputs(b, select, &targets);
    let filter = clause::condition(b, Clause::Where, select.filter.as_ref())?;
    let having = clause::condition(b, Clause::Having, select.having.as_ref())?;
    let ordering = Ordering::bind(b, query, select.distinct.as_deref(), &mut targets, visible)?;
    let group_by = grouping::bind(b, select, &mut targets, visible)?;
    // QUALIFY is grouped like a result column, and then becomes a filter.
    let qualify = clause::condition(b, Clause::Qualify, select.qualify.as_ref())?;
    targets.extend(qualify.map(|expr| Target { name: tree::Name::default(), expr }));
    check_locks(b, select)?;
    let (relation, set_calls) = compute(b, relation.filter(filter), group_by, having, &mut targets)?;
    let qualify = targets.pop_if(|_| select.qualify.is_some()).map(|target| target.expr);
    ordering.apply(b, relation.filter(qualify), set_calls, targets, locks)
}

/// Checks that each result row of a query with a locking clause corresponds to table rows.
fn check_locks(b: &mut Binder<'_>, select: &tree::Select) -> Result<()> {
    let scope = b.scopes.current();
    let obstacles = [
        (select.distinct.is_some(), "DISTINCT clause"),
        (!select.group_by.is_empty(), "GROUP BY clause"),
        (select.having.is_some(), "HAVING clause"),
        (!scope.aggregates.is_empty(), "aggregate functions"),
        (!scope.windows.is_empty(), "window functions"),
        (scope.set_calls.uses() > 0, "set-returning functions in the target list"),
    ];
    obstacles.iter().filter(|(present, _)| *present).try_for_each(|(_, obstacle)| scope.locks.reject(obstacle))?;
    scope.locks.check_names()
}

/// Adds the operators for aggregates and window functions. Also returns the set-returning functions that remain.
fn compute(
    b: &mut Binder<'_>,
    mut relation: Relation,
    group_by: GroupBy,
    mut having: Option<Expr>,
    targets: &mut [Target],
) -> Result<(Relation, Stages)> {
    let mut grouping = None;
    if !group_by.is_empty() || having.is_some() || !b.scopes.current().aggregates.is_empty() {
        let keys = group_by.keys().map(|index| &targets[index].expr);
        relation = set_calls::join(relation, set_calls::needed_by(b, keys, None)?);
        b.scopes.current().set_calls.forget_evaluations();
        grouping = Some(Grouping::new(b, group_by, targets)?);
    }
    let mut windows = mem::take(&mut b.scopes.current().windows).into_operators();
    let mut window_exprs = Vec::new();
    for window in &mut windows {
        window.for_each_expr_mut(&mut |expr| window_exprs.push(expr));
    }
    if let Some(grouping) = &mut grouping {
        let exprs = targets.iter_mut().map(|target| &mut target.expr).chain(&mut having);
        exprs.chain(window_exprs.iter_mut().map(|expr| &mut **expr)).try_for_each(|expr| grouping.rewrite(b, expr))?;
    }
    let before_windows = set_calls::needed_by(b, window_exprs.iter().map(|expr| &**expr), grouping.as_mut())?;
    let after_windows = set_calls::needed_by(b, targets.iter().map(|target| &target.expr), grouping.as_mut())?;
    if let Some(grouping) = grouping {
        relation = grouping.into_operator(b, relation)?.filter(having);
    }
    relation = set_calls::join(relation, before_windows);
    for mut window in windows {
        window.for_each_input_mut(&mut |input| *input = mem::take(&mut relation));
        relation = window;
    }
    Ok((relation, after_windows))
}
