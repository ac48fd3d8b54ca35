//! The clauses that follow a query's body: ORDER BY, LIMIT, OFFSET, FETCH and row locking.
//!
//! Invariant: a query has each clause at most once, even if parentheses separate two occurrences. Locking clauses add
//! up.

use super::expr::{Context, expr, expr_in, operator_symbol, qualified_operator, signed};
use super::{Parser, constant, names, primary};
use crate::syntax::Keyword as K;
use crate::syntax::lexer::TokenKind;
use crate::syntax::tree::{
    Expr, ExprKind, Literal, LockStrength, LockWait, LockingClause, Position, Query, SortDirection, SortKey,
};
use atoll_model::{Error, ErrorKind, Result};

/// LIMIT or FETCH, and OFFSET.
#[derive(Default)]
struct Limits {
    count: Option<Expr>,
    with_ties: bool,
    offset: Option<Expr>,
}

/// Parses the clauses after a query's body, and adds them to those that `query` has inside parentheses.
pub(super) fn trailing_clauses(p: &mut Parser, query: &mut Query) -> Result<()> {
    let keys = order_by(p)?;
    let locks_first = p.at(K::For);
    query.locking.extend(locking(p)?);
    let limits = limits(p)?;
    if !locks_first {
        query.locking.extend(locking(p)?);
    }
    if let Some(first) = keys.first() {
        if !query.order_by.is_empty() {
            return Err(repeated_clause(p, "ORDER BY", start_position(&first.expr)));
        }
        query.order_by = keys;
    }
    apply_limits(p, query, limits)
}

fn apply_limits(p: &Parser, query: &mut Query, limits: Limits) -> Result<()> {
    if limits.count.is_none() && limits.offset.is_none() {
        return Ok(());
    }
    for (clause, slot, value) in
        [("OFFSET", &mut query.offset, limits.offset), ("LIMIT", &mut query.limit, limits.count)]
    {
        let Some(value) = value else { continue };
        if slot.is_some() {
            return Err(repeated_clause(p, clause, start_position(&value)));
        }
        *slot = Some(value);
    }
    let message = if query.with_ties {
        "multiple limit options not allowed"
    } else if limits.with_ties && query.order_by.is_empty() {
        "WITH TIES cannot be specified without ORDER BY clause"
    } else if limits.with_ties && query.locking.iter().any(|clause| clause.wait == LockWait::SkipLocked) {
        "SKIP LOCKED and WITH TIES options cannot be used together"
    } else {
        query.with_ties = limits.with_ties;
        return Ok(());
    };
    Err(Error::new(ErrorKind::Syntax, message))
}

pub(super) fn repeated_clause(p: &Parser, clause: &str, position: Position) -> Error {
    p.error_at(ErrorKind::Syntax, format!("multiple {clause} clauses not allowed"), position)
}

/// Returns the position of the leftmost operand of `expr`.
fn start_position(mut expr: &Expr) -> Position {
    loop {
        let left: &Expr = match &expr.kind {
            ExprKind::Operator { left: Some(left), .. }
            | ExprKind::Distinct { left, .. }
            | ExprKind::Quantified { left, .. } => left,
            ExprKind::Is { operand, .. }
            | ExprKind::Between { operand, .. }
            | ExprKind::InList { operand, .. }
            | ExprKind::Like { operand, .. }
            | ExprKind::Collate { operand, .. }
            | ExprKind::Cast { operand, .. } => operand,
            ExprKind::And(operands) | ExprKind::Or(operands) => &operands[0],
            _ => return expr.position,
        };
        if left.position.0 > expr.position.0 {
            return expr.position;
        }
        expr = left;
    }
}

/// Parses ORDER BY if it is present.
pub(super) fn order_by(p: &mut Parser) -> Result<Vec<SortKey>> {
    if p.eat_phrase(&[K::Order, K::By])? { p.comma_list(sort_key) } else { Ok(Vec::new()) }
}

fn sort_key(p: &mut Parser) -> Result<SortKey> {
    let expr = expr(p)?;
    let direction = if p.eat(K::Using) {
        SortDirection::Using(Box::new(qualified_operator(p)?))
    } else if descending(p) == Some(true) {
        SortDirection::Descending
    } else {
        SortDirection::Ascending
    };
    Ok(SortKey { expr, direction, nulls_first: nulls_first(p) })
}

/// Parses ASC or DESC if it is present.
pub(super) fn descending(p: &mut Parser) -> Option<bool> {
    if p.eat(K::Desc) { Some(true) } else { p.eat(K::Asc).then_some(false) }
}

/// Parses NULLS FIRST or NULLS LAST if it is present.
pub(super) fn nulls_first(p: &mut Parser) -> Option<bool> {
    if p.eat_all(&[K::Nulls, K::First]) { Some(true) } else { p.eat_all(&[K::Nulls, K::Last]).then_some(false) }
}

fn limits(p: &mut Parser) -> Result<Limits> {
    let mut limits = Limits::default();
    loop {
        match p.keyword() {
            Some(K::Limit) if limits.count.is_none() => limits.count = Some(limit(p)?),
            Some(K::Fetch) if limits.count.is_none() => {
                limits.count = Some(fetch_count(p)?);
                limits.with_ties = !p.eat(K::Only);
                if limits.with_ties {
                    p.expect_all(&[K::With, K::Ties])?;
                }
            }
            Some(K::Offset) if limits.offset.is_none() => limits.offset = Some(offset(p)?),
            _ => return Ok(limits),
        }
    }
}

fn limit(p: &mut Parser) -> Result<Expr> {
    let start = p.position();
    p.expect(K::Limit)?;
    let position = p.position();
    let count = if p.eat(K::All) { constant::implied(p, Literal::Null, position)? } else { expr(p)? };
    if p.optional(',', expr)?.is_some() {
        let error = p.error_at(ErrorKind::Syntax, "LIMIT #,# syntax is not supported", start);
        return Err(error.hint("Use separate LIMIT and OFFSET clauses."));
    }
    Ok(count)
}

/// Parses `FETCH FIRST [count] ROWS`.
fn fetch_count(p: &mut Parser) -> Result<Expr> {
    let position = p.position();
    p.expect(K::Fetch)?;
    if !p.eat(K::First) {
        p.expect(K::Next)?;
    }
    let count = if is_rows(p.peek()) && matches!(p.keyword_nth(1), Some(K::Only | K::With)) {
        constant::implied(p, Literal::Integer(1), position)?
    } else if p.at('+') || p.at('-') {
        p.nested(signed_number)?
    } else {
        p.nested(primary::primary)?
    };
    if eat_rows(p) { Ok(count) } else { Err(p.unexpected()) }
}

fn offset(p: &mut Parser) -> Result<Expr> {
    p.expect(K::Offset)?;
    if (p.at('+') || p.at('-')) && is_number(p.peek_nth(1)) && is_rows(p.peek_nth(2)) {
        let count = p.nested(signed_number)?;
        p.advance();
        return Ok(count);
    }
    expr_in(p, Context::Offset)
}

fn signed_number(p: &mut Parser) -> Result<Expr> {
    let position = p.position();
    let sign = operator_symbol(p)?;
    if !is_number(p.peek()) {
        return Err(p.unexpected());
    }
    Ok(signed(sign, constant::constant(p)?, position))
}

fn is_number(kind: TokenKind) -> bool {
    matches!(kind, TokenKind::Integer(_) | TokenKind::Number)
}

fn is_rows(kind: TokenKind) -> bool {
    matches!(kind, TokenKind::Keyword(K::Row | K::Rows))
}

pub(super) fn eat_rows(p: &mut Parser) -> bool {
    p.eat(K::Row) || p.eat(K::Rows)
}

fn locking(p: &mut Parser) -> Result<Vec<LockingClause>> {
    let mut clauses = Vec::new();
    if p.eat_all(&[K::For, K::Read]) {
        p.expect(K::Only)?;
        return Ok(clauses);
    }
    while p.eat(K::For) {
        let strength = lock_strength(p)?;
        let tables = p.optional(K::Of, |p| p.comma_list(names::qualified_name))?.unwrap_or_default();
        let wait = if p.eat(K::Nowait) {
            LockWait::NoWait
        } else if p.eat_phrase(&[K::Skip, K::Locked])? {
            LockWait::SkipLocked
        } else {
            LockWait::Block
        };
        clauses.push(LockingClause { strength, tables, wait });
    }
    Ok(clauses)
}

fn lock_strength(p: &mut Parser) -> Result<LockStrength> {
    let (keywords, strength): (&[K], LockStrength) = match p.keyword() {
        Some(K::No) => (&[K::No, K::Key, K::Update], LockStrength::NoKeyUpdate),
        Some(K::Key) => (&[K::Key, K::Share], LockStrength::KeyShare),
        Some(K::Share) => (&[K::Share], LockStrength::Share),
        _ => (&[K::Update], LockStrength::Update),
    };
    p.expect_all(keywords)?;
    Ok(strength)
}
