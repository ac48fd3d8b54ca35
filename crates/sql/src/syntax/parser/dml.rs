//! INSERT, UPDATE, DELETE and MERGE.
//!
//! Invariant: a statement takes one level of the tree, as a query does.

use super::expr::{expr, function_expr_windowless};
use super::names::{any_name, qualified_name};
use super::with::with_clause;
use super::{Parser, clauses, from, primary, query, select, statement};
use crate::syntax::Keyword as K;
use crate::syntax::tree::{
    Assignment, ConflictAction, ConflictTarget, Delete, Dml, Expr, ExprKind, IndexElement, Insert, Merge, MergeAction,
    MergeClause, MergeMatch, OnConflict, Overriding, RowAliases, RowFilter, TableReference, Target, TargetColumn,
    TargetTable, Update, With,
};
use atoll_model::Result;

/// Returns true at the first token of a query, INSERT, UPDATE, DELETE or MERGE.
pub(in crate::syntax) fn starts_dml(p: &Parser) -> bool {
    p.at('(')
        || matches!(
            p.keyword(),
            Some(K::Select | K::Values | K::Table | K::With | K::Insert | K::Update | K::Delete | K::Merge)
        )
}

/// Parses a query, INSERT, UPDATE, DELETE or MERGE.
pub(in crate::syntax) fn dml(p: &mut Parser) -> Result<Dml> {
    p.nested(|p| {
        let with = with_clause(p)?;
        let rule: fn(&mut Parser, Option<With>) -> Result<Dml> = match p.keyword() {
            Some(K::Insert) => insert,
            Some(K::Update) => update,
            Some(K::Delete) => delete,
            Some(K::Merge) => merge,
            _ => return query::after_with(p, with).map(Dml::Query),
        };
        rule(p, with.map(|clause| clause.with))
    })
}

fn insert(p: &mut Parser, with: Option<With>) -> Result<Dml> {
    p.expect(K::Insert)?;
    if !p.eat(K::Into) && !p.is_lenient() {
        return Err(p.unexpected());
    }
    let table = TableReference { name: qualified_name(p)?, only: false };
    let target = TargetTable { table, alias: p.optional(K::As, Parser::col_id)? };
    let (columns, overriding, source) = if p.eat_phrase(&[K::Default, K::Values])? {
        (Vec::new(), None, None)
    } else {
        let has_columns = p.at('(') && !p.at_subquery() && !p.at_nth(1, '(');
        let columns = if has_columns { p.parenthesized_list(target_column)? } else { Vec::new() };
        (columns, overriding(p)?, Some(query::query(p)?))
    };
    let on_conflict = on_conflict(p)?;
    let (row_aliases, returning) = returning(p)?;
    Ok(Dml::Insert(Box::new(Insert { with, target, columns, overriding, source, on_conflict, row_aliases, returning })))
}

fn overriding(p: &mut Parser) -> Result<Option<Overriding>> {
    p.optional(K::Overriding, |p| {
        if p.eat_phrase(&[K::User, K::Value])? {
            return Ok(Overriding::UserValue);
        }
        p.expect_all(&[K::System, K::Value])?;
        Ok(Overriding::SystemValue)
    })
}

fn on_conflict(p: &mut Parser) -> Result<Option<OnConflict>> {
    let position = p.position();
    if !p.eat_phrase(&[K::On, K::Conflict])? {
        return Ok(None);
    }
    let target = if p.at('(') {
        let elements = p.parenthesized_list(index_element)?;
        Some(ConflictTarget::Index { elements, filter: p.optional(K::Where, expr)? })
    } else if p.eat_phrase(&[K::On, K::Constraint])? {
        Some(ConflictTarget::Constraint(p.col_id()?))
    } else {
        None
    };
    p.expect(K::Do)?;
    let action = if p.eat(K::Nothing) {
        ConflictAction::Nothing
    } else {
        p.expect(K::Update)?;
        ConflictAction::Update { assignments: assignments(p)?, filter: p.optional(K::Where, expr)? }
    };
    Ok(Some(OnConflict { target, action, position }))
}

/// Parses a column, a function call or an expression in parentheses, with its collation and operator class.
pub(super) fn partition_key(p: &mut Parser) -> Result<IndexElement> {
    let position = p.position();
    let expr = if p.at('(') {
        p.parenthesized(expr)?
    } else if p.at_nth(1, '.') || from::at_function(p) {
        function_expr_windowless(p)?
    } else {
        Expr { kind: ExprKind::Column(vec![p.col_id()?]), position }
    };
    let collation = p.optional(K::Collate, any_name)?;
    let operator_class = if p.at_col_id() { Some(any_name(p)?) } else { None };
    Ok(IndexElement { expr, collation, operator_class, options: Vec::new(), descending: None, nulls_first: None })
}

/// Parses a key of an index, which is a [`partition_key`] with options and an order.
pub(in crate::syntax) fn index_element(p: &mut Parser) -> Result<IndexElement> {
    let key = partition_key(p)?;
    let options = if key.operator_class.is_some() && p.at('(') { statement::storage_options(p)? } else { Vec::new() };
    let descending = clauses::descending(p);
    Ok(IndexElement { options, descending, nulls_first: clauses::nulls_first(p), ..key })
}

fn update(p: &mut Parser, with: Option<With>) -> Result<Dml> {
    p.expect(K::Update)?;
    let target = target_table(p)?;
    let assignments = assignments(p)?;
    let from = from::optional_list(p, K::From)?;
    let filter = p.optional(K::Where, row_filter)?;
    let (row_aliases, returning) = returning(p)?;
    Ok(Dml::Update(Box::new(Update { with, target, assignments, from, filter, row_aliases, returning })))
}

fn delete(p: &mut Parser, with: Option<With>) -> Result<Dml> {
    p.expect_all(&[K::Delete, K::From])?;
    let target = target_table(p)?;
    let using = from::optional_list(p, K::Using)?;
    let filter = p.optional(K::Where, row_filter)?;
    let (row_aliases, returning) = returning(p)?;
    Ok(Dml::Delete(Box::new(Delete { with, target, using, filter, row_aliases, returning })))
}

fn merge(p: &mut Parser, with: Option<With>) -> Result<Dml> {
    p.expect_all(&[K::Merge, K::Into])?;
    let target = target_table(p)?;
    p.expect(K::Using)?;
    let source = from::item(p)?;
    p.expect(K::On)?;
    let condition = expr(p)?;
    let mut clauses = vec![merge_clause(p)?];
    while p.at(K::When) {
        clauses.push(merge_clause(p)?);
    }
    let (row_aliases, returning) = returning(p)?;
    Ok(Dml::Merge(Box::new(Merge { with, target, source, condition, clauses, row_aliases, returning })))
}

fn merge_clause(p: &mut Parser) -> Result<MergeClause> {
    p.expect(K::When)?;
    let matched = !p.eat(K::Not);
    p.expect(K::Matched)?;
    let when = if matched {
        MergeMatch::Matched
    } else {
        let sides = [("BY SOURCE", MergeMatch::OnlyTarget), ("BY TARGET", MergeMatch::OnlySource)];
        statement::words::choose(p, sides)?.unwrap_or(MergeMatch::OnlySource)
    };
    let condition = p.optional(K::And, expr)?;
    p.expect(K::Then)?;
    let action = if p.eat_phrase(&[K::Do, K::Nothing])? {
        MergeAction::Nothing
    } else if when == MergeMatch::OnlySource {
        merge_insert(p)?
    } else if p.eat(K::Delete) {
        MergeAction::Delete
    } else {
        p.expect(K::Update)?;
        MergeAction::Update(assignments(p)?)
    };
    Ok(MergeClause { when, condition, action })
}

fn merge_insert(p: &mut Parser) -> Result<MergeAction> {
    p.expect(K::Insert)?;
    if p.eat_phrase(&[K::Default, K::Values])? {
        return Ok(MergeAction::Insert { columns: Vec::new(), overriding: None, values: Vec::new() });
    }
    let columns = if p.at('(') { p.parenthesized_list(target_column)? } else { Vec::new() };
    let overriding = overriding(p)?;
    p.expect(K::Values)?;
    Ok(MergeAction::Insert { columns, overriding, values: p.parenthesized_list(expr)? })
}

/// Parses the table of UPDATE, DELETE or MERGE. SET is an alias only after AS.
fn target_table(p: &mut Parser) -> Result<TargetTable> {
    let table = from::table_reference(p)?;
    let has_alias = p.eat(K::As) || (p.at_col_id() && !p.at(K::Set));
    Ok(TargetTable { table, alias: if has_alias { Some(p.col_id()?) } else { None } })
}

fn target_column(p: &mut Parser) -> Result<TargetColumn> {
    Ok(TargetColumn { name: p.identifier()?, path: primary::checked_path(p)? })
}

/// Parses SET and its list.
fn assignments(p: &mut Parser) -> Result<Vec<Assignment>> {
    p.expect(K::Set)?;
    p.comma_list(|p| {
        if p.at('(') {
            Ok(Assignment::Multiple(p.parenthesized_list(target_column)?, assigned_value(p)?))
        } else {
            Ok(Assignment::Single(target_column(p)?, assigned_value(p)?))
        }
    })
}

fn assigned_value(p: &mut Parser) -> Result<Expr> {
    p.expect('=')?;
    expr(p)
}

fn row_filter(p: &mut Parser) -> Result<RowFilter> {
    if p.eat_all(&[K::Current, K::Of]) {
        p.col_id().map(RowFilter::CurrentOf)
    } else {
        expr(p).map(RowFilter::Condition)
    }
}

fn returning(p: &mut Parser) -> Result<(RowAliases, Vec<Target>)> {
    let mut aliases = RowAliases::default();
    if !p.eat(K::Returning) {
        return Ok((aliases, Vec::new()));
    }
    if p.at_nth(1, '(') && p.eat(K::With) {
        p.parenthesized_list(|p| {
            let alias = match p.keyword() {
                Some(K::Old) if aliases.old.is_none() => &mut aliases.old,
                Some(K::New) if aliases.new.is_none() => &mut aliases.new,
                _ => return Err(p.unexpected()),
            };
            p.advance();
            p.expect(K::As)?;
            *alias = Some(p.col_id()?);
            Ok(())
        })?;
    }
    Ok((aliases, p.comma_list(select::target)?))
}
