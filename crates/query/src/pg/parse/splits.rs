//! The productions about fragments that are split, merged and salted.

use super::grammar::{Parsed, eat, expect, name, skip};
use super::moves::fragment;
use super::statement::Statement;
use crate::syntax::fold;
use datafusion::sql::sqlparser::ast::Expr;
use datafusion::sql::sqlparser::parser::Parser;
use datafusion::sql::sqlparser::tokenizer::Token;

/// A statement about fragments and their load. `table` is there where the name of a fragment alone does not tell.
#[derive(Clone, Debug)]
pub enum Splitting {
    /// `SPLIT FRAGMENT fragment [OF table] [AT (value, …)]`
    Split { fragment: String, table: Option<String>, at: Option<Vec<Expr>> },
    /// `MERGE FRAGMENTS first, second [OF table]`
    Merge { first: String, second: String, table: Option<String> },
    /// `ALTER TABLE table SALT KEY (value, …) INTO n BUCKETS`; without buckets, `UNSALT KEY (value, …)`
    Salt { table: String, key: Vec<Expr>, buckets: Option<u32> },
    /// `SPLIT HOT FRAGMENTS [OF table]`
    SplitHot(Option<String>),
    /// `RESET FRAGMENT STATISTICS`
    ResetStatistics,
}

pub(super) fn split(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 1);
    if eat(p, "HOT") {
        expect(p, "FRAGMENTS")?;
        let table = if eat(p, "OF") { Some(name(p)?) } else { None };
        return Ok(Statement::Splitting(Splitting::SplitHot(table)));
    }
    expect(p, "FRAGMENT")?;
    let (fragment, table) = fragment(p)?;
    let at = if eat(p, "AT") { Some(values(p)?) } else { None };
    Ok(Statement::Splitting(Splitting::Split { fragment, table, at }))
}

pub(super) fn merge(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 2);
    let first = fold(&p.parse_identifier()?);
    p.expect_token(&Token::Comma)?;
    let (second, table) = fragment(p)?;
    Ok(Statement::Splitting(Splitting::Merge { first, second, table }))
}

pub(super) fn salt(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 2);
    let table = name(p)?;
    let salts = !eat(p, "UNSALT");
    if salts {
        expect(p, "SALT")?;
    }
    expect(p, "KEY")?;
    let (key, mut buckets) = (values(p)?, None);
    if salts {
        expect(p, "INTO")?;
        // Whoever knows the limit tells it.
        buckets = Some(u32::try_from(p.parse_literal_uint()?).unwrap_or(u32::MAX));
        expect(p, "BUCKETS")?;
    }
    Ok(Statement::Splitting(Splitting::Salt { table, key, buckets }))
}

pub(super) fn reset(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 2);
    expect(p, "STATISTICS")?;
    Ok(Statement::Splitting(Splitting::ResetStatistics))
}

fn values(p: &mut Parser<'_>) -> Parsed<Vec<Expr>> {
    p.expect_token(&Token::LParen)?;
    let values = p.parse_comma_separated(Parser::parse_expr)?;
    p.expect_token(&Token::RParen)?;
    Ok(values)
}
