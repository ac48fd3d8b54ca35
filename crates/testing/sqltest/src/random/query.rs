//! Generates queries with given result columns: grouping, windows, set operations and common tables.
//!
//! Invariant: LIMIT and DISTINCT ON always come with an order over all result columns.

use super::expr::{aggregate, condition, expr};
use super::from::from;
use super::generator::{COLUMNS, Column, Generator, Scope, Table, Ty, Value, column_list};
use super::window;

/// The greatest nesting of subqueries.
const MAX_DEPTH: usize = 3;

/// Returns a whole statement, and whether the order of its rows is defined.
pub(super) fn statement(g: &mut Generator) -> (String, bool) {
    let depth = 1 + g.below(MAX_DEPTH);
    if g.chance(15) {
        let source = from(g, &[], depth);
        let filter = where_clause(g, &Scope::new(source.values(), &[]), depth);
        return (format!("SELECT * FROM {}{filter}", source.sql), false);
    }
    let columns = g.subset(&COLUMNS, 4);
    if g.chance(15) {
        // Without aliases, the names of the result columns are derived from the expressions.
        let block = select(g, &columns, &[], depth);
        return (format!("SELECT {} {}", block.targets.join(", "), block.clauses), false);
    }
    let sql = unordered(g, &columns, &[], depth);
    if g.chance(35) { (format!("{sql}{}{}", total_order(g, &columns), limit(g)), true) } else { (sql, false) }
}

/// Returns a query whose result has the given columns.
pub(super) fn query(g: &mut Generator, columns: &[Column], outer: &[Value], depth: usize) -> String {
    match g.below(20) {
        0 => {
            let first = columns[0].name;
            let block = select(g, columns, outer, depth);
            let targets = block.named_targets(columns);
            format!("SELECT DISTINCT ON ({first}) {targets} {} ORDER BY {}", block.clauses, column_list(columns))
        }
        1 => format!(
            "{} ORDER BY 1{} FETCH FIRST 2 ROWS WITH TIES",
            unordered(g, columns, outer, depth),
            window::direction(g)
        ),
        2 | 3 => format!("{}{}{}", unordered(g, columns, outer, depth), total_order(g, columns), limit(g)),
        _ => unordered(g, columns, outer, depth),
    }
}

/// Returns a query with at most one row.
pub(super) fn single_row(g: &mut Generator, columns: &[Column], outer: &[Value], depth: usize) -> String {
    if g.chance(50) {
        return format!("{}{} LIMIT 1", unordered(g, columns, outer, depth), total_order(g, columns));
    }
    let source = from(g, outer, depth);
    let values = source.values();
    let targets: Vec<String> = columns.iter().map(|column| aggregate(g, column.ty, &values, "")).collect();
    format!("SELECT {} FROM {}{}", targets.join(", "), source.sql, where_clause(g, &Scope::new(values, outer), depth))
}

/// Returns a query to which ORDER BY can be appended.
fn unordered(g: &mut Generator, columns: &[Column], outer: &[Value], depth: usize) -> String {
    if depth > 0 && g.grows(12) {
        return with(g, columns, outer, depth - 1);
    }
    if depth > 0 && g.grows(14) {
        let operator = g.pick(&["UNION", "UNION ALL", "INTERSECT", "INTERSECT ALL", "EXCEPT", "EXCEPT ALL"]);
        return format!(
            "({}) {operator} ({})",
            query(g, columns, outer, depth - 1),
            query(g, columns, outer, depth - 1)
        );
    }
    plain(g, columns, outer, depth)
}

fn plain(g: &mut Generator, columns: &[Column], outer: &[Value], depth: usize) -> String {
    let block = select(g, columns, outer, depth);
    format!("SELECT {}{} {}", if g.chance(12) { "DISTINCT " } else { "" }, block.named_targets(columns), block.clauses)
}

fn with(g: &mut Generator, columns: &[Column], outer: &[Value], depth: usize) -> String {
    // A common table sometimes hides a stored one.
    let is_recursive = g.chance(25);
    let name = if !is_recursive && g.chance(20) { "t2".to_owned() } else { g.alias() };
    let (head, table_columns) = if is_recursive {
        let table_columns = vec![COLUMNS[1], COLUMNS[3]];
        let initial = format!("SELECT a::int4 % 4, s::text FROM ({}) initial", query(g, &table_columns, outer, depth));
        let next = g.pick(&["a + 1, s", "a + 1, s || 'r'", "a + 2, upper(s)"]);
        let step = format!("{} SELECT {next} FROM {name} WHERE a BETWEEN 0 AND 2", g.pick(&["UNION", "UNION ALL"]));
        (format!("WITH RECURSIVE {name} (a, s) AS ({initial} {step})"), table_columns)
    } else {
        let table_columns = g.subset(&COLUMNS, 4);
        let materialized = g.pick(&["", "", "MATERIALIZED ", "NOT MATERIALIZED "]);
        (format!("WITH {name} AS {materialized}({})", query(g, &table_columns, outer, depth)), table_columns)
    };
    let saved = g.tables.clone();
    g.tables.retain(|table| table.name != name);
    g.tables.push(Table { name, columns: table_columns });
    let body = plain(g, columns, outer, depth);
    g.tables = saved;
    format!("{head} {body}")
}

/// A SELECT without its first word.
struct Block {
    targets: Vec<String>,
    /// The clauses from FROM to HAVING.
    clauses: String,
}

impl Block {
    fn named_targets(&self, columns: &[Column]) -> String {
        let named = self.targets.iter().zip(columns).map(|(target, column)| format!("{target} AS {}", column.name));
        named.collect::<Vec<_>>().join(", ")
    }
}

fn select(g: &mut Generator, columns: &[Column], outer: &[Value], depth: usize) -> Block {
    let source = from(g, outer, depth);
    let mut scope = Scope::new(source.values(), outer);
    let mut clauses = format!("FROM {}{}", source.sql, where_clause(g, &scope, depth));
    if g.chance(30) {
        let (group_by, values) = grouping(g, columns, &scope.local);
        scope.local = values;
        clauses += &group_by;
        if g.chance(30) {
            clauses += &format!(" HAVING {}", condition(g, &scope, depth));
        }
    }
    let has_windows = g.chance(20);
    let mut targets = Vec::new();
    for (index, column) in columns.iter().enumerate() {
        targets.push(if has_windows && g.chance(60) {
            let positional = index == 0 && g.chance(75);
            window::call(g, column.ty, &scope.local, positional)
        } else {
            expr(g, column.ty, &scope, depth)
        });
    }
    Block { targets, clauses }
}

/// Returns a GROUP BY clause, which may be empty, and the keys and aggregates that the rest of the query can use.
fn grouping(g: &mut Generator, columns: &[Column], input: &[Value]) -> (String, Vec<Value>) {
    let mut values = Vec::new();
    for ty in columns.iter().map(|column| column.ty).chain([Ty::Int]) {
        values.push(Value { sql: aggregate(g, ty, input, ""), ty });
    }
    if g.chance(25) {
        return (String::new(), values);
    }
    let mut keys = g.subset(input, 3);
    let has_sets = g.chance(35);
    if !has_sets && keys[0].ty == Ty::Int && g.chance(25) {
        keys[0].sql = format!("({} % 2)", keys[0].sql);
    }
    let list = keys.iter().map(|key| key.sql.as_str()).collect::<Vec<_>>().join(", ");
    let first = &keys[0].sql;
    let last = &keys[keys.len() - 1].sql;
    let items = match g.below(4) {
        _ if !has_sets => list.clone(),
        0 => format!("ROLLUP ({list})"),
        1 => format!("CUBE ({list})"),
        2 => format!("GROUPING SETS (({list}), ({last}), (), ({first}))"),
        _ => format!("{}{first}, ROLLUP ({list})", g.pick(&["", "DISTINCT "])),
    };
    if has_sets {
        values.push(Value { sql: format!("GROUPING({list})"), ty: Ty::Int });
    }
    // The keys are listed twice, so that they are chosen about as often as the aggregates.
    values.extend(keys.iter().chain(&keys).cloned());
    (format!(" GROUP BY {items}"), values)
}

/// Returns a WHERE clause, or nothing.
pub(super) fn where_clause(g: &mut Generator, scope: &Scope, depth: usize) -> String {
    match g.below(10) {
        0..=3 => String::new(),
        4 | 5 => format!(" WHERE {} AND {}", condition(g, scope, depth), condition(g, scope, 0)),
        _ => format!(" WHERE {}", condition(g, scope, depth)),
    }
}

/// Returns an ORDER BY clause over all result columns, by name or by number.
fn total_order(g: &mut Generator, columns: &[Column]) -> String {
    let mut keys = Vec::new();
    for (index, column) in columns.iter().enumerate() {
        let key = if g.chance(50) { column.name.to_owned() } else { (index + 1).to_string() };
        keys.push(key + window::direction(g));
    }
    keys.rotate_left(g.below(columns.len()));
    format!(" ORDER BY {}", keys.join(", "))
}

fn limit(g: &mut Generator) -> &'static str {
    g.pick(&["", " LIMIT 0", " LIMIT 1", " LIMIT 3", " OFFSET 1", " LIMIT 2 OFFSET 1"])
}
