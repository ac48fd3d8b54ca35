//! Checks of creating, altering and purging the storage of replicas.

use crate::fixture::{
    Fixture, TestResult, account, accounts, begin, column, count, error_kind_of, full_scan, index, insert, key,
    replica, rows, table, text,
};
use atoll_model::{ColumnId, ErrorKind, IndexId, Row, SqlType, Table, Value};
use atoll_ports::site::{Isolation, Replica, ScanRequest};
use std::sync::Arc;

fn with_table(base: &Replica, table: Table) -> Replica {
    Replica { table: Arc::new(table), ..base.clone() }
}

pub async fn repeated_and_rolled_back_definitions(fixture: &Fixture) -> TestResult {
    let existing = fixture.accounts(0).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    branch.define(&existing, None).await?;
    branch.commit().await?;
    fixture.write(&existing, vec![insert(1, "1@x", 1)]).await?;

    // Create a replica, roll that back, and create it again.
    let table = accounts();
    let other = replica(&table, 0, fixture.first_site().id());
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    let savepoint = branch.savepoint();
    branch.define(&other, None).await?;
    branch.apply(&other, vec![insert(1, "1@x", 1)]).await?;
    branch.rollback_to(savepoint);
    branch.define(&other, None).await?;
    assert_eq!(count(&*branch, &other, full_scan(&other)).await?, 0);
    branch.apply(&other, vec![insert(2, "2@x", 1)]).await?;
    branch.commit().await?;
    assert_eq!(fixture.rows(&other).await?, [account(2, "2@x", 1)]);
    Ok(())
}

pub async fn columns(fixture: &Fixture) -> TestResult {
    let original = fixture.accounts(2).await?;
    // Apply RENAME COLUMN, ADD COLUMN with a value for existing rows, DROP NOT NULL and DROP COLUMN in sequence.
    let mut changed = (*original.table).clone();
    changed.columns[1].name = "mail \"address\"".into();
    let renamed = with_table(&original, changed.clone());
    let mut added = column(4, "note", SqlType::Varchar(Some(20)), true);
    added.missing = text("it's \\ new");
    changed.columns.push(added);
    changed.columns.push(column(5, "since", SqlType::Date, false));
    let extended = with_table(&original, changed.clone());
    changed.columns[3].not_null = false;
    changed.columns.retain(|c| c.id != ColumnId(3));
    changed.name = "customers".into();
    let last = with_table(&original, changed);

    let mut before = original.table.clone();
    for step in [&renamed, &extended, &last] {
        let branch = fixture.begin(Isolation::ReadCommitted).await?;
        branch.define(step, Some(&before)).await?;
        branch.rollback();
        let branch = fixture.begin(Isolation::ReadCommitted).await?;
        branch.define(step, Some(&before)).await?;
        assert_eq!(count(&*branch, step, full_scan(step)).await?, 2);
        branch.commit().await?;
        before = step.table.clone();
    }
    let row = |id: i32| -> Row { vec![Value::Int4(id), text(&format!("{id}@x")), text("it's \\ new"), Value::Null] };
    assert_eq!(fixture.rows(&last).await?, [row(1), row(2)]);
    let new = vec![Value::Int4(3), text("3@x"), Value::Null, Value::Date(1)];
    fixture.write(&last, vec![atoll_ports::site::RowChange::Insert(new.clone())]).await?;
    assert_eq!(fixture.rows(&last).await?[2], new);
    Ok(())
}

pub async fn indexes(fixture: &Fixture) -> TestResult {
    let original = fixture.accounts(5).await?;
    fixture.write(&original, vec![insert(6, "6@x", 7)]).await?;
    let mut changed = (*original.table).clone();
    changed.indexes.push(index(2, "accounts_balance", &[3, 1], false));
    let indexed = with_table(&original, changed.clone());
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    branch.define(&indexed, Some(&original.table)).await?;
    branch.build_index(&indexed, IndexId(2)).await?;
    let by_balance = ScanRequest { columns: vec![0], index: Some(IndexId(2)), ..full_scan(&original) };
    let ids = |rows: Vec<Row>| rows.iter().map(|row| row[0].as_i64()).collect::<Vec<_>>();
    let expected_ids = [6, 1, 2, 3, 4, 5].map(Some);
    assert_eq!(ids(rows(&*branch, &indexed, by_balance.clone()).await?), expected_ids);
    branch.commit().await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    assert_eq!(ids(rows(&*branch, &indexed, by_balance).await?), expected_ids);
    // End the transaction, because the engine's DDL may wait for readers.
    branch.rollback();

    // The existing rows violate a new unique index.
    changed.indexes.push(index(3, "accounts_balance_key", &[3], true));
    let unique = with_table(&original, changed.clone());
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    branch.define(&unique, Some(&indexed.table)).await?;
    let violation = branch.build_index(&unique, IndexId(3)).await.expect_err("five rows have the same balance");
    assert_eq!(
        (violation.kind(), violation.constraint_name()),
        (ErrorKind::UniqueViolation, Some("accounts_balance_key"))
    );
    assert_eq!(violation.message(), "could not create unique index \"accounts_balance_key\"");
    assert_eq!(violation.detail_text(), Some("Key (balance)=(100) is duplicated."));
    branch.rollback();

    // Dropping an index removes its constraint.
    changed.indexes.retain(|i| i.id == IndexId(2));
    let dropped = with_table(&original, changed);
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    branch.define(&dropped, Some(&indexed.table)).await?;
    let branch = if fixture.capabilities.drops_indexes_immediately {
        branch
    } else {
        branch.commit().await?;
        fixture.begin(Isolation::ReadCommitted).await?
    };
    branch.apply(&dropped, vec![insert(7, "1@x", 1)]).await?;
    branch.commit().await?;
    Ok(())
}

/// Checks that purging a replica is idempotent and does not affect another replica.
pub async fn purging(fixture: &Fixture) -> TestResult {
    let purged_replica = fixture.accounts(2).await?;
    let [first_site, second_site] = &fixture.sites;
    let other_replica = replica(&purged_replica.table, 0, second_site.id());
    let branch = begin(second_site, Isolation::ReadCommitted).await?;
    branch.define(&other_replica, None).await?;
    branch.apply(&other_replica, vec![insert(1, "1@x", 1)]).await?;
    branch.commit().await?;
    for _ in 0..2 {
        first_site.purge(purged_replica.fragment).await?;
    }
    // A new replica with the same id starts empty.
    assert_eq!(fixture.rows(&fixture.create(&purged_replica.table).await?).await?.len(), 0);
    let branch = begin(second_site, Isolation::ReadCommitted).await?;
    assert!(branch.get(&other_replica, &key(1)).await?.is_some());
    Ok(())
}

/// Checks that an engine either supports a column type or rejects it with a reason.
pub async fn unsupported_column_types(fixture: &Fixture) -> TestResult {
    let nested = SqlType::Array(Box::new(SqlType::Array(Box::new(SqlType::Int4))));
    for ty in [SqlType::Interval, nested] {
        let columns = vec![column(1, "id", SqlType::Int4, true), column(2, "x", ty.clone(), false)];
        let at = replica(&Arc::new(table("odd", columns, 1, vec![])), 0, fixture.first_site().id());
        let branch = fixture.begin(Isolation::ReadCommitted).await?;
        if let Err(error) = branch.define(&at, None).await {
            assert_eq!(error.kind(), ErrorKind::NotSupported, "{ty}");
            assert!(error.message().contains("column \"x\"") && error.detail_text().is_some(), "{error:?}");
            let allowed_kinds = [ErrorKind::NotSupported, ErrorKind::InFailedTransaction];
            assert!(error_kind_of(branch.commit().await).is_none_or(|kind| allowed_kinds.contains(&kind)));
        }
    }
    Ok(())
}
