//! The items of FROM: tables, subqueries, functions and joins.
//!
//! Invariant: joins associate to the left, except that a join's right operand extends up to its ON or USING.

use super::expr::{expr, function_expr_windowless};
use super::names::{any_name, function_name, optional_column_names, qualified_name};
use super::{Parser, lenient, query, types};
use crate::syntax::Keyword as K;
use crate::syntax::tree::{
    Alias, ColumnType, Expr, FromFunctions, FromItem, Join, JoinCondition, JoinKind, TableReference, TableSample,
};
use atoll_model::Result;

/// Parses `introducer item, …` if it is present.
pub(super) fn optional_list(p: &mut Parser, introducer: K) -> Result<Vec<FromItem>> {
    if p.eat(introducer) { p.comma_list(item) } else { Ok(Vec::new()) }
}

/// These words cannot begin an alias, because no alias is followed by SYSTEM.
const SYSTEM_TIME: [K; 4] = [K::As, K::Of, K::System, K::Time];

/// Parses `AS OF SYSTEM TIME expression` if it is present.
pub(super) fn system_time(p: &mut Parser) -> Result<Option<Box<Expr>>> {
    p.eat_all(&SYSTEM_TIME).then(|| expr(p).map(Box::new)).transpose()
}

/// Parses an item with all joins that follow it.
pub(super) fn item(p: &mut Parser) -> Result<FromItem> {
    p.nested(item_in_place)
}

fn item_in_place(p: &mut Parser) -> Result<FromItem> {
    let mut left = operand(p)?;
    while matches!(p.keyword(), Some(K::Join | K::Inner | K::Left | K::Right | K::Full | K::Cross | K::Natural)) {
        left = if lenient::at_semijoin(p) { lenient::semijoin(p, left)? } else { join(p, left)? };
    }
    Ok(left)
}

fn join(p: &mut Parser, left: FromItem) -> Result<FromItem> {
    p.deepen()?;
    let (kind, right, condition) = if p.eat_phrase(&[K::Cross, K::Join])? {
        (JoinKind::Inner, p.nested(operand)?, JoinCondition::Cross)
    } else if p.eat(K::Natural) {
        (join_kind(p)?, p.nested(operand)?, JoinCondition::Natural)
    } else {
        let kind = join_kind(p)?;
        let right = item(p)?;
        // In a chain of joins, the condition could belong to either.
        let is_cross = p.is_lenient()
            && kind == JoinKind::Inner
            && !matches!(right, FromItem::Join(_))
            && !p.at(K::On)
            && !p.at(K::Using);
        (kind, right, if is_cross { JoinCondition::Cross } else { join_condition(p)? })
    };
    Ok(FromItem::Join(Box::new(Join { kind, left, right, condition, alias: None })))
}

/// Parses the keywords up to and including JOIN.
fn join_kind(p: &mut Parser) -> Result<JoinKind> {
    let kind = match p.keyword() {
        Some(K::Left) => JoinKind::Left,
        Some(K::Right) => JoinKind::Right,
        Some(K::Full) => JoinKind::Full,
        _ => JoinKind::Inner,
    };
    if kind == JoinKind::Inner {
        p.eat(K::Inner);
    } else {
        p.advance();
        p.eat(K::Outer);
    }
    p.expect(K::Join)?;
    Ok(kind)
}

fn join_condition(p: &mut Parser) -> Result<JoinCondition> {
    if p.eat(K::On) {
        return expr(p).map(JoinCondition::On);
    }
    p.expect(K::Using)?;
    let columns = p.parenthesized_list(Parser::col_id)?;
    let alias = if p.at_all(&SYSTEM_TIME) { None } else { p.optional(K::As, Parser::col_id)? };
    Ok(JoinCondition::Using { columns, alias })
}

/// Parses an item that is not a join, or a join in parentheses.
fn operand(p: &mut Parser) -> Result<FromItem> {
    let lateral = p.eat(K::Lateral);
    if p.at_subquery() || (lateral && p.at('(')) {
        Ok(FromItem::Subquery { query: query::subquery(p)?, alias: alias(p)?, lateral })
    } else if p.at('(') {
        parenthesized_join(p)
    } else if p.at(K::Xmltable) && p.at_nth(1, '(') {
        Err(p.unsupported("XMLTABLE"))
    } else if lateral || p.at_all(&[K::Rows, K::From]) || (!p.at(K::Only) && at_function(p)) {
        functions(p, lateral)
    } else {
        let table = table_reference(p)?;
        Ok(FromItem::Table { table, alias: alias(p)?, sample: p.optional(K::Tablesample, sample)? })
    }
}

fn parenthesized_join(p: &mut Parser) -> Result<FromItem> {
    let mut join = p.parenthesized(|p| match item_in_place(p)? {
        FromItem::Join(join) if join.alias.is_none() => Ok(join),
        _ => Err(p.unexpected()),
    })?;
    join.alias = alias(p)?;
    Ok(FromItem::Join(join))
}

/// Returns true if the next tokens can be a function call but not the name of a table or column.
pub(super) fn at_function(p: &Parser) -> bool {
    let mut distance = 1;
    while p.at_nth(distance, '.') {
        distance += 2;
    }
    p.at_nth(distance, '(') || !(p.at_col_id() || lenient::at_name(p))
}

/// Parses `name`, `name *`, `ONLY name` or `ONLY (name)`.
pub(in crate::syntax) fn table_reference(p: &mut Parser) -> Result<TableReference> {
    let only = p.eat(K::Only);
    let name = if only && p.at('(') { p.parenthesized(qualified_name)? } else { qualified_name(p)? };
    if !only {
        p.eat('*');
    }
    Ok(TableReference { name, only })
}

fn alias(p: &mut Parser) -> Result<Option<Alias>> {
    if p.at_all(&SYSTEM_TIME) || lenient::at_qualify(p) || !(p.eat(K::As) || p.at_col_id() || lenient::at_bare_alias(p))
    {
        return Ok(None);
    }
    Ok(Some(Alias { name: p.col_id()?, columns: optional_column_names(p)? }))
}

fn sample(p: &mut Parser) -> Result<Box<TableSample>> {
    Ok(Box::new(TableSample {
        method: function_name(p)?,
        arguments: p.parenthesized_list(expr)?,
        repeatable: p.optional(K::Repeatable, |p| p.parenthesized(expr))?,
    }))
}

fn functions(p: &mut Parser, lateral: bool) -> Result<FromItem> {
    let rows_from = p.eat_all(&[K::Rows, K::From]);
    let calls = if rows_from {
        p.parenthesized_list(rows_from_call)?
    } else {
        vec![(function_expr_windowless(p)?, Vec::new())]
    };
    let ordinality = p.at_keyword_pair() && p.eat_phrase(&[K::With, K::Ordinality])?;
    let (alias, column_types) = function_alias(p)?;
    Ok(FromItem::Functions(Box::new(FromFunctions { calls, rows_from, lateral, ordinality, alias, column_types })))
}

fn rows_from_call(p: &mut Parser) -> Result<(Expr, Vec<ColumnType>)> {
    let call = function_expr_windowless(p)?;
    Ok((call, p.optional(K::As, column_types)?.unwrap_or_default()))
}

/// Parses the alias of a function, whose columns can have types.
fn function_alias(p: &mut Parser) -> Result<(Option<Alias>, Vec<ColumnType>)> {
    if p.at_all(&SYSTEM_TIME) || !(p.eat(K::As) || p.at_col_id()) {
        return Ok((None, Vec::new()));
    }
    if p.at('(') {
        return Ok((None, column_types(p)?));
    }
    let name = p.col_id()?;
    if p.at('(') && !p.at_nth(2, ',') && !p.at_nth(2, ')') {
        return Ok((Some(Alias { name, columns: Vec::new() }), column_types(p)?));
    }
    Ok((Some(Alias { name, columns: optional_column_names(p)? }), Vec::new()))
}

/// Parses a column of a function's result, or an attribute of a composite type.
pub(super) fn column_type(p: &mut Parser) -> Result<ColumnType> {
    Ok(ColumnType { name: p.identifier()?, ty: types::type_name(p)?, collation: p.optional(K::Collate, any_name)? })
}

fn column_types(p: &mut Parser) -> Result<Vec<ColumnType>> {
    p.parenthesized_list(column_type)
}
