//! Calls of functions, aggregates and window functions in ordinary syntax.
//!
//! Invariant: `name(a, b)` is read once. The token after it decides whether it is a call or the type of a constant.

use super::expr::expr;
use super::names::{function_name, system_name};
use super::{Parser, clauses, constant, json, lenient, window};
use crate::syntax::Keyword as K;
use crate::syntax::lexer::TokenKind;
use crate::syntax::tree::{Argument, Expr, ExprKind, FunctionCall, JsonFunction, Position, QualifiedName};
use atoll_model::{ErrorKind, Result};

/// The places of the syntax that is valid in a call but not in the modifiers of a type.
#[derive(Default)]
struct CallOnlySyntax {
    named_argument: Option<Position>,
    order_by: Option<Position>,
}

/// Parses what follows the name in `name(…) [WITHIN GROUP …] [FILTER …] [OVER …]` or in `name(…) 'string'`.
pub(super) fn call_or_constant(p: &mut Parser, name: QualifiedName) -> Result<Expr> {
    let has_all = p.at_nth(1, K::All);
    let mut call = new_call(name, Vec::new());
    let places = p.parenthesized(|p| arguments(p, &mut call))?;
    if p.at_string() && call.json.is_none() && !(has_all || call.distinct || call.variadic || call.arguments.is_empty())
    {
        for (place, clause) in [(places.named_argument, "parameter name"), (places.order_by, "ORDER BY")] {
            if let Some(position) = place {
                return Err(p.error_at(ErrorKind::Syntax, format!("type modifier cannot have {clause}"), position));
            }
        }
        let modifiers = call.arguments.into_iter().map(|argument| argument.value).collect();
        return constant::after_type_name(p, call.name, modifiers);
    }
    within_group(p, &mut call)?;
    call.filter = p.optional(K::Filter, |p| {
        p.parenthesized(|p| {
            p.expect(K::Where)?;
            expr(p)
        })
    })?;
    lenient::null_treatment(p, &mut call);
    call.over = p.optional(K::Over, window::over)?;
    Ok(into_expr(call))
}

/// Parses `name(…)` without the clauses that can follow it.
pub(super) fn application(p: &mut Parser) -> Result<Expr> {
    let mut call = new_call(function_name(p)?, Vec::new());
    p.parenthesized(|p| arguments(p, &mut call))?;
    Ok(into_expr(call))
}

/// Parses everything between the parentheses of a call.
fn arguments(p: &mut Parser, call: &mut FunctionCall) -> Result<CallOnlySyntax> {
    let mut places = CallOnlySyntax::default();
    call.star = p.eat('*');
    if call.star || p.at(')') {
        return Ok(places);
    }
    call.distinct = p.eat(K::Distinct);
    let has_quantifier = call.distinct || p.eat(K::All);
    if let Some(function) = JsonFunction::named(&call.name).filter(|_| !has_quantifier) {
        return json::arguments(p, function, call).map(|()| places);
    }
    loop {
        call.variadic = !has_quantifier && p.eat(K::Variadic);
        if places.named_argument.is_none() && at_named_argument(p) {
            places.named_argument = Some(p.position());
        }
        call.arguments.push(argument(p)?);
        if call.variadic || !p.eat(',') {
            break;
        }
    }
    places.order_by = p.at(K::Order).then(|| p.position());
    call.order_by = clauses::order_by(p)?;
    Ok(places)
}

fn within_group(p: &mut Parser, call: &mut FunctionCall) -> Result<()> {
    let position = p.position();
    if !p.eat_phrase(&[K::Within, K::Group])? {
        return Ok(());
    }
    let order_by = p.parenthesized(|p| if p.at(K::Order) { clauses::order_by(p) } else { Err(p.unexpected()) })?;
    let conflicts = [
        (!call.order_by.is_empty(), "multiple ORDER BY clauses"),
        (call.distinct, "DISTINCT"),
        (call.variadic, "VARIADIC"),
    ];
    if let Some((_, clause)) = conflicts.iter().find(|(present, _)| *present) {
        return Err(p.error_at(ErrorKind::Syntax, format!("cannot use {clause} with WITHIN GROUP"), position));
    }
    call.order_by = order_by;
    call.within_group = true;
    Ok(())
}

pub(super) fn at_named_argument(p: &Parser) -> bool {
    matches!(p.peek_nth(1), TokenKind::Arrow | TokenKind::ColonEquals) && p.at_type_function_name()
}

pub(super) fn argument(p: &mut Parser) -> Result<Argument> {
    if !at_named_argument(p) {
        return expr(p).map(positional);
    }
    let name = p.type_function_name()?;
    p.advance();
    Ok(Argument { name: Some(name), value: expr(p)? })
}

pub(super) fn positional(value: Expr) -> Argument {
    Argument { name: None, value }
}

/// Returns a call without any optional clauses.
pub(super) fn new_call(name: QualifiedName, arguments: Vec<Argument>) -> Box<FunctionCall> {
    Box::new(FunctionCall::new(name, arguments))
}

/// Returns a call of a function in `pg_catalog`.
pub(super) fn system_call(name: &'static str, arguments: Vec<Expr>, position: Position) -> ExprKind {
    ExprKind::Call(new_call(system_name(name, position), arguments.into_iter().map(positional).collect()))
}

fn into_expr(call: Box<FunctionCall>) -> Expr {
    let position = call.name.position;
    Expr { kind: ExprKind::Call(call), position }
}
