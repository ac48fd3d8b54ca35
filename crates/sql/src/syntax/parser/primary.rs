//! Expressions without operators (PostgreSQL's `c_expr`).
//!
//! Invariant: the expression is parsed at the current level of the tree, and parentheses leave no node.

use super::expr::{expr, expr_in_place};
use super::names::unqualified;
use super::{Parser, call, constant, lenient, predicate, query, special};
use crate::syntax::Keyword as K;
use crate::syntax::lexer::TokenKind;
use crate::syntax::tree::{Expr, ExprKind, PathStep, QualifiedName};
use atoll_model::Result;

pub(super) fn primary(p: &mut Parser) -> Result<Expr> {
    let operand = operand(p)?;
    // PostgreSQL requires parentheses in `(f(x))[1]`.
    if p.is_lenient() && p.at('[') { with_path(p, operand) } else { Ok(operand) }
}

fn operand(p: &mut Parser) -> Result<Expr> {
    let position = p.position();
    let kind = match p.peek() {
        TokenKind::Word if p.is_lenient() => return lenient::function(p)?.map_or_else(|| named(p), Ok),
        TokenKind::Word | TokenKind::QuotedIdentifier(_) => return named(p),
        TokenKind::Parameter(number) => {
            p.advance();
            return with_path(p, Expr { kind: ExprKind::Parameter(number), position });
        }
        TokenKind::Symbol('(') => return parenthesized(p),
        TokenKind::Symbol('[') if p.is_lenient() => array_elements(p)?,
        TokenKind::Keyword(K::Case) => case(p)?,
        TokenKind::Keyword(K::Array) => {
            p.advance();
            if p.at('[') { array_elements(p)? } else { ExprKind::ArraySubquery(query::subquery(p)?) }
        }
        TokenKind::Keyword(K::Exists) if p.at_nth(1, '(') => {
            p.advance();
            ExprKind::Exists(query::subquery(p)?)
        }
        TokenKind::Keyword(K::Row) if p.at_nth(1, '(') => {
            ExprKind::Row { fields: predicate::row_fields(p)?, explicit: true }
        }
        TokenKind::Keyword(K::Grouping) if p.at_nth(1, '(') => {
            p.advance();
            ExprKind::Grouping(p.parenthesized_list(expr)?)
        }
        _ if p.at_nth(1, '.') && lenient::at_name(p) => return named(p),
        _ => {
            if let Some(interval) = lenient::interval(p)? {
                return Ok(interval);
            }
            if let Some(constant) = constant::unambiguous(p)? {
                return Ok(constant);
            }
            return special::function(p)?.map_or_else(|| named(p), Ok);
        }
    };
    Ok(Expr { kind, position })
}

/// Parses a subquery, a row without ROW, or an expression in parentheses.
fn parenthesized(p: &mut Parser) -> Result<Expr> {
    let position = p.position();
    if p.at_subquery() {
        let kind = ExprKind::Subquery(query::subquery(p)?);
        return with_path(p, Expr { kind, position });
    }
    let (first, others) = p.parenthesized(|p| {
        let first = expr_in_place(p)?;
        if !p.eat(',') {
            return Ok((first, Vec::new()));
        }
        p.deepen()?;
        Ok((first, p.comma_list(expr)?))
    })?;
    if others.is_empty() {
        return with_path(p, first);
    }
    let fields = std::iter::once(first).chain(others).collect();
    Ok(Expr { kind: ExprKind::Row { fields, explicit: false }, position })
}

/// Parses a column, a star, a function call, or a string with the name of its type.
fn named(p: &mut Parser) -> Result<Expr> {
    let position = p.position();
    let names_function = p.at_type_function_name();
    if !p.at_col_id() && !lenient::at_name(p) {
        let name = unqualified(p.type_function_name()?, position);
        return call_or_constant(p, name);
    }
    let mut name = p.col_id()?;
    let mut qualifiers = Vec::new();
    while p.at('.') && !p.at_nth(1, '*') {
        p.advance();
        qualifiers.push(std::mem::replace(&mut name, p.col_label()?));
    }
    if (p.at('(') || p.at_string()) && (names_function || !qualifiers.is_empty()) {
        return call_or_constant(p, QualifiedName { qualifiers, name, position });
    }
    let mut names = qualifiers;
    names.push(name);
    if p.at('.') {
        checked_path(p)?;
        return Ok(Expr { kind: ExprKind::Star(names), position });
    }
    with_path(p, Expr { kind: ExprKind::Column(names), position })
}

fn call_or_constant(p: &mut Parser, name: QualifiedName) -> Result<Expr> {
    if p.at_string() { constant::after_type_name(p, name, Vec::new()) } else { call::call_or_constant(p, name) }
}

/// Parses the subscripts and field selections after `base`, if there are any.
fn with_path(p: &mut Parser, base: Expr) -> Result<Expr> {
    if !p.at('.') && !p.at('[') {
        return Ok(base);
    }
    p.deepen()?;
    let position = base.position;
    Ok(Expr { kind: ExprKind::Indirection { base: Box::new(base), path: checked_path(p)? }, position })
}

/// Parses a path in which only the last step may be `.*`.
pub(super) fn checked_path(p: &mut Parser) -> Result<Vec<PathStep>> {
    let steps = path(p)?;
    if steps.iter().rev().skip(1).any(|step| matches!(step, PathStep::Star)) {
        return Err(p.error_near("improper use of \"*\""));
    }
    Ok(steps)
}

/// Parses any number of subscripts and field selections.
pub(super) fn path(p: &mut Parser) -> Result<Vec<PathStep>> {
    let mut steps = Vec::new();
    loop {
        if p.eat('.') {
            steps.push(if p.eat('*') { PathStep::Star } else { PathStep::Field(p.col_label()?) });
        } else if p.eat('[') {
            steps.push(subscript(p)?);
            p.expect(']')?;
        } else {
            return Ok(steps);
        }
    }
}

fn subscript(p: &mut Parser) -> Result<PathStep> {
    let lower = if p.at(':') { None } else { Some(expr(p)?) };
    match (lower, p.eat(':')) {
        (Some(index), false) => Ok(PathStep::Index(index)),
        (lower, _) => Ok(PathStep::Slice(lower, if p.at(']') { None } else { Some(expr(p)?) })),
    }
}

fn case(p: &mut Parser) -> Result<ExprKind> {
    p.expect(K::Case)?;
    let operand = if p.at(K::When) { None } else { Some(Box::new(expr(p)?)) };
    let mut branches = Vec::new();
    while branches.is_empty() || p.at(K::When) {
        p.expect(K::When)?;
        let condition = expr(p)?;
        p.expect(K::Then)?;
        branches.push((condition, expr(p)?));
    }
    let otherwise = p.optional(K::Else, expr)?.map(Box::new);
    p.expect(K::End)?;
    Ok(ExprKind::Case { operand, branches, otherwise })
}

/// Parses `[…]`. Either all elements are in brackets of their own or none is.
fn array_elements(p: &mut Parser) -> Result<ExprKind> {
    p.expect('[')?;
    let elements = match p.peek() {
        TokenKind::Symbol(']') => Vec::new(),
        TokenKind::Symbol('[') => p.comma_list(|p| {
            let position = p.position();
            Ok(Expr { kind: p.nested(array_elements)?, position })
        })?,
        _ => p.comma_list(expr)?,
    };
    p.expect(']')?;
    Ok(ExprKind::Array(elements))
}
