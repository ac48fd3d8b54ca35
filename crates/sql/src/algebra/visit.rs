//! Traversal of expressions and relations.
//!
//! Invariant: the shared and the mutable traversals visit the same nodes, because one macro generates both.

use super::column_id::ColumnId;
use super::{Action, Expr, ExprKind, FrameBound, Relation, Subplan, Subquery, Subscripts};
use crate::stack;

macro_rules! traversals {
    ($operands:ident, $subplans:ident, $inputs:ident, $exprs:ident, $action:ident, $iter:ident $(, $mutable:tt)?) => {
        impl Expr {
            /// Calls `visit` for each direct operand. The relation of a subquery is not an operand.
            pub fn $operands<'a>(&'a $($mutable)? self, visit: &mut dyn FnMut(&'a $($mutable)? Expr)) {
                let mut subscripts = None;
                match &$($mutable)? self.kind {
                    ExprKind::Constant(_) | ExprKind::Column(_) | ExprKind::Parameter(_) => {}
                    ExprKind::Operand | ExprKind::NextIdentity(_) => {}
                    ExprKind::Convert(_, operand)
                    | ExprKind::Not(operand)
                    | ExprKind::Test(_, operand)
                    | ExprKind::Field(operand, _) => visit(operand),
                    ExprKind::Let(first, second) | ExprKind::MapArray(first, second) => {
                        visit(first);
                        visit(second);
                    }
                    ExprKind::Call(call)
                    | ExprKind::Distinct(call)
                    | ExprKind::NullIf(call)
                    | ExprKind::Any(call)
                    | ExprKind::All(call) => call.arguments.$iter().for_each(&mut *visit),
                    ExprKind::CompareRows(calls) => {
                        calls.$iter().flat_map(|call| call.arguments.$iter()).for_each(&mut *visit);
                    }
                    ExprKind::And(operands)
                    | ExprKind::Or(operands)
                    | ExprKind::Coalesce(operands)
                    | ExprKind::Greatest(operands)
                    | ExprKind::Least(operands)
                    | ExprKind::Array(operands)
                    | ExprKind::Row(operands) => operands.$iter().for_each(&mut *visit),
                    ExprKind::Case(branches, otherwise) => {
                        branches.$iter().flat_map(|(condition, result)| [condition, result]).for_each(&mut *visit);
                        visit(otherwise);
                    }
                    ExprKind::Subscript(base, list) => {
                        visit(base);
                        subscripts = Some(list);
                    }
                    ExprKind::Assign(base, list, value) => {
                        visit(base);
                        visit(value);
                        subscripts = Some(list);
                    }
                    ExprKind::Subquery(subquery) => visit(&$($mutable)? subquery.value),
                }
                match subscripts {
                    Some(Subscripts::Element(indexes)) => indexes.$iter().for_each(visit),
                    Some(Subscripts::Slice(bounds)) => {
                        bounds.$iter().flat_map(|(lower, upper)| [lower, upper]).flatten().for_each(visit);
                    }
                    None => {}
                }
            }
        }

        impl Relation {
            /// Calls `visit` for each direct input, including the definitions of common tables.
            pub fn $inputs<'a>(&'a $($mutable)? self, visit: &mut dyn FnMut(&'a $($mutable)? Relation)) {
                self.$subplans(&mut |input| visit(input));
            }

            /// Calls `visit` for the same inputs, with their estimates.
            pub fn $subplans<'a>(&'a $($mutable)? self, visit: &mut dyn FnMut(&'a $($mutable)? Subplan)) {
                match self {
                    Relation::Unit
                    | Relation::Scan(_)
                    | Relation::Values { .. }
                    | Relation::Functions { .. }
                    | Relation::CommonTableScan { .. } => {}
                    Relation::Filter(input, _)
                    | Relation::Map(input, _)
                    | Relation::Project(input, _)
                    | Relation::Aggregate(input, _)
                    | Relation::Window(input, _)
                    | Relation::Distinct(input, _)
                    | Relation::Sort(input, _)
                    | Relation::Limit(input, _)
                    | Relation::Lock(input, _)
                    | Relation::Modify(input, _) => visit(input),
                    Relation::With(input, tables) => {
                        tables.$iter().for_each(|table| visit(&$($mutable)? table.relation));
                        visit(input);
                    }
                    Relation::Join(join) => {
                        visit(&$($mutable)? join.left);
                        visit(&$($mutable)? join.right);
                    }
                    Relation::SetOperation(operation) => {
                        visit(&$($mutable)? operation.left);
                        visit(&$($mutable)? operation.right);
                    }
                    Relation::Recursion(recursion) => {
                        visit(&$($mutable)? recursion.initial);
                        visit(&$($mutable)? recursion.step);
                    }
                }
            }

            /// Calls `visit` for each expression of this operator, but not for those of its inputs.
            pub fn $exprs<'a>(&'a $($mutable)? self, visit: &mut dyn FnMut(&'a $($mutable)? Expr)) {
                match self {
                    Relation::Unit
                    | Relation::Project(..)
                    | Relation::Distinct(..)
                    | Relation::Lock(..)
                    | Relation::SetOperation(_)
                    | Relation::With(..)
                    | Relation::CommonTableScan { .. }
                    | Relation::Recursion(_) => {}
                    Relation::Scan(scan) => {
                        if let Some(sample) = &$($mutable)? scan.sample {
                            visit(&$($mutable)? sample.percent);
                            sample.seed.$iter().for_each(visit);
                        }
                    }
                    Relation::Values { rows, .. } => rows.$iter().flatten().for_each(visit),
                    Relation::Functions { calls, .. } => calls.$iter().for_each(|call| visit(&$($mutable)? call.expr)),
                    Relation::Filter(_, condition) => visit(condition),
                    Relation::Map(_, columns) => columns.$iter().for_each(|(_, expr)| visit(expr)),
                    Relation::Join(join) => visit(&$($mutable)? join.condition),
                    Relation::Sort(_, keys) => keys.$iter().for_each(|key| visit(&$($mutable)? key.expr)),
                    Relation::Limit(_, limit) => limit.offset.$iter().chain(limit.count.$iter()).for_each(visit),
                    Relation::Aggregate(_, aggregate) => {
                        aggregate.keys.$iter().for_each(|(_, key)| visit(key));
                        for (_, call) in aggregate.calls.$iter() {
                            let arguments = call.call.arguments.$iter().chain(call.direct_arguments.$iter());
                            arguments.chain(call.sort_values.$iter()).chain(call.filter.$iter()).for_each(&mut *visit);
                        }
                    }
                    Relation::Window(_, window) => {
                        window.partition_by.$iter().for_each(&mut *visit);
                        window.order_by.$iter().for_each(|key| visit(&$($mutable)? key.expr));
                        for (_, call) in window.calls.$iter() {
                            call.call.arguments.$iter().chain(call.filter.$iter()).for_each(&mut *visit);
                            for bound in [&$($mutable)? call.frame.start, &$($mutable)? call.frame.end] {
                                if let FrameBound::Preceding(offset) | FrameBound::Following(offset) = bound {
                                    visit(&$($mutable)? offset.distance);
                                }
                            }
                        }
                    }
                    Relation::Modify(_, modify) => {
                        for (condition, action) in modify.actions.$iter() {
                            condition.$iter().for_each(&mut *visit);
                            $action(action, visit);
                        }
                        modify.generated.$iter().for_each(|(_, expr)| visit(expr));
                        modify.checks.$iter().for_each(|(_, expr)| visit(expr));
                        modify.row_checks.$iter().for_each(|check| visit(&$($mutable)? check.condition));
                    }
                }
            }
        }

        fn $action<'a>(action: &'a $($mutable)? Action, visit: &mut dyn FnMut(&'a $($mutable)? Expr)) {
            let assignments = match action {
                Action::Insert(values, on_conflict) => {
                    values.$iter().for_each(&mut *visit);
                    let Some(update) = on_conflict.$iter().flat_map(|clause| clause.update.$iter()).next() else {
                        return;
                    };
                    update.filter.$iter().for_each(&mut *visit);
                    &$($mutable)? update.assignments
                }
                Action::Update(assignments) => assignments,
                Action::Delete | Action::Nothing => return,
            };
            assignments.shared.$iter().for_each(|(_, expr)| visit(expr));
            assignments.values.$iter().for_each(|(_, expr)| visit(expr));
        }
    };
}

traversals!(for_each_operand, for_each_subplan, for_each_input, for_each_expr, for_each_action_expr, iter);
traversals!(
    for_each_operand_mut,
    for_each_subplan_mut,
    for_each_input_mut,
    for_each_expr_mut,
    for_each_action_expr_mut,
    iter_mut,
    mut
);

impl Expr {
    /// Calls `visit` for this expression and all below it, except those in the relations of subqueries.
    pub fn walk<'a>(&'a self, visit: &mut dyn FnMut(&'a Expr)) {
        visit(self);
        stack::grow(|| self.for_each_operand(&mut |operand| operand.walk(visit)));
    }

    /// Like [`Expr::walk`], with mutable access.
    pub fn walk_mut(&mut self, visit: &mut dyn FnMut(&mut Expr)) {
        visit(self);
        stack::grow(|| self.for_each_operand_mut(&mut |operand| operand.walk_mut(visit)));
    }

    /// Returns true if `test` holds for an expression that [`Expr::walk`] visits.
    pub fn any(&self, test: &mut dyn FnMut(&Expr) -> bool) -> bool {
        let mut found = false;
        self.walk(&mut |expr| found = found || test(expr));
        found
    }

    /// Returns true if the expression contains a subquery.
    pub fn has_subquery(&self) -> bool {
        self.any(&mut |part| matches!(part.kind, ExprKind::Subquery(_)))
    }

    /// Calls `visit` for each column that the expression reads, including the outer columns of its subqueries.
    pub fn for_each_column(&self, visit: &mut dyn FnMut(ColumnId)) {
        self.walk(&mut |expr| match &expr.kind {
            ExprKind::Column(column) => visit(*column),
            ExprKind::Subquery(subquery) => subquery.outer_columns.iter().copied().for_each(&mut *visit),
            _ => {}
        });
    }

    /// Returns true if `test` holds for a column that [`Expr::for_each_column`] visits.
    pub fn reads(&self, mut test: impl FnMut(ColumnId) -> bool) -> bool {
        let mut found = false;
        self.for_each_column(&mut |column| found = found || test(column));
        found
    }
}

impl Relation {
    /// Calls `visit` for this operator and all below it, except those in subqueries.
    pub fn walk<'a>(&'a self, visit: &mut dyn FnMut(&'a Relation)) {
        visit(self);
        stack::grow(|| self.for_each_input(&mut |input| input.walk(visit)));
    }

    /// Calls `visit` for each subquery in the expressions of this operator.
    pub fn for_each_subquery<'a>(&'a self, visit: &mut dyn FnMut(&'a Subquery)) {
        self.for_each_expr(&mut |root| {
            root.walk(&mut |expr| {
                if let ExprKind::Subquery(subquery) = &expr.kind {
                    visit(subquery);
                }
            })
        });
    }

    /// Like [`Relation::for_each_subquery`], with mutable access.
    pub fn for_each_subquery_mut(&mut self, visit: &mut dyn FnMut(&mut Subquery)) {
        self.for_each_expr_mut(&mut |root| {
            root.walk_mut(&mut |expr| {
                if let ExprKind::Subquery(subquery) = &mut expr.kind {
                    visit(subquery);
                }
            });
        });
    }

    /// Returns this operator and all below it, including those in subqueries.
    pub fn operators(&self) -> Vec<&Relation> {
        let mut operators = vec![self];
        let mut next = 0;
        while let Some(operator) = operators.get(next).copied() {
            operator.for_each_input(&mut |input| operators.push(input));
            operator.for_each_subquery(&mut |subquery| operators.push(&subquery.relation));
            next += 1;
        }
        operators
    }

    /// Calls `visit` for each expression of the operators that [`Relation::walk`] visits.
    pub fn walk_exprs<'a>(&'a self, visit: &mut dyn FnMut(&'a Expr)) {
        self.walk(&mut |relation| relation.for_each_expr(visit));
    }

    /// Like [`Relation::walk_exprs`], with mutable access.
    pub fn walk_exprs_mut(&mut self, visit: &mut dyn FnMut(&mut Expr)) {
        self.for_each_expr_mut(&mut |expr| visit(expr));
        stack::grow(|| self.for_each_input_mut(&mut |input| input.walk_exprs_mut(visit)));
    }

    /// Returns true if an expression of the relation calls a volatile function.
    pub fn is_volatile(&self) -> bool {
        let mut found = false;
        self.walk_exprs(&mut |expr| found = found || expr.is_volatile());
        found
    }
}
