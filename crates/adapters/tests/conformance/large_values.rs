//! Tests that an embedded site returns a large value only to a caller that needs it.

use crate::fixture::{Fixture, TestResult, column, full_scan, key, table, text, update};
use crate::remote::in_memory;
use atoll_model::{ColumnMask, Result, Row, SqlType, UnreadValue, Value};
use atoll_ports::site::{Branch, Buffering, Isolation, LockMode, LockWait, Replica, RowChange, RowChunk};
use futures::TryStreamExt as _;
use std::sync::Arc;

async fn lock(branch: &dyn Branch, replica: &Replica) -> Result<Option<Row>> {
    let mut locked = branch.lock(replica, &[key(1)], LockMode::NoKeyExclusive, LockWait::Wait).await?;
    Ok(locked.pop().and_then(|locked| locked.row))
}

#[tokio::test]
async fn only_needed_values_are_returned() -> TestResult {
    let row = |views: i32, body: &Value| vec![Value::Int4(1), Value::Int4(views), body.clone()];
    let body = text(&"é".repeat(2500));
    for fixture in [Fixture::embedded().await?, Fixture::remote(in_memory).await?] {
        let columns = vec![
            column(1, "id", SqlType::Int4, true),
            column(2, "views", SqlType::Int4, true),
            column(3, "body", SqlType::Text, false),
        ];
        let whole = fixture.create(&Arc::new(table("docs", columns, 1, vec![]))).await?;
        let narrow = whole.clone().needing(ColumnMask::of([1]));
        fixture.write(&whole, vec![RowChange::Insert(row(0, &body))]).await?;

        let branch = fixture.begin(Isolation::ReadCommitted).await?;
        let found = branch.get(&narrow, &key(1)).await?.unwrap_or_default();
        let unread = found[2].clone();
        assert!(matches!(unread, Value::Unread(UnreadValue { bytes: 5000, characters: 2500, .. })), "{unread:?}");
        assert_eq!(found, row(0, &unread));
        let chunk = branch.scan_rows(&narrow, full_scan(&narrow))?.try_next().await?;
        assert!(matches!(chunk, Some(RowChunk::Decoded { rows, .. }) if rows == [row(0, &unread)]));
        assert_eq!(lock(&*branch, &narrow).await?, Some(row(0, &unread)));
        branch.apply_buffered(&whole, vec![update(row(0, &unread), row(1, &unread))], Buffering::IfInfallible).await?;
        // A remote branch has cached the row without its value.
        assert_eq!(branch.get(&whole, &key(1)).await?, Some(row(1, &body)));
        assert_eq!(lock(&*branch, &whole).await?, Some(row(1, &body)));
        branch.commit().await?;
        assert_eq!(fixture.rows(&whole).await?, [row(1, &body)]);
    }
    Ok(())
}
