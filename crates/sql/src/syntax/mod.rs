//! PostgreSQL's grammar: text to syntax tree, and back through [`Display`](std::fmt::Display).
//!
//! Invariants:
//! - Parsing takes time and memory linear in the length of the text.
//! - Parsing the displayed form of a parsed tree returns an equal tree.

mod deparse;
mod keyword;
mod lexer;
mod parser;
mod template;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
mod tests;
pub mod tree;

pub use deparse::{quote_identifier, quote_literal};
pub use keyword::{Keyword, KeywordCategory};
pub use template::{Constant, Template};

use atoll_model::Result;
use lexer::TokenKind;
use parser::Parser;
use std::ops::Range;
use tree::{Expr, Query, Statement, TypeName};

/// The greatest depth of a syntax tree, counted in expressions, queries, joins and grouping sets. Parentheses add no
/// depth, but their nesting has the same limit.
pub const MAX_DEPTH: usize = 2000;

/// A statement and its place in the parsed text.
#[derive(Clone, PartialEq, Debug)]
pub struct Parsed {
    /// The syntax tree.
    pub statement: Statement,
    /// The bytes from the statement's first token to its last, without the semicolon.
    pub span: Range<usize>,
}

/// Parses statements that are separated by semicolons. Empty statements are skipped.
///
/// # Errors
/// 42601 for a syntax error, 0A000 for syntax that is not supported, 54001 beyond [`MAX_DEPTH`], and the other errors
/// of PostgreSQL's grammar, such as 42P20 for an impossible window frame.
pub fn parse(text: &str) -> Result<Vec<Parsed>> {
    parse_all(text, |p| {
        let mut statements = Vec::new();
        loop {
            if !p.at_statement_end() {
                let start = p.offset();
                let statement = parser::statement(p)?;
                statements.push(Parsed { statement, span: start..p.previous_end() });
            }
            if !p.eat(';') {
                return Ok(statements);
            }
        }
    })
}

/// Parses one expression.
///
/// # Errors
/// As [`parse`].
pub fn parse_expression(text: &str) -> Result<Expr> {
    parse_all(text, parser::expr::expr)
}

/// Parses one query, which may end with a semicolon.
///
/// # Errors
/// As [`parse`].
pub fn parse_query(text: &str) -> Result<Query> {
    parse_all(text, |p| {
        let query = parser::query::query(p)?;
        p.eat(';');
        Ok(query)
    })
}

/// Parses one type name.
///
/// # Errors
/// As [`parse`].
pub fn parse_type(text: &str) -> Result<TypeName> {
    parse_all(text, parser::types::type_name)
}

/// Applies a rule that must consume all of `text`.
fn parse_all<T>(text: &str, rule: impl FnOnce(&mut Parser) -> Result<T>) -> Result<T> {
    let mut parser = Parser::new(text)?;
    let tree = rule(&mut parser)?;
    parser.expect(TokenKind::End)?;
    Ok(tree)
}
