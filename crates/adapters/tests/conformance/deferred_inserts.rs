//! Tests of deferred inserts at PostgreSQL sites, which are sent with the next statement. Deferral must affect only
//! timing.

use crate::fixture::{TestResult, begin, column, error_kind_of, full_scan, postgres, replica, rows, table};
use crate::server::Server;
use atoll_model::{ErrorKind, Result, Row, SqlType, Value};
use atoll_ports::site::{Branch, BranchOptions, FinishOutcome, Isolation, PreparedName, Replica, RowChange, Site};
use std::sync::Arc;
use std::time::Duration;
use tokio_postgres::NoTls;

/// Creates `log (hidden bigint primary key, message text)`, whose keys only Atoll generates.
async fn create_log_table(site: &Arc<dyn Site>) -> Result<Replica> {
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

fn log_row(id: i64, message: &str) -> Row {
    vec![Value::Int8(id), Value::Text(message.into())]
}

async fn write(branch: &dyn Branch, replica: &Replica, id: i64, message: &str) -> Result<()> {
    branch.apply(replica, vec![RowChange::Insert(log_row(id, message))]).await
}

/// Opens a site with one connection, and inserts row 0 so that the insert statement is prepared on that connection.
async fn open_single_connection_site(server: &Server) -> Result<(Arc<dyn Site>, Replica)> {
    let site = postgres(1, &server.url("postgres"), &[("pool_size", "1")])?;
    let replica = create_log_table(&site).await?;
    let first = begin(&site, Isolation::ReadCommitted).await?;
    write(&*first, &replica, 0, "first").await?;
    first.commit().await?;
    Ok((site, replica))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deferred_inserts_respect_order_and_savepoints() -> TestResult {
    let server = Server::start().await?;
    let (site, replica) = open_single_connection_site(&server).await?;
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    write(&*branch, &replica, 1, "kept").await?;
    let outer = branch.savepoint();
    write(&*branch, &replica, 2, "undone").await?;
    let inner = branch.savepoint();
    branch.rollback_to(inner);
    assert_eq!(rows(&*branch, &replica, full_scan(&replica)).await?.len(), 3, "a scan must see the deferred insert");
    write(&*branch, &replica, 3, "undone").await?;
    branch.rollback_to(outer);
    write(&*branch, &replica, 4, "kept").await?;
    let last = branch.savepoint();
    branch.rollback_to(last);
    for id in 5..9 {
        write(&*branch, &replica, id, "kept").await?;
    }
    branch.commit().await?;
    let reader = begin(&site, Isolation::ReadCommitted).await?;
    let ids: Vec<Value> =
        rows(&*reader, &replica, full_scan(&replica)).await?.into_iter().map(|row| row[0].clone()).collect();
    assert_eq!(ids, [0, 1, 4, 5, 6, 7, 8].map(Value::Int8));
    reader.rollback();

    let count = format!("SELECT count(*) FROM atoll.f{}", replica.fragment);
    // The insert is rolled back with its transaction, and the connection is immediately reusable.
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    write(&*branch, &replica, 9, "undone").await?;
    drop(branch);
    assert_eq!(server.query_number("postgres", &count).await?, 7);
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    write(&*branch, &replica, 9, "prepared").await?;
    let name = PreparedName::new("atoll_test:held")?;
    branch.prepare(&name).await?;
    assert_eq!(server.query_number("postgres", &count).await?, 7);
    assert_eq!(site.finish(&name, true).await?, FinishOutcome::Resolved);
    assert_eq!(server.query_number("postgres", &count).await?, 8);
    Ok(())
}

/// If the server rejects a deferred insert when it is finally sent, the transaction fails with that error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deferred_insert_failure_is_reported() -> TestResult {
    let server = Server::start().await?;
    let (site, replica) = open_single_connection_site(&server).await?;
    let add_constraint =
        format!("ALTER TABLE atoll.f{} ADD CONSTRAINT brief CHECK (length(message) < 10)", replica.fragment);
    server.run("postgres", &add_constraint).await?;
    let name = PreparedName::new("atoll_test:refused")?;
    for next_operation in ["commit", "prepare", "read", "write", "savepoint"] {
        let branch = begin(&site, Isolation::ReadCommitted).await?;
        write(&*branch, &replica, 1, "not so brief").await?;
        let outcome = match next_operation {
            "commit" => branch.commit().await.map(drop),
            "prepare" => branch.prepare(&name).await,
            "read" => rows(&*branch, &replica, full_scan(&replica)).await.map(drop),
            "write" => branch.apply(&replica, vec![RowChange::Delete(log_row(0, "first"))]).await,
            _ => {
                let savepoint = branch.savepoint();
                let outcome = write(&*branch, &replica, 2, "brief").await;
                // The rejected insert was issued before the savepoint, so rolling back to the savepoint does not clear
                // the error.
                branch.rollback_to(savepoint);
                outcome
            }
        };
        assert_eq!(error_kind_of(outcome), Some(ErrorKind::CheckViolation), "{next_operation}");
        assert!(branch.commit().await.is_err(), "{next_operation}");
        assert!(site.in_doubt().await?.is_empty(), "{next_operation}");
    }
    assert_eq!(server.query_number("postgres", &format!("SELECT count(*) FROM atoll.f{}", replica.fragment)).await?, 1);
    Ok(())
}

/// A deferred insert returns without contacting the server. Abandoning the commit that sends it rolls it back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deferred_insert_does_not_wait_for_server() -> TestResult {
    let server = Server::start().await?;
    let (site, replica) = open_single_connection_site(&server).await?;
    let (other, connection) = tokio_postgres::connect(&server.url("postgres"), NoTls).await?;
    tokio::spawn(connection);
    other.batch_execute(&format!("BEGIN; LOCK TABLE atoll.f{}", replica.fragment)).await?;
    let branch = site.begin(BranchOptions::default()).await?;
    let timeout = Duration::from_secs(20);
    tokio::time::timeout(timeout, write(&*branch, &replica, 1, "held")).await??;
    let committed = tokio::time::timeout(Duration::from_millis(300), branch.commit()).await;
    assert!(committed.is_err(), "the table is locked: {committed:?}");
    drop(branch);
    // Wait until the blocked statement has been cancelled.
    while server.query_number("postgres", "SELECT count(*) FROM pg_locks WHERE NOT granted").await? > 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    other.batch_execute("COMMIT").await?;
    let next = begin(&site, Isolation::ReadCommitted).await?;
    assert_eq!(tokio::time::timeout(timeout, rows(&*next, &replica, full_scan(&replica))).await??.len(), 1);
    Ok(())
}
