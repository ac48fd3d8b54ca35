//! Set-returning functions outside FROM.
//!
//! Invariant: each call becomes a column of a lateral join. Calls at the same nesting depth advance together, and a
//! call in the arguments of another is joined first.

use crate::algebra::{ColumnId, Expr, JoinKind, Relation, TableFunction};
use crate::bind::binder::{Binder, Role, error_at};
use crate::bind::clause::Clause;
use crate::bind::queries::grouping::Grouping;
use atoll_model::{ErrorKind, Result};
use std::collections::BTreeMap;

/// The calls of one query.
#[derive(Default)]
pub(crate) struct SetCalls {
    calls: BTreeMap<ColumnId, SetCall>,
    uses: usize,
}

struct SetCall {
    expr: Expr,
    /// True if the relation that is being built already has the call's column.
    evaluated: bool,
}

impl SetCalls {
    /// Returns the number of calls that have been bound.
    pub fn uses(&self) -> usize {
        self.uses
    }

    /// Notes that the columns of earlier calls are no longer available, because the rows have been grouped.
    pub fn forget_evaluations(&mut self) {
        self.calls.values_mut().for_each(|call| call.evaluated = false);
    }
}

/// Registers a call, and returns a reference to its column. In FROM, the call is returned unchanged.
pub(super) fn bind(b: &mut Binder<'_>, expr: Expr) -> Result<Expr> {
    let level = b.scopes.level();
    let position = expr.position;
    let scope = b.scopes.current();
    if scope.clause != Clause::FromFunction && !scope.clause.allows_set_functions() {
        let message = format!("set-returning functions are not allowed in {}", scope.clause.name());
        return Err(error_at(position, ErrorKind::NotSupported, message));
    }
    if scope.clause == Clause::FromFunction {
        return Ok(expr);
    }
    scope.set_calls.uses += 1;
    let calls = &mut scope.set_calls.calls;
    let existing = calls.iter().find(|(_, call)| call.expr == expr && !expr.is_volatile()).map(|(column, _)| *column);
    let column = existing.unwrap_or_else(|| {
        let column = b.columns.add(expr.ty.clone(), level, Role::Set);
        calls.insert(column, SetCall { expr, evaluated: false });
        column
    });
    Ok(b.columns.reference(column, position))
}

/// The calls to join, from the innermost to the outermost.
#[derive(Default)]
pub(crate) struct Stages(Vec<Vec<TableFunction>>);

/// Returns the calls that `exprs` depend on and that have not been evaluated. `grouping` rewrites their arguments.
pub(crate) fn needed_by<'a>(
    b: &mut Binder<'_>,
    exprs: impl Iterator<Item = &'a Expr>,
    mut grouping: Option<&mut Grouping>,
) -> Result<Stages> {
    let mut pending = Vec::new();
    let mut needed = BTreeMap::new();
    if b.scopes.current().set_calls.uses > 0 {
        exprs.for_each(|expr| expr.for_each_column(&mut |column| pending.push(column)));
    }
    while let Some(column) = pending.pop() {
        let Some(call) = b.scopes.current().set_calls.calls.get_mut(&column).filter(|call| !call.evaluated) else {
            continue;
        };
        call.evaluated = true;
        let mut expr = call.expr.clone();
        if let Some(grouping) = &mut grouping {
            grouping.rewrite(b, &mut expr)?;
        }
        expr.for_each_column(&mut |column| pending.push(column));
        needed.insert(column, expr);
    }
    // An inner call is bound before the outer one, so it has the smaller column ID.
    let mut depths = BTreeMap::new();
    let mut stages = Vec::new();
    for (column, expr) in needed {
        let mut depth = 0;
        expr.for_each_column(&mut |inner| depth = depth.max(depths.get(&inner).map_or(0, |depth| depth + 1)));
        depths.insert(column, depth);
        stages.resize_with(stages.len().max(depth + 1), Vec::new);
        stages[depth].push(TableFunction { expr, columns: vec![column], expand: false });
    }
    Ok(Stages(stages))
}

/// Joins each row of `relation` with the results of the calls.
pub(crate) fn join(relation: Relation, stages: Stages) -> Relation {
    stages.0.into_iter().fold(relation, |relation, calls| {
        let functions = Relation::Functions { calls, ordinality: None };
        relation.join(JoinKind::Inner, functions, Expr::conjunction(Vec::new()), true)
    })
}
