//! Random statements that test name resolution. Tables share column names and are joined with USING and NATURAL, and
//! subqueries are correlated. NULLs, duplicates and empty tables make a wrongly resolved column visible.
//!
//! Every condition is used in a SELECT, an UPDATE and a DELETE. Statements are small, so that one part cannot hide a
//! mistake in another. Their results stay deterministic when parts are removed, which allows a failure to be minimized.

mod condition;
mod scope;

use super::Program;
use super::schema::Schema;
use super::statement::Statement;
use crate::rng::Rng;
use condition::{aggregate, body, condition, operand, scalar, value};
use scope::{Scope, alias, from};

/// Generates the program for a seed.
pub fn program(seed: u64) -> Program {
    let mut rng = Rng::new(seed);
    let schema = Schema::with_shared_column_names(&mut rng);
    let mut statements = schema.create(&mut rng);
    statements.extend((0..schema.tables.len()).flat_map(|table| rows(&mut rng, &schema, table)));
    for _ in 0..8 {
        statements.extend(statements_with_same_condition(&mut rng, &schema));
        statements.push(joined_write(&mut rng, &schema));
        statements.extend((0..4).map(|_| query(&mut rng, &schema)));
        statements.push(shadowed_table_query(&mut rng, &schema));
    }
    Program { statements, is_reducible: true }
}

/// Generates one INSERT per row, so that irrelevant rows can be removed. Occasionally leaves the table empty.
fn rows(rng: &mut Rng, schema: &Schema, table: usize) -> Vec<Statement> {
    let table = &schema.tables[table];
    let count = if rng.chance(8) { 0 } else { rng.between(1, 9) };
    let conflict = if table.key_len > 0 { " ON CONFLICT DO NOTHING" } else { "" };
    (0..count)
        .map(|_| {
            let values: Vec<String> = (table.columns.iter())
                .map(|c| if !c.not_null && rng.chance(20) { "NULL".to_owned() } else { value(rng) })
                .collect();
            Statement::from_sql(format!("INSERT INTO {} VALUES ({}){conflict}", table.name, values.join(", ")))
        })
        .collect()
}

fn rolled_back(sql: String) -> Statement {
    Statement { rolled_back: true, ..Statement::from_sql(sql) }
}

/// Chooses the target table of a statement, and returns its SQL text and scope.
fn target(rng: &mut Rng, schema: &Schema) -> (String, Scope) {
    let table = rng.pick(&schema.tables);
    let (text, name) = if rng.chance(40) {
        (table.name.clone(), table.name.clone())
    } else {
        let alias = alias(rng, &mut vec![]);
        (format!("{} {alias}", table.name), alias)
    };
    (text, Scope::of(name, table.columns.iter().map(|c| c.name.clone()).collect()))
}

/// Chooses a non-key column for an UPDATE to set.
fn pick_updatable_column(rng: &mut Rng, scope: &Scope) -> String {
    rng.pick(&scope.unqualified[1..]).clone()
}

/// Generates four statements with one condition: as a filter, as an output column, in an UPDATE and in a DELETE.
fn statements_with_same_condition(rng: &mut Rng, schema: &Schema) -> [Statement; 4] {
    let (table, scope) = target(rng, schema);
    let column = pick_updatable_column(rng, &scope);
    let scopes = [scope];
    let condition = condition(rng, schema, &scopes, 2);
    let new_value =
        if rng.chance(80) { operand(rng, &scopes) } else { format!("({})", scalar(rng, schema, &scopes, 0)) };
    [
        Statement::from_sql(format!("SELECT * FROM {table} WHERE {condition}")),
        Statement::from_sql(format!("SELECT *, ({condition}) FROM {table}")),
        rolled_back(format!("UPDATE {table} SET {column} = {new_value} WHERE {condition} RETURNING *")),
        rolled_back(format!("DELETE FROM {table} WHERE {condition} RETURNING *")),
    ]
}

/// Generates UPDATE … FROM or DELETE … USING. A row's new value does not depend on which row it is joined with.
fn joined_write(rng: &mut Rng, schema: &Schema) -> Statement {
    let (table, scope) = target(rng, schema);
    let name = scope.tables[0].0.clone();
    let (joined_tables, joined_scope) = from(rng, schema, &[], &mut vec![name.clone()], 2);
    let column = pick_updatable_column(rng, &scope);
    let source = rng.pick(&scope.unqualified).clone();
    let condition = condition(rng, schema, &[scope.combined_with(&joined_scope)], 1);
    rolled_back(if rng.chance(50) {
        format!(
            "UPDATE {table} SET {column} = {name}.{source} FROM {joined_tables} WHERE {condition} RETURNING {name}.*"
        )
    } else {
        format!("DELETE FROM {table} USING {joined_tables} WHERE {condition} RETURNING {name}.*")
    })
}

/// Generates a query over joined tables.
fn query(rng: &mut Rng, schema: &Schema) -> Statement {
    let depth = rng.between(1, 2) as usize;
    let (body, scopes) = body(rng, schema, &[], depth);
    let scope = &scopes[0];
    let sql = match rng.below(8) {
        0 | 1 => format!("SELECT * {body}"),
        2 | 3 => {
            let items: Vec<String> = (0..rng.between(1, 3))
                .map(|_| match rng.below(5) {
                    0 => format!("{}.*", rng.pick(&scope.tables).0),
                    1 => format!("({})", scalar(rng, schema, &scopes, 1)),
                    2 => format!("({})", condition(rng, schema, &scopes, 1)),
                    _ => scope.column(rng),
                })
                .collect();
            format!("SELECT {}{} {body}", if rng.chance(30) { "DISTINCT " } else { "" }, items.join(", "))
        }
        4 | 5 => {
            let groups: Vec<String> = (0..rng.below(3)).map(|_| scope.column(rng)).collect();
            let mut items = groups.clone();
            items.extend((0..rng.between(1, 2)).map(|_| aggregate(rng, scope)));
            let by = if groups.is_empty() { String::new() } else { format!(" GROUP BY {}", groups.join(", ")) };
            format!("SELECT {} {body}{by}", items.join(", "))
        }
        6 => {
            // ORDER BY must resolve to output columns, even if input columns have the same names.
            let (one, other) = *rng.pick(&[("x", "id"), ("id", "ref"), ("ref", "y")]);
            let a = scope.column(rng);
            let b = scope.column(rng);
            let sql = format!("SELECT {a} AS {one}, {b} AS {other} {body} ORDER BY {other}, {one}");
            return Statement { ordered: true, ..Statement::from_sql(sql) };
        }
        _ => {
            // GROUP BY must resolve to input columns, even if output columns have the same names.
            let Some(column) = scope.unambiguous_column(rng) else {
                return Statement::from_sql(format!("SELECT * {body}"));
            };
            format!("SELECT {} AS {column} {body} GROUP BY {column}", aggregate(rng, scope))
        }
    };
    Statement::from_sql(sql)
}

/// Generates a query in which a WITH query shadows a table.
fn shadowed_table_query(rng: &mut Rng, schema: &Schema) -> Statement {
    let table_index = rng.below(schema.tables.len());
    let mut schema = schema.clone();
    schema.tables[table_index].columns.truncate(2);
    let shadowed_name = schema.tables[table_index].name.clone();
    let source = rng.pick(&schema.tables).name.clone();
    let query = query(rng, &schema);
    Statement {
        sql: format!("WITH {shadowed_name} AS (SELECT ref AS id, id AS ref FROM {source}) {}", query.sql),
        ..query
    }
}
