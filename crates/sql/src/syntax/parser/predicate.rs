//! Predicates that are written with keywords: IS, BETWEEN, IN, LIKE, ANY, ALL and OVERLAPS.
//!
//! Invariant: the caller has already counted the predicate's node above its left operand, except for OVERLAPS.

use super::expr::{Context, expr, restricted_expr, right_operand};
use super::names::unqualified;
use super::precedence::Precedence;
use super::{Parser, call, json, query, special};
use crate::syntax::Keyword as K;
use crate::syntax::lexer::TokenKind;
use crate::syntax::tree::{Expr, ExprKind, IsTest, LikeKind, Name, Position, QualifiedName, QuantifiedSource};
use atoll_model::{ErrorKind, Result};

/// Parses ISNULL, NOTNULL or any test that starts with IS.
pub(super) fn is_test(p: &mut Parser, operand: Expr, context: Context) -> Result<ExprKind> {
    let position = p.position();
    if !p.eat(K::Is) {
        let negated = p.at(K::Notnull) || p.eat(K::Not);
        p.advance();
        return Ok(ExprKind::Is { operand: Box::new(operand), test: IsTest::Null, negated });
    }
    let negated = !p.at_keyword_pair() && p.eat(K::Not);
    let test = match p.keyword() {
        Some(K::Distinct) => {
            p.expect_all(&[K::Distinct, K::From])?;
            let right = Box::new(right_operand(p, Precedence::Is, context)?);
            return Ok(ExprKind::Distinct { left: Box::new(operand), right, negated });
        }
        Some(K::Document) => return Err(p.error_at(ErrorKind::NotSupported, "IS DOCUMENT is not supported", position)),
        _ if context == Context::Restricted => return Err(p.unexpected()),
        _ if p.eat_word("json") => {
            return Ok(ExprKind::Is { operand: Box::new(operand), test: json::test(p), negated });
        }
        Some(K::Null) => IsTest::Null,
        Some(K::True) => IsTest::True,
        Some(K::False) => IsTest::False,
        Some(K::Unknown) => IsTest::Unknown,
        _ => {
            let mut arguments = vec![operand];
            if !p.at(K::Normalized) {
                arguments.push(special::normal_form(p)?);
            }
            p.expect(K::Normalized)?;
            return negate_if(p, negated, call::system_call("is_normalized", arguments, position), position);
        }
    };
    p.advance();
    Ok(ExprKind::Is { operand: Box::new(operand), test, negated })
}

/// Parses BETWEEN, IN, LIKE, ILIKE or SIMILAR TO, each with an optional NOT.
pub(super) fn keyword_predicate(p: &mut Parser, operand: Expr) -> Result<ExprKind> {
    let position = p.position();
    let negated = p.eat(K::Not);
    let keyword = p.keyword();
    p.advance();
    let (kind, operator) = match keyword {
        Some(K::Between) => return between(p, operand, negated),
        Some(K::In) => return membership(p, operand, negated, position),
        Some(K::Like) => (LikeKind::Like, Some(if negated { "!~~" } else { "~~" })),
        Some(K::Ilike) => (LikeKind::ILike, Some(if negated { "!~~*" } else { "~~*" })),
        _ => {
            p.expect(K::To)?;
            (LikeKind::SimilarTo, None)
        }
    };
    if let Some(operator) = operator.filter(|_| at_quantifier(p)) {
        return quantified(p, operand, unqualified(Name::new_static(operator), position));
    }
    let pattern = predicate_operand(p)?;
    let escape = p.optional(K::Escape, predicate_operand)?;
    Ok(ExprKind::Like { kind, operand: Box::new(operand), pattern, escape, negated })
}

fn predicate_operand(p: &mut Parser) -> Result<Box<Expr>> {
    right_operand(p, Precedence::Predicate, Context::General).map(Box::new)
}

fn between(p: &mut Parser, operand: Expr, negated: bool) -> Result<ExprKind> {
    // Stored definitions can have `!!` in place of SYMMETRIC.
    let marker = if p.token_text() == "!!" { TokenKind::Operator } else { K::Symmetric.into() };
    let symmetric = !p.eat(K::Asymmetric) && p.eat(marker);
    let low = Box::new(restricted_expr(p)?);
    p.expect(K::And)?;
    Ok(ExprKind::Between { operand: Box::new(operand), low, high: predicate_operand(p)?, negated, symmetric })
}

/// Parses what follows IN.
fn membership(p: &mut Parser, operand: Expr, negated: bool, position: Position) -> Result<ExprKind> {
    let operand = Box::new(operand);
    if !p.at_subquery() {
        return Ok(ExprKind::InList { operand, list: p.parenthesized_list(expr)?, negated });
    }
    let operator = Box::new(unqualified(Name::new_static("="), position));
    let right = QuantifiedSource::Subquery(query::subquery(p)?);
    negate_if(p, negated, ExprKind::Quantified { left: operand, operator, all: false, right }, position)
}

fn negate_if(p: &mut Parser, negated: bool, kind: ExprKind, position: Position) -> Result<ExprKind> {
    if !negated {
        return Ok(kind);
    }
    p.deepen()?;
    Ok(ExprKind::Not(Box::new(Expr { kind, position })))
}

pub(super) fn at_quantifier(p: &Parser) -> bool {
    matches!(p.keyword(), Some(K::Any | K::Some | K::All))
}

/// Parses ANY, SOME or ALL with its array or subquery.
pub(super) fn quantified(p: &mut Parser, left: Expr, operator: QualifiedName) -> Result<ExprKind> {
    let all = p.at(K::All);
    p.advance();
    let right = if p.at_subquery() {
        QuantifiedSource::Subquery(query::subquery(p)?)
    } else {
        QuantifiedSource::Array(Box::new(p.parenthesized(expr)?))
    };
    Ok(ExprKind::Quantified { left: Box::new(left), operator: Box::new(operator), all, right })
}

/// Parses `OVERLAPS row` after `left`, which starts at `start`. The call replaces the row in the tree.
pub(super) fn overlaps(p: &mut Parser, left: Expr, start: Position) -> Result<Expr> {
    // A row in additional parentheses starts later, and is not valid here.
    let mut arguments = match left.kind {
        ExprKind::Row { fields, .. } if left.position.0 == start.0 => fields,
        _ => return Err(p.unexpected()),
    };
    let position = p.position();
    p.advance();
    let right_start = p.position();
    let right = row_fields(p)?;
    for (side, fields, start) in [("left", &arguments, start), ("right", &right, right_start)] {
        if fields.len() != 2 {
            let message = format!("wrong number of parameters on {side} side of OVERLAPS expression");
            return Err(p.error_at(ErrorKind::Syntax, message, start));
        }
    }
    arguments.extend(right);
    Ok(Expr { kind: call::system_call("overlaps", arguments, position), position })
}

/// Parses `ROW(…)` or `(a, b, …)`.
pub(super) fn row_fields(p: &mut Parser) -> Result<Vec<Expr>> {
    let explicit = p.eat(K::Row);
    p.parenthesized(|p| {
        let fields = if explicit && p.at(')') { Vec::new() } else { p.comma_list(expr)? };
        if explicit || fields.len() > 1 { Ok(fields) } else { Err(p.unexpected()) }
    })
}

/// Checks the syntax of `UNIQUE [NULLS [NOT] DISTINCT] (query)`, which PostgreSQL does not implement.
pub(super) fn unique(p: &mut Parser) -> Result<()> {
    p.expect(K::Unique)?;
    if p.eat(K::Nulls) {
        p.eat(K::Not);
        p.expect(K::Distinct)?;
    }
    query::subquery(p).map(drop)
}
