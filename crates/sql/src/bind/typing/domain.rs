//! Turns the constraints of domains into expressions.
//!
//! Invariant: a value is checked where it gets its domain type, which is at a conversion or where it is read from
//! text. The value is evaluated once, however often the constraints refer to it.

use super::coerce;
use crate::algebra::{ColumnId, Conversion, Expr, ExprKind, Test};
use crate::bind::binder::Binder;
use crate::bind::changes::assign;
use crate::bind::clause::{self, Clause};
use crate::bind::expressions::{constructor, indirection};
use crate::bind::scope::Item;
use crate::catalog::TypeId;
use crate::stack;
use crate::syntax::tree::Position;
use crate::types::{Datum, Type};
use atoll_model::{Error, Result};

fn operand(ty: &Type) -> Expr {
    Expr::new(ExprKind::Operand, ty.clone(), Position::default())
}

/// Converts a value of the base type to `target`, if that is a domain.
pub(crate) fn enforce(b: &mut Binder<'_>, value: Expr, target: &Type) -> Result<Expr> {
    let Some(domain) = target.domain() else { return Ok(value) };
    let operand = operand(&domain.base);
    let position = value.position;
    let failure = |check| coerce::wrap(Conversion::Violation(check), operand.clone(), target.clone());
    let mut branches = Vec::new();
    branches.extend(domain.not_null.then(|| (operand.clone().test(Test::Null), failure(None))));
    b.in_definition(|b| {
        let column = b.new_column(domain.base.clone());
        b.scopes.current().items.push(Item::new(None, vec![("value".into(), column)]));
        for (index, (_, check)) in domain.checks.iter().enumerate() {
            let Some(mut condition) = clause::condition(b, Clause::Check, Some(check))? else { continue };
            condition.walk_mut(&mut Expr::mark_implicit);
            substitute(&mut condition, column, &operand, None)?;
            branches.push((condition.test(Test::False), failure(Some(index))));
        }
        Ok(())
    })?;
    if branches.is_empty() {
        return Ok(coerce::wrap(Conversion::Relabel, value, target.clone()));
    }
    let body = Expr::new(ExprKind::Case(branches, Box::new(operand)), target.clone(), position);
    Ok(Expr::new(ExprKind::Let(Box::new(value), Box::new(body)), target.clone(), position))
}

/// Removes the checks that [`enforce`] has added to a value.
pub(crate) fn unenforced(mut value: Expr) -> Expr {
    match &mut value.kind {
        ExprKind::Let(unchecked, _) if value.ty.domain().is_some() => std::mem::take(&mut **unchecked),
        _ => value,
    }
}

/// Replaces `column` with `value`, and the expression's own operand with `own`. An inner `Let` would hide the operand
/// that `value` reads, so it provides a pair of its own value and that one.
fn substitute(expr: &mut Expr, column: ColumnId, value: &Expr, own: Option<&Expr>) -> Result<()> {
    stack::grow(|| {
        let mut result: Result<()> = Ok(());
        match &mut expr.kind {
            ExprKind::Column(read) if *read == column => *expr = value.clone(),
            ExprKind::Operand if let Some(own) = own => *expr = own.clone(),
            ExprKind::Let(shared, body) | ExprKind::MapArray(shared, body) => {
                substitute(shared, column, value, own)?;
                if body.reads(|read| read == column) {
                    **shared = constructor::row_of(vec![std::mem::take(&mut **shared), value.clone()], body.position)?;
                    let [own, value] = [0, 1].map(|index| indirection::field(operand(&shared.ty), index));
                    result = substitute(body, column, &value, Some(&own));
                }
            }
            _ => expr.for_each_operand_mut(&mut |operand| {
                if result.is_ok() {
                    result = substitute(operand, column, value, own);
                }
            }),
        }
        result
    })
}

/// Checks a value that was read from text or JSON, including its elements and fields.
pub(crate) fn validate(b: &mut Binder<'_>, value: Expr) -> Result<Expr> {
    if !value.ty.has_constraints() {
        return Ok(value);
    }
    let ty = value.ty.clone();
    let position = value.position;
    let value = match ty.element() {
        _ if !ty.base().has_constraints() => value,
        Some(element) => {
            let element = validate(b, operand(&element))?;
            Expr::new(ExprKind::MapArray(Box::new(value), Box::new(element)), ty.base().clone(), position)
        }
        None if ty.id.has_ranges() => {
            return Err(Error::unsupported("input of ranges over domains with constraints is not supported")
                .hint("Call the constructor function of the range type."));
        }
        None => coerce::map_fields(b, value, ty.base(), &|b, _, field| validate(b, field))?,
    };
    enforce(b, value, &ty)
}

/// Returns conditions that [`validate`] the columns. Each is true, or raises the error of a domain.
pub(crate) fn assertions(b: &mut Binder<'_>, columns: &[ColumnId]) -> Result<Vec<Expr>> {
    let position = Position::default();
    let holds = Expr::constant(true, TypeId::BOOL);
    let mut conditions = Vec::new();
    for column in columns {
        let value = b.columns.reference(*column, position);
        if value.ty.has_constraints() {
            let branch = (validate(b, value)?.test(Test::Null), holds.clone());
            conditions.push(Expr::new(ExprKind::Case(vec![branch], Box::new(holds.clone())), TypeId::BOOL, position));
        }
    }
    Ok(conditions)
}

/// Returns the value of a column of type `ty` that has no default of its own.
pub(crate) fn default_value(b: &mut Binder<'_>, ty: &Type) -> Result<Expr> {
    match ty.domain().and_then(|domain| domain.default.as_ref()) {
        Some(default) => b.in_definition(|b| {
            let value = clause::bind_in(b, Clause::Default, default)?;
            assign::to_column(b, value, "value", ty)
        }),
        None => enforce(b, Expr::constant(Datum::Null, ty.base().clone()), ty),
    }
}
