//! Generates conditions with correlated subqueries.
//!
//! Each function takes the scopes of the enclosing queries, with the innermost last.

use super::super::schema::Schema;
use super::scope::{Scope, column, from};
use crate::rng::Rng;

const COMPARISON_OPERATORS: [&str; 6] = ["=", "<>", "<", "<=", ">", ">="];

/// The column values. There are few, so that rows match, and they are spread out, so that rows fall into several
/// fragments.
const VALUES: [i64; 5] = [0, 1, 2, 8, 15];

/// Generates a condition with subqueries up to `depth` levels deep. It has one main predicate, and rarely a second one.
pub fn condition(rng: &mut Rng, schema: &Schema, scopes: &[Scope], depth: usize) -> String {
    let predicate = if depth > 0 { with_subquery(rng, schema, scopes, depth) } else { comparison(rng, scopes) };
    match rng.below(20) {
        0 | 1 => format!("{predicate} AND {}", comparison(rng, scopes)),
        2 | 3 => format!("({predicate} OR {})", comparison(rng, scopes)),
        4 | 5 => format!("NOT ({predicate})"),
        6 => format!("({predicate}) IS {}", rng.pick(&["TRUE", "NOT TRUE", "FALSE", "UNKNOWN"])),
        _ => predicate,
    }
}

/// Generates a condition without subqueries.
pub fn comparison(rng: &mut Rng, scopes: &[Scope]) -> String {
    let left = column(rng, scopes);
    match rng.below(10) {
        0 => format!("{left} IS NULL"),
        1 => format!("{left} IS NOT NULL"),
        2..=6 => format!("{left} {} {}", rng.pick(&COMPARISON_OPERATORS), column(rng, scopes)),
        _ => format!("{left} {} {}", rng.pick(&COMPARISON_OPERATORS), value(rng)),
    }
}

/// Generates a numeric expression.
pub fn operand(rng: &mut Rng, scopes: &[Scope]) -> String {
    match rng.below(20) {
        0 | 1 => value(rng),
        2 => format!("coalesce({}, {})", column(rng, scopes), value(rng)),
        3 => format!("{} + 1", column(rng, scopes)),
        _ => column(rng, scopes),
    }
}

fn with_subquery(rng: &mut Rng, schema: &Schema, scopes: &[Scope], depth: usize) -> String {
    let left = operand(rng, scopes);
    let operator = *rng.pick(&COMPARISON_OPERATORS);
    match rng.below(12) {
        0 | 1 => format!("{left} IN ({})", single_column_query(rng, schema, scopes, depth)),
        2..=4 => format!("{left} NOT IN ({})", single_column_query(rng, schema, scopes, depth)),
        5 | 6 => format!("EXISTS ({})", exists_query(rng, schema, scopes, depth)),
        7 => format!("NOT EXISTS ({})", exists_query(rng, schema, scopes, depth)),
        8 => format!("{left} {operator} ANY ({})", single_column_query(rng, schema, scopes, depth)),
        9 => format!("{left} {operator} ALL ({})", single_column_query(rng, schema, scopes, depth)),
        _ => format!("{left} {operator} ({})", scalar(rng, schema, scopes, depth)),
    }
}

/// Generates the FROM and WHERE clauses of a query, and returns them with the scopes inside it.
pub fn body(rng: &mut Rng, schema: &Schema, scopes: &[Scope], depth: usize) -> (String, Vec<Scope>) {
    let (mut text, scope) = from(rng, schema, scopes, &mut vec![], 3);
    let inner = [scopes, &[scope]].concat();
    if rng.chance(85) {
        let subquery_depth = if rng.chance(35) { depth.saturating_sub(1) } else { 0 };
        text = format!("{text} WHERE {}", condition(rng, schema, &inner, subquery_depth));
    }
    (format!("FROM {text}"), inner)
}

/// Returns the innermost scope.
fn innermost(scopes: &[Scope]) -> &Scope {
    scopes.last().expect("a body has its own scope")
}

/// Generates a query with one column.
fn single_column_query(rng: &mut Rng, schema: &Schema, scopes: &[Scope], depth: usize) -> String {
    let (body, inner) = body(rng, schema, scopes, depth);
    let column = innermost(&inner).column(rng);
    match rng.below(20) {
        0 => format!("SELECT max({column}) {body}"),
        1 => format!("SELECT {column} {body} GROUP BY {column}"),
        2 => format!("SELECT DISTINCT {column} {body}"),
        3..=5 => format!("SELECT {} {body}", operand(rng, &inner)),
        _ => format!("SELECT {column} {body}"),
    }
}

/// Generates a query for use in EXISTS.
fn exists_query(rng: &mut Rng, schema: &Schema, scopes: &[Scope], depth: usize) -> String {
    let (body, inner) = body(rng, schema, scopes, depth);
    match rng.below(3) {
        0 => format!("SELECT 1 {body}"),
        1 => format!("SELECT * {body}"),
        _ => format!("SELECT {} {body}", column(rng, &inner)),
    }
}

/// Generates a scalar subquery.
pub fn scalar(rng: &mut Rng, schema: &Schema, scopes: &[Scope], depth: usize) -> String {
    let (body, inner) = body(rng, schema, scopes, depth);
    if rng.chance(20) {
        format!("SELECT {} {body} ORDER BY 1 LIMIT 1", innermost(&inner).column(rng))
    } else {
        format!("SELECT {} {body}", aggregate(rng, innermost(&inner)))
    }
}

/// Generates an aggregate over this scope's rows. An aggregate of only outer columns would belong to the outer query.
pub fn aggregate(rng: &mut Rng, scope: &Scope) -> String {
    let column = scope.column(rng);
    match rng.below(8) {
        0 => "count(*)".to_owned(),
        1 => format!("count({column})"),
        2 | 3 => format!("count({}.*)", rng.pick(&scope.tables).0),
        4 => format!("count(DISTINCT {column})"),
        5 => format!("sum({column})"),
        6 => format!("min({column})"),
        _ => format!("max({column})"),
    }
}

pub(super) fn value(rng: &mut Rng) -> String {
    rng.pick(&VALUES).to_string()
}
