//! Finds the columns whose contents a plan needs. In any other, a large value can stay
//! [unread](crate::types::Datum::Unread).
//!
//! Invariant: such a value stays in the column of its scan, or in the same column of a changed row. It is only stored
//! and restored, measured, or tested for NULL.

use super::column_id::ColumnId;
use super::{Conversion, Expr, ExprKind, Modify, Relation, Test};
use crate::catalog::TypeId;
use crate::stack;
use atoll_model::ColumnMask;

/// The implementations that accept an unread value.
const LENGTH_FUNCTIONS: [&str; 3] = ["textlen", "textoctetlen", "byteaoctetlen"];

/// A set of a plan's columns.
pub struct NeededColumns(Vec<bool>);

impl NeededColumns {
    /// Analyzes a plan. `triggered` returns the indexes of the columns that the triggers of a change may read or
    /// assign, or `None` for all.
    pub fn of(root: &Relation, triggered: impl Fn(&Modify) -> Option<Vec<usize>>) -> NeededColumns {
        let mut needed = NeededColumns(Vec::new());
        needed.extend(&root.columns());
        let operators = root.operators();
        for operator in &operators {
            needed.add_operator(operator);
        }
        for operator in operators {
            if let Relation::Modify(_, modify) = operator {
                needed.add_stored_row(modify, triggered(modify));
            }
        }
        needed
    }

    /// Returns true if the plan needs a column.
    pub fn contains(&self, column: ColumnId) -> bool {
        self.0.get(column.index()) == Some(&true)
    }

    /// Returns the indexes of the needed ones among `columns`.
    pub fn mask(&self, columns: &[ColumnId]) -> ColumnMask {
        ColumnMask::of((0..columns.len()).filter(|index| self.contains(columns[*index])))
    }

    /// Sets [`Scan::needed`](super::Scan::needed) throughout the analyzed plan, which must not be rewritten afterwards.
    pub fn mark_scans(&self, relation: &mut Relation) {
        if let Relation::Scan(scan) = relation {
            scan.needed = self.mask(&scan.columns);
        }
        relation.for_each_subquery_mut(&mut |subquery| self.mark_scans(&mut subquery.relation));
        stack::grow(|| relation.for_each_input_mut(&mut |input| self.mark_scans(input)));
    }

    fn extend(&mut self, columns: &[ColumnId]) {
        for column in columns {
            if self.0.len() <= column.index() {
                self.0.resize(column.index() + 1, false);
            }
            self.0[column.index()] = true;
        }
    }

    fn add_operator(&mut self, operator: &Relation) {
        let mut skipped = Vec::<&Expr>::new();
        match operator {
            Relation::Distinct(_, columns) => self.extend(columns),
            Relation::Limit(_, limit) => self.extend(&limit.ties),
            Relation::Join(join) => join.merge.iter().for_each(|key| self.extend(&[key.left, key.right])),
            // These operators copy their inputs' columns to others.
            Relation::SetOperation(_) | Relation::Recursion(_) => {
                operator.for_each_input(&mut |input| self.extend(&input.columns()));
            }
            Relation::With(_, tables) => tables.iter().for_each(|table| self.extend(&table.relation.columns())),
            // An update keeps these values, and an insert computes them from new ones.
            Relation::Modify(_, modify) => {
                let updated = modify.all_updated_columns();
                let kept = modify.generated.iter().filter(|(index, _)| !updated.contains(index));
                skipped.extend(kept.map(|(_, expr)| expr));
            }
            Relation::Unit
            | Relation::Scan(_)
            | Relation::Values { .. }
            | Relation::Functions { .. }
            | Relation::Filter(..)
            | Relation::Map(..)
            | Relation::Project(..)
            | Relation::Aggregate(..)
            | Relation::Window(..)
            | Relation::Sort(..)
            | Relation::Lock(..)
            | Relation::CommonTableScan { .. } => {}
        }
        operator.for_each_expr(&mut |expr| {
            if !skipped.iter().any(|own| std::ptr::eq(*own, expr)) {
                self.add_expr(expr);
            }
        });
    }

    fn add_expr(&mut self, expr: &Expr) {
        match &expr.kind {
            ExprKind::Column(column) => self.extend(&[*column]),
            ExprKind::Subquery(subquery) => self.extend(&subquery.outer_columns),
            ExprKind::Test(Test::Null, operand) if operand.as_column().is_some() => return,
            ExprKind::Call(call)
                if call.routine.is_none()
                    && LENGTH_FUNCTIONS.contains(&call.function.implementation)
                    && call.arguments.iter().all(is_string_column) =>
            {
                return;
            }
            _ => {}
        }
        stack::grow(|| expr.for_each_operand(&mut |operand| self.add_expr(operand)));
    }

    /// Adds the values that a change takes from the stored row. Call it once the uses of the new row are known.
    fn add_stored_row(&mut self, modify: &Modify, triggered: Option<Vec<usize>>) {
        let row = modify.stored_row();
        let table = &modify.table;
        // An upsert computes such keys for each row that it has written.
        let has_computed_keys = modify.conflicting_row().is_some()
            && table.unique_keys.iter().any(|key| table.computed.index(&key.name).is_some());
        let Some(triggered) = triggered.filter(|_| !has_computed_keys && table.view.is_none()) else {
            return self.extend(row);
        };
        let mut updated = modify.all_updated_columns();
        let is_triggered = |column: ColumnId| triggered.iter().any(|at| modify.new_row.get(*at) == Some(&column));
        for (index, expr) in modify.generated.iter().filter(|(_, expr)| expr.reads(is_triggered)) {
            updated.push(*index);
            self.add_expr(expr);
        }
        updated.extend(&triggered);
        let mut read = triggered;
        read.extend((0..modify.new_row.len()).filter(|at| self.contains(modify.new_row[*at])));
        read.extend(inputs(table.computed.partition_keys.iter().map(|(_, expr)| expr)));
        for index in &table.computed.indexes {
            let own = inputs(index.keys.iter().map(|key| &key.expr).chain(&index.predicate));
            if own.iter().any(|input| updated.contains(input)) {
                read.extend(own);
            }
        }
        let columns: Vec<ColumnId> = read.into_iter().filter_map(|index| row.get(index).copied()).collect();
        self.extend(&columns);
    }
}

/// Returns the indexes of the columns that [computed values](super::Computed) read.
fn inputs<'e>(exprs: impl Iterator<Item = &'e Expr>) -> Vec<usize> {
    let mut indexes = Vec::new();
    exprs.for_each(|expr| expr.for_each_column(&mut |column| indexes.push(column.index())));
    indexes
}

/// Returns true for a column whose values have the same lengths as their stored forms.
fn is_string_column(mut expr: &Expr) -> bool {
    while let ExprKind::Convert(Conversion::Relabel, operand) = &expr.kind {
        expr = operand;
    }
    expr.as_column().is_some() && matches!(expr.ty.base().id, TypeId::TEXT | TypeId::VARCHAR | TypeId::BYTEA)
}
