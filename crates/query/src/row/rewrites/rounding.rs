//! Rounds floats and text that are assigned to a `numeric` column without a declared scale.
//!
//! Unless its type is [exact](SqlType::Exact), such a column stores [`UNCONSTRAINED_SCALE`] fractional digits, and
//! rejects any other number that has more.
//!
//! Invariant: a value is rounded only if it may be computed from a float, from text or from a quoted number.

use crate::datums;
use atoll_model::{Catalog, Error, RelationId, Result, SqlType, UNCONSTRAINED_SCALE};
use atoll_sql::algebra::{Action, Assignments, ColumnId, Conversion, Expr, ExprKind, FunctionCall, Modify, Relation};
use atoll_sql::catalog::{self, TypeId};
use atoll_sql::types::{Datum, Numeric, Type};
use std::collections::HashSet;

/// Rounds the inexact values that a statement assigns. `text` is the text that it was parsed from.
pub(crate) fn round_assignments(root: &mut Relation, catalog: &Catalog, text: &str) -> Result<()> {
    let has_unconstrained_column = |operator: &Relation| match operator {
        Relation::Modify(_, modify) => !unconstrained_columns(modify, catalog).is_empty(),
        _ => false,
    };
    if !root.operators().into_iter().any(has_unconstrained_column) {
        return Ok(());
    }
    let inexact = inexact_columns(root, text);
    let mut pending = vec![root];
    while let Some(relation) = pending.pop() {
        match relation {
            Relation::Modify(_, modify) => round_change(modify, catalog, text, &inexact)?,
            other => other.for_each_input_mut(&mut |input| pending.push(input)),
        }
    }
    Ok(())
}

/// Rounds a value for a column of type `ty`, if it is inexact.
pub(crate) fn round_value(value: &mut Expr, ty: &SqlType) -> Result<()> {
    if is_unconstrained(ty) && is_inexact(value, "") { round(value) } else { Ok(()) }
}

/// Returns the columns that may hold an inexact value. Only simple operators are traced column by column.
fn inexact_columns(root: &Relation, text: &str) -> HashSet<ColumnId> {
    let operators = root.operators();
    let mut inexact = HashSet::new();
    let mut has_inexact_value = false;
    for operator in operators.iter().filter(|operator| !matches!(operator, Relation::Filter(..) | Relation::Modify(..)))
    {
        operator.for_each_expr(&mut |expr| has_inexact_value |= is_inexact(expr, text));
    }
    // In reverse, each operator follows its inputs.
    for operator in operators.into_iter().rev().filter(|_| has_inexact_value) {
        let mut define = |column: &ColumnId, value: &Expr| {
            if is_inexact(value, text) || value.reads(|read| inexact.contains(&read)) {
                inexact.insert(*column);
            }
        };
        match operator {
            Relation::Map(_, columns) => columns.iter().for_each(|(column, value)| define(column, value)),
            Relation::Values { columns, rows } => {
                rows.iter().flat_map(|row| columns.iter().zip(row)).for_each(|(column, value)| define(column, value));
            }
            Relation::Aggregate(..)
            | Relation::Window(..)
            | Relation::Functions { .. }
            | Relation::SetOperation(_)
            | Relation::CommonTableScan { .. } => inexact.extend(operator.columns()),
            _ => {}
        }
    }
    inexact
}

fn round_change(modify: &mut Modify, catalog: &Catalog, text: &str, inexact: &HashSet<ColumnId>) -> Result<()> {
    fn assigned(assignments: &mut Assignments) -> impl Iterator<Item = (usize, &mut Expr)> {
        assignments.values.iter_mut().map(|(index, value)| (*index, value))
    }
    let unconstrained = unconstrained_columns(modify, catalog);
    let mut values = Vec::new();
    for (_, action) in &mut modify.actions {
        match action {
            Action::Insert(row, on_conflict) => {
                values.extend(row.iter_mut().enumerate());
                if let Some(update) = on_conflict.as_mut().and_then(|clause| clause.update.as_mut()) {
                    values.extend(assigned(&mut update.assignments));
                }
            }
            Action::Update(assignments) => values.extend(assigned(assignments)),
            Action::Delete | Action::Nothing => {}
        }
    }
    for (index, value) in values {
        let may_be_inexact = is_inexact(value, text) || value.reads(|column| inexact.contains(&column));
        if may_be_inexact && unconstrained.contains(&index) {
            round(value)?;
        }
    }
    Ok(())
}

fn is_numeric(ty: &Type) -> bool {
    ty.id.element().unwrap_or(ty.id) == TypeId::NUMERIC
}

fn is_unconstrained(ty: &SqlType) -> bool {
    *datums::element_type(ty) == SqlType::Numeric(None)
}

/// Returns the indexes of the target's columns for which values are rounded.
fn unconstrained_columns(modify: &Modify, catalog: &Catalog) -> Vec<usize> {
    let columns = catalog.tables().get(&RelationId(modify.table.oid)).into_iter().flat_map(|table| &table.columns);
    let visible = columns.filter(|column| !column.hidden).enumerate();
    visible.filter(|(_, column)| is_unconstrained(&column.ty)).map(|(index, _)| index).collect()
}

fn is_inexact(value: &Expr, text: &str) -> bool {
    let is_long = |value: &Datum| matches!(value, Datum::Numeric(value) if value.scale() > UNCONSTRAINED_SCALE as u16);
    value.any(&mut |expr| match &expr.kind {
        ExprKind::Constant(Datum::Array(array)) => array.elements().iter().any(is_long),
        ExprKind::Constant(value @ Datum::Numeric(number)) => {
            is_long(value) && !text.get(expr.position.0 as usize..).is_some_and(|rest| starts_with_number(rest, number))
        }
        ExprKind::Convert(Conversion::ViaText, _) => is_numeric(&expr.ty),
        ExprKind::Call(call) => {
            is_numeric(&expr.ty) && matches!(*call.argument_types, [TypeId::FLOAT4 | TypeId::FLOAT8])
        }
        _ => false,
    })
}

/// Returns true if a text starts with the unquoted literal of a number.
fn starts_with_number(text: &str, number: &Numeric) -> bool {
    let literal = text.split(|c: char| !c.is_ascii_digit() && !"+-.eE".contains(c)).next().unwrap_or_default();
    Numeric::parse(literal).is_ok_and(|written| written.compare(number).is_eq())
}

/// Replaces a number or an array of numbers with the value that a column would return for it.
fn round(value: &mut Expr) -> Result<()> {
    let ty = value.ty.id;
    let position = value.position;
    let original = std::mem::take(value);
    let call = |name: &str, arguments: Vec<Expr>| {
        let types: Vec<TypeId> = arguments.iter().map(|argument| argument.ty.id).collect();
        let function = catalog::functions_named(name).iter().copied().find(|function| function.arguments == types);
        let function = function.ok_or_else(|| Error::internal(format!("function {name} does not exist")));
        function.map(|function| {
            Expr::new(ExprKind::Call(FunctionCall::new(function, arguments)), TypeId::NUMERIC, position)
        })
    };
    let scale = Expr::constant(i32::from(UNCONSTRAINED_SCALE), TypeId::INT4);
    let rounded = call("round", vec![Expr::new(ExprKind::Operand, TypeId::NUMERIC, position), scale])?;
    let apply = if ty == TypeId::NUMERIC { ExprKind::Let } else { ExprKind::MapArray };
    *value = Expr::new(apply(Box::new(original), Box::new(call("trim_scale", vec![rounded])?)), ty, position);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Identity;
    use crate::interrupt::Interrupt;
    use crate::row::{BindOptions, RowPlan, evaluate_constant};
    use crate::schema::Definitions;
    use atoll_model::{CatalogCommand, ErrorKind, NewColumn, NewTable, Value, text};
    use atoll_sql::syntax::{self, tree};
    use std::sync::Arc;

    const NUMERIC: SqlType = SqlType::Numeric(None);

    fn definitions(ty: SqlType) -> Result<Arc<Definitions>> {
        let name = "n".to_owned();
        let missing = Value::Null;
        let column = NewColumn { missing, ..NewColumn::new(name, ty) };
        let catalog =
            Catalog::initial().apply(&CatalogCommand::CreateTable(Box::new(NewTable::new("t", vec![column]))))?;
        Ok(Arc::new(Definitions::new(Arc::new(catalog))))
    }

    fn is_rounded(source: &str, ty: SqlType) -> Result<bool> {
        let text = &format!("INSERT INTO t {source}");
        let parsed = syntax::parse(text)?;
        let tree::Statement::Dml(insert) = &parsed[0].statement else { panic!("{text} is no INSERT") };
        let options = BindOptions { text, ..BindOptions::default() };
        let plan = RowPlan::bind(insert, &definitions(ty)?, &Identity::of("atoll"), options)?;
        Ok(plan.any_call(|call| call.function.name == "round"))
    }

    #[test]
    fn rounds_only_floats_and_text() -> Result<()> {
        for source in ["VALUES (2 / 3::float8)", "VALUES (1), ('0.666666666666')", "SELECT (2 / 3::float8)::numeric"] {
            assert!(is_rounded(source, NUMERIC)?, "{source}");
            assert!(!is_rounded(source, NUMERIC.exact())?, "{source}");
        }
        for source in
            ["VALUES (0.666666666666)", "VALUES (-0.666666666666)", "SELECT 2 / 3.0 WHERE random()::numeric < 1"]
        {
            assert!(!is_rounded(source, NUMERIC)?, "{source}");
        }
        Ok(())
    }

    #[test]
    fn stores_rounded_values_and_rejects_others() -> Result<()> {
        let store = |expr: &str, ty: &SqlType| {
            let expr = syntax::parse_expression(expr)?;
            let definitions = definitions(NUMERIC)?;
            evaluate_constant(&expr, ty, &definitions, &Identity::of("atoll"), None, &Interrupt::new(Arc::default()))
        };
        let array = SqlType::Array(Box::new(NUMERIC));
        assert_eq!(store("2 / 3::float8", &NUMERIC)?, text::parse(&NUMERIC, "0.6666666667")?);
        assert_eq!(store("ARRAY[1 / 3::float8, 1.5]", &array)?, text::parse(&array, "{0.3333333333,1.5}")?);
        assert_eq!(store("2 / 3.0", &NUMERIC).map_err(|error| error.kind()), Err(ErrorKind::NumericOutOfRange));
        Ok(())
    }
}
