//! The layout of expressions.
//!
//! Invariant: an operation is in parentheses unless the page is pretty. There, its parent adds them where needed.

use super::{Page, query};
use crate::stack::grow;
use crate::syntax::deparse::expr::needs_operator_keyword;
use crate::syntax::deparse::special::{is_field_word, is_plain};
use crate::syntax::deparse::{OperatorName, Quoted};
use crate::syntax::tree::{
    Expr, ExprKind as K, FunctionCall, Literal, Over, PathStep, QuantifiedSource, Query, SortDirection, SortKey, Window,
};

pub(super) fn write(p: &mut Page, expr: &Expr) {
    grow(|| p.parentheses(!p.pretty && is_operation(expr), |p| write_bare(p, expr)));
}

fn is_operation(expr: &Expr) -> bool {
    match &expr.kind {
        K::Operator { .. } | K::And(_) | K::Or(_) | K::Not(_) | K::Is { .. } | K::Distinct { .. } => true,
        K::Between { .. } | K::InList { .. } | K::Like { .. } | K::Collate { .. } => true,
        K::Quantified { right, .. } => matches!(right, QuantifiedSource::Array(_)),
        K::Literal(Literal::Integer(value)) => *value < 0,
        K::Literal(Literal::Number(text)) => text.starts_with('-'),
        _ => false,
    }
}

/// Returns the precedence of an arithmetic operator.
fn arithmetic_level(expr: &Expr) -> Option<u8> {
    let K::Operator { name, left: Some(_), .. } = &expr.kind else { return None };
    match (name.qualifiers.len(), name.name.as_str()) {
        (0, "+" | "-") => Some(0),
        (0, "*" | "/" | "%") => Some(1),
        _ => None,
    }
}

fn operand(p: &mut Page, parent: &Expr, child: &Expr, is_left: bool) {
    let binds_tighter = match (&parent.kind, &child.kind) {
        (K::And(_) | K::Or(_) | K::Not(_), K::Operator { .. } | K::Is { .. } | K::Distinct { .. })
        | (K::And(_) | K::Or(_), K::Not(_) | K::And(_))
        | (K::Or(_), K::Or(_)) => true,
        _ => arithmetic_level(parent)
            .zip(arithmetic_level(child))
            .is_some_and(|(outer, inner)| inner > outer || (inner == outer && is_left)),
    };
    p.parentheses(p.pretty && is_operation(child) && !binds_tighter, |p| write(p, child));
}

fn write_bare(p: &mut Page, expr: &Expr) {
    let not = |negated: &bool| if *negated { "NOT " } else { "" };
    match &expr.kind {
        K::Operator { name, left: None, right } if needs_operator_keyword(name, right) => {
            p.show(format_args!("OPERATOR({}) ", name.name));
            operand(p, expr, right, false);
        }
        K::Operator { name, left, right } => {
            if let Some(left) = left {
                operand(p, expr, left, true);
                p.put(" ");
            }
            p.show(format_args!("{} ", OperatorName(name)));
            operand(p, expr, right, false);
        }
        K::And(operands) => p.list(operands, " AND ", |p, child| operand(p, expr, child, true)),
        K::Or(operands) => p.list(operands, " OR ", |p, child| operand(p, expr, child, true)),
        K::Not(child) => {
            p.put("NOT ");
            operand(p, expr, child, false);
        }
        K::Is { operand: child, test, negated } => {
            operand(p, expr, child, true);
            p.show(format_args!(" IS {}{test}", not(negated)));
        }
        K::Distinct { left, right, negated } => {
            operand(p, expr, left, true);
            p.show(format_args!(" IS {}DISTINCT FROM ", not(negated)));
            operand(p, expr, right, false);
        }
        K::Quantified { left, operator, all, right } => p.parentheses(!is_operation(expr), |p| {
            operand(p, expr, left, true);
            let infix = format!(" {} {} ", OperatorName(operator), if *all { "ALL" } else { "ANY" });
            match right {
                QuantifiedSource::Array(array) => function(p, &infix, &[&**array]),
                QuantifiedSource::Subquery(rows) => subquery(p, if infix == " = ANY " { " IN " } else { &infix }, rows),
            }
        }),
        K::Collate { operand: child, collation } => {
            operand(p, expr, child, true);
            p.show(format_args!(" COLLATE {collation}"));
        }
        K::Cast { operand: child, target } => {
            let is_constant = matches!(child.kind, K::Literal(Literal::String(_) | Literal::Null))
                || matches!(&child.kind, K::Array(elements) if elements.is_empty());
            p.parentheses(!p.pretty && !is_constant, |p| operand(p, expr, child, true));
            p.show(format_args!("::{target}"));
        }
        K::Indirection { base, path } => indirection(p, base, path),
        K::Exists(rows) => p.parentheses(true, |p| subquery(p, "EXISTS ", rows)),
        K::Subquery(rows) => subquery(p, "", rows),
        K::ArraySubquery(rows) => subquery(p, "ARRAY", rows),
        K::Array(elements) => {
            p.put("ARRAY[");
            p.list(elements, ", ", write);
            p.put("]");
        }
        K::Row { fields, explicit } => function(p, if *explicit { "ROW" } else { "" }, fields),
        K::Case { operand, branches, otherwise } => case(p, operand.as_deref(), branches, otherwise.as_deref()),
        K::Coalesce(arguments) => function(p, "COALESCE", arguments),
        K::Greatest(arguments) => function(p, "GREATEST", arguments),
        K::Least(arguments) => function(p, "LEAST", arguments),
        K::Grouping(arguments) => function(p, "GROUPING", arguments),
        K::NullIf(left, right) => function(p, "NULLIF", &[&**left, &**right]),
        K::Call(syntax) if syntax.json.is_some() => p.show(expr),
        K::Call(syntax) => special_call(p, syntax).unwrap_or_else(|| call(p, syntax)),
        K::Between { .. } | K::InList { .. } | K::Like { .. } | K::Literal(_) | K::Parameter(_) => p.show(expr),
        K::Column(_) if p.is_domain_check => p.put("VALUE"),
        K::Column(_) | K::Star(_) | K::SessionValue(..) | K::Default => p.show(expr),
    }
}

pub(super) fn function<E: std::borrow::Borrow<Expr>>(p: &mut Page, name: &str, arguments: &[E]) {
    p.put(name);
    p.parentheses(true, |p| p.list(arguments, ", ", |p, argument| write(p, E::borrow(argument))));
}

pub(super) fn subquery(p: &mut Page, prefix: &str, rows: &Query) {
    p.put(prefix);
    p.parentheses(true, |p| query::write(p, rows));
}

fn indirection(p: &mut Page, base: &Expr, path: &[PathStep]) {
    let is_subscript = matches!(path.first(), Some(PathStep::Index(_) | PathStep::Slice(..)));
    p.parentheses(!(is_subscript && matches!(base.kind, K::Column(_))), |p| write(p, base));
    for step in path {
        if let PathStep::Index(index) = step {
            p.put("[");
            write(p, index);
            p.put("]");
        } else {
            p.show(step);
        }
    }
}

fn case(p: &mut Page, operand: Option<&Expr>, branches: &[(Expr, Expr)], otherwise: Option<&Expr>) {
    p.line("CASE ");
    p.indent += 4;
    operand.into_iter().for_each(|operand| write(p, operand));
    for (condition, result) in branches {
        p.line("WHEN ");
        write(p, condition);
        p.put(" THEN ");
        write(p, result);
    }
    if let Some(result) = otherwise {
        p.line("ELSE ");
        write(p, result);
    }
    p.indent -= 4;
    p.line("END");
}

/// Writes a call in the syntax that the parser translated into it. Returns `None` if there is no such syntax.
fn special_call(p: &mut Page, call: &FunctionCall) -> Option<()> {
    if !matches!(call.name.qualifiers.as_slice(), [schema] if schema == "pg_catalog") || !is_plain(call) {
        return None;
    }
    // A digit stands for the argument with that index.
    let template = match (call.name.name.as_str(), call.arguments.len()) {
        ("extract", 2) => match &call.arguments[0].value.kind {
            K::Literal(Literal::String(field)) if is_field_word(field) => &format!("EXTRACT({field} FROM 1)")[..],
            _ => return None,
        },
        ("timezone", 2) => "(1 AT TIME ZONE 0)",
        ("overlaps", 4) => "((0, 1) OVERLAPS (2, 3))",
        ("overlay", 3) => "OVERLAY(0 PLACING 1 FROM 2)",
        ("overlay", 4) => "OVERLAY(0 PLACING 1 FROM 2 FOR 3)",
        ("position", 2) => "POSITION((1) IN (0))",
        ("substring", 2) => "SUBSTRING(0 FROM 1)",
        ("substring", 3) => "SUBSTRING(0 FROM 1 FOR 2)",
        ("btrim", 1) => "TRIM(BOTH FROM 0)",
        ("btrim", 2) => "TRIM(BOTH 1 FROM 0)",
        ("ltrim", 1) => "TRIM(LEADING FROM 0)",
        ("ltrim", 2) => "TRIM(LEADING 1 FROM 0)",
        ("rtrim", 1) => "TRIM(TRAILING FROM 0)",
        ("rtrim", 2) => "TRIM(TRAILING 1 FROM 0)",
        _ => return None,
    };
    let is_infix = call.name.name == "timezone";
    for symbol in template.chars() {
        match symbol.to_digit(10).map(|index| &call.arguments[index as usize].value) {
            Some(argument) => p.parentheses(is_infix && p.pretty && is_operation(argument), |p| write(p, argument)),
            None => p.text.push(symbol),
        }
    }
    Some(())
}

fn call(p: &mut Page, call: &FunctionCall) {
    match (call.name.qualifiers.len(), call.name.name.as_str()) {
        (0, name @ ("cube" | "rollup" | "operator")) => p.show(format_args!("\"{name}\"(")),
        _ => p.show(format_args!("{}(", call.name)),
    }
    p.put_if(call.star, "*");
    p.put_if(call.distinct, "DISTINCT ");
    for (number, argument) in (1..).zip(&call.arguments) {
        p.put_if(number > 1, ", ");
        p.put_if(call.variadic && number == call.arguments.len(), "VARIADIC ");
        argument.name.iter().for_each(|name| p.show(format_args!("{} => ", Quoted(name))));
        write(p, &argument.value);
    }
    p.put_if(!call.order_by.is_empty(), if call.within_group { ") WITHIN GROUP (ORDER BY " } else { " ORDER BY " });
    p.list(&call.order_by, ", ", sort_key);
    p.put(")");
    if let Some(filter) = &call.filter {
        p.put(" FILTER (WHERE ");
        write(p, filter);
        p.put(")");
    }
    p.put_if(call.over.is_some(), " OVER ");
    match &call.over {
        Some(Over::Named(name)) => p.show(name),
        Some(Over::Window(definition)) => window(p, definition),
        None => {}
    }
}

/// Writes a key of ORDER BY, GROUP BY or PARTITION BY.
pub(super) fn key(p: &mut Page, key: &Expr) {
    p.parentheses(matches!(key.kind, K::Call(_)) || (p.pretty && is_operation(key)), |p| write(p, key));
}

pub(super) fn sort_key(p: &mut Page, SortKey { expr, direction, nulls_first }: &SortKey) {
    key(p, expr);
    match direction {
        SortDirection::Ascending => {}
        SortDirection::Descending => p.put(" DESC"),
        SortDirection::Using(operator) => p.show(format_args!(" USING {}", OperatorName(operator))),
    }
    p.put_if(*nulls_first == Some(true) && *direction != SortDirection::Descending, " NULLS FIRST");
    p.put_if(*nulls_first == Some(false) && *direction != SortDirection::Ascending, " NULLS LAST");
}

pub(super) fn window(p: &mut Page, window: &Window) {
    if window.base.is_some() {
        return p.show(window);
    }
    let has_partitions = !window.partition_by.is_empty();
    let has_order = !window.order_by.is_empty();
    p.put(if has_partitions { "(PARTITION BY " } else { "(" });
    p.list(&window.partition_by, ", ", key);
    p.put_if(has_order, if has_partitions { " ORDER BY " } else { "ORDER BY " });
    p.list(&window.order_by, ", ", sort_key);
    if let Some(frame) = &window.frame {
        p.put_if(has_partitions || has_order, " ");
        p.show(frame);
    }
    p.put(")");
}
