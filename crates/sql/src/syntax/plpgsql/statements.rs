//! Lists of statements, the choice of a statement's rule, assignments and RETURN.
//!
//! Invariant: a statement that starts with no keyword of PL/pgSQL and is no assignment is an SQL statement.

use super::header::Returns;
use super::state::State;
use super::{Sql, Statement, StatementKind, control, cursors, embedded, messages};
use crate::syntax::lexer::TokenKind;
use crate::syntax::tree::{ExprKind, PathStep};
use crate::{stack, syntax};
use atoll_model::{Error, ErrorKind, Result};

/// Maximum nesting depth of blocks, conditionals and loops.
const MAX_DEPTH: usize = 200;

type Rule = fn(&mut State<'_>) -> Result<StatementKind>;

/// The rules that start after a keyword.
const RULES: [(&str, Rule); 16] = [
    ("if", control::conditional),
    ("case", control::case),
    ("exit", |s| control::exit(s, false)),
    ("continue", |s| control::exit(s, true)),
    ("return", any_return),
    ("raise", messages::raise),
    ("assert", assertion),
    ("get", messages::get_diagnostics),
    ("perform", perform),
    ("execute", embedded::execute),
    ("open", |s| cursors::open(s).map(StatementKind::Open)),
    ("fetch", |s| cursors::fetch(s, true)),
    ("move", |s| cursors::fetch(s, false)),
    ("close", |s| cursors::variable(s).map(StatementKind::Close)),
    ("commit", |s| end_transaction(s, true)),
    ("rollback", |s| end_transaction(s, false)),
];

/// Parses statements up to the keyword that ends their list.
pub(super) fn statements(s: &mut State<'_>) -> Result<Vec<Statement>> {
    if s.depth >= MAX_DEPTH {
        return Err(Error::new(ErrorKind::StatementTooComplex, "stack depth limit exceeded")
            .detail(format!("Statements can be nested at most {MAX_DEPTH} levels deep.")));
    }
    s.depth += 1;
    let mut list = Vec::new();
    while at_assignment(s) || !at_any(s, &["end", "else", "elsif", "elseif", "when", "exception"]) {
        if !s.p.eat_word("null") {
            list.push(stack::grow(|| statement(s))?);
        }
        s.p.expect(';')?;
    }
    s.depth -= 1;
    Ok(list)
}

fn at_any(s: &State<'_>, words: &[&str]) -> bool {
    words.iter().any(|word| s.p.at_word(word))
}

fn at_assignment(s: &State<'_>) -> bool {
    matches!(s.p.peek_nth(1), TokenKind::ColonEquals | TokenKind::Symbol('=' | '[' | '.'))
}

fn statement(s: &mut State<'_>) -> Result<Statement> {
    let label = control::label(s)?;
    let line = s.line();
    let kind = if at_any(s, &["declare", "begin"]) {
        return control::block(s, label.as_deref());
    } else if label.is_some() || at_any(s, &["loop", "while", "for", "foreach"]) {
        control::any_loop(s, label.as_deref())?
    } else if at_assignment(s) {
        assignment(s)?
    } else if let Some(rule) = s.choose(RULES) {
        rule(s)?
    } else if s.p.at_col_label() {
        embedded::statement_with_into(s)?
    } else {
        return Err(s.p.unexpected());
    };
    Ok(Statement { kind, line })
}

fn assignment(s: &mut State<'_>) -> Result<StatementKind> {
    let start = s.p.offset();
    let names = s.dotted_name()?;
    let (_, fields) = s.resolve(&names)?;
    let mut target_names = names.as_slice();
    let mut part = None;
    if s.p.at('[') || fields.len() > 1 {
        embedded::text_until(s, &[":=", "="])?;
        let mut path: Vec<PathStep> = fields.iter().cloned().map(PathStep::Field).collect();
        match syntax::parse_expression(&s.p.text()[start..s.p.previous_end()])?.kind {
            ExprKind::Indirection { path: rest, .. } => {
                path.extend(rest.into_iter().skip_while(|step| matches!(step, PathStep::Field(_))));
            }
            ExprKind::Column(_) => {}
            _ => return Err(s.p.unexpected()),
        }
        target_names = &names[..names.len() - fields.len()];
        let base = Box::new(ExprKind::Column(target_names.to_vec()).into());
        part = Some(Box::new(ExprKind::Indirection { base, path }.into()));
    }
    if !s.eat_assignment() {
        return Err(s.p.unexpected());
    }
    Ok(StatementKind::Assign(s.target(target_names)?, Sql { part, ..embedded::expression(s, &[])? }))
}

fn any_return(s: &mut State<'_>) -> Result<StatementKind> {
    let mismatch = |message: String| Err(Error::new(ErrorKind::DatatypeMismatch, message));
    let forms = [("next", "RETURN NEXT"), ("query", "RETURN QUERY")];
    let form = if s.peek_variable().is_some() && !s.returns_set { None } else { s.choose(forms) };
    let name = form.unwrap_or("RETURN");
    if form.is_some() && !s.returns_set {
        return mismatch(format!("cannot use {name} in a non-SETOF function"));
    }
    if name == "RETURN QUERY" {
        return embedded::command(s).map(StatementKind::ReturnQuery);
    }
    let statement = if form.is_some() { StatementKind::ReturnNext } else { StatementKind::Return };
    let place = match s.returns {
        _ if s.returns_set && form.is_none() => "function returning set",
        Returns::Outputs => "function with OUT parameters",
        Returns::Void if form.is_none() => "function returning void",
        Returns::Procedure => "a procedure",
        Returns::Value | Returns::Void => return Ok(statement(Some(embedded::expression(s, &[])?))),
    };
    if s.p.at(';') { Ok(statement(None)) } else { mismatch(format!("{name} cannot have a parameter in {place}")) }
}

fn perform(s: &mut State<'_>) -> Result<StatementKind> {
    let rest = embedded::text_until(s, &[])?;
    embedded::statement_from(s, &format!("SELECT {rest}")).map(StatementKind::Perform)
}

fn assertion(s: &mut State<'_>) -> Result<StatementKind> {
    let condition = embedded::expression(s, &[","])?;
    Ok(StatementKind::Assert(condition, s.p.eat(',').then(|| embedded::expression(s, &[])).transpose()?))
}

fn end_transaction(s: &mut State<'_>, commit: bool) -> Result<StatementKind> {
    let chain = s.after("and", |s| {
        let chain = !s.p.eat_word("no");
        s.p.expect_word("chain").map(|()| chain)
    })?;
    Ok(StatementKind::EndTransaction { commit, chain: chain == Some(true) })
}
