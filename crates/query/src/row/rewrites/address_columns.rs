//! Traces `ctid` through the columns and expressions of a plan.

use atoll_sql::algebra::{self, ColumnId, Expr, ExprKind, FunctionCall, Relation};
use atoll_sql::catalog::TypeId;
use std::collections::BTreeMap;

/// The starts of the names of the functions that use the text of an address only to identify or hash its row.
const IDENTITY_FUNCTIONS: [&str; 6] = ["texteq", "textne", "record_eq", "record_ne", "md5", "hashtext"];
/// The same for the functions whose result contains that text.
const CONCATENATIONS: [&str; 4] = ["textcat", "textanycat", "anytextcat", "concat"];

/// What a value contains of the address of a row.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Content {
    #[default]
    Nothing,
    /// The address, or its text.
    Whole,
    /// Something that may depend on the block number alone, as in `(ctid::text::point)[0]`.
    Part,
}

/// The columns that a plan computes from the addresses of rows.
#[derive(Default)]
pub(crate) struct AddressColumns(BTreeMap<ColumnId, Content>);

impl AddressColumns {
    pub(crate) fn of(root: &Relation) -> Self {
        let mut found = AddressColumns::default();
        let operators = root.operators();
        loop {
            let mut has_grown = false;
            for operator in operators.iter().rev() {
                for (column, content) in found.outputs(operator, &operators) {
                    if content > found.column(column) {
                        found.0.insert(column, content);
                        has_grown = true;
                    }
                }
            }
            if !has_grown {
                return found;
            }
        }
    }

    pub(crate) fn column(&self, id: ColumnId) -> Content {
        self.0.get(&id).copied().unwrap_or_default()
    }

    /// Returns the columns that one of the plan's `operators` defines.
    fn outputs(&self, operator: &Relation, operators: &[&Relation]) -> Vec<(ColumnId, Content)> {
        let computed = |(column, expr): &(ColumnId, Expr)| (*column, self.content(expr));
        let copied = |input: &Relation| {
            operator
                .columns()
                .into_iter()
                .zip(input.columns().into_iter().map(|id| self.column(id)))
                .collect::<Vec<_>>()
        };
        let aggregated = |call: &FunctionCall| match call.arguments.first() {
            Some(argument) if call.function.name != "count" => self.content(argument),
            _ => Content::Nothing,
        };
        let mut outputs = Vec::new();
        match operator {
            Relation::Map(_, columns) => outputs.extend(columns.iter().map(computed)),
            Relation::Aggregate(_, aggregate) => {
                outputs.extend(aggregate.keys.iter().map(computed));
                outputs.extend(aggregate.calls.iter().map(|(column, call)| (*column, aggregated(&call.call))));
            }
            Relation::Window(_, window) => {
                outputs.extend(window.calls.iter().map(|(column, call)| (*column, aggregated(&call.call))));
            }
            Relation::SetOperation(_) | Relation::Recursion(_) => {
                operator.for_each_input(&mut |input| outputs.extend(copied(input)));
            }
            Relation::CommonTableScan { id, .. } => {
                for other in operators {
                    let Relation::With(_, tables) = other else { continue };
                    outputs.extend(
                        tables.iter().filter(|table| table.id == *id).flat_map(|table| copied(&table.relation)),
                    );
                }
            }
            Relation::Values { columns, rows } => {
                for row in rows {
                    outputs.extend(columns.iter().zip(row).map(|(column, expr)| (*column, self.content(expr))));
                }
            }
            Relation::Functions { calls, ordinality } => {
                let content = calls.iter().map(|call| self.content(&call.expr)).max().unwrap_or_default();
                let columns = operator.columns().into_iter().filter(|column| Some(*column) != *ordinality);
                outputs.extend(columns.map(|column| (column, content)));
            }
            _ => {}
        }
        outputs
    }

    pub(crate) fn content(&self, expr: &Expr) -> Content {
        let name = match &expr.kind {
            ExprKind::Column(id) => return self.column(*id),
            _ if algebra::addressed_row(expr).is_some() => return Content::Whole,
            ExprKind::Call(call) | ExprKind::Any(call) | ExprKind::All(call) => Some(call.function.name),
            _ => None,
        };
        // The remainders of a division cover all rows, whatever the size of the table.
        if name.is_some_and(|name| name.ends_with("mod")) {
            return Content::Nothing;
        }
        let is_in = |starts: &[&str]| name.is_some_and(|name| starts.iter().any(|start| name.starts_with(start)));
        let through = |operand: &Expr| match self.content(operand) {
            Content::Whole if is_in(&IDENTITY_FUNCTIONS) => Content::Nothing,
            Content::Whole if expr.ty.id == TypeId::POINT => Content::Part,
            Content::Whole if name.is_some() && !has_address_type(operand) && !is_in(&CONCATENATIONS) => Content::Part,
            // A comparison of addresses, or the length of an array of them.
            Content::Whole if matches!(expr.ty.id, TypeId::BOOL | TypeId::INT4) => Content::Nothing,
            content => content,
        };
        expr.operands().into_iter().map(through).max().unwrap_or_default()
    }
}

/// Returns true for `tid` and its array type.
pub(crate) fn has_address_type(expr: &Expr) -> bool {
    expr.ty.id.element().unwrap_or(expr.ty.id) == TypeId::TID
}
