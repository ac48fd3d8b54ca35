//! The layout of queries.
//!
//! Invariant: a query leaves the page's indentation unchanged.

use super::{Page, QUERY_INDENT, expr};
use crate::stack::grow;
use crate::syntax::deparse::{Commas, Names, Quoted};
use crate::syntax::tree::{
    Alias, CommonTable, Dml, Expr, ExprKind, FromFunctions, FromItem, GroupItem, Join, JoinCondition, JoinKind, Name,
    Query, QueryBody, Select,
};

pub(super) fn write(p: &mut Page, query: &Query) {
    // A view has no locking clause, and the plain form handles its interaction with FETCH.
    if !query.locking.is_empty() {
        return p.show(format_args!(" {query}"));
    }
    let indent = p.indent;
    if let Some(with) = &query.with {
        p.indent += QUERY_INDENT;
        p.put(if with.recursive { " WITH RECURSIVE " } else { " WITH " });
        grow(|| p.list(&with.tables, ", ", common_table));
        p.indent = indent;
        p.line("");
    }
    grow(|| body(p, &query.body));
    list_clause(p, "  ORDER BY ", &query.order_by, expr::sort_key);
    list_clause(p, " OFFSET ", query.offset.as_slice(), expr::write);
    list_clause(p, if query.with_ties { " FETCH FIRST (" } else { " LIMIT " }, query.limit.as_slice(), expr::write);
    p.put_if(query.with_ties, ") ROWS WITH TIES");
    p.indent = indent;
}

fn list_clause<T>(p: &mut Page, keywords: &str, items: &[T], write: impl Fn(&mut Page, &T)) {
    if !items.is_empty() {
        p.clause(keywords);
        p.list(items, ", ", write);
    }
}

/// Writes a list in which each item but the first starts a line.
fn lines<T>(p: &mut Page, items: &[T], write: impl Fn(&mut Page, &T)) {
    for (index, item) in items.iter().enumerate() {
        if index > 0 {
            p.put(",");
            p.clause("    ");
        }
        write(p, item);
    }
}

fn name_with_columns(p: &mut Page, name: &str, columns: &[Name]) {
    p.show(Quoted(name));
    p.parentheses(!columns.is_empty(), |p| p.show(Names(columns)));
}

fn common_table(p: &mut Page, table: &CommonTable) {
    name_with_columns(p, &table.name.name, &table.columns);
    p.put(match table.materialized {
        Some(true) => " AS MATERIALIZED (",
        Some(false) => " AS NOT MATERIALIZED (",
        None => " AS (",
    });
    p.line("");
    match &table.statement {
        Dml::Query(query) => write(p, query),
        change => p.show(change),
    }
    p.line(")");
    table.search.iter().for_each(|search| p.show(format_args!(" {search}")));
    table.cycle.iter().for_each(|cycle| p.show(format_args!(" {cycle}")));
}

fn body(p: &mut Page, body: &QueryBody) {
    match body {
        QueryBody::Select(clauses) => select(p, clauses),
        QueryBody::Values(rows) => {
            p.indent += QUERY_INDENT;
            p.put(" VALUES ");
            p.list(rows, ", ", |p, row| p.parentheses(true, |p| p.list(row, ",", expr::write)));
        }
        QueryBody::SetOperation { operator, all, by_name, left, right } => {
            let continues = matches!(
                &left.body,
                QueryBody::SetOperation { operator: first, all: first_all, .. } if (first, first_all) == (operator, all)
            );
            set_operand(p, left, continues);
            p.line(&operator.to_string());
            p.put_if(*all, " ALL");
            p.put_if(*by_name, " BY NAME");
            p.line("");
            set_operand(p, right, false);
        }
    }
}

fn set_operand(p: &mut Page, query: &Query, continues: bool) {
    let is_nested = !continues && matches!(query.body, QueryBody::SetOperation { .. });
    p.parentheses(is_nested || crate::syntax::deparse::query::has_clauses(query), |p| write(p, query));
}

fn select(p: &mut Page, select: &Select) {
    p.indent += QUERY_INDENT;
    p.put(" SELECT");
    match &select.distinct {
        Some(keys) if keys.is_empty() => p.put(" DISTINCT"),
        Some(keys) => expr::function(p, " DISTINCT ON ", keys),
        None => {}
    }
    p.put_if(!select.targets.is_empty(), " ");
    lines(p, &select.targets, |p, target| {
        expr::write(p, &target.expr);
        target.alias.iter().for_each(|alias| p.show(format_args!(" AS {}", Quoted(alias))));
    });
    if !select.from.is_empty() {
        p.clause("   FROM ");
        lines(p, &select.from, source);
    }
    if let Some(time) = &select.system_time {
        p.clause("     AS OF SYSTEM TIME ");
        expr::write(p, time);
    }
    list_clause(p, "  WHERE ", select.filter.as_slice(), expr::write);
    list_clause(p, if select.group_distinct { "  GROUP BY DISTINCT " } else { "  GROUP BY " }, &select.group_by, group);
    list_clause(p, " HAVING ", select.having.as_slice(), expr::write);
    list_clause(p, "  WINDOW ", &select.windows, |p, (name, window)| {
        p.show(format_args!("{name} AS "));
        expr::window(p, window);
    });
    list_clause(p, " QUALIFY ", select.qualify.as_slice(), expr::write);
}

fn group(p: &mut Page, item: &GroupItem) {
    match item {
        GroupItem::Expr(key) => expr::key(p, key),
        sets => p.show(sets),
    }
}

fn source(p: &mut Page, item: &FromItem) {
    match item {
        FromItem::Table { table, alias: name, sample } => {
            p.show(table);
            alias(p, name.as_ref());
            sample.iter().for_each(|sample| p.show(format_args!(" TABLESAMPLE {sample}")));
        }
        FromItem::Subquery { query, alias: name, lateral } => {
            expr::subquery(p, if *lateral { "LATERAL " } else { "" }, query);
            alias(p, name.as_ref());
        }
        FromItem::Functions(item) => functions(p, item),
        FromItem::Join(item) => {
            p.parentheses(!p.pretty || item.alias.is_some(), |p| grow(|| join(p, item)));
            alias(p, item.alias.as_ref());
        }
    }
}

fn alias(p: &mut Page, alias: Option<&Alias>) {
    if let Some(Alias { name, columns }) = alias {
        p.put(" ");
        name_with_columns(p, name, columns);
    }
}

fn functions(p: &mut Page, item: &FromFunctions) {
    match item.calls.as_slice() {
        [(call @ Expr { kind: ExprKind::Call(_), .. }, _)] if !item.rows_from && item.alias.is_some() => {
            p.put_if(item.lateral, "LATERAL ");
            expr::write(p, call);
            p.put_if(item.ordinality, " WITH ORDINALITY");
            alias(p, item.alias.as_ref());
            p.parentheses(!item.column_types.is_empty(), |p| p.show(Commas(&item.column_types)));
        }
        _ => p.show(item),
    }
}

fn join(p: &mut Page, join: &Join) {
    source(p, &join.left);
    p.clause("     ");
    p.put_if(matches!(join.condition, JoinCondition::Cross), "CROSS ");
    p.put_if(matches!(join.condition, JoinCondition::Natural), "NATURAL ");
    p.put(match join.kind {
        JoinKind::Inner => "JOIN ",
        JoinKind::Left => "LEFT JOIN ",
        JoinKind::Right => "RIGHT JOIN ",
        JoinKind::Full => "FULL JOIN ",
    });
    let is_nested = matches!(&join.right, FromItem::Join(right) if right.alias.is_none());
    p.parentheses(p.pretty && is_nested, |p| source(p, &join.right));
    match &join.condition {
        JoinCondition::Cross | JoinCondition::Natural => {}
        JoinCondition::On(condition) => {
            p.put(" ON ");
            p.parentheses(!p.pretty, |p| expr::write(p, condition));
        }
        JoinCondition::Using { columns, alias } => {
            p.show(format_args!(" USING ({})", Names(columns)));
            alias.iter().for_each(|alias| p.show(format_args!(" AS {}", Quoted(alias))));
        }
    }
}
