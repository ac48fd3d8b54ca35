//! Tests of network faults at a MariaDB or MySQL server, and of objects that its non-transactional DDL leaves behind.

use crate::faults::{
    self, CheckResult, UNRELATED_CA_CERTIFICATE, adopted_replica, all_operations_report_crash, create_accounts,
    missing_root_certificate, read_first_account,
};
use crate::fixture::{
    TestResult, account, accounts, begin, count, error_kind_of, full_scan, index, insert, key, lock, mysql, replica,
    rows, set_balance,
};
use crate::maria::Maria;
use crate::proxy::{is_mariadb_response_complete, response_dropping_proxy};
use atoll_e2e::mariadb::MariaDb;
use atoll_model::{ErrorKind, IndexId, Outcome, SiteEngine, SqlType, Value};
use atoll_ports::site::{FinishOutcome, Isolation, PreparedName, Replica, RowChange, Site};
use mysql_async::Conn;
use mysql_async::prelude::Queryable as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;

/// Counts Atoll's connections, excluding the test's own.
const COUNT_CONNECTIONS_SQL: &str =
    "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE ID <> CONNECTION_ID() AND USER = 'app'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_connection_errors() -> TestResult {
    let server = Maria::start().await?;
    let closed_address = TcpListener::bind("127.0.0.1:0").await?.local_addr()?;
    for (url, expected_text) in [
        (server.url("app").replace("s3cret", "wrong-one"), "Access denied for user 'app'"),
        (server.url("nowhere"), "Unknown database 'nowhere'"),
        (format!("mysql://app:wrong-one@{closed_address}/d"), "refused"),
        (format!("{}?sslmode=require", server.url("app")), "TLS"),
    ] {
        faults::wrong_address(&mysql(1, &url, &[])?, expected_text).await;
    }
    Ok(())
}

#[tokio::test]
async fn unresponsive_host_times_out_once() -> TestResult {
    faults::unresponsive_host(|address, options| mysql(1, &format!("mysql://app@{address}/d"), options)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_fails_operations_but_keeps_prepared_transactions() -> TestResult {
    let mut server = Maria::start().await?;
    let site = mysql(1, &server.url("app"), &[])?;
    let start_again = async |server: &mut MariaDb| tokio::task::block_in_place(|| server.start_again());
    faults::crash_during_transactions(&site, &mut server.server, MariaDb::crash, start_again).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_scans_report_a_crash() -> TestResult {
    let mut server = Maria::start().await?;
    let site = mysql(1, &server.url("app"), &[])?;
    all_operations_report_crash(&site, || server.server.crash()).await
}

/// A restarted server reuses connection IDs, so the ID of a lost connection can belong to another client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_lost_in_a_restart_kills_no_other_client() -> TestResult {
    let mut server = Maria::start().await?;
    // Skip the IDs that the restart itself will use.
    for _ in 0..10 {
        Conn::from_url(server.url("app")).await?.disconnect().await?;
    }
    let site = mysql(1, &server.url("app"), &[])?;
    let replica = create_accounts(&site, 3).await?;
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    set_balance(&*branch, &replica, 1, 5).await?;
    let last_id = Conn::from_url(server.url("app")).await?.id();

    server.server.crash();
    // The server's start time has a resolution of one second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    tokio::task::block_in_place(|| server.server.start_again())?;
    let mut clients: Vec<Conn> = Vec::new();
    while clients.last().is_none_or(|client| client.id() < last_id) {
        clients.push(Conn::from_url(server.url("app")).await?);
    }
    let deadline = Instant::now() + Duration::from_secs(30);
    while site.in_doubt().await.is_err() {
        assert!(Instant::now() < deadline, "the site did not reconnect");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    assert!(set_balance(&*branch, &replica, 2, 5).await.is_err());
    drop(branch);
    // Connections are killed in the background.
    tokio::time::sleep(Duration::from_millis(500)).await;
    for client in &mut clients {
        assert!(client.ping().await.is_ok(), "connection {} was killed", client.id());
    }
    Ok(())
}

/// One process can finish a transaction that another process has prepared, even while the preparing process still holds
/// the connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finishes_transaction_prepared_by_another_process() -> TestResult {
    let server = Maria::start().await?;
    let preparing_site = mysql(1, &server.url("app"), &[("pool_size", "1"), ("pool_timeout", "5s")])?;
    let other = mysql(1, &server.url("app"), &[])?;
    let replica = create_accounts(&preparing_site, 3).await?;
    let to_commit = PreparedName::new("atoll_other:1")?;
    let to_roll_back = PreparedName::new("atoll_other:2")?;
    for (name, commit, id) in [(&to_commit, true, 7), (&to_roll_back, false, 8)] {
        let branch = begin(&preparing_site, Isolation::ReadCommitted).await?;
        branch.apply(&replica, vec![insert(id, &format!("{id}@x"), 1)]).await?;
        branch.prepare(name).await?;
        assert_eq!(other.in_doubt().await?, std::slice::from_ref(name));
        assert_eq!(other.finish(name, commit).await?, FinishOutcome::Resolved);
        assert_eq!(other.finish(name, commit).await?, FinishOutcome::Missing);
        assert!(preparing_site.in_doubt().await?.is_empty());
        assert_eq!(preparing_site.finish(name, commit).await?, FinishOutcome::Missing);
        // The pool's only connection is available again.
        let reader = begin(&preparing_site, Isolation::ReadCommitted).await?;
        assert_eq!(reader.get(&replica, &key(id)).await?.is_some(), commit);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exhausted_pool_rejects_and_recovers() -> TestResult {
    let server = Maria::start().await?;
    let site = mysql(1, &server.url("app"), &[("pool_size", "2"), ("pool_timeout", "100ms")])?;
    let replica = create_accounts(&site, 3).await?;
    let [a, b] = faults::exhaust_pool(&site, &replica).await?;
    a.rollback();
    let await_connection = async || {
        let deadline = Instant::now() + Duration::from_secs(25);
        loop {
            match read_first_account(&site, &replica).await {
                Ok(is_found) => break is_found,
                Err(error) => assert!(Instant::now() < deadline, "no connection returned to the pool: {error}"),
            }
        }
    };
    assert!(await_connection().await);
    drop(b);
    // Connections return to the pool however their branches end.
    faults::end_branches_in_every_way(&site, &replica).await?;
    assert!(await_connection().await);
    assert!(server.query_number("app", COUNT_CONNECTIONS_SQL).await? <= 2 + 2);
    Ok(())
}

/// One connection suffices for a statement that reads and then writes, but the statement then loses its read snapshot
/// when it starts to write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn works_with_pool_size_one() -> TestResult {
    let server = Maria::start().await?;
    let site = mysql(1, &server.url("app"), &[("pool_size", "1"), ("pool_timeout", "5s")])?;
    let replica = create_accounts(&site, 3).await?;
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    assert_eq!(rows(&*branch, &replica, full_scan(&replica)).await?.len(), 3);
    assert!(lock(&*branch, &replica, 1).await?.changed, "without the snapshot, the row must be reported as changed");
    branch.begin_statement();
    assert_eq!(rows(&*branch, &replica, full_scan(&replica)).await?.len(), 3);
    assert!(!lock(&*branch, &replica, 1).await?.changed);
    assert!(!lock(&*branch, &replica, 2).await?.changed);
    set_balance(&*branch, &replica, 1, 5).await?;
    branch.commit().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancels_abandoned_statement() -> TestResult {
    let server = Maria::start().await?;
    let site = mysql(1, &server.url("app"), &[])?;
    let lock_waits_sql = "SELECT COUNT(*) FROM information_schema.INNODB_TRX WHERE trx_state = 'LOCK WAIT'";
    faults::abandoned_statement_is_cancelled(&site, async || server.query_number("app", lock_waits_sql).await).await
}

/// A partially read response is never mistaken for the next one. After a request is abandoned, later requests either
/// succeed or fail the transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_response_is_not_mistaken_for_next() -> TestResult {
    let server = Maria::start().await?;
    let site = mysql(1, &server.url("app"), &[])?;
    let replica = create_accounts(&site, 3).await?;
    for isolation in [Isolation::ReadCommitted, Isolation::RepeatableRead] {
        for polls in 1..8 {
            let branch = begin(&site, isolation).await?;
            poll_then_drop(polls, branch.take_snapshot()).await;
            for id in [1, 2] {
                assert_eq!(
                    branch.get(&replica, &key(id)).await?.map(|row| row[0].clone()),
                    Some(Value::Int4(id)),
                    "{polls}"
                );
            }
            let branch = begin(&site, isolation).await?;
            poll_then_drop(polls, branch.get(&replica, &key(0))).await;
            for id in [1, 2] {
                match branch.get(&replica, &key(id)).await {
                    Ok(row) => assert_eq!(row.map(|row| row[0].clone()), Some(Value::Int4(id)), "{polls}"),
                    Err(error) => assert_eq!(error.kind(), ErrorKind::InFailedTransaction, "{error}"),
                }
            }
        }
    }
    Ok(())
}

/// Polls a request at most `polls` times and then drops it.
async fn poll_then_drop<T>(polls: usize, request: impl Future<Output = T>) {
    let mut request = std::pin::pin!(request);
    for _ in 0..polls {
        if futures::poll!(request.as_mut()).is_ready() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Opens a site behind a proxy that, once armed, drops the response to a command.
async fn open_behind_proxy(server: &Maria, command: &'static str) -> CheckResult<(Arc<dyn Site>, Arc<AtomicBool>)> {
    let address = server.server.address();
    let (proxy, armed) = response_dropping_proxy(address, command, is_mariadb_response_complete).await?;
    Ok((mysql(1, &server.url("app").replace(&address.to_string(), &proxy.to_string()), &[])?, armed))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_commit_response_has_unknown_outcome() -> TestResult {
    let server = Maria::start().await?;
    faults::lost_during_commit(["XA COMMIT", "XA PREPARE"], async |command| open_behind_proxy(&server, command).await)
        .await
}

/// An index that a committed transaction created is kept even if the commit's response was lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_survives_lost_commit_response() -> TestResult {
    let server = Maria::start().await?;
    let (site, armed) = open_behind_proxy(&server, "XA COMMIT").await?;
    let replica = create_accounts(&site, 1).await?;
    let mut changed = (*replica.table).clone();
    changed.indexes.push(index(2, "accounts_balance_key", &[3], true));
    let unique = Replica { table: Arc::new(changed), ..replica.clone() };
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    branch.define(&unique, Some(&replica.table)).await?;
    branch.build_index(&unique, IndexId(2)).await?;
    armed.store(true, Ordering::Relaxed);
    let error = branch.commit().await.expect_err("the response is lost");
    assert_eq!(error.outcome(), Outcome::Indeterminate);
    drop(branch);
    tokio::time::sleep(Duration::from_secs(3)).await;
    let direct = mysql(1, &server.url("app"), &[])?;
    let other = begin(&direct, Isolation::ReadCommitted).await?;
    let duplicate = other.apply(&unique, vec![insert(7, "7@x", 100)]).await.expect_err("the unique index is enforced");
    assert_eq!(
        (duplicate.kind(), duplicate.constraint_name()),
        (ErrorKind::UniqueViolation, Some("accounts_balance_key"))
    );
    Ok(())
}

/// Only committed definitions are enforced. An index left by a rolled-back change is detected and dropped.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cleans_up_after_rolled_back_ddl() -> TestResult {
    let server = Maria::start().await?;
    let site = mysql(1, &server.url("app"), &[])?;
    let original = create_accounts(&site, 1).await?;
    let relation = format!("f{}", original.fragment);
    let indexes =
        format!("SELECT COUNT(DISTINCT INDEX_NAME) FROM information_schema.STATISTICS WHERE TABLE_NAME = '{relation}'");
    let wait_for_index_count = |expected: i64| {
        let server = &server;
        let indexes = &indexes;
        async move {
            let deadline = Instant::now() + Duration::from_secs(25);
            while server.query_number("app", indexes).await? != expected {
                assert!(Instant::now() < deadline, "the leftover index was not dropped");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            TestResult::Ok(())
        }
    };
    let mut changed = (*original.table).clone();
    changed.indexes.push(index(2, "accounts_balance_key", &[3], true));
    let unique = Replica { table: Arc::new(changed), ..original.clone() };

    // After a rollback, the index is dropped when the transaction ends.
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    branch.define(&unique, Some(&original.table)).await?;
    branch.build_index(&unique, IndexId(2)).await?;
    assert_eq!(server.query_number("app", &indexes).await?, 3);
    branch.rollback();
    wait_for_index_count(2).await?;

    // An index left by a crashed process is dropped when it rejects a write.
    server.run("app", &format!("CREATE UNIQUE INDEX i2_dead ON {relation} (c3)")).await?;
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    let rejected = branch.apply(&original, vec![insert(7, "7@x", 100)]).await;
    assert_eq!(error_kind_of(rejected), Some(ErrorKind::SerializationFailure));
    branch.rollback();
    wait_for_index_count(2).await?;
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    branch.apply(&original, vec![insert(7, "7@x", 100)]).await?;
    branch.commit().await?;

    // A leftover table and column are replaced by the next definition.
    let next = accounts();
    let next = replica(&next, 0, site.id());
    server.run("app", &format!("CREATE TABLE f{} (c1 INT PRIMARY KEY, c9 INT)", next.fragment)).await?;
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    branch.define(&next, None).await?;
    branch.apply(&next, vec![insert(1, "1@x", 1)]).await?;
    branch.commit().await?;
    let reader = begin(&site, Isolation::ReadCommitted).await?;
    assert_eq!(rows(&*reader, &next, full_scan(&next)).await?, [account(1, "1@x", 1)]);
    Ok(())
}

/// The server hides a table from a transaction's queries of `information_schema` while DDL holds its lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sees_columns_during_concurrent_ddl() -> TestResult {
    let server = Maria::start().await?;
    let site = mysql(1, &server.url("app"), &[])?;
    let written = create_accounts(&site, 1).await?;
    let altered = create_accounts(&site, 1).await?;
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    branch.apply(&written, vec![insert(7, "7@x", 100)]).await?;
    let is_altering = AtomicBool::new(true);
    let alter = async {
        let relation = format!("f{}", altered.fragment);
        for _ in 0..25 {
            server.run("app", &format!("CREATE INDEX extra ON {relation} (c3)")).await?;
            server.run("app", &format!("DROP INDEX extra ON {relation}")).await?;
        }
        is_altering.store(false, Ordering::Relaxed);
        TestResult::Ok(())
    };
    let inspect = async {
        while is_altering.load(Ordering::Relaxed) {
            assert_eq!(branch.drift(&altered).await?.len(), 0);
        }
        TestResult::Ok(())
    };
    tokio::try_join!(alter, inspect)?;
    Ok(())
}

/// A transaction cannot alter a table that it has used, because the DDL would wait for the transaction's own metadata
/// lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_ddl_on_table_in_use() -> TestResult {
    let server = Maria::start().await?;
    let site = mysql(1, &server.url("app"), &[])?;
    let replica = create_accounts(&site, 1).await?;
    let mut changed = (*replica.table).clone();
    changed.indexes.push(index(2, "accounts_balance", &[3], false));
    let indexed = Replica { table: Arc::new(changed), ..replica.clone() };
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    // The site ends its read-only snapshot transaction first, so an earlier read does not block DDL.
    assert_eq!(rows(&*branch, &replica, full_scan(&replica)).await?.len(), 1);
    branch.define(&indexed, Some(&replica.table)).await?;
    branch.apply(&replica, vec![insert(7, "7@x", 100)]).await?;
    let rejected = branch.build_index(&indexed, IndexId(2)).await.expect_err("the table is in use");
    assert_eq!(rejected.kind(), ErrorKind::NotSupported);
    assert!(rejected.hint_text().is_some(), "{rejected:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_unrepresentable_values() -> TestResult {
    let server = Maria::start().await?;
    let site = mysql(1, &server.url("app"), &[])?;
    for (n, (ty, declared, value, kind)) in [
        (SqlType::Date, "date", "'0000-00-00'", ErrorKind::DatetimeOverflow),
        (SqlType::Timestamp(None), "datetime(6)", "'2020-00-10 00:00:00'", ErrorKind::DatetimeOverflow),
        (SqlType::Time(None), "time(6)", "'-01:00:00'", ErrorKind::DatetimeOverflow),
        (SqlType::Time(None), "time(6)", "'100:00:00'", ErrorKind::DatetimeOverflow),
        (SqlType::Bool, "tinyint(1)", "7", ErrorKind::NumericOutOfRange),
    ]
    .into_iter()
    .enumerate()
    {
        let name = format!("odd{n}");
        server.run("app", &format!("CREATE TABLE {name} (id int PRIMARY KEY, x {declared})")).await?;
        let fill = format!("SET sql_mode = ''; INSERT INTO {name} VALUES (1, NULL), (2, {value}), (3, NULL)");
        server.run("app", &fill).await?;
        faults::unreadable_value(&site, &adopted_replica(site.id(), &name, ty), kind, &format!("{declared} {value}"))
            .await?;
    }
    // On writes, a value that the site cannot store is rejected, not truncated.
    let columns = vec![
        crate::fixture::column(1, "id", SqlType::Int4, true),
        crate::fixture::column(2, "x", SqlType::Text, false),
    ];
    let large = replica(&Arc::new(crate::fixture::table("large", columns, 1, vec![])), 0, site.id());
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    branch.define(&large, None).await?;
    let text = |n: usize| RowChange::Insert(vec![Value::Int4(n as i32), Value::Text("x".repeat(n))]);
    branch.apply(&large, vec![text(10 << 20)]).await?;
    assert_eq!(error_kind_of(branch.apply(&large, vec![text(20 << 20)]).await), Some(ErrorKind::ProgramLimit));
    branch.rollback();
    let target = create_accounts(&site, 0).await?;
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    let outcome = branch.apply(&target, vec![insert(1, &"x".repeat(800), 1)]).await;
    assert_eq!(error_kind_of(outcome), Some(ErrorKind::StringTooLong));
    branch.rollback();
    for (n, (ty, value, kind)) in [
        (SqlType::Float8, Value::Float8(f64::NAN), ErrorKind::NumericOutOfRange),
        (SqlType::Float4, Value::Float4(f32::INFINITY), ErrorKind::NumericOutOfRange),
        (SqlType::Date, Value::Date(-800_000), ErrorKind::DatetimeOverflow),
    ]
    .into_iter()
    .enumerate()
    {
        let columns =
            vec![crate::fixture::column(1, "id", SqlType::Int4, true), crate::fixture::column(2, "x", ty, false)];
        let target = replica(&Arc::new(crate::fixture::table(&format!("odd{n}"), columns, 1, vec![])), 0, site.id());
        let branch = begin(&site, Isolation::ReadCommitted).await?;
        branch.define(&target, None).await?;
        let outcome = branch.apply(&target, vec![RowChange::Insert(vec![Value::Int4(1), value])]).await;
        assert_eq!(error_kind_of(outcome), Some(kind));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adopts_only_matching_tables() -> TestResult {
    let server = Maria::start().await?;
    let site = mysql(1, &server.url("app"), &[])?;
    let (collation, default_collation, unsigned) = match server.server.is_mysql() {
        true => ("utf8mb4_0900_bin", "utf8mb4_0900_ai_ci", "int unsigned"),
        false => ("utf8mb4_nopad_bin", "utf8mb4_general_ci", "int(10) unsigned"),
    };
    let binary_collation_clause = format!("CHARACTER SET utf8mb4 COLLATE {collation}");
    let sql = format!(
        "CREATE DATABASE shop; CREATE TABLE shop.`Orders` (x text {binary_collation_clause}, id int PRIMARY KEY); \
         INSERT INTO shop.`Orders` VALUES ('a', 1), ('B', 2), ('_', 3)"
    );
    server.run("app", &sql).await?;
    let target = adopted_replica(site.id(), "shop.Orders", SqlType::Text);
    let branch = begin(&site, Isolation::ReadCommitted).await?;
    branch.define(&target, None).await?;
    branch.apply(&target, vec![RowChange::Insert(vec![Value::Int4(4), Value::Null])]).await?;
    let no_op_update =
        |n| RowChange::Update { old: vec![Value::Int4(n), Value::Null], new: vec![Value::Int4(n), Value::Null] };
    branch
        .lock(&target, &[key(4), key(1)], atoll_ports::site::LockMode::Exclusive, atoll_ports::site::LockWait::Wait)
        .await?;
    branch.apply(&target, vec![no_op_update(4)]).await?;
    branch.commit().await?;
    let reader = begin(&site, Isolation::ReadCommitted).await?;
    assert_eq!(count(&*reader, &target, full_scan(&target)).await?, 4);
    reader.rollback();
    // Purging does not drop an adopted table.
    site.purge(target.fragment).await?;
    assert_eq!(server.query_number("app", "SELECT COUNT(*) FROM shop.`Orders`").await?, 4);

    let sql = "CREATE TABLE bare (id int PRIMARY KEY, x text); CREATE TABLE plain (id int NOT NULL, x int); \
               CREATE TABLE more (id int PRIMARY KEY, x int, y int); CREATE TABLE big (id int unsigned PRIMARY KEY, x int); \
               CREATE TABLE whole (id int PRIMARY KEY, x datetime); \
               CREATE TABLE stamped (id int PRIMARY KEY, x timestamp(6) NULL ON UPDATE CURRENT_TIMESTAMP(6))";
    server.run("app", sql).await?;
    let create_case_insensitive = format!(
        "CREATE TABLE folded (id varchar(20) CHARACTER SET utf8mb4 PRIMARY KEY, x text {binary_collation_clause})"
    );
    server.run("app", &create_case_insensitive).await?;
    let with_text_key = |name: &str| {
        let mut table = (*adopted_replica(site.id(), name, SqlType::Text).table).clone();
        table.columns[0].ty = SqlType::Varchar(Some(20));
        replica(&Arc::new(table), 0, site.id())
    };
    for (target, expected_text) in [
        (adopted_replica(site.id(), "shop.nothing", SqlType::Text), "There is no such table."),
        (
            adopted_replica(site.id(), "shop.Orders", SqlType::Int8),
            "Its column \"x\" is of type text instead of bigint.",
        ),
        (
            adopted_replica(site.id(), "bare", SqlType::Text),
            "Its column \"x\" is of type text (latin1) instead of text.",
        ),
        (adopted_replica(site.id(), "plain", SqlType::Int4), "It has no unique index on (id)."),
        (adopted_replica(site.id(), "more", SqlType::Int4), "It has an extra column \"y\"."),
        (
            adopted_replica(site.id(), "big", SqlType::Int4),
            &format!("Its column \"id\" is of type {unsigned} instead of integer."),
        ),
        (
            adopted_replica(site.id(), "whole", SqlType::Timestamp(None)),
            "Its column \"x\" is of type datetime instead of timestamp without time zone.",
        ),
        (
            adopted_replica(site.id(), "stamped", SqlType::TimestampTz(None)),
            "Its column \"x\" is generated or updated by the server.",
        ),
        (
            with_text_key("folded"),
            &format!(
                "Its column \"id\" is part of a key or an index and has collation {default_collation} instead of {collation}."
            ),
        ),
    ] {
        assert_eq!(
            faults::expect_remote_error(&site, &target).await?,
            Some((ErrorKind::DatatypeMismatch, expected_text.to_owned()))
        );
    }
    // A column without fractional seconds matches a type with precision 0.
    assert_eq!(
        faults::expect_remote_error(&site, &adopted_replica(site.id(), "whole", SqlType::Timestamp(Some(0)))).await?,
        None
    );
    assert_eq!(
        faults::expect_remote_error(&site, &adopted_replica(site.id(), "whole", SqlType::TimestampTz(Some(0)))).await?,
        None
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn honors_sslmode() -> TestResult {
    let mut server = Maria::start().await?;
    let tls = Path::new(env!("CARGO_MANIFEST_DIR")).join("../front/tests/front/tls");
    let certificate = tls.join("cert.pem");
    let cert = server.server.copy_in(&certificate, "cert.pem")?;
    let key_file = server.server.copy_in(&tls.join("key.pem"), "key.pem")?;
    server.server.add_setting(format!("ssl-cert={}", cert.display()));
    server.server.add_setting(format!("ssl-key={}", key_file.display()));
    server
        .run("app", "CREATE USER careful@'%' IDENTIFIED BY 's3cret' REQUIRE SSL; GRANT ALL ON *.* TO careful@'%'")
        .await?;
    server.server.crash();
    tokio::task::block_in_place(|| server.server.start_again())?;
    let verify_full = format!("sslmode=verify-full&sslrootcert={}", certificate.display());
    let url = server.url("app").replace("app:", "careful:");
    for (mode, host, should_connect) in [
        ("sslmode=disable", "127.0.0.1", false),
        ("sslmode=prefer", "127.0.0.1", true),
        ("sslmode=require", "127.0.0.1", true),
        (&verify_full, "localhost", true),
    ] {
        let site = mysql(1, &format!("{}?{mode}", url.replace("127.0.0.1", host)), &[])?;
        let outcome = site.in_doubt().await;
        assert_eq!(outcome.is_ok(), should_connect, "{mode}: {outcome:?}");
    }
    // Verification against an unrelated CA fails.
    let other = tempfile::NamedTempFile::new()?;
    std::fs::write(other.path(), UNRELATED_CA_CERTIFICATE)?;
    let url =
        format!("{}?sslmode=verify-full&sslrootcert={}", url.replace("127.0.0.1", "localhost"), other.path().display());
    let error = mysql(1, &url, &[])?.in_doubt().await.expect_err("the certificate has a different issuer");
    assert_eq!(error.kind(), ErrorKind::SiteUnavailable);
    assert!(error.message().contains("certificate"), "{error}");
    missing_root_certificate(SiteEngine::Mysql, &url, &certificate, other.path()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn does_not_take_over_tables_of_another_database() -> TestResult {
    let server = Maria::start().await?;
    let site = mysql(1, &server.url("app"), &[])?;
    let other = mysql(1, &server.url("app"), &[("schema", "Another `one")])?;
    let read_key_from_table =
        async |table: &str| server.query_number("app", &format!("SELECT c1 FROM `Another ``one`.{table}")).await;
    faults::foreign_tables_are_not_taken_over(&site, &other, read_key_from_table).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discards_broken_connections() -> TestResult {
    let server = Maria::start().await?;
    let site = mysql(1, &server.url("app"), &[("idle_check", "1ms")])?;
    let kill_all = async || {
        let mut killed = 0;
        let max_id_sql = "SELECT COALESCE(MAX(ID), 0) FROM information_schema.PROCESSLIST \
                   WHERE ID <> CONNECTION_ID() AND USER = 'app' AND COMMAND <> 'Killed'";
        while let id @ 1.. = server.query_number("app", max_id_sql).await? {
            // The connection may already have ended.
            let _ = server.run("app", &format!("KILL {id}")).await;
            killed += 1;
        }
        Ok(killed)
    };
    faults::broken_connections(&site, kill_all).await
}
