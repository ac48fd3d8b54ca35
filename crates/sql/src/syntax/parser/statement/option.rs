//! Lists of named options and their values.
//!
//! Invariant: a value that is a single word becomes a string, as it does for PostgreSQL's commands.

use super::words::{self, eat};
use crate::syntax::lexer::TokenKind;
use crate::syntax::parser::{Parser, expr, names, types};
use crate::syntax::tree::{
    ForeignOption, ForeignOptionChange, Name, OptionValue, Position, QualifiedName, Secret, StorageOption, TypeName,
    UtilityOption,
};
use crate::syntax::{Keyword, KeywordCategory};
use atoll_model::{Error, ErrorKind, Result};

/// Parses `( [namespace.]name [= value], … )`.
pub(in crate::syntax) fn storage_options(p: &mut Parser) -> Result<Vec<StorageOption>> {
    p.parenthesized_list(|p| {
        let position = p.position();
        let first = p.col_label()?;
        let (namespace, name) = if p.eat('.') { (Some(first), p.col_label()?) } else { (None, first) };
        Ok(StorageOption { namespace, name, value: p.optional('=', storage_value)?, position })
    })
}

/// Parses `[WITH ( option, … )]`.
pub(super) fn with_options(p: &mut Parser) -> Result<Vec<StorageOption>> {
    Ok(words::after(p, "WITH", storage_options)?.unwrap_or_default())
}

fn storage_value(p: &mut Parser) -> Result<OptionValue> {
    let ends_after = |p: &Parser| p.at_nth(1, ',') || p.at_nth(1, ')');
    let is_sign = p.at('+') || p.at('-');
    if p.at_string() {
        return p.string().map(OptionValue::String);
    }
    if at_number(p) && !(is_sign && ends_after(p)) {
        return number(p);
    }
    if !p.at_col_label() || (p.at(Keyword::Operator) && p.at_nth(1, '(')) {
        return Ok(OptionValue::Operator(Box::new(operator(p)?)));
    }
    let is_type_keyword =
        p.keyword().is_some_and(|word| word.category() == KeywordCategory::ColumnName && word != Keyword::None);
    if ends_after(p) && !is_type_keyword {
        return p.col_label().map(OptionValue::String);
    }
    Ok(OptionValue::Type(Box::new(types::type_name(p)?)))
}

/// Parses `[schema.]symbol` or `OPERATOR([schema.]symbol)`.
pub(super) fn operator(p: &mut Parser) -> Result<QualifiedName> {
    if p.at(Keyword::Operator) && p.at_nth(1, '(') { expr::qualified_operator(p) } else { expr::any_operator(p) }
}

/// Returns the type that has this name and nothing else.
pub(super) fn named_type(name: QualifiedName) -> Box<TypeName> {
    Box::new(TypeName { name, modifiers: Vec::new(), array_bounds: Vec::new(), set_of: false })
}

/// Parses a possibly qualified name as the value that it has in a list of storage options.
pub(super) fn name_value(p: &mut Parser) -> Result<OptionValue> {
    let name = names::any_name(p)?;
    Ok(if name.qualifiers.is_empty() { OptionValue::String(name.name) } else { OptionValue::Type(named_type(name)) })
}

pub(super) fn at_number(p: &Parser) -> bool {
    matches!(p.peek(), TokenKind::Integer(_) | TokenKind::Number | TokenKind::Symbol('+' | '-'))
}

/// Parses a number with an optional sign.
pub(super) fn number(p: &mut Parser) -> Result<OptionValue> {
    let negative = words::sign(p);
    if p.at(TokenKind::Number) {
        let digits = words::verbatim(p);
        return Ok(OptionValue::Number(if negative { format!("-{digits}").into() } else { digits }));
    }
    let value = p.integer()?;
    Ok(OptionValue::Integer(if negative { -value } else { value }))
}

/// Parses a string, TRUE, FALSE, ON or a word that is not reserved.
pub(super) fn boolean_or_string(p: &mut Parser) -> Result<Name> {
    let is_boolean = matches!(p.keyword(), Some(Keyword::True | Keyword::False | Keyword::On));
    if is_boolean { p.col_label() } else { words::word_or_string(p) }
}

pub(super) fn simple_value(p: &mut Parser) -> Result<OptionValue> {
    if at_number(p) { number(p) } else { boolean_or_string(p).map(OptionValue::String) }
}

/// Parses a [`simple_value`] unless the entry of the list ends here.
pub(super) fn optional_value(p: &mut Parser) -> Result<Option<OptionValue>> {
    if p.at(',') || p.at(')') { Ok(None) } else { simple_value(p).map(Some) }
}

/// Parses `[( name [value], … )]`.
pub(super) fn utility_options(p: &mut Parser) -> Result<Vec<UtilityOption>> {
    if !p.at('(') {
        return Ok(Vec::new());
    }
    p.parenthesized_list(|p| {
        let position = p.position();
        let name = if eat_option_word(p, "analyze") { Name::new_static("analyze") } else { p.non_reserved_word()? };
        Ok(UtilityOption { name, value: optional_value(p)?, position })
    })
}

/// Parses options in parentheses, or else any of the older `keywords` in their order.
pub(super) fn options_or_keywords(p: &mut Parser, keywords: &[&'static str]) -> Result<Vec<UtilityOption>> {
    if p.at('(') && !p.at_subquery() { utility_options(p) } else { Ok(keyword_options(p, keywords)) }
}

/// Parses any of `keywords`, in their order, as options without values.
pub(super) fn keyword_options(p: &mut Parser, keywords: &[&'static str]) -> Vec<UtilityOption> {
    let mut options = Vec::new();
    for &keyword in keywords {
        let position = p.position();
        if eat_option_word(p, keyword) {
            options.push(named_option(keyword, None, position));
        }
    }
    options
}

fn eat_option_word(p: &mut Parser, word: &str) -> bool {
    p.eat_word(word) || (word == "analyze" && p.eat(Keyword::Analyse))
}

pub(super) fn named_option(name: &'static str, value: Option<OptionValue>, position: Position) -> UtilityOption {
    UtilityOption { name: Name::new_static(name), value, position }
}

/// Returns the error for an option that appears twice.
pub(super) fn redundant(p: &Parser, position: Position) -> Error {
    p.error_at(ErrorKind::Syntax, "conflicting or redundant options", position)
}

/// Parses `[OPTIONS ( name 'value', … )]`.
pub(super) fn foreign_options(p: &mut Parser) -> Result<Vec<ForeignOption>> {
    if eat(p, "OPTIONS") { p.parenthesized_list(foreign_option) } else { Ok(Vec::new()) }
}

fn foreign_option(p: &mut Parser) -> Result<ForeignOption> {
    Ok(ForeignOption { name: words::label(p)?, value: Secret(words::text(p)?) })
}

/// Parses `OPTIONS ( [ADD | SET] name 'value' | DROP name, … )`.
pub(super) fn foreign_option_changes(p: &mut Parser) -> Result<Vec<ForeignOptionChange>> {
    p.expect(Keyword::Options)?;
    p.parenthesized_list(|p| {
        // An option can itself be named `add`, `set` or `drop`.
        let has_verb = !matches!(p.peek_nth(1), TokenKind::String(_));
        if has_verb && eat(p, "DROP") {
            return words::label(p).map(ForeignOptionChange::Drop);
        }
        if has_verb && eat(p, "SET") {
            return foreign_option(p).map(ForeignOptionChange::Set);
        }
        if has_verb {
            eat(p, "ADD");
        }
        foreign_option(p).map(ForeignOptionChange::Add)
    })
}
