//! Generates queries that leave the planner many choices: several tables that equalities connect, with outer joins,
//! subqueries in FROM, semijoins, correlated subqueries and a LIMIT.
//!
//! Invariant: only the integer columns `id` and `a` are used, which all tables have, and no expression can fail.

use super::expr::literal;
use super::generator::{Generator, Ty};

/// Returns a query whose ORDER BY determines the order of its rows.
pub(super) fn query(g: &mut Generator) -> String {
    let with = format!("WITH w AS {}", subquery(g));
    let mut aliases = vec![g.alias()];
    let mut from = format!("{} {}", item(g), aliases[0]);
    for _ in 0..g.below(4) {
        let alias = g.alias();
        let kind = g.pick(&["JOIN", "JOIN", "JOIN", "LEFT JOIN", "LEFT JOIN", "RIGHT JOIN"]);
        let mut on = format!("{} = {}", column(g, &aliases), column(g, std::slice::from_ref(&alias)));
        aliases.push(alias.clone());
        if g.chance(25) {
            on += &format!(" AND {}", condition(g, &aliases));
        }
        from += &format!(" {kind} {} {alias} ON {on}", item(g));
    }
    let mut outputs: Vec<String> = (0..=g.below(3)).map(|_| column(g, &aliases)).collect();
    if g.chance(25) {
        let rest = correlated(g, &aliases);
        outputs.push(if g.chance(50) {
            format!("(SELECT count(*) {rest})")
        } else {
            format!("(SELECT s.id {rest} ORDER BY s.id DESC LIMIT 1)")
        });
    }
    let conditions: Vec<String> = (0..g.below(3)).map(|_| condition(g, &aliases)).collect();
    let filter = if conditions.is_empty() { "true".to_owned() } else { conditions.join(" AND ") };
    let order: Vec<String> = (1..=outputs.len()).map(|nth| format!("{nth}{}", g.pick(&["", " DESC"]))).collect();
    let limit = g.pick(&["", " LIMIT 1", " LIMIT 3"]);
    format!("{with} SELECT {} FROM {from} WHERE {filter} ORDER BY {}{limit}", outputs.join(", "), order.join(", "))
}

fn item(g: &mut Generator) -> String {
    match g.below(10) {
        0 => "w".to_owned(),
        1 | 2 => subquery(g),
        _ => g.table().name,
    }
}

fn subquery(g: &mut Generator) -> String {
    let table = g.table().name;
    match g.below(9) {
        0 => format!("(SELECT count(*) AS id, a FROM {table} GROUP BY a)"),
        1 => format!("(SELECT p.id, coalesce(q.a, 1) AS a FROM {table} p LEFT JOIN t0 q ON q.id = p.a)"),
        2 => format!("(SELECT p.id, q.a FROM {table} p JOIN t1 q ON q.id = p.a)"),
        3 => format!("(SELECT id, 1 AS a FROM {table})"),
        4 => format!("(SELECT id, a FROM {table} {} SELECT a, id FROM t1)", g.pick(&["UNION ALL", "UNION", "EXCEPT"])),
        5 => format!("(SELECT DISTINCT ON (a) id, a FROM {table} ORDER BY a, id)"),
        6 => format!("(SELECT count(*) OVER (PARTITION BY a) AS id, a FROM {table})"),
        7 => {
            format!("(SELECT p.id, a FROM {table} p LEFT JOIN t1 USING (a) JOIN (SELECT id FROM t0) q ON q.id = p.id)")
        }
        _ => format!("(SELECT a AS id, id AS a FROM {table} WHERE id <> 2)"),
    }
}

fn column(g: &mut Generator, aliases: &[String]) -> String {
    format!("{}.{}", g.pick(aliases), g.pick(&["id", "a"]))
}

fn condition(g: &mut Generator, aliases: &[String]) -> String {
    let tested = column(g, aliases);
    let not = g.pick(&["", "", "NOT "]);
    match g.below(8) {
        0 | 1 => format!("{tested} = {}", literal(g, Ty::Int)),
        2 => format!("{tested} IS {not}NULL"),
        3 => format!("{tested} {} {}", g.pick(&["=", "<=", "<>"]), column(g, aliases)),
        4 => format!("({tested} > 0 OR {} IS NULL)", column(g, aliases)),
        5 => format!("{tested} {not}IN (SELECT s.a FROM {} s WHERE s.id > 0)", item(g)),
        _ => format!("{not}EXISTS (SELECT {})", correlated(g, aliases)),
    }
}

/// Returns the FROM and WHERE clauses of a subquery that reads one of the aliases.
fn correlated(g: &mut Generator, aliases: &[String]) -> String {
    let operator = g.pick(&["=", "=", "=", ">"]);
    let filter = g.pick(&["", " AND s.id = 1", " AND s.id < 3"]);
    format!("FROM {} s WHERE s.a {operator} {}{filter}", item(g), column(g, aliases))
}
