//! Queries and set operations.
//!
//! Invariant: INTERSECT binds more tightly than UNION and EXCEPT, and all three associate to the left.

use super::expr::expr;
use super::with::{WithClause, with_clause};
use super::{Parser, clauses, select};
use crate::syntax::Keyword as K;
use crate::syntax::lexer::TokenKind;
use crate::syntax::tree::{Query, QueryBody, SetOperator};
use atoll_model::Result;

/// Parses a query, with or without parentheses around it.
pub(in crate::syntax) fn query(p: &mut Parser) -> Result<Query> {
    p.nested(query_in_place).map(|query| *query)
}

/// Parses a query in parentheses.
pub(super) fn subquery(p: &mut Parser) -> Result<Box<Query>> {
    p.nested(|p| p.parenthesized(query_in_place))
}

fn query_in_place(p: &mut Parser) -> Result<Box<Query>> {
    let with = with_clause(p)?;
    after_with(p, with)
}

/// Parses the rest of a query whose WITH clause, if any, has been parsed.
pub(super) fn after_with(p: &mut Parser, with: Option<WithClause>) -> Result<Box<Query>> {
    let mut query = intersection(p)?;
    loop {
        let operator = match p.keyword() {
            Some(K::Union) => SetOperator::Union,
            Some(K::Except) => SetOperator::Except,
            _ => break,
        };
        query = set_operation(p, query, operator, intersection)?;
    }
    clauses::trailing_clauses(p, &mut query)?;
    if let Some(clause) = with {
        if query.with.is_some() {
            return Err(clauses::repeated_clause(p, "WITH", clause.position));
        }
        query.with = Some(clause.with);
    }
    Ok(query)
}

fn intersection(p: &mut Parser) -> Result<Box<Query>> {
    let mut query = operand(p)?;
    while p.at(K::Intersect) {
        query = set_operation(p, query, SetOperator::Intersect, operand)?;
    }
    Ok(query)
}

/// Parses the keyword of `operator`, its quantifier, and its right operand.
fn set_operation(
    p: &mut Parser,
    left: Box<Query>,
    operator: SetOperator,
    right_operand: fn(&mut Parser) -> Result<Box<Query>>,
) -> Result<Box<Query>> {
    p.deepen()?;
    p.advance();
    let all = !p.eat(K::Distinct) && p.eat(K::All);
    let by_name = operator == SetOperator::Union && p.is_lenient() && p.eat_all(&[K::By, K::Name]);
    Ok(new_query(QueryBody::SetOperation { operator, all, by_name, left, right: p.nested(right_operand)? }))
}

fn operand(p: &mut Parser) -> Result<Box<Query>> {
    let body = match p.peek() {
        TokenKind::Symbol('(') => return p.parenthesized(query_in_place),
        _ if p.at(K::Values) || (p.is_lenient() && p.at(K::Value)) => {
            p.advance();
            QueryBody::Values(p.comma_list(|p| p.parenthesized_list(expr))?)
        }
        TokenKind::Keyword(K::Table) => QueryBody::Select(select::table(p)?),
        _ => QueryBody::Select(select::select(p)?),
    };
    Ok(new_query(body))
}

fn new_query(body: QueryBody) -> Box<Query> {
    Box::new(Query {
        with: None,
        body,
        order_by: Vec::new(),
        limit: None,
        with_ties: false,
        offset: None,
        locking: Vec::new(),
    })
}
