//! Functions in FROM, with ROWS FROM, WITH ORDINALITY and column definition lists.

use super::from::{self, Source};
use crate::algebra::{Expr, ExprKind, FunctionCall, Relation, TableFunction};
use crate::bind::annotations;
use crate::bind::binder::{Binder, error_at};
use crate::bind::calls::{call, type_call};
use crate::bind::clause::{self, Clause};
use crate::bind::expressions::{column_name, constructor, expr, json};
use crate::bind::scope::Item;
use crate::bind::typing::{coerce, collation, type_name};
use crate::catalog::TypeId;
use crate::syntax::tree::{self, ColumnType, FromFunctions, Name};
use crate::types::{Field, RowType, Type};
use atoll_model::{Error, ErrorKind, Result};
use std::sync::Arc;

/// A bound function with its name and column definition list.
type Function<'a> = (Name, Expr, &'a [ColumnType]);

pub(super) fn bind(b: &mut Binder<'_>, syntax: &FromFunctions) -> Result<Source> {
    if let Some(source) = json::table::bind(b, syntax)? {
        return Ok(source);
    }
    // Functions can always read earlier items, with or without LATERAL.
    let mut functions =
        from::laterally(b, true, |b| clause::within(b, Clause::FromFunction, |b| bind_calls(b, syntax)))?;
    if let Some(first) = syntax.column_types.first() {
        let message = match functions.as_mut_slice() {
            _ if syntax.ordinality => "WITH ORDINALITY cannot be used with a column definition list",
            [(_, _, definitions @ [])] => {
                *definitions = &syntax.column_types;
                ""
            }
            [_] => "multiple column definition lists are not allowed for the same function",
            _ => "ROWS FROM() with multiple functions cannot have a column definition list",
        };
        if !message.is_empty() {
            return Err(error_at(first.name.position, ErrorKind::Syntax, message));
        }
    }
    let first_name = functions.first().map(|(name, ..)| name.clone());
    // The alias of a single function also names its column.
    let scalar_name = syntax.alias.as_ref().filter(|_| functions.len() == 1).map(|alias| &alias.name);
    let mut calls = Vec::new();
    let mut named = Vec::new();
    for (name, mut expr, definitions) in functions {
        coerce::resolve_unknown(b, &mut expr)?;
        let fields = fields(b, &mut expr, definitions)?;
        let expand = fields.is_some();
        let fields = fields.unwrap_or_else(|| {
            let name = output_name(&expr).or(scalar_name.cloned()).unwrap_or(name);
            vec![Field { name, ty: expr.ty.clone() }]
        });
        let start = named.len();
        named.extend(fields.into_iter().map(|field| (field.name, b.new_column(field.ty))));
        annotations::fields(b, &expr.ty, &named[start..]);
        calls.push(TableFunction { expr, columns: named[start..].iter().map(|(_, column)| *column).collect(), expand });
    }
    let ordinality = syntax.ordinality.then(|| b.new_column(TypeId::INT8));
    named.extend(ordinality.map(|column| ("ordinality".into(), column)));
    let scalar = named.len() == 1 && calls.iter().all(|call| !call.expand);
    let item = from::declare(b, Item { scalar, ..Item::new(first_name, named) }, syntax.alias.as_ref())?;
    // Column aliases are positional, and the fields of a named type can change.
    if syntax.column_types.is_empty() && !calls.iter().any(|call| call.expand && call.expr.ty.user.is_some()) {
        annotations::function_alias(b, syntax, &item);
    }
    b.scopes.current().locks.check_unlockable(item.name.as_deref().unwrap_or_default(), "a function")?;
    Ok(Source::new(type_call::validate_rows(b, Relation::Functions { calls, ordinality })?, item))
}

fn bind_calls<'a>(b: &mut Binder<'_>, syntax: &'a FromFunctions) -> Result<Vec<Function<'a>>> {
    let mut functions: Vec<Function<'a>> = Vec::new();
    for (written, definitions) in &syntax.calls {
        match &written.kind {
            // `unnest(a, b)` is short for `ROWS FROM (unnest(a), unnest(b))`.
            tree::ExprKind::Call(call) if is_multiple_unnest(call) && definitions.is_empty() => {
                for argument in &call.arguments {
                    let array = expr::bind(b, &argument.value)?;
                    functions.push((
                        "unnest".into(),
                        call::apply(b, &call::plain("unnest", written.position), vec![array])?,
                        &[],
                    ));
                }
            }
            tree::ExprKind::Call(call) => {
                functions.push((call.name.name.clone(), call::bind(b, call, true)?, definitions))
            }
            _ => {
                let expr = expr::bind(b, written)?;
                functions.push((column_name::of(b, written, &expr), expr, definitions));
            }
        }
    }
    let mut operands = Vec::new();
    functions.iter().for_each(|(_, expr, _)| expr.for_each_operand(&mut |operand| operands.push(operand)));
    operands.into_iter().try_for_each(reject_set_calls)?;
    Ok(functions)
}

fn is_multiple_unnest(call: &tree::FunctionCall) -> bool {
    let is_plain =
        *call == tree::FunctionCall { arguments: call.arguments.clone(), ..call::plain("unnest", call.name.position) };
    is_plain && call.arguments.len() > 1 && call.arguments.iter().all(|argument| argument.name.is_none())
}

pub(crate) fn reject_set_calls(expr: &Expr) -> Result<()> {
    if expr.any(&mut |expr| matches!(&expr.kind, ExprKind::Call(call) if call.function.returns_set)) {
        let message = "set-returning functions must appear at top level of FROM";
        return Err(error_at(expr.position, ErrorKind::NotSupported, message));
    }
    Ok(())
}

/// Returns the name of a function's only output parameter.
fn output_name(expr: &Expr) -> Option<Name> {
    let ExprKind::Call(call) = &expr.kind else { return None };
    match &call.routine {
        Some(call) => call.routine.outputs().map(|output| output.name.clone()).find(|name| !name.is_empty()),
        None => call.function.outputs.first().map(|(name, _)| Name::new_static(name)),
    }
}

/// Returns the fields of a function that returns a row value, and records them in its type.
fn fields(b: &Binder<'_>, expr: &mut Expr, definitions: &[ColumnType]) -> Result<Option<Vec<Field>>> {
    let message = match (expr.ty.id == TypeId::RECORD, &expr.ty.row, definitions) {
        (false, _, []) => return Ok(None),
        (true, Some(row), []) => return Ok(Some(row.fields.clone())),
        (true, None, []) => "a column definition list is required for functions returning \"record\"",
        (false, ..) => "a column definition list is only allowed for functions returning \"record\"",
        (true, ..) if output_name(expr).is_some() => {
            "a column definition list is redundant for a function with OUT parameters"
        }
        (true, ..) if expr.ty.user.is_some() => {
            "a column definition list is redundant for a function returning a named composite type"
        }
        (true, ..) => {
            let fields = defined_fields(b, definitions)?;
            expr.ty = Type::record(Arc::new(RowType::new(fields.clone())));
            if let ExprKind::Call(FunctionCall { routine: Some(call), .. }) = &mut expr.kind {
                Arc::make_mut(&mut Arc::make_mut(call).routine).result = expr.ty.clone();
            }
            return Ok(Some(fields));
        }
    };
    Err(error_at(expr.position, ErrorKind::Syntax, message))
}

fn defined_fields(b: &Binder<'_>, definitions: &[ColumnType]) -> Result<Vec<Field>> {
    constructor::check_width(definitions.len(), "column definition lists")?;
    let mut fields: Vec<Field> = Vec::new();
    for ColumnType { name, ty, collation } in definitions {
        if fields.iter().any(|field| field.name == name.name) {
            let message = format!("column name \"{}\" specified more than once", name.name);
            return Err(Error::new(ErrorKind::DuplicateColumn, message));
        }
        let ty = type_name::resolve(b.schema, ty)?;
        collation.iter().try_for_each(|collation| collation::check_default(b.schema, collation, ty.id))?;
        fields.push(Field { name: name.name.clone(), ty });
    }
    Ok(fields)
}
