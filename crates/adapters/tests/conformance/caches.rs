//! Tests of the caches that save round trips at PostgreSQL sites. They must affect only timing.

use crate::fixture::{TestResult, account, accounts, begin, column, key, postgres, pushdown, replica, table};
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
    let setup = begin(&site, Isolation::ReadCommitted).await?;
    setup.define(&at, None).await?;
    setup.apply(&at, (1..=2).map(|id| RowChange::Insert(account(id, &format!("{id}@x"), 0))).collect()).await?;
    setup.commit().await?;
    let balance = Box::new(SiteExpr::Column { source: 0, position: 2, ty: SqlType::Int8 });
    let one = Box::new(SiteExpr::Value(SqlType::Int8, Value::Int8(1)));
    let increment = [(2, SiteExpr::Arithmetic(Arithmetic::Add, balance, one, SqlType::Int8))];
    let row = |id: i32, balance| Some(account(id, &format!("{id}@x"), balance));

    let branch = begin(&site, Isolation::ReadCommitted).await?;
    for n in 1..=3 {
        assert!(pushdown(&branch).update_row(&at, &key(1), &increment).await?);
        assert_eq!(branch.get(&at, &key(1)).await?, row(1, n));
        assert_eq!(branch.get(&at, &key(2)).await?, row(2, 0));
    }
    let savepoint = branch.savepoint();
    assert!(pushdown(&branch).update_row(&at, &key(1), &increment).await?);
    assert_eq!(branch.get(&at, &key(1)).await?, row(1, 4));
    branch.rollback_to(savepoint);
    assert_eq!(branch.get(&at, &key(1)).await?, row(1, 3));
    assert!(pushdown(&branch).update_row(&at, &key(1), &increment).await?);
    branch.apply(&at, vec![RowChange::Delete(account(1, "1@x", 4))]).await?;
    assert_eq!(branch.get(&at, &key(1)).await?, None);
    branch.rollback();

    // Recent writes were read back, so this read is served from the cache without contacting the server.
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    assert!(pushdown(&branch).update_row(&at, &key(2), &increment).await?);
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
    let goods_table =
        |id, ty| table("goods", vec![column(1, "id", SqlType::Int4, true), column(id, "price", ty, false)], 1, vec![]);
    let old = goods_table(2, SqlType::Int8);
    let mut new = goods_table(3, SqlType::Float8);
    (new.id, new.fragments) = (old.id, old.fragments.clone());
    let old = replica(&Arc::new(old), 0, site.id());
    let new = replica(&Arc::new(new), 0, site.id());
    for (id, replica, before, price, stored) in
        [(1, &old, None, Value::Int8(7), "7"), (2, &new, Some(&*old.table), Value::Float8(2.5), "2.5")]
    {
        let ddl_branch = begin(&site, Isolation::ReadCommitted).await?;
        ddl_branch.define(replica, before).await?;
        ddl_branch.commit().await?;
        drop(ddl_branch);
        let branch = begin(&site, Isolation::ReadCommitted).await?;
        branch.apply(replica, vec![RowChange::Insert(vec![Value::Int4(id), price])]).await?;
        branch.commit().await?;
        let sql = format!("SELECT count(*) FROM atoll.f{} WHERE id = {id} AND price = {stored}", replica.fragment);
        assert_eq!(server.query_number("postgres", &sql).await?, 1);
    }
    Ok(())
}
