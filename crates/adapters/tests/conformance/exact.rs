//! Checks of the exact types: values keep their text, and keys compare as numbers.

use crate::fixture::{Fixture, TestResult, column, error_kind_of, key, table};
use atoll_model::{ErrorKind, ExactType, Result, Row, SqlType, Value, text};
use atoll_ports::site::{Isolation, RowChange};
use std::sync::Arc;

/// Returns values of each exact type that its base type cannot hold, or would not keep apart.
pub fn samples() -> Result<Vec<(SqlType, Vec<Value>)>> {
    let array_of = |item: SqlType| SqlType::Array(Box::new(item));
    let texts: [(SqlType, &[&str]); 9] = [
        (SqlType::Numeric(None), &["1.0", "1.00", "0.000", "-1e-50", "1e50", "NaN", "Infinity", "-Infinity"]),
        (SqlType::Exact(ExactType::Numeric(Some((50, 2)))), &["1e47", "-0.5"]),
        (SqlType::Exact(ExactType::Numeric(Some((3, -2)))), &["12300", "0"]),
        (SqlType::Interval, &["1 day", "24 hours", "3000000 hours", "-1 month +2 days"]),
        (SqlType::Jsonb, &["[1]", "[1.0]", r#"{"ä": "\n"}"#]),
        (array_of(SqlType::Numeric(None)), &["{}", "{{1.0},{NULL}}", "[0:1]={NaN,2}"]),
        (array_of(SqlType::Text), &[r#"{{"a,b",""},{"NULL",NULL}}"#, "{ä}"]),
        (array_of(SqlType::Char(3)), &["{a}", r#"{{""}}"#]),
        (array_of(SqlType::TimestampTz(None)), &["{infinity}", "{{2024-01-01}}"]),
    ];
    let parse = |(ty, texts): (SqlType, &[&str])| {
        Ok((ty.exact(), texts.iter().map(|value| text::parse(&ty.exact(), value)).collect::<Result<_>>()?))
    };
    texts.into_iter().map(parse).collect()
}

pub async fn values_keep_their_text(fixture: &Fixture) -> TestResult {
    for (ty, mut values) in samples()? {
        let columns = vec![column(1, "id", SqlType::Int4, true), column(2, "v", ty, false)];
        let replica = fixture.create(&Arc::new(table("exact", columns, 1, vec![]))).await?;
        let rows = |values: &[Value]| -> Vec<Row> {
            values.iter().zip(0..).map(|(value, id)| vec![Value::Int4(id), value.clone()]).collect()
        };
        let before = rows(&values);
        fixture.write(&replica, before.iter().cloned().map(RowChange::Insert).collect()).await?;
        assert_eq!(fixture.rows(&replica).await?, before);
        values.rotate_left(1);
        let after = rows(&values);
        for (old, new) in before.into_iter().zip(after.clone()) {
            fixture.write(&replica, vec![RowChange::Update { old, new }]).await?;
        }
        assert_eq!(fixture.rows(&replica).await?, after);
        let branch = fixture.begin(Isolation::ReadCommitted).await?;
        assert_eq!(branch.get(&replica, &key(0)).await?.as_ref(), after.first());
    }
    Ok(())
}

pub async fn numeric_keys_ignore_the_scale(fixture: &Fixture) -> TestResult {
    let ty = ExactType::Numeric(None);
    let row = |text: &str| vec![Value::exact(&ty, text.into())];
    let columns = vec![column(1, "id", SqlType::Exact(ty.clone()), true)];
    let replica = fixture.create(&Arc::new(table("exact key", columns, 1, vec![]))).await?;
    let ordered = ["-Infinity", "-10", "-9.5", "1.0", "9", "10", "NaN"].map(row);
    fixture.write(&replica, ordered.iter().rev().cloned().map(RowChange::Insert).collect()).await?;
    assert_eq!(fixture.rows(&replica).await?, ordered);
    let duplicate = fixture.write(&replica, vec![RowChange::Insert(row("1.00"))]).await;
    assert_eq!(error_kind_of(duplicate), Some(ErrorKind::UniqueViolation));
    fixture.write(&replica, vec![RowChange::Update { old: row("1.0"), new: row("1.000") }]).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    assert_eq!(branch.get(&replica, &row("1")).await?, Some(row("1.000")));
    Ok(())
}
