//! Functions and procedures: definitions, options and signatures.
//!
//! Invariant: a BEGIN ATOMIC body contains only queries, DML and RETURN, so these rules do not recurse.

use super::words::{self, clause, eat};
use super::{option, setting};
use crate::syntax::lexer::TokenKind;
use crate::syntax::parser::{Parser, dml, expr, names, types};
use crate::syntax::tree::{
    BodyStatement, CreateAggregate, CreateFunction, FunctionBody, FunctionOption, FunctionParameter, FunctionResult,
    FunctionSignature, ParameterMode, ParameterType, Statement,
};
use crate::syntax::{Keyword, KeywordCategory};
use atoll_model::{Error, Result};

pub(super) fn create_function(p: &mut Parser, or_replace: bool, procedure: bool) -> Result<Statement> {
    let name = names::function_name(p)?;
    let parameters = words::possibly_empty_list(p, |p| {
        let parameter = parameter(p)?;
        let default = if p.eat(Keyword::Default) || p.eat('=') { Some(expr::expr(p)?) } else { None };
        Ok(FunctionParameter { default, ..parameter })
    })?;
    let returns = if procedure || words::at(p, "RETURNS NULL") { None } else { p.optional(Keyword::Returns, result)? };
    let options = words::repeat(p, definition_option)?;
    let function = CreateFunction { procedure, or_replace, name, parameters, returns, options, body: body(p)? };
    Ok(Statement::CreateFunction(Box::new(function)))
}

pub(super) fn create_aggregate(p: &mut Parser, or_replace: bool) -> Result<Statement> {
    let name = names::function_name(p)?;
    // The old syntax has only the options, one of which is the argument's type.
    let parameters = if p.at_nth(2, '=') { None } else { Some(aggregate_parameters(p)?) };
    let signature = FunctionSignature { name, parameters };
    let options = option::storage_options(p)?;
    Ok(Statement::CreateAggregate(Box::new(CreateAggregate { or_replace, signature, options })))
}

pub(super) fn aggregate_signature(p: &mut Parser) -> Result<FunctionSignature> {
    Ok(FunctionSignature { name: names::function_name(p)?, parameters: Some(aggregate_parameters(p)?) })
}

fn aggregate_parameters(p: &mut Parser) -> Result<Vec<FunctionParameter>> {
    p.parenthesized(|p| {
        let is_empty = p.eat('*') || p.at(')') || p.at(Keyword::Order);
        let parameters = if is_empty { Vec::new() } else { p.comma_list(parameter)? };
        if p.at(Keyword::Order) { Err(p.unsupported("a user-defined ordered-set aggregate")) } else { Ok(parameters) }
    })
}

pub(super) fn signature(p: &mut Parser) -> Result<FunctionSignature> {
    let name = if p.at_col_id() && !p.at_nth(1, '(') { names::any_name(p)? } else { names::function_name(p)? };
    let parameters = if p.at('(') { Some(words::possibly_empty_list(p, parameter)?) } else { None };
    Ok(FunctionSignature { name, parameters })
}

/// Parses `[mode] [name] type` or `name mode type`.
fn parameter(p: &mut Parser) -> Result<FunctionParameter> {
    let mut mode = parameter_mode(p)?;
    let name = if at_parameter_name(p) { Some(p.type_function_name()?) } else { None };
    if mode.is_none() {
        mode = parameter_mode(p)?;
    }
    Ok(FunctionParameter { mode, name, ty: parameter_type(p)?, default: None })
}

fn parameter_mode(p: &mut Parser) -> Result<Option<ParameterMode>> {
    if eat(p, "IN OUT") { Ok(Some(ParameterMode::InOut)) } else { words::optional_phrase(p) }
}

/// Returns true at a name that is followed by a mode or a type.
fn at_parameter_name(p: &Parser) -> bool {
    let continues = match p.peek_nth(1) {
        TokenKind::Word | TokenKind::QuotedIdentifier(_) | TokenKind::Keyword(Keyword::In | Keyword::Variadic) => true,
        TokenKind::Keyword(keyword) => keyword.category() != KeywordCategory::Reserved,
        _ => false,
    };
    continues && p.at_type_function_name() && !words::at(p, "DOUBLE PRECISION")
}

fn parameter_type(p: &mut Parser) -> Result<ParameterType> {
    let set_of = p.at(Keyword::Setof);
    let mut distance = usize::from(set_of) + 1;
    let is_qualified = p.at_nth(distance, '.');
    while p.at_nth(distance, '.') {
        distance += 2;
    }
    if !is_qualified || !p.at_nth(distance, '%') {
        return types::type_name(p).map(ParameterType::Type);
    }
    p.eat(Keyword::Setof);
    let position = p.position();
    let first = p.type_function_name()?;
    let column = names::remaining_parts(p, names::unqualified(first, position))?;
    p.expect('%')?;
    p.expect(Keyword::Type)?;
    Ok(ParameterType::Column { column, set_of })
}

fn result(p: &mut Parser) -> Result<FunctionResult> {
    if p.eat(Keyword::Table) {
        return p.parenthesized_list(|p| Ok((p.type_function_name()?, parameter_type(p)?))).map(FunctionResult::Table);
    }
    parameter_type(p).map(FunctionResult::Type)
}

/// Parses an option of CREATE FUNCTION if it is present.
fn definition_option(p: &mut Parser) -> Result<Option<FunctionOption>> {
    let option = if p.eat(Keyword::As) {
        FunctionOption::As(p.string()?, p.optional(',', Parser::string)?)
    } else if p.eat(Keyword::Language) {
        FunctionOption::Language(words::word_or_string(p)?)
    } else if p.eat(Keyword::Transform) {
        FunctionOption::Transform(p.comma_list(|p| words::expect(p, "FOR TYPE").and_then(|()| types::type_name(p)))?)
    } else if p.eat(Keyword::Window) {
        FunctionOption::Window
    } else {
        return alterable_option(p);
    };
    Ok(Some(option))
}

/// Parses an option of CREATE FUNCTION or ALTER FUNCTION if it is present.
pub(super) fn alterable_option(p: &mut Parser) -> Result<Option<FunctionOption>> {
    let option = if let Some(volatility) = words::optional_phrase(p)? {
        FunctionOption::Volatility(volatility)
    } else if let Some(change) = setting::setting_change(p)? {
        FunctionOption::Setting(change)
    } else if p.eat(Keyword::Cost) {
        FunctionOption::Cost(option::number(p)?)
    } else if p.eat(Keyword::Rows) {
        FunctionOption::Rows(option::number(p)?)
    } else if p.eat(Keyword::Support) {
        FunctionOption::Support(names::any_name(p)?)
    } else if p.eat(Keyword::Parallel) {
        FunctionOption::Parallel(p.col_id()?)
    } else if words::choose(p, [("SECURITY", ()), ("EXTERNAL SECURITY", ())])?.is_some() {
        FunctionOption::SecurityDefiner(words::one_of(p, [("DEFINER", true), ("INVOKER", false)])?)
    } else {
        let without_arguments = [
            ("STRICT", FunctionOption::Strict(true)),
            ("RETURNS NULL ON NULL INPUT", FunctionOption::Strict(true)),
            ("CALLED ON NULL INPUT", FunctionOption::Strict(false)),
            ("LEAKPROOF", FunctionOption::Leakproof(true)),
            ("NOT LEAKPROOF", FunctionOption::Leakproof(false)),
        ];
        return words::choose(p, without_arguments);
    };
    Ok(Some(option))
}

pub(in crate::syntax) fn body(p: &mut Parser) -> Result<Option<FunctionBody>> {
    if !clause(p, "BEGIN ATOMIC")? {
        return Ok(p.optional(Keyword::Return, expr::expr)?.map(FunctionBody::Return));
    }
    let mut statements = Vec::new();
    while !p.eat(Keyword::End) {
        if !p.at(';') {
            statements.push(body_statement(p)?);
        }
        p.expect(';')?;
    }
    Ok(Some(FunctionBody::Atomic(statements)))
}

fn body_statement(p: &mut Parser) -> Result<BodyStatement> {
    if p.eat(Keyword::Return) {
        return Ok(BodyStatement::Return(Box::new(expr::expr(p)?)));
    }
    if !p.at(Keyword::Begin) && super::select_rule(p).is_some() {
        let command = p.token_text().to_ascii_uppercase();
        return Err(Error::unsupported(format!("{command} is not yet supported in unquoted SQL function body")));
    }
    dml::dml(p).map(BodyStatement::Dml)
}
