//! The DECLARE section of a block.
//!
//! Invariant: a variable becomes visible after its own default.

use super::namespace::Meaning;
use super::state::{State, built_in, syntax_error};
use super::{BoundCursor, Variable, VariableId, VariableType, cursors, embedded};
use crate::syntax::parser::{names, types};
use crate::syntax::tree::QualifiedName;
use atoll_model::{Error, ErrorKind, Result};

/// Parses the declarations before BEGIN, and returns the new variables.
pub(super) fn section(s: &mut State<'_>) -> Result<Vec<VariableId>> {
    let mut variables = Vec::new();
    while s.p.eat_word("declare") {
        while !s.p.at_word("begin") && !s.p.at_word("declare") {
            variables.extend(declaration(s)?);
            s.p.expect(';')?;
        }
    }
    Ok(variables)
}

fn declaration(s: &mut State<'_>) -> Result<Option<VariableId>> {
    let line = s.line();
    let name = s.p.col_label()?;
    let in_block = s.namespace.outwards(s.scope).take_while(|(.., meaning)| *meaning != Meaning::Block);
    if in_block.into_iter().any(|(_, other, _)| other == name.as_str()) {
        return Err(syntax_error(format!("duplicate declaration at or near \"{name}\"")));
    }
    if s.p.eat_word("alias") {
        s.p.expect_word("for")?;
        let names = s.dotted_name()?;
        let Ok((variable, [])) = s.resolve(&names) else {
            let message = format!("variable \"{}\" does not exist", names.join("."));
            return Err(Error::new(ErrorKind::UndefinedObject, message));
        };
        return s.add_name(&name, Meaning::Variable(variable)).map(|_| None);
    }
    if ["cursor", "scroll", "no"].iter().any(|word| s.p.at_word(word)) {
        let cursor = Some(bound_cursor(s, &name)?);
        return s.declare(Variable { name, ty: built_in("refcursor"), cursor, line, ..Variable::default() }).map(Some);
    }
    let constant = s.p.eat_word("constant");
    let ty = variable_type(s)?;
    let collation = s.after("collate", |s| names::any_name(&mut s.p))?;
    let not_null = s.after("not", |s| s.p.expect_word("null"))?.is_some();
    let has_default = s.eat_assignment() || s.p.eat_word("default");
    let default = has_default.then(|| embedded::expression(s, &[])).transpose()?;
    if not_null && !has_default {
        let message = format!("variable \"{name}\" must have a default value, since it's declared NOT NULL");
        return Err(Error::new(ErrorKind::NullValueNotAllowed, message));
    }
    s.declare(Variable { name, ty, collation, constant, not_null, default, cursor: None, line }).map(Some)
}

fn variable_type(s: &mut State<'_>) -> Result<VariableType> {
    let mut distance = 1;
    while s.p.at_nth(distance, '.') {
        distance += 2;
    }
    if !s.p.at_nth(distance, '%') {
        return types::type_name(&mut s.p).map(VariableType::Named);
    }
    let position = s.p.position();
    let names = s.dotted_name()?;
    let mut qualifiers = names.clone();
    let name = QualifiedName { name: qualifiers.pop().unwrap_or_default(), qualifiers, position };
    s.p.expect('%')?;
    if s.p.at_nth(1, '[') || s.p.at_word_nth(1, "array") {
        return Err(s.p.unsupported("an array of %TYPE or %ROWTYPE"));
    }
    if s.p.eat_word("rowtype") {
        return Ok(VariableType::Row(name));
    }
    s.p.expect_word("type")?;
    Ok(match s.resolve(&names) {
        Ok((variable, [])) => VariableType::Like(variable),
        _ => VariableType::Column(name),
    })
}

fn bound_cursor(s: &mut State<'_>, name: &str) -> Result<BoundCursor> {
    let outer = s.scope;
    let no_scroll = cursors::no_scroll(s)?;
    let mut parameters = Vec::new();
    s.p.expect_word("cursor")?;
    s.add_name(name, Meaning::Block)?;
    if s.p.eat('(') {
        parameters = s.list(|s| {
            let name = s.p.col_label()?;
            let ty = variable_type(s)?;
            s.declare_plain(&name, ty)
        })?;
        s.p.expect(')')?;
    }
    if !s.p.eat_word("is") {
        s.p.expect_word("for")?;
    }
    let query = embedded::statement(s)?;
    s.scope = outer;
    Ok(BoundCursor { parameters, query, no_scroll })
}
