//! Compares the database with one version of the model. The caller must keep other DDL out.

use atoll_model::{Row, Value};

use super::schema::{Kind, PREFIX, Part, ROWS, Schema};
use crate::cluster::simulation::search::workload::{Context, Verdict, ensure};

pub async fn inspect(cx: &mut Context, schema: &Schema) -> Verdict {
    check_names(cx, schema).await?;
    check_values(cx, schema).await?;
    check_columns(cx, schema).await
}

async fn check_names(cx: &mut Context, schema: &Schema) -> Verdict {
    let sources = [("relname", "pg_class"), ("conname", "pg_constraint"), ("proname", "pg_proc")];
    let select = |(column, view)| format!("SELECT {column}::text FROM {view} WHERE {column} ~ '^{PREFIX}[0-9]$'");
    let found = cx.client.query(&format!("{} ORDER BY 1", sources.map(select).join(" UNION "))).await?;
    let mut names: Vec<&String> =
        schema.parts.iter().filter(|part| part.kind != Kind::Column).map(|part| &part.name).collect();
    names.sort();
    let expected: Vec<Row> = names.into_iter().map(|name| vec![Value::Text(name.clone())]).collect();
    ensure(found == expected, || format!("the catalog has {found:?} in {schema:?}"))
}

/// Checks the value of each object, and that no row violates a constraint.
async fn check_values(cx: &mut Context, schema: &Schema) -> Verdict {
    let expectation = |part: &Part| match part.kind.violation() {
        Some(violation) => Some((format!("(SELECT count(*) FROM {ROWS} WHERE {violation})"), 0)),
        None => Some((part.value_expression()?, part.value)),
    };
    let (expressions, values): (Vec<String>, Vec<u64>) = schema.parts.iter().filter_map(expectation).unzip();
    if expressions.is_empty() {
        return Ok(());
    }
    let query = format!("SELECT {}", expressions.join(", "));
    let found = cx.client.query(&query).await?;
    ensure(found.len() == 1 && has_values(&found[0], &values), || format!("{query} returns {found:?} in {schema:?}"))
}

/// Checks the number, the order and the names of the columns, and their values in all rows.
async fn check_columns(cx: &mut Context, schema: &Schema) -> Verdict {
    let columns = schema.parts.iter().filter(|part| part.kind == Kind::Column);
    let names: String = columns.clone().map(|column| format!(", {}", column.name)).collect();
    let values: Vec<u64> = columns.map(|column| column.value).collect();
    let expected = values.repeat(2);
    let rows = cx.client.query(&format!("SELECT *{names} FROM {ROWS}")).await?;
    let is_correct = !rows.is_empty() && rows.iter().all(|row| has_values(&row[2..], &expected));
    ensure(is_correct, || format!("{ROWS} has {rows:?} in {schema:?}"))
}

/// Compares by value, because a rewrite changes the types.
fn has_values(row: &[Value], expected: &[u64]) -> bool {
    let integer = |value: &Value| match *value {
        Value::Int4(number) => Some(i128::from(number)),
        Value::Int8(number) => Some(i128::from(number)),
        _ => None,
    };
    row.iter().map(integer).eq(expected.iter().map(|number| Some(i128::from(*number))))
}
