//! Checks the invariants of a plan, to catch a defect in the binder or a rewrite before it causes a wrong result.

use super::column_id::ColumnId;
use super::{Action, Expr, ExprKind, FunctionCall, Plan, Relation};
use crate::catalog::{FunctionKind, TypeId};
use crate::stack;
use atoll_model::{Error, Result};

/// Checks that every column is defined where it is used, and that all types are consistent.
///
/// # Errors
/// XX000, naming the first violation.
pub fn verify(plan: &Plan) -> Result<()> {
    let mut verifier = Verifier { plan, definitions: vec![0; plan.column_types.len()], violation: None };
    verifier.relation(&plan.root);
    let promised = plan.output.iter().flatten().map(|column| column.ty.id);
    if !promised.eq(verifier.types(&plan.root.columns())) {
        verifier.report(|| "the result columns do not have the promised types".into());
    }
    verifier.violation.map_or(Ok(()), |violation| Err(Error::internal(format!("invalid plan: {violation}"))))
}

struct Verifier<'a> {
    plan: &'a Plan,
    /// For each column, the number of definitions that are in scope.
    definitions: Vec<u32>,
    violation: Option<String>,
}

impl Verifier<'_> {
    fn report(&mut self, describe: impl FnOnce() -> String) {
        self.violation.get_or_insert_with(describe);
    }

    fn types(&self, columns: &[ColumnId]) -> Vec<TypeId> {
        columns.iter().map(|column| self.plan.column_types[column.index()].id).collect()
    }

    fn with_columns(&mut self, columns: &[ColumnId], check: impl FnOnce(&mut Self)) {
        columns.iter().for_each(|column| self.definitions[column.index()] += 1);
        stack::grow(|| check(self));
        columns.iter().for_each(|column| self.definitions[column.index()] -= 1);
    }

    fn relation(&mut self, relation: &Relation) {
        let mut visible = Vec::new();
        let lateral = matches!(relation, Relation::Join(join) if join.lateral);
        relation.for_each_input(&mut |input| {
            self.with_columns(if lateral { &visible } else { &[] }, |verifier| verifier.relation(input));
            visible.extend(input.columns());
        });
        visible.extend(columns_for_own_use(relation));
        self.with_columns(&visible, |verifier| {
            verifier.operator(relation);
            match relation {
                Relation::Functions { calls, .. } => calls.iter().for_each(|call| verifier.node(&call.expr)),
                _ => relation.for_each_expr(&mut |expr| verifier.expr(expr)),
            }
        });
    }

    fn operator(&mut self, relation: &Relation) {
        match relation {
            Relation::Filter(_, condition) => self.expect(condition, TypeId::BOOL),
            Relation::Join(join) => self.expect(&join.condition, TypeId::BOOL),
            Relation::Map(_, columns) => columns.iter().for_each(|(column, expr)| self.expect_column(expr, *column)),
            Relation::Values { columns, rows } => {
                rows.iter()
                    .flat_map(|row| row.iter().zip(columns))
                    .for_each(|(expr, id)| self.expect_column(expr, *id));
            }
            Relation::Project(_, columns) | Relation::Distinct(_, columns) => {
                columns.iter().for_each(|column| self.column(*column));
            }
            Relation::Lock(_, locks) => locks.iter().for_each(|lock| self.column(lock.row_id)),
            Relation::SetOperation(operation) => self.same_types(relation, [&operation.left, &operation.right]),
            Relation::Recursion(recursion) => self.same_types(relation, [&recursion.initial, &recursion.step]),
            _ => {}
        }
    }

    fn same_types(&mut self, relation: &Relation, inputs: [&Relation; 2]) {
        if inputs.iter().any(|input| self.types(&input.columns()) != self.types(&relation.columns())) {
            self.report(|| "the inputs of a set operation have different types".into());
        }
    }

    fn column(&mut self, column: ColumnId) {
        if self.definitions[column.index()] == 0 {
            self.report(|| format!("column {} is not in scope", column.0));
        }
    }

    fn expect(&mut self, expr: &Expr, ty: TypeId) {
        if expr.ty.id != ty {
            self.report(|| format!("an expression has type {} instead of {ty}", expr.ty.id));
        }
    }

    fn expect_column(&mut self, expr: &Expr, column: ColumnId) {
        self.expect(expr, self.plan.column_types[column.index()].id);
    }

    fn expr(&mut self, expr: &Expr) {
        if let ExprKind::Call(FunctionCall { function, .. }) = &expr.kind
            && (function.returns_set || function.kind != FunctionKind::Plain)
        {
            self.report(|| format!("{function:?} is called in a scalar expression"));
        }
        self.node(expr);
    }

    fn node(&mut self, expr: &Expr) {
        let mut visible = Vec::new();
        match &expr.kind {
            ExprKind::Column(column) => {
                self.column(*column);
                self.expect_column(expr, *column);
            }
            ExprKind::Call(call)
            | ExprKind::Distinct(call)
            | ExprKind::NullIf(call)
            | ExprKind::Any(call)
            | ExprKind::All(call) => self.signature(call),
            ExprKind::And(operands) | ExprKind::Or(operands) => {
                operands.iter().for_each(|operand| self.expect(operand, TypeId::BOOL));
            }
            ExprKind::Coalesce(operands) | ExprKind::Greatest(operands) | ExprKind::Least(operands) => {
                operands.iter().for_each(|operand| self.expect(operand, expr.ty.id));
            }
            ExprKind::Case(branches, otherwise) => {
                for (condition, result) in branches {
                    self.expect(condition, TypeId::BOOL);
                    self.expect(result, expr.ty.id);
                }
                self.expect(otherwise, expr.ty.id);
            }
            ExprKind::Subquery(subquery) => {
                subquery.outer_columns.iter().for_each(|column| self.column(*column));
                self.relation(&subquery.relation);
                visible = subquery.relation.columns();
            }
            _ => {}
        }
        self.with_columns(&visible, |verifier| expr.for_each_operand(&mut |operand| verifier.expr(operand)));
    }

    fn signature(&mut self, call: &FunctionCall) {
        let declared = &call.function.arguments;
        let count_matches = call.argument_types.len() == declared.len() || call.function.variadic == Some(TypeId::ANY);
        let types_match =
            declared.iter().zip(&call.argument_types).all(|(declared, actual)| accepts(*declared, *actual));
        if !count_matches || !types_match {
            self.report(|| format!("{:?} is called with {:?}", call.function, call.argument_types));
        }
    }
}

/// Returns true if an argument can have a type. A user-defined object of text search is passed as its definition.
fn accepts(declared: TypeId, actual: TypeId) -> bool {
    let is_definition = matches!(declared, TypeId::REGCONFIG | TypeId::REGDICTIONARY) && actual == TypeId::CSTRING;
    declared == actual || declared == TypeId::ANY || declared.is_polymorphic() || is_definition
}

/// Returns the columns that an operator defines and that its own expressions may read.
fn columns_for_own_use(relation: &Relation) -> Vec<ColumnId> {
    let ids = |columns: &[(ColumnId, Expr)]| columns.iter().map(|(column, _)| *column).collect::<Vec<_>>();
    match relation {
        Relation::Map(_, columns) => ids(columns),
        Relation::Aggregate(_, aggregate) => ids(&aggregate.keys),
        Relation::Modify(_, modify) => {
            let mut columns = modify.new_row.clone();
            for (_, action) in &modify.actions {
                match action {
                    Action::Update(assignments) => columns.extend(ids(&assignments.shared)),
                    Action::Insert(_, Some(on_conflict)) => {
                        if let Some(update) = &on_conflict.update {
                            columns.extend(update.existing.iter().chain(&update.excluded));
                            columns.extend(ids(&update.assignments.shared));
                        }
                    }
                    _ => {}
                }
            }
            columns
        }
        _ => Vec::new(),
    }
}
