//! Checks of creating, altering and purging the storage of replicas.

use crate::fixture::{
    Fixture, TestResult, account, accounts, begin, column, count, failure, full_scan, index, insert, key, replica,
    rows, table, text,
};
use atoll_model::{ColumnId, ErrorKind, IndexId, Row, SqlType, Table, Value};
use atoll_ports::site::{Isolation, Replica, ScanRequest};
use std::sync::Arc;

fn with_table(at: &Replica, table: Table) -> Replica {
    Replica { table: Arc::new(table), ..at.clone() }
}

pub async fn repeated_and_rolled_back_definitions(world: &Fixture) -> TestResult {
    let at = world.accounts(0).await?;
    let branch = world.begin(Isolation::ReadCommitted).await?;
    branch.define(&at, None).await?;
    branch.commit().await?;
    world.write(&at, vec![insert(1, "1@x", 1)]).await?;

    // Create a replica, roll that back, and create it again.
    let table = accounts();
    let other = replica(&table, 0, world.first_site().id());
    let branch = world.begin(Isolation::ReadCommitted).await?;
    let mark = branch.savepoint();
    branch.define(&other, None).await?;
    branch.apply(&other, vec![insert(1, "1@x", 1)]).await?;
    branch.rollback_to(mark);
    branch.define(&other, None).await?;
    assert_eq!(count(&*branch, &other, full_scan(&other)).await?, 0);
    branch.apply(&other, vec![insert(2, "2@x", 1)]).await?;
    branch.commit().await?;
    assert_eq!(world.rows(&other).await?, [account(2, "2@x", 1)]);
    Ok(())
}

pub async fn columns(world: &Fixture) -> TestResult {
    let at = world.accounts(2).await?;
    // Apply RENAME COLUMN, ADD COLUMN with a value for existing rows, DROP NOT NULL and DROP COLUMN in sequence.
    let mut changed = (*at.table).clone();
    changed.columns[1].name = "mail \"address\"".into();
    let renamed = with_table(&at, changed.clone());
    let mut added = column(4, "note", SqlType::Varchar(Some(20)), true);
    added.missing = text("it's \\ new");
    changed.columns.push(added);
    changed.columns.push(column(5, "since", SqlType::Date, false));
    let extended = with_table(&at, changed.clone());
    changed.columns[3].not_null = false;
    changed.columns.retain(|c| c.id != ColumnId(3));
    changed.name = "customers".into();
    let last = with_table(&at, changed);

    let mut before = at.table.clone();
    for step in [&renamed, &extended, &last] {
        let branch = world.begin(Isolation::ReadCommitted).await?;
        branch.define(step, Some(&before)).await?;
        branch.rollback();
        let branch = world.begin(Isolation::ReadCommitted).await?;
        branch.define(step, Some(&before)).await?;
        assert_eq!(count(&*branch, step, full_scan(step)).await?, 2);
        branch.commit().await?;
        before = step.table.clone();
    }
    let row = |id: i32| -> Row { vec![Value::Int4(id), text(&format!("{id}@x")), text("it's \\ new"), Value::Null] };
    assert_eq!(world.rows(&last).await?, [row(1), row(2)]);
    let new = vec![Value::Int4(3), text("3@x"), Value::Null, Value::Date(1)];
    world.write(&last, vec![atoll_ports::site::RowChange::Insert(new.clone())]).await?;
    assert_eq!(world.rows(&last).await?[2], new);
    Ok(())
}

pub async fn indexes(world: &Fixture) -> TestResult {
    let at = world.accounts(5).await?;
    world.write(&at, vec![insert(6, "6@x", 7)]).await?;
    let mut changed = (*at.table).clone();
    changed.indexes.push(index(2, "accounts_balance", &[3, 1], false));
    let indexed = with_table(&at, changed.clone());
    let branch = world.begin(Isolation::ReadCommitted).await?;
    branch.define(&indexed, Some(&at.table)).await?;
    branch.build_index(&indexed, IndexId(2)).await?;
    let by_balance = ScanRequest { columns: vec![0], index: Some(IndexId(2)), ..full_scan(&at) };
    let ids = |rows: Vec<Row>| rows.iter().map(|row| row[0].as_i64()).collect::<Vec<_>>();
    let order = [6, 1, 2, 3, 4, 5].map(Some);
    assert_eq!(ids(rows(&*branch, &indexed, by_balance.clone()).await?), order);
    branch.commit().await?;
    let branch = world.begin(Isolation::ReadCommitted).await?;
    assert_eq!(ids(rows(&*branch, &indexed, by_balance).await?), order);
    // End the transaction, because the engine's DDL may wait for readers.
    branch.rollback();

    // The existing rows violate a new unique index.
    changed.indexes.push(index(3, "accounts_balance_key", &[3], true));
    let unique = with_table(&at, changed.clone());
    let branch = world.begin(Isolation::ReadCommitted).await?;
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
    let dropped = with_table(&at, changed);
    let branch = world.begin(Isolation::ReadCommitted).await?;
    branch.define(&dropped, Some(&indexed.table)).await?;
    let branch = if world.capabilities.drops_at_once {
        branch
    } else {
        branch.commit().await?;
        world.begin(Isolation::ReadCommitted).await?
    };
    branch.apply(&dropped, vec![insert(7, "1@x", 1)]).await?;
    branch.commit().await?;
    Ok(())
}

/// Checks that purging a replica is idempotent and does not affect another replica.
pub async fn purging(world: &Fixture) -> TestResult {
    let at = world.accounts(2).await?;
    let [here, there] = &world.sites;
    let copy = replica(&at.table, 0, there.id());
    let branch = begin(there, Isolation::ReadCommitted).await?;
    branch.define(&copy, None).await?;
    branch.apply(&copy, vec![insert(1, "1@x", 1)]).await?;
    branch.commit().await?;
    for _ in 0..2 {
        here.purge(at.fragment).await?;
    }
    // A new replica with the same id starts empty.
    assert_eq!(world.rows(&world.create(&at.table).await?).await?.len(), 0);
    let branch = begin(there, Isolation::ReadCommitted).await?;
    assert!(branch.get(&copy, &key(1)).await?.is_some());
    Ok(())
}

/// Checks that an engine either supports a column type or rejects it with a reason.
pub async fn unsupported_column_types(world: &Fixture) -> TestResult {
    let nested = SqlType::Array(Box::new(SqlType::Array(Box::new(SqlType::Int4))));
    for ty in [SqlType::Interval, nested] {
        let columns = vec![column(1, "id", SqlType::Int4, true), column(2, "x", ty.clone(), false)];
        let at = replica(&Arc::new(table("odd", columns, 1, vec![])), 0, world.first_site().id());
        let branch = world.begin(Isolation::ReadCommitted).await?;
        if let Err(error) = branch.define(&at, None).await {
            assert_eq!(error.kind(), ErrorKind::NotSupported, "{ty}");
            assert!(error.message().contains("column \"x\"") && error.detail_text().is_some(), "{error:?}");
            let allowed_kinds = [ErrorKind::NotSupported, ErrorKind::InFailedTransaction];
            assert!(failure(branch.commit().await).is_none_or(|kind| allowed_kinds.contains(&kind)));
        }
    }
    Ok(())
}
