//! Checks of writing rows.

use crate::fixture::{
    Fixture, TestResult, account, column, error_kind_of, insert, key, lock, pushdown, table, text, update,
};
use atoll_model::{ErrorKind, SiteEngine, SqlType, Value};
use atoll_ports::query::{Arithmetic, SiteExpr};
use atoll_ports::site::{GuardedInsert, Isolation, LockMode, LockWait, RowChange};
use std::sync::Arc;

pub async fn guarded_insert(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(2).await?;
    for (balance, predecessor, expected) in [(99, 2, false), (100, 7, false), (100, 2, true)] {
        let guard = account(1, "1@x", balance);
        let predecessor = Some(key(predecessor));
        let insert = GuardedInsert { guard, predecessor, rows: vec![account(8, "8@x", 0), account(9, "9@x", 0)] };
        assert_eq!(fixture.first_site().insert_guarded(&replica, insert).await?, expected);
        assert_eq!(fixture.rows(&replica).await?.len(), if expected { 4 } else { 2 });
    }
    Ok(())
}

pub async fn uniqueness(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(3).await?;
    for (change, constraint, detail) in [
        (insert(9, "2@x", 0), "accounts_email_key", "Key (email)=(2@x) already exists."),
        (insert(2, "9@x", 0), "accounts_pkey", "Key (id)=(2) already exists."),
        (
            update(account(1, "1@x", 100), account(1, "3@x", 100)),
            "accounts_email_key",
            "Key (email)=(3@x) already exists.",
        ),
        (update(account(1, "1@x", 100), account(2, "1@x", 100)), "accounts_pkey", "Key (id)=(2) already exists."),
    ] {
        let branch = fixture.begin(Isolation::ReadCommitted).await?;
        branch.lock(&replica, &[key(1)], LockMode::Exclusive, LockWait::Wait).await?;
        let violation = branch.apply(&replica, vec![change]).await.expect_err("the value exists");
        assert_eq!((violation.kind(), violation.constraint_name()), (ErrorKind::UniqueViolation, Some(constraint)));
        assert_eq!(violation.detail_text(), Some(detail));
        assert_eq!(violation.table_name(), Some("accounts"));
        let message = format!("duplicate key value violates unique constraint \"{constraint}\"");
        assert_eq!(violation.message(), message);
    }
    // The duplicate is one row of a bulk insert.
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    let many = (10..3000).map(|i| insert(i, &format!("{}@x", if i == 1500 { 2 } else { i }), 0)).collect();
    let violation = branch.apply(&replica, many).await.expect_err("the value exists");
    assert_eq!(
        (violation.kind(), violation.constraint_name()),
        (ErrorKind::UniqueViolation, Some("accounts_email_key"))
    );
    assert_eq!(violation.detail_text(), Some("Key (email)=(2@x) already exists."));
    branch.rollback();
    // NULLs do not conflict with each other.
    let insert_nulls = |id| RowChange::Insert(vec![Value::Int4(id), Value::Null, Value::Null]);
    fixture.write(&replica, vec![insert_nulls(10), insert_nulls(11)]).await?;
    // The duplicate is within one call.
    let duplicate = fixture.write(&replica, vec![insert(12, "new", 0), insert(13, "new", 0)]).await;
    assert_eq!(error_kind_of(duplicate), Some(ErrorKind::UniqueViolation));
    Ok(())
}

/// Checks single-row updates that the site computes itself.
pub async fn changed_in_place(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(3).await?;
    let balance = || Box::new(SiteExpr::Column { source: 0, position: 2, ty: SqlType::Int8 });
    let number = |n: i64| Box::new(SiteExpr::Value(SqlType::Int8, Value::Int8(n)));
    let balance_update = |operator, n| vec![(2, SiteExpr::Arithmetic(operator, balance(), number(n), SqlType::Int8))];
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    if fixture.first_site().engine() != SiteEngine::Postgres {
        assert!(branch.update_pushdown().is_none());
        return Ok(());
    }
    assert!(pushdown(&branch).update_row(&replica, &key(1), &balance_update(Arithmetic::Add, 5)).await?);
    assert!(pushdown(&branch).update_row(&replica, &key(1), &balance_update(Arithmetic::Multiply, -2)).await?);
    assert!(pushdown(&branch).update_row(&replica, &key(2), &balance_update(Arithmetic::Subtract, 1)).await?);
    assert!(!pushdown(&branch).update_row(&replica, &key(9), &balance_update(Arithmetic::Add, 5)).await?);
    assert!(branch.has_writes() && branch.has_locks());
    assert_eq!(branch.get(&replica, &key(1)).await?, Some(account(1, "1@x", -210)));

    // A concurrent update waits for the row lock.
    let other = fixture.begin(Isolation::ReadCommitted).await?;
    let blocked_update = pushdown(&other).update_row(&replica, &key(1), &balance_update(Arithmetic::Add, 5)).await;
    assert_eq!(error_kind_of(blocked_update), Some(ErrorKind::LockTimeout));
    other.rollback();
    let savepoint = branch.savepoint();
    let overflow = pushdown(&branch).update_row(&replica, &key(2), &balance_update(Arithmetic::Add, i64::MAX)).await;
    assert_eq!(error_kind_of(overflow), Some(ErrorKind::NumericOutOfRange));
    branch.rollback_to(savepoint);
    branch.commit().await?;
    let rows = [account(1, "1@x", -210), account(2, "2@x", 99), account(3, "3@x", 100)];
    assert_eq!(fixture.rows(&replica).await?, rows);

    // The returned old row is the one that a concurrent transaction has committed.
    let first = fixture.begin(Isolation::ReadCommitted).await?;
    let second = fixture.begin(Isolation::ReadCommitted).await?;
    let second_key = key(2);
    let increment = balance_update(Arithmetic::Add, 1);
    pushdown(&first).update_row(&replica, &second_key, &increment).await?;
    let (change, _) =
        tokio::try_join!(pushdown(&second).update_returning(&replica, &second_key, &increment), first.commit())?;
    assert_eq!(change, Some(RowChange::Update { old: account(2, "2@x", 100), new: account(2, "2@x", 101) }));
    assert_eq!(pushdown(&second).update_returning(&replica, &key(9), &increment).await?, None);
    second.rollback();

    // A concurrent commit is never overwritten. At the stricter isolation levels, the later update fails.
    let stale_branch = fixture.begin(Isolation::RepeatableRead).await?;
    assert!(stale_branch.get(&replica, &key(3)).await?.is_some());
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    pushdown(&branch).update_row(&replica, &key(3), &balance_update(Arithmetic::Add, 1)).await?;
    branch.commit().await?;
    let stale_update = pushdown(&stale_branch).update_row(&replica, &key(3), &balance_update(Arithmetic::Add, 1)).await;
    assert_eq!(error_kind_of(stale_update), Some(ErrorKind::SerializationFailure));
    Ok(())
}

/// Checks that uniqueness is enforced at the end of a call, not for each row.
pub async fn exchanged_values(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(4).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    let keys: Vec<_> = (1..=4).map(key).collect();
    branch.lock(&replica, &keys, LockMode::Exclusive, LockWait::Wait).await?;
    let row = |id, email| account(id, email, 100);
    branch
        .apply(
            &replica,
            vec![
                // Two rows swap their emails, and two swap their keys. One of them also changes an unrelated column.
                update(row(1, "1@x"), row(1, "2@x")),
                update(row(2, "2@x"), row(2, "1@x")),
                update(row(3, "3@x"), row(4, "3@x")),
                update(row(4, "4@x"), account(3, "4@x", 7)),
            ],
        )
        .await?;
    branch.commit().await?;
    assert_eq!(fixture.rows(&replica).await?, [row(1, "2@x"), row(2, "1@x"), account(3, "4@x", 7), row(4, "3@x")]);
    Ok(())
}

pub async fn many_rows(fixture: &Fixture) -> TestResult {
    let tags = SqlType::Array(Box::new(SqlType::Text));
    let columns = vec![
        column(1, "a", SqlType::Int4, true),
        column(2, "b", SqlType::Text, true),
        column(3, "tags", tags, false),
        column(4, "n", SqlType::Int8, false),
    ];
    let replica = fixture.create(&Arc::new(table("many", columns, 2, vec![]))).await?;
    let row = |i: i32, n: i64| {
        let tags = Value::Array(vec![text("{x}"), Value::Null, text(&format!("{i}"))]);
        vec![Value::Int4(i / 2), text(&format!("{i:06}")), tags, Value::Int8(n)]
    };
    let all: Vec<_> = (0..5000).map(|i| row(i, 0)).collect();
    fixture.write(&replica, all.iter().cloned().map(RowChange::Insert).collect()).await?;
    assert_eq!(fixture.rows(&replica).await?, all);

    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    let keys: Vec<_> = all.iter().map(|row| row[..2].to_vec()).collect();
    let locked = branch.lock(&replica, &keys, LockMode::Exclusive, LockWait::Wait).await?;
    assert_eq!(locked.len(), all.len());
    assert!(locked.iter().zip(&all).all(|(l, row)| l.locked && l.row.as_ref() == Some(row)));
    let changes = (0..5000).map(|i| match i % 5 {
        0 => RowChange::Delete(row(i, 0)),
        _ => update(row(i, 0), row(i, i64::from(i))),
    });
    branch.apply(&replica, changes.collect()).await?;
    branch.commit().await?;
    let expected: Vec<_> = (0..5000).filter(|i| i % 5 != 0).map(|i| row(i, i64::from(i))).collect();
    assert_eq!(fixture.rows(&replica).await?, expected);
    Ok(())
}

pub async fn deletes_apply_before_inserts(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(3).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    branch.lock(&replica, &[key(1), key(2)], LockMode::Exclusive, LockWait::Wait).await?;
    let changes = vec![
        insert(1, "2@x", 1),
        RowChange::Delete(account(1, "1@x", 100)),
        update(account(2, "2@x", 100), account(2, "1@x", 100)),
    ];
    branch.apply(&replica, changes).await?;
    branch.apply(&replica, vec![]).await?;
    branch.commit().await?;
    assert_eq!(fixture.rows(&replica).await?, [account(1, "2@x", 1), account(2, "1@x", 100), account(3, "3@x", 100)]);
    Ok(())
}

/// Checks that a transaction can delete a row and insert it again.
pub async fn delete_and_reinsert(fixture: &Fixture) -> TestResult {
    let replica = fixture.accounts(1).await?;
    let branch = fixture.begin(Isolation::ReadCommitted).await?;
    lock(&*branch, &replica, 1).await?;
    branch.apply(&replica, vec![RowChange::Delete(account(1, "1@x", 100))]).await?;
    assert_eq!(branch.get(&replica, &key(1)).await?, None);
    assert_eq!(lock(&*branch, &replica, 1).await?.row, None);
    branch.apply(&replica, vec![insert(1, "1@x", 1)]).await?;
    branch.commit().await?;
    assert_eq!(fixture.rows(&replica).await?, [account(1, "1@x", 1)]);
    Ok(())
}
