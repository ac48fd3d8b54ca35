//! The SQL within a program. Its end is found by scanning tokens, and SQL's parser then reads the text.
//!
//! Invariant: a terminator ends the SQL only outside parentheses and brackets. A semicolon always does.

use super::state::{State, syntax_error};
use super::{Command, CurrentOf, IntoClause, Sql, StatementKind, VariableType};
use crate::syntax::lexer::TokenKind;
use crate::syntax::tree::{Dml, RowFilter, Statement};
use crate::syntax::{self, build};
use atoll_model::Result;

/// The name of the variables that hold the address for WHERE CURRENT OF.
pub(super) const CURRENT_ROW: &str = "current row of cursor";

/// Consumes the tokens before the first of `terminators`, and returns their text.
pub(super) fn text_until<'a>(s: &mut State<'a>, terminators: &[&str]) -> Result<&'a str> {
    let start = s.p.offset();
    let mut depth = 0_usize;
    let mut follows_dot = false;
    loop {
        let is_terminator = terminators.iter().any(|word| word.eq_ignore_ascii_case(s.p.token_text()));
        match s.p.peek() {
            _ if is_terminator && depth == 0 && !follows_dot => break,
            TokenKind::Symbol(';') if depth == 0 => break,
            TokenKind::Symbol('(' | '[') => depth += 1,
            TokenKind::Symbol(')' | ']') if depth > 0 => depth -= 1,
            TokenKind::Symbol(')' | ']' | ';') => return Err(s.p.error_near("mismatched parentheses")),
            TokenKind::End | TokenKind::Invalid => return Err(s.p.unexpected()),
            _ => {}
        }
        follows_dot = s.p.at('.');
        s.p.advance();
    }
    Ok(&s.p.text()[start..s.p.previous_end().max(start)])
}

/// Parses the text of a statement.
pub(super) fn statement_from(s: &mut State<'_>, text: &str) -> Result<Sql> {
    let parsed = syntax::parse(text)?.pop().ok_or_else(|| s.p.error_near("missing SQL statement"))?;
    let id = s.sql_count;
    let statement = Box::new(parsed.statement);
    s.sql_count += 1;
    Ok(Sql { id, statement, text: text.into(), is_expression: false, scope: s.scope, part: None })
}

/// Parses the text of an expression. PL/pgSQL defines it as anything that can follow SELECT.
pub(super) fn expression_from(s: &mut State<'_>, text: &str) -> Result<Sql> {
    if text.is_empty() {
        return Err(s.p.error_near("missing expression"));
    }
    Ok(Sql { text: text.into(), is_expression: true, ..statement_from(s, &format!("SELECT {text}"))? })
}

pub(super) fn expression(s: &mut State<'_>, terminators: &[&str]) -> Result<Sql> {
    text_until(s, terminators).and_then(|text| expression_from(s, text))
}

/// Parses an expression and the word that must follow it.
pub(super) fn expression_before(s: &mut State<'_>, word: &str) -> Result<Sql> {
    let text = text_until(s, &[word])?;
    if !s.p.eat_word(word) {
        return Err(syntax_error(format!("missing \"{word}\" at end of SQL expression")));
    }
    expression_from(s, text)
}

pub(super) fn statement(s: &mut State<'_>) -> Result<Sql> {
    text_until(s, &[]).and_then(|text| statement_from(s, text))
}

/// Parses a query, or `EXECUTE text [USING …]`.
pub(super) fn command(s: &mut State<'_>) -> Result<Command> {
    if !s.p.eat_word("execute") {
        return statement(s).map(Command::Static);
    }
    Ok(Command::Dynamic { text: expression(s, &["using", "loop"])?, parameters: using(s)? })
}

fn using(s: &mut State<'_>) -> Result<Vec<Sql>> {
    Ok(s.after("using", |s| s.list(|s| expression(s, &[",", "into", "loop"])))?.unwrap_or_default())
}

fn into(s: &mut State<'_>) -> Result<Option<IntoClause>> {
    s.after("into", |s| Ok(IntoClause { strict: s.p.eat_word("strict"), targets: s.targets()?, max_rows: None }))
}

/// Parses the rest of EXECUTE, whose INTO and USING clauses can have either order.
pub(super) fn execute(s: &mut State<'_>) -> Result<StatementKind> {
    let text = expression(s, &["into", "using"])?;
    let first_into = into(s)?;
    let parameters = using(s)?;
    let receiver = if first_into.is_some() { first_into } else { into(s)? };
    Ok(StatementKind::Run(Command::Dynamic { text, parameters }, receiver))
}

/// Parses an SQL statement, which can have an INTO clause almost anywhere.
pub(super) fn statement_with_into(s: &mut State<'_>) -> Result<StatementKind> {
    let mut text = String::new();
    let mut start = s.p.offset();
    let mut receiver = None;
    let is_import = s.p.at_word("import");
    let mut names_table = false;
    let mut open_blocks = 0_usize;
    while open_blocks > 0 || !s.p.at(';') {
        if matches!(s.p.peek(), TokenKind::End | TokenKind::Invalid) {
            return Err(s.p.error_near("unexpected end of function definition"));
        }
        if s.p.at_word("into") && !names_table && !is_import {
            if receiver.is_some() {
                return Err(s.p.error_near("INTO specified more than once"));
            }
            text.push_str(&s.p.text()[start..s.p.offset()]);
            receiver = into(s)?;
            start = s.p.offset();
            continue;
        }
        // The body of CREATE FUNCTION can contain semicolons.
        if (s.p.at_word("begin") && s.p.at_word_nth(1, "atomic")) || (open_blocks > 0 && s.p.at_word("case")) {
            open_blocks += 1;
        } else if s.p.at_word("end") {
            open_blocks = open_blocks.saturating_sub(1);
        }
        names_table = s.p.at_word("insert") || s.p.at_word("merge");
        s.p.advance();
    }
    text.push_str(&s.p.text()[start..s.p.offset()]);
    let mut sql = statement_from(s, text.trim_end())?;
    // The query must not compute or lock rows that INTO ignores.
    if let (Some(receiver), Statement::Dml(Dml::Query(query))) = (&mut receiver, &mut *sql.statement) {
        if query.limit.is_some() {
            receiver.max_rows = Some(1 + usize::from(receiver.strict));
        } else {
            query.limit = Some(build::integer(1 + i32::from(receiver.strict)));
        }
    }
    Ok(match current_of(s, &mut sql)? {
        Some(current) => StatementKind::RunAtCursor(Box::new(current), Command::Static(sql), receiver),
        None => StatementKind::Run(Command::Static(sql), receiver),
    })
}

/// Replaces the WHERE CURRENT OF of a statement, if it names a variable.
pub(super) fn current_of(s: &mut State<'_>, sql: &mut Sql) -> Result<Option<CurrentOf>> {
    let (target, filter) = match &mut *sql.statement {
        Statement::Dml(Dml::Update(update)) => (&update.target, &mut update.filter),
        Statement::Dml(Dml::Delete(delete)) => (&delete.target, &mut delete.filter),
        _ => return Ok(None),
    };
    let Some(RowFilter::CurrentOf(name)) = filter else { return Ok(None) };
    let Some(cursor) = s.namespace.variable(s.scope, None, name) else { return Ok(None) };
    let table = target.table.name.clone();
    let address = s.declare_plain(CURRENT_ROW, VariableType::Supplied)?;
    let ctid = build::qualified_column(target.alias.as_ref().unwrap_or(&table.name), "ctid");
    *filter = Some(RowFilter::Condition(build::binary(ctid, "=", build::column(CURRENT_ROW))));
    sql.scope = s.scope;
    Ok(Some(CurrentOf { cursor, table, address }))
}
