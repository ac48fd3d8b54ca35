//! Rewrites a bound query so that it can become a part of another plan.

use atoll_sql::algebra::{ColumnId, Expr, ExprKind, Relation};
use atoll_sql::stack;
use atoll_sql::syntax::tree::Position;

/// Where a query's columns, common tables and parameters are in the other plan.
pub(crate) struct Renumbering<'a> {
    pub(crate) first_column: u32,
    pub(crate) first_table: u32,
    /// The value of each parameter. None may read a column.
    pub(crate) parameters: &'a [Expr],
}

impl Renumbering<'_> {
    /// Rewrites a relation that has not been planned, and neither locks nor changes rows.
    pub(crate) fn relation(&self, relation: &mut Relation) {
        self.operator(relation);
        relation.for_each_expr_mut(&mut |expr| self.expr(expr));
        stack::grow(|| relation.for_each_input_mut(&mut |input| self.relation(input)));
    }

    fn operator(&self, operator: &mut Relation) {
        match operator {
            Relation::Unit | Relation::Filter(..) | Relation::Sort(..) | Relation::Join(_) => {}
            Relation::Lock(..) | Relation::Modify(..) => unreachable!("the query should only read"),
            Relation::Scan(scan) => {
                self.columns(&mut scan.columns);
                self.column(&mut scan.row_id);
            }
            Relation::Values { columns, .. } | Relation::Project(_, columns) | Relation::Distinct(_, columns) => {
                self.columns(columns);
            }
            Relation::Functions { calls, ordinality } => {
                calls.iter_mut().for_each(|call| self.columns(&mut call.columns));
                self.columns(ordinality.as_mut_slice());
            }
            Relation::Map(_, columns) => self.definitions(columns.as_mut_slice()),
            Relation::Aggregate(_, aggregate) => {
                self.definitions(aggregate.keys.as_mut_slice());
                self.definitions(aggregate.calls.as_mut_slice());
                self.definitions(aggregate.groupings.as_mut_slice());
            }
            Relation::Window(_, window) => self.definitions(window.calls.as_mut_slice()),
            Relation::Limit(_, limit) => self.columns(&mut limit.ties),
            Relation::SetOperation(operation) => self.columns(&mut operation.columns),
            Relation::With(_, tables) => tables.iter_mut().for_each(|table| table.id.0 += self.first_table),
            Relation::CommonTableScan { id, columns, .. } => {
                id.0 += self.first_table;
                self.columns(columns);
            }
            Relation::Recursion(recursion) => {
                recursion.id.0 += self.first_table;
                self.columns(&mut recursion.columns);
            }
        }
    }

    fn expr(&self, expr: &mut Expr) {
        if let ExprKind::Parameter(index) = expr.kind {
            *expr = self.parameters[index].clone();
            return;
        }
        // The position is in another text.
        expr.position = Position::default();
        match &mut expr.kind {
            ExprKind::Column(column) => self.column(column),
            ExprKind::Subquery(subquery) => {
                // The same text now stands for other rows if its parameters differ.
                subquery.digest = None;
                self.columns(&mut subquery.outer_columns);
                self.relation(&mut subquery.relation);
            }
            _ => {}
        }
        stack::grow(|| expr.for_each_operand_mut(&mut |operand| self.expr(operand)));
    }

    fn definitions<T>(&self, definitions: &mut [(ColumnId, T)]) {
        definitions.iter_mut().for_each(|(column, _)| self.column(column));
    }

    fn columns(&self, columns: &mut [ColumnId]) {
        columns.iter_mut().for_each(|column| self.column(column));
    }

    fn column(&self, column: &mut ColumnId) {
        column.0 += self.first_column;
    }
}
