//! COPY, with its options in parentheses or in the older syntax.
//!
//! Invariant: both syntaxes produce the same options.

use super::option::{self, named_option};
use super::words::{self, eat};
use crate::syntax::Keyword;
use crate::syntax::parser::{Parser, dml, expr, names};
use crate::syntax::tree::{CopyLocation, CopyRelation, CopyStatement, Name, OptionValue, Statement, UtilityOption};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn copy(p: &mut Parser) -> Result<Statement> {
    p.advance();
    let mut options = Vec::new();
    if p.at(Keyword::Binary) {
        options.extend(old_option(p)?);
    }
    let is_query = options.is_empty() && p.at('(');
    let relation = if is_query {
        CopyRelation::Query(p.parenthesized(dml::dml)?)
    } else {
        CopyRelation::Table { name: names::qualified_name(p)?, columns: names::optional_column_names(p)? }
    };
    let from = !is_query && p.eat(Keyword::From);
    if !from {
        p.expect(Keyword::To)?;
    }
    let location = location(p)?;
    let position = p.position();
    if !is_query && words::choose(p, [("USING DELIMITERS", ()), ("DELIMITERS", ())])?.is_some() {
        options.push(named_option("delimiter", Some(OptionValue::String(p.string()?)), position));
    }
    p.eat(Keyword::With);
    options.extend(if p.at('(') { p.parenthesized_list(new_option)? } else { words::repeat(p, old_option)? });
    let position = p.position();
    let filter = if is_query { None } else { p.optional(Keyword::Where, expr::expr)? };
    if filter.is_some() && !from {
        return Err(p.error_at(ErrorKind::Syntax, "WHERE clause not allowed with COPY TO", position));
    }
    Ok(Statement::Copy(Box::new(CopyStatement { relation, from, location, options, filter })))
}

fn location(p: &mut Parser) -> Result<CopyLocation> {
    let program = p.eat(Keyword::Program);
    match (program, p.eat(Keyword::Stdin) || p.eat(Keyword::Stdout)) {
        (true, true) => Err(Error::new(ErrorKind::Syntax, "STDIN/STDOUT not allowed with PROGRAM")),
        (true, false) => p.string().map(CopyLocation::Program),
        (false, true) => Ok(CopyLocation::Client),
        (false, false) => p.string().map(CopyLocation::File),
    }
}

fn new_option(p: &mut Parser) -> Result<UtilityOption> {
    let position = p.position();
    let name = p.col_label()?;
    let value = if p.eat('*') {
        Some(OptionValue::Star)
    } else if p.at(Keyword::Default) {
        Some(OptionValue::String(p.col_label()?))
    } else if p.at('(') {
        Some(OptionValue::List(p.parenthesized_list(option::boolean_or_string)?))
    } else {
        option::optional_value(p)?
    };
    Ok(UtilityOption { name, value, position })
}

fn old_option(p: &mut Parser) -> Result<Option<UtilityOption>> {
    let position = p.position();
    let with_string = [("DELIMITER", "delimiter"), ("NULL", "null"), ("QUOTE", "quote"), ("ESCAPE", "escape")];
    let with_columns =
        [("FORCE QUOTE", "force_quote"), ("FORCE NOT NULL", "force_not_null"), ("FORCE NULL", "force_null")];
    let (name, value) = if let Some(format) = words::choose(p, [("BINARY", "binary"), ("CSV", "csv")])? {
        ("format", Some(OptionValue::String(Name::new_static(format))))
    } else if let Some(name) = words::choose(p, [("FREEZE", "freeze"), ("HEADER", "header")])? {
        (name, None)
    } else if let Some(name) = words::choose(p, with_string)? {
        p.eat(Keyword::As);
        (name, Some(OptionValue::String(p.string()?)))
    } else if eat(p, "ENCODING") {
        ("encoding", Some(OptionValue::String(p.string()?)))
    } else if let Some(name) = words::choose(p, with_columns)? {
        let all = p.eat('*');
        (name, Some(if all { OptionValue::Star } else { OptionValue::List(p.comma_list(Parser::col_id)?) }))
    } else {
        return Ok(None);
    };
    Ok(Some(named_option(name, value, position)))
}
