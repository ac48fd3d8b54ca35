//! Syntax beyond PostgreSQL 15's that programs and stored definitions rely on.
//!
//! Invariant: except for [`interval`], these rules apply only in [`Grammar::Lenient`], which is tried after
//! PostgreSQL's grammar has rejected a text. They produce ordinary trees, whose displayed form is standard.

use super::names::system_name;
use super::{Parser, constant, select, types};
use crate::syntax::Keyword as K;
use crate::syntax::lexer::TokenKind;
use crate::syntax::tree::{Expr, Literal};
use atoll_model::Result;
use smol_str::format_smolstr;

/// The syntax that a parser accepts, apart from Atoll's own statements.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::syntax) enum Grammar {
    Standard,
    Lenient,
}

const INTERVAL_UNITS: [&str; 9] =
    ["year", "month", "week", "day", "hour", "minute", "second", "millisecond", "microsecond"];

/// Returns true at a keyword that is accepted where a name is required, such as END, ORDER or USER. The exceptions
/// more likely follow a missing name or operand.
pub(super) fn at_name(p: &Parser) -> bool {
    p.is_lenient()
        && p.keyword().is_some_and(|keyword| {
            !matches!(keyword, K::Select | K::From | K::Where | K::As | K::On | K::And | K::Or | K::Not | K::Null)
        })
}

/// Returns true at a label without AS that PostgreSQL would reject, as in `SELECT a day, b`.
pub(super) fn at_bare_label(p: &Parser) -> bool {
    p.is_lenient() && p.at_col_id() && select::follows_target(p.peek_nth(1))
}

/// Consumes the parentheses of `current_timestamp()` and the like.
pub(super) fn skip_empty_parentheses(p: &mut Parser) {
    if p.is_lenient() && p.at('(') && p.at_nth(1, ')') {
        p.advance();
        p.advance();
    }
}

/// Parses `INTERVAL '3' DAYS` or `INTERVAL '3' WEEK`, if that is present. This applies in both grammars, because
/// PostgreSQL would read three seconds with a column label.
pub(super) fn interval(p: &mut Parser) -> Result<Option<Expr>> {
    if !p.at(K::Interval) || !p.at_nth(2, TokenKind::Word) || !p.at_numeric_string_nth(1) {
        return Ok(None);
    }
    let is_unit = |unit: &&str| p.at_word_nth(2, unit) || p.at_word_nth(2, &format!("{unit}s"));
    let Some(unit) = INTERVAL_UNITS.into_iter().find(is_unit) else { return Ok(None) };
    let position = p.position();
    p.advance();
    let text = format_smolstr!("{} {}", p.string()?, unit);
    p.advance();
    let operand = constant::implied(p, Literal::String(text), position)?;
    Ok(Some(constant::cast(operand, types::scalar_type(system_name("interval", position), Vec::new()))))
}
