//! Concurrent money transfers between accounts at different participants, with reads across all of them. The total is
//! conserved, and no read sees a partial transfer.
#![allow(clippy::print_stderr, reason = "the tests print their statistics")]

use crate::fixture;
use crate::rig::*;
use atoll_model::{ColumnMask, ErrorKind, Outcome};
use atoll_ports::cluster::Cluster;
use atoll_ports::site::{BranchOptions, Isolation};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

over_engines!(
    each_engine: [
        rejects_inconsistent_late_snapshot,
    ],
    mixed_pair: [
        no_statement_sees_half_a_transfer,
        no_transaction_sees_half_a_transfer,
        money_is_conserved_across_crashes,
    ],
);

const TOTAL: i32 = 3 * INITIAL_BALANCE;

/// Statistics of a workload, and the flag that stops it.
#[derive(Default)]
struct WorkloadStats {
    stop: AtomicBool,
    transfers: AtomicU64,
    reads: AtomicU64,
    /// Reads that failed with a retryable error.
    rejected_reads: AtomicU64,
    indeterminate_commits: AtomicU64,
}

/// Returns true if the error is retryable or caused by a site that is down.
fn is_retryable(kind: ErrorKind) -> bool {
    kind.is_conflict() || matches!(kind, ErrorKind::SiteUnavailable | ErrorKind::StatementCompletionUnknown)
}

fn start_workload(
    incarnation: &NodeIncarnation,
    stats: &Arc<WorkloadStats>,
    isolation: Isolation,
) -> Vec<tokio::task::JoinHandle<Result<(), String>>> {
    let mut tasks = vec![];
    for (writer_index, moves) in [[(0, -1), (1, 1)], [(1, -1), (2, 1)], [(0, 2), (2, -2)]].into_iter().enumerate() {
        let node = incarnation.node.clone();
        let stats = stats.clone();
        tasks.push(incarnation.spawn(async move {
            while !stats.stop.load(Ordering::Relaxed) {
                let txn = node.begin(long_lock_timeout());
                let pending_transfer = async {
                    transfer(&*txn, &moves).await?;
                    txn.commit().await
                };
                match pending_transfer.await {
                    Ok(_) => drop(stats.transfers.fetch_add(1, Ordering::Relaxed)),
                    Err(e) if e.outcome() == Outcome::Indeterminate => {
                        stats.indeterminate_commits.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(e) if is_retryable(e.kind()) => tokio::time::sleep(Duration::from_millis(5)).await,
                    Err(e) => return Err(format!("writer {writer_index}: {e:?}")),
                }
            }
            Ok(())
        }));
    }
    for _ in 0..2 {
        let node = incarnation.node.clone();
        let stats = stats.clone();
        tasks.push(incarnation.spawn(async move {
            while !stats.stop.load(Ordering::Relaxed) {
                let txn = node.begin(BranchOptions { isolation, read_only: true, ..long_lock_timeout() });
                let pending_read = async {
                    let account_balances = balances(&*txn).await?;
                    // At the stricter isolation levels, the next statement must see the same balances.
                    let repeated_balances = balances(&*txn).await?;
                    txn.commit().await?;
                    Ok::<_, atoll_model::Error>([account_balances, repeated_balances])
                };
                match pending_read.await {
                    Ok(results) => {
                        for account_balances in &results {
                            stats.reads.fetch_add(1, Ordering::Relaxed);
                            if account_balances.iter().sum::<i32>() != TOTAL || account_balances.len() != 3 {
                                return Err(format!("read saw a partial transfer: {account_balances:?}"));
                            }
                        }
                        if isolation != Isolation::ReadCommitted && results[0] != results[1] {
                            return Err(format!("repeated read returned different balances: {results:?}"));
                        }
                    }
                    Err(e) if is_retryable(e.kind()) => {
                        stats.rejected_reads.fetch_add(1, Ordering::Relaxed);
                        tokio::time::sleep(Duration::from_millis(2)).await;
                    }
                    Err(e) => return Err(format!("reader: {e:?}")),
                }
            }
            Ok(())
        }));
    }
    tasks
}

fn stop_workload(
    rig: &Rig,
    stats: &WorkloadStats,
    tasks: Vec<tokio::task::JoinHandle<Result<(), String>>>,
) -> TestResult {
    stats.stop.store(true, Ordering::Relaxed);
    for task in tasks {
        rig.incarnation().block_on(task)??;
    }
    rig.wait_until_resolved()?;
    assert_eq!(rig.balances()?.iter().sum::<i32>(), TOTAL);
    let count = |n: &AtomicU64| n.load(Ordering::Relaxed);
    eprintln!(
        "{} transfers, {} unknown, {} reads, {} rejected",
        count(&stats.transfers),
        count(&stats.indeterminate_commits),
        count(&stats.reads),
        count(&stats.rejected_reads)
    );
    Ok(())
}

fn check_no_read_sees_partial_transfer(engines: [Engine; 2], isolation: Isolation) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    rig.create_accounts()?;
    let stats = Arc::<WorkloadStats>::default();
    let tasks = start_workload(rig.incarnation(), &stats, isolation);
    // Set `ATOLL_TEST_READS` for a longer run.
    let min_reads = std::env::var("ATOLL_TEST_READS").ok().and_then(|n| n.parse().ok()).unwrap_or(100);
    let deadline = Instant::now() + Duration::from_secs(600);
    let has_enough_samples =
        || stats.reads.load(Ordering::Relaxed) >= min_reads && stats.transfers.load(Ordering::Relaxed) > 10;
    while !has_enough_samples() && Instant::now() < deadline {
        if tasks.iter().any(tokio::task::JoinHandle::is_finished) {
            break;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    stop_workload(&rig, &stats, tasks)?;
    assert!(stats.reads.load(Ordering::Relaxed) >= min_reads);
    assert!(stats.transfers.load(Ordering::Relaxed) > 10);
    assert_eq!(stats.indeterminate_commits.load(Ordering::Relaxed), 0);
    Ok(())
}

fn no_statement_sees_half_a_transfer(engines: [Engine; 2]) -> TestResult {
    check_no_read_sees_partial_transfer(engines, Isolation::ReadCommitted)
}

fn no_transaction_sees_half_a_transfer(engines: [Engine; 2]) -> TestResult {
    check_no_read_sees_partial_transfer(engines, Isolation::RepeatableRead)
}

/// Crashes and restarts the servers and the node during transfers and reads.
fn money_is_conserved_across_crashes(engines: [Engine; 2]) -> TestResult {
    let mut rig = Rig::with_engines(engines)?;
    rig.create_accounts()?;
    for round in atoll_e2e::sample(0..6_u64, 2) {
        let stats = Arc::<WorkloadStats>::default();
        let tasks = start_workload(rig.incarnation(), &stats, Isolation::ReadCommitted);
        std::thread::sleep(Duration::from_millis(400 + 37 * round));
        match round % 3 {
            2 => {
                rig.restart_node()?;
                rig.wait_until_resolved()?;
                assert_eq!(rig.balances()?.iter().sum::<i32>(), TOTAL);
            }
            database_index => {
                rig.crash_database(database_index as usize);
                std::thread::sleep(Duration::from_millis(200));
                rig.restart_database(database_index as usize)?;
                std::thread::sleep(Duration::from_millis(600));
                stop_workload(&rig, &stats, tasks)?;
            }
        }
    }
    Ok(())
}

/// A transaction reads participant A. Then a transfer commits on both A and B. The transaction's first read of B must
/// fail, because its snapshot of B would be inconsistent with that of A.
fn rejects_inconsistent_late_snapshot(engines: [Engine; 2]) -> TestResult {
    let rig = Rig::with_engines(engines)?;
    rig.create_accounts()?;
    let node = rig.node();
    rig.incarnation().block_on(async {
        let reader = node.begin(BranchOptions { isolation: Isolation::RepeatableRead, ..long_lock_timeout() });
        reader.begin_statement().await?;
        let table = node.catalog().table("accounts").expect("the table was created").clone();
        let fragment = |fragment_index: usize| atoll_ports::cluster::FragmentRef {
            table: table.clone(),
            position: fragment_index,
        };
        let get = async |fragment_index: usize| {
            let key = [fixture::int(fragment_index as i32)];
            reader.get(&fragment(fragment_index), &key, ColumnMask::ALL, ColumnMask::ALL).await
        };
        assert!(get(1).await?.is_some());
        for moves in [[(0, -1), (1, 1)], [(1, -1), (0, 1)]] {
            let writer = node.begin(long_lock_timeout());
            transfer(&*writer, &moves).await?;
            writer.commit().await?;
        }
        // The transfers spanned sites 0 and 1. A new snapshot of site 2 is therefore consistent with the earlier
        // snapshot of site 1, but a new snapshot of site 0 is not.
        assert!(get(2).await?.is_some());
        assert_eq!(get(0).await.err().map(|e| e.kind()), Some(ErrorKind::SerializationFailure));
        Ok::<_, atoll_model::Error>(())
    })?;
    Ok(())
}
