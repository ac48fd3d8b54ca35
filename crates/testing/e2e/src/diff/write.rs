//! Random values, writes and transactions.

use super::query::predicate;
use super::schema::{Column, Schema, Ty, literal};
use super::statement::Statement;
use crate::rng::Rng;

fn value(rng: &mut Rng, column: &Column) -> String {
    // Occasionally generate NULL for a NOT NULL column, to test that it is rejected.
    let null_percent = if column.not_null { 1 } else { 15 };
    if rng.chance(null_percent) { "NULL".to_string() } else { literal(rng, column.ty) }
}

pub fn insert(rng: &mut Rng, schema: &Schema, table: usize, rows: i64) -> Statement {
    let table = &schema.tables[table];
    let mut tuples = Vec::new();
    // Ascending keys sometimes collide with existing rows but rarely with each other.
    let mut id = rng.between(0, 30);
    for _ in 0..rows {
        let values: Vec<String> = (table.columns.iter().enumerate())
            .map(|(n, column)| if n == 0 { id.to_string() } else { value(rng, column) })
            .collect();
        tuples.push(format!("({})", values.join(", ")));
        let min_step = i64::from(!rng.chance(3));
        id += rng.between(min_step, 4);
    }
    let conflict = match rng.below(4) {
        0 if table.key_len == 0 => "",
        0 | 1 => " ON CONFLICT DO NOTHING",
        2 if table.key_len == 1 => " ON CONFLICT (id) DO UPDATE SET ref = excluded.ref",
        _ => "",
    };
    // Large inserts would almost always fail on a conflict, so make them skip conflicting rows.
    let conflict =
        if rows > 3 && conflict.is_empty() && table.key_len > 0 { " ON CONFLICT DO NOTHING" } else { conflict };
    let returning = if rng.chance(25) { " RETURNING *" } else { "" };
    Statement::from_sql(format!("INSERT INTO {} VALUES {}{conflict}{returning}", table.name, tuples.join(", ")))
}

pub fn write(rng: &mut Rng, schema: &Schema) -> Statement {
    let table_index = rng.below(schema.tables.len());
    let table = &schema.tables[table_index];
    let name = &table.name;
    let returning = if rng.chance(30) { " RETURNING *" } else { "" };
    let by_key = |rng: &mut Rng| format!("id = {}", rng.between(0, 45));
    let condition = |rng: &mut Rng| {
        if rng.chance(50) { by_key(rng) } else { predicate(rng, schema, &[(name.clone(), table_index)], 2) }
    };
    let choice = rng.below(12);
    // PostgreSQL checks uniqueness after each row of an UPDATE, whereas Atoll follows the standard and checks after the
    // last row. Columns with a unique index are therefore updated one row at a time.
    match choice {
        0..=2 => {
            let rows = rng.between(1, 3);
            insert(rng, schema, table_index, rows)
        }
        3..=6 => {
            let column = &table.columns[rng.below(table.columns.len() - 1) + 1];
            // Update a key column in only one row, because the order in which two rows would conflict is unspecified.
            let is_key_column = table.key_len == 2 && column.name == "ref";
            let column_value = match column.ty {
                Ty::Int if rng.chance(50) => format!("{} + 1", column.name),
                Ty::Text if rng.chance(30) => format!("substr({} || 'b', 1, 3)", column.name),
                _ => value(rng, column),
            };
            let updates_one_row = is_key_column || rng.chance(10);
            let condition = match table.is_unique(&column.name) {
                true if table.key_len == 1 => by_key(rng),
                true => "id < 0".to_string(),
                false if updates_one_row => format!("{} AND ref = 1", by_key(rng)),
                false => condition(rng),
            };
            Statement::from_sql(format!(
                "UPDATE {name} SET {} = {column_value} WHERE {condition}{returning}",
                column.name
            ))
        }
        7 if table.key_len == 1 => {
            let from = rng.between(0, 45);
            let to = rng.between(0, 60);
            Statement::from_sql(format!("UPDATE {name} SET id = {to} WHERE id = {from}{returning}"))
        }
        8 => {
            // The other table's keys are unique, so there is at most one match.
            let other = &schema.tables[0].name;
            if table_index == 0 {
                let condition = match table.is_unique("ref") {
                    true if table.key_len == 1 => by_key(rng),
                    true => "id < 0".to_string(),
                    false => condition(rng),
                };
                Statement::from_sql(format!("UPDATE {name} SET ref = ref + 1 WHERE {condition}{returning}"))
            } else {
                Statement::from_sql(format!(
                    "UPDATE {name} SET ref = {other}.ref FROM {other} WHERE {other}.id = {name}.ref AND {other}.id < {} AND {name}.id < {}",
                    rng.between(0, 20),
                    if table.key_len == 2 || table.is_unique("ref") { 0 } else { rng.between(0, 45) }
                ))
            }
        }
        9 => {
            // Use the extended protocol.
            let sql = match rng.below(3) {
                0 => format!("UPDATE {name} SET {} = $2 WHERE id = $1", last_column_name(table)),
                1 => format!("DELETE FROM {name} WHERE id = $1 AND {} = $2", last_column_name(table)),
                _ => format!("SELECT * FROM {name} WHERE id = $1 OR {} = $2", last_column_name(table)),
            };
            let ty = table.columns[table.columns.len() - 1].ty;
            let text = literal(rng, ty).trim_matches('\'').replace("''", "'");
            let parameters = vec![Some(rng.between(0, 45).to_string()), Some(text)];
            Statement { parameters: Some(parameters), ..Statement::from_sql(sql) }
        }
        10 => Statement::from_sql(format!("DELETE FROM {name} WHERE {}{returning}", by_key(rng))),
        _ => {
            let condition = format!("{} AND id > {}", condition(rng), rng.between(10, 40));
            Statement::from_sql(format!("DELETE FROM {name} WHERE {condition}{returning}"))
        }
    }
}

fn last_column_name(table: &super::schema::Table) -> &str {
    table.columns.last().map_or("id", |c| c.name.as_str())
}

/// Generates a transaction control statement: BEGIN, COMMIT, ROLLBACK or a savepoint command.
pub fn transaction_control(rng: &mut Rng, in_transaction: &mut bool) -> Vec<Statement> {
    let one = |sql: &str| vec![Statement::from_sql(sql)];
    if !*in_transaction {
        *in_transaction = true;
        return one(if rng.chance(30) { "BEGIN ISOLATION LEVEL REPEATABLE READ" } else { "BEGIN" });
    }
    match rng.below(6) {
        0 => one("SAVEPOINT s"),
        1 => one("ROLLBACK TO SAVEPOINT s"),
        2 => one("RELEASE SAVEPOINT s"),
        3 => {
            *in_transaction = false;
            one("ROLLBACK")
        }
        _ => {
            *in_transaction = false;
            one("COMMIT")
        }
    }
}
