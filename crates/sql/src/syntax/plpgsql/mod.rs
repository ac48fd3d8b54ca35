//! PL/pgSQL's grammar: the body of a routine to a [`Program`].
//!
//! Invariants:
//! - Labels and the targets of assignments are resolved here. Types, and the names within SQL, are resolved when the
//!   program runs.
//! - All SQL of a program has been parsed, except the strings that it passes to EXECUTE.

mod conditions;
mod control;
mod cursors;
mod declarations;
mod embedded;
mod header;
mod messages;
mod namespace;
mod state;
mod statements;
#[cfg(test)]
mod tests;
mod tree;

pub use conditions::{Condition, sqlstate_of};
pub use header::{Header, Returns};
pub use namespace::{Namespace, Scope, VariableId};
pub use tree::*;

use super::lexer::TokenKind;
use atoll_model::Result;
use state::State;

/// Parses the body of a routine. The program's first variables are those of the header.
///
/// # Errors
/// 42601 for a syntax error, and the other errors that PostgreSQL reports when it compiles a function.
pub fn parse(text: &str, header: &Header<'_>) -> Result<Program> {
    let mut s = State::new(text, header)?;
    let (conflict, body) = program(&mut s).map_err(|error| {
        let place = format!("compilation of PL/pgSQL function \"{}\" near line {}", header.name, s.line());
        error.without_position().within(place)
    })?;
    let State { variables, namespace, sql_count, .. } = s;
    let uses_current_rows = variables.iter().any(|variable| variable.name == embedded::CURRENT_ROW);
    Ok(Program { variables, namespace, sql_count, conflict, uses_current_rows, body })
}

fn program(s: &mut State<'_>) -> Result<(VariableConflict, Statement)> {
    let mut conflict = VariableConflict::Error;
    while s.eat_operator("#") {
        if s.p.eat_word("variable_conflict") {
            use VariableConflict::{Error, UseColumn, UseVariable};
            let choices = [("error", Error), ("use_variable", UseVariable), ("use_column", UseColumn)];
            conflict = s.choose(choices).ok_or_else(|| s.p.unexpected())?;
        } else if s.p.eat_word("print_strict_params") || s.p.eat_word("option") {
            // These options only add debugging output.
            s.p.col_label()?;
        } else {
            return Err(s.p.unexpected());
        }
    }
    let label = control::label(s)?;
    let body = control::block(s, label.as_deref())?;
    s.p.eat(';');
    s.p.expect(TokenKind::End).map(|()| (conflict, body))
}
