//! Generates the tables, and INSERT, UPDATE, DELETE and MERGE.
//!
//! Invariant: only the first table has constraints, and only INSERT with VALUES can violate them. Which violation is
//! reported is then defined by the order of the rows.

use super::expr::{condition, expr, literal};
use super::from::{self, Source};
use super::generator::{A, COLUMNS, Column, Generator, ID, Scope, Table, Ty, column_list, qualified};
use super::query::{self, where_clause};

const DEPTH: usize = 2;

/// Returns the statements that create and fill three tables. Each has the columns `id` and `a`, and some others.
pub(super) fn create_tables(g: &mut Generator) -> Vec<String> {
    let mut statements = Vec::new();
    for number in 0..3 {
        let mut columns = vec![ID, A];
        columns.extend(g.subset(&COLUMNS[2..], 4));
        let name = format!("t{number}");
        let mut definitions = vec![if number == 0 { "id int4 PRIMARY KEY" } else { "id int4" }.to_owned()];
        definitions.extend(columns[1..].iter().map(|column| definition(g, *column)));
        statements.push(format!("CREATE TABLE {name} ({})", definitions.join(", ")));
        let row_count = if g.chance(10) { 0 } else { 2 + g.below(4) };
        for id in 0..row_count {
            let id = if number == 0 { id.to_string() } else { literal(g, Ty::Int) };
            let insert = format!("INSERT INTO {name} VALUES ({id}, {})", literals(g, &columns[1..]));
            if number > 0 && g.chance(15) {
                statements.push(insert.clone());
            }
            statements.push(insert);
        }
        g.tables.push(Table { name, columns });
    }
    statements
}

fn definition(g: &mut Generator, column: Column) -> String {
    let ty = match column.ty {
        Ty::Int => g.pick(&["int2", "int4", "int4", "int8"]),
        Ty::Text => g.pick(&["text", "varchar"]),
        Ty::Numeric => g.pick(&["numeric(12, 2)", "numeric(50, 2)", "numeric"]),
        other => other.sql(),
    };
    let default = if g.chance(30) { format!(" DEFAULT {}", literal(g, column.ty)) } else { String::new() };
    format!("{} {ty}{default}", column.name)
}

fn literals(g: &mut Generator, columns: &[Column]) -> String {
    columns.iter().map(|column| literal(g, column.ty)).collect::<Vec<_>>().join(", ")
}

/// Returns a change, followed by a query for the table's contents unless the change returns rows itself.
pub(super) fn change(g: &mut Generator) -> String {
    let table = g.table();
    let alias = g.alias();
    let sql = format!("{} AS {alias}", table.name);
    let target = Source { sql, references: qualified(&alias, &table.columns), columns: table.columns.clone() };
    let has_key = table.name == "t0";
    let contents = format!("SELECT * FROM {}", table.name);
    let sql = match g.below(8) {
        0 | 1 if has_key => upsert(g, &target),
        0 | 1 => {
            let columns = g.subset(&table.columns, 3);
            format!("INSERT INTO {} ({}) {}", target.sql, column_list(&columns), query::query(g, &columns, &[], DEPTH))
        }
        2 | 3 => update(g, &target),
        4 | 5 => format!("DELETE FROM {}{}", target.sql, row_selection(g, &target, "USING")),
        // MERGE has no RETURNING clause in PostgreSQL 15.
        _ => return format!("{}; {contents}", merge(g, &target, has_key)),
    };
    let ty = g.any_type();
    let returning = format!("RETURNING {alias}.*, {}", expr(g, ty, &Scope::new(target.references, &[]), 1));
    match g.below(5) {
        0 | 1 => format!("{sql}; {contents}"),
        2 | 3 => format!("{sql} {returning}"),
        // The query reads the table as it was before the change.
        _ => format!(
            "WITH w AS ({sql} RETURNING {alias}.*) SELECT true, * FROM w UNION ALL SELECT false, * FROM {}",
            table.name
        ),
    }
}

fn upsert(g: &mut Generator, target: &Source) -> String {
    let mut rows = Vec::new();
    for _ in 0..=g.below(3) {
        let id = g.pick(&["0", "1", "2", "3", "6", "7", "8", "9", "NULL"]);
        rows.push(format!("({id}, {})", literals(g, &target.columns[1..])));
    }
    let action = match g.below(6) {
        0 => String::new(),
        1 => format!(" ON CONFLICT{} DO NOTHING", g.pick(&["", " (id)", " (a)"])),
        _ => {
            let values = target.references.iter().cloned().chain(qualified("excluded", &target.columns));
            let scope = Scope::new(values.collect(), &[]);
            let key = g.pick(&["(id)", "ON CONSTRAINT t0_pkey"]);
            format!(
                " ON CONFLICT {key} DO UPDATE SET {}{}",
                assignments(g, target, &scope, true),
                where_clause(g, &scope, 1)
            )
        }
    };
    format!("INSERT INTO {} VALUES {}{action}", target.sql, rows.join(", "))
}

/// The new values use only the target, so they do not depend on which row of FROM it is joined with.
fn update(g: &mut Generator, target: &Source) -> String {
    let set = assignments(g, target, &Scope::new(target.references.clone(), &[]), true);
    format!("UPDATE {} SET {set}{}", target.sql, row_selection(g, target, "FROM"))
}

/// Returns assignments to columns other than `id`.
fn assignments(g: &mut Generator, target: &Source, scope: &Scope, may_use_subquery: bool) -> String {
    let columns = g.subset(&target.columns[1..], 2);
    if g.chance(15) && may_use_subquery {
        return format!("({}) = ({})", column_list(&columns), query::single_row(g, &columns, &scope.all(), 0));
    }
    let assign = |column: &Column| {
        let value = if g.chance(10) { "DEFAULT".to_owned() } else { expr(g, column.ty, scope, DEPTH) };
        format!("{} = {value}", column.name)
    };
    columns.iter().map(assign).collect::<Vec<_>>().join(", ")
}

/// Returns a WHERE clause, sometimes after further tables that `keyword` introduces.
fn row_selection(g: &mut Generator, target: &Source, keyword: &str) -> String {
    if g.chance(60) {
        return where_clause(g, &Scope::new(target.values(), &[]), DEPTH);
    }
    let other = from::from(g, &[], 1);
    format!(" {keyword} {}{}", other.sql, where_clause(g, &joint_scope(target, &other), DEPTH))
}

fn joint_scope(target: &Source, other: &Source) -> Scope {
    Scope::new(target.references.iter().chain(&other.references).cloned().collect(), &[])
}

fn merge(g: &mut Generator, target: &Source, has_key: bool) -> String {
    let source = from::item(g, &[], 1);
    let both = joint_scope(target, &source);
    let source_only = Scope::new(source.references.clone(), &[]);
    let on = from::equality(g, target, &source).unwrap_or_else(|| condition(g, &both, 0));
    let mut sql = format!("MERGE INTO {} USING {} ON {on}", target.sql, source.sql);
    for remaining in (0..=g.below(3)).rev() {
        let is_matched = has_key || g.chance(60);
        let scope = if is_matched { &both } else { &source_only };
        // Only the last clause may lack a condition, because it makes later ones unreachable.
        let guard =
            if remaining > 0 || g.chance(40) { format!(" AND {}", condition(g, scope, 1)) } else { String::new() };
        let action = match g.below(6) {
            0 => "DO NOTHING".to_owned(),
            1 if is_matched => "DELETE".to_owned(),
            // PostgreSQL 15 fails or crashes if several clauses assign from a subquery.
            _ if is_matched => format!("UPDATE SET {}", assignments(g, target, scope, remaining == 0)),
            _ => {
                let columns = g.subset(&target.columns, 3);
                let values: Vec<String> = columns.iter().map(|column| expr(g, column.ty, scope, 1)).collect();
                format!("INSERT ({}) VALUES ({})", column_list(&columns), values.join(", "))
            }
        };
        sql += &format!(" WHEN {}MATCHED{guard} THEN {action}", if is_matched { "" } else { "NOT " });
    }
    sql
}
