//! OPEN, FETCH, MOVE and CLOSE. Each rule starts after its keyword.
//!
//! Invariant: a bound cursor is opened with exactly one value for each of its parameters.

use super::state::{State, syntax_error};
use super::{Direction, Fetch, OpenCursor, Sql, StatementKind, VariableId, embedded};
use crate::syntax::lexer::TokenKind;
use crate::syntax::tree::FetchDirection;
use atoll_model::{Error, ErrorKind, Result};

/// Parses `[[NO] SCROLL]`, and returns true for NO SCROLL.
pub(super) fn no_scroll(s: &mut State<'_>) -> Result<bool> {
    Ok(!s.p.eat_word("scroll") && s.after("no", |s| s.p.expect_word("scroll"))?.is_some())
}

pub(super) fn variable(s: &mut State<'_>) -> Result<VariableId> {
    let names = s.dotted_name()?;
    match s.resolve(&names)? {
        (variable, []) => Ok(variable),
        _ => Err(Error::new(ErrorKind::DatatypeMismatch, "cursor variable must be a simple variable")),
    }
}

pub(super) fn open(s: &mut State<'_>) -> Result<OpenCursor> {
    let variable = variable(s)?;
    if let Some(cursor) = &s.variables[variable].cursor {
        let parameters = cursor.parameters.clone();
        let no_scroll = cursor.no_scroll;
        return Ok(OpenCursor { variable, arguments: arguments(s, variable, &parameters)?, query: None, no_scroll });
    }
    let no_scroll = no_scroll(s)?;
    s.p.expect_word("for")?;
    Ok(OpenCursor { variable, arguments: Vec::new(), query: Some(embedded::command(s)?), no_scroll })
}

fn arguments(s: &mut State<'_>, cursor: VariableId, parameters: &[VariableId]) -> Result<Vec<(VariableId, Sql)>> {
    let cursor = format!("cursor \"{}\"", s.variables[cursor].name);
    let mut values: Vec<(VariableId, Sql)> = Vec::new();
    match (s.p.eat('('), parameters) {
        (false, []) => return Ok(values),
        (false, _) => return Err(syntax_error(format!("{cursor} has arguments"))),
        (true, []) => return Err(syntax_error(format!("{cursor} has no arguments"))),
        (true, _) => {}
    }
    for mut parameter in parameters {
        if !values.is_empty() && !s.p.eat(',') {
            return Err(syntax_error(format!("not enough arguments for {cursor}")));
        }
        if matches!(s.p.peek_nth(1), TokenKind::ColonEquals | TokenKind::Arrow) {
            let name = s.p.col_label()?;
            s.p.advance();
            let named = parameters.iter().find(|parameter| s.variables[**parameter].name == name);
            parameter = named.ok_or_else(|| syntax_error(format!("{cursor} has no argument named \"{name}\"")))?;
        }
        if values.iter().any(|(other, _)| other == parameter) {
            let name = &s.variables[*parameter].name;
            return Err(syntax_error(format!("value for parameter \"{name}\" of {cursor} specified more than once")));
        }
        values.push((*parameter, embedded::expression(s, &[",", ")"])?));
    }
    if s.p.eat(')') { Ok(values) } else { Err(syntax_error(format!("too many arguments for {cursor}"))) }
}

/// Parses FETCH if `has_targets` is true, and otherwise MOVE.
pub(super) fn fetch(s: &mut State<'_>, has_targets: bool) -> Result<StatementKind> {
    let (direction, is_single) = direction(s)?;
    s.choose([("from", ()), ("in", ())]);
    let variable = variable(s)?;
    let mut targets = Vec::new();
    if has_targets {
        s.p.expect_word("into")?;
        targets = s.targets()?;
        if !is_single {
            return Err(Error::unsupported("FETCH statement cannot return multiple rows"));
        }
    }
    Ok(StatementKind::Fetch(Fetch { variable, direction, targets }))
}

/// Returns the direction, and true if it covers a single row.
fn direction(s: &mut State<'_>) -> Result<(Direction, bool)> {
    use FetchDirection::{Absolute, Backward, BackwardAll, Forward, ForwardAll, Relative};
    type Counted = fn(i32) -> FetchDirection;
    let fixed = [("next", Forward(1)), ("prior", Backward(1)), ("first", Absolute(1)), ("last", Absolute(-1))];
    if let Some(direction) = s.choose(fixed) {
        return Ok((Direction::Fixed(direction), true));
    }
    if let Some(counted) = s.choose::<Counted>([("absolute", Absolute as Counted), ("relative", Relative)]) {
        return Ok((Direction::Counted(counted, embedded::expression(s, &["from", "in"])?), true));
    }
    let is_backward = s.choose([("forward", false), ("backward", true)]);
    let (counted, all): (Counted, _) =
        if is_backward == Some(true) { (Backward, BackwardAll) } else { (Forward, ForwardAll) };
    let at_cursor = is_backward.is_none() && (s.peek_variable().is_some() || s.p.at_nth(1, '.'));
    Ok(if at_cursor || s.p.at_word("from") || s.p.at_word("in") {
        (Direction::Fixed(counted(1)), true)
    } else if s.p.eat_word("all") {
        (Direction::Fixed(all), false)
    } else {
        (Direction::Counted(counted, embedded::expression(s, &["from", "in"])?), false)
    })
}
