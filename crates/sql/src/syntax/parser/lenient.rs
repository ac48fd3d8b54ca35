//! Syntax beyond PostgreSQL 15's that programs and stored definitions rely on.
//!
//! Invariant: except for [`interval`], these rules apply only in [`Grammar::Lenient`], which is tried after
//! PostgreSQL's grammar has rejected a text. Their trees are displayed in standard syntax, apart from QUALIFY and
//! UNION BY NAME.

use super::names::system_name;
use super::{Parser, call, constant, expr, from, select, special, types};
use crate::syntax::lexer::TokenKind;
use crate::syntax::tree::{
    Expr, ExprKind, FromItem, FunctionCall, Join, JoinCondition, JoinKind, Literal, QualifiedName, Query, Select,
};
use crate::syntax::{Keyword as K, build};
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

/// Returns true at a reserved word that is a table's alias without AS, because it cannot continue the statement.
pub(super) fn at_bare_alias(p: &Parser) -> bool {
    const CONTINUATIONS: [K; 11] = [
        K::Join,
        K::Inner,
        K::Left,
        K::Right,
        K::Full,
        K::Outer,
        K::Cross,
        K::Natural,
        K::Using,
        K::Tablesample,
        K::End,
    ];
    at_name(p) && !select::follows_target(p.peek()) && !CONTINUATIONS.into_iter().any(|keyword| p.at(keyword))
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

/// Consumes a word that only the lenient grammar has in this place.
pub(super) fn eat_word(p: &mut Parser, word: &str) -> bool {
    p.is_lenient() && p.eat_word(word)
}

/// Returns true at QUALIFY, which is therefore no alias.
pub(super) fn at_qualify(p: &Parser) -> bool {
    p.is_lenient() && p.at_word("qualify")
}

/// Parses `TRY_CAST(a AS t)` as `atoll.try_cast(CAST(a AS t))`, and `substr` like SUBSTRING.
pub(super) fn function(p: &mut Parser) -> Result<Option<Expr>> {
    let position = p.position();
    let is_call = p.at_nth(1, '(');
    let kind = if is_call && eat_word(p, "try_cast") {
        let cast = Expr { kind: p.nested(|p| p.parenthesized(|p| special::cast(p, position)))?, position };
        let name = QualifiedName { position, ..build::qualified_name("atoll", "try_cast") };
        ExprKind::Call(call::new_call(name, vec![call::positional(cast)]))
    } else if is_call && eat_word(p, "substr") {
        let mut kind = p.parenthesized(|p| special::substring(p, position))?;
        if let ExprKind::Call(call) = &mut kind {
            call.name.name = "substr".into();
        }
        kind
    } else {
        return Ok(None);
    };
    Ok(Some(Expr { kind, position }))
}

/// Parses RESPECT NULLS, or IGNORE NULLS, which selects another window function.
pub(super) fn null_treatment(p: &mut Parser, call: &mut FunctionCall) {
    if !p.at_nth(1, K::Nulls) || !p.at_nth(2, K::Over) {
        return;
    }
    if eat_word(p, "ignore") {
        call.name.qualifiers = vec!["atoll".into()];
        call.name.name = format_smolstr!("{}_ignoring_nulls", call.name.name);
        p.advance();
    } else if eat_word(p, "respect") {
        p.advance();
    }
}

pub(super) fn at_semijoin(p: &Parser) -> bool {
    p.is_lenient() && (p.at(K::Left) || p.at(K::Right)) && (p.at_word_nth(1, "semi") || p.at_word_nth(1, "anti"))
}

/// Parses `{LEFT | RIGHT} {SEMI | ANTI} JOIN` as a join with `LATERAL (SELECT WHERE [NOT] EXISTS (…))`.
pub(super) fn semijoin(p: &mut Parser, left: FromItem) -> Result<FromItem> {
    const ADDED_LEVELS: usize = 9;
    let keeps_left = p.at(K::Left);
    let is_anti = p.at_word_nth(1, "anti");
    p.advance();
    p.advance();
    p.expect(K::Join)?;
    let right = from::item(p)?;
    let (left, other) = if keeps_left { (left, right) } else { (right, left) };
    let exists = build::exists(matching_rows(p, other)?);
    (0..ADDED_LEVELS).try_for_each(|_| p.deepen())?;
    let test = Select { filter: Some(if is_anti { build::not(exists) } else { exists }), ..Select::default() };
    let right = FromItem::Subquery { query: Box::new(test.into()), alias: None, lateral: true };
    let join = Join { kind: JoinKind::Inner, left, right, condition: JoinCondition::Cross, alias: None };
    Ok(FromItem::Join(Box::new(join)))
}

/// Parses the condition of a semijoin, and returns the query for the rows of `right` that satisfy it.
fn matching_rows(p: &mut Parser, right: FromItem) -> Result<Query> {
    if p.eat(K::On) {
        return Ok(build::select([], right, Some(expr::expr(p)?)));
    }
    p.expect(K::Using)?;
    let columns = p.parenthesized_list(Parser::col_id)?;
    let key = Select { targets: build::targets(columns.iter().map(|name| build::column(name))), ..Select::default() };
    let left = FromItem::Subquery { query: Box::new(key.into()), alias: None, lateral: false };
    let condition = JoinCondition::Using { columns, alias: None };
    let join = Join { kind: JoinKind::Inner, left, right, condition, alias: None };
    Ok(build::select([], FromItem::Join(Box::new(join)), None))
}
