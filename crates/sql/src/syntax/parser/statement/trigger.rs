//! Triggers and row security policies.
//!
//! Invariant: a constraint trigger fires AFTER each row and has no transition tables.

use super::constraint::{self, Attribute};
use super::{role, words};
use crate::syntax::Keyword;
use crate::syntax::lexer::TokenKind;
use crate::syntax::parser::{Parser, expr, names};
use crate::syntax::tree::{
    CreateTrigger, Name, Policy, PolicyCommand, QualifiedName, Statement, TransitionKind, TriggerEvent, TriggerTiming,
};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn create_trigger(p: &mut Parser, or_replace: bool, is_constraint: bool) -> Result<Statement> {
    let name = p.col_id()?;
    let timing = if is_constraint { words::among(p, &[TriggerTiming::After])? } else { words::phrase(p)? };
    let (events, columns) = events(p)?;
    p.expect(Keyword::On)?;
    let table = names::qualified_name(p)?;
    let mut constraint = None;
    let mut referenced_table = None;
    let mut transitions = Vec::new();
    let mut for_each_row = true;
    if is_constraint {
        referenced_table = p.optional(Keyword::From, names::qualified_name)?;
        constraint = Some(constraint::attributes(p, "TRIGGER", &[Attribute::Deferrable])?);
        words::expect(p, "FOR EACH ROW")?;
    } else {
        if p.eat(Keyword::Referencing) {
            transitions = words::one_or_more(p, transition)?;
        }
        let levels =
            [("FOR EACH ROW", true), ("FOR ROW", true), ("FOR EACH STATEMENT", false), ("FOR STATEMENT", false)];
        for_each_row = words::choose(p, levels)?.unwrap_or(false);
    }
    let condition = p.optional(Keyword::When, |p| p.parenthesized(expr::expr))?;
    words::one_of(p, [("EXECUTE FUNCTION", ()), ("EXECUTE PROCEDURE", ())])?;
    let function = names::function_name(p)?;
    let arguments = words::possibly_empty_list(p, argument)?;
    if or_replace && is_constraint {
        return Err(Error::unsupported("CREATE OR REPLACE CONSTRAINT TRIGGER is not supported"));
    }
    Ok(Statement::CreateTrigger(Box::new(CreateTrigger {
        name,
        or_replace,
        timing,
        events,
        columns,
        table,
        constraint,
        referenced_table,
        transitions,
        for_each_row,
        condition,
        function,
        arguments,
    })))
}

/// Parses the events, and the columns after UPDATE OF.
fn events(p: &mut Parser) -> Result<(Vec<TriggerEvent>, Vec<Name>)> {
    let mut events = Vec::new();
    let mut columns = Vec::new();
    loop {
        let event: TriggerEvent = words::phrase(p)?;
        if event == TriggerEvent::Update && p.eat(Keyword::Of) {
            columns = p.comma_list(Parser::col_id)?;
        }
        if events.contains(&event) {
            return Err(p.error_near("duplicate trigger events specified"));
        }
        events.push(event);
        if !p.eat(Keyword::Or) {
            return Ok((events, columns));
        }
    }
}

fn transition(p: &mut Parser) -> Result<Option<(TransitionKind, Name)>> {
    let Some(kind) = words::optional_phrase(p)? else { return Ok(None) };
    p.eat(Keyword::As);
    Ok(Some((kind, p.col_id()?)))
}

fn argument(p: &mut Parser) -> Result<Name> {
    match p.peek() {
        TokenKind::Integer(_) => Ok(p.integer()?.to_string().into()),
        TokenKind::Number => Ok(words::verbatim(p)),
        _ => words::label(p),
    }
}

pub(super) fn create_policy(p: &mut Parser) -> Result<Statement> {
    let name = p.col_id()?;
    p.expect(Keyword::On)?;
    let table = names::qualified_name(p)?;
    let permissive = p.optional(Keyword::As, is_permissive)?.unwrap_or(true);
    let command = p.optional(Keyword::For, words::phrase::<PolicyCommand>)?.unwrap_or(PolicyCommand::All);
    Ok(Statement::CreatePolicy { policy: policy_clauses(p, name, table)?, permissive, command })
}

fn is_permissive(p: &mut Parser) -> Result<bool> {
    if !p.at_plain_identifier() {
        return Err(p.unexpected());
    }
    let word = p.identifier()?;
    match word.name.as_str() {
        "permissive" => Ok(true),
        "restrictive" => Ok(false),
        other => Err(p
            .error_at(ErrorKind::Syntax, format!("unrecognized row security option \"{other}\""), word.position)
            .hint("Only PERMISSIVE or RESTRICTIVE policies are supported currently.")),
    }
}

/// Parses `[TO role, …] [USING (…)] [WITH CHECK (…)]`.
pub(super) fn policy_clauses(p: &mut Parser, name: Name, table: QualifiedName) -> Result<Box<Policy>> {
    Ok(Box::new(Policy {
        name,
        table,
        roles: p.optional(Keyword::To, role::role_names)?.unwrap_or_default(),
        using: p.optional(Keyword::Using, |p| p.parenthesized(expr::expr))?,
        check: words::after(p, "WITH CHECK", |p| p.parenthesized(expr::expr))?,
    }))
}
