//! SELECT, from its keyword to its WINDOW clause.
//!
//! Invariant: a keyword after an item of the select list is a label only if PostgreSQL allows it without AS.

use super::expr::{Context, expr, expr_in};
use super::{Parser, from, lenient, names, window};
use crate::syntax::Keyword as K;
use crate::syntax::lexer::TokenKind;
use crate::syntax::tree::{
    Expr, ExprKind, FromItem, GroupItem, Identifier, Persistence, Select, SelectInto, Target, Window,
};
use atoll_model::Result;

pub(super) fn select(p: &mut Parser) -> Result<Box<Select>> {
    p.expect(K::Select)?;
    let mut select = Box::<Select>::default();
    if p.eat(K::Distinct) {
        select.distinct = Some(p.optional(K::On, |p| p.parenthesized_list(expr))?.unwrap_or_default());
    } else {
        p.eat(K::All);
    }
    if select.distinct.is_some() || !follows_target(p.peek()) {
        select.targets = p.comma_list(target)?;
    }
    select.into = p.optional(K::Into, into)?;
    select.from = from::optional_list(p, K::From)?;
    if !select.from.is_empty() {
        select.system_time = from::system_time(p)?;
    }
    select.filter = p.optional(K::Where, expr)?;
    if p.eat_phrase(&[K::Group, K::By])? {
        // In GROUP BY ALL without a list, ALL is read as a column.
        let is_bare = p.is_lenient() && follows_target(p.peek_nth(1));
        select.group_distinct = !is_bare && !p.eat(K::All) && p.eat(K::Distinct);
        select.group_by = p.comma_list(group_item)?;
    }
    select.having = p.optional(K::Having, expr)?;
    if p.eat(K::Window) {
        select.windows = p.comma_list(named_window)?;
    }
    select.qualify = lenient::eat_word(p, "qualify").then(|| expr(p)).transpose()?;
    Ok(select)
}

/// Parses `TABLE t` as `SELECT * FROM t`.
pub(super) fn table(p: &mut Parser) -> Result<Box<Select>> {
    let star = Expr { kind: ExprKind::Star(Vec::new()), position: p.position() };
    p.expect(K::Table)?;
    let table = p.nested(from::table_reference)?;
    Ok(Box::new(Select {
        targets: vec![Target { expr: star, alias: None }],
        from: vec![FromItem::Table { table, alias: None, sample: None }],
        ..Select::default()
    }))
}

/// Parses an item of a select list or of RETURNING.
pub(super) fn target(p: &mut Parser) -> Result<Target> {
    let position = p.position();
    if p.eat('*') {
        let expr = p.nested(|_| Ok(Expr { kind: ExprKind::Star(Vec::new()), position }))?;
        return Ok(Target { expr, alias: None });
    }
    let expr = expr_in(p, Context::Target)?;
    let has_alias =
        p.eat(K::As) || (p.at_col_label() && p.keyword().is_none_or(K::is_bare_label)) || lenient::at_bare_label(p);
    Ok(Target { expr, alias: if has_alias { Some(p.col_label()?) } else { None } })
}

/// Returns true for the tokens that can follow an item of a select list in some statement.
pub(super) fn follows_target(kind: TokenKind) -> bool {
    matches!(
        kind,
        TokenKind::End
            | TokenKind::Symbol(',' | ')' | ';')
            | TokenKind::Keyword(K::Into | K::From | K::Where | K::Group | K::Having | K::Window)
            | TokenKind::Keyword(K::Union | K::Intersect | K::Except)
            | TokenKind::Keyword(K::Order | K::Limit | K::Offset | K::Fetch | K::For)
            | TokenKind::Keyword(K::On | K::Returning | K::With | K::Create | K::Grant)
    )
}

fn into(p: &mut Parser) -> Result<SelectInto> {
    let has_scope =
        matches!(p.keyword(), Some(K::Local | K::Global)) && matches!(p.keyword_nth(1), Some(K::Temp | K::Temporary));
    if has_scope {
        p.advance();
    }
    // TEMP and UNLOGGED are the table's name if no name follows.
    let is_modifier = has_scope || p.at_nth(1, K::Table) || p.at_col_id_nth(1);
    let persistence = if is_modifier && (p.eat(K::Temp) || p.eat(K::Temporary)) {
        Persistence::Temporary
    } else if is_modifier && p.eat(K::Unlogged) {
        Persistence::Unlogged
    } else {
        Persistence::Permanent
    };
    p.eat(K::Table);
    Ok(SelectInto { table: names::qualified_name(p)?, persistence })
}

fn group_item(p: &mut Parser) -> Result<GroupItem> {
    match (p.peek(), p.peek_nth(1)) {
        (TokenKind::Symbol('('), TokenKind::Symbol(')')) => p.parenthesized(|_| Ok(GroupItem::Empty)),
        (TokenKind::Keyword(K::Rollup), TokenKind::Symbol('(')) => grouping_columns(p).map(GroupItem::Rollup),
        (TokenKind::Keyword(K::Cube), TokenKind::Symbol('(')) => grouping_columns(p).map(GroupItem::Cube),
        (TokenKind::Keyword(K::Grouping), TokenKind::Keyword(K::Sets)) => {
            p.expect_all(&[K::Grouping, K::Sets])?;
            p.nested(|p| p.parenthesized_list(group_item)).map(GroupItem::Sets)
        }
        _ => expr(p).map(GroupItem::Expr),
    }
}

/// Parses ROLLUP or CUBE with its list.
fn grouping_columns(p: &mut Parser) -> Result<Vec<Expr>> {
    p.advance();
    p.parenthesized_list(expr)
}

fn named_window(p: &mut Parser) -> Result<(Identifier, Window)> {
    let name = p.identifier()?;
    p.expect(K::As)?;
    Ok((name, window::window(p)?))
}
