//! Tests of the caches that save round trips at PostgreSQL sites. They must affect only timing.

use crate::fixture::{TestResult, account, accounts, begin, column, key, postgres, replica, table};
use crate::server::Server;
use atoll_model::{SqlType, Value};
use atoll_ports::query::{Arithmetic, SiteExpr};
use atoll_ports::site::{Isolation, RowChange};
use std::sync::Arc;

/// A row that was just changed is read correctly, whether from the cache or from the server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_rows_are_read_back() -> TestResult {
    let server = Server::start().await?;
    let site = postgres(1, &server.url("postgres"), &[])?;
    let at = replica(&accounts(), 0, site.id());
    let maker = begin(&site, Isolation::ReadCommitted).await?;
    maker.define(&at, None).await?;
    maker.apply(&at, (1..=2).map(|id| RowChange::Insert(account(id, &format!("{id}@x"), 0))).collect()).await?;
    maker.commit().await?;
    let balance = Box::new(SiteExpr::Column { source: 0, position: 2, ty: SqlType::Int8 });
    let one = Box::new(SiteExpr::Value(SqlType::Int8, Value::Int8(1)));
    let more = [(2, SiteExpr::Arithmetic(Arithmetic::Add, balance, one, SqlType::Int8))];
    let row = |id: i32, balance| Some(account(id, &format!("{id}@x"), balance));

    let branch = begin(&site, Isolation::ReadCommitted).await?;
    for n in 1..=3 {
        assert!(branch.update_row(&at, &key(1), &more).await?);
        assert_eq!(branch.get(&at, &key(1)).await?, row(1, n));
        assert_eq!(branch.get(&at, &key(2)).await?, row(2, 0));
    }
    let mark = branch.savepoint();
    assert!(branch.update_row(&at, &key(1), &more).await?);
    assert_eq!(branch.get(&at, &key(1)).await?, row(1, 4));
    branch.rollback_to(mark);
    assert_eq!(branch.get(&at, &key(1)).await?, row(1, 3));
    assert!(branch.update_row(&at, &key(1), &more).await?);
    branch.apply(&at, vec![RowChange::Delete(account(1, "1@x", 4))]).await?;
    assert_eq!(branch.get(&at, &key(1)).await?, None);
    branch.rollback();

    // Recent writes were read back, so this read is served from the cache without contacting the server.
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    assert!(branch.update_row(&at, &key(2), &more).await?);
    server
        .run("postgres", "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'atoll'")
        .await?;
    assert_eq!(branch.get(&at, &key(2)).await?, row(2, 1));
    assert!(branch.commit().await.is_err());
    Ok(())
}

/// A cached statement is not reused when the same text has parameters of a different type.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reprepares_statement_after_column_is_replaced() -> TestResult {
    let server = Server::start().await?;
    let site = postgres(1, &server.url("postgres"), &[("pool_size", "1")])?;
    let priced =
        |id, ty| table("goods", vec![column(1, "id", SqlType::Int4, true), column(id, "price", ty, false)], 1, vec![]);
    let old = priced(2, SqlType::Int8);
    let mut new = priced(3, SqlType::Float8);
    (new.id, new.fragments) = (old.id, old.fragments.clone());
    let (old, new) = (replica(&Arc::new(old), 0, site.id()), replica(&Arc::new(new), 0, site.id()));
    for (id, at, before, price, stored) in
        [(1, &old, None, Value::Int8(7), "7"), (2, &new, Some(&*old.table), Value::Float8(2.5), "2.5")]
    {
        let definer = begin(&site, Isolation::ReadCommitted).await?;
        definer.define(at, before).await?;
        definer.commit().await?;
        drop(definer);
        let branch = begin(&site, Isolation::ReadCommitted).await?;
        branch.apply(at, vec![RowChange::Insert(vec![Value::Int4(id), price])]).await?;
        branch.commit().await?;
        let sql = format!("SELECT count(*) FROM atoll.f{} WHERE id = {id} AND price = {stored}", at.fragment);
        assert_eq!(server.number("postgres", &sql).await?, 1);
    }
    Ok(())
}
