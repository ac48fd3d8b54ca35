//! Engine-independent checks of faults at an external database: nothing hangs, nothing is partially applied, and errors
//! state the cause. `faults_postgres` and `faults_mysql` run them on their servers.

use crate::fixture::{
    LOCK_TIMEOUT, TestResult, account, accounts, begin, column, count, definition, error_kind_of, full_scan, insert,
    key, lock, replica, rows, set_balance, table,
};
use atoll_adapters::site::{check_tls_files, open_database};
use atoll_model::{ErrorKind, FragmentId, Outcome, SiteEngine, SiteId, SqlType, Value};
use atoll_ports::site::{Branch, BranchOptions, FinishOutcome, Isolation, PreparedName, Replica, Site};
use futures::{StreamExt as _, TryStreamExt as _};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;

pub type CheckResult<T> = Result<T, Box<dyn std::error::Error>>;

pub async fn create_accounts(site: &Arc<dyn Site>, count: i32) -> atoll_model::Result<Replica> {
    create_accounts_with_domain(site, count, "x").await
}

/// Like `create_accounts`, but with the given email domain, which determines the row size.
pub async fn create_accounts_with_domain(
    site: &Arc<dyn Site>,
    count: i32,
    domain: &str,
) -> atoll_model::Result<Replica> {
    let at = replica(&accounts(), 0, site.id());
    let branch = begin(site, Isolation::ReadCommitted).await?;
    branch.define(&at, None).await?;
    branch.apply(&at, (0..count).map(|i| insert(i, &format!("{i}@{domain}"), 100)).collect()).await?;
    branch.commit().await?;
    Ok(at)
}

pub async fn read_first_account(site: &Arc<dyn Site>, replica: &Replica) -> atoll_model::Result<bool> {
    Ok(begin(site, Isolation::ReadCommitted).await?.get(replica, &key(1)).await?.is_some())
}

/// Waits until the site is available again.
pub async fn wait_until_available(site: &Arc<dyn Site>, replica: &Replica) -> TestResult {
    let deadline = Instant::now() + Duration::from_secs(25);
    while let Err(error) = read_first_account(site, replica).await {
        assert_eq!(error.kind(), ErrorKind::SiteUnavailable);
        if Instant::now() > deadline {
            return Err(error.into());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

/// Checks that every operation on a branch reports a site crash, because a statement's scans share the branch and the
/// client may see any of their errors.
pub async fn all_operations_report_crash(site: &Arc<dyn Site>, crash: impl FnOnce()) -> TestResult {
    // More data than the two pages that a scan buffers.
    let replica = create_accounts_with_domain(site, 50_000, &"x".repeat(400)).await?;
    let mut readers = vec![];
    for isolation in [Isolation::ReadCommitted, Isolation::RepeatableRead] {
        let reader = begin(site, isolation).await?;
        let mut scan = reader.scan(&replica, full_scan(&replica))?;
        scan.next().await.ok_or("rows")??;
        readers.push((isolation, reader, scan));
    }
    crash();
    for (isolation, reader, scan) in readers {
        let errors = [
            error_kind_of(scan.try_collect::<Vec<_>>().await),
            error_kind_of(rows(&*reader, &replica, full_scan(&replica)).await),
            error_kind_of(reader.get(&replica, &key(1)).await),
            error_kind_of(reader.commit().await),
        ];
        assert_eq!(errors, [Some(ErrorKind::SiteUnavailable); 4], "{isolation:?}");
    }
    Ok(())
}

/// Checks that an unreachable site fails quickly with the cause, and does not reveal the password `wrong-one`.
pub async fn wrong_address(site: &Arc<dyn Site>, expected_text: &str) {
    let at = replica(&accounts(), 0, site.id());
    // The first attempt detects the failure, and later ones get the recorded error.
    for _ in 0..3 {
        let start = Instant::now();
        let error = read_first_account(site, &at).await.expect_err(expected_text);
        assert_eq!(error.kind(), ErrorKind::SiteUnavailable, "{error:?}");
        assert!(error.message().contains("site \"site1\" is unavailable"), "{error}");
        assert!(error.message().contains(expected_text), "{error}");
        assert!(!format!("{error:?} {site:?}").contains("wrong-one"), "the error reveals the password: {error:?}");
        assert!(start.elapsed() < Duration::from_secs(4));
    }
}

/// Checks that only the first request waits for an unresponsive host, and only until the timeout.
pub async fn unresponsive_host(
    open: impl FnOnce(SocketAddr, &[(&str, &str)]) -> atoll_model::Result<Arc<dyn Site>>,
) -> TestResult {
    let silent_listener = TcpListener::bind("127.0.0.1:0").await?;
    let site = open(silent_listener.local_addr()?, &[("connect_timeout", "1s")])?;
    let at = replica(&accounts(), 0, SiteId(1));
    // A request that waited for the host again would take at least the timeout.
    for limit in [4500, 1000, 1000] {
        let start = Instant::now();
        assert_eq!(error_kind_of(read_first_account(&site, &at).await), Some(ErrorKind::SiteUnavailable));
        assert!(start.elapsed() < Duration::from_millis(limit), "{:?}", start.elapsed());
    }
    Ok(())
}

/// Checks that a crash fails scans and writers, but preserves prepared transactions.
pub async fn crash_during_transactions<S>(
    site: &Arc<dyn Site>,
    server: &mut S,
    crash: impl FnOnce(&mut S),
    restart: impl AsyncFnOnce(&mut S) -> io::Result<()>,
) -> TestResult {
    // More data than the two pages that a scan buffers.
    let replica = create_accounts_with_domain(site, 50_000, &"x".repeat(400)).await?;
    let gid = PreparedName::new("atoll_crash:1")?;
    let prepared = begin(site, Isolation::ReadCommitted).await?;
    prepared.apply(&replica, vec![insert(-1, "prepared", 1)]).await?;
    prepared.prepare(&gid).await?;

    let reader = begin(site, Isolation::ReadCommitted).await?;
    let mut scan = reader.scan(&replica, full_scan(&replica))?;
    scan.next().await.ok_or("rows")??;
    let writer = begin(site, Isolation::ReadCommitted).await?;
    writer.apply(&replica, vec![insert(-2, "lost", 1)]).await?;
    crash(server);

    let mut scan_error = None;
    while let Some(batch) = scan.next().await {
        if let Err(error) = batch {
            scan_error = Some(error.kind());
            break;
        }
    }
    assert_eq!(scan_error, Some(ErrorKind::SiteUnavailable), "a truncated scan must fail");
    // The commit cannot have succeeded, but the client may report its outcome as unknown.
    let commit_error = writer.commit().await.expect_err("the server has crashed");
    assert!(
        commit_error.outcome() == Outcome::Indeterminate || commit_error.kind() == ErrorKind::SiteUnavailable,
        "{commit_error:?}"
    );
    let start = Instant::now();
    for _ in 0..5 {
        assert_eq!(error_kind_of(read_first_account(site, &replica).await), Some(ErrorKind::SiteUnavailable));
        assert_eq!(error_kind_of(site.in_doubt().await), Some(ErrorKind::SiteUnavailable));
        assert_eq!(error_kind_of(site.finish(&gid, true).await), Some(ErrorKind::SiteUnavailable));
        assert_eq!(error_kind_of(site.purge(FragmentId(1)).await), Some(ErrorKind::SiteUnavailable));
    }
    assert!(start.elapsed() < Duration::from_secs(10));

    restart(server).await?;
    wait_until_available(site, &replica).await?;
    // The prepared transaction and its locks have survived.
    let deadline = Instant::now() + Duration::from_secs(25);
    let in_doubt = loop {
        match site.in_doubt().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(20)).await,
            in_doubt => break in_doubt?,
        }
    };
    assert_eq!(in_doubt, std::slice::from_ref(&gid));
    let other = begin(site, Isolation::ReadCommitted).await?;
    assert!(other.apply(&replica, vec![insert(-1, "other", 1)]).await.is_err());
    other.rollback();
    assert_eq!(site.finish(&gid, true).await?, FinishOutcome::Resolved);
    let reader = begin(site, Isolation::ReadCommitted).await?;
    assert_eq!(count(&*reader, &replica, full_scan(&replica)).await?, 50_001);
    assert_eq!(reader.get(&replica, &key(-2)).await?, None);
    Ok(())
}

/// Takes both connections of a pool of two with a short `pool_timeout`, and checks that a third branch is rejected.
pub async fn exhaust_pool(site: &Arc<dyn Site>, replica: &Replica) -> CheckResult<[Arc<dyn Branch>; 2]> {
    let a = begin(site, Isolation::ReadCommitted).await?;
    let b = begin(site, Isolation::ReadCommitted).await?;
    lock(&*a, replica, 1).await?;
    lock(&*b, replica, 2).await?;
    let start = Instant::now();
    let pool_error = read_first_account(site, replica).await.expect_err("both connections are in use");
    assert_eq!(pool_error.kind(), ErrorKind::TooManyConnections);
    assert!(pool_error.message().contains("all 2 connections to site \"site1\""), "{pool_error}");
    assert!((100..10_000).contains(&start.elapsed().as_millis()), "{:?}", start.elapsed());
    // Control requests use separate connections, so they do not wait for the main pool.
    assert!(site.in_doubt().await?.is_empty());
    Ok([a, b])
}

/// Runs many branches in sequence and ends them in different ways. Returns how many failed to get their lock.
pub async fn end_branches_in_every_way(site: &Arc<dyn Site>, replica: &Replica) -> CheckResult<usize> {
    let mut lock_failures = 0;
    for n in 0..50 {
        let branch = begin(site, Isolation::ReadCommitted).await?;
        match n % 5 {
            0 => lock_failures += usize::from(lock(&*branch, replica, 1).await.is_err()),
            1 => drop(branch.apply(replica, vec![insert(1, "taken", 1)]).await),
            2 => branch.commit().await.map(|_| ())?,
            3 => drop(branch.scan(replica, full_scan(replica))?.next().await),
            _ => drop(tokio::time::timeout(Duration::ZERO, branch.get(replica, &key(1))).await),
        }
    }
    Ok(lock_failures)
}

/// Checks that an abandoned statement is cancelled at the site and releases its locks.
pub async fn abandoned_statement_is_cancelled(
    site: &Arc<dyn Site>,
    count_lock_waits: impl AsyncFn() -> CheckResult<i64>,
) -> TestResult {
    let replica = create_accounts(site, 3).await?;
    let holder = begin(site, Isolation::ReadCommitted).await?;
    lock(&*holder, &replica, 1).await?;
    let long_timeout = BranchOptions { lock_timeout: Duration::from_secs(60), ..BranchOptions::default() };
    let waiter = site.begin(long_timeout).await?;
    lock(&*waiter, &replica, 2).await?;
    assert!(tokio::time::timeout(LOCK_TIMEOUT, lock(&*waiter, &replica, 1)).await.is_err());
    waiter.rollback();
    let next = site.begin(long_timeout).await?;
    tokio::time::timeout(Duration::from_secs(20), lock(&*next, &replica, 2)).await??;
    next.rollback();
    drop(waiter);
    let deadline = Instant::now() + Duration::from_secs(25);
    while count_lock_waits().await? > 0 {
        assert!(Instant::now() < deadline, "the statement is still waiting at the site");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

/// Checks that a commit whose acknowledgement is lost has an unknown outcome.
pub async fn lost_during_commit(
    [commit, prepare]: [&'static str; 2],
    open_behind_proxy: impl AsyncFn(&'static str) -> CheckResult<(Arc<dyn Site>, Arc<AtomicBool>)>,
) -> TestResult {
    let begin_with_armed_proxy = async |command| {
        let (site, armed) = open_behind_proxy(command).await?;
        let replica = create_accounts(&site, 1).await?;
        let branch = begin(&site, Isolation::ReadCommitted).await?;
        branch.apply(&replica, vec![insert(100, "100@x", 1)]).await?;
        armed.store(true, Ordering::Relaxed);
        CheckResult::Ok((branch, site))
    };
    let (branch, _) = begin_with_armed_proxy(commit).await?;
    let error = branch.commit().await.expect_err("the response is lost");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::StatementCompletionUnknown, Outcome::Indeterminate));

    // With two-phase commit, the site can be queried for the prepared transaction.
    let (branch, site) = begin_with_armed_proxy(prepare).await?;
    let gid = PreparedName::new("atoll_lost:1")?;
    assert_eq!(error_kind_of(branch.prepare(&gid).await), Some(ErrorKind::SiteUnavailable));
    let deadline = Instant::now() + Duration::from_secs(25);
    loop {
        match site.in_doubt().await {
            Ok(in_doubt) if in_doubt == [gid.clone()] => break,
            other => assert!(Instant::now() < deadline, "{other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    site.finish(&gid, false).await?;
    assert!(site.in_doubt().await?.is_empty());
    Ok(())
}

/// Returns a replica that adopts an existing table with two columns.
pub fn adopted_replica(site: SiteId, name: &str, ty: SqlType) -> Replica {
    let columns = vec![column(1, "id", SqlType::Int4, true), column(2, "x", ty, false)];
    let mut table = table("adopted", columns, 1, vec![]);
    table.fragments[0].adopted.insert(site, name.into());
    replica(&Arc::new(table), 0, site)
}

/// Checks that a value that Atoll cannot represent, in row 2 of an adopted table, fails reads of that row but not of
/// row 3.
pub async fn unreadable_value(site: &Arc<dyn Site>, replica: &Replica, kind: ErrorKind, case: &str) -> TestResult {
    let branch = begin(site, Isolation::ReadCommitted).await?;
    branch.define(replica, None).await?;
    let savepoint = branch.savepoint();
    assert_eq!(error_kind_of(rows(&*branch, replica, full_scan(replica)).await), Some(kind), "{case}");
    branch.rollback_to(savepoint);
    assert_eq!(error_kind_of(branch.get(replica, &key(2)).await), Some(kind), "{case}");
    branch.rollback_to(savepoint);
    assert_eq!(branch.get(replica, &key(3)).await?, Some(vec![Value::Int4(3), Value::Null]));
    Ok(())
}

/// Returns the error kind and detail if the table cannot be adopted.
pub async fn expect_remote_error(
    site: &Arc<dyn Site>,
    replica: &Replica,
) -> atoll_model::Result<Option<(ErrorKind, String)>> {
    let error = begin(site, Isolation::ReadCommitted).await?.define(replica, None).await.err();
    Ok(error.and_then(|e| Some((e.kind(), e.detail_text()?.to_owned()))))
}

/// Checks that a site is down until its root certificate file exists. CREATE SITE reports the missing file, but opening
/// the site still succeeds.
pub async fn missing_root_certificate(
    engine: SiteEngine,
    url: &str,
    ca_file: &Path,
    configured_path: &Path,
) -> TestResult {
    std::fs::remove_file(configured_path)?;
    let file = configured_path.display().to_string();
    let definition = definition(engine, 1, url, &[]);
    let file_error = check_tls_files(&definition).expect_err("the file does not exist");
    assert_eq!(file_error.kind(), ErrorKind::InvalidParameterValue);
    assert!(file_error.message().contains(&file), "{file_error}");
    let site = open_database(&definition, None)?;
    let error = site.in_doubt().await.expect_err("the file does not exist");
    assert_eq!(error.kind(), ErrorKind::SiteUnavailable);
    assert!(error.message().contains(&file), "{error}");
    std::fs::copy(ca_file, configured_path)?;
    let deadline = Instant::now() + Duration::from_secs(25);
    while let Err(error) = site.in_doubt().await {
        assert!(Instant::now() < deadline, "{error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

/// Checks that two Atoll databases that share an external database do not take over each other's tables.
pub async fn foreign_tables_are_not_taken_over(
    site: &Arc<dyn Site>,
    other: &Arc<dyn Site>,
    read_key_from_table: impl AsyncFn(&str) -> CheckResult<i64>,
) -> TestResult {
    let replica = create_accounts(site, 1).await?;
    let branch = begin(site, Isolation::ReadCommitted).await?;
    assert_eq!(error_kind_of(branch.define(&replica, None).await), Some(ErrorKind::DuplicateTable));
    branch.rollback();
    let branch = begin(other, Isolation::ReadCommitted).await?;
    branch.define(&replica, None).await?;
    branch.apply(&replica, vec![insert(7, "7@x", 1)]).await?;
    branch.commit().await?;
    assert_eq!(read_key_from_table(&format!("f{}", replica.fragment)).await?, 7);
    other.purge(replica.fragment).await?;
    assert!(
        read_first_account(site, &replica).await.is_ok_and(|found| !found),
        "the table should still exist, without a row for this key"
    );
    Ok(())
}

/// Checks that connections that break while idle are not reused.
pub async fn broken_connections(site: &Arc<dyn Site>, kill_all: impl AsyncFn() -> CheckResult<i64>) -> TestResult {
    let replica = create_accounts(site, 3).await?;
    let kill = async || {
        assert!(kill_all().await? > 0);
        tokio::time::sleep(Duration::from_millis(50)).await;
        TestResult::Ok(())
    };
    for _ in 0..5 {
        assert!(read_first_account(site, &replica).await?);
        kill().await?;
    }
    // A connection that breaks during a transaction fails it.
    let branch = begin(site, Isolation::ReadCommitted).await?;
    set_balance(&*branch, &replica, 1, 5).await?;
    kill().await?;
    assert_eq!(error_kind_of(set_balance(&*branch, &replica, 2, 5).await), Some(ErrorKind::SiteUnavailable));
    assert!(branch.commit().await.is_err());
    let reader = begin(site, Isolation::ReadCommitted).await?;
    assert_eq!(reader.get(&replica, &key(1)).await?, Some(account(1, "1@x", 100)));
    Ok(())
}

/// A CA certificate that has not signed any other certificate.
pub const UNRELATED_CA_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\n\
MIIBjzCCATWgAwIBAgIUcUid4le6FB/+/hwVsDwP74SlTzUwCgYIKoZIzj0EAwIw\n\
HDEaMBgGA1UEAwwRYW5vdGhlciBhdXRob3JpdHkwIBcNMjYxMTIxMTUzNDMxWhgP\n\
MjEyNjEwMjgxNTM0MzFaMBwxGjAYBgNVBAMMEWFub3RoZXIgYXV0aG9yaXR5MFkw\n\
EwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEUwGAq5VG6LCB1Nd8yMwWHY1ZYx1uVGnT\n\
wekEjarzmPgYO+LM/78yi1DW5AhUaCpa7OeEbNZGZNSwQ86NdzyIOqNTMFEwHQYD\n\
VR0OBBYEFBqrhv50C8BS7hkuJfq5MFwjapxiMB8GA1UdIwQYMBaAFBqrhv50C8BS\n\
7hkuJfq5MFwjapxiMA8GA1UdEwEB/wQFMAMBAf8wCgYIKoZIzj0EAwIDSAAwRQIh\n\
AN8c9PD/XxrGUDS9bIN7MxMoI1h7Cy7TSQ+0LPZYdi4ZAiAJ31jLkK2CZg7TFFVJ\n\
skoC6y+S/r+IqNJmV7EOuCrgIA==\n\
-----END CERTIFICATE-----\n";
