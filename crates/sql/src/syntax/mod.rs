//! PostgreSQL's grammar: text to syntax tree, and back through [`Display`](std::fmt::Display).
//!
//! Invariants:
//! - Parsing takes time and memory linear in the length of the text.
//! - Parsing the displayed form of a parsed tree returns an equal tree.
//! - A syntax error quotes no string of a text that may contain a password.

mod body;
pub mod build;
mod deparse;
mod keyword;
mod lexer;
mod limits;
mod normalize;
mod notice;
mod parser;
mod pattern;
pub mod plpgsql;
mod redact;
mod secrets;
mod template;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a panic fails the test")]
mod tests;
pub mod tree;
mod trigger_fields;
pub mod visit;

pub use body::split_body;
pub use deparse::{format_domain_check, format_expression, format_query, quote_identifier, quote_literal};
pub use keyword::{Keyword, KeywordCategory};
pub use lexer::MAX_SQL_BYTES;
pub use limits::{MAX_DEPTH, MAX_NAME_BYTES, truncate_identifier};
pub use normalize::normalize;
pub use notice::Notice;
pub use pattern::Pattern;
pub use redact::{RedactedText, leading_keywords, redact, redact_error, without_values};
pub use secrets::{is_confidential, may_contain_password};
pub use template::{Constant, Template};
pub use trigger_fields::{reads_row_version, trigger_fields};

use atoll_model::{ErrorKind, Result};
use lexer::TokenKind;
use parser::{Grammar, Parser};
use std::ops::Range;
use tree::{Expr, Query, Statement, TypeName};

/// A statement and its place in the parsed text.
#[derive(Clone, PartialEq, Debug)]
pub struct Parsed {
    /// The syntax tree.
    pub statement: Statement,
    /// The bytes from the statement's first token to its last, without the semicolon.
    pub span: Range<usize>,
    /// The messages about truncated identifiers and reduced precisions.
    pub notices: Vec<Notice>,
}

/// Parses statements that are separated by semicolons. Empty statements are skipped.
///
/// # Errors
/// 42601 for a syntax error, 0A000 for syntax that is not supported, 54001 beyond [`MAX_DEPTH`], and the other errors
/// of PostgreSQL's grammar, such as 42P20 for an impossible window frame.
pub fn parse(text: &str) -> Result<Vec<Parsed>> {
    parse_all(text, statements)
}

/// Like [`parse`], but without the lenient grammar, which accepts reserved words as names among other things.
///
/// # Errors
/// As [`parse`].
pub fn parse_standard(text: &str) -> Result<Vec<Parsed>> {
    parse_in(Grammar::Standard, text, statements)
}

fn statements(p: &mut Parser) -> Result<Vec<Parsed>> {
    let mut statements = Vec::new();
    loop {
        if !p.at_statement_end() {
            let start = p.offset();
            let statement = parser::statement(p)?;
            if !matches!(statement, Statement::Dml(_)) {
                p.check_storable_names(start)?;
            }
            statements.push(Parsed { statement, span: start..p.previous_end(), notices: p.take_notices() });
        }
        if !p.eat(';') {
            return Ok(statements);
        }
    }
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

/// Parses a function body in the SQL standard's form: `RETURN …` or `BEGIN ATOMIC … END`.
///
/// # Errors
/// As [`parse`].
pub fn parse_function_body(text: &str) -> Result<tree::FunctionBody> {
    parse_all(text, |p| parser::function_body(p)?.ok_or_else(|| p.unexpected()))
}

/// Parses one type name.
///
/// # Errors
/// As [`parse`].
pub fn parse_type(text: &str) -> Result<TypeName> {
    parse_all(text, parser::types::type_name)
}

/// Applies a rule in the standard grammar, and after a syntax error in the lenient one. Reports the first error.
fn parse_all<T>(text: &str, rule: fn(&mut Parser) -> Result<T>) -> Result<T> {
    parse_in(Grammar::Standard, text, rule).or_else(|error| match error.kind() {
        ErrorKind::Syntax => parse_in(Grammar::Lenient, text, rule).map_err(|_| error),
        _ => Err(error),
    })
}

/// Applies a rule that must consume all of `text`.
fn parse_in<T>(grammar: Grammar, text: &str, rule: fn(&mut Parser) -> Result<T>) -> Result<T> {
    let mut parser = Parser::new(text, grammar)?;
    let tree = rule(&mut parser)?;
    parser.expect(TokenKind::End)?;
    Ok(tree)
}
