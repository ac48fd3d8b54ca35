//! Generates scalar expressions and aggregates of a given type.
//!
//! Invariant: an expression cannot fail at run time. Numbers stay small, and divisors are guarded.

use super::generator::{COLUMNS, Column, Generator, Scope, Ty, Value};
use super::{query, window};

const COMPARISONS: [&str; 7] = ["=", "=", "<>", "<", "<=", ">", ">="];

/// Returns a constant. There are few, so that rows match.
pub(super) fn literal(g: &mut Generator, ty: Ty) -> String {
    let choices: &[&str] = match ty {
        _ if g.chance(12) => return format!("NULL::{}", ty.sql()),
        Ty::Int => &["0", "1", "1", "2", "3", "(-1)"],
        Ty::Numeric => &["0.00", "1.00", "1.50", "2.25", "(-0.75)"],
        Ty::Text => &["''", "'a'", "'a'", "'ab'", "'B'", "'é'"],
        Ty::Bool => &["true", "false"],
        Ty::Date => &["'2020-02-28'::date", "'2020-02-29'::date", "'2020-03-01'::date"],
    };
    g.pick(choices).to_owned()
}

/// Returns a value of the scope or a constant. Rarely, it has a wrong name or type.
pub(super) fn operand(g: &mut Generator, ty: Ty, scope: &Scope) -> String {
    if g.below(400) == 0 {
        return g.pick(&["nosuch", "x1.nosuch", "x9.a", "true", "'2020-01-01'::date", "nosuch(1)"]).to_owned();
    }
    let values = if !scope.outer.is_empty() && g.chance(30) { &scope.outer } else { &scope.local };
    let candidates: Vec<&Value> = values.iter().filter(|value| value.ty == ty).collect();
    if candidates.is_empty() || g.chance(15) { literal(g, ty) } else { g.pick(&candidates).sql.clone() }
}

pub(super) fn expr(g: &mut Generator, ty: Ty, scope: &Scope, depth: usize) -> String {
    if depth == 0 || (ty != Ty::Bool && g.chance(45)) {
        return operand(g, ty, scope);
    }
    let depth = depth - 1;
    if g.grows(if ty == Ty::Bool { 25 } else { 15 }) {
        return subquery(g, ty, scope, depth);
    }
    if g.chance(20) {
        return conditional(g, ty, scope, depth);
    }
    let template = match ty {
        Ty::Bool => return condition(g, scope, depth),
        Ty::Int => g.pick(&[
            "({i} + {i})",
            "({i} - {i})",
            "({i} * 2)",
            "({i} % 3)",
            "abs({i})",
            "length({s})",
            "({d} - {d})",
            "({f})::int4",
            "(12 / nullif(({i})::int4, 0))",
            "(ARRAY[{i}, {i}])[{i} % 3]",
        ]),
        Ty::Numeric => g.pick(&["({n} + {n})", "({n} - {i})", "({n} * {i})::numeric(20, 2)", "round({n} / 3, 2)"]),
        Ty::Text => g.pick(&["({s} || {s})", "upper({s})", "({i})::text", "concat({s}, {n})", "left({s}, 1)"]),
        Ty::Date => g.pick(&["({d} + ({i})::int4 % 3)", "({d} - 1)"]),
    };
    fill(g, template, scope, depth)
}

/// Replaces each of `{i}`, `{n}`, `{s}`, `{f}` and `{d}` by an expression of that type.
fn fill(g: &mut Generator, template: &str, scope: &Scope, depth: usize) -> String {
    let mut sql = String::new();
    for part in template.split(['{', '}']) {
        let ty = match part {
            "i" => Some(Ty::Int),
            _ => COLUMNS.iter().find(|column| column.name == part).map(|column| column.ty),
        };
        match ty {
            Some(ty) => sql += &expr(g, ty, scope, depth),
            None => sql += part,
        }
    }
    sql
}

fn conditional(g: &mut Generator, ty: Ty, scope: &Scope, depth: usize) -> String {
    let first = expr(g, ty, scope, depth);
    let second = expr(g, ty, scope, depth);
    let divisor = scope.local.iter().find(|value| value.ty == Ty::Int && ty == Ty::Int);
    match (g.below(7), divisor) {
        (0, _) => format!("coalesce({first}, {second})"),
        (1, _) => format!("nullif({first}, {second})"),
        (2, _) => format!("{}({first}, {second})", g.pick(&["greatest", "least"])),
        (3, _) => format!("CASE {} WHEN 1 THEN {first} WHEN 2 THEN {second} END", operand(g, Ty::Int, scope)),
        (4, Some(Value { sql, .. })) => format!("CASE WHEN {sql} <> 0 THEN 12 % {sql} ELSE {first} END"),
        _ => format!("CASE WHEN {} THEN {first} ELSE {second} END", condition(g, scope, depth)),
    }
}

/// Returns a Boolean expression that is more than a single operand.
pub(super) fn condition(g: &mut Generator, scope: &Scope, depth: usize) -> String {
    if depth > 0 && g.grows(25) {
        return subquery(g, Ty::Bool, scope, depth - 1);
    }
    if depth > 0 && g.chance(35) {
        let template = g.pick(&[
            "({f} AND {f})",
            "({f} AND {f})",
            "({f} OR {f})",
            "(NOT {f})",
            "({f} IS NOT TRUE)",
            "({f} IS UNKNOWN)",
            "({s} LIKE 'a%')",
            "({n} < {i})",
        ]);
        return fill(g, template, scope, depth);
    }
    let ty = g.any_type();
    let left = expr(g, ty, scope, depth.saturating_sub(1));
    let right = operand(g, ty, scope);
    let third = operand(g, ty, scope);
    let operator = g.pick(&COMPARISONS);
    let not = g.pick(&["", "", "NOT "]);
    match g.below(12) {
        0 => format!("({left} IS {not}NULL)"),
        1 => format!("({left} IS {not}DISTINCT FROM {right})"),
        2 => format!("({left} {not}IN ({right}, {third}))"),
        3 => format!("({left} {not}BETWEEN {}{right} AND {third})", g.pick(&["", "SYMMETRIC "])),
        4 => format!("({left} {operator} {} (ARRAY[{right}, {third}]))", g.pick(&["ANY", "ALL"])),
        5 => format!("(({left}, {third}) {operator} ({right}, {}))", operand(g, ty, scope)),
        6 => format!("(ROW({left}, {right}) IS {not}NULL)"),
        _ => format!("({left} {operator} {right})"),
    }
}

fn subquery(g: &mut Generator, ty: Ty, scope: &Scope, depth: usize) -> String {
    let outer = scope.all();
    if ty != Ty::Bool || g.chance(10) {
        let candidates: Vec<Column> = COLUMNS.into_iter().filter(|column| column.ty == ty).collect();
        let column = g.pick(&candidates);
        return format!("({})", query::single_row(g, &[column], &outer, depth));
    }
    let columns = g.subset(&COLUMNS, 2);
    let rows = query::query(g, &columns, &outer, depth);
    let left: Vec<String> = columns.iter().map(|column| operand(g, column.ty, scope)).collect();
    let left = left.join(", ");
    let not = g.pick(&["", "NOT "]);
    match g.below(5) {
        0 | 1 => format!("({not}EXISTS ({rows}))"),
        2 | 3 => format!("(({left}) {not}IN ({rows}))"),
        _ => format!("(({left}) {} {} ({rows}))", g.pick(&COMPARISONS), g.pick(&["ANY", "ALL"])),
    }
}

/// Returns an aggregate that does not depend on the order of its input. `over` is an OVER clause, or empty.
///
/// The arguments use only `values`. In a subquery, the same text is therefore an aggregate of the enclosing query.
pub(super) fn aggregate(g: &mut Generator, ty: Ty, values: &[Value], over: &str) -> String {
    let scope = Scope::new(values.to_vec(), &[]);
    let argument = if g.chance(25) { conditional(g, ty, &scope, 0) } else { operand(g, ty, &scope) };
    let distinct = if over.is_empty() && g.chance(20) { "DISTINCT " } else { "" };
    let filter = if g.chance(15) { format!(" FILTER (WHERE {})", condition(g, &scope, 0)) } else { String::new() };
    let call = match (ty, g.below(6)) {
        (Ty::Int, 0) => "count(*)".to_owned(),
        (Ty::Int, 1) => format!("count({distinct}{})", g.pick(values).sql),
        (Ty::Int, 5) if over.is_empty() && g.chance(40) => {
            let name = g.pick(&["rank", "dense_rank"]);
            let value = literal(g, ty);
            format!("{name}({value}) WITHIN GROUP (ORDER BY {argument}{})", window::direction(g))
        }
        (Ty::Int | Ty::Numeric, 2 | 3) => format!("sum({distinct}{argument})"),
        (Ty::Numeric, 0) => return format!("round(avg({distinct}{argument}){filter}{over}, 2)"),
        (Ty::Text, 0 | 1) if over.is_empty() => {
            format!("string_agg({distinct}({argument})::text, '-' ORDER BY ({argument})::text DESC)")
        }
        (_, 4) if over.is_empty() => {
            format!("{} WITHIN GROUP (ORDER BY {argument})", g.pick(&["mode()", "percentile_disc(0.5)"]))
        }
        (Ty::Bool, _) => format!("{}({argument})", g.pick(&["bool_and", "bool_or"])),
        _ => format!("{}({argument})", g.pick(&["min", "max"])),
    };
    format!("{call}{filter}{over}")
}
