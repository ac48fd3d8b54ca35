//! RAISE, GET DIAGNOSTICS and the conditions of exception handlers. Each rule starts after its keyword.
//!
//! Invariant: a format string has one placeholder for each argument.

use super::state::{State, syntax_error};
use super::{Condition, DiagnosticsItem, ErrorField, Raise, Sql, StatementKind, conditions, embedded};
use crate::syntax::tree::Name;
use atoll_model::Result;

/// The fields of an error, with their names in RAISE and in GET STACKED DIAGNOSTICS.
const FIELDS: [(ErrorField, &str, &str); 9] = [
    (ErrorField::Errcode, "errcode", "returned_sqlstate"),
    (ErrorField::Message, "message", "message_text"),
    (ErrorField::Detail, "detail", "pg_exception_detail"),
    (ErrorField::Hint, "hint", "pg_exception_hint"),
    (ErrorField::Column, "column", "column_name"),
    (ErrorField::Constraint, "constraint", "constraint_name"),
    (ErrorField::Datatype, "datatype", "pg_datatype_name"),
    (ErrorField::Table, "table", "table_name"),
    (ErrorField::Schema, "schema", "schema_name"),
];

fn sqlstate(s: &mut State<'_>) -> Result<Name> {
    let written = s.p.token_text();
    let code = s.p.string()?;
    if !conditions::is_sqlstate(&code) {
        return Err(syntax_error(format!("invalid SQLSTATE code at or near \"{written}\"")));
    }
    Ok(code)
}

/// Parses the conditions of a handler, and THEN.
pub(super) fn handler_conditions(s: &mut State<'_>) -> Result<Vec<Condition>> {
    let mut all = Vec::new();
    while all.is_empty() || s.p.eat_word("or") {
        match s.p.col_label()?.as_str() {
            "others" => all.push(Condition::Others),
            "sqlstate" => all.push(Condition::Sqlstate(sqlstate(s)?)),
            name => all.extend(conditions::named(name)?.into_iter().map(|code| Condition::Sqlstate(code.into()))),
        }
    }
    s.p.expect_word("then").map(|()| all)
}

pub(super) fn raise(s: &mut State<'_>) -> Result<StatementKind> {
    if s.p.at(';') {
        return Ok(StatementKind::RaiseAgain);
    }
    let level = s.choose(["EXCEPTION", "WARNING", "NOTICE", "INFO", "LOG", "DEBUG"].map(|level| (level, level)));
    let mut condition = None;
    let mut format = Vec::new();
    let mut arguments = Vec::new();
    if s.p.at_string() {
        format = split_format(&s.p.string()?);
        while s.p.eat(',') {
            arguments.push(embedded::expression(s, &[",", "using"])?);
        }
        if arguments.len() + 1 != format.len() {
            let amount = if arguments.len() < format.len() { "few" } else { "many" };
            return Err(syntax_error(format!("too {amount} parameters specified for RAISE")));
        }
    } else if s.p.eat_word("sqlstate") {
        condition = Some(sqlstate(s)?);
    } else if !s.p.at_word("using") {
        conditions::named(condition.insert(s.p.col_label()?))?;
    }
    let options = s.after("using", |s| s.list(raise_option))?.unwrap_or_default();
    let severity = level.filter(|level| *level != "EXCEPTION");
    Ok(StatementKind::Raise(Raise { severity, condition, format, arguments, options }))
}

/// Splits a format string at each `%`. `%%` stands for the character itself.
fn split_format(format: &str) -> Vec<String> {
    let mut parts = Vec::new();
    let mut part = String::new();
    let mut characters = format.chars().peekable();
    while let Some(character) = characters.next() {
        if character == '%' && characters.next_if_eq(&'%').is_none() {
            parts.push(std::mem::take(&mut part));
        } else {
            part.push(character);
        }
    }
    parts.push(part);
    parts
}

fn raise_option(s: &mut State<'_>) -> Result<(ErrorField, Sql)> {
    let field = s.choose(FIELDS.map(|(field, name, _)| (name, field)));
    let field = field.ok_or_else(|| s.p.error_near("unrecognized RAISE statement option"))?;
    if !s.eat_assignment() {
        return Err(s.p.error_near("syntax error, expected \"=\""));
    }
    Ok((field, embedded::expression(s, &[","])?))
}

pub(super) fn get_diagnostics(s: &mut State<'_>) -> Result<StatementKind> {
    use DiagnosticsItem::{Context, Exception, ExceptionContext, RowCount};
    let area = s.choose(["CURRENT", "STACKED"].map(|area| (area, area))).unwrap_or("CURRENT");
    s.p.expect_word("diagnostics")?;
    let items = s.list(|s| {
        let target = s.dotted_name().and_then(|names| s.target(&names))?;
        if !s.eat_assignment() {
            return Err(s.p.unexpected());
        }
        let name = s.p.token_text().to_ascii_uppercase();
        if name == "PG_ROUTINE_OID" {
            return Err(s.p.unsupported("PG_ROUTINE_OID"));
        }
        let items = [("row_count", RowCount), ("pg_context", Context), ("pg_exception_context", ExceptionContext)];
        let item = s.choose(items.into_iter().chain(FIELDS.map(|(field, _, name)| (name, Exception(field)))));
        let item = item.ok_or_else(|| s.p.error_near("unrecognized GET DIAGNOSTICS item"))?;
        if item != Context && (item == RowCount) != (area == "CURRENT") {
            return Err(syntax_error(format!("diagnostics item {name} is not allowed in GET {area} DIAGNOSTICS")));
        }
        Ok((target, item))
    });
    items.map(StatementKind::GetDiagnostics)
}
