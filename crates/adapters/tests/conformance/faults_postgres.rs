//! Tests of network faults at a PostgreSQL server.

use crate::faults::{
    self, UNRELATED_CA_CERTIFICATE, adopted_replica, all_operations_report_crash, create_accounts,
    missing_root_certificate, read_first_account,
};
use crate::fixture::{
    TestResult, account, accounts, begin, count, error_kind_of, full_scan, insert, key, lock, postgres, replica, rows,
};
use crate::proxy::{is_postgres_response_complete, response_dropping_proxy};
use crate::server::Server;
use atoll_e2e::forwarder::Forwarder;
use atoll_model::{ErrorKind, SiteEngine, SiteId, SqlType, Value};
use atoll_ports::site::{FinishOutcome, Isolation, PreparedName};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio_postgres::NoTls;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_scans_report_a_crash() -> TestResult {
    let mut server = Server::start().await?;
    let site = postgres(1, &server.url("postgres"), &[])?;
    all_operations_report_crash(&site, || server.crash()).await
}

#[tokio::test]
async fn reports_connection_errors() -> TestResult {
    let server = Server::start().await?;
    let closed_address = TcpListener::bind("127.0.0.1:0").await?.local_addr()?;
    for (url, expected_text) in [
        (server.url("postgres").replace("s3cret", "wrong-one"), "password authentication failed for user \"postgres\""),
        (server.url("nowhere"), "database \"nowhere\" does not exist"),
        (format!("postgres://app:wrong-one@{closed_address}/d"), "refused"),
        (format!("{}?sslmode=require", server.url("postgres")), "TLS"),
    ] {
        faults::wrong_address(&postgres(1, &url, &[])?, expected_text).await;
    }
    Ok(())
}

#[tokio::test]
async fn unresponsive_host_times_out_once() -> TestResult {
    faults::unresponsive_host(|address, options| postgres(1, &format!("postgres://app@{address}/d"), options)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_fails_operations_but_keeps_prepared_transactions() -> TestResult {
    let mut server = Server::start().await?;
    let site = postgres(1, &server.url("postgres"), &[])?;
    faults::crash_during_transactions(&site, &mut server, Server::crash, Server::restart).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exhausted_pool_rejects_and_recovers() -> TestResult {
    let server = Server::start().await?;
    let site = postgres(1, &server.url("postgres"), &[("pool_size", "2"), ("pool_timeout", "2s")])?;
    let replica = create_accounts(&site, 3).await?;
    let [a, b] = faults::exhaust_pool(&site, &replica).await?;
    a.rollback();
    assert!(read_first_account(&site, &replica).await?);
    drop(b);
    // Connections return to the pool however their branches end.
    assert_eq!(faults::end_branches_in_every_way(&site, &replica).await?, 0);
    assert!(read_first_account(&site, &replica).await?);
    let sql = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'atoll'";
    assert!(server.query_number("postgres", sql).await? <= 2 + 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancels_abandoned_statement() -> TestResult {
    let server = Server::start().await?;
    let site = postgres(1, &server.url("postgres"), &[])?;
    let lock_waits_sql = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    faults::abandoned_statement_is_cancelled(&site, async || server.query_number("postgres", lock_waits_sql).await)
        .await
}

/// Each abandoned read would otherwise keep one of the server's connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancels_abandoned_point_read() -> TestResult {
    let server = Server::start().await?;
    let site = postgres(1, &server.url("postgres"), &[])?;
    let replica = create_accounts(&site, 1).await?;
    let (holder, connection) = tokio_postgres::connect(&server.url("postgres"), NoTls).await?;
    tokio::spawn(connection);
    holder.batch_execute(&format!("BEGIN; LOCK TABLE atoll.f{}", replica.fragment)).await?;
    let wait_for_waiters = async |count| -> TestResult {
        // The server's own lock timeout would end the read after 30 s.
        let deadline = Instant::now() + Duration::from_secs(20);
        while server.query_number("postgres", "SELECT count(*) FROM pg_locks WHERE NOT granted").await? != count {
            assert!(Instant::now() < deadline, "the site should have {count} waiting statements");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    };
    let key = key(1);
    tokio::select! {
        row = site.read(&replica, &key, &[0]) => panic!("the table is locked: {row:?}"),
        waited = wait_for_waiters(1) => waited?,
    }
    wait_for_waiters(0).await
}

/// A cancel request must not overtake `BEGIN`, or the following statement would autocommit. The test detects a cancel
/// request by the new connection that it opens.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancellation_does_not_overtake_begin() -> TestResult {
    let server = Server::start().await?;
    let forwarder = Forwarder::to(server.address)?;
    let url = server.url("postgres").replace(&server.address.to_string(), &forwarder.address().to_string());
    let site = postgres(1, &url, &[("pool_size", "1")])?;
    let replica = create_accounts(&site, 1).await?;
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    let before = forwarder.connections();
    let delay = Duration::from_millis(100);
    forwarder.set_partitioned(true);
    assert!(tokio::time::timeout(delay, lock(&*branch, &replica, 1)).await.is_err());
    drop(branch);
    tokio::time::sleep(delay).await;
    assert_eq!(forwarder.connections(), before);
    forwarder.set_partitioned(false);
    let start = Instant::now();
    while forwarder.connections() == before {
        assert!(start.elapsed() < Duration::from_secs(20), "the statement was not cancelled");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_commit_response_has_unknown_outcome() -> TestResult {
    let server = Server::start().await?;
    let behind_proxy = async |command| {
        let (proxy, armed) = response_dropping_proxy(server.address, command, is_postgres_response_complete).await?;
        Ok((postgres(1, &server.url("postgres").replace(&server.address.to_string(), &proxy.to_string()), &[])?, armed))
    };
    faults::lost_during_commit(["COMMIT", "PREPARE TRANSACTION"], behind_proxy).await
}

#[tokio::test]
async fn reports_disabled_prepared_transactions() -> TestResult {
    let server = Server::start_with(&["max_prepared_transactions=0"]).await?;
    let site = postgres(1, &server.url("postgres"), &[])?;
    let replica = create_accounts(&site, 1).await?;
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    branch.apply(&replica, vec![insert(7, "7@x", 1)]).await?;
    let error =
        branch.prepare(&PreparedName::new("atoll_no:1")?).await.expect_err("prepared transactions are disabled");
    assert!(error.message().contains("prepared transactions are disabled at site \"site1\""), "{error}");
    assert!(error.hint_text().is_some_and(|hint| hint.contains("max_prepared_transactions")), "{error:?}");
    // Transactions that use only this site still work.
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    branch.apply(&replica, vec![insert(8, "8@x", 1)]).await?;
    branch.commit().await?;
    let reader = begin(&site, Isolation::ReadCommitted).await?;
    assert_eq!(rows(&*reader, &replica, full_scan(&replica)).await?, [account(0, "0@x", 100), account(8, "8@x", 1)]);
    Ok(())
}

/// Statistics queries block on tables that a prepared transaction has locked, but they must not prevent that
/// transaction from being committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statistics_queries_do_not_block_commit_prepared() -> TestResult {
    let server = Server::start().await?;
    let site = postgres(1, &server.url("postgres"), &[])?;
    let replicas =
        [create_accounts(&site, 1).await?, create_accounts(&site, 1).await?, create_accounts(&site, 1).await?];
    let tables: Vec<String> = replicas.iter().map(|replica| format!("atoll.f{}", replica.fragment)).collect();
    let sql = format!(
        "BEGIN; LOCK TABLE {} IN ACCESS EXCLUSIVE MODE; PREPARE TRANSACTION 'atoll_locks:1'",
        tables.join(", ")
    );
    server.run("postgres", &sql).await?;
    for replica in &replicas {
        site.statistics(replica.fragment);
    }
    tokio::time::sleep(Duration::from_millis(100)).await;
    let name = PreparedName::new("atoll_locks:1")?;
    let outcome = tokio::time::timeout(Duration::from_secs(10), site.finish(&name, true)).await??;
    assert_eq!(outcome, FinishOutcome::Resolved);
    assert!(read_first_account(&site, &replicas[0]).await.is_ok());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_unrepresentable_values() -> TestResult {
    let server = Server::start().await?;
    let site = postgres(1, &server.url("postgres"), &[])?;
    for (n, (ty, declared, value, kind)) in [
        (SqlType::Timestamp(None), "timestamp", "294276-01-01", ErrorKind::DatetimeOverflow),
        (SqlType::Numeric(None), "numeric", "NaN", ErrorKind::NumericOutOfRange),
        (SqlType::Numeric(None), "numeric", "1e30", ErrorKind::NumericOutOfRange),
        (SqlType::Numeric(None), "numeric", "0.12345678901", ErrorKind::NumericOutOfRange),
        (SqlType::Array(Box::new(SqlType::Int4)), "int[]", "{{1},{2}}", ErrorKind::NotSupported),
    ]
    .into_iter()
    .enumerate()
    {
        let name = format!("odd{n}");
        let sql = format!(
            "CREATE TABLE {name} (id int PRIMARY KEY, x {declared}); \
             INSERT INTO {name} VALUES (1, NULL), (2, '{value}'), (3, NULL)"
        );
        server.run("postgres", &sql).await?;
        let replica = adopted_replica(site.id(), &format!("public.{name}"), ty);
        faults::unreadable_value(&site, &replica, kind, &format!("{declared} {value}")).await?;
    }
    // On writes, text can be too long for a column that was altered directly at the site.
    let replica = create_accounts(&site, 0).await?;
    let alter = format!("ALTER TABLE atoll.f{} ALTER COLUMN email TYPE varchar(3)", replica.fragment);
    server.run("postgres", &alter).await?;
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    let outcome = branch.apply(&replica, vec![insert(1, "too long", 1)]).await;
    assert_eq!(error_kind_of(outcome), Some(ErrorKind::StringTooLong));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adopts_only_matching_tables() -> TestResult {
    let server = Server::start().await?;
    let site = postgres(1, &server.url("postgres"), &[])?;
    let sql = "CREATE SCHEMA shop; CREATE TABLE shop.\"Orders\" (x text, id int PRIMARY KEY); \
               INSERT INTO shop.\"Orders\" VALUES ('a', 1), ('B', 2), ('_', 3)";
    server.run("postgres", sql).await?;
    let replica = adopted_replica(site.id(), "shop.Orders", SqlType::Text);
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    branch.define(&replica, None).await?;
    branch.apply(&replica, vec![atoll_ports::site::RowChange::Insert(vec![Value::Int4(4), Value::Null])]).await?;
    branch.commit().await?;
    let reader = begin(&site, Isolation::ReadCommitted).await?;
    assert_eq!(count(&*reader, &replica, full_scan(&replica)).await?, 4);
    reader.rollback();
    // Purging does not drop an adopted table.
    site.purge(replica.fragment).await?;
    assert_eq!(server.query_number("postgres", "SELECT count(*) FROM shop.\"Orders\"").await?, 4);

    server
        .run(
            "postgres",
            "CREATE TABLE bare (id int NOT NULL, x text); CREATE TABLE more (id int PRIMARY KEY, x text, y int)",
        )
        .await?;
    for (name, ty, expected_text) in [
        ("shop.nothing", SqlType::Text, "There is no such table."),
        ("shop.Orders", SqlType::Int8, "Its column \"x\" is of type text instead of bigint."),
        ("public.bare", SqlType::Text, "It has no unique index on (id)."),
        ("public.more", SqlType::Text, "It has an extra column \"y\"."),
    ] {
        let expected = Some((ErrorKind::DatatypeMismatch, expected_text.to_owned()));
        assert_eq!(faults::expect_remote_error(&site, &adopted_replica(site.id(), name, ty)).await?, expected);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn honors_sslmode() -> TestResult {
    let mut server = Server::start().await?;
    let tls = Path::new(env!("CARGO_MANIFEST_DIR")).join("../front/tests/front/tls");
    let certificate = tls.join("cert.pem");
    server.enable_tls(&certificate, &tls.join("key.pem"))?;
    server.crash();
    server.restart().await?;
    let verify_full = format!("sslmode=verify-full&sslrootcert={}", certificate.display());
    let at = replica(&accounts(), 0, SiteId(1));
    for (mode, host, encrypted) in [
        ("sslmode=disable", "127.0.0.1", 0),
        ("sslmode=prefer", "127.0.0.1", 1),
        ("sslmode=require", "127.0.0.1", 1),
        (&verify_full, "localhost", 1),
    ] {
        let url = server.url("postgres").replace("127.0.0.1", host);
        let site = postgres(1, &format!("{url}?{mode}&application_name=encrypted"), &[])?;
        assert!(site.in_doubt().await?.is_empty());
        let sql = "SELECT count(*) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) \
                   WHERE ssl AND application_name = 'encrypted'";
        assert_eq!(server.query_number("postgres", sql).await?, encrypted, "{mode}");
        drop(site);
        // The server takes a moment to notice a closed connection.
        let deadline = Instant::now() + Duration::from_secs(25);
        while server.query_number("postgres", sql).await? > 0 {
            assert!(Instant::now() < deadline, "the connections of a dropped site are still open");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    // Verification against an unrelated CA fails.
    let other = tempfile::NamedTempFile::new()?;
    std::fs::write(other.path(), UNRELATED_CA_CERTIFICATE)?;
    let url = format!(
        "{}?sslmode=verify-full&sslrootcert={}",
        server.url("postgres").replace("127.0.0.1", "localhost"),
        other.path().display()
    );
    let error =
        read_first_account(&postgres(1, &url, &[])?, &at).await.expect_err("the certificate has a different issuer");
    assert_eq!(error.kind(), ErrorKind::SiteUnavailable);
    assert!(error.message().contains("certificate"), "{error}");
    missing_root_certificate(SiteEngine::Postgres, &url, &certificate, other.path()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn does_not_take_over_tables_of_another_database() -> TestResult {
    let server = Server::start().await?;
    let site = postgres(1, &server.url("postgres"), &[])?;
    let other = postgres(1, &server.url("postgres"), &[("schema", "Another one")])?;
    let read_key_from_table = async |table: &str| {
        server.query_number("postgres", &format!("SELECT id::bigint FROM \"Another one\".{table}")).await
    };
    faults::foreign_tables_are_not_taken_over(&site, &other, read_key_from_table).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discards_broken_connections() -> TestResult {
    let server = Server::start().await?;
    let site = postgres(1, &server.url("postgres"), &[("idle_check", "1ms")])?;
    let terminate_all_sql =
        "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE application_name = 'atoll'";
    faults::broken_connections(&site, async || server.query_number("postgres", terminate_all_sql).await).await
}
