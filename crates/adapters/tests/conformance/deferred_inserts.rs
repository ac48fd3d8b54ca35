//! Tests of deferred inserts at PostgreSQL sites, which are sent with the next statement. Deferral must affect only
//! timing.

use crate::fixture::{TestResult, begin, column, failure, full_scan, postgres, replica, rows, table};
use crate::server::Server;
use atoll_model::{ErrorKind, Result, Row, SqlType, Value};
use atoll_ports::site::{Branch, BranchOptions, FinishOutcome, Isolation, PreparedName, Replica, RowChange, Site};
use std::sync::Arc;
use std::time::Duration;
use tokio_postgres::NoTls;

/// Creates `log (hidden bigint primary key, message text)`, whose keys only Atoll generates.
async fn log(site: &Arc<dyn Site>) -> Result<Replica> {
    let mut columns = vec![column(1, "atoll_row_id", SqlType::Int8, true), column(2, "message", SqlType::Text, false)];
    columns[0].hidden = true;
    let mut table = table("log", columns, 1, vec![]);
    table.primary_key = None;
    table.fragments[0].replicas = vec![site.id()];
    let at = replica(&Arc::new(table), 0, site.id());
    let branch = begin(site, Isolation::ReadCommitted).await?;
    branch.define(&at, None).await?;
    branch.commit().await?;
    Ok(at)
}

fn line(id: i64, message: &str) -> Row {
    vec![Value::Int8(id), Value::Text(message.into())]
}

async fn write(branch: &dyn Branch, at: &Replica, id: i64, message: &str) -> Result<()> {
    branch.apply(at, vec![RowChange::Insert(line(id, message))]).await
}

/// Opens a site with one connection, and inserts row 0 so that the insert statement is prepared on that connection.
async fn one_connection(server: &Server) -> Result<(Arc<dyn Site>, Replica)> {
    let site = postgres(1, &server.url("postgres"), &[("pool_size", "1")])?;
    let at = log(&site).await?;
    let first = begin(&site, Isolation::ReadCommitted).await?;
    write(&*first, &at, 0, "first").await?;
    first.commit().await?;
    Ok((site, at))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deferred_inserts_respect_order_and_savepoints() -> TestResult {
    let server = Server::start().await?;
    let (site, at) = one_connection(&server).await?;
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    write(&*branch, &at, 1, "kept").await?;
    let outer = branch.savepoint();
    write(&*branch, &at, 2, "undone").await?;
    let inner = branch.savepoint();
    branch.rollback_to(inner);
    assert_eq!(rows(&*branch, &at, full_scan(&at)).await?.len(), 3, "a scan must see the deferred insert");
    write(&*branch, &at, 3, "undone").await?;
    branch.rollback_to(outer);
    write(&*branch, &at, 4, "kept").await?;
    let last = branch.savepoint();
    branch.rollback_to(last);
    for id in 5..9 {
        write(&*branch, &at, id, "kept").await?;
    }
    branch.commit().await?;
    let reader = begin(&site, Isolation::ReadCommitted).await?;
    let found: Vec<Value> = rows(&*reader, &at, full_scan(&at)).await?.into_iter().map(|row| row[0].clone()).collect();
    assert_eq!(found, [0, 1, 4, 5, 6, 7, 8].map(Value::Int8));
    reader.rollback();

    let count = format!("SELECT count(*) FROM atoll.f{}", at.fragment);
    // The insert is rolled back with its transaction, and the connection is immediately reusable.
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    write(&*branch, &at, 9, "undone").await?;
    drop(branch);
    assert_eq!(server.number("postgres", &count).await?, 7);
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    write(&*branch, &at, 9, "prepared").await?;
    let name = PreparedName::new("atoll_test:held")?;
    branch.prepare(&name).await?;
    assert_eq!(server.number("postgres", &count).await?, 7);
    assert_eq!(site.finish(&name, true).await?, FinishOutcome::Now);
    assert_eq!(server.number("postgres", &count).await?, 8);
    Ok(())
}

/// If the server rejects a deferred insert when it is finally sent, the transaction fails with that error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deferred_insert_failure_is_reported() -> TestResult {
    let server = Server::start().await?;
    let (site, at) = one_connection(&server).await?;
    let narrow = format!("ALTER TABLE atoll.f{} ADD CONSTRAINT brief CHECK (length(message) < 10)", at.fragment);
    server.run("postgres", &narrow).await?;
    let name = PreparedName::new("atoll_test:refused")?;
    for end in ["commit", "prepare", "read", "write", "savepoint"] {
        let branch = begin(&site, Isolation::ReadCommitted).await?;
        write(&*branch, &at, 1, "not so brief").await?;
        let outcome = match end {
            "commit" => branch.commit().await.map(drop),
            "prepare" => branch.prepare(&name).await,
            "read" => rows(&*branch, &at, full_scan(&at)).await.map(drop),
            "write" => branch.apply(&at, vec![RowChange::Delete(line(0, "first"))]).await,
            _ => {
                let mark = branch.savepoint();
                let outcome = write(&*branch, &at, 2, "brief").await;
                // The insert failed before the savepoint was set, so rolling back to it does not clear the error.
                branch.rollback_to(mark);
                outcome
            }
        };
        assert_eq!(failure(outcome), Some(ErrorKind::CheckViolation), "{end}");
        assert!(branch.commit().await.is_err(), "{end}");
        assert!(site.in_doubt().await?.is_empty(), "{end}");
    }
    assert_eq!(server.number("postgres", &format!("SELECT count(*) FROM atoll.f{}", at.fragment)).await?, 1);
    Ok(())
}

/// A deferred insert returns without contacting the server. Abandoning the commit that sends it rolls it back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deferred_insert_does_not_wait_for_server() -> TestResult {
    let server = Server::start().await?;
    let (site, at) = one_connection(&server).await?;
    let (other, connection) = tokio_postgres::connect(&server.url("postgres"), NoTls).await?;
    tokio::spawn(connection);
    other.batch_execute(&format!("BEGIN; LOCK TABLE atoll.f{}", at.fragment)).await?;
    let branch = site.begin(BranchOptions::default()).await?;
    let limit = Duration::from_secs(20);
    tokio::time::timeout(limit, write(&*branch, &at, 1, "held")).await??;
    let committed = tokio::time::timeout(Duration::from_millis(300), branch.commit()).await;
    assert!(committed.is_err(), "the table is locked: {committed:?}");
    drop(branch);
    // Wait until the blocked statement has been cancelled.
    while server.number("postgres", "SELECT count(*) FROM pg_locks WHERE NOT granted").await? > 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    other.batch_execute("COMMIT").await?;
    let next = begin(&site, Isolation::ReadCommitted).await?;
    assert_eq!(tokio::time::timeout(limit, rows(&*next, &at, full_scan(&at))).await??.len(), 1);
    Ok(())
}
